"""The model of a checkpoint, which is called on encoded inputs or predicts for raw records.

predictions = research.load(run).predict("new.csv")
predictions["prediction"], predictions["probability_yes"]
"""

import functools
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Self, TypedDict, Unpack, cast

import jax
import numpy as np
from flax import nnx
from jax.sharding import Mesh

from research.algorithms import Engine
from research.algorithms.own_loss import TreeModule, Trees
from research.algorithms.programs import Programs
from research.base import Tree
from research.base.plain_text import printable
from research.data.arrays import ArraysConfig, preparation_of_records, usual_sizes_of
from research.data.new_records import NewRecords, Scale, look_raw, share_of_unusual
from research.data.readers.table import Decimal, ReadOptions
from research.data.schema import Schema
from research.data.schema.encoding import decoded, uncertainty
from research.data.schema.record import Classes, Missing, TableInputs, Targets
from research.data.shapes import Zeros
from research.errors import UserError
from research.hosts.group.log import inform
from research.hosts.group.processes import to_host
from research.losses import BinaryCrossEntropy, Objective, Totals
from research.models.frozen import Frozen, set_class_of_frozen
from research.models.model import inputs_of
from research.models.wrapping.modes import in_mode
from research.parallel.layer_stacks.rows import Layers
from research.parallel.spmd.layout import num_parts
from research.recipe.evaluation.ensembles import MembersEvaluator
from research.recipe.evaluation.one_model import evaluator_of
from research.runs.loop.probe import Arrays, Probe
from research.runs.preparation.restore import LoadedRun, stored_modules
from research.runs.results.predictions import Predictions, as_labels, in_batches, prediction_columns

Call = Callable[[Tree, Tree], Tree]
"""A compiled function of the training state and of a batch of inputs."""


class Dialect(TypedDict, total=False):
    """The facts about a file of records that it may not show."""

    separator: str | None
    decimal: Decimal | None
    encoding: str | None
    sheet: str | None


class RecordOptions(Dialect, total=False):
    """The arguments of `TrainedModel.records`."""

    client: str | None
    missing: Missing | None
    keep: Sequence[str]
    with_targets: bool
    extrapolate: bool


