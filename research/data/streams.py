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
from collections import deque
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping, Sequence, Sized
from contextlib import ExitStack, closing, contextmanager, suppress
from copy import deepcopy
from functools import cached_property, partial
from itertools import islice
from typing import Any, NoReturn

import numpy as np

from research.base.outages import retried
from research.base.positions import (
    below,
    digest_of_example,
    has_shuffle_buffer,
    refuse_other_examples,
)
from research.base.signatures import signature_of
from research.base.threads import in_background
from research.data.dataset import Scaling
from research.data.source import (
    Bytes,
    Example,
    failure,
    reading,
)
from research.data.stream_kinds import (
    LongIterable,
    has_class,
    is_function,
    is_loader,
    is_of_grain,
    is_of_hub,
    is_stream,
)
from research.data.user_examples import (
    SAMPLED,
    Fingerprint,
    Preparation,
    checked_example,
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

NO_SIZE = (
    "the training examples are a stream, but this needs their number or their indexes (ε is not "
    "defined without them, and streams are not implemented for clients, ensembles, canaries, "
    "distillation, class weights and Ray workers): use --algorithm synchronous or diloco without "
    "these, or give a list or a sequence with `__len__` and `__getitem__`"
)


def settled(value: Any, where: str) -> Any:
    """Returns a plain iterable as a list if it is short, or else as a stream. Other values stay."""
    is_plain = is_sequence(value) and isinstance(value, Iterable) and not is_stream(value)
    if not is_plain or isinstance(value, Sized):
        return value
    first: list[Any] = []
    with explained(lambda: f"{where}: example {len(first)}"):
        size = 0
        for example in value:
            first.append(example)
            size += bytes_of(example)
            if len(first) >= MAX_EXAMPLES or size >= MAX_BYTES:
                return LongIterable(value, first)
    return first


def bytes_of(value: Any) -> int:
    """Returns the approximate size of an example."""
    if isinstance(value, Mapping | tuple):
        return sum(map(bytes_of, value.values() if isinstance(value, Mapping) else value))
    if isinstance(value, list):
        return sum(map(bytes_of, value)) if len(value) <= 2 else len(value) * bytes_of(value[0])
    return getattr(value, "nbytes", None) or sys.getsizeof(value)


@contextmanager
def explained(where: Callable[[], str]) -> Iterator[None]:
    """Turns an exception of the user's stream into an error that says `where` it came from."""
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

    def start() -> Any:
        with blocked_signals(but=signal.SIGTERM):  # with which the loader ends its workers
            return iter(loader)

    return in_background(start).result()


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
        elif is_of_hub(value):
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


class SteadyPass:
    """A pass that opens its stream again after an error that may pass, and continues there."""

    def __init__(self, stream: "Stream", *which: int, start: Mapping[str, Any] | None = None):
        self._open, self._known = partial(_Pass, stream, *which), dict(start or {"count": 0})
        self._stream = stream
        self._is_iterator = (
            isinstance(stream.value, LongIterable) and stream.value.first is not None
        )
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


# The source ---------------------------------------------------------------------------------------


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
        if is_function(value):
            value = value(part=part, parts=parts) if self._takes_parts else value()
            if not isinstance(value, Iterable):
                raise UserError(
                    f"the function of {self.where} returns a {type(value).__name__}, but must "
                    "return an iterator of examples, or yield them"
                )
        if has_class(value, "grain", "MapDataset"):
            value = value.to_iter_dataset()
        if parts > 1 and not self._takes_parts and is_of_hub(value):
            from datasets.distributed import split_dataset_by_node

            return split_dataset_by_node(value, part, parts)
        if parts > 1 and not self._takes_parts:
            _slice(value := deepcopy(value), slice(part, None, parts))
        return value

    @cached_property
    def _takes_parts(self) -> bool:
        return is_function(self.value) and "parts" in signature_of(self.value).parameters

    @cached_property
    def has_parts(self) -> bool:
        """Whether a host can read its part without the others."""
        if self.held_out or self._takes_parts:
            return not self.held_out
        if is_of_hub(value := self.opened(0, 1)) or is_of_grain(value):
            with suppress(ValueError, TypeError):  # it cannot be copied or sliced
                self.opened(0, 2)
                return True
        return False

    def first(self, limit: int) -> Generator[Any]:
        """Yields the first examples as the user gives them. Raises UserError if there is none."""
        number = 0
        with (
            explained(lambda: f"{self.where}: example {number}"),
            closing(SteadyPass(self, 0, 0)) as examples,
        ):
            for example in islice(examples, limit):
                yield example
                number += 1
        if not number:
            raise UserError(f"{self.where} has no examples")

    def readable(self, limit: int) -> int:
        """Returns how many of the first `limit` examples can be read without using them up."""
        kept = self.value.first if isinstance(self.value, LongIterable) else None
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
