"""Notices a resume whose first step gets the key or the batch of step 1 again.

A script that keeps `key` or a generator of batches in plain variables starts them anew at each
resume. So a checkpoint has the checksums of the arguments that the compiled steps got in step 1.

A right script may repeat an argument too: a full batch in every step, or the first batch in every
epoch. So a few later steps are compared with step 1, and an argument that returns is forgotten.
All other steps cost nothing but the decision.
"""

import zlib
from collections import Counter
from collections.abc import Iterable, Iterator
from dataclasses import asdict, dataclass
from typing import NamedTuple

import jax
import numpy as np

from research.base import Tree
from research.base.formats import Json
from research.base.run_config import RunConfig
from research.base.step_calls import StepCall
from research.run_folder.storage.translation import is_key

Array = jax.Array | np.ndarray

SHORT_PERIOD = 16
"""Data with up to this many batches are seen to repeat, whatever the settings of the run are."""

MAX_CALLS = 4
"""Number of the calls of each function that are read in a step. An evaluation may have many."""

MAX_BYTES = 2**26
"""Bytes that are read of a call, from its smallest arrays. Frozen weights may fill the devices."""

MIN_DISTINCT = 4
"""An array with fewer distinct values, such as a flag or a mask, may return by chance."""


def may_begin_again(config: RunConfig, steps_done: int) -> bool:
    """Returns whether to look for data that repeat after `steps_done` steps.

    Such data give a false alarm only at a resume after a multiple of their period. Most resumes
    follow a periodic checkpoint or the end of the run, so the period would divide one of these.
    """
    if steps_done <= SHORT_PERIOD:
        return True
    is_divisor = any(n and n % steps_done == 0 for n in (config.checkpoint_every, config.steps))
    follows_checkpoint = config.checkpoint_every > 0 and steps_done % config.checkpoint_every == 0
    return is_divisor or follows_checkpoint


@dataclass
class FirstArgument:
    """An array that a call got in step 1."""

    checksum: int
    is_key: bool
    has_changed: bool = False
    """Whether a later step is known to have had other values in its place."""


class Repetition(NamedTuple):
    """An argument that has the values of step 1."""

    name: str
    argument: FirstArgument


class FirstArguments:
    """The keys and batches of step 1 that no later step is known to have repeated."""

    def __init__(self, saved: Json | None = None):
        """`saved` is a result of `to_json`."""
        self._first = {name: FirstArgument(**fields) for name, fields in (saved or {}).items()}
        self._step = 0
        self._calls: Counter[str] = Counter()  # of each function, in that step

    def __bool__(self) -> bool:
        return bool(self._first)

    def to_json(self) -> Json:
        """Returns what a checkpoint has."""
        return {name: asdict(argument) for name, argument in self._first.items()}

    def note(self, call: StepCall, state: Iterable[Tree]) -> None:
        """Takes a call of step 1. The leaves of the `state` are left out, since they are saved."""
        in_state = set(map(id, state))
        arrays = [(name, x) for name, x in self._arrays(call, step=1) if id(x) not in in_state]
        bytes_left = MAX_BYTES
        for name, array in sorted(arrays, key=lambda pair: pair[1].nbytes):
            bytes_left -= _local_bytes(array)
            if bytes_left < 0:
                return
            values = _local_values(array)
            has_keys = _has_keys(array)
            if has_keys or _is_varied(values):
                self._first[name] = FirstArgument(zlib.crc32(values.tobytes()), has_keys)

    def repeated(self, call: StepCall, step: int) -> list[Repetition]:
        """Returns the arguments of a call in a later `step` that have the values of step 1."""
        repetitions = []
        for name, array in self._arrays(call, step):
            if (first := self._first.get(name)) is None:
                continue
            if zlib.crc32(_local_values(array).tobytes()) == first.checksum:
                repetitions.append(Repetition(name, first))
            else:
                first.has_changed = True
        return repetitions

    def forget(self, name: str) -> None:
        """Accepts that an argument repeats."""
        del self._first[name]

    def _arrays(self, call: StepCall, step: int) -> Iterator[tuple[str, Array]]:
        """Yields the arrays of a call, with names such as "argument 1['image'] of `step`"."""
        if step != self._step:
            self._step = step
            self._calls.clear()
        function = getattr(call.function, "__name__", type(call.function).__name__)
        self._calls[function] += 1
        number = self._calls[function]
        if number > MAX_CALLS:
            return
        caller = f"`{function}`" if number == 1 else f"call {number} of `{function}`"
        for position, argument in (*enumerate(call.arguments), *call.named.items()):
            for path, leaf in jax.tree.leaves_with_path(argument):
                if _is_readable(leaf):
                    yield f"argument {position}{jax.tree_util.keystr(path)} of {caller}", leaf


def _is_readable(leaf: Tree) -> bool:
    """Returns whether this process has values of `leaf`. JAX reports any other bad argument."""
    if isinstance(leaf, jax.core.Tracer):
        return False
    if isinstance(leaf, jax.Array):
        return not leaf.is_deleted() and bool(leaf.sharding.addressable_devices)
    return isinstance(leaf, np.ndarray) and not leaf.dtype.hasobject


def _has_keys(array: Array) -> bool:
    """Returns whether an array has typed keys, or is a result of `jax.random.PRNGKey`."""
    is_typed = isinstance(array, jax.Array) and is_key(array)
    return is_typed or (array.dtype == np.uint32 and array.shape == (2,))


def _local_bytes(array: Array) -> int:
    if isinstance(array, jax.Array) and not array.is_fully_addressable:
        return array.addressable_data(0).nbytes
    return array.nbytes


def _local_values(array: Array) -> np.ndarray:
    """Returns the whole array if this process has it, so that any mesh gives the same values."""
    if isinstance(array, np.ndarray):
        return array
    local = array if array.is_fully_addressable else array.addressable_data(0)
    with jax.ensure_compile_time_eval():  # a user's own `jit` may have closed over the key
        return np.asarray(jax.random.key_data(local) if is_key(local) else local)


def _is_varied(values: np.ndarray) -> bool:
    middle = values.size // 2  # the edges may be padding
    sample = np.concatenate([values.flat[:1024], values.flat[middle : middle + 1024]])
    return len(set(sample.tolist())) >= MIN_DISTINCT
