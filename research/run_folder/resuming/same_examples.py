"""Refuses a resume whose first step gets other batches or keys than an uninterrupted run would.

Step k + 1 leaves the digests of its batch for checkpoint k. But a run that has stopped or finished
has had no such step, and an unseeded generator rightly gives another batch. What is wrong in any
case is the batch or the key of step 1: its source has started over.

Right data may return to their first batch too, but they have done so before. The run reads the
arguments of its first 64 steps, and of every 64th step after them. Every distance is the difference
of two such steps, so it finds a cycle of any length.
"""

import math
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import asdict, dataclass, field
from typing import NamedTuple

import jax
import numpy as np

from research.base import Tree
from research.base.formats import Json
from research.base.positions import digest_of_example, refuse_other_examples
from research.run_folder.own_values import is_tensor
from research.run_folder.storage.arrays.translation import is_key

STRIDE = 64

MAX_ARRAYS = 16
"""Number of the arrays of a call that are read, from its smallest ones."""

MAX_BYTES = 2**26
"""Size of the largest array that is read from a device. Frozen weights may fill that."""

SAMPLED = 256
"""Number of the values of an array that its digest depends on."""

MIN_DISTINCT = 4
"""An array with fewer distinct values, such as a flag or a mask, may return by chance."""


class Mark(NamedTuple):
    """The digests of an array."""

    rows: int
    whole: str
    first_row: str
    is_varied: bool
    is_key: bool

    def is_like(self, other: "Mark") -> bool:
        """Returns whether both have the same examples, or begin alike if their sizes differ."""
        if self.rows == other.rows:
            return self.whole == other.whole
        return self.first_row == other.first_row


Marks = dict[str, Mark]
"""The marks of a batch, by the paths of its arrays."""


def marks_of(batch: Tree, state: frozenset[int] = frozenset()) -> Marks:
    """Returns the marks of the arrays and texts in a batch, except for the ids of the `state`."""
    if state.issuperset(map(id, jax.tree.leaves(batch))):  # paths would take much longer
        return {}
    leaves = [(path, x) for path, x in jax.tree.leaves_with_path(batch) if id(x) not in state]
    leaves.sort(key=lambda pair: getattr(pair[1], "nbytes", math.inf))
    marks = {}
    for path, leaf in leaves[:MAX_ARRAYS]:
        with suppress(TypeError):  # an object whose content is unknown
            marks[jax.tree_util.keystr(path)] = mark_of(leaf)
    return marks


def are_other_examples(stored: Json, marks: Marks) -> bool:
    """Returns whether a batch has other examples than `stored` marks. If any array is the same,
    such as the labels, then the others differ only by a random augmentation."""
    pairs = [(Mark(*stored[name]), marks[name]) for name in stored.keys() & marks.keys()]
    telling = [old.is_like(new) for old, new in pairs if old.is_varied and not old.is_key]
    if telling:
        return not any(telling)
    return not all(old.is_like(new) for old, new in pairs if not old.is_key)


def examples_in(batch: Tree) -> Iterator[str]:
    """Yields a digest of each example of a batch, which has a row of each of its arrays."""
    with suppress(TypeError):  # an object whose content is unknown
        for rows in zip(*map(on_host, jax.tree.leaves(batch)), strict=False):
            yield digest_of_example([sample_of(np.asarray(row)) for row in rows]).hex()[:12]


def mark_of(leaf: Tree) -> Mark:
    """Returns the mark of one array or text. Raises TypeError if its content cannot be read."""
    has_keys = isinstance(leaf, jax.Array) and is_key(leaf)
    array = on_host(leaf)
    has_keys |= array.dtype == np.uint32 and array.shape == (2,)  # of `jax.random.PRNGKey`
    whole, first_row = sample_of(array), sample_of(array[:1])
    return Mark(
        rows=len(array),
        whole=digest_of_example(whole).hex()[:12],
        first_row=digest_of_example(first_row).hex()[:12],
        is_varied=has_keys or isinstance(leaf, str) or len({*whole.tolist()}) >= MIN_DISTINCT,
        is_key=has_keys,
    )


def on_host(leaf: Tree) -> np.ndarray:
    """Returns an array, or this process's first shard. Raises TypeError if it cannot be read."""
    if isinstance(leaf, jax.Array):
        is_here = not isinstance(leaf, jax.core.Tracer) and not leaf.is_deleted()
        if not is_here or not leaf.sharding.addressable_devices:
            raise TypeError("this process has no values")
        leaf = leaf if leaf.is_fully_addressable else leaf.addressable_data(0)
        if leaf.nbytes > MAX_BYTES:
            raise TypeError("this is no batch")
        with jax.ensure_compile_time_eval():  # a user's own `jit` may have closed over the key
            leaf = jax.random.key_data(leaf) if is_key(leaf) else leaf
    elif is_tensor(leaf):  # NumPy lacks PyTorch's bfloat16
        leaf = (leaf.float() if leaf.is_floating_point() else leaf).numpy(force=True)
    return np.atleast_1d(leaf)


def sample_of(array: np.ndarray) -> np.ndarray:
    """Returns evenly spaced values of an array, and of floats only their leading bits."""
    if array.size <= SAMPLED:
        values = array.reshape(-1)
    else:
        values = array.flat[np.linspace(0, array.size - 1, SAMPLED).astype(int)]
    if values.dtype.kind == "f":  # other devices round the last bits differently
        return values.astype(np.float32).view(np.uint32) >> 16
    return values


