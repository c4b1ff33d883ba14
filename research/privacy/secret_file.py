"""Stores the secret of a run or an own loop in its folder, where only its owner can read it."""

import os
import stat
from pathlib import Path

from research.base.private_folders import write_private
from research.errors import UserError
from research.hosts.group.log import warn_of_failure
from research.hosts.group.processes import broadcast_from_process_0, is_first
from research.privacy.keys import RunSecret
from research.run_folder.storage.folder import RunFolder

SECRET = "privacy.key"
_DELETE = "delete the file, and the run continues with new noise"


def load_secret(folder: RunFolder) -> RunSecret:
    """Returns the secret of a run, the same on all processes, or a new one if it has none.

    Raises UserError if other users can read the file, or if it is damaged.
    """
    text = broadcast_from_process_0("run secret", _read_secret(folder.path) if is_first() else "")
    if not text:
        return RunSecret.random()
    return RunSecret.from_text(text)


def _read_secret(folder: Path) -> str:
    path = folder / SECRET
    try:
        with open(path, encoding="ascii") as file:
            _undo_fs_group(file.fileno(), path)
            mode = os.fstat(file.fileno()).st_mode
            text = file.read(4096)
    except FileNotFoundError:
        return ""
    except (OSError, UnicodeDecodeError) as error:
        raise UserError(f"{path} cannot be read ({error}): {_DELETE}") from None
    if stat.S_IMODE(mode) & 0o077:
        raise UserError(
            f"{path} can be read by other users: run `chmod 600 {path}` if nobody has read it; "
            f"otherwise {_DELETE}"
        )
    try:
        RunSecret.from_text(text)
    except ValueError:
        raise UserError(f"{path} is damaged: {_DELETE}") from None
    return text


def _undo_fs_group(descriptor: int, path: Path) -> None:
    """Closes a key that Kubernetes has opened to the pod's `fsGroup` while it mounted the disk."""
    status = os.fstat(descriptor)
    is_in_pod = "KUBERNETES_SERVICE_HOST" in os.environ
    is_own = status.st_uid == os.geteuid() and status.st_gid in (os.getegid(), *os.getgroups())
    if is_in_pod and is_own and stat.S_IMODE(status.st_mode) == 0o660:
        os.fchmod(descriptor, 0o600)
        warn_of_failure(
            f"{path} was open to the pod's group, and is private again: set fsGroupChangePolicy"
        )


def write_secret(folder: RunFolder, secret: RunSecret) -> None:
    """Writes the secret atomically, into a file that only its owner can read."""
    write_private(folder.path / SECRET, secret.to_text().encode("ascii"))
