"""Configurations: frozen dataclasses that are checked, chosen by name, and stored as JSON.

A nested dataclass, such as an algorithm, a model or a data set, is called a record here.

JSON holds all fields of a record, and its class under `type`, so that reading restores the same
class. A class outside of this package has its import path there, such as `my_models:TwoTower`.
"""

import dataclasses
import functools
import inspect
import math
import operator
import os
import shlex
import sys
import types
import typing
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from difflib import get_close_matches
from pathlib import Path
from typing import Annotated, Any

from research.base.spelling import setting
from research.errors import CHOICES, UserError

# Types of numbers with bounds ---------------------------------------------------------------------


@dataclass(frozen=True)
class Range:
    """The numbers that a field accepts."""

    description: str
    accepts: Callable[[Any], bool]


COUNTABLE = Range("below 2^31, the limit of whole numbers on devices", lambda x: x < 2**31)
LARGEST = sys.float_info.max
"""Whole numbers above it have no float, and are not finite here."""

PositiveInt = Annotated[int, Range("1 or more", lambda x: x >= 1), COUNTABLE]
NonNegativeInt = Annotated[int, Range("0 or more", lambda x: x >= 0), COUNTABLE]
PositiveFloat = Annotated[float, Range("more than 0, and finite", lambda x: 0 < x <= LARGEST)]
NonNegativeFloat = Annotated[float, Range("0 or more, and finite", lambda x: 0 <= x <= LARGEST)]
FiniteFloat = Annotated[float, Range("finite", lambda x: -LARGEST <= x <= LARGEST)]
Seed = Annotated[int, Range("0 or more, and below 2^32", lambda x: 0 <= x < 2**32)]
Share = Annotated[float, Range("0 or more, at most 1", lambda x: 0 <= x <= 1)]
PositiveShare = Annotated[float, Range("more than 0, at most 1", lambda x: 0 < x <= 1)]
Decay = Annotated[float, Range("0 or more, and below 1", lambda x: 0 <= x < 1)]
InnerShare = Annotated[float, Range("more than 0, and below 1", lambda x: 0 < x < 1)]


# Records that are chosen by name ------------------------------------------------------------------

_CHOICES: dict[Any, dict[str, type]] = {}


def choices[T](base: Any, table: dict[str, type[T]]) -> dict[str, type[T]]:
    """Registers the records of `table`, so that fields of type `base` can be chosen by name."""
    _CHOICES[base] = table  # type: ignore[assignment]
    CHOICES.update(table)
    return table


_ADAPTERS: list[type] = []


def adapter[T](kind: type[T]) -> type[T]:
    """Registers a class that only holds the code of others. A run stores it by its name, and
    treats it like a user's class. Only `choices` offer it on the command line."""
    _ADAPTERS.append(kind)
    return kind


def choices_of(annotation: Any) -> dict[str, type]:
    """Returns the records that a field of this type can hold, by name. Empty for other fields."""
    tables = [_CHOICES[part] for part in (annotation, *members_of(annotation)) if part in _CHOICES]
    return tables[0] if tables else {}


def accepts_functions(annotation: Any) -> bool:
    """Returns whether a field of this type can hold a function, or a tuple of functions."""
    parts = (annotation, *members_of(annotation))
    parts += tuple(item for part in parts for item in typing.get_args(part))
    return any(Callable in (part, typing.get_origin(part)) for part in parts)


def option_name(record: Any) -> str:
    """Returns the name of the record on the command line, such as `diloco`."""
    tables = _CHOICES.values()
    names = [name for table in tables for name, kind in table.items() if kind is type(record)]
    return names[0] if names else type(record).__name__


def record_to_text(record: Any) -> str:
    """Returns the record with its settings on the command line, such as `krum(byzantine=2)`."""
    settings = {field.name: getattr(record, field.name) for field in dataclasses.fields(record)}
    values = [f"{name}={_function_name(value) or repr(value)}" for name, value in settings.items()]
    return f"{option_name(record)}({', '.join(values)})" if values else option_name(record)


def value_text(value: Any) -> str:
    """Returns a value as it is written on the command line."""
    if isinstance(value, dict):
        value = [part for item in value.items() for part in item]
    if isinstance(value, list | tuple):
        return " ".join(map(value_text, value)) or "[]"
    text = record_to_text(value) if dataclasses.is_dataclass(value) else _function_name(value)
    return shlex.quote(text or str(value))


