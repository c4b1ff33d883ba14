"""Locks between processes, also on shared disks. A lock ends with its process.

A lock is `flock` on a file. Some cluster file systems refuse this call, such as Lustre without the
mount option `flock`. There it is a lease, in the folder `FILE.lease`. Others grant `flock` on every
host separately: `RESEARCH_LOCKS=lease` is for them.

Leases need only the exclusive creation of a file. A lease is a folder of numbered files. The file
with the highest number names the holder, who keeps touching it. The lease is free if the holder has
released it, has ended, or is silent for too long. Whoever creates the next number then has it, so
two processes never take it over together.

The package filelock does not serve. Its `FileLock` fails on disks that refuse `flock` with ENOLCK,
EOPNOTSUPP or 524. Its `SoftFileLease` expires only while a contender waits for it, so a list of
runs could not tell that a holder on another host is dead.
"""

import contextlib
import errno
import fcntl
import os
import shutil
import tempfile
import threading
import time
import weakref
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import IO, Literal, Self

from research.base.file_status import is_dir
from research.errors import UserError
from research.hosts.group.log import log

RENEW_SECONDS = 2.0
"""Time between two signs of life of a holder."""

LEASE_SECONDS = 60.0
"""Time without a sign of life after which a holder on another host counts as dead."""

RELEASED = "released"


class Lease:
    """A lease that this process holds until `close`."""

    def __init__(self, file: Path):
        self._file, self._is_closed = file, threading.Event()
        self._thread = threading.Thread(target=self._renew, daemon=True)
        self._thread.start()

    def close(self) -> None:
        """Releases the lease."""
        self._is_closed.set()
        self._thread.join()
        with contextlib.suppress(OSError):  # then it expires
            self._file.write_text(RELEASED)

    def _renew(self) -> None:
        folder = self._file.parent
        while not self._is_closed.wait(RENEW_SECONDS):
            with contextlib.suppress(OSError):  # the disk may come back in time
                if _highest(folder) > int(self._file.name):
                    _end_process(folder)
                os.utime(self._file)


def try_lease(folder: Path) -> Lease | None:
    """Returns the lease in `folder`, or None if a living process holds it."""
    folder.mkdir(exist_ok=True)
    number = _highest(folder)
    if number and _is_held(folder / str(number), wait=True):
        return None
    file = folder / str(number + 1)
    try:
        with open(file, "x") as opened:
            opened.write(f"{_process_table()} {os.getpid()} {_start_time(str(os.getpid()))}\n")
    except FileExistsError:
        return None
    if _highest(folder) > number + 1:  # others have taken and removed this number meanwhile
        file.unlink(missing_ok=True)
        return None
    (folder / str(number)).unlink(missing_ok=True)
    return Lease(file)


def is_leased(folder: Path, wait: bool) -> bool:
    """Returns whether a process holds the lease in `folder`.

    With `wait`, a holder on another host is watched until it renews the lease, or this expires.
    """
    number = _highest(folder)
    return number > 0 and _is_held(folder / str(number), wait)


def _highest(folder: Path) -> int:
    """Returns the number of the newest lease. `glob` would take a failing disk for no lease."""
    try:
        names = os.listdir(folder)
    except FileNotFoundError, NotADirectoryError, PermissionError:
        return 0
    return max((int(name) for name in names if name.isdecimal()), default=0)


def _is_held(file: Path, wait: bool) -> bool:
    try:
        holder, renewed = _read(file)
        if holder == RELEASED:
            return False
        match holder.split():
            case [table, pid, started] if table == _process_table() and holder.endswith("\n"):
                return _start_time(pid) == started
        remaining = LEASE_SECONDS - max(_time_of_disk(file.parent) - renewed, 0.0)
        if not wait or remaining <= 0:
            return remaining > 0
        if remaining < LEASE_SECONDS - 2 * RENEW_SECONDS:
            log(f"waiting {remaining:.0f} s until the lock {file.parent} of another host expires")
        deadline = time.monotonic() + remaining
        while time.monotonic() < deadline:
            time.sleep(RENEW_SECONDS / 10)
            if (now := _read(file)) != (holder, renewed):
                return now[0] != RELEASED
        return False
    except FileNotFoundError:  # the next holder has removed it
        return True


def _read(file: Path) -> tuple[str, float]:
    """Returns the holder, and the time of its last sign of life. NFS caches this time, unless the
    file is opened."""
    with open(file, errors="replace") as opened:
        return opened.read(200), os.fstat(opened.fileno()).st_mtime


def _time_of_disk(folder: Path) -> float:
    """Returns the time by the clock of the file server, from which a host's clock may differ."""
    try:
        with tempfile.NamedTemporaryFile(dir=folder) as probe:
            return os.fstat(probe.fileno()).st_mtime
    except OSError:
        return time.time()


def _process_table() -> str:
    """Returns a name that all processes share that see each other in /proc, or "" without it."""
    try:
        boot = Path("/proc/sys/kernel/random/boot_id").read_text().strip()
        return f"{boot}/{os.readlink('/proc/self/ns/pid')}/{os.getuid()}"
    except OSError:
        return ""


