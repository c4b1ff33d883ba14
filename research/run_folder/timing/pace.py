"""Measures step times and waits for data, and reports a process that slows the others.

Processes synchronize in every step, so their step times are about equal. But one of them may wait
longer for its part of the batch, and the others then wait for it. A slow device is not detected,
because it makes the steps of all processes longer.

A user's own loop does not say when it loads data, so `LoopPace` counts all the work of its host.
"""

import os
import platform
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from statistics import median

from research.hosts.group import processes

NOTABLE = 0.1
"""Minimum delay by a process, as a share of the step time, for a warning."""

EVERY_SECONDS = 1.0
"""Minimum time between two exchanges of measurements. An exchange takes a millisecond."""

MAX_LOGGED = 32
"""Maximum number of processes whose times are all logged. With more, only the slowest is."""


@dataclass(frozen=True)
class StepTimes:
    """Mean times per step of one process since its last report. They include evaluations and
    saves."""

    host: str
    step_seconds: float
    data_wait_seconds: float


class Pace:
    """Measures this process, and collects the latest measurements of the others."""

    cause = "it waits {} ms for data"
    """The end of the warning."""

    def __init__(self) -> None:
        self._waited = 0.0
        self._steps = 0
        self._mark = time.perf_counter()
        self._reported: int | None = None
        self._slowest_before: int | None = None  # the slow process of the previous measurement
        self._latest: dict[int, StepTimes] = {}
        self._board = processes.Board("pace")

    @contextmanager
    def loading(self) -> Iterator[None]:
        """Counts the time in this context as waiting for the batch of a step."""
        began = time.perf_counter()
        yield
        self._waited += time.perf_counter() - began
        self._steps += 1

    def measure(self) -> tuple[dict[str, float], str | None]:
        """Returns metrics of all processes, and a warning if a process newly slows the others.

        Every process must call this at the same steps. No process waits for another, so the numbers
        of the others may be older by one call. Only process 0 gets results.
        """
        now, steps = time.perf_counter(), max(self._steps, 1)
        if self._latest and processes.count() > 1 and now - self._mark < EVERY_SECONDS:
            return self._metrics(), None
        host = os.environ.get("RESEARCH_HOST") or platform.node()
        self._board.post([host, (now - self._mark) / steps, self._waited / steps])
        self._waited, self._steps, self._mark = 0.0, 0, now
        if not processes.is_first():
            return {}, None
        self._latest = {index: StepTimes(*times) for index, times in self._board.read().items()}
        return self._metrics(), self._warning(*slowest_of(self._latest))

    def _metrics(self) -> dict[str, float]:
        if not processes.is_first():
            return {}
        slowest, _ = slowest_of(self._latest)
        metrics: dict[str, float] = {"data_wait_seconds": self._latest[slowest].data_wait_seconds}
        if len(self._latest) == 1:
            return metrics
        metrics["slowest_process"] = slowest
        for index, times in self._latest.items() if len(self._latest) <= MAX_LOGGED else []:
            metrics[f"step_seconds_{index}"] = times.step_seconds
            metrics[f"data_wait_seconds_{index}"] = times.data_wait_seconds
        return metrics

    def _warning(self, slowest: int, cost: float) -> str | None:
        times = self._latest[slowest]
        if len(self._latest) == 1 or cost <= NOTABLE * times.step_seconds:
            self._reported = self._slowest_before = None
            return None
        again, self._slowest_before = slowest == self._slowest_before, slowest
        if not again or slowest == self._reported:  # a single slow measurement may be chance
            return None
        self._reported = slowest
        cause = self.cause.format(round(1000 * times.data_wait_seconds))
        return (
            f"process {slowest} on host {times.host} delays each step by {1000 * cost:.0f} of "
            f"{1000 * times.step_seconds:.0f} ms: {cause}"
        )


class LoopPace(Pace):
    """The pace of a user's own loop. All time in which a host cannot wait for others is its work.

    It can wait for metrics, and between the call of a compiled step and `record`. Any other wait,
    as for `float(loss)` after a `jax.jit`, makes the times equal, and so hides a slow process.
    """

    cause = "its Python code takes {} ms, as for loading data"

    def __init__(self) -> None:
        super().__init__()
        self._step_began = time.perf_counter()
        self._first_call: float | None = None  # of this step
        self._waited_for_metrics = 0.0

    def follow_call(self) -> None:
        """Tells that the loop calls a compiled step."""
        self._first_call = self._first_call or time.perf_counter()

    def end_step(self, waited_for_metrics: float) -> None:
        """Counts a step. `waited_for_metrics` are the seconds of all steps so far."""
        now = time.perf_counter()
        until_call = (self._first_call or now) - self._step_began
        self._waited += until_call - (waited_for_metrics - self._waited_for_metrics)
        self._steps += 1
        self._step_began = now
        self._first_call = None
        self._waited_for_metrics = waited_for_metrics


def slowest_of(measured: dict[int, StepTimes]) -> tuple[int, float]:
    """Returns the process that waits longest for data, and what it costs: the seconds per step by
    which its wait exceeds the median of the others."""
    waits = {index: times.data_wait_seconds for index, times in measured.items()}
    slowest = max(waits, key=lambda index: waits[index])
    others = [wait for index, wait in waits.items() if index != slowest]
    return slowest, waits[slowest] - (median(others) if others else 0.0)
