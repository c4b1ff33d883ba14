"""The schema as one record: its parts, and its form in JSON, which users can edit.

In a part, a value of None is open: the training data decide it.
"""

import json
import math
import types
import typing
from collections import Counter
from collections.abc import Iterable, Iterator
from dataclasses import MISSING, dataclass, field, fields, is_dataclass, replace
from pathlib import Path
from typing import Any, ClassVar, Literal

from research.base import formats
from research.base.configuration import nearest
from research.data.privacy_units import (
    CATEGORIES,
    CLASSES,
    ESTIMATES,
    OTHER_ESTIMATES,
    SCALING,
    Coupling,
)
from research.data.schema.dates import Cycle, Order, cycle_names
from research.errors import UserError

Origin = Literal["stated", "inferred", "private", "agreed", "validation"]
"""Where values came from: the user, the training data, an estimate with differential privacy, the
schemas of several sites, or the validation examples, which are public for PATE."""
ESTIMATED = ("private", "validation")
"""Origins of classes that may lack rare ones."""

Missing = Literal["refuse", "drop", "fill"]


@dataclass(frozen=True)
class Number:
    """A column of numbers. Its feature is (value - mean) / deviation, and 0 for a missing value."""

    kind: ClassVar[str] = "number"

    name: str
    mean: float | None = None
    deviation: float | None = None
    origin: Origin = "stated"
    count: int | None = None
    """Number of values behind the mean. It weighs the sites that agree on a schema."""
    is_constant: bool = False
    """Whether all of these values were equal. The deviation is then 1."""
    low: float | None = None
    """Smaller values are raised to this one."""
    high: float | None = None
    """Larger values are lowered to this one."""
    fill: float | None = None
    """Value in place of a missing one (None: the mean)."""
    missing_numbers: tuple[float, ...] = ()
    """Numbers that stand for a missing value, such as -999."""
    decimal: Literal[".", ","] | None = None
    """Decimal separator, for files whose numbers show none."""
    unit: str = ""
    """Sign beside the numbers, such as `%`."""
    date: Order | None = None
    """Order of year, month and day, if the column has dates. Its values are then days from 1970."""
    cycles: tuple[Cycle, ...] = ()
    """Cycles of a date, which add sines and cosines to its features."""

    def __post_init__(self) -> None:
        _check_scale(self.mean, self.deviation, [self.deviation or 0.0])
        if self.low is not None and self.high is not None and self.low > self.high:
            raise ValueError(f"`low` is {self.low:g}, but must not be above `high`")

    @property
    def is_open(self) -> bool:
        """Whether the scale is still unknown."""
        return self.mean is None

    @property
    def features(self) -> tuple[str, ...]:
        """Name of the feature, and those of its cycles."""
        return (self.name, *cycle_names(self.name, self.cycles))


@dataclass(frozen=True)
class Category:
    """A column of texts, with one feature for each category. All are 0 for any other text."""

    kind: ClassVar[str] = "category"

    name: str
    categories: tuple[str, ...] | None = None
    origin: Origin = "stated"

    def __post_init__(self) -> None:
        _check_different(self.categories or (), "categories")

    @property
    def is_open(self) -> bool:
        """Whether the categories are still unknown."""
        return self.categories is None

    @property
    def features(self) -> tuple[str, ...]:
        """Names of the features, such as `city=Paris`."""
        return tuple(f"{self.name}={category}" for category in self.categories or ())


@dataclass(frozen=True)
class TableInputs:
    """Rows of a table. The features are in the order of the columns."""

    kind: ClassVar[str] = "table"

    columns: tuple[Number | Category, ...]
    missing: Missing = "refuse"
    """Treatment of a row that lacks a value."""
    missing_values: tuple[str, ...] | None = None
    """Texts that stand for a missing value (None: the usual ones, such as `NA`)."""

    def __post_init__(self) -> None:
        _check_different((column.name for column in self.columns), "columns")
        if not self.columns:
            raise ValueError("`columns` is empty, but needs at least one column")

    @property
    def is_open(self) -> bool:
        """Whether the encoding of a column is still unknown."""
        return any(column.is_open for column in self.columns)

    @property
    def features(self) -> tuple[str, ...]:
        """Names of all features."""
        return tuple(name for column in self.columns for name in column.features)


