"""A process that a launcher starts: its signals, its reports, its output and its end.

Plain and elastic launches both use this class. It does not import JAX.
"""

import contextlib
import json
import os
import signal
import subprocess
import sys
import threading
from collections import deque
from collections.abc import Callable, Mapping
from typing import IO, Any

from research.hosts.launcher.supervision import EXPLAIN

TAIL_LINES = 200
"""Number of output lines to store."""

DUMP_SECONDS = 0.5
"""Time that a process gets to write its stacks, before it is asked what it waits for."""

PutEvent = Callable[[tuple[Any, ...]], None]
"""Adds an event to the queue of the launcher."""


class Child:
    """A child process in its own process group.

    Its threads pass `("report", child, report)` and finally `("ended", child)` to `put`.
    """

    def __init__(
        self,
        command: list[str],
        environment: Mapping[str, str],
        lifeline: int,
        put: PutEvent,
        inherits_output: bool = False,
    ):
        """`lifeline` is the reading end of a pipe that closes when the launcher dies. With
        `inherits_output`, the process writes to our output, such as a terminal."""
        self.status: int | None = None
        """Exit status after it has ended; negative signal number if a signal ended it."""
        self._tail: deque[str] = deque(maxlen=TAIL_LINES)
        self._put = put
        reports, child_reports = os.pipe()
        child_orders, self._orders = os.pipe()
        pipes = {
            "RESEARCH_BEATS": str(child_reports),
            "RESEARCH_ORDERS": str(child_orders),
            "RESEARCH_LIFELINE": str(lifeline),
        }
        variables = os.environ | dict(environment) | pipes
        try:
            self.process = subprocess.Popen(
                command,
                env=variables,
                pass_fds=[child_reports, child_orders, lifeline],
                stdin=subprocess.DEVNULL,
                stdout=None if inherits_output else subprocess.PIPE,
                stderr=None if inherits_output else subprocess.PIPE,
                # Only the launcher gets the terminal's Ctrl-C. A process and the workers that it
                # starts, for example to load data, form one group that can be killed together.
                start_new_session=True,
            )
        finally:
            os.close(child_reports)
            os.close(child_orders)
        self.pid = self.process.pid
        self._readers = [self._start_thread(self._read_reports, os.fdopen(reports, "rb"))]
        for stream, target in (
            (self.process.stdout, sys.stdout),
            (self.process.stderr, sys.stderr),
        ):
            if stream is not None:
                self._readers.append(self._start_thread(self._read_output, stream, target))
        self._start_thread(self._await_end)

    def is_shown(self) -> bool:
        """Returns whether the launcher prints its output. Subclasses decide."""
        return False

    def send_order(self, order: dict[str, Any]) -> None:
        """Sends a command to the process, unless it has ended."""
        if self.status is not None:
            return
        with contextlib.suppress(OSError):
            os.write(self._orders, json.dumps(order).encode() + b"\n")

    def signal(self, number: int) -> None:
        """Sends a signal to the process and its child processes, unless it has ended."""
        if self.status is None:
            with contextlib.suppress(ProcessLookupError, PermissionError):  # it has just ended
                os.killpg(self.pid, number)

    def write_stacks(self) -> None:
        """Asks the process to write its stacks, and to report what a step may be waiting for."""
        if self.status is None:
            with contextlib.suppress(ProcessLookupError, PermissionError):
                os.kill(self.pid, signal.SIGUSR1)  # its own child processes would end
        # The order wakes a thread. Python reads the stacks without a lock, and can crash if one of
        # them changes meanwhile.
        later = threading.Timer(DUMP_SECONDS, self.send_order, [{"do": EXPLAIN}])
        later.daemon = True
        later.start()

    def tail(self) -> list[str]:
        """Returns the end of its output."""
        return list(self._tail)

    def is_stopped(self) -> bool:
        """Returns whether a signal such as SIGSTOP has stopped it. Works only on Linux."""
        with contextlib.suppress(OSError), open(f"/proc/{self.pid}/stat") as stat:
            return stat.read().rpartition(")")[2].split()[0] in "Tt"
        return False

    def switches(self) -> list[str]:
        """Returns its counts of context switches, which change if it runs. Works only on Linux."""
        with contextlib.suppress(OSError), open(f"/proc/{self.pid}/status") as status:
            return [line for line in status if "ctxt_switches" in line]
        return []

    def _start_thread(self, target: Callable[..., None], *arguments: Any) -> threading.Thread:
        thread = threading.Thread(target=target, args=arguments, daemon=True)
        thread.start()
        return thread

    def _read_reports(self, stream: IO[bytes]) -> None:
        with stream:
            for line in stream:
                with contextlib.suppress(ValueError):  # the end of the process has cut off a line
                    self._put(("report", self, json.loads(line)))

    def _read_output(self, stream: IO[bytes], target: IO[str]) -> None:
        # Limits the length, because a progress bar may print very long lines.
        with stream:
            for line in iter(lambda: stream.readline(4096), b""):
                text = line.decode(errors="replace")
                self._tail.append(text.rstrip())
                if self.is_shown():
                    target.write(text)
                    target.flush()

    def _await_end(self) -> None:
        # Kills its child processes before it is reaped. After that, the number of its process
        # group may belong to other processes.
        with contextlib.suppress(ChildProcessError, ProcessLookupError, PermissionError):
            os.waitid(os.P_PID, self.pid, os.WEXITED | os.WNOWAIT)
            os.killpg(self.pid, signal.SIGKILL)
        status = self.process.wait()
        for reader in self._readers:
            reader.join(1.0)  # with a limit, because child processes may hold a pipe open
        self.status = status
        with contextlib.suppress(OSError):
            os.close(self._orders)
        self._put(("ended", self))
