"""Reads CSV files as programs and spreadsheets save them, in blocks of lines.

Arrow parses a block whose rows are all complete and regular. Python's `csv` parses the others,
since it tells the line of each mistake and refuses a quote that does not end.

Most files with tabs quote nothing. In them, a line whose quotes would join values or rows is read
as it is written.

Spaces after a separator are a part of a document, unless a quote follows them, or the header has
them too, as in `id, text`.
"""

import contextlib
import csv
import io
import itertools
import re
from collections import Counter
from collections.abc import Iterable, Iterator
from typing import Any, NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.csv

from research.data.files.file_contents import MAX_LINE
from research.data.readers.header import EXAMINED_ROWS, Header, filled, find_header
from research.data.readers.interface import Batch, Cells, Reading, TextFile
from research.data.readers.table import parse_number
from research.data.readers.totals import summary_word
from research.errors import UserError

SEPARATORS = ",;\t|"
BLOCK = 2**22
"""Number of characters that are parsed at once."""
ARROW_BLOCK = 2**19
"""Number of bytes that Arrow converts at once, which fit the cache. Python parses longer rows."""
EXAMINED_CHARACTERS = 2**20
FITTING_SHARE = 0.8
"""Share of the lines inside of quotes that must fit a column. Real rows have missing values too."""


class _Record(NamedTuple):
    """A row as it is parsed."""

    line: int
    values: list[str]
    """The row's values, without the spaces between a separator and a value."""
    as_written: list[str]
    """The same with these spaces, if the options keep white space."""


def csv_batches(text: TextFile, reading: Reading) -> Iterator[Batch]:
    """Yields the rows of a CSV file."""
    start = _first_lines(text)
    if re.match(r"\s*<(\?xml|!doctype|html|table|head|meta)\b", start, re.IGNORECASE):
        raise UserError(
            f"{reading.name} is a web page or XML, whatever its ending says: open it in a "
            "spreadsheet, and save it as .xlsx or CSV"
        )
    separator = reading.options.separator
    first, _, rest = start.partition("\n")
    if named := re.match(r'"?sep=(.)', first, re.IGNORECASE):  # Excel's way to name it
        separator, start = separator or named[1], "\n" + rest
    elif first.strip('" ') in reading.stated - set(reading.options.labels):
        separator = separator or "\x1f"  # a single column, in which `1,5` is one value
    separator = {"\\t": "\t", "tab": "\t"}.get(separator or "", separator) or find_separator(start)
    if len(separator) != 1 or separator in '"\r\n':
        raise UserError(f"--data.separator must be one character, but is {separator!r}")
    reading.separator = separator
    tabs = 0
    if separator == "\t":
        tabs = next(filter(None, (line.count("\t") for line in start.split("\n"))), 0)
    rows = _rows(start, 1, text, reading, tabs)
    stripped = [(row.line, _stripped(row.values)) for row in rows]
    header = find_header([(line, values) for line, values in stripped if any(values)], reading)
    is_padded = _is_padded(next(row for row in rows if row.line == header.line))
    parser = _Parser(header, reading, is_padded)
    yield parser.of_rows(row for row in rows if row.line > header.line - header.is_row)
    while (line := text.line) and (block := _block(text, BLOCK * parser.scale)):
        batch = parser.of_block(block, line)
        yield batch or parser.of_rows(_rows(block.decode(), line, text, reading, tabs))
    parser.finish()


def _first_lines(text: TextFile) -> str:
    """Returns the lines that show the separator and the header. Of long ones, fewer are enough."""
    lines, size = [], 0
    for line in itertools.islice(text.lines(), EXAMINED_ROWS):
        lines.append(line)
        if (size := size + len(line)) > EXAMINED_CHARACTERS and len(lines) >= 10:
            break
    return "".join(lines)


def _block(text: TextFile, size: int) -> bytes:
    """Returns the next lines, and a few more if they seem to end inside of quotes."""
    parts = [text.content(size)]
    is_open = b'"' in parts[0] and parts[0].count(b'"') % 2 == 1
    while is_open and parts[-1] and len(parts) < EXAMINED_ROWS:
        parts.append(text.content(0))
        is_open ^= parts[-1].count(b'"') % 2 == 1
    return b"".join(parts)


