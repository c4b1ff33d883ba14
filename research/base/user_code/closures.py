"""Finds the arrays that a user's Python code refers to, without running it.

A traced program cannot tell `x / DEVIATION` from `x / 2.0` if `DEVIATION = data.std()`, and a
transform of the data has no traced program at all. But the function holds the array in a variable.
"""

import contextlib
import dataclasses
import dis
import sys
from collections.abc import Callable, Iterator
from functools import partial
from itertools import pairwise
from types import CodeType, FunctionType, MethodType, ModuleType
from typing import Any

import jax
import numpy as np

from research.base.user_code.modules import is_installed

Array = jax.Array | np.ndarray | np.generic

FORM = "shape", "ndim", "dtype"
"""The attributes of an array that tell nothing about its values."""
_READS = "LOAD_GLOBAL", "LOAD_NAME", "LOAD_DEREF", "LOAD_FROM_DICT_OR_DEREF"


def values_in_reach(
    root: object, kind: Any, opened: Callable[[object], object] = lambda value: value
) -> Iterator[tuple[str, Any]]:
    """Yields the instances of `kind` that `root` holds, each with the name by which the code refers
    to it or to its container. `opened(value)` is searched in place of each value.

    It follows containers, attributes, and the variables of the user's functions and classes. It
    does not look into installed libraries.
    """
    waiting = [("", root)]
    seen: dict[int, object] = {}  # keeps the values alive, so that no id is used twice
    while waiting:
        name, value = waiting.pop()
        if id(value := opened(value)) in seen:
            continue
        seen[id(value)] = value
        if isinstance(value, kind):
            yield name, value
        elif not isinstance(value, str | bytes | int | float | None):
            waiting.extend((inner or name, part) for inner, part in _parts_of(value))


def _parts_of(value: object) -> Iterator[tuple[str, object]]:
    """Yields the values that `value` refers to, with their names if they have any."""
    if isinstance(value, dict):
        yield from (("", item) for item in value.values())
    elif isinstance(value, list | tuple | set | frozenset):
        yield from (("", item) for item in value)
    elif _is_of_pandas(value):
        yield "", np.asarray(value)
    elif isinstance(value, partial):
        yield from [("", value.func), ("", value.args), *value.keywords.items()]
    elif isinstance(value, MethodType):
        yield from [("", value.__func__), ("", value.__self__)]
    elif isinstance(value, type):
        for base in filter(_is_of_user, value.__mro__):
            yield from vars(base).items()
    elif isinstance(value, FunctionType) and not is_installed(value.__code__.co_filename):
        yield from _variables_of(value)
    elif _is_of_user(type(value)):
        yield from [("", type(value)), *getattr(value, "__dict__", {}).items()]
    elif dataclasses.is_dataclass(value):
        for field in dataclasses.fields(value):
            # Gemma 4's config raises an error of its own for a field that differs between layers.
            with contextlib.suppress(AttributeError):
                yield field.name, object.__getattribute__(value, field.name)
    elif callable(value) or isinstance(value, classmethod):  # a decorator, such as `jax.jit`
        yield "", getattr(value, "__wrapped__", None)


def _variables_of(function: FunctionType) -> Iterator[tuple[str, object]]:
    """Yields a function's defaults, its closure, and the global variables that it names."""
    yield "", function.__defaults__
    used = _used_beyond_form(function.__code__)
    yield from (function.__kwdefaults__ or {}).items()
    for name, cell in zip(function.__code__.co_freevars, function.__closure__ or (), strict=True):
        try:
            value = cell.cell_contents
        except ValueError:  # the variable has no value yet
            continue
        if name in used or not _is_table(value):
            yield name, value
    attributes = _names_in(function.__code__, ("LOAD_ATTR",))
    for name in _names_in(function.__code__, ("LOAD_GLOBAL", "LOAD_NAME")):
        value = function.__globals__.get(name)
        if _is_table(value) and name not in used:
            continue
        if not isinstance(value, ModuleType):
            yield name, value
        elif _is_file_of_user(value):  # as in `statistics.MEAN`
            yield from ((attribute, vars(value).get(attribute)) for attribute in attributes)


def _names_in(code: CodeType, operations: tuple[str, ...]) -> list[str]:
    """Returns the names that some code or its inner functions read with these `operations`."""
    names = [each.argval for each in dis.get_instructions(code) if each.opname in operations]
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            names += _names_in(constant, operations)
    return names


def _used_beyond_form(code: CodeType) -> set[str]:
    """Returns the variables of which some code reads more than the `FORM`.

    For `normal(key, X.shape[1:]) * Y.std()`, these include `Y`, but not `X`.
    """
    names = set()
    for read, following in pairwise(dis.get_instructions(code)):
        is_form = following.opname == "LOAD_ATTR" and following.argval in FORM
        if read.opname in _READS and not is_form:
            names.add(read.argval)
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            names |= _used_beyond_form(constant)
    return names


def _is_of_pandas(value: object) -> bool:
    return type(value).__module__.partition(".")[0] == "pandas" and hasattr(type(value), "to_numpy")


def _is_table(value: object) -> bool:
    return isinstance(value, Array) or _is_of_pandas(value)


def _is_of_user(kind: type) -> bool:
    module = sys.modules.get(kind.__module__)
    return kind.__module__ == "__main__" or module is None or _is_file_of_user(module)


def _is_file_of_user(module: ModuleType) -> bool:
    file = getattr(module, "__file__", None)
    return file is not None and not is_installed(file)
