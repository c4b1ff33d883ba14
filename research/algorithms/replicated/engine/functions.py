"""Compiled functions that train several replicas of a model, and the state of the replicas.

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
from functools import cached_property, partial
from typing import Any, Literal, NamedTuple

import jax
import jax.numpy as jnp
import optax
from jax.sharding import NamedSharding
from jax.sharding import PartitionSpec as P

from research.algorithms.functions import Functions
from research.algorithms.integer_state import mean_of_rows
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
)
from research.base import Tree
from research.communication import Replicas, StepContext
from research.communication.collective import DEVICE, LOCAL_REPLICA, SPLIT, on_devices
from research.communication.message import Expected
from research.hosts.system.device_memory import fetched
from research.learner import Batch, Learner, StepMetrics, Sums, TrainState
from research.learner.placed_model import shardings_of
from research.learner.stack import (
    Schedule,
    map_models,
    replica_at,
    stack_copies,
    stacked_sharding,
)
from research.learner.state import without_shardings
from research.losses.loss import RESERVED, divisor
from research.models.parameters import Describe, without_model
from research.parallel.spmd.layout import axes_of_dimension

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


def rule_metrics(
    rule: Rule, messages: list[ScheduledMessages], steps: int, parameters: Tree, state: Tree
) -> dict[str, Tree]:
    """Returns the communication of a replica in so many `steps`, the distance between replicas,
    and the metrics of the `rule`. The `parameters` and the rule's `state` are [replicas, ...].

    `bytes_sent` counts the last step, and the totals count all. They are computed for one replica
    per device, on any mesh.
    """
    return {
        **rule.constant_metrics,
        **(_means(rule.metrics, parameters, state) if rule.metrics else {}),
        "bytes_sent": bytes_at(messages, steps - 1),
        "bytes_sent_total": bytes_before(messages, steps),
        "messages_sent_total": messages_before(messages, steps),
        "consensus_distance": consensus_distance(parameters),
    }


@partial(jax.jit, static_argnums=0)
def _means(metrics: Callable[[Tree, Tree], Tree], parameters: Tree, state: Tree) -> Tree:
    of_each = jax.vmap(lambda *own: checked_metrics(metrics(*own), taken=LOGGED))
    return jax.tree.map(jnp.mean, of_each(parameters, jax.tree.map(fetched, state)))


def like_parameters(state: Tree, parameters: Tree, placed: TrainState) -> Tree:
    """Returns the shardings of a rule's `state`.

    An array gets the sharding of the parameter to which it belongs. That is the parameter whose
    path ends the array's path, and whose shape is equal, possibly except for the number of layers.
    Other arrays are sharded over `replica` only.
    """
    of_parameters = {
        path: (leaf.shape, stacked_sharding(sharding))
        for (path, leaf), sharding in zip(
            jax.tree_util.tree_leaves_with_path(parameters),
            jax.tree.leaves(placed.parameters),
            strict=True,
        )
    }
    by_replica = NamedSharding(jax.tree.leaves(placed.step)[0].mesh, P(DEVICE))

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


class Exchanges:
    """Calls a rule around one update of a replica, which a learner or a user's step computes.

    The methods come in the order of their calls. If it `drops`, a replica that fails the `screen`
    is left out of the exchanges.
    """

    def __init__(self, rule: Rule, state: Tree, context: StepContext, drops: bool):
        self.context = context
        self.can_update: jax.Array | None = None
        """Whether the replica's optimizer has a finite gradient (None: nobody asks)."""
        self._rule = rule
        self._state = state
        self._drops = drops
        self._has_finite_step: jax.Array | None = None

    def screen(self, *trees: Tree) -> None:
        """Lets the replica take part only if all `trees` are finite."""
        if self._drops:
            self.can_update = is_finite(trees)
            self.context = self.context._replace(alive=self.can_update)

    def on_gradients(self, gradients: Tree) -> Tree:
        """Returns the gradients for the replica's optimizer."""
        with jax.named_scope("exchange"):
            gradients, self._state = self._rule.on_gradients(gradients, self._state, self.context)
        if self._drops:  # the exchanged gradient may also be infinite
            self.can_update = is_finite(gradients)
        return gradients

    def on_updates(self, updates: Tree) -> Tree:
        """Returns the step that the replica takes in place of its optimizer's."""
        updates, self._state = self._rule.on_updates(updates, self._state, self.context)
        if self._drops and self._rule.on_updates is not unchanged:
            self._has_finite_step = is_finite(updates)
        return updates

    def finish(
        self,
        before: Replica,
        after: TrainState,
        skips: bool = False,
        as_shards: Callable[[Tree], Tree] = lambda parameters: parameters,
    ) -> Replica:
        """Returns the replica with the model `after` its update, and with exchanged parameters."""
        rule, context = self._rule, self.context
        optimizer = after.optimizer
        if not skips:  # an optimizer that skips moves only its schedule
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
        return Replica(parameters, buffers, optimizer, state, before.dropped + was_dropped)


