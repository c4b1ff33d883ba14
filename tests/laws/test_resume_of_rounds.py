"""Law 2 for rounds of clients: k + (n - k) rounds are n, with server, table and cohorts."""

import json
import shutil
from pathlib import Path
from typing import Any

import pytest

from tests.laws.run import RELATIVE
from tests.laws.run_folders import Losses, assert_same_checkpoint

CONFIG = """
from research.algorithms import Scaffold
from research.data import DirichletByLabel
from research.experiment import *

experiment = Experiment(
    model=MLPConfig(widths=(16, 16), dropout=0.1),
    data=ImagesConfig(name="digits", batch=10),
    optimizer=SGD(learning_rate=0.1, clip=None, warmup_steps=2),
    algorithm=Scaffold(
        partition=DirichletByLabel(num_clients=13),
        clients_per_round=4, local_epochs=2, failure_rate=0.2, stragglers=0.5,
    ),
    run=RunConfig(steps=8, log_every=1, checkpoint_every=2, evaluate_every=4, tensorboard=False),
)
"""
MESH = ["--cpu-devices", 4, "--mesh.replica", 2, "--mesh.tensor", 2, "--mesh.data", 1]
ROBUST = ["--algorithm.weighting", "uniform", "--algorithm.attack", "alie"]
ROBUST += ["--algorithm.aggregate", "clip(2.0)", "centered-clipping(byzantine=0)"]
SERVER = ["--algorithm.server-optimizer", "adam"]
SERVER += ["--algorithm.server-optimizer.learning-rate", 0.01]


@pytest.mark.exhaustive
def test_rounds_are_resumed_bit_for_bit_and_on_another_mesh(
    tmp_path: Path, research: Any, resumed: Any, metrics: Any, losses: Losses
) -> None:
    config = tmp_path / "rounds.py"
    config.write_text(CONFIG)
    folder, whole = resumed(config, *MESH, *SERVER, *ROBUST)
    assert losses(folder) == losses(whole)
    assert_same_checkpoint(folder, whole, 8)
    names = ("clients", "clients_dropped", "byzantine", "bytes_sent_total", "validation_loss")
    told, wanted = ([[r.get(n) for n in names] for r in metrics(f)] for f in (folder, whole))
    assert told == wanted
    assert metrics(whole)[-1]["clients_dropped"] > 0
    clients = json.loads((folder / "clients.json").read_text())
    assert clients["train"]["clients"] == len(clients["train"]["sizes"]) == 13
    assert "13 clients with" in (folder / "clients.svg").read_text()

    other = tmp_path / "other"
    shutil.copytree(folder, other)
    research("resume", whole, "--cpu-devices", 4, "--run.steps", 10)
    one = [
        "--cpu-devices",
        1,
        "--mesh.replica",
        1,
        "--mesh.tensor",
        1,
        "--algorithm.schedule",
        "vmap",
    ]
    research("resume", other, *one, "--run.steps", 10)
    assert losses(other) == pytest.approx(losses(whole), rel=RELATIVE)
    assert "step 10, test split" in research("evaluate", other, *one).stdout

    moved = research("resume", other, "--algorithm.partition.seed", 1, "--run.steps", 12, status=2)
    assert "the clients have other examples than when" in moved.stderr


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    "algorithm", ["fedrep --algorithm.client-storage host", "fedbuff"], ids=["fedrep", "fedbuff"]
)
def test_personal_heads_and_late_clients_are_resumed_bit_for_bit(
    algorithm: str, tmp_path: Path, research: Any, resumed: Any, metrics: Any, losses: Losses
) -> None:
    config = tmp_path / "rounds.py"
    config.write_text(CONFIG)
    how = ["--algorithm", *algorithm.split(), "--algorithm.fine-tuning-steps", 2, *SERVER]
    how += ["--optimizer.final-learning-rate", 0.01]
    folder, whole = resumed(config, *MESH, *how)
    assert losses(folder) == losses(whole)
    assert_same_checkpoint(folder, whole, 8)
    names = ("bytes_sent_total", "validation_personal_loss_worst_tenth", "virtual_seconds")
    told, wanted = ([[r.get(n) for n in names] for r in metrics(f)] for f in (folder, whole))
    assert told == wanted and wanted[-1][1] is not None
    assert "clients with their personal models" in research("evaluate", folder).stdout
