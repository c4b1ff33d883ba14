"""Streams: training examples that come one after another, without a size or random access.

    stream                          part of a host                   a resume
    grain IterDataset               a slice of its source            restores its state
    Hugging Face IterableDataset    its shards, or every n-th row    restores its state
    function(part, parts)           what the function returns        reads up to the position
    function(), DataLoader, other   its rows of each batch           reads up to the position

In the last case, and if validation examples are held out, each host reads the whole stream. It
transforms only its own rows, and the batches are the same for any number of hosts. The state of a
Hugging Face data set lacks its shuffle buffer, so a shuffled one is also read up to the position.

A position has the digest of an example, which a resume verifies. If a library's state leads to
another example, the resume reads up to the position instead.

A stream may repeat, so training skips every example that has the content of a held-out one.
"""

import json
import signal
import sys
import threading
from collections import deque
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping, Sequence, Sized
from concurrent.futures import Future
from contextlib import ExitStack, closing, contextmanager, suppress
from copy import deepcopy
from functools import cached_property, partial
from itertools import chain, islice
from typing import Any, NamedTuple, NoReturn

import numpy as np

from research.base.outages import retried
from research.base.piecewise import Piecewise
from research.base.positions import (
    below,
    digest_of_example,
    has_shuffle_buffer,
    refuse_other_examples,
)
from research.base.risks import acceptance, refuse_unless_accepted
from research.base.signatures import signature_of
from research.data.dataset import Scaling
from research.data.sampling.batches import PREFETCHED_STEPS, read_ahead
from research.data.source import (
    Bytes,
    Example,
    failure,
    map_arrays,
    read_each,
    reading,
    weighted,
)
from research.data.user_examples import (
    SAMPLED,
    Fingerprint,
    Preparation,
    checked_example,
    count,
    digest_of,
    is_sequence,
    leaves,
    seeding,
    stacked,
)
from research.errors import RunError, UserError
from research.hosts.launcher.signals import blocked_signals

MAX_EXAMPLES, MAX_BYTES = 2**16, 2**29
"""Limits of the examples of a stream that are kept in memory."""
AGREED_STEPS = 4
"""Number of steps for which several hosts tell each other at once that they have examples."""

NO_SIZE = (
    "the training examples are a stream, but this needs their number or their indexes (ε is not "
    "defined without them, and streams are not implemented for clients, ensembles, canaries, "
    "distillation, class weights and Ray workers): use --algorithm synchronous or diloco without "
    "these, or give a list or a sequence with `__len__` and `__getitem__`"
)


def has_class(value: Any, module: str, name: str) -> bool:
    """Returns whether `value` has a class of a library, without importing it."""
    return isinstance(value, getattr(sys.modules.get(module), name, ()))


def is_loader(value: Any) -> bool:
    """Returns whether `value` is a DataLoader of PyTorch."""
    return has_class(value, "torch.utils.data", "DataLoader")


def _is_of_hub(value: Any) -> bool:
    return has_class(value, "datasets", "IterableDataset")


def is_of_grain(value: Any) -> bool:
    """Returns whether `value` is an IterDataset of grain."""
    return has_class(value, "grain", "IterDataset")


def _is_function(value: Any) -> bool:
    return callable(value) and not isinstance(value, Iterable)


class _Long:
    """An iterable that is too long for the memory. Of an iterator, it keeps the first examples."""

    def __init__(self, examples: Iterable[Any], first: list[Any]):
        self._examples, self._is_used = examples, False
        self.first = first if isinstance(examples, Iterator) else None

    def __iter__(self) -> Iterator[Any]:
        if self.first is None:
            yield from self._examples
            return
        yield from self.first
        if self._is_used:
            raise UserError("this iterator was read before: give a function that returns a new one")
        self._is_used = True
        yield from chain(self._examples)  # `chain` keeps a generator open


