"""Federated algorithms reach the optima of their objectives, which NumPy and SciPy solve directly.

The problem is a linear regression. Its clients have other optima, and 4 to 64 examples each.
"""

import jax
import numpy as np
import pytest
from scipy.optimize import minimize

from research import Experiment, RunConfig
from research.algorithms import (
    IFCA,
    AgnosticFedAvg,
    Ditto,
    FedAvg,
    FedCM,
    FedDyn,
    FedNova,
    FedPer,
    FedProx,
    FedRep,
    MimeLite,
    PFedMe,
    QFedAvg,
    Scaffold,
)
from research.data import Natural
from research.experiment import SGD, ArraysConfig, LinearConfig, MeshConfig
from research.runs.preparation.prepare import prepare
from tests.algorithms.federated.tiny import as_matrix, as_vector, batch
from tests.engines import programs_of

PARTIAL = {"partition": Natural(min_examples=2), "clients_per_round": 2, "local_epochs": 5}
ALL = {"partition": Natural(min_examples=2), "clients_per_round": 4}
SIZES = np.array([4, 8, 16, 64])
SHARES = SIZES / SIZES.sum()
OWNER = np.repeat(np.arange(5), [*SIZES, 1])  # the last client is left out
random = np.random.default_rng(0)
X = random.normal(size=(len(OWNER), 2)).astype(np.float32)
Y = np.sum(X * 2 * random.normal(size=(5, 2))[OWNER], axis=1).astype(np.float32)
DESIGN = np.c_[np.ones(len(X)), X]
PARTS = [(DESIGN[np.equal(OWNER, k)], Y[np.equal(OWNER, k)]) for k in range(4)]
OPTIMUM = np.linalg.lstsq(DESIGN[:-1], Y[:-1])[0]
# The gradient of client k at w is HESSIANS[k] @ (w - OWN[k]).
HESSIANS = np.array([2 * a.T @ a / len(a) for a, _ in PARTS])
OWN = np.array([np.linalg.lstsq(*part)[0] for part in PARTS])
ROUNDING = 1e-4  # gradients are exact, so only that of float32 remains


def trained(algorithm, rate=0.1, rounds=400, y=Y, examples=64, **schedule):
    clients = {str(k): (X[np.equal(OWNER, k)], y[np.equal(OWNER, k)]) for k in range(5)}
    experiment = Experiment(
        model=LinearConfig(),
        data=ArraysConfig(train=clients, validation=clients, batch=examples),
        algorithm=algorithm,
        optimizer=SGD(learning_rate=rate, clip=None, **({"schedule": "constant"} | schedule)),
        run=RunConfig(steps=rounds, compilation_cache=False),
    )
    run = prepare(experiment, MeshConfig().build(jax.devices()[:1]))
    engine = run.training.engine
    with jax.set_mesh(run.mesh):
        state = programs_of(engine).init()
        for step in range(rounds):
            state, metrics = programs_of(engine).step(state, batch(run.training, step))
    return jax.device_get(state), jax.device_get(metrics)


def reached(*arguments, **options):
    return as_vector(trained(*arguments, **options)[0].parameters)


def losses(w):
    return np.array([np.mean((a @ w - y) ** 2) for a, y in PARTS])


def balance(matrices, shares=SHARES):
    """Returns the w for which Σ_k shares[k]·matrices[k] @ (w - OWN[k]) is zero."""
    weighted = shares[:, None, None] * matrices
    return np.linalg.solve(weighted.sum(0), np.einsum("kij,kj->i", weighted, OWN))


def after_steps(hessians, rate, steps):
    """Returns the share of the way to a quadratic's minimum that gradient descent covers."""
    return np.eye(3) - np.linalg.matrix_power(np.eye(3) - rate * hessians, steps)


def proximal_points(w, weight):
    """Returns argmin_v F_k(v) + weight/2·‖v - w‖² for every client k."""
    right = np.einsum("kij,kj->ki", HESSIANS, OWN) + weight * w
    return np.linalg.solve(HESSIANS + weight * np.eye(3), right[..., None])[..., 0]


@pytest.mark.slow_cases("scaffold")
@pytest.mark.parametrize(
    "algorithm", [Scaffold(**PARTIAL), FedDyn(**PARTIAL, alpha=2.0)], ids=["scaffold", "feddyn"]
)
def test_unequal_clients_of_which_half_take_part_reach_the_optimum(algorithm):
    np.testing.assert_allclose(reached(algorithm, 0.02), OPTIMUM, atol=ROUNDING)


@pytest.mark.slow_cases("0.0")
@pytest.mark.parametrize("mu", [0.0, 1.5])
def test_fedavg_and_fedprox_drift_as_far_as_their_closed_form(mu):
    regularized = HESSIANS + mu * np.eye(3)
    expected = balance(after_steps(regularized, 0.1, 5) @ np.linalg.solve(regularized, HESSIANS))
    assert abs(expected - OPTIMUM).max() > 0.02
    algorithm = FedProx(**ALL, local_epochs=5, mu=mu) if mu else FedAvg(**ALL, local_epochs=5)
    np.testing.assert_allclose(reached(algorithm, rounds=60), expected, atol=ROUNDING)


@pytest.mark.slow_cases("mimelite")
@pytest.mark.parametrize(
    "algorithm",
    [MimeLite(**ALL, momentum=0.5), FedCM(**ALL, alpha=0.5)],
    ids=["mimelite", "fedcm"],
)
def test_one_local_step_with_momentum_reaches_the_optimum(algorithm):
    np.testing.assert_allclose(reached(algorithm, rounds=100), OPTIMUM, atol=ROUNDING)


