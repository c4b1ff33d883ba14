"""Turns the cells of one column into numbers or texts, batch by batch.

Python parses each pattern of digits once, or else each different cell. Arrow converts bare numbers
as soon as a column has shown its decimal separator. The column keeps what its cells have shown, so
that one odd cell is reported.

Many cells such as `1.234,50 €` have only a few patterns. In the pattern of a cell, every digit but
0 is a 1. The pattern has the cell's sign, unit and separators, so Arrow only converts the digits.
"""

import dataclasses
import functools
import math
import re
from collections import defaultdict
from typing import Any, NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from research.base.plain_text import quoted
from research.data.readers.interface import Cells, Reading, number_as_text
from research.data.readers.table import (
    MISSING_VALUES,
    Column,
    Fix,
    Number,
    NumberFormat,
    Texts,
    parse_number,
)

MAX_LENGTH = 64
"""Maximum number of bytes of a cell with a pattern."""
MAX_DIGITS = 15
"""Maximum number of digits that float64 holds exactly. A division then rounds as `float` does."""

BY_ITSELF = math.inf
"""Stands for the divisor of a pattern with an exponent, whose cells are parsed one by one."""
_OTHERS = bytes(set(range(256)) - set(b"0123456789"))


class Different(NamedTuple):
    """The different texts of some cells, usually without spaces around them."""

    texts: Any
    """An Arrow array."""
    codes: np.ndarray
    """Position of each cell among the `texts`, int32 `[cells]`. A null is after the last one."""


def different_texts(cells: Any, keeps_white_space: bool = False) -> Different:
    """Returns the different texts of an Arrow array."""
    encoded = cells.dictionary_encode()
    texts = encoded.dictionary
    if not keeps_white_space:
        texts = pc.utf8_trim_whitespace(pc.replace_substring(texts, "\u00a0", " "))
    codes = encoded.indices.fill_null(len(texts)) if encoded.null_count else encoded.indices
    return Different(texts, codes.to_numpy())


def by_patterns(cells: Any) -> tuple[Different, np.ndarray] | None:
    """Returns the patterns of an Arrow array, and its numbers with NaN for other cells.

    Returns None if a cell is long, or if a number has many digits or is infinite.
    """
    filled = cells.fill_null("") if cells.null_count else cells
    _, ends, data = filled.buffers()
    ends = np.frombuffer(ends, np.int32, len(filled) + 1, 4 * filled.offset)
    if ends[0] == ends[-1] or np.diff(ends).max() > MAX_LENGTH:
        return None
    content = data[int(ends[0]) : int(ends[-1])].to_pybytes()
    pattern = np.frombuffer(content, np.uint8)
    above_one = pattern - ord("1")
    pattern = pattern - above_one * (above_one < 9)
    is_valid = cells.is_valid().buffers()[1] if cells.null_count else None
    patterns = different_texts(_strings(ends - ends[0], pattern, is_valid))
    forms: list[Any] = [_digits_and_divisor(pattern) for pattern in patterns.texts.to_pylist()]
    if None in forms:
        return None
    counts, divisors = zip(*forms, (0, math.nan), strict=True)
    ends = np.zeros(len(cells) + 1, np.int32)
    lengths = np.array(counts, np.int32).take(patterns.codes)
    np.cumsum(lengths, out=ends[1:])
    is_valid = pa.py_buffer(np.packbits(lengths > 0, bitorder="little"))
    digits = _strings(ends, content.translate(None, _OTHERS), is_valid).cast(pa.int64())
    numbers = digits.to_numpy(zero_copy_only=False) / np.take(divisors, patterns.codes)
    # Programs write a few round numbers as 1e+05, which must not slow all others down.
    rows = np.flatnonzero(np.take(divisors, patterns.codes) == BY_ITSELF)
    numbers[rows] = [_meaning(text.strip(), False)[0] for text in cells.take(rows).to_pylist()]
    return (patterns, numbers) if np.isfinite(numbers[rows]).all() else None


@functools.lru_cache(maxsize=2**14)
def _digits_and_divisor(pattern: str) -> tuple[int, float] | None:
    """Returns the number of digits, and by what their whole number is divided: -100 for `-1.10`."""
    digits, number = re.sub("[^01]", "", pattern), parse_number(pattern)
    if number is None or math.isnan(number.value):
        is_plain = pattern.lower() not in ("true", "false") and len(digits) <= 18  # of an int64
        return (len(digits), math.nan) if is_plain else None
    if not 0 < len(digits) <= MAX_DIGITS or re.search(r"(?![01])\d", pattern):
        return None
    if re.search(r"[eE][+-]?\d", pattern):
        return len(digits), BY_ITSELF
    decimals = round(math.log10(int(digits) / abs(number.value))) if number.value else 0
    return len(digits), math.copysign(10**decimals, number.value)


