"""Reads a table of raw columns from a file, a folder or a data frame.

    file -> batches of cells (one reader for each format) -> columns of numbers or texts -> Table

A reader learns nothing from the values. It finds how the file is written, notes what it leaves out,
and reports all problems of the file in one error. `read_records` gives documents and conversations
the rows of the same readers as objects.
"""

import contextlib
import json
import os
import re
from collections.abc import Callable, Generator, Iterator, Sequence
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any
from urllib.parse import unquote

import numpy as np

from research.base.file_status import exists, is_dir, is_file
from research.base.plain_text import listed
from research.data.files.file_contents import ARROW_STREAM, ending, open_bytes
from research.data.files.finder import (
    OTHER_KIND,
    SPLIT_WORDS,
    Count,
    Found,
    Undecided,
    find_files,
    no_copy,
    split_of_name,
)
from research.data.readers.table import Choose, ReadOptions, Table
from research.data.readers.totals import total_rows, without_totals
from research.errors import UserError
from research.hosts.group.log import inform_once

if TYPE_CHECKING:  # pyarrow is imported when a table is read
    from research.data.readers.interface import Batch, Reading

MAX_CELLS = 10**9
"""Maximum number of cells that `read_table` keeps in memory, with 8 bytes for each."""

MAX_RECORD = 2**28
"""Maximum number of bytes in a line of documents or conversations."""

_COLUMNAR = (b"PAR1", b"ARROW1")
_PARQUET = (".parquet", ".pq")
_JSON_START = re.compile(rb'(?:\xef\xbb\xbf)?[\s\[]*\{\s*"')
COMPARED_RECORDS = 100
OWN_SPLITS = "the lists in the file are its splits (--data.file-splits False trains on all)"
CSV = (".csv", ".tsv")
_OTHER_KINDS = ((".arrow",), CSV, (".jsonl", ".ndjson"), (".json",))
"""Endings of the files of a folder without Parquet files, the preferred ones first."""


def read_table(source: Any, options: ReadOptions | None = None, choose: Choose = iter) -> Table:
    """Returns the columns that `choose` names (default: all).

    `source` is a path, a data frame, a dict of columns, or a list of rows that are dicts. Raises
    UserError, with the lines, if it is no table or can be read in several ways.
    """
    reading = _reading(source, options, choose, whole=True)
    [table] = _tables(source, reading)
    return without_totals(table, total_rows(table, reading.file_rows, reading.last_words))


def read_with_splits(found: Found, options: ReadOptions, choose: Choose, is_wanted: bool) -> Table:
    """Returns the table in some files, with their account, and with the split of each row's file if
    `is_wanted`."""
    reading, named = _reading(found.source, options, choose, whole=True), found.splits(is_wanted)
    [table] = _tables(found, reading)
    account = {"files": found.count(named), **table.account}
    table = replace(table, notes=(*named.notes, *table.notes), account=account)
    is_total = total_rows(table, reading.file_rows, reading.last_words)
    if reading.splits and is_wanted:
        table = replace(table, splits=np.array(reading.splits), notes=(*table.notes, OWN_SPLITS))
    if not named.is_used:
        return without_totals(table, is_total)
    numbers = dict.fromkeys(found.files, -1)
    for split, files in named.by_split().items():
        numbers |= dict.fromkeys(files, list(SPLIT_WORDS).index(split))
    splits = np.repeat(list(numbers.values()), reading.file_rows)
    table = without_totals(replace(table, splits=splits), is_total)
    return table.without(splits[~is_total] < 0, "are in files of no split")


def read_chunks(
    source: Any, options: ReadOptions | None = None, choose: Choose = iter, rows: int = 65_536
) -> Iterator[Table]:
    """Yields the table of `read_table` in parts of at most `rows` rows.

    Only workbooks, and JSON that is no list of rows, are in memory as a whole. Each part has the
    notes so far. State the kinds of the columns in `options`, or the first rows decide them.
    """
    for table in _tables(source, _reading(source, options, choose, whole=False)):
        for start in range(0, len(table), rows):
            yield table.select(slice(start, start + rows))


