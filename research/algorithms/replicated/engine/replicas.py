"""The engine that trains several replicas of a model, and the state of the replicas.

In a step, each replica trains by itself, and then the replicas communicate.

Every array of the state except the step has a leading axis [replicas], which is sharded over the
mesh axis `replica`. Each replica trains on its part of the batch. A step is written for one
replica, and a `Rule` defines how replicas exchange gradients and parameters. In the `shard_map`
around the step, only the axis `replica` is manual, so a replica can be sharded over all other axes.

If a device has several replicas, it computes them one after another (`scan`) or as one batch
(`vmap`). Random numbers depend on (seed, step, replica), but not on the device.

Over `replica`, a device sends the messages of the rule, and some scalars for the metrics.
"""

import math
from collections.abc import Callable
from copy import copy
from functools import partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax
from jax.sharding import NamedSharding
from jax.sharding import PartitionSpec as P

from research.algorithms.replicated.engine.rule import (
    Rule,
    ScheduledMessages,
    bytes_at,
    bytes_before,
    checked_metrics,
    expected_of,
    first_steps,
    messages_before,
    unchanged,
    with_dtypes_of,
)
from research.base import Tree
from research.communication import Replicas, StepContext
from research.communication.collective import DEVICE, LOCAL_REPLICA, on_devices
from research.communication.message import Expected
from research.hosts.system.device_memory import fetched
from research.losses.loss import RESERVED, divisor
from research.methods.engine import Engine
from research.methods.integer_means import mean_of_rows
from research.methods.local_update import SHARED, LocalUpdate
from research.methods.stack import Schedule, map_models, replica_at, stack_copies, stacked_sharding
from research.methods.state import (
    Batch,
    Begun,
    Hooks,
    OfReplicas,
    StepMetrics,
    TrainState,
    without_shardings,
)
from research.parallel.spmd.layout import abstract, axes_of_dimension

LOGGED = (
    *RESERVED,
    *("accuracy", "seconds", "tokens", "examples", "validation_loss", "validation_accuracy"),
    *("bytes_sent", "bytes_sent_total", "messages_sent_total", "consensus_distance"),
)
"""Names of metrics that a run has without its rule."""


class Replica(NamedTuple):
    """The state of one replica. In `ReplicatedState`, every array is [replicas, ...]."""

    parameters: Tree
    buffers: Tree
    optimizer: Tree
    exchange: Tree  # state of the rule
    dropped: jax.Array  # [] int32: number of steps from which the replica was dropped

    def model(self, step: jax.Array) -> TrainState:
        """Returns its model, as the local update of a `step` takes it."""
        return TrainState(step, self.parameters, self.buffers, self.optimizer)


class ReplicatedState(NamedTuple):
    """The training state."""

    step: jax.Array  # [] int32, shared by all replicas
    replicas: Replica

    @property
    def parameters(self) -> Tree:
        """Parameters of all replicas, [replicas, ...]."""
        return self.replicas.parameters

    @property
    def optimizer(self) -> Tree:
        """Optimizer states of all replicas, [replicas, ...]."""
        return self.replicas.optimizer


@jax.jit
def consensus_distance(parameters: Tree) -> jax.Array:
    """Returns the root mean square distance of replicas from their mean, √(1/n · Σ_r ‖w_r - w̄‖²),
    for `parameters` [replicas, ...]."""
    differences = jax.tree.map(
        lambda leaf: leaf - jnp.mean(leaf, axis=0, keepdims=True), parameters
    )
    count = jax.tree.leaves(parameters)[0].shape[0]
    return optax.tree.norm(differences) / jnp.sqrt(count)


@partial(jax.jit, static_argnums=0)
def _means(metrics: Callable[[Tree, Tree], Tree], parameters: Tree, state: Tree) -> Tree:
    of_each = jax.vmap(lambda *own: checked_metrics(metrics(*own), taken=LOGGED))
    return jax.tree.map(jnp.mean, of_each(parameters, jax.tree.map(fetched, state)))


