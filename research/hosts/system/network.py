"""The addresses and sockets through which processes reach each other.

A host cannot look up its own address: Debian and Ubuntu map its name to 127.0.1.1, and it may have
several networks. So addresses come from the routes between the hosts.

Processes on one machine reach their coordinator through a Unix socket. JAX's coordination service
has no authentication. Every user of the machine can reach a port, but not a socket in a folder of
mode 0700.

Gloo carries the collectives of CPU processes, and its send buffers need a repair. A reduce-scatter
sets the buffer of its connection to the size of its message. If that holds less than two TCP
segments, each part of a later, larger message waits 40 ms for a delayed acknowledgement. Segments
between the processes of one host have 64 KiB. Gloo has no option for this, and does not expose its
sockets.
"""

import contextlib
import ctypes
import fcntl
import ipaddress
import os
import re
import shutil
import socket
import tempfile
from pathlib import Path

from research.base.file_status import exists


def host_name() -> str:
    """Returns the name of this host for messages."""
    return os.environ.get("RESEARCH_HOST") or socket.gethostname()


def is_loopback(host: str) -> bool:
    """Returns whether a name or address means "this machine" on every machine."""
    try:
        return ipaddress.ip_address(host.strip("[]")).is_loopback
    except ValueError:
        return host == "localhost"


def listening_address(name: str, address: str) -> str:
    """Returns where to listen for hosts that connect to `name`, which has `address` on this host.

    If a host's name leads to the loopback here, the others know it by another address.
    """
    return "0.0.0.0" if is_loopback(address) and not is_loopback(name) else address


def route_to(host: str) -> tuple[str, str] | None:
    """Returns the addresses of this host and of `host` on the route between them. Sends nothing.

    Returns None if `host` is on the loopback, or if there is no route.
    """
    try:
        candidates = socket.getaddrinfo(host.strip("[]"), 1, type=socket.SOCK_DGRAM)
        family, kind, _, _, address = candidates[0]
        with socket.socket(family, kind) as probe:
            probe.connect(address)
            own = probe.getsockname()[0]
    except OSError:
        return None
    return None if is_loopback(own) else (own, str(address[0]))


def own_address(name: str) -> str | None:
    """Returns the address of `name`, if this host has it and other hosts can use it.

    Returns None for a name that leads to the loopback here, or to a router that forwards the port.
    The other hosts then arrive at an address that this host cannot know.
    """
    route = route_to(name)
    if route is None:
        return None
    own, named = route
    return own if own == named and not ipaddress.ip_address(own).is_link_local else None


PREFIX = "research-socket-"

MAX_FOLDER_LENGTH = 60
"""Maximum length of the temporary folder's name. Systems limit the path of a socket to about 100
bytes."""


class PrivateSocket:
    """The address of a Unix socket that only this user can reach, until `close`."""

    def __init__(self) -> None:
        parent = _temporary_folder()
        _remove_abandoned(parent)
        while True:
            self._folder = Path(tempfile.mkdtemp(prefix=PREFIX, dir=parent))  # has mode 0700
            with contextlib.suppress(FileNotFoundError):
                # The lock ends with this process. It tells other launches that the folder is used.
                self._lock = os.open(self._folder, os.O_RDONLY)
                with contextlib.suppress(OSError):  # without flock, nobody removes the folder
                    fcntl.flock(self._lock, fcntl.LOCK_EX)
                if exists(self._folder):
                    break
                os.close(self._lock)  # another launch removed the folder before it was locked
        self.address = f"unix:{self._folder}/s"

    def close(self) -> None:
        """Removes the socket and its folder."""
        shutil.rmtree(self._folder, ignore_errors=True)
        os.close(self._lock)


def is_unix(address: str) -> bool:
    """Returns whether a coordinator's address is that of a Unix socket."""
    return address.startswith("unix:")


def _temporary_folder() -> Path:
    """Returns the temporary folder, or /tmp if its name is too long for a socket or has characters
    with a meaning in addresses."""
    folder = tempfile.gettempdir()
    is_usable = re.fullmatch(r"/[\w./+-]*", folder, re.ASCII) and len(folder) <= MAX_FOLDER_LENGTH
    return Path(folder if is_usable else "/tmp")


def _remove_abandoned(parent: Path) -> None:
    """Removes this user's folders whose launches were killed."""
    for folder in parent.glob(f"{PREFIX}*"):
        with contextlib.suppress(OSError):
            if folder.is_symlink() or folder.stat().st_uid != os.getuid():
                continue
            lock = os.open(folder, os.O_RDONLY)
            try:
                fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
                shutil.rmtree(folder)
            finally:
                os.close(lock)


SEGMENTS = 4
"""Number of TCP segments that a send buffer must hold."""
WIDE = 2**22
"""Number of bytes of a repaired buffer. The system's `wmem_max` may lower it."""

_libc = ctypes.CDLL(None)


def widen_send_buffers() -> None:
    """Widens the send buffers of this process that are too small. Works only on Linux."""
    with contextlib.suppress(OSError):
        for descriptor in map(int, os.listdir("/proc/self/fd")):
            segment = _option(descriptor, socket.IPPROTO_TCP, socket.TCP_MAXSEG)
            if _option(descriptor, socket.SOL_SOCKET, socket.SO_SNDBUF) < SEGMENTS * segment:
                size = ctypes.byref(ctypes.c_int(WIDE))
                _libc.setsockopt(descriptor, socket.SOL_SOCKET, socket.SO_SNDBUF, size, 4)


def _option(descriptor: int, level: int, name: int) -> int:
    """Returns an option of a socket, or 0 for other files. Python's `socket` would own the file."""
    value, length = ctypes.c_int(0), ctypes.c_uint(4)
    _libc.getsockopt(descriptor, level, name, ctypes.byref(value), ctypes.byref(length))
    return value.value
