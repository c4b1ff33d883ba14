"""A run in Python: its settings, its metrics, its trained model and its predictions.

run = research.load("runs/digits-20270101-120000")
run.metrics["validation_loss"]
run.plot("accuracy")
run.predict("new_images/")

The model predicts for raw records: rows of a table, images or arrays.

predictions = research.load(run).predict("new.csv")
predictions["prediction"], predictions["probability_yes"]

`trained_modules` returns the Flax modules in the state of any algorithm, with arrays on the host.
"""

import csv
import functools
import math
import sys
import types
import weakref
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from pathlib import Path, PosixPath
from typing import TYPE_CHECKING, Any, TextIO

import jax
import numpy as np
from flax import nnx
from jax.sharding import Mesh

from research.algorithms import Functions
from research.algorithms.own_loss import TreeModule, Trees
from research.base import Tree
from research.base.plain_text import csv_cell, listed, printable
from research.data.new_records import Chunk, NewRecords
from research.data.readers.table import ReadOptions
from research.data.schema import Classes, Labels, Schema, Values
from research.data.schema.encoding import decoded, uncertainty
from research.data.schema.record import Missing
from research.data.shapes import Zeros
from research.data.source import map_arrays
from research.data.user_examples import count
from research.errors import UserError
from research.experiment import Experiment
from research.hosts.group.log import warn
from research.hosts.group.processes import to_host
from research.losses import BinaryCrossEntropy, Loss, Totals
from research.models.model import inputs_of
from research.models.wrapping.modes import in_mode
from research.parallel.layer_stacks.rows import Layers
from research.parallel.spmd.layout import num_parts
from research.parallel.spmd.mesh import MeshConfig
from research.run_folder.own_tree import read_own_state
from research.run_folder.storage.checkpoints import Step, fetch_chosen
from research.run_folder.storage.folder import RunFolder, read_json
from research.run_folder.storage.metrics import Record, read
from research.runs.loop.probe import Arrays, Probe, has_norms, norms_in
from research.runs.pages.notebook import run_card
from research.runs.preparation.restore import LoadedRun, stored_modules
from research.runs.preparation.saved_experiment import own_source, saved_experiment, stored_schema
from research.runs.results.figures import plot_runs

if TYPE_CHECKING:
    import pandas

    from research.runs.plots.picture import Picture


BATCH_VALUES = 2**18
"""Number of input values that the model gets at a time, which bounds its activations."""
MAX_BATCH = 4096

ChosenMesh = MeshConfig | Mapping[str, int] | None
"""A mesh, or the axes in which it differs from that of a run (None: the mesh of the run)."""

MAX_LINES = 30
"""Number of entries of a result that IPython shows."""


class ShortDict(dict[str, Any]):
    """A dict that IPython shows with one short line for each of its first entries."""

    def _repr_pretty_(self, printer: Any, cycle: bool) -> None:
        lines = [f"{name!r:.60}: {_short(value)}" for name, value in [*self.items()][:MAX_LINES]]
        lines += [f"... and {len(self) - MAX_LINES:,} more"] * (len(self) > MAX_LINES)
        printer.text("{" + ",\n ".join(lines) + "}")


def _short(value: Any) -> str:
    with np.printoptions(threshold=6, precision=4):
        text = f"{value:.6g}" if isinstance(value, float) else " ".join(repr(value).split())
    if len(text) <= 120:
        return text
    if isinstance(value, dict):
        return f"<dict with {listed([*map(str, value)], 6):.200}>"
    return f"<list of {len(value):,}>" if isinstance(value, list) else f"{text[:100]}..."


