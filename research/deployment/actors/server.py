"""A parameter server for real workers, as a state machine without I/O and without a clock.

    pull(worker)                            returns the worker's lease, or that it must wait
    push(worker, epoch, sequence, push)     returns what happened to the push, and the next lease
    tick()                                  returns which workers are overdue
    worker_lost(worker)                     revokes the lease of a dead worker

Every message contains the time. Messages may be delivered twice, late or never:

- A push is applied at most once, and only while its worker holds the lease with this number.
- A second push with the same number is a duplicate, and ignored.
- A push for a revoked lease is ignored too. A restart of the server (a new epoch) revokes all
  leases.
- A pull returns the current lease of the worker, if it has one.
- The server does not wait for a lost worker. The steps of its lease return to the queue.

`MergePolicy` defines when updates change the server's model. A quorum does not wait for lost
workers.

Leases assign the steps of a run to workers. A lease belongs to one worker, and ends with the
worker's push. If the worker is lost, the steps return to the queue, and the next worker takes them.
So each batch is used exactly once.

The pushes update `ServerModel`. It uses the same functions as a simulation in virtual time
(`ProcessEngine`). It knows neither the time nor which workers are alive.
"""

import heapq
from collections import Counter
from collections.abc import Callable
from typing import Any, Literal, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from research.algorithms.asynchronous.engine.processes import ProcessEngine
from research.algorithms.asynchronous.engine.virtual_time import MergePolicy, staleness_metrics
from research.base import Tree

Steps = tuple[int, ...]


class Lease(NamedTuple):
    """The steps that a worker computes next, and the parameters with which it starts."""

    epoch: int  # number of times that the server had been started
    sequence: int  # number of the lease among those of its worker, from 1
    steps: Steps  # the worker uses the batches of these steps, in this order
    version: int  # number of the server's updates when the lease began
    start_time: float  # seconds of the server's clock
    parameters: Tree
    buffers: Tree


class SequentialStepQueue:
    """Gives each worker the next `period` of `total` steps. Returned steps go first."""

    def __init__(
        self, total: int, period: int, first: int = 0, returned: list[Steps] | None = None
    ):
        self.total, self.period, self._next = total, period, first
        self._returned = [tuple(steps) for steps in returned or []]
        heapq.heapify(self._returned)

    def take(self, worker: int) -> Steps | None:
        """Removes and returns the steps of the worker's next lease, or None if there are none."""
        if self._returned:
            return heapq.heappop(self._returned)
        first, self._next = self._next, min(self._next + self.period, self.total)
        return tuple(range(first, self._next)) or None

    def put_back(self, worker: int, steps: Steps) -> None:
        """Returns the steps of a lease that had no effect to the queue."""
        heapq.heappush(self._returned, steps)

    def to_json(self, leased: list[Steps]) -> dict[str, Any]:
        """Returns the queue for a checkpoint. It includes the `leased` steps."""
        return {"first": self._next, "returned": sorted([*self._returned, *leased])}


class Push(NamedTuple):
    """The result that a worker sends to the server."""

    update: Tree  # a gradient, or the worker's parameters
    buffers: Tree  # after the worker's last step
    metrics: dict[str, float]  # means over the worker's batches


class ServerModel:
    """The server's arrays, and the parameters of each worker."""

    def __init__(self, engine: ProcessEngine, state: Any):
        """`state` is the initial state of the algorithm, or that of a checkpoint."""
        self._engine = engine
        self._server = state.server
        self.buffers = state.buffers
        stacked = engine.workers_of(state)
        self._workers: list[Tree] = [
            jax.tree.map(lambda leaf, n=number: leaf[n], stacked)
            for number in range(engine.timeline.workers)
        ]
        shardings = engine.shardings.server
        self._receive = engine.single.jit(
            engine.receive,
            out_shardings=(shardings, engine.single.shardings.parameters, None),
        )
        self._merge = engine.single.jit(engine.merge, out_shardings=shardings)
        self._stack = jax.jit(_stack, out_shardings=engine.workers_of(engine.shardings))

    @property
    def parameters(self) -> Tree:
        """The server's parameters."""
        return self._server.parameters

    def start_parameters(self, worker: int) -> Tree:
        """Returns the parameters with which `worker` starts its next lease."""
        if self._engine.workers_fetch:
            self.fetch(worker)
        return self._workers[worker]

    def fetch(self, worker: int) -> None:
        """Sets the parameters of `worker` to those of the server."""
        self._workers[worker] = self.parameters

    def apply(
        self, worker: int, lease: Lease, push: Push, staleness: int
    ) -> dict[str, float | jax.Array]:
        """Applies a push, or adds it to the next merge. Returns metrics of the worker's steps."""
        step = jnp.int32(lease.steps[0])
        self._server, worker_parameters, norms = self._receive(
            self._server, push.update, lease.parameters, jnp.int32(staleness), step
        )
        self.buffers = push.buffers
        self._workers[worker] = self.parameters if self._engine.workers_fetch else worker_parameters
        return {**push.metrics, **norms}

    def merge(self, count: int) -> None:
        """Merges the `count` updates since the last merge."""
        self._server = self._merge(self._server, jnp.int32(count))

    def state(self, step: int) -> Any:
        """Returns the state of the algorithm after `step` steps, for a checkpoint."""
        workers = self._stack(*self._workers)
        return self._engine.state_of(step, self._server, self.buffers, workers)


