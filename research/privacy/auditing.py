"""Privacy auditing: a lower bound on ε from a single run, beside the accountant's upper bound.

Steinke, Nasr and Jagielski 2023, *Privacy Auditing with One (1) Training Run*, arXiv:2305.08846,
Alg. 1. Each of m canaries is in the training set with probability 1/2: S_i = ±1. An attacker who
sees the released model scores all canaries. It guesses T_i = 1 for the k₊ highest scores, T_i = -1
for the k₋ lowest, and abstains on the others. If the release is (ε, δ) for one example added or
removed, then v or more of the r = k₊ + k₋ guesses are correct with a probability of at most
(Thm. 5.2, computed as in App. D)

    β + 2·m·δ·α          β = P[W >= v],   W ~ Binomial(r, e^ε / (e^ε + 1))
                         α = max_{1 <= i <= v} P[v > W >= v - i] / i

If this is less than 1 minus the confidence, the run is not (ε, δ)-private. The audit tries several
numbers of guesses, all fixed in advance and with k₊ = k₋. They share the probability of error, and
the best bound counts.
"""

from typing import NamedTuple

import numpy as np

CONFIDENCE = 0.95
SHARES = (1.0, 0.5, 0.25, 0.125)
"""Shares of the canaries to guess on. There is one audit for each."""


class Audit(NamedTuple):
    """A lower bound on ε, and the guesses that prove it."""

    epsilon: float  # lower bound, at the δ of the audit
    canaries: int  # m
    guesses: int  # r
    correct: int  # v
    confidence: float  # probability that the bound does not exceed the true ε

    def summary(self, upper: float | None) -> str:
        """Returns one line: the lower bound, and the accountant's `upper` bound if there is one."""
        limit = "∞ (nothing is private)" if upper is None else f"{upper:.3f} (the ledger)"
        return (
            f"epsilon at least {self.epsilon:.3f} ({self.correct:,} of {self.guesses:,} guesses "
            f"correct, on {self.canaries:,} canaries; {self.confidence:.0%} confidence), at most "
            f"{limit}"
        )


def audit(
    scores: np.ndarray, included: np.ndarray, delta: float, confidence: float = CONFIDENCE
) -> Audit:
    """Returns the best lower bound on ε at `delta`.

    `scores` [canaries] are high for canaries that seem to be in the training set. `included`
    [canaries] (bool) marks those that are. Equal scores are ordered by index.
    """
    order, canaries = np.argsort(scores, kind="stable"), len(scores)
    error = (1 - confidence) / len(SHARES)
    audits = []
    for share in SHARES:
        half = int(share * canaries) // 2
        if not half:
            continue
        correct = int(included[order[-half:]].sum() + (~included[order[:half]]).sum())
        bound = epsilon_at_least(canaries, 2 * half, correct, delta, error)
        audits.append(Audit(bound, canaries, 2 * half, correct, confidence))
    return max(audits, default=Audit(0.0, canaries, 0, 0, confidence))


def epsilon_at_least(
    canaries: int, guesses: int, correct: int, delta: float, error: float
) -> float:
    """Returns the largest ε that `correct` of `guesses` refute, accurate to 1e-6, or 0.

    `error` is the maximum probability of refuting a true ε.
    """

    def is_refuted(epsilon: float) -> bool:
        return p_value(canaries, guesses, correct, epsilon, delta) <= error

    low, high = 0.0, 1.0
    while is_refuted(high):
        low, high = high, 2 * high
    while high - low > 1e-6:
        middle = (low + high) / 2
        low, high = (middle, high) if is_refuted(middle) else (low, middle)
    return low


def p_value(canaries: int, guesses: int, correct: int, epsilon: float, delta: float) -> float:
    """Returns an upper bound on the probability of v = `correct` or more of r = `guesses`, if
    (ε, δ) holds."""
    from scipy.stats import binom

    # A guess is correct with probability e^ε / (e^ε + 1).
    probabilities = binom.pmf(np.arange(guesses + 1), guesses, 1 / (1 + np.exp(-epsilon)))
    beta = float(probabilities[correct:].sum())
    windows = np.cumsum(probabilities[:correct][::-1]) / np.arange(1, correct + 1)
    alpha = float(windows.max(initial=0.0))
    return min(beta + 2 * canaries * delta * alpha, 1.0)
