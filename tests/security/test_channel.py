"""Only hosts that know a launch's secret can connect, and strangers cannot exhaust a listener."""

import os
import queue
import socket
import ssl
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from datetime import datetime
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from research.deployment.elastic import channel as channel_module
from research.deployment.elastic.channel import (
    MAX_HANDSHAKES,
    Channel,
    Credentials,
    Listener,
    accept,
)

SECRET = bytes(range(32))


@pytest.fixture
def accepted() -> "queue.SimpleQueue[Channel]":
    return queue.SimpleQueue()


@pytest.fixture
def listener(accepted: "queue.SimpleQueue[Channel]") -> Iterator[Listener]:
    made = Listener(("127.0.0.1", 0), Credentials(SECRET), accepted.put)
    yield made
    made.close()


def test_both_sides_send_at_the_same_time(listener: Listener, accepted: queue.SimpleQueue) -> None:  # type: ignore[type-arg]
    """Far more than the buffers of the connection hold, so that every write has to wait."""
    ours = Credentials(SECRET).connect(("127.0.0.1", listener.port))
    theirs = accepted.get(timeout=5)
    sent = {ours: os.urandom(2**25), theirs: os.urandom(2**25)}
    received = {}

    def read(end: Channel) -> None:
        received[end] = end.read(2**25, 30)

    threads = [threading.Thread(target=read, args=(end,)) for end in sent]
    threads += [threading.Thread(target=end.write, args=(data,)) for end, data in sent.items()]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(60)
    assert received[theirs] == sent[ours] and received[ours] == sent[theirs]
    ours.close()
    theirs.close()


def test_another_secret_opens_nothing(
    listener: Listener,
    accepted: queue.SimpleQueue,  # type: ignore[type-arg]
) -> None:
    with pytest.raises(OSError):
        Credentials(bytes(32)).connect(("127.0.0.1", listener.port))
    assert accepted.empty()


def test_a_client_believes_no_stranger_who_holds_the_port() -> None:
    """Without the secret, a stranger cannot give orders to the hosts of a launch."""
    with socket.create_server(("127.0.0.1", 0)) as server:
        stranger = Credentials(bytes(32))

        def serve() -> None:
            link, _ = server.accept()
            with stranger.wrap(link) as wrapped, pytest.raises(OSError):
                accept(wrapped)

        thread = threading.Thread(target=serve)
        thread.start()
        with pytest.raises(OSError):
            Credentials(SECRET).connect(server.getsockname())
        thread.join(10)


def test_a_client_that_is_refused_after_its_handshake_closes_its_socket() -> None:
    with socket.create_server(("127.0.0.1", 0)) as server, ThreadPoolExecutor() as pool:
        client = pool.submit(Credentials(SECRET).connect, server.getsockname())
        with Credentials(SECRET).wrap(server.accept()[0]) as link:
            link.settimeout(5)
            link.do_handshake()
            link.shutdown(socket.SHUT_WR)
            assert isinstance(client.exception(), OSError)  # its traceback keeps the socket alive
            while link.recv(1024):  # times out if the client's end is open
                pass


def test_a_client_without_a_key_is_refused(
    listener: Listener,
    accepted: queue.SimpleQueue,  # type: ignore[type-arg]
) -> None:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    with (
        socket.create_connection(("127.0.0.1", listener.port), 5) as link,
        pytest.raises(OSError),
        context.wrap_socket(link) as wrapped,
    ):
        wrapped.sendall(b"{}\n")
        if not wrapped.recv(1):
            raise ConnectionError
    assert accepted.empty()


@pytest.mark.parametrize("garbage", [b"", b"GET / HTTP/1.1\r\n\r\n", b"{}\n", bytes(2**20)])
def test_garbage_closes_only_its_own_connection(
    listener: Listener,
    accepted: queue.SimpleQueue,
    garbage: bytes,  # type: ignore[type-arg]
) -> None:
    with socket.create_connection(("127.0.0.1", listener.port), 5) as link:
        try:
            link.sendall(garbage)
            link.shutdown(socket.SHUT_WR)
            link.settimeout(10)
            while link.recv(4096):
                pass
        except OSError:
            pass  # the listener may close it before we have sent everything
    with Credentials(SECRET).connect(("127.0.0.1", listener.port)), accepted.get(timeout=5):
        pass


@pytest.mark.flaky(reruns=1)
def test_idle_connections_keep_nobody_out(
    listener: Listener,
    accepted: queue.SimpleQueue,  # type: ignore[type-arg]
) -> None:
    idle = []
    threads = threading.active_count()
    try:
        for _ in range(300):
            idle.append(socket.create_connection(("127.0.0.1", listener.port), 5))
        began = time.monotonic()
        with Credentials(SECRET).connect(("127.0.0.1", listener.port)), accepted.get(timeout=5):
            pass
        assert time.monotonic() - began < channel_module.HANDSHAKE_SECONDS
        time.sleep(0.5)  # for the threads that are ending
        assert threading.active_count() - threads <= MAX_HANDSHAKES + 8
    finally:
        for link in idle:
            link.close()


def test_a_client_believes_no_certificate(tmp_path: Path) -> None:
    """TLS lets a server that lacks the key show a certificate instead."""
    key = Ed25519PrivateKey.generate()
    name = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, "reigen")])
    valid = datetime(2000, 1, 1), datetime(9999, 1, 1)
    certificate = x509.CertificateBuilder(name, name, key.public_key(), 1, *valid).sign(key, None)
    private = key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
    (tmp_path / "both.pem").write_bytes(private + certificate.public_bytes(Encoding.PEM))
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(tmp_path / "both.pem")

    with socket.create_server(("127.0.0.1", 0)) as server, ThreadPoolExecutor() as pool:
        client = pool.submit(Credentials(SECRET).connect, server.getsockname())
        link = server.accept()[0]
        with pytest.raises(OSError), context.wrap_socket(link, server_side=True) as wrapped:
            accept(wrapped)
        assert isinstance(client.exception(), ssl.SSLCertVerificationError)
