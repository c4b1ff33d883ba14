"""Confirms stored results with today's code, at a small part of their cost.

A result that needs no training is computed again. A trained result is confirmed if every variant
of its command still has its settings and data, and the first steps of one seed give its curve.
That shows nothing about later steps, or about the code that measures a finished run.
"""

import fnmatch
import io
import math
import multiprocessing
import statistics
from collections.abc import Iterable, Mapping, Sequence
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from concurrent.futures.process import BrokenProcessPool
from contextlib import redirect_stdout
from itertools import takewhile
from pathlib import Path
from typing import NamedTuple

import numpy as np

from research.base.file_status import exists
from research.errors import RunError, UserError
from research.experiment import Experiment
from research.hosts.group import processes
from research.hosts.system import accelerators, cpu
from research.run_folder.storage.environment import versions
from research.tools.reproduction.catalog import (
    DEFAULT,
    FULL,
    Form,
    experiments_folder,
    find_experiment,
    names,
    output_folder,
)
from research.tools.reproduction.confirmation import (
    Check,
    CheckedResult,
    Verdict,
    checked_results,
    count_verdicts,
    explanations,
    made_by,
    read_record,
    write_record,
)
from research.tools.reproduction.curves import (
    Curve,
    OwnLoop,
    Training,
    VariantCurves,
    deciding_settings,
    digest_of_data,
    first_steps_of_seed,
    perturbed,
    read_trainings,
    training_of,
    up_to,
)
from research.tools.reproduction.definition import Reproduction, Results, load_reproduction
from research.tools.reproduction.measurements import Row, read_rows, with_numbers
from research.tools.reproduction.paper import load_paper
from research.tools.reproduction.report import write_table
from research.tools.reproduction.reproduce import (
    check_compiler,
    check_single_process,
    make_devices,
)
from research.tools.reproduction.verdicts import MAX_TOLERANCE

TOLERANCE = 1e-3
"""Largest difference from a stored value, as a share of that metric's largest value.

Another processor, mesh or version of XLA sums in another order. That changes float32 by 1e-7, and
the first steps amplify it, up to 4e-4 for a LeNet with Adam. A learning rate that is 1 % off still
exceeds the tolerance.
"""

FOLLOWS = 0.1
"""Share of the tolerance within which a perturbed run follows a curve. Chaos is random, so another
machine may be several times further off than one such run."""

CHAOTIC = "a run with other rounding follows it only up to step"

COVERAGE = 0.99
"""Probability that a correct run with other random numbers lies within the spread of the seeds."""

MAX_NAMED = 3
"""Number of variants whose fault a reason spells out. It only names the others."""

MAX_PROCESSES = 4
"""Largest number of papers that are checked at once. Some need several GB of memory."""


class StoredResults(NamedTuple):
    """The places of a paper's experiment and of its results."""

    folder: Path
    output: Path  # `folder`, unless the experiment is that of an installed package

    @property
    def forms(self) -> list[Form]:
        """The forms that have results."""
        return [form for form in (DEFAULT, FULL) if exists(self.output / form.results)]

    @property
    def size(self) -> int:
        """Bytes of the results. A paper with more of them usually takes longer to check."""
        return sum((self.output / form.results).stat().st_size for form in self.forms)


class Outcome(NamedTuple):
    """The checks of one paper."""

    results: list[CheckedResult]
    failed: list[str]  # the titles of its forms in which a result differs or lost its confirmation


