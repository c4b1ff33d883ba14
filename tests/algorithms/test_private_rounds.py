"""A step with privacy for clients draws them itself, clips, adds noise, and counts ε."""

import jax.numpy as jnp
import numpy as np
import pytest

import research
from research.algorithms import ClientPrivacy, FedAvg
from research.errors import BudgetReached, UserError
from research.privacy import Event, accounting
from tests.algorithms.own_steps import BATCHES, assert_close

SIZE = 4096
CLIENTS = {2 * n: np.eye(12, dtype="f4")[[n] * (4 + 4 * (n % 2))] for n in range(12)}


def descend(w, x):
    """Client n moves only weight n, by 100 in each step. No client moves the others."""
    value, gradient = research.value_and_grad(lambda w: 1 + (x @ w[:12]).mean())(w)
    return w - 100 * gradient, value


def started(function=descend, create=lambda: jnp.zeros(SIZE), cohort=2, **settings):
    privacy = ClientPrivacy(**{"delta": 1e-3, "clip": 0.5} | settings)
    algorithm = FedAvg(
        clients_per_round=cohort, sampling="poisson", weighting="uniform", privacy=privacy
    )
    step = research.jit(function, algorithm=algorithm, mesh={})
    return step, step.init(create, CLIENTS[0])


@pytest.mark.usefixtures("fixed_secrets")
def test_rounds_have_the_sampling_the_bound_and_the_noise_that_are_counted():
    step, state = started(noise_multiplier=0.02, epsilon=1e9)
    models = [step.unreplicate(state)]
    for sample in step.batches(state, CLIENTS, steps=100):
        state, value = step(state, sample)
        assert np.isfinite(value) and value != 0
        models.append(step.unreplicate(state))
    sums = -2 / 0.5 * np.diff(models, axis=0)  # in units of the bound

    is_sampled = sums[:, :12].round()
    assert_close(sums[:, :12], is_sampled, tolerance=0.1)  # five deviations of the noise
    assert {*is_sampled.ravel()} == {0, 1} and is_sampled.any(axis=0).all()
    counts = is_sampled.sum(axis=1)
    assert counts.mean() == pytest.approx(2, abs=0.4)  # three standard errors
    assert counts.min() == 0 and counts.max() > 3
    np.testing.assert_allclose(sums[:, 12:].std(axis=1), 0.02, rtol=0.05)  # also without clients
    assert abs(np.corrcoef(sums[:2, 12:])[0, 1]) < 0.1
    spent = [(Event(0.02, float(np.float32(2 / 12))), 100)]
    assert step.metrics(state)["epsilon"] == pytest.approx(
        accounting.pld_epsilon(spent, 1e-3, accounting.COARSE), 0.01
    )


def test_the_step_takes_each_of_its_own_samples_once_and_keeps_the_budget():
    step, first = started(noise_multiplier=1.0, epsilon=1.5)
    with pytest.raises(UserError, match="only for clients that the step has drawn"):
        step(first, {0: CLIENTS[0], 2: CLIENTS[2]})
    samples = step.batches(first, {n: x[:4] for n, x in CLIENTS.items()}, steps=100)
    state, _ = step(first, sample := next(samples))
    with pytest.raises(UserError, match="each sample used once"):
        step(state, sample)
    with pytest.raises(UserError, match="drawn for round 2, but the state is at round 1"):
        step(first, sample := next(samples))
    state, _ = step(state, sample)
    with pytest.raises(BudgetReached):
        for sample in samples:
            state, _ = step(state, sample)
    assert 1.2 < step.metrics(state)["epsilon"] <= 1.5


@pytest.mark.usefixtures("fixed_secrets")
def test_fewer_clients_than_the_default_all_take_part_and_pay_for_it():
    step, state = started(cohort=FedAvg.clients_per_round, noise_multiplier=0.02, epsilon=1e9)
    five = {n: CLIENTS[2 * n] for n in range(5)}
    state, _ = step(state, next(step.batches(state, five, steps=1)))
    sums = -5 / 0.5 * step.unreplicate(state)[:6]  # in units of the bound
    assert_close(sums, np.array([1, 1, 1, 1, 1, 0]), tolerance=0.1)  # five deviations of the noise
    epsilon = accounting.pld_epsilon([(Event(0.02, 1.0), 1)], 1e-3, accounting.COARSE)
    assert step.metrics(state)["epsilon"] == pytest.approx(epsilon, 0.01)


def with_statistic(state, x):
    return {"w": descend(state["w"], x)[0], "mean": state["mean"] + x.mean()}


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ({"seed": 1}, "anybody can repeat the noise"),
        ({"create": lambda: jnp.asarray(BATCHES.ravel())}, "public_weights=True"),
        ({"create": lambda: jnp.zeros(12, "bfloat16")}, "keep the weights in float32"),
        (
            {"function": with_statistic, "create": lambda: {"w": jnp.zeros(12), "mean": 0.0}},
            "`mean` of argument 0, which would bypass `privacy`",
        ),
    ],
)
def test_whatever_epsilon_would_not_cover_is_refused(arguments, message):
    with pytest.raises(UserError, match=message):
        step, state = started(**arguments)
        step.batches(state, CLIENTS, steps=1)


@pytest.mark.exhaustive
def test_a_resumed_loop_keeps_its_budget(tmp_path):
    def train(last):
        step, first = started(epsilon=2.0)
        with research.open_run(tmp_path, last, tensorboard=False) as run:
            state = run.restore_or(lambda: first)
            for _, sample in zip(run, step.batches(state, CLIENTS, steps=4), strict=False):
                state, value = step(state, sample)
                run.record(state, loss=value)
        return step.metrics(state)["epsilon"]

    assert train(last=2) < 1.9 < train(last=4) <= 2
