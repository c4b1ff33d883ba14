"""The agent of a host: it starts the host's workers, and executes the commands of the controller.

Agent and controller exchange heartbeats every half second. An agent that hears nothing for
`lease_seconds()` kills its workers. The controller waits a little longer before it replaces them.
So two generations never train in the same run folder.

The controller may start later or restart, so the agent searches for it.
"""

import contextlib
import shlex
import signal
import socket
import ssl
import sys
import time
from collections.abc import Callable, Sequence
from queue import Empty, SimpleQueue
from threading import Thread
from typing import Any

from research.base.configuration import check
from research.deployment.elastic.channel import Channel, Credentials
from research.deployment.elastic.host_snapshots import HostSnapshots
from research.deployment.elastic.hosts import fingerprint
from research.deployment.elastic.messages import (
    Connection,
    Exit,
    Fetch,
    Fetched,
    Heartbeat,
    Hello,
    HostStatus,
    Kill,
    Log,
    Pause,
    Requirements,
    Start,
    StartFailed,
    Stop,
    ToAgent,
    ToController,
    WorkerEnded,
    WorkerReady,
    WorkerReport,
    WorkerState,
    WriteStacks,
)
from research.deployment.elastic.options import Options
from research.deployment.elastic.run import FinishWatch, generation_command, generation_environment
from research.deployment.elastic.slots import Slots, Worker
from research.errors import INTERRUPTED, Preempted, UserError
from research.hosts.launcher.watchdog import heartbeat_seconds
from research.hosts.system.network import listening_address
from research.run_folder.storage.memory.snapshot_files import remove_dead_snapshots

CONNECT_SECONDS = 2.0
"""Maximum time for an answer of the controller."""

RETRY_SECONDS = 0.3
"""Time between two attempts."""


class Search:
    """Attempts to connect to the controller, one at a time, in a thread."""

    def __init__(
        self,
        credentials: Credentials,
        address: tuple[str, int],
        host: str,
        put: Callable[[tuple[Any, ...]], None],
        claim: Callable[[], None] = lambda: None,
    ):
        """After each attempt, `put` gets `("connected", channel)`, with None after a failure.
        Before it, `claim` starts the controller if the address has become this host's."""
        self.address = "{}:{}".format(*address)
        """Address of the controller as host:port."""
        self._credentials, self._address, self._host, self._put = credentials, address, host, put
        self._claim = claim
        self._error: OSError | None = None  # of the last attempt
        self.is_running = False
        """Whether there is an attempt. The receiver of its result sets this to False."""

    @property
    def has_other_secret(self) -> bool:
        """Whether a launch with another secret answers. Every other failure may pass."""
        # The alert for another key depends on the server's version of OpenSSL.
        reason = getattr(self._error, "reason", None) or ""
        return reason.endswith(("ALERT_DECRYPT_ERROR", "ALERT_ILLEGAL_PARAMETER"))

    def attempt(self) -> None:
        """Starts an attempt, unless one is running."""
        if not self.is_running:
            self.is_running = True
            Thread(target=self._connect, name="search", daemon=True).start()

    def advice(self) -> str:
        """Returns what the user can do if there is no connection."""
        if isinstance(self._error, socket.gaierror):
            return (
                f"host {self._host} cannot find the address of {self._address[0]} "
                f"({self._error.strerror}); if this lasts, check the name"
            )
        if isinstance(self._error, ssl.SSLError):
            return (
                "a program answers there that does not know this launch's secret: give every host "
                "the same RESEARCH_SECRET, and check that no other program uses the port"
            )
        return (
            f"check that its host runs `research launch`, and that host {self._host} can reach it"
        )

    def waiting(self) -> str:
        """Returns a sentence for the time without a connection."""
        reason = (
            f": {self.advice()}" if isinstance(self._error, ssl.SSLError | socket.gaierror) else ""
        )
        return f"waiting for the rendezvous {self.address}{reason}"

    def _connect(self) -> None:
        channel: Channel | None = None
        try:
            self._claim()
            channel = self._credentials.connect(self._address, CONNECT_SECONDS)
            self._error = None
        except OSError as error:
            self._error = error
            time.sleep(RETRY_SECONDS)
        self._put(("connected", channel))


BEAT_SECONDS = 0.5
"""Time between two heartbeats."""

ANSWER_SECONDS = 5.0
"""Time for the controller's first answer. After it, the agent connects again."""


def lease_seconds() -> float:
    """Returns the silence after which an agent considers the controller as lost.

    It ends before JAX's heartbeat does, so that the controller can name the host that is missing.
    """
    return max(heartbeat_seconds() / 2, ANSWER_SECONDS)


