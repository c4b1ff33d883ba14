"""Replicas around a user's own step, with the rules and the `shard_map` that runs have.

Each replica runs the whole step on its consecutive rows, and the rule then exchanges the trained
weights. A rule that exchanges gradients does so within the step, at `research.value_and_grad`.
"""

import math
from collections.abc import Callable
from functools import cache, partial
from typing import NamedTuple, NoReturn, cast

import jax
import jax.numpy as jnp
import optax
from jax.sharding import NamedSharding
from jax.sharding import PartitionSpec as P

from research.algorithms.algorithm import Algorithm
from research.algorithms.around_step import AlgorithmStep, CheckedBatches, Inputs, State
from research.algorithms.integer_state import mean_of_rows
from research.algorithms.replicated.engine.functions import (
    Exchanges,
    Replica,
    like_parameters,
    rule_metrics,
    step_on_devices,
)
from research.algorithms.replicated.engine.rule import Rule, unchanged, with_dtypes_of
from research.algorithms.setup import Setup
from research.algorithms.step_update import (
    arrays_in,
    is_schedule,
    key_of_step,
    model_in,
    with_model,
    with_other_updates,
)
from research.base import Tree
from research.communication import Replicas, StepContext
from research.communication.collective import DEVICE, leaves_by_name
from research.errors import UserError
from research.hosts.system.device_memory import fetched
from research.learner import TrainState
from research.learner.stack import (
    Schedule,
    check_divides,
    replica_at,
    stack_copies,
    stacked_sharding,
)
from research.parallel.layer_stacks.find import outer_layers
from research.parallel.layer_stacks.stored_parameters import Parameter
from research.parallel.library.losses.trees import names_of
from research.parallel.local_steps.local_step import LocalStep, OnGradients
from research.parallel.pipelines.schedules import PipelineConfig
from research.parallel.steps.jit import Jit


class Exchanged(NamedTuple):
    """The algorithm's own state."""

    step: jax.Array  # [] int32
    rule: Tree  # [replicas, ...]
    dropped: jax.Array  # [replicas] int32: number of steps from which each was dropped


