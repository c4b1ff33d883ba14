"""Reads CSV files as programs and spreadsheets save them.

The separator, the decimal separator and the encoding are found, if the file shows them without
doubt. If it does not, an error names the option.
"""

import codecs
import csv
import io
from collections import Counter
from pathlib import Path
from typing import Any

import numpy as np

from research.data.tables.numbers import Decimal, decisive_numbers, to_number, to_numbers
from research.data.tables.table import Choose, Column, Table
from research.errors import UserError

SEPARATORS = ",;\t|"
EXAMINED_ROWS = 100
"""Number of rows that show the separator."""
_BYTE_ORDER_MARKS = {
    codecs.BOM_UTF8: "utf-8-sig",
    codecs.BOM_UTF16_LE: "utf-16",
    codecs.BOM_UTF16_BE: "utf-16",
}

Row = tuple[int, list[str]]
"""Number of the line in the file, and its values."""


def read_csv(
    path: Path,
    separator: str | None = None,
    decimal: Decimal | None = None,
    encoding: str | None = None,
    missing_values: tuple[str, ...] = ("",),
    categories: tuple[str, ...] = (),
    choose: Choose = iter,
) -> Table:
    """Returns the columns that `choose` names (default: all) of a CSV file.

    Its first line has the names of the columns.
    `separator`, `decimal` and `encoding` are found if they are None. `missing_values` are the texts
    of missing values. The columns `categories` have texts, even if all are numbers.

    Raises UserError, with the line, if the file is no table or can be read in several ways.
    """
    text = _decode(path, encoding)
    if text[:4].lower() == "sep=" and len(text) > 4:  # Excel's way to name the separator
        separator = separator or text[4]
        text = "\n" + text.partition("\n")[2]  # keeps the numbers of the lines
    separator = separator or find_separator(text)
    header, rows = _split_header(path, _rows(path, text, separator), separator)
    place = _names(path, header, rows)
    columns: dict[str, list[str | None]] = {
        name: [None if row[place[name]] in missing_values else row[place[name]] for _, row in rows]
        for name in choose(list(place))
    }
    decimal = decimal or _find_decimal(path, columns)
    return Table(
        file=str(path),
        columns={
            name: _to_column(path, name, texts, rows, decimal, name in categories)
            for name, texts in columns.items()
        },
        lines=np.array([line for line, _ in rows]),
    )


def _decode(path: Path, encoding: str | None) -> str:
    content = path.read_bytes()
    if encoding is None:
        found = [name for mark, name in _BYTE_ORDER_MARKS.items() if content.startswith(mark)]
        encoding = found[0] if found else "utf-8"
        if not found and b"\0" in content[:1000]:
            raise UserError(
                f"{path} is no text in UTF-8: save the table as CSV in UTF-8, or add "
                "--data.encoding, such as utf-16-le"
            )
    try:
        text = content.decode(encoding)
    except LookupError as error:
        raise UserError(f"--data.encoding {encoding} is no encoding that Python knows") from error
    except UnicodeDecodeError as error:
        line = content.count(b"\n", 0, error.start) + 1
        raise UserError(
            f"{path}, line {line}: the byte 0x{content[error.start]:02x} is not {encoding}: add "
            "--data.encoding with the right one, such as cp1252 for files of Windows, or save the "
            "file as UTF-8"
        ) from error
    return text


def find_separator(text: str) -> str:
    """Returns the separator with which most of the first rows have the same number of values."""

    def agreement(separator: str) -> tuple[int, int]:
        reader = _reader(text, separator)
        rows = (len(row) for row, _ in zip(reader, range(EXAMINED_ROWS), strict=False) if any(row))
        [(values, count)] = Counter(rows).most_common(1) or [(0, 0)]
        return (count if values > 1 else 0), values

    return max(SEPARATORS, key=agreement)


def _reader(text: str, separator: str, strict: bool = False) -> Any:
    """Returns a reader of the rows. A strict one raises csv.Error for a quote that does not end."""
    lines = io.StringIO(text, newline="")
    return csv.reader(lines, delimiter=separator, skipinitialspace=True, strict=strict)