def is_stream(value: Any) -> bool:
    """Returns whether a `settled` value is a stream."""
    if not is_sequence(value):
        return False
    if (
        is_loader(value)
        or _is_of_hub(value)
        or has_class(value, "torch.utils.data", "IterableDataset")
    ):
        return True
    if isinstance(value, Sized):
        return has_class(value, "grain", "MapDataset") and len(value) == sys.maxsize
    return _is_function(value) or isinstance(value, _Long) or is_of_grain(value)


def settled(value: Any, where: str) -> Any:
    """Returns a plain iterable as a list if it is short, or else as a stream. Other values stay."""
    is_plain = is_sequence(value) and isinstance(value, Iterable) and not is_stream(value)
    if not is_plain or isinstance(value, Sized):
        return value
    first: list[Any] = []
    with _explained(lambda: f"{where}: example {len(first)}"):
        size = 0
        for example in value:
            first.append(example)
            size += bytes_of(example)
            if len(first) >= MAX_EXAMPLES or size >= MAX_BYTES:
                return _Long(value, first)
    return first


def bytes_of(value: Any) -> int:
    """Returns the approximate size of an example."""
    if isinstance(value, Mapping | tuple):
        return sum(map(bytes_of, value.values() if isinstance(value, Mapping) else value))
    if isinstance(value, list):
        return sum(map(bytes_of, value)) if len(value) <= 2 else len(value) * bytes_of(value[0])
    return getattr(value, "nbytes", None) or sys.getsizeof(value)


@contextmanager
def _explained(where: Callable[[], str]) -> Iterator[None]:
    try:
        yield
    except UserError:
        raise
    except Exception as error:
        raise failure(error, where()) from error


# One pass over a stream ---------------------------------------------------------------------------


def _slice(node: Any, part: slice) -> None:
    """Restricts the sources of a grain pipeline. Raises ValueError if one has no slices."""
    if hasattr(node, "set_slice"):
        node.set_slice(part)
        return
    if not node.parents:
        raise ValueError("a source has no slices")
    for parent in node.parents:
        _slice(parent, part)


def _unbatched(batch: Any) -> list[Any]:
    """Returns the examples of a batch whose arrays are `[examples, ...]`."""
    if isinstance(batch, Mapping):
        return [dict(zip(batch, row, strict=True)) for row in _unbatched(tuple(batch.values()))]
    if isinstance(batch, tuple | list) and not all(isinstance(x, str | int | float) for x in batch):
        return [*zip(*map(_unbatched, batch), strict=True)]
    return list(batch if isinstance(batch, tuple | list) else np.asarray(batch))


def _started(loader: Any) -> Any:
    """Returns the iterator of a DataLoader. A plain thread forks its workers: forked from a thread
    of a pool, they would fail at their exit."""
    result: Future[Any] = Future()

    def start() -> None:
        try:
            with blocked_signals(but=signal.SIGTERM):  # with which the loader ends its workers
                result.set_result(iter(loader))
        except Exception as error:
            result.set_exception(error)

    threading.Thread(target=start, daemon=True).start()
    return result.result()


