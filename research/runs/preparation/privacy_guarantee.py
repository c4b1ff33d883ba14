"""Tells the user what the ε of a private run covers, and records whether it holds.

`judge` gives the verdict, and `fix_for` names the changes with which the ε holds. A run whose ε
does not hold neither trains nor exports, unless the user accepts that it only simulates privacy.
"""

import contextlib
import json
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from research.base.file_status import exists
from research.base.risks import refuse_unless_accepted
from research.data import Dataset, Natural, TableConfig, privacy_units
from research.data.schema import Schema
from research.data.schema.stated import stated_schema, takes_schema
from research.experiment import Experiment
from research.hosts.group.log import errors_as_warnings, inform, log, print_summary
from research.hosts.group.processes import is_first, on_process_0
from research.privacy.accounting import (
    CANARIES,
    CHOSEN_PARENT,
    CROSSED_DEVICES,
    OF_STEPS,
    OTHER_UNIT,
    PRIVATE_PARENT,
    PRIVATE_TEACHER,
    PUBLIC_SEED,
    SEEN_BY_PARENT,
    SEEN_BY_TEACHER,
    STOPPED_EARLY,
    UNBOUNDED_INFLUENCE,
    UNKNOWN_UNIT,
    UNKNOWN_WEIGHTS,
    UNPREPARED,
    UNPROVEN_GHOST,
    Account,
    Budget,
    Event,
    does_not_hold,
    is_of_data,
    is_unproven,
)
from research.privacy.origins import Origin
from research.run_folder.storage.folder import RunFolder, complete_steps
from research.run_folder.storage.json_files import read_json
from research.run_folder.storage.logs.kept_steps import AUTO, Criterion, Step
from research.run_folder.storage.logs.metrics import Curves, read
from research.run_folder.storage.outcomes import state_at_end
from research.runs.pages.run_page import write_run_page
from research.runs.preparation.privacy_releases import lost_releases
from research.runs.preparation.restore import LoadedRun
from research.runs.preparation.saved_experiment import SCHEMA, saved_experiment, stored_schema
from research.runs.preparation.setup import RunSetup
from research.runs.storage.guarantee import (
    NEVER_CHECKED,
    as_clause,
    as_json,
    judge,
    judge_student,
    violations_of_settings,
    violations_of_teacher,
    warning_for,
)
from research.runs.storage.origin_list import origins_of, write_origins
from research.runs.storage.privacy_records import GUARANTEE, chosen_steps, recorded_guarantee

RECORDS = {
    "table": "a row",
    "texts": "a row",
    "image": "an image",
    "arrays": "one index of the arrays",
    "tokens": "a sequence of tokens",
}
"""Description of an example, by the kind of inputs in the schema."""


SIMULATED = "simulated-privacy"
MISSING_PROOF = "give the missing proof"


def require_guarantee(violations: Sequence[str], fix: str) -> None:
    """Raises UserError if an ε has `violations`, unless the user accepts that risk."""
    if violations:
        refuse_unless_accepted(SIMULATED, does_not_hold(violations), fix)


def advice(violations: Sequence[str], experiment: Experiment, where: str = "in a new run") -> str:
    """Returns what a user can do about these `violations`."""
    if {*violations} <= {*OF_STEPS}:
        return "publish a step that was fixed before the run, such as --run.steps"
    # The sentence about an unknown thing has its own fix, if there is one.
    faults = [each for each in violations if each in FIXES_OF_SETTINGS or not is_unproven(each)]
    return f"{where}, {fix_for(faults, experiment)}" if faults else MISSING_PROOF


def check_guarantee(violations: Sequence[str], experiment: Experiment) -> None:
    """Refuses to train an `experiment` whose ε has `violations`."""
    where = "in a new run" if experiment.distillation is None else "for the teacher and its student"
    require_guarantee(violations, advice(violations, experiment, where))


def violations_of_run(setup: RunSetup, folder: RunFolder) -> list[str]:
    """Returns why the ε of a run's next steps would not hold. It writes nothing."""
    config = setup.experiment.to_json()
    if (account := setup.training.account) is None:
        return list(judge_student(folder, config).get("violations", ()))
    return list(judge(folder, found=_found_violations(account, config)))


