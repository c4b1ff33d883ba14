"""Connects the doctor's processes as a group, which continues without those that stop answering.

The processes connect to process 0, at the address that a run's coordinator would have.

Connections use the TLS of elastic launches. On one machine, the key is random. Between hosts, it is
RESEARCH_SECRET. Without that, it follows from the port: like JAX's coordinator, process 0 then
accepts whoever can reach it.
"""

import contextlib
import json
import os
import re
import secrets
import socket
import ssl
import time
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from queue import Empty, SimpleQueue
from typing import Any, NamedTuple

from research.base.private_folders import write_private
from research.base.threads import within
from research.deployment.elastic.channel import HANDSHAKE_SECONDS, Channel, Credentials, Listener
from research.deployment.elastic.options import parse_address
from research.hosts.group.ranks import Placement
from research.hosts.system.network import is_loopback, is_unix, own_address
from research.tools.doctor.probe import reason
from research.tools.doctor.report import FORMAT, Report, named

MAX_MESSAGE_BYTES = 2**24

SLACK_SECONDS = 10.0
"""Time by which an answer may come later than the limit of its test."""


class Member(NamedTuple):
    """A process of the group."""

    host: str
    address: str  # from which it has connected; empty for those on the host of process 0


@dataclass
class Group:
    """Process 0 has a connection to each other process, and passes their findings on."""

    process: int
    expected: int
    """Number of processes that were started."""
    members: dict[int, Member]
    credentials: Credentials
    channels: dict[int, Channel] = field(default_factory=dict)
    report: Report = field(default_factory=Report)
    _gathered_at: float = field(default_factory=time.monotonic)

    @property
    def leader(self) -> int:
        """The process that reports: process 0, or this one if it has no connection to it."""
        return min(self.members)

    @property
    def is_leader(self) -> bool:
        """Whether this process reports."""
        return self.process == self.leader

    def by_host(self, values: dict[int, Any]) -> Iterator[tuple[str, Any]]:
        """Yields the host and the value of each process, for the newest result of `gather`."""
        return ((self.members[process].host, value) for process, value in values.items())

    def gather(self, value: Any, seconds: float = 0.0) -> dict[int, Any]:
        """Returns the JSON `value` of every member, by process. All have to call it equally often.

        `seconds` is the time that they may have worked since the last call. A process that takes
        much longer leaves the group, with a problem in the report.
        """
        deadline = max(self._gathered_at + seconds, time.monotonic()) + SLACK_SECONDS
        values = {self.process: value}
        if self.is_leader:
            for process, channel in sorted(self.channels.items()):
                with self._or_lose(process):
                    values[process] = receive(channel, deadline)
            self.announce(list(values.items()))
        else:
            with self._or_lose(0):
                send(self.channels[0], value)
                values = dict(self.listen(deadline + SLACK_SECONDS))
        self.members = {process: self.members[process] for process in values}
        self._gathered_at = time.monotonic()
        return values

    def announce(self, value: Any) -> None:
        """Sends a value from process 0 to all others, with the problems that it knows."""
        for channel in self.channels.values():
            with contextlib.suppress(OSError):  # the next `gather` finds it missing
                send(channel, [value, self.report.problems])

    def listen(self, deadline: float) -> Any:
        """Returns what process 0 announces. Raises OSError at the `deadline` (monotonic clock)."""
        value, self.report.problems = receive(self.channels[0], deadline)
        return value

    def close(self) -> None:
        """Closes all connections."""
        for channel in self.channels.values():
            channel.close()

    @contextlib.contextmanager
    def _or_lose(self, process: int) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            self.channels.pop(process).close()
            self.report.problem(
                f"process {process} on host {self.members[process].host} stopped answering "
                f"({reason(error)}): check this host's network, its memory and its system log"
            )


def send(channel: Channel, value: Any) -> None:
    """Sends a value as JSON."""
    channel.send(json.dumps(value).encode())


def receive(channel: Channel, deadline: float, max_bytes: int = MAX_MESSAGE_BYTES) -> Any:
    """Returns the next value. Raises OSError for anything else, or at the `deadline`."""
    with contextlib.suppress(ValueError, RecursionError):
        return json.loads(channel.receive(max_bytes, max(deadline - time.monotonic(), 0)))
    raise ConnectionError("its message cannot be read")


MAX_GREETING_BYTES = 1024


def join(
    place: Placement | None, host: str, secret: bytes | None, seconds: float, report: Report
) -> Group:
    """Returns the group of the processes that connect within `seconds`, and reports the others."""
    if place is None or is_unix(place.coordinator):
        secret = secrets.token_bytes(32)
    elif secret is None:
        secret = f"doctor at port {place.coordinator.rpartition(':')[2]}".encode()
    process, expected = (0, 1) if place is None else (place.process, place.processes)
    group = Group(process, expected, {process: Member(host, "")}, Credentials(secret), {}, report)
    if place is None or expected == 1:
        return group
    try:
        if process == 0:
            _admit(group, place.coordinator, secret, seconds)
        else:
            _connect(group, place.coordinator, seconds)
    except OSError as error:
        group.close()
        group.channels = {}
        action = "listen" if process == 0 else "reach process 0"
        report.problem(
            f"process {process} on host {host} cannot {action} at {place.coordinator} "
            f"({reason(error)}): {_fix(error, process)}"
        )
    return group


