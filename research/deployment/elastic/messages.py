"""The messages between the controller and the agents of the hosts, and their connection.

Each message is a record, and is checked on arrival as configs are. A wrong one ends its connection,
and nothing else. On a connection, a message is JSON.
"""

import contextlib
import json
import threading
import typing
from collections.abc import Callable
from dataclasses import dataclass, field, fields, replace
from typing import Any

from research.base.configuration import NonNegativeInt, PositiveInt, check, from_json, to_json
from research.deployment.elastic.channel import Channel
from research.errors import UserError
from research.run_folder.storage.memory.snapshot_files import SnapshotPart

# Parts of messages ----------------------------------------------------------------------------


@dataclass(frozen=True)
class RunLocation:
    """Where a run is."""

    identity: str
    folder: str
    """Folder of the run, or its address if it has one."""


@dataclass(frozen=True)
class Address:
    """An address of another host."""

    host: str
    port: PositiveInt


@dataclass(frozen=True)
class RemoteFile:
    """A snapshot file that another host has."""

    address: Address
    name: str


@dataclass(frozen=True)
class Requirements:
    """Settings of a config that the controller uses to place its run."""

    mesh: dict[str, int]
    """Number of devices along every axis; -1 for at most one of them."""
    replicas: int | None
    """Total number of replicas (None: one per device along `replica`)."""
    devices: PositiveInt
    """Number of devices per process."""
    batch: int | None = None
    """Number of examples in a batch (None: the algorithm does not split a batch over devices)."""
    microbatches: PositiveInt = 1
    snapshot_every: NonNegativeInt | None = None
    digest: str = ""
    """Digest of all settings."""
    device_kind: str = "cpu"
    sees_run: bool = False
    """Whether the host finds the run that the command continues."""


@dataclass(frozen=True)
class WorkerState:
    """The state that a worker has reported. Missing fields are None."""

    phase: str | None = None
    step: int | None = None
    """Last completed step."""
    slow_until: int | None = None
    """Last step that may be slow, because something runs for the first time."""
    at: int | None = None
    """Step at which it has finished or stopped."""
    reason: str | None = None
    """Why it has stopped."""
    identity: str | None = None
    folder: str | None = None
    address: str | None = None
    """Address of a run in an object store. Each host may then have another `folder`."""
    restored: int | None = None
    """Step from which it continues."""
    source: str | None = None
    """Source of that state: snapshot or checkpoint."""
    snapshot: int | None = None
    """Step of its newest snapshot."""
    collectives: str | None = None
    """Collectives of the compiled step."""
    failed: str | None = None
    """A user's mistake, or another error that would come again."""
    status: int | None = None
    """Exit status after this error."""
    lacks_upload: bool | None = None
    """Whether the last checkpoint has not reached the run's address."""

    def updated(self, newer: "WorkerState") -> "WorkerState":
        """Returns this state, with the fields that `newer` has in their place."""
        values = {each.name: getattr(newer, each.name) for each in fields(newer)}
        return replace(self, **{name: v for name, v in values.items() if v is not None})


# From an agent to the controller --------------------------------------------------------------


@dataclass(frozen=True)
class Hello:
    """First message of an agent, which wants to join."""

    host: str
    slots: PositiveInt
    fingerprint: dict[str, str]
    copy_port: PositiveInt
    run: RunLocation | None


@dataclass(frozen=True)
class HostStatus:
    """The heartbeat of a host."""

    free: NonNegativeInt
    ready: NonNegativeInt
    snapshots: tuple[SnapshotPart, ...] | None
    """Snapshot files in its memory (None: its workers train)."""
    stopped: tuple[int, ...] = ()
    """Ranks that a signal such as SIGSTOP has stopped."""
    ended: NonNegativeInt | None = None
    """Its last generation, once all its workers have ended."""
    leaving: str | None = None
    """Signal that has asked the host to leave."""


@dataclass(frozen=True)
class WorkerReady:
    """A worker has read the config, and waits."""

    requirements: Requirements


@dataclass(frozen=True)
class WorkerReport:
    """A change of a worker's state."""

    rank: NonNegativeInt
    generation: NonNegativeInt
    pid: int
    state: WorkerState


@dataclass(frozen=True)
class StartFailed:
    """Workers fail before they can train."""

    reason: str
    status: int = 1