def read_records(
    path: Path,
    is_record: Callable[[Any], bool],
    part: tuple[int, Any] | None = None,
    alone: tuple[str, ...] = (),
) -> Generator[tuple[str, Any]]:
    """Yields the place and the value of each record in JSON, JSON Lines, Parquet or Arrow, or in a
    spreadsheet, whose cells are all texts.

    `is_record` is that of `json_content`. A `part` has the position of some lines in the file, and
    an open file with only these. A spreadsheet with a single column needs one of the names `alone`.
    Its cells keep their white space. Raises UserError at the first mistake.
    """
    from research.data.readers import interface, json_file, parquet_file

    if is_columnar(path):
        rows = enumerate(parquet_file.stored_rows(path), 1)
        yield from ((f"row {number} of {path}", row) for number, row in rows)
        return
    if is_spreadsheet(path):
        yield from _spreadsheet_records(path, alone)
        return
    name = f"{path} from byte {part[0]:,}" if part and part[0] else str(path)
    reading, halves = _reading(name, None, iter, whole=False), 0
    with part[1] if part else open_bytes(path) as file:
        text = interface.TextFile(file, reading, MAX_RECORD)
        found: Any = json_file.json_content(text, reading, ending(path) != ".json", is_record)
        reading.refuse_splits()
        for number, row, _ in found if isinstance(found, Iterator) else json_file.rows_of(found):
            reading.check()
            # JSON can have half of an emoji, which UTF-8 cannot.
            whole, count = re.subn("[\ud800-\udfff]", "\ufffd", json.dumps(row, ensure_ascii=False))
            halves += count
            yield f"{reading.place} {number} of {name}", json.loads(whole) if count else row
    reading.check()
    if halves:
        reading.note(f"{halves:,} halves of characters are read as U+FFFD")
    for note in reading.notes:
        inform_once(f"{name}: {note}")


def _spreadsheet_records(
    path: Path, alone: tuple[str, ...]
) -> Iterator[tuple[str, dict[str, str]]]:
    """Yields the place and the cells of each row. An empty cell is an empty text."""
    options = ReadOptions(names=alone, only_texts=True, keeps_white_space=True)
    reading = _reading(path, options, iter, whole=False)
    try:
        for table in _tables(path, reading):
            undecided = [note for note in reading.notes if isinstance(note, Undecided)]
            if undecided:
                raise UserError(undecided[0])
            columns = [column.texts.values() for column in table.columns.values()]
            for number, *cells in zip(table.lines, *columns, strict=True):
                row = {name: cell or "" for name, cell in zip(table.columns, cells, strict=True)}
                yield f"{reading.place} {number} of {path}", row
    except UserError as error:
        if "--data." not in str(error):
            raise
        raise UserError(
            f"{error} (texts and chats have no such option: save the table as CSV in UTF-8, with "
            "commas and a header)"
        ) from error
    for note in reading.notes:
        inform_once(f"{path}: {note}")


def check_other_formats(found: Found) -> None:
    """Raises UserError if a file that is left out as a copy has other records."""
    for copy, original in found.other_formats.items():
        if not _begins_with([original], [copy]):
            raise no_copy(copy, original)


def _begins_with(used: Sequence[Path], others: Sequence[Path]) -> bool:
    """Returns whether the `others` have no more records, and the same first ones. Formats write
    dates and missing values differently, so it suffices that most fields agree."""

    def records(files: Sequence[Path]) -> Iterator[object]:
        return (row for file in files for _, row in read_records(file, lambda value: True))

    def is_same(one: object, other: object) -> bool:
        with contextlib.suppress(ValueError):
            return f"{float(str(one)):.4g}" == f"{float(str(other)):.4g}"
        return one == other

    agrees: dict[str, bool] = {}
    with contextlib.suppress(UserError):  # a table that needs options cannot be compared
        kept = records(used)
        for number, other in enumerate(records(others)):
            if (row := next(kept, None)) is None:
                return False
            if number < COMPARED_RECORDS and isinstance(row, dict) and isinstance(other, dict):
                for name in row.keys() & other.keys():
                    agrees[name] = agrees.get(name, True) and is_same(row[name], other[name])
    return not agrees or sum(agrees.values()) > len(agrees) / 2


