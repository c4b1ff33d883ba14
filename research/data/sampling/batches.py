"""The examples in the batch of a step: a pure function of (seed, step).

The shuffle is computed, not stored. Any position of any epoch takes a few microseconds, and
checkpoints need no state of the data.

The permutation is the generalized Feistel cipher of Black and Rogaway 2002, "Ciphers with Arbitrary
Finite Domains" (CT-RSA). An index is written as `(left, right)` in a grid of `a × b >= n` cells.
Each round adds a hash of one half to the other, modulo its size. Results outside of the `n`
examples are enciphered again. (grain's `index_shuffle` uses a block of at least 2^16 positions, and
takes about 0.1 ms per index for 1,400 examples.)

grain reads the batches ahead, in a thread or in several processes.
"""

import hashlib
import math
import multiprocessing
import os
import signal
import sys
import threading
from collections.abc import Callable, Generator, Iterator, Sequence
from contextlib import ExitStack, closing
from functools import lru_cache, partial
from itertools import islice
from multiprocessing import resource_tracker
from typing import Any

import numpy as np

from research.base.piecewise import Piecewise
from research.base.user_code.modules import FileLoader
from research.data.dataset import LabeledArrays
from research.data.source import (
    CORES_FOR_PROCESSES,
    MAX_THREADS,
    Example,
    Source,
    Workers,
    current,
    map_arrays,
    read_rows,
    reading,
    weighted,
)
from research.errors import RunError, UserError, in_one_line
from research.hosts.launcher.signals import SIGNALS, blocked_signals
from research.hosts.system.cpu import cores

ROUNDS = 8
PREFETCHED_STEPS = 8
GROUP_STEPS, GROUP_VALUES = 32, 2**20
"""Largest numbers of steps and of input values that are read at once from arrays in memory."""
CLOSING_SECONDS = 10
"""Time that a run waits at its end for a batch that is still being read."""


