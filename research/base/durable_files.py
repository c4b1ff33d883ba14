"""Writes files so that neither a kill nor a power cut leaves a part of one."""

import errno
import os
import secrets
from pathlib import Path


def sync(path: Path) -> None:
    """Waits until a file, or the names in a folder, are on the disk, if that disk can tell."""
    try:
        descriptor = os.open(path, os.O_RDONLY)
        try:
            os.fsync(descriptor)
        finally:
            os.close(descriptor)
    except OSError as error:
        if error.errno not in (errno.EINVAL, errno.ENOTSUP, errno.ENOSYS, errno.EACCES):
            raise


def write_atomically(path: Path, text: str | bytes, mode: int = 0o666) -> None:
    """Writes the file atomically: after a crash it has the old or the new text, never a part.

    Several processes can write the same file at the same time.
    """
    part = path.with_name(f".{path.name}.{secrets.token_hex(4)}.part")
    try:
        part.touch(mode)
        part.write_bytes(text.encode() if isinstance(text, str) else text)
        sync(part)
        os.replace(part, path)
    except BaseException:  # a full disk must not keep the part
        part.unlink(missing_ok=True)
        raise
    sync(path.parent)