def find_table(source: str, options: ReadOptions, targets: Sequence[str] = ()) -> Found:
    """Returns the file `source`, or the files of a folder or a pattern in the order of rows.

    Beside training files, those without the columns `targets` or with little else are left out, as
    are `test.csv` and `sample_submission.csv` of a competition.
    """
    path = Path(source)

    def is_listed(file: Path) -> bool:  # Spark writes `_temporary`
        return not any(re.match(r"_[^=]*$", part) for part in file.relative_to(path).parts)

    found = find_files(
        source,
        lambda f: is_listed(f) and (ending(f) in _PARQUET or _start(f).startswith(_COLUMNAR)),
        *(lambda f, own=own: is_listed(f) and ending(f) in own for own in _OTHER_KINDS),  # type: ignore[misc]
    )
    if not found.files and is_dir(path):
        raise UserError(
            f"{path} is no file, and has no Parquet files, nor CSV or JSON files: give the file of "
            "your table"
        )
    found.files = sorted(
        found.files or [path],
        key=lambda file: re.sub(r"\d+", lambda n: n[0].zfill(20), unquote(str(file))),
    )
    unread = [f for f, reason in found.others.items() if reason == OTHER_KIND and is_listed(f)]
    for endings in _OTHER_KINDS if targets else ():
        others = [file for file in unread if ending(file) in endings]
        if others and (columns := set(_names(found.files[0], options))):
            others = [file for file in others if set(_names(file, options)) == columns]
            stems = {file.name.partition(".")[0] for file in others}
            twins = [file for file in found.files if file.name.partition(".")[0] in stems]
            if others and not _begins_with(twins or found.files, others):
                raise no_copy(others[0], (twins or found.files)[0])
    check_other_formats(found)
    if not targets or len(found.files) == 1:
        return found
    named = found.splits()
    train = [file for file, name in named.names.items() if split_of_name(name) == "train"]
    if train and len(train) < len(found.files):
        needed = set(_names(train[0], options))
        for file in [file for file in found.files if file not in train]:
            names = set(_names(file, options))
            if names and needed.intersection(targets) - names:
                found.leave_out([file], "lack the target")
            elif names and named.roles[file] == "train" and needed - names:
                found.leave_out([file], "have other columns")
    return found


def _names(path: Path, options: ReadOptions) -> list[str]:
    """Returns the names of the columns in a file, or none if it cannot be read."""
    names: list[str] = []

    def keep(present: list[str]) -> list[str]:
        names[:] = names or present
        raise UserError("no rows are needed")

    with contextlib.suppress(UserError):
        read_table(path, options, keep)
    return names


def _reading(source: Any, options: ReadOptions | None, choose: Choose, whole: bool) -> "Reading":
    from research.data.readers.interface import Reading

    name = os.fspath(source) if isinstance(source, str | os.PathLike) else "the table"
    return Reading(name, options or ReadOptions(), choose, whole)


def _tables(source: Any, reading: "Reading") -> Iterator[Table]:
    """Yields one table for the whole source, or one for each few batches."""
    from research.data.readers.cell_checks import check_cells, decimal_separators, suspicions
    from research.data.readers.columns import ColumnReader
    from research.data.readers.interface import BATCH_CELLS, BATCH_ROWS

    whole = reading.whole
    readers: dict[str, ColumnReader] = {}
    lines: list[np.ndarray] = []

    def take() -> Table:
        for reader in readers.values():
            check_cells(reader, reading)
        decimals = decimal_separators(list(readers.values()), reading)
        reading.check()
        columns = {name: reader.take(decimals.get(name)) for name, reader in readers.items()}
        numbers = np.concatenate(lines)
        lines.clear()
        for name, column in columns.items() if whole else ():
            for sentence in suspicions(name, column, numbers, reading):
                reading.note(sentence)
        records = Count()
        for reason, count in reading.left_out.items():
            records.leave_out(reason, count)
        notes, account = tuple(reading.notes), {"records": records}
        return Table(reading.name, columns, numbers, notes, None, account, dict(reading.unread))

    rows = size = 0
    for batch in filter(lambda batch: len(batch.lines), _batches(source, reading)):
        if not whole and (rows >= BATCH_ROWS or size >= 8 * BATCH_CELLS):
            yield take()
            rows = size = 0
        empty = reading.first_empty if reading.options.keeps_positions else None
        if empty is not None and empty < batch.lines.max():
            raise UserError(
                f"{reading.name}: all cells of {reading.place} {empty} are empty, so later results "
                "would have the wrong position: fill or delete it, or --keep a column of IDs"
            )
        rows += len(batch.lines)
        size += sum(cells.values.get_total_buffer_size() for cells in batch.columns.values())
        if rows * len(batch.columns) > MAX_CELLS:
            raise UserError(
                f"{reading.name} has more than {MAX_CELLS:,} cells: choose fewer columns with "
                "--data.inputs, or save the table as arrays"
            )
        lines.append(batch.lines)
        for name, cells in batch.columns.items():
            if name not in readers:
                readers[name] = ColumnReader(name, reading)
            readers[name].add(cells, batch.lines)
    if not rows:
        reading.check()
        raise UserError(f"{reading.name} is no table with rows: add at least one example")
    yield take()


