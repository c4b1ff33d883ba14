"""The snapshots in the memory of this host, and their copies on the next host.

Each host stores the copies of one other host, and fetches missing files. A connection carries one
file: a `Put` and the content, which is answered by one byte, or a `Get`, which is answered by the
size and the content.
"""

import contextlib
import shutil
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from threading import Lock, Thread
from typing import IO, Annotated

from research.base.configuration import Range
from research.base.file_status import exists, is_dir
from research.base.object_store import address_of
from research.base.paths import is_address
from research.base.private_folders import check_private, make_private
from research.deployment.elastic.channel import SEND_SECONDS, Channel, Credentials, Listener
from research.deployment.elastic.messages import (
    Address,
    RemoteFile,
    RunLocation,
    decode,
    encode,
)
from research.deployment.elastic.options import Options
from research.errors import UserError
from research.hosts.launcher.launch import resumed_folder
from research.run_folder.storage.memory import snapshot_files
from research.run_folder.storage.memory.snapshot_files import SnapshotPart, claim
from research.run_folder.storage.remote_runs import working_folder

CHUNK_BYTES = 2**20
MAX_REQUEST_BYTES = 4096
STORED = b"+"


@dataclass(frozen=True)
class Put:
    """A request to store a file, whose content follows."""

    name: str
    size: Annotated[int, Range("0 or more, and below 2^63", lambda x: 0 <= x < 2**63)]


@dataclass(frozen=True)
class Get:
    """A request to send a file."""

    name: str


def serve_copies(
    address: str, credentials: Credentials, current_folder: Callable[[], Path | None]
) -> Listener:
    """Stores copies of another host's snapshots, and sends files on request. `current_folder()`
    returns the folder of the snapshots, or None while the run is not known."""

    def handle(channel: Channel) -> None:
        folder = current_folder()
        with channel, contextlib.suppress(OSError, UserError):
            request = decode(Put | Get, channel.receive(MAX_REQUEST_BYTES, SEND_SECONDS))
            if folder is None or not snapshot_files.NAME.fullmatch(request.name):
                return
            if isinstance(request, Put):
                _receive(channel, folder, request.name, request.size)
                channel.write(STORED)
            else:
                content = _read(folder / request.name)
                channel.write(len(content).to_bytes(8, "big"))
                channel.write(content)

    return Listener((address, 0), credentials, handle)


def put(credentials: Credentials, address: Address, path: Path) -> bool:
    """Sends a copy of the file to another host. Returns whether that host has stored it."""
    with contextlib.suppress(OSError):
        content = _read(path)
        with credentials.connect((address.host, address.port)) as channel:
            channel.send(encode(Put(path.name, len(content))))
            channel.write(content)
            return channel.read(1, SEND_SECONDS) == STORED
    return False


def get(credentials: Credentials, address: Address, name: str, folder: Path) -> bool:
    """Fetches a file from another host. Returns whether that succeeded."""
    if not snapshot_files.NAME.fullmatch(name):
        return False
    with (
        contextlib.suppress(OSError),
        credentials.connect((address.host, address.port)) as channel,
    ):
        channel.send(encode(Get(name)))
        _receive(channel, folder, name, int.from_bytes(channel.read(8, SEND_SECONDS), "big"))
        return True
    return False


def _read(path: Path) -> bytes:
    check_private(path.parent)
    check_private(path)
    content = path.read_bytes()
    if not exists(path):  # a newer snapshot has replaced it while we read
        raise FileNotFoundError(path)
    return content


def _receive(channel: Channel, folder: Path, name: str, size: int) -> None:
    """Stores a file. Raises OSError if there is no room for it, if the folder belongs to another
    user, or if the connection ends."""
    make_private(folder)
    if size > shutil.disk_usage(folder).free:
        raise OSError(f"{folder} has no room for {name}")
    incomplete = folder / f".{name}.receiving"
    try:
        with open(incomplete, "wb") as file:
            while size:
                chunk = channel.read(min(size, CHUNK_BYTES), SEND_SECONDS)
                file.write(chunk)
                size -= len(chunk)
        incomplete.replace(folder / name)
    finally:
        incomplete.unlink(missing_ok=True)


class HostSnapshots:
    """The snapshots of the run on this host."""

    def __init__(self, options: Options, credentials: Credentials):
        self.run = _resumed_run(options.command)
        """Where the run is, or None while it is not known."""
        self._host, self._credentials = options.host, credentials
        self._copies_to: Address | None = None
        self._sending: dict[Address, Lock] = {}
        self._claim: IO[str] | None = None
        self._server: Listener | None = None

    def serve(self, address: str) -> int:
        """Sends and receives copies at an address of this host. Returns the port."""
        if self._server is None:
            self._server = serve_copies(address, self._credentials, self._folder)
        return self._server.port

    def update(self, run: RunLocation | None, copies_to: Address | None) -> None:
        """Records where the run is, and which host receives copies. Claims the snapshots as soon as
        there are any."""
        self.run, self._copies_to = run or self.run, copies_to
        folder = self._folder()
        if self._claim is None and self.run is not None and folder is not None and is_dir(folder):
            with contextlib.suppress(OSError):  # tries again at the next update
                self._claim = claim(folder, str(working_folder(self.run.folder).absolute()))

    def parts(self) -> tuple[SnapshotPart, ...] | None:
        """Returns the files of this run, or None while it is not known."""
        folder = self._folder()
        if folder is None or self.run is None:
            return None
        return tuple(
            SnapshotPart(file.generation, file.step, file.rank, file.part, file.parts)
            for file in snapshot_files.list_files(folder)
            if file.identity == self.run.identity
        )

    def fetch(self, files: tuple[RemoteFile, ...]) -> bool:
        """Fetches the missing files from other hosts. Returns whether all are here."""
        folder = self._folder()
        return folder is not None and all(
            exists(folder / file.name) or get(self._credentials, file.address, file.name, folder)
            for file in files
        )

    def copy_new(self, generation: int, step: int, rank: int) -> None:
        """Removes old snapshots, and starts to send a copy of a new one to the next host.

        One file is sent at a time. A file that is replaced before its turn is left out.
        """
        folder, copies_to = self._folder(), self._copies_to
        if folder is None:
            return
        snapshot_files.remove_old(folder, generation)
        if copies_to is None:
            return
        path = folder / snapshot_files.file_name(generation, step, rank)
        turn = self._sending.setdefault(copies_to, Lock())

        def send() -> None:
            with turn:
                put(self._credentials, copies_to, path)

        Thread(target=send, name="copy", daemon=True).start()

    def clear(self) -> None:
        """Removes all snapshots of the run."""
        if (folder := self._folder()) is not None:
            with contextlib.suppress(OSError):
                snapshot_files.clear(folder)

    def close(self) -> None:
        """Stops sending copies. Other programs may then remove the snapshots."""
        for resource in (self._server, self._claim):
            if resource is not None:
                resource.close()

    def _folder(self) -> Path | None:
        if self.run is None:
            return None
        run = working_folder(self.run.folder)
        return snapshot_files.snapshot_folder(self.run.identity, run, self._host)


def _resumed_run(command: list[str]) -> RunLocation | None:
    """Returns the location of the run that the command resumes, or None. Hosts may have
    its snapshots in memory."""
    if (folder := resumed_folder(command)) is None:
        return None
    place = address_of(folder) if is_address(folder) else str(folder.absolute())
    with contextlib.suppress(OSError):
        return RunLocation((working_folder(place) / ".identity").read_text(), place)
    return None
