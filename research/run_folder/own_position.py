"""Keeps the position of a user's own iterator as JSON, for each process. Nothing is pickled.

A position is right only for the same data, order and batch size. So a checkpoint also has an
anchor: an early position, with the digests of the batch that the data give there.
"""

import json
import os
import traceback
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from functools import partial
from itertools import islice, pairwise
from typing import NamedTuple

import numpy as np

from research.base import Tree
from research.base.formats import Json
from research.base.outages import may_pass
from research.base.positions import digest_of_example, has_shuffle_buffer, refuse_other_examples
from research.errors import UserError, in_one_line
from research.hosts.group.processes import count, gather_from_processes, index, on_process_0
from research.parallel.library.losses.objects import attributes_of
from research.run_folder.own_values import decoded, encoded
from research.run_folder.resuming.same_examples import Marks, are_other_examples, marks_of

METHODS = (
    ("get_state", "set_state"),  # grain, NumPy, and a generator of PyTorch
    ("state_dict", "load_state_dict"),  # PyTorch, and Hugging Face's `datasets`
    ("getstate", "setstate"),  # Python's `random`
    ("get_rng_state", "set_rng_state"),  # the module `torch`
)

SKIP_INSTEAD = "leave `data` out and skip batches with `itertools.islice(batches, run.step, None)`"

FIRST_STEPS = 8
"""Number of steps whose positions are compared. A prefetcher has filled its queue by then."""


class Accessors(NamedTuple):
    """The methods for the state of an object."""

    get: Callable[[], Tree]
    set: Callable[[Tree], object]


def accessors_of(value: object) -> Accessors | None:
    """Returns the methods that read and set the state of an object, if it has any."""
    if isinstance(value, np.random.Generator):
        bits = value.bit_generator
        return Accessors(partial(getattr, bits, "state"), partial(setattr, bits, "state"))
    for getter, setter in () if isinstance(value, type) else METHODS:
        if hasattr(value, getter) and hasattr(value, setter):
            return Accessors(getattr(value, getter), getattr(value, setter))
    return None


def of_all_processes(own: Tree) -> list[Tree]:
    """Returns the JSON of each process, or only one if they agree. All processes call it."""
    if count() == 1:
        return [own]
    texts = gather_from_processes("own position", json.dumps(own))
    if len(set(texts)) == 1:
        return [own]
    return [json.loads(text) for text in texts]


def of_this_process(saved: list[Tree], what: str) -> Tree:
    """Returns this process's part of a result `of_all_processes`, which has saved `what`."""
    if len(saved) == 1:
        return saved[0]
    if len(saved) != count():
        raise UserError(
            f"each of {len(saved)} processes has saved its own {what}, so {count()} cannot "
            f"continue: start {len(saved)} processes"
        )
    return saved[index()]