@dataclass(frozen=True)
class ImageInputs:
    """Square images. A pixel becomes (value / white - mean) / deviation."""

    kind: ClassVar[str] = "image"

    size: int
    color: Literal["color", "gray"] = "color"
    mean: tuple[float, ...] | None = None
    """Mean of each channel, on the scale from 0 to 1."""
    deviation: tuple[float, ...] | None = None
    origin: Origin = "stated"
    resize: int | None = None
    """Length of the shorter side before the center is cropped to `size` (None: `size`)."""
    interpolation: Literal["bicubic", "bilinear", "nearest", "lanczos"] = "bicubic"
    white: float = 255.0
    """Value of a white pixel."""
    framing: Literal["square", "crop", "stretch"] = "square"
    """square: the middle square is resized. crop: the whole image is resized, and then cropped, as
    for pretrained models. stretch: the whole image becomes a square."""

    def __post_init__(self) -> None:
        _check_scale(self.mean, self.deviation, self.deviation or ())
        if self.size < 1 or self.white <= 0:
            raise ValueError("`size` and `white` must be above 0")
        if self.resize is not None and self.resize < self.size:
            raise ValueError(f"`resize` is {self.resize}, but must be at least `size`")
        for values in (self.mean, self.deviation):
            if values is not None and len(values) != self.shape[-1]:
                raise ValueError(f"`mean` and `deviation` need {self.shape[-1]} numbers each")

    @property
    def is_open(self) -> bool:
        """Whether the scale is still unknown."""
        return self.mean is None

    @property
    def shape(self) -> tuple[int, int, int]:
        """Height, width and channels."""
        return self.size, self.size, 3 if self.color == "color" else 1


@dataclass(frozen=True)
class ArrayInputs:
    """Arrays, which become (value - mean) / deviation. data.json has their shapes and types."""

    kind: ClassVar[str] = "arrays"
    is_open: ClassVar[bool] = False

    mean: tuple[float, ...] | None = None
    """One number, or one for each position of the last axis (None: the arrays are not scaled)."""
    deviation: tuple[float, ...] | None = None
    origin: Origin = "stated"

    def __post_init__(self) -> None:
        _check_scale(self.mean, self.deviation, self.deviation or ())


@dataclass(frozen=True)
class TokenInputs:
    """Text, which the tokenizer of the run turns into tokens."""

    kind: ClassVar[str] = "tokens"
    is_open: ClassVar[bool] = False

    context: int
    vocabulary: int
    origin: Origin = "stated"


@dataclass(frozen=True)
class TextInputs:
    """A column of texts, or two for pairs, which become `context` tokens with padding."""

    kind: ClassVar[str] = "texts"
    is_open: ClassVar[bool] = False

    columns: tuple[str, ...]
    context: int
    tokenizer: str = field(repr=False)
    """The whole tokenizer as JSON, so that predictions need no other file."""
    missing: Missing = "refuse"
    origin: Origin = "stated"


@dataclass(frozen=True)
class Classes:
    """Targets that are classes. The model has an output for each one, in the order of `names`."""

    kind: ClassVar[str] = "classes"

    column: str = ""
    names: tuple[str, ...] | None = None
    origin: Origin = "stated"
    weights: tuple[float, ...] | None = None
    """Weight of each class in the training loss (None: all are 1)."""

    def __post_init__(self) -> None:
        _check_different(self.names or (), "names")
        if self.weights is not None and (
            len(self.weights) != len(self.names or ()) or min(self.weights, default=0) <= 0
        ):
            raise ValueError("`weights` needs a number above 0 for each of the `names`")

    @property
    def is_open(self) -> bool:
        """Whether the classes are still unknown."""
        return self.names is None


@dataclass(frozen=True)
class Values:
    """Targets that are numbers. The model predicts (value - mean) / deviation."""

    kind: ClassVar[str] = "values"

    columns: tuple[Number, ...]

    @property
    def is_open(self) -> bool:
        """Whether a scale is still unknown."""
        return any(column.is_open for column in self.columns)


@dataclass(frozen=True)
class Labels:
    """Targets that are yes or no, for one or several labels."""

    kind: ClassVar[str] = "labels"
    is_open: ClassVar[bool] = False

    names: tuple[str, ...]


Inputs = TableInputs | ImageInputs | ArrayInputs | TokenInputs | TextInputs
Targets = Classes | Values | Labels


def _check_scale(mean: object, deviation: object, deviations: Iterable[float]) -> None:
    if (mean is None) != (deviation is None):
        raise ValueError("give both `mean` and `deviation`, or neither")
    if deviation is not None and not min(deviations, default=0) > 0:
        raise ValueError("`deviation` must be above 0")


