"""Fixed and learned rules to combine the predictions of an ensemble's members.

The fixed rules are, with M members, K classes, and the probabilities p_m of member m:

    mean        p = 1/M · Σ_m p_m               a mixture (Lakshminarayanan et al. 2017, §2.4)
    product     p ∝ (Π_m p_m)^(1/M)             a geometric mean (Hinton 2002's product, tempered)
    majority    p ∝ #{m: k = argmax p_m} + 1/K  votes, with Laplace smoothing

All computations use logarithms, so that no probability is rounded to 0. Every fixed rule is a kind
of sum over the members. So a device adds one member after another, and stores only the sum and one
member's prediction.

The other two rules are learned on validation examples.

Weighted: a mixture Σ_m w_m p_m with the maximum-likelihood weights. Expectation maximization finds
them (Dempster, Laird and Rubin 1977). No iteration lowers the likelihood:

    w_m ← 1/n Σ_i w_m p_m(y_i) / Σ_j w_j p_j(y_i)

Stacked (Wolpert 1992, *Stacked Generalization*; Breiman 1996): a softmax regression on the members'
log-probabilities, with one coefficient per member and one bias per class. The penalty λ keeps it
close to the geometric mean of the members:

    p(k) ∝ exp(Σ_m a_m log p_m(k) + b_k)
    minimize -1/n Σ_i log p(y_i) + λ/2 (‖a - 1/M‖² + ‖b‖²)

The objective is convex in (a, b). Newton's method with step halving minimizes it.
"""

import functools
from collections.abc import Callable
from dataclasses import dataclass
from typing import Literal

import jax
import jax.numpy as jnp
import numpy as np

CombinationName = Literal["mean", "product", "majority"]


@dataclass(frozen=True)
class Combination:
    """A rule to combine predictions, written as a sum over members.

    All arrays are [..., classes]. Terms and sums can have an additional column.
    """

    term: Callable[[jax.Array], jax.Array]
    """`term(log_p)` returns the term of a member, given its log-probabilities."""
    zero: float
    """The neutral element: a term with this value does not change a sum."""
    add: Callable[[jax.Array, jax.Array], jax.Array]
    """`add(total, term)` returns the new sum."""
    finish: Callable[[jax.Array], jax.Array]
    """`finish(total)` returns the combined log-probabilities."""

    def combine(self, log_p: jax.Array) -> jax.Array:
        """Combines log-probabilities [members, ..., classes] into [..., classes]."""
        return self.finish(functools.reduce(self.add, [self.term(member) for member in log_p]))


def combination(name: CombinationName) -> Combination:
    """Returns the combination with the given name."""
    return {"mean": mean, "product": product, "majority": majority}[name]()


def mean() -> Combination:
    """Returns the mean of the probabilities.

    The softmax at the end divides by the number of members, because each member's probabilities add
    up to 1.
    """
    return Combination(lambda log_p: log_p, -jnp.inf, jnp.logaddexp, jax.nn.log_softmax)


def mean_of_outputs() -> Combination:
    """Returns the mean of the members' outputs, for models that predict numbers.

    Terms and sums have an additional dimension, whose second entry counts the members.
    """

    def term(outputs: jax.Array) -> jax.Array:
        return jnp.stack([outputs, jnp.ones_like(outputs)], axis=-1)

    return Combination(term, 0.0, jnp.add, lambda total: total[..., 0] / total[..., 1])


def product() -> Combination:
    """Returns the geometric mean of the probabilities. An additional column counts the members."""

    def term(log_p: jax.Array) -> jax.Array:
        return jnp.concatenate([log_p, jnp.ones_like(log_p[..., :1])], axis=-1)

    def finish(total: jax.Array) -> jax.Array:
        return jax.nn.log_softmax(total[..., :-1] / total[..., -1:])

    return Combination(term, 0.0, jnp.add, finish)