class OwnPosition:
    """The state of the `data` of `open_run`."""

    def __init__(self, data: object):
        """Raises UserError if `data` has no state."""
        accessors = accessors_of(data)
        if accessors is None:
            raise UserError(
                f"`data` is a {type(data).__name__}, which cannot save its position: give an "
                "iterator with get_state or state_dict, such as `iter(dataset)` of grain, or "
                + SKIP_INSTEAD
            )
        self._data: Tree = data
        self._accessors = accessors
        self._restored: Tree = None  # the position that the data have got
        self._of_wrapper: str | None = None  # the position that they have then reported
        self._stream_starts: list[_StreamStart] = []  # in that position
        self._counters: list[dict[str, int]] = []  # at the start, and after each of the first steps
        self._has_moved = False  # whether the anchor of a resume has another batch
        is_shuffled = has_shuffle_buffer(getattr(data, "dataset", data))
        self.anchor: Json = {"lacks_buffer": is_shuffled}
        """The facts by which a checkpoint verifies its position. Only process 0's count."""

    def check_start(self) -> None:
        """Raises UserError if the data of a new run refuse their own position."""
        self._counters = [{}]
        if is_library_loader(self._data):  # it accepts anything, and would fix where it begins
            return
        try:
            position = self._accessors.get()
        except Exception:  # of the user's code, which may have no position before its first batch
            return
        self._counters = [_counters_in(position)]
        text = json.dumps(encoded(position, "the state of `data`"))
        try:
            self._accessors.set(decoded(json.loads(text)))
        except Exception as error:  # of the user's code
            if may_pass(error):
                raise
            raise UserError(
                f"`data` refuses its own position ({in_one_line(error)}), so no resume could "
                f"continue: let it accept plain tuples and dicts, or {SKIP_INSTEAD}"
            ) from error
        self._drop_anchor(self.saved())

    def resume(self, positions: list[Tree], anchor: Json) -> None:
        """Moves the data to a `saved` position, and tests the `anchor`. All processes call it."""
        self.anchor |= anchor
        if "position" in anchor and self._can_look_ahead:
            batch = self._batch_at(anchor["position"])
            if are_other_examples(anchor["batch"], batch):
                # Data that differ from themselves are fresh on purpose.
                self._has_moved = not are_other_examples(batch, self._batch_at(anchor["position"]))
        self.restore(positions)
        if "position" not in anchor or on_process_0(lambda: self._has_moved):
            self._drop_anchor(positions)

    def check_anchor(self) -> None:
        """Raises UserError if the data are not those with which the run began."""
        if self._has_moved:
            refuse_other_examples(
                f"`data` has another batch ({digest_of_example(self.anchor['batch']).hex()[:8]}) "
                "at one of its earlier positions",
                "give it the examples, the seed and the batch size with which the run began",
            )

    def check_resume(self, is_verified: bool) -> None:
        """Raises UserError if the position is wrong. If the next batch `is_verified` anyway, then
        that shows better whether something reads ahead."""
        self.check_anchor()
        if self.anchor["lacks_buffer"]:
            cause = "the position of a shuffled Hugging Face stream lacks its buffer"
            refuse_other_examples(cause, SKIP_INSTEAD)
        if self.anchor.get("lead") and not is_verified:
            cause = f"a prefetcher has read `data` {self.anchor['lead']} steps ahead of the loop"
            refuse_other_examples(cause, SKIP_INSTEAD)

    @property
    def _can_look_ahead(self) -> bool:
        """Whether the data are an iterator that can go back. One that wraps a generator may only
        skip forward to a position. Grain promises more."""
        is_wrapper = any(isinstance(x, Iterator) for x in attributes_of(self._data).values())
        is_of_grain = type(self._data).__module__.startswith("grain.")
        return isinstance(self._data, Iterator) and (is_of_grain or not is_wrapper)

    def _drop_anchor(self, positions: list[Tree]) -> None:
        """Sets the anchor one batch after the present `positions`. Position 0 would be the same
        example for any batch size."""
        if self._can_look_ahead:
            next(self._data, None)
            position = self.saved()
            self.anchor |= {"position": position, "batch": marks_of(next(self._data, None))}
            self.restore(positions)

    def _batch_at(self, positions: list[Tree]) -> Marks:
        self.restore(positions)
        return marks_of(next(self._data, None))

    def skip(self, batches: int) -> int:
        """Leaves out some `batches` of an iterator. Returns the number that the script has to."""
        if not isinstance(self._data, Iterator):
            return batches
        if sum(1 for _ in islice(self._data, batches)) < batches:
            raise UserError(f"`data` ends within the {batches} batches to skip: rewind with fewer")
        return 0

    def begin_steps(self) -> None:
        """Tells that the script has reached its loop."""
        for start in self._stream_starts:
            start.is_in_loop = True
            if start.is_used and start is self._restored:
                self._accessors.set(start)  # a stream forgets it when a pass has looked at a batch
        if self._of_wrapper not in (None, self._position_of_wrapper()):
            self._accessors.set(self._restored)

    def _position_of_wrapper(self) -> str | None:
        """Returns the position of a user's object around a stream. It moves with such a pass."""
        if not self._stream_starts or is_library_loader(self._data):
            return None
        return json.dumps(encoded(self._accessors.get(), "the state of `data`"))

    def follow_step(self) -> None:
        """Tells that the loop has taken a step."""
        for start in self._stream_starts:
            start.expire_if_used()
        # A run that stops has no next batch to compare. But with a prefetcher, a counter in the
        # position goes 0, 3, 4, 5 where it should go 0, 1, 2, 3.
        if 0 < len(self._counters) <= FIRST_STEPS:
            self._counters.append(_counters_in(self._accessors.get()))
            self.anchor["lead"] = _steps_ahead(self._counters)

    def saved(self) -> list[Tree]:
        """Returns the positions of all processes, or one if they agree. All processes call it."""
        return of_all_processes(encoded(self._accessors.get(), "the state of `data`"))

    def has_raised(self, error: BaseException) -> bool:
        """Returns whether an error comes from the data, when the loop has asked for a batch."""
        iterators = self._data, getattr(self._data, "_iterator", self._data)  # of a DataLoader
        for frame, _ in traceback.walk_tb(error.__traceback__):
            owner = frame.f_locals.get("self")
            if frame.f_code.co_name == "__next__" and any(owner is each for each in iterators):
                return True
        return False

    def restore(self, positions: list[Tree]) -> None:
        """Moves the data to a `saved` position. Raises UserError if it does not fit them."""
        position = of_this_process(positions, "position in `data`")
        try:
            self._restored = self._for_one_pass(decoded(position))
            self._accessors.set(self._restored)
            self._of_wrapper = self._position_of_wrapper()
        except Exception as error:  # of the user's code
            if may_pass(error):
                raise
            raise UserError(
                f"`data` refuses its saved position ({in_one_line(error)}): give the data with "
                "which the run began, or choose another directory"
            ) from error

    def _for_one_pass(self, position: Tree) -> Tree:
        """Returns `position` with a `_StreamStart` for each Hugging Face stream in it."""
        if type(position) is dict and position.keys() == {_StreamStart.EXAMPLES, "epoch"}:
            self._stream_starts.append(_StreamStart(position))
            return self._stream_starts[-1]
        if type(position) is dict:
            return {key: self._for_one_pass(part) for key, part in position.items()}
        if type(position) in (list, tuple):
            return type(position)(map(self._for_one_pass, position))
        return position


