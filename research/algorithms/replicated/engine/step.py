"""Replicas around a user's own step, with the engine that runs have.

Each replica runs the whole step on its consecutive rows, and the rule then exchanges the trained
weights. A rule that exchanges gradients does so within the step, at `research.value_and_grad`.
"""

import math
from collections.abc import Callable
from functools import cache, partial
from typing import NamedTuple, NoReturn

import jax
import jax.numpy as jnp
import optax

from research.algorithms.replicated.engine.replicas import Replica, ReplicaEngine, ReplicatedState
from research.algorithms.replicated.engine.rule import Rule, unchanged
from research.base import Tree
from research.communication import Replicas
from research.communication.collective import DEVICE, leaves_by_name
from research.errors import UserError
from research.hosts.system.device_memory import fetched
from research.methods.around_step import AlgorithmStep
from research.methods.integer_means import mean_of_rows
from research.methods.method import Method
from research.methods.proven_update import ProvenUpdate, arrays_in, is_schedule
from research.methods.stack import (
    Schedule,
    check_divides,
    replica_at,
    schedule_for,
    stacked_sharding,
)
from research.methods.step_state import CheckedBatches, Inputs, State
from research.parallel.layer_stacks.find import outer_layers
from research.parallel.layer_stacks.stored_parameters import Parameter
from research.parallel.library.losses.trees import names_of
from research.parallel.local_steps.doubtful_roles import check_other_gradients, check_totals
from research.parallel.local_steps.local_step import LocalStep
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
    _exchanges = True

    def __init__(
        self,
        step: Jit,
        algorithm: Method,
        rule: Callable[["SetupOfStep", Replicas], Rule],
        schedule: Schedule | None,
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
            check_totals(local)
        layers = _layers_by_name(local)
        replicas = Replicas(
            devices, self._count // devices, describe=lambda name: layers.get(name, Parameter())
        )
        return self._rule_for(SetupOfStep(self._method, local), replicas), replicas

    def _with_roles(self, local: LocalStep) -> LocalStep:
        rule, _ = self._rule(local)
        changes_weights = rule.on_parameters is not unchanged or rule.on_updates is not unchanged
        return local.with_copies if changes_weights else local

    def _schedule_of(self, local: LocalStep) -> Schedule:
        _, replicas = self._rule(local)
        return self._schedule or schedule_for(local.workload(), replicas.per_device, local.rows)

    def _new_engine(self, local: LocalStep) -> ReplicaEngine[ProvenUpdate]:
        rule, replicas = self._rule(local)
        engine = ReplicaEngine(
            ProvenUpdate(local), rule, replicas, self._schedule_of(local), self._drops
        )
        if self._count > 1 and self._exchanges:
            check_other_gradients(local)
        if rule.on_gradients is unchanged:
            return engine
        local.check_gradients()
        remembers = self._drops or jax.tree.leaves(engine.shardings.replicas.exchange)
        if remembers and (len(local.cuts) > 1 or not local.cuts[0].runs_once):
            raise UserError(
                f"{self._method} exchanges one gradient in a step, but this step has several, or "
                "one in a loop, a branch or a `jit`: use a plain mean, or an algorithm like DiLoCo"
            ).at(local.cuts[-1].place)
        return engine

    # The state ------------------------------------------------------------------------------------

    def _start(self, local: LocalStep, arrays: list[jax.Array]) -> State:
        copies = jax.vmap(partial(local.state_with_keys, arrays))(jnp.arange(self._count))
        return super()._start(local, arrays)._replace(arrays=copies)

    def _shardings(self, local: LocalStep) -> State:
        arrays, own = super()._shardings(local)
        return State([*map(stacked_sharding, arrays)], own)

    def _without_model(self, local: LocalStep, whole: ReplicatedState) -> Exchanged:
        return Exchanged(whole.step, whole.replicas.exchange, whole.replicas.dropped)

    def _with_model(self, local: LocalStep, state: State) -> ReplicatedState:
        own: Exchanged = state.algorithm
        _, *model = self._engine(local).single.model_in(own.step, state.arrays)
        return ReplicatedState(own.step, Replica._make([*model, own.rule, own.dropped]))

    def _state_after(self, local: LocalStep, before: State, whole: ReplicatedState) -> State:
        after = self._engine(local).single.arrays_of(whole.replicas.model(whole.step))
        changed = {*local.roles.changed}
        arrays = [after[n] if n in changed else before.arrays[n] for n in local.roles.state]
        return State(arrays, self._without_model(local, whole))

    # Batches --------------------------------------------------------------------------------------

    def _first_local(self, local: LocalStep, state: State, inputs: Inputs) -> tuple[Tree, Tree]:
        batch = local.rows_first(inputs.batch)
        # Each replica gives some rows, since the batch may be sorted.
        return replica_at(state.arrays, 0), {n: rows[:: self._count] for n, rows in batch.items()}

    def _checked_batches(self, local: LocalStep, state: State, inputs: Inputs) -> CheckedBatches:
        batches = {}
        for number, rows in local.rows_first(inputs.batch).items():
            batches[number] = rows.reshape(self._count, -1, *rows.shape[1:])
        return CheckedBatches(replica_at(state.arrays, 0), batches)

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
        dropped = {"replicas_dropped": jnp.sum(state.algorithm.dropped)} if self._drops else {}
        return super()._metrics(state) | dropped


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


class SetupOfStep:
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
