"""Trains the runs of a comparison that are missing.

Each run has a folder of its own. When it is finished, `result.json` in this folder has what the
page needs. Several processes share the work, as in a sweep.
"""

import contextlib
import dataclasses
import json
import math
import statistics
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple

import jax
from flax import nnx

from research.base import formats
from research.base.file_status import exists
from research.data import load_data, shapes_of_run
from research.errors import UserError
from research.experiment import Experiment
from research.models.wrapping.building import abstract_module
from research.run_folder.storage.folder import RunFolder, write_atomically
from research.run_folder.storage.json_files import read_json
from research.run_folder.storage.logs.metrics import read_columns
from research.runs.plots.communication import turns_of
from research.runs.storage.table import StoredRun
from research.runs.sweep import Job, claim_missing, finish
from research.tools.comparison.records import Comparison, Method, Size, run_name, settings

RESULT = "result.json"
PER_WORKER = ("step", "bytes_sent_total", "messages_sent_total")
"""Metrics of a point in a curve that are divided among workers, if they take turns."""


@dataclass(frozen=True)
class RunResult:
    """A finished run of a comparison."""

    name: str
    """Name of the run folder."""
    method: str
    size: str
    value: float
    """Value of the tuned setting."""
    seed: int
    loss: float | None
    """Last validation loss (None: the run diverged)."""
    parameters: int
    """Number of parameters of the model."""
    tokens_per_step: int
    """Number of tokens (or examples) in a step."""
    step_seconds: float
    """Measured time in which a replica computes a step."""
    seconds: float
    """Time that the run took on its machine, with compilation."""
    points: list[dict[str, float]]
    """The curve: `step`, `validation_loss`, and the total bytes and messages per replica."""
    settings: str
    """The experiment, without default values."""
    hardware: str
    commit: str
    versions: dict[str, str]
    data: str = ""
    """Digest of the data."""
    command: str = ""
    """Command that trained the run."""

    def to_text(self) -> str:
        """Returns the result as one line of JSON."""
        return json.dumps(formats.COMPARISON.numbered(dataclasses.asdict(self)), ensure_ascii=False)


class PlannedRun(NamedTuple):
    """A run that the comparison needs."""

    name: str
    method: Method
    size: Size
    value: float
    seed: int
    experiment: Experiment


Finished = Mapping[str, RunResult]
"""Results by the names of their runs."""


def plan(comparison: Comparison, method: Method, size: Size, value: float, seed: int) -> PlannedRun:
    """Returns a run with its name."""
    experiment = comparison.experiment(method, size, value, seed)
    name = run_name(method, size, value, seed, experiment)
    return PlannedRun(name, method, size, value, seed, experiment)


class Grid(NamedTuple):
    """The values that a method tries."""

    values: tuple[float, ...]
    best: float | None  # the one with the lowest loss (None: a tuning run is missing)

    @property
    def is_at_edge(self) -> bool:
        """Whether the best of several values is the lowest or the highest one."""
        return len(self.values) > 1 and self.best in (min(self.values), max(self.values))


def grids(comparison: Comparison, method: Method, size: Size, finished: Finished) -> list[Grid]:
    """Returns the first grid of a method, and each wider one that its finished runs call for.

    A grid grows by one value beyond its best one, until that is inside. It stops after
    `comparison.widenings` values, or before a value that the setting does not allow.
    """
    values = comparison.values_of(method)
    if len(values) == 1:
        return [Grid(values, values[0])]
    found: list[Grid] = []
    while True:
        names = [plan(comparison, method, size, v, comparison.tuning_seed).name for v in values]
        if any(name not in finished for name in names):
            return [*found, Grid(values, None)]
        losses = (math.inf if (loss := finished[name].loss) is None else loss for name in names)
        _, best = min(zip(losses, values, strict=True))
        found.append(Grid(values, best))
        if not found[-1].is_at_edge or len(found) > comparison.widenings:
            return found
        neighbor = sorted(values)[1 if best == min(values) else -2]
        beyond = type(best)(float(f"{best * best / neighbor:.6g}"))
        try:
            comparison.experiment(method, size, beyond, comparison.tuning_seed).check()
        except UserError:
            return found
        if beyond in values or beyond <= 0:  # whole numbers are rounded down
            return found
        values = (*values, beyond)


def tuning_runs(
    comparison: Comparison, method: Method, size: Size, finished: Finished
) -> list[PlannedRun]:
    """Returns the runs that choose the value of a method. A single value needs none."""
    values, seed = grids(comparison, method, size, finished)[-1].values, comparison.tuning_seed
    return [plan(comparison, method, size, v, seed) for v in values] if len(values) > 1 else []


def best_value(
    comparison: Comparison, method: Method, size: Size, finished: Finished
) -> float | None:
    """Returns the value with the lowest loss of the tuning runs, or None if one is missing."""
    return grids(comparison, method, size, finished)[-1].best