@dataclass
class _Argument:
    """A run's record of one place among the arguments of its steps."""

    first_step: int
    steps: dict[str, int] = field(default_factory=dict)
    """The first steps, by the digests of their values."""
    period: int = 0
    """A divisor of all distances at which a value has returned (0: none has)."""
    rows: list[int] = field(default_factory=list)
    """The first few sizes that it has had."""

    def note(self, mark: Mark, step: int) -> None:
        if mark.whole in self.steps:
            self.period = math.gcd(self.period, step - self.steps[mark.whole])
        elif step - self.first_step < STRIDE:
            self.steps[mark.whole] = step
        if self.rows and mark.rows < self.rows[0] and not self.period:
            self.period = step + 1 - self.first_step  # a short batch ends an epoch
        self.rows = [*dict.fromkeys([*self.rows, mark.rows])][:3]

    def starts_over(self, mark: Mark, step: int) -> bool:
        """Returns whether a `step` has the first value again, although it is not due."""
        is_due = self.period and (step - self.first_step) % self.period == 0
        return self.steps.get(mark.whole) == self.first_step and len(self.steps) > 1 and not is_due


class SameExamples:
    """The batches and keys that the steps of a run get."""

    def __init__(self, saved: Json, start: int):
        """`saved` is a result of `to_json` at the step `start`, or at the step after it."""
        self._arguments = {n: _Argument(**fields) for n, fields in saved.get("seen", {}).items()}
        self._start = start
        self._origin: int = saved.get("origin", start)
        self._expected: Json = saved.get("next", {})
        self._marks: Marks = {}  # of the present step
        self._callers: set[str] = set()
        self._has_new_size = False
        self.is_in_first_pass = False
        """Whether the batches differ between steps, and none has returned yet."""

    def to_json(self) -> Json:
        """Returns what a checkpoint has."""
        seen = {name: asdict(argument) for name, argument in self._arguments.items()}
        return {"seen": seen, "origin": self._origin}

    def is_read(self, steps_done: int) -> bool:
        """Returns whether the arguments of the next step are needed."""
        age = steps_done - self._origin
        return age < STRIDE or age % STRIDE == 0 or steps_done < self._start + 2

    def follow(self, caller: str, arguments: dict[object, Tree], state: frozenset[int]) -> None:
        """Takes the first call of a function in a step. An evaluation may have many."""
        if caller not in self._callers:
            self._callers.add(caller)
            for place, argument in arguments.items():
                for path, mark in marks_of(argument, state).items():
                    if mark.is_varied:
                        self._marks[f"argument {place}{path} of `{caller}`"] = mark

    def end_step(self, step: int) -> Marks:
        """Notes the arguments of a `step`, and returns the marks of those that are no constants."""
        for name, mark in self._marks.items():
            self._arguments.setdefault(name, _Argument(step)).note(mark, step)
        marks = {name: x for name, x in self._marks.items() if len(self._arguments[name].steps) > 1}
        batches = [self._arguments[name] for name, mark in marks.items() if not mark.is_key]
        self.is_in_first_pass = any(not argument.period for argument in batches)
        self._marks = {}
        self._callers.clear()
        return marks

    @property
    def knows_next(self) -> bool:
        """Whether the checkpoint knows the batch of the first step."""
        return bool(self._expected)

    def check_start_over(self, may_repeat: bool) -> None:
        """Raises UserError if the first step has a key of step 1, or unless the data `may_repeat`,
        its batch. The same values as before the interruption are always right."""
        step = self._start + 1
        for name, mark in self._marks.items():
            argument = self._arguments.get(name)
            is_excused = may_repeat and not mark.is_key
            if name in self._expected:
                is_excused = mark.is_like(Mark(*self._expected[name]))
            if argument and argument.starts_over(mark, step) and not is_excused:
                fix = "skip `run.step` batches, or begin a new run with their generator as `data`"
                if mark.is_key:
                    fix = "put the key into the state, or use `jax.random.fold_in(key, run.step)`"
                cause = f"step {step} gets the same {name} as step {argument.first_step}"
                refuse_other_examples(cause, fix)

    def check_next(self, fix: str) -> None:
        """Raises UserError if the first step has another batch than before the interruption."""
        if are_other_examples(self._expected, self._marks):
            refuse_other_examples(f"step {self._start + 1} gets another batch than before", fix)

    def check_size(self) -> None:
        """Raises UserError for another batch size, at which a number of steps is another position.

        One short batch may end an epoch, so without the next digest only the second one shows it.
        """
        had_new_size = self._has_new_size
        for name, mark in self._marks.items():
            argument = self._arguments.get(name)
            is_regular = argument and len(argument.steps) > 1 and len(argument.rows) <= 2
            if not argument or not is_regular or mark.rows == argument.rows[0]:
                continue
            if name in self._expected and not had_new_size:
                expected = Mark(*self._expected[name])
                is_other = mark.rows != expected.rows and not mark.is_like(expected)
            else:
                self._has_new_size |= not self._expected and mark.rows not in argument.rows
                is_other = had_new_size or (self._has_new_size and mark.rows > max(argument.rows))
            if is_other:
                cause = f"{name} has {mark.rows} examples after step {self._start}"
                fix = "keep the batch size, or give `open_run` `data` that count examples"
                refuse_other_examples(f"{cause}, but had {argument.rows[0]}", fix)
                argument.rows.clear()