def short_repr(value: Any) -> str:
    """Returns a value as Python code, without the fields of records that have their defaults."""
    if isinstance(value, tuple) and len(value) <= 12:
        return f"({', '.join(map(short_repr, value))}{',' * (len(value) == 1)})"
    if not _is_record(value):
        return _function_name(value) or shorten(repr(value))
    return f"{type(value).__name__}({', '.join(changed_fields(value))})"


def default_of(field: dataclasses.Field[Any]) -> object:
    """Returns the default value of a `field`, or `dataclasses.MISSING` if it has none."""
    factory = field.default_factory
    return field.default if factory is dataclasses.MISSING else factory()


def changed_fields(record: Any) -> list[str]:
    """Returns `name=value` for each field of `record` that does not have its default."""
    texts = []
    for field in dataclasses.fields(record):
        value = getattr(record, field.name)
        default = default_of(field)
        if field.repr and repr(value) != repr(default):  # `==` of arrays is no truth value
            texts.append(f"{field.name}={short_repr(value)}")
    return texts


def _function_name(value: Any) -> str | None:
    return value.__name__ if inspect.isfunction(value) else None


def common_settings(kind: Any, previous: Any) -> dict[str, Any]:
    """Returns the settings of `previous` that come from a base class that it shares with `kind`."""
    if not dataclasses.is_dataclass(previous):
        return {}
    bases = inspect.getmro(type(previous))
    common = [base for base in bases if issubclass(kind, base) and dataclasses.is_dataclass(base)]
    names = {field.name for base in common for field in dataclasses.fields(base)}
    return {name: getattr(previous, name) for name in names}


field_types: Callable[[Any], dict[str, Any]] = functools.cache(
    functools.partial(typing.get_type_hints, include_extras=True)
)
"""Returns the types of the fields of a record, with their ranges."""


# Changes, and the forms of values in Python -------------------------------------------------------


def with_settings(record: Any, settings: Mapping[str, Any], where: str, first: str = "") -> Any:
    """Returns a copy of `record` with other values. Raises UserError for an unknown name.

    A name is a field, a path such as `optimizer.learning_rate`, or the field of just one record in
    `record`. If several have it, it belongs to `first`. The value for a record can also be its name
    on the command line, or a dict with some of its fields.
    """
    hints, inner = field_types(type(record)), dict[str, dict[str, Any]]()
    values = {f.name: getattr(record, f.name) for f in dataclasses.fields(record) if f.init}
    for name in [name for name in settings if name in values]:
        value, table = settings[name], choices_of(hints[name])
        if isinstance(value, Mapping) and _is_record(values[name]):
            inner[name] = dict(value)
        elif isinstance(value, str) and table and str not in members_of(hints[name]):
            values[name] = _chosen(table, value, values[name], f"{where}.{name}")
        else:
            values[name] = value
    parts = {name: field_types(type(value)) for name, value in values.items() if _is_record(value)}
    for name in [name for name in settings if name not in values]:
        if fix := fix_for_missing(record, str(name)):
            raise UserError(f"{where} has no setting `{name}`: {fix}")
        part, _, rest = str(name).partition(".")
        if part not in parts:
            part, rest = _owner(str(name), parts, values, where, first), name
        if rest in inner.setdefault(part, {}):
            raise UserError(f"{where}.{part}.{rest} is given twice: leave one value out")
        inner[part][rest] = settings[name]
    for part, changes in inner.items():
        values[part] = with_settings(values[part], changes, f"{where}.{part}")
    return dataclasses.replace(record, **values)


def with_value(record: Any, name: str, value: Any) -> Any:
    """Returns `record` with `value` in the field `name`, such as `optimizer.learning_rate`. Raises
    UserError if there is no such field."""
    first, _, rest = name.partition(".")
    fields = [field.name for field in dataclasses.fields(record)]
    if first not in fields:
        raise UserError(
            f"{type(record).__name__} has no `{first}` to tune: {nearest(first, fields)}"
        )
    inner = with_value(getattr(record, first), rest, value) if rest else value
    return dataclasses.replace(record, **{first: inner})


