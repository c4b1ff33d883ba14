"""Simulated time of asynchronous workers: durations, arrivals, staleness and waiting.

`Durations` are distributions of the virtual time that a worker needs to compute a gradient. The
duration of the k-th gradient of worker w depends only on (seed, w, k).

**Workers that send gradients.** Durations are drawn from the seed and determine everything else. So
the events of a step are a pure function of (seed, step). They do not depend on the machine, and a
resumed run has the same events.

    a_w,k = a_w,k-1 + d_w,k + c        arrival of the k-th gradient of worker w
    τ_t   = t - 1 - t'                 staleness: updates since the worker fetched after update t'

d is the duration of the gradient, and c the time of a round trip to the server. The updates t = 0,
1,... of the server are the arrivals in order. If two gradients arrive at the same time, the worker
with the smaller number is first. A worker fetches the server's parameters as soon as its gradient
has arrived. All workers fetch at the start (t' = -1).

**Workers that take local steps.** A worker takes H local steps, and then sends an update to the
server. The merge policy determines what happens next:

    each      the server applies the update, and the worker continues                    (EASGD)
    buffer    the worker fetches and continues; the server merges every K updates        (FedBuff)
    quorum    the worker waits; the server merges after Q updates              (Decoupled DiLoCo)

With a quorum, the server merges G seconds after the Q-th update (the grace period), or as soon as
all workers are waiting. The merge includes all M ≥ Q updates that have arrived, and their workers
then continue. A late update is part of the next merge.

Durations are drawn in the same way. The round trip to the server takes additional time, once per H
gradients. If two events happen at the same time, the worker with the smaller number is first, and
merges come after updates.
"""

import heapq
import itertools
import math
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Annotated, Literal, NamedTuple

import numpy as np

from research.base.configuration import PositiveFloat, Range, Share, choices

BLOCK = 256
"""Number of durations that are drawn together."""

SHORTEST = 1e-6
"""Smallest duration, as a share of the mean. A worker never finishes two gradients at once."""

SlowFactor = Annotated[float, Range("1 or more, and finite", lambda x: 1 <= x < np.inf)]
Deviation = Annotated[float, Range("0 or more, at most 10", lambda x: 0 <= x <= 10)]


@dataclass(frozen=True)
class Durations:
    """Base class of distributions of durations."""

    seconds: PositiveFloat = 1.0
    """Mean duration of a gradient (virtual seconds)."""

    slow_factor: SlowFactor = 1.0
    """Factor by which the last worker is slower than the others (1: equal speed)."""

    def factors(self, generator: np.random.Generator) -> np.ndarray:
        """Returns random factors with mean 1, float64 [BLOCK]."""
        raise NotImplementedError

    def slowdown(self, worker: int, workers: int) -> float:
        """Returns the factor by which `worker` is slower than most of the `workers`."""
        return self.slow_factor if worker == workers - 1 else 1.0

    def draw(self, seed: int, workers: int, worker: int, block: int) -> np.ndarray:
        """Returns the durations of BLOCK gradients of a worker, beginning with gradient `block` ·
        BLOCK (virtual seconds, float64)."""
        entropy = (seed % 2**64, worker, block)
        generator = np.random.Generator(np.random.Philox(np.random.SeedSequence(entropy)))
        factors = np.maximum(self.factors(generator), SHORTEST)
        return self.seconds * self.slowdown(worker, workers) * factors


@dataclass(frozen=True)
class ConstantDurations(Durations):
    """Every gradient takes the mean duration."""

    def factors(self, generator: np.random.Generator) -> np.ndarray:
        return np.ones(BLOCK)


@dataclass(frozen=True)
class UniformDurations(Durations):
    """Durations have a uniform distribution around the mean."""

    spread: Share = 0.5
    """Half of the width of the distribution, as a share of the mean."""

    def factors(self, generator: np.random.Generator) -> np.ndarray:
        return 1 + self.spread * generator.uniform(-1, 1, BLOCK)


@dataclass(frozen=True)
class ExponentialDurations(Durations):
    """Durations have an exponential distribution."""

    def factors(self, generator: np.random.Generator) -> np.ndarray:
        return generator.exponential(1, BLOCK)


@dataclass(frozen=True)
class LogNormalDurations(Durations):
    """Durations have a log-normal distribution."""

    spread: Deviation = 0.5
    """Standard deviation of the logarithm of the durations."""

    def factors(self, generator: np.random.Generator) -> np.ndarray:
        # exp(-σ²/2) makes the mean 1.
        return np.exp(self.spread * generator.normal(size=BLOCK) - self.spread**2 / 2)


DURATIONS: dict[str, type[Durations]] = choices(
    Durations,
    {
        "constant": ConstantDurations,
        "uniform": UniformDurations,
        "exponential": ExponentialDurations,
        "log-normal": LogNormalDurations,
    },
)
"""Distributions of durations by name."""


def durations_of(worker: int, durations: Durations, workers: int, seed: int) -> Iterator[float]:
    """Yields the duration of each gradient of a `worker` (virtual seconds)."""
    for block in itertools.count():
        yield from durations.draw(seed, workers, worker, block).tolist()