class TrainedModel:
    """A trained model that can be called on any number of examples."""

    def __init__(
        self,
        engine: Engine,
        mesh: Mesh,
        state: Tree,
        step: int,
        schema: Callable[[], Schema] = Schema,
        data: object = None,
        is_transformed: bool = False,
    ):
        """`schema()` is called when the schema is first needed. `data` is the config of the run's
        data, which has the transform for new records if the run's data are transformed."""
        self.step = step
        """Number of training steps."""
        self.is_transformed = is_transformed
        """Whether its inputs are the results of the user's `evaluation_transform`."""
        self._engine = engine
        self._evaluator = evaluator_of(engine)
        self._mesh = mesh
        self._state = state
        self._schema = schema
        self._data = data
        with jax.set_mesh(self._mesh):
            self._parts = num_parts("batch")

        def call(state: Tree, batch: Tree) -> Tree:
            model = self._evaluator.model(state)
            return model(inputs_of(getattr(model, "module", model), batch))

        self._call = engine.single.jit(lambda state, inputs: call(state, {"inputs": inputs}))
        self._call_packed = engine.single.jit(call)
        self._evaluate = Programs(engine).evaluate

    @classmethod
    def of(cls, loaded: LoadedRun, schema: Callable[[], Schema]) -> Self:
        """Returns the model of a loaded checkpoint."""
        data = loaded.experiment.data
        has_transform = isinstance(data, ArraysConfig) and data.evaluation_transform is not None
        is_transformed = has_transform or loaded.data.get("is_transformed", False)
        return cls(
            loaded.engine, loaded.mesh, loaded.state, loaded.step, schema, data, is_transformed
        )

    def __call__(self, inputs: Tree) -> Tree:
        """Returns the outputs for `inputs` [examples, ...], such as the logits of classes.

        `inputs` are encoded like the training data, or are a batch, which is a dict with `inputs`.
        A data frame and raw bytes are first encoded by the schema. Raises UserError for other
        inputs that lack their scaling. With several processes, all must call with the same inputs.
        """
        if isinstance(inputs, Mapping) and "inputs" in inputs:
            if "documents" in inputs:
                batch = {name: inputs[name] for name in ("inputs", "documents")}
                return self._apply(self._call_packed, batch)
            inputs = inputs["inputs"]
        return self.outputs(self._encoded(inputs))

    def outputs(self, inputs: Tree) -> Tree:
        """Returns the outputs for `inputs` that are certainly encoded."""
        return self._apply(self._call, inputs)

    def _encoded(self, inputs: Tree) -> Tree:
        """Returns `inputs`, which are encoded here if their type shows that they are raw."""
        is_frame = hasattr(inputs, "columns")
        if not (is_frame or isinstance(inputs, np.ndarray | jax.Array)):
            return inputs
        is_raw = is_frame or inputs.dtype == np.uint8
        if np.dtype(getattr(self.input_types, "dtype", int)).kind != "f":  # such as tokens
            return inputs
        if not is_raw and not self._lack_scaling(np.asarray(inputs)):
            return inputs
        parts = replace(self.schema, targets=None).parts()
        if not is_frame and all(getattr(part, "mean", None) is None for part in parts):
            return inputs
        if not is_raw:
            raise UserError(
                f"the inputs reach {np.abs(inputs).max():.3g}, but the model reads standardized "
                "ones: give raw records to `predict`, or call `model.outputs` if these are encoded"
            )
        records = NewRecords(self.schema, self._engine.single.built.specification, missing="refuse")
        return np.concatenate([chunk.inputs for chunk in records.chunks(inputs)])

    def _lack_scaling(self, inputs: np.ndarray) -> bool:
        """Returns whether `inputs` are not standardized, as far as their values show that."""
        is_large = Scale.of_size(1.0)._replace(smallest=0.0).excludes(inputs)
        if not is_large and share_of_unusual(inputs) <= 1 / 4:
            return False
        try:  # the schema is read last, since that of an old run needs its data
            encoding = self.schema.inputs
        except UserError:
            return False
        return is_large or (isinstance(encoding, TableInputs) and look_raw(inputs, encoding))

    def totals(self, batch: dict[str, Tree]) -> Totals:
        """Returns the sums of the loss and of its metrics over a `batch` of encoded examples."""
        with jax.set_mesh(self._mesh):
            return jax.device_get(self._evaluate(self._state, batch))

    def _apply(self, function: Call, inputs: Tree) -> Tree:
        count = len(jax.tree.leaves(inputs)[0])
        missing = -count % self._parts  # the examples have to divide over the devices

        def pad(array: np.ndarray) -> np.ndarray:
            last = np.asarray(array)[-1:]
            return np.concatenate([array, np.repeat(last, missing, axis=0)])

        padded = jax.tree.map(pad, inputs)
        with jax.set_mesh(self._mesh):
            outputs = function(self._state, padded)
        return jax.tree.map(lambda x: x[:count] if x.ndim else x, to_host(outputs))

    # Raw records ----------------------------------------------------------------------------------

    @functools.cached_property
    def schema(self) -> Schema:
        """How raw records become inputs, and what the outputs mean."""
        return self._schema()

    def predict(self, records: object, **options: Unpack[RecordOptions]) -> Predictions:
        """Returns class names and probabilities, or values in their own units, for raw `records`.

        These are a file, a folder of images, a data frame, a dict of columns, a list of rows as
        dicts, images of Pillow, or arrays. `options` are those of the method `records`. Raises
        UserError for records that do not fit the schema, and warns of values that it replaces.
        """
        predictions = predict(self, self.records(**options), records)
        for note in predictions.notes:
            inform(note)
        return predictions

    def records(
        self,
        client: str | None = None,
        missing: Missing | None = None,
        keep: Sequence[str] = (),
        with_targets: bool = False,
        extrapolate: bool = False,
        **dialect: Unpack[Dialect],
    ) -> NewRecords:
        """Returns the reader of raw records.

        `client` chooses the scales, if each client has its own. `missing` is refuse, drop or fill
        (None: as in training). `keep` are columns to copy, such as an ID. `extrapolate` takes
        numbers that seem to be on another scale, or codes for missing values. `dialect` has the
        `separator`, `decimal`, `encoding` or `sheet` of a file that does not show them.
        """
        self.check_predicts()
        if self.schema.inputs is None and not self.schema.by_client:
            raise UserError(
                "the scales of these data are at the sites of the federation: predict with the "
                "folder of a site"
            )
        if missing not in (None, "refuse", "drop", "fill"):
            raise UserError(f"--missing is {missing!r}, but must be refuse, drop or fill")
        columns = (keep,) if isinstance(keep, str) else tuple(keep)
        specification = self._engine.single.built.specification
        options = ReadOptions(**dialect, valid_numbers=getattr(self._data, "valid_numbers", ()))
        return NewRecords(
            self.schema,
            specification,
            client=client,
            missing=missing,
            keep=columns,
            options=options,
            with_targets=with_targets,
            preparation=preparation_of_records(self._data) if self.is_transformed else None,
            usual_sizes={} if extrapolate else self._usual_sizes,
            extrapolate=extrapolate,
        )

    @functools.cached_property
    def _usual_sizes(self) -> dict[str, float]:
        return usual_sizes_of(self._data)

    def check_predicts(self) -> None:
        """Raises UserError if the algorithm has left a part of this model untrained."""
        self._engine.check_predicts()

    # What the outputs are -------------------------------------------------------------------------

    @property
    def input_types(self) -> Tree:
        """The `ArrayType` of the encoded inputs of one example, or a dict of them."""
        return self._engine.single.built.specification.example_of("examples")["inputs"]

    @property
    def loss(self) -> Objective:
        """The loss with which the model was trained."""
        return self._engine.single.built.loss

    @property
    def has_logits(self) -> bool:
        """Whether each output is the logit of its own probability."""
        return isinstance(self.loss, BinaryCrossEntropy)

    @property
    def modules(self) -> list[nnx.Module]:
        """The Flax module with its trained weights on the host, or one for each member of an
        ensemble that is not frozen. With several processes, all must ask for it."""
        modules = self.placed_modules()
        for module in modules:
            arrays = nnx.state(module, nnx.Not(nnx.RngState))
            nnx.update(module, jax.tree.map(lambda array: Layers.of(array).on_host(), arrays))
        return modules

    def placed_modules(self) -> list[nnx.Module]:
        """Returns the `modules` with their arrays on the devices, so that an export can gather one
        layer at a time. An array in a stack or on a host is a `Layers`."""
        return stored_modules(self._engine, self._state)

    @property
    def module(self) -> nnx.Module:
        """The only one of `modules`, in evaluation mode. Raises UserError for an ensemble."""
        if self.is_ensemble:
            raise UserError("this ensemble has several modules: use `model.modules`")
        [module] = self.modules
        with in_mode(module, train=False):
            copy = nnx.clone(module)
        set_class_of_frozen(copy, Frozen)
        return copy

    def trees(self, member: int | None = None) -> Trees:
        """Returns the trained `parameters` and `state` of `Experiment.from_loss`, on the devices.

        These are the server's, the mean of the replicas, or those of a `member` of an ensemble.
        """
        if not isinstance(self._engine.single.built.shapes, TreeModule):
            raise UserError("only a model of `Experiment.from_loss` has trees: use `module`")
        with jax.set_mesh(self._mesh):
            modules = self._evaluator.modules(self._state)
        if self.is_ensemble and member not in range(len(modules)):
            raise UserError(
                f"member={member!r}, but this algorithm trains an ensemble: choose 0 to "
                f"{len(modules) - 1}"
            )
        if not self.is_ensemble and member is not None:
            raise UserError(f"member={member!r}, but this algorithm trains one model: leave it out")
        module = cast(TreeModule, modules[member or 0])
        return Trees(*map(module.tree_of, Trees._fields))

    def activations(self, inputs: Tree, layers: str | Iterable[str] | None = None) -> Arrays:
        """Returns the outputs of layers. See `Run.activations`."""
        with jax.set_mesh(self._mesh):
            return Probe(self._engine).activations(self._state, inputs, layers)

    def __repr__(self) -> str:
        return f"<trained model of step {self.step}>"

    @property
    def is_ensemble(self) -> bool:
        """Whether the outputs combine those of several members."""
        return self._engine.is_ensemble

    @property
    def _ensemble(self) -> MembersEvaluator:
        return cast(MembersEvaluator, self._evaluator)

    def members(self, inputs: Tree) -> np.ndarray:
        """Returns the outputs of an ensemble's members, `[examples, members, ...]`:
        log-probabilities or numbers, and NaN for a member that is frozen."""
        return self._apply(self._members, inputs)

    @functools.cached_property
    def _members(self) -> Call:
        def members(state: Tree, inputs: Tree) -> jax.Array:
            count = len(jax.tree.leaves(inputs)[0])
            zeros = Zeros(self._engine.single.built.specification, "examples", count)
            batch = zeros.rows(np.arange(count))
            predictions = self._ensemble.predict(state, batch | {"inputs": inputs})
            return predictions.log_probabilities.swapaxes(0, 1)

        return self._engine.single.jit(members)

    def combine(self, outputs: Tree) -> jax.Array:
        """Returns the outputs of an ensemble from those of its `modules`, `[members, ...]`."""
        return self._combine(outputs)

    @functools.cached_property
    def _combine(self) -> Callable[[Tree], jax.Array]:
        return jax.jit(self._ensemble.combine)


