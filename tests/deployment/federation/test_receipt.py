"""A receipt proves what the server has done, and nobody can change it."""

import json
import shutil
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from research.deployment.federation.at_server.rounds import Rounds
from research.deployment.federation.at_site.ledger import SENT
from research.deployment.federation.folders import FederationFolder, prepare
from research.deployment.federation.receipt import make_receipt, verify, write_receipt
from research.errors import UserError
from research.experiment import Experiment

NAMES = ("east", "north", "south", "west")


def test_a_receipt_fits_only_what_its_owner_knows(tables: Any, tmp_path: Path) -> None:
    experiment = Experiment.load(tables.config)
    prepare(experiment, NAMES, tmp_path / "new", "localhost:7443", 1)
    server = FederationFolder.read(tmp_path / "new")
    site = FederationFolder.read(tmp_path / "new" / "sites" / "north")
    (server.path / "run").mkdir()
    rounds = Rounds(server.path / "run", 0)
    rounds.add({0: "a0", 1: "b0", 3: "d0"})
    rounds.add({1: "b1", 2: "c1"})
    parameters = {"w": np.arange(3.0)}
    receipt = make_receipt(server, experiment, parameters, has_secure_sums=False)

    sent = [{"kind": "update", "round": n, "sha256": f"b{n - 1}"} for n in (1, 2)]
    (site.path / SENT).write_text("\n".join(map(json.dumps, sent)))
    for folder in (server, site):
        with pytest.raises(UserError, match="only a finished experiment has one"):
            verify(folder, experiment)
        write_receipt(folder.path, receipt)
    lines = verify(site, experiment)
    assert "2 rounds: east took part in 1, north took part in 2" in lines[1]
    assert lines[-1] == "All updates of north in it are those in sent.jsonl."
    assert verify(server, experiment) == lines[:-1]
    assert json.loads(receipt)["receipt"]["parameters"] in lines[4]
    other = make_receipt(server, experiment, {"w": np.ones(3)}, has_secure_sums=False)
    assert json.loads(other)["receipt"]["parameters"] not in lines[4]

    (site.path / SENT).write_text(json.dumps(sent[0]))
    with pytest.raises(UserError, match="an update of north in round 2 that is not in"):
        verify(site, experiment)
    write_receipt(site.path, receipt.replace('"secure_sums": false', '"secure_sums": true'))
    with pytest.raises(UserError, match="somebody has changed it"):
        verify(site, experiment)
    write_receipt(site.path, receipt)
    config = site.path / "config.json"
    config.write_text(config.read_text() + " ")
    with pytest.raises(UserError, match="about another experiment"):
        verify(site, experiment)


def test_another_server_cannot_sign(tables: Any, tmp_path: Path) -> None:
    experiment = Experiment.load(tables.config)
    for name in ("one", "two"):
        prepare(experiment, NAMES, tmp_path / name, "localhost:7443", 1)
    one, two = (FederationFolder.read(tmp_path / name) for name in ("one", "two"))
    shutil.copy(one.path / "config.json", two.path)
    receipt = make_receipt(replace(one, signer=two.signer), experiment, {}, False)
    write_receipt(one.path, receipt)
    with pytest.raises(UserError, match="no valid signature of the server"):
        verify(one, experiment)
