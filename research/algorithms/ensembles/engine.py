"""Base classes and the engine of ensembles: members, combined predictions, evaluation.

The functions work on any mesh. Members are sharded over the mesh axis `replica`, and a device may
have several. A combination is a sum over members: each device sums the terms of its members, and
one all-gather over `replica` collects these sums.
"""

from collections.abc import Callable, Iterator
from dataclasses import dataclass, field, replace
from functools import partial, reduce
from typing import Any, Literal, NamedTuple, NoReturn, Self, get_args

import jax
import jax.numpy as jnp
import numpy as np
from jax.sharding import Mesh
from jax.sharding import PartitionSpec as P

from research.algorithms.algorithm import Algorithm
from research.algorithms.engine import Engine, State
from research.algorithms.setup import Setup
from research.algorithms.training import Training
from research.base import Tree
from research.base.configuration import PositiveInt
from research.base.meanings import STATE, declare
from research.communication.collective import DEVICE, Replicas, on_devices
from research.data import MemberBatches, Source, evaluated_examples, ood_examples
from research.data.images.out_of_distribution import OODData
from research.data.privacy_units import Units
from research.data.sampling.members import MemberData
from research.errors import UserError
from research.hosts.group.processes import to_host
from research.losses import CrossEntropy, Loss, Objective, Totals
from research.models.model import inputs_of
from research.models.wrapping.any_module import forward, predicted
from research.parallel.spmd.layout import (
    LAYOUT,
    BatchLayout,
    batch_for_all_members,
    batch_of_each_member,
)
from research.recipe import Batch, RunStep
from research.recipe.evaluation.combination import (
    Combination,
    CombinationName,
    combination,
    mean_of_outputs,
)
from research.recipe.evaluation.ensembles import (
    MemberPredictions,
    Predictions,
    evaluate_ensemble,
    predict_batches,
)
from research.recipe.evaluation.one_model import evaluated_totals, loss_chunks
from research.recipe.objectives import arranged, evaluation_keys
from research.recipe.stack import Schedule, check_divides, map_models, replica_at, schedule_for

ACTIVE = -1
"""Value of `frozen_at` for a member that is not frozen."""


class Member(NamedTuple):
    """The state of one member. In the state of an ensemble, every array is [members, ...]."""

    parameters: Tree
    buffers: Tree
    optimizer: Tree
    frozen_at: jax.Array  # [] int32: number of updates before the member was frozen, or ACTIVE


