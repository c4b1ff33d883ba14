"""Turns the columns of a table into the inputs and targets of a model.

    numbers   (value - mean) / standard deviation, both of the training rows
    texts     one-hot: a feature for each category of the training rows

A text that no training row has gets zeros in all features of its column, like a missing text. A
missing number becomes 0, which is the mean.
"""

import re
from dataclasses import dataclass
from typing import Literal

import numpy as np

from research.data.coupling import CATEGORIES, CLASSES, SCALING, Coupling
from research.data.tables.table import Column, Table
from research.errors import UserError

Problem = Literal["auto", "classification", "regression"]

_DATE = re.compile(r"\d{1,4}([-/.])\d{1,2}\1\d{1,4}\b")

MAX_CATEGORIES = 100
"""Maximum number of different texts in a column that is not named in `categories`."""
MAX_CLASSES = 10
"""Maximum number of different whole numbers that are taken for classes."""


@dataclass(frozen=True)
class Feature:
    """How a column becomes one or several features."""

    column: str
    mean: float = 0.0
    standard_deviation: float = 1.0
    categories: tuple[str, ...] | None = None
    """Texts of the column, in alphabetical order. None for numbers."""

    @classmethod
    def of(cls, name: str, column: Column) -> "Feature":
        """Returns the encoding of a column, from its training rows."""
        known = column.values[~column.missing]
        if column.is_text:
            return cls(name, categories=tuple(sorted(set(known))))
        if not len(known):
            return cls(name)
        return cls(name, float(known.mean()), float(known.std()) or 1.0)

    @property
    def names(self) -> list[str]:
        """Names of the features, such as `city=Paris`."""
        if self.categories is None:
            return [self.column]
        return [f"{self.column}={category}" for category in self.categories]

    def encode(self, column: Column) -> np.ndarray:
        """Returns the features of some rows, float32 `[rows, features]`."""
        if self.categories is None:
            # Computed in float64, because a mean may be a thousand times its deviation.
            scaled = (column.values - self.mean) / self.standard_deviation
            return np.nan_to_num(scaled, nan=0.0).astype(np.float32)[:, None]
        number = {category: i for i, category in enumerate(self.categories)}
        numbers = np.array([number.get(text, len(number)) for text in column.values], np.int64)
        return np.eye(len(number) + 1, len(number), dtype=np.float32)[numbers]


def encode_table(table: Table, features: list[Feature]) -> np.ndarray:
    """Returns the inputs of all rows, float32 `[rows, features]`."""
    return np.concatenate([f.encode(table.columns[f.column]) for f in features], axis=1)


def couplings_of(
    features: list[Feature], classes: int | None, known: tuple[str, ...]
) -> list[Coupling]:
    """Returns what the encoding has learned from the rows. `classes` and `known` are those of
    `encode_targets`."""
    learned = {
        SCALING: classes is None or any(feature.categories is None for feature in features),
        CATEGORIES: any(feature.categories is not None for feature in features),
        CLASSES: classes is not None and not known,
    }
    return [coupling for coupling, is_learned in learned.items() if is_learned]


def check_texts(table: Table, names: list[str], categories: tuple[str, ...]) -> None:
    """Raises UserError if an input column has dates, or too many different texts, such as names.

    The columns `categories` may have them.
    """
    for name in set(names) - set(categories):
        column = table.columns[name]
        texts = set(column.values[~column.missing]) if column.is_text else set()
        if len(texts) > MAX_CATEGORIES or (texts and all(map(_DATE.match, texts))):
            raise UserError(
                f"{table.file}: column `{name}` has {len(texts)} different texts, such as "
                f"{min(texts)!r}: leave it out with --data.ignore {name}, or treat each text as a "
                f"category with --data.categories {name}"
            )


def encode_targets(
    table: Table,
    names: list[str],
    problem: Problem,
    train: np.ndarray,
    known: tuple[str, ...] = (),
) -> tuple[np.ndarray, int | None]:
    """Returns the targets of all rows, and the number of classes.

    Classes are int32 `[rows]`, in the order of those that are `known`, else in alphabetical or
    ascending order. Values to predict are
    float32 `[rows]`, or `[rows, names]` for several columns, and have no number of classes. They
    are standardized with the mean and standard deviation of the rows `train`.
    """
    columns = [table.columns[name] for name in names]
    texts = [name for name, column in zip(names, columns, strict=True) if column.is_text]
    if len(names) > 1 and (texts or problem == "classification"):
        raise UserError(
            f"--data.target names {len(names)} columns, which works for numbers only"
            f"{f', but `{texts[0]}` has texts' if texts else ''}: name one column of classes"
        )
    if texts and problem == "regression":
        raise UserError(
            f"--data.problem regression needs numbers, but column `{names[0]}` has texts such as "
            f"{columns[0].values[0]!r}: leave it out"
        )
    if known:
        return encode_known_classes(table, names[0], known), len(known)
    if problem == "classification" or (problem == "auto" and _has_classes(columns)):
        classes, numbers = np.unique(columns[0].values, return_inverse=True)
        return numbers.astype(np.int32), len(classes)
    features = [Feature.of(name, table.select(train).columns[name]) for name in names]
    values = encode_table(table, features)
    return (values[:, 0] if len(names) == 1 else values), None


def encode_known_classes(table: Table, name: str, classes: tuple[str, ...]) -> np.ndarray:
    """Returns the number of each row's class, int32 `[rows]`.

    Raises UserError, with the line, for a value that is not one of the `classes`.
    """
    texts = table.columns[name].as_text().values
    unknown = [row for row, text in enumerate(texts) if text not in classes]
    if unknown:
        raise UserError(
            f"{table.file}, line {table.lines[unknown[0]]}: column `{name}` has "
            f"{texts[unknown[0]]!r}, which is none of --data.classes {' '.join(classes)}: correct "
            "the line, or add the class"
        )
    return np.array([classes.index(text) for text in texts], np.int32)


def _has_classes(columns: list[Column]) -> bool:
    """Returns whether a target has classes rather than values: texts, or few whole numbers."""
    first = columns[0].values
    if len(columns) > 1 or columns[0].is_text:
        return columns[0].is_text
    return len(np.unique(first)) <= MAX_CLASSES and bool((first % 1 == 0).all())
