"""Attacks on elastic launches: strangers, damaged messages, and hosts that send nonsense."""

import dataclasses
import json
import os
import socket
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import hypothesis
import hypothesis.strategies as st
import pytest

from research.deployment.elastic import host_snapshots, messages
from research.deployment.elastic.channel import Credentials, Listener
from research.deployment.elastic.controller import Controller
from research.deployment.elastic.messages import Address, Hello, HostStatus, ToAgent, ToController
from research.deployment.elastic.options import Options
from research.deployment.elastic.supervisor import launch_elastic
from research.errors import UserError
from research.parallel.spmd.mesh import AXES
from tests.security.launched import listening

SECRET = bytes(range(32))
OURS, THEIRS = Credentials(SECRET), Credentials(bytes(32))
NAME = "g1-s20-r0.snapshot"
HELLO = Hello("a", 1, {"code": "x"}, 7, None)


@pytest.fixture
def controller() -> Iterator[Controller]:
    options = Options(["train", "config.py"], 1, 1, 1, rendezvous="127.0.0.1:0")
    made = Controller(options, OURS, "127.0.0.1", 0)
    yield made
    made.close()


def join(controller: Controller, hello: Hello = HELLO) -> Any:
    """Joins as a host. Returns the connection's channel after the first heartbeat."""
    channel = OURS.connect(("127.0.0.1", controller.port))
    send(channel, messages.encode(hello))
    assert isinstance(receive(channel), messages.Log)
    return channel


def send(channel: Any, content: bytes) -> None:
    channel.write(len(content).to_bytes(4, "big") + content)


def receive(channel: Any) -> Any:
    size = int.from_bytes(channel.read(4, 10), "big")
    return messages.decode(ToAgent, channel.read(size, 10))


@pytest.mark.parametrize(
    "content",
    [
        b"{",
        b"[]",
        b"null",
        b'{"type": "Start"}',
        b'{"type": "HostStatus", "free": "many", "ready": 0, "snapshots": null}',
        b'{"type": "HostStatus", "free": -1, "ready": 0, "snapshots": null}',
        b'{"type": "WorkerReport", "rank": 0, "generation": 1, '
        b'"state": {"type": "WorkerState", "x": 1}}',
        b"[" * 100_000,
        b"\xff" * 100,
    ],
)
def test_a_wrong_message_ends_only_its_own_connection(
    controller: Controller, content: bytes
) -> None:
    with join(controller) as good, join(controller, dataclasses.replace(HELLO, host="b")) as bad:
        send(bad, content)
        with pytest.raises(OSError):
            while True:
                receive(bad)
        send(good, messages.encode(HostStatus(1, 0, None)))
        for _ in range(3):
            receive(good)


def test_a_message_that_is_too_long_is_not_read(controller: Controller) -> None:
    with join(controller) as channel:
        channel.write((messages.MAX_MESSAGE_BYTES + 1).to_bytes(4, "big"))
        with pytest.raises(OSError):
            while True:
                receive(channel)


OBEDIENT_WORKER = """
import json, os, pathlib, sys
folder = pathlib.Path(sys.argv[1])
os.write(int(os.environ["RESEARCH_BEATS"]), sys.argv[2].encode() + b"\\n")
(folder / "ready").touch()
if os.read(int(os.environ["RESEARCH_ORDERS"]), 1):
    (folder / "proof").touch()
    os.write(int(os.environ["RESEARCH_BEATS"]), json.dumps({"failed": "it obeyed"}).encode())
"""


