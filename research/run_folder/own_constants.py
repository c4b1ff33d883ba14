"""Notices a change in the parts of a state that no checkpoint stores.

These constants are the leaves that are no numbers, and the static fields of a pytree. A resume
takes them from the user's function again, so it would undo any change. A constant can be replaced,
which `is_same` tells, or be changed in place, which a `Watch` tells.
"""

from collections import deque
from collections.abc import Iterator, Mapping
from contextlib import suppress
from types import FunctionType, MethodType
from typing import NamedTuple

import jax
import numpy as np

from research.parallel.library.losses.objects import PLAIN, Parts, package_of, parts_of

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


def is_same(first: object, second: object, depth: int = 2 * DEPTH) -> bool:
    """Returns whether two constants are equal. A loop may create an equal function in each step."""
    if first is second:
        return True
    if type(first) is not type(second) or depth == 0:
        return False
    with suppress(ValueError, TypeError, RuntimeError):  # `==` has no answer if they hold arrays
        if isinstance(first, np.ndarray | jax.Array):
            return np.array_equal(first, np.asarray(second))
        if first == second or (first != first and second != second):  # NaN differs from itself
            return True
    parts = _definition(first) or parts_of(first)
    others = _definition(second) or parts_of(second)
    if parts is None or others is None or parts.keys() != others.keys():
        return False
    return all(is_same(parts[key], others[key], depth - 1) for key in parts)


def _definition(value: object) -> Parts | None:
    """Returns what decides the results of a function, or None for another value."""
    if isinstance(value, MethodType):
        return {"function": value.__func__, "self": value.__self__}
    if isinstance(value, FunctionType):
        closure = [cell.cell_contents for cell in value.__closure__ or ()]
        defaults = value.__defaults__, value.__kwdefaults__
        return {"code": value.__code__, "closure": closure, "defaults": defaults}
    if callable(value) and package_of(value) == "jaxlib" and hasattr(value, "__wrapped__"):
        return {"jitted": value.__wrapped__}
    return None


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
