"""Reads records from JSON Lines, and from JSON as pandas and web services write it."""

import itertools
import json
import math
import re
from collections.abc import Callable, Iterator
from typing import Any

import numpy as np

from research.data.files.file_contents import check_nesting, parse_json
from research.data.files.finder import SPLIT_WORDS, Undecided, split_of_name
from research.data.readers.frames import python_batches
from research.data.readers.interface import BATCH_ROWS, Batch, Reading, TextFile
from research.data.readers.table import ONLY_LATE
from research.errors import UserError

MAX_JSON = 2**28
"""Maximum number of characters of a JSON file that is read as a whole."""
PART = 2**20
"""Number of characters that are read at once."""
BATCH_CHARACTERS = 2**23
NO_OBJECT = "this is no JSON object ({}): correct it"

Entry = tuple[int, Any, int]
"""The number of a row, its object, and the number of its characters."""

_AFTER_ENTRY = re.compile(r"\s*(?:,\s*(?=\{)|(\]))")


def json_batches(text: TextFile, reading: Reading, has_lines: bool = False) -> Iterator[Batch]:
    """Yields the rows of a table in JSON."""
    found = json_content(text, reading, has_lines, lambda value: False)
    if isinstance(found, Iterator):
        return _batches(found, reading)
    return python_batches(found, reading)


def json_content(
    text: TextFile, reading: Reading, has_lines: bool, is_record: Callable[[Any], bool]
) -> Iterator[Entry] | Any:
    """Returns the entries of lines or of a list, or else all rows or columns at once.

    The content decides, and then whether the file `has_lines` by its name. `is_record` tells a
    single record from an object around the records.
    """
    start = text.rest(PART)
    while re.fullmatch(r"\s*\{[^\n]*+\s*", start) and len(start) < text.limit:  # a long first line
        if not (more := text.rest(len(start))):
            break
        start += more
    has_lines &= not re.match(r"\s*(\[|\{\s*\n\s*\")", start)
    if has_lines or re.match(r"\s*(\Z|[\[{][^\n]*[\]}][ \t]*\n\s*[\[{])", start):
        start = (start + text.block(0)).removesuffix("\x1a")
        blocks = itertools.chain([start], iter(lambda: text.block(PART), ""))
        lines = (line for block in blocks for line in block.removesuffix("\n").split("\n"))
        return _values(enumerate(lines, 1), text.limit, reading)
    if re.match(r"\s*\[\s*\{", start):
        reading.place = "row"
        return _entries(start, text, reading)
    content = start + text.rest(max(MAX_JSON - len(start), 0))
    if text.rest(1):
        raise UserError(
            f"{reading.name} has more than {MAX_JSON:,} bytes of JSON: save it as .jsonl, "
            "with one row in each line"
        )
    try:
        value = parse_json(content)
    except ValueError as error:
        if isinstance(error, json.JSONDecodeError) and error.msg == "Extra data":
            return _values(enumerate(content.split("\n"), 1), text.limit, reading)
        raise UserError(f"{reading.name} is no JSON ({error}): correct it") from error
    reading.place = "row"
    return _table_in(value, reading, is_record)


def rows_of(table: Any) -> Iterator[Entry]:
    """Returns the entries of a list, of columns with one length, or of a single record."""
    is_by_column = isinstance(table, dict) and {*map(type, table.values())} == {list}
    if is_by_column and len({*map(len, table.values())}) == 1:
        table = [dict(zip(table, row, strict=True)) for row in zip(*table.values(), strict=True)]
    return ((n, row, 0) for n, row in enumerate(table if isinstance(table, list) else [table], 1))


def _entries(content: str, text: TextFile, reading: Reading) -> Iterator[Entry]:
    """Yields the objects of a list that begins in `content` and continues in `text`."""
    decode, position = json.JSONDecoder(strict=False).raw_decode, content.index("{")

    def refuse(cause: object) -> UserError:
        reading.problem("json", number, f"this is no JSON object in a list ({cause}): correct it")
        return reading.error()

    for number in itertools.count(1):
        while True:
            try:
                row, end = decode(content, position)
                if after := _AFTER_ENTRY.match(content, end):
                    break
                cause = "no `,` and further object, or `]`, comes after it"
            except (ValueError, RecursionError) as error:
                cause = getattr(error, "msg", "it is too large or too deep")
            size = len(content) - position
            if size > text.limit or not (more := text.rest(max(PART, size))):
                raise refuse(cause)
            content, position = content[position:] + more, 0
        try:
            check_nesting(content[position:end])
        except ValueError as error:
            raise refuse(error) from error
        yield number, row, end - position
        position = after.end()
        if after[1]:
            if (content[position:] + text.rest(PART)).strip():
                raise refuse("text comes after the end of the list")
            return


