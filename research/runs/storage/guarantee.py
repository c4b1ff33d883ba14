"""Judges whether the ε of a stored run holds for one of its models.

`judge` is the only place that decides this. Printed lines, pages, exports and evaluations show its
verdict. It reads the run's settings, and `guarantee.json`:

epsilon, delta, unit   the guarantee of the model of `step`
step                   the step at which the run has ended, or will end
holds, violations      whether ε holds for this model, and why not
chosen_steps           the steps at which a callback has stopped the run
votes                  for PATE: the noise and the number of labels of each vote of a teacher

`ancestors` in `parent.json` lists the runs whose training is in the initial weights. So the verdict
needs none of their folders. Earlier versions could leave some out. Their lists lack
`is_complete`, and are completed from the folders that still exist.

`brought_weights.json` says whether the user's code has brought weights along (`has_any`), and has
a declaration that came after the training (`are_public`). Earlier versions did not write it. So
some functions take `brings_weights` from a caller that has examined the code.

`tokenizer_origin.json` says from which text the tokenizer was learned.
"""

import contextlib
import os
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from research.base.configuration import has_own_parts
from research.base.formats import has_unchecked_groups
from research.base.paths import is_address
from research.data.dataset import OF_SITES
from research.data.privacy_units import MEMBERS, OTHER_SPLIT
from research.data.schema import Schema
from research.errors import UserError
from research.privacy.accounting import (
    BEST_STEP,
    BROUGHT_WEIGHTS,
    CANARIES,
    CHOSEN_PARENT,
    MAYBE_STOPPED_EARLY,
    OF_OWN_CODE,
    OF_STEPS,
    ONLY_SITES_KNOW,
    OTHER_UNIT,
    PRIVATE_PARENT,
    PUBLIC_SEED,
    SEEN_BY_PARENT,
    SEEN_BY_TOKENIZER,
    TRUE_LABELS,
    UNEXAMINED_CODE,
    UNKNOWN_TEACHER,
    UNKNOWN_TOKENIZER,
    UNKNOWN_UNIT,
    UNKNOWN_WEIGHTS,
    Budget,
    does_not_hold,
    pld_epsilon,
)
from research.privacy.votes import events_of_labels
from research.run_folder.storage.folder import RunFolder, complete_steps, read_json
from research.runs.storage.data_names import (
    data_as_ancestor,
    has_seen,
    names_of_data,
    places_of_data,
)
from research.runs.storage.parent import PUBLIC_ANCESTOR, UNKNOWN_ANCESTOR, Parent, is_of_run
from research.runs.storage.tokenizer_origin import learns_tokenizer, tokenizer_origin

GUARANTEE = "guarantee"
"""Name of the JSON file that says whether the ε of a run or an export holds."""
SECRET = "privacy.key"

NEVER_CHECKED = "the preprocessing of this run's data was never checked"
UNCHECKED = f"ε may not hold, because {NEVER_CHECKED}: `research evaluate` checks it"

BROUGHT_ANCESTOR = {"is_brought": True}
"""The entry for weights that the user's code has brought along."""
UNEXAMINED_ANCESTOR = {"is_unexamined": True}
"""The entry for code of which nobody knows whether it has."""
BROUGHT = "brought_weights"
"""Name of the JSON file about these weights."""
CODE = ("model", "loss", "objective", "after_step")
"""The parts of an experiment that can bring weights along."""
START = "start.safetensors"
"""File with the initial weights of a federation. The server has it beside its run folder."""