def _check_different(names: Iterable[str], field: str) -> None:
    if repeated := [name for name, count in Counter(names).items() if count > 1]:
        raise ValueError(f"`{field}` has {repeated[0]!r} twice")


@dataclass(frozen=True)
class Schema:
    """How the raw records of a data set become inputs and targets."""

    inputs: Inputs | None = None
    """Encoding of the inputs (None: the training data decide, or `by_client` has one for each
    client)."""
    targets: Targets | None = None
    """Encoding of the targets (None: the training data decide, or the outputs have no names)."""
    client_column: str = ""
    """Column that names the client of a row."""
    by_client: dict[str, Inputs] | None = None
    """The inputs of each client, if clients have their own scales."""
    split: Literal["shuffle", "record"] = "shuffle"
    """Rule that decides a record's split: a fixed shuffle of all records, or its own content."""
    releases: tuple[float, ...] = ()
    """Noise multipliers of the Gaussian releases behind the values of the origin `private`."""
    person_column: str = ""
    """Column of the persons whom these releases protect (empty: they protect single records)."""
    whole_files: bool = False
    """Whether all bytes of an image decide its split. In version 0.4, the first 64 KiB did."""
    protects_clients: bool = False
    """Whether the releases protect whole clients, which `person_column` then names."""

    def __post_init__(self) -> None:
        if min(self.releases, default=1.0) <= 0:
            raise ValueError("`releases` must be above 0")

    @property
    def is_complete(self) -> bool:
        """Whether nothing is left for the training data to decide."""
        return all(part is not None and not part.is_open for part in (self.inputs, self.targets))

    def inputs_of(self, client: str | None = None) -> Inputs:
        """Returns the inputs of a `client`. Raises UserError if it is needed and not known."""
        if not self.by_client:
            assert self.inputs is not None
            return self.inputs
        names = list(self.by_client)
        if client is None:
            raise UserError(
                "each client of this run has its own scales: name the client of these records, "
                f"such as --client {names[0]}"
            )
        if client not in names:
            raise UserError(f"this run has no scales of {client!r}: {nearest(client, names)}")
        return self.by_client[client]

    @property
    def any_inputs(self) -> Inputs:
        """The inputs, or those of the first client. All have the same columns and shapes."""
        return self.inputs_of(next(iter(self.by_client or ()), None))

    def parts(self) -> Iterator[Any]:
        """Yields all parts that have an origin."""
        for part in (self.inputs, *(self.by_client or {}).values(), self.targets):
            if isinstance(part, TableInputs | Values):
                yield from part.columns
            elif part is not None and not isinstance(part, Labels):
                yield part

    def couplings(self) -> tuple[Coupling, ...]:
        """Returns what the schema has learned from records without differential privacy."""
        origins = ("inferred", "agreed") if self.releases else ("inferred", "agreed", "private")
        learned = {
            {Category: CATEGORIES, Classes: CLASSES}.get(type(part), SCALING)
            for part in self.parts()
            if part.origin in origins and not isinstance(part, TokenInputs)
        }
        return tuple(each for each in (SCALING, CATEGORIES, CLASSES) if each in learned)

    def couplings_of_persons(self, column: str, client: str = "") -> tuple[Coupling, ...]:
        """Returns a coupling unless private estimates protect the persons in `column` (empty:
        single records), or the clients in the column `client`."""
        column = client if self.protects_clients else column
        return (OTHER_ESTIMATES,) if self.releases and column != self.person_column else ()

    def couplings_of_estimates(self, unit: str) -> tuple[Coupling, ...]:
        """Returns a coupling if the account of a `unit` does not cover the estimates.

        The units `example` and `client` pay for their own releases. Only for the unit `vote`, that
        of PATE, are the validation examples public.
        """
        if self.releases and unit != ("client" if self.protects_clients else "example"):
            return (ESTIMATES if unit == "client" else OTHER_ESTIMATES,)
        has_public = any(part.origin == "validation" for part in self.parts())
        return (OTHER_ESTIMATES,) if has_public and unit != "vote" else ()

    def with_release(self, multiplier: float, person_column: str = "") -> "Schema":
        """Returns the schema after one more release, which protects the persons in a column."""
        first = self.person_column if self.releases else person_column
        return replace(self, releases=(*self.releases, multiplier), person_column=first)

    # JSON -----------------------------------------------------------------------------------------

    def to_json(self) -> dict[str, Any]:
        """Returns the schema in a form for the json module."""
        return formats.SCHEMA.numbered(_to_json(self))

    def to_text(self) -> str:
        """Returns the schema as JSON in one line."""
        return json.dumps(self.to_json())

    def write(self, path: Path) -> None:
        """Writes the schema as a file for --data.schema."""
        text = json.dumps(self.to_json(), indent=2, ensure_ascii=False) + "\n"
        path.write_text(text, encoding="utf-8", errors="backslashreplace")

    @classmethod
    def from_text(cls, text: str | bytes, where: str) -> "Schema":
        """Returns the schema in JSON. Raises UserError, with the place of the mistake."""
        try:
            content = formats.SCHEMA.read(json.loads(text), where)
        except (ValueError, RecursionError) as error:
            raise UserError(f"{where} is no schema in JSON ({error}): correct it") from None
        content.pop("legacy", None)  # a mark of runs that began without a schema
        return _from_json(cls, content, f"{where}: schema")

    @classmethod
    def read(cls, path: Path | str) -> "Schema":
        """Returns the schema in a file. Raises UserError if it is missing or wrong."""
        try:
            content = Path(path).read_bytes()
        except OSError as error:
            raise UserError(
                f"the schema {path} cannot be read ({error.strerror}): `research data CONFIG --to "
                "FILE` writes one"
            ) from None
        return cls.from_text(content, str(path))