def histogram(staleness: np.ndarray, workers: int) -> dict[int, int]:
    """Returns a histogram: the number of updates by the smallest staleness of their bucket.

    There are at most 16 buckets of equal width. The last one also counts all updates with a
    staleness of 2 · `workers` or more.
    """
    width = -(-2 * workers // 16)
    count = -(-2 * workers // width)
    counted = np.bincount(np.minimum(staleness // width, count - 1), minlength=count)
    return {bucket * width: int(number) for bucket, number in enumerate(counted)}


def staleness_metrics(staleness: np.ndarray, workers: int) -> dict[str, float]:
    """Returns `staleness_mean`, `staleness_maximum`, and a histogram. If its buckets are 4 wide,
    `staleness_8` counts the updates with a staleness from 8 to 11."""
    return {
        "staleness_mean": float(staleness.mean()) if len(staleness) else 0.0,
        "staleness_maximum": int(staleness.max(initial=0)),
        **{f"staleness_{first}": n for first, n in histogram(staleness, workers).items()},
    }


@dataclass(frozen=True)
class MergePolicy:
    """When the server uses the updates of workers to change its parameters."""

    kind: Literal["each", "buffer", "quorum"] = "each"
    count: int = 1
    """K or Q: number of updates required for a merge."""
    grace: float = 0.0
    """G: time that the server then waits for other updates (seconds)."""


class Event(NamedTuple):
    """A gradient of a worker, and its consequences."""

    worker: int
    seconds: float
    accepted: bool  # whether the worker sends an update after it, which the server accepts
    refused: bool  # whether the worker sends an update that is too stale
    staleness: int  # τ of the update: changes on the server since the worker fetched
    merged: int  # number of updates merged before the next event (0: no merge)
    fetching: tuple[int, ...]  # workers that fetch the server's parameters after that


@dataclass
class LocalStepTimeline:
    """The gradients of all workers, ordered by virtual time."""

    durations: Durations
    workers: int
    seed: int
    period: int
    """Number of gradients after which a worker sends an update."""
    policy: MergePolicy
    round_trip_seconds: float = 0.0
    """Time to send an update to the server and the parameters back."""
    maximum_staleness: int | None = None
    """The server refuses updates with more staleness."""

    def __post_init__(self) -> None:
        self._future = iter(self)
        self._events: list[Event] = []

    def before(self, step: int) -> list[Event]:
        """Returns the first `step` gradients."""
        self._simulate(step)
        return self._events[:step]

    def at(self, step: int) -> Event:
        """Returns the gradient of `step` (from 0)."""
        self._simulate(step + 1)
        return self._events[step]

    def _simulate(self, steps: int) -> None:
        self._events += itertools.islice(self._future, max(steps - len(self._events), 0))

    def __iter__(self) -> Iterator[Event]:
        next_durations = [
            durations_of(worker, self.durations, self.workers, self.seed)
            for worker in range(self.workers)
        ]
        gradients = [0] * self.workers  # number of gradients computed by each worker
        fetched = [0] * self.workers  # version of the server that each worker has fetched
        version = 0  # number of changes on the server
        pending = 0  # number of updates since the last merge
        waiting: list[int] = []
        deadline = math.inf  # of the merge for which they wait
        queue: list[tuple[float, int]] = []

        def start_gradient(worker: int, now: float) -> None:
            round_trip = 0.0
            if gradients[worker] % self.period == 0:
                fetched[worker] = version
                round_trip = self.round_trip_seconds
            heapq.heappush(queue, (now + next(next_durations[worker]) + round_trip, worker))

        for worker in range(self.workers):
            start_gradient(worker, 0.0)
        while True:
            now, worker = heapq.heappop(queue)
            gradients[worker] += 1
            is_sent = gradients[worker] % self.period == 0
            staleness = version - fetched[worker] if is_sent else 0
            refused = self.maximum_staleness is not None and staleness > self.maximum_staleness
            accepted = is_sent and not refused
            fetching = [worker] if refused or (accepted and self.policy.kind == "buffer") else []
            merged = 0

            if accepted and self.policy.kind == "each":
                version += 1
            elif accepted:
                pending += 1
            if self.policy.kind == "buffer" and pending == self.policy.count:
                merged = pending
                pending = 0
                version += 1
            if accepted and self.policy.kind == "quorum":
                waiting.append(worker)
                if pending == self.policy.count:
                    deadline = now + self.policy.grace
                if len(waiting) == self.workers:
                    deadline = now
            else:
                start_gradient(worker, now)

            # A quorum merges if its deadline comes before the end of the next gradient.
            if not queue or deadline < queue[0][0]:
                merged = pending
                pending = 0
                version += 1
                fetching += waiting
                while waiting:
                    start_gradient(waiting.pop(), deadline)
                deadline = math.inf
            yield Event(worker, now, accepted, refused, staleness, merged, tuple(fetching))


class Events(NamedTuple):
    """The updates of the server in order, [updates] each."""

    worker: np.ndarray  # int32: worker that computed the gradient
    staleness: np.ndarray  # int32: updates since that worker fetched
    seconds: np.ndarray  # float64: time of arrival
    refused: np.ndarray  # int32: number of gradients refused so far because of their staleness


class Arrivals:
    """Arrivals of gradients at an asynchronous server. Each is an update after a period of 1."""

    def __init__(
        self,
        durations: Durations,
        workers: int,
        seed: int,
        round_trip_seconds: float = 0.0,
        maximum_staleness: int | None = None,
    ):
        self.workers = workers
        self.timeline = LocalStepTimeline(
            durations, workers, seed, 1, MergePolicy(), round_trip_seconds, maximum_staleness
        )
        self._future = iter(self.timeline)
        self._refused = 0
        self._rows = np.zeros(0, [*zip(Events._fields, ("i4", "i4", "f8", "i4"), strict=True)])

    def before(self, step: int) -> Events:
        """Returns the first `step` updates."""
        if len(self._rows) < step:  # at least doubling, so that few steps copy the rows
            self._rows = np.append(self._rows, np.fromiter(self._later(), self._rows.dtype, step))
        return Events(*(self._rows[name][:step] for name in Events._fields))

    def _later(self) -> Iterator[tuple[int, int, float, int]]:
        for event in self._future:
            self._refused += event.refused
            if event.accepted:
                yield event.worker, event.staleness, event.seconds, self._refused
