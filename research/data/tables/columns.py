"""Turns the cells of one column into numbers or texts, batch by batch.

Arrow converts the columns in which every cell is a bare number. In all others, each different cell
is parsed once. The column keeps what its cells have shown, so that one odd cell is reported.
"""

import dataclasses
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from research.data.tables.numbers import DOUBTFUL, Number, NumberFormat, parse_number
from research.data.tables.reading import Cells, Reading, number_as_text
from research.data.tables.table import MISSING_VALUES, Column
from research.plain_text import quoted

MAX_CELL = 2**20
"""Maximum number of characters in a cell of a column that is read."""
MAX_NUMBER = float(np.finfo(np.float32).max)

Different = tuple[list[str], np.ndarray]
"""The different texts of some cells, and each cell's number among them."""

_TRUTH = {"true": Number(1.0), "false": Number(0.0)}


@dataclasses.dataclass
class Seen:
    """The first cell of some kind, and the number of such cells."""

    line: int
    text: str
    count: int = 0


class ColumnReader:
    """Collects the cells of a column."""

    def __init__(self, name: str, reading: Reading):
        options = reading.options
        self.name = name
        self.format = options.numbers.get(name)
        """The format that the options state."""
        self.seen: dict[tuple[str, str], Seen] = {}
        """Kinds of cells: `text`, `number` and `bare`, and `shows`, `doubt` or `unit` with a mark.
        For speed, the count of `shows` may stop at 2."""
        self._reading = reading
        self._is_text = name in options.texts or name in options.names
        self._is_label = name in options.labels
        self._missing = self._missing_texts = frozenset(options.missing_values)
        if name in options.names or (self._is_label and self._missing == set(MISSING_VALUES)):
            self._missing_texts = self._missing - set(MISSING_VALUES) | {""}
        self._markers = pa.array(sorted(self._missing), pa.string())
        self._rows = 0
        self._numbers: list[np.ndarray] = []
        self._texts: list[np.ndarray] = []
        self._doubts: list[tuple[str, np.ndarray]] = []
        """Marks, and the rows in which they may separate thousands."""

    @property
    def is_text(self) -> bool:
        """Whether the column has texts, by the options or by most of its cells."""
        if self._is_text or self.format is not None:
            return self._is_text
        return self.count("text") > self.count("number")

    def count(self, kind: str, mark: str = "") -> int:
        """Returns the number of cells of a kind."""
        return self.seen[kind, mark].count if (kind, mark) in self.seen else 0

    def marks(self, kind: str) -> dict[str, Seen]:
        """Returns the cells of a kind, by their mark."""
        return {mark: seen for (other, mark), seen in self.seen.items() if other == kind}

    def add(self, cells: Cells, lines: np.ndarray) -> None:
        """Reads some cells."""
        values = cells.values
        if not pa.types.is_string(values.type):
            self._add_stored(values, lines)
            if not cells.is_typed:  # converted by the parser
                for kind in ("number", "bare", "unit"):
                    self.seen[kind, ""].count += len(values) - values.null_count
        elif self._is_text or (cells.is_typed and self.format is None):
            self._is_text = True
            self._add_texts(_different(values), lines, cells.is_typed)
        else:
            if cells.numbers is not None:
                is_stored = ~np.isnan(cells.numbers)
                for kind in ("number", "bare"):
                    self._see(kind, "", is_stored, values, lines)
                values = pc.if_else(pa.array(is_stored), None, values)
            numbers = self._cast(values, lines)
            self._reading.plain.pop(self.name, None)
            different = None
            if numbers is None:
                different = _different(values)
                numbers = self._parse(values, different, lines)
            elif not self._is_label and (mark := self._plain_mark()) is not None:
                self._reading.plain[self.name] = mark
            if cells.numbers is not None:
                numbers = np.where(is_stored, cells.numbers, numbers)
            self._add_numbers(numbers, lines)
            if self._is_label or (self.format is None and not self.count("bare")):
                if different is None or cells.numbers is not None:
                    different = _different(cells.values)
                self._add_texts(different, lines, False)  # the column may have texts
        self._rows += len(lines)

    def take(self, decimal: Any) -> Column:
        """Returns the cells since the last call, with `decimal` as the decimal separator."""
        numbers, texts, doubts, rows = self._numbers, self._texts, self._doubts, self._rows
        self._numbers, self._texts, self._doubts, self._rows = [], [], [], 0
        written = np.concatenate(texts) if sum(map(len, texts)) == rows else None
        if self.is_text and written is not None:
            return Column(written)
        if sum(map(len, numbers)) != rows:
            sentence = f"column `{self.name}` has numbers in one part and texts in another"
            self._reading.problem(self.name, None, f"{sentence}: add it to --data.categories")
            raise self._reading.error()
        values = np.concatenate(numbers)
        for mark, doubtful in doubts:
            if mark != decimal:
                values[doubtful] = np.round(values[doubtful] * 1000)
        unit = next((unit for unit in self.marks("unit") if unit), "")
        is_stored = not self.marks("unit")
        format = self.format or (None if is_stored else NumberFormat(decimal, unit))
        return Column(values, format, written if self._is_label else None)

    def _see(self, kind: str, mark: str, rows: np.ndarray, cells: Any, lines: np.ndarray) -> None:
        """Counts the cells that `rows`, bool `[rows]`, selects."""
        if count := int(np.count_nonzero(rows)):
            if (kind, mark) not in self.seen:
                first = int(rows.argmax())
                self.seen[kind, mark] = Seen(int(lines[first]), str(cells[first].as_py()).strip())
            self.seen[kind, mark].count += count
            if kind == "doubt":
                self._doubts.append((mark, self._rows + np.flatnonzero(rows)))

    def _add_stored(self, values: Any, lines: np.ndarray) -> None:
        """Reads an array of numbers or booleans."""
        if self._is_text or self._is_label:
            texts = [
                None if value is None or value != value else number_as_text(value)
                for value in (values if self._is_text else _without_truth(values)).to_pylist()
            ]
            self._texts.append(np.array(texts, object))
        if not self._is_text:
            numbers = values.cast(pa.float64(), safe=False).to_numpy(zero_copy_only=False)
            self._add_numbers(numbers, lines)

    def _add_numbers(self, numbers: np.ndarray, lines: np.ndarray) -> None:
        self._numbers.append(numbers)
        self._see("huge", "", np.abs(numbers) > MAX_NUMBER, pa.array(numbers), lines)

    def _add_texts(self, different: Different, lines: np.ndarray, is_typed: bool) -> None:
        missing = self._missing_texts
        if is_typed:
            missing = missing & {""} if missing is not self._missing else frozenset()
        texts, numbers = different
        if max(map(len, texts), default=0) > MAX_CELL:
            row = int(np.array([len(text) > MAX_CELL for text in texts] + [0])[numbers].argmax())
            self._reading.problem(
                (self.name, "long"),
                int(lines[row]),
                f"column `{self.name}` has a cell of more than {MAX_CELL:,} characters: shorten "
                "it, or leave the column out with --data.ignore",
            )
        known = [None if text in missing else text for text in texts]
        self._texts.append(np.array([*known, None], object)[numbers])

    def _cast(self, values: Any, lines: np.ndarray) -> np.ndarray | None:
        """Returns the numbers if all cells are missing or like `-1.5e3`, or all like `-1,5e3`."""
        if self.count("text"):
            return None
        data = values.buffers()[2]
        content = b"" if data is None else data.to_pybytes()  # may have other cells too
        if b" " in content:
            values = pc.ascii_trim_whitespace(values)
        is_missing = pc.is_in(values, self._markers)
        if is_missing.true_count:
            values = pc.if_else(is_missing, None, values)
        mark = "," if b"," in content else "." if b"." in content else ""
        if mark == "," and b"." in content:
            return None
        plain = pc.replace_substring(values, ",", ".") if mark == "," else values
        try:
            plain[:20].cast(pa.float64())  # Arrow takes long to refuse many cells
            numbers = plain.cast(pa.float64()).to_numpy(zero_copy_only=False)
        except pa.ArrowInvalid:
            return None
        is_number = ~np.isnan(numbers)
        for kind in ("number", "bare", "unit"):
            self._see(kind, "", is_number, values, lines)
        if mark == "." and self.count("shows", ".") >= 2 and self._expects("."):
            return numbers  # either the point is the decimal separator, or the file is refused
        has_mark = np.zeros(len(lines), bool)
        if mark:
            has_mark = _selected(pc.match_substring(values, mark))
            doubtful = _selected(pc.match_substring_regex(values, f"^[+-]?{DOUBTFUL}$"))
            self._see("shows", mark, has_mark & ~doubtful, values, lines)
            if self.count("shows", mark) < 2 or not self._expects(mark):
                self._see("doubt", mark, doubtful, values, lines)
                zero = doubtful & _selected(pc.ends_with(values, "0"))
                self._see("last zero", "", zero, values, lines)
        self._see("whole", "", is_number & ~has_mark, values, lines)
        return numbers

    def _plain_mark(self) -> str | None:
        """Returns the entry for `Reading.plain`, or None if further cells may show something."""
        if not self.count("bare") or not self.count("unit"):
            return None
        for mark in ".,":
            if self.count("shows", mark) >= 2 and self._expects(mark):
                return mark
        return "" if not self.marks("shows") and not self.marks("doubt") else None

    def _expects(self, mark: str) -> bool:
        """Returns whether the options allow this decimal separator."""
        stated = self._reading.options.decimal or (self.format and self.format.decimal)
        return stated in (None, mark)

    def _parse(self, values: Any, different: Different, lines: np.ndarray) -> np.ndarray:
        """Returns the numbers in any cells, with NaN for texts and missing values."""
        texts, numbers = different
        parsed = np.full(len(texts) + 1, np.nan)
        kinds: dict[tuple[str, str], list[int]] = {}
        for i, text in enumerate(texts):
            if text in self._missing:
                continue
            number = parse_number(text)
            if number is None and self.format is not None:
                number = _TRUTH.get(text.lower())
            if number is None:
                kinds.setdefault(("text", ""), []).append(i)
            elif number.value == number.value:
                parsed[i] = number.value
                for kind in _kinds(number, text):
                    kinds.setdefault(kind, []).append(i)
        for (name, mark), members in kinds.items():
            is_member = np.zeros(len(parsed), bool)
            is_member[members] = True
            self._see(name, mark, is_member[numbers], values, lines)
        return parsed[numbers]


