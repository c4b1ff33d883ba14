"""Reproduces a paper: trains every variant with every seed, and compares the results.

An experiment is a folder in `experiments/`:

experiment.py   defines `reproduction = Reproduction(...)`
paper.json      contains the paper's numbers
README.md       describes the differences from the paper's setup

This module trains each variant in its own run folder, and resumes interrupted runs. Then it prints
the table and writes `results.json`, the README's table and the figure.
"""

import tempfile
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

import jax

from research.data import shapes_of_run
from research.data.schema import Schema
from research.data.schema.stated import LEGACY, stated_schema, takes_schema, without_schema_file
from research.errors import Diverged, Preempted, RunError, UserError
from research.experiment import Experiment
from research.parallel.processes import count
from research.parallel.virtual_devices import create_virtual_devices
from research.paths import with_absolute_paths
from research.plots.ledger import (
    Measurement,
    Provenance,
    Row,
    compare,
    print_rows,
    read_paper,
    write_rows,
    write_table,
)
from research.reproduction.folders import (
    experiments_folder,
    find_experiment,
    list_experiments,
    names,
    prepare_output,
)
from research.reproduction.results import Results, Run
from research.runs.clean import TEMPORARY_PREFIX
from research.runs.earlier_versions import with_new_settings
from research.runs.setup import RunSetup
from research.runs.train import resume, train
from research.training.checkpoints import Checkpoints
from research.training.folder import RunFolder
from research.training.provenance import environment
from research.training.unlogged import unlogged_record
from research.user_code.modules import load_file

if TYPE_CHECKING:  # matplotlib is imported only by functions that draw
    from matplotlib.axes import Axes

__all__ = [
    "Measurement",
    "Reproduction",
    "Results",
    "Run",
    "experiments_folder",
    "list_experiments",
    "names",
    "reproduce",
]

FIGURE = "figure.svg"


@dataclass(frozen=True)
class Reproduction:
    """The content of an `experiment.py`."""

    variants: Callable[[bool], Mapping[str, Experiment]]
    """`variants(quick)` returns the variants by name. If `quick`, all of them together must take
    less than 2 minutes on 2 cores. `reproduce` sets the run folder and the seed."""
    seeds: Sequence[int]
    """Seeds for every variant. The quick form uses only the first."""
    measure: Callable[[Results], Sequence[Measurement]]
    """Returns the measurements. Each one is compared with the number of the same name in
    `paper.json`, if there is one."""
    draw: Callable[["Axes", Results], None]
    """Draws the figure."""
    cpu_devices: int = 1
    """Number of virtual devices on a machine without accelerators. --cpu-devices overrides it."""
    for_accelerators: Collection[str] = ()
    """Variants that take hours on a CPU. Machines without accelerators skip them."""
    may_diverge: bool = False
    """Whether a run may diverge (its loss is not finite) without an error. The test metrics of such
    runs are nan. Pass their seeds to `Measurement.diverged`."""


