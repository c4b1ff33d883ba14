"""Compiled functions that simulate workers and a parameter server, in virtual time.

**Workers that send gradients.** A step of the training loop is one update of the server with the
gradient of one worker k:

    g     = ∇ℓ(w^k; batch t)            at the parameters w^k that worker k fetched τ updates ago
    w_t+1 = apply_gradient(w_t, g, w^k, τ)    with a `GradientRule` and any optimizer
    w^k   = w_t+1                       worker k fetches

`Arrivals` determine the worker and its staleness τ. The batch depends on the step, not on the
worker. So a seed determines a run bit for bit, and different rules can be compared on the same
events.

The fetched parameters are [workers,...], sharded over the mesh axis `replica`. All devices compute
each gradient together: its batch is sharded over `replica` as well as `data`. The server has the
buffers (BatchNorm statistics). The simulation sends w^k in an all-reduce over `replica`.

**Workers that take local steps.** A step of the training loop t is one local step of the next
worker k in `LocalStepTimeline`:

    w_k ← w_k + η_t·update(∇ℓ(w_k; batch t))      by the optimizer of the worker

After every H-th local step of a worker, the server receives its update, and applies an
`UpdateRule`.

The batch, the learning rate η_t and random numbers depend on the step t, not on the worker. The
states of workers are [workers,...], sharded over the mesh axis `replica`. All devices compute each
gradient together. The server has the buffers (BatchNorm statistics).
"""

from functools import partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax

from research.algorithms.asynchronous.engine.parameter_server import (
    DelayedGradient,
    GradientRule,
    GradientServer,
    ServerFunctions,
    Update,
    UpdateRule,
    UpdateServer,
    WorkerStep,
    apply_gradient,
)
from research.algorithms.asynchronous.engine.virtual_time import (
    Arrivals,
    LocalStepTimeline,
    staleness_metrics,
)
from research.algorithms.functions import model_at, with_model_at
from research.base import Tree
from research.communication.message import Expected, expected_sum
from research.learner import Batch, Learner, StepMetrics, TrainState
from research.learner.stack import stack_copies, stacked_sharding
from research.losses.loss import mean_loss
from research.losses.objective import at_step
from research.optimizers import unless_skipped
from research.parallel.spmd.layout import bytes_per_device

KEY_OF_RULE = 2**32 - 1
"""Separates the random key of the rule from those of the rows of a batch, which are fewer."""


class GradientServerState(NamedTuple):
    """The training state."""

    step: jax.Array  # [] int32: number of previous updates
    parameters: Tree  # of the server
    buffers: Tree  # of the server
    optimizer: Tree  # state of the server's optimizer
    rule: Tree  # state of the server's rule
    fetched: Tree  # [workers, ...]: parameters that each worker fetched last


class GradientFunctions(ServerFunctions):
    """Compiled functions for a server that applies gradients, on one mesh.

    `single` has the functions of one model, and `arrivals` the order of the updates. Evaluation,
    sampling and export use the server's parameters.
    """

    def __init__(self, single: Learner, rule: GradientRule, arrivals: Arrivals):
        super().__init__(single, arrivals.timeline)
        self.rule, self.arrivals = rule, arrivals

        shapes = jax.eval_shape(self._initial)
        placed = single.shardings
        shardings = GradientServerState(
            step=placed.step,
            parameters=placed.parameters,
            buffers=placed.buffers,
            optimizer=placed.optimizer,
            rule=placed.parameters if jax.tree.leaves(shapes.rule) else (),
            fetched=jax.tree.map(stacked_sharding, placed.parameters),
        )
        self.define(shapes, shardings)

    # The common interface ------------------------------------------------------------------------

    def extra_inputs(self, step: int) -> dict[str, np.ndarray]:
        """Returns the worker whose gradient is applied, and the staleness of this gradient."""
        events = self.arrivals.before(step + 1)
        return {"worker": events.worker[step], "staleness": events.staleness[step]}

    def extra_metrics(self, step: int, state: GradientServerState) -> dict[str, Any]:
        """Returns the virtual time, the communication, and statistics of the staleness of all
        updates so far (see `staleness_metrics`). `pushes_refused` counts gradients that were too
        stale."""
        events = self.arrivals.before(step)
        refused = int(events.refused[-1])
        return {
            "virtual_seconds": float(events.seconds[-1]),
            "pushes_refused": refused,
            "bytes_sent": self.bytes_per_update,
            "bytes_sent_total": (step + refused) * self.bytes_per_update,
            **staleness_metrics(events.staleness, self.workers),
        }

    def expected_messages(self) -> list[Expected]:
        size = bytes_per_device(self.single.abstract_state.parameters)
        mesh, purpose = self.mesh.shape, "parameters that a worker fetched"
        return [expected_sum(mesh, ("replica",), purpose, "2 P (n-1)/n", size)]

    # Worker and server ---------------------------------------------------------------------------

    @property
    def bytes_per_update(self) -> int:
        return self.rule.bytes_sent(self.sent.size(self.single.shards))

    def worker_step(
        self, parameters: Tree, buffers: Tree, optimizer: Tree, batch: Batch, step: jax.Array
    ) -> WorkerStep:
        self.single.after_step.refuse()  # a real server has no module
        return self._gradient(parameters, buffers, batch, step)

    def _gradient(
        self, parameters: Tree, buffers: Tree, batch: Batch, step: jax.Array
    ) -> WorkerStep:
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

    def server_of(self, state: GradientServerState) -> GradientServer:
        return GradientServer(state.parameters, state.optimizer, state.rule)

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
        server, gradient = apply_gradient(self.rule, self.single.optimizer, server, delayed)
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

    # A step in virtual time -----------------------------------------------------------------------

    def _initial(self, weights: Tree = None) -> GradientServerState:
        initial = self.single.init(weights)
        rule = self.rule.init(initial.parameters)
        fetched = stack_copies(initial.parameters, self.workers)
        return GradientServerState(
            initial.step, initial.parameters, initial.buffers, initial.optimizer, rule, fetched
        )

    def _step(
        self, state: GradientServerState, batch: Batch
    ) -> tuple[GradientServerState, StepMetrics]:
        batch = dict(batch)
        worker, staleness = batch.pop("worker"), batch.pop("staleness")
        fetched = model_at(state.fetched, worker, self.shardings.parameters)
        result = self._gradient(fetched, state.buffers, batch, state.step)
        server, _, norms = self.receive(
            self.server_of(state), result.update, fetched, staleness, state.step
        )
        key = self.single.key(state.step)
        parameters, buffers = self.single.after_step(key, server.parameters, result.buffers)
        fetched = with_model_at(state.fetched, worker, parameters)
        next_state = GradientServerState(
            state.step + 1, parameters, buffers, server.optimizer, server.rule, fetched
        )
        return next_state, result.metrics | norms | {"staleness": staleness.astype(jnp.float32)}