def _strings(ends: np.ndarray, content: Any, is_valid: Any) -> Any:
    buffers = pa.py_buffer(ends), pa.py_buffer(content)
    return pa.StringArray.from_buffers(len(ends) - 1, *buffers, is_valid)


MAX_CELL = 2**20
"""Maximum number of characters in a cell of a column that is read."""
MAX_NUMBER = float(np.finfo(np.float32).max)
MANY_NUMBERS = 10_000
"""Number of cells such as `$5` after which a column without texts is none of texts."""
ODD_SHARE = 0.05
"""Share of a column's cells below which those that show a decimal separator may be mistakes."""
MAX_WORDS = 3
"""Number of different texts among numbers that may all stand for a missing value."""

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
        """Kinds of cells: `text`, `number`, `bare` and `stored`, and `shows`, `doubt` or `unit`
        with a mark. For speed, the count of `shows` stops when the mark is settled."""
        self.words: dict[str, None] = {}
        """The first few different cells that are no finite numbers."""
        self.largest = 0.0
        """The largest magnitude of a number so far."""
        self._reading = reading
        self._is_text = name in reading.text_columns
        self._is_label = name in options.labels
        self._missing = self._missing_texts = frozenset(options.missing_values)
        is_name = self._is_text and name in options.names
        if is_name or (self._is_label and self._missing == set(MISSING_VALUES)):
            self._missing_texts = self._missing - set(MISSING_VALUES) | {""}
        self._rows = 0
        self._numbers: list[np.ndarray] = []
        self._texts: list[Texts] = []
        self._doubts: list[tuple[str, int, np.ndarray]] = []
        """Marks, the first row of a batch, and its rows in which they may separate thousands."""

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

    def doubts(self) -> dict[str, Seen]:
        """Returns the cells such as `1,200` whose mark the column's other cells do not explain."""
        return {m: seen for m, seen in self.marks("doubt").items() if not self._is_settled(m)}

    def add(self, cells: Cells, lines: np.ndarray) -> None:
        """Reads some cells."""
        values = cells.values
        is_string = pa.types.is_string(values.type)
        if values.null_count == len(values) and not (is_string and cells.is_typed):  # no type shows
            self._numbers.append(np.full(len(values), np.nan))
            self._texts.append(Texts(np.array([None]), np.zeros(len(values), np.int32)))
        elif not is_string:
            self._add_stored(values, lines, cells.is_typed)
        elif self._is_text or (cells.is_typed and self.format is None):
            self._is_text = True
            texts = different_texts(values, self._reading.options.keeps_white_space)
            self._add_texts(texts, lines, cells.is_typed)
        else:
            self._add_written(cells, lines)
        self._rows += len(lines)

    def take(self, decimal: Any) -> Column:
        """Returns the cells since the last call, with `decimal` as the decimal separator."""
        numbers, texts, doubts, rows = self._numbers, self._texts, self._doubts, self._rows
        self._numbers, self._texts, self._doubts, self._rows = [], [], [], 0
        has_texts = sum(map(len, texts)) == rows
        if self.is_text and has_texts:
            return Column(Texts.joined(texts))
        if self.is_text or sum(map(len, numbers)) != rows:
            sentence = f"column `{self.name}` has numbers in one part and texts in another"
            self._reading.problem(self.name, None, f"{sentence}: add it to --data.categories")
            self._reading.fixes.append(Fix("categories", (self.name,), self.name))
            raise self._reading.error()
        values = np.concatenate(numbers)
        for mark, start, is_doubtful in doubts:
            if mark != decimal and not self._is_settled(mark):
                batch = values[start : start + len(is_doubtful)]
                np.copyto(batch, np.round(batch * 1000), where=is_doubtful)
        if self._reading.missing_numbers:
            values[np.isin(values, self._reading.missing_numbers)] = np.nan
        unit = next((unit for unit in self.marks("unit") if unit), "")
        is_stored = not self.marks("unit")
        format = self.format or (None if is_stored else NumberFormat(decimal, unit))
        return Column(values, format, Texts.joined(texts) if self._is_label and has_texts else None)

    def _see(self, kind: str, mark: str, rows: np.ndarray, cells: Any, lines: np.ndarray) -> None:
        """Counts the cells that `rows`, bool `[rows]`, selects."""
        if count := int(np.count_nonzero(rows)):
            if (kind, mark) not in self.seen:
                first = int(rows.argmax())
                self.seen[kind, mark] = Seen(int(lines[first]), str(cells[first]).strip())
            self.seen[kind, mark].count += count
            if kind == "doubt":
                self._doubts.append((mark, self._rows, rows))

    def _see_bare(self, is_stored: bool, numbers: np.ndarray, cells: Any, lines: Any) -> None:
        is_number = ~np.isnan(numbers)
        for kind in ("number", "bare", "stored" if is_stored else "unit"):
            self._see(kind, "", is_number, cells, lines)

    def _add_stored(self, values: Any, lines: np.ndarray, is_typed: bool) -> None:
        """Reads numbers or booleans: those of the file, or those that its parser has converted."""
        if self._is_text or (self._is_label and not pa.types.is_floating(values.type)):
            encoded = (values if self._is_text else _without_truth(values)).dictionary_encode()
            texts = [None if x != x else number_as_text(x) for x in encoded.dictionary.to_pylist()]
            codes = encoded.indices.fill_null(len(texts)).to_numpy()
            self._add_texts(Different(pa.array(texts, pa.string()), codes), lines, False)
        if not self._is_text:
            if values.type != pa.float64():
                values = values.cast(pa.float64(), safe=False)
            numbers = values.to_numpy(zero_copy_only=False)
            self._see_bare(is_typed, numbers, values, lines)
            self._add_numbers(numbers, lines)

    def _add_written(self, cells: Cells, lines: np.ndarray) -> None:
        """Reads texts, which may be numbers."""
        values, different = cells.values, None
        if cells.numbers is not None:
            self._see_bare(True, cells.numbers, values, lines)
            values = pc.if_else(pa.array(np.isnan(cells.numbers)), values, None)
        if (numbers := self._cast(values)) is not None:
            self._see_bare(False, numbers, values, lines)
        elif not self.is_text and (found := by_patterns(self._without_missing_numbers(values))):
            patterns, numbers = found
            self._parse(values, patterns, lines, are_patterns=True)
        else:
            different = different_texts(values)
            numbers = self._parse(values, different, lines, are_patterns=False)[different.codes]
        self._reading.plain.pop(self.name, None)
        if not self._is_label and (mark := self._plain_mark()) is not None:
            self._reading.plain[self.name] = mark
        if cells.numbers is not None:
            numbers, different = np.where(np.isnan(cells.numbers), numbers, cells.numbers), None
        has_numbers = self.count("bare") or self.count("number") > self.count("text") + MANY_NUMBERS
        if self._is_label or (self.format is None and not has_numbers):
            self._add_texts(different or different_texts(cells.values), lines, False)
        if self.count("number") or not self.count("text"):
            self._add_numbers(numbers, lines)
        else:  # takes no memory
            self._numbers.append(np.broadcast_to(np.nan, len(lines)))

    def _add_numbers(self, numbers: np.ndarray, lines: np.ndarray) -> None:
        self._numbers.append(numbers)
        self.largest = np.fmax.reduce(np.abs(numbers), initial=self.largest)
        if self.largest > MAX_NUMBER:
            is_huge = (abs(numbers) > MAX_NUMBER) & ~np.isin(numbers, self._reading.missing_numbers)
            self._see("huge", "", is_huge, numbers, lines)

    def _add_texts(self, different: Different, lines: np.ndarray, is_typed: bool) -> None:
        missing = self._missing_texts
        if is_typed:
            missing = missing & {""} if missing is not self._missing else frozenset()
        texts, codes = different
        if texts.nbytes > MAX_CELL:
            is_long = np.append(pc.utf8_length(texts).fill_null(0).to_numpy() > MAX_CELL, False)
            if is_long.any():
                self._reading.fixes.append(Fix("ignore", (self.name,)))
                self._reading.problem(
                    (self.name, "long"),
                    int(lines[is_long[codes].argmax()]),
                    f"column `{self.name}` has a cell of more than {MAX_CELL:,} characters: "
                    "shorten it, or leave the column out with --data.ignore",
                )
        known = np.append(_without(missing, texts).to_numpy(zero_copy_only=False), np.array([None]))
        self._texts.append(Texts(known, codes))

    def _without_missing_numbers(self, values: Any) -> Any:
        """Returns the cells with nulls for marks such as -999, which their patterns would hide."""
        if not any(character.isdigit() for mark in self._missing for character in mark):
            return values
        return _without(self._missing, pc.utf8_trim_whitespace(values))

    def _cast(self, values: Any) -> np.ndarray | None:
        """Returns the numbers if all cells are missing, or are bare ones that show nothing new."""
        if (mark := self._plain_mark()) is None or values.null_count == len(values):
            return None
        content = values.buffers()[2].to_pybytes()  # may have other cells too
        if any(other.encode() in content for other in ".," if other != mark):
            return None
        if b" " in content:
            values = pc.ascii_trim_whitespace(values)
        values = _without(self._missing, values)
        try:
            plain = pc.replace_substring(values, ",", ".") if mark == "," else values
            return plain.cast(pa.float64()).to_numpy(zero_copy_only=False)
        except pa.ArrowInvalid:
            return None

    def _plain_mark(self) -> str | None:
        """Returns the entry for `Reading.plain`, or None if further cells may show something."""
        is_bare = self.count("bare") == self.count("number") and not self.count("text")
        if not is_bare or not self.count("unit") or self.count("grouped"):
            return None
        for mark in filter(self._is_settled, ".,"):
            return mark
        return "" if not self.marks("shows") and not self.marks("doubt") else None

    def _is_settled(self, mark: str) -> bool:
        """Returns whether `mark` is the decimal separator, unless the file is refused."""
        stated = self._reading.options.decimal or (self.format and self.format.decimal)
        enough = max(2, ODD_SHARE * self.count("doubt", mark))
        return stated in (None, mark) and self.count("shows", mark) >= enough

    def _parse(
        self, values: Any, different: Different, lines: np.ndarray, are_patterns: bool
    ) -> np.ndarray:
        """Counts the kinds of cells. Returns the number in each different text, or NaN."""
        parsed = np.full(len(different.texts) + 1, np.nan)
        members: dict[tuple[str, str], list[int]] = defaultdict(list)
        meaning_of = _meaning_of_pattern if are_patterns else _meaning
        for i, text in enumerate(different.texts.to_pylist()):
            # A pattern that equals a mark such as -1 stands for other numbers.
            if text in self._missing and not (are_patterns and set(text) & set("01")):
                continue
            parsed[i], kinds = meaning_of(text, self.format is not None)
            if kinds and not math.isfinite(parsed[i]) and len(self.words) <= MAX_WORDS:
                self.words[text] = None
            for kind in kinds:
                members[kind].append(i)
        counts = np.bincount(different.codes, minlength=len(parsed))
        for kind, chosen in members.items():
            if kind in self.seen and kind[0] != "doubt":
                self.seen[kind].count += int(counts[chosen].sum())
            else:
                is_member = np.zeros(len(parsed), bool)
                is_member[chosen] = True
                self._see(*kind, is_member.take(different.codes), values, lines)
        return parsed