class Predictions(ShortDict):
    """Columns with a row for each record. `pandas.DataFrame(predictions)` converts them.

    prediction          the name of the likeliest class, or the value in its own unit
    probability_NAME    the probability of each class
    entropy             ensembles: the uncertainty about the class (nats)
    disagreement        ensembles: the part of it that comes from differences between members
    deviation           ensembles: the standard deviation of the members' values
    file                the file of an image

    Several values or labels have `prediction_NAME` and `deviation_NAME`.
    """

    classes: tuple[str, ...] = ()
    """Names of the classes or labels, in the order of the model."""
    notes: tuple[str, ...] = ()
    """Sentences about the values that were replaced, and the rows without a prediction."""

    @property
    def probabilities(self) -> np.ndarray:
        """The probabilities of all `classes`, `[records, classes]`."""
        if not self.classes:
            raise UserError(f"this model predicts no classes: use the columns {', '.join(self)}")
        return np.stack([self[f"probability_{name}"] for name in self.classes], axis=1)


def predict(model: "TrainedModel", records: NewRecords, source: Any) -> Predictions:
    """Returns the predictions for all records of `source`."""
    parts = list(predict_chunks(model, records, source))
    result = Predictions({name: np.concatenate([p[name] for p in parts]) for name in parts[0]})
    result.classes, result.notes = parts[0].classes, tuple(map(printable, records.notes))
    return result


def predict_chunks(
    model: "TrainedModel", records: NewRecords, source: Any
) -> Iterator[Predictions]:
    """Yields the predictions for the records of `source`, in order and in bounded memory."""
    targets, is_empty = records.schema.targets, True
    for chunk in records.chunks(source):
        is_empty = False
        if model.is_ensemble:
            results = in_batches(functools.partial(_of_ensemble, model, targets), chunk.inputs)
        else:
            results = decoded(in_batches(model, chunk.inputs), targets, model.has_logits)
        yield _columns(results, targets, chunk)
    if is_empty:
        raise UserError("there are no records to predict for: give at least one")


def _of_ensemble(model: "TrainedModel", targets: Any, inputs: Any) -> dict[str, Any]:
    """Returns the combined results and their uncertainty, from one call of each member."""
    members = list(model.members(inputs).swapaxes(0, 1))
    active = [each for each in members if not np.isnan(each).all()] or members  # others are frozen
    combined = np.asarray(model.combine(np.stack(active)))
    of_members = [decoded(each, targets, model.has_logits) for each in active]
    return decoded(combined, targets, model.has_logits) | uncertainty(of_members, targets)


def in_batches(function: Any, inputs: Any) -> Any:
    """Returns `function(inputs)`, computed in batches. An output without a row for each record,
    such as a penalty, becomes None."""
    parts = []
    for rows, used in batch_rows(inputs):
        outputs = function(map_arrays(lambda array, rows=rows: array[rows], inputs))
        shape = rows.shape
        parts.append(
            jax.tree.map(lambda x, n=used, s=shape: x[:n] if x.shape[:1] == s else None, outputs)
        )
    return jax.tree.map(lambda *arrays: np.concatenate(arrays), *parts)