def confirm(
    name: str | None = None,
    records: bool = False,
    directory: Path | None = None,
    experiments: Path | None = None,
) -> bool:
    """Checks the stored results of the experiment `name`, or of all, and prints the verdicts.

    Args:
        name: the experiment (None: all, each in a process of its own).
        records: whether to write the verdicts into `confirmation.json` and the README.
        directory: folder of the results, if the experiment is that of an installed package.
        experiments: folder of the experiments (None: `experiments/`).

    Returns:
        False if a result differs, or if one that was once confirmed is not any more.

    Raises:
        UserError: if there are no stored results, or their files are damaged.
    """
    check_single_process()
    chosen = [name] if name else list(names(experiments or experiments_folder()))
    papers = []
    for folder in (find_experiment(each, experiments) for each in chosen):
        output = output_folder(folder, directory or Path("runs/reproduce") / folder.name)
        if (paper := StoredResults(folder, output)).forms:
            papers.append(paper)
        elif not name:
            print(f"{folder.name} has no stored results")
    if not papers:
        raise UserError(
            f"--confirm needs stored results, but {name or 'each experiment'} has none: make them "
            f"with `research reproduce {name or 'NAME'}`"
        )
    if len(papers) == 1:
        outcomes = [_confirm_paper(papers[0], records)]
    else:
        outcomes = _side_by_side(papers, records)
    results = [result for outcome in outcomes for result in outcome.results]
    failed = sorted(title for outcome in outcomes for title in outcome.failed)
    print(f"{len(results)} stored results: {count_verdicts(results)}")
    if failed:
        print(f"results differ, or are no longer confirmed: {', '.join(failed)}")
        print("If a change is intended, make new results with `research reproduce NAME`.")
    return not failed


def _confirm_paper(stored: StoredResults, records: bool) -> Outcome:
    folder, output = stored
    reproductions = {form: load_reproduction(folder / form.code) for form in stored.forms}
    make_devices(max(reproduction.cpu_devices for reproduction in reproductions.values()))
    outcome = Outcome([], [])
    for form, reproduction in reproductions.items():
        title = folder.name + (" --full" if form is FULL else "")
        paper = load_paper(folder / "paper.json", form is FULL)
        rows = with_numbers(read_rows(output / form.results), paper.numbers)
        earlier = read_record(output / form.confirmation)
        print(f"{title}: checking the results of Reigen {made_by(rows)}", flush=True)
        checks = check_rows(title, reproduction, rows, read_trainings(output / form.curves))
        results = _updated(checked_results(rows, earlier), checks)
        for sentence in explanations(results):
            print(f"  {sentence}", flush=True)
        if _has_failed(results, earlier):
            outcome.failed.append(title)
        if records:
            write_record(output / form.confirmation, results)
            write_table(output / "README.md", rows, form.markers, paper, results)
        outcome.results.extend(results)
    return outcome


def _side_by_side(papers: Sequence[StoredResults], records: bool) -> list[Outcome]:
    """Checks each paper in a new process, and prints its lines when it ends.

    Most of the time goes into compilers that use one core. A new process also gets the paper's own
    number of virtual devices.
    """
    # A process takes most of an accelerator's memory.
    has_accelerators = accelerators.usable_gpus() or accelerators.uses_tpus()
    count = 1 if has_accelerators else min(cpu.cores(), MAX_PROCESSES)
    print(f"checking {len(papers)} papers, {count} at a time", flush=True)

    def check(stored: StoredResults) -> Outcome:
        with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as process:
            task = process.submit(_confirm_in_silence, stored, records, cpu.virtual_device_count())
            try:
                outcome, printed = task.result()
            except BrokenProcessPool:
                name = stored.folder.name
                outcome = Outcome([], [name])
                printed = f"{name}: its process was killed, so check this paper alone\n"
        print(printed, end="", flush=True)
        return outcome

    longest_first = sorted(papers, key=lambda stored: stored.size, reverse=True)
    with ThreadPoolExecutor(count) as threads:
        return list(threads.map(check, longest_first))


def _confirm_in_silence(
    stored: StoredResults, records: bool, cpu_devices: int
) -> tuple[Outcome, str]:
    """Returns `_confirm_paper` of a new process, and the text that it would have printed."""
    processes.initialize(cpu_devices or None)
    with redirect_stdout(io.StringIO()) as printed:
        outcome = _confirm_paper(stored, records)
    return outcome, printed.getvalue()