def _like_parameters(state: Tree, parameters: Tree, shards: Tree) -> Tree:
    """Returns the shardings of a rule's `state`.

    An array gets the sharding of the parameter to which it belongs. That is the parameter whose
    path ends the array's path, and whose shape is equal, possibly except for the number of layers.
    Other arrays are sharded over `replica` only.
    """
    of_parameters = {
        path: (leaf.shape, stacked_sharding(shard.sharding))
        for (path, leaf), shard in zip(
            jax.tree_util.tree_leaves_with_path(parameters),
            jax.tree.leaves(shards),
            strict=True,
        )
    }
    by_replica = NamedSharding(jax.tree.leaves(shards)[0].sharding.mesh, P(DEVICE))

    def sharding_of(path: tuple[Any, ...], leaf: jax.ShapeDtypeStruct) -> NamedSharding:
        for start in range(len(path)):
            shape, sharding = of_parameters.get(path[start:], ((), by_replica))
            if leaf.shape == shape or _has_some_layers(leaf.shape, shape, sharding):
                return sharding
        return by_replica

    return jax.tree_util.tree_map_with_path(sharding_of, state)


def _has_some_layers(
    shape: tuple[int, ...], whole: tuple[int, ...], sharding: NamedSharding
) -> bool:
    """Returns whether an array of this `shape` has some of the layers of a parameter with the shape
    `whole`, [replicas, layers, ...], and can have the same `sharding`."""
    if len(shape) != len(whole) or shape[:1] + shape[2:] != whole[:1] + whole[2:]:
        return False
    entry = sharding.spec[1] if len(sharding.spec) > 1 else None
    return shape[1] % math.prod(sharding.mesh.shape[axis] for axis in axes_of_dimension(entry)) == 0


class _Exchanges:
    """Calls a rule around one update of a replica. The methods come in the order of their calls."""

    def __init__(
        self, engine: "ReplicaEngine[LocalUpdate]", state: Tree, context: StepContext, begun: Begun
    ):
        self.context = context
        self.can_update: jax.Array | None = None
        """Whether the replica's optimizer has a finite gradient (None: nobody asks)."""
        self._rule = engine.rule
        self._drops = engine.drops
        self._single = engine.single
        self._state = state
        self._begun = begun
        self._has_finite_step: jax.Array | None = None
        self._screen(begun.checked)
        self.hooks = Hooks(on_gradients=self._on_gradients)
        if self._rule.on_updates is not unchanged:
            self.hooks = self.hooks._replace(on_updates=self._on_updates)

    def _screen(self, *trees: Tree) -> None:
        """Lets the replica take part only if all `trees` are finite."""
        if self._drops:
            self.can_update = is_finite(trees)
            self.context = self.context._replace(alive=self.can_update)

    def _on_gradients(self, gradients: Tree) -> Tree:
        """Returns the gradients for the replica's optimizer."""
        self._screen(gradients, self._begun.checked)
        with jax.named_scope("exchange"):
            gradients = self._weighted(gradients, self._begun.targets)
            gradients, self._state = self._rule.on_gradients(gradients, self._state, self.context)
        if self._drops:  # the exchanged gradient may also be infinite
            self.can_update = is_finite(gradients)
        return gradients

    def _weighted(self, gradients: Tree, targets: jax.Array | None) -> Tree:
        """Returns a replica's gradient, so that the mean of all is a mean over all their targets.
        With a mask, some replicas have more targets than others."""
        context = self.context
        if self._rule.is_synchronous is None or targets is None or context.replicas.count == 1:
            return gradients
        total = context.replicas.sum(where(context.alive, targets, jnp.zeros_like(targets)))
        weight = targets * context.num_alive / divisor(total)
        weight = jnp.where(self._rule.is_synchronous(context.step), weight, 1)
        if not self._single.skips:  # a user's mean over no targets has the gradient 0 / 0
            gradients = where(weight > 0, gradients, jax.tree.map(jnp.zeros_like, gradients))
        return jax.tree.map(lambda g: (weight * g).astype(g.dtype), gradients)

    def _on_updates(self, updates: Tree) -> Tree:
        """Returns the step that the replica takes in place of its optimizer's."""
        updates, self._state = self._rule.on_updates(updates, self._state, self.context)
        if self._drops:
            self._has_finite_step = is_finite(updates)
        return updates

    def finish(self, before: Replica, after: TrainState) -> Replica:
        """Returns the replica with the model `after` its update, and with exchanged parameters."""
        rule, context = self._rule, self.context
        as_shards = self._single.as_shards
        optimizer = after.optimizer
        if not self._single.skips:  # an optimizer that skips moves only its schedule
            optimizer = where(self.can_update, optimizer, before.optimizer)
        # A dropped replica also takes an exchanged step, so that it stays equal to the others.
        can_move = self.can_update if self._has_finite_step is None else self._has_finite_step
        parameters = as_shards(where(can_move, after.parameters, before.parameters))
        buffers = where(context.alive, after.buffers, before.buffers)
        with jax.named_scope("exchange"):
            parameters, state = rule.on_parameters(parameters, self._state, context)
            optimizer, state = rule.on_optimizer(optimizer, state, context)
        parameters = jax.lax.optimization_barrier(as_shards(parameters))
        was_dropped = 0 if context.alive is None else 1 - context.alive.astype(jnp.int32)
        replica = Replica(parameters, buffers, optimizer, state, before.dropped + was_dropped)
        return with_dtypes_of(before, replica)


