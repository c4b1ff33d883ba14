"""A watchdog: detects that processes hang, from the steps that they report to their launcher.

A step hangs if it takes longer than max(`min_limit`, 20 × the median). The median comes from the
times between reports of the same worker, so hosts need no common clock. Phases without steps
(start, compilation, saving, evaluation) have a longer limit.

The median says nothing about work that runs for the first time: NCCL connects then, kernels are
loaded, and memory is allocated. So the longer limit also holds for the first step of each process,
and for steps that a worker announces as slow. Workers wait for each other, so it holds for all.
Announced work comes again, and may then take twice as long as it did.

Plain and elastic launches both use it. When a worker hangs, all get some time to write their stacks
before they are killed.
"""

import os
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from statistics import median

from research.errors import UserError

HANG_SECONDS = 300.0
"""Default of `--hang-seconds`. A shared disk or a user's callback can delay a step for minutes."""

MEDIAN_FACTOR = 20
"""Maximum time of a step, as a multiple of the median."""

MIN_DURATIONS = 3
"""Number of measured times from which on the median is trusted."""

REPEAT_FACTOR = 2
"""Maximum time of slow work, as a multiple of its first time."""

SLOW_PHASE_SECONDS = 3600.0
"""Limit for a compilation, an evaluation, a save, or a step that runs something new."""

START_SECONDS = 900.0
"""Limit for the start: imports, fetching a snapshot, and connecting to other processes."""

HEARTBEAT_VARIABLE = "RESEARCH_HEARTBEAT_SECONDS"

HEARTBEAT_SECONDS = 100
"""Default of `HEARTBEAT_VARIABLE`, which is also JAX's default."""

MAX_HEARTBEAT_SECONDS = 86400

STARTING = "starting"
"""Phase of a worker that has not reported one."""

LOADING = "loading data"
"""Phase without a limit: a download or a tokenizer can take hours. A launcher still notices if
a process dies or is stopped."""

TRAINING = "training"
"""Phase with steps."""

STACKS_SECONDS, EXPLAIN_SECONDS = 2.0, 10.0
"""Time for hung workers to write their stacks, and to report which collective they wait for."""

SAVING_PHASES = ("evaluating", "saving", "ending", "finished", "stopped")
"""Phases after the first step. A process in one of them has a state that is worth saving."""


def heartbeat_seconds() -> int:
    """Returns the time without a heartbeat after which a process counts as dead.

    Raises UserError if `HEARTBEAT_VARIABLE` is invalid.
    """
    text = os.environ.get(HEARTBEAT_VARIABLE) or str(HEARTBEAT_SECONDS)
    if not (text.isdecimal() and len(text) <= 5 and 1 <= int(text) <= MAX_HEARTBEAT_SECONDS):
        raise UserError(
            f"{HEARTBEAT_VARIABLE} must be a whole number of seconds from 1 to 86400, but is "
            f"{text}: change it"
        )
    return int(text)


@dataclass
class WorkerProgress:
    """Progress of one worker."""

    step: int = -1
    """Last step that it has completed; -1 before the first."""
    phase: str = STARTING
    last_report: float = 0.0
    """Time of the last report (monotonic seconds)."""