class EnsembleEngine(Engine):
    """Trains and combines `count` members on one mesh.

    `single` has the functions of one model. A subclass defines in `_split` which arrays all members
    share, and in `_model_of` how to get the model of a member.
    """

    is_ensemble = True

    def __init__(
        self,
        single: RunStep,
        count: int,
        combination: Combination,
        schedule: Schedule = "scan",
    ):
        super().__init__(single)
        # Embeddings of different members have nothing in common, and their mean has no meaning.
        has_embeddings = single.built.loss.compares_examples and not single.built.has_own_objective
        if has_embeddings and len(outputs := jax.tree.leaves(single.built.outputs())) > 1:
            raise UserError(
                f"an ensemble combines the outputs of its members, but this model has "
                f"{len(outputs)} outputs: return one array, or choose another --algorithm"
            )
        devices = single.mesh.shape[DEVICE]
        self.replicas = Replicas(devices, count // devices)
        self._combination, self._schedule = combination, schedule

    @property
    def classifies(self) -> bool:
        """Whether the members predict the probabilities of classes, rather than numbers."""
        return isinstance(self.single.built.loss, CrossEntropy)

    @property
    def count(self) -> int:
        """Number of members M."""
        return self.replicas.count

    def model(self, state: Any) -> Callable[[jax.Array], jax.Array]:
        """Returns a function that maps inputs [batch, ...] to the combined log-probabilities
        [batch, ..., classes], or to the mean of the predicted numbers."""
        return lambda inputs: self._combine(state, {"inputs": inputs})

    def modules(self, state: Any) -> list[Any]:
        """Returns the Flax modules of the members that are not frozen."""
        shared, members = self._split(state)
        numbers = np.flatnonzero(to_host(members.frozen_at) == ACTIVE).tolist()
        models = (self._model_of(shared, replica_at(members, number)) for number in numbers)
        return [self.single.module(*model) for model in models]

    def combine(self, outputs: jax.Array) -> jax.Array:
        """Returns the outputs of `model` from those of its `modules`, [members, ...]."""
        return self._combination.combine(
            jax.nn.log_softmax(outputs) if self.classifies else outputs
        )

    def totals_of_each(self, state: Any, batch: Batch) -> NoReturn:
        raise NotImplementedError("of a combination, only sums are evaluated")

    def evaluated(self, state: Any) -> tuple[Tree, Tree]:
        return self.one_model(state)

    def one_model(self, state: Any) -> tuple[Tree, Tree]:
        """Returns the first member, since the mean of members has no meaning."""
        return self._first_model(state)

    def plain_batches(self, batch: Batch) -> Batch:
        return jax.tree.map(lambda leaf: leaf[:1], batch)  # that of the first member

    def local_models(self, state: Any, batch: Batch) -> tuple[Any, Tree]:
        shared, members = self._split(state)
        numbers = jnp.where(members.frozen_at == ACTIVE, jnp.arange(self.count), -1)
        return numbers, jax.vmap(lambda member: self._model_of(shared, member)[0])(members)

    def _split(self, state: Any) -> tuple[Tree, Member]:
        """Returns the arrays that all members share, and the members [members, ...]."""
        members = state.members
        return (), members._replace(parameters=self.single.trained(members), optimizer=())

    def _model_of(self, shared: Tree, member: Member) -> tuple[Tree, Tree]:
        """Returns the parameters and buffers of a member's model."""
        return member.parameters, member.buffers

    def _first_model(self, state: Any) -> tuple[Tree, Tree]:
        """Returns the parameters and buffers of member 0's model."""
        shared, members = self._split(state)
        return self._model_of(shared, replica_at(members, 0))

    # Predictions ----------------------------------------------------------------------------------

    def totals(self, state: Any, batch: Batch) -> Totals:
        if not isinstance(self.single.built.loss, Loss):
            return self._mean_of_totals(state, batch)
        keys, module = evaluation_keys(batch), self.single.module(*self._first_model(state))
        outputs = self._combine(state, batch | {"keys": keys})
        return self.single.built.loss.of_model(module, keys).totals(
            outputs, arranged(module, batch)
        )

    def _mean_of_totals(self, state: Any, batch: Batch) -> Totals:
        """Returns the mean over the active members of an objective, which has no outputs."""
        shared, members = self._split(state)

        def on_device(batch: Batch, shared: Tree, members: Member) -> Totals:
            def totals(member: Member) -> Totals:
                return evaluated_totals(self.single, *self._model_of(shared, member), batch)

            return map_models(self._schedule, totals, members)

        of_members = on_devices(on_device, (batch, shared), members)
        return jax.tree.map(partial(jnp.mean, where=members.frozen_at == ACTIVE), of_members)

    def _combine(self, state: Any, batch: Batch) -> Tree:
        """Returns the combined predictions [batch, ...] of all active members."""
        combination, (shared, members) = self._combination, self._split(state)

        def on_device(batch: Batch, shared: Tree, members: Member) -> Tree:
            def add(total: Tree, member: Member) -> tuple[Tree, None]:
                def term(predictions: jax.Array) -> jax.Array:
                    is_active = member.frozen_at == ACTIVE
                    return jnp.where(is_active, combination.term(predictions), combination.zero)

                terms = jax.tree.map(term, self._predictions(batch, shared, member))
                return terms if total is None else jax.tree.map(combination.add, total, terms), None

            total, _ = add(None, replica_at(members, 0))
            if self._schedule == "unroll":
                for number in range(1, self.replicas.per_device):
                    total, _ = add(total, replica_at(members, number))
            elif self.replicas.per_device > 1:
                others = jax.tree.map(lambda leaf: leaf[1:], members)
                total, _ = jax.lax.scan(add, total, others)
            return jax.tree.map(finish, total)

        def finish(total: jax.Array) -> jax.Array:
            totals = Replicas(self.replicas.devices).gather(total, self._spec(total))
            return combination.finish(reduce(combination.add, totals))

        return on_devices(on_device, (batch, shared), members, out_specs=P())

    def predict(self, state: Any, batch: Batch) -> Predictions:
        """Returns the predictions of all members."""
        shared, members = self._split(state)

        def on_device(batch: Batch, shared: Tree, members: Member) -> jax.Array:
            def predict(member: Member) -> jax.Array:
                log_p = self._predictions(batch, shared, member)
                return jnp.where(member.frozen_at == ACTIVE, log_p, jnp.nan)

            log_p = map_models(self._schedule, predict, members)
            gathered = Replicas(self.replicas.devices).gather(log_p)  # [devices, per device, ...]
            return gathered.reshape(-1, *log_p.shape[1:])

        log_p = on_devices(on_device, (batch, shared), members, out_specs=P())
        return Predictions(log_p, self._arrange(state, batch)["targets"])

    def _predictions(self, batch: Batch, shared: Tree, member: Member) -> jax.Array:
        """Returns the log-probabilities [batch, ..., classes] of one member, or the numbers that it
        predicts."""
        module = self.single.module(*self._model_of(shared, member))
        call = partial(forward, inputs=inputs_of(module, batch), keys=batch.get("keys"))
        outputs, _ = predicted(call, module)
        return jax.nn.log_softmax(outputs.astype(jnp.float32)) if self.classifies else outputs

    def _arrange(self, state: Any, batch: Batch) -> Batch:
        """Returns `batch` with the targets in the order of the predictions, which is the same for
        all members."""
        return arranged(self.single.module(*self._first_model(state)), batch)

    # Members on devices ---------------------------------------------------------------------------

    def _member_indexes(self) -> jax.Array:
        """Returns the indexes of all members, int32 [members]."""
        # An array instead of `axis_index`, which the partitioner of the other axes cannot handle.
        return jnp.arange(self.count, dtype=jnp.int32)

    def _spec(self, log_p: jax.Array) -> P:
        """Returns the sharding of `log_p` over the other axes: by rows, if their number is
        divisible."""
        mesh = jax.sharding.get_abstract_mesh()
        axes = [a for a in LAYOUT["batch"].mesh_axes if a != DEVICE and mesh.shape[a] > 1]
        parts = int(np.prod([mesh.shape[a] for a in axes]))
        return P(tuple(axes)) if axes and log_p.shape[0] % parts == 0 else P()


@dataclass(frozen=True)
class EnsembleAlgorithm(Algorithm):
    """Base class of ensembles, which combine the predictions of their members."""

    members: PositiveInt | None = field(default=None, metadata=declare(STATE))
    """Number of members, a multiple of --mesh.replica (None: one per device along that axis)."""

    combination: CombinationName = "mean"
    """How predictions are combined: arithmetic mean of the members' probabilities (mean), geometric
    mean (product), or majority vote (majority)."""

    ood_data: OODData = "permuted"
    """Out-of-distribution examples for `research evaluate`: the test examples with permuted input
    values (permuted), or grayscale photographs (cifar10_5k, for digits and mnist only). Not used
    for text."""

    def combination_for(self, loss: Objective) -> Combination:
        """Returns the rule that combines the predictions of models with this `loss`."""
        if isinstance(loss, CrossEntropy):
            return combination(self.combination)
        if self.combination != "mean":
            raise UserError(
                f"--algorithm.combination {self.combination} needs the probabilities of classes, "
                f"which models with --loss {loss.name} do not predict: use mean"
            )
        return mean_of_outputs()

    def num_models(self) -> int | None:
        return self.members

    def resolve(self, setup: Setup) -> Self:
        return replace(self, members=self.members or setup.mesh.shape["replica"])

    def num_members(self, mesh: Mesh) -> int:
        """Returns the number of members. Raises UserError if it is not a multiple of
        --mesh.replica."""
        assert self.members is not None, "call resolve before build"
        check_divides(self.members, mesh, "members", "--algorithm.members")
        return self.members


@dataclass(frozen=True)
class SideBySideEnsemble(EnsembleAlgorithm):
    """Base class of ensembles whose members train in parallel, each on its own batches."""

    allows_streams = False

    schedule: Literal["scan", "unroll", "vmap", "auto"] | None = None
    """How a device computes its members: one after another in a loop (scan), one after another
    without a loop (unroll), or as one batch (vmap). auto times all three before the run and keeps
    the fastest one. For convolutions on a CPU, this is often unroll, which compiles more slowly
    (None: vmap for small models on an accelerator, and otherwise scan)."""

    def examples_per_step(self, batch_size: int, client_examples: Callable[[], int]) -> int:
        return batch_size * (self.members or 1)

    @property
    def current_schedule(self) -> Schedule:
        """The schedule, or scan until it has been chosen."""
        return "scan" if self.schedule == "auto" or self.schedule is None else self.schedule

    def resolve(self, setup: Setup) -> Self:
        resolved = super().resolve(setup)
        if self.schedule is not None:
            return resolved
        per_device = resolved.num_members(setup.mesh) // setup.mesh.shape[DEVICE]
        schedule = schedule_for(setup.workload(), per_device, setup.batch_size)
        return replace(resolved, schedule=schedule)

    def schedules(self, per_device: int) -> dict[str, Algorithm]:
        if self.schedule != "auto" or per_device == 1:
            return {}
        return {name: replace(self, schedule=name) for name in get_args(Schedule)}

    def train_members(
        self,
        setup: Setup,
        engine: EnsembleEngine,
        member_data: MemberData = "all",
        units: Units | None = None,
    ) -> Training:
        """Returns the training, where every member has its own batch of --data.batch examples.
        Each of the `units` belongs to one member."""
        hashes = None if units is None else units.hashes
        batches = MemberBatches(
            setup.data.train, engine.count, setup.batch_size, setup.seed, member_data, hashes
        )
        layout = batch_of_each_member(
            setup.mesh, engine.count, setup.batch_size, setup.optimizer.microbatches
        )
        return EnsembleTraining(setup, engine, lambda: batches, layout, self.ood_data)


class EnsembleTraining(Training):
    """Training of an ensemble. Its final evaluation compares the members and their combinations."""

    engine: EnsembleEngine

    def __init__(
        self,
        setup: Setup,
        engine: EnsembleEngine,
        batches: Callable[[], Any],
        batch_layout: BatchLayout,
        ood_data: OODData,
    ):
        evaluation_layout = batch_for_all_members(
            setup.mesh, setup.batch_size, setup.optimizer.microbatches
        )
        super().__init__(setup, engine, batches, batch_layout, evaluation_layout)
        self._ood_data = ood_data
        # A combination needs all logits at once, of which training may hold only a chunk.
        self.rows_at_once //= loss_chunks(engine.single, self.rows_at_once)

    def summary(self) -> str:
        count = self.engine.count
        return f"{count} member{'s' if count > 1 else ''}"

    def final_evaluation(
        self, state: State, metrics: dict[str, Any], limit: int = 0
    ) -> tuple[dict[str, Any], list[str]]:
        if not self.engine.classifies:
            return {}, []
        is_text = self.data.unit == "tokens"
        ood = None
        if self._ood_data != "none" and not is_text:
            ood = self._predictions(state, ood_examples(self.data.test, self._ood_data), limit)
        results = evaluate_ensemble(
            self._predictions(state, self.data.test, limit),
            list(self._predictions(state, self.data.validation, limit)),
            ood,
            stacking=not is_text,  # a regression over a whole vocabulary would be too large
        )
        return {"ensemble": results}, []

    def _predictions(self, state: State, source: Source, limit: int) -> Iterator[MemberPredictions]:
        examples = evaluated_examples(len(source), self.evaluation_layout.count, limit)
        batches = self.evaluation_batches(source, limit)
        return predict_batches(self.call("predict"), state, batches, len(examples))