def judge(
    folder: RunFolder,
    step: int | None = None,
    is_best: bool = False,
    found: Sequence[str] | None = None,
    brings_weights: bool | None = None,
) -> tuple[str, ...]:
    """Returns the reasons why ε does not hold for the model of `step` (None: for any model).

    `is_best` says that evaluations have chosen the step. `found` are the reasons that a look at the
    data has just found (None: the data were not read). Reasons of earlier steps stay, even if the
    run has continued with other settings. Raises UserError if `guarantee.json` is damaged.
    """
    config, recorded = folder.read("config", missing_ok=True), recorded_violations(folder.path)
    reasons = [reason for reason in recorded or () if reason not in OF_STEPS]
    reasons += [*(found or ()), *violations_of_settings(config)]
    reasons += violations_of_ancestors(folder, brings_weights=brings_weights)
    if _declares_public(folder):
        reasons = [reason for reason in reasons if reason not in OF_OWN_CODE]
    if UNKNOWN_TOKENIZER in reasons and tokenizer_origin(folder).is_declared:
        reasons = [reason for reason in reasons if reason != UNKNOWN_TOKENIZER]
    if found is None and not _has_checked_data(folder, config, recorded):
        reasons.append(NEVER_CHECKED)
    elif found is None and recorded is None and not config.get("algorithm", {}).get("privacy"):
        reasons.append(ONLY_SITES_KNOW)  # the server of sites that add their own noise
    if is_best:
        reasons.append(BEST_STEP)
    if step is not None and (reason := chosen_steps(folder).get(str(step))):
        reasons.append(reason)
    return tuple(dict.fromkeys(reasons))


def violations_of_settings(config: Mapping[str, Any]) -> list[str]:
    """Returns the reasons that follow from a private experiment, given as in `config.json`."""
    algorithm, parent = config.get("algorithm", {}), config.get("run", {}).get("initialize_from")
    applies = {
        PUBLIC_SEED: (algorithm.get("privacy") or algorithm).get("seed") is not None,
        CANARIES: bool(algorithm.get("canaries")),
        PRIVATE_PARENT: isinstance(parent, str) and is_private(Path(parent)),
    }
    return [reason for reason in applies if applies[reason]]


def is_private(path: Path) -> bool:
    """Returns whether a run or an export has a private model."""
    return (path / f"{GUARANTEE}.json").exists() or (path / "releases.json").exists()


def ancestors_of(
    folder: RunFolder,
    step: int | None = None,
    is_best: bool = False,
    brings_weights: bool | None = None,
) -> list[Any]:
    """Returns the runs whose training is in a model of a run or an export, the oldest first."""
    records = ("environment.json", "parent.json")
    if not is_private(folder.path) and not any((folder.path / name).exists() for name in records):
        return [UNKNOWN_ANCESTOR]  # any config.json or data.json there is another program's
    own = _as_ancestor(folder, step, is_best)
    starts = _distillations(folder) if (folder.path / "data.json").exists() else []
    teachers = [run for each in starts if each for run in _runs_of_teacher(each)]
    return [*_origins(folder, brings_weights), *teachers, *own] or [UNKNOWN_ANCESTOR]


def published_ancestors(
    folder: RunFolder, step: int, is_best: bool, brings_weights: bool | None = None
) -> list[Any]:
    """Returns `ancestors_of` for an export. That of a private model has no digest of any data,
    because a digest would confirm a guess about a record."""
    runs = ancestors_of(folder, step, is_best, brings_weights)
    is_secret = runs[-1].get("is_private")
    return [UNKNOWN_ANCESTOR if is_secret and "data" in run else run for run in runs]


def _as_ancestor(folder: RunFolder, step: int | None, is_best: bool = False) -> list[Any]:
    is_run = (folder.path / "data.json").exists()
    if is_private(folder.path) or (is_run and any("noise" in d for d in _distillations(folder))):
        is_chosen = is_best or (is_run and str(step) in chosen_steps(folder))
        return [{"is_private": True, "is_chosen": is_chosen}]
    if _is_of_server(folder):
        return [UNKNOWN_ANCESTOR]
    return [data_as_ancestor(folder)] if is_run else []


def _configs(folder: RunFolder) -> list[dict[str, Any]]:
    """Returns each config with which a run has trained."""
    return [*(each["config"] for each in folder.earlier_configs()), folder.read("config", True)]