def _updated(results: Sequence[CheckedResult], checks: Mapping[str, Check]) -> list[CheckedResult]:
    """Returns the `results` with today's checks. One that fails keeps its last confirmation."""
    version = versions().get("reigen", "of unknown version")
    updated = []
    for result in results:
        verdict, reason = checks[result.name]
        last = version if verdict == "confirmed" else result.last_confirmed
        updated.append(CheckedResult(result.name, result.ours, verdict, reason, version, last))
    return updated


def _has_failed(results: Sequence[CheckedResult], earlier: Sequence[CheckedResult]) -> bool:
    """Returns whether a result differs or has lost its confirmation, as by missing data."""
    were_confirmed = {result.name for result in earlier if result.last_confirmed}
    return any(
        result.verdict == "differs"
        or (result.verdict != "confirmed" and result.name in were_confirmed)
        for result in results
    )


def check_rows(
    title: str, reproduction: Reproduction, rows: Sequence[Row], trainings: Sequence[Training]
) -> dict[str, Check]:
    """Returns the check of every row that was run, by its name."""
    rows = [row for row in rows if row.was_run]
    checks = _computed_again(title, reproduction, rows)
    variants = reproduction.with_own_loops(reproduction.variants(False))
    stored = {name for training in trainings for name in training.variants}
    if stored and (new := [name for name in variants if name not in stored]):
        print(f"  not checked, because they have no stored curve: {'; '.join(new)}")
    by_training: dict[int, Check] = {}
    for row in (row for row in rows if row.name not in checks):
        if not variants and reproduction.without_training is not None:
            reason = "the experiment leaves them out of its check, since they depend on the machine"
            checks[row.name] = Check("not run", reason)
        elif not variants:
            reason = "the experiment measures them in a loop that its `own_loops` does not list"
            checks[row.name] = Check("not run", reason)
        elif (training := training_of(row, trainings)) is None:
            reason = f"no curve is stored for them, so `{row.command}` must run again"
            checks[row.name] = Check("not run", reason)
        elif obstacle := _other_python(row, training):
            checks[row.name] = Check("not run", obstacle)
        else:
            if id(training) not in by_training:
                by_training[id(training)] = _trained_again(reproduction, variants, training)
            checks[row.name] = by_training[id(training)]
    return checks


def _other_python(row: Row, training: Training) -> str | None:
    """Returns why a training on Python's own source cannot be repeated here, if it cannot."""
    sources = [str(variant.settings.get("data.source")) for variant in training.variants.values()]
    if not any(source.startswith("python_stdlib") for source in sources):
        return None
    stored = row.versions.get("python")
    ours = versions()["python"]
    if stored == ours:
        return None
    return f"their text is the source of Python {stored}, so use that version instead of {ours}"


def _computed_again(
    title: str, reproduction: Reproduction, rows: Sequence[Row]
) -> dict[str, Check]:
    """Returns the checks of those rows that the experiment can compute without training."""
    if reproduction.without_training is None:
        return {}
    try:
        check_compiler(title, reproduction)
        measurements = reproduction.without_training(Results({}))
    except (UserError, RunError) as error:
        return {row.name: Check("not run", str(error)) for row in rows if not row.seeds}
    values = {each.name: float(np.mean(each.values)) for each in measurements}
    checks = {}
    for row in rows:
        if row.name not in values or row.ours is None:
            continue
        if math.isclose(values[row.name], row.ours, rel_tol=TOLERANCE):
            reason = f"computed again, they equal the stored values within {100 * TOLERANCE:g} %"
            checks[row.name] = Check("confirmed", reason)
        else:
            today = f"{values[row.name]:.5g} {row.unit}".strip()
            checks[row.name] = Check("differs", f"it is now {today}, and was {row.ours:.5g}")
    return checks