def _table_in(value: Any, reading: Reading, is_record: Callable[[Any], bool]) -> Any:
    """Returns the rows or columns in the layouts of pandas, or in an object around the rows."""
    if not isinstance(value, dict):
        return value
    lists = [rows for rows in value.values() if isinstance(rows, list) and rows]
    named = [(split_of_name(name), rows) for name, rows in value.items() if rows in lists]
    parts = [(split, rows) for split, rows in named if split and isinstance(rows[0], dict)]
    if {split for split, _ in parts} > {"train"}:
        reading.splits = [[*SPLIT_WORDS].index(split) for split, rows in parts for _ in rows]
        return [row for _, rows in parts for row in rows]
    names, data = value.get("columns"), value.get("data")
    usual = [name for name in ("data", "instances", "rows", "train") if value.get(name) in lists]
    if isinstance(names, list) and isinstance(data, list):
        if all(isinstance(row, list) and len(row) == len(names) for row in data):
            return [dict(zip(map(str, names), row, strict=True)) for row in data]
    elif len(usual) == 1 and isinstance(value[usual[0]][0], dict | list):
        if len(lists) > 1:
            cause = f"of its {len(lists)} lists, only `{usual[0]}` is read"
            has_held_out = any(split != "train" for split, _ in parts)
            fix = "call that one `train`, so that the others are held out"
            reading.note(Undecided(f"{cause}: {fix}") if has_held_out else cause)
        return value[usual[0]]
    elif is_record(value):
        return [value]
    elif len(lists) == 1 and isinstance(lists[0][0], dict):
        return lists[0]
    elif value and all(isinstance(column, dict) for column in value.values()):
        if all(key.isdigit() for key in value) and not any(
            key.isdigit() for row in value.values() for key in row
        ):
            return list(value.values())  # rows by their numbers
        rows = dict.fromkeys(row for column in value.values() for row in column)
        return {name: [column.get(row) for row in rows] for name, column in value.items()}
    return value


def _values(lines: Iterator[tuple[int, str]], limit: int, reading: Reading) -> Iterator[Entry]:
    for line, content in lines:
        if len(content) >= limit:
            reading.problem("long", line, f"the line has {limit:,} bytes or more: shorten it")
        elif content.strip():
            try:
                yield line, parse_json(content), len(content)
            except ValueError as error:
                reading.problem("json", line, NO_OBJECT.format(getattr(error, "msg", error)))


def _batches(rows: Iterator[Entry], reading: Reading) -> Iterator[Batch]:
    """Yields batches with the fields that the first batch has."""
    names: dict[str, None] = {}
    while part := _next_rows(rows, math.inf if reading.whole and not names else BATCH_CHARACTERS):
        for line, row, _ in (entry for entry in part if not isinstance(entry[1], dict)):
            reading.problem("json", line, NO_OBJECT.format(f"a {type(row).__name__}"))
            raise reading.error()
        found = dict.fromkeys(itertools.chain.from_iterable(row for _, row, _ in part))
        if not names:
            names, chosen, first = found, reading.choose(list(found)), len(part)
        for name in (name for name in found if name not in names):
            reading.note(f"field `{name}` is left out, because the first {first:,} rows lack it")
            reading.unread[name] = ONLY_LATE
        lines = np.array([line for line, _, _ in part])
        columns = {n: reading.cells(n, [row.get(n) for _, row, _ in part], lines) for n in chosen}
        part.clear()
        yield Batch(columns, lines)


def _next_rows(rows: Iterator[Entry], characters: float) -> list[Entry]:
    part = []
    for row in itertools.islice(rows, BATCH_ROWS):
        part.append(row)
        if (characters := characters - row[2]) < 0:
            break
    return part
