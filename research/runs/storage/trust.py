"""Decides whether a command may execute the code that a run folder has or names.

That code is the copy in `source/`, the user's own parts in the config with their arguments, the
config from which the data come again, and a folder of tasks. The owner of the files says nothing
about their author, because unpacked files belong to whoever has unpacked them. So `approved.json`
lists the digests of the code that this user has written, or has approved with `--trust`.

A stranger can write such a list too. So it counts only with one of two proofs:

    its signature    by the key in the user's home. It holds for a copy, and in a bucket.
    `.approved`      has the list's inode and the time of its last change, which no archive can
                     set. It holds in place: on other hosts, and in a container with a new home.
"""

import contextlib
import errno
import functools
import hashlib
import hmac
import json
import os
import secrets
import tempfile
from collections.abc import Iterator
from dataclasses import asdict
from pathlib import Path

from research.base.configuration import IMPORT, Json
from research.base.file_status import exists, is_dir
from research.base.private_folders import Trust, check_private
from research.base.user_code.source import read_source
from research.errors import UserError
from research.hosts.group.processes import is_first
from research.run_folder.storage.disk_errors import repeated
from research.run_folder.storage.folder import RunFolder, write_atomically
from research.run_folder.storage.remote_runs import is_own_working_folder, read_file

APPROVED = "approved.json"
IN_PLACE = ".approved"

CONFIG_FILE = "config_file.json"
"""File in `source/` with the path of the config, if the data come from there again."""

KEY = Path(".config", "reigen", "trust.key")
"""The key below the user's home. It is not in the cache, which jobs move and users delete."""


def check_trust(folder: RunFolder) -> None:
    """Raises UserError unless this user has written or approved the code of a run folder, and no
    other user can change it. `--trust` approves it, also for later commands."""
    if Trust.is_given:
        # The option also holds for a folder that is read-only, or that others can change.
        with contextlib.suppress(OSError):
            for path in _files_to_trust(folder):
                check_private(path)
            approve_code(folder)
        return
    advice = f"this command would run the Python files in {folder.source}: read them, and add"
    try:
        for path in _files_to_trust(folder):
            check_private(path)
    except PermissionError as error:
        is_unlisted = error.strerror == os.strerror(errno.EACCES)
        problem = "cannot be listed" if is_unlisted else error.strerror
        raise UserError(
            f"{error.filename} {problem}, and {advice} --trust if you trust them"
        ) from None
    if not is_approved(folder):
        raise UserError(
            f"{folder.place} has or names code that you have not approved, and {advice} --trust "
            "once if you trust them and config.json, as in `research evaluate RUN --trust`"
        )


def is_approved(folder: RunFolder) -> bool:
    """Returns whether this user has written or approved all code of a run folder."""
    return is_own_working_folder(folder.path) or code_of(folder) <= _approved_code(folder)


def approve_code(folder: RunFolder, config: Json | None = None) -> None:
    """Records that this user trusts the code of a folder, and that of a `config` that is about to
    be written. So a kill between both writes leaves no run that has to ask."""
    if not is_first():
        return
    code = code_of(folder) | set(_code_in_config(config or {}))
    if code <= _approved_code(folder):
        return
    _create_key()
    listed = sorted(code)
    content = {"sha256": listed, "signature": _signature(listed)}
    write_atomically(folder.path / APPROVED, json.dumps(content, indent=2) + "\n", mode=0o644)
    write_atomically(folder.path / IN_PLACE, _place_of(folder.path / APPROVED))


def code_of(folder: RunFolder) -> set[str]:
    """Returns a digest for each piece of code that a run folder has or names."""
    code = set()
    for file in read_source(folder.source):
        content = hashlib.sha256(file.content).hexdigest()
        code.add(_digest([file.path, content, file.original, file.script and asdict(file.script)]))
    if (record := read_file(folder.source / CONFIG_FILE)) is not None:
        code.add(_digest([CONFIG_FILE, record.hex()]))
    code.update(_code_in_config(folder.read("config", missing_ok=True)))
    for earlier in folder.earlier_configs():
        code.update(_code_in_config(earlier["config"]))
    return code


def _code_in_config(content: object) -> Iterator[str]:
    """Yields the digest of each own part. Its arguments count, because it may be `os:system`."""
    if isinstance(content, dict):
        if ":" in str(content.get("type", "")) or IMPORT in content:
            yield _digest(content)
            return
        if content.get("task_folder"):  # the YAML file of a task can name Python functions
            yield _digest(["task_folder", content["task_folder"]])
        content = list(content.values())
    if isinstance(content, list | tuple):
        for part in content:
            yield from _code_in_config(part)


def _digest(content: object) -> str:
    return hashlib.sha256(json.dumps(content).encode()).hexdigest()


# The two proofs -----------------------------------------------------------------------------------


def _approved_code(folder: RunFolder) -> set[str]:
    """Returns the digests in `approved.json`, or none if that lacks a proof or is damaged."""
    path = folder.path / APPROVED
    with contextlib.suppress(OSError, ValueError, LookupError, TypeError):
        content = json.loads(repeated(path.read_bytes))
        signature = _signature(content["sha256"])
        is_signed = bool(signature) and hmac.compare_digest(signature, content["signature"])
        if is_signed or read_file(folder.path / IN_PLACE) == _place_of(path).encode():
            return set(content["sha256"])
    return set()


def _place_of(path: Path) -> str:
    status = path.lstat()
    return f"{status.st_ino} {status.st_ctime_ns}"


def _signature(digests: list[str]) -> str:
    """Returns the signature of a list, or an empty text if the user has no key."""
    try:
        path = Path.home() / KEY
        check_private(path)
        key = path.read_bytes()
    except OSError, RuntimeError:
        return ""
    return hmac.new(key, json.dumps(digests).encode(), "sha256").hexdigest() if key else ""


def _create_key() -> None:
    """Creates the user's key if it is missing. A container may have no writable home."""
    with contextlib.suppress(OSError, RuntimeError):
        path = Path.home() / KEY
        if exists(path):
            return
        path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        with tempfile.NamedTemporaryFile(dir=path.parent, buffering=0) as new:  # mode 0600
            new.write(secrets.token_hex(32).encode())
            os.fsync(new.fileno())
            os.link(new.name, path)  # fails if another job of a sweep was faster


# Other users of the machine -----------------------------------------------------------------------


def protect_code(folder: RunFolder) -> None:
    """Takes the right to change the code of a run away from other users."""
    for path in _files_to_trust(folder):
        with contextlib.suppress(OSError):  # it belongs to another user
            if (mode := path.stat().st_mode) & 0o022:
                path.chmod(mode & ~0o022)


def _files_to_trust(folder: RunFolder) -> list[Path]:
    """Returns the files and folders that decide which code the commands for a run execute."""
    paths = [folder.path, folder.path / "config.json"]
    paths += filter(exists, [folder.path / "history.json", folder.path / APPROVED])
    pending = [folder.source] if exists(folder.source) else []
    while pending:
        paths.append(path := pending.pop())
        if is_dir(path) and (path == folder.source or not path.is_symlink()):
            # Code can be read from a folder that cannot be listed, so that raises PermissionError.
            pending += [path / name for name in repeated(functools.partial(os.listdir, path))]
    return paths