def violations_of_new_run(setup: RunSetup, origins: Sequence[Origin]) -> list[str]:
    """Returns `violations_of_run` before there is a folder, which a refusal would leave behind.
    All processes call it, and process 0 knows the `origins`."""

    def verdict() -> list[str]:
        with draft_folder(setup, origins) as folder:
            return violations_of_run(setup, folder)

    return on_process_0(verdict) if setup.needs_secret else []


@contextlib.contextmanager
def draft_folder(setup: RunSetup, origins: Sequence[Origin]) -> Iterator[RunFolder]:
    """Yields a temporary folder with the files that `judge` reads."""
    with tempfile.TemporaryDirectory() as empty:
        folder = RunFolder(Path(empty))
        # A finished Optax optimizer has no form in JSON.
        config = json.loads(json.dumps(setup.experiment.to_json(), default=repr))
        write_origins(folder.path, list(origins))
        for name, content in ({"config": config} | setup.data.files()).items():
            folder.write(name, content)
        yield folder


def _found_violations(account: Account, config: Mapping[str, Any]) -> list[str]:
    found = [*account.violations, *([PUBLIC_SEED] if account.is_simulation else [])]
    return found + violations_of_settings(config)


def report_guarantee(
    account: Account | None,
    folder: RunFolder,
    experiment: Experiment,
    step: int | None = None,
    is_best: bool = False,
) -> None:
    """Prints the budget of a private run, and why its ε does not hold, if so, with the fix for its
    `experiment`. The `account` gets the verdict. `step` and `is_best` are those of `judge`."""
    if account is None:
        if is_first() and (votes := judge_student(folder, experiment.to_json())):
            if folder.format > 1:  # the upgrade keeps an unchanged copy
                folder.write(GUARANTEE, votes)
            print_guarantee(votes)
        return
    of_data, budget = account.violations, account.budget
    found = _found_violations(account, experiment.to_json())
    account.violations = judge(folder, step, is_best, found)
    verdict = as_clause(warning_for(account.violations))
    inputs = read_json(folder.path / "schema.json").get("inputs", {})
    meaning = RECORDS.get(inputs.get("kind", ""), "") if budget.unit == "example" else ""
    record = f" ({budget.meaning or meaning})" if budget.meaning or meaning else ""
    print_summary(
        privacy=f"budget ε = {budget.epsilon:g} at δ = {budget.delta:g} per {budget.unit}{record}"
        f"{verdict}; logged metrics are not private"
    )
    report_pretraining(origins_of(folder))
    if account.violations:
        _report(account.violations, experiment, "in a new run")
    if is_first():  # new settings are recorded only when they take a step
        with errors_as_warnings(f"{GUARANTEE}.json was not corrected"):  # it may be read-only
            _correct_record(folder, budget.unit, of_data)


def report_pretraining(origins: Sequence[Origin]) -> None:
    """Names the published weights of a private model, whose data its ε does not protect."""
    for origin in origins:
        if origin.kind == "weights" and origin.source == "public" and not origin.declaration:
            log(f"ε does not cover the pretraining of {origin.name}")


def _correct_record(folder: RunFolder, unit: str, of_data: Sequence[str]) -> None:
    """Writes `guarantee.json` if it is missing, or has another verdict than today's."""
    recorded = recorded_guarantee(folder.path)
    last = recorded.get("step", max(complete_steps(folder.checkpoints), default=None))
    violations = list(judge(folder, last, found=of_data))
    if recorded.get("violations") == violations and NEVER_CHECKED not in judge(folder):
        return
    verdict = {"holds": not violations, "violations": violations}
    folder.write(
        GUARANTEE, recorded | {"unit": unit, **verdict, "chosen_steps": chosen_steps(folder)}
    )
    if exists(folder.metrics):  # a finished run takes no step that would update its page
        _update_page(folder)


def record_guarantee(
    account: Account, folder: RunFolder, step: int, epsilon: float, is_stopped_early: bool = False
) -> None:
    """Writes `guarantee.json` for a run that ends at `step`, and has spent `epsilon` by then."""
    chosen = chosen_steps(folder) | ({str(step): STOPPED_EARLY} if is_stopped_early else {})
    found = [*account.violations, *([STOPPED_EARLY] if is_stopped_early else [])]
    content = as_json(account.budget, step, epsilon, judge(folder, step, found=found))
    folder.write(GUARANTEE, content | {"chosen_steps": chosen})