class _Pass:
    """The examples of one part of a stream in one epoch, and the position among them."""

    def __init__(self, stream: "Stream", seed: int, epoch: int, part: int = 0, parts: int = 1):
        self.count = 0
        self._stream = stream
        self._last: object = None  # the example before the position
        self._deferred: Exception | None = None  # from a look at the next example
        self._seed, self._pending = seed + epoch, deque[Any]()
        self._before: Any = None  # the state before the batch whose examples are pending
        self._taken, self._is_new = 0, True
        self._get: Any = None
        self._set: Any = None
        value = self._value = stream.opened(part, parts)
        self._is_batched = stream.batched
        self._iterator: Any = None
        if is_loader(value):
            self._is_batched |= value.batch_sampler is not None
        elif is_of_grain(value):
            self._is_batched |= any("Batch" in type(x).__name__ for x in below(value, "parents"))
            self._iterator = iter(value)
            self._get, self._set = self._iterator.get_state, self._iterator.set_state
        elif _is_of_hub(value):
            # The data set keeps its own state and epoch, and shares both with a `copy`.
            fields = vars(value) | {"_epoch": value.epoch + epoch}
            vars(value := object.__new__(type(value))).update(fields)
            self._value = value
            if hasattr(value, "_ex_iterable") and not has_shuffle_buffer(value):
                self._get, self._set = value.state_dict, value.load_state_dict

    def __iter__(self) -> "_Pass":
        return self

    def __next__(self) -> Any:
        self._fill(keeps_state=self._is_batched)
        self.count, self._taken = self.count + 1, self._taken + 1
        self._last = self._pending.popleft()
        return self._last

    def position(self) -> dict[str, Any]:
        """Returns the number of examples so far, a state, the examples since that state, and the
        digest of the `next` or the `last` example."""
        state, since = (self._before, self._taken) if self._pending else (self._state(), 0)
        position = {"count": self.count, "state": state, "since": since}
        if self._stream.fingerprint.random:  # no example has the same digest twice
            return position
        if state is None:  # a resume passes the last example, and the next one may never come
            return position | {"last": self._digest(self._last)}
        try:
            return position | {"next": self._next_digest()}
        except Exception as error:  # of the user's stream, and it belongs to the next batch
            self._deferred = error
            return position

    def is_at(self, position: Mapping[str, object]) -> bool:
        """Returns whether this pass has the example whose digest is in `position`, if any is."""
        if "next" in position:
            return position["next"] == self._next_digest()
        return "last" not in position or position["last"] == self._digest(self._last)

    def move_to(self, position: Mapping[str, Any]) -> None:
        """Continues at a `position`, of which `count` is enough."""
        skipped = position["count"]
        if position.get("state") is not None and self._set is not None:
            self._set(position["state"])
            self.count, skipped = skipped - position["since"], position["since"]
        self._stream.skip(self, skipped)

    def close(self) -> None:
        """Ends the threads and processes of the iterator."""
        iterator, self._iterator = self._iterator, iter(())
        if hasattr(iterator, "close"):
            iterator.close()
        elif is_loader(self._value) and hasattr(iterator, "_shutdown_workers"):
            iterator._shutdown_workers()  # an error's traceback would keep them, or the loader
            self._value._iterator = None

    def _fill(self, keeps_state: bool) -> None:
        """Reads until an example is pending. Raises StopIteration at the end."""
        if self._deferred is not None:
            raise self._deferred
        while not self._pending:
            self._before = self._state() if keeps_state else None
            self._taken = 0
            element = self._element()
            self._pending.extend(_unbatched(element) if self._is_batched else [element])

    def _next_digest(self) -> str:
        try:
            self._fill(keeps_state=True)
        except StopIteration as end:
            self._deferred = end
            return "end"
        return self._digest(self._pending[0])

    def _digest(self, example: object) -> str:
        if example is not None:
            with suppress(UserError):  # its batch reports a bad example
                return self._stream.content_of(example, self.count).hex()[:16]
        return ""

    def _element(self) -> Any:
        if not self._is_new:
            return next(self._iterator)
        self._is_new = False
        with ExitStack() as stack:
            if is_loader(self._value):  # it chooses its order, and seeds its workers
                stack.enter_context(seeding(self._value, self._seed % 2**32))()
                self._iterator = _started(self._value)
            if self._iterator is None:
                self._iterator = iter(self._value)
            return next(self._iterator)

    def _state(self) -> Any:
        """Returns the state of the library's iterator, or None unless JSON can hold it."""
        if self._get is not None and not self._is_new:
            with suppress(TypeError, ValueError, NotImplementedError):
                if (stored := json.loads(json.dumps(state := self._get()))) == state:
                    return stored
        return None


