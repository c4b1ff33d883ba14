"""A user's table as read from a file: named columns of texts, or of numbers with their format.

People and spreadsheets write numbers as `1,234.5`, `1.234,5 €`, `9,5%` or `($5.00)`.
Most numbers show their decimal separator. In `1,234` and `1.234`, the mark may also separate
thousands. Other numbers of the same file decide, or the user does.
"""

import functools
import itertools
import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, Literal, NamedTuple

import numpy as np

from research.data.files.finder import Account, Count, count_fields
from research.errors import UserError

Decimal = Literal[".", ","]


class NumberFormat(NamedTuple):
    """How the numbers of a column are written."""

    decimal: Decimal | None = None
    """Decimal separator. None if no number showed it."""
    unit: str = ""
    """Sign beside the numbers, such as `€` or `%`. It does not change their values."""


class Number(NamedTuple):
    """The meaning of a cell."""

    value: float
    shows: str = ""
    """Decimal separator that the cell shows, if any."""
    doubt: str = ""
    """Mark that may also separate thousands, if any. `value` takes it for the decimal separator."""
    unit: str = ""
    is_bare: bool = True
    """Whether the cell has no unit, no parentheses and no minus at its end."""
    is_grouped: bool = False
    """Whether the cell surely has marks between thousands."""


SPACES = " \u00a0\u2009\u202f'’"
"""Marks between groups of three digits, in many countries."""
DOUBTFUL = r"[1-9]\d{0,2}[.,]\d{3}"
"""Pattern of the numbers that have two meanings."""

_MINUS = "-\u2212\u2013"
_UNIT = (
    "[A-Z]{0,2}\\$|[%‰£¥¢\u20a0-\u20c0]|EUR|USD|GBP|CHF|JPY|CNY|INR|CAD|AUD|BRL|SEK|NOK|DKK|PLN|CZK"
    "|kr\\.?|zł|Kč|Fr\\."
)
_CELL = re.compile(
    rf"(?P<before>[(+{re.escape(_MINUS)}\s]*)(?P<prefix>{_UNIT})?"
    rf"(?P<inner>[(+{re.escape(_MINUS)}\s]*)"
    rf"(?P<digits>[.,]?\d(?:[\d.,]|[{SPACES}](?=\d))*)(?P<exponent>[eE][+\-]?\d+)?"
    rf"(?P<close>[)\s]*)(?P<suffix>{_UNIT})?(?P<after>[)\-\s]*)"
)
_SIGNS = {"|": 1, "+|": 1, "(|)": -1, "|-": -1} | {f"{minus}|": -1 for minus in _MINUS}
_MAX_LENGTH = 400


def _digits(decimal: str, group: str) -> re.Pattern[str]:
    mark = re.escape(decimal)
    grouped = rf"[1-9]\d{{0,2}}(?:[{group}{SPACES}]\d{{3}})+"
    indian = r"|[1-9]\d?(?:,\d\d)+,\d{3}" if group == "," else ""
    return re.compile(rf"(?:\d+|{grouped}{indian})(?:{mark}\d*)?|{mark}\d+")


_WITH_POINT, _WITH_COMMA = _digits(".", ","), _digits(",", ".")
_PLAIN = {
    ".": str.maketrans("", "", "," + SPACES),
    ",": str.maketrans(",", ".", "." + SPACES),
}


