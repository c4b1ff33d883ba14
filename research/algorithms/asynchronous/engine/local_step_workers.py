"""Workers that take local steps, and then send an update to a parameter server.

A step t is one local step of the next worker k in `LocalStepTimeline`:

    w_k ← w_k + η_t·update(∇ℓ(w_k; batch t))      by the optimizer of the worker

After every H-th local step of a worker, the server receives its update, and applies an
`UpdateRule`.
"""

from functools import partial
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax

from research.algorithms.asynchronous.engine.parameter_server import (
    Update,
    UpdateRule,
    UpdateServer,
)
from research.algorithms.asynchronous.engine.server import ServerEngine
from research.algorithms.asynchronous.engine.virtual_time import (
    LocalStepTimeline,
    staleness_metrics,
)
from research.base import Tree
from research.communication.message import Expected, expected_sum
from research.methods.fixed_parameters import SentPart
from research.methods.local_update import LocalUpdate
from research.methods.stack import model_at, stack_copies, stacked_sharding, with_model_at
from research.methods.state import NO_HOOKS, Batch, TrainState
from research.parallel.spmd.layout import abstract, bytes_per_device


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


class LocalStepWorkers[Single: LocalUpdate](ServerEngine[Single]):
    """Workers that send an update after some local steps."""

    model_fields = "parameters", "buffers"
    evaluates_average = False  # only workers have an optimizer

    def __init__(
        self,
        single: Single,
        sent: SentPart,
        rule: UpdateRule,
        timeline: LocalStepTimeline,
        rate: optax.Schedule | None,
    ):
        """`rate` scales the update of each step (None: the local update has its own rate)."""
        super().__init__(single, sent, timeline, 2 * sent.size(single.shards))
        self.rule = rule
        self.workers_fetch = rule.collects
        self._rate = rate

    def initial(self, weights: Tree = None) -> LocalStepState:
        model = self.single.initial(weights)
        server = self.rule.init(model.parameters)
        workers = stack_copies(self._worker_of(model), self.timeline.workers)
        return LocalStepState(
            model.step, model.parameters, model.buffers, server.velocity, server.total, workers
        )

    def _worker_of(self, model: TrainState) -> Worker:
        """Returns a worker that has just fetched the parameters of a `model`."""
        fetched = model.parameters if self.rule.collects else ()
        return Worker(model.parameters, fetched, model.optimizer)

    def _placed(self) -> LocalStepState:
        shapes = jax.eval_shape(self.initial)
        of_model = self.single.shardings
        shardings = LocalStepState(
            step=of_model.step,
            parameters=of_model.parameters,
            buffers=of_model.buffers,
            velocity=of_model.parameters if jax.tree.leaves(shapes.velocity) else (),
            total=of_model.parameters if self.rule.collects else (),
            workers=jax.tree.map(stacked_sharding, self._worker_of(of_model)),
        )
        return abstract(shapes, shardings)

    def _local_step(self, before: TrainState, batch: Batch) -> tuple[TrainState, Tree]:
        if self._rate is None:
            return self.single.update(before, batch, NO_HOOKS)
        rate = jnp.asarray(self._rate(before.step), jnp.float32)
        scaled = partial(jax.tree.map, lambda u: rate.astype(u.dtype) * u)
        return self.single.update(before, batch, NO_HOOKS._replace(on_updates=scaled))

    def extra_inputs(self, step: int) -> dict[str, np.ndarray]:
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

    def _after_event(
        self, state: LocalStepState, event: Batch, batch: Batch
    ) -> tuple[LocalStepState, Tree]:
        number = event["worker"]
        worker = model_at(state.workers, number, self._worker_of(self.single.shardings))
        before = TrainState(state.step, worker.parameters, state.buffers, worker.optimizer)
        after, results = self._local_step(before, batch)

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

    def extra_metrics(self, step: int, state: LocalStepState) -> dict[str, float]:
        """Returns the virtual time, the number of merges (for rules that merge), the communication
        and the `staleness_metrics` after `step` steps. `pushes_refused` counts updates that
        were too stale."""
        events = self.timeline.before(step)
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

    def evaluated(self, state: LocalStepState) -> tuple[Tree, Tree]:
        return state.parameters, state.buffers

    def expected_messages(self) -> list[Expected]:
        model = self.single.abstract_state
        size = bytes_per_device(model.parameters) * (2 if self.workers_fetch else 1)
        size += bytes_per_device(model.optimizer)
        formula = "2 W (n-1)/n, with its optimizer"
        return [expected_sum(self.mesh.shape, ("replica",), "state of a worker", formula, size)]

    def workers_of(self, state: LocalStepState) -> Tree:
        return state.workers.parameters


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
