"""Agnostic federated learning: its equations in NumPy, and its effect on the worst client."""

from dataclasses import replace
from typing import Any

import jax.numpy as jnp
import numpy as np
import pytest

from research.algorithms import AgnosticFedAvg
from research.algorithms.federated.agnostic import project_on_simplex
from tests.algorithms.federated.test_personalization import AGNOSTIC
from tests.algorithms.federated.tiny import (
    CLIENTS,
    LOCAL_SGD,
    RATE,
    TOLERANCE,
    as_vector,
    batch,
    batches_of,
    examples_of,
    gradient,
    initial_parameters,
    loss,
    run,
    training,
)


def nearest_mixture(vector: np.ndarray) -> np.ndarray:
    """Returns the projection on the simplex, by bisection of the number that is subtracted from all
    entries."""
    low, high = vector.min() - 1, vector.max()
    for _ in range(100):
        middle = (low + high) / 2
        if np.maximum(vector - middle, 0).sum() > 1:
            low = middle
        else:
            high = middle
    return np.maximum(vector - low, 0)


def expected_state(algorithm: AgnosticFedAvg, rounds: int) -> tuple[np.ndarray, np.ndarray]:
    """Returns w and λ after some rounds."""
    w, mixture = initial_parameters(), np.full(CLIENTS, 1 / CLIENTS)
    for step in range(rounds):
        round = batch(training(algorithm), step)
        models, losses = [], np.zeros(CLIENTS)
        for row, client in enumerate(round["client"]):
            w_k = w.copy()
            for client_batch in batches_of(round, row):
                w_k = w_k - RATE * gradient(w_k, *client_batch)
            models.append(w_k)
            losses[client] = loss(w, *examples_of(client))
        weights = mixture[round["client"]]
        if algorithm.weighting == "examples":
            weights = weights * round["examples"]
        w = weights @ np.array(models) / weights.sum()
        ascent = algorithm.mixture_learning_rate * CLIENTS / algorithm.clients_per_round
        mixture = nearest_mixture(mixture + ascent * losses)
    return w, mixture


@pytest.mark.exhaustive
@pytest.mark.parametrize("weighting", ["uniform", "examples"])
def test_rounds_equal_the_equations(weighting: Any) -> None:
    algorithm = replace(AGNOSTIC, weighting=weighting)
    state, _ = run(algorithm, rounds=5)
    w, mixture = expected_state(algorithm, rounds=5)
    assert (mixture == 0).any() and mixture.max() > 0.3  # the projection had an effect
    np.testing.assert_allclose(state.server, mixture, **TOLERANCE)
    np.testing.assert_allclose(as_vector(state.parameters), w, **TOLERANCE)


@pytest.mark.exhaustive
def test_the_worst_client_has_a_lower_loss() -> None:
    worst = []
    for rate in (0.0, 0.02):
        algorithm = replace(AGNOSTIC, mixture_learning_rate=rate, clients_per_round=CLIENTS)
        state, _ = run(algorithm, rounds=150, local=replace(LOCAL_SGD, learning_rate=0.05))
        worst.append(
            max(loss(as_vector(state.parameters), *examples_of(c)) for c in range(CLIENTS))
        )
    assert worst[1] < worst[0] - 0.02


@pytest.mark.parametrize("scale", [1e-3, 1.0, 1e3])
def test_a_vector_is_projected_on_the_simplex(scale: float) -> None:
    vector = scale * np.random.default_rng(2).normal(size=50).astype(np.float32)
    mixture = np.asarray(project_on_simplex(jnp.asarray(vector)))
    np.testing.assert_allclose(mixture, nearest_mixture(vector), atol=1e-5 * max(1.0, scale))
    np.testing.assert_allclose(
        project_on_simplex(jnp.asarray(mixture)), mixture, atol=1e-6 * max(1, scale)
    )
