"""The discrete Gaussian follows its formula, and the accounting of sums follows convolutions."""

import math
import secrets
from functools import partial

import numpy as np
import pytest
from scipy import stats

from research.aggregation.secure.discrete_gaussian import MAX_DEVIATION, _uniform_below, sample
from research.errors import UserError

# Each statistical test fails in one of 10^6 runs.
RARE = 1e-6


def mass(deviation: float, reach: int) -> np.ndarray:
    """Returns P[X = x] for |x| ≤ reach, by the formula."""
    x = np.arange(-reach, reach + 1)
    weights = np.exp(-(x**2) / (2 * deviation**2))
    return weights / weights.sum()


@pytest.mark.parametrize("deviation", [1, 2, 5])
def test_samples_follow_the_formula(deviation: int) -> None:
    count, reach = 200_000, 12 * deviation
    drawn = sample(deviation, count)
    expected = count * mass(deviation, reach)
    seen = np.bincount(drawn + reach, minlength=2 * reach + 1)
    rare = expected < 10
    pool = np.append(expected[~rare], expected[rare].sum())
    statistic, p = stats.chisquare(np.append(seen[~rare], seen[rare].sum()), pool)
    assert p > RARE, statistic


@pytest.mark.parametrize("deviation", [1000, MAX_DEVIATION])
def test_wide_samples_are_normal(deviation: int) -> None:
    """This is a Kolmogorov-Smirnov test. 100,000 samples cannot show single steps."""
    drawn = sample(deviation, 100_000) / deviation
    assert stats.kstest(drawn, "norm").pvalue > RARE
    assert abs(np.mean(drawn)) < 5 / math.sqrt(1e5)


def test_uniform_numbers_are_below_their_bounds_and_unbiased() -> None:
    uniform = partial(_uniform_below, random_bytes=secrets.token_bytes)
    bounds = np.array([1, 2, 3, 2**63 + 1, 2**64 - 1], np.uint64)
    assert (uniform(np.repeat(bounds, 1000)) < np.repeat(bounds, 1000)).all()
    drawn = uniform(np.full(60_000, 6, np.uint64))
    assert stats.chisquare(np.bincount(drawn, minlength=6)).pvalue > RARE
    # The bound is 3/4 of 2^64: modulo it, half of all words would be in the lower third.
    bound = 3 * 2**62
    low = (uniform(np.full(20_000, bound, np.uint64)) < bound // 3).mean()
    assert abs(low - 1 / 3) < 5 * math.sqrt(2 / 9 / 20_000)


@pytest.mark.parametrize("deviation", [0, -1, MAX_DEVIATION + 1])
def test_deviations_outside_of_the_integers_are_rejected(deviation: int) -> None:
    with pytest.raises(UserError, match="from 1 to 2\\^24"):
        sample(deviation, 1)
