"""Reads the contents of Python objects that are no pytrees, such as an object with settings.

A trace copies their fields into the program. So the program is valid only as long as these stay:

    contents_of(settings)    ->    ((Settings, "beta"), (float, 0.0))
    settings.beta = 1.0
    contents_of(settings)    ->    ((Settings, "beta"), (float, 1.0))
"""

import random
import sys
import zlib
from argparse import Namespace
from array import array
from collections import UserList, deque
from collections.abc import Mapping
from contextlib import suppress
from functools import partial
from optparse import Values
from types import FunctionType, MethodType, ModuleType, SimpleNamespace

import jax
import numpy as np

from research.base import Tree
from research.hosts.group.log import warn_of_cost

LARGE_ARRAY = 2**20
"""Bytes of a NumPy array from which its comparison slows a step."""

Parts = dict[Tree, object]
"""The values in an object, by their keys, positions or names."""

PLAIN = (type(None), bool, int, float, str, bytes)
LIBRARIES = {*sys.stdlib_module_names, "jax", "jaxlib", "numpy"}
"""The packages whose objects are opaque."""
NAMESPACES = (SimpleNamespace, Namespace, Values)
"""Their classes that only hold the user's values."""


def attributes_of(value: object) -> dict[str, object]:
    """Returns the attributes of an object, including those in slots."""
    attributes = {}
    with suppress(AttributeError):  # `getattr` would ask the array in a variable of NNX
        attributes.update(object.__getattribute__(value, "__dict__"))
    for kind in type(value).__mro__:
        slots = vars(kind).get("__slots__", ())
        for name in [slots] if isinstance(slots, str) else slots:
            if not name.startswith("__"):
                with suppress(AttributeError):  # the slot is empty
                    attributes[name] = object.__getattribute__(value, name)
    return attributes


def package_of(value: object) -> str:
    """Returns the package that defines the class of a `value`."""
    return type(value).__module__.partition(".")[0]


def parts_of(value: object) -> Parts | None:
    """Returns the values that an object holds, or None if it is opaque."""
    if isinstance(value, Mapping):
        return dict(value)
    if isinstance(value, list | tuple | deque | UserList):
        return dict(enumerate(value))
    if isinstance(value, set):
        return dict.fromkeys(value)
    if isinstance(value, np.ndarray):
        return {"values": zlib.crc32(value.tobytes())}
    if isinstance(value, array | bytearray):
        return {"values": zlib.crc32(value)}
    if isinstance(value, np.random.Generator):
        return {"state": value.bit_generator.state}
    if isinstance(value, np.random.RandomState):
        return {"state": value.get_state()}
    if isinstance(value, random.Random):
        return {"state": hash(value.getstate())}
    if isinstance(value, partial):
        return {"func": value.func, "args": value.args, "keywords": value.keywords}
    # A logger, a mesh or a compiled function changes its caches, and stays the same constant.
    has_caches = package_of(value) in LIBRARIES
    if isinstance(value, type) or (has_caches and not isinstance(value, NAMESPACES)):
        return None
    return attributes_of(value)


def is_same(first: object, second: object, depth: int = 12) -> bool:
    """Returns whether two values act alike, up to so many references away.

    Each block of a model, and each step of a loop, may create its own copy of a function.
    """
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
    if not parts and not hasattr(first, "__dict__"):  # an extension's object may hide its contents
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
    if callable(value) and package_of(value) == "jax":  # such as a `custom_vjp` with its rules
        return attributes_of(value) or None
    return None


class _Identity:
    """Compares an object by its identity. It keeps the object alive, so no other gets its `id`."""

    def __init__(self, value: object):
        self._value = value

    def __eq__(self, other: object) -> bool:
        return isinstance(other, _Identity) and other._value is self._value

    def __hash__(self) -> int:
        return id(self._value)


def contents_of(value: object) -> tuple[object, ...]:
    """Returns the present fields of an object, and those of all objects that it holds.

    A number comes with its type, since 1, 1.0 and True are equal for Python, but not for JAX.
    """
    contents: list[object] = []
    seen = {}  # it keeps each object alive, so that no other gets its `id`
    reached = [value]
    for each in reached:  # the list grows
        if type(each) in PLAIN or isinstance(each, complex | np.number | np.bool_):
            contents.append((type(each), each))
        elif id(each) not in seen and (parts := _readable_parts(each)) is not None:
            seen[id(each)] = each
            contents.append((type(each), *parts))
            reached += parts.values()
        elif each is not value:  # the caller compares the outermost object itself
            contents.append(_Identity(each))
    return tuple(contents)


def _readable_parts(value: object) -> Parts | None:
    """Returns `parts_of` an object, and the values that it reads from its class."""
    if isinstance(value, np.ndarray) and value.nbytes > LARGE_ARRAY:
        if not value.flags.writeable:
            return None
        warn_of_cost(
            "each call of the step reads a large NumPy array in an object, to see whether it has "
            "changed: name the object in `static_argnums`, or use `array.setflags(write=False)`"
        )
    if isinstance(value, MethodType):
        return {"self": value.__self__}
    if isinstance(value, ModuleType):  # such as the user's `config.py`, without its imports
        return {name: x for name, x in vars(value).items() if type(x) in PLAIN}
    classes = value.__mro__ if isinstance(value, type) else type(value).__mro__
    of_classes = {
        name: attribute
        for kind in reversed(classes)
        if kind.__module__.partition(".")[0] not in LIBRARIES
        for name, attribute in vars(kind).items()
        if not name.startswith("_") and not hasattr(attribute, "__get__")
    }
    parts = parts_of(value)
    if parts is None and not of_classes:
        return None
    return of_classes | (parts or {})
