"""The lines of a table in a text file: decoded, counted, and of limited length."""

import codecs
import io
from collections.abc import Iterator
from typing import Any

import numpy as np

from research.data.file_contents import MAX_LINE, marked_encoding
from research.data.tables.reading import Reading
from research.errors import UserError


class TextFile:
    """A text whose lines all end with a line feed."""

    def __init__(self, file: io.BufferedReader, reading: Reading):
        start = file.peek(1000)[:1000]
        self._encoding = reading.options.encoding or marked_encoding(start) or "utf-8"
        if self._encoding == "utf-8" and b"\0" in start:
            raise UserError(
                f"{reading.name} has NUL bytes, so it is no text in UTF-8: save the table as CSV "
                "in UTF-8, or add --data.encoding, such as utf-16-le"
            )
        try:
            self._encoding = codecs.lookup(self._encoding).name
            self._file = io.TextIOWrapper(file, self._encoding, "surrogateescape")
        except LookupError as error:
            raise UserError(
                f"--data.encoding {self._encoding} is no encoding that Python knows"
            ) from error
        self._reading = reading
        self.line = 1
        """Number of the next line."""
        reading.place = "line"

    def block(self, size: int) -> str:
        """Returns `size` characters and the rest of their last line, or "" at the end."""
        try:
            text = self._file.read(size)
            text += self._file.readline(MAX_LINE + 1)
        except UnicodeError as error:
            raise self._refuse(None, f"the text is not {self._encoding} ({error})") from error
        if self.line == 1:
            text = text.lstrip("\ufeff")
        if len(text) - text.rfind("\n", 0, -1) - 2 >= MAX_LINE:
            self._reading.problem(
                "long",
                self.line + text.count("\n", 0, -1),
                f"the line has {MAX_LINE:,} characters or more: shorten it",
            )
            raise self._reading.error()
        if text and not text.endswith("\n"):
            text = text.removesuffix("\x1a") + "\n"  # MS-DOS marks the end of a file
        try:
            content = np.frombuffer(text.encode(), np.uint8)
        except UnicodeEncodeError as error:
            cause = f"the byte 0x{ord(text[error.start]) % 256:02x} is not {self._encoding}"
            raise self._refuse(self.line + text.count("\n", 0, error.start), cause) from None
        self.line += int(np.count_nonzero(content == ord("\n")))  # faster than str.count
        return text

    def lines(self) -> Iterator[str]:
        """Yields the next lines."""
        return iter(lambda: self.block(0), "")

    def rest(self, limit: int) -> str:
        """Returns up to `limit` further characters, however long their lines are."""
        try:
            return self._file.read(limit)
        except UnicodeError as error:
            raise self._refuse(None, f"the text is not {self._encoding} ({error})") from error

    def _refuse(self, line: Any, cause: str) -> UserError:
        self._reading.problem(
            "encoding",
            line,
            f"{cause}: add --data.encoding with the right one, such as cp1252 for files of "
            "Windows, or save the file as UTF-8",
        )
        return self._reading.error()