def needed_runs(
    comparison: Comparison, sizes: Sequence[Size], finished: Finished
) -> list[PlannedRun]:
    """Returns the runs that are known to be needed: those for tuning, and those with every seed for
    the methods whose value is chosen."""
    runs: list[PlannedRun] = []
    for size in sizes:
        for method in comparison.methods:
            runs += tuning_runs(comparison, method, size, finished)
        for seed in comparison.seeds:
            for method in comparison.methods:
                value = best_value(comparison, method, size, finished)
                if value is not None:
                    runs.append(plan(comparison, method, size, value, seed))
    return runs


def read_finished(directory: Path) -> dict[str, RunResult]:
    """Returns the results of all finished runs in a folder."""
    return {path.parent.name: read_result(path) for path in directory.glob(f"*/{RESULT}")}


def read_result(path: Path) -> RunResult:
    """Returns the content of a `result.json`. Raises UserError if it is damaged."""
    return parsed_result(read_json(path, fix="remove it, and repeat the command"), path)


def parsed_result(content: Any, path: Path) -> RunResult:
    """Returns a run from the JSON of `path`. Raises UserError if it has other keys."""
    try:
        return RunResult(**formats.COMPARISON.read(content, path))
    except (ValueError, TypeError) as error:
        raise UserError(f"{path} is damaged ({error}): remove it, or restore a copy") from None


def train_missing(
    comparison: Comparison,
    sizes: Sequence[Size],
    directory: Path,
    known: Finished,
    say: Callable[[str], None],
    command: str = "",
) -> dict[str, RunResult]:
    """Trains until all runs of these sizes are finished, and returns their results by name.

    Leaves out the runs in `known`, and those that another process trains at the moment. Raises
    RunError if this process is asked to stop.
    """
    digest, finished = load_data(comparison.base.data).digest, dict(known)
    runs: dict[str, PlannedRun] = {}

    def jobs() -> list[Job]:
        finished.update(read_finished(directory))
        _check_same_data(finished, digest)
        runs.update({run.name: run for run in needed_runs(comparison, sizes, finished)})
        return [Job(name, run.experiment) for name, run in runs.items()]

    def is_done(path: Path) -> bool:
        return path.name in known or exists(path / RESULT)

    for job, lock in claim_missing(directory, jobs, is_done, say):
        with lock:
            train_run(runs[job.name], directory / job.name, command)
    return finished


def _check_same_data(finished: Finished, digest: str) -> None:
    """Raises UserError if a run was trained on other data than that of this machine."""
    for run in finished.values():
        if run.data != digest:
            raise UserError(
                f"the run {run.name} had other data than this machine has, so losses cannot be "
                f"compared: use the same data (for python_stdlib: Python "
                f"{run.versions['python']}), or new folders for --to and --run.directory"
            )


def train_run(run: PlannedRun, path: Path, command: str = "") -> RunResult:
    """Trains or resumes a run. Writes its result, and returns it."""
    folder = RunFolder(path)
    earlier = read_columns(folder.metrics).get("seconds", [0.0])[-1]
    began, experiment = time.perf_counter(), run.experiment
    path.mkdir(parents=True, exist_ok=True)
    with open(path / "output.txt", "a", encoding="utf-8") as file, contextlib.redirect_stdout(file):
        diverged = finish(experiment, path, may_diverge=True)
    seconds = time.perf_counter() - began + float(earlier)
    turns = experiment.algorithm.workers_in_turn()
    stored = StoredRun(path)
    records = stored.records.reindex(columns=["validation_loss", *PER_WORKER])
    records = records[records["validation_loss"].notna()]
    # Only totals that the algorithm logs have a formula which holds on any mesh.
    logged = [key for key in PER_WORKER if key in read_columns(folder.metrics)]
    points = records[["validation_loss"]].join(records[logged] / turns).to_dict("records")
    speeds = stored.records[f"{stored.unit}_per_second"].iloc[1:].tolist()
    per_step = folder.read("step")["units_per_step"]
    environment = stored.environment
    git: dict[str, Any] = environment["git"] or {"commit": "unknown", "changed": False}
    result = RunResult(
        name=run.name,
        method=run.method.name,
        size=run.size.name,
        value=run.value,
        seed=run.seed,
        loss=None if diverged else points[-1]["validation_loss"],
        parameters=_num_parameters(experiment, folder),
        tokens_per_step=turns * per_step,
        step_seconds=per_step / statistics.median(speeds) / turns_of(stored) if speeds else 0.0,
        seconds=round(seconds, 1),
        points=points,
        settings=settings(run.experiment),
        hardware=environment["hardware"],
        commit=git["commit"] + ("+changes" if git["changed"] else ""),
        versions=dict(environment["versions"]),
        data=folder.read("data")["digest"],
        command=command,
    )
    write_atomically(path / RESULT, result.to_text())
    return result


def _num_parameters(experiment: Experiment, folder: RunFolder) -> int:
    specification = shapes_of_run(folder.read("data")).specification
    model = abstract_module(experiment.model, specification)
    return sum(leaf.size for leaf in jax.tree.leaves(nnx.state(model, nnx.Param)))
