"""Combined predictions, compared with the same formulas in NumPy."""

import jax.numpy as jnp
import numpy as np
import pytest

from research.recipe.evaluation.combination import CombinationName, combination


def log_probabilities(scale: float) -> np.ndarray:
    """Returns random log-probabilities [members, examples, classes].

    With a large scale, the probabilities are close to 0 and 1.
    """
    logits = scale * np.random.default_rng(3).normal(size=(5, 40, 4))
    return logits - np.log(np.exp(logits).sum(-1, keepdims=True))


@pytest.mark.parametrize("name", ["mean", "product", "majority"])
def test_combinations_follow_their_formulas(name: CombinationName) -> None:
    p = np.exp(log_probabilities(2.0))
    if name == "mean":
        expected = p.mean(0)
    elif name == "product":
        expected = np.prod(p, axis=0) ** (1 / 5)
    else:
        expected = np.eye(4)[p.argmax(-1)].sum(0) + 1 / 4
    expected /= expected.sum(-1, keepdims=True)
    combined = combination(name).combine(jnp.asarray(np.log(p), jnp.float32))
    np.testing.assert_allclose(np.exp(combined), expected, rtol=2e-5)


def test_small_probabilities_are_not_rounded_to_zero() -> None:
    """A probability of e^-400 is 0 in float32, but its logarithm is not."""
    log_p = log_probabilities(200.0)
    combined = np.asarray(combination("mean").combine(jnp.asarray(log_p, jnp.float32)))
    expected = np.log(np.exp(log_p.astype(np.longdouble)).mean(0))
    assert np.exp(log_p.astype(np.float32)).min() == 0 and np.isfinite(combined).all()
    np.testing.assert_allclose(combined, expected.astype(float), rtol=1e-5, atol=1e-3)
