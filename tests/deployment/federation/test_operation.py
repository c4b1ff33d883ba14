"""A federation goes on when sites come and go, send NaN, or change their data."""

import datetime
import os
import shutil
import signal
import threading
import time

import numpy as np
import pytest

pytest.importorskip("grpc", reason="gRPC is not installed: make setup EXTRA=federate")

from research.aggregation import Median
from research.deployment.federation import connection, final_model
from research.deployment.federation.at_server import sites
from research.deployment.federation.at_server.rounds import Journal
from research.deployment.federation.authority import coordinator
from research.deployment.federation.keys import read_request
from research.deployment.federation.members import days_left, load_key
from research.deployment.federation.messages import read_file
from research.errors import Preempted, UserError
from research.hosts.group import stopping
from research.run_folder.storage.folder import RunFolder
from research.runs.preparation.restore import LoadedRun
from research.runs.train import train
from tests.deployment.federation.running import (
    NAMES,
    SECURE,
    Federation,
    at,
    command,
    experiment_of,
    power_cut,
)


@pytest.fixture(autouse=True)
def short_waits(monkeypatch):
    monkeypatch.setattr(connection, "PAUSES", (0.1,))
    for module in (sites, final_model):
        monkeypatch.setattr(module, "RETURN_SECONDS", 1.0)


class Crash(BaseException):
    """The end of the server's process."""


def test_damaged_fingerprints_do_not_switch_off_the_check_of_the_data(tables, tmp_path):
    federation = Federation(tables, tmp_path / "f", experiment_of(tables, 2, 1), NAMES[:2])
    for name in NAMES[:2]:
        federation.start(name)
    federation.serve()
    federation.wait()
    (federation.places["server"] / "receipt.json").unlink()  # as if killed before its end
    path = federation.places["server"] / "run/fingerprints.json"
    flipped = tmp_path / "flipped.csv"
    flipped.write_text(federation.files["north"].read_text().replace("yes", "no", 1))
    federation.files["north"] = flipped
    for name in NAMES[:2]:
        federation.start(name)
    for damaged in (path.read_text()[:-1], "", '{"north": 1}', None):
        path.unlink() if damaged is None else path.write_text(damaged)
        with pytest.raises(UserError, match=r"fingerprints\.json .*restore it from a copy"):
            federation.serve()
    path.write_text("{}")  # the owner accepts the data as they are
    federation.serve()
    federation.wait()
    assert not federation.errors


@pytest.mark.exhaustive
@pytest.mark.flaky(reruns=1)
def test_nan_other_data_and_absence_at_the_end(tables, tmp_path, capsys):
    robust = experiment_of(tables, 4, weighting="uniform", aggregate=(Median(byzantine=0),))
    federation = Federation(tables, tmp_path / "f", robust, NAMES)
    flipped = tmp_path / "flipped.csv"
    flipped.write_text(federation.files["south"].read_text().replace("yes", "no", 1))

    def diverged(parameters, round):
        return {k: v * np.nan for k, v in parameters.items()}, 8, {"loss": 0.5, "accuracy": 0.5}

    def south_returns():
        federation.wait("south")
        original, federation.files["south"] = federation.files["south"], flipped
        federation.start("south")
        federation.wait("south")
        federation.files["south"] = original

    federation.start("east", at("train", 2, south_returns))
    federation.start("north", trainer=diverged)
    federation.start("south", at("train", 1, power_cut))
    federation.start("west", at("receipt", None, power_cut))
    federation.serve()
    federation.wait()
    said = "".join(capsys.readouterr())
    assert federation.rounds == [["east", "south", "west"], *2 * [["east", "west"]]]
    assert said.count("the answer of north is refused: its update is not finite") == 3
    assert said.count("is not finite, and does not count: look for") == 3
    assert "the server refused the last answer" in said
    assert "south has other records than when it first joined" in federation.errors["south"]
    assert "the model has not reached south, west" in said

    (federation.places["east"] / "model.safetensors").unlink()  # it has had the model before
    federation.files["south"], schema = flipped, federation.places["south"] / "schema.json"
    flipped.write_text(federation.files["west"].read_text())  # which does not matter any more
    scales = schema.read_text()
    for name in ("east", "south", "west"):
        federation.start(name)
    federation.serve()
    federation.wait()
    assert schema.read_text() == scales
    federation.check_one_model(*NAMES)