class ReplicaEngine[Single: LocalUpdate](Engine[Single]):
    """Trains the `replicas` of a `single` model, which exchange by a `rule`.

    With `drop`, a replica whose gradient is not finite is left out of the averages, sums and
    metrics of that step. It keeps its parameters, or gets the average of the others.
    """

    takes_turns = takes_any_batch = takes_inputs = True

    own_batches = True

    def __init__(
        self, single: Single, rule: Rule, replicas: Replicas, schedule: Schedule, drop: bool
    ):
        super().__init__(single)
        self.rule = rule
        self.replicas = replicas
        self.copies = replicas.count
        self.models_per_device = replicas.per_device
        self.drops = drop or single.skips
        self._logs_drops = drop
        self._schedule = schedule
        alone = Replicas(replicas.count, describe=replicas.describe)
        self._messages = rule.scheduled_messages(without_shardings(single.shards), alone)
        self._messages_of_device = rule.scheduled_messages(single.shards, replicas)

    def initial(self, weights: Tree = None) -> ReplicatedState:
        model = self.single.initial(weights)
        rule_state = self.rule.init(model.parameters)
        dropped = jnp.zeros((), jnp.int32)
        replica = Replica(model.parameters, model.buffers, model.optimizer, rule_state, dropped)
        return ReplicatedState(model.step, stack_copies(replica, self.replicas.count))

    def _placed(self) -> ReplicatedState:
        shapes = jax.eval_shape(self.initial)
        _, *of_model = self.single.shardings
        exchange = _like_parameters(shapes.replicas.exchange, shapes.parameters, self.single.shards)
        by_replica = stacked_sharding(self.replicated)
        of_replicas = [*jax.tree.map(stacked_sharding, of_model), exchange, by_replica]
        return abstract(shapes, ReplicatedState(self.replicated, Replica._make(of_replicas)))

    # A step -------------------------------------------------------------------------------------

    def advance(self, state: ReplicatedState, batch: Batch) -> tuple[ReplicatedState, Tree]:
        examples = dict(batch)
        shared = {SHARED: examples.pop(SHARED)} if SHARED in batch else {}
        # An array instead of `axis_index`, which the partitioner of the other axes cannot handle.
        numbers = jnp.arange(self.replicas.count, dtype=jnp.int32)
        replicas, finished = on_devices(
            self._on_device, (state.step, shared), numbers, state.replicas, examples
        )
        finished = finished._replace(parameters=replicas.parameters)
        results = self.single.of_replicas(state.replicas.model(state.step), batch, finished)
        after = ReplicatedState(state.step + 1, replicas)
        return after, self.single.with_metrics(results, partial(self._drops_so_far, after))

    def _on_device(
        self, step: jax.Array, shared: Batch, numbers: jax.Array, stacked: Replica, examples: Batch
    ) -> tuple[Replica, OfReplicas]:
        """Returns the `stacked` replicas of one device after a step, each on its `examples`."""
        changes_gradients = self.rule.on_gradients is not unchanged

        def train(number: jax.Array, replica: Replica, part: Batch) -> Begun:
            return self.single.begin(replica.model(step), part | shared, number, changes_gradients)

        def communicate(
            number: jax.Array, replica: Replica, part: Batch, begun: Begun
        ) -> tuple[Replica, OfReplicas]:
            exchanges = _Exchanges(self, replica.exchange, self._context(step, number), begun)
            after, results = self.single.finish(
                replica.model(step), part | shared, number, begun, exchanges.hooks
            )
            replica = exchanges.finish(replica, after)
            return replica, OfReplicas(results, (), exchanges.context.alive, exchanges.can_update)

        count = self.replicas.per_device
        if count == 1:  # nothing stands between a gradient and its update, as sparse rows need
            number, replica = replica_at((numbers, stacked), 0)
            finished = communicate(number, replica, examples, train(number, replica, examples))
            return jax.tree.map(lambda leaf: leaf[None], finished)
        parts = jax.tree.map(lambda x: x.reshape(count, len(x) // count, *x.shape[1:]), examples)
        begun = map_models(self._schedule, train, numbers, stacked, parts)
        return jax.vmap(communicate, axis_name=LOCAL_REPLICA)(numbers, stacked, parts, begun)

    def _context(self, step: jax.Array, number: jax.Array) -> StepContext:
        single = self.single
        specs = tuple(shard.sharding.spec for shard in jax.tree.leaves(single.shards))
        key = single.key(step)
        return StepContext(self.replicas, step, number, key, None, specs, single.inputs.get)

    # Metrics --------------------------------------------------------------------------------------

    def _drops_so_far(self, state: ReplicatedState) -> StepMetrics:
        """Returns the number of times that a replica was dropped, if the user has allowed that."""
        if not self._logs_drops:
            return {}
        return {"replicas_dropped": jnp.sum(state.replicas.dropped, dtype=jnp.float32)}

    def extra_metrics(self, step: int, state: ReplicatedState) -> dict[str, Any]:
        """Returns the communication of a replica, the distance between replicas, and the metrics
        of the rule.

        `bytes_sent` counts the last step, and the totals count all. They are computed for one
        replica per device, on any mesh.
        """
        rule = self.rule
        arrays = state.parameters, state.replicas.exchange
        return {
            **rule.constant_metrics,
            **(_means(rule.metrics, *arrays) if rule.metrics else {}),
            "bytes_sent": bytes_at(self._messages, step - 1),
            "bytes_sent_total": bytes_before(self._messages, step),
            "messages_sent_total": messages_before(self._messages, step),
            "consensus_distance": consensus_distance(state.parameters),
        }

    def metrics_before(self, step: int, state: ReplicatedState) -> dict[str, Any]:
        """Returns the distance before a step with a periodic exchange, which would erase it."""
        earlier, now = (bytes_at(self._messages, max(step - n, 0)) for n in (2, 1))
        return {"consensus_distance": consensus_distance(state.parameters)} if now > earlier else {}

    def costly_metrics(self, state: ReplicatedState, batch: Batch) -> StepMetrics:
        local = copy(self)
        local.rule = self.rule._replace(on_parameters=unchanged)
        after, _ = local.advance(state, batch)
        return {"distance_before_exchange": consensus_distance(after.parameters)}

    # For a run ------------------------------------------------------------------------------------

    def evaluated(self, state: ReplicatedState) -> tuple[Tree, Tree]:
        """Returns the mean parameters and buffers of all replicas."""
        parameters = jax.tree.map(fetched, self.single.trained(state))
        buffers = state.replicas.buffers
        buffers = self.single.with_statistics(
            replica_at(buffers, 0), lambda _, stacked: mean_of_rows(stacked), buffers
        )
        return jax.tree.map(mean_of_rows, parameters), buffers

    def scheduled_messages(self) -> list[ScheduledMessages]:
        """Returns the messages that a device of this mesh sends over `replica` for its shards."""
        return self._messages_of_device

    def first_exchanges(self, start: int) -> list[int]:
        return first_steps(self._messages_of_device, start)

    def rows_of_a_model(self, batch: int) -> int:
        return batch // self.replicas.count

    def expected_messages(self) -> list[Expected]:
        return expected_of(self._messages_of_device)


def is_finite(tree: Tree) -> jax.Array:
    """Returns whether all numbers are finite, bool []."""
    return jnp.isfinite(sum(jnp.sum(jnp.abs(leaf)) for leaf in jax.tree.leaves(tree)))


def where(condition: jax.Array | None, tree: Tree, otherwise: Tree) -> Tree:
    """Returns `tree` if the condition holds or is None, and else `otherwise`."""
    if condition is None:
        return tree
    return jax.tree.map(partial(jnp.where, condition), tree, otherwise)
