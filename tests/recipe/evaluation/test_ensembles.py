"""Evaluation of an ensemble: the predictions that are used, and the rows of the table."""

from typing import Any

import numpy as np
import pytest

from research.errors import RunError
from research.recipe.evaluation.ensembles import (
    MemberPredictions,
    Predictions,
    evaluate_ensemble,
    predict_batches,
)

M, N, K = 4, 23, 3
BATCH, FROZEN = 8, 1


def predictions(seed: int) -> list[MemberPredictions]:
    """Returns the predictions for N examples in batches of 8, of which the last one is padded."""
    generator = np.random.default_rng(seed)
    rows = -(-N // BATCH) * BATCH
    labels = generator.integers(K, size=rows).astype(np.int32)
    logits = generator.normal(size=(M, rows, K)) + np.arange(M)[:, None, None] * np.eye(K)[labels]
    log_p = logits - np.log(np.exp(logits).sum(-1, keepdims=True))
    log_p[FROZEN] = np.nan

    def predict(state: Any, batch: Any) -> Any:
        return Predictions(log_p[:, batch["rows"]], labels[batch["rows"]])

    batches = [{"rows": np.arange(first, first + BATCH)} for first in range(0, rows, BATCH)]
    return list(predict_batches(predict, None, batches, N))  # type: ignore[arg-type]


def test_frozen_members_and_padding_are_left_out() -> None:
    parts = predictions(0)
    assert [part.log_p.shape for part in parts] == [(3, 8, K), (3, 8, K), (3, 7, K)]
    assert all(part.active_members.tolist() == [0, 2, 3] for part in parts)


def test_the_rows_of_the_table() -> None:
    test, validation = predictions(0), predictions(1)
    content = evaluate_ensemble(test, validation, predictions(2), stacking=True)
    log_p = np.concatenate([part.log_p for part in test], axis=1)
    labels = np.concatenate([part.labels for part in test])
    losses = -log_p[:, np.arange(N), labels]  # [members, examples]
    mean = -np.log(np.exp(-losses).mean(0))
    table = content["combinations"]
    assert list(table) == [
        "average member",
        "member 3, best on validation",  # gives the labels the highest probabilities
        *("mean", "product", "majority", "weighted", "stacked"),
    ]
    assert table["average member"]["nll"] == pytest.approx(losses.mean(), rel=1e-5)
    assert table["member 3, best on validation"]["nll"] == pytest.approx(losses[2].mean(), rel=1e-5)
    assert table["mean"]["nll"] == pytest.approx(mean.mean(), rel=1e-5)
    assert content["gain"] == pytest.approx(losses.mean() - mean.mean(), rel=1e-4)
    assert content["active_members"] == [0, 2, 3]
    assert [row["nll"] for row in content["members"]] == pytest.approx(losses.mean(1), rel=1e-5)
    assert content["by_members"][-1] == table["mean"] and len(content["by_members"]) == 3
    assert {"auroc", "aupr"} <= table["mean"].keys()
    plain = evaluate_ensemble(test, validation, None, stacking=False)["combinations"]
    assert "stacked" not in plain and "auroc" not in plain["mean"]


def test_a_split_without_examples_is_an_error() -> None:
    with pytest.raises(RunError, match="has no examples"):
        evaluate_ensemble([], predictions(1), None, stacking=False)


@pytest.mark.parametrize("voters", [1, 4, 7])
def test_equal_votes_for_other_classes_are_equally_uncertain(voters: int) -> None:
    """Entropy does not depend on the order of the classes, so all pairs tie, and count ½ each."""
    num_members = 7
    num_classes = 10

    def votes_for(classes: np.ndarray) -> list[MemberPredictions]:
        """The first `voters` members choose each example's class, and the others the next one."""
        dissents = np.arange(num_members) >= voters
        chosen = (classes + dissents[:, None]) % num_classes  # [members, examples]
        p = 0.5 * np.eye(num_classes)[chosen] + 0.5 / num_classes
        return [MemberPredictions(np.log(p).astype(np.float32), classes, np.arange(num_members))]

    test = votes_for(np.arange(5))
    content = evaluate_ensemble(test, test, votes_for(np.arange(5, 10)), stacking=False)
    assert content["combinations"]["majority"]["auroc"] == 0.5
    assert content["combinations"]["majority"]["aupr"] == 0.5
