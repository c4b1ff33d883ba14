"""Checks that the step after a resume gets the arrays of the checkpoint.

A resume within an epoch runs the code before the inner loop again. If that code changes the state,
the change would count twice. A loop may also change its state before every step, so only those
arrays are expected that the uninterrupted run has passed on as they were.
"""

from collections.abc import Iterable
from contextlib import suppress
from typing import NamedTuple

import jax
import numpy as np

from research.base import Tree
from research.base.positions import digest_of_example
from research.base.risks import refuse_unless_accepted
from research.run_folder.own_tree import Recorded
from research.run_folder.resuming.same_examples import on_host

FOLLOWED = jax.Array | np.ndarray | float
"""The leaves whose identity tells something. Python shares its small integers."""


class _Content(NamedTuple):
    """The values of an array, or of this process's first shard."""

    shape: tuple[int, ...]
    sharding: jax.sharding.Sharding | None
    """It is None if this process has the whole array."""
    digest: bytes

    @classmethod
    def of(cls, array: Tree) -> "_Content":
        """Raises TypeError if the array cannot be read."""
        sharding = None if getattr(array, "is_fully_addressable", True) else array.sharding
        return cls(np.shape(array), sharding, digest_of_example(on_host(array)))


class SameState:
    """The arrays of the last recorded state that the calls of one step get unchanged."""

    def __init__(self, expected: Iterable[str] = ()):
        self._expected = {*expected}
        self._lacking: dict[str, _Content] = {}
        self._changed: set[str] = set()  # in whose place a call has got another array
        self.passed: set[str] = set()

    def expect(self, restored: Recorded) -> None:
        """Reads the state before the epoch begins again, whose code may donate it."""
        for name, array in restored.by_name().items():
            if name in self._expected:
                with suppress(TypeError):
                    self._lacking[name] = _Content.of(array)

    def follow(self, arguments: Tree, last: Recorded) -> bool:
        """Takes a call before it runs, since it may donate its `arguments`. Returns whether more
        arrays have now `passed`."""
        given = {id(x): x for x in jax.tree.leaves(arguments) if isinstance(x, FOLLOWED)}
        new = {name for name, x in last.by_name().items() if id(x) in given} - self.passed
        self.passed |= new
        self._lacking = {name: x for name, x in self._lacking.items() if name not in self.passed}
        if self._lacking:
            self._find_copies([given[key] for key in given.keys() - map(id, last.leaves)])
        return bool(new)

    def _find_copies(self, arrays: list[Tree]) -> None:
        """A script may have copied the state to its devices. Each array can be only one copy."""
        contents = []
        with suppress(TypeError):
            shapes = {content.shape for content in self._lacking.values()}
            contents = [_Content.of(array) for array in arrays if np.shape(array) in shapes]
        for name, old in [*self._lacking.items()]:
            # With another sharding, this process may have other parts of a copy.
            shardings = {content.sharding for content in contents if content.shape == old.shape}
            if old in contents:
                contents.remove(old)
                del self._lacking[name]
            elif shardings == {old.sharding}:
                self._changed.add(name)

    def check(self) -> None:
        """Raises UserError if no call of the step has got one of the expected arrays."""
        if changed := self._changed & self._lacking.keys():
            refuse_unless_accepted(
                "changed-training",
                f"{min(changed)} has changed between the checkpoint and the step after it, "
                "as if the beginning of an epoch changed it a second time",
                "change it after the inner loop, before the epoch's last `record`",
            )