class _SteadyPass:
    """A pass that opens its stream again after an error that may pass, and continues there."""

    def __init__(self, stream: "Stream", *which: int, start: Mapping[str, Any] | None = None):
        self._open, self._known = partial(_Pass, stream, *which), dict(start or {"count": 0})
        self._stream = stream
        self._is_iterator = isinstance(stream.value, _Long) and stream.value.first is not None
        self._pass: _Pass | None = None
        self._error: Exception | None = None
        self.count: int = self._known["count"]

    def __iter__(self) -> Iterator[Any]:
        while found := self._next() if self._is_iterator else retried(self._next):
            self.count += 1
            yield found[0]

    def position(self) -> dict[str, Any]:
        self._known = self._pass.position() if self._pass else self._known
        return self._known

    def close(self) -> None:
        if self._pass is not None:
            self._pass.close()

    def _open_at_known(self) -> _Pass:
        """Returns a new pass at the last known position. Refuses another example there."""
        known = self._known
        place = f"its position, after {known['count']:,} examples"
        self._pass = self._open()  # so that an error closes it
        self._pass.move_to(known)
        if known.get("state") is not None and not self._pass.is_at(known):
            print(
                f"warning: the stream's state does not restore {place}: reading up to there",
                file=sys.stderr,
            )
            self._pass.close()
            self._pass = self._open()
            self._pass.move_to({"count": known["count"]})
        if not self._pass.is_at(known):
            cause = f"the stream now has another example at {place}"
            refuse_other_examples(cause, "keep the stream's content and order fixed")
        return self._pass

    def _next(self) -> list[Any]:
        try:
            if self._pass is None:
                self._pass = self._open_at_known()
                self._stream.skip(self._pass, self.count - self._known["count"])
                if self._error is not None:
                    if self._pass.count < self.count:  # the function gave the same iterator
                        raise self._error
                    problem = f"{type(self._error).__name__} at example {self.count:,}"
                    print(f"warning: reopened the stream after {problem}", file=sys.stderr)
            return [*islice(self._pass, 1)]
        except Exception as error:
            self.close()
            self._pass, self._error = None, error
            raise


# The source and its batches -----------------------------------------------------------------------