class Agent:
    """The agent of one host. `serve` returns the exit status of the launch."""

    def __init__(
        self,
        options: Options,
        credentials: Credentials,
        address: tuple[str, int],
        program: list[str],
        lifeline: int,
        gpus: Sequence[dict[str, str]] = (),
        claim: Callable[[], None] = lambda: None,
    ):
        """`address` is that of the controller, and `program` the command that runs `research`.
        `lifeline` is the reading end of a pipe that closes when this process dies. `gpus` is for
        `Slots`, and `claim` for `Search`."""
        self.events: SimpleQueue[tuple[Any, ...]] = SimpleQueue()
        """Events, as (kind, arguments of `_on_<kind>`). Signal handlers may add events too."""
        self._options, self._rendezvous_host = options, address[0]
        self._fingerprint = fingerprint(options.command)
        self._slots = Slots(options, program, lifeline, self.events.put, gpus)
        self._finish = FinishWatch(options.command)
        self._snapshots = HostSnapshots(options, credentials)
        self._search = Search(credentials, address, options.host, self.events.put, claim)
        self._connection: Connection | None = None
        self._last_heard = self._disconnected_since = time.monotonic()
        self._max_silence = ANSWER_SECONDS
        self._reported_waiting = False
        self._next_heartbeat = 0.0
        self._exit_status: int | None = None
        self._generation = 0
        self._steady = False  # whether the workers train, so that others may start
        self._signals: list[int] = []  # received by this process
        self._leaving: str | None = None  # the name under which the last one is reported

    def serve(self) -> int:
        """Runs until the run has ended. Returns the exit status."""
        remove_dead_snapshots()
        try:
            self._find_controller(0.0)
            while self._exit_status is None:
                self._slots.start_standbys(self._steady)
                with contextlib.suppress(Empty):
                    event = self.events.get(timeout=0.1)
                    while self._exit_status is None:  # all events before the next tick
                        kind, *arguments = event
                        getattr(self, f"_on_{kind}")(*arguments)
                        event = self.events.get_nowait()
                self._tick(time.monotonic())
            is_interrupted = signal.SIGINT in self._signals and self._exit_status != 0
            return INTERRUPTED if is_interrupted else self._exit_status
        finally:
            self._slots.end()
            for resource in (self._snapshots, self._connection):
                if resource is not None:
                    resource.close()

    def _tick(self, now: float) -> None:
        if self._connection is not None and now - self._last_heard > self._max_silence:
            self._disconnect()
        if self._connection is None:
            self._find_controller(now - self._disconnected_since)
        elif now >= self._next_heartbeat:
            self._send_heartbeat()

    # The connection to the controller -------------------------------------------------------

    def _find_controller(self, seconds: float) -> None:
        """Tries to connect. `seconds` is the time since the last connection."""
        if self._finish.is_finished():
            text = "elastic: this run is finished: to train longer, use a larger --run.steps"
            self._exit(Exit(0, text, clean=True))
        elif self._signals and not self._slots.active():
            self._log("stopped; saved steps are safe")
            self._exit_status = Preempted.STATUS
        elif seconds > self._options.give_up_seconds:
            self._log(
                f"error: no answer from the rendezvous {self._search.address} for {seconds:.0f} s: "
                f"{self._search.advice()}"
            )
            failure = 2 if self._search.has_other_secret else 1
            self._exit_status = Preempted.STATUS if self._snapshots.run else failure
        elif seconds > 3 and not self._reported_waiting:
            self._reported_waiting = True
            self._log(f"elastic: {self._search.waiting()}")
        self._search.attempt()

    def _on_connected(self, channel: Channel | None) -> None:
        self._search.is_running = False
        if channel is None:
            return
        self._last_heard, self._reported_waiting = time.monotonic(), False
        self._max_silence = ANSWER_SECONDS
        self._connection = Connection(
            channel, ToAgent, lambda *event: self.events.put(("message", *event))
        )
        self._connection.send(
            Hello(
                self._options.host,
                self._options.processes,
                self._fingerprint,
                self._snapshots.serve(listening_address(self._rendezvous_host, channel.address)),
                self._snapshots.run,
            )
        )
        for requirements in self._slots.requirements():
            self._send(WorkerReady(requirements))
        self._send_heartbeat()

    def _on_message(self, connection: Connection, message: ToAgent | None) -> None:
        """Handles a message, or the end of the connection."""
        if connection is not self._connection:
            return
        if message is None:
            self._disconnect()
            return
        self._last_heard, self._max_silence = time.monotonic(), lease_seconds()
        match message:
            case Heartbeat():
                self._snapshots.update(message.run, message.copies_to)
                self._steady = message.steady
            case Log():
                self._log(f"elastic: {message.text}")
            case Exit():
                self._exit(message)
            case Fetch():
                self._fetch(message)
            case Start():
                self._start(message)
            case Stop():
                self._slots.request_stop(message.reason)
            case Kill():
                self._slots.kill()
            case Pause():
                self._slots.pause(message.rank)
            case WriteStacks():
                self._slots.write_stacks()

    def _disconnect(self) -> None:
        """Kills the workers, because the controller may already have replaced them."""
        if self._connection is not None:
            self._connection.close()
        self._connection, self._disconnected_since = None, time.monotonic()
        self._generation = 0  # a new controller may use the same number
        self._slots.kill()

    def _send(self, message: ToController) -> None:
        if self._connection is not None:
            self._connection.send(message)

    def _send_heartbeat(self) -> None:
        """Sends a heartbeat, with the free slots and, between generations, the snapshots."""
        self._next_heartbeat = time.monotonic() + BEAT_SECONDS
        self._slots.kill_stopped_standbys()
        self._slots.start_standbys(self._steady)  # so that the number of free slots is right
        available = self._slots.available()
        snapshots = None if self._slots.active() else self._snapshots.parts()
        ready = sum(worker.requirements is not None for worker in available)
        ended = None if self._slots.active() else self._generation
        stopped = self._slots.stopped()
        self._send(HostStatus(len(available), ready, snapshots, stopped, ended, self._leaving))

    # Orders of the controller ---------------------------------------------------------------

    def _exit(self, order: Exit) -> None:
        if order.text:
            self._log(order.text)
        if order.clean:
            self._slots.end()
            self._snapshots.clear()
        self._exit_status = order.status

    def _fetch(self, order: Fetch) -> None:
        def fetch() -> None:
            self.events.put(("fetched", order.ticket, self._snapshots.fetch(order.files)))

        Thread(target=fetch, name="fetch", daemon=True).start()

    def _on_fetched(self, ticket: int, success: bool) -> None:
        self._send(Fetched(ticket, success))

    def _start(self, order: Start) -> None:
        self._generation = order.generation
        environment = generation_environment(order, self._options.host)
        folder = order.run.folder if order.run else None
        command = generation_command(self._options.command, folder, order.has_config, order.mesh)
        missing = self._slots.start(order.generation, list(order.ranks), command, environment)
        for rank in missing:  # its standby worker has just ended
            self._send(WorkerEnded(rank, order.generation, -signal.SIGKILL, self._options.host))

    # Events of workers ----------------------------------------------------------------------

    def _on_report(self, worker: Worker, report: dict[str, Any]) -> None:
        """Handles a report of a worker, or ignores it if it is damaged."""
        with contextlib.suppress(UserError, TypeError):
            if "declared" in report:
                requirements = Requirements(**report["declared"])
                check(requirements, "report")
                self._slots.set_ready(worker, requirements)
                self._send(WorkerReady(requirements))
                return
            state = WorkerState(**report)
            check(state, "report")
            self._on_state(worker, state)

    def _on_state(self, worker: Worker, state: WorkerState) -> None:
        worker.state = worker.state.updated(state)
        if worker.rank is not None and worker.generation is not None:
            if state.snapshot is not None:
                self._snapshots.copy_new(worker.generation, state.snapshot, worker.rank)
            self._send(WorkerReport(worker.rank, worker.generation, worker.pid, state))
        elif state.failed is not None:
            self._send(StartFailed(state.failed, state.status or 1))

    def _on_ended(self, worker: Worker) -> None:
        problem = self._slots.remove(worker)
        if problem is not None:
            self._send(StartFailed(problem))
        if worker.rank is not None:
            if not worker.killed_by_us:
                self._send(worker.final_report(self._options.host))
            self._send_heartbeat()

    # Signals --------------------------------------------------------------------------------

    def _on_signal(self, number: int) -> None:
        """Reports that this host must leave. The controller decides whether the others continue.
        After a second SIGINT, ends at once."""
        self._signals.append(number)
        if self._signals.count(signal.SIGINT) > 1:
            run = self._snapshots.run.folder if self._snapshots.run else "RUN"
            self._log(
                f"interrupted: continue from the last save with `research resume "
                f"{shlex.quote(str(run))}`"
            )
            self._exit_status = 1
            return
        self._slots.close()
        self._leaving = "SIGINT" if number == signal.SIGINT else "SIGTERM"
        self._send_heartbeat()

    def _log(self, text: str) -> None:
        print(text, file=sys.stderr, flush=True)
