"""Finds and reads files of conversations: JSON Lines, JSON lists, Parquet, Arrow and CSV."""

import contextlib
import itertools
import json
import re
from collections.abc import Collection, Generator, Iterator
from copy import deepcopy
from datetime import datetime
from pathlib import Path
from typing import Any

from research.base.file_status import is_dir, is_file
from research.data.files.file_contents import encoding_of, ending, open_bytes, parse_json
from research.data.files.finder import Found, find_files
from research.data.readers import read as reader
from research.data.texts.conversations import LISTS, MEDIA, PAIRS, to_conversation
from research.errors import UserError
from research.migrations.chats import bytes_of_row

NO_TEXTS = {"weight", "label", "kto_tag", "history", "chat_template_kwargs", *MEDIA}
"""Fields that a spreadsheet can only spell. Messages and tools may be JSON text in any file."""

FIELDS = frozenset({*LISTS, *itertools.chain(*PAIRS), *NO_TEXTS, "system", "context", "tools"})
"""The usual fields of a conversation."""


def find_conversations(source: str) -> Found:
    """Returns the files of a path, a folder or a pattern. Raises UserError if there are none."""
    endings = (".jsonl", ".ndjson", ".parquet", ".arrow")

    def has_conversations(file: Path) -> bool:  # other .json files describe the data
        is_json = ending(file) == ".json"
        return ending(file) in endings or (is_json and _has_records(file))

    found = find_files(source, has_conversations, lambda file: ending(file) in reader.CSV)
    reader.check_other_formats(found)
    if not found.files:
        raise UserError(
            f"there are no conversations at {source!r}: set --data.source to a .jsonl, .json, "
            ".csv or .parquet file, to a folder of them, or to a pattern"
        )
    if not is_dir(Path(source)):
        found.files.sort(key=str)
    return found


def _has_records(path: Path) -> bool:
    with contextlib.suppress(UserError), contextlib.closing(read_records(path)) as records:
        for place, row, _ in records:
            return bool(to_conversation(row, place))
    with open_bytes(path) as file:  # a damaged list is an error, and no description
        return re.match(rb"\W*\[", file.peek(100)[:100]) is not None


def read_records(
    path: Path, names: Collection[str | None] = ()
) -> Generator[tuple[str, dict[str, Any], bytes]]:
    """Yields the records of a file, each with its place and with its bytes for a digest.

    The texts in a spreadsheet keep their white space. Its columns with `names`, such as those of
    clients, are no texts.
    """
    records: Iterator[tuple[str, Any]] = reader.read_records(path, _is_conversation, alone=LISTS)
    if reader.is_spreadsheet(path):
        for place, cells in records:
            for name in cells:
                if name in names or name.lower() in (*NO_TEXTS, "split"):
                    cells[name] = cells[name].replace("\u00a0", " ").strip()
            yield place, _with_values(cells), json.dumps(cells).encode()
        return
    lines = _stored_lines(path)
    start = list(itertools.islice(records, 1))
    if start and start[0][0].startswith("row") and _are_messages([start[0][1]]):
        start += records
        if _are_messages(messages := [row for _, row in start]):  # the file is one conversation
            start = [(start[0][0], messages)]
    is_stored = is_file(path)  # a pipe can be read only once
    for place, row in itertools.chain(start, records):
        content = next(lines, b"") if is_stored and place.startswith("line") else b""
        if not content:
            plain = json.loads(json.dumps(row, default=_as_written))
            content = bytes_of_row(row, plain, [*FIELDS, "documents", "functions", *names])
            row = plain
        if not isinstance(row, dict | list):
            raise UserError(f"{place} is no JSON object: write each conversation in its own line")
        yield place, row if isinstance(row, dict) else {"messages": row}, content


def _as_written(value: object) -> str:
    """Returns the text that Arrow has taken for another type, such as "2024-01-05" for a time."""
    if isinstance(value, datetime):
        return value.isoformat().removesuffix("T00:00:00")
    return str(value)


def _with_values(cells: dict[str, str]) -> dict[str, Any]:
    """Returns a row of a spreadsheet, with the numbers, truth values and lists that its cells spell
    in the fields that are no texts. A header such as `Prompt` names the field `prompt`."""
    known = FIELDS - cells.keys()
    cells = {name.lower() if name.lower() in known else name: cell for name, cell in cells.items()}
    row: dict[str, Any] = dict(cells)
    for name in cells.keys() & NO_TEXTS:
        is_truth = cells[name].lower() in ("true", "false")
        with contextlib.suppress(ValueError):  # `to_conversation` explains what it needs
            row[name] = parse_json(cells[name].lower() if is_truth else cells[name])
    return row


def _are_messages(rows: list[Any]) -> bool:
    return all(isinstance(r, dict) and "role" in r and not _is_conversation(r) for r in rows)


def _is_conversation(row: dict[str, Any]) -> bool:
    """Returns whether a record has the fields of a conversation, even if it has a mistake."""
    has_pair = any(all(row.get(name) is not None for name in pair) for pair in PAIRS)
    with contextlib.suppress(UserError):
        return bool(to_conversation(deepcopy(row), ""))
    return has_pair or any(_has_roles(row.get(name)) for name in LISTS)


def _has_roles(messages: object) -> bool:
    if not (isinstance(messages, list) and messages):
        return False
    return all(isinstance(message, dict) and "role" in message for message in messages)


def _stored_lines(path: Path) -> Iterator[bytes]:
    """Yields the lines of a file as the digests of runs have them."""
    with open_bytes(path) as file:
        lines: Any = file
        if (encoding := encoding_of(file.peek(4))) in ("utf-16", "utf-32"):
            lines = file.read().decode(encoding, "replace").encode().splitlines(keepends=True)
        yield from (line for line in lines if line.removeprefix(b"\xef\xbb\xbf").strip())
