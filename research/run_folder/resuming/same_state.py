"""Checks that the step after a resume gets the arrays of the checkpoint.

A resume within an epoch runs the code before the inner loop again. If that code changes the state,
the change would count twice. A loop may also change its state before every step, so only those
arrays are expected that the uninterrupted run has passed on as they were.
"""

from collections.abc import Iterable
from contextlib import suppress

import jax

from research.base import Tree
from research.base.risks import refuse_unless_accepted
from research.run_folder.own_tree import Recorded
from research.run_folder.resuming.same_examples import MAX_ARRAYS, mark_of


class SameState:
    """The arrays of the last recorded state that the calls of one step get unchanged."""

    def __init__(self, expected: Iterable[str] = ()):
        self._lacking = {*expected}
        self.passed: set[str] = set()

    def follow(self, arguments: Tree, last: Recorded) -> bool:
        """Takes a call before it runs, since it may donate its `arguments`. Returns whether more
        arrays have now `passed`."""
        given = {id(x): x for x in jax.tree.leaves(arguments) if isinstance(x, jax.Array)}
        arrays = {name: x for name, x in last.by_name().items() if isinstance(x, jax.Array)}
        new = {name for name, array in arrays.items() if id(array) in given} - self.passed
        self.passed |= new
        self._lacking = (self._lacking - self.passed) & arrays.keys()
        # A script may have copied them to its devices. A few small ones show that.
        smallest = sorted(self._lacking, key=lambda name: (arrays[name].nbytes, name))[:MAX_ARRAYS]
        self._lacking = {name for name in smallest if _is_absent(arrays[name], given.values())}
        return bool(new)

    def check(self) -> None:
        """Raises UserError if no call of the step has got one of the expected arrays."""
        if self._lacking:
            refuse_unless_accepted(
                "changed-training",
                f"{min(self._lacking)} has changed between the checkpoint and the step after it, "
                "as if the beginning of an epoch changed it a second time",
                "change it after the inner loop, before the epoch's last `record`",
            )


def _is_absent(array: jax.Array, given: Iterable[jax.Array]) -> bool:
    alike = [x for x in given if x.shape == array.shape]
    if not array.is_fully_addressable and any(x.sharding != array.sharding for x in alike):
        return False  # this process may have other parts of a copy
    with suppress(TypeError):  # it cannot be read
        return bool(alike) and mark_of(array) not in map(mark_of, alike)
    return False
