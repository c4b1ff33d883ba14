"""FedDyn, compared with Algorithm 1 of its paper in NumPy."""

import numpy as np

from research.algorithms import FedDyn
from tests.algorithms.federated.tiny import (
    BASE,
    CLIENTS,
    RATE,
    TOLERANCE,
    as_vector,
    batch,
    batches_of,
    gradient,
    initial_parameters,
    run,
    training,
)

ALPHA, ROUNDS = 0.4, 4
ALGORITHM = FedDyn(**BASE, weighting="uniform", alpha=ALPHA)


def test_rounds_equal_the_algorithm() -> None:
    theta = initial_parameters()
    gradients, h = np.zeros((CLIENTS, len(theta))), np.zeros_like(theta)
    for step in range(ROUNDS):
        round, models = batch(training(ALGORITHM), step), []
        for row, client in enumerate(round["client"]):
            theta_k = theta.copy()
            for rows, labels in batches_of(round, row):
                g = gradient(theta_k, rows, labels) - gradients[client] + ALPHA * (theta_k - theta)
                theta_k = theta_k - RATE * g
            gradients[client] -= ALPHA * (theta_k - theta)
            models.append(theta_k)
        h = h - ALPHA / CLIENTS * np.sum(np.array(models) - theta, axis=0)
        theta = np.mean(models, axis=0) - h / ALPHA
    state, _ = run(ALGORITHM, ROUNDS)
    np.testing.assert_allclose(as_vector(state.parameters), theta, **TOLERANCE)


def test_the_state_of_the_server_is_not_sent() -> None:
    engine = training(ALGORITHM).engine
    sent = engine.extra_metrics(1, engine.abstract_state)["bytes_sent"]
    assert sent == 2 * 4 * len(initial_parameters()) * ALGORITHM.clients_per_round