def _distillations(folder: RunFolder) -> list[dict[str, Any]]:
    """Returns the distillation, or {}, of each config with which a run has trained."""
    return [each.get("distillation") or {} for each in _configs(folder)]


def _runs_of_teacher(distillation: Mapping[str, Any]) -> list[Any]:
    """Returns the runs whose training is in a teacher's labels, and in no ε of its votes."""
    with contextlib.suppress(UserError):
        teacher = RunFolder.existing(Path(distillation["teacher"]))
        if not any(_distillations(teacher)):  # folders may be reused, in a circle
            return _origins(teacher) if "noise" in distillation else ancestors_of(teacher)
    return [UNKNOWN_ANCESTOR]


def _is_of_server(folder: RunFolder) -> bool:
    return bool(read_json(folder.path / "data.json").get("name") == OF_SITES)


def _origins(folder: RunFolder, brings_weights: bool | None = None) -> list[Any]:
    """Returns the earlier runs of a run or an export, and an entry for weights of its own code."""
    if brings_weights is None:
        brings_weights = has_brought_weights(folder)
    origins = _earlier_runs(folder)
    if brings_weights is None:
        origins.append(UNEXAMINED_ANCESTOR)
    elif brings_weights:
        origins.append(BROUGHT_ANCESTOR)
    if is_of_run(folder) and _declares_public(folder):
        of_code = BROUGHT_ANCESTOR, UNEXAMINED_ANCESTOR
        return [PUBLIC_ANCESTOR if origin in of_code else origin for origin in origins]
    return origins


def _declares_public(folder: RunFolder) -> bool:
    setting = folder.read("config", missing_ok=True).get("run", {}).get("public_weights")
    return folder.read(BROUGHT, missing_ok=True).get("are_public", setting) is True


def has_brought_weights(folder: RunFolder, visited: tuple[Path, ...] = ()) -> bool | None:
    """Returns whether the user's code has brought weights into a run, or None if only that code can
    tell. For a run of an earlier version, this includes its parents whose folders still exist."""
    if not is_of_run(folder):
        return False
    if isinstance(recorded := folder.read(BROUGHT, missing_ok=True).get("has_any"), bool):
        return recorded
    configs = _configs(folder)
    if any(map(has_given_arrays, configs)):
        return True
    of_parent: bool | None = False
    parent = undeclared_parent(folder)
    if parent is not None and parent.path not in visited:  # folders may be reused, in a circle
        of_parent = has_brought_weights(parent, (*visited, parent.path))
    has_code = has_own_parts([config.get(name) for config in configs for name in CODE])
    return None if has_code and not of_parent else of_parent


def has_given_arrays(config: Mapping[str, Any]) -> bool:
    """Returns whether `from_loss` got arrays as its parameters, its state or its frozen weights."""
    # The size of the base model's weights reaches the model through μP.
    models = config.get("model", {}), config.get("mup", {}).get("base_model") or {}
    trees = [
        tree for model in models if model.get("type") == "TreeModel" for tree in model.values()
    ]
    return any(isinstance(tree, dict) and tree.get("type") == "InMemory" for tree in trees)


def undeclared_parent(folder: RunFolder) -> RunFolder | None:
    """Returns the run from which a run has its first weights. Returns None if there is none, if its
    folder is gone, or if it declares its own first weights public."""
    start = folder.read("config").get("run", {}).get("initialize_from")
    parent = RunFolder(Path(Parent.read(folder.path).run or start or ""))
    with contextlib.suppress(UserError, OSError):  # a parent that cannot be read proves nothing
        if parent.path.is_absolute() and is_of_run(parent):
            return None if _declares_public(parent) else parent
    return None


