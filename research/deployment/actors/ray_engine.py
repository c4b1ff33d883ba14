"""Runs the server and its workers as Ray actors, each in its own process.

Ray places the actors, delivers their messages at least once, and restarts a server that has died.
This file detects workers that have died or hang, and replaces them. It imports Ray only when it is
used.
"""

import contextlib
import os
import platform
import secrets
import signal
import socket
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from unittest.mock import patch

from research.base.optional_packages import install_command
from research.errors import RunError, UserError
from research.hosts.launcher.watchdog import HANG_SECONDS

TICK_SECONDS = 0.2
"""Time between two checks of the server and the workers."""

SERVER_SECONDS = 600.0
"""Maximum time for an answer of the server. After it, the server is restarted."""

MAX_DEATHS = 3
"""Number of deaths without a push after which a worker is excluded."""

CONNECT_SECONDS = 10.0
"""Maximum time to connect to a Ray cluster."""

START_SECONDS = 600.0
"""Maximum time from the start of a worker to its first message. After it, the worker hangs."""

EXIT_SECONDS = 5.0
"""Maximum time for the workers to exit at the end of a run."""

STORE_BYTES = 2**28
"""Shared memory of a Ray cluster that this process starts. Larger messages use the disk."""

PROJECT = Path(__file__).parents[3]
"""Folder from which actors import this project."""

Status = dict[str, Any]
"""What `ServerProcess.tick` returns."""


@dataclass(frozen=True)
class Options:
    """Resources and time limits of the actors."""

    address: str | None = None
    """Address of a Ray cluster (None: $RAY_ADDRESS, or a new cluster on this machine)."""
    cpus: float = 1.0
    """Number of CPUs of a worker, as Ray counts them."""
    gpus: float = 0.0
    """Number of GPUs of a worker, as Ray counts them."""
    hang_seconds: float = HANG_SECONDS
    """Maximum time of a lease, unless 20 times the median is longer."""
    return_seconds: float = 20.0
    """Time from the death of a worker to its replacement."""


class ActorProcess:
    """A Ray actor: a process that runs the program of the server or of a worker."""

    def __init__(self, make_program: Callable[[], Any]):
        self._program = make_program()

    def location(self) -> tuple[str, int]:
        """Returns the name of the machine and the process ID."""
        return platform.node(), os.getpid()

    def call(self, name: str, *arguments: Any) -> Any:
        """Answers a message to the server, by the method `name` of its program."""
        return getattr(self._program, name)(*arguments)

    def work(self, server: Any) -> str | None:
        """Runs a worker until the run has ended. Returns the message of a UserError, if there was
        one."""
        ray = import_ray()
        try:
            self._program.work(lambda *message: ray.get(server.call.remote(*message)))
        except UserError as error:
            return str(error)
        return None


def import_ray() -> Any:
    """Returns the module `ray`. Raises UserError if it is not installed."""
    os.environ.setdefault("RAY_USAGE_STATS_ENABLED", "0")
    os.environ.setdefault("RAY_ACCEL_ENV_VAR_OVERRIDE_ON_ZERO", "0")
    # With Ray's low priority, actors on a busy machine would be too slow, and seem to hang.
    os.environ.setdefault("RAY_worker_niceness", "0")
    try:
        import ray
    except ImportError:
        raise UserError(
            f"--engine ray needs Ray, which is not installed: run `{install_command('ray')}`, or "
            "simulate the workers with `research train`"
        ) from None
    return ray


