"""Reads the JSON files of a run. A damaged file never counts as empty: it raises UserError."""

import contextlib
import json
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import overload

from research.base.formats import Json
from research.base.outages import may_pass
from research.errors import RunError, UserError
from research.run_folder.storage import disk_errors

RESTORE = "restore it from a copy"


@overload
def read_json(path: Path, *, fix: str = RESTORE) -> Json: ...
@overload
def read_json[Parsed](path: Path, kind: type[Parsed], fix: str = RESTORE) -> Parsed: ...
def read_json(path: Path, kind: type = dict, fix: str = RESTORE) -> object:
    """Returns the object in a JSON file, or the list if that is its `kind`. It is empty if there is
    no such file. Raises UserError for a damaged file, and later for a key that an object lacks."""

    class Content(Json):
        def __missing__(self, key: str) -> None:
            raise UserError(f"{path} has no `{key}`: the run folder is damaged, so {fix}")

    try:
        text = _text_of(path)
        return kind() if text is None else _parsed(text, kind, Content)
    except (ValueError, RecursionError) as error:
        raise UserError(f"{path} is not valid JSON ({error}): {fix}") from None


@overload
def read_lines(path: Path, *, keeps_cuts: bool = False) -> list[Json]: ...
@overload
def read_lines[Parsed](
    path: Path, check: Callable[[Json], Parsed], keeps_cuts: bool = False
) -> list[Parsed]: ...
def read_lines(
    path: Path, check: Callable[[Json], object] = lambda line: line, keeps_cuts: bool = False
) -> Sequence[object]:
    """Returns `check` of each object in a file with one per line, and nothing without the file.

    Leaves out a last line that is still being written, or that a kill has cut. Raises UserError for
    any other damage, and if `check` raises ValueError. A file that `keeps_cuts` is never rewritten,
    so such a line can be anywhere.
    """
    try:
        text = _text_of(path) or ""
    except ValueError as error:
        raise UserError(f"{path} is no text ({error}): {RESTORE}") from None
    # After a power cut, a file can end with zeros in place of the bytes that were not written.
    lines = (text.rstrip("\0") or text).split("\n")
    objects = []
    for number, line in enumerate(lines, 1):
        is_open = line.startswith("{") and not line.rstrip().endswith("}")
        is_cut = is_open and (keeps_cuts or number == len(lines))
        if is_cut or not line.strip():
            continue
        try:
            objects.append(check(_parsed(line, dict)))
        except (ValueError, RecursionError) as error:
            raise UserError(
                f"{path} is damaged in line {number} ({getattr(error, 'msg', error)}): {RESTORE}, "
                "or repair this line"
            ) from None
    return objects


@contextlib.contextmanager
def checking_types(path: Path, fix: str = RESTORE) -> Iterator[None]:
    """Raises UserError if the code that reads the content of a file meets a wrong type."""
    try:
        yield
    except (AttributeError, OverflowError, TypeError, ValueError) as error:
        raise UserError(f"{path} is damaged ({error}): {fix}") from None


def _text_of(path: Path) -> str | None:
    """Returns the text of a file in any of JSON's encodings, or None if there is no such file."""
    try:
        content = disk_errors.repeated(path.read_bytes)
    except FileNotFoundError, NotADirectoryError:
        return None
    except PermissionError:
        raise UserError(f"you have no permission to read {path}: ask its owner for it") from None
    except OSError as error:
        if may_pass(error):
            raise RunError(
                f"{path} cannot be read ({error.strerror}): check the disk, and try again"
            ) from error
        raise UserError(f"{path} cannot be read ({error.strerror}): {RESTORE}") from None
    return content.decode(json.detect_encoding(content)).replace("\r\n", "\n").replace("\r", "\n")


def _parsed[Parsed](text: str, kind: type[Parsed], object_type: type[Json] | None = None) -> Parsed:
    content = json.loads(text, object_hook=object_type)
    if not isinstance(content, kind):
        raise ValueError(f"it begins with no {json.dumps(kind())[0]}")
    return content
