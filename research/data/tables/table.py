"""A table of a user, as read from a file: named columns of numbers or texts."""

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field, replace
from typing import Any, NamedTuple

import numpy as np

from research.data.tables.numbers import Decimal, NumberFormat

Choose = Callable[[list[str]], Iterable[str]]
"""Returns the names of the columns to read, given those of all columns."""


MISSING_VALUES = ("", "NA", "N/A", "n/a", "NaN", "nan", "NULL", "null", "#N/A", "?")


@dataclass(frozen=True)
class ReadOptions:
    """Facts about a table that are known before reading. The reader finds or asks for the rest."""

    separator: str | None = None
    decimal: Decimal | None = None
    encoding: str | None = None
    header: bool | None = None
    """Whether a line names the columns. If not, they are `column_1`, `column_2` and so on."""
    sheet: str | None = None
    """Sheet of a workbook."""
    missing_values: tuple[str, ...] = MISSING_VALUES
    texts: tuple[str, ...] = ()
    """Columns of texts, even if all are numbers."""
    names: tuple[str, ...] = ()
    """Columns of texts exactly as written. Only an empty cell is missing, and `NA` is a name."""
    labels: tuple[str, ...] = ()
    """Columns that have numbers if all cells are numbers or missing, and names otherwise."""
    numbers: Mapping[str, NumberFormat] = field(default_factory=dict)
    """Columns of numbers, and how these are written."""
    kind: str | None = None
    """`parquet` refuses files of other formats. Otherwise the file shows its format."""
    legacy: bool = False
    """Whether to read values as versions up to 0.3 did, for the runs that they stored."""


class Column(NamedTuple):
    """The values of a column: numbers, with NaN for missing ones, or texts, with None."""

    values: np.ndarray
    """float64 `[rows]`, or objects `[rows]`."""
    format: NumberFormat | None = None
    """How the file writes the numbers. None for texts, and for numbers that were stored as such."""
    written: np.ndarray | None = None
    """For numbers among `ReadOptions.labels`: their texts, objects `[rows]`."""

    def select(self, rows: Any) -> "Column":
        """Returns some of the values."""
        written = None if self.written is None else self.written[rows]
        return Column(self.values[rows], self.format, written)

    @property
    def is_text(self) -> bool:
        """Whether the values are texts."""
        return self.values.dtype == object

    @property
    def missing(self) -> np.ndarray:
        """Whether each value is missing, bool `[rows]`."""
        return np.equal(self.values, None) if self.is_text else np.isnan(self.values)  # type: ignore

    def as_text(self) -> "Column":
        """Returns the values as texts: a whole number such as 3.0 becomes `3`."""
        if self.is_text:
            return self
        texts = [None if np.isnan(value) else f"{value:.15g}" for value in self.values]
        return Column(np.array(texts, object))


@dataclass(frozen=True, eq=False)
class Table:
    """Named columns of equal length."""

    file: str
    """Path of the file, for messages."""
    columns: dict[str, Column]
    lines: np.ndarray
    """Number of each row, as a text editor or spreadsheet shows it: int64 `[rows]`."""
    notes: tuple[str, ...] = ()
    """Sentences for the user: what the reader left out or assumed, and what looks wrong."""

    def __len__(self) -> int:
        """Returns the number of rows."""
        return len(self.lines)

    def select(self, rows: Any) -> "Table":
        """Returns the table with some of its rows."""
        columns = {name: column.select(rows) for name, column in self.columns.items()}
        return replace(self, columns=columns, lines=self.lines[rows])
