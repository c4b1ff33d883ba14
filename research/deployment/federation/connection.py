"""The connection of sites to the server: gRPC with mutual TLS.

A site opens one stream to the server, so it needs no port of its own, and works behind a firewall.
The server knows a site by the name in its certificate. The stream carries questions to the site and
answers back (see `Sites`), in chunks. gRPC notices when a process, a machine or a network fails.
"""

import os
import queue
import re
import resource
import secrets
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from research.base.optional_packages import install_command
from research.deployment.federation.at_server.admit_or_refuse import Gate
from research.deployment.federation.at_server.sites import NameInUse, NotNow, RefusedSite, Sites
from research.deployment.federation.members import SERVER, Identity
from research.deployment.federation.messages import (
    CHUNK,
    LARGEST_BURST,
    MAX_METADATA,
    SMALLEST_BURST,
    TAG_BYTES,
    SiteMessage,
    Stream,
    Unfinished,
    decode,
    in_chunks,
)
from research.errors import RunError, UserError
from research.hosts.group.log import warn_of_failure

try:
    import grpc
except ImportError as error:
    raise UserError(
        "`research federate` needs gRPC, which is not installed: "
        f"run `{install_command('federate')}`"
    ) from error

METHOD = "/reigen.Federation/Join"
WELCOME = b"welcome"
"""First chunk to a site that may take part."""
ALIVE = [
    ("grpc.keepalive_time_ms", 10_000),
    ("grpc.keepalive_timeout_ms", 10_000),
    ("grpc.http2.max_pings_without_data", 0),
]
"""Either side asks every 10 s whether the other one is still there."""
SILENT_SECONDS = 30.0
"""Time after which the server has noticed that a machine or its network has failed."""
PAUSES = (0.5, 1.0, 2.0, 5.0)
"""Times between attempts to reach the server (seconds). The last one is repeated."""
HUNG_UP = ("Socket closed", "reset by peer", "Broken pipe")
"""Parts of gRPC's errors if the other side has ended a connection."""
PROXIES = ("grpc_proxy", "https_proxy", "http_proxy")
"""Variables in which gRPC looks for a proxy, in this order."""
BURSTS = 2**25
"""Number of bytes that all sites together may have on their way. With more sites, each has smaller
bursts and chunks, so the buffers of all connections together do not grow."""
STREAMS = 2
"""Number of connections of one site. The server may not have noticed the end of the last one."""
MAX_QUESTION = 2**38
"""Largest number of bytes of a question."""


class CannotListen(UserError):
    """An address that the server cannot use, for any experiment."""