@dataclass
class Watchdog:
    """Progress of all workers that train together."""

    min_limit: float
    """Time that a step or a phase may always take (seconds)."""
    started: float
    """Start time of the workers (monotonic seconds)."""
    workers: dict[int, WorkerProgress] = field(default_factory=dict)  # by rank
    durations: deque[float] = field(default_factory=lambda: deque(maxlen=200))
    """Recent times per step (seconds)."""
    collectives: str = ""
    """Collectives of the compiled step, as reported by a hung worker."""
    stopped: list[int] = field(default_factory=list)
    """Ranks that a signal has stopped, so that they cannot write their stacks."""
    _slow_until: int = 0  # last step that has the limit of a slow phase
    _slow_ended: float = float("-inf")  # time at which a worker last ended slow work
    _first_seconds: float = 0.0  # of the first step
    _slow_seconds: float = 0.0  # of the longest announced work
    _hung: tuple[int, float, float] | None = None  # rank, silence, time of detection

    def report(
        self,
        rank: int,
        now: float,
        step: int | None = None,
        phase: str | None = None,
        slow_until: int | None = None,
    ) -> None:
        """Records the report of a worker at time `now`. With `slow_until`, the worker announces
        that the steps up to this one may be slow."""
        worker = self.workers.setdefault(rank, WorkerProgress(last_report=self.started))
        seconds = now - worker.last_report
        if self._is_slow(worker):
            self._slow_ended = now
            if worker.phase == TRAINING and worker.step < 0:
                self._first_seconds = max(self._first_seconds, seconds)
            elif worker.phase == TRAINING:
                self._slow_seconds = max(self._slow_seconds, seconds)
        self._slow_until = max(self._slow_until, slow_until or 0)
        if phase is not None:
            worker.phase = phase
        if step is not None:
            if worker.step >= 0 and step > worker.step and worker.phase == TRAINING:
                self.durations.append(seconds / (step - worker.step))
            worker.step = step
        worker.last_report = now

    def limit(self, phase: str) -> float:
        """Returns the maximum time of a step, or of a phase without steps (seconds)."""
        if phase == LOADING:
            return float("inf")
        if phase == TRAINING:
            is_measured = len(self.durations) >= MIN_DURATIONS * max(len(self.workers), 1)
            slowest = max(self._slow_seconds, 0.0 if is_measured else self._first_seconds)
            return max(self.min_limit, MEDIAN_FACTOR * self.median, REPEAT_FACTOR * slowest)
        return max(self.min_limit, START_SECONDS if phase == STARTING else SLOW_PHASE_SECONDS)

    def _is_slow(self, worker: WorkerProgress) -> bool:
        """Returns whether `worker` does something else than a step of known duration."""
        return worker.phase != TRAINING or worker.step < self._slow_until

    def _is_late(self, worker: WorkerProgress, now: float, is_any_slow: bool) -> bool:
        limit = self.limit(worker.phase)
        if worker.phase != TRAINING:
            return now - worker.last_report > limit
        silence = now - max(worker.last_report, self._slow_ended)
        return silence > (max(limit, SLOW_PHASE_SECONDS) if is_any_slow else limit)

    @property
    def median(self) -> float:
        """Median time per step (seconds), or 0 before the second step."""
        return median(self.durations) if self.durations else 0.0

    def hung(self, now: float) -> tuple[int, float] | None:
        """Returns the rank of the slowest worker and its silence in seconds, if any exceeds its
        limit."""
        is_any_slow = any(map(self._is_slow, self.workers.values()))
        silent = [
            rank for rank, worker in self.workers.items() if self._is_late(worker, now, is_any_slow)
        ]
        if not silent:
            return None
        rank = min(
            silent, key=lambda rank: (self.workers[rank].step, self.workers[rank].last_report)
        )
        return rank, now - self.workers[rank].last_report

    def can_save(self) -> bool:
        """Returns whether all workers have a state that is worth saving."""
        return all(worker.phase in (TRAINING, *SAVING_PHASES) for worker in self.workers.values())

    def step(self) -> int:
        """Returns the last step that all workers have completed; -1 before the first."""
        return min((worker.step for worker in self.workers.values()), default=-1)

    def find_hang(self, now: float, write_stacks: Callable[[], None]) -> int | None:
        """Returns the rank of a worker that hangs, or None.

        Calls `write_stacks` at the first sign, and waits until all could explain themselves.
        """
        if self._hung is None:
            if (hung := self.hung(now)) is not None:
                self._hung = (*hung, now)
                write_stacks()
            return None
        if self.hung(now) is None:  # it was only slow
            self._hung = None
            self.stopped.clear()
            return None
        if now - self._hung[2] <= (STACKS_SECONDS if self.collectives else EXPLAIN_SECONDS):
            return None
        return self.stopped[0] if self.stopped else self._hung[0]

    def describe_hang(self, rank: int, stacks: str, on_host: str = "") -> str:
        """Returns a sentence about the worker that `find_hang` returned. `stacks` says where the
        stacks are."""
        assert self._hung is not None
        step = self.step()
        after = f" after step {step}" if step >= 0 else ""
        state = "stopped by a signal" if self.stopped else self.workers[rank].phase
        waits = f"; a step waits for others in {self.collectives}" if self.collectives else ""
        return (
            f"no step for {self._hung[1]:.0f} s (median {self.median:.2f} s){after}: process "
            f"{rank}{on_host} is {state}{waits}; the stacks of all processes are in {stacks}"
        )
