"""BatchEnsemble: members share their weights, and each one has rank-one factors for them.

Wen, Tran and Ba 2020, *BatchEnsemble: An Alternative Approach to Efficient Ensemble and Lifelong
Learning*, arXiv:2002.06715, eq. 1 to 3. For a weight W [..., fan-in, fan-out], member m uses

    W_m = W ∘ r_m s_mᵀ          r_m [fan-in], s_m [fan-out], initially random signs

Vectors (biases, scales of normalization layers) are not shared. Each member has its own batches,
and the loss ℓ is the mean over members. All members train W, and each one also trains its r_m and
s_m:

    ∂W = 1/M Σ_m G_m ∘ r_m s_mᵀ,   ∂r_m = 1/M (G_m ∘ W) s_m,   ∂s_m = 1/M (G_m ∘ W)ᵀ r_m

where G_m = ∂ℓ_m/∂W_m. The paper computes ((x ∘ r) W) ∘ s, which is equal. Here W_m is computed
explicitly, so that any model of matrices and vectors works. A member adds fan-in + fan-out
parameters per weight matrix. With B bytes of W and n devices along `replica`, a device sends
2·(n-1)/n·B bytes per step to sum ∂W.

Checked against the paper's form in NumPy. The authors' code: google/edward2, `DenseBatchEnsemble`
(run). Other code: google/uncertainty-baselines, `baselines/cifar/batchensemble.py` (read).
Departures: W_m is computed explicitly, which takes more memory, and each member has its own
batches. That baseline gives all members one batch, draws r_m and s_m from N(1, 0.5²), and halves
their learning rate.
"""

from dataclasses import dataclass
from functools import partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from flax import nnx
from jax.sharding import NamedSharding
from jax.sharding import PartitionSpec as P

from research.algorithms.ensembles.base import SideBySideEnsemble
from research.algorithms.ensembles.engine import ACTIVE, EnsembleEngine, Member
from research.algorithms.replicated.engine.rule import ScheduledMessages, always, expected_of
from research.algorithms.setup import Setup
from research.algorithms.training import Training
from research.base import Tree
from research.communication.collective import DEVICE, SPLIT, on_devices
from research.communication.message import Expected, of_leaves, sent
from research.data.sampling.members import MemberData
from research.errors import UserError
from research.losses.loss import mean_loss
from research.methods.stack import Schedule, map_models, replica_at, stack_copies, stacked_sharding
from research.methods.state import Batch, StepMetrics, Sums, TrainState
from research.models import CifarResNetConfig, CNNConfig, LinearConfig, MLPConfig, ResNetConfig
from research.models.wrapping.building import ShardedModel
from research.optimizers.optimizer import SKIPPED_IN_STEP, unless_skipped
from research.parallel.spmd.layout import abstract
from research.parallel.weight_rules.optimizer_sharding import state_shardings
from research.recipe import RunStep, key_of_model
from research.recipe.evaluation.combination import Combination

SHARED, ROWS, COLUMNS, VECTORS = "shared", "rows", "columns", "member_vectors"
"""Parts of the parameters: W, r, s, and the vectors of each member."""


@dataclass(frozen=True)
class BatchEnsemble(SideBySideEnsemble):
    """Trains members that share their weights, except for rank-one factors."""

    allows_turns = False

    member_data: MemberData = "all"
    """Training data of each member: all examples (all), a bootstrap sample (bagging), or a separate
    part of the examples (disjoint). The shared weights learn from the data of all members."""

    def obstacle_to_mup(self) -> str:
        """Returns why it cannot follow μP."""
        return "adds weights for which μP has no rule"

    def build(self, setup: Setup) -> Training:
        models = LinearConfig | MLPConfig | CNNConfig | ResNetConfig | CifarResNetConfig
        model = setup.model.model if isinstance(setup.model, ShardedModel) else setup.model
        if not isinstance(model, models):
            raise UserError(
                "--algorithm batch-ensemble only works for models of matrices and vectors, and a "
                f"{type(model).__name__} has other parameters: use --model mlp, cnn, "
                "resnet or cifar-resnet, or --algorithm deep-ensemble"
            )
        engine = BatchEnsembleEngine(
            setup.run_step(),
            self.num_members(setup.mesh),
            self.combination_for(setup.loss),
            self.current_schedule,
        )
        return self.train_members(setup, engine, self.member_data)


