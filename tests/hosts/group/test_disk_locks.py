"""Locks keep other processes out on disks without flock, and end with their process."""

import contextlib
import errno
import fcntl
import os
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from research.errors import UserError
from research.hosts.group import locks
from research.hosts.group.locks import is_locked, try_lock
from research.run_folder.storage.folder import RunFolder

HOLD = """
import fcntl, sys
from research.hosts.group import locks

fcntl.flock = lambda *_: None  # a disk that grants it on every host
locks.RENEW_SECONDS = 0.02
lock = locks.try_lock(sys.argv[1])
print(lock.method, flush=True)
sys.stdin.read()
"""


def refuse_flock(monkeypatch, number=errno.ENOSYS):
    def flock(*_):
        raise OSError(number, "unsupported")

    monkeypatch.setattr(fcntl, "flock", flock)


@pytest.fixture
def holder(tmp_path, research):
    """Another process, which holds the lease of `tmp_path / "lock"`."""
    pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
    command = [sys.executable, "-c", HOLD, tmp_path / "lock"]
    environment = research.environment | {"RESEARCH_LOCKS": "lease"}
    with subprocess.Popen(command, env=environment, text=True, **pipes) as process:
        assert process.stdout.readline() == "lease\n"
        yield process
        process.kill()


@pytest.mark.parametrize("failing", [1, 2])
def test_a_lock_hides_no_error_of_the_disk(failing, tmp_path, monkeypatch):
    stat, looks = os.stat, []

    def failing_stat(path, **options):
        if path == tmp_path / "lock":
            looks.append(path)
            if len(looks) == failing:
                raise OSError(errno.EIO, "Input/output error")
        return stat(path, **options)

    monkeypatch.setattr(os, "stat", failing_stat)
    with contextlib.suppress(OSError), try_lock(tmp_path / "lock"):
        assert len(looks) < failing


@pytest.mark.parametrize("number", [errno.ENOSYS, errno.ENOLCK, errno.EOPNOTSUPP, 524])
def test_a_run_folder_is_locked_without_flock(number, tmp_path, monkeypatch):
    refuse_flock(monkeypatch, number)
    folder = RunFolder(tmp_path / "run")
    folder.create()
    with folder.locked():
        assert folder.is_in_use()
        with pytest.raises(UserError, match=f"in use by process {os.getpid()}"), folder.locked():
            pass
    assert not folder.is_in_use()
    with folder.locked():
        folder.remove_if_unused()
    assert not folder.path.exists()


@pytest.mark.parametrize("host", ["same", "other"])
def test_a_lease_ends_with_its_process(host, holder, tmp_path, monkeypatch):
    path = tmp_path / "lock"
    if host == "other":
        monkeypatch.setattr(locks, "_process_table", lambda: "another host")
    assert is_locked(path) and try_lock(path) is None
    holder.kill()
    holder.wait()
    assert is_locked(path) == (host == "other" or sys.platform != "linux")
    monkeypatch.setattr(locks, "LEASE_SECONDS", 0.3)
    with try_lock(path) as lock:
        assert lock.method == "lease"


def test_a_process_that_has_lost_its_lease_ends(holder, tmp_path, monkeypatch):
    monkeypatch.setattr(locks, "_process_table", lambda: "another host")
    monkeypatch.setattr(locks, "LEASE_SECONDS", 0)
    with try_lock(tmp_path / "lock"):
        assert holder.wait(120) == 1
    assert "another process has taken over" in holder.stderr.read()


def test_exactly_one_of_many_takes_a_free_lease(tmp_path, monkeypatch):
    refuse_flock(monkeypatch)
    monkeypatch.setattr(locks, "RENEW_SECONDS", 0.05)
    together = threading.Barrier(8)

    def take(_):
        together.wait()
        return try_lock(tmp_path / "lock")

    with ThreadPoolExecutor(8) as pool:
        for _ in range(30):
            [lock] = filter(None, pool.map(take, range(8)))
            lock.close()
    assert len(list((tmp_path / "lock.lease").iterdir())) == 1


def test_an_unknown_method_is_refused(tmp_path, monkeypatch):
    monkeypatch.setenv("RESEARCH_LOCKS", "none")
    with pytest.raises(UserError, match="RESEARCH_LOCKS must be auto or lease"):
        try_lock(tmp_path / "lock")


def test_a_folder_of_leases_that_cannot_be_listed_does_not_count_as_free(tmp_path):
    (tmp_path / "leases").symlink_to("leases")  # fails with another error than a missing folder
    with pytest.raises(OSError, match="symbolic links"):
        locks.is_leased(tmp_path / "leases", wait=False)
