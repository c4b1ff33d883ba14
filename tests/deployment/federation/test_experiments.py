"""Members join once, and take part in the experiments that they accept, within one budget."""

import json
import shutil
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, replace

import dp_accounting
import numpy as np
import pytest
from flax import nnx
from safetensors.numpy import save_file

pytest.importorskip("grpc", reason="gRPC is not installed: make setup EXTRA=federate")

from dp_accounting import GaussianDpEvent, PoissonSampledDpEvent, pld

import research
from research.algorithms import FedAvgDPSGD
from research.data import Natural
from research.data.schema.stated import stated_schema, with_schema
from research.deployment.federation.at_server import server as serving
from research.deployment.federation.at_server.admit_or_refuse import Gate, introduction
from research.deployment.federation.at_server.sites import RefusedSite, Sites
from research.deployment.federation.at_site import join as joining
from research.deployment.federation.at_site.ledger import read_sent
from research.deployment.federation.at_site.policy import NeedsApproval, Policy, Refusal
from research.deployment.federation.final_model import guarantee_of_site
from research.deployment.federation.first_round import columns_of, with_columns
from research.deployment.federation.folders import accept, submit
from research.deployment.federation.receipt import make_receipt, verify, write_receipt
from research.errors import UserError
from research.privacy.accounting import OTHER_UNIT, UNKNOWN_WEIGHTS
from research.privacy.origins import unknown_reason
from research.runs.storage.trust import approve_code
from research.tools.cli.main import main
from tests.deployment.federation.running import NAMES, Federation, command
from tests.deployment.federation.test_first_round import experiment_for, written
from tests.deployment.federation.test_fitness import STATED, patients
from tests.deployment.federation.test_local_statistics import Model

SITES = NAMES[:3]
PRIVATE = FedAvgDPSGD(
    partition=Natural(),
    clients_per_round=3,
    epsilon=2.0,
    delta=1e-4,
    sampling_probability=0.5,
    local_steps=2,
)


def federation_in(path, algorithm=PRIVATE, name="f", sites=SITES):
    (path / "schema.json").write_text(STATED.to_text())
    experiment = experiment_for({"schema": str(path / "schema.json")}, algorithm, steps=2)
    tables = written([patients(seed) for seed in range(4)], path)
    return Federation(tables, path / name, experiment, sites), experiment


def demand(federation, name, text):
    (federation.places[name] / "policy.toml").write_text(text)


