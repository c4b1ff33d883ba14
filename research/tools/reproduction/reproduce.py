"""Reproduces a paper: trains every variant with every seed, and compares the results.

An experiment is a folder in `experiments/`:

experiment.py   defines `reproduction = Reproduction(...)`
full.py         does the same for the paper's own setting, if `experiment.py` scales it down
paper.json      contains the paper's numbers and claims
README.md       describes the differences from the paper's setup

This module trains each variant in its own run folder, as a sweep does. Then it prints
the table and writes `results.json`, `curves.json`, the README's table and the figure.
"""

import fnmatch
import hashlib
import json
import tempfile
from collections.abc import Collection, Mapping, Sequence
from contextlib import ExitStack, suppress
from dataclasses import replace
from importlib.util import find_spec
from pathlib import Path

import jax

from research.base.file_status import exists
from research.base.optional_packages import install_command
from research.base.paths import source_files
from research.data import load_data
from research.errors import RunError, UserError, in_one_line
from research.experiment import Experiment
from research.hosts.group.log import warn_of_failure
from research.hosts.group.processes import count
from research.hosts.system.cpu import create_virtual_devices
from research.run_folder.storage.folder import write_atomically
from research.run_folder.storage.json_files import read_json
from research.run_folder.storage.remote_runs import read_file
from research.runs.clean import TEMPORARY_PREFIX
from research.runs.plots.picture import panel, styled
from research.runs.sweep import Job, check_same, claim_missing, finish, state_at
from research.tools.reproduction.catalog import (
    DEFAULT,
    FULL,
    experiments_folder,
    find_experiment,
    full_form,
    list_experiments,
    names,
    prepare_output,
)
from research.tools.reproduction.confirmation import CheckedResult, read_record, write_record
from research.tools.reproduction.cost import costs, describe_costs
from research.tools.reproduction.curves import (
    Curve,
    OwnLoop,
    Training,
    VariantCurves,
    deciding_settings,
    digest_of_data,
    first_steps_of_seed,
    read_trainings,
    write_trainings,
)
from research.tools.reproduction.definition import (
    Reproduction,
    Results,
    Run,
    computed,
    load_reproduction,
    provenance_of,
)
from research.tools.reproduction.measurements import (
    Measurement,
    Row,
    compare,
    read_rows,
    with_numbers,
    write_rows,
)
from research.tools.reproduction.paper import load_paper
from research.tools.reproduction.report import print_rows, write_table
from research.tools.reproduction.verdicts import judge

__all__ = [
    "Measurement",
    "OwnLoop",
    "Reproduction",
    "Results",
    "Run",
    "computed",
    "experiments_folder",
    "list_experiments",
    "names",
    "reproduce",
]


def reproduce(
    name: str,
    quick: bool = False,
    seeds: Sequence[int] | None = None,
    directory: Path | None = None,
    experiments: Path | None = None,
    command: str | None = None,
    full: bool = False,
    patterns: Sequence[str] = (),
    only_cost: bool = False,
) -> list[Row]:
    """Runs the experiment `name`, prints its table, and returns the rows.

    It writes the rows, their curves, the figure and the README's table into the experiment's
    folder, or into `directory` for an experiment of an installed package. The `quick` form runs the
    same code at a smaller scale. It writes nothing there, and gives no verdict.

    `full` runs the paper's own setting, and prints its cost first. `patterns` then choose some of
    its variants, and the others keep their stored rows. With `only_cost`, nothing is trained.

    The runs are in `directory` (default: runs/reproduce/<name>, or a temporary folder for the quick
    form). Finished runs are reused, and interrupted runs are resumed.

    Raises UserError if the name is unknown or the experiment is incomplete. Raises RunError if a
    run stops early.
    """
    folder = find_experiment(name, experiments)
    check_single_process()
    if patterns and not full:
        raise UserError("--variants chooses among the variants of --full: add it, or leave it out")
    form = full_form(folder) if full else DEFAULT
    reproduction = load_reproduction(folder / form.code)
    make_devices(reproduction.cpu_devices)
    paper = load_paper(folder / "paper.json", form is FULL)
    seeds = list(seeds or (reproduction.seeds[:1] if quick else reproduction.seeds))
    if len(set(seeds)) < len(seeds) or min(seeds) < 0:
        raise UserError(f"seeds {' '.join(map(str, seeds))} must be different, and 0 or more")
    every = reproduction.variants(quick)
    if not full:
        every = _for_this_machine(every, reproduction.for_accelerators)
    variants = _matching(every, patterns)
    if not only_cost:
        _check_inputs(name, reproduction, variants)
    if only_cost or (full and not quick):
        print(describe_costs(costs(variants, reproduction.client_examples), len(seeds)), flush=True)
    if only_cost:
        return []
    with ExitStack() as stack:
        if directory is None and quick:
            directory = Path(
                stack.enter_context(tempfile.TemporaryDirectory(prefix=TEMPORARY_PREFIX))
            )
        runs_folder = directory or Path("runs/reproduce") / name
        finished = _run_all(
            every, variants, seeds, runs_folder / form.runs, reproduction.may_diverge
        )
        results = Results(finished, quick, seeds)
        measurements = reproduction.measure(results)
        provenance = provenance_of(results, command or f"research reproduce {name}")
        rows = compare(() if quick else paper.numbers, measurements, seeds, provenance)
        if quick:
            print_rows(rows, f"{name} (quick form, too small for a verdict)")
            _draw(reproduction, results, None)
            print("quick form: nothing was written into the experiment's folder")
            return rows
        output = prepare_output(folder, runs_folder)
        trainings = read_trainings(output / form.curves) if patterns else []
        if training := _training(reproduction, variants, finished, seeds, rows):
            trainings.append(training)
        measured = {row.name for row in rows if row.was_run}
        keeps_figure = len(variants) < len(every) and exists(output / form.figure)
        if patterns and exists(output / form.results):
            stored = {row.name: row for row in read_rows(output / form.results)}
            rows = [row if row.was_run else stored.get(row.name, row) for row in rows]
            rows = with_numbers(rows, paper.numbers)
        print_rows(rows, name, paper=paper)
        if any(finding.is_negative for finding in judge(rows, paper)):
            print(f"{folder / 'README.md'} says what differs from the paper's setting.")
        _draw(reproduction, results, None if keeps_figure else output / form.figure)
    write_rows(output / form.results, rows)
    written = [form.results] if keeps_figure else [form.results, form.figure]
    if write_trainings(output / form.curves, trainings, rows):
        written.append(form.curves)
    record = _forget_checks(output / form.confirmation, measured)
    if write_table(output / "README.md", rows, form.markers, paper, record):
        written.append("README.md")
    print("written:", ", ".join(str(output / file) for file in written))
    return rows


