"""Divides an event of a parameter server into the work of a worker and that of the server.

`research launch --engine ray` runs them as processes, instead of in virtual time. A worker then
fetches parameters, calls `worker_step` `period` times, and sends the result. The server calls
`receive` for each update, and `merge` when its policy requires it.
"""

from functools import cached_property
from typing import NamedTuple

import jax
import jax.numpy as jnp
import optax
from jax.stages import Wrapped

from research.algorithms.asynchronous.engine.gradient_workers import (
    KEY_OF_RULE,
    GradientServerState,
    GradientWorkers,
)
from research.algorithms.asynchronous.engine.local_step_workers import (
    LocalStepState,
    LocalStepWorkers,
    Worker,
)
from research.algorithms.asynchronous.engine.parameter_server import (
    DelayedGradient,
    GradientServer,
    Update,
    UpdateServer,
    apply_gradient,
)
from research.algorithms.asynchronous.engine.server import ServerEngine
from research.base import Tree
from research.losses.objective import at_step
from research.methods.engine import State
from research.methods.state import Batch, StepMetrics, TrainState
from research.optimizers import unless_skipped
from research.recipe import RunStep


class WorkerStep(NamedTuple):
    """The result of one step of a worker."""

    update: Tree  # a gradient, or the worker's new parameters
    buffers: Tree
    optimizer: Tree  # state of the worker's optimizer; () if only the server has one
    metrics: StepMetrics


class ProcessEngine(ServerEngine[RunStep]):
    """The engine of a run, whose workers may also be real processes."""

    def worker_optimizer(self, parameters: Tree = None) -> Tree:
        """Returns the state of a worker's optimizer, which starts at `parameters` (None: at random
        ones)."""
        return ()

    def worker_step(
        self,
        parameters: Tree,
        buffers: Tree,
        optimizer: Tree,
        batch: Batch,
        step: jax.Array,
    ) -> WorkerStep:
        """Computes the gradient of step `step`. If workers take local steps, also applies it."""
        raise NotImplementedError

    def whole_update(self, part: Tree, parameters: Tree) -> Tree:
        """Returns the update of which a worker has `sent` a part to a server with `parameters`."""
        return self.sent.fill(part, parameters)

    def receive(
        self,
        server: Tree,
        update: Tree,
        fetched: Tree,
        staleness: jax.Array,
        step: jax.Array,
    ) -> tuple[Tree, Tree, StepMetrics]:
        """Returns the `server` of a state after an update, the new parameters of the worker, and
        metrics.

        The worker fetched the parameters `fetched` and computed `update` from them. `step` is the
        first step of this computation.
        """
        raise NotImplementedError

    def merge(self, server: Tree, count: jax.Array) -> Tree:
        """Returns the server after merging the `count` collected updates."""
        return server

    def state_of(self, step: int, server: Tree, buffers: Tree, workers: Tree) -> State:
        """Returns the state after `step` steps from its `server` and its `workers_of`.

        Real workers do not send their optimizer states, so the state has initial ones.
        """
        raise NotImplementedError


class GradientProcesses(GradientWorkers[RunStep], ProcessEngine):
    """Workers that send each gradient."""

    def worker_step(
        self,
        parameters: Tree,
        buffers: Tree,
        optimizer: Tree,
        batch: Batch,
        step: jax.Array,
    ) -> WorkerStep:
        self.single.after_step.refuse()  # a real server has no module
        key = self.single.key(step)
        with at_step(step):
            gradients, sums, buffers = self.single.gradients(parameters, buffers, batch, key)
        # As in `RunStep.apply_update`: without it, XLA's CPU backend computes the update twice.
        gradients = jax.lax.optimization_barrier(gradients)
        norm, placeholder = optax.tree.norm(gradients), jnp.float32(0)  # the server adds its norms
        metrics = self.single.metrics(step, sums, norm, placeholder)
        return WorkerStep(gradients, buffers, (), metrics)

    def whole_update(self, part: Tree, parameters: Tree) -> Tree:
        return self.sent.zeroed(super().whole_update(part, parameters))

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
        server, gradient = apply_gradient(self.rule, self.single.optimizer, server, delayed)
        if self._may_skip:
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


class LocalStepProcesses(LocalStepWorkers[RunStep], ProcessEngine):
    """Workers that send an update after some local steps."""

    def worker_optimizer(self, parameters: Tree = None) -> Tree:
        return self.single.init(parameters).optimizer

    def worker_step(
        self, parameters: Tree, buffers: Tree, optimizer: Tree, batch: Batch, step: jax.Array
    ) -> WorkerStep:
        before = TrainState(step, parameters, buffers, optimizer)
        with at_step(step):
            after, metrics = self._local_step(before, batch)
        return WorkerStep(after.parameters, after.buffers, after.optimizer, metrics)

    def receive(
        self,
        server: UpdateServer,
        update: Tree,
        fetched: Tree,
        staleness: jax.Array,
        step: jax.Array,
    ) -> tuple[UpdateServer, Tree, StepMetrics]:
        server, worker = self.rule.receive(server, Update(update, fetched, staleness))
        return server, worker, {"parameter_norm": optax.tree.norm(server.parameters)}

    def merge(self, server: UpdateServer, count: jax.Array) -> UpdateServer:
        return self.rule.merge(server, count)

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

    @cached_property
    def _initial_optimizers(self) -> Wrapped:
        of_workers = self.shardings.workers.optimizer
        return jax.jit(jax.vmap(self.single.optimizer.init), out_shardings=of_workers)
