"""Finds all that a function can change, so that a failed trace of it can be taken back.

A trace runs the function's Python code. If it fails halfway, the real call would repeat the effects
of the first half:

    def create():
        seed = generator.integers(100)                  advances the generator, also in a trace
        return init(seed) / float(jnp.sqrt(width))      fails in a trace

So `Reach` follows the function's closure, globals and objects, and notes their contents. It lists
what it understands. Anything else, such as an iterator, a file or the module `os`, is `Unknown`.
"""

import dis
import random
import sys
from collections import deque
from collections.abc import Callable, Iterator, MutableMapping
from contextlib import contextmanager
from enum import Enum
from functools import cached_property, partial
from pathlib import PurePath
from types import (
    BuiltinFunctionType,
    CellType,
    CodeType,
    FunctionType,
    GetSetDescriptorType,
    MappingProxyType,
    MemberDescriptorType,
    MethodType,
    ModuleType,
)

import numpy as np

from research.parallel.library.losses.objects import PLAIN, attributes_of, package_of
from research.run_folder.own_position import accessors_of

OPAQUE = {"jax", "jaxlib", "numpy", "ml_dtypes", "research", "logging", "typing", "re"}
"""The packages whose objects change nothing that a second call would notice, besides caches."""

KNOWN = OPAQUE | {
    *("flax", "optax", "equinox", "haiku", "chex", "einops", "jaxtyping", "ml_collections"),
    *("abc", "argparse", "builtins", "collections", "_collections", "copy", "dataclasses", "enum"),
    *("functools", "_functools", "itertools", "math", "operator", "_operator", "random", "reprlib"),
    *("time", "types", "_thread"),
}
"""The packages whose code changes only its arguments and the global random generators."""

UNKNOWN_BUILTINS = {"open", "input", "exec", "eval", "globals", "__import__"}

VALUES = (*PLAIN, complex, range, slice, type(...), np.generic, Enum, PurePath)
SLOTS = (GetSetDescriptorType, MemberDescriptorType)

MAX_OBJECTS = 50_000
"""Number of objects from which the search gives up. It may have reached a data set."""

_ABSENT = object()


class Unknown(Exception):
    """Something that the function can reach, and whose changes cannot be taken back."""


class Reach:
    """The objects that a function can reach, with their present contents."""

    def __init__(self, function: Callable[[], object]):
        """Raises Unknown."""
        self.objects: dict[int, object] = {}
        """The reachable objects, by their `id`."""
        self._resets: list[Callable[[], object]] = []
        self._numpy_arrays: list[np.ndarray] = []
        self._note_generator(random)
        self._note_generator(np.random)
        waiting: list[object] = [function]
        while waiting:
            value = waiting.pop()
            if isinstance(value, VALUES) or id(value) in self.objects:
                continue
            if len(self.objects) >= MAX_OBJECTS:
                raise Unknown("too many objects")
            self.objects[id(value)] = value
            waiting += self._visit(value)

    def undo(self) -> None:
        """Gives all objects the contents that they had."""
        for reset in self._resets:
            reset()

    @contextmanager
    def protecting_arrays(self) -> Iterator[None]:
        """Lets a write to a NumPy array fail in this context. It may be too large for a copy."""
        # A view can only be made writable after its base.
        arrays = sorted(self._numpy_arrays, key=lambda array: array.base is not None)
        try:
            for array in arrays:
                array.flags.writeable = False
            yield
        finally:
            for array in arrays:
                array.flags.writeable = True

    def _visit(self, value: object) -> list[object]:
        """Notes the contents of an object, and returns the objects to which it leads."""
        if isinstance(value, FunctionType):
            return self._visit_function(value)
        if isinstance(value, type):
            return self._visit_class(value)
        if isinstance(value, ModuleType):  # `_visit_globals` follows those of a user's function
            if not _is_known(value.__name__):
                raise Unknown(value.__name__)
            return []
        if isinstance(value, CellType):
            return self._visit_cell(value)
        if (wrapped := _wrapped_by(value)) is not None:
            return wrapped
        if isinstance(value, np.random.Generator | np.random.RandomState | random.Random):
            self._note_generator(value)
            return []
        if isinstance(value, np.ndarray):
            self._note_array(value)
            return []
        if isinstance(value, Iterator | np.random.SeedSequence | np.random.BitGenerator):
            raise Unknown(type(value).__name__)
        if package_of(value) in OPAQUE and not isinstance(value, tuple):
            # A result of `jax.jit` runs the user's code.
            return [getattr(value, "__wrapped__", None)] if callable(value) else []
        return [type(value), *self._visit_items(value), *self._visit_attributes(value)]

    def _visit_function(self, function: FunctionType) -> list[object]:
        held: list[object] = [function.__defaults__, function.__kwdefaults__]
        held += function.__closure__ or ()
        module = function.__globals__.get("__name__", "")
        if _is_known(module):
            return held
        _check_outside_of_python(module)
        instructions = list(_instructions(function.__code__))
        if any(instruction.opname == "IMPORT_NAME" for instruction in instructions):
            raise Unknown("an import")
        names = {each.argval for each in instructions if each.opname.endswith("_GLOBAL")}
        if builtins := (names & UNKNOWN_BUILTINS) - function.__globals__.keys():
            raise Unknown(min(builtins))
        attributes = {each.argval for each in instructions if each.opcode in dis.hasname}
        # For each traced leaf, JAX would word an error that prints the whole initialization, and
        # then drop it. That takes 16 s for 200 leaves, and grows with their square.
        if "block_until_ready" in attributes:
            raise Unknown("a wait for arrays")
        held += self._visit_globals(function.__globals__, names, attributes)
        return held + self._visit_attributes(function)

    def _visit_globals(
        self, namespace: dict[str, object], names: set[str], attributes: set[str]
    ) -> list[object]:
        """Follows these `names` of a module, and in the user's other modules the `attributes`."""
        held: list[object] = []
        waiting = [(namespace, name) for name in names]
        modules: set[str] = set()
        while waiting:
            namespace, name = waiting.pop()
            value = namespace.get(name, _ABSENT)
            self._resets.append(partial(_reset_item, namespace, name, value))
            if not isinstance(value, ModuleType):
                held += [] if value is _ABSENT else [value]
            elif not _is_known(value.__name__) and value.__name__ not in modules:
                _check_outside_of_python(value.__name__)
                if "__getattr__" in vars(value) or type(value) is not ModuleType:
                    raise Unknown(value.__name__)  # it imports its attributes when they are used
                modules.add(value.__name__)
                waiting += [(vars(value), attribute) for attribute in attributes]
        return held

    def _visit_class(self, kind: type) -> list[object]:
        if _is_known(kind.__module__):
            return []
        _check_outside_of_python(kind.__module__)
        held: list[object] = [*kind.__bases__]
        for name, member in vars(kind).items():
            if callable(member) or not (name.startswith("__") or name == "_abc_impl"):
                held.append(member)
                self._resets.append(partial(_reset_member, kind, name, member))
        return held

    def _visit_cell(self, cell: CellType) -> list[object]:
        try:
            content = cell.cell_contents
        except ValueError:  # the variable has no value yet
            self._resets.append(partial(delattr, cell, "cell_contents"))
            return []
        self._resets.append(partial(setattr, cell, "cell_contents", content))
        return [content]

    def _visit_items(self, value: object) -> list[object]:
        if isinstance(value, dict):
            self._resets.append(partial(_reset_dict, value, dict(value)))
            return [*value.keys(), *value.values(), getattr(value, "default_factory", None)]
        if isinstance(value, list | deque | set):
            self._resets.append(partial(_reset_collection, value, [*value]))
            return [*value]
        if isinstance(value, tuple | frozenset):
            return [*value]
        if isinstance(value, MappingProxyType):
            return [*value.values()]
        if package_of(value) == "builtins" and type(value) is not object:
            raise Unknown(type(value).__name__)  # such as a method that is written in C
        return []

    def _visit_attributes(self, value: object) -> list[object]:
        attributes = attributes_of(value)
        self._resets.append(partial(_reset_attributes, value, attributes))
        return [*attributes.values()]

    def _note_generator(self, generator: object) -> None:
        if isinstance(generator, random.SystemRandom):  # it has no state
            return
        accessors = accessors_of(generator)
        assert accessors is not None
        self._resets.append(partial(accessors.set, accessors.get()))

    def _note_array(self, array: np.ndarray) -> None:
        if array.dtype.hasobject:
            raise Unknown("an array of objects")
        if not array.flags.writeable:
            return
        try:
            array.flags.writeable = True
        except ValueError:  # NumPy would not make it writable again
            raise Unknown("an array in the memory of another library") from None
        self._numpy_arrays.append(array)


