"""Saves the Python objects that a loop registers, and fills them again at a resume.

An object with methods for its state, such as a random generator, is asked for that state. Any other
one is followed through its items and attributes, down to numbers, texts and arrays. Functions,
devices and dtypes are constants, which the script creates again.

Nothing is pickled, and no checkpoint can make a resume call code. A resume creates only containers,
named tuples and dataclasses. Every other object must exist when it is registered.
"""

import dataclasses
import json
import logging
import re
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Iterator
from enum import Enum
from functools import cache, partial
from pathlib import PurePath
from types import BuiltinFunctionType, FunctionType, MethodType, ModuleType, SimpleNamespace

import jax
import numpy as np

from research.base import Tree
from research.errors import UserError, in_one_line
from research.hosts.group.log import log
from research.parallel.library.losses.objects import attributes_of, is_same
from research.run_folder.own_constants import is_immutable
from research.run_folder.own_position import (
    accessors_of,
    is_library_loader,
    of_all_processes,
    of_this_process,
)
from research.run_folder.own_values import decoded, encoded, is_tensor
from research.run_folder.resuming.same_training import refuse_other_training

FUNCTIONS = (FunctionType, MethodType, BuiltinFunctionType, partial, np.ufunc, type, ModuleType)
CONSTANTS = (*FUNCTIONS, np.dtype, range, slice, PurePath, re.Pattern, logging.Logger)

CONTAINERS = (list, tuple, set, frozenset, deque, dict, OrderedDict, Counter, defaultdict)
BY_NAME = {kind.__name__: kind for kind in (*CONTAINERS, SimpleNamespace, int, float)}
"""The classes that a resume can create, or give to a `defaultdict`."""


class OwnObjects:
    """The objects that a loop has registered."""

    def __init__(self) -> None:
        self._registered: dict[str, _Registered] = {}
        self._saved: dict[str, list[Tree]] | None = None  # from a resume until its first step
        self._checked_lengths: dict[str, int] = {}

    def __bool__(self) -> bool:
        return bool(self._registered)

    def add(self, name: str, value: object) -> None:
        """Registers an object, and fills it if the run has been restored."""
        if name in self._registered:
            raise UserError(f"`{name}` is registered twice: give each object its own name")
        self._registered[name] = _Registered(name, value)
        self._fill(name)

    def saved(self) -> dict[str, list[Tree]]:
        """Returns the contents of all objects for JSON. All processes call it."""
        return {name: of_all_processes(each.captured()) for name, each in self._registered.items()}

    def restore(self, saved: dict[str, list[Tree]]) -> None:
        """Fills the objects with `saved` contents, and so those that are registered later."""
        self._saved = saved
        for name in self._registered:
            self._fill(name)

    def begin_steps(self, takes_steps: bool) -> None:
        """Undoes what the script has done to restored objects before its loop. The checkpoint has
        that already, such as a random number that was drawn for an `env.reset()`.

        Raises UserError if a loop that `takes_steps` lacks an object of the checkpoint.
        """
        if self._saved is None:
            return
        for name in self._registered.keys() - self._saved.keys():
            log(f"the checkpoint has no `{name}`, so this starts as the script has created it")
        for name in sorted(self._saved.keys() - self._registered.keys()) if takes_steps else ():
            refuse_other_training(f"`{name}` is no longer registered")
        self.restore(self._saved)
        self._saved = None

    def return_to(self, saved: dict[str, list[Tree]]) -> None:
        """Fills the objects that differ from their `saved` contents."""
        for name in self._registered.keys() & saved.keys():
            contents = of_this_process(saved[name], f"`{name}`")
            if json.dumps(contents) != json.dumps(self._registered[name].captured()):
                self._registered[name].fill(contents)

    def lengths(self) -> dict[str, int]:
        """Returns the lengths of the containers, which tell most changes at no cost."""
        values = {name: each.value for name, each in self._registered.items()}
        return {name: len(x) for name, x in values.items() if isinstance(x, CONTAINERS)}

    def check_growth(self) -> None:
        """Raises UserError if a container has got items that no save accepts.

        It looks whenever a length has grown eightfold, so first at the first item.
        """
        for name, length in self.lengths().items():
            if length > 8 * self._checked_lengths.get(name, 0):
                self._registered[name].captured()
                self._checked_lengths[name] = length

    def _fill(self, name: str) -> None:
        if self._saved and name in self._saved:
            self._registered[name].fill(of_this_process(self._saved[name], f"`{name}`"))


