"""The coordination services of JAX: one process per generation, started in advance."""

import contextlib
import socket
import subprocess
import time
from concurrent.futures import Future

from research.base.threads import in_background
from research.errors import RunError
from research.hosts.launcher.program import module_command
from research.hosts.launcher.signals import blocked_signals
from research.hosts.launcher.watchdog import heartbeat_seconds
from research.hosts.system.network import PrivateSocket

MAX_START_SECONDS = 120.0
"""Maximum time for a service to start at its address. After it, another service is tried."""

MAX_ATTEMPTS = 3


class CoordinationService:
    """The service of the current generation, and a prepared one for the next.

    No method waits, because a service takes seconds to start on a busy machine.
    """

    def __init__(self) -> None:
        self._current: subprocess.Popen[str] | None = None
        self._next = _prepare()
        self._resources = contextlib.ExitStack()  # of the current one

    def start(self, host: str | None, processes: int) -> None:
        """Starts the service of a generation with this number of processes.

        It listens at an address of this `host`. With None, it listens on a Unix socket that only
        this user can reach, which is enough for processes of one machine.
        """
        self._host, self._processes, self._attempts = host, processes, 0
        self._start_next()

    def address(self) -> str | None:
        """Returns the address of the service, or None until it is ready.

        Raises RunError after several failed attempts.
        """
        if self._answer.done() and self._answer.result().strip() == "serving":
            return self._address
        if time.monotonic() > self._deadline or not self.is_alive():
            if self._attempts == MAX_ATTEMPTS:
                raise RunError(f"the coordination service could not start at {self._address}")
            self._start_next()
        return None

    def is_alive(self) -> bool:
        """Returns whether the service of the current generation is running."""
        return self._current is not None and self._current.poll() is None

    def end(self) -> None:
        """Ends the current service, after its workers have ended."""
        self._resources.close()

    def close(self) -> None:
        """Ends the current service and the prepared one."""
        self.end()
        _end(self._next)

    def _start_next(self) -> None:
        """Takes the prepared service, which may have died, and prepares another one."""
        self.end()
        self._attempts += 1
        self._deadline = time.monotonic() + MAX_START_SECONDS
        if self._host is None:
            private = self._resources.enter_context(contextlib.closing(PrivateSocket()))
            self._address = private.address
        else:
            self._address = _free_address(self._host)
        process = self._current = self._next
        self._next = _prepare()
        self._resources.callback(_end, process)
        assert process.stdin is not None and process.stdout is not None
        with contextlib.suppress(OSError):  # the process has died
            process.stdin.write(f"{self._address} {self._processes} {heartbeat_seconds()}\n")
            process.stdin.flush()
        self._answer: Future[str] = in_background(process.stdout.readline)


def _prepare() -> subprocess.Popen[str]:
    """Starts a service process, which waits until it gets an address."""
    with blocked_signals():
        return subprocess.Popen(
            module_command("research.deployment.elastic.service"),
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.DEVNULL,
            text=True,
            start_new_session=True,
        )


def _end(process: subprocess.Popen[str]) -> None:
    with contextlib.suppress(OSError), process:  # closes its pipes, and waits for it
        process.kill()


def _free_address(host: str) -> str:
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    with socket.socket(family) as probe:
        probe.bind((host, 0))
        port = probe.getsockname()[1]
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