def test_a_stranger_with_the_rendezvous_port_runs_nothing(
    tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    """The hosts find a program that answers, and wait for the right one instead. Their standby
    worker is ready, and would create `proof` at its first order."""
    needs = messages.Requirements(
        dict.fromkeys(AXES, 1), None, 1, snapshot_every=10, digest="digest"
    )
    report = json.dumps({"declared": dataclasses.asdict(needs)})
    program = [sys.executable, "-c", OBEDIENT_WORKER, str(tmp_path), report]
    stranger = Controller(Options(["train", "x.py"], 1, 1, 1), THEIRS, "127.0.0.1", 0)
    try:
        options = Options(
            ["train", "config.py"], 1, 1, 1, f"127.0.0.1:{stranger.port}", "a", give_up_seconds=6
        )
        status = launch_elastic(options, SECRET, program)
    finally:
        stranger.close()
    assert (tmp_path / "ready").exists() and not (tmp_path / "proof").exists()
    assert status == 2
    assert "does not know this launch's secret" in capfd.readouterr().err


def test_several_hosts_need_a_secret() -> None:
    options = Options(["train", "config.py"], 1, 1, 2, "127.0.0.1:1")
    with pytest.raises(UserError, match="RESEARCH_SECRET .* or use --secret-file"):
        launch_elastic(options)


# Copies of snapshots --------------------------------------------------------------------------


@pytest.fixture
def server(tmp_path: Path) -> Iterator[Listener]:
    folder = tmp_path / "memory"
    folder.mkdir()
    (folder / NAME).write_bytes(b"state")
    made = host_snapshots.serve_copies("127.0.0.1", OURS, lambda: folder)
    yield made
    made.close()


def test_a_stranger_neither_reads_nor_replaces_a_snapshot(server: Listener, tmp_path: Path) -> None:
    address = Address("127.0.0.1", server.port)
    other = tmp_path / NAME
    other.write_bytes(b"other")
    assert not host_snapshots.get(THEIRS, address, NAME, tmp_path / "stolen")
    assert not host_snapshots.put(THEIRS, address, other)
    assert host_snapshots.get(OURS, address, NAME, tmp_path / "copy")
    assert (tmp_path / "copy" / NAME).read_bytes() == b"state"
    assert host_snapshots.put(OURS, address, other)
    assert (tmp_path / "memory" / NAME).read_bytes() == b"other"


@pytest.mark.parametrize("name", ["../secret", "/etc/passwd", "g1-s2-r0.snapshot/..", "", ".x"])
def test_only_snapshots_are_sent(server: Listener, tmp_path: Path, name: str) -> None:
    (tmp_path / "secret").write_text("secret")
    with OURS.connect(("127.0.0.1", server.port)) as channel:
        channel.send(messages.encode(host_snapshots.Get(name)))
        with pytest.raises(OSError):
            channel.read(8, 10)


def test_a_file_larger_than_the_memory_is_refused(server: Listener) -> None:
    with OURS.connect(("127.0.0.1", server.port)) as channel:
        channel.send(messages.encode(host_snapshots.Put("g1-s2-r0.snapshot", 2**60)))
        with pytest.raises(OSError):
            channel.read(1, 10)


# Any bytes ------------------------------------------------------------------------------------

JSON = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats() | st.text(),
    lambda inner: st.lists(inner) | st.dictionaries(st.text(), inner),
    max_leaves=8,
)
KINDS = messages.ToController.__args__ + messages.ToAgent.__args__
RECORDS = st.builds(
    lambda kind, values: (
        {"type": kind.__name__}
        | dict(zip([field.name for field in dataclasses.fields(kind)], values, strict=False))
    ),
    st.sampled_from(KINDS),
    st.lists(JSON, max_size=9),
)


@hypothesis.settings(max_examples=int(os.environ.get("FUZZ_EXAMPLES", "500")))
@hypothesis.given(
    st.binary() | JSON.map(json.dumps).map(str.encode) | RECORDS.map(json.dumps).map(str.encode)
)
def test_whatever_arrives_is_a_message_or_refused(content: bytes) -> None:
    for kinds in (ToController, ToAgent, host_snapshots.Put | host_snapshots.Get):
        try:
            message = messages.decode(kinds, content)
        except UserError:
            continue
        assert messages.decode(kinds, messages.encode(message)) == message


# A whole launch -------------------------------------------------------------------------------


@pytest.mark.distributed
def test_strangers_do_not_disturb_a_run(research: Any, config: Path, tmp_path: Path) -> None:
    """Garbage and idle connections at every port that the launch opens."""
    words = ["--processes", 1, "--elastic", "1:1", "--", "train", config]
    launch = research.start(
        "launch", *words, "--run.directory", tmp_path / "run", "--cpu-devices", 1
    )
    links, seen = [], set()
    deadline = time.monotonic() + 300
    while launch.poll() is None and time.monotonic() < deadline:
        for port in listening(launch.pid) - seen:
            seen.add(port)
            for garbage in (b"{}\n", b"x" * 2**16, b""):
                try:
                    link = socket.create_connection(("127.0.0.1", port), 1)
                    links.append(link)
                    link.sendall(garbage)
                except OSError:
                    continue
        time.sleep(0.05)
    for link in links:
        link.close()
    assert launch.wait(10) == 0
    assert seen
    assert len((tmp_path / "run" / "metrics.jsonl").read_text().splitlines()) == 12
