"""Sources of examples, and the threads that read them.

An example is a dict of NumPy arrays, which may contain further dicts.

Sources wrap each other, and only the innermost one reads files or calls a user's code. The context
`reading` tells that one which workers it may use, and which seed and epoch augment its examples.
Evaluations and digests read without a seed, so nothing is augmented for them.
"""

import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from statistics import median
from typing import Any, Literal, NamedTuple, Protocol

import numpy as np

from research.base.outages import may_pass
from research.errors import RunError, UserError, in_one_line, place_of_error
from research.hosts.system.cpu import cores

Example = dict[str, Any]
"""`inputs` and `targets` of one example, or of several examples with a leading axis. Each of them
is an array, or a dict of arrays."""


class Source(Protocol):
    """A sequence of examples.

    A source may also have a method `rows(indexes) -> Example`, which returns several stacked
    examples faster than one at a time. `read_rows` uses it if it exists.
    """

    def __len__(self) -> int:
        """Returns the number of examples."""
        ...

    def __getitem__(self, index: int, /) -> Example:
        """Returns the example at `index`. Raises IndexError unless 0 <= index < len(self)."""
        ...


def read_rows(source: Source, indexes: np.ndarray) -> Example:
    """Returns several examples in the given order; every leaf has shape `[len(indexes), ...]`."""
    rows = getattr(source, "rows", None)
    if rows is not None:
        return rows(indexes)
    return map_arrays(lambda *arrays: np.stack(arrays), *(source[int(i)] for i in indexes))


def size_of(source: Source) -> int | None:
    """Returns the number of examples, or None for a stream."""
    return None if getattr(source, "is_stream", False) else len(source)


def at_step(source: Source, step: int) -> Source:
    """Returns the examples of a training `step`, which a method `at_step` may choose."""
    return source.at_step(step) if hasattr(source, "at_step") else source


class RowSource:
    """Base of the sources that define `rows`. It reads an example as one row."""

    _source: Any

    def __getitem__(self, index: int, /) -> Example:
        if not 0 <= index < len(self):
            raise IndexError(f"example {index} of {len(self)}")
        return map_arrays(lambda array: array[0], self.rows(np.array([index])))

    def __len__(self) -> int:
        """Returns the number of examples. By default, it is that of the `_source` that it wraps."""
        return len(self._source)

    def rows(self, indexes: np.ndarray) -> Example:
        """Returns several examples. Every leaf is `[len(indexes), ...]`."""
        raise NotImplementedError


def map_arrays(function: Callable[..., Any], example: Any, *others: Any) -> Any:
    """Returns `example` with `function(array, *arrays)` in place of each array. The `arrays` are
    those of the `others` with the same names."""
    if isinstance(example, Mapping):
        return {
            name: map_arrays(function, part, *(other[name] for other in others))
            for name, part in example.items()
        }
    return function(example, *others)


def weighted(examples: Example, factors: Any) -> Example:
    """Returns `examples` with their `weights` multiplied by `factors` [examples]. Examples without
    weights count as 1."""
    own = examples.get("weights")
    if own is not None:
        factors = factors.reshape(-1, *[1] * (own.ndim - 1)) * own.astype(np.float32)
    return {**examples, "weights": factors}


def split_first_axis(examples: Example, shape: tuple[int, ...]) -> Example:
    """Returns `examples` whose first axis is split into several axes, with the sizes `shape`."""
    return map_arrays(lambda array: array.reshape(*shape, *array.shape[1:]), examples)


def to_target_type(targets: Any) -> np.ndarray:
    """Returns `targets` as int32 if they are whole numbers, float32 if they are floats, or bool."""
    types = {"b": np.bool_, "f": np.float32}
    return targets.astype(types.get(targets.dtype.kind, np.int32), copy=False)


class Joined(RowSource):
    """Several sources as one.

    With `weights`, each source has this share of the examples. The largest source for its weight is
    there once, and the others are repeated.
    """

    def __init__(self, sources: Sequence[Source], weights: tuple[float, ...] = ()):
        self.sources = sources
        sizes = np.array([len(source) for source in sources], np.int64)
        if weights:
            shares = np.array(weights) / sum(weights)
            sizes = np.rint(shares * np.max(sizes / shares)).astype(np.int64)
        self._ends = np.cumsum(sizes)

    def __len__(self) -> int:
        return int(self._ends[-1])

    def rows(self, indexes: np.ndarray) -> Example:
        """Returns the examples at `indexes`, [rows, ...] each."""
        chosen = np.searchsorted(self._ends, indexes, side="right")
        order = np.argsort(chosen, kind="stable")
        parts = []
        for number in np.unique(chosen) if len(chosen) else [0]:
            source: Source = self.sources[number]
            first = self._ends[number - 1] if number else 0
            within = (indexes[chosen == number] - first) % len(source)
            parts.append(read_rows(source, within))
        places = np.argsort(order)
        return map_arrays(lambda *arrays: np.concatenate(arrays)[places], *parts)


class Bytes(NamedTuple):
    """Examples whose inputs are still bytes. The device computes `(inputs - mean) * factor`."""

    source: Any
    mean: np.ndarray
    factor: np.ndarray


def as_bytes(source: Any) -> Bytes | None:
    """Returns the examples of a source of images before their scaling, or None for others."""
    return source.as_bytes() if hasattr(source, "as_bytes") else None


# Workers ------------------------------------------------------------------------------------------

MAX_THREADS = 32
SLOW_SECONDS = 3e-4
"""Time to read an example above which threads are tried."""
CORES_FOR_PROCESSES = 8
"""Number of cores from which processes decode images. Python's lock would limit threads there."""

