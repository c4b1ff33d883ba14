"""A run in Python: its settings, its metrics, its trained model and its predictions.

run = research.load("runs/digits-20270101-120000")
run.metrics["validation_loss"]
run.plot("accuracy")
run.predict("new_images/")
"""

import functools
import math
import os
import weakref
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path, PosixPath
from typing import TYPE_CHECKING, Unpack

import numpy as np
from flax import nnx

from research.base import Tree
from research.data.schema import Schema
from research.errors import UserError
from research.experiment import Experiment
from research.hosts.group.log import inform
from research.parallel.spmd.mesh import MeshConfig
from research.run_folder.own_tree import read_own_state
from research.run_folder.storage.folder import RunFolder
from research.run_folder.storage.json_files import read_json
from research.run_folder.storage.logs.kept_steps import Step, fetch_chosen
from research.run_folder.storage.logs.metrics import Record, read
from research.runs.loop.probe import Arrays, Probe, has_norms, norms_in
from research.runs.pages.notebook import run_card
from research.runs.preparation.restore import LoadedRun
from research.runs.preparation.saved_experiment import (
    own_source,
    saved_experiment,
    stored_schema,
    with_lost_callback,
)
from research.runs.results.predictions import Predictions
from research.runs.results.trained_model import RecordOptions, TrainedModel

if TYPE_CHECKING:
    import pandas

    from research.runs.plots.picture import Picture


ChosenMesh = MeshConfig | Mapping[str, int] | None
"""A mesh, or the axes in which it differs from that of a run (None: the mesh of the run)."""


class Run(PosixPath):
    """A run, as `train`, `resume` and `load` return it. Nothing is read before it is needed.

    It is also the `Path` of its folder, so `run / "metrics.jsonl"` is the path of a file.

    Args:
        path: the run folder.
        step: checkpoint to use: its step, or "best" (None: the newest).
        mesh: mesh of its model, as in `load`.

    Example:
        >>> import research
        >>> experiment = research.Experiment(
        ...     model=research.LinearConfig(),
        ...     data=research.ImagesConfig(name="digits"),
        ...     run=research.RunConfig(steps=20),
        ... )
        >>> run = research.train(experiment)
        >>> int(run.metrics["step"][-1])
        20
        >>> images = run.experiment.data.load().test.rows(range(5))
        >>> run.model(images).shape  # the logits of 10 classes
        (5, 10)
    """

    path: Path
    """The folder, as a plain path."""
    _folder: RunFolder
    _step: Step = None
    _mesh: ChosenMesh = None
    _private_data: object = None
    """The arrays that the folder must not keep. A config finds them as long as they exist."""

    def __new__(cls, path: Path | str, *arguments: object, **options: object) -> "Run":
        return run_at(RunFolder.existing(path).path, cls)

    def __init__(self, path: Path | str, step: Step = None, mesh: ChosenMesh = None):
        """Raises UserError if `path` is no run folder."""
        self._step = chosen_step(path, step)
        self._mesh = mesh or getattr(path, "_mesh", None)

    # pathlib creates parents and children with this method. They are plain paths, and no runs.
    def with_segments(self, *segments: str | os.PathLike[str]) -> Path:  # type: ignore[override]
        return Path(*segments)

    cwd = PosixPath.cwd  # type: ignore[assignment]
    home = PosixPath.home  # type: ignore[assignment]

    def __reduce__(self) -> tuple[object, ...]:
        kept = ("_step", "_mesh", "_personal")
        choices = {name: value for name, value in vars(self).items() if name in kept}
        return run_at, (self.path, type(self)), choices

    def __eq__(self, other: object) -> bool:
        """Compares the folders, and of two runs also the chosen steps."""
        if isinstance(other, Run) and other._step != self._step:
            return False
        return super().__eq__(other)

    __hash__ = PosixPath.__hash__

    @functools.cached_property
    def experiment(self) -> Experiment:
        """The experiment with all its settings, as they were at the chosen step, if any."""
        experiment, step = saved_experiment(self._folder), None
        if self._step is not None and self._folder.earlier_configs():
            step = fetch_chosen(self._folder, self._step, experiment.run.keep_best)
            experiment = saved_experiment(self._folder, step)
        return with_lost_callback(experiment, self._folder, step)

    @property
    def metrics(self) -> "Metrics":
        """The logged metrics: an array for each name."""
        return Metrics(read(self._folder.metrics))

    def plot(self, metric: str = "validation_loss", over: str = "steps") -> "Picture":
        """Returns a picture of a metric over steps, seconds, tokens, examples, bytes or flops."""
        from research.runs.results.figures import plot_runs  # imports matplotlib

        return plot_runs([self.path], metric, over)

    @functools.cached_property
    def model(self) -> "TrainedModel":
        """The model of the chosen checkpoint."""
        with own_source(self._folder):
            loaded = LoadedRun(self._folder, on_mesh(self), self._step, only_weights=True)
        return TrainedModel.of(loaded, lambda: stored_schema(self._folder, loaded.step))

    @functools.cached_property
    def module(self) -> nnx.Module:
        """The Flax module of `model` with its trained weights, in evaluation mode.

        Raises UserError for an ensemble, whose members are in `model.modules`.
        """
        return self.model.module

    def restore(self, like: Tree = None) -> Tree:
        """Reads the saved state, without running any code of the run.

        It reads the step that `research.load` has chosen, and changes nothing in the folder. A run
        of `research.train` gives the arrays of its checkpoint as they are stored: `parameters`,
        `optimizer` and the algorithm's state. A pipeline's stacked layers then have the order that
        the checkpoint lists in `layer_orders.json`.

        Args:
            like: a template of the state, as arrays or shapes, with the classes and shardings that
                you want. Put None in place of any part that should not be read. Without a template,
                you need neither your classes nor the devices of the run.

        Returns:
            The state in the form of `like`. Without it, you get NumPy arrays in dicts, lists and
            tuples, and a `TrainState` or a module becomes a dict of its fields.

        Raises:
            UserError: if `like` has another structure than the state, or is given for a run of
                `research.train`.
        """
        return read_own_state(self._folder, self._step, like)

    def activations(self, inputs: Tree, layers: str | Iterable[str] | None = None) -> Arrays:
        """Returns the outputs of layers for encoded `inputs` or a batch, in evaluation mode.

        `layers` are names or patterns such as `blocks/*/mlp`, and include their inner layers (None:
        all). A layer that is called several times has a first axis of calls.
        """
        with own_source(self._folder):
            return self.model.activations(inputs, layers)

    def shardings(self) -> "pandas.DataFrame":
        """Returns a row for each parameter: its shape, its mesh axes, and a device's shard."""
        trained = read_json(self.path / "step.json")
        engine = self.model._engine
        if trained.get("mesh", engine.mesh.shape) != dict(engine.mesh.shape):
            inform(
                "this process has loaded the run on another mesh than that of its training: for "
                f"those shardings, use `research inspect {self.path}`"
            )
        return Probe(engine).shardings()

    def norms(self, step: int | None = None) -> "pandas.DataFrame":
        """Returns a row for each layer, with the norms of its `parameter`s, its `gradient` and its
        `update` in a `step` that `log_layers` has logged (None: the last one)."""
        records = read(self._folder.metrics)
        tables = {record["step"]: record for record in records if has_norms(record)}
        if not tables:
            raise UserError(
                f"{self.path} has logged no layers: train with log_layers=True, or use "
                "research.Stepper(run).norms() for the step after its checkpoint"
            )
        if step is not None and step not in tables:
            nearest = min(tables, key=lambda logged: abs(logged - step))
            raise UserError(
                f"step {step} has logged no layers: use a logged one, such as {nearest}"
            )
        return norms_in(tables[max(tables) if step is None else step])

    @functools.cached_property
    def schema(self) -> Schema:
        """How raw records become inputs, and what the outputs mean."""
        return stored_schema(self._folder)

    def predict(self, records: object, **options: Unpack[RecordOptions]) -> Predictions:
        """Returns the predictions of `model` for raw records. See `TrainedModel.predict`."""
        with own_source(self._folder):
            return self.model.predict(records, **options)

    def _repr_mimebundle_(self, **options: object) -> dict[str, str]:
        """Returns the state, the scores, the mesh, the settings and the curve for a notebook."""
        try:
            return run_card(self._folder, self._step)
        except UserError as error:
            return {"text/plain": f"{self!r}: {error}"}

    def __repr__(self) -> str:
        step = "" if self._step is None else f", step={self._step!r}"
        return f"research.load({str(self.path)!r}{step})"