class Listener:
    """The server's end of all connections."""

    def __init__(
        self,
        sites: Sites,
        address: str,
        identity: Identity,
        max_bytes: int,
        check: Callable[[dict[str, Any]], dict[str, int]],
        gate: Gate | None = None,
    ):
        """Listens at `address`. An answer has at most `max_bytes`.

        `check` gets the metadata with which a site introduces itself. It returns the numbers of
        examples, or raises RefusedSite. The `gate` follows changes of the members.

        Raises UserError if the port is in use.
        """
        self._sites, self._check, self._gate = sites, check, gate
        self._identity, self.max_bytes = identity, max(max_bytes, MAX_METADATA)
        self._streams = {name: threading.Semaphore(STREAMS) for name in sites.names}
        threads = STREAMS * len(sites.names) + 4  # some are left for those who are refused
        _allow_files(2 * threads + 256)  # a socket and an answer each, and the files of a run
        self._server = grpc.server(
            ThreadPoolExecutor(threads, "site"),
            options=[
                *ALIVE,
                ("grpc.http2.min_ping_interval_without_data_ms", 5_000),
                ("grpc.max_receive_message_length", CHUNK),
                ("grpc.so_reuseport", 0),  # otherwise two servers could share a port
            ],
        )
        service, method = METHOD[1:].split("/")
        handler = grpc.stream_stream_rpc_method_handler(self._talk)
        self._server.add_generic_rpc_handlers(
            [grpc.method_handlers_generic_handler(service, {method: handler})]
        )
        credentials = grpc.dynamic_ssl_server_credentials(
            _configuration(identity), self._renewed, require_client_authentication=True
        )
        try:
            self.port = self._server.add_secure_port(address, credentials)
        except RuntimeError:
            self.port = 0
        if not self.port:
            raise CannotListen(
                f"the server cannot listen at {address}: stop the program that uses this port, or "
                "choose another one with --listen"
            )
        self._server.start()

    def close(self) -> None:
        """Ends all connections."""
        self._server.stop(grace=1.0).wait()

    def _renewed(self) -> Any:
        """Returns the server's new certificate for a connection, or None if it is the same."""
        if self._gate is None or self._gate.folder.identity == self._identity:
            return None
        self._identity = self._gate.folder.identity
        return _configuration(self._identity)

    def _talk(self, chunks: Iterator[bytes], context: Any) -> Iterator[bytes]:
        """Asks one site questions, until it or the run ends."""
        peer = context.auth_context()
        name, certificate = peer["x509_common_name"][0].decode(), peer["x509_pem_cert"][0]
        try:
            if self._gate is not None:
                self._gate.admit(name, certificate)
            if name not in self._streams or not self._streams[name].acquire(blocking=False):
                raise NameInUse(f"another process takes part as {name}: stop it")
            if not context.add_callback(self._streams[name].release):
                self._streams[name].release()  # it has left already
            yield from self._ask(name, certificate, chunks, context)
        except NameInUse as refusal:
            context.abort(grpc.StatusCode.ALREADY_EXISTS, str(refusal))
        except NotNow as refusal:
            context.abort(grpc.StatusCode.FAILED_PRECONDITION, str(refusal))
        except RefusedSite as refusal:
            context.abort(grpc.StatusCode.PERMISSION_DENIED, str(refusal))
        except EOFError, grpc.RpcError:
            context.abort(grpc.StatusCode.CANCELLED, "the site has left")
        except ValueError as error:
            warn_of_failure(f"the message of {name} is refused: {error}")
            context.abort(grpc.StatusCode.INVALID_ARGUMENT, str(error))
        except OSError as error:
            reason = f"the server cannot keep the answer of {name} ({error.strerror})"
            warn_of_failure(f"{reason}")
            context.abort(grpc.StatusCode.FAILED_PRECONDITION, reason)

    def _ask(
        self, name: str, certificate: bytes, chunks: Iterator[bytes], context: Any
    ) -> Iterator[bytes]:
        sites, gate, site = self._sites, self._gate, self._sites.names.index(name)

        def progress() -> None:
            sites.progress(site)
            if gate is not None:  # a revocation also ends a transfer
                gate.admit(name, certificate)

        stream = Stream(chunks, min(BURSTS // len(sites.names), LARGEST_BURST), progress)
        metadata = decode((yield from stream.receive(MAX_METADATA))).metadata
        if gate is not None and "waiting" in metadata:  # for an experiment
            yield WELCOME
            known = {"members": metadata.get("members"), "schema": True}
            for news in (
                *gate.news(name, certificate, known),
                gate.offer(name, metadata["waiting"]),
            ):
                yield from stream.send(*in_chunks(news), secrets.token_bytes(TAG_BYTES))
                answer = yield from stream.receive(MAX_METADATA)
            gate.note(name, decode(answer).metadata)
            return
        process, fingerprint = str(metadata.get("process"))[:64], str(metadata.get("data", ""))[:64]
        connection = sites.join(name, process, self._check(metadata), fingerprint)
        if not context.add_callback(lambda: sites.leave(connection)):
            sites.leave(connection)  # it has left already
        if gate is not None and isinstance(metadata.get("versions"), dict):
            gate.note_versions(name, metadata["versions"])
        yield WELCOME
        last, known = 0, {"members": metadata.get("members")}
        while True:
            question = sites.next_question(connection, last)
            for news in () if gate is None else gate.news(name, certificate, known):
                yield from stream.send(*in_chunks(news), secrets.token_bytes(TAG_BYTES))
                yield from stream.receive(MAX_METADATA)
            if question is None:
                return
            last = question.number
            size, parts = in_chunks(question.message, stream.chunk, question.header)
            if size > SMALLEST_BURST:  # a smaller transfer has nothing to continue
                sites.in_transfer.add(site)
            yield from stream.send(size, parts, question.tag)
            sites.in_transfer.discard(site)
            del question, parts  # its file can go
            spool = None if gate is None else gate.folder.path
            sites.answer(site, last, (yield from stream.receive(self.max_bytes, spool)))


def _allow_files(number: int) -> None:
    """Raises the limit of open files, which is often 1,024, as far as the system allows."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if soft != resource.RLIM_INFINITY and soft < number:
        allowed = number if hard == resource.RLIM_INFINITY else min(number, hard)
        resource.setrlimit(resource.RLIMIT_NOFILE, (allowed, hard))


def _configuration(identity: Identity) -> Any:
    pair = identity.key, identity.certificate
    return grpc.ssl_server_certificate_configuration([pair], identity.authority)


def take_part(
    address: str,
    identity: Identity | Callable[[], Identity],
    introduction: bytes,
    answer: Callable[[SiteMessage], bytes],
    give_up_seconds: float,
    log: Callable[[str], None],
    spool: Path | None = None,
) -> None:
    """Answers the questions of the server at `address` until the run is over.

    Every connection begins with the message `introduction`. If it breaks, it is made again, with
    the `identity` of that moment. If the machine of this site has failed, the server may believe
    for SILENT_SECONDS that the old process still takes part. Large questions wait in the folder
    `spool`.

    Raises UserError if the server refuses this site, and RunError if it cannot be reached for
    `give_up_seconds`.
    """
    options = [*ALIVE, ("grpc.ssl_target_name_override", SERVER), ("grpc.enable_retries", 0)]
    last_contact, pauses = time.monotonic(), iter(PAUSES)
    is_connected, last_reason = False, ""
    unfinished: Unfinished = {}
    while True:
        own = identity if isinstance(identity, Identity) else identity()
        credentials = grpc.ssl_channel_credentials(own.authority, own.key, own.certificate)
        with grpc.secure_channel(address, credentials, options) as channel:
            outgoing: queue.SimpleQueue[bytes | None] = queue.SimpleQueue()
            call = channel.stream_stream(METHOD)(iter(outgoing.get, None))
            stream = Stream(call)
            try:
                for chunk in stream.send(len(introduction), [introduction]):
                    outgoing.put(chunk)
                next(call, WELCOME)
                log(f"connected to the server at {address}")
                is_connected, last_reason, pauses = True, "", iter(PAUSES)
                for chunk in _answers(stream, answer, spool, unfinished):
                    outgoing.put(chunk)
                return
            except grpc.RpcError as error:
                reason, is_in_use = _explain(error, address), _is_in_use(error)
            finally:
                outgoing.put(None)
                call.cancel()
        if is_connected:
            last_contact = time.monotonic()
        silence = time.monotonic() - last_contact
        if is_in_use and silence > min(SILENT_SECONDS, give_up_seconds):
            raise UserError(f"the server refuses this site: {reason}")
        if silence > give_up_seconds:
            raise RunError(f"{reason}: check --address, the server and this site's folder")
        if reason != last_reason:
            warn_of_failure(f"{reason}: trying again")
        is_connected, last_reason = False, reason
        time.sleep(next(pauses, PAUSES[-1]))


def _answers(
    stream: Stream,
    answer: Callable[[SiteMessage], bytes],
    spool: Path | None,
    unfinished: Unfinished,
) -> Iterator[bytes]:
    """Yields the chunks that a site sends, until the server ends the stream."""
    content = b""
    while True:
        try:
            if content:
                yield from stream.send(len(content), [content])
            content = b""  # frees its memory
            question = decode((yield from stream.receive(MAX_QUESTION, spool, unfinished)))
        except EOFError:
            return
        except ValueError as error:
            raise UserError(
                f"the server sends what this site cannot read ({error}): use the server's version "
                "of this package"
            ) from None
        content = answer(question)


def _is_in_use(error: Any) -> bool:
    """Returns whether the server believes that another process takes part under this name."""
    return bool(error.code() == grpc.StatusCode.ALREADY_EXISTS)


def _explain(error: Any, address: str) -> str:
    """Returns why a connection has ended. Raises UserError if another attempt cannot help."""
    code, details = error.code(), error.details() or ""
    if _is_in_use(error) or code == grpc.StatusCode.FAILED_PRECONDITION:
        return details
    if code in (
        grpc.StatusCode.PERMISSION_DENIED,
        grpc.StatusCode.INVALID_ARGUMENT,
        grpc.StatusCode.RESOURCE_EXHAUSTED,  # a message is too large
    ):
        raise UserError(f"the server refuses this site: {details}")
    now = f"this machine's clock says {time.strftime('%d %B %Y, %H:%M UTC', time.gmtime())}"
    if "certificate has expired" in details:
        return (
            f"the certificate of the server has expired, and {now} (if that is right, the "
            "coordinator must run `research federate renew`)"
        )
    if "certificate is not yet valid" in details:
        return f"the certificate of the server is not valid yet, and {now} (correct the clock)"
    proxy = next((name for name in PROXIES if os.environ.get(name)), "")  # it may have a password
    if status := re.search(r"HTTP proxy returned response code (\d+)", details):
        if status[1] in ("401", "407"):
            raise UserError(
                f"the proxy asks for a user and a password ({status[1]}): set {proxy} to "
                "http://USER:PASSWORD@HOST:PORT with valid ones"
            )
        if status[1] == "403":
            raise UserError(
                f"the proxy in {proxy} forbids connections to {address} (403): ask its "
                "administrator to allow CONNECT to this host and port"
            )
        return f"the proxy in {proxy} cannot reach the server at {address} ({status[1]})"
    if "CERTIFICATE_VERIFY_FAILED" in details or "SSL_ERROR_SSL" in details:  # on this side
        who = f"the proxy in {proxy}" if proxy else "a firewall"
        raise UserError(
            f"the server at {address} has no valid certificate of this federation: check --address,"
            " and that all folders come from the same `research federate prepare`; if both are "
            f"right, {who} inspects TLS, and its administrator must exempt this address"
        )
    reason = f"there is no connection to the server at {address}"
    reason += f", through the proxy in {proxy}" if proxy else ""
    if "failed to connect" in details and any(word in details for word in HUNG_UP):
        # TLS tells a client nothing more. A proxy without its server does the same.
        reason += (
            ", which hangs up (it may not accept this site's certificate: compare the clocks of "
            "both machines, and the days that `research federate show` prints)"
        )
    return reason