@pytest.mark.exhaustive
@pytest.mark.flaky(reruns=1)
@pytest.mark.parametrize(
    "lost",
    [pytest.param(False, marks=pytest.mark.exhaustive), True],
    ids=["between-rounds", "within-a-sum"],
)
def test_secure_sums_go_on_after_a_crash(lost, tables, tmp_path, monkeypatch):
    """West misses the second round, and is back after the crash. North is gone from the crash on.
    If the server has `lost` the sum of the third round, which had north, it cannot repeat it."""
    federation = Federation(tables, tmp_path / "f", experiment_of(tables, 4, 4, **SECURE), NAMES)
    write, crashed = Journal.write, []

    def crash(self, step, entry):
        if not (step == 2 and lost):
            write(self, step, entry)
        if step == 2:
            crashed.append(step)
            raise Crash

    for name in ("east", "south"):
        federation.start(name)
    federation.start("north", lambda question: crashed and power_cut())
    federation.start("west", at("train", 1, power_cut))
    with monkeypatch.context() as patch, pytest.raises(Crash):
        patch.setattr(Journal, "write", crash)
        federation.serve()
    federation.start("west")
    federation.serve(absent_seconds=2)
    federation.wait()
    three = ["east", "north", "south"]
    assert federation.rounds == [[*NAMES], three, [] if lost else three, ["east", "south", "west"]]
    assert set(federation.errors.values()) == {"power cut"}
    assert federation.asked["east"].count(("train", 1)) == 1
    federation.check_one_model("east", "south", "west")
    assert not list((federation.path / "server/run/journal").iterdir())


@pytest.mark.exhaustive
@pytest.mark.flaky(reruns=1)
def test_sites_are_added_revoked_and_renewed_within_a_run(tables, tmp_path, capsys):
    """North and west make their own keys. The authority is on another machine than the server."""
    for name in ("north", "west"):
        command("request", name, "--to", tmp_path / name)
    request = read_request(tmp_path / "north/request.json")
    experiment = experiment_of(tables, 3, 6, **SECURE)
    federation = Federation(tables, tmp_path / "f", experiment, NAMES[:3], [request])
    assert not list(federation.places["north"].glob("*key*"))
    command("accept", tmp_path / "north", federation.places["north"])
    federation.places |= {name: tmp_path / name for name in ("north", "west")}
    office = tmp_path / "office"
    office.mkdir()
    shutil.move(federation.path / "authority", office)

    def change(*words):
        command(words[0], office, *words[1:])
        command("accept", federation.path, office / "authority/members.json")

    def renew_add_and_stop():
        change("renew", "--days", 400)
        change("add", "--site", "west", "--request", tmp_path / "west/request.json")
        os.kill(os.getpid(), signal.SIGTERM)

    federation.start("east", at("train", 1, renew_add_and_stop))
    federation.start("north")
    federation.start("south")
    with pytest.raises(Preempted):
        federation.serve()
    assert days_left(federation.folder("north").identity.certificate) > 399
    command("accept", tmp_path / "west", office / "sites/west")
    revocations = [lambda: change("revoke", "--site", "south")]

    def west(question):
        if question.kind == "sum" and question.metadata["stage"] == 4 and revocations:
            revocations.pop()()

    federation.start("west", west)
    federation.serve(absent_seconds=30)
    federation.wait()
    rounds = federation.rounds
    assert rounds[:2] == 2 * [["east", "north", "south"]]
    first = next(step for step in range(6) if ("train", step) in federation.asked["west"])
    assert first < 4 and "south" not in rounds[first + 1]  # which may have been drawn with it
    assert rounds[first + 2 :] == (4 - first) * [["east", "north", "west"]]
    assert federation.asked["east"].count(("train", 0)) == 1
    assert federation.errors.keys() == {"south"} and "is revoked" in federation.errors["south"]
    assert not (federation.places["south"] / "model.safetensors").exists()
    federation.check_one_model("east", "north", "west")

    asked = len(federation.asked["south"])
    del federation.errors["south"]
    federation.start("south")
    federation.serve()
    federation.wait()
    assert "is revoked" in federation.errors["south"] and len(federation.asked["south"]) == asked
    capsys.readouterr()
    command("status", federation.path)
    assert "revoked" in capsys.readouterr().out


