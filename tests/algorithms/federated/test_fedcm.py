"""FedCM, compared with the equations of its paper in NumPy."""

import numpy as np
import pytest

from research.algorithms import FedCM
from tests.algorithms.federated.tiny import (
    BASE,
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

ALPHA, ROUNDS = 0.3, 4


@pytest.mark.slow_cases("all-steps")
@pytest.mark.parametrize("local_steps", [2, None], ids=["equal-steps", "all-steps"])
def test_rounds_equal_the_equations(local_steps: int | None) -> None:
    """Δ is the paper's 1/(η_l·K·|S|)·Σ_i (x - y_i) if all clients take K steps. Otherwise K is the
    mean number of steps."""
    algorithm = FedCM(**BASE, weighting="uniform", alpha=ALPHA, local_steps=local_steps)
    x = initial_parameters()
    momentum = np.zeros_like(x)
    for step in range(ROUNDS):
        round, changes, steps = batch(training(algorithm), step), [], []
        for row in range(len(round["client"])):
            y_i, batches = x.copy(), batches_of(round, row)
            for rows, labels in batches:
                g = gradient(y_i, rows, labels)
                y_i = y_i - RATE * (ALPHA * g + (1 - ALPHA) * momentum)
            changes.append(x - y_i)
            steps.append(len(batches))
        change = np.mean(changes, axis=0)
        momentum = change / (RATE * np.mean(steps))
        x = x - change
    state, _ = run(algorithm, ROUNDS)
    np.testing.assert_allclose(as_vector(state.parameters), x, **TOLERANCE)
    np.testing.assert_allclose(as_vector(state.server), momentum, **TOLERANCE)
