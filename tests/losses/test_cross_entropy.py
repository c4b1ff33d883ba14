"""Compares sums and gradients of the cross-entropy with NumPy."""

from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from research.losses import CrossEntropy, Totals


def cross_entropy(logits: Any, targets: Any, weights: Any = None) -> Totals:
    batch = {"targets": jnp.asarray(targets)}
    if weights is not None:
        batch["weights"] = jnp.asarray(weights)
    return CrossEntropy().totals(jnp.asarray(logits), batch)


def reference(logits: np.ndarray, targets: np.ndarray) -> np.ndarray:
    """Returns -log softmax(logits)[target] in float64."""
    logits = logits.astype(np.float64)
    normalizer = np.log(np.exp(logits - logits.max(-1, keepdims=True)).sum(-1))
    chosen = np.take_along_axis(logits - logits.max(-1, keepdims=True), targets[..., None], -1)
    return normalizer - chosen[..., 0]


@pytest.fixture
def batch() -> tuple[np.ndarray, np.ndarray]:
    generator = np.random.default_rng(0)
    logits = 5 * generator.normal(size=(6, 7, 11)).astype(np.float32)
    return logits, generator.integers(11, size=(6, 7))


def test_the_sum_follows_the_definition(batch: tuple[np.ndarray, np.ndarray]) -> None:
    logits, targets = batch
    totals = cross_entropy(logits, targets)
    # 42 float32 losses of about 10, each with a relative rounding error of 2^-24.
    assert float(totals.loss) == pytest.approx(reference(logits, targets).sum(), rel=1e-6)
    assert float(totals.metrics["accuracy"]) == (logits.argmax(-1) == targets).sum()
    assert float(totals.targets) == 42


def test_weights_apply_to_all_tokens_of_an_example(
    batch: tuple[np.ndarray, np.ndarray],
) -> None:
    logits, targets = batch
    weights = np.array([1, 0, 1, 1, 0, 1], np.float32)
    totals = cross_entropy(logits, targets, weights)
    kept = weights.astype(bool)
    expected = reference(logits[kept], targets[kept]).sum()
    assert float(totals.loss) == pytest.approx(expected, rel=1e-6)
    assert float(totals.targets) == 4 * 7


def test_totals_of_unequal_parts_add_up(batch: tuple[np.ndarray, np.ndarray]) -> None:
    logits, targets = batch
    whole = cross_entropy(logits, targets)
    total = cross_entropy(logits[:1], targets[:1]).add(cross_entropy(logits[1:], targets[1:]))
    for value, expected in zip(jax.tree.leaves(total), jax.tree.leaves(whole), strict=True):
        assert float(value) == pytest.approx(float(expected), rel=1e-6)


def test_the_gradient_is_softmax_minus_target(batch: tuple[np.ndarray, np.ndarray]) -> None:
    logits, targets = batch
    gradient = jax.grad(lambda x: cross_entropy(x, targets).loss)(jnp.array(logits))
    expected = np.exp(logits - logits.max(-1, keepdims=True))
    expected = expected / expected.sum(-1, keepdims=True) - np.eye(11)[targets]
    np.testing.assert_allclose(gradient, expected, atol=1e-6)


def test_large_logits_do_not_overflow() -> None:
    logits = jnp.array([[1e4, 0.0], [-1e30, 1e30]])
    totals = cross_entropy(logits, [1, 1])
    assert float(totals.loss) == 1e4


def test_the_first_of_equal_logits_is_the_predicted_class() -> None:
    logits = np.array([[0.0, 2.0, 2.0], [1.0, 1.0, 0.0]], np.float32)
    for targets, correct in (([1, 0], 2), ([2, 1], 0)):
        totals = cross_entropy(logits, np.array(targets))
        assert float(totals.metrics["accuracy"]) == correct


def test_the_single_pass_of_gpus_takes_extreme_logits(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("research.parallel.kernels.log_normalizer.platform", lambda: "gpu")
    logits = np.float32([[-np.inf, -np.inf, 1, 2], [500, -500, 500, 0], [-900, -901, -902, -900]])
    targets = np.array([3, 1, 3])
    totals = cross_entropy(logits, targets)
    assert totals.loss == pytest.approx(reference(logits, targets).sum(), rel=1e-6)
    assert totals.metrics["accuracy"] == 1  # of equal logits, the first counts
