"""A site holds the coordinator and the server to what it has agreed to."""

import hashlib
import json
import sys
from dataclasses import replace

import numpy as np
import pytest

pytest.importorskip("grpc", reason="gRPC is not installed: make setup EXTRA=federate")

from research.algorithms.federated.engine.base import ClientPrivacy
from research.deployment.federation import receipt as receipts
from research.deployment.federation.at_server.rounds import Rounds
from research.deployment.federation.at_site.policy import Agreement, Policy, agreed_release
from research.deployment.federation.authority import coordinator
from research.deployment.federation.final_model import write_model
from research.deployment.federation.members import fingerprint, install
from research.deployment.federation.messages import SiteMessage, to_arrays
from research.errors import UserError
from research.privacy.accounting import epsilon_of
from research.runs.storage.guarantee import warning_for
from tests.deployment.federation.running import NAMES, SECURE, Federation, command, experiment_of

STEPS, DELTA, NOISE = 3, 0.01, 5.0
PRIVACY = ClientPrivacy(epsilon=1.0, delta=DELTA, noise_multiplier=NOISE)
PARAMETERS = {"w": np.arange(3.0)}


def private(tables, **settings):
    privacy = replace(PRIVACY, **settings)
    return experiment_of(tables, 2, STEPS, privacy=privacy, sampling="poisson", weighting="uniform")


@pytest.fixture(scope="module")
def federation(tables, tmp_path_factory):
    return Federation(tables, tmp_path_factory.mktemp("agreed") / "f", private(tables), NAMES[:2])


def test_everybody_learns_that_inferred_scales_break_the_epsilon_of_sites(tables, tmp_path):
    experiment = private(tables)
    pooled = replace(experiment.data, scaling="all")
    schema = replace(pooled.load().schema, client_column="")
    experiment = replace(experiment, data=replace(pooled, schema_text=schema.to_text()))
    federation = Federation(tables, tmp_path / "f", experiment, NAMES[:2])
    agreed = federation.folder("east").experiment()
    reason = "ε does not hold, because values are scaled"
    with pytest.raises(UserError, match=reason):
        Policy(max_epsilon=1.0).check_experiment(agreed)
    for member in ("east", "server"):
        guarantee = receipts.guarantee_of_member(federation.folder(member), agreed, STEPS)
        assert reason in warning_for(guarantee["violations"])


def test_a_site_checks_every_round(tables):
    agreement = Agreement(private(tables), 2)
    honest = {"round": 2, "release": [NOISE, 1.0, 0], "epsilon": 0.6}  # 3 rounds spend 0.58
    agreement.check(SiteMessage("train", honest, {"step": np.int32(2)}))
    for change, step, reason in (
        ({"round": 3}, 3, "beyond the 3 agreed ones"),
        ({}, 0, "the model of another round"),
        ({"release": [0.5, 1.0, 0]}, 2, "states the noise and sampling"),
        ({"epsilon": 19.6}, 2, "would spend ε = 19.600 of 1"),
        ({"epsilon": 0.1}, 2, "and 3 rounds spend"),
        ({"epsilon": float("nan")}, 2, "it states ε = nan"),
        ({"epsilon": None}, 2, "it states ε = None"),
    ):
        with pytest.raises(UserError, match=reason):
            agreement.check(SiteMessage("train", honest | change, {"step": np.int32(step)}))


def sign(federation, experiment, **changes):
    """Gives east a receipt that the server has signed, with these `changes`. Returns its lines."""
    server, site = federation.folder("server"), federation.folder("east")
    (server.path / "run").mkdir(exist_ok=True)
    rounds = Rounds(server.path / "run", 0)
    for _ in range(STEPS):
        rounds.add({})
    spent = [(agreed_release(experiment, 2)[1], STEPS)]
    privacy = {
        "epsilon": epsilon_of(spent, DELTA),
        "delta": DELTA,
        "events": [[NOISE, 1, 0, STEPS]],
    }
    content = json.loads(receipts.make_receipt(server, experiment, PARAMETERS, False, privacy))
    content = content["receipt"]
    content["privacy"] |= changes.pop("spent", {})
    content |= changes
    signature = server.signer.sign(receipts._signed_text(content)).hex()
    receipts.write_receipt(site.path, json.dumps({"receipt": content, "signature": signature}))
    write_model(site.path / "model.safetensors", to_arrays((PARAMETERS, (), np.int32(STEPS))))
    return receipts.verify(site, experiment)