def batch_rows(inputs: Any) -> Iterator[tuple[np.ndarray, int]]:
    """Yields the rows of each batch of `inputs`, and how many of them are no padding.

    The size of the batches is a power of 2, so that few programs are compiled.
    """
    records = count({"inputs": inputs})
    values = sum(array[:1].size for array in jax.tree.leaves(inputs))
    most = np.clip(BATCH_VALUES // max(values, 1), 8, MAX_BATCH)
    size = min(2 ** int(np.log2(most)), max(2 ** (records - 1).bit_length(), 8))
    for start in range(0, records, size):
        yield np.minimum(np.arange(start, start + size), records - 1), min(size, records - start)


def _columns(results: dict[str, Any], targets: Any, chunk: Chunk) -> Predictions:
    columns, classes = {}, ()
    if "outputs" in results:
        if not jax.tree.leaves(results["outputs"]):
            raise UserError("this model has no output for each record: return one from its call")
        for path, array in jax.tree_util.tree_leaves_with_path(results["outputs"]):
            columns[
                "_".join(["output", *(jax.tree_util.keystr((k,), simple=True) for k in path)])
            ] = array
    elif isinstance(targets, Values):
        names = [column.name for column in targets.columns]
        columns |= _named("prediction", results["values"], names)
    else:
        names, probabilities = targets.names, results["probabilities"]
        classes = names
        if isinstance(targets, Classes):
            columns["prediction"] = np.array(names, object)[probabilities.argmax(axis=1)]
            columns["prediction"][np.isnan(probabilities).any(axis=1)] = None
        elif isinstance(targets, Labels):
            columns |= _named("prediction", probabilities > 0.5, names)
        columns |= {f"probability_{n}": p for n, p in zip(names, probabilities.T, strict=True)}
    if "deviation" in results:
        columns |= _named("deviation", results["deviation"], names)
    columns |= {name: results[name] for name in ("entropy", "disagreement") if name in results}
    if chunk.is_usable is not None and not chunk.is_usable.all():
        for name, values in columns.items():
            columns[name] = values.copy()
            columns[name][~chunk.is_usable] = None if values.dtype == object else np.nan
    for name in chunk.names.keys() & columns.keys():
        raise UserError(f"--keep {name} has the name of a predicted column: rename it in the table")
    predictions = Predictions(chunk.names | columns)
    predictions.classes = classes
    return predictions


def _named(prefix: str, values: np.ndarray, names: Any) -> dict[str, np.ndarray]:
    if len(names) == 1:
        return {prefix: values[:, 0]}
    return {f"{prefix}_{name}": column for name, column in zip(names, values.T, strict=True)}


def write_csv(parts: Iterable[Predictions], file: TextIO, kept: Iterable[str] = ()) -> int:
    """Writes the predictions as CSV, and returns their number. The columns `kept` are not rounded.

    Texts cannot act as formulas in a spreadsheet, or as commands in a terminal.
    """
    # Python quotes a text with a carriage return only if the rows end with one.
    line_feeds = types.SimpleNamespace(write=lambda row: file.write(row[:-2] + "\n"))
    writer, records = csv.writer(line_feeds, lineterminator="\r\n"), 0

    def text(value: Any) -> Any:
        return csv_cell(printable(value) if file.isatty() and isinstance(value, str) else value)

    def cells(name: str, values: np.ndarray) -> list[Any]:
        if values.dtype.kind in "Obiu":
            return list(map(functools.cache(text), values.tolist()))
        digits = "%.15g" if name in kept else "%.9g" if name.startswith("prediction") else "%.6g"
        return ["" if value != value else digits % value for value in values.astype(float).tolist()]

    for part in parts:
        columns: dict[str, Any] = {}
        for name, values in part.items():
            flat = values.reshape(len(values), -1).T
            names = [name] if values.ndim == 1 else [f"{name}_{i}" for i in range(len(flat))]
            columns |= {each: cells(name, column) for each, column in zip(names, flat, strict=True)}
        if not records:
            writer.writerow(map(text, columns))
        writer.writerows(zip(*columns.values(), strict=True))
        records += len(next(iter(columns.values())))
    return records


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

    def __new__(cls, path: Path | str, *arguments: Any, **options: Any) -> Any:
        return run_at(RunFolder.existing(path).path, cls)

    def __init__(self, path: Path | str, step: Step = None, mesh: ChosenMesh = None):
        """Raises UserError if `path` is no run folder."""
        self._step, self._mesh = chosen_step(path, step), mesh or getattr(path, "_mesh", None)

    # pathlib creates parents and children with these methods. They are plain paths, and no runs.
    if sys.version_info >= (3, 12):

        def with_segments(self, *segments: Any) -> Any:
            return Path(*segments)

    else:
        _from_parts = PosixPath._from_parts  # type: ignore[attr-defined]
        _from_parsed_parts = PosixPath._from_parsed_parts  # type: ignore[attr-defined]

    cwd, home = PosixPath.cwd, PosixPath.home  # type: ignore[assignment]

    def __reduce__(self) -> tuple[Any, ...]:
        choices = {n: v for n, v in vars(self).items() if n in ("_step", "_mesh", "_personal")}
        return run_at, (self.path, type(self)), choices

    def __eq__(self, other: object) -> bool:
        """Compares the folders, and of two runs also the chosen steps."""
        is_other_step = isinstance(other, Run) and other._step != self._step
        return False if is_other_step else super().__eq__(other)

    __hash__ = PosixPath.__hash__

    @functools.cached_property
    def experiment(self) -> Experiment:
        """The experiment with all its settings, as they were at the chosen step, if any."""
        experiment = saved_experiment(self._folder)
        if self._step is None or not self._folder.earlier_configs():
            return experiment
        step = fetch_chosen(self._folder, self._step, experiment.run.keep_best)
        return saved_experiment(self._folder, step)

    @property
    def metrics(self) -> "Metrics":
        """The logged metrics: an array for each name."""
        return Metrics(read(self._folder.metrics))

    def plot(self, metric: str = "validation_loss", over: str = "steps") -> "Picture":
        """Returns a picture of a metric over steps, seconds, tokens, examples, bytes or flops."""
        return plot_runs([self.path], metric, over)

    @functools.cached_property
    def model(self) -> "TrainedModel":
        """The model of the chosen checkpoint."""
        with own_source(self._folder):
            loaded = LoadedRun(self._folder, on_mesh(self), self._step, only_weights=True)
        return TrainedModel.of(loaded, lambda: stored_schema(self._folder, loaded.step))

    @functools.cached_property
    def module(self) -> Any:
        """The Flax module of `model` with its trained weights, in evaluation mode.

        Raises UserError for an ensemble, whose members are in `model.modules`.
        """
        return self.model.module

    def restore(self, like: Tree) -> Tree:
        """Returns the state that a loop with `open_run` has recorded at the chosen step.

        `like` is such a state, or its shapes, with the shardings that you want. Parts that are
        None are not read. Raises UserError for another structure, or for a run of `train`.
        """
        return read_own_state(self._folder, self._step, like)

    def activations(self, inputs: Any, layers: str | Iterable[str] | None = None) -> Arrays:
        """Returns the outputs of layers for encoded `inputs` or a batch, in evaluation mode.

        `layers` are names or patterns such as `blocks/*/mlp`, and include their inner layers (None:
        all). A layer that is called several times has a first axis of calls.
        """
        with own_source(self._folder):
            return self.model.activations(inputs, layers)

    def shardings(self) -> "pandas.DataFrame":
        """Returns a row for each parameter: its shape, its mesh axes, and a device's shard."""
        trained, functions = read_json(self.path / "step.json"), self.model._functions
        if trained.get("mesh", functions.mesh.shape) != dict(functions.mesh.shape):
            warn(
                "this process has loaded the run on another mesh than that of its training: for "
                f"those shardings, use `research inspect {self.path}`"
            )
        return Probe(functions).shardings()

    def norms(self, step: int | None = None) -> "pandas.DataFrame":
        """Returns a row for each layer, with the norms of its `parameter`s, its `gradient` and its
        `update` in a `step` that `log_layers` has logged (None: the last one)."""
        tables = {r["step"]: r for r in read(self._folder.metrics) if has_norms(r)}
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

    def predict(self, records: Any, **options: Any) -> Predictions:
        """Returns the predictions of `model` for raw records. See `TrainedModel.predict`."""
        with own_source(self._folder):
            return self.model.predict(records, **options)

    def _repr_mimebundle_(self, **options: Any) -> dict[str, str]:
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
    if sys.version_info >= (3, 12):
        run = object.__new__(kind)
        PosixPath.__init__(run, path)
    else:
        run = super(Run, kind)._from_parts([path])  # type: ignore[misc]
    run.path, run._folder = path, RunFolder(path)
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
    for slot in (slot for kind in Path.__mro__ for slot in getattr(kind, "__slots__", ())):
        if hasattr(moved, slot):
            setattr(run, slot, getattr(moved, slot))
        elif hasattr(run, slot):  # a cache of pathlib
            delattr(run, slot)
    run.path, run._folder = moved.path, moved._folder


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


class TrainedModel:
    """A trained model that can be called on any number of examples."""

    def __init__(
        self,
        functions: Functions,
        mesh: Mesh,
        state: Any,
        step: int,
        schema: Callable[[], Schema] = Schema,
    ):
        """`schema()` is called when the schema is first needed."""
        self.step = step
        """Number of training steps."""
        self._functions: Any = functions
        self._mesh, self._state, self._schema = mesh, state, schema
        with jax.set_mesh(self._mesh):
            self._parts = num_parts("batch")

        def call(state: Any, batch: Any) -> Any:
            model = functions.model(state)
            return model(inputs_of(getattr(model, "module", model), batch))

        self._call = functions.jit(lambda state, inputs: call(state, {"inputs": inputs}))
        self._call_packed = functions.jit(call)

    @classmethod
    def of(cls, loaded: LoadedRun, schema: Callable[[], Schema]) -> "TrainedModel":
        """Returns the model of a loaded checkpoint."""
        return cls(loaded.functions, loaded.mesh, loaded.state, loaded.step, schema)

    def __call__(self, inputs: Any) -> Any:
        """Returns the outputs for `inputs` [examples, ...], such as the logits of classes.

        `inputs` are encoded like the training data; `predict` takes raw records. A batch, which is
        a dict with `inputs`, works as well. With several processes, all must call with the same
        inputs.
        """
        if isinstance(inputs, Mapping) and "inputs" in inputs:
            if "documents" in inputs:
                batch = {name: inputs[name] for name in ("inputs", "documents")}
                return self._apply(self._call_packed, batch)
            inputs = inputs["inputs"]
        return self._apply(self._call, inputs)

    def totals(self, batch: dict[str, Any]) -> Totals:
        """Returns the sums of the loss and of its metrics over a `batch` of encoded examples."""
        with jax.set_mesh(self._mesh):
            return jax.device_get(self._functions.evaluate(self._state, batch))

    def _apply(self, function: Any, inputs: Any) -> Any:
        count = len(jax.tree.leaves(inputs)[0])
        missing = -count % self._parts  # the examples have to divide over the devices
        padded = jax.tree.map(
            lambda x: np.concatenate([x, np.repeat(np.asarray(x)[-1:], missing, axis=0)]), inputs
        )
        with jax.set_mesh(self._mesh):
            outputs = function(self._state, padded)
        return jax.tree.map(lambda x: x[:count] if x.ndim else x, to_host(outputs))

    # Raw records ----------------------------------------------------------------------------------

    @functools.cached_property
    def schema(self) -> Schema:
        """How raw records become inputs, and what the outputs mean."""
        return self._schema()

    def predict(self, records: Any, **options: Any) -> Predictions:
        """Returns class names and probabilities, or values in their own units, for raw `records`.

        These are a file, a folder of images, a data frame, a dict of columns, a list of rows as
        dicts, images of Pillow, or arrays. `options` are those of the method `records`. Raises
        UserError for records that do not fit the schema, and warns of values that it replaces.
        """
        predictions = predict(self, self.records(**options), records)
        for note in predictions.notes:
            warn(note)
        return predictions

    def records(
        self,
        client: str | None = None,
        missing: Missing | None = None,
        keep: Sequence[str] = (),
        with_targets: bool = False,
        **dialect: Any,
    ) -> NewRecords:
        """Returns the reader of raw records.

        `client` chooses the scales, if each client has its own. `missing` is refuse, drop or fill
        (None: as in training). `keep` are columns to copy, such as an ID. `dialect` has the
        `separator`, `decimal`, `encoding` or `sheet` of a file that does not show them.
        """
        if self.schema.inputs is None and not self.schema.by_client:
            raise UserError(
                "the scales of these data are at the sites of the federation: predict with the "
                "folder of a site"
            )
        if missing not in (None, "refuse", "drop", "fill"):
            raise UserError(f"--missing is {missing!r}, but must be refuse, drop or fill")
        columns = (keep,) if isinstance(keep, str) else tuple(keep)
        specification, options = self._functions.specification, ReadOptions(**dialect)
        return NewRecords(
            self.schema, specification, client, missing, columns, options, with_targets
        )

    # What the outputs are -------------------------------------------------------------------------

    @property
    def input_types(self) -> Any:
        """The `ArrayType` of the encoded inputs of one example, or a dict of them."""
        return self._functions.specification.example_of("examples")["inputs"]

    @property
    def loss(self) -> Loss:
        """The loss with which the model was trained."""
        return getattr(self._functions, "single", self._functions).loss  # or a single learner

    @property
    def has_logits(self) -> bool:
        """Whether each output is the logit of its own probability."""
        return isinstance(self.loss, BinaryCrossEntropy)

    @property
    def modules(self) -> list[Any]:
        """The Flax module with its trained weights, or one for each member of an ensemble."""
        return trained_modules(self._functions, self._state)

    @property
    def module(self) -> Any:
        """The only one of `modules`, in evaluation mode. Raises UserError for an ensemble."""
        if self.is_ensemble:
            raise UserError("this ensemble has several modules: use `model.modules`")
        [module] = self.modules
        with in_mode(module, train=False):
            return nnx.clone(module)

    def trees(self, member: int | None = None) -> Trees:
        """Returns the trained `parameters` and `state` of `Experiment.from_loss`, on the devices.

        These are the server's, the mean of the replicas, or those of a `member` of an ensemble.
        """
        if not isinstance(self._functions.single.shapes, TreeModule):
            raise UserError("only a model of `Experiment.from_loss` has trees: use `module`")
        with jax.set_mesh(self._mesh):
            modules = self._functions.modules(self._state)
        if member not in (range(len(modules)) if self.is_ensemble else [None]):
            fix = f"choose 0 to {len(modules) - 1}" if self.is_ensemble else "leave it out"
            kind = "an ensemble" if self.is_ensemble else "one model"
            raise UserError(f"member={member!r}, but this algorithm trains {kind}: {fix}")
        return Trees(*map(modules[member or 0].tree_of, Trees._fields))

    def activations(self, inputs: Any, layers: str | Iterable[str] | None = None) -> Arrays:
        """Returns the outputs of layers. See `Run.activations`."""
        with jax.set_mesh(self._mesh):
            return Probe(self._functions).activations(self._state, inputs, layers)

    def __repr__(self) -> str:
        return f"<trained model of step {self.step}>"

    @property
    def is_ensemble(self) -> bool:
        """Whether the outputs combine those of several members."""
        return self._functions.is_ensemble

    def members(self, inputs: Any) -> np.ndarray:
        """Returns the outputs of an ensemble's members, `[examples, members, ...]`:
        log-probabilities or numbers, and NaN for a member that is frozen."""
        return self._apply(self._members, inputs)

    @functools.cached_property
    def _members(self) -> Any:
        def members(state: Any, inputs: Any) -> jax.Array:
            count = len(jax.tree.leaves(inputs)[0])
            batch = Zeros(self._functions.specification, "examples", count).rows(np.arange(count))
            predictions = self._functions.predict(state, batch | {"inputs": inputs})
            return predictions.log_probabilities.swapaxes(0, 1)

        return self._functions.jit(members)

    def combine(self, outputs: Any) -> jax.Array:
        """Returns the outputs of an ensemble from those of its `modules`, `[members, ...]`."""
        return self._combine(outputs)

    @functools.cached_property
    def _combine(self) -> Any:
        return jax.jit(self._functions.combine)


def load(path: Path | str, step: Step = None) -> Run:
    """Returns the run in a folder. Raises UserError if there is none.

    `step` chooses the checkpoint of its model: a step, or "best" (None: the newest).
    """
    return Run(path, step)


def trained_modules(functions: Functions, state: Any) -> list[nnx.Module]:
    """Returns the trained model, or the members of an ensemble that are not frozen.

    With several processes, all must call this.
    """
    for module in (modules := stored_modules(functions, state)):
        arrays = nnx.state(module, nnx.Not(nnx.RngState))
        nnx.update(module, jax.tree.map(lambda array: Layers.of(array).on_host(), arrays))
    return modules
