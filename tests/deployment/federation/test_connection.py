"""The server accepts only the sites of its federation, and only valid messages.

The server and the sites are threads here.
"""

import contextlib
import datetime
import re
import threading
import time
from collections.abc import Callable, Iterator
from typing import Any

import numpy as np
import pytest

grpc: Any = pytest.importorskip("grpc", reason="gRPC is not installed: make setup EXTRA=federate")

# ruff: noqa: E402
from research.deployment.federation.at_server.sites import RefusedSite, Sites
from research.deployment.federation.connection import METHOD, Listener, take_part
from research.deployment.federation.members import (
    SERVER,
    Authority,
    Identity,
    issue,
    load_key,
    new_key,
)
from research.deployment.federation.messages import SiteMessage, decode, encode, to_tree
from research.errors import RunError, UserError

pytestmark = pytest.mark.flaky(reruns=1)

NAMES = ("a", "b", "c")
IDENTITIES = issue(NAMES, days=2)
EXAMPLES = {"train": 8, "validation": 1, "test": 1}
QUESTION = SiteMessage("train", {"round": 0}, {"w": np.arange(4.0)})
MAX_BYTES = 200_000


def check(metadata: dict[str, Any]) -> dict[str, int]:
    if metadata.get("experiment") != "ours":
        raise RefusedSite("its folder has another experiment")
    return metadata["examples"]


class Federation:
    """A server at a free port, and sites that double the numbers they get."""

    def __init__(self) -> None:
        self.lines: list[str] = []
        self.sites = Sites(NAMES, self.lines.append)
        server, self.identities = IDENTITIES
        self.listener = Listener(self.sites, "localhost:0", server, MAX_BYTES, check)
        self.address = f"localhost:{self.listener.port}"
        self.give_up_seconds = 0.2

    def join(self, name: str, answer: Callable[[SiteMessage], bytes] | None = None) -> None:
        """Takes part until the run is over."""
        self.take_part(self.identities[name], name, answer)

    def take_part(
        self,
        identity: Identity,
        process: str = "1",
        answer: Callable[[SiteMessage], bytes] | None = None,
        experiment: str = "ours",
    ) -> None:
        metadata = {"process": process, "experiment": experiment, "examples": EXAMPLES}
        first = encode(SiteMessage("join", metadata, {}))
        seconds, log = self.give_up_seconds, self.lines.append
        take_part(self.address, identity, first, answer or double, seconds, log)

    def start(self, name: str, answer: Callable[[SiteMessage], bytes] | None = None) -> None:
        def run() -> None:
            with contextlib.suppress(UserError):  # the server may refuse what it sends
                self.join(name, answer)

        threading.Thread(target=run, daemon=True).start()

    def ask(self, needed: int = 3, seconds: float = 20.0) -> dict[int, Any]:
        questions = dict.fromkeys(range(len(NAMES)), QUESTION)
        like = {"w": np.zeros(4)}
        return self.sites.ask(questions, lambda _, m: to_tree(m.arrays, like), needed, seconds)


def double(question: SiteMessage) -> bytes:
    return encode(SiteMessage("update", {}, {"w": 2 * question.arrays["w"]}))


@pytest.fixture
def federation() -> Iterator[Federation]:
    federation = Federation()
    yield federation
    federation.sites.close(5.0)
    federation.listener.close()


def test_absent_sites_are_awaited_once() -> None:
    sites = Sites(NAMES, absent_seconds=0.2)
    questions = {site: SiteMessage("train", {}, {}) for site in range(len(NAMES))}
    began = time.monotonic()
    assert sites.ask(questions, lambda site, answer: None, 0, 60) == {}
    assert 0.2 <= time.monotonic() - began < 30
    began = time.monotonic()
    assert sites.ask(questions, lambda site, answer: None, 0, 60) == {}
    assert time.monotonic() - began < 0.2


def test_sites_answer_in_every_round(federation: Federation) -> None:
    for name in NAMES:
        federation.start(name)
    for _ in range(3):
        answers = federation.ask()
        assert list(answers) == [0, 1, 2]
        np.testing.assert_array_equal(answers[1]["w"], [0, 2, 4, 6])
    assert federation.sites.connected == list(NAMES)