@pytest.mark.exhaustive
@pytest.mark.flaky(reruns=1)
def test_a_certificate_that_expires_within_a_connection_gets_nothing_more(tables, tmp_path):
    federation = Federation(tables, tmp_path / "f", experiment_of(tables), NAMES[:2])
    federation.start("east")
    end = time.time() + 8
    start = datetime.datetime.fromtimestamp(end, datetime.UTC) - datetime.timedelta(hours=25)
    with coordinator(federation.path) as authority:
        key = load_key(federation.folder("north").identity.key).public_key()
        certificate = authority._authority.certify("north", key, 1, start)
    (federation.places["north"] / "certificate.pem").write_bytes(certificate)
    federation.start("north", at("train", 0, lambda: time.sleep(max(end - time.time(), 0))))
    federation.serve()
    federation.wait()
    assert federation.rounds[1:] == [["east"], ["east"]]
    assert "research federate renew" in federation.errors["north"]

    command("renew", federation.path)
    federation.start("north")
    federation.serve()
    federation.wait()
    federation.check_one_model("east", "north")


@pytest.mark.exhaustive
def test_a_federation_starts_from_a_run_and_from_a_federation(tables, tmp_path):
    simulated = experiment_of(tables, run={"directory": str(tmp_path / "run")})
    run = train(simulated)
    seen = []
    experiment = experiment_of(tables, steps=1, run={"initialize_from": str(run)})
    federation = Federation(tables, tmp_path / "f", experiment, NAMES[:2])
    federation.start("east", lambda question: seen.append(dict(question.arrays)))
    federation.start("north")
    federation.serve()
    federation.wait()
    federation.check_one_model("east", "north")
    wanted = LoadedRun(RunFolder(run)).state.parameters["output"]["kernel"]
    np.testing.assert_array_equal(seen[0]["parameters/output/kernel"], wanted)
    assert str(run) not in (federation.places["east"] / "config.json").read_text()

    experiment = experiment_of(tables, run={"initialize_from": f"{run}@3"})
    of_step = Federation(tables, tmp_path / "step", experiment, NAMES[:2]).places["east"]
    start = read_file(of_step / "start.safetensors").arrays
    np.testing.assert_array_equal(start["0/output/kernel"], wanted)

    experiment = experiment_of(tables, run={"initialize_from": str(federation.places["east"])})
    later = Federation(tables, tmp_path / "later", experiment, NAMES[:2])
    start = read_file(later.places["north"] / "start.safetensors").arrays
    np.testing.assert_array_equal(start["0/output/kernel"], seen[-1]["0/output/kernel"])
    digest = later.folder("north").experiment_digest
    shutil.copy(federation.places["north"] / "start.safetensors", later.places["north"])
    assert later.folder("north").experiment_digest != digest


@pytest.mark.exhaustive
def test_a_signal_does_not_wait_for_the_evaluation_of_a_site(tables, tmp_path, metrics):
    federation = Federation(tables, tmp_path / "new", experiment_of(tables, steps=1), NAMES[:2])
    has_stopped = threading.Event()

    def evaluate_slowly(question):
        if question.kind == "evaluate" and not has_stopped.is_set():
            os.kill(os.getpid(), signal.SIGTERM)
            has_stopped.wait(20)

    federation.start("east", evaluate_slowly)
    federation.start("north")
    with pytest.raises(Preempted):
        federation.serve()
    has_stopped.set()
    assert metrics(federation.places["server"] / "run") == []
    federation.serve(absent_seconds=30)
    federation.wait()
    [record] = metrics(federation.places["server"] / "run")
    assert "validation_loss" in record and "validation_clients_absent" not in record
    federation.check_one_model("east", "north")


def test_a_signal_does_not_wait_long_for_a_round(tables, tmp_path, monkeypatch):
    monkeypatch.setattr(stopping, "WAITING_SECONDS", 0.5)
    federation = Federation(tables, tmp_path / "new", experiment_of(tables, steps=2), NAMES[:2])
    has_stopped = threading.Event()

    def hang():
        os.kill(os.getpid(), signal.SIGTERM)
        has_stopped.wait(20)

    federation.start("east", at("train", 1, hang))
    federation.start("north")
    with pytest.raises(Preempted, match="at step 1"):
        federation.serve()
    has_stopped.set()
    federation.serve(absent_seconds=30)
    federation.wait()
    assert federation.rounds == 2 * [["east", "north"]]
    federation.check_one_model("east", "north")