class Engine:
    """The actors of one run.

    `make_server()` creates the program of the server, and `make_worker(number)()` that of a worker.
    Both are called in the actor's process.
    """

    def __init__(
        self,
        options: Options,
        workers: int,
        make_server: Callable[[], Any],
        make_worker: Callable[[int], Callable[[], Any]],
        show: Callable[[str], None],
    ):
        self._ray, self._options, self._show = import_ray(), options, show
        self._count, self._make_worker = workers, make_worker
        self._connect()
        node = self._ray.get_runtime_context().get_node_id()
        on_this_node = self._ray.util.scheduling_strategies.NodeAffinitySchedulingStrategy(
            node, soft=True
        )
        self._actor = self._ray.remote(ActorProcess)
        self._server = self._actor.options(
            num_cpus=0, max_restarts=-1, max_task_retries=-1, scheduling_strategy=on_this_node
        ).remote(make_server)
        self._workers: dict[int, Any] = {}
        self._locations: dict[int, Any] = {}
        self._running: dict[Any, int] = {}  # worker by the future of its `work`
        self._start_times: dict[int, float] = {}
        self._deaths = [0] * workers  # since the worker's last push
        self._pushes = [0] * workers  # number of the worker's last push before its last death
        self._restart_times: dict[int, float] = {}  # of workers that wait for a replacement
        self.excluded: set[int] = set()
        """Workers that are not replaced any more."""
        self.lost = 0
        """Number of workers that have died or hung."""

    def run(self, display: Callable[[Status], None], must_stop: Callable[[], Any]) -> Status:
        """Starts the workers and waits for the end of the run. Saves and stops the run when
        `must_stop()` gives a reason. Passes each status to `display`, and returns the last.

        Raises RunError if no worker is left.
        """
        status = self._send("tick", self._options.hang_seconds)
        display(status)
        for worker in range(self._count):
            if not status["ended"]:
                self._start(worker)
        while not status["ended"]:
            ended = self._wait()
            previous_epoch = status["epoch"]
            status = self._send("tick", self._options.hang_seconds)
            display(status)
            if status["ended"]:
                break
            if status["epoch"] != previous_epoch:  # a restarted server does not know lost workers
                for worker in self.excluded | set(self._restart_times):
                    self._send("worker_absent", worker)
            try:
                self._replace_dead(ended, status)
                self._replace_hung(status)
            except UserError, RunError:
                display(self._send("stop", "a worker has failed"))
                raise
            self._restart_due()
            if reason := must_stop():
                status = self._send("stop", reason)
                display(status)
        return status

    def close(self) -> None:
        """Ends all processes, including those that hang. Workers first get some time to exit."""
        if self._running:
            futures = list(self._running)
            _, late = self._ray.wait(futures, num_returns=len(futures), timeout=EXIT_SECONDS)
            for future in late:
                self._kill(self._running[future])
        self._ray.shutdown()

    def _connect(self) -> None:
        ray, options = self._ray, self._options
        address = options.address or os.environ.get("RAY_ADDRESS")
        settings: dict[str, Any] = {"log_to_driver": False, "logging_level": "ERROR"}
        if address is None:
            cpus = max(1, round(self._count * options.cpus))
            settings |= {"num_cpus": cpus, "object_store_memory": STORE_BYTES}
            settings |= {"include_dashboard": False}
            # A new cluster demands a token. Ray's own would be the same for all launches, in a
            # file that other users may read.
            if "RAY_AUTH_TOKEN_PATH" not in os.environ:
                os.environ.setdefault("RAY_AUTH_TOKEN", secrets.token_hex(32))
        try:
            if address is not None:
                _check_address(address)
            # Without a dashboard, this server of a new cluster only collects usage statistics. It
            # asks the clouds' metadata services even if they are off, and no option prevents that.
            no_server = patch("ray._private.services.start_api_server", return_value=(None, None))
            # Ray puts the current folder first in the module search path of all actors. A file
            # `queue.py` there would replace Python's own module.
            with contextlib.chdir(PROJECT), no_server:
                ray.init(address=address or "local", **settings)
        except (ConnectionError, OSError) as error:
            raise UserError(
                f"there is no Ray cluster at {address} ({str(error).splitlines()[0]}): start one "
                "with `ray start --head`, or leave out --address and RAY_ADDRESS"
            ) from error

    def _send(self, *message: Any) -> Status:
        """Sends a message to the server and returns the answer. Restarts a server that hangs."""
        while True:
            try:
                return self._ray.get(self._server.call.remote(*message), timeout=SERVER_SECONDS)
            except self._ray.exceptions.GetTimeoutError:
                self._show(
                    f"warning: the server has not answered for {SERVER_SECONDS:.0f} s, and is "
                    "restarted"
                )
                self._ray.kill(self._server, no_restart=False)

    # Workers --------------------------------------------------------------------------------------

    def _wait(self) -> list[Any]:
        """Waits for the next check. Returns the futures of workers that have ended."""
        if not self._running:
            time.sleep(TICK_SECONDS)
            return []
        done, _ = self._ray.wait(list(self._running), timeout=TICK_SECONDS)
        return done

    def _start(self, worker: int) -> None:
        options = self._options
        kind = self._actor.options(num_cpus=options.cpus, num_gpus=options.gpus)
        self._workers[worker] = actor = kind.remote(self._make_worker(worker))
        self._locations[worker] = actor.location.remote()
        self._running[actor.work.remote(self._server)] = worker
        self._start_times[worker] = time.monotonic()

    def _restart_due(self) -> None:
        now = time.monotonic()
        for worker in [w for w, due in self._restart_times.items() if due <= now]:
            del self._restart_times[worker]
            self._start(worker)

    def _replace_dead(self, ended: list[Any], status: Status) -> None:
        for future in ended:
            worker = self._running.pop(future)
            reason = self._reason(future)
            if reason is not None:
                self._lose(worker, reason, status)

    def _replace_hung(self, status: Status) -> None:
        now = time.monotonic()
        silent = {w for w, start in self._start_times.items() if now - start > START_SECONDS}
        for worker in {*status["overdue"], *(silent - set(status["connected"]))}:
            if worker in self._workers:
                self._kill(worker)
                self._lose(worker, "hung", status)

    def _reason(self, future: Any) -> str | None:
        """Returns why a worker has ended before the run, or None. Raises a worker's UserError."""
        try:
            user_error = self._ray.get(future)
        except self._ray.exceptions.RayActorError:
            return "died"
        except self._ray.exceptions.RayTaskError as error:
            lines = [line for line in str(error).splitlines() if line.strip()]
            return f"failed ({lines[-1].strip()[:200]})"
        if user_error is not None:
            raise UserError(user_error)
        return None

    def _lose(self, worker: int, reason: str, status: Status) -> None:
        """Schedules the replacement of a lost worker, or excludes it if it dies too often."""
        self._send("worker_lost", worker)
        self._workers.pop(worker, None)
        self._running = {future: w for future, w in self._running.items() if w != worker}
        self.lost += 1
        pushes = status["pushes"][worker]
        self._deaths[worker] = self._deaths[worker] + 1 if pushes == self._pushes[worker] else 1
        self._pushes[worker] = pushes
        if self._deaths[worker] >= MAX_DEATHS:
            self.excluded.add(worker)
            self._show(
                f"warning: worker {worker} {reason}, {MAX_DEATHS} times without a push: it is "
                "excluded from the run"
            )
            if len(self.excluded) == self._count:
                raise RunError(f"no worker is left: the last one {reason}")
            return
        seconds = self._options.return_seconds
        self._restart_times[worker] = time.monotonic() + seconds
        self._show(f"warning: worker {worker} {reason}: it will be replaced in {seconds:g} s")

    def _kill(self, worker: int) -> None:
        """Kills a worker. On this machine, also kills a process that does not respond."""
        ray = self._ray
        ray.kill(self._workers.pop(worker))
        with contextlib.suppress(ray.exceptions.RayError, ProcessLookupError):
            machine, pid = ray.get(self._locations.pop(worker), timeout=0.1)
            if machine == platform.node():
                os.kill(pid, signal.SIGKILL)


def _check_address(address: str) -> None:
    """Raises OSError if nothing answers at HOST:PORT. Ray itself would try for minutes."""
    host, _, port = address.removeprefix("ray://").rpartition(":")
    if host and port.isdecimal():
        socket.create_connection((host, int(port)), timeout=CONNECT_SECONDS).close()