class ReplicatedStep(AlgorithmStep):
    """A step of `research.jit` that trains several replicas."""

    _copies_name = "replicas"
    """The algorithm's setting for their number."""

    def __init__(
        self,
        step: Jit,
        algorithm: Algorithm,
        rule: Callable[[Setup, Replicas], Rule],
        schedule: Schedule,
        drops: bool,
    ):
        super().__init__(step, algorithm, algorithm.num_models())
        self._rule_for = rule
        self._schedule = schedule
        self._drops = drops
        self._rule = cache(self._new_rule)
        self._means = cache(self._new_means)

    def _num_parts(self, groups: int) -> int:
        self._count = self._copies or groups
        return self._count

    def _new_rule(self, local: LocalStep) -> tuple[Rule, Replicas]:
        check_divides(self._count, local.mesh, self._copies_name, f"{self._copies_name} =")
        devices = local.mesh.shape[DEVICE]
        if self._count > 1:
            local.results.check_whole()
        layers = _layers_by_name(local)
        replicas = Replicas(
            devices, self._count // devices, describe=lambda name: layers.get(name, Parameter())
        )
        return self._rule_for(cast(Setup, _SetupOfStep(self._method, local)), replicas), replicas

    def _with_roles(self, local: LocalStep) -> LocalStep:
        rule, _ = self._rule(local)
        changes_weights = rule.on_parameters is not unchanged or rule.on_updates is not unchanged
        return local.with_copies if changes_weights else local

    def _start(self, local: LocalStep, arrays: list[jax.Array]) -> State:
        rule, replicas = self._rule(local)
        rule_state = rule.init(local.weights.of(arrays))
        if rule.on_gradients is not unchanged:
            local.check_gradients()
        remembers = self._drops or jax.tree.leaves(rule_state)
        is_repeated = len(local.cuts) > 1 or not local.cuts[0].runs_once
        if rule.on_gradients is not unchanged and remembers and is_repeated:
            raise UserError(
                f"{self._method} exchanges one gradient in a step, but this step has several, or "
                "one in a loop, a branch or a `jit`: use a plain mean, or an algorithm like DiLoCo"
            ).at(local.cuts[-1].place)
        copies = jax.vmap(partial(local.state_with_keys, arrays))(jnp.arange(replicas.count))
        zero = jnp.zeros((), jnp.int32)
        return State(copies, Exchanged(zero, *stack_copies((rule_state, zero), replicas.count)))

    def _shardings(self, local: LocalStep, shapes: State) -> State:
        whole: Tree = NamedSharding(local.mesh, P())
        placed = TrainState(whole, local.weights.of(local.state_shardings), (), ())
        of_rule = like_parameters(shapes.algorithm.rule, local.weights.of(shapes.arrays), placed)
        own = Exchanged(whole, of_rule, cast(jax.Array, stacked_sharding(whole)))
        return State([*map(stacked_sharding, local.state_shardings)], own)

    # A step -------------------------------------------------------------------------------------

    def _advance(self, local: LocalStep, state: State, inputs: Inputs) -> tuple[State, list[Tree]]:
        rule, replicas = self._rule(local)
        own: Exchanged = state.algorithm
        batch = local.rows_first(inputs.batch)

        def train(common: Tree, number: jax.Array, replica: Tree, part: Tree) -> Tree:
            _, shared = common
            arrays, *_ = replica
            if rule.on_gradients is not unchanged:  # the step itself communicates
                return part
            return self._of_replica(local, arrays, local.inputs_with(shared, part, number))

        (arrays, rule_state, dropped, outputs), _ = step_on_devices(
            replicas,
            self._schedule,
            train,
            partial(self._communicate, local),
            (own.step, inputs.shared),
            (state.arrays, own.rule, own.dropped),
            batch,
        )
        changed = {*local.roles.changed}
        arrays = [arrays[n] if n in changed else state.arrays[n] for n in local.roles.state]
        if replicas.count == 1:
            outputs = [rows[0] for rows in outputs]
        else:
            whole = [*state.arrays, *(inputs.batch.get(n, x) for n, x in enumerate(inputs.shared))]
            outputs = local.results.of_whole_batch(outputs, whole, alive=dropped == own.dropped)
        return State(arrays, Exchanged(own.step + 1, rule_state, dropped)), outputs

    def _of_replica(
        self, local: LocalStep, arrays: Tree, inputs: Tree, on_gradients: OnGradients | None = None
    ) -> tuple[list[jax.Array], list[jax.Array]]:
        """Returns a replica's new state, and all that the results of the whole batch need."""
        after, outputs = local(arrays, inputs, on_gradients)
        if self._count > 1:
            outputs += local.results.ingredients([*arrays, *inputs])
        return after, outputs

    def _may_skip_padding(self, local: LocalStep) -> bool:
        rule, replicas = self._rule(local)
        is_mapped = self._schedule == "vmap" or rule.on_gradients is not unchanged
        return replicas.per_device == 1 or not is_mapped

    def _first_local(self, local: LocalStep, state: State, inputs: Inputs) -> tuple[Tree, Tree]:
        batch = local.rows_first(inputs.batch)
        # Each replica gives some rows, since the batch may be sorted.
        return replica_at(state.arrays, 0), {n: rows[:: self._count] for n, rows in batch.items()}

    def _checked_batches(self, local: LocalStep, state: State, inputs: Inputs) -> CheckedBatches:
        batches = {}
        for number, rows in local.rows_first(inputs.batch).items():
            batches[number] = rows.reshape(self._count, -1, *rows.shape[1:])
        return CheckedBatches(replica_at(state.arrays, 0), batches)

    def _communicate(
        self, local: LocalStep, common: Tree, number: jax.Array, replica: Tree, result: Tree
    ) -> tuple[Tree, Tree]:
        """Returns one replica after its exchange with the others, with the outputs of its step."""
        step, shared = common
        arrays, rule_state, dropped = replica
        rule, replicas = self._rule(local)
        specs = tuple(x.spec for x in jax.tree.leaves(local.weights.of(local.state_shardings)))
        context = StepContext(replicas, step, number, key_of_step(step), specs=specs)
        exchanges = Exchanges(rule, rule_state, context, self._drops)

        def on_gradients(gradients: Tree, weights: Tree) -> Tree:
            exchanges.screen(gradients)
            return exchanges.on_gradients(gradients)

        if rule.on_gradients is unchanged:
            after, outputs = result
            exchanges.screen(local.weights.of(after))
        else:
            inputs = local.inputs_with(shared, result, number)
            after, outputs = self._of_replica(local, arrays, inputs, on_gradients)

        model = model_in(local, step, arrays)
        before = Replica(model.parameters, model.buffers, model.optimizer, rule_state, dropped)
        stepped = model_in(local, step, after)
        if rule.on_updates is not unchanged:
            stepped = with_other_updates(model, stepped, exchanges.on_updates)
        new = exchanges.finish(before, stepped)

        exchanged = TrainState(step, new.parameters, new.buffers, new.optimizer)
        after = with_model(local, with_dtypes_of(model, exchanged), after)
        return (after, with_dtypes_of(rule_state, new.exchange), new.dropped, outputs), ()

    # Results ------------------------------------------------------------------------------------

    def _one_model(self, arrays: dict[int, jax.Array]) -> dict[int, jax.Array]:
        return self._means(self._first, tuple(sorted(arrays)))(arrays)

    def _new_means(self, local: LocalStep, numbers: tuple[int, ...]) -> Callable[[Tree], Tree]:
        def mean(number: int, rows: jax.Array) -> jax.Array:
            if number in local.roles.keys:
                return rows[0]
            # Frozen weights must keep their last bits.
            return jnp.where(jnp.all(rows == rows[0], axis=0), rows[0], mean_of_rows(rows))

        def means(arrays: dict[int, jax.Array]) -> dict[int, jax.Array]:
            return {number: mean(number, fetched(rows)) for number, rows in arrays.items()}

        return jax.jit(means, out_shardings={n: local.state_shardings[n] for n in numbers})

    def _for_each_copy(self, function: Callable[[Tree], Tree]) -> Callable[[Tree], Tree]:
        return jax.vmap(function)

    def _metrics(self, state: State) -> dict[str, Tree]:
        local = self._first
        own: Exchanged = state.algorithm
        rule, replicas = self._rule(local)
        shapes = local.weights.of(local.state_shapes)
        alone = Replicas(replicas.count, describe=replicas.describe)
        weights = local.weights.of(state.arrays)
        messages = rule.scheduled_messages(shapes, alone)
        metrics = rule_metrics(rule, messages, int(own.step), weights, own.rule)
        if self._drops:
            metrics["replicas_dropped"] = jnp.sum(own.dropped)
        return metrics


