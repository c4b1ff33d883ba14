"""Clients that protect their examples drop those whose gradient is not finite, but never many."""

import jax.numpy as jnp
import numpy as np
import pytest

import research
from research.algorithms import FedAvgDPSGD, SecureDPSGD
from research.errors import RunError


def loss(weights, x):
    return jnp.sqrt(x * weights).mean()


@pytest.mark.exhaustive
@pytest.mark.parametrize("kind", [SecureDPSGD, FedAvgDPSGD])
def test_a_run_fails_if_it_drops_a_third_of_its_examples(kind, tmp_path):
    clients = [*np.random.default_rng(0).uniform(-1, 2, (3, 40, 1))]
    algorithm = kind(clients_per_round=3, noise_multiplier=5.0, epsilon=50.0, seed=0)
    experiment = research.Experiment.from_loss(
        loss, lambda key: jnp.ones(1), clients=clients, algorithm=algorithm, steps=20
    )
    with pytest.raises(RunError, match="gradients of many examples are not finite"):
        research.train(experiment, directory=tmp_path / "run", accept="simulated-privacy")