def _earlier_runs(folder: RunFolder, visited: tuple[Path, ...] = ()) -> list[Any]:
    """Returns the ancestors of a run or an export without itself. Some may occur twice."""
    if _is_of_server(folder) and (folder.path.resolve().parent / START).exists():
        return [UNKNOWN_ANCESTOR]
    record = Parent.read(folder.path)
    stored = list(record.ancestors)
    run = read_json(folder.path / "config.json").get("run")
    start = run.get("initialize_from") if isinstance(run, dict) else None
    path = Path(record.run or start or "")
    if record.is_complete or not (path.is_absolute() or is_address(path)):
        return stored
    parent = RunFolder(path.parent if os.path.isfile(path) else path)
    has_ledger_of_parent = bool(stored) and stored[-1].get("is_private") is False
    with contextlib.suppress(UserError, OSError):  # a parent that cannot be read proves nothing
        if path not in visited:
            own = _as_ancestor(parent, record.step)
            earlier = _earlier_runs(parent, (*visited, path))
            if not stored:
                return [*earlier, *own] or [UNKNOWN_ANCESTOR]
            if has_ledger_of_parent and _histories(parent) & _histories(folder):
                unit, data = recorded_guarantee(folder.path).get("unit"), folder.read("data")
                found = compare_units(parent, folder.read("config"), unit, data["digest"])
                old, new = (f.read("schema", True).get("releases", ()) for f in (parent, folder))
                return [*earlier, *stored, {"unit": found, "is_private": len(new) < len(old)}]
            if own in (stored[-1:], [UNKNOWN_ANCESTOR]):  # or another run has taken the folder
                return [*earlier, *own, *stored]
    has_new_data = record.offset < 0
    if has_ledger_of_parent and (has_new_data or folder.read("config")["algorithm"].get("privacy")):
        stored.append({"unit": "unknown"})
    return stored or [UNKNOWN_ANCESTOR]


def _histories(folder: RunFolder) -> set[str]:
    return {*folder.read("releases", missing_ok=True).get("branches", ())}


def compare_units(
    parent: RunFolder, config: Mapping[str, Any], unit: str | None, digest: str
) -> str:
    """Returns whether a branch protects the `same` unit as its `parent`, an `other` one, or whether
    that is `unknown`. The branch has this `config`, name of its `unit` and `digest` of its data."""
    old_unit = recorded_guarantee(parent.path).get("unit", unit)
    if settings_of_unit(parent.read("config"), old_unit) != settings_of_unit(config, unit):
        return "other"
    data = config["data"]  # arrays and a user's code do not say what their persons or clients mean
    is_unnamed = ":" in data["type"] or data.get("persons") or data.get("clients")
    is_new = digest != parent.read("data")["digest"]
    return "unknown" if is_new and is_unnamed and unit != "example" else "same"


def settings_of_unit(config: Mapping[str, Any], unit: str | None) -> list[Any]:
    """Returns the name of a `unit`, and the settings that decide which records belong to one."""
    names = {
        "person": ["person"],
        "block": ["context"],
        "client": ["client", "files_are_clients", "folders_are_clients"],
    }
    settings = [unit, *(config["data"].get(name) or None for name in names.get(unit or "", ()))]
    if unit == "client" and (partition := config["algorithm"]["partition"])["type"] != "Natural":
        settings += [partition, config["run"]["seed"]]
    return settings


