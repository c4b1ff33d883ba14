"""The digest of a model's weights, with which a run notices that they were replaced."""

import contextlib
import hashlib
import re
from collections.abc import Sequence
from pathlib import Path


def digest_of_files(paths: Sequence[Path], cache: Path) -> str:
    """Returns a SHA-256 of the files' contents. It does not depend on their folder.

    The folder `cache` remembers the digests of large files until they change.
    """
    return hashlib.sha256("".join(_digest(path, cache) for path in paths).encode()).hexdigest()


def _digest(path: Path, cache: Path) -> str:
    status = path.stat()
    identity = path.resolve(), status.st_ino, status.st_size, status.st_mtime_ns, status.st_ctime_ns
    note = cache / hashlib.sha256(repr(identity).encode()).hexdigest()
    with contextlib.suppress(OSError, ValueError):
        if re.fullmatch("[0-9a-f]{64}", digest := note.read_text()):
            return digest
    with path.open("rb") as file:
        digest = hashlib.file_digest(file, "sha256").hexdigest()
    if status.st_size > 2**26:  # a small file can change twice within one tick of the clock
        with contextlib.suppress(OSError):
            cache.mkdir(parents=True, exist_ok=True)
            note.write_text(digest)
    return digest