@pytest.mark.exhaustive
@pytest.mark.long
def test_sites_stay_for_several_experiments_until_a_budget_is_spent(tmp_path, monkeypatch, capsys):
    monkeypatch.setattr(joining, "ASK_SECONDS", 0.2)
    federation, experiment = federation_in(tmp_path)
    demand(federation, "east", "accept_experiments = true\nmax_epsilon = 3.2")
    demand(federation, "north", "accept_experiments = true\nshare_scores = true\nmax_epsilon = 9")
    errors, ends = [], threading.Event()
    ask = joining.Waiting.ask

    def ask_until_the_end(self, seconds):
        if ends.is_set():
            raise SystemExit
        return ask(self, seconds)

    monkeypatch.setattr(joining.Waiting, "ask", ask_until_the_end)

    def site(name):
        try:
            joining.stay(federation.folder(name), federation.files[name], 30)
        except SystemExit:
            pass
        except Exception as error:
            errors.append(error)

    def decide(word, name):  # as the owner of south, when the experiment has arrived
        while not (federation.places["south"] / "experiments" / name).exists():
            if ends.wait(0.1):
                return
        command(word, federation.places["south"], name)

    work = [(site, name) for name in SITES]
    work += [(decide, "approve", "more"), (decide, "decline", "scores")]
    for function, *arguments in work:
        threading.Thread(target=function, args=arguments, daemon=True).start()
    try:
        federation.serve(60)
        submit(experiment, federation.path, "more", "first")
        federation.serve(60)
        submit(experiment, federation.path, "scores", "more", evaluates=True, min_sites=2)
        submit(experiment, federation.path, "third")
        with pytest.raises(
            UserError, match=r"third needs 3 sites, and east declines it \(its priv"
        ):
            federation.serve(60)
    finally:
        ends.set()
    assert not errors

    east = federation.places["east"]
    later = {name: east / "experiments" / name for name in ("more", "scores", "third")}
    first, start = (research.load(east).model, later["more"] / "start.safetensors")
    assert start.exists() and first.step == 2
    assert not read_sent(later["third"]) and not (later["third"] / "schema.json").exists()
    assert {line["kind"] for line in read_sent(later["scores"])} <= {"join", "sums", "thanks"}
    scores = json.loads(
        (federation.places["server"] / "experiments/scores/run/evaluation.json").read_text()
    )
    own = json.loads((federation.places["north"] / "experiments/more/evaluation.json").read_text())
    assert scores["scored"] == {"sites": ["north"], "examples": own["examples"]}
    assert scores["classification"]["confusion"] == own["classification"]["confusion"]

    noise = federation.folder("east").experiment().algorithm.noise_multiplier
    step = PoissonSampledDpEvent(0.5, GaussianDpEvent(noise))
    total = (
        pld.PLDAccountant().compose(dp_accounting.SelfComposedDpEvent(step, 8)).get_epsilon(1e-4)
    )
    assert guarantee_of_site(later["more"], 2)["epsilon"] == pytest.approx(total, abs=0.02)
    assert guarantee_of_site(east, 2)["epsilon"] == pytest.approx(2.0, abs=0.03)
    capsys.readouterr()
    for path in (east, later["more"], later["scores"]):
        command("verify", path)
    command("status", federation.path)
    command("show", later["third"])
    said = capsys.readouterr().out
    assert f"All 2 experiments have spent ε = {total:.1f}" in said
    assert f"The model has ε = {guarantee_of_site(later['more'], 2)['epsilon']:.3f}" in said
    assert "more has finished; scores has finished; third is refused" in said

    (east / "spent.json").write_text("{}")
    with pytest.raises(UserError, match="it lacks the experiment more"):
        Policy().total(federation.folder("east"))
    (east / "spent.json").write_text('{"a": {"unit": "example", "releases": [[1, 0.5]]}}')
    with pytest.raises(UserError, match="spent.json .*(damaged|has no)"):
        Policy().total(federation.folder("east"))


@pytest.fixture(scope="module")
def finished(tmp_path_factory):
    """A federation of three sites, after a private first experiment."""
    path = tmp_path_factory.mktemp("finished")
    federation, experiment = federation_in(path, replace(PRIVATE, noise_multiplier=8.0))
    for name in SITES:
        demand(federation, name, "accept_experiments = true")
        federation.start(name)
    federation.serve(60)
    federation.wait()
    return federation, experiment


@pytest.mark.exhaustive
def test_a_site_traces_initial_weights_to_its_own_ledger(finished, tmp_path):
    federation, experiment = finished
    copy = shutil.copytree(federation.path, tmp_path / "copy")

    def site(name, start=None, **settings):
        changed = experiment.replace(initialize_from=start, **settings)
        return accept(copy / "sites/east", submit(changed, copy, name))

    known = site("known", copy / "server")
    joining.Site(known, federation.files["east"])._charge()
    step = PoissonSampledDpEvent(0.5, GaussianDpEvent(8.0))
    total = pld.PLDAccountant().compose(step, 8).get_epsilon(1e-4)
    found = guarantee_of_site(known.path, 2)
    assert found["holds"] and found["epsilon"] == pytest.approx(total, abs=0.005)  # the grid

    persons = site("persons", copy / "server", person="name")
    assert guarantee_of_site(persons.path, 2)["violations"] == [OTHER_UNIT]
    save_file({"output/bias": np.ones(2, np.float32)}, file := tmp_path / "w.safetensors")
    assert guarantee_of_site(site("file", file).path, 2)["violations"] == [UNKNOWN_WEIGHTS]
    fedavg = research.algorithms.FedAvg(partition=Natural(), clients_per_round=2)
    joining.Site(site("plain", algorithm=fedavg), federation.files["east"])._charge()
    assert "without differential privacy" in guarantee_of_site(known.path, 2)["violations"][0]