def violations_of_ancestors(
    folder: RunFolder, owner: RunFolder | None = None, brings_weights: bool | None = None
) -> list[str]:
    """Returns why a run's initial weights or its tokenizer break ε for its data, or for those of
    the run `owner`."""
    ancestors = _origins(folder, brings_weights)
    tokenizer = tokenizer_origin(folder)
    if not ancestors and tokenizer.source == PUBLIC_ANCESTOR:
        return []
    data = {*names_of_data(owner or folder, only_trained=True)}, places_of_data(owner or folder)
    # A tokenizer that comes with the weights shares their verdict. One that the run has learned
    # itself is among the couplings of its data.
    is_judged = tokenizer.source in (PUBLIC_ANCESTOR, *ancestors) or learns_tokenizer(folder)
    is_seen = not is_judged and has_seen(tokenizer.source or {}, *data)
    applies = {
        PRIVATE_PARENT: any(run.get("is_private") for run in ancestors),
        SEEN_BY_PARENT: any(has_seen(run, *data) for run in ancestors),
        CHOSEN_PARENT: any(run.get("is_chosen") for run in ancestors),
        OTHER_UNIT: any(run.get("unit") == "other" for run in ancestors),
        UNKNOWN_UNIT: any(run.get("unit") == "unknown" for run in ancestors),
        UNKNOWN_WEIGHTS: UNKNOWN_ANCESTOR in ancestors,
        BROUGHT_WEIGHTS: BROUGHT_ANCESTOR in ancestors,
        UNEXAMINED_CODE: UNEXAMINED_ANCESTOR in ancestors,
        SEEN_BY_TOKENIZER: is_seen,
        UNKNOWN_TOKENIZER: not (is_judged or is_seen or tokenizer.is_declared),
    }
    return [reason for reason in applies if applies[reason]]


def violations_of_teacher(config: Any, data: Any, name: str, labels: int) -> list[str]:
    """Returns why ε fails for a teacher with this config.json and data.json, whose student has so
    many `labels` for the data `name`."""
    reasons, settings = [*data.get("couplings", ())], config.get("data", {})
    if "schema_text" in settings and not config["algorithm"].get("private_preparation"):
        reasons.append(MEMBERS.reason)
    if settings.get("transform") is not None or settings.get("augmentation", "none") != "none":
        reasons.append("one more record changes the augmentation of other members' examples")
    if data["name"] == name and data["examples"]["validation"] != labels:
        reasons.append(OTHER_SPLIT.reason)
    return reasons + [UNKNOWN_TEACHER] * bool(config.get("distillation"))


def judge_student(folder: RunFolder, continued: Any = None) -> dict[str, Any]:
    """Returns `guarantee.json` for a student of PATE, or {} for another run. If it is `continued`
    with a config that has another teacher or noise, or without its key, its labels count again."""
    record = recorded_guarantee(folder.path)
    votes = dict(record.get("votes", {}))
    starts = [] if votes else _distillations(folder)
    starts += [continued.get("distillation") or {}] if continued else []
    if not (noisy := [each for each in starts if "noise" in each]) and not votes:
        return {}
    data = folder.read("data")
    unit, delta = record.get("unit", "example"), record.get("delta", 1e-5)
    found, labels = [*data.get("couplings", ())], data["examples"]["train"]
    found += [TRUE_LABELS] * (noisy != starts)
    found += [PUBLIC_SEED] * (folder.format == 1 or (folder.path / "draws.npz").exists())
    for each in noisy:
        try:
            teacher = RunFolder.existing(Path(each["teacher"]))
        except UserError:  # it cannot vote again
            found += [] if votes else [UNKNOWN_TEACHER]
            votes = votes or {"": [each["noise"], labels]}
            continue
        settings, seen = teacher.read("config"), teacher.read("data")
        found += violations_of_teacher(settings, seen, data["name"], labels)
        if (schema := teacher.path / "schema.json").exists():
            found += [c.reason for c in Schema.read(schema).couplings_of_estimates("vote")]
        found += violations_of_ancestors(teacher) + violations_of_ancestors(folder, teacher)
        unit, delta = unit_of_votes(settings["data"], seen["examples"]["train"])
        step = complete_steps(teacher.checkpoints)[-1:]
        votes[f"{teacher.known_identity()} {step} {each['noise']:g}"] = [each["noise"], labels]
    if noisy and record and folder.metrics.exists() and not (folder.path / SECRET).exists():
        votes[f"new key {len(votes)}"] = [noisy[-1]["noise"], labels]
    epsilon = pld_epsilon([e for vote in votes.values() for e in events_of_labels(*vote)], delta)
    budget, end = Budget(epsilon, delta, unit), continued["run"]["steps"] if continued else 0
    return as_json(budget, end, epsilon, judge(folder, found=found)) | {"votes": votes}


