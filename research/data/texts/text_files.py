"""Reads the files of `--data text`. A file is a plain text, or a table with a document in each row.

Tables are JSON Lines, JSON, Parquet, Arrow, CSV and workbooks, with the reader of a corpus.
"""

import re
from collections.abc import Collection
from pathlib import Path
from typing import NamedTuple

from research.base.file_status import is_file
from research.base.plain_text import listed
from research.data.corpus.documents import LINES, documents_in
from research.data.files.file_contents import encoding_of, ending, open_bytes
from research.data.files.finder import TEXT, Public
from research.data.readers.read import CSV, is_columnar, is_spreadsheet
from research.errors import UserError

TABLES = ((*LINES, ".parquet", ".arrow"), (".json",), CSV)
"""Endings of tables, the preferred ones first. Beside others, a .json file often describes them."""


class FileText(NamedTuple):
    """The content of a file."""

    documents: list[str]
    """The whole text, or that of each row."""
    is_table: bool = False

    def after(self, start: str) -> "FileText":
        """Returns the content with `start` before each document that is not empty."""
        return self._replace(documents=[text and start + text for text in self.documents])

    @property
    def lines(self) -> list[str]:
        """The parts that a client's splits keep whole: the lines of a text, or the documents."""
        parts = [document.removesuffix("\n") for document in self.documents]
        return parts if self.is_table else parts[0].split("\n")

    @property
    def text(self) -> str:
        """The continuous text, in which each document of a table ends with a line break."""
        return "".join(f"{line}\n" for line in self.lines) if self.is_table else self.documents[0]


def read_file(path: Path, column: str = "text") -> FileText:
    """Returns the content of a file, or its `column` if it is a table. Raises UserError if it has
    no such text."""
    if not _is_table(path):
        return FileText([read_text(path)])
    return FileText(documents_in(path, column, "--data.column"), is_table=True)


def describe_tables(files: Collection[Path], column: str) -> list[str]:
    """Returns sentences that say how the tables among some `files` are read."""
    notes = []
    if tables := [path.name for path in files if _is_table(path)]:
        notes.append(f"{listed(tables, 3)}: only `{column}` of each row is read")
    if misnamed := [path.name for path in files if ending(path) in TEXT and _has_json_lines(path)]:
        notes.append(
            f"{listed(misnamed, 3)}: read as plain text, with all fields and the syntax of "
            "JSON; to read only the documents, let the name end in .jsonl"
        )
    return list(map(Public, notes))


def _is_table(path: Path) -> bool:
    if ending(path) in TEXT:
        return False
    has_ending = any(ending(path) in endings for endings in TABLES)
    return has_ending or is_columnar(path) or is_spreadsheet(path) or _has_json_lines(path)


def _has_json_lines(path: Path) -> bool:
    """Returns whether a file begins with an object of JSON, with a field in the same line."""
    if not is_file(path):  # a pipe can be read only once
        return False
    with open_bytes(path) as file:
        start = file.read(400)
    text = start.decode(encoding_of(start), "replace")
    return re.match(r'[\s\[]*\{ *"[^"\n]*" *:', text) is not None


def read_text(path: Path) -> str:
    """Returns the text of a file. Raises UserError if it is not in Unicode."""
    with open_bytes(path) as file:
        content = file.read()
    encoding = encoding_of(content)
    try:  # the mark of UTF-8 stays, so that stored runs keep the digest of their text
        return content.decode(encoding if encoding in ("utf-16", "utf-32") else "utf-8")
    except UnicodeDecodeError as error:
        raise UserError(
            f"{path} is not UTF-8 text: byte {error.start} of {len(content)} is "
            f"0x{content[error.start]:02x}; convert the file or remove it"
        ) from error