def _start_time(pid: str) -> str:
    """Returns when a process began, or "" if it has ended. A later one may get the same `pid`."""
    # psutil's `create_time` moves when the clock is set, so a living holder would count as dead.
    try:
        fields = Path(f"/proc/{int(pid)}/stat").read_text().rpartition(")")[2].split()
    except OSError, ValueError:
        return ""
    return "" if fields[0] == "Z" else fields[19]


def _end_process(folder: Path) -> None:
    """Ends this process at once, because it would overwrite the files of the new holder."""
    message = (
        f"error: this process did not renew its lock {folder} for {LEASE_SECONDS:g} s, and "
        "another process has taken over: let that one continue\n"
    )
    with contextlib.suppress(OSError):
        os.write(2, message.encode())
    os._exit(1)


VARIABLE = "RESEARCH_LOCKS"


@dataclass
class Lock:
    """A lock that this process holds until `close`, or until the end of its context."""

    file: IO[str]
    """The locked file, open for appending."""
    lease: Lease | None = None

    @property
    def method(self) -> Literal["flock", "lease"]:
        """How other processes are kept out."""
        return "flock" if self.lease is None else "lease"

    def close(self) -> None:
        """Releases the lock."""
        if self.lease is not None:
            self.lease.close()
        self.file.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        self.close()


_LOCKED_FILES: weakref.WeakSet[IO[str]] = weakref.WeakSet()


def _leave_locks_to_parent() -> None:
    """Keeps a forked process from holding its parent's locks. A DataLoader's workers are forked,
    and may outlive the run or its killed process."""
    with open(os.devnull) as nothing:
        for file in _LOCKED_FILES:
            if not file.closed:
                os.dup2(nothing.fileno(), file.fileno(), inheritable=False)


os.register_at_fork(after_in_child=_leave_locks_to_parent)


def try_lock(path: Path, mode: int = 0o666) -> Lock | None:
    """Locks the file `path`, or returns None if another process holds it. A new file gets `mode`.

    Waits for the lease of a dead process on another host to expire. Raises OSError if the file
    cannot be written.
    """
    # If another host has needed a lease, it cannot see `flock`.
    needs_lease = _wants_leases() or is_dir(_lease_folder(path))
    descriptor = os.open(path, os.O_RDWR | os.O_CREAT | os.O_APPEND | os.O_NOFOLLOW, mode)
    with contextlib.ExitStack() as stack:
        lock = Lock(stack.enter_context(open(descriptor, "a")))
        outcome = _flock(lock.file, fcntl.LOCK_EX)
        if outcome == "busy" or not _leads_to(path, descriptor):
            return None  # its holder may have removed the file, and nobody else would see this lock
        if outcome == "unsupported" or needs_lease:
            lock.lease = try_lease(_lease_folder(path))
            if lock.lease is None:
                return None
        stack.pop_all()
        _LOCKED_FILES.add(lock.file)
        return lock


def wait_for_lock(path: Path, keeps_waiting: Callable[[float], bool]) -> Lock | None:
    """Locks `path` as soon as it is free. After each failed try, `keeps_waiting` gets the seconds
    so far. Returns None when it says no."""
    began = time.monotonic()
    while (lock := try_lock(path)) is None and keeps_waiting(time.monotonic() - began):
        time.sleep(0.1)
    return lock


def is_locked(path: Path, wait: bool = False) -> bool:
    """Returns whether a process holds the lock of `path`. It may hold it itself for a moment.

    The lease of a dead process on another host counts until it expires. `wait` waits for that.
    """
    try:
        with open(path) as file:
            if _flock(file, fcntl.LOCK_SH) == "busy":
                return True
        return is_leased(_lease_folder(path), wait)
    except OSError:  # there is no such file, or no right to read it
        return False


def is_replaced(path: Path, descriptor: int) -> bool:
    """Returns whether `path` leads to another file or folder than the open one."""
    try:
        return not os.path.samestat(os.stat(path), os.fstat(descriptor))
    except OSError as error:  # NFS forgets an open file that another host has deleted
        return error.errno == errno.ESTALE and os.path.exists(path)


def _leads_to(path: Path, descriptor: int) -> bool:
    """Returns whether `path` is the open file. Raises OSError if the disk cannot tell."""
    try:
        return os.path.samestat(os.stat(path), os.fstat(descriptor))
    except OSError as error:
        if error.errno in (errno.ENOENT, errno.ESTALE):
            return False
        raise


def remove_lock(path: Path) -> None:
    """Removes the files of a lock that this process holds."""
    shutil.rmtree(_lease_folder(path), ignore_errors=True)
    path.unlink()


def _flock(file: IO[str], kind: int) -> Literal["locked", "busy", "unsupported"]:
    try:
        fcntl.flock(file, kind | fcntl.LOCK_NB)
    except OSError as error:  # disks without it give ENOSYS, ENOLCK, EOPNOTSUPP, 524 and others
        return "busy" if error.errno in (errno.EWOULDBLOCK, errno.EACCES) else "unsupported"
    return "locked"


def _lease_folder(path: Path) -> Path:
    return Path(f"{path}.lease")


def _wants_leases() -> bool:
    value = os.environ.get(VARIABLE) or "auto"
    if value not in ("auto", "lease"):
        raise UserError(f"{VARIABLE} must be auto or lease, but is {value}: change or unset it")
    return value == "lease"
