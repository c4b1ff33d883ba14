"""Judges whether the ε of a stored run holds for one of its models.

`judge` is the only place that decides this. Printed lines, pages, exports and evaluations show its
verdict. It reads the run's settings, and `guarantee.json`:

epsilon, delta, unit   the guarantee of the model of `step`
step                   the step at which the run has ended, or will end
holds, violations      whether ε holds for this model, and why not
chosen_steps           the steps at which a callback has stopped the run
votes                  for PATE: the noise and the number of labels of each vote of a teacher

Everything that the run has read beside its data is in `origins.json`, for which
`research.privacy.origins` has the rule. So the verdict needs no folder of an earlier run.
"""

import contextlib
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from research.base.file_status import exists
from research.data.privacy_units import MEMBERS, OTHER_SPLIT
from research.data.schema import Schema
from research.errors import UserError
from research.migrations.retired_settings import was_unprepared
from research.privacy.accounting import (
    BEST_STEP,
    CANARIES,
    OF_STEPS,
    ONLY_SITES_KNOW,
    PUBLIC_SEED,
    TRUE_LABELS,
    UNKNOWN_TEACHER,
    UNPREPARED,
    Budget,
    does_not_hold,
    is_of_data,
    pld_epsilon,
)
from research.privacy.origins import Origin, PrivateData, awaits_declaration, violations_of
from research.privacy.secret_file import SECRET
from research.privacy.votes import events_of_labels
from research.run_folder.storage.folder import RunFolder, complete_steps
from research.runs.storage.data_names import private_data_of
from research.runs.storage.origin_list import origins_of
from research.runs.storage.parent import Parent
from research.runs.storage.privacy_records import (
    chosen_steps,
    distillations_of,
    is_of_server,
    is_private,
    recorded_guarantee,
    recorded_violations,
)

NEVER_CHECKED = "the preprocessing of this run's data was never checked"
UNCHECKED = f"ε may not hold, because {NEVER_CHECKED}: `research evaluate` checks it"


def judge(
    folder: RunFolder,
    step: int | None = None,
    is_best: bool = False,
    found: Sequence[str] | None = None,
    origins: Sequence[Origin] | None = None,
) -> tuple[str, ...]:
    """Returns the reasons why ε does not hold for the model of `step` (None: for any model).

    `is_best` says that evaluations have chosen the step. `found` are the reasons that a look at the
    data has just found (None: the data were not read). `origins` replace those in the folder.
    Reasons of earlier steps stay, even if the run has continued with other settings. Raises
    UserError if `guarantee.json` is damaged.
    """
    config = folder.read("config", missing_ok=True)
    recorded = recorded_violations(folder)
    reasons = [reason for reason in recorded or () if reason not in OF_STEPS]
    reasons += [*(found or ()), *violations_of_settings(config)]
    # The origins say whether these still apply.
    reasons = [reason for reason in reasons if not awaits_declaration(reason)]
    origins = origins_of(folder) if origins is None else origins
    reasons += violations_of(origins, protected_data(folder))
    if found is None and recorded is None:
        if not is_of_server(folder):  # the sites of a federation always prepare their records alone
            reasons.append(NEVER_CHECKED)
        elif not config.get("algorithm", {}).get("privacy"):
            reasons.append(ONLY_SITES_KNOW)  # the sites add their own noise
    if _lacks_verdict_on_preparation(folder) and not any(map(is_of_data, reasons)):
        reasons.append(UNPREPARED)
    if is_best:
        reasons.append(BEST_STEP)
    if step is not None and (reason := chosen_steps(folder).get(str(step))):
        reasons.append(reason)
    return tuple(dict.fromkeys(reasons))


def protected_data(folder: RunFolder) -> PrivateData:
    """Returns the data that a run's ε protects: its own, and those of teachers that vote for it."""
    return private_data_of([folder, *_voting_teachers(folder)])


