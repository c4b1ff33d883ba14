"""Workers and their parameter server in virtual time, around the update of a run or a user's step.

**Workers that send gradients.** A step is one update of the server with the gradient of one
worker k:

    g     = ∇ℓ(w^k; batch t)            at the parameters w^k that worker k fetched τ updates ago
    w_t+1 = apply_gradient(w_t, g, w^k, τ)    with a `GradientRule` and any optimizer
    w^k   = w_t+1                       worker k fetches

`Arrivals` determine the worker and its staleness τ.

**Workers that take local steps.** A step t is one local step of the next worker k in
`LocalStepTimeline`:

    w_k ← w_k + η_t·update(∇ℓ(w_k; batch t))      by the optimizer of the worker

After every H-th local step of a worker, the server receives its update, and applies an
`UpdateRule`.

The batch, the learning rate η_t and random numbers depend on the step, not on the worker. So a seed
determines a run bit for bit, and different rules can be compared on the same events.

The arrays of the workers are [workers, ...], sharded over the mesh axis `replica`. All devices
compute each gradient together, and get the worker's arrays by an all-reduce over `replica`. The
server has the buffers, such as BatchNorm's statistics.
"""

from dataclasses import dataclass
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from research.algorithms.asynchronous.engine.parameter_server import (
    DelayedGradient,
    Delivery,
    GradientRule,
    GradientServer,
    Update,
    UpdateRule,
    UpdateServer,
)
from research.algorithms.asynchronous.engine.virtual_time import (
    Arrivals,
    LocalStepTimeline,
    staleness_metrics,
)
from research.algorithms.functions import model_at, with_model_at
from research.base import Tree
from research.learner.stack import stack_copies, stacked_sharding
from research.learner.state import NO_HOOKS, Batch, LocalUpdate, TrainState
from research.optimizers import unless_skipped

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

    @property
    def server(self) -> GradientServer:
        """The part that a server needs to receive a gradient."""
        return GradientServer(self.parameters, self.optimizer, self.rule)


@dataclass(frozen=True)
class GradientWorkers:
    """Workers that send each gradient. A round trip to the server has `bytes_per_update`."""

    rule: GradientRule
    arrivals: Arrivals
    bytes_per_update: int
    skips: bool = True
    """Whether the optimizer may skip a gradient that is not finite, so the rule must too."""

    @property
    def timeline(self) -> LocalStepTimeline:
        """The order of all gradients, also of those that the server refuses."""
        return self.arrivals.timeline

    def initial(self, model: TrainState) -> GradientServerState:
        """Returns the state in which the server and all workers have this `model`."""
        fetched = stack_copies(model.parameters, self.arrivals.workers)
        return GradientServerState(*model, self.rule.init(model.parameters), fetched)

    def shardings(self, shapes: GradientServerState, of_model: Tree) -> GradientServerState:
        """Returns the shardings of a state, given those of a `TrainState`."""
        of_rule = of_model.parameters if jax.tree.leaves(shapes.rule) else ()
        fetched = jax.tree.map(stacked_sharding, of_model.parameters)
        return GradientServerState._make([*of_model, of_rule, fetched])

    def event(self, step: int) -> dict[str, np.ndarray]:
        """Returns the worker whose gradient is applied in a `step`, and its staleness."""
        events = self.arrivals.before(step + 1)
        return {"worker": events.worker[step], "staleness": events.staleness[step]}

    def advance(
        self,
        state: GradientServerState,
        event: Batch,
        update: LocalUpdate,
        key: jax.Array,
        of_model: Tree,
    ) -> tuple[GradientServerState, Tree]:
        """Returns the state after an `event`, and the results of its `update`."""
        fetched = model_at(state.fetched, event["worker"], of_model.parameters)
        key = jax.random.fold_in(key, KEY_OF_RULE)
        delayed = DelayedGradient(None, fetched, event["staleness"], key)
        delivery = Delivery(self.rule, state.server, delayed)
        server = TrainState(state.step, state.parameters, state.buffers, state.optimizer)
        server, results = update(server, delivery.hooks)

        of_rule = delivery.state
        if self.skips:
            of_rule = unless_skipped(delivery.delayed.gradient, 0.0, of_rule, state.rule)
        all_fetched = with_model_at(state.fetched, event["worker"], server.parameters)
        return GradientServerState(*server, of_rule, all_fetched), results

    def metrics(self, steps: int) -> dict[str, float]:
        """Returns the virtual time, the communication and the `staleness_metrics` after so many
        `steps`. `pushes_refused` counts gradients that were too stale."""
        events = self.arrivals.before(steps)
        refused = int(events.refused.max(initial=0))
        return {
            "virtual_seconds": float(events.seconds.max(initial=0)),
            "pushes_refused": refused,
            "bytes_sent": self.bytes_per_update,
            "bytes_sent_total": (steps + refused) * self.bytes_per_update,
            **staleness_metrics(events.staleness, self.arrivals.workers),
        }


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

    @property
    def server(self) -> UpdateServer:
        """The part that a server needs to receive an update."""
        return UpdateServer(self.parameters, self.velocity, self.total)


