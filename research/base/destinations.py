"""The rule for every destination that a user names: nothing replaces a file that it did not write.

A CSV file or a picture cannot say who wrote it. So the cache folder has a record for each
destination, with its writer and the size and time of its files. A command can then be repeated, but
a file that somebody has edited since is safe. Without the record, every file is safe.
"""

import contextlib
import hashlib
import json
import os
from collections.abc import Collection, Iterator
from fnmatch import fnmatch
from pathlib import Path

from research.base.cache import cache_folder, read_cached, save_atomically
from research.base.file_status import exists, is_dir, is_file
from research.errors import UserError

Stamps = dict[str, list[int]]
"""The size and the time of the last change of some files, by name."""


@contextlib.contextmanager
def writing(path: Path, writer: str, patterns: Collection[str] = ()) -> Iterator[None]:
    """Calls `check_destination`, and records what the body writes."""
    check_destination(path, writer, patterns)
    if patterns:  # a kill can come between two files, and the next attempt must complete them
        _save_record(path, writer, None)
    try:
        yield
    finally:
        record_destination(path, writer, patterns)


def check_destination(path: Path, writer: str, patterns: Collection[str] = ()) -> None:
    """Raises UserError if writing to `path` would replace something that `writer` did not write.

    `writer` completes the words "was not written by". With `patterns`, `path` is a folder that gets
    files with such names. Empty files and devices have nothing to lose.
    """
    if patterns and exists(path) and not is_dir(path):
        raise UserError(f"{path} is a file: give a folder")
    stamps = _stamps(path, patterns)
    if not stamps:
        return
    record = json.loads(read_cached(_record_file(path)) or "{}")
    written = record["files"] if record.get("writer") == writer else {}
    if written is None:
        return
    for name, stamp in stamps.items():
        if written.get(name) != stamp:
            file = path / name if patterns else path
            kind = "folder" if patterns else "name"
            raise UserError(
                f"{file} exists, and was not written by {writer} or has changed since: choose "
                f"another {kind}, or remove it"
            )


def record_destination(path: Path, writer: str, patterns: Collection[str] = ()) -> None:
    """Records that `writer` has written the files that are at `path` now."""
    _save_record(path, writer, _stamps(path, patterns))


def _stamps(path: Path, patterns: Collection[str]) -> Stamps:
    files = [path]
    if patterns:
        names = sorted(os.listdir(path)) if is_dir(path) else []
        files = [path / name for name in names if any(fnmatch(name, each) for each in patterns)]
    statuses = {file.name: file.stat() for file in files if is_file(file)}
    return {
        name: [status.st_size, status.st_mtime_ns]
        for name, status in statuses.items()
        if status.st_size
    }


def _save_record(path: Path, writer: str, files: Stamps | None) -> None:
    with contextlib.suppress(UserError):  # a cache that is read-only must not stop a command
        save_atomically(_record_file(path), json.dumps({"writer": writer, "files": files}).encode())


def _record_file(path: Path) -> Path:
    digest = hashlib.sha256(os.fsencode(os.path.realpath(path))).hexdigest()
    return cache_folder() / "destinations" / digest