class _Registered:
    """An object whose contents belong to each checkpoint."""

    def __init__(self, name: str, value: object):
        """Raises UserError if a resume could not fill `value`."""
        self.name = name
        self.value = value
        if isinstance(value, tuple | frozenset | Enum) or _is_value(value):
            raise UserError(
                f"`{name}` is a {type(value).__name__}, which a resume cannot change in place: "
                "put it into the state"
            )
        if _is_constant(value) and not accessors_of(value):
            raise UserError(f"`{name}` is {value!r:.40}, which has nothing to save: leave it out")
        if is_library_loader(value):
            raise UserError(
                f"`{name}` is a loader, whose position holds only within one pass: give it to "
                "`run.batches`, or to `open_run` as `data`"
            )
        capture = _Capture(existing=None)
        capture.of(value, name)
        self._existing = capture.found

    def captured(self) -> Tree:
        """Returns the contents for JSON. Raises UserError if a resume could not restore them."""
        return _Capture(self._existing).of(self.value, self.name)

    def fill(self, captured: Tree) -> None:
        """Gives the object the `captured` contents. Raises UserError if they do not fit it."""
        try:
            restored = _Restore().of(captured, self.value, self.name)
            if restored is not self.value:
                if not isinstance(self.value, np.ndarray) or restored.shape != self.value.shape:
                    raise TypeError(f"the checkpoint has another {type(restored).__name__}")
                np.copyto(self.value, restored, casting="safe")
        except (AttributeError, LookupError, RuntimeError, TypeError, ValueError) as error:
            raise UserError(
                f"`{self.name}` does not fit its saved contents ({in_one_line(error)}): register "
                "the object with which the run began, or choose another directory"
            ) from error


class _Capture:
    """One pass through an object, which turns it into JSON."""

    def __init__(self, existing: dict[str, object] | None):
        """`existing` is what the first pass has `found` (None: this is the first pass)."""
        self._existing = existing
        self.found: dict[str, object] = {}
        """The constants, and the classes of the objects that no resume can create, by place."""
        self._places: dict[int, tuple[str, object]] = {}  # by id; the object keeps its id in use

    def of(self, value: Tree, place: str) -> Tree:
        """Returns the JSON of the `value` at a `place`, such as `buffer.rewards[3]`."""
        if type(value) in (int, float, str, bool) or value is None:
            return value
        if isinstance(value, Enum):
            return {"class": _name_of(type(value)), "member": value.name}
        if _is_value(value):
            return {"value": encoded(value, place)}
        if id(value) in self._places:
            return {"same": self._places[id(value)][0]}
        accessors = accessors_of(value)
        if not accessors and _is_constant(value):
            self._must_exist(place, value)
            return {"constant": True}
        if not isinstance(value, tuple | frozenset):
            self._places[id(value)] = place, value
        if isinstance(value, np.ndarray) or is_tensor(value):
            return {"value": encoded(value, place)}
        if not _can_be_created(value):
            self._must_exist(place, type(value))
        content: dict[str, Tree] = {"class": _name_of(type(value))}
        if accessors:
            return content | {"state": self.of(accessors.get(), f"{place}.state")}
        return content | self._contents(value, place)

    def _contents(self, value: Tree, place: str) -> dict[str, Tree]:
        if isinstance(value, dict):
            pairs = []
            for key, item in value.items():
                pairs.append([encoded(key, place), self.of(item, f"{place}[{key!r}]")])
            factory = (
                getattr(value, "default_factory", None) if type(value) is defaultdict else None
            )
            return {"pairs": pairs, "factory": getattr(factory, "__name__", None)}
        if isinstance(value, CONTAINERS):
            items = [self.of(item, f"{place}[{number}]") for number, item in enumerate(value)]
            if isinstance(value, deque):
                return {"items": items, "maxlen": value.maxlen}
            return {"items": items}
        if not _has_only_attributes(value):
            raise UserError(
                f"{place} is a {type(value).__name__}, whose contents cannot be saved: register "
                "the other parts one by one, or give its owner `state_dict` and `load_state_dict`"
            )
        attributes = attributes_of(value).items()
        return {"attributes": {name: self.of(x, f"{place}.{name}") for name, x in attributes}}

    def _must_exist(self, place: str, mark: object) -> None:
        self.found[place] = mark
        if self._existing is not None and not is_same(self._existing.get(place), mark):
            raise UserError(
                f"{place} has become {mark!r:.60}, which a resume cannot create: create it before "
                "`register`, or use a dict, a named tuple or a dataclass"
            )