@dataclass(frozen=True)
class OwnLinear:
    has_trained_bias: bool

    def build(self, specification, rngs):
        layer = nnx.Linear(specification.shape[-1], specification.outputs, rngs=rngs)
        if self.has_trained_bias:
            layer.bias[...] += np.linspace(0.3, 0.7, specification.outputs)
        return layer


def test_a_site_vouches_for_no_weights_in_the_code_of_a_model(finished, tmp_path):
    federation, experiment = finished
    copy = shutil.copytree(federation.path, tmp_path / "copy")
    doubt = unknown_reason(["an array float32[2] in the initialization"])
    for name, expected in ("random", []), ("trained", [doubt]):
        changed = experiment.replace(model=OwnLinear(name == "trained"), public_weights=True)
        site = accept(copy / "sites/east", submit(changed, copy, name))
        approve_code(site.run)  # as the site's owner does with --trust
        assert guarantee_of_site(site.path, 2)["violations"] == expected


@pytest.mark.exhaustive
def test_verify_counts_the_ledger_of_a_policy_elsewhere(finished, tmp_path, capsys):
    federation, _ = finished
    east = shutil.copytree(federation.places["east"], tmp_path / "east")
    other = {"unit": "example", "releases": [[8.0, 0.5, 0, 4]], "violations": []}
    (tmp_path / "shared.json").write_text(json.dumps({"other/first": other}))
    (policy := tmp_path / "own.toml").write_text(f'ledger = "{tmp_path}/shared.json"')
    count = len(json.loads((east / "spent.json").read_text())) + 1
    command("verify", east, "--policy", policy)
    folder = replace(federation.folder("east"), path=east, policy=policy)
    joining.Site(folder, federation.files["east"])._charge()
    command("verify", east)
    assert capsys.readouterr().out.count(f"All {count} experiments have spent") == 2


@pytest.mark.exhaustive
def test_verify_gives_the_verdict_of_an_export(finished, tmp_path):
    federation, _ = finished
    east, server = federation.folder("east"), federation.folder("server")
    assert main(["export", str(east.path), "--to", str(tmp_path)]) == 0
    epsilon = json.loads((tmp_path / "guarantee.json").read_text())["epsilon"]
    said = f"The model has ε = {epsilon:.3f} at δ = 0.0001 per example. This ε holds."
    assert said in verify(east, east.experiment())
    assert "may not hold, because each site" in " ".join(verify(server, server.experiment()))


@pytest.mark.exhaustive
def test_from_keeps_the_earlier_schema(finished, tmp_path):
    federation, experiment = finished
    copy = shutil.copytree(federation.path, tmp_path / "copy")

    def continued(name, parent, data):
        path = submit(replace(experiment, data=data), copy, name, parent)
        shutil.copy(copy / "server/model.safetensors", path)
        return stated_schema(accept(copy / "sites/east", path).experiment().data)

    reordered = with_schema(experiment.data, with_columns(STATED, columns_of(STATED)[::-1]))
    assert continued("a", "first", reordered).inputs == STATED.inputs
    with_first_round = replace(experiment.data, schema="")
    assert continued("b", "a", with_first_round).inputs == STATED.inputs
    with pytest.raises(UserError, match="--from keeps the classes"):
        continued("c", "a", replace(with_first_round, classes=("a", "b")))


