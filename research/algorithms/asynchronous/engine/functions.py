"""The compiled functions of a run with a parameter server.

In virtual time, the training loop calls `step`, which is one event of a `Simulation`.
`research launch --engine ray` runs the server and its workers as processes instead. A worker then
fetches parameters, calls `worker_step` `period` times, and sends the result. The server calls
`receive` for each update, and `merge` when its policy requires it.
"""

from functools import partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax

from research.algorithms.asynchronous.engine.parameter_server import (
    DelayedGradient,
    GradientServer,
    Update,
    UpdateServer,
    apply_gradient,
)
from research.algorithms.asynchronous.engine.simulation import (
    KEY_OF_RULE,
    GradientServerState,
    GradientWorkers,
    LocalStepState,
    LocalStepWorkers,
    Simulation,
    Worker,
)
from research.algorithms.functions import Functions, State
from research.algorithms.sent_part import SentPart
from research.base import Tree
from research.communication.message import Expected, expected_sum
from research.learner import Batch, Learner, StepMetrics, TrainState
from research.learner.state import NO_HOOKS, Hooks
from research.losses.objective import at_step
from research.optimizers import unless_skipped
from research.parallel.spmd.layout import bytes_per_device


class WorkerStep(NamedTuple):
    """The result of one step of a worker."""

    update: Tree  # a gradient, or the worker's new parameters
    buffers: Tree
    optimizer: Tree  # state of the worker's optimizer; () if only the server has one
    metrics: StepMetrics


class ServerFunctions(Functions):
    """Compiled functions of a parameter server and its workers, on one mesh. Evaluation, sampling
    and export use the server's parameters."""

    workers_fetch: bool = True
    """Whether a worker fetches the server's parameters after an update. Otherwise it continues with
    its own."""

    def __init__(self, single: Learner, simulation: Simulation):
        """Real workers take their settings from the `timeline` of the `simulation`."""
        super().__init__(single)
        self.simulation = simulation
        self.timeline = simulation.timeline
        self.sent = SentPart.of(single)
        """The parameters that workers and server send."""
        shapes = jax.eval_shape(self._initial)
        self.define(shapes, simulation.shardings(shapes, single.shardings))

    # In virtual time ------------------------------------------------------------------------------

    def _initial(self, weights: Tree = None) -> State:
        return self.simulation.initial(self.single.initial(weights))

    def _step(self, state: State, batch: Batch) -> tuple[State, StepMetrics]:
        examples = dict(batch)
        event = {name: examples.pop(name) for name in self.simulation.event(0)}
        update = partial(self._update, examples)
        key = self.single.key(state.step)
        state, metrics = self.simulation.advance(state, event, update, key, self.single.shardings)
        return state, metrics | {
            "parameter_norm": optax.tree.norm(state.parameters),
            "staleness": event["staleness"].astype(jnp.float32),
        }

    def _update(
        self, batch: Batch, before: TrainState, hooks: Hooks
    ) -> tuple[TrainState, StepMetrics]:
        with at_step(before.step):
            return self.single.update(before, batch, hooks)

    def extra_inputs(self, step: int) -> dict[str, np.ndarray]:
        return self.simulation.event(step)

    def extra_metrics(self, step: int, state: State) -> dict[str, float]:
        return self.simulation.metrics(step)

    def local_models(self, state: State, batch: Batch) -> tuple[jax.Array, Tree]:
        return jnp.arange(self.timeline.workers), self.workers_of(state)

    # For real workers and servers -----------------------------------------------------------------

    def worker_optimizer(self, parameters: Tree = None) -> Tree:
        """Returns the state of a worker's optimizer, which starts at `parameters` (None: at random
        ones)."""
        return ()

    def worker_step(
        self, parameters: Tree, buffers: Tree, optimizer: Tree, batch: Batch, step: jax.Array
    ) -> WorkerStep:
        """Computes the gradient of step `step`. If workers take local steps, also applies it."""
        raise NotImplementedError

    def whole_update(self, part: Tree, parameters: Tree) -> Tree:
        """Returns the update of which a worker has `sent` a part to a server with `parameters`."""
        return self.sent.fill(part, parameters)

    def workers_of(self, state: State) -> Tree:
        """Returns the workers' parameters from a state (or from its shardings), [workers, ...]."""
        raise NotImplementedError

    def receive(
        self, server: Any, update: Tree, fetched: Tree, staleness: jax.Array, step: jax.Array
    ) -> tuple[Any, Tree, StepMetrics]:
        """Returns the `server` of a state after an update, the new parameters of the worker, and
        metrics.

        The worker fetched the parameters `fetched` and computed `update` from them. `step` is the
        first step of this computation.
        """
        raise NotImplementedError

    def merge(self, server: Any, count: jax.Array) -> Any:
        """Returns the server after merging the `count` collected updates."""
        return server

    def state_of(self, step: int, server: Any, buffers: Tree, workers: Tree) -> State:
        """Returns the state after `step` steps from its `server` and its `workers_of`.

        Real workers do not send their optimizer states, so the state has initial ones.
        """
        raise NotImplementedError