def _stack(*trees: Tree) -> Tree:
    return jax.tree.map(lambda *leaves: jnp.stack(leaves), *trees)


Outcome = Literal["none", "applied", "duplicate", "stale", "revoked"]


class Answer(NamedTuple):
    """The server's answer to a worker."""

    outcome: Outcome  # what happened to the worker's push
    lease: Lease | None  # what the worker computes next (None: it should ask again soon)
    finished: bool  # whether all steps are done


class AppliedPush(NamedTuple):
    """A push that was applied."""

    worker: int
    epoch: int
    sequence: int
    steps: tuple[int, ...]
    staleness: int
    metrics: dict[str, Any]


class ParameterServer:
    """The state machine that the head of this file describes."""

    def __init__(
        self,
        model: ServerModel,
        queue: SequentialStepQueue,
        total_steps: int,
        workers: int,
        policy: MergePolicy,
        epoch: int = 1,
        maximum_staleness: int | None = None,
        on_applied: Callable[[AppliedPush], None] = lambda push: None,
    ):
        """`on_applied` is called after every push that was applied."""
        self.model, self.queue, self.total_steps, self.epoch = model, queue, total_steps, epoch
        self.workers, self.policy = workers, policy
        self._maximum_staleness = maximum_staleness
        self._on_applied = on_applied
        self.step = self.version = 0
        self.connected: set[int] = set()
        """Workers that have pulled, and were not lost after it."""
        self.counts: Counter[str] = Counter()
        self._leases: dict[int, Lease] = {}
        self._last_leases = [0] * workers  # number of each worker's last lease
        self._last_pushes = [0] * workers  # number of its last push that was applied or too stale
        self._absent: set[int] = set()  # lost workers
        self._pending = 0  # updates since the last merge
        self._waiting: set[int] = set()  # workers that wait for a merge
        self._deadline: float | None = None  # of a quorum: after it, its updates are merged
        self._staleness: Counter[int] = Counter()  # number of pushes by staleness
        self._lease_seconds: list[float] = []  # durations of the last 100 leases

    # Messages -----------------------------------------------------------------------------------

    def pull(self, worker: int, now: float) -> Answer:
        """Returns the lease of `worker`, or a new one."""
        self._absent.discard(worker)
        self.connected.add(worker)
        self._merge_if_due(now)
        return self._answer(worker, now, "none")

    def push(self, worker: int, epoch: int, sequence: int, push: Push, now: float) -> Answer:
        """Applies the result of the lease with this number, if `worker` still holds it."""
        self._merge_if_due(now)
        lease = self._leases.get(worker)
        if lease is None or (epoch, sequence) != (lease.epoch, lease.sequence):
            is_duplicate = epoch == self.epoch and sequence <= self._last_pushes[worker]
            outcome: Outcome = "duplicate" if is_duplicate else "revoked"
            self.counts[outcome] += 1
            return self._answer(worker, now, outcome)
        del self._leases[worker]
        self._last_pushes[worker] = sequence
        self._lease_seconds = [*self._lease_seconds[-99:], now - lease.start_time]
        staleness = self.version - lease.version
        if self._maximum_staleness is not None and staleness > self._maximum_staleness:
            self.counts["stale"] += 1
            self.queue.put_back(worker, lease.steps)
            self.model.fetch(worker)
            return self._answer(worker, now, "stale")
        self._apply(worker, lease, push, staleness, now)
        return self._answer(worker, now, "applied")

    def tick(self, now: float, hang_seconds: float = float("inf")) -> list[int]:
        """Returns the overdue workers. Their leases are older than `hang_seconds`, and older than
        20 times the median duration of a lease."""
        self._merge_if_due(now)
        median = float(np.median(self._lease_seconds)) if self._lease_seconds else 0.0
        limit = max(hang_seconds, 20 * median)
        return [worker for worker, lease in self._leases.items() if now - lease.start_time > limit]

    def worker_lost(self, worker: int, now: float) -> None:
        """Revokes the lease of a dead worker, and does not wait for the worker until it pulls."""
        self.counts["lost"] += 1
        self.worker_absent(worker, now)

    def worker_absent(self, worker: int, now: float) -> None:
        """Does the same for a worker that was lost before a restart of the server, and is already
        counted."""
        if (lease := self._leases.pop(worker, None)) is not None:
            self.queue.put_back(worker, lease.steps)
        self._absent.add(worker)
        self._waiting.discard(worker)
        self.connected.discard(worker)
        self._merge_if_due(now)

    # Metrics and checkpoints ----------------------------------------------------------------------

    def metrics(self) -> dict[str, float]:
        """Returns the same metrics as training in virtual time, without the bytes. Also counts
        duplicate and revoked pushes, and lost workers."""
        levels = sorted(self._staleness)
        staleness = np.repeat(
            np.array(levels, np.int64), np.array([self._staleness[n] for n in levels], np.int64)
        )
        applied, refused = self.counts["applied"], self.counts["stale"]
        merges = {} if self.policy.kind == "each" else {"merges": self.counts["merges"]}
        return {
            **merges,
            "pushes_refused": refused,
            "pushes_duplicate": self.counts["duplicate"],
            "pushes_revoked": self.counts["revoked"],
            "workers_lost": self.counts["lost"],
            "messages_sent_total": 2 * (applied + refused),  # update and answer
            **staleness_metrics(staleness, self.workers),
        }

    def to_json(self) -> dict[str, Any]:
        """Returns everything except the arrays, for a checkpoint. Leased steps are in the queue."""
        return {
            "epoch": self.epoch,
            "step": self.step,
            "version": self.version,
            "pending": self._pending,
            "sequences": list(self._last_leases),
            "counts": dict(self.counts),
            "staleness": sorted(self._staleness.items()),
            "queue": self.queue.to_json([lease.steps for lease in self._leases.values()]),
        }

    def restore(self, content: dict[str, Any]) -> None:
        """Restores what `to_json` returned. The constructor gets the restored queue and arrays."""
        self.step, self.version = content["step"], content["version"]
        self._pending = content["pending"]
        self._last_leases = list(content["sequences"])
        self._last_pushes = list(content["sequences"])
        self.counts = Counter(content["counts"])
        self._staleness = Counter(dict(content["staleness"]))

    @property
    def pushes(self) -> list[int]:
        """Number of each worker's last push that was applied or too stale."""
        return list(self._last_pushes)

    @property
    def finished(self) -> bool:
        """Whether all steps are done and merged."""
        return self.step >= self.total_steps and not self._pending

    # Updates --------------------------------------------------------------------------------------

    def _apply(self, worker: int, lease: Lease, push: Push, staleness: int, now: float) -> None:
        metrics = self.model.apply(worker, lease, push, staleness)
        self.step += len(lease.steps)
        self._staleness[staleness] += 1
        self.counts["applied"] += 1
        kind = self.policy.kind
        if kind == "each":
            self.version += 1
        else:
            self._pending += 1
        if kind == "buffer":
            if self._pending >= self.policy.count:
                self._merge()
            self.model.fetch(worker)
        if kind == "quorum":
            self._waiting.add(worker)
        self._merge_if_due(now)
        self._on_applied(
            AppliedPush(worker, lease.epoch, lease.sequence, lease.steps, staleness, metrics)
        )

    def _merge_if_due(self, now: float) -> None:
        """Merges if the grace period of the quorum is over, or if no other updates can arrive."""
        if not self._pending:
            return
        expected = set(range(self.workers)) - self._absent
        has_quorum = self._pending >= min(self.policy.count, len(expected))
        if self.policy.kind == "quorum" and self._deadline is None and has_quorum:
            self._deadline = now + self.policy.grace
        is_late = self._deadline is not None and now > self._deadline
        all_wait = bool(expected) and expected <= self._waiting
        if is_late or all_wait or self.step >= self.total_steps:
            self._merge()
            waiting, self._waiting, self._deadline = sorted(self._waiting), set(), None
            for worker in waiting:
                self._lease(worker, now)

    def _merge(self) -> None:
        self.model.merge(self._pending)
        self.version, self._pending = self.version + 1, 0
        self.counts["merges"] += 1

    # Leases ---------------------------------------------------------------------------------------

    def _answer(self, worker: int, now: float, outcome: Outcome) -> Answer:
        if worker not in self._leases and worker not in self._waiting | self._absent:
            self._lease(worker, now)
        return Answer(outcome, self._leases.get(worker), self.finished)

    def _lease(self, worker: int, now: float) -> None:
        """Gives `worker` its next steps, if there are any."""
        steps = self.queue.take(worker)
        if steps is None:
            return
        self._last_leases[worker] += 1
        self._leases[worker] = Lease(
            self.epoch,
            self._last_leases[worker],
            steps,
            self.version,
            now,
            self.model.start_parameters(worker),
            self.model.buffers,
        )