class _StreamStart(dict[str, Tree]):
    """The position of a Hugging Face stream, which becomes empty after one pass has begun there.

    Before `datasets` 5.3, a stream begins every pass at the dict that it has loaded, unless that is
    empty. The loop may begin its second pass within its first step, so the dict has to empty
    itself. A pass before the loop may only look at a batch, and does not count.
    """

    EXAMPLES = "examples_iterable"

    def __init__(self, position: dict[str, Tree]):
        super().__init__(position)
        self.is_in_loop = False
        self.is_used = False
        self._process = os.getpid()

    def __getitem__(self, key: str) -> Tree:
        value = super().__getitem__(key)
        # The worker of a DataLoader has a copy, which it reads twice for a pass.
        if key == self.EXAMPLES and os.getpid() == self._process:
            self.is_used = True
            if self.is_in_loop:
                self.clear()
        return value

    def expire_if_used(self) -> None:
        """Empties the position if a pass has begun there, also one from before the loop."""
        if self.is_used:
            self.clear()


def is_library_loader(value: object) -> bool:
    """Returns whether a value is a StatefulDataLoader or a stream of Hugging Face. Their position
    is that of their last pass, and takes effect in their next one."""
    packages = {kind.__module__.partition(".")[0] for kind in type(value).__mro__}
    return not packages.isdisjoint({"torchdata", "datasets"})


def _steps_ahead(history: list[dict[str, int]]) -> int:
    """Returns the number of steps by which a counter that now grows evenly is ahead, or 0."""
    for name in history[-1] if len(history) > 2 else ():
        values = [counters.get(name, 0) for counters in history]
        rate, *other_rates = {after - before for before, after in pairwise(values[1:][-5:])}
        if rate > 0 and not other_rates:
            lead = (values[-1] - values[0]) // rate - (len(values) - 1)
            if lead > 0:
                return lead
    return 0


def _counters_in(position: Tree, name: str = "") -> dict[str, int]:
    """Returns the whole numbers in a position, by their paths."""
    if isinstance(position, bytes):  # a loader of grain gives its position as JSON
        with suppress(ValueError):
            position = json.loads(position)
    if isinstance(position, int | np.integer):
        return {name: int(position)}
    if isinstance(position, list | tuple):
        position = dict(enumerate(position))
    counters: dict[str, int] = {}
    for key, part in position.items() if isinstance(position, Mapping) else ():
        counters |= _counters_in(part, f"{name}.{key}")
    return counters
