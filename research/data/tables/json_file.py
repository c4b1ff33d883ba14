"""Reads tables from JSON Lines, and from JSON as pandas and web services write it."""

import itertools
import json
from collections.abc import Iterator
from typing import Any

import numpy as np

from research.data.file_contents import parse_json
from research.data.tables.frames import python_batches
from research.data.tables.reading import BATCH_ROWS, Batch, Reading
from research.data.tables.text_file import TextFile
from research.errors import UserError

MAX_JSON = 2**28
"""Maximum number of characters of a JSON file that is read as a whole."""


def json_lines_batches(text: TextFile, reading: Reading) -> Iterator[Batch]:
    """Yields the rows of a file with one object in each line."""
    yield from _batches(_objects(enumerate(text.lines(), 1), reading), reading)


def json_batches(text: TextFile, reading: Reading) -> Iterator[Batch]:
    """Yields the rows of a JSON file, which may also have one object in each line."""
    content = text.rest(MAX_JSON + 1).lstrip("\ufeff")
    if len(content) > MAX_JSON:
        raise UserError(
            f"{reading.name} has more than {MAX_JSON:,} characters of JSON: save it as .jsonl, "
            "with one row in each line"
        )
    try:
        value = parse_json(content)
    except ValueError as error:
        if isinstance(error, json.JSONDecodeError) and error.msg == "Extra data":
            yield from _batches(_objects(enumerate(content.split("\n"), 1), reading), reading)
            return
        raise UserError(f"{reading.name} is no JSON ({error}): correct it") from error
    reading.place = "row"
    yield from python_batches(_table_in(value), reading)


def _table_in(value: Any) -> Any:
    """Returns the rows or columns in the layouts of pandas, or in an object around the rows."""
    if not isinstance(value, dict):
        return value
    lists = [rows for rows in value.values() if isinstance(rows, list) and rows]
    names, data = value.get("columns"), value.get("data")
    if isinstance(names, list) and isinstance(data, list):
        if all(isinstance(row, list) and len(row) == len(names) for row in data):
            return [dict(zip(map(str, names), row, strict=True)) for row in data]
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


def _objects(lines: Iterator[tuple[int, str]], reading: Reading) -> Iterator[tuple[int, Any]]:
    for line, content in lines:
        if content.strip():
            try:
                row = parse_json(content)
                if not isinstance(row, dict):
                    raise ValueError(f"a {type(row).__name__}")
            except ValueError as error:
                cause = getattr(error, "msg", error)
                reading.problem("json", line, f"this is no JSON object ({cause}): correct it")
            else:
                yield line, row


def _batches(rows: Iterator[tuple[int, Any]], reading: Reading) -> Iterator[Batch]:
    """Yields batches with the fields that the first batch has."""
    names: dict[str, None] = {}
    while part := list(itertools.islice(rows, BATCH_ROWS)):
        found = dict.fromkeys(name for _, row in part for name in row)
        if not names:
            names, chosen = found, reading.choose(list(found))
        for name in (name for name in found if name not in names):
            reading.note(
                f"field `{name}` is left out, because the first {BATCH_ROWS:,} rows lack it"
            )
        lines = np.array([line for line, _ in part])
        yield Batch(
            {
                name: reading.cells(name, (row.get(name) for _, row in part), lines)
                for name in chosen
            },
            lines,
        )