@pytest.mark.exhaustive
def test_an_experiment_fails_alone(finished, monkeypatch, capsys):
    federation, experiment = finished
    east, answer, ask = federation.places["east"], joining.Site.answer, joining.Waiting.ask
    mistyped = replace(STATED, targets=replace(STATED.targets, names=("No", "Yes")))
    fedavg = research.algorithms.FedAvg(partition=Natural(), clients_per_round=3)
    for name, change in {
        "mistyped": {"data": with_schema(replace(experiment.data, classes=()), mistyped)},
        "diverging": {"algorithm": fedavg, "optimizer.learning_rate": 3e38},
        "cancelled": {"algorithm": fedavg},
        "declined": {"algorithm": fedavg},
        "forbidden": {},
        "good": {"data.test": 0.3},
    }.items():
        submit(experiment.replace(change), federation.path, name)
    policy = "accept_experiments = true\nshare_scores = true\nmax_epsilon = "
    in_second_round = {
        "cancelled": lambda: command("cancel", federation.path, "cancelled", "--reason", "typo"),
        "declined": lambda: command("decline", east, "declined"),
        "forbidden": lambda: demand(federation, "east", policy + "0.1"),
    }

    def answer_after_the_owner(site, question):
        if site._folder.owner != "east" or question.metadata.get("round") != 1:
            return answer(site, question)
        in_second_round.pop(site._folder.name, lambda: None)()
        try:
            return answer(site, question)
        finally:
            if site._folder.name == "forbidden":
                demand(federation, "east", policy + "9")

    monkeypatch.setattr(joining.Site, "answer", answer_after_the_owner)
    monkeypatch.setattr(joining, "ASK_SECONDS", 0.1)
    monkeypatch.setattr("research.deployment.federation.connection.PAUSES", (0.1,))
    monkeypatch.setattr(serving, "_wait_for_experiment", lambda *_: sys.exit())
    receipt = federation.places["server"] / "experiments/good/receipt.json"
    monkeypatch.setattr(
        joining.Waiting, "ask", lambda *a: sys.exit() if receipt.exists() else ask(*a)
    )

    def stay(name):
        try:
            joining.stay(federation.folder(name), federation.files[name], 60)
        finally:  # the server would wait for a site that has failed
            for each in serving.open_experiments(federation.folder("server")):
                serving.cancel(each, f"{name} has exited")

    with ThreadPoolExecutor() as pool:
        sites = [pool.submit(stay, name) for name in SITES]
        for _ in range(2):  # a restart repeats nothing
            with pytest.raises(SystemExit):
                serving.serve(federation.folder("server"), None, 60, stays=True)
    ends = [site.exception() for site in sites]
    assert all(isinstance(end, SystemExit) and not end.code for end in ends), ends
    for name in SITES:
        command("verify", federation.places[name] / "experiments/good")
    assert "the scores stay here" in "".join(capsys.readouterr())
    assert not (receipt.parent / "run/evaluation.json").exists()
    command("status", federation.path)
    said = " ".join(capsys.readouterr().out.split())
    for reason in (
        "declines it (its data do not fit",
        "diverging has failed (",
        "cancelled is cancelled (typo)",
        "east declines it (its owner has declined",
        "east declines it (its policy does not allow",
        "good has finished",
    ):
        assert reason in said
    with pytest.raises(UserError, match="good has finished"):
        serving.cancel(federation.folder("server").named("good"), "")
    for path in (east / "experiments/declined", east / "experiments/forbidden"):
        assert [line["round"] for line in read_sent(path) if line["kind"] == "update"] == [1]
    assert json.loads((path / "ledger.json").read_text())["steps"] == 2
    spent = json.loads((east / "spent.json").read_text()).values()
    assert [each["releases"] for each in spent if each["unit"]] == 3 * [[[8.0, 0.5, 0, 4]]]


@pytest.fixture(scope="module")
def plain(tmp_path_factory):
    algorithm = research.algorithms.FedAvg(partition=Natural(), clients_per_round=3)
    federation, experiment = federation_in(tmp_path_factory.mktemp("plain"), algorithm)
    demand(federation, "east", "accept_experiments = true")
    return federation, experiment