def _trained_again(
    reproduction: Reproduction, variants: Mapping[str, Experiment | OwnLoop], training: Training
) -> Check:
    """Returns the worst check of the variants. Any result may depend on any of them."""
    has_same_stream = training.random_stream == reproduction.random_stream
    checks = {}
    for name, stored in training.variants.items():
        if name in variants:
            tolerance = _tolerance_of(name, reproduction)
            checks[name] = _check_variant(variants[name], stored, has_same_stream, tolerance)
        else:
            checks[name] = Check("differs", "the experiment no longer has this variant")
        print(f"  {name}: {checks[name].verdict} ({checks[name].reason})", flush=True)
    worst_first: tuple[Verdict, ...] = ("differs", "not run", "undecided")
    for verdict in worst_first:
        if faulty := [name for name, check in checks.items() if check.verdict == verdict]:
            reasons = [f"in `{name}`, {checks[name].reason}" for name in faulty[:MAX_NAMED]]
            reasons += [f"also `{name}`" for name in faulty[MAX_NAMED:]]
            return Check(verdict, "; ".join(reasons))
    taken = f"the first {_describe_lengths(training)} steps of one seed of each variant"
    if has_same_stream:
        tolerances = _describe_tolerances(training.variants, reproduction)
        reasons = [f"{taken} equal the stored curves within {tolerances}"]
        reasons += [
            f"`{name}` is compared only in part, since {check.reason}"
            for name, check in checks.items()
            if check.reason.startswith(CHAOTIC)
        ]
        return Check("confirmed", "; ".join(reasons))
    return Check("confirmed", f"with other random numbers, {taken} lie within the seeds' spread")


def _describe_lengths(training: Training) -> str:
    """Returns a text such as "10", or "4 to 10" if a variant has diverged after step 4."""
    ends = [_last_step(stored.curves[0]) for stored in training.variants.values()]
    return str(max(ends)) if min(ends) == max(ends) else f"{min(ends)} to {max(ends)}"


def _last_step(curve: Curve) -> int:
    return int(max(curve["step"], default=0))


def _tolerance_of(name: str, reproduction: Reproduction) -> float:
    for pattern, tolerance in reproduction.curve_tolerances.items():
        if fnmatch.fnmatchcase(name, pattern):
            return tolerance
    return TOLERANCE


def _describe_tolerances(variants: Iterable[str], reproduction: Reproduction) -> str:
    """Returns a text such as "0.1 %, or 3 % for `CNN`"."""
    by_tolerance: dict[float, list[str]] = {}
    for name in variants:
        by_tolerance.setdefault(_tolerance_of(name, reproduction), []).append(f"`{name}`")
    texts = []
    for tolerance, named in sorted(by_tolerance.items()):
        whose = "" if tolerance == TOLERANCE else f" for {'; '.join(named)}"
        texts.append(f"{100 * tolerance:g} %{whose}")
    return ", or ".join(texts)


def _check_variant(
    variant: Experiment | OwnLoop, stored: VariantCurves, has_same_stream: bool, tolerance: float
) -> Check:
    # A setting that only one of the two versions has is left to the curve.
    for name, value in deciding_settings(variant).items():
        if stored.settings.get(name, value) != value:
            return Check("differs", f"{name} is now {value!r}, and was {stored.settings[name]!r}")
    try:
        if stored.data_digest and digest_of_data(variant) != stored.data_digest:
            return Check("differs", "its data have changed")
        curve = first_steps_of_seed(variant, stored.seeds[0], stored.steps)
    except (UserError, RunError) as error:
        return Check("not run", str(error))
    if not has_same_stream:
        return compare_with_seeds(curve, stored.curves)
    check = compare_with_curve(curve, stored.curves[0], tolerance)
    twin = perturbed(variant)
    if check.verdict != "differs" or twin is None:
        return check

    # Steps that amplify rounding differ between machines, and so can confirm nothing.
    other = first_steps_of_seed(twin, stored.seeds[0], stored.steps)
    last = _last_followed_step(curve, other, FOLLOWS * tolerance)
    if not last:
        return check
    check = compare_with_curve(up_to(curve, last), up_to(stored.curves[0], last), tolerance)
    if check.verdict != "confirmed":
        return check
    return Check("confirmed", f"{CHAOTIC} {last}")


