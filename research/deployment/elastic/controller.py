"""The controller of a run: it receives the messages of the hosts' agents, and acts on them.

It runs in the supervisor at the rendezvous address. The state machine in `lifecycle` decides when
workers start and stop. All knowledge of the controller comes from the agents, so it can restart at
any time: they connect again.
"""

import contextlib
import threading
import time
import traceback
from queue import Empty, SimpleQueue
from typing import Any

from research.deployment.elastic.agent import ANSWER_SECONDS, BEAT_SECONDS, lease_seconds
from research.deployment.elastic.channel import Channel, Credentials, Listener
from research.deployment.elastic.hosts import Host, Hosts
from research.deployment.elastic.lifecycle import Lifecycle
from research.deployment.elastic.messages import (
    Connection,
    Exit,
    Fetched,
    Hello,
    HostStatus,
    Requirements,
    StartFailed,
    ToController,
    WorkerEnded,
    WorkerReady,
    WorkerReport,
)
from research.deployment.elastic.options import Options
from research.deployment.elastic.run import Run
from research.errors import UserError
from research.hosts.group.consistency import device_problems

KILL_SECONDS = 3.0
"""Time for an agent to kill its workers at the end of its lease. After it, the host is lost."""


class Controller:
    """Serves the rendezvous in its own thread until the run has ended."""

    def __init__(self, options: Options, credentials: Credentials, address: str, port: int):
        """Raises OSError if it cannot listen at this address."""
        self._multi_host = options.rendezvous is not None
        self._messages: SimpleQueue[tuple[Connection, Any]] = SimpleQueue()
        self._hosts = Hosts()
        self._run = Run(options)
        self._listener = Listener((address, port), credentials, self._connect)
        self._lifecycle = Lifecycle(options, address, self._hosts, self._run)
        self._next_heartbeat = 0.0
        self._first_devices: tuple[str, int, str] | None = None  # host, number and kind
        self._sees_run: dict[bool, str] = {}  # a host that finds the run, and one that does not
        self.port = self._listener.port
        self._thread = threading.Thread(target=self._serve, name="controller", daemon=True)
        self._thread.start()

    def close(self) -> None:
        """Ends the controller, when no agent needs it any more."""
        self._lifecycle.over = True
        self._listener.close()
        self._thread.join()
        self._lifecycle.close()
        self._lifecycle.history.store.wait()

    def _connect(self, channel: Channel) -> None:
        Connection(channel, ToController, lambda *message: self._messages.put(message))

    def _serve(self) -> None:
        try:
            self._serve_until_over()
        except Exception:  # a bug: the agents must not wait for us
            traceback.print_exc()
            self._lifecycle.over = True
            self._hosts.send(Exit(1, "error: the controller failed, see above"))

    def _serve_until_over(self) -> None:
        while not self._lifecycle.over:
            with contextlib.suppress(Empty):
                message = self._messages.get(timeout=0.1)
                while not self._lifecycle.over:  # all messages, or their senders would seem silent
                    self._on_message(*message)
                    message = self._messages.get_nowait()
            if not self._lifecycle.over:
                self._tick(time.monotonic())

    def _tick(self, now: float) -> None:
        if now >= self._next_heartbeat:
            self._send_heartbeat(now)
        for host in self._hosts:
            if now - host.last_heard > lease_seconds() + KILL_SECONDS:
                self._lifecycle.remove_host(host)
        self._lifecycle.tick(now)

    def _send_heartbeat(self, now: float) -> None:
        self._next_heartbeat = now + BEAT_SECONDS
        self._hosts.send_heartbeat(self._run.location, steady=self._lifecycle.is_steady)

    def _on_message(self, connection: Connection, message: ToController | None) -> None:
        """Handles a message, or the end of the connection."""
        host = self._hosts.of(connection)
        if message is None:
            if host is not None:
                self._lifecycle.remove_host(host)
        elif isinstance(message, Hello):
            self._add_host(connection, message)
        elif host is not None:
            host.last_heard = time.monotonic()
            self._on_event(host, message)

    def _add_host(self, connection: Connection, hello: Hello) -> None:
        if self._hosts.may_be_replaced(hello.host, ANSWER_SECONDS / 2):
            return  # without an answer, its agent connects again after `ANSWER_SECONDS`
        problem = self._hosts.add(connection, hello)
        if problem is not None:
            connection.send(Exit(2, f"error: {problem}"))
            is_duplicate = any(host.name == hello.host for host in self._hosts)
            if self._lifecycle.generation is None and not is_duplicate:
                self._lifecycle.end_run(2, f"error: {problem}")
            else:
                self._hosts.log(f"a host was refused: {problem}", once=True)
            return
        self._run.location = self._run.location or hello.run
        if self._multi_host:
            self._hosts.log(f"host {hello.host} has joined, with {hello.slots} slots")
        self._send_heartbeat(time.monotonic())

    def _on_event(self, host: Host, event: ToController) -> None:
        lifecycle, current = self._lifecycle, self._lifecycle.generation
        match event:
            case HostStatus():
                host.free, host.ready = event.free, event.ready
                if event.snapshots is not None:
                    host.snapshots = list(event.snapshots)
                host.stopped, host.leaving = event.stopped, event.leaving
                host.all_ended = host.all_ended or event.ended == lifecycle.number
                if event.leaving:
                    lifecycle.stop_generation(event.leaving)
            case Fetched():
                self._on_fetched(host, event)
            case WorkerReady():
                self._on_worker_ready(host, event.requirements)
            case WorkerReport():
                self._on_report(event)
            case StartFailed():
                on_host = f" (host {host.name})" if self._multi_host else ""
                self._refuse(host, event.status, f"{event.reason}{on_host}")
            case WorkerEnded():
                if current is not None and event.generation == current.number:
                    current.add_ended(event)

    def _on_fetched(self, host: Host, event: Fetched) -> None:
        lifecycle = self._lifecycle
        if lifecycle.state != "starting" or event.ticket != lifecycle.number:
            return
        host.fetched = True
        if not event.success:
            self._hosts.log(f"host {host.name} could not fetch the newest snapshot")
            lifecycle.snapshot = None  # continue from a checkpoint instead

    def _on_worker_ready(self, host: Host, requirements: Requirements) -> None:
        devices = (host.name, requirements.devices, requirements.device_kind)
        self._first_devices = self._first_devices or devices
        for problem in device_problems([self._first_devices, devices]):
            self._refuse(host, 2, problem)
            return
        host.is_known = True
        # Once this launch has begun a run, a host may have looked for it too early.
        if self._lifecycle.generation is None and self._run.location is None:
            self._sees_run[requirements.sees_run] = host.name
            if len(self._sees_run) > 1:
                problem = (
                    f"host {self._sees_run[False]} does not see the run that host "
                    f"{self._sees_run[True]} sees: put its folder on a disk that all hosts mount"
                )
                self._refuse(host, 2, problem)
                return
        try:
            if self._run.set_requirements(requirements):
                return
            problem = f"the config on host {host.name} differs from the other hosts: use the same"
        except UserError as error:
            problem = str(error)
        self._lifecycle.end_run(2, f"error: {problem}")

    def _refuse(self, host: Host, status: int, problem: str) -> None:
        """Ends the launch of a host that cannot join. Before any training, ends that of all."""
        if self._lifecycle.generation is None or host.is_known:
            self._lifecycle.end_run(status, f"error: {problem}")
            return
        host.connection.send(Exit(status, f"error: {problem}"))
        self._lifecycle.remove_host(host)
        self._hosts.log(f"a host was refused: {problem}")

    def _on_report(self, event: WorkerReport) -> None:
        current, history = self._lifecycle.generation, self._lifecycle.history
        is_over = self._lifecycle.state == "gathering"
        if current is None or event.generation != current.number or is_over:
            return
        history.generations[-1].pids[str(event.rank)] = event.pid
        state = event.state
        if self._run.update(state):
            history.write(self._run.folder)
            self._send_heartbeat(time.monotonic())
        if state.collectives is not None:
            current.watchdog.collectives = state.collectives
            return
        current.watchdog.report(
            event.rank, time.monotonic(), state.step, state.phase, state.slow_until
        )
        if state.restored is not None and event.rank == 0:
            history.set_restored(state.restored, state.source or "the start")
            history.write(self._run.folder)
        if state.step is not None and history.add_step(state.step):
            self._lifecycle.reset_failures()