class Worker(NamedTuple):
    """The state of a worker. In `LocalStepState`, every array is [workers, ...]."""

    parameters: Tree
    fetched: Tree  # parameters before its local steps; () if updates are not collected
    optimizer: Tree


class LocalStepState(NamedTuple):
    """The training state."""

    step: jax.Array  # [] int32: number of previous gradients
    parameters: Tree  # of the server
    buffers: Tree  # of the server
    velocity: Tree  # see `UpdateServer`
    total: Tree  # see `UpdateServer`
    workers: Worker

    @property
    def optimizer(self) -> Tree:
        """Optimizer states of all workers, [workers, ...]."""
        return self.workers.optimizer


class LocalStepFunctions(ServerFunctions):
    """Compiled functions for a server that receives updates, on one mesh.

    `single` has the functions of one model with a learning rate of 1. `rate` is the learning rate
    of each step. Evaluation, sampling and export use the server's parameters.
    """

    evaluates_average = False  # only workers have an optimizer

    def __init__(
        self, single: Learner, rule: UpdateRule, timeline: LocalStepTimeline, rate: optax.Schedule
    ):
        super().__init__(single, timeline)
        self.rule, self.timeline, self.rate = rule, timeline, rate
        self.workers_fetch = rule.collects

        shapes = jax.eval_shape(self._initial)
        placed = single.shardings
        collected = placed.parameters if rule.collects else ()
        self._of_worker = Worker(placed.parameters, collected, placed.optimizer)
        shardings = LocalStepState(
            step=placed.step,
            parameters=placed.parameters,
            buffers=placed.buffers,
            velocity=placed.parameters if jax.tree.leaves(shapes.velocity) else (),
            total=collected,
            workers=jax.tree.map(stacked_sharding, self._of_worker),
        )
        self.define(shapes, shardings)
        self._initial_optimizers = jax.jit(
            jax.vmap(single.optimizer.init), out_shardings=shardings.workers.optimizer
        )

    # The common interface ------------------------------------------------------------------------

    def _evaluated(self, state: LocalStepState) -> tuple[Tree, Tree]:
        return state.parameters, state.buffers

    def extra_inputs(self, step: int) -> dict[str, np.ndarray]:
        """Returns the worker that takes the step, and the consequences of the step (see
        `Event`)."""
        event = self.timeline.before(step + 1)[step]
        fetching = np.zeros(self.workers, bool)
        fetching[list(event.fetching)] = True
        return {
            "worker": np.array(event.worker, np.int32),
            "accepted": np.array(event.accepted),
            "staleness": np.array(event.staleness, np.int32),
            "merged": np.array(event.merged, np.int32),
            "fetching": fetching,
        }

    def extra_metrics(self, step: int, state: LocalStepState) -> dict[str, Any]:
        """Returns the virtual time, the number of merges (for rules that merge), the communication,
        and statistics of the staleness of all updates so far (see `staleness_metrics`).
        `pushes_refused` counts updates that were too stale."""
        events = self.timeline.before(step)
        staleness = np.array([event.staleness for event in events if event.accepted], np.int32)
        refused = sum(event.refused for event in events)
        merges = {"merges": sum(event.merged > 0 for event in events)}
        return {
            "virtual_seconds": events[-1].seconds,
            **({} if self.policy.kind == "each" else merges),
            "pushes_refused": refused,
            "bytes_sent": self.bytes_per_update * (events[-1].accepted or events[-1].refused),
            "bytes_sent_total": self.bytes_per_update * (len(staleness) + refused),
            "messages_sent_total": 2 * (len(staleness) + refused),  # update and answer
            **staleness_metrics(staleness, self.workers),
        }

    def expected_messages(self) -> list[Expected]:
        model = self.single.abstract_state
        size = bytes_per_device(model.parameters) * (2 if self.rule.collects else 1)
        size += bytes_per_device(model.optimizer)
        formula = "2 W (n-1)/n, with its optimizer"
        return [expected_sum(self.mesh.shape, ("replica",), "state of a worker", formula, size)]

    # Worker and server ---------------------------------------------------------------------------

    @property
    def bytes_per_update(self) -> int:
        return 2 * self.sent.size(self.single.shards)

    def worker_optimizer(self, parameters: Tree = None) -> Tree:
        return self.single.init(parameters).optimizer

    def worker_step(
        self, parameters: Tree, buffers: Tree, optimizer: Tree, batch: Batch, step: jax.Array
    ) -> WorkerStep:
        key = self.single.key(step)
        with at_step(step):
            gradients, sums, buffers = self.single.gradients(parameters, buffers, batch, key)
        rate = jnp.asarray(self.rate(step), jnp.float32)
        with at_step(step):
            (_, parameters, buffers, optimizer), (norm, _) = self.single.apply_update(
                TrainState(step, parameters, buffers, optimizer),
                gradients,
                key,
                mean_loss(sums.totals),
                change=partial(jax.tree.map, lambda u: rate.astype(u.dtype) * u),
            )
        metrics = self.single.metrics(step, sums, norm, jnp.float32(0))  # the server adds its norm
        return WorkerStep(parameters, buffers, optimizer, metrics)

    def server_of(self, state: LocalStepState) -> UpdateServer:
        return UpdateServer(state.parameters, state.velocity, state.total)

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
        server, worker = self.rule.receive(server, Update(update, fetched, staleness))
        return server, worker, {"parameter_norm": optax.tree.norm(server.parameters)}

    def merge(self, server: UpdateServer, count: jax.Array) -> UpdateServer:
        return self.rule.merge(server, count)

    def state_of(
        self, step: int, server: UpdateServer, buffers: Tree, workers: Tree
    ) -> LocalStepState:
        fetched = workers if self.rule.collects else ()
        worker_states = Worker(workers, fetched, self._initial_optimizers(workers))
        return LocalStepState(
            jnp.int32(step),
            server.parameters,
            buffers,
            server.velocity,
            server.total,
            worker_states,
        )

    # A step in virtual time -----------------------------------------------------------------------

    def _initial(self, weights: Tree = None) -> LocalStepState:
        initial = self.single.init(weights)
        server = self.rule.init(initial.parameters)
        fetched = initial.parameters if self.rule.collects else ()
        workers = stack_copies(Worker(initial.parameters, fetched, initial.optimizer), self.workers)
        return LocalStepState(
            initial.step,
            initial.parameters,
            initial.buffers,
            server.velocity,
            server.total,
            workers,
        )

    def _step(self, state: LocalStepState, batch: Batch) -> tuple[LocalStepState, StepMetrics]:
        batch = dict(batch)
        names = ("worker", "accepted", "staleness", "merged", "fetching")
        number, accepted, staleness, merged, fetching = (batch.pop(name) for name in names)
        worker = model_at(state.workers, number, self._of_worker)
        result = self.worker_step(
            worker.parameters, state.buffers, worker.optimizer, batch, state.step
        )
        server, parameters = jax.lax.cond(
            accepted,
            self.rule.receive,
            lambda server, update: (server, update.parameters),
            self.server_of(state),
            Update(result.update, worker.fetched, staleness),
        )
        server = jax.lax.cond(merged > 0, self.rule.merge, lambda s, count: s, server, merged)
        center = jax.lax.optimization_barrier(server.parameters)
        workers = state.workers._replace(
            parameters=with_model_at(state.workers.parameters, number, parameters),
            optimizer=with_model_at(state.workers.optimizer, number, result.optimizer),
        )
        workers = jax.lax.cond(
            jnp.any(fetching), _fetch, lambda w, *_: w, workers, center, fetching
        )
        next_state = LocalStepState(
            state.step + 1, center, result.buffers, server.velocity, server.total, workers
        )
        metrics = result.metrics | {
            "parameter_norm": optax.tree.norm(center),
            "staleness": staleness.astype(jnp.float32),
        }
        return next_state, metrics


def _fetch(workers: Worker, parameters: Tree, fetching: jax.Array) -> Worker:
    """Returns `workers` after some of them have fetched `parameters`. `fetching` is bool
    [workers]."""

    def replace(leaf: jax.Array, new: jax.Array) -> jax.Array:
        mask = fetching.reshape(-1, *[1] * new.ndim)
        return jnp.where(mask, new, leaf)

    fetched = workers.fetched and jax.tree.map(replace, workers.fetched, parameters)
    return workers._replace(
        parameters=jax.tree.map(replace, workers.parameters, parameters), fetched=fetched
    )