def _layers_by_name(local: LocalStep) -> dict[str, Parameter]:
    """Returns the weights that belong to repeated layers, as Streaming DiLoCo and PowerSGD ask."""
    names, numbers = zip(*leaves_by_name(local.weights.numbers), strict=True)
    paths = [names_of(path) for path, _ in jax.tree.leaves_with_path(local.weights.numbers)]
    program = local.roles.flow.program
    weights_first = dict.fromkeys([*(program.invars[n] for n in numbers), *program.invars])
    described = {}
    for layers in outer_layers(paths, program.replace(invars=[*weights_first]), False):
        for column in layers.columns:
            for depth, weight in enumerate(column):
                in_stack = Parameter(layers=1, depth="each")
                described[names[weight]] = in_stack if layers.is_stacked else Parameter(depth=depth)
    return described


class _SetupOfStep:
    """Takes the place of an experiment's `Setup`, and refuses what a step does not tell."""

    pipeline = PipelineConfig()
    """The state has the user's layers in their own order."""
    optimizer = None
    """The optimizer is a part of the step, so it has no settings."""

    def __init__(self, name: str, local: LocalStep):
        self._method = name
        self._local = local

    def learning_rate_schedule(self) -> optax.Schedule:
        """Returns a constant. SlowMo's steps are the same for each value of it.

        Any scalar that the update reads beside its gradients may change the rate: a counter, or an
        argument. Only Optax's counters outside of its schedules are known not to.
        """
        local = self._local
        roles = local.roles
        of_optax = arrays_in(local, lambda node: type(node).__module__.startswith("optax"))
        counters = {n for n in of_optax if jnp.issubdtype(roles.arrays[n].dtype, jnp.integer)}
        counters -= {*arrays_in(local, is_schedule)}
        for number in sorted(roles.read_by_updates(local.model.weights)):
            array = roles.arrays[number]
            is_rate = math.prod(array.shape) == 1
            if is_rate and number not in counters and not roles.follows_gradient(number):
                fix = f"use a constant rate, and keep {array.name} out of the update"
                self._refuse("the schedule of the learning rate", fix)
        return optax.constant_schedule(1.0)

    @property
    def steps(self) -> NoReturn:
        self._refuse("the number of steps", "state `first_local_step` or `decay_steps`")

    def __getattr__(self, name: str) -> NoReturn:
        self._refuse(f"`setup.{name}`", "make it a setting of the algorithm")

    def _refuse(self, what: str, fix: str) -> NoReturn:
        raise UserError(
            f"{self._method} needs {what}, which a step does not tell: {fix}, or give your loss to "
            "`research.Experiment.from_loss`"
        )