def run_at(path: Path, kind: type[Run] = Run) -> Run:
    """Returns the run in a local folder, without a look at that folder."""
    path = Path(path)
    run = object.__new__(kind)
    PosixPath.__init__(run, path)
    run.path = path
    run._folder = RunFolder(path)
    _OPEN[id(run)] = run
    return run


_OPEN: "weakref.WeakValueDictionary[int, Run]" = weakref.WeakValueDictionary()
"""The runs that the program holds, by their `id`. Two runs of one folder are equal."""


def runs_in(folder: Path) -> list[Run]:
    """Returns the objects of the run in `folder` that the program holds."""
    return [run for run in _OPEN.values() if run.path.resolve() == folder]


def follow(run: Run, folder: Path) -> None:
    """Points `run` to the `folder` to which its files have moved."""
    moved = run_at(folder)
    for kind in Path.__mro__:
        for slot in getattr(kind, "__slots__", ()):
            if hasattr(moved, slot):
                setattr(run, slot, getattr(moved, slot))
            elif hasattr(run, slot):  # a cache of pathlib
                delattr(run, slot)
    run.path = moved.path
    run._folder = moved._folder


def forget(run: Run) -> None:
    """Drops the settings and the model that `run` has read, so that it reads them again."""
    for name in ("experiment", "model", "module", "schema"):
        vars(run).pop(name, None)


def chosen_step(path: Path | str, step: Step = None) -> Step:
    """Returns `step`, or else the step with which the run `path` was loaded."""
    return path._step if step is None and isinstance(path, Run) else step


def on_mesh(path: Path | str, mesh: ChosenMesh = None) -> Callable[[Experiment], Experiment]:
    """Returns the change to `mesh`, or else to the mesh with which the run `path` was loaded."""
    mesh = mesh or getattr(path, "_mesh", None)
    return lambda saved: saved.replace(mesh=mesh) if mesh else saved


class Metrics(dict[str, np.ndarray]):
    """A table with a row for each record. Missing values are NaN.

    `pandas.DataFrame(run.metrics)` converts it.
    """

    def __init__(self, records: list[Record]):
        names = dict.fromkeys(name for record in records for name in record)
        for name in names:
            self[name] = np.array([record.get(name, math.nan) for record in records])

    def __repr__(self) -> str:
        rows = len(next(iter(self.values()), ()))
        return f"<{rows} records with {', '.join(self)}>"

    def _repr_html_(self) -> str:
        """Returns the first and the last rows for a notebook."""
        import pandas as pd

        return pd.DataFrame(self).to_html(max_rows=10, max_cols=20, na_rep="", show_dimensions=True)


def load(path: Path | str, step: Step = None) -> Run:
    """Returns the run in a folder. Raises UserError if there is none.

    `step` chooses the checkpoint of its model: a step, or "best" (None: the newest).
    """
    return Run(path, step)