def check_single_process() -> None:
    """Raises UserError if the command was launched in several processes."""
    if count() > 1:
        raise UserError(
            f"research reproduce needs a single process, but there are {count()}: run it without "
            "`research launch`, and use --cpu-devices for virtual devices"
        )


def check_compiler(name: str, reproduction: Reproduction) -> None:
    """Raises UserError if the experiment compiles for GPUs, and that compiler is missing."""
    if reproduction.needs_gpu_compiler and find_spec("jax_plugins") is None:
        raise UserError(
            f"{name} compiles programs for GPUs, which needs the extra `gpu-compiler` but no GPU: "
            f"run `{install_command('gpu-compiler')}`"
        )


def _check_inputs(
    name: str, reproduction: Reproduction, variants: Mapping[str, Experiment]
) -> None:
    """Raises UserError if the compiler or any data are missing, or two curves share a name."""
    reproduction.with_own_loops(variants)
    check_compiler(name, reproduction)
    needed = [*(each.data for each in variants.values()), *reproduction.other_data]
    for data in {repr(each): each for each in needed}.values():
        load_data(data)


def _matching(variants: Mapping[str, Experiment], patterns: Sequence[str]) -> dict[str, Experiment]:
    """Returns the variants that match any pattern, or all of them if there are no patterns."""
    for pattern in patterns:
        if not fnmatch.filter(variants, pattern):
            raise UserError(
                f"--variants {pattern!r} matches no variant: use a name or a pattern with * for "
                f"{', '.join(map(repr, variants))}"
            )
    return {
        name: experiment
        for name, experiment in variants.items()
        if any(fnmatch.fnmatch(name, pattern) for pattern in patterns or ["*"])
    }


def _for_this_machine(
    variants: Mapping[str, Experiment], slow: Collection[str]
) -> Mapping[str, Experiment]:
    """Returns the variants that this machine can run, and prints the names of the others."""
    if jax.default_backend() != "cpu":
        return variants
    skipped = [name for name in variants if name in slow]
    if skipped:
        print(f"skipped, because they take hours without an accelerator: {'; '.join(skipped)}")
    return {name: variants[name] for name in variants if name not in skipped}


def make_devices(cpu_devices: int) -> None:
    """Creates virtual devices, unless the command line has set their number or JAX is in use."""
    if jax.config.jax_num_cpu_devices == -1:  # type: ignore[attr-defined]
        with suppress(RuntimeError):  # JAX is already in use
            create_virtual_devices(cpu_devices)


# Runs ---------------------------------------------------------------------------------------------