def _fix(error: OSError, process: int) -> str:
    if isinstance(error, socket.gaierror):
        return "add this name to DNS or /etc/hosts, or set RESEARCH_COORDINATOR to ADDRESS:PORT"
    if process == 0:
        return "set RESEARCH_COORDINATOR to this host's name and a free port, on all hosts"
    if isinstance(error, ssl.SSLError):
        return "give all hosts the same RESEARCH_SECRET, and a port that no other program uses"
    return "check that process 0 runs there, and that routes and firewalls allow this port"


def _port_file(coordinator: str) -> Path:
    """Returns the file with the port and the key, in the private folder of a launch's socket."""
    return Path(coordinator.removeprefix("unix:") + ".doctor")


def _connect(group: Group, coordinator: str, seconds: float) -> None:
    def attempt() -> Channel:
        if not is_unix(coordinator):
            return group.credentials.connect(parse_address(coordinator))
        port, key = json.loads(_port_file(coordinator).read_text())
        group.credentials = Credentials(bytes.fromhex(key))
        return group.credentials.connect(("127.0.0.1", port))

    deadline, refusal = time.monotonic() + seconds, None
    while not group.channels:
        try:
            group.channels[0] = within(2 * HANDSHAKE_SECONDS, attempt)
        except OSError as error:
            refusal = error if isinstance(error, ssl.SSLError) else refusal
            if time.monotonic() > deadline:
                raise refusal or error from None  # process 0 may have stopped listening since
            time.sleep(0.2)
    host = group.members[group.process].host
    send(group.channels[0], [FORMAT, host, group.process, group.expected])
    members = group.listen(time.monotonic() + seconds + SLACK_SECONDS)
    group.members = {process: Member(*member) for process, member in members}


def _admit(group: Group, coordinator: str, secret: bytes, seconds: float) -> None:
    arrivals: SimpleQueue[tuple[Channel, Any]] = SimpleQueue()

    def greet(channel: Channel) -> None:
        try:
            limit = time.monotonic() + HANDSHAKE_SECONDS
            arrivals.put((channel, receive(channel, limit, MAX_GREETING_BYTES)))
        except OSError:
            channel.close()

    name, port = ("127.0.0.1", 0) if is_unix(coordinator) else parse_address(coordinator)
    deadline = time.monotonic() + seconds
    with contextlib.ExitStack() as stack:
        address = name if is_loopback(name) else own_address(name)  # as a run's coordinator
        listener = Listener((address or "", port), group.credentials, greet)
        stack.callback(listener.close)
        if is_unix(coordinator):
            content = json.dumps([listener.port, secret.hex()]).encode()
            write_private(_port_file(coordinator), content)
            stack.callback(_port_file(coordinator).unlink)
        elif address is None:
            with contextlib.suppress(OSError):  # this host has no IPv6
                stack.callback(Listener(("::", port), group.credentials, greet).close)
        while len(group.members) < group.expected and (left := deadline - time.monotonic()) > 0:
            with contextlib.suppress(Empty):
                _add(group, *arrivals.get(timeout=left))
    if missing := [process for process in range(group.expected) if process not in group.members]:
        present = {member.host.partition(".")[0] for member in group.members.values()}
        absent = [host for host in planned_hosts() if host.partition(".")[0] not in present]
        group.report.problem(
            f"{named(missing, 'process', 'processes')} of {group.expected}"
            f"{f' on {named(absent)}' if absent else ''} did not reach host "
            f"{group.members[0].host} at {coordinator} within {seconds:g} s: check that the "
            "command starts there, and read its output, or wait longer with --join-seconds"
        )
    group.announce(sorted(group.members.items()))


def _add(group: Group, channel: Channel, greeting: Any) -> None:
    match greeting:
        case [version, str(host), int(process), int(expected)] if version == FORMAT:
            if expected != group.expected or not 0 <= process < expected:
                problem = (
                    f"host {host} expects {expected} processes, but host {group.members[0].host} "
                    f"expects {group.expected}: set the same RESEARCH_PROCESSES on all hosts"
                )
            elif process in group.members:
                problem = (
                    f"host {host} and host {group.members[process].host} both run process "
                    f"{process}: give each process its own RESEARCH_PROCESS"
                )
            else:
                is_here = is_loopback(channel.peer) or channel.peer == channel.address
                group.members[process] = Member(host, "" if is_here else channel.peer)
                group.channels[process] = channel
                return
        case _:
            problem = f"host {channel.peer} has another version of Reigen: install the same one"
    if len(group.report.problems) < group.expected:  # any number of strangers may connect
        group.report.problem(problem)
    channel.close()


def planned_hosts(environment: Mapping[str, str] = os.environ) -> list[str]:
    """Returns the hosts that SLURM or a TPU slice names, as in `gpu[08-10,12],login`."""
    nodes = environment.get("SLURM_STEP_NODELIST") or environment.get("TPU_WORKER_HOSTNAMES", "")
    return [host for text in re.findall(r"(?:[^,\[]|\[.*?\])+", nodes) for host in _expand(text)]


def _expand(pattern: str) -> list[str]:
    match = re.fullmatch(r"(.*?)\[([\d,-]+)\](.*)", pattern)
    if match is None:
        return [pattern]
    return [
        f"{match[1]}{number:0{len(first)}}{rest}"
        for first, last in re.findall(r"(\d+)(?:-(\d+))?", match[2])
        for number in range(int(first), int(last or first) + 1)
        for rest in _expand(match[3])
    ]
