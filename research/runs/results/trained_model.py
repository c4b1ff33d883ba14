"""The model of a checkpoint, which is called on encoded inputs or predicts for raw records.

    predictions = research.load(run).predict("new.csv")
    predictions["prediction"], predictions["probability_yes"]

`trained_modules` returns the Flax modules in the state of any algorithm, with arrays on the host.
"""

import functools
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any

import jax
import numpy as np
from flax import nnx
from jax.sharding import Mesh

from research.algorithms import Functions
from research.algorithms.own_loss import TreeModule, Trees
from research.base.plain_text import printable
from research.data.new_records import NewRecords
from research.data.readers.table import ReadOptions
from research.data.schema import Schema
from research.data.schema.encoding import decoded, uncertainty
from research.data.schema.record import Missing
from research.data.shapes import Zeros
from research.errors import UserError
from research.hosts.group.log import warn
from research.hosts.group.processes import to_host
from research.losses import BinaryCrossEntropy, Loss, Totals
from research.models.model import inputs_of
from research.models.wrapping.modes import in_mode
from research.parallel.layer_stacks.rows import Layers
from research.parallel.spmd.layout import num_parts
from research.runs.loop.probe import Arrays, Probe
from research.runs.preparation.restore import LoadedRun, stored_modules
from research.runs.results.predictions import Predictions, in_batches, prediction_columns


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


def trained_modules(functions: Functions, state: Any) -> list[nnx.Module]:
    """Returns the trained model, or the members of an ensemble that are not frozen.

    With several processes, all must call this.
    """
    for module in (modules := stored_modules(functions, state)):
        arrays = nnx.state(module, nnx.Not(nnx.RngState))
        nnx.update(module, jax.tree.map(lambda array: Layers.of(array).on_host(), arrays))
    return modules


def predict(model: TrainedModel, records: NewRecords, source: Any) -> Predictions:
    """Returns the predictions for all records of `source`."""
    parts = list(predict_chunks(model, records, source))
    result = Predictions({name: np.concatenate([p[name] for p in parts]) for name in parts[0]})
    result.classes, result.notes = parts[0].classes, tuple(map(printable, records.notes))
    return result


def predict_chunks(model: TrainedModel, records: NewRecords, source: Any) -> Iterator[Predictions]:
    """Yields the predictions for the records of `source`, in order and in bounded memory."""
    targets, is_empty = records.schema.targets, True
    for chunk in records.chunks(source):
        is_empty = False
        if model.is_ensemble:
            results = in_batches(functools.partial(_of_ensemble, model, targets), chunk.inputs)
        else:
            results = decoded(in_batches(model, chunk.inputs), targets, model.has_logits)
        yield prediction_columns(results, targets, chunk)
    if is_empty:
        raise UserError("there are no records to predict for: give at least one")


def _of_ensemble(model: TrainedModel, targets: Any, inputs: Any) -> dict[str, Any]:
    """Returns the combined results and their uncertainty, from one call of each member."""
    members = list(model.members(inputs).swapaxes(0, 1))
    active = [each for each in members if not np.isnan(each).all()] or members  # others are frozen
    combined = np.asarray(model.combine(np.stack(active)))
    of_members = [decoded(each, targets, model.has_logits) for each in active]
    return decoded(combined, targets, model.has_logits) | uncertainty(of_members, targets)
