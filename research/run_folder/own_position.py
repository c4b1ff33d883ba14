"""Keeps the position of a user's own iterator as JSON, for each process. Nothing is pickled."""

import json
import traceback
from collections.abc import Callable
from functools import partial

import numpy as np

from research.base import Tree
from research.base.outages import may_pass
from research.errors import UserError, in_one_line
from research.hosts.group.processes import count, gather_from_processes, index
from research.run_folder.own_values import decoded, encoded

METHODS = (("get_state", "set_state"), ("state_dict", "load_state_dict"))
"""The names in grain and NumPy, and those in PyTorch and Hugging Face's `datasets`."""


class OwnPosition:
    """The state of the `data` of `open_run`."""

    _get: Callable[[], Tree]
    _set: Callable[[Tree], object]

    def __init__(self, data: object):
        """Raises UserError if `data` has no state."""
        self._data = data
        if isinstance(data, np.random.Generator):
            self._get = partial(getattr, data.bit_generator, "state")
            self._set = partial(setattr, data.bit_generator, "state")
            return
        for getter, setter in METHODS:
            if hasattr(data, getter) and hasattr(data, setter):
                self._get = getattr(data, getter)
                self._set = getattr(data, setter)
                return
        raise UserError(
            f"`data` is a {type(data).__name__}, which cannot save its position: give an iterator "
            "with get_state or state_dict, such as `iter(dataset)` of grain, or leave `data` out "
            "and skip batches with `itertools.islice(batches, run.step, None)`"
        )

    def saved(self) -> list[Tree]:
        """Returns the positions of all processes, or one if they agree. All processes call it."""
        own = json.dumps(encoded(self._get(), "the state of `data`"))
        texts = gather_from_processes("own position", own)
        if len(set(texts)) == 1:
            texts = texts[:1]
        return [json.loads(text) for text in texts]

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
        if len(positions) not in (1, count()):
            raise UserError(
                f"each of {len(positions)} processes has saved its own position in `data`, so "
                f"{count()} cannot continue: start {len(positions)} processes"
            )
        try:
            self._set(decoded(positions[index() if positions[1:] else 0]))
        except Exception as error:  # of the user's code
            if may_pass(error):
                raise
            raise UserError(
                f"`data` refuses its saved position ({in_one_line(error)}): give the data with "
                "which the run began, or choose another directory"
            ) from error
