"""Schedules of clients count rounds, and a run says when local steps have no effect."""

from collections.abc import Callable
from typing import Any

import jax.numpy as jnp
import numpy as np
import optax
import pytest

import research
from research.algorithms import FedAvg, FedAvgDPSGD
from research.errors import UserError
from research.optimizers import SGD, OwnOptimizer
from tests.algorithms.federated import tiny

WARMUP = optax.linear_schedule(0.0, 0.3, 3)  # 0, 0.1, 0.2, 0.3
ZERO = "the update of the clients is exactly zero"


def slope(parameters: dict[str, Any], batch: Any) -> Any:
    """Has the gradient 1, so that a step of SGD subtracts its learning rate."""
    return jnp.mean(parameters["w"] * batch)


def positions(optimizer: Any, rounds: int) -> list[float]:
    """Returns the weight after each round of two clients with two local steps."""
    clients = [np.ones(4, np.float32)] * 2
    weights = {"w": np.zeros((), np.float32)}
    experiment = research.Experiment.from_loss(slope, weights, clients=clients, batch=2)
    stepper = research.Stepper(
        experiment, algorithm=FedAvg(clients_per_round=2), optimizer=optimizer
    )
    found = []
    for _ in range(rounds):
        stepper.step()
        found.append(float(stepper.trees().parameters["w"]))
    return found


def plain() -> optax.GradientTransformation:
    return optax.sgd(WARMUP)


def injected() -> optax.GradientTransformation:
    return optax.inject_hyperparams(optax.sgd)(WARMUP)


def accumulating() -> optax.MultiSteps:
    return optax.MultiSteps(optax.sgd(0.1), 3)


@pytest.mark.slow_cases("injected")
@pytest.mark.parametrize("function", [plain, injected])
def test_all_local_steps_have_the_rate_of_their_round(
    function: Callable[[], Any], capsys: pytest.CaptureFixture[str]
) -> None:
    assert positions(function, 4) == pytest.approx([0, -0.2, -0.6, -1.2])
    assert capsys.readouterr().err.count(ZERO) == 1  # in the first round


def test_updates_of_zero_are_reported_ever_more_rarely(capsys: pytest.CaptureFixture[str]) -> None:
    assert positions(optax.set_to_zero, 5) == [0] * 5
    said = capsys.readouterr().err
    assert said.count(ZERO) == 3
    assert "step 4 (4 such steps so far)" in said


def test_a_run_refuses_to_lose_batches() -> None:
    with pytest.raises(UserError, match="would lose 4 of the clients' 4 local batches"):
        positions(accumulating, 1)


def test_batches_that_multi_steps_loses_are_counted_by_client() -> None:
    """The mean update would not show them, since the larger clients move."""
    steps = -(-np.bincount(tiny.OWNERS) // tiny.BATCH)
    assert 0 < np.sum(steps < 3) < tiny.CLIENTS
    training = tiny.build(FedAvg(**tiny.ROUND), local=OwnOptimizer(function=accumulating))
    with pytest.raises(UserError, match=f"lose {np.sum(steps % 3)} of the clients' {steps.sum()} "):
        training.check_new_run()


def test_private_clients_are_refused_by_their_own_number_of_steps() -> None:
    def check(local_steps: int) -> None:
        algorithm = FedAvgDPSGD(**tiny.ROUND, local_steps=local_steps, noise_multiplier=5.0)
        tiny.build(algorithm, local=OwnOptimizer(function=accumulating)).check_new_run()

    check(3)
    with pytest.raises(UserError, match="MultiSteps would lose"):
        check(2)


def test_fine_tuning_with_a_rate_of_zero_is_refused() -> None:
    algorithm = FedAvg(**tiny.ROUND, fine_tuning_steps=2)
    with pytest.raises(UserError, match="--optimizer.final-learning-rate"):
        tiny.build(algorithm, local=SGD(schedule="cosine")).check_new_run()
    tiny.build(algorithm).check_new_run()