def _meaning(text: str, has_truth: bool) -> tuple[float, list[tuple[str, str]]]:
    """Returns the number in a cell or NaN, and its kinds. With `has_truth`, `true` is 1."""
    number = parse_number(text) or (_TRUTH.get(text.lower()) if has_truth else None)
    if number is None or number.value != number.value:
        return np.nan, [] if number else [("text", "")]
    kinds = [("number", ""), ("unit", number.unit)]
    if number.is_bare and number.value != np.inf:  # `INF` may be a name
        kinds.append(("bare", ""))
    if number.is_grouped:
        kinds.append(("grouped", ""))
    if number.doubt:
        kinds.append(("doubt", number.doubt))
        if text.partition(number.doubt)[2][2] == "0":
            kinds.append(("last zero", ""))
    else:
        kinds.append(("shows", number.shows) if number.shows else ("whole", ""))
    return number.value, kinds


_meaning_of_pattern = functools.lru_cache(maxsize=2**14)(_meaning)


def _without(missing: frozenset[str], texts: Any) -> Any:
    """Returns an Arrow array with nulls in place of the `missing` texts."""
    is_missing = pc.is_in(texts, pa.array(list(missing), pa.string()))
    return pc.if_else(is_missing, None, texts) if is_missing.true_count else texts


def _without_truth(values: Any) -> Any:
    return values.cast(pa.int8()) if pa.types.is_boolean(values.type) else values


def describe(column: ColumnReader, seen: Seen) -> str:
    """Returns a cell and its column, for a message."""
    return f"`{quoted(seen.text)[1:-1]}` in column `{column.name}`"