Threads = Literal["help", "may help", "harm"]
"""Effect of threads on the reading of a source, as far as it is known."""


class Workers:
    """The threads that read the examples of a batch side by side. Close them after their use.

    A user's source starts with one thread. If it is slow, more threads read one batch again. They
    stay if they are faster, and have read the same values.
    """

    def __init__(self, threads: int | None = None, processes: int | None = 0):
        """Takes the numbers of threads and of processes (None: a number that fits the source)."""
        self.threads, self.processes = threads, processes
        self.are_harmful = False
        """Whether threads would change the examples, so that a single one reads them."""
        self.has_processes = False
        """Whether processes can read these batches."""
        self.waited = 0.0
        """Seconds that the training loop has waited for examples."""
        self._pool: ThreadPoolExecutor | None = None
        self._batches, self._next_trial = 0, 0

    def map(self, read: Callable[[Any], Any], items: Sequence[Any], threads: Threads) -> list[Any]:
        """Returns `read(item)` for all `items`. Raises the error of the first one that fails."""
        if self.threads is None and threads == "help":
            self.threads = min(2 * cores(), MAX_THREADS)
        if self.threads is not None:
            return self._in_threads(read, items, self.threads)
        self._batches += 1
        self.are_harmful |= threads == "harm"
        if self.are_harmful or self._batches < self._next_trial or len(items) < 2:
            return [read(item) for item in items]
        results, times = [], [time.perf_counter()]
        for item in items:
            results.append(read(item))
            times.append(time.perf_counter())
        if median(np.diff(times)) > SLOW_SECONDS:
            self._try_threads(read, items, results, times[-1] - times[0])
        return results

    def advice(self, batches: Any) -> str:
        """Returns what would read these `batches` faster."""
        threads, processes = self.threads or 1, self.processes or 0
        more = f"--run.data-processes {max(cores() - 1, 2 * processes, 2)}"
        if size_of(getattr(batches, "source", ())) is None:
            return (
                "let the stream read ahead itself, as with num_workers of a DataLoader, or move "
                f"slow work into `transform`, and use --run.data-threads {max(2 * threads, 8)}"
            )
        if self.are_harmful:
            return (
                "one thread reads them, because they are random or share a file: use "
                "--run.data-threads 16 if threads can share them, or augment in `transform`"
            )
        if processes >= cores() or not self.has_processes:
            return (
                f"use more cores, or --run.data-threads {2 * threads} if reading waits for a disk"
            )
        return (
            f"use {more} if reading computes, or --run.data-threads {max(2 * threads, 8)} if it "
            "waits for a disk or a network"
        )

    def close(self) -> None:
        """Ends the threads, after the examples that they are reading."""
        if self._pool is not None:
            self._pool.shutdown(cancel_futures=True)

    def _try_threads(self, read: Any, items: Any, expected: list[Any], seconds: float) -> None:
        began, self.are_harmful = time.perf_counter(), True
        with suppress(UserError, ValueError):
            found = self._in_threads(read, items, MAX_THREADS)
            is_faster = time.perf_counter() - began < 0.8 * seconds
            self.are_harmful = not all(map(are_equal, found, expected))
            if is_faster and not self.are_harmful:
                self.threads = MAX_THREADS
        self._next_trial = 4 * self._batches

    def _in_threads(self, read: Any, items: Sequence[Any], threads: int) -> list[Any]:
        if threads == 1 or len(items) < 2:
            return [read(item) for item in items]
        self._pool = self._pool or ThreadPoolExecutor(threads, "data worker")
        settings, size = current()._replace(workers=None), -(-len(items) // (8 * threads))

        def read_some(start: int) -> list[Any]:
            _reading.set(settings)
            return [read(item) for item in items[start : start + size]]

        parts = self._pool.map(read_some, range(0, len(items), size))
        return [result for part in parts for result in part]


def are_equal(example: Any, other: Any) -> bool:
    """Returns whether two examples have the same arrays."""
    if not (isinstance(example, Mapping) and isinstance(other, Mapping)):
        return np.array_equal(example, other)
    return example.keys() == other.keys() and all(are_equal(example[n], other[n]) for n in other)


class Reading(NamedTuple):
    """The settings with which examples are read."""

    workers: Workers | None = None
    seed: int | None = None
    """Seed of the augmentation (None: the examples are not read for training)."""
    epoch: int = 0

    def generator(self, index: int) -> np.random.Generator:
        """Returns the generator of an example. Outside of training, it depends only on `index`."""
        key = [0, 0, index, 1] if self.seed is None else [self.seed, self.epoch, index]
        return np.random.default_rng(key)


_reading: ContextVar[Reading] = ContextVar("reading", default=Reading())  # noqa: B039
current = _reading.get


@contextmanager
def reading(**changes: Any) -> Iterator[None]:
    """Changes fields of the `current` settings, in this thread."""
    token = _reading.set(current()._replace(**changes))
    try:
        yield
    finally:
        _reading.reset(token)


def read_each(read: Callable[[Any], Any], items: Sequence[Any], threads: Threads) -> list[Any]:
    """Returns `read(item)` for all `items`, with the `current` workers."""
    if (workers := current().workers) is None:
        return [read(item) for item in items]
    return workers.map(read, items, threads)


def failure(error: Exception, where: str) -> UserError | RunError:
    """Returns an error for an exception of a user's code, with the user's file and line."""
    place = f" at {line}" if (line := place_of_error(error)) else ""
    if isinstance(error, RunError):
        return RunError(f"{where}: {error}")
    problem = f"{where} fails{place} with {in_one_line(error)}"
    if may_pass(error):
        return RunError(f"{problem}: check the network and the disk, and try again")
    return UserError(f"{problem}: correct the code or the data")