def find_separator(text: str) -> str:
    """Returns the separator with which most of the first rows have the same number of values."""

    def agreement(separator: str) -> tuple[int, int]:
        widths: Counter[int] = Counter()
        with _long_cells(), contextlib.suppress(csv.Error):
            for row in csv.reader(io.StringIO(text), delimiter=separator, skipinitialspace=True):
                widths[len(row)] += any(row)
        [(values, count)] = widths.most_common(1) or [(0, 0)]
        return (count if values > 1 else 0), values

    tabs = {line.count("\t") for line in text.split("\n") if line.strip()}
    if '"' in text and len(tabs) == 1 and 0 not in tabs:  # the quotes may be stray ones
        as_written = sum(map(bool, text.split("\n"))), tabs.pop() + 1
        if all(as_written > agreement(other) for other in SEPARATORS if other != "\t"):
            return "\t"
    # Without a header, `1,5;2,5` fits commas too. But few files have semicolons in every row.
    scores = {separator: agreement(separator) for separator in SEPARATORS}
    best = max(SEPARATORS, key=scores.__getitem__)
    other = max(SEPARATORS[1:], key=scores.__getitem__)
    has_only_numbers = not re.search(r"\D,|,\D", text)
    return other if has_only_numbers and scores[other][0] >= max(scores[best][0], 1) else best


@contextlib.contextmanager
def _long_cells() -> Iterator[None]:
    before = csv.field_size_limit(MAX_LINE)
    try:
        yield
    finally:
        csv.field_size_limit(before)


def _rows(block: str, first: int, text: TextFile, reading: Reading, tabs: int = 0) -> list[_Record]:
    """Returns the rows that begin in a block, whose first line has the number `first`.

    The last row may continue in `text`. A line with so many `tabs` may have stray quotes.
    """
    separator = reading.separator or ","
    lines, done = io.StringIO(block).readlines(), 0

    def ahead(start: int) -> Iterator[str]:
        for number in itertools.count(start):
            if number == len(lines):
                lines.extend(itertools.islice(text.lines(), 1))
            if number == len(lines):
                return
            yield lines[number]

    def unread() -> Iterator[str]:
        nonlocal done
        while line := lines[done] if done < len(lines) else next(ahead(done), ""):
            done += 1
            yield line

    reader = csv.reader(unread(), delimiter=separator, skipinitialspace=True, strict=True)
    rows: list[_Record] = []
    with _long_cells():
        while (start := done) < len(lines):
            if tabs and '"' in lines[start] and _has_stray_quotes(ahead(start), tabs):
                reading.note("quotes that enclose no whole value are read as a part of the text")
                values = lines[start].removesuffix("\n").split("\t")
                rows.append(_Record(first + start, values, values))
                done += 1
                continue
            try:
                values = next(reader)
            except csv.Error as error:
                cause = "has text after its closing quote, or no closing quote"
                reading.problem(
                    "quote",
                    first + start,
                    f"this is no CSV, because a value in quotes "
                    f"{cause if 'expected after' in str(error) else 'does not end'}: add the "
                    'closing ", and write "" for a quote inside of quotes',
                )
                continue
            if done > start + 1 and (inside := _rows_inside(values, separator)):
                cause = f"a value in quotes runs from line {first + start} to {first + done - 1}"
                if _fits_columns(inside, values, rows[-EXAMINED_ROWS:], separator):
                    fix = "remove stray quotes, or save the table as Parquet if this is one value"
                    reading.problem("rows", first + start, f"{cause} and swallows rows: {fix}")
                if len(inside) == done - start:
                    reading.note(f"{cause} and is read as one: if these are rows, check its quotes")
            as_written = values
            if reading.options.keeps_white_space:
                as_written = _with_indentation(values, lines[start:done], separator)
            rows.append(_Record(first + start, values, as_written))
    if not any(any(_stripped(row.values)) for row in rows[1:]):
        reading.check()  # an open quote has taken all rows
    return rows


def _with_indentation(values: list[str], lines: list[str], separator: str) -> list[str]:
    """Returns the `values` of a row in some `lines`, with the spaces before unquoted ones.

    pandas writes the text `  x = 1` without quotes. But people write `1, "a, b"`, where the space
    belongs to the separator. Such a row keeps its `values`.
    """
    with contextlib.suppress(csv.Error, ValueError):
        [as_written] = csv.reader(lines, delimiter=separator, strict=True)
        if [value.lstrip(" ") for value in as_written] == [value.lstrip(" ") for value in values]:
            return as_written
    return values