@pytest.mark.slow_cases("changes0-and the sites agreed to 1")
@pytest.mark.parametrize(
    ("changes", "reason"),
    [
        ({"spent": {"epsilon": 50.0, "events": [[0.5, 1, 0, 3]]}}, "and the sites agreed to 1"),
        ({"spent": {"epsilon": 50.0, "events": [[NOISE, 1, 0, 30]]}}, "and the sites agreed to 1"),
        ({"spent": {"events": [[NOISE, 0.1, 0, 3]]}}, "has releases with noise 5 and q = 0.1"),
        ({"spent": {"events": [[NOISE, 1, 0, 2]]}}, "its 2 releases have spent"),
        ({"spent": {"epsilon": 0.1}}, "says ε = 0.100"),
        ({"spent": {"epsilon": float("nan")}}, "says ε = nan"),
        ({"spent": {"delta": 0.4}}, "has δ = 0.4"),
        ({"spent": {"events": "none"}}, "cannot be checked"),
        ({"privacy": None}, "whether there is differential privacy"),
        ({"secure_sums": True}, "whether there are secure sums"),
        ({"sites": ["east", "ghost"]}, "has the sites east, ghost"),
        ({"rounds": [{}] * 4}, "has 4 rounds"),
        ({"rounds": [{"ghost": "0"}] * 3}, "an update of ghost"),
        ({"rounds": [{}] * 2}, "it is of another round"),
        ({"parameters": "0" * 64}, "it has other parameters"),
        ({"buffers": "0" * 64}, "other statistics"),
    ],
)
def test_verify_refuses_each_false_statement(changes, reason, federation, tables):
    with pytest.raises(UserError, match=reason):
        sign(federation, private(tables), **changes)


def test_verify_says_what_it_cannot_check(federation, tables):
    lines = sign(federation, private(tables))
    assert lines[3].startswith("3 releases have spent ε = 0.5")
    assert "rest on the server's word" in lines[-1] and "ε, because" in lines[-1]
    assert "protects nobody" in sign(federation, private(tables, seed=7))[3]


def test_a_policy_refuses_what_protects_less(tables):
    plain, secure = experiment_of(tables, 4), experiment_of(tables, 4, **SECURE)
    Policy(max_epsilon=1, max_delta=DELTA).check_experiment(private(tables))
    Policy(secure_aggregation=True, min_sites=4).check_experiment(secure)
    for policy, experiment, reason in (
        (Policy(max_epsilon=0.5), private(tables), "and the experiment has 1"),
        (Policy(max_delta=1e-5), private(tables), "and the experiment has 0.01"),
        (Policy(max_epsilon=9), private(tables, seed=1), "the seed of the noise is public"),
        (Policy(max_epsilon=9), plain, "has no differential privacy"),
        (Policy(secure_aggregation=True), plain, "would see each update"),
        (Policy(min_sites=5), secure, "a round adds up only 4"),
    ):
        with pytest.raises(UserError, match=reason):
            policy.check_experiment(experiment)


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        ("max_epsilom = 1", "max_epsilon"),
        ("max_epsilon = nan", "a number above 0"),
        ("secure_aggregation = 'no'", "true or false"),
        ("approved_code = 'abc'", "a list of digests"),
        ("min_sites =", "cannot be read"),
        ("\ufeffmin_sites = 3\r\n", "min_sites is 3, and there are 2"),
        ("approved_sites = []", "of north is not in approved_sites"),
    ],
)
def test_join_reads_the_policy(text, reason, federation, tmp_path, mistake):
    site = federation.places["east"]
    (site / "receipt.json").unlink(missing_ok=True)
    (tmp_path / "policy.toml").write_text(text)
    words = ["--data", federation.files["east"], "--policy", tmp_path / "policy.toml"]
    assert reason in mistake("federate", "join", site, *words)
    assert not (site / "sent.jsonl").exists()


OWN_CODE = """
import os
from dataclasses import dataclass
from pathlib import Path
from research.algorithms import FedAvg

# A deep path of version 0.5, on purpose: a site imports its own copy of this file.
from research.algorithms.federated.engine.base import FederatedAlgorithm

Path(os.environ["TRACE"]).touch()

@dataclass(frozen=True)
class Own(FedAvg, FederatedAlgorithm):
    pass
"""


