"""A parameter server around a user's own step. A call is one event in virtual time.

The user's arrays are the server's. The algorithm's own state has the workers and the rule.
"""

from collections.abc import Callable

import optax

from research.algorithms.asynchronous.engine.parameter_server import GradientRule
from research.algorithms.asynchronous.engine.server import ServerEngine
from research.base import Tree
from research.errors import UserError
from research.methods.around_step import AlgorithmStep
from research.methods.method import Method
from research.methods.proven_update import ProvenUpdate, arrays_in, check_one_gradient, is_schedule
from research.methods.stack import check_divides
from research.methods.step_state import Inputs, State, StepCounter
from research.parallel.local_steps.direction import check_direction
from research.parallel.local_steps.local_step import LocalStep
from research.parallel.steps.jit import Jit


class ServerStep(AlgorithmStep):
    """A step of `research.jit` whose batches go to the workers of a parameter server."""

    def __init__(
        self,
        step: Jit,
        algorithm: Method,
        workers: Callable[[ProvenUpdate], ServerEngine[ProvenUpdate]],
        gradient_rule: GradientRule | None,
    ):
        """Without a `gradient_rule`, the `workers` take local steps."""
        super().__init__(step, algorithm, copies=1)  # all devices compute each gradient together
        self._workers = workers
        self._gradient_rule = gradient_rule
        self._counter = StepCounter()

    def _with_roles(self, local: LocalStep) -> LocalStep:
        rule = self._gradient_rule
        if rule is None:
            _check_schedules(local)
            return local.with_copies
        check_one_gradient(local, f"{self._method} sends one gradient in a step")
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

    def _new_engine(self, local: LocalStep) -> ServerEngine[ProvenUpdate]:
        engine = self._workers(ProvenUpdate(local))
        check_divides(engine.timeline.workers, local.mesh, "workers", "workers =")
        return engine

    def _for_state(self, local: LocalStep, state: State, inputs: Inputs) -> Inputs:
        event = self._engine(local).extra_inputs(self._counter.read(state.algorithm.step))
        return inputs._replace(event=event)

    def _check_step(self, state: State, inputs: Inputs, outputs: list[Tree]) -> None:
        self._counter.advance(state.algorithm.step)


def _check_schedules(local: LocalStep) -> None:
    """Raises UserError for a schedule that does not count every call of the step."""
    accumulating = arrays_in(local, lambda node: isinstance(node, optax.MultiStepsState))
    if {*accumulating} & {*arrays_in(local, is_schedule)}:
        raise UserError(
            "a worker's schedule counts the steps of all workers, but one in `optax.MultiSteps` "
            "counts fewer: accumulate with `microbatches=` instead, or use a constant rate"
        )