# W_m = W ∘ r_m s_mᵀ -------------------------------------------------------------------------------


def split_parameters(parameters: Tree, key: jax.Array) -> Tree:
    """Splits the `parameters` of a model into W and one member with random r and s.

    r and s are named `scale`, so that weight decay does not apply to them.
    """
    parts: Tree = {SHARED: {}, ROWS: {}, COLUMNS: {}, VECTORS: {}}
    for number, (path, leaf) in enumerate(
        sorted(nnx.traversals.flatten_mapping(parameters).items())
    ):
        name = "/".join(path)
        if leaf.ndim < 2:
            parts[VECTORS][name] = {"bias": leaf}
            continue
        parts[SHARED][name] = leaf
        for index, (part, size) in enumerate(((ROWS, leaf.shape[-2]), (COLUMNS, leaf.shape[-1]))):
            sign_key = jax.random.fold_in(key, 2 * number + index)
            parts[part][name] = {"scale": jax.random.rademacher(sign_key, (size,), jnp.float32)}
    return parts


def merge_parameters(parts: Tree) -> Tree:
    """Returns the parameters of a member's model, with the weights W_m. Inverts
    `split_parameters`."""
    merged = {}
    for name, weight in parts[SHARED].items():
        row, column = parts[ROWS][name]["scale"], parts[COLUMNS][name]["scale"]
        merged[tuple(name.split("/"))] = weight * row[:, None] * column
    for name, vector in parts[VECTORS].items():
        merged[tuple(name.split("/"))] = vector["bias"]
    return nnx.traversals.unflatten_mapping(merged)


class BatchEnsembleState(NamedTuple):
    """The training state."""

    step: jax.Array  # [] int32
    parameters: Tree  # by part and path: `shared` [...], all others [members, ...]
    buffers: Tree  # [members, ...]
    optimizer: Tree  # state of the optimizer of all parameters