def test_code_does_not_run_before_it_is_approved(tables, tmp_path, mistake, monkeypatch, capfd):
    monkeypatch.setenv("TRACE", str(trace := tmp_path / "ran"))
    config = tmp_path / "own_rounds.py"
    own = "Own(partition=Natural(), clients_per_round=2"
    config.write_text(
        OWN_CODE
        + tables.config.read_text().replace("FedAvg(partition=Natural(), clients_per_round=3", own)
    )
    command(
        "prepare", config, "--sites", "a", "b", "--to", tmp_path / "f", "--address", "127.0.0.1:1"
    )
    trace.unlink()
    del sys.modules["own_rounds"]  # a site is another process, which has no module to reuse
    site = tmp_path / "f/sites/a"
    files = site / "source/own_rounds.py", site / "config.json"
    digests = [hashlib.sha256(file.read_bytes()).hexdigest() for file in files]
    capfd.readouterr()
    command("show", site)
    assert f"{digests[0]}  source/own_rounds.py" in capfd.readouterr().out
    monkeypatch.setenv("HOME", str(tmp_path / "owner"))  # who is not the coordinator
    assert "add --trust" in mistake("federate", "join", site, "--data", tables.files[0])
    assert "add --trust" in mistake("federate", "verify", site)
    for approved, missing in (([], 0), (digests[:1], 1)):
        (site / "policy.toml").write_text(f"approved_code = {approved}")
        assert digests[missing] in mistake("federate", "join", site, "--data", tables.files[0])
        assert digests[missing] in mistake("federate", "verify", site)
    assert not trace.exists()
    (site / "policy.toml").write_text(f"approved_code = {digests}")
    assert "does not exist" in mistake("federate", "join", site, "--data", tmp_path / "none.csv")
    assert trace.exists()
    without_policy = "federate", "join", tmp_path / "f/sites/b", "--data", tmp_path / "none.csv"
    assert "does not exist" in mistake(*without_policy, "--trust")
    assert "does not exist" in mistake(*without_policy)


def test_a_list_of_members_cannot_be_forged_or_rolled_back(tables, tmp_path):
    federation = Federation(tables, tmp_path / "f", experiment_of(tables), NAMES[:3])
    east, first = federation.places["east"], federation.folder("east")
    policy = Policy(approved_sites=[fingerprint(key) for key in first.public_keys.values()])
    command("revoke", federation.path, "--site", "south")
    assert install(east, first.members) is None
    assert federation.folder("east").revoked == ("south",)
    policy.check_members(federation.folder("east"))
    with pytest.raises(UserError, match="no valid signature"):
        install(east, first.members.replace('"version": 1', '"version": 9'))
    with coordinator(federation.path) as authority:
        members = authority.members
        for change in (
            {"revoked": []},
            {"sites": ["north", "east", "south"]},
            {"public_keys": members.public_keys | {"north": "00" * 32}},
        ):
            with pytest.raises(UserError, match="which no command does"):
                install(east, replace(members, version=9, **change).signed(authority._authority))
    command("add", federation.path, "--site", "west")
    with pytest.raises(UserError, match="of west is not in approved_sites"):
        policy.check_members(federation.folder("east"))


def test_mistakes_with_keys_and_members(federation, tables, tmp_path, mistake):
    def error(*words):
        return mistake("federate", *words)

    own, data = tmp_path / "own", ["--data", tables.files[0]]
    command("request", "east", "--to", own)
    assert "has keys, but no certificate" in error("join", own, *data)
    assert "was not made for the keys" in error("accept", own, federation.places["east"])
    assert "is not empty" in error("request", "east", "--to", own)
    request = json.loads((own / "request.json").read_text())
    request["signing_key"] = federation.folder("north").public_keys["north"].hex()
    (tmp_path / "forged.json").write_text(json.dumps(request))
    words = ["add", federation.path, "--site", "new", "--request"]
    assert "is no valid request" in error(*words, tmp_path / "forged.json")
    assert "is that of 'east'" in error(*words, own / "request.json")
    assert "is or was a site" in error("add", federation.path, "--site", "east")
    assert "the agreed noise is for 2 sites" in error("add", federation.path, "--site", "new")
    assert "use one of east, north" in error("revoke", federation.path, "--site", "new")
    assert "has no authority" in error("renew", federation.places["server"])
    assert "--days must be at most" in error("renew", federation.path, "--days", 10**9)

    other = Federation(tables, tmp_path / "other", experiment_of(tables), NAMES[:2])
    members = other.path / "authority/members.json"
    assert "no valid signature" in error("accept", federation.places["north"], members)
    foreign = (federation.places["east"] / "certificate.pem").read_bytes()
    (other.places["east"] / "certificate.pem").write_bytes(foreign)
    assert "is of another federation" in error("join", other.places["east"], *data)
