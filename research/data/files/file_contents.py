"""The contents of users' files: compressed or not, in any Unicode encoding, and within limits."""

import contextlib
import io
import json
import lzma
import re
import zipfile
import zlib
from collections.abc import Iterator
from pathlib import Path
from typing import IO, TYPE_CHECKING, Any

from xopen import xopen

from research.errors import UserError

if TYPE_CHECKING:
    from _typeshed import WriteableBuffer

COMPRESSED = (".gz", ".bz2", ".xz", ".zst", ".zip")
MAX_LINE = 2**24
"""Maximum number of characters in a line of a table."""
MAX_NESTING = 100
"""Maximum number of lists and objects inside each other in JSON."""
DAMAGE = (EOFError, OSError, NotImplementedError, zlib.error, lzma.LZMAError, zipfile.BadZipFile)
"""Errors with which `zipfile` refuses a damaged archive."""
ARROW_STREAM = b"\xff\xff\xff\xff"
"""First bytes of the Arrow files that `datasets` saves."""

_JSON_TEXT = re.compile(r'"[^"\\]*(?:\\.[^"\\]*)*"?', re.DOTALL)


def ending(path: Path) -> str:
    """Returns the ending that shows a file's format, in lower case: `.csv` for `A.CSV.GZ`."""
    suffix = path.suffix.lower()
    return Path(path.stem).suffix.lower() if suffix in COMPRESSED else suffix


def is_hidden(path: Path, folder: Path) -> bool:
    """Returns whether a file below `folder` is hidden, or in a folder that a program added."""
    parts = path.relative_to(folder).parts
    return any(
        part[0] == "." or part in ("__MACOSX", "@eaDir", "$RECYCLE.BIN", "__pycache__")
        for part in parts
    )


def encoding_of(start: bytes) -> str:
    """Returns the encoding that a byte-order mark at the start of a file shows, or else UTF-8."""
    encoding = json.detect_encoding(start)
    # Without a mark, it guesses a byte order from NUL bytes, and would take binary files for text.
    return "utf-8" if encoding.endswith(("-le", "-be")) else encoding


@contextlib.contextmanager
def open_bytes(path: Path) -> Iterator[io.BufferedReader]:
    """Opens a file, and decompresses it while it is read.

    Raises UserError if it does not exist, or is cut off or damaged.
    """
    try:
        named = path.open("rb")
    except FileNotFoundError as error:
        raise UserError(f"there is no file {path}: correct the path") from error
    # xopen gets no name, since it would trust the ending. Browsers unpack a .gz file and keep that.
    with named, open(named.fileno(), "rb", closefd=False) as file:
        is_zip = file.peek(4).startswith(b"PK\x03\x04")  # xopen reads no archives
        content = _only_member(file, path) if is_zip else xopen(file, "rb", threads=0)
        with content:
            yield file if content is file else io.BufferedReader(_Unpacked(content, path), 2**16)


def is_compressed(path: Path) -> bool:
    """Returns whether `open_bytes` decompresses a file."""
    with open_bytes(path) as file:
        return isinstance(file.raw, _Unpacked)


class _Unpacked(io.RawIOBase):
    """The content of a compressed file, whose errors name the file."""

    def __init__(self, content: IO[bytes], path: Path):
        self._content = content
        self._path = path

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: "WriteableBuffer") -> int:
        try:
            return self._content.readinto(buffer)  # type: ignore[attr-defined]
        except Exception as error:  # the decompressors differ by platform, and share no base class
            raise _damaged(self._path, error) from error


def _damaged(path: Path, error: Exception) -> UserError:
    return UserError(
        f"{path} is a compressed file that is cut off or damaged ({error}): copy or download it "
        "again"
    )


def _only_member(file: IO[bytes], path: Path) -> IO[bytes]:
    """Opens the one file in a ZIP archive."""
    try:
        archive = zipfile.ZipFile(file)
        names = [
            member.filename
            for member in archive.infolist()
            if not member.is_dir() and not is_hidden(Path(member.filename.lstrip("/")), Path())
        ]
        if len(names) != 1:
            raise UserError(f"{path} is an archive of {len(names)} files: unpack it, and give one")
        return archive.open(names[0])
    except RuntimeError as error:  # a password, or an unknown method
        raise UserError(f"{path} cannot be unpacked ({error}): unpack it yourself") from error
    except DAMAGE as error:
        raise _damaged(path, error) from error


def parse_json(text: str) -> Any:
    """Returns the value in `text`. Raises ValueError, also for more than MAX_NESTING levels."""
    check_nesting(text)
    return json.loads(text, strict=False)


def check_nesting(text: str) -> None:
    """Raises ValueError if JSON has more than MAX_NESTING levels."""
    if text.count("[") + text.count("{") > MAX_NESTING:
        depth = 0
        for bracket in re.finditer(r"([\[{])|[\]}]", _JSON_TEXT.sub("", text)):
            depth += 1 if bracket[1] else -1
            if depth > MAX_NESTING:
                raise ValueError(f"more than {MAX_NESTING} lists and objects inside each other")
