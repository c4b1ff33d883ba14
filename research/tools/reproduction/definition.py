"""The definition of a reproduction: its variants, its measurements and its figure.

Measurements and figure are computed from `Results`: the finished runs and their metrics.
"""

import json
import math
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np

from research.base.configuration import nearest
from research.base.file_status import exists
from research.base.signatures import signature_of
from research.base.user_code.modules import load_file
from research.errors import UserError
from research.experiment import Experiment
from research.run_folder.storage.environment import environment
from research.run_folder.storage.folder import RunFolder
from research.run_folder.storage.logs.metrics import Record, read
from research.runs.plots.curves import draw_curves
from research.runs.results.evaluate import evaluate
from research.runs.storage.table import StoredRun
from research.tools.reproduction.curves import OwnLoop
from research.tools.reproduction.measurements import Measurement, Provenance

if TYPE_CHECKING:
    from matplotlib.axes import Axes


class Run(NamedTuple):
    """A finished run of one variant with one seed."""

    folder: Path
    seed: int
    diverged: bool = False
    """Whether the run ended early because its loss was not finite."""

    def records(self) -> list[Record]:
        """Returns the records in `metrics.jsonl`."""
        return read(RunFolder(self.folder).metrics)

    def last(self, metric: str) -> float:
        """Returns the last logged value of `metric`, such as `validation_loss`.

        Raises UserError if the run has not logged this metric.
        """
        return float(self._values(metric)[-1])

    def _values(self, metric: str) -> np.ndarray:
        records = StoredRun(self.folder).records
        if metric not in records:
            logged = sorted(records)
            raise UserError(f"{self.folder} has not logged {metric}: {nearest(metric, logged)}")
        return np.asarray(records[metric].dropna() if records[metric].count() else [math.nan])

    def mean_of_last(self, metric: str, count: int) -> float:
        """Returns the mean of the last `count` logged values, or nan if the run diverged."""
        if self.diverged:
            return math.nan
        return float(self._values(metric)[-count:].mean())

    def test(self, metric: str) -> float:
        """Returns `loss`, `accuracy` or `perplexity` of the last checkpoint on the test split.

        The first call evaluates the run. The result is nan if the run diverged.
        """
        if self.diverged:
            return math.nan
        folder = RunFolder(self.folder)
        steps = folder.read("config")["run"]["steps"]
        evaluation = exists(self.folder / "evaluation.json") and folder.read("evaluation")
        if not evaluation or evaluation["step"] != steps:
            evaluation = evaluate(self.folder)
        return float(evaluation[metric])


class Results:
    """The finished runs of a reproduction by variant, ordered by seed."""

    def __init__(
        self, finished: Mapping[str, Sequence[Run]], quick: bool = False, seeds: Sequence[int] = ()
    ):
        self.runs = finished
        self.quick = quick
        """Whether this is the quick form. An experiment without runs then computes less."""
        self.seeds = seeds
        """The seeds of this command, with which a loop of the experiment must train too."""

    def last(self, variant: str, metric: str) -> np.ndarray:
        """Returns `Run.last` for every seed of a variant, [seeds]."""
        return np.array([run.last(metric) for run in self.runs[variant]])

    def test(self, variant: str, metric: str) -> np.ndarray:
        """Returns `Run.test` for every seed of a variant, [seeds]."""
        return np.array([run.test(metric) for run in self.runs[variant]])

    def diverged(self, variant: str) -> list[int]:
        """Returns the seeds whose run of this variant diverged."""
        return [run.seed for run in self.runs[variant] if run.diverged]

    def curves(self, x: str, y: str) -> dict[str, list[tuple[list[float], list[float]]]]:
        """Returns the values of the metrics `x` and `y`, for every variant and seed.

        Only records that contain both metrics are used.
        """

        def curve(run: Run) -> tuple[list[float], list[float]]:
            records = StoredRun(run.folder).records.reindex(columns=[x, y]).dropna()
            return records.iloc[:, 0].tolist(), records.iloc[:, 1].tolist()

        return {variant: [curve(run) for run in runs] for variant, runs in self.runs.items()}


def provenance_of(results: Results, command: str) -> Provenance:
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


QUICK_STEPS = 2