@pytest.mark.slow_cases("huge")
@pytest.mark.parametrize(
    ("wrong", "reason"),
    [
        (np.full(4, np.nan), "not finite"),
        (np.zeros(5), "was expected"),
        (np.zeros(4, np.float32), "was expected"),
        (np.zeros(MAX_BYTES // 8), ""),  # gRPC ends the connection of a site that sends too much
    ],
    ids=["not-a-number", "shape", "type", "huge"],
)
def test_a_wrong_update_is_refused_and_the_round_goes_on(
    wrong: np.ndarray, reason: str, federation: Federation, capsys: pytest.CaptureFixture[str]
) -> None:
    federation.start("a")
    federation.start("c")
    federation.start("b", lambda question: encode(SiteMessage("update", {}, {"w": wrong})))
    assert list(federation.ask(needed=2, seconds=3.0)) == [0, 2]
    assert re.search(f"warning: .* of b is refused: .*{re.escape(reason)}", capsys.readouterr().err)


def test_strangers_cannot_connect(federation: Federation) -> None:
    """Without a key, with one of another federation, or with an old certificate."""
    now = datetime.datetime.now(datetime.UTC)
    _, others = issue(NAMES, days=2)
    with pytest.raises(UserError, match="no valid certificate of this federation"):
        federation.take_part(others["a"])
    own = federation.identities["a"]
    wrong_key = own._replace(key=others["a"].key, certificate=others["a"].certificate)
    with pytest.raises(RunError, match="there is no connection"):
        federation.take_part(wrong_key)
    server, old = issue(NAMES, 1, now - datetime.timedelta(days=9))
    for identity in (server, old["a"]):
        with pytest.raises(UserError, match="this machine's clock says"):
            identity.check_dates()
    for channel in (
        grpc.insecure_channel(federation.address),
        grpc.secure_channel(
            federation.address,
            grpc.ssl_channel_credentials(own.authority),
            [("grpc.ssl_target_name_override", SERVER)],
        ),
    ):
        with channel, pytest.raises(grpc.RpcError):
            list(channel.stream_stream(METHOD)(iter([double(QUESTION)]), timeout=5))
    assert not federation.sites.connected


def test_a_site_cannot_pose_as_the_server(federation: Federation) -> None:
    identity = federation.identities["b"]
    listener = Listener(federation.sites, "localhost:0", identity, MAX_BYTES, check)
    federation.address = f"localhost:{listener.port}"
    with pytest.raises(UserError, match="no valid certificate of this federation"):
        federation.join("a")
    listener.close()


def test_a_second_process_with_the_same_name_is_refused(federation: Federation) -> None:
    for name in NAMES:
        federation.start(name)
    federation.ask()
    with pytest.raises(UserError, match="another process takes part as a: stop it"):
        federation.take_part(federation.identities["a"], "2")
    assert len(federation.ask()) == 3


def test_a_site_can_start_again_before_the_server_notices_its_failure(
    federation: Federation, capsys: pytest.CaptureFixture[str]
) -> None:
    failed = federation.sites.join("b", "failed", EXAMPLES)
    site = threading.Thread(target=lambda: federation.take_part(federation.identities["b"], "2"))
    federation.give_up_seconds = 20.0
    site.start()
    while "another process takes part as b" not in capsys.readouterr().err:
        time.sleep(0.01)
    federation.sites.leave(failed)
    questions = {1: QUESTION}
    assert list(federation.sites.ask(questions, lambda _, m: m, 1, 20.0)) == [1]
    federation.sites.close()
    site.join(20)
    assert not site.is_alive()


def test_silent_connections_of_a_site_do_not_keep_others_out(federation: Federation) -> None:
    own, ended = federation.identities["a"], threading.Event()
    credentials = grpc.ssl_channel_credentials(own.authority, own.key, own.certificate)
    options = [("grpc.ssl_target_name_override", SERVER)]
    with grpc.secure_channel(federation.address, credentials, options) as channel:
        calls = [channel.stream_stream(METHOD)(iter(ended.wait, True)) for _ in range(12)]
        federation.start("b")
        answers = federation.sites.ask({1: QUESTION}, lambda site, answer: None, 0, 10)
        for call in calls:
            call.cancel()
        ended.set()
    assert list(answers) == [1]


def test_a_site_with_another_experiment_is_refused(federation: Federation) -> None:
    with pytest.raises(UserError, match="refuses this site: its folder has another experiment"):
        federation.take_part(federation.identities["a"], experiment="other")


def test_a_port_in_use_is_named(federation: Federation) -> None:
    with pytest.raises(UserError, match=f"cannot listen at {federation.address}: stop the program"):
        Listener(federation.sites, federation.address, IDENTITIES[0], MAX_BYTES, check)


def test_a_late_answer_does_not_count(
    federation: Federation, capsys: pytest.CaptureFixture[str]
) -> None:
    """The round goes on without a late site, which takes part again in the next one."""
    may_answer = threading.Event()

    def late(question: SiteMessage) -> bytes:
        may_answer.wait(20)
        return encode(SiteMessage("update", {}, {"w": question.arrays["w"]}))

    federation.start("a")
    federation.start("b", late)
    federation.start("c")
    assert list(federation.ask(needed=2, seconds=0.5)) == [0, 2]
    assert "warning: no answer from b: this round goes on without" in capsys.readouterr().err
    threading.Timer(0.3, may_answer.set).start()
    answers = federation.ask()
    np.testing.assert_array_equal(answers[1]["w"], np.arange(4.0))


def test_an_answer_counts_once() -> None:
    """Also if it arrives twice, if another site sends it, or after its question was closed."""
    sites = Sites(NAMES)
    connections = [sites.join(name, name, EXAMPLES) for name in NAMES]
    assert [connection.site for connection in connections] == [0, 1, 2]
    counted: list[bool] = []

    def answer() -> None:
        question = sites.next_question(connections[0])
        assert question is not None
        for site, number in ((0, question.number), (0, question.number), (2, question.number)):
            counted.append(sites.answer(site, number, double(QUESTION)))
        counted.append(sites.answer(1, question.number - 1, double(QUESTION)))
        counted.append(sites.answer(1, question.number, double(QUESTION)))

    thread = threading.Thread(target=answer)
    thread.start()
    results = sites.ask({0: QUESTION, 1: QUESTION}, lambda site, message: site, 2)
    thread.join()
    assert results == {0: 0, 1: 1}
    assert counted == [True, False, False, False, True]
    assert not sites.answer(1, 1, double(QUESTION))


def test_decoded_messages_are_those_that_were_encoded() -> None:
    message = decode(encode(QUESTION))
    assert (message.kind, message.metadata) == (QUESTION.kind, QUESTION.metadata)
    np.testing.assert_array_equal(message.arrays["w"], QUESTION.arrays["w"])


def test_a_site_stays_connected_if_its_old_connection_ends_later() -> None:
    """After a cut, a site may connect again before the server notices the cut."""
    sites = Sites(NAMES)
    old, new = (sites.join("b", "1", EXAMPLES) for _ in range(2))
    sites.leave(old)
    assert sites.connected == ["b"]
    assert sites.next_question(old) is None
    sites.leave(new)
    assert sites.connected == []


def test_a_site_reads_that_the_certificate_of_the_server_has_expired() -> None:
    server, sites = issue(NAMES, 1, datetime.datetime.now(datetime.UTC) - datetime.timedelta(9))
    listener = Listener(Sites(NAMES), "localhost:0", server, MAX_BYTES, check)
    with pytest.raises(RunError, match="the certificate of the server has expired"):
        take_part(f"localhost:{listener.port}", sites["a"], b"", double, 0.0, print)
    listener.close()


def test_a_site_reads_that_the_server_takes_its_certificate_for_expired() -> None:
    """The site's own clock may be wrong."""
    start = datetime.datetime.now(datetime.UTC) - datetime.timedelta(9)
    authority, key, lines = Authority.create(start), new_key(), []
    public = load_key(key).public_key()
    server, site = (
        Identity(key, authority.certify(name, public, days, start), authority.certificate)
        for name, days in ((SERVER, 99), ("a", 1))
    )
    listener = Listener(Sites(NAMES, lines.append), "localhost:0", server, MAX_BYTES, check)
    with pytest.raises(RunError, match="may not accept this site's certificate"):
        take_part(f"localhost:{listener.port}", site, b"", double, 0.0, print)
    listener.close()
    assert not lines


def test_a_model_is_handed_out_for_as_long_as_its_transfer_goes_on(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Site a is slow, b has stalled, and c is away."""
    monkeypatch.setattr("research.deployment.federation.at_server.sites.RETURN_SECONDS", 0.0)
    sites, arrived = Sites(NAMES), []
    slow, _ = (sites.join(name, name, EXAMPLES) for name in "ab")

    def receive() -> None:
        question = sites.next_question(slow)
        assert question is not None
        for _ in range(30):
            time.sleep(0.05)
            sites.progress(0)
        sites.answer(0, question.number, double(QUESTION))

    threading.Thread(target=receive, daemon=True).start()
    sites.hand_out(QUESTION, lambda site, _: arrived.append(site), dict.fromkeys(range(3), 0), 0.6)
    assert arrived == [0]