@dataclass(frozen=True)
class LocalStepWorkers:
    """Workers that send an update after some local steps. A round trip has `bytes_per_update`."""

    rule: UpdateRule
    timeline: LocalStepTimeline
    bytes_per_update: int

    def initial(self, model: TrainState) -> LocalStepState:
        """Returns the state in which the server and all workers have this `model`."""
        server = self.rule.init(model.parameters)
        workers = stack_copies(self.worker_of(model), self.timeline.workers)
        return LocalStepState(
            model.step, model.parameters, model.buffers, server.velocity, server.total, workers
        )

    def worker_of(self, model: TrainState) -> Worker:
        """Returns a worker that has just fetched the parameters of a `model`."""
        fetched = model.parameters if self.rule.collects else ()
        return Worker(model.parameters, fetched, model.optimizer)

    def shardings(self, shapes: LocalStepState, of_model: Tree) -> LocalStepState:
        """Returns the shardings of a state, given those of a `TrainState`."""
        return LocalStepState(
            step=of_model.step,
            parameters=of_model.parameters,
            buffers=of_model.buffers,
            velocity=of_model.parameters if jax.tree.leaves(shapes.velocity) else (),
            total=of_model.parameters if self.rule.collects else (),
            workers=jax.tree.map(stacked_sharding, self.worker_of(of_model)),
        )

    def event(self, step: int) -> dict[str, np.ndarray]:
        """Returns the worker that takes a `step`, and its consequences (see `Event`)."""
        event = self.timeline.at(step)
        fetching = np.zeros(self.timeline.workers, bool)
        fetching[list(event.fetching)] = True
        return {
            "worker": np.array(event.worker, np.int32),
            "accepted": np.array(event.accepted),
            "staleness": np.array(event.staleness, np.int32),
            "merged": np.array(event.merged, np.int32),
            "fetching": fetching,
        }

    def advance(
        self,
        state: LocalStepState,
        event: Batch,
        update: LocalUpdate,
        key: jax.Array,
        of_model: Tree,
    ) -> tuple[LocalStepState, Tree]:
        """Returns the state after an `event`, and the results of its `update`."""
        number = event["worker"]
        worker = model_at(state.workers, number, self.worker_of(of_model))
        before = TrainState(state.step, worker.parameters, state.buffers, worker.optimizer)
        after, results = update(before, NO_HOOKS)

        server, parameters = jax.lax.cond(
            event["accepted"],
            self.rule.receive,
            lambda server, update: (server, update.parameters),
            state.server,
            Update(after.parameters, worker.fetched, event["staleness"]),
        )
        merged = event["merged"]
        server = jax.lax.cond(merged > 0, self.rule.merge, lambda s, count: s, server, merged)
        center = jax.lax.optimization_barrier(server.parameters)

        workers = state.workers._replace(
            parameters=with_model_at(state.workers.parameters, number, parameters),
            optimizer=with_model_at(state.workers.optimizer, number, after.optimizer),
        )
        fetching = event["fetching"]
        workers = jax.lax.cond(
            jnp.any(fetching), _fetch, lambda w, *_: w, workers, center, fetching
        )
        next_state = LocalStepState(
            after.step, center, after.buffers, server.velocity, server.total, workers
        )
        return next_state, results

    def metrics(self, steps: int) -> dict[str, float]:
        """Returns the virtual time, the number of merges (for rules that merge), the communication
        and the `staleness_metrics` after so many `steps`. `pushes_refused` counts updates that
        were too stale."""
        events = self.timeline.before(steps)
        staleness = np.array([event.staleness for event in events if event.accepted], np.int32)
        refused = sum(event.refused for event in events)
        merges = {"merges": sum(event.merged > 0 for event in events)}
        has_just_sent = any(event.accepted or event.refused for event in events[-1:])
        return {
            "virtual_seconds": events[-1].seconds if events else 0.0,
            **({} if self.timeline.policy.kind == "each" else merges),
            "pushes_refused": refused,
            "bytes_sent": self.bytes_per_update * has_just_sent,
            "bytes_sent_total": self.bytes_per_update * (len(staleness) + refused),
            "messages_sent_total": 2 * (len(staleness) + refused),  # update and answer
            **staleness_metrics(staleness, self.timeline.workers),
        }


Simulation = GradientWorkers | LocalStepWorkers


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
