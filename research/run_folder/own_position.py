"""Keeps the position of a user's own iterator as JSON, for each process. Nothing is pickled."""

import json
import traceback
from collections.abc import Callable
from functools import partial
from typing import NamedTuple

import numpy as np

from research.base import Tree
from research.base.outages import may_pass
from research.errors import UserError, in_one_line
from research.hosts.group.processes import count, gather_from_processes, index
from research.run_folder.own_values import decoded, encoded

METHODS = (
    ("get_state", "set_state"),  # grain, NumPy, and a generator of PyTorch
    ("state_dict", "load_state_dict"),  # PyTorch, and Hugging Face's `datasets`
    ("getstate", "setstate"),  # Python's `random`
    ("get_rng_state", "set_rng_state"),  # the module `torch`
)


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
                "iterator with get_state or state_dict, such as `iter(dataset)` of grain, or leave "
                "`data` out and skip batches with `itertools.islice(batches, run.step, None)`"
            )
        self._data = data
        self._accessors = accessors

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
            self._accessors.set(decoded(position))
        except Exception as error:  # of the user's code
            if may_pass(error):
                raise
            raise UserError(
                f"`data` refuses its saved position ({in_one_line(error)}): give the data with "
                "which the run began, or choose another directory"
            ) from error