def _last_followed_step(curve: Curve, other: Curve, tolerance: float) -> int | None:
    """Returns the last step up to which an `other` curve follows this one, or None if it follows
    all of it, with the evaluation."""

    def follows_up_to(step: int) -> bool:
        check = compare_with_curve(up_to(other, step), up_to(curve, step), tolerance)
        return check.verdict != "differs"

    if compare_with_curve(other, curve, tolerance).verdict != "differs":
        return None
    return max(takewhile(follows_up_to, map(int, curve["step"])), default=0)


def compare_with_curve(curve: Curve, stored: Curve, tolerance: float = TOLERANCE) -> Check:
    """Compares today's curve with that of the same seed, value by value."""
    if not stored["step"] and not curve["step"]:
        return Check("undecided", "the run diverges in its first step, as it did before")
    if (end := _last_step(curve)) != _last_step(stored):
        change = f"now end at step {end}, and ended at {_last_step(stored)}"
        return Check("differs", f"its finite losses {change}")
    largest = 0.0
    for metric, expected in stored.items():
        values = curve.get(metric, [])
        if len(values) != len(expected):
            return Check("differs", f"{metric} has {len(values)} values, and had {len(expected)}")
        differences = np.abs(np.subtract(values, expected))
        scale = float(np.abs([expected, values]).max())
        if metric == "consensus_distance":  # that of equal replicas is their weights' rounding
            scale = max(scale, TOLERANCE * max(stored.get("parameter_norm", [0.0])))
        if (worst := differences.max()) > tolerance * scale:
            index = int(differences.argmax())
            step = stored["step"][index - len(expected)]  # an evaluation is at the last step
            change = f"is now {values[index]:.5g}, and was {expected[index]:.5g}"
            return Check("differs", f"{metric} at step {step:g} {change}")
        largest = max(largest, worst / scale if worst else 0.0)
    if end == 1 and stored.keys() == {"step", "loss"}:
        return Check("undecided", "its curve has only the first loss, which shows no update")
    return Check("confirmed", f"the largest relative difference from its curve is {largest:.1g}")


def compare_with_seeds(curve: Curve, stored: Sequence[Curve]) -> Check:
    """Compares a curve that has other random numbers with the curves of all stored seeds.

    Metrics that all seeds share, such as the learning rate, must be equal. The mean loss must lie
    in the interval that Student's t predicts for one more seed. As with a paper's number, an
    interval above `MAX_TOLERANCE` of the loss is too easy a test, and confirms nothing.
    """
    from scipy.stats import t

    first, count = stored[0], len(stored)
    if count < 2 or any(other["step"] != first["step"] for other in stored) or not first["step"]:
        return Check("undecided", "other random numbers need two stored seeds that did not diverge")
    shared = {
        name: first[name] for name in first if all(c.get(name) == first[name] for c in stored)
    }
    if (check := compare_with_curve(curve, shared)).verdict != "confirmed":
        return check
    losses = [statistics.fmean(other["loss"]) for other in stored]
    mean = statistics.fmean(losses)
    loss = statistics.fmean(curve["loss"])
    factor = t.ppf((1 + COVERAGE) / 2, count - 1) * math.sqrt(1 + 1 / count)
    width = max(factor * statistics.stdev(losses), TOLERANCE * abs(mean))
    text = f"the mean loss is {loss:.4g}, and {count} stored seeds predict {mean:.4g} ± {width:.2g}"
    if abs(loss - mean) > width:
        return Check("differs", text)
    if width > MAX_TOLERANCE * abs(mean):
        return Check("undecided", f"{text}, which is too wide a range")
    return Check("confirmed", text)