def _is_padded(header: _Record) -> bool:
    """Returns whether a space follows each separator in the `header`."""
    later_names = header.as_written[1:]
    return bool(later_names) and all(name.startswith(" ") for name in later_names)


def _stripped(values: list[str]) -> list[str]:
    return [value.replace("\u00a0", " ").strip() for value in values]


def _has_stray_quotes(lines: Iterator[str], tabs: int) -> bool:
    """Returns whether the first of the `lines` is a whole row only if its quotes are text."""
    if (line := next(lines)).count("\t") != tabs:
        return False
    try:
        [values] = csv.reader([line], delimiter="\t", skipinitialspace=True, strict=True)
    except csv.Error as error:
        following = (each.count("\t") for each in lines if each.strip())
        return "expected after" in str(error) or next(following, tabs) == tabs
    return len(values) != tabs + 1


def _rows_inside(values: list[str], separator: str) -> list[list[str]]:
    """Returns the cells of those lines of a row that have the separators of a whole row, if most
    of its lines do."""
    lines = [line.split(separator) for line in separator.join(values).split("\n")]
    whole = [cells for cells in lines if len(cells) == len(values) > 1]
    if (len(values), len(lines), len(whole)) == (2, 3, 2):  # one comma in a text would decide
        return []
    return whole if 2 * len(whole) > len(lines) else []


def _fits_columns(
    inside: list[list[str]], values: list[str], earlier: list[_Record], separator: str
) -> bool:
    """Returns whether nearly all `_rows_inside` of a row have a number or a known value in some
    column, or if its separators are no punctuation. A text such as an address can have the
    separators of rows by chance."""
    has_such_texts = any("\n" in value for row in earlier for value in row.values)
    mark = re.escape(separator)
    is_prose = any(re.search(rf"{mark}\s|\d{mark}\d", value) for value in values if "\n" in value)
    if not (has_such_texts or is_prose):
        return True
    for place, cells in enumerate(zip(*inside, strict=True)):
        known = {values[place], *(row.values[place] for row in earlier if row.values[place:])}
        if has_such_texts:  # then only a column of numbers tells
            known = set()
        # A space follows the comma of a sentence, as in `May 5, 2020`.
        fitting = [c for c in cells if c[:1].strip() and (c in known or parse_number(c))]
        if len(fitting) >= FITTING_SHARE * len(cells):
            return True
    return False


