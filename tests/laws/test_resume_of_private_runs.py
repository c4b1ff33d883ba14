"""Law 2 for private runs: a resumed run repeats noise, sampling and clipping, and its ledger."""

import re
import shutil
from pathlib import Path
from typing import Any

import pytest

from tests.laws.run import RELATIVE
from tests.laws.run_folders import Losses, assert_same_checkpoint

pytestmark = pytest.mark.exhaustive

CONFIG = """
from research.algorithms import *
from research.experiment import *

experiment = Experiment(
    model=MLPConfig(widths=(16, 16), dropout=0.1),
    data=ImagesConfig(name="digits", batch=40),
    algorithm=ALGORITHM,
    optimizer=AdamW(learning_rate=0.01, clip=None, schedule="constant"),
    run=RunConfig(
        steps=8, log_every=1, checkpoint_every=2, evaluate_every=4, tensorboard=False,
        accept="simulated-privacy",
    ),
)
"""
BUDGET = "epsilon=8.0, delta=1e-4, noise_multiplier=1.0, microbatch=8"
DP_SGD = CONFIG.replace("ALGORITHM", f"DPSGD({BUDGET}, adaptive_clip=AdaptiveClip(noise=0.2))")
DP_FTRL = CONFIG.replace("ALGORITHM", f"DPFTRL({BUDGET}, bands=3)")
MESH = ["--cpu-devices", 4, "--mesh.data", 2, "--mesh.tensor", 2]


def test_private_runs_are_resumed_bit_for_bit_and_end_with_their_budget(
    tmp_path: Path, research: Any, resumed: Any, metrics: Any, losses: Losses
) -> None:
    config = tmp_path / "private.py"
    config.write_text(DP_SGD)
    folder, whole = resumed(config, *MESH, "--algorithm.seed", 2**63 + 1)
    assert losses(folder) == losses(whole)
    assert_same_checkpoint(folder, whole, 8)
    names = ("epsilon", "clip_norm", "examples_drawn", "validation_loss")
    rows, wanted = ([[r.get(n) for n in names] for r in metrics(f)] for f in (folder, whole))
    assert rows == wanted
    epsilons = [row[0] for row in rows]
    assert epsilons[0] > 0 and epsilons == sorted(set(epsilons))
    assert len({row[2] for row in rows}) > 1

    one = ["--cpu-devices", 1, "--mesh.data", 1, "--mesh.tensor", 1]
    other = tmp_path / "other"
    shutil.copytree(folder, other)
    research("resume", whole, "--cpu-devices", 4, "--run.steps", 10)
    # Other noise from now on: the ledger keeps the first steps.
    research("resume", other, *one, "--run.steps", 10)
    assert losses(other) == pytest.approx(losses(whole), rel=RELATIVE)
    more = [*one, "--run.steps", 12, "--algorithm.noise-multiplier", 2]
    research("resume", other, *more)
    printed = research("evaluate", other).stdout
    assert "PLD accountant): 10 with noise 1 and q = 0.02784, 2 with noise 2 and q" in printed
    spent = float(re.search(r"spent ε = ([\d.]+) at δ = 0.0001 per example", printed)[1])  # type: ignore[index]
    assert spent == pytest.approx(metrics(other)[-1]["epsilon"], rel=0.02)

    # A budget for some more steps: the run ends before it exceeds it, and saves a checkpoint.
    budget = ["--algorithm.epsilon", spent * 1.05, "--algorithm.noise-multiplier", 1]
    end = research("resume", other, *one, "--run.steps", 400, *budget, status=1).stderr
    step = int(re.search(r"step (\d+) of 400 would cross the budget", end)[1])  # type: ignore[index]
    assert f"step {step - 1} is saved" in end and 13 < step < 400
    assert metrics(other)[-1]["step"] == step - 1
    assert metrics(other)[-1]["epsilon"] <= spent * 1.05
    assert (other / "checkpoints" / str(step - 1)).exists()
    again = research("resume", other, "--cpu-devices", 1, status=2).stderr
    assert "one more step with noise 1 would exceed the budget of ε = " in again


def test_correlated_noise_is_resumed_bit_for_bit(
    tmp_path: Path, research: Any, resumed: Any, losses: Losses
) -> None:
    config = tmp_path / "private.py"
    config.write_text(DP_FTRL)
    folder, whole = resumed(config, *MESH, "--algorithm.seed", 5)
    assert losses(folder) == losses(whole)
    assert_same_checkpoint(folder, whole, 8)
    change = ["--run.steps", 12, "--data.batch", 50]
    refused = research("resume", folder, "--cpu-devices", 4, *change, status=2).stderr
    assert "had cyclic batches of 36 groups before, and would now have cyclic" in refused


ROUNDS = """
from research.algorithms import ClientPrivacy, FedAvg
from research.data import IID
from research.experiment import *

experiment = Experiment(
    model=MLPConfig(widths=(16, 16)),
    data=ImagesConfig(name="digits", batch=10),
    optimizer=SGD(learning_rate=0.1, clip=None, schedule="constant"),
    algorithm=FedAvg(
        partition=IID(num_clients=30), clients_per_round=6, sampling="poisson", weighting="uniform",
        privacy=ClientPrivacy(epsilon=20.0, delta=1e-3, seed=2**63 + 1),
    ),
    run=RunConfig(
        steps=8, log_every=1, checkpoint_every=2, evaluate_every=4, tensorboard=False,
        accept="simulated-privacy",
    ),
)
"""


def test_private_rounds_are_resumed_bit_for_bit(
    tmp_path: Path, research: Any, resumed: Any, metrics: Any, losses: Losses
) -> None:
    config = tmp_path / "rounds.py"
    config.write_text(ROUNDS)
    mesh = ["--cpu-devices", 4, "--mesh.replica", 2, "--mesh.tensor", 2, "--mesh.data", 1]
    server = ["--algorithm.server-optimizer", "adam"]
    server += ["--algorithm.server-optimizer.learning-rate", 0.01]
    folder, whole = resumed(config, *mesh, *server)
    assert losses(folder) == losses(whole)
    assert_same_checkpoint(folder, whole, 8)
    epsilons, wanted = ([r["epsilon"] for r in metrics(f)] for f in (folder, whole))
    assert epsilons == wanted == sorted(set(wanted)) and 18 < wanted[-1] <= 20
    assert len({r["clients"] for r in metrics(whole)}) > 1
    assert metrics(whole)[-1]["clients_dropped"] == 0
    printed = research("evaluate", whole).stdout
    assert "per client (add or remove one, Poisson sampling, PLD accountant)" in printed
    assert "8 steps have spent ε = " in printed
