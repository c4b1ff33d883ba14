"""Makes the training batches of a stream, on which all hosts agree, and keeps their position."""

import json
import sys
from collections import deque
from collections.abc import Generator, Iterator, Sequence
from contextlib import closing, suppress
from functools import cached_property
from itertools import chain, islice
from typing import Any, NamedTuple

import numpy as np

from research.base.piecewise import Piecewise
from research.base.positions import refuse_other_examples
from research.base.risks import acceptance, refuse_unless_accepted
from research.data.sampling.batches import PREFETCHED_STEPS, read_ahead
from research.data.source import Example, map_arrays, read_each, reading, weighted
from research.data.streams import MAX_EXAMPLES, NO_SIZE, SteadyPass, Stream, explained
from research.data.user_examples import count, stacked
from research.errors import RunError, UserError

AGREED_STEPS = 4
"""Number of steps for which several hosts tell each other at once that they have examples."""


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
        self._pass: SteadyPass | None = None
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

        with explained(lambda: f"{stream.where}: example {index()}"):
            for epoch in range(self._start["epoch"], stream.epochs):
                self.close()
                # Only its place shows an example that the stream augments, so the order must stay.
                order = (0, 0) if stream.held_out else (self._seed, epoch)
                self._epoch, start = epoch, self._start if epoch == self._start["epoch"] else None
                self._pass = SteadyPass(stream, *order, part, parts, start=start)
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