def parse_number(text: str) -> Number | None:
    """Returns the number in a cell without spaces around it, or None if it has none."""
    if text.lower().lstrip("+-") in ("inf", "infinity", "nan", "∞"):
        return Number(float("nan" if "nan" in text.lower() else "inf"))
    cell = _CELL.fullmatch(text) if len(text) <= _MAX_LENGTH else None
    if cell is None or (cell["prefix"] and cell["suffix"]):
        return None
    signs = "".join(f"{cell['before']}{cell['inner']}|{cell['close']}{cell['after']}".split())
    digits = cell["digits"]
    with_point, with_comma = _WITH_POINT.fullmatch(digits), _WITH_COMMA.fullmatch(digits)
    if signs not in _SIGNS or not (with_point or with_comma):
        return None
    shows = doubt = ""
    if not (with_point and with_comma):
        shows = "." if with_point else ","
    elif "." in digits or "," in digits:
        mark = "." if "." in digits else ","
        # Nobody writes `1.234e5`, `1 234.567` or `1.234 567` with this mark between thousands.
        shows, doubt = ("", mark) if re.fullmatch(DOUBTFUL, digits) else (mark, "")
        if cell["exponent"]:
            shows, doubt = mark, ""
    try:
        value = float(digits.translate(_PLAIN[shows or doubt or "."]) + (cell["exponent"] or ""))
    except ValueError:  # such as `1 234.567.890`
        return None
    unit = cell["prefix"] or cell["suffix"] or ""
    is_grouped = not digits.replace(shows or doubt, "", 1).isdigit()
    is_bare = not unit and signs.endswith("|")
    return Number(_SIGNS[signs] * value, shows, doubt, unit, is_bare, is_grouped)


Choose = Callable[[list[str]], Iterable[str]]
"""Returns the names of the columns to read, given those of all columns."""


MISSING_VALUES = ("", "NA", "N/A", "n/a", "NaN", "nan", "NULL", "null", "#N/A", "?")

CODES = tuple(
    float(sign + digits)
    for sign in ("", "-")
    for nines in ("9" * length for length in range(1, 9))
    for digits in (
        *(nines + last for last in ("6", "7", "8", "9", "9.9", "9.99", "9.999")),
        *(digit * (len(nines) + 1) for digit in "78"),
    )
)
"""Numbers that mark missing values in surveys and registries, such as 999, 998, 777 and -99.9."""

ONLY_LATE = "are only in late rows"
SEEMS_TO_NUMBER = "seems only to number the rows"
NAMES_ROWS = "has another text in each row, so it only names the rows"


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
    only_texts: bool = False
    """Whether all further columns are among `names`. One of lists is then empty."""
    keeps_positions: bool = False
    """Whether a row of empty cells before others is refused, since they would take its position."""
    keeps_white_space: bool = False
    """Whether texts keep the white space at their ends and their no-break spaces, as documents
    must. Otherwise `a ` and `a` are the same category."""
    valid_numbers: tuple[float, ...] = ()
    """These numbers are true values, although they are among the `CODES`."""

    def is_code(self, values: np.ndarray) -> np.ndarray:
        """Returns whether each number may mark a missing value, also as a stored float32."""
        codes = np.setdiff1d(CODES, self.valid_numbers)
        return np.isin(values, [*codes, *codes[np.abs(codes) < 1e4].astype(np.float32)])


@dataclass(frozen=True, eq=False)
class Texts:
    """A text or None for each row. Equal ones are stored once, or once for many rows."""

    known: np.ndarray
    """Objects `[texts]`. Some may be in no row."""
    codes: np.ndarray
    """Position of each row's text in `known`, `[rows]`."""

    def __len__(self) -> int:
        return len(self.codes)

    def __getitem__(self, rows: Any) -> "Texts":
        return Texts(self.known, self.codes[rows])

    @classmethod
    def joined(cls, parts: Sequence["Texts"]) -> "Texts":
        """Returns the rows of all `parts`."""
        known = np.concatenate([part.known for part in parts])
        new_codes = np.arange(len(known))
        if len(known) < sum(map(len, parts)) / 10:
            numbers = {text: number for number, text in enumerate(dict.fromkeys(known))}
            known, new_codes = np.array([*numbers], object), np.array([numbers[t] for t in known])
        new_codes = new_codes.astype(np.min_scalar_type(len(known)))
        starts = itertools.accumulate((len(part.known) for part in parts), initial=0)
        codes = [new_codes[s:].take(part.codes) for part, s in zip(parts, starts, strict=False)]
        return cls(known, np.concatenate(codes))

    def values(self) -> np.ndarray:
        """Returns the text of each row, objects `[rows]`."""
        return self.known[self.codes]

    def different(self) -> set[str]:
        """Returns the texts that some row has."""
        is_used = np.equal(self.known, None)  # type: ignore[call-overload]
        is_used[self.codes[:1000]] = True
        if not is_used.all():
            is_used[self.codes] = True
        return set(self.known[is_used].tolist()) - {None}