def violations_of_settings(config: Mapping[str, Any]) -> list[str]:
    """Returns the reasons that follow from a private experiment, given as in `config.json`."""
    algorithm = config.get("algorithm", {})
    applies = {
        PUBLIC_SEED: (algorithm.get("privacy") or algorithm).get("seed") is not None,
        CANARIES: bool(algorithm.get("canaries")),
    }
    return [reason for reason in applies if applies[reason]]


def _voting_teachers(folder: RunFolder) -> list[RunFolder]:
    """Returns the teachers of PATE whose folders exist. The ε of their student is about their
    data."""
    teachers = []
    for distillation in distillations_of(folder):
        if "noise" in distillation:
            with contextlib.suppress(UserError):
                teachers.append(RunFolder.existing(Path(distillation["teacher"])))
    return teachers


def is_prepared_for_votes(config: Mapping[str, Any]) -> bool:
    """Returns whether the teacher with this config.json is a `DeepEnsemble` of disjoint members."""
    algorithm = config.get("algorithm", {})
    return "dropouts" in algorithm and algorithm.get("member_data") == "disjoint"


def violations_of_teacher(config: Any, data: Any, name: str, labels: int) -> list[str]:
    """Returns why ε fails for a teacher with this config.json and data.json, whose student has so
    many `labels` for the data `name`."""
    reasons, settings = [*data.get("couplings", ())], config.get("data", {})
    if "schema_text" in settings and not is_prepared_for_votes(config):
        reasons.append(MEMBERS.reason)
    if settings.get("transform") is not None or settings.get("augmentation", "none") != "none":
        reasons.append("one more record changes the augmentation of other members' examples")
    if data["name"] == name and data["examples"]["validation"] != labels:
        reasons.append(OTHER_SPLIT.reason)
    return reasons


def judge_student(folder: RunFolder, continued: Any = None) -> dict[str, Any]:
    """Returns `guarantee.json` for a student of PATE, or {} for another run. If it is `continued`
    with a config that has another teacher or noise, or without its key, its labels count again."""
    record = recorded_guarantee(folder.path)
    votes = dict(record.get("votes", {}))
    starts = [] if votes else distillations_of(folder)
    starts += [continued.get("distillation") or {}] if continued else []
    if not (noisy := [each for each in starts if "noise" in each]) and not votes:
        return {}
    data = folder.read("data")
    unit, delta = record.get("unit", "example"), record.get("delta", 1e-5)
    found, labels = [*data.get("couplings", ())], data["examples"]["train"]
    found += [TRUE_LABELS] * (noisy != starts)
    found += [PUBLIC_SEED] * (folder.format == 1 or exists(folder.path / "draws.npz"))
    for each in noisy:
        try:
            teacher = RunFolder.existing(Path(each["teacher"]))
        except UserError:  # it cannot vote again
            found += [] if votes else [UNKNOWN_TEACHER]
            votes = votes or {"": [each["noise"], labels]}
            continue
        settings, seen = teacher.read("config"), teacher.read("data")
        found += violations_of_teacher(settings, seen, data["name"], labels)
        if was_unprepared(teacher.retired_at(0)):
            found.append(MEMBERS.reason)
        if exists(schema := teacher.path / "schema.json"):
            found += [c.reason for c in Schema.read(schema).couplings_of_estimates("vote")]
        found += violations_of(origins_of(folder), private_data_of([teacher]))  # it may be new
        unit, delta = unit_of_votes(settings["data"], seen["examples"]["train"])
        step = complete_steps(teacher.checkpoints)[-1:]
        votes[f"{teacher.known_identity()} {step} {each['noise']:g}"] = [each["noise"], labels]
    if noisy and record and exists(folder.metrics) and not exists(folder.path / SECRET):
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


def _lacks_verdict_on_preparation(folder: RunFolder) -> bool:
    """Returns whether a run has had unprepared data, on which no complete verdict is recorded."""
    is_complete = "chosen_steps" in recorded_guarantee(folder.path)
    return not is_complete and was_unprepared(folder.retired_at(0))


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