class Stream:
    """The examples of a stream. What needs their number or their indexes raises UserError."""

    is_stream = True
    is_padded = False
    """Whether examples of weight 0 fill the batches of a part that has ended."""
    scaling: Scaling | None = None
    """Standardization of the inputs, if they are images."""

    def __init__(self, value: Any, where: str, batched: bool = False, epochs: int = 1):
        """`value` yields whole batches if it is `batched`. It is read `epochs` times."""
        self.value, self.where, self.batched, self.epochs = value, where, batched, epochs
        self.preparation = Preparation()
        self.held_out: frozenset[int] = frozenset()
        """Indexes of the held-out examples. They also find those that a DataLoader augments."""
        self.contents: frozenset[bytes] = frozenset()  # of the held-out examples
        self.leak = ""
        """Why training cannot leave out all held-out examples, and the fix (empty: it can)."""
        self.nominal_sizes = [0, 0]
        """Numbers of validation and test examples, had the first examples no copies."""
        self.is_stopping: Callable[[], bool] | None = None
        """Returns whether the run that reads this stream is about to stop."""

    def __len__(self) -> NoReturn:
        raise UserError(NO_SIZE)

    def __getitem__(self, index: int, /) -> NoReturn:
        raise UserError(NO_SIZE)

    @property
    def targets(self) -> NoReturn:
        raise UserError(NO_SIZE)

    def skip(self, examples: Iterator[object], number: int) -> None:
        """Reads past a `number` of examples. That can take hours, so a stop raises RunError."""
        for _ in islice(examples, number):
            if self.is_stopping is not None and self.is_stopping():
                raise RunError("the run stops before the stream has reached its position")

    def opened(self, part: int, parts: int) -> Any:
        """Returns an iterable with one of `parts` parts."""
        value = self.value
        if _is_function(value):
            value = value(part=part, parts=parts) if self._takes_parts else value()
            if not isinstance(value, Iterable):
                raise UserError(
                    f"the function of {self.where} returns a {type(value).__name__}, but must "
                    "return an iterator of examples, or yield them"
                )
        if has_class(value, "grain", "MapDataset"):
            value = value.to_iter_dataset()
        if parts > 1 and not self._takes_parts and _is_of_hub(value):
            from datasets.distributed import split_dataset_by_node

            return split_dataset_by_node(value, part, parts)
        if parts > 1 and not self._takes_parts:
            _slice(value := deepcopy(value), slice(part, None, parts))
        return value

    @cached_property
    def _takes_parts(self) -> bool:
        return _is_function(self.value) and "parts" in signature_of(self.value).parameters

    @cached_property
    def has_parts(self) -> bool:
        """Whether a host can read its part without the others."""
        if self.held_out or self._takes_parts:
            return not self.held_out
        if _is_of_hub(value := self.opened(0, 1)) or is_of_grain(value):
            with suppress(ValueError, TypeError):  # it cannot be copied or sliced
                self.opened(0, 2)
                return True
        return False

    def first(self, limit: int) -> Generator[Any]:
        """Yields the first examples as the user gives them. Raises UserError if there is none."""
        number = 0
        with (
            _explained(lambda: f"{self.where}: example {number}"),
            closing(_SteadyPass(self, 0, 0)) as examples,
        ):
            for example in islice(examples, limit):
                yield example
                number += 1
        if not number:
            raise UserError(f"{self.where} has no examples")

    def readable(self, limit: int) -> int:
        """Returns how many of the first `limit` examples can be read without using them up."""
        kept = self.value.first if isinstance(self.value, _Long) else None
        return min(limit, len(kept)) if kept else limit

    def prepared(self, example: Any, index: int) -> Example:
        """Returns an example after its transform, in the types that the models use."""
        where = f"{self.where}: example {index}"
        return checked_example(lambda: self.preparation(example, index), where)

    def collected(self, limit: int, chosen: Sequence[int] | None = None) -> Example:
        """Returns the first examples, or the `chosen` ones, as long as they fit into MAX_BYTES."""
        found, size, wanted = dict[int, Example](), 0, {*(chosen or range(limit))}
        with closing(self.first(limit)) as examples:
            for index, example in enumerate(examples):
                if index in wanted:
                    found[index] = self.prepared(example, index)
                    if (size := size + bytes_of(found[index])) >= MAX_BYTES:
                        break
        return stacked([*found.values()], [*found], self.where)

    @cached_property
    def head(self) -> Example:
        """The first examples, before augmentation and scaling."""
        return self.collected(SAMPLED)

    def sample(self) -> Example:
        """Returns the first examples, as a model gets them."""
        return self.head if self.scaling is None else self.scaling(self.head)

    @cached_property
    def fingerprint(self) -> Fingerprint:
        """The digest of the first examples, without the arrays that differ in a second pass."""
        one, other = dict(leaves(self.head)), dict(leaves(self.collected(SAMPLED)))
        random = tuple(name for name in one if not np.array_equal(one[name], other.get(name, ())))
        fixed = {name: array[:0] if name in random else array for name, array in one.items()}
        return Fingerprint(digest_of(fixed), random)

    def is_held_out(self, example: Any, index: int) -> bool:
        """Returns whether training must skip an example, as the user gives it."""
        if index in self.held_out:
            return True
        return bool(self.contents) and self.content_of(example, index) in self.contents

    def content_of(self, example: Any, index: int) -> bytes:
        """Returns the digest of an example before the run's augmentation."""
        steps = self.preparation
        with suppress(TypeError, ValueError):  # or only the transform can read it
            content = example if steps.evaluation_transform else steps.columns(example)
            return digest_of_example(content)
        with reading(seed=None):
            where = f"{self.where}: example {index}"
            return digest_of_example(checked_example(lambda: steps(example, 0), where))

    @property
    def scale_of_last_axis(self) -> Any:
        """The mean and the deviation of the channels, or None."""
        return self.scaling and self.scaling.scale_of_last_axis

    def as_bytes(self) -> Bytes | None:
        """Returns the stream itself if it has images: its batches are never scaled on the host."""
        scaling = self.scaling
        return None if scaling is None else Bytes(self, scaling.mean, scaling.factor)


class _Batch(NamedTuple):
    """The rows of a host, and the position after them."""

    rows: Example
    indexes: list[int]
    position: dict[str, Any]
    is_padding: bool