class Column:
    """The values of a column: numbers, with NaN for missing ones, or texts, with None."""

    def __init__(
        self,
        values: np.ndarray | Texts,
        format: NumberFormat | None = None,
        written: Texts | None = None,
    ):
        """`written` has the texts of the numbers of a column among `ReadOptions.labels`."""
        if isinstance(values, np.ndarray) and values.dtype == object:
            values = Texts(values, np.arange(len(values)))
        self._values, self._written = values, written
        self.format = format
        """How the file writes the numbers. None for texts, and for stored numbers."""

    def select(self, rows: Any) -> "Column":
        """Returns some of the values."""
        written = None if self._written is None else self._written[rows]
        return Column(self._values[rows], self.format, written)

    @property
    def is_text(self) -> bool:
        """Whether the values are texts."""
        return isinstance(self._values, Texts)

    @functools.cached_property
    def values(self) -> np.ndarray:
        """float64 `[rows]`, or objects `[rows]`."""
        return self._values.values() if isinstance(self._values, Texts) else self._values

    @property
    def missing(self) -> np.ndarray:
        """Whether each value is missing, bool `[rows]`."""
        if isinstance(self._values, Texts):
            [codes] = np.equal(self._values.known, None).nonzero()  # type: ignore[call-overload]
            return np.isin(self._values.codes, codes)
        return np.isnan(self._values)

    @property
    def texts(self) -> Texts:
        """The values as the file has written them. A stored number such as 3.0 is `3`."""
        if isinstance(self._values, Texts):
            return self._values
        if self._written is not None:
            return self._written
        bits, codes = np.unique(self._values.astype(float).view(np.uint64), return_inverse=True)
        texts = [None if value != value else f"{value:.15g}" for value in bits.view(float).tolist()]
        return Texts(np.array(texts, object), codes)

    def as_text(self) -> "Column":
        """Returns the column of the `texts`."""
        return Column(self.texts)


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
    splits: np.ndarray | None = None
    """Split of each row's file, `[rows]`: 0 for training, 1 for validation and 2 for the test
    (None: no file is held out)."""
    account: Account = field(default_factory=dict)
    """Counts of the files, and of the rows that are left out."""
    unread: Mapping[str, str] = field(default_factory=dict)
    """Reason for each further column of the file."""

    def __len__(self) -> int:
        """Returns the number of rows."""
        return len(self.lines)

    def select(self, rows: Any) -> "Table":
        """Returns the table with some of its rows."""
        columns = {name: column.select(rows) for name, column in self.columns.items()}
        splits = None if self.splits is None else self.splits[rows]
        return replace(self, columns=columns, lines=self.lines[rows], splits=splits)

    def without(self, rows: np.ndarray, reason: str) -> "Table":
        """Returns the table without some `rows`, bool `[rows]`, which its account counts."""
        if not rows.any():
            return self
        records = Count() + self.account.get("records", Count())
        records.leave_out(reason, int(rows.sum()))
        return replace(self.select(~rows), account=self.account | {"records": records})

    def counts(self) -> Account:
        """Returns the account of the files, rows and columns, if the present ones are used."""
        records = Count(len(self), "rows") + self.account.get("records", Count())
        fields = count_fields(len(self.columns), self.unread)
        return self.account | {"records": records, "fields": fields}


class Fix(NamedTuple):
    """A setting that settles a problem of a table. A tuple is added to the present one."""

    option: str
    value: Any
    column: str = ""
    """Column to leave out if this does not help."""


class NeedsOptions(UserError):
    """A table that can be read with further options."""

    def __init__(
        self,
        message: str,
        fixes: Sequence[Fix] = (),
        options: Mapping[str, list[str]] | None = None,
    ):
        super().__init__(message)
        self.fixes = fixes
        self.options = options
        """The options of the command line that are known to be enough, with their values."""
