"""Authenticated and encrypted connections between the hosts of a launch.

They use TLS 1.3 with a pre-shared key, which every host derives from the launch's secret. Each side
proves that it has this key, and accepts no certificate. So whoever does not know the secret can
neither connect nor pretend to be a host, and cannot read, change or repeat what is sent.

A stranger can still open connections. `Listener` therefore limits the number and the time of
handshakes. Nothing that a stranger sends reaches our own code before the handshake has succeeded.

Whoever knows the secret belongs to the launch. One host needs none: its launch makes a secret in
memory. Several hosts get the same 32 bytes as 64 hexadecimal digits, from RESEARCH_SECRET in the
environment or from a file that only its owner may read.
"""

import contextlib
import hmac
import os
import re
import secrets
import select
import socket
import ssl
import stat
import threading
import time
from collections.abc import Callable, MutableMapping
from functools import partial
from pathlib import Path
from typing import Any

from research.errors import UserError

VARIABLE = "RESEARCH_SECRET"
SECRET_BYTES = 32
ADVICE = "`openssl rand -hex 32` makes one"


def read_secret(
    file: Path | None, environment: MutableMapping[str, str] = os.environ
) -> bytes | None:
    """Returns the secret that the user gives, or None if there is none.

    Removes it from the environment, so that no worker inherits it. Raises UserError for a file that
    others can read, and for text that is no secret.
    """
    given = environment.pop(VARIABLE, None)
    if file is None:
        return None if given is None else _parse(given, VARIABLE)
    try:
        with open(file, encoding="ascii") as text:
            if not _is_private(os.fstat(text.fileno())):
                raise UserError(
                    f"--secret-file {file} can be read by other users: run `chmod 600 {file}`, and "
                    f"make a new secret ({ADVICE})"
                )
            return _parse(text.read(4096), f"--secret-file {file}")
    except (OSError, UnicodeDecodeError) as error:
        reason = getattr(error, "strerror", None) or "it is not text"
        raise UserError(f"--secret-file {file} cannot be read: {reason}") from error


def new_secret() -> bytes:
    """Returns a secret for a launch on one host."""
    return secrets.token_bytes(SECRET_BYTES)


def _is_private(file: os.stat_result) -> bool:
    # Kubernetes mounts a Secret as root's file, which the pod reads through its `fsGroup`.
    is_in_pod = "KUBERNETES_SERVICE_HOST" in os.environ
    is_mounted = is_in_pod and file.st_uid == 0 and file.st_gid in (os.getegid(), *os.getgroups())
    return not stat.S_IMODE(file.st_mode) & (0o037 if is_mounted else 0o077)


def _parse(text: str, source: str) -> bytes:
    if not re.fullmatch(rf"[0-9a-fA-F]{{{2 * SECRET_BYTES}}}", text.strip()):
        raise UserError(
            f"{source} must be {2 * SECRET_BYTES} hexadecimal digits, the same on every host: "
            f"{ADVICE}"
        )
    return bytes.fromhex(text.strip())


HANDSHAKE_SECONDS = 5.0
"""Time after which a connection without a finished handshake is closed."""

MAX_HANDSHAKES = 64
"""Number of unfinished handshakes. The oldest is closed if there is one more, so that idle
connections cannot keep a host out."""

SEND_SECONDS = 20.0
"""Time for the other side to accept data, or to send more of a message that it has begun."""

CHUNK = 2**20


class Credentials:
    """The key of a launch, as TLS needs it."""

    def __init__(self, secret: bytes):
        key = hmac.digest(secret, b"reigen elastic launch, key of TLS", "sha256")
        self._server = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        self._server.set_psk_server_callback(lambda identity: key)
        # The client requires a valid certificate from a server without the key, and trusts none.
        self._client = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        self._client.check_hostname = False
        self._client.set_psk_client_callback(lambda hint: ("reigen", key))
        for context in (self._server, self._client):
            context.minimum_version = ssl.TLSVersion.TLSv1_3

    def connect(self, address: tuple[str, int], timeout: float = HANDSHAKE_SECONDS) -> "Channel":
        """Returns a connection to another host. Raises OSError if the host does not answer, or does
        not know the secret."""
        link = socket.create_connection(address, timeout)
        try:
            link = self._client.wrap_socket(link)
            channel = Channel(link)
            if channel.read(1, HANDSHAKE_SECONDS) != CONFIRMED:
                raise ConnectionError("the other side is no listener of this launch")
            return channel
        except BaseException:
            link.close()
            raise

    def wrap(self, link: socket.socket) -> ssl.SSLSocket:
        """Returns a connection that somebody has opened, before its handshake."""
        link.settimeout(HANDSHAKE_SECONDS)
        return self._server.wrap_socket(link, server_side=True, do_handshake_on_connect=False)


CONFIRMED = b"+"
"""First byte from a server. With TLS 1.3, a client finishes its handshake before the server has
checked its last message. Only this byte tells the client that it was accepted."""


def accept(link: ssl.SSLSocket) -> "Channel":
    """Returns the connection after its handshake. Raises OSError if the other side does not know
    the secret."""
    link.do_handshake()
    channel = Channel(link)
    channel.write(CONFIRMED)
    return channel


