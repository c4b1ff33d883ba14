"""Synchronous SGD with backup workers: each step ignores the slowest workers.

Chen et al. 2016, *Revisiting Distributed Synchronous SGD*, arXiv:1604.00981. Each of n + b workers
computes the gradient of its part of the batch, at the same parameters. A step uses the first n
gradients that arrive, and drops the others:

    w_t+1 = w_t + update(1/n · Σ_k g_k)        over the first n workers k

In virtual time, a step ends when the n-th gradient has arrived at the server. Then all workers
start the next step. With e_t the end of step t:

    e_t = e_t-1 + (the n-th smallest of d_1,t ... d_n+b,t) + c

d is the duration of a gradient, and c the time of a round trip to the server. The rows of late
workers have weight 0 in the loss, so the gradient is the mean over the targets of the other
workers. (The penalties of a mixture of experts and BatchNorm statistics still include late
workers.) With B bytes of parameters, the server receives n·B bytes per step and sends (n + b)·B.

Checked against SGD on the examples of the fast workers in NumPy. Other code: tensorflow/tensorflow,
`sync_replicas_optimizer.py` (read). Departures: a late worker starts the next step together with
the others. In TensorFlow, it first finishes its stale gradient, and a fast worker may send several
gradients for one step.
"""

from dataclasses import dataclass
from typing import Any

import jax.numpy as jnp
import numpy as np

from research.algorithms.asynchronous.engine.base import AsynchronousAlgorithm
from research.algorithms.asynchronous.engine.virtual_time import Durations, durations_of
from research.algorithms.setup import Setup
from research.base.configuration import NonNegativeInt, multiples_near
from research.data.source import weighted
from research.errors import UserError
from research.methods.engine import Engine
from research.methods.fixed_parameters import SentPart
from research.methods.state import Batch, StepMetrics, TrainState
from research.models.model import num_rows
from research.optimizers import Optimizer
from research.parallel.spmd.layout import constrain
from research.parallel.spmd.mesh import MeshConfig
from research.recipe import RunStep


@dataclass(frozen=True)
class BackupWorkers(AsynchronousAlgorithm):
    """Takes synchronous steps, and drops the gradients of the slowest workers."""

    backup: NonNegativeInt = 1
    """b: number of workers that a step does not wait for."""

    def check(self, mesh: MeshConfig, optimizer: Optimizer, batch_size: int) -> None:
        super().check(mesh, optimizer, batch_size)
        if self.backup >= self.workers:
            raise UserError(
                f"--algorithm.backup must be less than the {self.workers} workers, but is "
                f"{self.backup}: use --algorithm.backup {self.workers - 1} or less"
            )
        if batch_size % self.workers:
            raise UserError(
                f"--data.batch {batch_size} does not divide over {self.workers} workers: use "
                f"--data.batch {multiples_near(batch_size, self.workers)}, or other "
                "--algorithm.workers"
            )

    def engine(self, setup: Setup) -> "BackupWorkersEngine":
        single = setup.run_step()
        needed = self.workers - self.backup
        sent = single.sent
        round_trip = self.round_trip_seconds(2 * sent.size(single.shards))
        timeline = BackupTimeline(self.durations, self.workers, needed, setup.seed, round_trip)
        return BackupWorkersEngine(single, timeline, sent)


class BackupWorkersEngine(Engine[RunStep]):
    """The engine of one model whose steps ignore late workers. Each worker has consecutive
    rows of the batch."""

    takes_turns = True

    def __init__(self, single: RunStep, timeline: "BackupTimeline", sent: SentPart):
        super().__init__(single)
        self.timeline = timeline
        self._message_bytes = sent.size(single.shards)

    def extra_inputs(self, step: int) -> dict[str, np.ndarray]:
        """Returns which workers are in time: float32 [workers], 1 or 0."""
        return {"in_time": self.timeline.in_time(step).astype(np.float32)}

    def extra_metrics(self, step: int, state: TrainState) -> dict[str, Any]:
        """Returns the virtual time, and the bytes that workers and server send: `bytes_sent` per
        step, and `bytes_sent_total` in all `step` steps."""
        sent = (self.timeline.needed + self.timeline.workers) * self._message_bytes
        return {
            "virtual_seconds": self.timeline.seconds(step),
            "bytes_sent": sent,
            "bytes_sent_total": step * sent,
        }

    def advance(self, state: TrainState, batch: Batch) -> tuple[TrainState, StepMetrics]:
        batch = dict(batch)
        in_time = batch.pop("in_time")  # [workers]
        rows_per_worker = num_rows(batch) // self.timeline.workers
        weights = constrain(jnp.repeat(in_time, rows_per_worker), "batch")
        return self.single.update(state, weighted(batch, weights))


class BackupTimeline:
    """Simulated time of all steps: which workers are in time, and when each step ends."""

    def __init__(
        self,
        durations: Durations,
        workers: int,
        needed: int,
        seed: int,
        round_trip_seconds: float = 0.0,
    ):
        """Each step waits for the first `needed` of `workers` workers."""
        self.workers, self.needed = workers, needed
        of_workers = (durations_of(worker, durations, workers, seed) for worker in range(workers))
        self._durations = zip(*of_workers, strict=True)
        self._round_trip_seconds = round_trip_seconds
        self._in_time: list[np.ndarray] = []
        self._ends = [0.0]

    def in_time(self, step: int) -> np.ndarray:
        """Returns which workers are in time in step `step` (from 0), bool [workers]."""
        self._extend(step + 1)
        return self._in_time[step]

    def seconds(self, steps: int) -> float:
        """Returns the time at which `steps` steps are finished (virtual seconds)."""
        self._extend(steps)
        return self._ends[steps]

    def _extend(self, steps: int) -> None:
        while len(self._in_time) < steps:
            durations = next(self._durations)  # [workers]
            self._in_time.append(np.argsort(np.argsort(durations, kind="stable")) < self.needed)
            slowest = sorted(durations)[self.needed - 1]
            self._ends.append(self._ends[-1] + slowest + self._round_trip_seconds)