def _chosen(table: dict[str, type], name: str, previous: Any, where: str) -> Any:
    """Returns the record with this name. It keeps the settings that it shares with `previous`."""
    if name not in table:
        raise UserError(f"{where} has no choice `{name}`: {nearest(name, list(table))}")
    kind = table[name]
    try:
        return previous if type(previous) is kind else kind(**common_settings(kind, previous))
    except TypeError:
        raise UserError(f"{where} `{name}` needs arguments: write {kind.__name__}(...)") from None


def _owner(
    name: str, parts: Mapping[str, Any], values: Mapping[str, Any], where: str, first: str
) -> str:
    """Returns which of the records `parts` has the field with which the path `name` begins."""
    field = name.partition(".")[0]
    owners = [part for part, names in parts.items() if field in names]
    for later in ("mup", "compute"):  # `dtype` and `remat` are the model's, if it has them
        if owners[1:] and later in owners:
            owners.remove(later)
    if field in values:
        raise UserError(f"{where}.{field} is {values[field]!r:.60}, so it has no `{name}` to set")
    if not owners:
        for part in values.values():
            if fix := fix_for_missing(part, field):
                raise UserError(f"{where} has no setting `{field}`: {fix}")
        inner = [each for names in parts.values() for each in names]
        hint = nearest(field, [*values, *inner])
        hint = hint if hint.startswith("did") else f"it has {', '.join(values)}"
        raise UserError(f"{where} has no setting `{field}`: {hint}")
    if len(owners) > 1 and first not in owners:
        paths = " or ".join(f'{{"{part}.{name}": ...}}' for part in owners)
        raise UserError(f"{where} has several settings `{name}`: write {paths}")
    return first if first in owners else owners[0]


def fix_for_missing(record: object, name: str) -> str | None:
    """Returns how a `record` around a user's function can get the setting `name`, if it says so."""
    explain = getattr(record, "fix_for_missing", None) if _is_record(record) else None
    return explain(name) if explain else None


def normalized(annotation: Any, value: Any) -> Any:
    """Returns `value` in the form that a field of this type stores, or itself if nothing changes.

    Lists and arrays become tuples, NumPy's numbers become Python's, paths become strings, and
    names become records. Records are converted field by field. `check` refuses what does not fit.
    """
    if _is_record(value):
        hints = field_types(type(value))
        old = {f.name: getattr(value, f.name) for f in dataclasses.fields(value) if f.init}
        new = {name: normalized(hints[name], item) for name, item in old.items()}
        changed = {name: item for name, item in new.items() if item is not old[name]}
        return dataclasses.replace(value, **changed) if changed else value
    members = members_of(annotation)
    kinds = {typing.get_origin(member) or member: typing.get_args(member) for member in members}
    dimensions = getattr(value, "ndim", None) if hasattr(value, "tolist") else None
    if dimensions == 0 and kinds.keys() & {int, float, bool, str, typing.Literal, Any}:
        if not isinstance(number := value.item(), float):
            return number
        is_count = number.is_integer() and int in kinds and float not in kinds
        return int(number) if is_count else float(str(value))  # float32's 0.01 stays 0.01
    if isinstance(value, str) and str not in kinds and value in (table := choices_of(annotation)):
        return _chosen(table, value, None, "the choice")
    if isinstance(value, os.PathLike) and str in kinds:
        return os.fspath(value)
    is_list = (isinstance(value, list | range) or dimensions == 1) and list not in kinds
    if tuple in kinds and (is_list or isinstance(value, tuple)):
        items = tuple(normalized((*kinds[tuple], Any)[0], item) for item in value)
        return items if is_list or any(map(operator.is_not, items, value)) else value
    if kinds.get(dict) and isinstance(value, dict):
        entries = {key: normalized(kinds[dict][1], item) for key, item in value.items()}
        return entries if any(map(operator.is_not, entries.values(), value.values())) else value
    return value


def _is_record(value: Any) -> bool:
    return dataclasses.is_dataclass(value) and not isinstance(value, type)


# Checks -------------------------------------------------------------------------------------------


def check(config: Any, where: str) -> None:
    """Raises UserError for the first field of `config` with a wrong type or a number out of range.

    Python does not check the types in a config file. Without this check, a string in place of a
    number would fail deep inside the compiler.
    """
    hints = field_types(type(config))
    for field in dataclasses.fields(config):
        value, path = getattr(config, field.name), f"{where}.{field.name}"
        check_type(hints[field.name], value, path)
        check_range(hints[field.name], value, path)
        for number, item in enumerate(value if isinstance(value, tuple) else ()):
            if dataclasses.is_dataclass(item):
                check(item, f"{path}[{number}]")
        if dataclasses.is_dataclass(value):
            check(value, path)


