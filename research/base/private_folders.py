"""Folders and files that only this user can change, for programs and states that are loaded.

Whoever can write to a folder can replace its files. A program that is loaded from there then runs
with the rights of the user who loads it.
"""

import contextlib
import errno
import grp
import os
import pwd
import stat
from pathlib import Path

from research.base.durable_files import sync
from research.base.file_status import exists, is_dir


class Trust:
    """The option `--trust`, which approves the code of every run that a command opens.

    It is a setting of the process, because no argument reaches `research.load` in a user's config.
    """

    is_given = False


def make_private(folder: Path) -> None:
    """Creates `folder` with mode 0700, or takes the rights to read it away from other users.

    Raises PermissionError if it belongs to another user, or if others could write to it: they may
    have replaced its files.
    """
    missing = [path for path in (folder, *folder.parents) if not os.path.lexists(path)]
    for path in reversed(missing):
        path.mkdir(mode=0o700, exist_ok=True)
    check_private(folder)
    if not is_dir(folder):
        raise NotADirectoryError(errno.ENOTDIR, "is not a folder", str(folder))
    if folder.stat().st_uid != os.geteuid():
        raise PermissionError(errno.EPERM, "belongs to another user", str(folder))
    if folder.stat().st_mode & 0o077:
        folder.chmod(0o700)


def check_private(path: Path) -> None:
    """Raises PermissionError if users other than this one and root own the file or folder, or can
    write to it.

    They must not own a symbolic link to it either. Raises FileNotFoundError if it does not exist.
    """
    for status in (path.lstat(), path.stat()):
        if status.st_uid not in (os.geteuid(), 0):
            raise PermissionError(errno.EPERM, "belongs to another user", str(path))
    if _others_can_write(status):
        raise PermissionError(errno.EPERM, "can be changed by other users", str(path))


def write_private(path: Path, content: bytes) -> None:
    """Replaces a file by one that only this user can read and write. Returns when the disk has it.

    After a crash, the file has the old or the new content.
    """
    # Unlike the random name of `write_atomically`, this one leaves no pile of models after kills.
    new = f"{path}.new"
    with contextlib.suppress(FileNotFoundError):
        os.unlink(new)  # of a process that was killed
    with open(os.open(new, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "wb") as file:
        file.write(content)
        file.flush()
        os.fsync(file.fileno())
    os.replace(new, path)
    sync(path.parent)


def check_parents(folder: Path) -> None:
    """Raises PermissionError if other users can replace `folder`, because they can write to a
    folder above it.

    A sticky bit, as on `/tmp`, prevents that. The owners of the folders above are trusted.
    """
    for parent in folder.resolve().parents:
        if not exists(parent):
            continue
        status = parent.stat()
        if _others_can_write(status) and not status.st_mode & stat.S_ISVTX:
            raise PermissionError(errno.EPERM, "can be changed by other users", str(parent))


def _others_can_write(status: os.stat_result) -> bool:
    if status.st_mode & stat.S_IWOTH:
        return True
    return bool(status.st_mode & stat.S_IWGRP) and not _is_own_group(status.st_gid)


def _is_own_group(number: int) -> bool:
    """Returns whether this user is the only member of a group.

    Many systems give every user a group of the same name, and let it write to all new files.
    """
    try:
        user, group = pwd.getpwuid(os.geteuid()), grp.getgrgid(number)
    except KeyError:  # a user or group without a name, as in many containers
        return False
    return (
        user.pw_gid == number
        and group.gr_name == user.pw_name
        and {*group.gr_mem} <= {user.pw_name}
    )