class _Restore:
    """One pass through the JSON of a `_Capture`."""

    def __init__(self) -> None:
        self._restored: dict[str, Tree] = {}  # by place
        self._filled: set[int] = set()
        self._class_named = cache(_class_named)

    def of(self, saved: Tree, current: Tree, place: str) -> Tree:
        """Returns the `saved` value. That is the `current` object, if it can be filled."""
        match saved:
            case {"same": first_place}:
                return self._restored[first_place]
            case {"constant": _}:
                return current
            case {"value": value}:
                self._restored[place] = _placed(decoded(value), like=current)
                return self._restored[place]
            case {"class": name}:
                return self._object(saved, name, current, place)
        return saved

    def _object(self, saved: Tree, name: str, current: Tree, place: str) -> Tree:
        fits = _name_of(type(current)) == name
        kind = type(current) if fits else self._class_named(name)
        if "member" in saved:
            return kind[saved["member"]]  # type: ignore[index]
        if issubclass(kind, tuple | frozenset):
            items = self._items(saved["items"], current if fits else (), place)
            return tuple.__new__(kind, items) if issubclass(kind, tuple) else frozenset(items)
        if not fits or id(current) in self._filled:
            current = _created(kind, saved)
        self._filled.add(id(current))
        self._restored[place] = current
        self._fill(current, saved, place)
        return current

    def _fill(self, target: Tree, saved: Tree, place: str) -> None:
        match saved:
            case {"state": state}:
                accessors = accessors_of(target)
                if accessors is None:
                    raise TypeError(f"{place} has no method that sets its state")
                accessors.set(self.of(state, accessors.get(), f"{place}.state"))
            case {"pairs": pairs}:
                before = dict(target)
                target.clear()
                for stored_key, item in pairs:
                    key = decoded(stored_key)
                    target[key] = self.of(item, before.get(key), f"{place}[{key!r}]")
            case {"items": stored_items}:
                items = self._items(stored_items, target, place)
                target.clear()
                if isinstance(target, set):
                    target.update(items)
                else:
                    target.extend(items)
            case {"attributes": attributes} if _has_only_attributes(target):
                before = attributes_of(target)
                for name, item in attributes.items():
                    value = self.of(item, before.get(name), f"{place}.{name}")
                    object.__setattr__(target, name, value)

    def _items(self, saved: list[Tree], current: Tree, place: str) -> list[Tree]:
        before = dict(enumerate(current))
        return [self.of(item, before.get(n), f"{place}[{n}]") for n, item in enumerate(saved)]


def _is_value(value: object) -> bool:
    return isinstance(value, int | float | complex | str | bytes | np.generic | jax.Array | None)


def _is_constant(value: object) -> bool:
    if isinstance(value, CONSTANTS):
        return True
    kind = type(value)
    package = kind.__module__.partition(".")[0]
    if package in ("jax", "jaxlib"):  # such as a compiled function or a device
        return True
    if package == "torch" and kind.__name__ in ("dtype", "layout", "memory_format"):
        return True
    has_contents = isinstance(value, CONTAINERS) or is_tensor(value) or _has_only_attributes(value)
    return is_immutable(value) and not has_contents  # such as a date, or a device of PyTorch


def _has_only_attributes(value: object) -> bool:
    """Returns whether the attributes are all of an object. An iterator, for one, holds more."""
    has_attributes = hasattr(value, "__dict__") or hasattr(type(value), "__slots__")
    is_plain = type(value).__new__ is object.__new__ or type(value) is SimpleNamespace
    return has_attributes and is_plain


def _placed(value: Tree, like: Tree) -> Tree:
    if isinstance(value, jax.Array) and isinstance(like, jax.Array) and like.committed:
        return jax.device_put(value, like.sharding)
    return value


@cache
def _is_record(kind: type) -> bool:
    """Returns whether objects of a class are mere data, so that a checkpoint may create them."""
    is_named_tuple = issubclass(kind, tuple) and hasattr(kind, "_fields")
    return (is_named_tuple or dataclasses.is_dataclass(kind)) and not hasattr(kind, "__del__")


def _can_be_created(value: object) -> bool:
    if type(value) is defaultdict:
        return value.default_factory in BY_NAME.values()
    kind: type = type(value)
    return kind in BY_NAME.values() or kind is np.random.Generator or _is_record(kind)


def _created(kind: type, saved: Tree) -> Tree:
    """Returns an empty object of a class for which `_can_be_created` holds."""
    if kind is deque:
        return deque(maxlen=saved["maxlen"])
    if kind is defaultdict:
        return defaultdict(BY_NAME[saved["factory"]])
    if kind is np.random.Generator:  # Gymnasium creates its generators at their first use
        name = dict(saved["state"]["pairs"])["bit_generator"]
        algorithms = {each.__name__: each for each in np.random.BitGenerator.__subclasses__()}
        return np.random.Generator(algorithms[name]())
    return kind() if kind in BY_NAME.values() else object.__new__(kind)


def _name_of(kind: type) -> str:
    if BY_NAME.get(kind.__name__) is kind or kind is np.random.Generator:
        return kind.__name__
    return f"{kind.__module__}.{kind.__qualname__}"


def _class_named(name: str) -> type:
    """Returns a class that a resume may create, and that the program has defined by now."""
    if name == "Generator":
        return np.random.Generator
    if name in BY_NAME:
        return BY_NAME[name]
    named = [kind for kind in _subclasses(object) if _name_of(kind) == name]
    allowed = [kind for kind in named if _is_record(kind) or issubclass(kind, Enum)]
    if not allowed:
        raise TypeError(f"the checkpoint has a {name} that this program lacks")
    return allowed[-1]  # a cell of a notebook may have run twice


def _subclasses(kind: type) -> Iterator[type]:
    subclasses: list[type] = type.__subclasses__(kind)
    for subclass in subclasses:
        yield subclass
        yield from _subclasses(subclass)
