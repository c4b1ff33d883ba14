"""Runs commands of `research` on the disk of `failing_disk.c`, without waiting for their imports.

A server imports the package, and forks a worker. The worker runs commands until one is killed, or
fails and leaves a thread or an exit handler behind, either of which could hang. It then exits as
the command would, and the server forks the next worker. A worker that is one of two hosts exits
after each command, because JAX connects only once.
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
import time
import warnings
from pathlib import Path
from typing import NamedTuple

from research.base.cache import cache_folder
from tests.ports import free_port

HANG_SECONDS = 90
"""Time after which a command hangs. It takes about a second, but other tests share the machine."""

GRACE_SECONDS = 1.0
"""Time for which a host outlives one that was killed. Then the scheduler kills it too."""

ON_SECOND_HOST = " on host 1"
"""End of the name of each operation of the second host."""

NO_MORE_COMMANDS = 99
"""Exit status with which a worker ends its server."""

IMPORTS = (
    *("research.tools.cli.main", "research.runs.sweep", "research.runs.results.export"),
    *("grain", "pandas", "tensorboardX.summary", "rich.console", "s3fs", "tenacity"),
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
        scratch.mkdir(exist_ok=True)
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
        self.start(words, fault, environment)
        return self.end(HANG_SECONDS)

    def start(self, words: list[str], fault: Fault, environment: dict[str, str | None]) -> None:
        self._server.stdin.write(json.dumps([words, fault, environment]).encode() + b"\n")
        self._worker = int(self._server.stdout.readline())

    def fileno(self) -> int:
        """Returns a descriptor that becomes readable when the command ends, for `select`."""
        return self._server.stdout.fileno()

    def end(self, seconds: float) -> Ending:
        """Waits for the command, and kills it if it takes more than these `seconds`."""
        if hangs := not select.select([self], [], [], seconds)[0]:
            self.kill()
        status, operations = int(self._server.stdout.readline()), self._journal.read_text()
        return Ending(None if hangs else status, self._output.read_text(), operations.splitlines())

    def kill(self) -> None:
        """Kills the command that runs."""
        with contextlib.suppress(ProcessLookupError):  # it has just ended
            os.kill(self._worker, signal.SIGKILL)

    def close(self) -> None:
        os.killpg(self._server.pid, signal.SIGKILL)
        self._server.communicate()


class TwoHosts:
    """Two machines that run each command together. A fault meets only one of them."""

    def __init__(self, scratch: Path, watched: Path):
        self._hosts = [Machine(scratch / f"host-{number}", watched) for number in range(2)]

    def run(self, words: list[str], fault: Fault, environment: dict[str, str | None]) -> Ending:
        """Runs a command, and returns its ending as a scheduler sees it: that of the worse host."""
        job = {"RESEARCH_COORDINATOR": f"127.0.0.1:{free_port()}", "RESEARCH_PROCESSES": "2"}
        first, second = self._hosts
        first.start(words, fault, environment | job | {"RESEARCH_PROCESS": "0"})
        second_fault = Fault()
        if fault.operation.endswith(ON_SECOND_HOST):
            second_fault = fault._replace(operation=fault.operation.removesuffix(ON_SECOND_HOST))
        # The hosts share the folders of local runs, but not their copies of a bucket.
        cache = f"{environment['RESEARCH_CACHE']}/host-1"
        variables = {"RESEARCH_PROCESS": "1", "RESEARCH_CACHE": cache}
        second.start(words, second_fault, environment | job | variables)

        endings = self._endings()
        statuses = [endings[host].status for host in self._hosts]
        if -signal.SIGKILL in statuses:
            status = -signal.SIGKILL
        elif None in statuses:
            status = None
        else:
            status = max(statuses, key=abs)
        operations = [operation + ON_SECOND_HOST for operation in endings[second].operations]
        output = f"{endings[first].output}\nThe second host:\n{endings[second].output}"
        return Ending(status, output, endings[first].operations + operations)

    def _endings(self) -> dict[Machine, Ending]:
        deadline = time.monotonic() + HANG_SECONDS
        ended = select.select(self._hosts, [], [], HANG_SECONDS)[0]
        earlier, later = sorted(self._hosts, key=lambda host: host not in ended)
        ending = earlier.end(0)
        seconds = max(deadline - time.monotonic(), 0)
        if ending.status == -signal.SIGKILL:
            seconds = GRACE_SECONDS
        return {earlier: ending, later: later.end(seconds)}

    def kill(self) -> None:
        """Kills the first host."""
        self._hosts[0].kill()

    def close(self) -> None:
        for host in self._hosts:
            host.close()


def _serve(library: str, watched: str, output: str, journal: str) -> int:
    from research.__main__ import collect_garbage_rarely

    collect_garbage_rarely()
    for name in IMPORTS:
        with contextlib.suppress(ModuleNotFoundError):  # of an extra
            importlib.import_module(name)
    _search_for_hooks()
    # Snapshots are on the failing disk too.
    snapshot_files = importlib.import_module("research.run_folder.storage.memory.snapshot_files")
    snapshot_files.memory_folder = lambda: Path(watched)
    gc.freeze()
    # JAX has no thread yet, and those of OpenBLAS and jemalloc are prepared for a fork.
    warnings.filterwarnings("ignore", ".*use of fork")
    replies, watch = os.dup(1), ctypes.CDLL(library).watch
    while worker := os.fork():
        status = os.waitstatus_to_exitcode(os.waitpid(worker, 0)[1])
        if status == NO_MORE_COMMANDS:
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
        if "RESEARCH_COORDINATOR" in environment:
            return status
        if status and ({*threading.enumerate()} - threads or atexit._ncallbacks() > num_handlers):
            return status
        watch(b"", -1, b"", b"", 0)
        os.close(listing)
        os.write(replies, b"%d\n" % status)
    return NO_MORE_COMMANDS


def _search_for_hooks() -> None:
    """Reads all modules once. In a worker, that would copy all their pages."""
    from research.models.wrapping.sharding_annotations import translating_constraints

    with translating_constraints({}):
        pass


def _run(words: list[str]) -> int:
    """Runs a command. Its sweep is that of Python, which needs no further processes."""
    from research.hosts.group.log import forget_printed
    from research.tools.cli import main

    def sweep(command: str, parser: object, rest: list[str]) -> int:
        from research import Experiment, sweep
        from research.errors import RunError
        from research.run_folder.storage.outcomes import Outcome

        sweep({"run": Experiment.load(rest[0])}, rest[1], seeds=[0, 1])
        for error in filter(None, (Outcome.read(run).error for run in Path(rest[1]).glob("*/"))):
            raise RunError(error)
        return 0

    forget_printed()
    main.COMMANDS["sweep"] = sweep, *main.COMMANDS["sweep"][1:]
    return main.main(words)


if __name__ == "__main__":
    sys.exit(_serve(*sys.argv[1:]))
