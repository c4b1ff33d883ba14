"""Evaluation of a split: every target has the same weight."""

import math
from typing import Any

import jax.numpy as jnp
import pytest

from research.errors import RunError
from research.losses import Totals
from research.recipe.evaluation.totals import evaluate


def batch(loss: float, correct: float, targets: float) -> dict[str, Any]:
    metrics = {"accuracy": jnp.float32(correct)}
    return {"totals": Totals(jnp.float32(loss), metrics, jnp.float32(targets))}


def test_means_are_over_targets_not_over_batches() -> None:
    batches = [batch(20.0, 6, 10), batch(9.0, 1, 2)] * 8
    result = evaluate(lambda state, batch: batch["totals"], None, batches, perplexity=True)
    assert result["loss"] == pytest.approx(
        29 / 12
    )  # the mean of the batches' means would be (2 + 4.5) / 2
    assert result["accuracy"] == pytest.approx(7 / 12)
    assert result["perplexity"] == pytest.approx(math.exp(29 / 12))


def test_examples_have_no_perplexity() -> None:
    result = evaluate(lambda state, batch: batch["totals"], None, [batch(1.0, 1, 1)], False)
    assert result.keys() == {"loss", "accuracy"}


def test_counts_are_exact_beyond_the_precision_of_float32() -> None:
    batches = [batch(1.0, 1.0, 2.0**24)] + [batch(1.0, 1.0, 1.0)] * 9
    result = evaluate(lambda state, batch: batch["totals"], None, batches, False)
    assert result["loss"] == 10 / (2**24 + 9)


def test_a_split_without_examples_is_an_error() -> None:
    with pytest.raises(RunError, match="has no examples"):
        evaluate(lambda state, batch: batch["totals"], None, [], True)
