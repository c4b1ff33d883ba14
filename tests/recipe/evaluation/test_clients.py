"""Evaluation by client: the sums of each client, and the differences between clients."""

import json
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from research.data.federated.clients import NOBODY
from research.recipe.evaluation.totals import (
    evaluate_by_client,
    results_by_client,
    spread,
    sums_by_client,
)

OWNERS = np.array([1, 0, NOBODY, 1, 2, 0])
SUMS = {
    "loss": np.array([2.0, 4, 9, 6, 1, 0]),
    "accuracy": np.array([1.0, 0, 1, 0, 1, 1]),
    "targets": np.ones(6),
}


def test_each_client_has_the_sums_of_its_examples() -> None:
    sums = sums_by_client(SUMS, OWNERS, 4)
    np.testing.assert_array_equal(sums["loss"], [4, 8, 1, 0])
    np.testing.assert_array_equal(sums["accuracy"], [1, 1, 1, 0])
    np.testing.assert_array_equal(sums["targets"], [2, 2, 1, 0])


def test_the_worst_tenth_has_the_highest_loss_and_the_lowest_accuracy() -> None:
    """20 clients have 10 targets each. The two with the highest loss have a good accuracy."""
    loss, correct = np.arange(20.0), np.full(20, 9.0)
    correct[3], correct[4] = 1, 3
    sums = {"loss": 10 * loss, "accuracy": correct, "targets": np.full(20, 10.0)}
    result = spread(sums, "client")
    assert result["client_loss_mean"] == 9.5
    assert result["client_loss_deviation"] == pytest.approx(np.sqrt((20**2 - 1) / 12))
    assert result["client_loss_worst_tenth"] == 18.5
    assert result["client_accuracy_worst_tenth"] == pytest.approx(0.2)
    assert spread({"loss": np.zeros(3), "targets": np.zeros(3)}, "client") == {}


def test_clients_without_examples_are_counted_and_left_out() -> None:
    result = evaluate_by_client(sums_by_client(SUMS, OWNERS, 14))
    assert (result["clients_evaluated"], result["clients_without_examples"]) == (3, 11)
    assert result["client_loss_worst_tenth"] == 4  # one of 3 clients, and not two of 14
    assert result["client_loss_mean"] == pytest.approx((2 + 4 + 1) / 3)


def test_each_client_has_its_own_results() -> None:
    sums, names = sums_by_client(SUMS, OWNERS, 4), ("a", "b", "c", "d")
    without_models = {"name": ["a", "b", "c"], "targets": [2, 2, 1], "loss": [2, 4, 1]}
    without_models["accuracy"] = [0.5, 0.5, 1]
    assert results_by_client(sums, None, names) == without_models
    personal = {"loss": sums["loss"] / 2, "targets": sums["targets"]}
    with_models = results_by_client(sums, personal, names)
    assert with_models == without_models | {"personal_loss": [1, 2, 0.5]}


CONFIG = """
from research.algorithms import FedAvg
from research.data import DirichletByLabel
from research.experiment import *

experiment = Experiment(
    model=LinearConfig(),
    data=ImagesConfig(name="digits", batch=10),
    algorithm=FedAvg(partition=DirichletByLabel(num_clients=8, alpha=0.3), clients_per_round=4),
    optimizer=SGD(learning_rate=0.1, clip=None, schedule="constant"),
    run=RunConfig(steps=4, evaluate_every=2, tensorboard=False),
)
"""


@pytest.mark.exhaustive
def test_runs_log_the_spread_over_clients(tmp_path: Path, research: Any, metrics: Any) -> None:
    """`research train` logs it at every evaluation, and `research evaluate` prints it."""
    config, folder = tmp_path / "clients.py", tmp_path / "run"
    config.write_text(CONFIG)
    research("train", config, "--run.directory", folder)
    records = [record for record in metrics(folder) if "validation_loss" in record]
    assert [record["step"] for record in records] == [2, 4]
    assert all(
        record["validation_client_loss_worst_tenth"] > record["validation_client_loss_mean"]
        for record in records
    )
    printed = research("evaluate", folder).stdout
    written = json.loads((folder / "evaluation.json").read_text())
    clients = json.loads((folder / "clients.json").read_text())["test"]
    assert written["clients_evaluated"] == np.count_nonzero(clients["sizes"])
    assert f"loss {written['client_loss_mean']:.4f}" in printed
    assert "clients with the server's model" in printed
    assert written["client_loss_mean"] == pytest.approx(np.mean(written["clients"]["loss"]))
    assert written["clients"]["targets"] == [size for size in clients["sizes"] if size]