def _to_json(value: Any) -> Any:
    """Leaves out values that are their empty default, so that the file stays short."""
    if is_dataclass(value):
        content = {"kind": value.kind} if hasattr(value, "kind") else {}
        for each in fields(value):
            item = getattr(value, each.name)
            if item != each.default or item:
                content[each.name] = _to_json(item)
        return content
    if isinstance(value, dict):
        return {name: _to_json(item) for name, item in value.items()}
    return [_to_json(item) for item in value] if isinstance(value, tuple) else value


def _from_json(annotation: Any, value: Any, where: str) -> Any:
    """Returns `value` as the type `annotation`. Raises UserError if it has another one."""
    is_union = typing.get_origin(annotation) in (typing.Union, types.UnionType)
    members = typing.get_args(annotation) if is_union else (annotation,)
    if value is None and type(None) in members:
        return None
    member = members[0]
    origin, arguments = typing.get_origin(member), typing.get_args(member)
    if is_dataclass(member) and isinstance(value, dict):
        return _record_from_json([each for each in members if is_dataclass(each)], value, where)
    if origin is tuple and isinstance(value, list):
        return tuple(_from_json(arguments[0], v, f"{where}[{i}]") for i, v in enumerate(value))
    if origin is dict and isinstance(value, dict):
        return {key: _from_json(arguments[1], v, f"{where}.{key}") for key, v in value.items()}
    if member is float and type(value) in (int, float):
        if abs(value) < 1e308 and not math.isnan(value):
            return float(value)
    elif (origin is Literal and value in arguments) or type(value) is member:
        return value
    allowed = {
        float: "a number",
        int: "a whole number",
        str: "a text in quotes",
        bool: "true or false",
        tuple: "a list",
        Literal: " or ".join(f'"{argument}"' for argument in arguments),
    }.get(origin or member, "an object in braces")
    raise UserError(f"{where} is {json.dumps(value):.40}, but must be {allowed}")


def _record_from_json(records: list[Any], content: dict[str, Any], where: str) -> Any:
    by_kind = {getattr(record, "kind", None): record for record in records}
    content = dict(content)
    kind = content.pop("kind", next(iter(by_kind)) if len(records) == 1 else None)
    if not isinstance(kind, str | None) or kind not in by_kind:
        raise UserError(f"{where} needs a `kind`, one of: {', '.join(map(str, by_kind))}")
    record = by_kind[kind]
    known = {field.name: field for field in fields(record)}
    for name in content.keys() - known.keys():
        raise UserError(f"{where} has no field `{name}`: {nearest(name, list(known))}")
    for name in known.keys() - content.keys():
        if known[name].default is MISSING:
            raise UserError(f"{where} lacks `{name}`: add it")
    values = {
        name: _from_json(known[name].type, value, f"{where}.{name}")
        for name, value in content.items()
    }
    try:
        return record(**values)
    except ValueError as error:
        raise UserError(f"{where}: {error}") from None
