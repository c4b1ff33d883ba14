"""Client-level differential privacy between owners: its ledger counts everything that was sent."""

import json
from collections.abc import Callable, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from research.algorithms import FedAvg
from research.algorithms.federated.engine.base import ClientPrivacy
from research.data import Natural
from research.experiment import Experiment, LinearConfig

pytest.importorskip("grpc", reason="gRPC is not installed: make setup EXTRA=federate")

from research.deployment.federation.at_server import server
from research.deployment.federation.at_server.rounds import read_rounds
from research.deployment.federation.at_site.join import Site
from research.deployment.federation.final_model import guarantee_of_site
from research.deployment.federation.folders import FederationFolder, prepare
from research.deployment.federation.messages import SiteMessage
from research.deployment.federation.receipt import PERSONAL_MODEL, verify
from research.errors import UserError
from research.run_folder.storage.json_files import read_lines
from research.runs.preparation.saved_experiment import saved_experiment
from tests.deployment.federation.test_equality import SitesInThisProcess

NAMES = ("east", "north", "south", "west")
STEPS, CHECKPOINT, CRASH = 12, 4, 7
EPSILON, DELTA = 8.0, 0.01


class Crash(BaseException):
    """The end of the server's process."""


class CrashingSites(SitesInThisProcess):
    """Sites whose server crashes in a round."""

    crash = CRASH

    def examples(self) -> list[dict[str, int]]:
        return [site.examples for site in self._sites]

    def ask(
        self,
        questions: Mapping[int, SiteMessage],
        read: Callable[[int, SiteMessage], Any],
        needed: int = 1,
        seconds: float = 0.0,
    ) -> dict[int, Any]:
        if self._questions == self.crash:
            raise Crash
        return super().ask(questions, read, needed, seconds)

    def revoke(self, names: Any) -> None:
        pass

    def hand_out(self, message: SiteMessage, read: Any, *limits: Any) -> None:
        super().ask(dict.fromkeys(range(len(NAMES)), message), read, 0, 0.0)

    def close(self) -> None:
        pass


def test_the_ledger_counts_rounds_that_a_crash_repeats(
    tables: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """The noise is chosen so that the budget lasts for all rounds. The server crashes after round
    7, and continues from round 4. So the budget ends before the last round, and the run with it."""
    experiment = Experiment.load(tables.config)
    algorithm = FedAvg(
        partition=Natural(),
        clients_per_round=3,
        sampling="poisson",
        weighting="uniform",
        privacy=ClientPrivacy(epsilon=EPSILON, delta=DELTA),
    )
    settings = replace(experiment.run, steps=STEPS, checkpoint_every=CHECKPOINT, log_every=STEPS)
    experiment = replace(experiment, algorithm=algorithm, model=LinearConfig(), run=settings)
    prepare(experiment, NAMES, tmp_path / "new", "localhost:7443", 1)
    folder = FederationFolder.read(tmp_path / "new")
    experiment = saved_experiment(folder.run)
    folders = [FederationFolder.read(tmp_path / "new" / "sites" / name) for name in NAMES]
    owners = [Site(*pair) for pair in zip(folders, tables.files, strict=True)]
    sites = CrashingSites(NAMES, owners, {})
    monkeypatch.setattr(server, "Sites", lambda *_: sites)
    monkeypatch.setattr(server, "Listener", lambda *_: sites)  # only its `close` is called

    with pytest.raises(Crash):
        server.serve(folder, None, 1.0)
    run = folder.path / "run"
    assert len(read_rounds(run)) == CRASH
    secret = (run / "privacy.key").read_text()
    (run / server.FINGERPRINTS).write_text("{}")  # sites in this process do not send theirs
    sites.crash = -1
    server.serve(folder, None, 1.0)
    assert (run / "privacy.key").read_text() != secret  # repeated rounds have other noise
    assert "would cross the budget" in capsys.readouterr().err

    rounds = len(read_rounds(run))
    receipt = json.loads((folder.path / "receipt.json").read_text())["receipt"]
    releases = sum(event[-1] for event in receipt["privacy"]["events"])
    assert CHECKPOINT < rounds < STEPS
    assert releases == rounds + CRASH - CHECKPOINT
    assert 0.8 * EPSILON < receipt["privacy"]["epsilon"] <= EPSILON
    assert receipt["rounds"] == [{}] * rounds  # who took part is secret
    # Sites know what each of their updates has cost, also with the repeated rounds. Rounds without
    # any site are in no log, and the running count is up to 2 % too high.
    logs = [read_lines(site.path / "sent.jsonl") for site in folders]
    spent = [[line["epsilon"] for line in log if line["kind"] == "update"] for log in logs]
    assert all(of_site == sorted(set(of_site)) for of_site in spent)
    if read_rounds(run)[-1]:
        assert 1 <= max(map(max, spent)) / receipt["privacy"]["epsilon"] < 1.02
    for owner in (folder, folders[0]):
        lines = verify(owner, experiment)
        assert any(line.startswith(f"{releases} releases have spent ε = ") for line in lines)
    guarantee = guarantee_of_site(folders[0].path, rounds)
    assert (guarantee["epsilon"], guarantee["unit"]) == (receipt["privacy"]["epsilon"], "client")
    assert PERSONAL_MODEL in guarantee_of_site(folders[0].path, rounds, True)["violations"]

    # A server that fails before it writes the receipt does so when it starts again.
    (folder.path / "receipt.json").unlink()
    server.serve(folder, None, 1.0)
    assert json.loads((folder.path / "receipt.json").read_text())["receipt"] == receipt

    receipt["privacy"]["events"][0][-1] -= CRASH
    monkeypatch.setattr("research.deployment.federation.receipt.is_signed_by", lambda *_: True)
    (folder.path / "receipt.json").write_text(json.dumps({"receipt": receipt, "signature": ""}))
    with pytest.raises(UserError, match="ask the owner of the server for the reason"):
        verify(folder, experiment)
