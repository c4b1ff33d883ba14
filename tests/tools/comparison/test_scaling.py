"""Power laws of the loss over parameters and replicas."""

import numpy as np
import pytest
from scipy.stats import linregress

from research.tools.comparison.summary import Point, fit

GRID = [(size, replicas) for size in (10**4, 10**5, 10**6) for replicas in (2, 4, 8)]


def law(size: int, replicas: int) -> float:
    return 20 * size**-0.1 * replicas**0.02


def test_an_exact_power_law_is_found() -> None:
    found = fit("", [Point(*cell, law(*cell)) for cell in GRID])
    assert found.alpha == pytest.approx([-0.1] * 3) and found.beta == pytest.approx([0.02] * 3)
    assert found.loss(10**9, 16) == pytest.approx(law(10**9, 16))


def test_the_largest_size_is_predicted_from_the_others() -> None:
    points = [Point(n, m, law(n, m) * (1.25 if n == 10**6 else 1)) for n, m in GRID]
    assert fit("", points).extrapolation_error == pytest.approx(-20)


@pytest.mark.exhaustive
def test_intervals_contain_the_true_exponent_in_95_of_100_fits() -> None:
    random, hits = np.random.default_rng(0), 0
    for _ in range(1000):
        beta = fit("", [Point(*cell, law(*cell) * random.lognormal(0, 0.01)) for cell in GRID]).beta
        assert beta is not None
        hits += beta.low < 0.02 < beta.high
    assert 930 < hits < 970  # three standard deviations


def test_one_number_of_replicas_gives_the_line_of_scipy() -> None:
    sizes, losses = [10, 100, 1000], [3.0, 2.2, 1.9]
    found = fit("", [Point(size, 4, loss) for size, loss in zip(sizes, losses, strict=True)])
    line = linregress(np.log(sizes), np.log(losses))
    width = 12.706 * line.stderr  # Student's t with one degree of freedom
    assert found.beta is None
    assert found.alpha == pytest.approx((line.slope, line.slope - width, line.slope + width), 1e-4)