def reproduce(
    name: str,
    quick: bool = False,
    seeds: Sequence[int] | None = None,
    directory: Path | None = None,
    experiments: Path | None = None,
    command: str | None = None,
) -> list[Row]:
    """Runs the experiment `name`, prints its table, and returns the rows.

    The full form writes `results.json`, the figure and the README's table into the experiment's
    folder, or into `directory` for an experiment of an installed package. The `quick` form runs the
    same code at a smaller scale, and writes nothing there.

    The runs are in `directory` (default: runs/reproduce/<name>, or a temporary folder for the quick
    form). Finished runs are reused, and interrupted runs are resumed.

    Raises UserError if the name is unknown or the experiment is incomplete. Raises RunError if a
    run stops early.
    """
    folder = find_experiment(name, experiments)
    if count() > 1:
        raise UserError(
            f"research reproduce needs a single process, but there are {count()}: run it without "
            "`research launch`, and use --cpu-devices for virtual devices"
        )
    reproduction = _load(folder / "experiment.py")
    _make_devices(reproduction.cpu_devices)
    numbers = read_paper(folder / "paper.json")
    seeds = list(seeds or (reproduction.seeds[:1] if quick else reproduction.seeds))
    if len(set(seeds)) < len(seeds) or min(seeds) < 0:
        raise UserError(f"seeds {' '.join(map(str, seeds))} must be different, and 0 or more")
    variants = _variants_for_this_machine(reproduction, quick)
    with ExitStack() as stack:
        if directory is None and quick:
            directory = Path(
                stack.enter_context(tempfile.TemporaryDirectory(prefix=TEMPORARY_PREFIX))
            )
        runs_folder = directory or Path("runs/reproduce") / name
        results = _run_all(variants, seeds, runs_folder, reproduction.may_diverge)
        measurements = reproduction.measure(results)
        provenance = _provenance(results, command or f"research reproduce {name}")
        rows = compare(numbers, measurements, seeds, provenance)
        form = "quick form, too small for conclusions" if quick else f"{len(seeds)} seeds"
        print_rows(rows, f"{name} ({form})")
        output = folder if quick else prepare_output(folder, runs_folder)
        _draw(reproduction, results, None if quick else output / FIGURE)
    if quick:
        print("quick form: nothing was written into the experiment's folder")
    else:
        write_rows(output / "results.json", rows)
        write_table(output / "README.md", rows)
        print(f"written: {output / 'results.json'}, {output / FIGURE}")
    return rows


def _load(path: Path) -> Reproduction:
    """Runs an `experiment.py` and returns its `reproduction`."""
    reproduction = getattr(load_file(path), "reproduction", None)
    if not isinstance(reproduction, Reproduction):
        raise UserError(f"{path} defines no `reproduction = Reproduction(...)`")
    return reproduction


def _variants_for_this_machine(reproduction: Reproduction, quick: bool) -> dict[str, Experiment]:
    """Returns the variants that this machine can run, and prints the names of the others."""
    variants = dict(reproduction.variants(quick))
    if jax.default_backend() != "cpu":
        return variants
    skipped = [name for name in variants if name in reproduction.for_accelerators]
    if skipped:
        print(f"skipped, because they take hours without an accelerator: {'; '.join(skipped)}")
    return {name: variants[name] for name in variants if name not in skipped}


def _make_devices(cpu_devices: int) -> None:
    """Creates virtual devices, unless the command line has set their number or JAX is in use."""
    if jax.config.jax_num_cpu_devices == -1:  # type: ignore[attr-defined]
        with suppress(RuntimeError):  # JAX is already in use
            create_virtual_devices(cpu_devices)


# Runs ---------------------------------------------------------------------------------------------


def _run_all(
    variants: Mapping[str, Experiment], seeds: Sequence[int], directory: Path, may_diverge: bool
) -> Results:
    """Trains all variants with the first seed, then with the second one, and so on.

    With this order, the variants can be compared before all runs are finished.
    """
    finished: dict[str, list[Run]] = {variant: [] for variant in variants}
    planned = [(seed, variant) for seed in seeds for variant in variants]
    for number, (seed, variant) in enumerate(planned, 1):
        print(f"[{number}/{len(planned)}] {variant}, seed {seed}", flush=True)
        path = directory / f"{variant.replace(' ', '_')}-seed{seed}"
        experiment = variants[variant]
        settings = replace(experiment.run, directory=str(path), seed=seed)
        diverged = finish(replace(experiment, run=settings), path, may_diverge)
        finished[variant].append(Run(path, seed, diverged))
    return Results(finished)