@dataclass(frozen=True)
class WorkerEnded:
    """A worker has ended, and its agent has not killed it."""

    rank: NonNegativeInt
    generation: NonNegativeInt
    status: int
    """Exit status; negative signal number if a signal ended it."""
    host: str = ""
    pid: int = 0
    state: WorkerState = field(default_factory=WorkerState)
    last_lines: tuple[str, ...] = ()


@dataclass(frozen=True)
class Fetched:
    """A host has tried to fetch snapshot files."""

    ticket: int
    success: bool


# From the controller to an agent --------------------------------------------------------------


@dataclass(frozen=True)
class Heartbeat:
    """The heartbeat of the controller."""

    run: RunLocation | None
    copies_to: Address | None
    """Host that stores copies of this host's snapshots."""
    steady: bool
    """Whether the workers train, so that others may start."""


@dataclass(frozen=True)
class Log:
    """A line for the user."""

    text: str


@dataclass(frozen=True)
class Exit:
    """The launch ends."""

    status: int
    text: str = ""
    clean: bool = False
    """Whether to delete the snapshots."""


@dataclass(frozen=True)
class Fetch:
    """Fetch these snapshot files."""

    files: tuple[RemoteFile, ...]
    ticket: int


@dataclass(frozen=True)
class Start:
    """Start the workers of a generation. Every agent makes their command from its own command
    line."""

    generation: NonNegativeInt
    ranks: tuple[int, ...]
    """Ranks on this host."""
    hosts: tuple[str, ...]
    """Name of the host of every rank."""
    mesh: dict[str, int] | None
    """Size of every mesh axis (None: the run's own)."""
    coordinator: str
    """Address of JAX's coordination service."""
    snapshot: int
    """Step of the snapshot from which the generation starts; -1 without one."""
    run: RunLocation | None
    has_config: bool
    """Whether the run folder has a config, so that the run can be resumed."""
    address: str = ""
    """Address at which the other hosts reach this one; empty if there are none."""


@dataclass(frozen=True)
class Stop:
    """Ask the workers to save and stop at a common step."""

    reason: str


@dataclass(frozen=True)
class Kill:
    """Kill the workers of the current generation."""


@dataclass(frozen=True)
class Pause:
    """Start no worker in the slot of this rank for a while."""

    rank: int


@dataclass(frozen=True)
class WriteStacks:
    """Ask the workers to write their stacks."""


ToController = Hello | HostStatus | WorkerReady | WorkerReport | StartFailed | WorkerEnded | Fetched
ToAgent = Heartbeat | Log | Exit | Fetch | Start | Stop | Kill | Pause | WriteStacks
ControlMessage = ToController | ToAgent


MAX_MESSAGE_BYTES = 2**22


def encode(message: Any) -> bytes:
    """Returns the message as JSON."""
    return json.dumps(to_json(message)).encode()


def decode(kinds: Any, content: bytes) -> Any:
    """Returns the message, which must be one of `kinds` (a union). Raises UserError for anything
    else."""
    try:
        message = from_json(kinds, json.loads(content), "message")
    except (ValueError, TypeError, RecursionError) as error:
        raise UserError(f"this is no message: {error}") from error
    if type(message) not in typing.get_args(kinds):
        raise UserError("this is no message")
    check(message, "message")
    return message


class Connection:
    """One end of a connection. A thread passes every message to `receive`, and None at the end."""

    def __init__(self, channel: Channel, kinds: Any, receive: Callable[["Connection", Any], None]):
        """`kinds` is the union of the messages that may arrive: `ToController` or `ToAgent`."""
        self._channel, self._kinds, self._receive = channel, kinds, receive
        self.address = channel.address
        """Address of this host, as the other side can reach it."""
        self.peer = channel.peer
        """Address of the host on the other side."""
        threading.Thread(target=self._read, name="connection", daemon=True).start()

    def send(self, message: ControlMessage) -> None:
        """Sends a message. If that fails, the connection ends, and `receive` gets None."""
        try:
            self._channel.send(encode(message))
        except OSError:
            self.close()

    def close(self) -> None:
        """Closes the connection on both sides."""
        self._channel.close()

    def _read(self) -> None:
        with contextlib.suppress(OSError, UserError):
            while True:
                self._receive(self, decode(self._kinds, self._channel.receive(MAX_MESSAGE_BYTES)))
        self.close()
        self._receive(self, None)