def test_join_says_which_demands_are_in_force(plain, tmp_path, capsys):
    site = shutil.copytree(plain[0].places["north"], tmp_path / "north")

    def printed(error="none.csv does not exist"):
        with pytest.raises(UserError, match=error):
            joining.join(replace(plain[0].folder("north"), path=site), tmp_path / "none.csv", 1)
        return "".join(capsys.readouterr())

    assert "this site demands nothing" in printed()
    (site / "policy.toml.txt").write_text("min_sites = 2")
    printed("policy.toml.txt is not read as a policy")
    (site / "policy.toml").touch()
    assert "policy.toml has no demands" in printed()
    (site / "policy.toml.txt").rename(site / "policy.toml")
    assert "policy.toml: min_sites = 2" in printed()


def offered(federation, experiment, name, site="east"):
    return accept(federation.places[site], submit(experiment, federation.path, name))


def test_what_a_site_has_not_accepted_reads_none_of_its_data(plain, tmp_path):
    federation, experiment = plain
    absent = tmp_path / "none.csv"
    folder = offered(federation, experiment, "same")
    with pytest.raises(NeedsApproval, match=r"reads the new columns \['glucose'"):
        joining.Site(folder, absent)
    joining.Site(federation.folder("east"), federation.files["east"])  # the owner runs the first
    assert joining.Site(folder, federation.files["east"]).examples["train"] > 100
    by_person = offered(federation, experiment.replace(person="name"), "person")
    with pytest.raises(NeedsApproval, match=r"--data\.person name"):
        joining.Site(by_person, absent)
    with pytest.raises(NeedsApproval, match="is new"):  # without a policy
        joining.Site(accept(federation.places["north"], folder.path), absent)

    own = offered(federation, replace(experiment, model=Model(inputs=4)), "own")
    for opens in (lambda: joining.Site(own, absent), lambda: research.load(own.path).model):
        with pytest.raises(NeedsApproval, match="has new code"):
            opens()
    command("approve", own.home, "own")
    with pytest.raises(UserError, match=r"none\.csv does not exist"):
        joining.join(own, absent, 1)
    command("decline", own.home, "own")
    with pytest.raises(Refusal, match="has declined"):
        joining.join(own, absent, 1)


@pytest.mark.parametrize(
    ("file", "old", "new", "error"),
    [
        ("config.json", '"steps": 2', '"steps": 9', "not the one that the authority has signed"),
        ("submission.json", '"format.json"', '"../../policy.toml"', "no valid signature"),
    ],
)
def test_a_server_cannot_change_an_experiment(plain, file, old, new, error):
    federation, experiment = plain
    path = submit(experiment, federation.path, file)
    (path / file).write_text((text := (path / file).read_text()).replace(old, new))
    with pytest.raises(UserError, match=error):
        accept(federation.places["south"], path)
    assert not list((federation.places["south"] / "experiments").glob("*"))
    (path / file).write_text(text)


def test_two_federations_share_the_ledger_of_a_policy(tmp_path):
    (tmp_path / "spent.json").write_text("{}")
    sites = []
    for name in "fg":
        federation, _ = federation_in(tmp_path, name=name)
        demand(federation, "east", f'max_epsilon = 2.5\nledger = "{tmp_path}/spent.json"')
        sites.append(joining.Site(federation.folder("east"), federation.files["east"]))
    sites[0]._charge()
    with pytest.raises(Refusal, match="budget does not last"):
        sites[1]._charge()
    with pytest.raises(Refusal, match="budget does not last"):
        joining.Site(federation.folder("east"), federation.files["east"])


def test_another_patch_of_jax_can_join_and_stands_in_the_receipt(plain):
    federation, _ = plain
    server = federation.folder("server")
    gate = Gate(server, Sites(server.sites))
    metadata = introduction(server, {"train": 8, "validation": 1, "test": 1})
    major, minor = metadata["versions"]["jax"].split(".")[:2]
    metadata["versions"]["jax"] = f"{major}.{minor}1.0"
    with pytest.raises(RefusedSite, match="it has the versions"):
        gate.check(metadata)
    metadata["versions"]["jax"] = f"{major}.{minor}.99"
    gate.check(metadata)
    gate.note_versions("north", metadata["versions"])
    write_receipt(server.path, make_receipt(server, server.experiment(), {}, False))
    assert f"north {major}.{minor}.99" in " ".join(verify(server, server.experiment()))
