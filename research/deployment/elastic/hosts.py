"""The hosts that take part, as reported by their agents, and the checks before a host may join.

The fingerprint of a launch must be equal on all hosts: code, versions and command.
"""

import hashlib
import time
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from research.base.paths import source_files
from research.deployment.elastic.messages import (
    Address,
    Connection,
    Fetch,
    Heartbeat,
    Hello,
    Log,
    RemoteFile,
    RunLocation,
    ToAgent,
)
from research.hosts.group.consistency import versions
from research.hosts.launcher.watchdog import heartbeat_seconds
from research.hosts.system.network import is_loopback
from research.run_folder.storage.memory.snapshot_files import (
    SnapshotPart,
    complete_snapshots,
    file_name,
)

Fingerprint = dict[str, str]


def fingerprint(command: list[str]) -> Fingerprint:
    """Returns the versions of packages, a digest of the code, the heartbeat and the command."""
    values = versions()
    values["code"] = _digest_of_code()
    values["heartbeat"] = f"{heartbeat_seconds()} s"
    values["command"] = " ".join(command)
    return values


def difference(
    host: str, values: Fingerprint, other_host: str, other_values: Fingerprint
) -> str | None:
    """Returns a sentence about the first difference between two hosts, or None."""
    for name, other_value in other_values.items():
        value = values.get(name, "none")
        if value == other_value:
            continue
        label = {"code": "code of research/", "heartbeat": "--heartbeat-seconds"}.get(name, name)
        return (
            f"host {host} has another {label} than host {other_host} "
            f"({value} and {other_value}): make them the same on every host"
        )
    return None


def _digest_of_code() -> str:
    root = Path(__file__).parents[2]
    digest = hashlib.sha256()
    for path in source_files():
        digest.update(str(path.relative_to(root)).encode() + b"\0" + path.read_bytes())
    return digest.hexdigest()[:12]


@dataclass
class Host:
    """A host, as the controller sees it."""

    name: str
    connection: Connection
    """Connection to its agent."""
    slots: int
    """Number of processes that it can run."""
    fingerprint: Fingerprint
    copy_port: int
    """Port on which it sends and receives copies of snapshots."""
    last_heard: float
    """Time of its last message (monotonic seconds)."""
    free: int = 0
    """Number of slots for workers of the next generation."""
    ready: int = 0
    """Number of free slots whose standby worker is ready."""
    snapshots: list[SnapshotPart] = field(default_factory=list)
    """Snapshot files in its memory."""
    ranks: list[int] = field(default_factory=list)
    """Ranks of its workers in the current generation."""
    stopped: tuple[int, ...] = ()
    """Those of them that a signal has stopped."""
    leaving: str | None = None
    """Signal that asked the host to leave."""
    all_ended: bool = True
    """Whether all its workers of the current generation have ended."""
    fetched: bool = False
    """Whether it has its part of the snapshot from which the generation starts."""
    is_known: bool = False
    """Whether one of its workers has read the config, and counted its devices."""
    contested_since: float | None = None
    """Time at which another host first wanted to join with the same name (monotonic seconds)."""


class Hosts:
    """All hosts, in the order in which they joined."""

    def __init__(self) -> None:
        self._by_connection: dict[Connection, Host] = {}
        self._logged: set[str] = set()

    def __iter__(self) -> Any:
        return iter(list(self._by_connection.values()))

    def __len__(self) -> int:
        return len(self._by_connection)

    def of(self, connection: Connection) -> Host | None:
        """Returns the host at the other end of `connection`."""
        return self._by_connection.get(connection)

    def with_rank(self, rank: int) -> Host | None:
        """Returns the host of the worker with this rank."""
        return next((host for host in self if rank in host.ranks), None)

    def participants(self) -> list[Host]:
        """Returns the hosts with workers in the current generation."""
        return [host for host in self if host.ranks]

    def free(self) -> int:
        """Returns the number of free slots on all hosts."""
        return sum(host.free for host in self)

    def summary(self) -> str:
        """Returns the names of the hosts, with their free slots."""
        return ", ".join(f"{host.name} with {host.free}" for host in self) or "none"

    def own_address(self) -> str:
        """Returns the address at which the hosts reach the controller's machine."""
        return min((host.connection.address for host in self), key=is_loopback)

    def address(self, host: Host) -> str:
        """Returns the address at which the other hosts reach `host`."""
        return self.own_address() if is_loopback(host.connection.peer) else host.connection.peer

    def _copy_address(self, host: Host) -> Address:
        return Address(self.address(host), host.copy_port)

    def may_be_replaced(self, name: str, seconds: float) -> bool:
        """Returns whether a host has this name, but may be dead, as when a new pod replaces it.

        It is alive if it still sends `seconds` after the first of these calls.
        """
        for host in self:
            if host.name == name:
                host.contested_since = host.contested_since or time.monotonic()
                if host.last_heard < host.contested_since + seconds:
                    return True
                host.contested_since = None
        return False

    def add(self, connection: Connection, hello: Hello) -> str | None:
        """Adds the host that sent `hello`. Returns None, or a sentence that says why it cannot
        join."""
        name, fingerprint = hello.host, hello.fingerprint
        for other in self:
            if other.name == name:
                return f"there is already a host {name}: give every host its own --host name"
            problem = difference(name, fingerprint, other.name, other.fingerprint)
            if problem is not None:
                return problem
        self._by_connection[connection] = Host(
            name, connection, hello.slots, fingerprint, hello.copy_port, time.monotonic()
        )
        return None

    def remove(self, host: Host) -> None:
        """Removes a host that has gone, and closes its connection."""
        self._by_connection.pop(host.connection, None)
        host.connection.close()

    def send(self, message: ToAgent) -> None:
        """Sends a message to all hosts."""
        for host in self:
            host.connection.send(message)

    def log(self, text: str, once: bool = False) -> None:
        """Prints a line on every host. With `once`, skips a line that was already printed."""
        if not (once and text in self._logged):
            self._logged.add(text)
            self.send(Log(text))

    def send_heartbeat(self, run: RunLocation | None, steady: bool) -> None:
        """Sends a heartbeat to all hosts. It names the next host, which stores copies of
        snapshots."""
        hosts = list(self)
        for host, next_host in zip(hosts, hosts[1:] + hosts[:1], strict=True):
            copies_to = None if next_host is host else self._copy_address(next_host)
            host.connection.send(Heartbeat(run, copies_to, steady))

    def request_newest_snapshot(self, ticket: int) -> int | None:
        """Asks the hosts to fetch the files that they lack of the newest complete snapshot. Returns
        its step, or None if no snapshot is complete. The answers contain `ticket`."""
        snapshots = [file for host in self for file in host.snapshots]
        # Other processes may be ahead of process 0, which logs a step before it takes a snapshot.
        # To continue from theirs would leave a gap in the metrics.
        logged = {file.version for file in snapshots if file.rank == 0}
        recent = complete_snapshots(snapshots)[:3]
        for version in ([each for each in recent if each in logged] or recent)[:1]:
            for host in self.participants():
                parts = {file.part for file in host.snapshots if file.version == version}
                missing = []
                for other in self:
                    for file in other.snapshots:
                        if file.version == version and file.part not in parts:
                            parts.add(file.part)
                            name = file_name(file.generation, file.step, file.rank)
                            missing.append(RemoteFile(self._copy_address(other), name))
                host.connection.send(Fetch(tuple(missing), ticket))
            return version[0]
        return None