def check_texts(config: Any, where: str) -> None:
    """Raises UserError for an empty text, unless it is the default.

    `--run.directory=$FOLDER` is empty if the variable is not set.
    """
    for field in dataclasses.fields(config):
        value, path = getattr(config, field.name), f"{where}.{field.name}"
        if isinstance(value, str) and not value and field.default != "":
            raise UserError(f"{option(path)} is empty: give it a value, or leave it out")
        if dataclasses.is_dataclass(value):
            check_texts(value, path)


def check_type(annotation: Any, value: Any, where: str) -> None:
    """Raises UserError if `value` does not have the type `annotation`."""
    if not any(_has_type(member, value) for member in members_of(annotation)):
        for member in members_of(annotation):
            if _is_interface(member) and not isinstance(value, str | int | float | None):
                raise UserError(f"{where} is {_lack(member, value)}")
        expected = " or ".join(_name(member) for member in members_of(annotation))
        raise UserError(
            f"{where} is {shorten(repr(value))}, but must be {expected}{_hint(annotation, value)}"
        )


def check_range(annotation: Any, value: Any, where: str) -> None:
    """Raises UserError if `value`, or an item of a tuple, is outside the range of its type."""
    values = value if isinstance(value, tuple) else (value,)
    for bounds in _ranges(annotation):
        if not all(number is None or bounds.accepts(number) for number in values):
            optional = " (or None)" if is_union(annotation) else ""
            raise UserError(
                f"{option(where)} must be {bounds.description}{optional}, "
                f"but is {shorten(str(value))}"
            )


@functools.cache
def _ranges(annotation: Any) -> list[Range]:
    """Returns the ranges of a type, of the members of a union, and of the items of a tuple."""
    members = typing.get_args(annotation) if is_union(annotation) else (annotation,)
    items = [typing.get_args(member)[0] for member in members if typing.get_origin(member) is tuple]
    marks = [mark for each in (*members, *items) for mark in getattr(each, "__metadata__", ())]
    return [mark for mark in marks if isinstance(mark, Range)]


def shorten(text: str) -> str:
    """Returns a value for an error message: the beginning of a long one."""
    return text if len(text) <= 200 else f"{text[:60]}... ({len(text)} characters)"


def option(where: str) -> str:
    """Returns the option of a field: `--algorithm.period` for `experiment.algorithm.period`."""
    _, _, path = where.partition(".")
    return setting(path)


def check_names(given: typing.Iterable[str], known: list[str], where: str) -> None:
    """Raises UserError, with a hint, for the first name of `given` that is not in `known`."""
    for name in given:
        if name not in known:
            raise UserError(f"{where} has no field `{name}`: {nearest(name, known)}")


def nearest(name: str, known: list[str]) -> str:
    """Returns a hint for a mistyped `name`: the most similar of the `known` names, or all."""
    near = get_close_matches(name, known, n=1)
    return f"did you mean `{near[0]}`?" if near else f"it has {', '.join(known)}"


def is_union(annotation: Any) -> bool:
    """Returns whether a field can hold values of several types."""
    return typing.get_origin(annotation) in (typing.Union, types.UnionType)


@functools.cache
def members_of(annotation: Any) -> tuple[Any, ...]:
    """Returns the types of a union, without the ranges of numbers."""
    members = typing.get_args(annotation) if is_union(annotation) else (annotation,)
    return tuple(
        getattr(member, "__origin__", member) if hasattr(member, "__metadata__") else member
        for member in members
    )


def multiples_near(number: int, of: int) -> str:
    """Returns the multiples of `of` next to `number`, such as `4 or 8`."""
    below = number - number % of
    return f"{below} or {below + of}" if below else f"{of}"


