"""Finds the names of the columns in the first rows of a CSV file or a sheet."""

import re
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass

from research.base.plain_text import quoted
from research.data.readers.interface import Reading
from research.data.readers.table import Fix, NeedsOptions, parse_number
from research.errors import UserError

EXAMINED_ROWS = 100
"""Number of rows that show the separator and the header."""

Row = tuple[int, list[str]]
"""Number of the line in the file, and its values without spaces around them."""


@dataclass(frozen=True)
class Header:
    """The columns of a table, and where its rows begin."""

    cells: list[str]
    """Values of the first row of the table."""
    line: int
    is_row: bool
    """Whether that row is an example, so that nothing names the columns."""
    places: dict[str, int]
    """Position of each chosen column."""


def filled(values: Sequence[str]) -> int:
    """Returns the number of values up to the last one that is not empty."""
    return next((i for i in range(len(values), 0, -1) if values[i - 1]), 0)


def find_header(rows: list[Row], reading: Reading) -> Header:
    """Returns the header of a table, given its first rows that are not empty."""
    is_one_column = bool(rows) and rows[0][1][0] in reading.stated - set(reading.options.labels)
    if not rows or (max(filled(values) for _, values in rows) < 2 and not is_one_column):
        marks = ", separated by commas, semicolons, tabs or --data.separator"
        words = {len(values[0].split()) for _, values in rows}
        raise NeedsOptions(
            f"{reading.name} is no table with named columns and rows: its first line has to name "
            f"at least two columns{marks if reading.separator else ''}",
            [Fix("separator", " ")] if reading.separator and len(words) == 1 < min(words) else [],
        )
    if start := _titles(rows, reading):
        lines = "1 line above the table is" if start == 1 else f"{start} lines above the table are"
        reading.note(f"{lines} left out, from {quoted(rows[0][1][0])} on")
    (line, cells), body = rows[start], [values for _, values in rows[start + 1 :]]
    has_names = reading.options.header
    if has_names is None:
        has_names = _has_names(cells, body, reading)
    width = filled(cells) if has_names else max(map(filled, [cells, *body]))
    cells = [*cells, *[""] * width][:width]
    names = [(has_names and name) or f"column_{i}" for i, name in enumerate(cells, 1)]
    hidden = {}
    for i, cell in enumerate(cells):
        if not cell and (has_names or not any(any(values[i : i + 1]) for values in body)):
            hidden[names[i]] = "it has no name, like the index that pandas writes"
        elif re.fullmatch(r"Unnamed: 0(\.\d+)*", cell):
            hidden[cell] = "it is an index that pandas wrote"
    if not has_names:
        reading.note(
            f"{reading.place} {line} is read as an example, and the columns are named column_1 to "
            f"column_{width}: if it has their names, add --data.header True"
        )
    try:
        chosen = reading.choose(names, hidden)
    except UserError as error:
        if has_names:
            raise
        raise UserError(
            f"{error} ({reading.place} {line} has values and no names, so the columns are column_1 "
            f"to column_{width}, unless you add --data.header True)"
        ) from error
    places = {name: i for i, name in enumerate(names)}
    return Header(cells, line, not has_names, {name: places[name] for name in chosen})


def _titles(rows: list[Row], reading: Reading) -> int:
    """Returns the number of rows above the table."""
    widths = [filled(values) for _, values in rows]
    start = next((i for i, width in enumerate(widths) if width > 1), 0)
    if reading.options.header is False:
        return start
    stated = {name for name in reading.stated if parse_number(name) is None}
    known = [len(stated.intersection(values)) * (filled(values) > 1) for _, values in rows]
    if max(known):
        return known.index(max(known))
    [(usual, _)] = Counter(widths[start:]).most_common(1)
    full = next(i for i in range(start, len(rows)) if widths[i] >= usual)
    has_numbers = [any(map(parse_number, values)) for _, values in rows[full : full + 2]]
    if has_numbers == [False, True]:
        return full
    # Notes can be as wide as the table, but leave more cells empty than the header above numbers.
    first_numbers = next((i for i, row in enumerate(rows) if any(map(parse_number, row[1]))), 0)
    counts = [sum(map(bool, values)) for _, values in rows[:first_numbers]]
    # A header may lack one name, as that of an index.
    has_notes = len(counts) > start + 1 and counts[start] < usual - 1
    if has_notes and counts[-1] >= usual > max(counts[:-1]):
        return first_numbers - 1
    return start


def _has_names(cells: list[str], body: list[list[str]], reading: Reading) -> bool:
    """Returns whether a row names the columns, rather than being like the rows below it."""
    if reading.stated.intersection(cells):
        return True
    if reading.stated and all(re.fullmatch(r"column_\d+", name) for name in reading.stated):
        return False
    named = [cell for cell in cells if cell]
    missing = reading.options.missing_values
    numbers, repeated, new = 0, 0, 0
    for i, cell in enumerate(cells):
        below = {row[i] for row in body if i < len(row) and row != cells}.difference(missing)
        if cell in missing:
            continue
        if parse_number(cell) is not None:
            numbers += 1
        elif cell in below:
            repeated += 1
        elif any(map(parse_number, below)):
            return True  # a text above numbers
        else:
            new += 1
    if len(named) > 2 and named == [str(i) for i in range(len(named))]:
        return True  # the names that pandas gives to the columns of an array
    if not new or (numbers and repeated):
        return False
    if numbers:
        reading.note(
            f"the columns have numbers as names, such as {next(filter(parse_number, cells))}: if "
            "the first line is an example, add --data.header False"
        )
    return True