def unit_of_votes(settings: Mapping[str, Any], examples: int) -> tuple[str, float]:
    """Returns the unit and δ of a teacher with these `settings` of its data. The number of its
    `examples` is private if a person can have several."""
    has_persons = settings.get("person") or settings.get("persons")
    return ("person", 1e-7) if has_persons else ("example", 0.1 / examples)


def as_json(budget: Budget, step: int, epsilon: float, violations: Sequence[str]) -> dict[str, Any]:
    """Returns the guarantee of a model that has spent `epsilon` of a `budget`."""
    spent = {"epsilon": epsilon, "delta": budget.delta, "unit": budget.unit}
    return spent | {"step": step, "holds": not violations, "violations": list(violations)}


def chosen_steps(folder: RunFolder) -> dict[str, str]:
    """Returns the steps that private metrics have chosen as the run's end, each with its reason."""
    if isinstance(chosen := recorded_guarantee(folder.path).get("chosen_steps"), dict):
        return dict(chosen)
    # Versions up to 0.5 did not record why a run ended early.
    config, steps = folder.read("config", missing_ok=True), complete_steps(folder.checkpoints)
    if config.get("callbacks") and steps and steps[-1] < config["run"]["steps"]:
        return {str(steps[-1]): MAYBE_STOPPED_EARLY}
    return {}


def recorded_guarantee(path: Path) -> dict[str, Any]:
    """Returns the content of `guarantee.json`, or {} without one. Raises UserError if it is
    damaged."""
    if not (file := path / f"{GUARANTEE}.json").exists():
        return {}
    content = RunFolder(path).read_as_stored(GUARANTEE)
    if not isinstance(content["violations"], list):
        raise UserError(f"{file} has no list of `violations`: restore it from a copy")
    return dict(content)


def recorded_violations(path: Path) -> list[str] | None:
    """Returns why the ε of the run in `path` does not hold, or None if the run has no record."""
    content = recorded_guarantee(path)
    return [str(reason) for reason in content["violations"]] if content else None


def _has_checked_data(
    folder: RunFolder, config: Mapping[str, Any], recorded: list[str] | None
) -> bool:
    if recorded is None:  # the sites of a federation always prepare their records alone
        return _is_of_server(folder)
    is_old_cycle = has_unchecked_groups(config, folder.format)
    return bool(recorded) or not is_old_cycle or "chosen_steps" in recorded_guarantee(folder.path)


def warning_for(violations: Sequence[str]) -> str:
    """Returns the warning for a verdict of `judge`, or an empty text if ε holds."""
    if not violations:
        return ""
    return UNCHECKED if tuple(violations) == (NEVER_CHECKED,) else does_not_hold(violations)


def as_clause(warning: str) -> str:
    """Returns the words that follow an ε with this `warning`, such as `, which may not hold`."""
    return warning.partition(",")[0].replace("ε", ", which")


def spent_on_votes(folder: RunFolder) -> dict[str, float]:
    """Returns `epsilon` and `delta` of a student of PATE, which logs neither, or else {}."""
    with contextlib.suppress(UserError):  # a damaged record proves no ε
        if record := _student(folder):
            return {"epsilon": record["epsilon"], "delta": record["delta"]}
    return {}


def _student(folder: RunFolder) -> dict[str, Any]:
    record = recorded_guarantee(folder.path)
    return record if "votes" in record else judge_student(folder)


def privacy_warning(path: Path) -> str:
    """Returns the warning for the newest model of a private run, or an empty text if ε holds."""
    folder = RunFolder(path)
    try:
        if Parent.read(path).fork is not None and not is_private(path):
            return does_not_hold(["this branch of a private run has continued without noise"])
        step = max(complete_steps(folder.checkpoints), default=None)
        return warning_for(judge(folder, step, found=_student(folder).get("violations")))
    except UserError as error:  # a page shows many runs
        return f"ε may not hold, because {error}"