@dataclass(frozen=True)
class Reproduction:
    """The content of an `experiment.py` or a `full.py`."""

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
    """Variants that take hours on a CPU. Machines without accelerators skip them without --full."""
    may_diverge: bool = False
    """Whether a run may diverge (its loss is not finite) without an error. The test metrics of such
    runs are nan. Pass their seeds to `Measurement.diverged`."""
    client_examples: Mapping[str, int] = field(default_factory=dict)
    """Training examples of an average client, by a pattern of variants such as `*`. The estimate of
    the cost reads the data of other variants with clients."""
    needs_gpu_compiler: bool = False
    """Whether `measure` compiles programs for GPUs, which needs the extra `gpu-compiler`."""
    other_data: Sequence[Any] = ()
    """Configs of data that only `measure` reads. They must load before the first run starts."""
    first_steps: int = 10
    """Number of steps of each run that are stored as its curve, and that --confirm takes again.
    They must reach every part of the update rule, such as DiLoCo's outer step."""
    without_training: Callable[[Results], Sequence[Measurement]] | None = None
    """Returns all measurements that need no run and do not depend on the machine, as a time does.
    --confirm computes them again, from `Results` without runs. `measure` must return them too."""
    random_stream: int = 0
    """Raise this number if Reigen deliberately gives a seed other random numbers than before.
    --confirm then compares with the spread over the stored seeds, and not with one seed's curve."""
    own_loops: Mapping[str, OwnLoop] = field(default_factory=dict)
    """Trainings that `measure` makes without a run, by names that no variant has. Their first
    steps are stored and confirmed like those of the variants."""
    curve_tolerances: Mapping[str, float] = field(default_factory=dict)
    """Wider tolerances of --confirm, by a pattern of variants whose first steps amplify rounding.
    `{"CNN*": 0.03}` allows 3 %. The first pattern that matches holds."""

    def __post_init__(self) -> None:
        """Raises UserError for mistakes that would show only after all runs, or in --confirm."""
        is_dict = isinstance(self.own_loops, Mapping)
        if not is_dict or not all(isinstance(loop, OwnLoop) for loop in self.own_loops.values()):
            raise UserError("own_loops must be a dict: write {NAME: OwnLoop(settings, losses)}")
        for name, loop in self.own_loops.items():
            _check_loop(name, loop)
        if self.without_training is not None and not _takes(self.without_training, 1):
            raise UserError("without_training must take one argument: add `results`")

    def with_own_loops(self, variants: Mapping[str, Experiment]) -> dict[str, Experiment | OwnLoop]:
        """Returns everything that has a curve, by name. Raises UserError if two share a name."""
        if shared := sorted(variants.keys() & self.own_loops.keys()):
            raise UserError(f"{shared[0]!r} names both a variant and one of own_loops: rename one")
        return {**variants, **self.own_loops}


def _check_loop(name: str, loop: OwnLoop) -> None:
    if not _takes(loop.losses, 2):
        raise UserError(f"the function of the loop {name!r} must take two arguments: (seed, steps)")
    try:
        json.dumps(dict(loop.settings))
    except TypeError, ValueError:
        raise UserError(
            f"the settings of the loop {name!r} must be a dict of numbers, texts and lists: give "
            "an optimizer's name and rate, for example, instead of the optimizer"
        ) from None


def _takes(function: Callable[..., object], arguments: int) -> bool:
    try:
        signature_of(function).bind(*range(arguments))
    except TypeError:
        return False
    return True


def computed(
    measure: Callable[[Results], Sequence[Measurement]],
    draw: Callable[["Axes", Results], None],
    cpu_devices: int = 1,
    needs_gpu_compiler: bool = False,
) -> Reproduction:
    """Returns a reproduction that trains nothing: `measure` computes its numbers."""
    return Reproduction(
        lambda quick: {},
        (0,),
        measure,
        draw,
        cpu_devices,
        needs_gpu_compiler=needs_gpu_compiler,
        without_training=measure,
    )


def load_reproduction(path: Path) -> Reproduction:
    """Runs an `experiment.py` or a `full.py`, and returns its `reproduction`."""
    reproduction = getattr(load_file(path), "reproduction", None)
    if not isinstance(reproduction, Reproduction):
        raise UserError(f"{path} defines no `reproduction = Reproduction(...)`")
    return reproduction


def paper_setting(
    variants: Mapping[str, Experiment],
    measure: Callable[[Results], Sequence[Measurement]],
    metric: str = "validation_accuracy",
    client_examples: Mapping[str, int] | None = None,
) -> Reproduction:
    """Returns the reproduction of `variants` with 3 seeds, whose figure has `metric` over steps.

    Its quick form trains each variant for two steps. A run that diverges is a result.
    """

    def shortened(experiment: Experiment) -> Experiment:
        run = replace(
            experiment.run.ready_for(["steps"]),
            steps=QUICK_STEPS,
            evaluate_every=QUICK_STEPS,
            evaluate_batches=1,
        )
        return replace(experiment, run=run)

    def chosen(quick: bool) -> Mapping[str, Experiment]:
        return {name: shortened(each) if quick else each for name, each in variants.items()}

    def draw(axes: "Axes", results: Results) -> None:
        curves = results.curves("step", metric)
        draw_curves(axes, {name: seeds for name, seeds in curves.items() if seeds})
        axes.set_xlabel("steps or rounds")
        axes.set_ylabel(metric.replace("_", " "))

    return Reproduction(
        chosen, (0, 1, 2), measure, draw, may_diverge=True, client_examples=client_examples or {}
    )


def accuracies(results: Results, tolerance: float = 0.0, last: int = 1) -> list[Measurement]:
    """Returns the validation accuracy (%) of each variant, averaged over its `last` evaluations."""
    return [
        Measurement(
            f"accuracy, {name}",
            [100 * run.mean_of_last("validation_accuracy", last) for run in runs],
            "%",
            tolerance,
            diverged=results.diverged(name),
        )
        for name, runs in results.runs.items()
    ]