def guarantee_of(
    folder: RunFolder, loaded: LoadedRun, step: Step, origins: Sequence[Origin] | None = None
) -> dict[str, Any] | None:
    """Returns ε, δ, the unit and the verdict for a model, or None if its run is not private.

    `step` is the user's choice of the checkpoint, and `origins` replace those in the folder. The
    data are not needed.
    """
    if (account := loaded.account) is None:
        if not (record := judge_student(folder)):
            return None
        is_best = is_best_step(folder, loaded, step)
        verdict = judge(folder, loaded.step, is_best, record["violations"], origins)
        budget = Budget(record["epsilon"], record["delta"], record["unit"])
        return as_json(budget, loaded.step, budget.epsilon, verdict)
    unit = recorded_guarantee(folder.path).get("unit", account.budget.unit)
    schema = stored_schema(folder) if exists(folder.path / SCHEMA) else Schema()
    estimates = schema.releases if unit != "client" or schema.protects_clients else ()
    before = tuple((Event(noise, 1.0), 1) for noise in estimates)
    account.budget = replace(account.budget, unit=unit, before=before)
    account.lost = lost_releases(folder)
    is_best = is_best_step(folder, loaded, step)
    account.violations = judge(folder, loaded.step, is_best, origins=origins)
    return guarantee_in(account, loaded)


def guarantee_in(account: Account, loaded: LoadedRun) -> dict[str, Any]:
    """Returns ε, δ, the unit and the verdict for a model, from an `account` that is judged."""
    epsilon = account.epsilon_after(loaded.state, 0)
    return as_json(account.budget, loaded.step, epsilon, account.violations)


def is_best_step(folder: RunFolder, loaded: LoadedRun, step: Step) -> bool:
    """Returns whether evaluations chose a checkpoint: it was asked for, or kept, as the best."""
    run = (saved := saved_experiment(folder)).run
    ends = (run.steps, recorded_guarantee(folder.path).get("step"))
    if step == "best" or loaded.step in ends or not _keeps_best(saved):
        return step == "best"
    kept = complete_steps(folder.checkpoints)
    criterion = Criterion.of(run.keep_best)
    best = criterion.best(criterion.comparable(folder, read(folder.metrics)), kept)
    return best is not None and best["step"] == loaded.step


def print_guarantee(guarantee: Mapping[str, Any] | None) -> None:
    """Prints the result of `guarantee_of`, and why its ε does not hold, if so."""
    if guarantee is None:
        return
    spent = "ε = {epsilon:.3f} at δ = {delta:g} per {unit}".format(**guarantee)
    warning = warning_for(guarantee["violations"])
    print_summary(privacy=spent + as_clause(warning))
    if warning:
        inform(warning)


def _keeps_best(experiment: Experiment) -> bool:
    return experiment.run.keep_best not in (None, AUTO)


def report_votes(
    data: Dataset, teacher_data: Mapping[str, Any], teacher: Experiment | None = None
) -> None:
    """Says if the ε of PATE does not hold. `teacher_data` is the teacher's data.json."""
    config = {} if teacher is None else teacher.to_json()
    reasons = violations_of_teacher(config, teacher_data, data.name, len(data.validation))
    if reasons := [*reasons, *data.privacy_violations("vote")]:
        _report(list(dict.fromkeys(reasons)), teacher, "for a new teacher and its student")


def _report(violations: Sequence[str], experiment: Experiment | None, where: str) -> None:
    fix = "" if experiment is None else advice(violations, experiment, where)
    has_fix = fix not in ("", MISSING_PROOF)
    inform(does_not_hold(violations) + (f": {fix}" if has_fix else ""))


def _update_page(folder: RunFolder) -> None:
    with errors_as_warnings("the page of this run was not written"):
        curves, steps = Curves(read(folder.metrics)), folder.read("config")["run"]["steps"]
        write_run_page(folder, curves, state_at_end(folder, int(curves.last.get("step", 0)), steps))


