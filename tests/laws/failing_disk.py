"""Runs commands of `research` on the disk of `failing_disk.c`, without waiting for their imports.

A server imports the package, and forks a worker. The worker runs commands until one is killed, or
fails and leaves a thread or an exit handler behind, either of which could hang. It then exits as
the command would, and the server forks the next worker.
"""

import atexit
import contextlib
import ctypes
import gc
import importlib
import json
import os
import select
import signal
import subprocess
import sys
import threading
import warnings
from pathlib import Path
from typing import NamedTuple

from research.data import cache_folder

HANG_SECONDS = 90
"""Time after which a command hangs. It takes about a second, but other tests share the machine."""

IMPORTS = (
    *("research.tools.cli.main", "research.runs.sweep", "research.runs.results.export"),
    *("grain", "pandas", "tensorboardX.summary", "rich.console", "s3fs"),
    *("tyro._backends._tyro_backend", "tyro.constructors", "typeguard"),
)


class Fault(NamedTuple):
    """A full disk, an error or a kill, which meets the `number`-th `operation` (from 1)."""

    kind: str = ""
    operation: str = ""
    number: int = 0


class Ending(NamedTuple):
    """How a command has ended."""

    status: int | None
    """Negative for a signal, and None for a hang."""
    output: str
    operations: list[str]
    """The one that has met the fault begins with `!`."""


class Machine:
    """The server. Its commands can fail at the files below `watched`."""

    def __init__(self, scratch: Path, watched: Path):
        library, source = scratch / "failing_disk.so", Path(__file__).with_suffix(".c")
        subprocess.run(["cc", "-shared", "-fPIC", "-o", library, source, "-ldl"], check=True)
        self._output, self._journal = scratch / "output.txt", scratch / "operations.txt"
        self._server = subprocess.Popen(
            [sys.executable, "-P", __file__, library, watched, self._output, self._journal],
            env=os.environ
            | {"LD_PRELOAD": str(library), "PYTHONPATH": str(source.parents[2]), "COLUMNS": "200"}
            | {"JAX_COMPILATION_CACHE_DIR": str(cache_folder() / "xla")},
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            bufsize=0,
            start_new_session=True,
        )
        self._worker = 0

    def run(self, words: list[str], fault: Fault, environment: dict[str, str | None]) -> Ending:
        """Runs a command. A variable of the `environment` that is None is removed."""
        self._server.stdin.write(json.dumps([words, fault, environment]).encode() + b"\n")
        self._worker = int(self._server.stdout.readline())
        if hangs := not select.select([self._server.stdout], [], [], HANG_SECONDS)[0]:
            self.kill()
        status, operations = int(self._server.stdout.readline()), self._journal.read_text()
        return Ending(None if hangs else status, self._output.read_text(), operations.splitlines())

    def kill(self) -> None:
        """Kills the command that runs."""
        os.kill(self._worker, signal.SIGKILL)

    def close(self) -> None:
        os.killpg(self._server.pid, signal.SIGKILL)
        self._server.communicate()


def _serve(library: str, watched: str, output: str, journal: str) -> int:
    from research.__main__ import collect_garbage_rarely

    collect_garbage_rarely()
    for name in IMPORTS:
        with contextlib.suppress(ModuleNotFoundError):  # of an extra
            importlib.import_module(name)
    _search_for_hooks()
    # Snapshots are on the failing disk too.
    importlib.import_module("research.runs.storage.snapshot_files").memory_folder = lambda: Path(
        watched
    )
    gc.freeze()
    # JAX has no thread yet, and those of OpenBLAS and jemalloc are prepared for a fork.
    warnings.filterwarnings("ignore", ".*use of fork")
    replies, watch = os.dup(1), ctypes.CDLL(library).watch
    while worker := os.fork():
        if not (status := os.waitstatus_to_exitcode(os.waitpid(worker, 0)[1])):
            return 0
        os.write(replies, b"%d\n" % status)
    while request := sys.stdin.readline():
        words, (kind, operation, number), environment = json.loads(request)
        for name, value in environment.items():
            os.environ.pop(name, None)
            os.environ.update({} if value is None else {name: value})
        with open(output, "w") as file, open(journal, "w") as operations:
            os.dup2(file.fileno(), 1)
            os.dup2(file.fileno(), 2)
            listing = os.dup(operations.fileno())  # a worker exits on the failing disk
        os.write(replies, b"%d\n" % os.getpid())
        watch(watched.encode(), listing, kind.encode(), operation.encode(), number)
        threads, num_handlers = {*threading.enumerate()}, atexit._ncallbacks()
        try:
            status = _run(words)
        except SystemExit as ending:  # of a command that has failed
            status = ending.code
        finally:
            gc.freeze()
        if status and ({*threading.enumerate()} - threads or atexit._ncallbacks() > num_handlers):
            return status
        watch(b"", -1, b"", b"", 0)
        os.close(listing)
        os.write(replies, b"%d\n" % status)
    return 0


def _search_for_hooks() -> None:
    """Reads all modules once. In a worker, that would copy all their pages."""
    from research.models.wrapping.sharding_annotations import translating_constraints

    with translating_constraints({}):
        pass


def _run(words: list[str]) -> int:
    """Runs a command. Its sweep is that of Python, which needs no further processes."""
    from research.hosts.group.log import warn_once
    from research.tools.cli import main

    def sweep(command: str, parser: object, rest: list[str]) -> int:
        from research import Experiment, sweep
        from research.errors import RunError
        from research.runs.storage.folder import Outcome

        sweep({"run": Experiment.load(rest[0])}, rest[1], seeds=[0, 1])
        for error in filter(None, (Outcome.read(run).error for run in Path(rest[1]).glob("*/"))):
            raise RunError(error)
        return 0

    warn_once.cache_clear()
    main.sweep = sweep
    return main.main(words)


if __name__ == "__main__":
    sys.exit(_serve(*sys.argv[1:]))