def test_fednova_does_not_favor_clients_with_more_steps():
    """In batches of 4, FedAvg would weigh the clients by their squared sizes."""
    favored = balance(HESSIANS, SHARES**2)
    found = reached(FedNova(**ALL), 0.001, examples=4)
    # Drift and the order of batches remain, in proportion to the learning rate.
    assert np.linalg.norm(found - OPTIMUM) < 0.1 * np.linalg.norm(favored - OPTIMUM)


@pytest.mark.exhaustive
@pytest.mark.parametrize("kind", [FedPer, FedRep])
def test_personal_biases_give_the_regression_with_an_intercept_for_each_client(kind):
    y = Y + np.float32(OWNER)
    expected = np.linalg.lstsq(np.c_[np.eye(4)[OWNER[:-1]], X[:-1]], y[:-1])[0]
    state, _ = trained(kind(**ALL, personal_parameters=("output/bias",)), rounds=120, y=y)
    found = np.append(as_vector(state.clients), as_vector(state.parameters)[1:])
    np.testing.assert_allclose(found, expected, atol=ROUNDING)


@pytest.mark.exhaustive
def test_ditto_reaches_the_proximal_points_of_the_optimum():
    state, _ = trained(Ditto(**ALL, proximal_weight=0.7), rounds=150)
    np.testing.assert_allclose(as_vector(state.parameters), OPTIMUM, atol=ROUNDING)
    expected = proximal_points(OPTIMUM, 0.7)
    np.testing.assert_allclose(as_matrix(state.clients, 4), expected, atol=ROUNDING)


def test_pfedme_minimizes_the_moreau_envelopes():
    expected = balance(np.linalg.solve(HESSIANS + 2 * np.eye(3), HESSIANS))
    algorithm = PFedMe(**ALL, proximal_weight=2.0, search_steps=60, step_share=1.0)
    state, _ = trained(algorithm, rounds=40)
    np.testing.assert_allclose(as_vector(state.parameters), expected, atol=ROUNDING)
    personal = proximal_points(expected, 2.0)
    np.testing.assert_allclose(as_matrix(state.clients, 4), personal, atol=ROUNDING)


@pytest.mark.exhaustive
def test_pfedme_can_continue_each_search_from_the_last_one_of_its_round():
    w = np.zeros(3)
    for _ in range(3):
        copies, personal = np.tile(w, (4, 1)), np.tile(w, (4, 1))
        for _ in range(3):  # batches
            for _ in range(2):
                gradients = np.einsum("kij,kj->ki", HESSIANS, personal - OWN)
                personal = personal - 0.1 * (gradients + personal - copies)
            copies = copies - 0.4 * (copies - personal)
        w = SHARES @ copies
    algorithm = PFedMe(**ALL, local_epochs=3, search_steps=2, step_share=0.4, search_from="last")
    np.testing.assert_allclose(reached(algorithm, rounds=3), w, atol=ROUNDING)


def test_q_fedavg_minimizes_the_powers_of_the_losses():
    expected = minimize(lambda w: np.log(np.sum(losses(w) ** 3)), OPTIMUM, tol=1e-10).x
    found = reached(QFedAvg(**ALL, q=2.0, weighting="uniform"), rounds=300)
    np.testing.assert_allclose(found, expected, atol=1e-3)  # SciPy's numerical gradients


@pytest.mark.exhaustive
def test_agnostic_learning_minimizes_the_highest_loss():
    below = {"type": "ineq", "fun": lambda point: point[3] - losses(point[:3])}
    lowest = minimize(lambda point: point[3], [0, 0, 0, 100], constraints=below, tol=1e-10).fun
    assert losses(OPTIMUM).max() > 1.2 * lowest
    algorithm = AgnosticFedAvg(**ALL, mixture_learning_rate=0.01, weighting="uniform")
    assert losses(reached(algorithm)).max() == pytest.approx(lowest, rel=1e-3)


def test_ifca_finds_the_model_of_each_cluster():
    models = np.array([[1.0, 2.0, -1.0], [-1.0, -2.0, 0.5]])
    y = np.float32(np.sum(DESIGN * models[OWNER % 2], axis=1))
    state, _ = trained(IFCA(**PARTIAL | {"clients_per_round": 3}), rounds=60, y=y)
    found = as_matrix(state.parameters, 2)
    np.testing.assert_allclose(found[np.argsort(-found[:, 0])], models, atol=ROUNDING)


@pytest.mark.exhaustive
@pytest.mark.parametrize("kind", [Scaffold, QFedAvg])
def test_rounds_with_a_learning_rate_of_zero_lose_no_client(kind):
    falling = {"schedule": "linear", "decay_steps": 1, "final_learning_rate": 0.0}
    state, metrics = trained(kind(**ALL), rounds=3, **falling)
    assert metrics["learning_rate"] == 0
    assert all(np.isfinite(leaf).all() for leaf in jax.tree.leaves(metrics))
    assert metrics["clients_dropped"] == 0 and as_vector(state.parameters).any()


def test_q_fedavg_stays_at_a_model_without_loss():
    np.testing.assert_array_equal(reached(QFedAvg(**ALL, q=5.0), rounds=2, y=0 * Y), 0)