STATE_SCHEMA = (
    "write a schema with `research data CONFIG --to FILE`, replace its inferred values by public "
    'ones and each origin by "stated", and add --data.schema FILE'
)
FIXES = {
    privacy_units.CLASS_WEIGHTS: "give --data.class-weights as numbers",
    privacy_units.ESTIMATES: "leave out --data.schema",
    privacy_units.OTHER_ESTIMATES: "leave out --data.schema",
    privacy_units.SEVERAL_CLIENTS: "give each person one client, and a name that nobody else has",
    privacy_units.SHUFFLED_CLIENTS: "use --algorithm.partition natural",
    privacy_units.VOCABULARY: "use --data.tokenizer byte, or the tokenizer of a pretrained model",
    privacy_units.OVERLAP: "choose a --data.unit, without --data.weights",
    privacy_units.OTHER_SPLIT: "use the same --data.validation, --data.test and --data.person",
    privacy_units.SHARED_EXAMPLES: "use more data, or a larger --data.validation",
}
OF_SCHEMA = (privacy_units.SCALING, privacy_units.CATEGORIES, privacy_units.CLASSES)
FIXES_OF_SETTINGS = {
    PUBLIC_SEED: "leave out --algorithm.seed or --algorithm.privacy.seed",
    CANARIES: "leave out --algorithm.canaries",
    SEEN_BY_PARENT: "start from weights that were trained on other data",
    CHOSEN_PARENT: "start from a step that was fixed before the parent's run",
    PRIVATE_PARENT: "start from public weights (or add up both ε, if the data overlap)",
    OTHER_UNIT: "protect this unit from the first step",
    UNKNOWN_UNIT: "train on these data from the first step",
    UNKNOWN_WEIGHTS: "start from random weights, or from public ones with --run.initialize-from",
    SEEN_BY_TEACHER: "use a teacher that was trained on other data",
    PRIVATE_TEACHER: "use a public teacher (or add up both ε, if the data overlap)",
    CROSSED_DEVICES: "train with this version from the first step",
    UNPROVEN_GHOST: "train with this version from the first step",
    UNPREPARED: "train with this version from the first step",
    UNBOUNDED_INFLUENCE: "let the model compute each example alone",
}


def fix_for(violations: Sequence[str], experiment: Experiment) -> str:
    """Returns the changes of an experiment with which a new run lacks these `violations`."""
    if {OTHER_UNIT, UNKNOWN_UNIT} & {*violations}:  # the estimates are those of the parent
        inherited = privacy_units.ESTIMATES.reason, privacy_units.OTHER_ESTIMATES.reason
        violations = [reason for reason in violations if reason not in inherited]
    fixes = [fix for reason, fix in FIXES_OF_SETTINGS.items() if reason in violations]
    if not fixes or any(map(is_of_data, violations)):
        fixes.insert(0, _fix_of_data(violations, experiment))
    return ", and ".join(dict.fromkeys(fixes))


def _fix_of_data(violations: Sequence[str], experiment: Experiment) -> str:
    data: Any = experiment.data
    algorithm: Any = experiment.algorithm
    has_clients = getattr(algorithm, "privacy", None) is not None
    is_natural = has_clients and isinstance(algorithm.partition, Natural)
    if isinstance(data, TableConfig):
        return "give your own table with --data csv, because the built-in ones are for trials"
    if getattr(data, "scaling", "") == "client" and not is_natural:
        return "leave out --data.scaling client"
    fixes = [fix for each, fix in FIXES.items() if each.reason in violations]
    if learned := [each for each in OF_SCHEMA if each.reason in violations]:
        can_estimate = is_natural or not hasattr(algorithm, "partition")
        fixes.insert(0, _fix_of_schema(data, learned, can_estimate))
    return ", and ".join(dict.fromkeys(fixes)) or "see docs/differential_privacy.md"


def _fix_of_schema(data: Any, learned: list[privacy_units.Coupling], can_estimate: bool) -> str:
    """Returns what is missing in a schema. Scales may be open only because the targets are."""
    stated = stated_schema(data) if takes_schema(data) else Schema()
    if stated.couplings():
        return STATE_SCHEMA
    if privacy_units.CLASSES in learned and (can_estimate or len(learned) == 1):
        return "state the classes with --data.classes"
    if can_estimate and stated.targets is None and getattr(data, "problem", "") == "auto":
        return "add --data.problem regression"
    return STATE_SCHEMA
