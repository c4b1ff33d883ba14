"""Notices a change in the parts of a state that no checkpoint stores.

These constants are the leaves that are no numbers, and the static fields of a pytree. A resume
takes them from the user's function again, so it would undo any change. A constant can be replaced,
which `is_same` tells, or be changed in place, which a `Watch` tells.
"""

from collections import deque
from collections.abc import Iterator, Mapping
from typing import NamedTuple

import numpy as np

from research.parallel.library.losses.objects import PLAIN, Parts, is_same, parts_of

DEPTH = 6
"""Number of references that are followed from an object. They may lead to the whole program."""


def is_plain(value: object) -> bool:
    """Returns whether a value has only numbers and texts, in Python's own containers."""
    if type(value) is dict:
        return is_plain([*value.items()])
    if type(value) is list or type(value) is tuple:
        return all(map(is_plain, value))
    return type(value) in PLAIN or isinstance(value, np.number | np.bool_)


def is_immutable(value: object) -> bool:
    """Returns whether an object promises not to change, by a hash of its contents."""
    return type(value).__hash__ not in (None, object.__hash__)


class Watch(NamedTuple):
    """An object among the constants, and what it held at first."""

    name: str
    value: object
    parts: Parts

    @property
    def cost(self) -> int:
        """The work of `has_changed`, in comparisons."""
        if isinstance(self.value, np.ndarray):
            return 1 + self.value.nbytes // 256
        return 1 + len(self.parts)

    def has_changed(self) -> bool:
        """Returns whether the object was changed in place."""
        parts = parts_of(self.value) or {}
        is_container = isinstance(self.value, Mapping | list | deque | set)
        if is_container and len(parts) != len(self.parts):  # a new attribute may be a cache
            return True
        return any(
            key not in parts or not is_same(part, parts[key]) for key, part in self.parts.items()
        )


def watches(name: str, value: object, seen: set[int], depth: int = DEPTH) -> Iterator[Watch]:
    """Yields a watch for each object in a constant that can change, unless its id was `seen`."""
    if depth == 0 or id(value) in seen or (parts := parts_of(value)) is None:
        return
    if not is_immutable(value):
        seen.add(id(value))
        yield Watch(name, value, parts)
    for key, part in parts.items():
        yield from watches(f"{name}.{key}", part, seen, depth - 1)