class Batches:
    """An endless sequence of training batches, with a new shuffle in every epoch.

    The epochs follow each other without a gap: each step uses the positions after those of
    the step before it. So no example is dropped, and a batch may contain the end of one epoch
    and the start of the next. The batches do not depend on the number of hosts. Each host reads
    only its own rows.
    """

    def __init__(self, source: Source, batch: int | Piecewise[int], seed: int):
        """`batch` is the number of examples per step, over all hosts.

        Raises UserError if `source` has fewer examples.
        """
        self._sizes: Piecewise[int] = Piecewise.of(batch)
        _check_size(batch := self._sizes.at(0))
        self._order = getattr(source, "training_order", None)  # as that of a `Mixture`
        if batch > len(source) and self._order is None:
            raise UserError(
                f"--data.batch {batch} is more than the {len(source)} training examples: "
                f"use --data.batch {len(source)} or less, or train on more data"
            )
        if (largest := max(self._sizes.parts.values())) > len(source) and self._order is None:
            raise UserError(
                f"--run.batch-schedule reaches {largest}, which is more than the {len(source)} "
                "training examples: use smaller batches, or train on more data"
            )
        self.source = source
        self.batch = batch
        self.seed = seed
        self._offset = 0

    @property
    def examples(self) -> int:
        """Number of examples per step."""
        return self.batch

    def shift(self, offset: int) -> None:
        """Adds `offset` to all positions, for a run whose earlier steps had another batch size."""
        self._offset = offset

    def indexes(self, step: int) -> np.ndarray:
        """Returns the indexes of the examples in the batch of `step` (from 0), int64 `[batch]`."""
        return self._examples(step, np.arange(self._sizes.at(step)))

    def rows(self, step: int, rows: Sequence[int] | np.ndarray) -> Example:
        """Returns the given `rows` of the batch of `step`. Every leaf is `[len(rows), ...]`."""
        rows = np.asarray(rows, np.int64)
        return self.read(self.source, self._examples(step, rows), step, rows)

    def read(self, source: Source, indexes: np.ndarray, step: int, rows: np.ndarray) -> Example:
        """Returns the examples at `indexes`, augmented as in the epochs of these `rows`."""
        if isinstance(source, LabeledArrays):  # never augmented
            return source.rows(indexes)
        epochs = (self._offset + self._sizes.before(step) + rows) // len(self.source)
        first, last = (int(epochs.min()), int(epochs.max())) if len(rows) else (0, 0)
        parts = []
        for epoch in range(first, last + 1):
            with reading(seed=self.seed, epoch=epoch):
                parts.append(read_rows(source, indexes[epochs == epoch]))
        if len(parts) == 1:
            return parts[0]
        places = np.argsort(np.argsort(epochs, kind="stable"))  # of the rows in the parts
        return map_arrays(lambda *arrays: np.concatenate(arrays)[places], *parts)

    def iterate(
        self, start: int, rows: Sequence[int] | np.ndarray | Piecewise[np.ndarray]
    ) -> Generator[Example]:
        """Yields the given `rows` of the batches of steps `start`, `start + 1`, ...

        Workers prefetch them. They end when the iterator is closed or deleted.
        """
        if self._sizes.changes:
            at = Piecewise.of(rows).at
            return read_ahead(lambda n: self.rows(n, at(n)), start, PREFETCHED_STEPS, self.source)
        source, rows = self.source, np.asarray(rows, np.int64)
        values = len(rows) * source.inputs[0].size if type(source) is LabeledArrays else 0
        if type(self) is not Batches or not 0 < 2 * values <= GROUP_VALUES:
            return read_ahead(partial(self.rows, rows=rows), start, PREFETCHED_STEPS, source)
        # The shuffle and the change of threads take longer than reading a small batch.
        steps = min(GROUP_VALUES // values, GROUP_STEPS)
        of_group = (self.batch * np.arange(steps)[:, None] + rows).ravel()
        groups = read_ahead(lambda group: self.rows(start + group * steps, of_group), 0, 2, source)
        return _in_parts(groups, len(rows))

    def _examples(self, step: int, rows: np.ndarray) -> np.ndarray:
        if step < 0:
            raise ValueError(f"step {step} is negative")
        start = self._offset + self._sizes.before(step)
        if self._order is None:
            return in_epochs(start + rows, len(self.source), self.seed)
        # Without this shuffle, the rows of a replica could always come from the same source.
        positions = start + shuffled(rows, self._sizes.at(step), self.seed, -1 - step)
        return self._order(positions, self.seed, self._sizes.before)


def in_epochs(positions: np.ndarray, examples: int, seed: int) -> np.ndarray:
    """Returns the examples at `positions` of shuffled epochs that follow each other, int64."""
    epochs, indexes = np.divmod(positions, examples)
    for epoch in np.unique(epochs):
        in_epoch = epochs == epoch
        indexes[in_epoch] = shuffled(indexes[in_epoch], examples, seed, int(epoch))
    return indexes


def _in_parts(groups: Generator[Example], rows: int) -> Generator[Example]:
    """Yields the examples of each group in batches of so many `rows`."""
    with closing(groups):
        for group in groups:
            for first in range(0, len(group["inputs"]), rows):
                yield {name: leaf[first : first + rows] for name, leaf in group.items()}


def read_ahead(
    read: Callable[[int], Any], start: int, ahead: int, source: Source | None = None
) -> Generator[Any]:
    """Yields `read(start)`, `read(start + 1)`, ..., and prefetches up to `ahead` of them.

    One thread calls `read`, in this order and with the `current` workers. If `read` has no state
    and no secrets, and its `source` is given, processes can call it instead.
    """
    workers = current().workers or Workers()
    workers.has_processes = source is not None
    if source is None:
        if workers.processes:
            from research.hosts.group.log import warn_of_cost

            warn_of_cost(
                "--run.data-processes is ignored: threads read streams, and the batches of private "
                "and federated algorithms"
            )
        workers.processes = 0
    elif workers.processes is None:
        is_worth = getattr(source, "decodes_files", False) and cores() >= CORES_FOR_PROCESSES
        is_open = workers.threads is None
        workers.processes = min(cores() - 2, MAX_THREADS) if is_worth and is_open else 0
    if workers.processes:
        return _in_processes(_ReadInProcess(read, workers.threads), start, workers.processes)
    return _in_thread(read, start, ahead, workers)


def _in_thread(
    read: Callable[[int], Any], start: int, ahead: int, workers: Workers
) -> Generator[Any]:
    import grain  # takes more than a second, so it is imported only when needed

    threads: set[threading.Thread] = set()

    def read_with_workers(step: int) -> Any:
        threads.add(threading.current_thread())
        with reading(workers=workers):
            return read(step)

    steps = grain.MapDataset.range(start, sys.maxsize).map(read_with_workers)
    options = grain.ReadOptions(num_threads=1, prefetch_buffer_size=ahead)
    prefetched = iter(steps.to_iter_dataset(options))
    try:
        yield from prefetched
    finally:
        prefetched.close()
        if not sys.is_finalizing() and threading.current_thread() not in threads:
            for thread in [*threads]:
                thread.join(CLOSING_SECONDS)
            workers.close()


class _ReadInProcess:
    """The function that a worker process calls for each step."""

    def __init__(self, read: Callable[[int], Example], threads: int | None):
        self._read, self._workers = read, Workers(threads or 1)

    def __call__(self, step: int) -> Example | str:
        """Returns the batch, or the sentence of a UserError."""
        try:
            with reading(workers=self._workers):
                return self._read(step)
        except UserError as error:
            return str(error)


def _in_processes(read: _ReadInProcess, start: int, count: int) -> Generator[Any]:
    """Yields the batches that `count` processes read in turn. They arrive in shared memory."""
    import cloudpickle  # noqa: TID251 (grain sends `read` to its own children with it)
    import grain
    from absl import flags

    for name in flags.FLAGS:  # grain reads some of its flags even if no program has parsed them
        if name.startswith("grain_"):
            flags.FLAGS[name].present = True

    def checked(batch: Any) -> Example:
        if isinstance(batch, str):
            raise UserError(batch)
        return batch

    steps = grain.MapDataset.range(start, sys.maxsize).map(read)
    in_turn = steps.to_iter_dataset(grain.ReadOptions(num_threads=0, prefetch_buffer_size=0))
    options = grain.MultiprocessingOptions(num_workers=count, per_worker_buffer_size=1)
    with ExitStack() as running:
        with ExitStack() as starting:
            # The processes get the user's code as a copy. They must not run the user's script,
            # which would train again, and cannot import a config.
            main = vars(sys.modules["__main__"])
            hidden: dict[str, Any] = {n: main[n] for n in ("__file__", "__spec__") if n in main}
            starting.callback(lambda: main.update(hidden))
            main.update(dict.fromkeys(hidden))
            for module in [*sys.modules.values()]:
                if isinstance(getattr(module, "__dict__", {}).get("__loader__"), FileLoader):
                    cloudpickle.register_pickle_by_value(module)
                    starting.callback(cloudpickle.unregister_pickle_by_value, module)
            try:
                cloudpickle.dumps(read)
            except Exception as error:
                raise UserError(
                    f"--run.data-processes {count} needs data that can be copied to a process "
                    f"({in_one_line(error)}): open files in `__getitem__`, or use 0 processes"
                ) from error
            with blocked_signals(but=None):  # this process of Python frees the shared memory
                resource_tracker.ensure_running()  # unblocks two signals
            starting.enter_context(blocked_signals(but=None))
            batches = iter(in_turn.mp_prefetch(options, worker_init_fn=_begin_process))
            running.enter_context(closing(batches))
            running.push(_explain_crash)
            first = [*islice(batches, count)]  # now all processes have started
        while first:
            yield checked(first.pop(0))
        yield from map(checked, batches)


def _begin_process(number: int, count: int) -> None:
    """Leaves signals and accelerators to the run, and ends this process when the run is killed."""

    def follow(parent: Any) -> None:
        parent.join()
        os._exit(1)

    for name in SIGNALS:
        signal.signal(name, signal.SIG_IGN)
    if (jax := sys.modules.get("jax")) is not None:
        jax.config.update("jax_platforms", "cpu")
    os.environ.update(JAX_PLATFORMS="cpu", OMP_NUM_THREADS="1")
    threading.Thread(target=follow, args=[multiprocessing.parent_process()], daemon=True).start()


def _explain_crash(kind: Any, error: BaseException | None, traceback: Any) -> None:
    if isinstance(error, Exception) and not isinstance(error, UserError):
        raise RunError(
            f"a process that reads data has failed ({in_one_line(error)}): check the free memory "
            "and /dev/shm, or resume with --run.data-processes 0"
        ) from error


def evaluation_batches(
    source: Source, batch: int, rows: Sequence[int] | np.ndarray, limit: int = 0
) -> Iterator[Example]:
    """Yields every example once, in order, in batches of equal size.

    Each batch contains only the given `rows`, and every leaf is `[len(rows), ...]`. The leaf
    `weights`, float32 `[len(rows)]`, is 0 for padding in the last batch, and 1 for examples without
    weights of their own.

    `limit` is the maximum number of batches (0: no limit). Their examples are spread evenly over
    the source, because the first ones may all come from the same file.
    """
    _check_size(batch)
    chosen = evaluated_examples(len(source), batch, limit)
    rows = np.asarray(rows, np.int64)
    for start in range(0, len(chosen), batch):
        positions = start + rows
        weights = (positions < len(chosen)).astype(np.float32)
        examples = read_rows(source, chosen[np.minimum(positions, len(chosen) - 1)])
        yield weighted(examples, weights)


def evaluated_examples(count: int, batch: int, limit: int = 0) -> np.ndarray:
    """Returns the indexes that `evaluation_batches` reads from `count` examples, int64,
    ascending."""
    if limit and limit * batch < count:
        # [limit * batch], strictly increasing because the distance is more than 1
        return np.arange(limit * batch) * count // (limit * batch)
    return np.arange(count)


def _check_size(batch: int) -> None:
    if batch < 1:
        raise UserError(f"--data.batch must be 1 or more, but is {batch}")


def shuffled(positions: np.ndarray, examples: int, seed: int, epoch: int) -> np.ndarray:
    """Returns the examples at the given `positions` in the shuffle of an epoch, int64 `[...]`.

    For each (seed, epoch), this is a permutation of 0 to `examples - 1`. Over many epochs, all
    examples are equally likely at each position. This is only approximate for fewer than 10
    examples: within 3 % for 5.
    """
    left_size = math.isqrt(examples - 1) + 1
    right_size = -(-examples // left_size)
    keys = _keys(seed, epoch)
    indexes = _encipher(positions, left_size, right_size, keys)
    # left_size * right_size < examples + left_size, so few indexes need another pass.
    while (outside := indexes >= examples).any():
        indexes[outside] = _encipher(indexes[outside], left_size, right_size, keys)
    return indexes


def _encipher(indexes: np.ndarray, left_size: int, right_size: int, keys: np.ndarray) -> np.ndarray:
    left, right = np.divmod(indexes.astype(np.uint64), np.uint64(right_size))
    for i in range(0, ROUNDS, 2):
        left = (left + _hash(right + keys[i])) % np.uint64(left_size)
        right = (right + _hash(left + keys[i + 1])) % np.uint64(right_size)
    return (left * np.uint64(right_size) + right).astype(np.int64)


def _hash(values: np.ndarray) -> np.ndarray:
    """Returns a 32-bit hash of 64-bit `values`, which it overwrites: multiply, shift, multiply.

    Without the shift, a round would be affine. The odd factors are those of SplitMix64 (Steele, Lea
    and Flood 2014).
    """
    values *= np.uint64(0xBF58476D1CE4E5B9)
    values ^= values >> np.uint64(32)
    values *= np.uint64(0x94D049BB133111EB)
    values >>= np.uint64(32)
    return values


@lru_cache(maxsize=256)
def _keys(seed: int, epoch: int) -> np.ndarray:
    """Returns the round keys, uint64 `[ROUNDS]`. Different seeds and epochs have unrelated keys."""
    digest = hashlib.blake2b(f"{seed} {epoch}".encode(), digest_size=8 * ROUNDS).digest()
    return np.frombuffer(digest, "<u8").astype(np.uint64)