class BatchEnsembleEngine(EnsembleEngine):
    """Trains `count` members that share their weights.

    `single` has the functions of one model. Each layer has its own factors, so the state stacks no
    layers, and every pipeline stage stores all of them.
    """

    own_batches = True

    def __init__(self, single: RunStep, count: int, combination: Combination, schedule: Schedule):
        super().__init__(single, count, combination, schedule)
        self.models_per_device = self.replicas.per_device

    def _placed(self) -> BatchEnsembleState:
        single = self.single
        whole = self.replicated
        with jax.set_mesh(single.mesh):
            shapes = jax.eval_shape(self.initial)
        of_model = {
            "/".join(path): shard.sharding
            for path, shard in nnx.traversals.flatten_mapping(single.shards).items()
        }
        by_member = NamedSharding(single.mesh, SPLIT)
        parameters = {
            part: {
                name: of_model.get(name, whole)
                if part == SHARED
                else jax.tree.map(lambda _: by_member, leaf)
                for name, leaf in shapes.parameters[part].items()
            }
            for part in shapes.parameters
        }
        shardings = BatchEnsembleState(
            step=whole,
            parameters=parameters,
            buffers=jax.tree.map(stacked_sharding, single.shardings.buffers),
            optimizer=state_shardings(
                shapes.optimizer, abstract(shapes.parameters, parameters), whole
            ),
        )
        return abstract(shapes, shardings)

    # A step: ∂W, ∂r_m and ∂s_m, then one update of all --------------------------------------------

    def initial(self, weights: Tree = None) -> BatchEnsembleState:
        parameters, buffers = self.single.start(weights)
        parameters = self.single.layout.listed(parameters)
        key = jax.random.fold_in(jax.random.key(self.single.built.seed), 2)
        keys = jax.vmap(partial(jax.random.fold_in, key))(self._member_indexes())
        parts = jax.vmap(lambda key: split_parameters(parameters, key))(keys)
        parts[SHARED] = replica_at(parts[SHARED], 0)
        buffers = stack_copies(buffers, self.count)
        zero = jnp.zeros((), jnp.int32)
        return BatchEnsembleState(zero, parts, buffers, self.single.optimizer.init(parts))

    def advance(
        self, state: BatchEnsembleState, batch: Batch
    ) -> tuple[BatchEnsembleState, StepMetrics]:
        shared, members = self._parts(state.parameters, state.buffers)

        def on_device(step: jax.Array, shared: Tree, *members: Tree) -> Any:
            def gradients(number: jax.Array, member: Member, batch: Batch) -> Any:
                return self._gradients(step, shared, number, member, batch)

            of_shared, of_members, buffers, sums = map_models(self.schedule, gradients, *members)
            return jax.tree.map(self._sum_over_members, (of_shared, sums)), (of_members, buffers)

        split = self._member_indexes(), members, batch
        (of_shared, sums), (of_members, buffers) = on_devices(
            on_device, (state.step, shared), *split, out_specs=(P(), SPLIT)
        )
        gradients = jax.tree.map(lambda leaf: leaf / self.count, {SHARED: of_shared, **of_members})
        loss = mean_loss(sums.totals)
        before = TrainState(state.step, state.parameters, {}, state.optimizer)
        (_, parameters, _, optimizer), norms = self.single.apply_update(
            before, gradients, None, loss
        )
        metrics = self.single.metrics(state.step, sums, *norms)
        if self.single.skips:  # the members share weights, so all of them skip the step
            buffers = unless_skipped(gradients, loss, buffers, state.buffers)
            metrics[SKIPPED_IN_STEP] = self.count * jnp.minimum(metrics[SKIPPED_IN_STEP], 1)
        return BatchEnsembleState(state.step + 1, parameters, buffers, optimizer), metrics

    def _gradients(
        self, step: jax.Array, shared: Tree, number: jax.Array, member: Member, batch: Batch
    ) -> tuple[Tree, Tree, Tree, Sums]:
        """Returns the gradients of a member's loss for W and for the member's parameters, the new
        buffers, and the sums over its batch."""
        model, pull_back = jax.vjp(self._merged, {SHARED: shared, **member.parameters})
        key = key_of_model(self.single.key(step), number)
        gradients, sums, buffers = self.single.gradients(model, member.buffers, batch, key)
        (parts,) = pull_back(gradients)
        return parts.pop(SHARED), parts, buffers, sums

    def _sum_over_members(self, leaf: jax.Array) -> jax.Array:
        """Returns the sum of `leaf` [members, ...] over the members of all devices."""
        total = jnp.sum(leaf, axis=0)
        return total if self.replicas.devices == 1 else jax.lax.psum(total, DEVICE)

    # The common interface -------------------------------------------------------------------------

    def split(self, state: BatchEnsembleState) -> tuple[Tree, Member]:
        return self._parts(self.single.trained(state), state.buffers)

    def _parts(self, parameters: Tree, buffers: Tree) -> tuple[Tree, Member]:
        own = {part: parameters[part] for part in (ROWS, COLUMNS, VECTORS)}
        frozen_at = jnp.full((self.count,), ACTIVE, jnp.int32)
        return parameters[SHARED], Member(own, buffers, (), frozen_at)

    def model_of(self, shared: Tree, member: Member) -> tuple[Tree, Tree]:
        return self._merged({SHARED: shared, **member.parameters}), member.buffers

    def _merged(self, parts: Tree) -> Tree:
        return self.single.layout.layers.stored(merge_parameters(parts))

    def extra_metrics(self, step: int, state: BatchEnsembleState) -> dict[str, Any]:
        """Returns the bytes that a device sends: `bytes_sent` per step, and `bytes_sent_total` in
        all `step` steps. They are computed for one member per device, on any mesh."""
        size = sent(of_leaves("all-reduce", state.parameters[SHARED], self.count))
        return {"bytes_sent": size, "bytes_sent_total": step * size}

    def scheduled_messages(self) -> list[ScheduledMessages]:
        """Returns the messages that a device of this mesh sends over `replica`: ∂W in every
        step."""
        shared = self.abstract_state.parameters[SHARED]
        return [ScheduledMessages(always, of_leaves("all-reduce", shared, self.replicas.devices))]

    def expected_messages(self) -> list[Expected]:
        return expected_of(self.scheduled_messages())