def _is_known(module: str) -> bool:
    return module.partition(".")[0] in KNOWN


def _check_outside_of_python(module: str) -> None:
    """Raises Unknown for the standard library, which leads to files, sockets and processes."""
    if module.partition(".")[0] in sys.stdlib_module_names:
        raise Unknown(module)


def _wrapped_by(value: object) -> list[object] | None:
    """Returns what a method, a `partial` or a descriptor calls, or None for another value."""
    if isinstance(value, MethodType):
        return [value.__func__, value.__self__]
    if isinstance(value, BuiltinFunctionType):
        return [value.__self__]  # a module, or the list of an `append`
    if isinstance(value, partial):
        return [value.func, value.args, value.keywords]
    if isinstance(value, staticmethod | classmethod):
        return [value.__func__]
    if isinstance(value, property):
        return [value.fget, value.fset]
    if isinstance(value, cached_property):
        return [value.func]
    return [] if isinstance(value, SLOTS) else None


def _instructions(code: CodeType) -> Iterator[dis.Instruction]:
    """Yields the bytecode of a function, and that of the functions and classes within it."""
    yield from dis.get_instructions(code)
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _instructions(constant)


def _reset_item[Key](mapping: MutableMapping[Key, object], key: Key, value: object) -> None:
    if value is _ABSENT:
        mapping.pop(key, None)
    elif mapping.get(key, _ABSENT) is not value:
        mapping[key] = value


def _reset_dict(mapping: dict[object, object], before: dict[object, object]) -> None:
    for key in [*mapping, *before]:
        _reset_item(mapping, key, before.get(key, _ABSENT))


def _reset_collection(
    items: list[object] | deque[object] | set[object], before: list[object]
) -> None:
    if [*map(id, items)] == [*map(id, before)]:
        return
    items.clear()
    if isinstance(items, set):
        items.update(before)
    else:
        items.extend(before)


def _reset_member(kind: type, name: str, member: object) -> None:
    if vars(kind).get(name, _ABSENT) is not member:
        setattr(kind, name, member)


def _reset_attributes(value: object, before: dict[str, object]) -> None:
    now = attributes_of(value)
    for name in now.keys() - before.keys():
        object.__delattr__(value, name)
    for name, attribute in before.items():
        if now.get(name, _ABSENT) is not attribute:
            object.__setattr__(value, name, attribute)