class _Parser:
    """Turns the lines below a header into batches."""

    def __init__(self, header: Header, reading: Reading, is_padded: bool):
        self._header, self._reading = header, reading
        self._skips_spaces = is_padded and reading.options.keeps_white_space
        if self._skips_spaces:
            reading.note("spaces after a separator are left out, because the header has them too")
        self._separator = reading.separator or ","
        self._width = len(header.cells)
        self.scale = min(self._width // 250 + 1, 16)
        """Factor for the size of blocks, since each column of a block costs time."""
        self._values = self._width
        """Number of values in a line, with empty ones at its end."""
        self._drops_headers = not header.is_row and not all(
            parse_number(cell) for cell in header.cells if cell
        )
        self._left_out: Counter[str] = Counter()
        self._last: list[str] = []

    def of_rows(self, rows: Iterable[_Record]) -> Batch:
        """Returns the batch of some parsed rows. Reports those with too few or too many values."""
        width, kept = self._width, []
        for row in rows:
            line, values = row.line, _stripped(row.values)
            if not any(values):
                self._left_out["are empty"] += bool(values) or width == 1
                if values and self._reading.first_empty is None:
                    self._reading.first_empty = line
            elif len(values) < width or any(values[width:]):
                self._reading.problem(
                    ("width", len(values) < width),
                    line,
                    f"there are {len(values) if len(values) < width else filled(values)} values, "
                    f"but line {self._header.line} has {width} columns: correct the line, or use "
                    f"another --data.separator than {self._separator!r}",
                )
            elif self._drops_headers and values[:width] == self._header.cells:
                self._left_out["repeat the names of the columns"] += 1
            else:
                self._last, self._values = values, len(values)
                if self._reading.options.keeps_white_space:
                    values = row.values if self._skips_spaces else row.as_written
                kept.append((line, values))
        columns = {
            name: Cells(pa.array([values[place] for _, values in kept], pa.string()))
            for name, place in self._header.places.items()
        }
        return Batch(columns, np.array([line for line, _ in kept], np.int64))

    def of_block(self, content: bytes, first: int) -> Batch | None:
        """Returns the batch of a block, or None unless all its rows are like the last one."""
        if not self._separator.isascii() or self._skips_spaces:
            return None
        has_quotes = b'"' in content
        if has_quotes and not self._has_plain_quotes(content):
            return None
        plain = self._reading.plain
        table = (plain and self._parse(content, plain)) or self._parse(content, {})
        if not table:
            return None
        columns = [column.combine_chunks() for column in table.columns]
        if (
            any(_equal(column, "").true_count < len(table) for column in columns[self._width :])
            or _has_row(columns, [""] * self._width)
            or (self._drops_headers and _has_row(columns, self._header.cells))
        ):
            return None
        lines = np.arange(first, first + len(table))
        if has_quotes and self._separator == "\t" and _occurrences(columns, "\t").any():
            return None  # the quotes may be stray ones
        if has_quotes and content.count(b"\n") > len(table):
            breaks, separators = (_occurrences(columns, mark) for mark in ("\n", self._separator))
            if (breaks * (self._values - 1) <= 2 * separators)[breaks > 0].any():
                return None  # a value may have taken whole rows
            lines += np.cumsum(breaks) - breaks
        self._last = [str(c[-1].as_py() or "").strip() for c in columns]
        chosen = {name: Cells(columns[place]) for name, place in self._header.places.items()}
        return Batch(chosen, lines)

    def finish(self) -> None:
        """Notes what was left out."""
        for reason, count in self._left_out.items():
            if count:
                self._reading.left_out[reason] += count
                self._reading.note(f"{count:,} lines are left out, because they {reason}")
        self._reading.last_words.append(summary_word(self._last))

    def _parse(self, content: bytes, plain: dict[str, str]) -> Any:
        """Returns an Arrow table with numbers in the columns `plain`, or None if Arrow fails."""
        decimal = "," if "," in plain.values() else "."
        types = {str(place): pa.string() for place in range(self._values)}
        has_hex = "" in plain.values() and (b"0x" in content or b"0X" in content)
        for name, mark in plain.items():
            if mark == decimal or (not mark and not has_hex):
                types[str(self._header.places[name])] = pa.float64() if mark else pa.int64()
        try:
            return pyarrow.csv.read_csv(
                pa.BufferReader(content),
                pyarrow.csv.ReadOptions(
                    column_names=list(types),
                    use_threads=False,
                    block_size=ARROW_BLOCK * self.scale,
                ),
                pyarrow.csv.ParseOptions(
                    delimiter=self._separator,
                    ignore_empty_lines=False,
                    newlines_in_values=b'"' in content,
                ),
                pyarrow.csv.ConvertOptions(
                    column_types=types,
                    null_values=list(self._reading.options.missing_values),
                    decimal_point=decimal,
                    check_utf8=False,
                ),
            )
        except pa.ArrowInvalid:
            return None

    def _has_plain_quotes(self, content: bytes) -> bool:
        """Returns whether all quotes enclose whole values."""
        separator = rf"\x{ord(self._separator):02x}"
        value = rf'"(?:[^"]|"")*"|[^"\n{separator}]*'
        pattern = rf"\A(?:(?:{value})[\n{separator}])*\z"
        return pc.match_substring_regex(pa.scalar(content), pattern).as_py()


def _occurrences(columns: list[Any], mark: str) -> np.ndarray:
    """Returns how often the texts of each row have a character."""
    texts = (column for column in columns if pa.types.is_string(column.type))
    return np.sum([pc.count_substring(column, mark).to_numpy() for column in texts], axis=0)


def _equal(column: Any, text: str) -> Any:
    """Returns which cells are this text. Among converted numbers: which cells may have been."""
    if not pa.types.is_string(column.type):
        return column.is_valid() if parse_number(text) else column.is_null()
    return pc.equal(pc.utf8_trim_whitespace(column), text)


def _has_row(columns: list[Any], values: list[str]) -> bool:
    """Returns whether a row begins with these values."""
    found = True
    for column, value in zip(columns, values, strict=False):
        found = pc.and_(_equal(column, value), found)
        if not found.true_count:  # type: ignore[attr-defined]
            return False
    return True
