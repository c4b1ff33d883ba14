"""Reads documents from text, JSON, Parquet, and folders of Hugging Face's `datasets`.

A large file is divided into parts, so that several processes can read it.
"""

import io
import itertools
import os
import re
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from research.base.file_status import is_file
from research.data.files.download import HUB, hub_files
from research.data.files.file_contents import (
    COMPRESSED,
    encoding_of,
    ending,
    is_compressed,
    open_bytes,
)
from research.data.files.finder import OTHER_KIND, REPEATED, TEXT, Found, find_files
from research.data.readers.read import MAX_RECORD, check_other_formats, is_columnar, read_records
from research.data.tokenizers.tokenizer import cut_where_needed
from research.errors import UserError

PART_BYTES = 2**26
"""Largest part of a text or JSON Lines file. A longer line is not divided."""

LINES = (".jsonl", ".ndjson")
KINDS = (*TEXT, *LINES, ".parquet", ".arrow")


@dataclass(frozen=True)
class Part:
    """A part of a file: bytes of a text or of JSON Lines, row groups of Parquet, or all of it."""

    path: str
    start: int
    end: int
    is_last: bool
    """Whether it contains the end of the file."""


def find_documents(sources: list[str]) -> list[Found]:
    """Returns the files of each of the `sources`, which are files, folders and patterns. A file of
    several sources belongs to the first one.

    Raises UserError if a source has no files of a known kind.
    """
    # Beside other documents, a plain .json file usually describes them.
    kinds = (
        lambda f: ending(f) in KINDS or (ending(f) == ".json" and f.suffix.lower() in COMPRESSED),
        lambda f: ending(f) in (".json", ".pq", ".feather"),
    )
    results, known = [], set[str]()
    for source in sources:
        if source.startswith(HUB):
            files = sorted(file for file in hub_files(source) if is_file(file))
            found = Found(source, files)
            kind = kinds[0] if any(map(kinds[0], files)) else kinds[1]
            found.leave_out(itertools.filterfalse(kind, files), OTHER_KIND)
        else:
            found = find_files(source, *kinds, checks_patterns=True)
            check_other_formats(found)
        if not found.files:
            raise UserError(
                f"there are no documents at {source}: give a file, a folder, or a pattern with "
                f"{', '.join(KINDS)} or .json files; texts and JSON can also end in "
                f"{', '.join(COMPRESSED)}"
            )
        found.leave_out([f for f in found.files if os.path.realpath(f) in known], REPEATED)
        known.update(map(os.path.realpath, found.files))
        results.append(found)
    return results


def _is_divisible(path: Path) -> bool:
    """Returns whether a process can begin to read a file at any line."""
    with path.open("rb") as file:
        start = file.read(100)
    is_one_value = re.match(rb"(\xef\xbb\xbf)?\s*(\[|\{\s*\n)", start) or is_columnar(path)
    has_lines = ending(path) in TEXT or (ending(path) in LINES and not is_one_value)
    return has_lines and encoding_of(start).startswith("utf-8") and not is_compressed(path)


def parts_of(path: Path) -> list[Part]:
    """Returns the parts of a file, one or more."""
    size = path.stat().st_size
    if ending(path) == ".parquet":
        from research.data.readers.parquet_file import opened  # imports pyarrow

        with opened(path) as (_, _, groups):
            size, step = groups, 1
    else:
        step = PART_BYTES if _is_divisible(path) else max(size, 1)
    starts = range(0, max(size, 1), step)
    return [
        Part(str(path.absolute()), start, min(start + step, size), start + step >= size)
        for start in starts
    ]


def read_documents(part: Part, column: str) -> Iterator[tuple[str, bool]]:
    """Yields the texts of a part, and whether a document ends after each.

    JSON Lines and tables have one document per row, in `column`. A text file is one document.
    """
    for text, is_whole in _read(part, column):
        *pieces, last = cut_where_needed(text)
        yield from ((piece, False) for piece in pieces)
        yield last, is_whole


def documents_in(path: Path, column: str, option: str) -> list[str]:
    """Returns the document in each row of a table. Errors name the `option` for the `column`."""
    whole = Part(str(path), 0, path.stat().st_size, is_last=True)
    return [text for text, _ in _read(whole, column, option)]


def _read(part: Part, column: str, option: str = "--column") -> Iterator[tuple[str, bool]]:
    from research.data.readers.parquet_file import stored_rows  # imports pyarrow

    path, own = Path(part.path), None
    is_divided = part.start > 0 or not part.is_last
    if is_columnar(path):
        rows = stored_rows(path, column, [part.start] if is_divided else None)
        yield from ((_text_in(row, str(path), column, option), True) for row in rows)
        return
    if ending(path) in TEXT or is_divided:
        with open_bytes(path) as file:
            lines = _lines(path, file, part.start, part.end if is_divided else None)
            if ending(path) in TEXT:
                yield from _read_text(lines, part.is_last)
                return
            content: Any = io.BytesIO(b"".join(line.encode() for _, line in lines))
            own = part.start, io.BufferedReader(content)
    records = read_records(path, lambda value: isinstance(value.get(column), str), own, (column,))
    for place, row in records:
        yield _text_in(row, place, column, option), True


def _lines(
    path: Path, file: io.BufferedReader, start: int, end: int | None
) -> Iterator[tuple[int, str]]:
    """Yields the lines that begin in bytes `start` to `end`, with their positions."""
    encoding = encoding_of(file.peek(4))
    is_wide = encoding in ("utf-16", "utf-32")
    reader: Any = io.TextIOWrapper(file, encoding, newline="") if is_wide else file
    position = 0
    if start:
        file.seek(start - 1)
        file.readline(MAX_RECORD + 1)  # the rest of a line that belongs to the part before
        position = file.tell()
    try:
        while (end is None or position < end) and (line := reader.readline(MAX_RECORD + 1)):
            if len(line) > MAX_RECORD:
                raise UserError(
                    f"the line at byte {position} of {path} is longer than {MAX_RECORD:,} "
                    "bytes: divide it"
                )
            text = line if is_wide else line.decode()
            yield position, text if position else text.removeprefix("\ufeff")
            position += len(line)
    except UnicodeError as error:
        if not is_wide and isinstance(error, UnicodeDecodeError):
            raise UserError(
                f"{path} is not UTF-8 text: byte {position + error.start} is "
                f"0x{error.object[error.start]:02x}; convert the file or remove it"
            ) from error
        raise UserError(f"{path} is not {encoding} ({error}): save it as UTF-8") from error
    finally:
        reader.close()


def _read_text(lines: Iterator[tuple[int, str]], is_last: bool) -> Iterator[tuple[str, bool]]:
    """Yields a text in pieces of a megabyte, so that little of it is in memory."""
    piece: list[str] = []
    size = 0
    for _, line in lines:
        piece.append(line)
        size += len(line) if line.isascii() else len(line.encode())
        if size > 2**20:
            yield "".join(piece), False
            piece, size = [], 0
    yield "".join(piece), is_last


def _text_in(row: Any, place: str, column: str, option: str) -> str:
    if not isinstance(row, dict) or column not in row:
        names = ", ".join(row) if isinstance(row, dict) else type(row).__name__
        raise UserError(f"{place} has no column `{column}`, but {names}: choose one with {option}")
    if (text := row[column]) is None:
        raise UserError(f"`{column}` in {place} lacks a value: give every row a text, or remove it")
    if not isinstance(text, str):
        raise UserError(
            f"`{column}` in {place} has a {type(text).__name__}, but must have texts: choose "
            f"another one with {option}"
        )
    return text