class _Reader:
    """Reads the batches of one part in order, through all epochs."""

    def __init__(self, stream: Stream, seed: int, part: int, parts: int, position: dict[str, Any]):
        self._stream, self._seed, self._part, self._parts = stream, seed, part, parts
        self._start, self._epoch = position, position["epoch"]
        self._pass: _SteadyPass | None = None
        self._held_out: int = position.get("held_out", 0)  # examples that were skipped as such
        self.skipped = 0
        """Number of examples to leave out before the next batch."""
        self.left_over = 0
        """Number of examples at the end that fill no batch."""

    def read(self, size: int, rows: Sequence[int]) -> _Batch | None:
        """Returns some `rows` of the next `size` examples, or None at the end."""
        stream = self._stream
        stream.skip(self._examples, max(self.skipped, 0))
        self.skipped = 0
        taken = [*islice(self._examples, size)]
        if (len(taken) < size and not stream.is_padded) or self._pass is None:
            self.left_over += len(taken)
            return None
        # This comes first, because a transform may change an example in place.
        position = {"epoch": self._epoch, "held_out": self._held_out, **self._pass.position()}
        own = [taken[row] for row in rows if row < len(taken)]

        def prepared(item: tuple[Any, int, int]) -> Example:
            with reading(seed=self._seed, epoch=item[1]):
                return stream.prepared(item[0], item[2])

        indexes = [index for _, _, index in own]
        found, examples = read_each(prepared, own, "may help") if own else [], stream.head
        examples = stacked(found, indexes, stream.where, stream.head) if own else examples
        if stream.is_padded:
            is_real = np.asarray(rows) < len(taken)
            chosen = np.where(is_real, is_real.cumsum() - 1, np.arange(len(rows)) % count(examples))
            examples = weighted(map_arrays(lambda x: x[chosen], examples), is_real.astype("f4"))
        return _Batch(examples, indexes, position, not taken)

    def close(self) -> None:
        with suppress(ValueError):  # a generator that hangs is still running
            if self._pass is not None:
                self._pass.close()

    @cached_property
    def _examples(self) -> Iterator[tuple[Any, int, int]]:
        """The examples with their epochs and indexes."""
        stream, part, parts = self._stream, self._part, self._parts

        def index() -> int:  # of the next example
            return (self._pass.count if self._pass else 0) * parts + part

        with _explained(lambda: f"{stream.where}: example {index()}"):
            for epoch in range(self._start["epoch"], stream.epochs):
                self.close()
                # Only its place shows an example that the stream augments, so the order must stay.
                order = (0, 0) if stream.held_out else (self._seed, epoch)
                self._epoch, start = epoch, self._start if epoch == self._start["epoch"] else None
                self._pass = _SteadyPass(stream, *order, part, parts, start=start)
                in_a_row = 0
                for example in self._pass:
                    if not stream.is_held_out(example, own := index() - parts):
                        in_a_row = 0
                        yield example, epoch, own
                        continue
                    self._held_out, in_a_row = self._held_out + 1, in_a_row + 1
                    if in_a_row == MAX_EXAMPLES:  # it may never end
                        raise UserError(
                            f"{stream.where}: {in_a_row:,} examples in a row, up to example {own}, "
                            "equal held-out ones: give separate validation examples"
                        )


