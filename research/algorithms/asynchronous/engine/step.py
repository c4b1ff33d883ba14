"""A parameter server around a user's own step. A call is one event of the simulation of runs.

The user's arrays are the server's. The algorithm's own state has the workers and the rule.
"""

from collections.abc import Callable
from functools import cache

import jax
import jax.numpy as jnp
import optax
from jax.sharding import NamedSharding
from jax.sharding import PartitionSpec as P

from research.algorithms.algorithm import Algorithm
from research.algorithms.around_step import AlgorithmStep, Inputs, State, StepCounter
from research.algorithms.asynchronous.engine.simulation import (
    GradientServerState,
    GradientWorkers,
    Simulation,
)
from research.algorithms.sent_part import EVERYTHING
from research.algorithms.step_update import (
    arrays_in,
    check_one_gradient,
    is_schedule,
    key_of_step,
    model_in,
    update_by_step,
    with_model,
    with_schedules_at,
)
from research.base import Tree
from research.errors import UserError
from research.learner.stack import check_divides
from research.learner.state import Hooks, TrainState
from research.parallel.local_steps.direction import check_direction
from research.parallel.local_steps.local_step import LocalStep
from research.parallel.steps.jit import Jit

IN_USER_ARRAYS = TrainState._make([()] * len(TrainState._fields))
"""Takes the place of the server's model in the algorithm's own state."""


class ServerStep(AlgorithmStep):
    """A step of `research.jit` whose batches go to the workers of a parameter server."""

    def __init__(self, step: Jit, algorithm: Algorithm, simulate: Callable[[int], Simulation]):
        """`simulate` gets the size of the trained weights (bytes)."""
        super().__init__(step, algorithm, copies=1)  # all devices compute each gradient together
        self._simulate = cache(simulate)
        self._counter = StepCounter()

    def _simulation(self, local: LocalStep) -> Simulation:
        return self._simulate(EVERYTHING.size(local.weights.of(local.state_shapes)))

    def _with_roles(self, local: LocalStep) -> LocalStep:
        simulation = self._simulation(local)
        if not isinstance(simulation, GradientWorkers):
            _check_schedules(local)
            return local.with_copies
        check_one_gradient(local, f"{self._method} sends one gradient in a step")
        rule = simulation.rule
        if not (rule.changes_gradients or rule.changes_updates):
            return local
        local.check_gradients()
        local = local.with_copies
        if rule.changes_gradients:
            check_direction(local.roles, local.model.weights, self._method)
        differentiated = local.trained.differentiated.weights
        copies = {*local.model.weights} - {local.model.views.get(n, n) for n in differentiated}
        if copies:
            raise UserError(
                f"{self._method} changes the step of each weight, but the optimizer also moves "
                f"{local.roles.arrays[min(copies)].name}: use another optimizer, or AsyncSGD"
            )
        return local

    def _start(self, local: LocalStep, arrays: list[jax.Array]) -> State:
        simulation = self._simulation(local)
        check_divides(simulation.timeline.workers, local.mesh, "workers", "workers =")
        state = simulation.initial(model_in(local, jnp.zeros((), jnp.int32), arrays))
        return State(arrays, _with_server(state, IN_USER_ARRAYS))

    def _shardings(self, local: LocalStep, shapes: State) -> State:
        own = self._simulation(local).shardings(shapes.algorithm, _model_shardings(local))
        return State(local.state_shardings, _with_server(own, IN_USER_ARRAYS))

    def _for_state(self, local: LocalStep, state: State, inputs: Inputs) -> Inputs:
        event = self._simulation(local).event(self._counter.read(state.algorithm.step))
        return inputs._replace(event=event)

    def _check_step(self, state: State, inputs: Inputs, outputs: list[Tree]) -> None:
        self._counter.advance(state.algorithm.step)

    def _advance(self, local: LocalStep, state: State, inputs: Inputs) -> tuple[State, list[Tree]]:
        step = state.algorithm.step
        of_step = local.inputs_with(inputs.shared, local.rows_first(inputs.batch))

        def update(before: TrainState, hooks: Hooks) -> tuple[TrainState, list[jax.Array]]:
            if hooks.stale is None:  # as in a run, a worker's schedule counts the steps of all
                arrays = with_schedules_at(local, with_model(local, before, state.arrays), step)
                before = model_in(local, step, arrays)
            return update_by_step(local, state.arrays, of_step, before, hooks)

        server = model_in(local, step, state.arrays)
        after, outputs = self._simulation(local).advance(
            _with_server(state.algorithm, server),
            inputs.event,
            update,
            key_of_step(step),
            _model_shardings(local),
        )
        server = server._replace(**{name: getattr(after, name) for name in _of_server(after)})
        arrays = with_model(local, server, state.arrays)
        return State(arrays, _with_server(after, IN_USER_ARRAYS)), outputs

    def _may_skip_padding(self, local: LocalStep) -> bool:
        return True

    def _metrics(self, state: State) -> dict[str, Tree]:
        return {**self._simulation(self._first).metrics(int(state.algorithm.step))}


def _check_schedules(local: LocalStep) -> None:
    """Raises UserError for a schedule that does not count every call of the step."""
    accumulating = arrays_in(local, lambda node: isinstance(node, optax.MultiStepsState))
    if {*accumulating} & {*arrays_in(local, is_schedule)}:
        raise UserError(
            "a worker's schedule counts the steps of all workers, but one in `optax.MultiSteps` "
            "counts fewer: accumulate with `microbatches=` instead, or use a constant rate"
        )


def _of_server(state: Tree) -> list[str]:
    """Returns the fields of a simulation's `state` that the user's arrays have."""
    has_optimizer = isinstance(state, GradientServerState)  # or else only the workers have one
    return ["parameters", "buffers", "optimizer"] if has_optimizer else ["parameters", "buffers"]


def _with_server(state: Tree, server: TrainState) -> Tree:
    return state._replace(**{name: getattr(server, name) for name in _of_server(state)})


def _model_shardings(local: LocalStep) -> TrainState:
    # The reference of `check` has another mesh than the plan.
    shardings = [NamedSharding(local.mesh, each.spec) for each in local.state_shardings]
    return model_in(local, NamedSharding(local.mesh, P()), shardings)