class Channel:
    """One end of a connection. A thread may read while others write."""

    def __init__(self, link: ssl.SSLSocket):
        link.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.address: str = link.getsockname()[0]
        """Address of this host, as the other side can reach it."""
        self.peer: str = link.getpeername()[0]
        link.setblocking(False)
        self._link = link
        self._ssl = threading.Lock()  # OpenSSL allows one call at a time for a connection
        self._writing = threading.Lock()  # and one write after another

    def read(self, count: int, patience: float | None = None) -> bytes:
        """Returns `count` bytes. Waits `patience` seconds for the first one (None: forever), and
        `SEND_SECONDS` for each further part. Raises OSError at the end of the connection."""
        found = bytearray()
        while len(found) < count:
            size = min(count - len(found), CHUNK)
            seconds = SEND_SECONDS if found else patience
            part = self._perform(partial(self._link.recv, size), seconds)
            if not part:
                raise ConnectionError("the other side has closed the connection")
            found += part
        return bytes(found)

    def write(self, data: bytes | memoryview) -> None:
        """Sends all bytes. Raises OSError if the other side does not accept them in time."""
        rest = memoryview(data)
        with self._writing:
            while rest:
                sent = self._perform(partial(self._link.send, rest[:CHUNK]), SEND_SECONDS)
                rest = rest[sent:]

    def send(self, message: bytes) -> None:
        """Sends a message: 4 bytes with its length (big endian), and then its content."""
        self.write(len(message).to_bytes(4, "big") + message)

    def receive(self, max_bytes: int, patience: float | None = None) -> bytes:
        """Returns the next message. Raises OSError as `read` does, and for one that is too long."""
        if (size := int.from_bytes(self.read(4, patience), "big")) > max_bytes:
            raise ConnectionError("its message cannot be read")
        return self.read(size, SEND_SECONDS)

    def close(self) -> None:
        """Closes the connection. A thread that reads gets an OSError."""
        with contextlib.suppress(OSError):
            socket.socket.shutdown(self._link, socket.SHUT_RDWR)
        with self._ssl:
            self._link.close()

    def __enter__(self) -> "Channel":
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _perform(self, operation: Callable[[], Any], patience: float | None) -> Any:
        """Returns the result of an OpenSSL call, repeated until the connection is ready for it."""
        deadline = None if patience is None else time.monotonic() + patience
        while True:
            with self._ssl:
                try:
                    return operation()
                except ssl.SSLWantReadError:
                    event = select.POLLIN
                except ssl.SSLWantWriteError:
                    event = select.POLLOUT
                number = self._link.fileno()
            if number < 0:
                raise ConnectionError("the connection is closed")
            ready = select.poll()
            ready.register(number, event)
            left = None if deadline is None else max(deadline - time.monotonic(), 0) * 1000
            if not ready.poll(left):
                raise TimeoutError(f"no answer from {self.peer} for {patience:.0f} s")


class Listener:
    """Accepts the connections of other hosts at an address, and passes them to `serve` in a thread
    each. Strangers are refused, and everything is closed in the end."""

    def __init__(
        self, address: tuple[str, int], credentials: Credentials, serve: Callable[[Channel], None]
    ):
        """Raises OSError if it cannot listen at this address."""
        family = socket.AF_INET6 if ":" in address[0] else socket.AF_INET
        self._server = socket.create_server(address, family=family, backlog=MAX_HANDSHAKES)
        self.port: int = self._server.getsockname()[1]
        self._credentials, self._serve_channel = credentials, serve
        self._lock = threading.Lock()
        self._handshakes: dict[ssl.SSLSocket, None] = {}  # in order of time
        threading.Thread(target=self._accept, name="listener", daemon=True).start()

    def close(self) -> None:
        """Stops listening. Connections that `serve` has got stay open."""
        with contextlib.suppress(OSError):
            self._server.shutdown(socket.SHUT_RDWR)
        self._server.close()

    def _accept(self) -> None:
        while True:
            try:
                link, _ = self._server.accept()
            except OSError:
                if self._server.fileno() < 0:
                    return
                time.sleep(0.05)  # too many open files, or a connection that ended while waiting
                continue
            try:
                wrapped = self._credentials.wrap(link)
            except OSError, ValueError:  # it has ended already
                link.close()
                continue
            with self._lock:
                oldest = next(iter(self._handshakes), None)
                if oldest is not None and len(self._handshakes) >= MAX_HANDSHAKES:
                    del self._handshakes[oldest]
                    with contextlib.suppress(OSError):  # ends the thread that waits for it
                        socket.socket.shutdown(oldest, socket.SHUT_RDWR)
                self._handshakes[wrapped] = None
            threading.Thread(target=self._handle, args=(wrapped,), daemon=True).start()

    def _handle(self, link: ssl.SSLSocket) -> None:
        try:
            channel = accept(link)
        except OSError, ValueError:
            link.close()
            return
        finally:
            with self._lock:
                self._handshakes.pop(link, None)
        self._serve_channel(channel)
