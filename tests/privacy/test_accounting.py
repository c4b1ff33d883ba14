"""Privacy accounting, compared with published values and independent formulas."""

import math

import numpy as np
import pytest
from scipy.optimize import brentq
from scipy.special import comb, logsumexp
from scipy.stats import norm

from research.data.sampling.poisson import TAIL
from research.errors import UserError
from research.privacy import Budget, Event, epsilon_of, pld_epsilon, rdp_epsilon
from research.privacy.accounting import COARSE

MNIST = Event(1.1, 256 / 60_000)


@pytest.mark.parametrize(
    ("event", "steps", "by_rdp", "by_pld"),
    [
        # Abadi et al. 2016, §3.2: q = 0.01, σ = 4, T = 10,000 (their moments: 1.26).
        (Event(4.0, 0.01), 10_000, 1.035, 0.947),
        # TensorFlow Privacy's tutorial: 60 epochs of MNIST (its RDP accountant: 2.60).
        (MNIST, 60 * 60_000 // 256, 2.597, 2.382),
    ],
)
def test_epsilons_of_the_literature(event: Event, steps: int, by_rdp: float, by_pld: float) -> None:
    assert round(rdp_epsilon([(event, steps)], 1e-5), 3) == by_rdp
    assert round(pld_epsilon([(event, steps)], 1e-5), 3) == by_pld


def test_rdp_is_the_sum_of_mironov_2019() -> None:
    """Theorem 5 for whole orders, and the conversion of Canonne et al. 2020, Prop. 12."""
    event, steps, delta = Event(1.5, 0.02), 300, 1e-5
    z, q, _ = event
    best = math.inf
    for order in range(2, 200):
        k = np.arange(order + 1)
        terms = np.log(comb(order, k)) + (order - k) * math.log(1 - q) + k * math.log(q)
        divergence = logsumexp(terms + (k * k - k) / (2 * z * z)) / (order - 1)
        converted = steps * divergence + math.log1p(-1 / order)
        best = min(best, converted - math.log(delta * order) / (order - 1))
    assert rdp_epsilon([(event, steps)], delta) == pytest.approx(best, rel=1e-6)


def test_pld_is_the_gaussian_of_balle_and_wang() -> None:
    """arXiv:1805.06530, Theorem 8. If all units take part, T steps of σ equal one of σ / √T."""
    sigma, steps, delta = 8.0, 16, 1e-5
    s = sigma / math.sqrt(steps)

    def excess(epsilon: float) -> float:
        there = norm.cdf(1 / (2 * s) - epsilon * s)
        return there - math.exp(epsilon) * norm.cdf(-1 / (2 * s) - epsilon * s) - delta

    exact = brentq(excess, 0.01, 20)
    measured = pld_epsilon([(Event(sigma, 1.0), steps)], delta)
    assert exact <= measured <= exact * (1 + 1e-3)


@pytest.mark.parametrize("noise", [1e-4, 3.4e-4, 3.5e-4, 1e-30])
def test_almost_no_noise_has_a_finite_upper_bound(noise: float) -> None:
    """The privacy loss of a Gaussian has the mean 1/(2z²), and the order 2 of RDP gives 1/z²."""
    assert 0.5 < epsilon_of([(Event(noise, 1.0), 1)], 1e-5, COARSE) * noise**2 < 1.001


def test_different_steps_add_up() -> None:
    one, other = (Event(1.0, 0.01), 50), (Event(2.0, 0.05), 100)
    both = pld_epsilon([one, other], 1e-5)
    assert max(pld_epsilon([one], 1e-5), pld_epsilon([other], 1e-5)) < both
    assert both < pld_epsilon([one], 5e-6) + pld_epsilon([other], 5e-6)
    halves = [(one[0], 20), (one[0], 30)]
    assert pld_epsilon(halves, 1e-5) == pytest.approx(pld_epsilon([one], 1e-5), rel=1e-3)
    assert pld_epsilon([], 1e-5) == 0


def test_the_coarser_grid_is_never_below() -> None:
    spent = [(MNIST, 5_000)]
    fine, coarse = pld_epsilon(spent, 1e-5), pld_epsilon(spent, 1e-5, COARSE)
    assert fine <= coarse <= 1.01 * fine


def test_batches_that_overflow_are_accounted_for() -> None:
    spent = [(MNIST, 5_000)]
    without, total = pld_epsilon(spent, 1e-5), epsilon_of(spent, 1e-5)
    assert without < total < 1.001 * without
    # T·TAIL alone exceeds the reserve of such a small δ, so there is no bound.
    assert epsilon_of(spent, 1e3 * TAIL) == math.inf


@pytest.mark.ci_cases("8.0-60000")
@pytest.mark.parametrize(("epsilon", "expected"), [(0.5, 256), (8.0, 256), (8.0, 60_000)])
def test_a_plan_spends_its_budget_and_not_more(epsilon: float, expected: int) -> None:
    steps, units = 200, 60_000
    budget = Budget(epsilon, 1e-5, "example")
    plan = budget.plan(units, expected, steps)
    assert 0.97 * epsilon < epsilon_of([(plan.event, steps)], budget.delta) <= epsilon
    less = plan.event._replace(noise_multiplier=0.98 * plan.event.noise_multiplier)
    assert epsilon_of([(less, steps)], budget.delta) > epsilon
    assert plan.expected == pytest.approx(expected, rel=1e-6)
    assert plan.expected <= plan.most <= units
    # A checkpoint stores the event in float32, and batches are sampled with the same probability.
    assert all(float(np.float32(number)) == number for number in plan.event)
    given = budget.plan(units, expected, steps, 1.3).event.noise_multiplier
    assert 1.3 < given < 1.3 + 2e-7  # float32(1.3) is less than 1.3


@pytest.mark.parametrize(("epsilon", "steps"), [(0.1, 5_000), (30, 20), (50, 20), (1000, 3)])
def test_every_budget_is_spent_within_one_percent(epsilon: float, steps: int) -> None:
    """Full batches add up to one Gaussian, whose δ(ε) is exact (Balle and Wang 2018, Theorem 8)."""
    noise = Budget(epsilon, 1e-5, "example").plan(100, 100, steps).event.noise_multiplier
    mu = math.sqrt(steps) / noise

    def delta(e: float) -> float:
        return norm.cdf(mu / 2 - e / mu) - math.exp(e + norm.logcdf(-mu / 2 - e / mu))

    assert delta(epsilon) <= 1e-5 < delta(0.99 * epsilon)


def test_the_rest_of_a_budget_is_planned_from_the_past() -> None:
    """Gaussians add up by their inverse variances, so the same total needs the same sum of them."""
    budget = Budget(3.0, 1e-5, "example")
    whole = budget.plan(100, 100, 10).event
    past = [(Event(whole.noise_multiplier, 1.0), 9)]  # more than the whole budget by RDP
    # An error of 0.1 % in the whole plan's noise is one of 1 % in its last tenth.
    assert budget.noise_for_rest(past, whole, 4) == pytest.approx(2 * whole[0], rel=0.015)
    assert budget.noise_for_rest([(whole, 10)], whole, 4) is None


def test_an_impossible_budget_is_refused() -> None:
    with pytest.raises(UserError, match=r"--algorithm.delta 0.001 must be below 1 / 1,437 exam"):
        Budget(8.0, 1e-3, "example").plan(1437, 64, 10)
    with pytest.raises(UserError, match="a step cannot have 2,000 of 1,437 examples on average"):
        Budget(8.0, 1e-4, "example").plan(1437, 2000, 10)
    with pytest.raises(UserError, match="no noise keeps 1,000 steps below ε = 1e-08"):
        Budget(1e-8, 1e-9, "example").plan(1437, 1437, 1000)