def _run_all(
    variants: Mapping[str, Experiment],
    chosen: Collection[str],
    seeds: Sequence[int],
    directory: Path,
    may_diverge: bool,
) -> dict[str, list[Run]]:
    """Trains the `chosen` variants with the first seed, then with the second one, and so on.

    With this order, the variants can be compared before all runs are finished.
    """
    jobs = {
        (variant, seed): Job(
            f"{variant.replace(' ', '_')}-seed{seed}",
            replace(experiment, run=replace(experiment.run, seed=seed)),
            title=f"{variant}, seed {seed}",
        )
        for seed in seeds
        for variant, experiment in variants.items()
    }
    # The rows of the other variants stay in the table, so their runs must have this code too.
    paths, code = [directory / job.name for job in jobs.values()], _package_digest()
    for key in [key for key in jobs if key[0] not in chosen]:
        job = jobs.pop(key)
        check_same(job.experiment, directory / job.name)

    def is_done(path: Path) -> bool:
        return (state := state_at(path)) == "finished" or (may_diverge and state == "diverged")

    for job, lock in claim_missing(directory, lambda: [*jobs.values()], is_done):
        with lock:
            _check_one_code(paths, code)
            write_atomically(directory / job.name / CODE, code)
            finish(job.experiment, directory / job.name, may_diverge)
    _check_one_code(paths)
    finished: dict[str, list[Run]] = {variant: [] for variant in variants}
    for (variant, seed), job in jobs.items():
        path = directory / job.name
        finished[variant].append(Run(path, seed, state_at(path) == "diverged"))
    return finished


CODE = ".package"
"""File of a run with the digest of this package. A reproduction tests the package's algorithms."""


def _package_digest() -> str:
    return hashlib.sha256(b"".join(file.read_bytes() for file in source_files())).hexdigest()


def _check_one_code(paths: Sequence[Path], code: str | None = None) -> None:
    """Raises UserError unless all runs that have begun have this `code` (None: the same one)."""
    for path in (path for path in paths if exists(path / "config.json")):
        stored = (read_file(path / CODE) or b"unknown").decode(errors="replace")
        if stored != (code := code or stored):
            raise UserError(
                f"{path} was trained with other code of Reigen than the remaining runs, and their "
                "results must not be mixed: return to that code, or use another --run.directory"
            )


def _training(
    reproduction: Reproduction,
    variants: Mapping[str, Experiment],
    finished: Mapping[str, Sequence[Run]],
    seeds: Sequence[int],
    rows: Sequence[Row],
) -> Training | None:
    """Returns the first steps of the runs that gave the `rows`, or None unless all have them."""
    code, by_variant = _package_digest(), {}
    for name, experiment in variants.items():
        curves = []
        for run in finished[name]:
            if (curve := _curve_of(run, experiment, reproduction.first_steps, code)) is None:
                return None
            curves.append(curve)
        by_variant[name] = VariantCurves(
            settings=deciding_settings(experiment),
            steps=reproduction.first_steps,
            seeds=[run.seed for run in finished[name]],
            curves=curves,
            data_digest=digest_of_data(experiment),
        )
    for name, loop in reproduction.own_loops.items():
        by_variant[name] = VariantCurves(
            settings=deciding_settings(loop),
            steps=reproduction.first_steps,
            seeds=list(seeds),
            curves=[loop.first_steps(seed, reproduction.first_steps) for seed in seeds],
        )
    results = {row.name: row.ours for row in rows if row.was_run}
    return Training(results, reproduction.random_stream, by_variant) if by_variant else None


def _curve_of(run: Run, experiment: Experiment, steps: int, code: str) -> Curve | None:
    """Returns the first steps of a finished run, which logs too few of them to have a curve.

    So the code that has trained it takes them once more. A curve of other code would confirm
    nothing, and then this warns and returns None.
    """
    path = run.folder / f"first_{steps}_steps.json"
    if exists(path):
        return dict(read_json(path, fix="remove it"))
    if read_file(run.folder / CODE) != code.encode():
        warn_of_failure(
            f"--confirm gets no curves, because other code of Reigen has trained {run.folder}"
        )
        return None
    try:
        curve = first_steps_of_seed(experiment, run.seed, steps)
    except (UserError, RunError, jax.errors.JaxRuntimeError) as error:  # the results still count
        warn_of_failure(
            f"--confirm gets no curves, because {run.folder} has none: {in_one_line(error)}"
        )
        return None
    write_atomically(path, json.dumps(curve))
    return curve


def _forget_checks(path: Path, measured: Collection[str]) -> list[CheckedResult]:
    """Removes the results that were `measured` anew from a record, and returns the remainder."""
    record = [entry for entry in read_record(path) if entry.name not in measured]
    if exists(path):
        write_record(path, record)
    return record


@styled
def _draw(reproduction: Reproduction, results: Results, path: Path | None) -> None:
    """Draws the figure, and writes it to `path`, if given."""
    picture, axes = panel(5.6, 3.4)
    reproduction.draw(axes, results)
    if path is not None:
        picture.overwrite(path)
    picture.draw_without_rendering()