class StreamBatches:
    """The training batches of a stream. The interface is that of `Batches`, with a position."""

    def __init__(self, source: Stream, batch: int | Piecewise[int], seed: int, steps: int):
        """`batch` is the number of examples per step, over all hosts, in a run of `steps`."""
        self.source, self._sizes = source, Piecewise.of(batch)
        self.batch = self.examples = self._sizes.at(0)
        self._seed, self._steps = seed, steps
        self._first: dict[str, Any] = {"examples": 0, "parts": [{"epoch": 0, "count": 0}]}
        self._saved = self._first
        self._offset, self._used = 0, 0  # examples of all hosts
        self._position: tuple[int, dict[str, Any]] | None = None  # of this host's part
        self._indexes: dict[int, list[int]] = {}
        self._parts = 1
        self.has_failed = False
        """Whether all hosts have got an error in place of the same batch."""
        self.is_exhausted = False
        """Whether a batch was requested after the last one."""
        self.end = ""
        """A sentence about the end of the stream, as soon as its last batch is yielded."""

    def shift(self, offset: int) -> None:
        """Says that step `s` begins `offset` examples later, as `Batches.shift` does.
        Examples from the position up to there are skipped."""
        self._offset = offset

    def indexes(self, step: int) -> np.ndarray:
        """Returns the places in the stream of this host's examples in a recent `step`."""
        return np.array(self._indexes.get(step, ()), np.int64)

    def rows(self, step: int, rows: Sequence[int] | np.ndarray) -> Example:
        """Returns examples with the shapes of a batch, for `step` 0 only."""
        if step:
            raise UserError(NO_SIZE)
        chosen = np.asarray(rows) % count(self.source.head)
        found = map_arrays(lambda array: array[chosen], self.source.sample())
        return weighted(found, np.ones(len(chosen), np.float32)) if self.source.is_padded else found

    def metrics(self) -> dict[str, int]:
        """Returns the number of held-out examples that were skipped up to the last batch."""
        if not self.source.held_out or self._position is None:
            return {}
        return {"held_out_skipped": self._position[1]["held_out"]}

    def position(self) -> str:
        """Returns the positions of all parts after the last batch, as JSON. All processes call."""
        if self._position is None:
            return json.dumps(self._saved)
        parts = [position for _, position in sorted(dict(_gathered(self._position)).items())]
        digest = self.source.fingerprint.digest
        return json.dumps({"digest": digest, "examples": self._used, "parts": parts})

    def restore(self, position: str, step: int) -> None:
        """Continues at the `position` of `step`, unless it is in other data, as after a branch."""
        saved = json.loads(position)
        is_ahead = saved["examples"] > self._offset + self._sizes.before(step)
        if saved.get("digest") == self.source.fingerprint.digest and not is_ahead:
            self._saved = saved

    def iterate(
        self, start: int, rows: Sequence[int] | np.ndarray | Piecewise[np.ndarray]
    ) -> Generator[Example]:
        """Yields the given `rows` of the next batches, of which the first one is that of `start`.

        All processes must call. Raises UserError if the stream has no further batch.
        """
        if self._saved["examples"] > self._offset + self._sizes.before(start):  # Steppers go back
            self._saved = self._first
        of_steps = Piecewise.of(rows).map(lambda own: [*map(int, own)])
        part, parts = self._part(of_steps.at(0))
        reader = _Reader(self.source, self._seed, part, parts, self._start_of(part, parts))
        reader.skipped = (
            self._offset + self._sizes.before(start) - self._saved["examples"]
        ) // parts

        accepted = acceptance()  # the thread that reads may find another example

        def read(step: int) -> list[Any]:  # grain would skip None
            own = of_steps.at(step)
            taken = (self._sizes.at(step), own) if parts == 1 else (len(own), range(len(own)))
            try:
                with accepted():
                    batch = reader.read(*taken)
            except (UserError, RunError) as error:
                return [error]
            return [] if batch is None else [batch]

        return self._in_step(read_ahead(read, start, PREFETCHED_STEPS), reader, start, part)

    def _in_step(
        self, batches: Generator[Any], reader: _Reader, start: int, part: int
    ) -> Generator[Example]:
        """Yields a batch when all hosts have it, and know whether they have the next one."""
        from research.hosts.group import processes

        ready, has_ended = deque[Any](), False
        at_once, self.end = AGREED_STEPS if processes.count() > 1 else 1, ""
        with closing(reader), closing(batches):
            for step in range(start, sys.maxsize):
                while len(ready) < 1 + (step + 1 < self._steps) and not has_ended:
                    own = [*chain.from_iterable(islice(batches, at_once))]
                    found = _agreed(own)
                    ready.extend(found)
                    has_error = any(isinstance(batch, Exception) for batch in found)
                    has_ended = len(found) < at_once or has_error
                    if has_ended and not has_error and step + len(ready) < self._steps:
                        ready.extend(self._errors_at_end(len(own) - len(found), batches))
                if not ready:
                    self.is_exhausted = True
                    raise UserError(
                        f"the stream has no further batch of {self._sizes.at(step)} examples "
                        f"after step {step}: give it more examples, or more --data.epochs"
                    )
                if isinstance(batch := ready.popleft(), Exception):
                    self.has_failed = True
                    raise batch
                self._position, self._indexes[step] = (part, batch.position), batch.indexes
                self._used = self._offset + self._sizes.before(step + 1)
                self._indexes.pop(step - PREFETCHED_STEPS, None)
                if not ready and step + 1 < self._steps:
                    self.end = f"{reader.left_over:,} examples are left over"
                    if self._parts > 1 and not self.source.is_padded:
                        self.end = "a host's part has ended; --run.pad-streams True reads the rest"
                yield batch.rows

    def _errors_at_end(self, unused: int, batches: Iterator[list[Any]]) -> list[UserError]:
        """Returns an error if one part has ended, and another has more than a batch left.

        This host has read `unused` batches that no step takes. All processes call.
        """
        if self._parts == 1 or self.source.is_padded:
            return []
        unused += sum(map(len, islice(batches, 2)))
        try:
            if max(_gathered(unused)) > 1:
                cause = "one host's part of the stream has ended, and others have examples left"
                fix = "resume with --run.pad-streams True to train on them"
                refuse_unless_accepted("uneven-examples", cause, fix)
        except UserError as error:
            return [error]
        return []

    def _part(self, rows: list[int]) -> tuple[int, int]:
        """Returns the part of this host, and the number of parts. Hosts with equal rows share
        one."""
        digests, of_hosts = zip(*_gathered([self.source.fingerprint.digest, rows]), strict=True)
        if len(set(digests)) > 1:
            raise UserError(
                "the hosts have different streams: give all the same one, without a "
                "DistributedSampler or a split by node, or a function of `part` and `parts`"
            )
        groups = sorted({tuple(each) for each in of_hosts})
        is_split = len(groups) > 1 and sum(map(len, groups)) == self.batch and self.source.has_parts
        self._parts = len(groups) if is_split else 1
        return (groups.index(tuple(rows)), len(groups)) if is_split else (0, 1)

    def _start_of(self, part: int, parts: int) -> dict[str, Any]:
        """Returns the position at which a part continues, unless that repeats or skips examples."""
        from research.hosts.group.log import log

        saved = self._saved["parts"]
        if len(saved) == parts:
            start = saved[part]
        else:
            epoch = min(each["epoch"] for each in saved)
            used = sum(each["count"] for each in saved)
            start = {"epoch": epoch, "count": used // parts}
            if used:
                cause = (
                    f"the stream had {len(saved)} parts, and now has {parts} at example {used:,}"
                )
                refuse_other_examples(cause, "start as many hosts as before")
        if self.source.held_out and start["count"] and "held_out" not in start:
            cause = "an earlier version began this run, and trained on any held-out examples that"
            fix = "start a new run if it has repeated so far"
            refuse_unless_accepted("leaked-validation", f"{cause} the stream has repeated", fix)
        if start["count"] and start.get("state") is None:
            log(f"reading the stream up to its position, {start['count']:,} examples")
        return start


def _agreed(found: list[Any]) -> list[Any]:
    """Returns those of the next batches that all hosts take, and then the error of any host."""
    own = [
        [isinstance(each, UserError), str(each)] if isinstance(each, Exception) else each.is_padding
        for each in found
    ]
    of_hosts = [*zip(*_gathered(own), strict=False)]
    for step, kinds in enumerate(of_hosts):
        for is_mistake, text in (kind for kind in kinds if isinstance(kind, list)):
            if not isinstance(found[step], Exception):
                found[step] = (UserError if is_mistake else RunError)(text)
            return found[: step + 1]
        if all(kinds):
            return found[:step]
    return found[: len(of_hosts)]


def _gathered(value: Any) -> list[Any]:
    """Returns the `value` of every process. JSON must be able to hold it."""
    from research.hosts.group.processes import gather_from_processes  # imports JAX

    return [json.loads(text) for text in gather_from_processes("stream", json.dumps(value))]