def _kinds(number: Number, text: str) -> list[tuple[str, str]]:
    kinds = [("number", ""), ("unit", number.unit)]
    if number.is_bare and number.value != np.inf:  # `INF` may be a name
        kinds.append(("bare", ""))
    if number.doubt:
        kinds.append(("doubt", number.doubt))
        if text.partition(number.doubt)[2][2] == "0":
            kinds.append(("last zero", ""))
    else:
        kinds.append(("shows", number.shows) if number.shows else ("whole", ""))
    return kinds


def _different(values: Any) -> Different:
    """Returns the texts without spaces around them. A null has the number after the last one."""
    encoded = values.dictionary_encode()
    texts = [text.replace("\u00a0", " ").strip() for text in encoded.dictionary.to_pylist()]
    return texts, encoded.indices.fill_null(len(texts)).to_numpy()


def _selected(mask: Any) -> np.ndarray:
    return mask.fill_null(False).to_numpy(zero_copy_only=False)


def _without_truth(values: Any) -> Any:
    return values.cast(pa.int8()) if pa.types.is_boolean(values.type) else values


def describe(column: ColumnReader, seen: Seen) -> str:
    """Returns a cell and its column, for a message."""
    return f"`{quoted(seen.text)[1:-1]}` in column `{column.name}`"