def divisors(number: int) -> list[int]:
    """Returns all divisors of `number`, in ascending order."""
    small = [each for each in range(1, math.isqrt(number) + 1) if number % each == 0]
    return sorted({*small, *(number // each for each in small)})


def _is_interface(annotation: Any) -> bool:
    """Returns whether a field accepts any record with the methods of this class, a Protocol."""
    return getattr(annotation, "_is_protocol", False)


def _lack(interface: Any, value: Any) -> str:
    """Returns what `value` lacks to have the methods and fields of `interface`, and what to change.
    The text is empty if it lacks nothing."""
    if isinstance(value, type):
        return f"the class {value.__name__}: write {value.__name__}() to create a record"
    name = f"a {type(value).__name__}"
    for member, definition in vars(interface).items():
        if member.startswith("_") or hasattr(value, member):
            continue
        if isinstance(definition, property):
            return f"{name}, which has no field `{member}`: add one"
        parameters = [*inspect.signature(definition).parameters][1:]
        return f"{name}, which has no method `{member}({', '.join(parameters)})`: add one"
    if not dataclasses.is_dataclass(value):
        return f"{name}, which is no dataclass: write @dataclass(frozen=True) above its class"
    return ""


def _has_type(annotation: Any, value: Any) -> bool:
    if hasattr(annotation, "__metadata__"):
        annotation = annotation.__origin__
    if _is_interface(annotation):
        return not _lack(annotation, value)
    origin, arguments = typing.get_origin(annotation), typing.get_args(annotation)
    if origin is typing.Literal:
        return value in arguments
    if origin is tuple:
        items = arguments[0] if arguments else Any
        return isinstance(value, tuple) and all(_has_type(items, item) for item in value)
    if origin is dict:
        return isinstance(value, dict) and all(_has_type(arguments[1], v) for v in value.values())
    if annotation is float:
        return isinstance(value, int | float) and not isinstance(value, bool)
    if annotation is int:
        return isinstance(value, int) and not isinstance(value, bool)
    if origin is Callable or annotation is Callable:
        return callable(value)
    if annotation is Any or not isinstance(origin or annotation, type):
        return True  # the type of a user's field that Python cannot check
    return isinstance(value, origin or annotation)


def _name(annotation: Any) -> str:
    if annotation is types.NoneType:
        return "None"
    if typing.get_origin(annotation) is typing.Literal:
        return " or ".join(repr(choice) for choice in typing.get_args(annotation))
    if dataclasses.is_dataclass(annotation):
        name = getattr(annotation, "__name__", str(annotation))
        return f"{'an' if name[0] in 'AEIO' else 'a'} {name}"
    names = {int: "a whole number", float: "a number", str: "a string", bool: "True or False"}
    return names.get(annotation, str(annotation))


def _hint(annotation: Any, value: Any) -> str:
    choices = [
        str(choice)
        for member in members_of(annotation)
        if typing.get_origin(member) is typing.Literal
        for choice in typing.get_args(member)
    ]
    near = get_close_matches(str(value), choices, n=1)
    return f": did you mean {near[0]!r}?" if near else ""


def record_named(name: str) -> type | None:
    """Returns the record class with this name, or None."""
    kinds = [kind for table in _CHOICES.values() for kind in table.values()]
    return next((kind for kind in kinds if kind.__name__ == name), None)


Json = dict[str, Any]

Find = Callable[[str], Any]
"""Returns the class or function at an import path, such as `my_models:TwoTower`."""

Readers = Mapping[type, Callable[[Json], Any]]
"""Functions that take the place of the method `from_json` of some classes."""

IMPORT = "import"
"""Key in JSON for the import path of a function."""


def to_json(config: Any) -> Any:
    """Returns `config`, a dataclass or the value of a field, in a form for the json module."""
    if dataclasses.is_dataclass(config) and not isinstance(config, type):
        values = {f.name: to_json(getattr(config, f.name)) for f in dataclasses.fields(config)}
        return {"type": type_name(type(config)), **values}
    if hasattr(config, "to_json"):  # it says itself how it is stored
        return config.to_json()
    if isinstance(config, list | tuple):
        return [to_json(item) for item in config]
    if isinstance(config, dict):
        return {key: to_json(item) for key, item in config.items()}
    if callable(config) and hasattr(config, "__qualname__"):
        return {IMPORT: import_path(config)}
    return config


def has_own_parts(content: Any) -> bool:
    """Returns whether JSON names a class or function that is not in this package."""
    if isinstance(content, dict):
        if ":" in str(content.get("type", "")) or IMPORT in content:
            return True
        return any(has_own_parts(value) for value in content.values())
    return isinstance(content, list) and any(has_own_parts(value) for value in content)


def check_storable(content: Any, where: str) -> None:
    """Raises UserError for a value in the output of `to_json` that JSON cannot hold."""
    if isinstance(content, dict | list | tuple):
        for key, item in content.items() if isinstance(content, dict) else enumerate(content):
            if not isinstance(key, str | int | float | None):
                raise UserError(
                    f"{where} has the key {key!r:.60}, which a run cannot store: use texts"
                )
            check_storable(item, f"{where}.{key}")
    elif not isinstance(content, str | int | float | None):
        if explanation := getattr(content, "why_unstorable", None):
            raise UserError(f"{where.removesuffix('.function')} {explanation}")
        functions = "a function at the top level of a file, or a dataclass with __call__"
        raise UserError(
            f"{where} has the type {type(content).__name__}, which a run cannot store: use "
            f"{functions if callable(content) else 'numbers, texts, tuples or dataclasses'}"
        )


def type_name(kind: type) -> str:
    """Returns the name of a record's class in JSON: its import path, unless this package has it."""
    return kind.__name__ if is_in_package(kind) else import_path(kind)


def is_shipped(part: object) -> bool:
    """Returns whether a class or function is built in, and so is no `adapter` either."""
    return is_in_package(part) and part not in _ADAPTERS


def is_in_package(part: object) -> bool:
    """Returns whether a class or function belongs to this package."""
    return part.__module__.partition(".")[0] == __name__.partition(".")[0]


def import_path(part: Any) -> str:
    """Returns the import path of a class or function, such as `my_models:TwoTower`."""
    return f"{module_name(part.__module__)}:{part.__qualname__}"


def module_name(name: str) -> str:
    """Returns `name`, or for `__main__` the name with which other programs can import it: that of
    the script, or `notebook`."""
    if name != "__main__":
        return name
    main = sys.modules[name]
    if (specification := getattr(main, "__spec__", None)) is not None:  # python -m package.module
        return specification.name
    script = Path(getattr(main, "__file__", "notebook")).stem.replace("-", "_")
    return f"{script}_" if script in sys.stdlib_module_names else script


def from_json(
    annotation: Any,
    value: Any,
    where: str = "config",
    find: Find | None = None,
    read: Readers | None = None,
) -> Any:
    """Returns the value of type `annotation` from the output of `to_json`.

    `find` imports classes and functions that are not in this package. Without it, nothing is
    imported, so that JSON from others cannot run code. Raises UserError, with the path of the
    field, for an unknown field or a wrong type.
    """
    has_reader = isinstance(value, dict) and ":" not in str(value.get("type"))  # no user's record
    for member in members_of(annotation) if has_reader else ():
        if hasattr(member, "from_json") and not dataclasses.is_dataclass(member):
            return (read or {}).get(member, member.from_json)(value)
    if isinstance(value, dict) and "type" in value:
        value = _record_from_json(annotation, value, where, find, read)
    elif isinstance(value, dict) and IMPORT in value and find is not None:
        value = find(value[IMPORT])
    elif isinstance(value, list):
        tuples = [m for m in members_of(annotation) if typing.get_origin(m) is tuple]
        item_type, *_ = typing.get_args(tuples[0]) if tuples else (Any,)
        items = [
            from_json(item_type, item, f"{where}[{number}]", find, read)
            if isinstance(item, dict)
            else item
            for number, item in enumerate(value)
        ]
        value = tuple(items) if tuples else items
    check_type(annotation, value, where)
    return value


def _record_from_json(
    annotation: Any, value: Json, where: str, find: Find | None, read: Readers | None
) -> Any:
    kinds: list[type] = [*choices_of(annotation).values(), *members_of(annotation)]
    classes = {type_name(kind): kind for kind in kinds if dataclasses.is_dataclass(kind)}
    name = str(value["type"])
    kind = classes.get(name)
    if kind is None and find is not None:  # an adapter comes only with a user's code
        kind = next((known for known in _ADAPTERS if known.__name__ == name), None)
    if kind is None and ":" in name and find is not None:
        kind = find(name)
    if not dataclasses.is_dataclass(kind):
        raise UserError(f"{where}: {name} is none of {', '.join(classes)}")
    hints = field_types(kind)
    given = {key: item for key, item in value.items() if key != "type"}
    check_names(given, [field.name for field in dataclasses.fields(kind)], where)
    create: Any = kind
    return create(
        **{
            key: from_json(hints[key], item, f"{where}.{key}", find, read)
            for key, item in given.items()
        }
    )
