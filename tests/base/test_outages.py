"""A job waits for a server that fails for a while, and never blames its user for that."""

import asyncio
import hashlib
import http.server
import signal
import socket
import threading
import urllib.request
from http.server import BaseHTTPRequestHandler, HTTPServer
from unittest.mock import patch

import pytest

from research.base import outages
from research.base.object_store import Store
from research.base.outages import may_pass, status_of
from research.data.files.download import PublishedFile, find
from research.errors import RunError, UserError
from research.hosts.group import stopping
from tests.ports import free_port

CONTENT = b"1,2,3\n"


@pytest.fixture
def server(tmp_path, monkeypatch):
    """`server(*statuses)` returns an address that answers with these, and then with `CONTENT`."""
    monkeypatch.delenv("RESEARCH_DATA", raising=False)
    monkeypatch.setenv("RESEARCH_CACHE", str(tmp_path))
    monkeypatch.setenv(outages.VARIABLE, "60")
    monkeypatch.setattr(outages, "LONGEST_PAUSE", 0.01)
    answers = []

    class Handler(http.server.BaseHTTPRequestHandler):
        def do_GET(self):
            status = answers.pop(0) if answers else 200
            if status != "hang up":
                self.send_response(status)
                self.send_header("Content-Length", str(len(CONTENT)))
                self.end_headers()
                self.wfile.write(CONTENT)

        def log_message(self, *_):
            pass

    with http.server.HTTPServer(("127.0.0.1", 0), Handler) as running:
        threading.Thread(target=running.serve_forever, args=(0.05,), daemon=True).start()
        yield (
            lambda *statuses: (
                answers.extend(statuses) or f"http://127.0.0.1:{running.server_port}/file"
            )
        )
        running.shutdown()


def download(address):
    [content] = find("set", [PublishedFile("file", hashlib.sha256(CONTENT).hexdigest(), address)])
    return content


def read_from_store(address):
    pytest.importorskip("aiohttp")
    with patch.dict("fsspec.config.conf", http={"retries": 0}):  # they would hide ours
        return Store(address).read("")


CLIENTS = pytest.mark.parametrize("read", [download, read_from_store])


@CLIENTS
def test_a_job_waits_for_a_server(read, server, capsys):
    assert read(server(503, "hang up", "hang up", 429)) == CONTENT
    assert capsys.readouterr().err.count("does not answer") == 1


@CLIENTS
def test_a_long_outage_is_no_mistake_of_the_user(read, server, monkeypatch):
    monkeypatch.setenv(outages.VARIABLE, "1")
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        with pytest.raises(RunError, match="does not answer .* after 1 s"):
            read(f"http://127.0.0.1:{closed.getsockname()[1]}/file")


@CLIENTS
def test_a_refusal_is_not_repeated(read, server):
    with pytest.raises(UserError, match="403"):
        read(server(403))


@CLIENTS
def test_a_command_in_a_terminal_does_not_wait(read, server, monkeypatch):
    monkeypatch.delenv(outages.VARIABLE)
    with pytest.raises(UserError, match="503"):
        read(server(503))


@CLIENTS
@pytest.mark.parametrize(("answer", "status"), [(503, 1), ("hang up", 1), (403, 2), (None, 2)])
def test_only_an_outage_has_status_1_without_waiting(answer, status, read, server, monkeypatch):
    monkeypatch.setenv(outages.VARIABLE, "0")
    with pytest.raises(UserError) as raised:
        read(server(*[answer] * 9) if answer else f"http://127.0.0.1:{free_port()}/file")
    assert status_of(raised.value) == status


def test_a_job_waits_for_the_name_service(monkeypatch):
    monkeypatch.setenv("RESEARCH_REQUEUE", "1")
    errors = [socket.gaierror(socket.EAI_AGAIN, "Temporary failure in name resolution")]

    def look_up():
        if errors:
            raise ValueError("as a library wraps it") from errors.pop()
        return "address"

    assert outages.despite_outages(look_up, "host") == "address"


@pytest.mark.parametrize(
    "repeat",
    [
        lambda action: outages.despite_outages(action, "host"),
        lambda action: outages.with_three_attempts(action, may_pass, pause=0),
    ],
    ids=["outage", "three attempts"],
)
def test_ctrl_c_during_an_outage_ends_the_waiting(repeat, monkeypatch):
    monkeypatch.setenv(outages.VARIABLE, "60")
    errors = [ConnectionResetError()]

    def connect():
        if errors:
            raise KeyboardInterrupt from errors.pop()

    with pytest.raises(KeyboardInterrupt):
        repeat(connect)


class CuttingServer(BaseHTTPRequestHandler):
    """Hangs up without an answer, or in the middle of a file."""

    def do_GET(self):
        if "middle" in self.path:
            self.send_response(200)
            self.send_header("Content-Length", "1000")
            self.end_headers()
            self.wfile.write(b"{")

    def log_message(self, *_):
        pass


def read_with_aiohttp(address):
    async def read():
        async with pytest.importorskip("aiohttp").ClientSession() as session:
            await (await session.get(address)).read()

    asyncio.run(read())


def read_with_botocore(address):
    import botocore.config
    import botocore.session

    root, _, key = address.rpartition("/")
    options = botocore.config.Config(retries={"total_max_attempts": 1})
    keys = {"aws_access_key_id": "x", "aws_secret_access_key": "x"}
    client = botocore.session.Session().create_client(
        "s3", "us-east-1", endpoint_url=root, config=options, **keys
    )
    client.get_object(Bucket="bucket", Key=key)["Body"].read()


CLIENTS = {
    "urllib": lambda address: urllib.request.urlopen(address).read(),
    "requests": lambda address: pytest.importorskip("requests").get(address),
    "Hub": lambda address: pytest.importorskip("huggingface_hub").get_session().get(address),
    "aiohttp": read_with_aiohttp,
    "botocore": read_with_botocore,
}


@pytest.mark.parametrize("client", CLIENTS)
def test_a_cut_connection_is_an_outage_for_every_client(client, monkeypatch):
    pytest.importorskip("s3fs")
    monkeypatch.setenv("no_proxy", "127.0.0.1")
    with HTTPServer(("127.0.0.1", 0), CuttingServer) as server:
        threading.Thread(target=server.serve_forever, args=[0.01], daemon=True).start()
        try:
            for place in ("start", "middle"):
                with pytest.raises(Exception) as raised:
                    CLIENTS[client](f"http://127.0.0.1:{server.server_port}/{place}")
                assert may_pass(raised.value), repr(raised.value)
        finally:
            server.shutdown()


def test_a_signal_ends_the_wait_for_the_source_of_the_data(monkeypatch):
    monkeypatch.setenv(outages.VARIABLE, "3")
    monkeypatch.setattr(stopping, "WAITING_SECONDS", 0.1)

    def read():
        raise ConnectionResetError

    with stopping.StopRequest(), pytest.raises(RunError, match="a signal has ended the wait"):
        signal.raise_signal(signal.SIGTERM)
        outages.retried(read)
