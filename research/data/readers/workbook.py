"""Reads a sheet of a workbook (.xlsx, .xlsm, .xlsb, .xls, .ods) with calamine."""

import itertools
import re
import zipfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np
from python_calamine import CalamineError, CalamineWorkbook, SheetTypeEnum, SheetVisibleEnum

from research.base.configuration import nearest
from research.base.plain_text import listed
from research.data.files.file_contents import DAMAGE
from research.data.files.finder import Undecided
from research.data.readers.header import EXAMINED_ROWS, Header, filled, find_header
from research.data.readers.interface import Batch, Reading, batch_rows, number_as_text
from research.data.readers.totals import summary_word
from research.errors import UserError

MAX_UNPACKED = 2**31
"""Maximum number of bytes of a workbook after decompression."""
MAX_SHEET_CELLS = 10**8
"""Maximum number of cells from A1 to the last row and column with a value."""

Rows = Iterator[tuple[int, list[Any]]]


def is_workbook(path: Path, start: bytes) -> bool:
    """Returns whether a file with these first bytes is a workbook."""
    if start.startswith(b"PK\x03\x04"):
        try:
            with zipfile.ZipFile(path) as archive:
                return bool({"[Content_Types].xml", "content.xml"} & set(archive.namelist()))
        except (*DAMAGE, UnicodeError):
            return False
    return start.startswith(b"\xd0\xcf\x11\xe0")


def workbook_batches(path: Path, reading: Reading) -> Iterator[Batch]:
    """Yields the rows of the stated sheet, or of the first one with the chosen columns."""
    try:
        _check_size(path)
        with path.open("rb") as file, CalamineWorkbook.from_filelike(file) as workbook:
            header, rows = _find_sheet(workbook, reading)
            yield from _batches(header, rows, reading)
    except (CalamineError, RuntimeError, *DAMAGE) as error:
        raise UserError(
            f"{path} is no workbook that can be read ({error}): save it again without a password, "
            "or as CSV"
        ) from error


def _check_size(path: Path) -> None:
    """Raises UserError if calamine, which keeps all cells of a sheet, would run out of memory."""
    if not zipfile.is_zipfile(path):
        return
    with zipfile.ZipFile(path) as archive:
        if sum(member.file_size for member in archive.infolist()) > MAX_UNPACKED:
            raise UserError(f"{path} unpacks to more than 2 GiB: save the table as CSV")
        for name in (n for n in archive.namelist() if re.fullmatch(r"xl/worksheets/[^/]+\.xml", n)):
            rows, columns = 0, 0
            with archive.open(name) as sheet:
                while block := sheet.read(2**22):
                    cells = re.findall(rb'<c r="([A-Z]{1,3})(\d{1,9})"[^>/]*>', block)
                    rows = max(rows, int(cells[-1][1]) if cells else 0)
                    for letters in {letters for letters, _ in cells}:
                        number = sum((c - 64) * 26**i for i, c in enumerate(reversed(letters)))
                        columns = max(columns, number)
            if rows * columns > MAX_SHEET_CELLS:
                raise UserError(
                    f"{path} has a sheet of {rows:,} rows and {columns:,} columns, and the limit "
                    f"is {MAX_SHEET_CELLS:,} cells: delete stray cells, or save the table as CSV"
                )


def _find_sheet(workbook: Any, reading: Reading) -> tuple[Header, Rows]:
    stated, file = reading.options.sheet, reading.name
    if stated is not None and stated not in workbook.sheet_names:
        hint = nearest(stated, workbook.sheet_names)
        raise UserError(f"--data.sheet: {file} has no sheet `{stated}`: {hint}")
    visible = [
        sheet.name
        for sheet in workbook.sheets_metadata
        if sheet.visible == SheetVisibleEnum.Visible and sheet.typ == SheetTypeEnum.WorkSheet
    ]
    names = visible if stated is None else [stated]
    errors = []
    for name in names:
        rows = _filled_rows(workbook, name)
        if not (first := list(itertools.islice(rows, EXAMINED_ROWS))):
            continue
        reading.name = f"{file} (sheet {name})" if len(names) > 1 else file
        reading.notes.clear()
        try:
            header = find_header([(line, [*map(_text, row)]) for line, row in first], reading)
        except UserError as error:
            errors.append(error)
            continue
        later = names[names.index(name) + 1 :]
        if alike := [each for each in later if _has_columns(_filled_rows(workbook, each), header)]:
            cause = f"the sheets {listed([name, *alike], 10)} of {file} have the same columns"
            fix = "choose one with --data.sheet, or join them in one sheet"
            reading.note(Undecided(f"{cause}, but only {name} is read: {fix}"))
        elif len(names) > 1:
            reading.note(f"of the sheets {', '.join(names)}, only {name} is read: see --data.sheet")
        body = (row for row in first if row[0] > header.line - header.is_row)
        return header, itertools.chain(body, rows)
    raise errors[0] if errors else UserError(f"{file} is empty: give a workbook with a table")


def _filled_rows(workbook: CalamineWorkbook, name: str) -> Rows:
    """Yields the rows of a sheet that are not empty, each with its number."""
    sheet = workbook.get_sheet_by_name(name)
    if sheet.start is not None:
        yield from (row for row in enumerate(sheet.iter_rows(), 1) if any(map(_text, row[1])))


def _has_columns(rows: Rows, header: Header) -> bool:
    """Returns whether a sheet has the chosen columns of another one's `header`."""
    first = ([*map(_text, row)] for _, row in itertools.islice(rows, EXAMINED_ROWS))
    if header.is_row:
        return max(map(filled, first), default=0) == len(header.cells)
    chosen = {header.cells[place] for place in header.places.values()}
    return any(chosen.issubset(cells) for cells in first)


def _batches(header: Header, rows: Rows, reading: Reading) -> Iterator[Batch]:
    width = len(header.cells)
    last = 0, [""]
    expected = header.line + (not header.is_row)
    while part := list(itertools.islice(rows, batch_rows(width))):
        for line, row in part:
            if line != expected and reading.first_empty is None:
                reading.first_empty = expected
            expected = line + 1
            if any(map(_text, row[width:])):
                sentence = f"a value is right of the {width} columns of row {header.line}"
                reading.problem("width", line, f"{sentence}: name its column, or delete it")
        lines, last = np.array([line for line, _ in part]), part[-1]
        columns = {
            name: reading.cells(name, (_value(row[place]) for _, row in part), lines)
            for name, place in header.places.items()
        }
        yield Batch(columns, lines)
    reading.last_words.append(summary_word([*map(_text, last[1])]))


def _value(cell: Any) -> Any:
    """Returns None for an empty cell, and a truth value as the text that a CSV file would have."""
    return str(cell) if isinstance(cell, bool) else None if cell == "" else cell


def _text(cell: Any) -> str:
    text = number_as_text(cell) if isinstance(cell, float) else str(cell)
    return text.replace("\u00a0", " ").strip()