def majority() -> Combination:
    """Returns each class's share of the members' votes."""

    def term(log_p: jax.Array) -> jax.Array:
        return jax.nn.one_hot(jnp.argmax(log_p, axis=-1), log_p.shape[-1])

    def finish(votes: jax.Array) -> jax.Array:
        smoothed = votes + 1 / votes.shape[-1]
        # The sum of `smoothed` would round differently, depending on which class has the votes.
        total = jnp.sum(votes, axis=-1, keepdims=True) + 1
        return jnp.log(smoothed / total)

    return Combination(term, 0.0, jnp.add, finish)


Combiner = Callable[[np.ndarray], np.ndarray]
"""Combines log-probabilities [members, n, classes] into [n, classes]."""

ITERATIONS = 200
PENALTY = 1e-3
LOWEST = -50.0
"""Lower bound on the log-probabilities that stacking uses."""


def mixture_weights(log_likelihoods: np.ndarray, iterations: int = ITERATIONS) -> np.ndarray:
    """Returns the maximum-likelihood weights of a mixture, float64 [members].

    `log_likelihoods` [members, n] are the members' log-probabilities of the true labels.
    """
    likelihoods = np.exp(log_likelihoods - log_likelihoods.max(axis=0))
    weights = np.full(len(likelihoods), 1 / len(likelihoods))
    for _ in range(iterations):
        weighted_likelihoods = weights[:, None] * likelihoods
        weights = np.mean(weighted_likelihoods / weighted_likelihoods.sum(axis=0), axis=1)
    return weights


def weighted(weights: np.ndarray) -> Combiner:
    """Returns the mixture with the given `weights` [members]."""

    def combine(log_p: np.ndarray) -> np.ndarray:
        log_p = log_p.astype(np.float64)
        highest = log_p.max(axis=0)
        return np.log(np.tensordot(weights, np.exp(log_p - highest), axes=1)) + highest

    return combine


def stacked(log_p: np.ndarray, labels: np.ndarray, penalty: float = PENALTY) -> Combiner:
    """Trains a stacked combiner on `log_p` [members, n, classes] and `labels` [n]."""
    features = _features(log_p)  # [n, classes, members + classes]
    members = len(log_p)
    count, classes, num_coefficients = features.shape
    # The geometric mean, from which the penalty measures the distance
    start = np.concatenate([np.full(members, 1 / members), np.zeros(classes)])
    one_hot_labels = np.eye(classes)[labels]

    def objective(coefficients: np.ndarray) -> float:
        likelihoods = _log_softmax(features @ coefficients)[np.arange(count), labels]
        return float(-likelihoods.mean() + penalty / 2 * np.sum((coefficients - start) ** 2))

    def newton_step(coefficients: np.ndarray) -> np.ndarray:
        p = np.exp(_log_softmax(features @ coefficients))
        gradient = np.einsum("nkf,nk->f", features, p - one_hot_labels) / count
        gradient = gradient + penalty * (coefficients - start)
        # The Hessian of an example is the covariance of its features under p.
        mean = np.einsum("nkf,nk->nf", features, p)
        hessian = np.einsum("nkf,nk,nkg->fg", features, p, features) - mean.T @ mean
        return np.linalg.solve(hessian / count + penalty * np.eye(num_coefficients), gradient)

    coefficients = start
    value = objective(coefficients)
    for _ in range(ITERATIONS):
        step = newton_step(coefficients)
        rate = 1.0
        while objective(coefficients - rate * step) > value and rate > 1e-6:
            rate /= 2
        coefficients = coefficients - rate * step
        previous = value
        value = objective(coefficients)
        if previous - value < 1e-12:
            break
    return lambda log_p: _log_softmax(_features(log_p) @ coefficients)


def _features(log_p: np.ndarray) -> np.ndarray:
    """Returns the inputs of the regression, [n, classes, members + classes]."""
    log_probabilities = np.moveaxis(np.maximum(log_p.astype(np.float64), LOWEST), 0, -1)
    count, classes, _ = log_probabilities.shape
    bias = np.broadcast_to(np.eye(classes), (count, classes, classes))
    return np.concatenate([log_probabilities, bias], axis=-1)


def _log_softmax(logits: np.ndarray) -> np.ndarray:
    shifted = logits - logits.max(axis=-1, keepdims=True)
    return shifted - np.log(np.exp(shifted).sum(axis=-1, keepdims=True))