def _batches(source: Any, reading: "Reading") -> Iterator["Batch"]:
    """Yields the rows of any source."""
    from research.data.readers import frames, parquet_file

    if isinstance(source, str | os.PathLike):
        source = find_table(os.fspath(source), reading.options)
    if not isinstance(source, Found):
        yield from frames.frame_batches(source, reading)
        return
    files, path = source.files, Path(source.source)
    if files == [path]:
        yield from _file_batches(path, reading)
    elif all(ending(f) in (*_PARQUET, ".arrow") or _start(f).startswith(_COLUMNAR) for f in files):
        if is_dir(path / "_delta_log") and not _has_whole_log(path):
            raise UserError(
                f"{path} is a Delta table without its first log file, so its folder may have rows "
                "of earlier versions: export the current rows, or read all as the pattern "
                f"'{path}/**/*.parquet'"
            )
        yield from parquet_file.parquet_batches(files, path if is_dir(path) else None, reading)
    else:
        yield from _joined_batches(files, reading)


def _has_whole_log(folder: Path) -> bool:
    """Returns whether the finder knows all files that were removed from a Delta table."""
    return exists(folder / "_delta_log" / f"{0:020}.json")


def _joined_batches(files: list[Path], reading: "Reading") -> Iterator["Batch"]:
    """Yields the rows of several files. The numbers of their lines continue from file to file."""
    name, columns, lines, counts = reading.name, set[str](), 0, []
    for path in files:
        reading.name, last, rows = str(path), 0, 0
        reading.plain.clear()
        for batch in _file_batches(path, reading):
            columns = columns or set(batch.columns)
            if different := columns ^ batch.columns.keys():
                raise UserError(
                    f"only one of {files[0]} and {path} has the column `{min(different)}`: give a "
                    "folder or a pattern whose files all have the same columns"
                )
            last, rows = int(batch.lines.max(initial=last)), rows + len(batch.lines)
            yield batch._replace(lines=batch.lines + lines)
        reading.check()
        reading.refuse_splits()
        lines += last
        counts.append(rows)
    reading.file_rows = counts
    reading.name = f"{name} (the lines of {listed([file.name for file in files], 3)} in a row)"


def _file_batches(path: Path, reading: "Reading") -> Iterator["Batch"]:
    """Yields the rows of a file. Its first bytes count more than its ending."""
    from research.data.readers import csv_file, json_file, parquet_file, workbook
    from research.data.readers.interface import TextFile

    start = _start(path) if is_file(path) else b""  # a pipe can be read only once
    if is_columnar(path) or (is_file(path) and reading.options.kind == "parquet"):
        yield from parquet_file.parquet_batches([path], None, reading)
    elif workbook.is_workbook(path, start):
        yield from workbook.workbook_batches(path, reading)
    else:
        with open_bytes(path) as file:
            json_start = _JSON_START.match(file.peek(100))
            text = TextFile(file, reading)
            has_lines = ending(path) in (".jsonl", ".ndjson")
            if has_lines or ending(path) == ".json" or json_start:
                yield from json_file.json_batches(text, reading, has_lines)
            else:
                yield from csv_file.csv_batches(text, reading)


def is_columnar(path: Path) -> bool:
    """Returns whether a file is Parquet or Arrow, by its ending or its first bytes."""
    marks = b"PAR1\x15", b"ARROW1\0", *[ARROW_STREAM] * (ending(path) == ".arrow")
    return is_file(path) and (path.suffix.lower() in _PARQUET or _start(path).startswith(marks))


def is_spreadsheet(path: Path) -> bool:
    """Returns whether a file is a workbook, or has the ending of CSV and no JSON in it."""
    from research.data.readers.workbook import is_workbook

    if not is_file(path):  # a pipe can be read only once
        return False
    if is_workbook(path, _start(path)):
        return True
    if ending(path) not in CSV:
        return False
    with open_bytes(path) as file:
        return not _JSON_START.match(file.peek(100))


def _start(path: Path) -> bytes:
    with path.open("rb") as file:
        return file.read(8)