class GradientFunctions(ServerFunctions):
    """Compiled functions for a server that applies gradients."""

    simulation: GradientWorkers

    def expected_messages(self) -> list[Expected]:
        size = bytes_per_device(self.single.abstract_state.parameters)
        mesh, purpose = self.mesh.shape, "parameters that a worker fetched"
        return [expected_sum(mesh, ("replica",), purpose, "2 P (n-1)/n", size)]

    def worker_step(
        self, parameters: Tree, buffers: Tree, optimizer: Tree, batch: Batch, step: jax.Array
    ) -> WorkerStep:
        self.single.after_step.refuse()  # a real server has no module
        key = self.single.key(step)
        with at_step(step):
            gradients, sums, buffers = self.single.gradients(parameters, buffers, batch, key)
        # As in `Learner.apply_update`: without it, XLA's CPU backend computes the update twice.
        gradients = jax.lax.optimization_barrier(gradients)
        norm, placeholder = optax.tree.norm(gradients), jnp.float32(0)  # the server adds its norms
        metrics = self.single.metrics(step, sums, norm, placeholder)
        return WorkerStep(gradients, buffers, (), metrics)

    def whole_update(self, part: Tree, parameters: Tree) -> Tree:
        return self.sent.zeroed(super().whole_update(part, parameters))

    def workers_of(self, state: GradientServerState) -> Tree:
        return state.fetched

    def receive(
        self,
        server: GradientServer,
        update: Tree,
        fetched: Tree,
        staleness: jax.Array,
        step: jax.Array,
    ) -> tuple[GradientServer, Tree, StepMetrics]:
        key = jax.random.fold_in(self.single.key(step), KEY_OF_RULE)
        delayed = DelayedGradient(update, fetched, staleness, key)
        of_rule = server.rule
        rule = self.simulation.rule
        server, gradient = apply_gradient(rule, self.single.optimizer, server, delayed)
        if self.single.skips:
            server = server._replace(rule=unless_skipped(update, 0.0, server.rule, of_rule))
        server = server._replace(parameters=jax.lax.optimization_barrier(server.parameters))
        metrics = {
            "gradient_norm": optax.tree.norm(gradient),
            "parameter_norm": optax.tree.norm(server.parameters),
        }
        return server, fetched, metrics

    def state_of(
        self, step: int, server: GradientServer, buffers: Tree, workers: Tree
    ) -> GradientServerState:
        return GradientServerState(
            jnp.int32(step), server.parameters, buffers, server.optimizer, server.rule, workers
        )


class LocalStepFunctions(ServerFunctions):
    """Compiled functions for a server that receives updates.

    `single` has the functions of one model with a learning rate of 1. `rate` is the learning rate
    of each step.
    """

    simulation: LocalStepWorkers
    evaluates_average = False  # only workers have an optimizer

    def __init__(self, single: Learner, simulation: LocalStepWorkers, rate: optax.Schedule):
        super().__init__(single, simulation)
        self._rate = rate
        self.workers_fetch = simulation.rule.collects
        self._initial_optimizers = jax.jit(
            jax.vmap(single.optimizer.init), out_shardings=self.shardings.workers.optimizer
        )

    def _update(
        self, batch: Batch, before: TrainState, hooks: Hooks
    ) -> tuple[TrainState, StepMetrics]:
        rate = jnp.asarray(self._rate(before.step), jnp.float32)
        scaled = partial(jax.tree.map, lambda u: rate.astype(u.dtype) * u)
        return super()._update(batch, before, hooks._replace(on_updates=scaled))

    def _evaluated(self, state: LocalStepState) -> tuple[Tree, Tree]:
        return state.parameters, state.buffers

    def expected_messages(self) -> list[Expected]:
        model = self.single.abstract_state
        size = bytes_per_device(model.parameters) * (2 if self.workers_fetch else 1)
        size += bytes_per_device(model.optimizer)
        formula = "2 W (n-1)/n, with its optimizer"
        return [expected_sum(self.mesh.shape, ("replica",), "state of a worker", formula, size)]

    def worker_optimizer(self, parameters: Tree = None) -> Tree:
        return self.single.init(parameters).optimizer

    def worker_step(
        self, parameters: Tree, buffers: Tree, optimizer: Tree, batch: Batch, step: jax.Array
    ) -> WorkerStep:
        before = TrainState(step, parameters, buffers, optimizer)
        after, metrics = self._update(batch, before, NO_HOOKS)
        return WorkerStep(after.parameters, after.buffers, after.optimizer, metrics)

    def workers_of(self, state: LocalStepState) -> Tree:
        return state.workers.parameters

    def receive(
        self,
        server: UpdateServer,
        update: Tree,
        fetched: Tree,
        staleness: jax.Array,
        step: jax.Array,
    ) -> tuple[UpdateServer, Tree, StepMetrics]:
        server, worker = self.simulation.rule.receive(server, Update(update, fetched, staleness))
        return server, worker, {"parameter_norm": optax.tree.norm(server.parameters)}

    def merge(self, server: UpdateServer, count: jax.Array) -> UpdateServer:
        return self.simulation.rule.merge(server, count)

    def state_of(
        self, step: int, server: UpdateServer, buffers: Tree, workers: Tree
    ) -> LocalStepState:
        fetched = workers if self.workers_fetch else ()
        worker_states = Worker(workers, fetched, self._initial_optimizers(workers))
        return LocalStepState(
            jnp.int32(step),
            server.parameters,
            buffers,
            server.velocity,
            server.total,
            worker_states,
        )