def finish(experiment: Experiment, path: Path, may_diverge: bool) -> bool:
    """Trains `experiment` in the run folder `path`, or resumes it. Returns whether it diverged.

    Raises UserError if the folder has a run with other settings, and RunError if the run stops
    early.
    """
    experiment.check()
    try:
        if not (path / "config.json").exists():
            train(experiment)
        else:
            _check_same(experiment, path)
            steps = experiment.run.steps
            if _last_step(path) != steps or unlogged_record(path, steps):
                if may_diverge and (path / "not_finite.json").exists():
                    return True
                resume(path)
    except Preempted:
        if Preempted.is_enabled():
            raise
    except Diverged as error:
        if not may_diverge:
            raise
        print(f"diverged: {error}", flush=True)
        return True
    last_step = _last_step(path)
    if last_step != experiment.run.steps:
        raise RunError(
            f"{path} stopped at step {last_step or 0} of {experiment.run.steps}: run the same "
            "command again to continue"
        )
    return False


def _last_step(path: Path) -> int | None:
    """Returns the step of the last checkpoint, or None if there is none."""
    checkpoints = Checkpoints(RunFolder(path).checkpoints)
    try:
        return checkpoints.latest()
    finally:
        checkpoints.close()


def _check_same(experiment: Experiment, path: Path) -> None:
    """Raises UserError if the run in `path` has other settings than `experiment`."""
    folder = RunFolder(path)
    experiment = with_absolute_paths(experiment)
    experiment = replace(experiment, data=without_schema_file(experiment.data))
    resolved = _resolved(experiment, folder).to_json()
    recorded = with_new_settings(folder.read("config"))
    if takes_schema(experiment.data) and stated_schema(experiment.data) in (Schema(), LEGACY):
        recorded["data"]["schema_text"] = resolved["data"]["schema_text"]  # the run made its own
    if changed := _difference(experiment.to_json(), resolved, recorded):
        raise UserError(
            f"{path} contains a run with other settings ({changed}): remove it, or use another "
            "--run.directory"
        )


def _resolved(experiment: Experiment, folder: RunFolder) -> Experiment:
    """Returns `experiment` with the values that a run chooses itself, such as the number of
    replicas."""
    shapes = shapes_of_run(folder.read("data"))
    return RunSetup(experiment, experiment.mesh.build(), shapes).experiment


def _difference(given: Any, resolved: Any, recorded: Any, where: str = "") -> str | None:
    """Returns a description of the first setting whose `recorded` value is not the `resolved` one.

    `given` are the settings before `_resolved`. Random seeds and the values that replace `auto` can
    differ from run to run, so they are ignored.
    """
    if not (isinstance(resolved, dict) and isinstance(recorded, dict)):
        is_random = where.endswith(".seed") and given is None
        same = resolved == recorded or is_random or given == "auto" or where == "run.directory"
        return None if same else f"{where} was {recorded!r}, and is now {resolved!r}"
    for name in resolved | recorded:
        inner_given = given.get(name) if isinstance(given, dict) else None
        inner_where = f"{where}.{name}" if where else name
        difference = _difference(inner_given, resolved.get(name), recorded.get(name), inner_where)
        if difference:
            return difference
    return None


def _provenance(results: Results, command: str) -> Provenance:
    """Returns the hardware, versions and commits of all runs.

    If a run was resumed in another environment, or if the runs differ, all values are listed.
    """
    environments = [environment(0)]
    if folders := [run.folder for runs in results.runs.values() for run in runs]:
        latest = [RunFolder(folder).read("environment") for folder in folders]
        environments = [e for last in latest for e in (*last.get("earlier", []), last)]

    def join(values: Iterable[str]) -> str:
        return "; ".join(sorted(set(values)))

    def commit(git: dict[str, Any] | None) -> str:
        return git["commit"] + ("+changes" if git["changed"] else "") if git else "unknown"

    packages = {package: None for e in environments for package in e["versions"]}
    return Provenance(
        command=command,
        hardware=join(e["hardware"] for e in environments),
        versions={p: join(e["versions"].get(p, "none") for e in environments) for p in packages},
        commit=join(commit(e["git"]) for e in environments),
    )


def _draw(reproduction: Reproduction, results: Results, path: Path | None) -> None:
    """Draws the figure, and writes it to `path`, if given."""
    from research.plots.picture import draw_picture

    draw_picture(
        5.6, 3.4, lambda axes: reproduction.draw(axes, results), path
    ).draw_without_rendering()
