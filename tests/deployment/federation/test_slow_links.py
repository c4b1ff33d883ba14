"""Transfers end on links that are slow, or that break again and again."""

import threading
import time

import numpy as np
import pytest

pytest.importorskip("grpc", reason="gRPC is not installed: make setup EXTRA=federate")

from research.deployment.federation import connection
from research.deployment.federation.at_server.admit_or_refuse import Gate
from research.deployment.federation.at_server.sites import Sites
from research.deployment.federation.authority import coordinator
from research.deployment.federation.connection import Listener, take_part
from research.deployment.federation.folders import FederationFolder
from research.deployment.federation.messages import SiteMessage, encode
from research.errors import UserError
from tests.deployment.federation.running import Federation, experiment_of
from tests.deployment.federation.slow_link import Link
from tests.deployment.federation.test_connection import EXAMPLES, IDENTITIES, NAMES, check

pytestmark = pytest.mark.flaky(reruns=1)

LARGE = {"w": np.random.default_rng(0).normal(size=375_000)}  # 3 MB


class Network:
    """A server, and a link to it."""

    def __init__(self):
        self.sites, self.lines, self.received = Sites(NAMES), [], {}
        self.listener = Listener(self.sites, "127.0.0.1:0", IDENTITIES[0], 10**7, check)
        self.link = Link(self.listener.port)

    def start(self, name, arrays, give_up_seconds=5):
        """Starts a site that answers with these `arrays`."""

        def answer(question):
            self.received[name] = dict(question.arrays)
            return encode(SiteMessage("update", {}, arrays))

        first = encode(SiteMessage("join", {"experiment": "ours", "examples": EXAMPLES}, {}))
        arguments = IDENTITIES[1][name], first, answer, give_up_seconds, self.lines.append
        address = f"127.0.0.1:{self.link.port}"
        threading.Thread(target=take_part, args=(address, *arguments), daemon=True).start()


@pytest.fixture
def network(monkeypatch):
    monkeypatch.setattr(connection, "PAUSES", (0.05,))
    network = Network()
    yield network
    network.sites.close()
    network.link.close()
    network.listener.close()


def test_a_model_arrives_over_a_link_that_breaks_within_every_transfer(network, monkeypatch):
    monkeypatch.setattr("research.deployment.federation.at_server.sites.RETURN_SECONDS", 0.0)
    network.link.breaks_after, arrived = 1_500_000, []
    network.start("a", {})
    while not network.sites.connected:
        time.sleep(0.01)
    waiting = threading.Timer(20, network.sites.revoke, [NAMES])  # ends an endless test
    waiting.start()
    network.sites.hand_out(
        SiteMessage("receipt", {}, LARGE), lambda s, _: arrived.append(s), {0: 0}, 9
    )
    waiting.cancel()
    assert arrived == [0] and network.link.carried < 6_000_000
    np.testing.assert_array_equal(network.received["a"]["w"], LARGE["w"])


def test_a_revocation_ends_a_transfer(tables, tmp_path):
    federation = Federation(tables, tmp_path / "f", experiment_of(tables), NAMES[:2])
    server, sites = federation.folder("server"), Sites(NAMES[:2])
    listener = Listener(sites, "127.0.0.1:0", server.identity, 0, check, Gate(server, sites))
    link, site = Link(listener.port), FederationFolder.read(federation.path / "sites/a")
    link.bytes_per_second = 300_000

    def revoke():
        while link.carried < 50_000:
            time.sleep(0.01)
        with coordinator(federation.path) as authority:
            authority.revoke("a")

    threading.Thread(target=revoke, daemon=True).start()
    question = {0: SiteMessage("receipt", {}, LARGE)}
    threading.Thread(target=sites.ask, args=(question, print), daemon=True).start()
    metadata = {"experiment": "ours", "examples": EXAMPLES, "members": site.version}
    first = encode(SiteMessage("join", metadata, {}))
    with pytest.raises(UserError, match="the certificate of a is revoked"):
        take_part(f"127.0.0.1:{link.port}", site.identity, first, pytest.fail, 5, print)
    link.close()
    listener.close()
    assert link.carried < 2_000_000


def test_a_site_that_has_waited_long_for_a_question_connects_again(network):
    network.start("a", {}, give_up_seconds=0.5)
    while not network.sites.connected:
        time.sleep(0.01)
    time.sleep(0.6)
    network.link.cut()
    time.sleep(0.1)
    assert network.sites.ask({0: SiteMessage("train", {}, {})}, lambda *_: 1, 0, 10) == {0: 1}


@pytest.mark.exhaustive
def test_transfers_outlast_the_checks_for_dead_connections(network):
    """At 40 kB/s, a question to a and an answer of b take 75 s each."""
    network.link.bytes_per_second = 40_000
    network.start("a", {})
    network.start("b", LARGE)
    questions = {0: SiteMessage("train", {}, LARGE), 1: SiteMessage("train", {}, {})}
    answers = network.sites.ask(questions, lambda site, answer: dict(answer.arrays), 0, 110)
    assert list(answers) == [0, 1] and len(network.lines) == 2, network.lines  # no new connection
    for arrays in (answers[1], network.received["a"]):
        np.testing.assert_array_equal(arrays["w"], LARGE["w"])


@pytest.mark.exhaustive
def test_a_model_arrives_if_a_fast_link_becomes_slow(network):
    """The bursts have grown, so the first one on the slow link fills its buffers."""
    network.start("a", {})
    for _ in range(2):
        network.sites.ask({0: SiteMessage("train", {}, LARGE)}, lambda *_: None)
    network.link.bytes_per_second, arrived = 40_000, []
    message = SiteMessage("receipt", {}, {"w": -LARGE["w"]})
    network.sites.hand_out(message, lambda site, _: arrived.append(site), {0: 0}, 120)
    assert arrived == [0]
    np.testing.assert_array_equal(network.received["a"]["w"], -LARGE["w"])