def _rows(path: Path, text: str, separator: str) -> list[Row]:
    """Returns all lines with a value, without spaces around the values."""
    rows, start = [], 1
    reader = _reader(text, separator, strict=True)
    try:
        for row in reader:
            values = [value.replace("\u00a0", " ").strip() for value in row]
            if any(values):
                rows.append((start, values))
            start = reader.line_num + 1
    except csv.Error as error:
        raise UserError(f"{path}, line {start}: this is no CSV ({error})") from error
    return rows


def _split_header(path: Path, rows: list[Row], separator: str) -> tuple[Row, list[Row]]:
    """Returns the header and the other rows, all with the same number of values.

    Leaves out titles above the header, and empty values at the end of a line.
    """
    filled = [next(i for i in range(len(row), 0, -1) if row[i - 1]) for _, row in rows]
    while len(rows) > 1 and filled[0] == 1 and max(filled) > 1:
        rows, filled = rows[1:], filled[1:]
    if len(rows) < 2 or max(filled) < 2:
        raise UserError(
            f"{path} is no table with named columns and rows: its first line has to name at least "
            "two columns, separated by commas, semicolons, tabs or --data.separator"
        )
    (header_line, header), *others = rows
    width = filled[0]
    table = []
    for line, row in others:
        if len(row) < width or any(row[width:]):
            raise UserError(
                f"{path}, line {line} has {len(row)} values, but line {header_line} names {width} "
                f"columns: correct the line, or use another --data.separator than {separator!r}"
            )
        table.append((line, row[:width]))
    return (header_line, header[:width]), table


def _names(path: Path, header: Row, rows: list[Row]) -> dict[str, int]:
    """Returns the position of each column, by name. Leaves out a column of row numbers without a
    name, which pandas writes."""
    line, names = header
    if all(to_number(name, ".") is not None for name in names if name):
        raise UserError(
            f"{path}, line {line} has numbers, but must have the names of the columns: add a line "
            "with names at the top"
        )
    repeated = [name for name, count in Counter(names).items() if count > 1 and name]
    if repeated:
        raise UserError(f"{path}, line {line} has two columns `{repeated[0]}`: rename one of them")
    for i, name in enumerate(names):
        if not name and [row[i] for _, row in rows] not in (
            [str(number) for number in range(start, start + len(rows))] for start in (0, 1)
        ):
            raise UserError(f"{path}, line {line}: column {i + 1} has no name: add one")
    return {name: i for i, name in enumerate(names) if name}


def _find_decimal(path: Path, columns: dict[str, list[str | None]]) -> Decimal:
    """Returns the decimal separator. Raises UserError if the numbers do not show a single one."""
    column_of = {text: name for name, texts in columns.items() for text in texts if text}
    examples = decisive_numbers(column_of)
    decided = [mark for mark in examples if mark is not None]
    if len(decided) == 1 or not examples:
        return decided[0] if decided else "."
    shown = " and ".join(f"`{text}` in column `{column_of[text]}`" for text in examples.values())
    raise UserError(
        f"{path}: {shown} do not tell whether the comma is a decimal separator: add --data.decimal "
        "with , or ."
    )


def _to_column(
    path: Path,
    name: str,
    texts: list[str | None],
    rows: list[Row],
    decimal: Decimal,
    is_category: bool,
) -> Column:
    """Returns a column of numbers, or of texts if no value is a number.

    Raises UserError for a mixture, which is usually a typing error or another missing value.
    """
    if not is_category:
        if (numbers := to_numbers(texts, decimal)) is not None:
            return Column(numbers)
        kinds = Counter(texts)
        others = [text for text in kinds if text and to_number(text, decimal) is None]
        if len(others) < len(kinds.keys() - {None}):
            line = rows[texts.index(others[0])][0]
            raise UserError(
                f"{path}, line {line}: column `{name}` has numbers, but here {others[0]!r}: "
                "correct it, or add it to --data.missing-values, or the column to --data.categories"
            )
    return Column(np.array(texts, object))