def predict(model: TrainedModel, records: NewRecords, source: object) -> Predictions:
    """Returns the predictions for all records of `source`."""
    parts = list(predict_chunks(model, records, source))
    result = Predictions()
    for name in parts[0]:
        result[name] = np.concatenate([part[name] for part in parts])
    result.classes = parts[0].classes
    if result.classes and isinstance(records.schema.targets, Classes):
        result["prediction"] = as_labels(result["prediction"], result.classes)
    result.notes = tuple(map(printable, records.notes))
    return result


def predict_chunks(
    model: TrainedModel, records: NewRecords, source: object
) -> Iterator[Predictions]:
    """Yields the predictions for the records of `source`, in order and in bounded memory."""
    targets = records.schema.targets
    is_empty = True
    for chunk in records.chunks(source):
        is_empty = False
        if model.is_ensemble:
            results = in_batches(functools.partial(_of_ensemble, model, targets), chunk.inputs)
        else:
            results = decoded(in_batches(model.outputs, chunk.inputs), targets, model.has_logits)
        yield prediction_columns(results, targets, chunk)
    if is_empty:
        raise UserError("there are no records to predict for: give at least one")


def _of_ensemble(model: TrainedModel, targets: Targets | None, inputs: Tree) -> dict[str, Tree]:
    """Returns the combined results and their uncertainty, from one call of each member."""
    members = list(model.members(inputs).swapaxes(0, 1))
    active = [each for each in members if not np.isnan(each).all()] or members  # others are frozen
    combined = np.asarray(model.combine(np.stack(active)))
    of_members = [decoded(each, targets, model.has_logits) for each in active]
    return decoded(combined, targets, model.has_logits) | uncertainty(of_members, targets)