class ReplicatedFunctions(Functions):
    """Compiled functions for `count` replicas on one mesh.

    `single` has the functions of one model. With `drop`, a replica whose gradient is not finite is
    left out of the averages, sums and metrics of that step. It keeps its parameters, or gets the
    average of the others.
    """

    takes_turns = takes_any_batch = takes_inputs = True

    own_batches = True

    def __init__(
        self,
        single: Learner,
        rule: Rule,
        count: int,
        schedule: Literal["scan", "vmap"] = "scan",
        drop: bool = False,
        describe: Describe = without_model,
    ):
        super().__init__(single)
        self.rule = rule
        devices = single.mesh.shape[DEVICE]
        self.replicas = Replicas(devices, count // devices, describe=describe)
        self.models_per_device = self.replicas.per_device
        self._schedule: Schedule = schedule
        self._drop, self._logs_drops = drop or single.skips, drop

        whole = self.replicated
        shapes = jax.eval_shape(self._initial)
        of_model = single.shardings
        exchanged = of_model._replace(parameters=shardings_of(single.shards))
        by_replica = NamedSharding(single.mesh, P(DEVICE))
        shardings = ReplicatedState(
            step=whole,
            replicas=Replica(
                parameters=jax.tree.map(stacked_sharding, of_model.parameters),
                buffers=jax.tree.map(stacked_sharding, of_model.buffers),
                optimizer=jax.tree.map(stacked_sharding, of_model.optimizer),
                exchange=like_parameters(shapes.replicas.exchange, shapes.parameters, exchanged),
                dropped=by_replica,  # type: ignore[arg-type]
            ),
        )
        self.copies = count
        self.define(shapes, shardings)
        self._specs = tuple(sharding.spec for sharding in jax.tree.leaves(exchanged.parameters))
        complete_shapes = without_shardings(single.abstract_state.parameters)
        self._scheduled_messages = rule.scheduled_messages(
            complete_shapes, Replicas(count, describe=describe)
        )
        self._messages_of_device = rule.scheduled_messages(single.shards, self.replicas)

    # The common interface ------------------------------------------------------------------------

    def model(self, state: ReplicatedState) -> Any:
        """Returns the model with the mean parameters of all replicas."""
        return self.single.model(self._average_model(state))

    def parameters(self, state: ReplicatedState) -> Tree:
        """Returns the mean parameters of all replicas, in the layout of the model."""
        return self.single.parameters(self._average_model(state))

    def _evaluated(self, state: ReplicatedState) -> tuple[Tree, Tree]:
        return super()._evaluated(self._average_model(state))

    def extra_metrics(self, step: int, state: ReplicatedState) -> dict[str, Any]:
        arrays = state.parameters, state.replicas.exchange
        return rule_metrics(self.rule, self._scheduled_messages, step, *arrays)

    def metrics_before(self, step: int, state: ReplicatedState) -> dict[str, Any]:
        """Returns the distance before a step with a periodic exchange, which would erase it."""
        earlier, now = (bytes_at(self._scheduled_messages, max(step - n, 0)) for n in (2, 1))
        return {"consensus_distance": consensus_distance(state.parameters)} if now > earlier else {}

    def costly_metrics(self, state: ReplicatedState, batch: Batch) -> dict[str, Any]:
        return {"distance_before_exchange": self._distance_after_update(state, batch)}

    @cached_property
    def _distance_after_update(self) -> Any:
        local = copy(self)
        local.rule = self.rule._replace(on_parameters=unchanged)
        return self.jit(lambda *inputs: consensus_distance(local._step(*inputs)[0].parameters))

    def scheduled_messages(self) -> list[ScheduledMessages]:
        """Returns the messages that a device of this mesh sends over `replica` for its shards."""
        return self._messages_of_device

    def first_exchanges(self, start: int) -> list[int]:
        return first_steps(self._messages_of_device, start)

    def rows_of_a_model(self, batch: int) -> int:
        return batch // self.replicas.count

    def expected_messages(self) -> list[Expected]:
        return expected_of(self._messages_of_device)

    # A step -------------------------------------------------------------------------------------

    def _initial(self, weights: Tree = None) -> ReplicatedState:
        model = super()._initial(weights)
        rule_state = self.rule.init(model.parameters)
        dropped = jnp.zeros((), jnp.int32)
        replica = Replica(model.parameters, model.buffers, model.optimizer, rule_state, dropped)
        return ReplicatedState(model.step, stack_copies(replica, self.replicas.count))

    def _step(self, state: ReplicatedState, batch: Batch) -> tuple[ReplicatedState, StepMetrics]:
        replicas, metrics = step_on_devices(
            self.replicas,
            self._schedule,
            self._gradients,
            self._update,
            state.step,
            state.replicas,
            batch,
        )
        return ReplicatedState(state.step + 1, replicas), metrics

    def _gradients(
        self, step: jax.Array, number: jax.Array, replica: Replica, batch: Batch
    ) -> tuple[Tree, Sums, Tree]:
        """Returns the gradient of one replica, the sums over its part of the batch, and its new
        buffers."""
        key = jax.random.fold_in(self.single.key(step), number)
        return self.single.gradients(replica.parameters, replica.buffers, batch, key)

    def _update(
        self, step: jax.Array, number: jax.Array, replica: Replica, result: tuple[Tree, Sums, Tree]
    ) -> tuple[Replica, StepMetrics]:
        """Returns a replica after its update, and after its exchange with the other replicas."""
        gradients, sums, buffers = jax.lax.optimization_barrier(result)
        key, as_input = self.single.key(step), self.single.inputs.get
        context = StepContext(self.replicas, step, number, key, None, self._specs, as_input)
        exchanges = Exchanges(self.rule, replica.exchange, context, self._drop)
        exchanges.screen(gradients, sums.totals.loss)
        with jax.named_scope("exchange"):
            gradients = self._weighted(gradients, sums.totals.targets, exchanges.context)
        gradients = exchanges.on_gradients(gradients)
        before = TrainState(step, replica.parameters, buffers, replica.optimizer)
        after, _ = self.single.apply_update(
            before, gradients, key, change=exchanges.on_updates, with_norms=False
        )
        updated = exchanges.finish(replica, after, self.single.skips, self.single.as_shards)
        context, can_update = exchanges.context, exchanges.can_update
        return updated, self._metrics(step, sums, gradients, updated, context, can_update)

    def _weighted(self, gradients: Tree, targets: jax.Array, context: StepContext) -> Tree:
        """Returns a replica's gradient, so that the mean of all is a mean over all their targets.
        With a mask, some replicas have more targets than others."""
        if self.rule.is_synchronous is None or self.replicas.count == 1:
            return gradients
        total = self.replicas.sum(where(context.alive, targets, jnp.zeros_like(targets)))
        weight = targets * context.num_alive / divisor(total)
        weight = jnp.where(self.rule.is_synchronous(context.step), weight, 1)
        if not self.single.skips:  # a user's mean over no targets has the gradient 0 / 0
            gradients = where(weight > 0, gradients, jax.tree.map(jnp.zeros_like, gradients))
        return jax.tree.map(lambda g: (weight * g).astype(g.dtype), gradients)

    def _metrics(
        self,
        step: jax.Array,
        sums: Sums,
        gradients: Tree,
        updated: Replica,
        context: StepContext,
        can_update: jax.Array | None,
    ) -> StepMetrics:
        """Returns the metrics of `Learner`, from sums and mean norms over all replicas."""
        total = partial(jax.tree.map, self.replicas.sum)
        zeros = jax.tree.map(jnp.zeros_like, sums)
        sums = total(sums if self.single.skips else where(context.alive, sums, zeros))
        norm = optax.tree.norm(gradients)
        count: Any = self.replicas.count
        if can_update is not None:
            count = total(can_update.astype(jnp.float32))
            norm = jnp.where(can_update, norm, 0.0)
        parameter_norm = total(optax.tree.norm(updated.parameters)) / self.replicas.count
        metrics = self.single.metrics(step, sums, total(norm) / count, parameter_norm)
        if self._drop:
            metrics["loss"] = jnp.where(count > 0, metrics["loss"], jnp.nan)
        if self._logs_drops:
            metrics["replicas_dropped"] = total(updated.dropped.astype(jnp.float32))
        return metrics

    def _average_model(self, state: ReplicatedState) -> TrainState:
        """Returns the state of one model with the mean parameters and buffers of all replicas."""
        parameters = jax.tree.map(fetched, self.single.trained(state))
        buffers = state.replicas.buffers
        buffers = self.single.with_statistics(
            replica_at(buffers, 0), lambda _, stacked: mean_of_rows(stacked), buffers
        )
        return TrainState(state.step, jax.tree.map(mean_of_rows, parameters), buffers, ())


def step_on_devices(
    replicas: Replicas,
    schedule: Schedule,
    train: Callable[..., Tree],
    communicate: Callable[..., tuple[Tree, Tree]],
    step: Tree,
    stacked: Tree,
    batch: Tree,
) -> tuple[Tree, Tree]:
    """Returns the `stacked` states [replicas, ...] after a step on `batch`, and its metrics.

    All replicas get `step`, which may also have other arrays beside the step's number. Both
    functions are written for one replica, with its index `number`:

    `train(step, number, state, part)` trains on a part of the batch, without communication.
    `communicate(step, number, state, result)` gets what `train` returned. It returns the new state,
    and metrics that are equal on all replicas.
    """

    def on_device(step: jax.Array, numbers: jax.Array, stacked: Tree, batch: Tree) -> Any:
        count = replicas.per_device
        if count == 1:  # nothing stands between a gradient and its update, as sparse rows need
            number, replica = replica_at((numbers, stacked), 0)
            state, metrics = communicate(step, number, replica, train(step, number, replica, batch))
            return jax.tree.map(lambda leaf: leaf[None], state), metrics
        parts = jax.tree.map(lambda r: r.reshape(count, r.shape[0] // count, *r.shape[1:]), batch)
        results = map_models(schedule, partial(train, step), numbers, stacked, parts)
        return jax.vmap(partial(communicate, step), out_axes=(0, None), axis_name=LOCAL_REPLICA)(
            numbers, stacked, results
        )

    # An array instead of `axis_index`, which the partitioner of the other axes cannot handle.
    numbers = jnp.arange(replicas.count, dtype=jnp.int32)
    return on_devices(on_device, (step,), numbers, stacked, batch, out_specs=(SPLIT, P()))


def is_finite(tree: Tree) -> jax.Array:
    """Returns whether all numbers are finite, bool []."""
    return jnp.isfinite(sum(jnp.sum(jnp.abs(leaf)) for leaf in jax.tree.leaves(tree)))


def where(condition: jax.Array | None, tree: Tree, otherwise: Tree) -> Tree:
    """Returns `tree` if the condition holds or is None, and else `otherwise`."""
    if condition is None:
        return tree
    return jax.tree.map(partial(jnp.where, condition), tree, otherwise)
