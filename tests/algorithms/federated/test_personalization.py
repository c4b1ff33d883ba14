"""Clients with personal models, compared with the papers' equations in NumPy."""

import contextlib
from dataclasses import replace
from pathlib import Path
from typing import Any

import jax
import numpy as np
import pytest

from research.algorithms import IFCA, AgnosticFedAvg, Ditto, FedPer, FedRep, PFedMe, QFedAvg
from research.base.configuration import check
from research.data.federated.clients import NOBODY
from research.errors import UserError
from research.models import MLPConfig
from research.parallel.spmd.mesh import MeshConfig
from research.run_folder.storage.saving.checkpoints import Checkpoints
from tests.algorithms.federated.tiny import (
    BASE,
    CLASSES,
    CLIENTS,
    FEATURES,
    FEDAVG,
    INPUTS,
    LOCAL_SGD,
    OWNERS,
    RATE,
    TOLERANCE,
    as_matrix,
    as_vector,
    batch,
    batches_of,
    build,
    dataset,
    examples_of,
    gradient,
    initial_parameters,
    loss,
    run,
    training,
)
from tests.engines import programs_of

BIAS = slice(0, CLASSES)
"""Parameters that clients keep in these tests: a linear model has a head only."""
FEDPER = FedPer(**BASE, personal_parameters=("output/bias",))
FEDREP = FedRep(**BASE, personal_parameters=("output/bias",), weighting="uniform")
DITTO = Ditto(**BASE, proximal_weight=0.7)
PFEDME = PFedMe(**BASE, proximal_weight=2.0, search_steps=3, step_share=0.4)
CLUSTERS = IFCA(**BASE, clusters=3)
Q_FEDAVG = QFedAvg(**BASE, q=2.0, weighting="uniform")
ALL: list[Any] = [FEDPER, FEDREP, DITTO, PFEDME, CLUSTERS, Q_FEDAVG]
AGNOSTIC = AgnosticFedAvg(**BASE, mixture_learning_rate=0.15, weighting="uniform")


def name(value: Any) -> str:
    return type(value).__name__


def best(models: np.ndarray, client: int) -> int:
    """Returns the model with the lowest loss. Among equal ones, it is the first from the client's
    number on."""
    losses = np.array([loss(w, *examples_of(client)) for w in models])
    order = (client + np.arange(len(models))) % len(models)
    return int(order[np.argmin(losses[order].round(6))])


def expected_models(algorithm: Any, rounds: int = 4) -> tuple[np.ndarray, np.ndarray]:
    """Returns w (for IFCA all models) and the personal models, after some rounds."""
    kind, w = type(algorithm), initial_parameters()
    personal = np.tile(w, (CLIENTS, 1))
    models = np.tile(w, (3, 1))
    for round_number in range(rounds):
        round = batch(training(algorithm), round_number)
        local_models, weights, lipschitz, choices = [], [], [], []
        for row, client in enumerate(round["client"]):
            batches = batches_of(round, row)
            w_k = w.copy()
            if kind is IFCA:
                choices.append(best(models, client))
                w_k = models[choices[-1]].copy()
            elif kind is FedPer:
                w_k[BIAS] = personal[client][BIAS]
            elif kind is FedRep:
                personal[client][CLASSES:] = w[CLASSES:]
                for client_batch in batches:
                    personal[client][BIAS] -= RATE * gradient(personal[client], *client_batch)[BIAS]
                w_k[BIAS] = personal[client][BIAS]
                for client_batch in batches[: len(batches) // algorithm.local_epochs]:
                    w_k[CLASSES:] -= RATE * gradient(w_k, *client_batch)[CLASSES:]
                batches = []
            for client_batch in batches:
                if kind is PFedMe:
                    theta = w_k.copy()
                    for _ in range(algorithm.search_steps):
                        proximal = algorithm.proximal_weight * (theta - w_k)
                        theta = theta - RATE * (gradient(theta, *client_batch) + proximal)
                    w_k = w_k - algorithm.step_share * (w_k - theta)
                    personal[client] = theta
                    continue
                w_k = w_k - RATE * gradient(w_k, *client_batch)
                if kind is Ditto:
                    v = personal[client]
                    proximal = algorithm.proximal_weight * (v - w)
                    personal[client] = v - RATE * (gradient(v, *client_batch) + proximal)
            if kind is FedPer:
                personal[client] = w_k
            if kind is QFedAvg:
                client_loss, step = loss(w, *examples_of(client)), (w - w_k) / RATE
                q = algorithm.q
                lipschitz.append(q * client_loss ** (q - 1) * step @ step + client_loss**q / RATE)
                w_k = w - client_loss**q * step  # so that w - w_k is Δ_k
            local_models.append(w_k)
            weights.append(round["examples"][row] if algorithm.weighting == "examples" else 1.0)
        updated, shares = np.array(local_models), np.array(weights)
        if kind is IFCA:
            for j in set(choices):
                chosen = np.array(choices) == j
                models[j] = shares[chosen] @ updated[chosen] / shares[chosen].sum()
        elif kind is QFedAvg:
            w = w - (w - updated).sum(0) / sum(lipschitz)
        else:
            mean = shares @ updated / shares.sum()
            keeps_bias = kind in (FedPer, FedRep)
            w = np.concatenate([w[BIAS], mean[CLASSES:]]) if keeps_bias else mean
    return (models if kind is IFCA else w), personal


@pytest.mark.ci_cases("FedPer", "PFedMe")
@pytest.mark.parametrize("algorithm", ALL, ids=name)
def test_rounds_equal_the_equations(algorithm: Any) -> None:
    state, _ = run(algorithm)
    w, personal = expected_models(algorithm)
    if isinstance(algorithm, IFCA):
        np.testing.assert_allclose(as_matrix(state.parameters, algorithm.clusters), w, **TOLERANCE)
        return
    np.testing.assert_allclose(as_vector(state.parameters), w, **TOLERANCE)
    if not isinstance(algorithm, QFedAvg):
        client_states = as_matrix(state.clients, CLIENTS)
        np.testing.assert_allclose(
            client_states, personal[:, : client_states.shape[1]], **TOLERANCE
        )


# Special cases ------------------------------------------------------------------------------------


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("algorithm", "local", "like"),
    [
        (replace(FEDPER, personal_parameters=()), LOCAL_SGD, FEDAVG),
        (replace(DITTO, proximal_weight=0.0), LOCAL_SGD, FEDAVG),
        (DITTO, LOCAL_SGD, FEDAVG),
        (replace(CLUSTERS, clusters=1), LOCAL_SGD, FEDAVG),
        (replace(Q_FEDAVG, q=0.0), LOCAL_SGD, replace(FEDAVG, weighting="uniform")),
        # A learning rate of 2 · RATE and a step share of 0.5 give a step of RATE.
        (
            replace(PFEDME, search_steps=1, step_share=0.5),
            replace(LOCAL_SGD, learning_rate=2 * RATE),
            FEDAVG,
        ),
    ],
    ids=["no own head", "ditto without λ", "ditto", "one cluster", "q = 0", "pfedme of one step"],
)
def test_special_cases_equal_fedavg(algorithm: Any, local: Any, like: Any) -> None:
    state, _ = run(algorithm, local=local)
    expected, _ = run(like)
    np.testing.assert_allclose(
        as_vector(state.parameters), as_vector(expected.parameters), **TOLERANCE
    )


@pytest.mark.exhaustive
def test_ditto_with_lambda_zero_trains_clients_alone() -> None:
    """Clients that never take part keep the initial parameters."""
    algorithm = replace(DITTO, proximal_weight=0.0, sampling="fixed")
    state, _ = run(algorithm)
    personal = np.tile(initial_parameters(), (CLIENTS, 1))
    for step in range(4):
        round = batch(training(algorithm), step)
        for row, client in enumerate(round["client"]):
            for client_batch in batches_of(round, row):
                personal[client] -= RATE * gradient(personal[client], *client_batch)
    np.testing.assert_allclose(as_matrix(state.clients, CLIENTS), personal, **TOLERANCE)
    np.testing.assert_array_equal(
        as_matrix(state.clients, CLIENTS)[3:], np.tile(initial_parameters(), (3, 1))
    )


@pytest.mark.exhaustive
def test_ifca_separates_clients_with_different_labels() -> None:
    """Half of the clients have swapped labels. Each half chooses its own model."""
    algorithm = replace(CLUSTERS, clusters=2, clients_per_round=CLIENTS, sampling="fixed")
    labels = (INPUTS[:, 0] > 0).astype(np.int64)
    labels = np.where(OWNERS >= 3, 1 - labels, labels)
    labels[0] = 2  # every label has an example
    federated = build(algorithm, data=dataset(labels))
    with jax.set_mesh(federated.setup.mesh):
        state = federated.programs.init()
        for step in range(20):
            state, _ = federated.programs.step(state, batch(federated, step))
    models = as_matrix(jax.device_get(state.parameters), 2)
    losses = [
        [loss(w, INPUTS[is_own], labels[is_own]) for w in models]
        for is_own in (np.equal(OWNERS, client) for client in range(CLIENTS))
    ]
    chosen = np.argmin(losses, axis=1)
    assert len(set(chosen[:3])) == len(set(chosen[3:])) == 1 and chosen[0] != chosen[3]
    assert np.min(losses, axis=1).max() < 0.5 < np.max(losses, axis=1).min()


# Devices and communication ------------------------------------------------------------------------


@pytest.mark.exhaustive
@pytest.mark.parametrize("algorithm", [*ALL, AGNOSTIC], ids=name)
@pytest.mark.parametrize(("devices", "schedule", "width"), [(1, "chunk", 3), (2, "vmap", None)])
def test_rounds_do_not_depend_on_devices_or_schedule(
    algorithm: Any, devices: int, schedule: Any, width: int | None
) -> None:
    algorithm = replace(algorithm, clients_per_round=CLIENTS)
    expected, _ = run(algorithm, rounds=2)
    other = replace(algorithm, schedule=schedule, width=width)
    state, _ = run(other, rounds=2, devices=devices)
    jax.tree.map(lambda a, b: np.testing.assert_allclose(a, b, **TOLERANCE), state, expected)


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    "algorithm",
    [
        FEDAVG,
        replace(FEDREP, personal_parameters=("head",)),
        DITTO,
        replace(CLUSTERS, fine_tuning_steps=3),
    ],
    ids=name,
)
def test_the_model_of_a_client_may_be_split(algorithm: Any) -> None:
    """Split over fsdp and tensor, while the clients of two devices take different numbers of
    steps."""
    algorithm = replace(algorithm, clients_per_round=CLIENTS)
    results = []
    for mesh in (MeshConfig(data=1), MeshConfig(replica=2, fsdp=2, tensor=2, data=1)):
        federated = build(algorithm, mesh=mesh, model=MLPConfig(widths=(8,), activation="tanh"))
        with jax.set_mesh(federated.setup.mesh):
            state = federated.programs.init()
            for step in range(2):
                rows = batch(federated, step)
                state, _ = federated.programs.step(state, rows)
            totals = [np.zeros(3)]
            if federated.engine.personalizes:
                totals = list(personal_metrics(federated, state).values())
        results.append((jax.device_get(state), totals))
    assert len(set(rows["steps"][: CLIENTS // 2] - rows["steps"][CLIENTS // 2 :])) > 1
    jax.tree.map(lambda a, b: np.testing.assert_allclose(a, b, rtol=1e-4, atol=1e-5), *results)


@pytest.mark.exhaustive
@pytest.mark.parametrize("algorithm", [*ALL, AGNOSTIC], ids=name)
def test_rounds_are_resumed_bit_for_bit(algorithm: Any, tmp_path: Path) -> None:
    """Law 2: a checkpoint has the heads, the personal models and the models of clusters."""
    federated = training(algorithm)
    engine = federated.engine
    with (
        jax.set_mesh(federated.setup.mesh),
        contextlib.closing(Checkpoints(tmp_path)) as checkpoints,
    ):
        state = programs_of(engine).init()
        for step in range(4):
            state, _ = programs_of(engine).step(state, batch(federated, step))
            if step == 1:
                checkpoints.save(2, state)
                checkpoints.wait()
        _, resumed = checkpoints.restore(engine.abstract_state)
        for step in (2, 3):
            resumed, _ = programs_of(engine).step(resumed, batch(federated, step))
    jax.tree.map(np.testing.assert_array_equal, jax.device_get(resumed), jax.device_get(state))


def test_heads_and_personal_models_are_not_sent() -> None:
    parameters = (FEATURES + 1) * CLASSES
    for algorithm, numbers in (
        (FEDPER, 2 * FEATURES * CLASSES),
        (DITTO, 2 * parameters),
        (CLUSTERS, (3 + 1) * parameters),
        (AGNOSTIC, 2 * (parameters + 1)),
    ):
        engine = training(algorithm).engine
        metrics = engine.extra_metrics(2, engine.abstract_state)
        assert metrics["bytes_sent"] == algorithm.clients_per_round * 4 * numbers
        assert metrics["bytes_sent_total"] == 2 * metrics["bytes_sent"]


# Evaluation by client -----------------------------------------------------------------------------


def personal_metrics(federated: Any, state: Any) -> dict[str, float]:
    """Returns the metrics of the clients' own models on their training examples."""
    metrics = federated.evaluate(state, "validation")
    return {metric: value for metric, value in metrics.items() if metric.startswith("personal")}


def train_and_evaluate(algorithm: Any, devices: int = 1) -> tuple[Any, dict[str, float]]:
    """Returns the state after some rounds, and the metrics of personal models. Client 2 has no
    held-out examples."""
    data = dataset(held_out=np.where(OWNERS == 2, NOBODY, OWNERS))
    key = f"{algorithm} {devices}"
    if key not in evaluated_trainings:
        evaluated_trainings[key] = build(algorithm, devices=devices, data=data)
    federated = evaluated_trainings[key]
    with jax.set_mesh(federated.setup.mesh):
        state = federated.programs.init()
        for step in range(4):
            state, _ = federated.programs.step(state, batch(federated, step))
        return jax.device_get(state), personal_metrics(federated, state)


evaluated_trainings: dict[str, Any] = {}


@pytest.mark.ci_cases("Ditto-2")
@pytest.mark.parametrize("devices", [1, 2])
@pytest.mark.parametrize("algorithm", [FEDPER, DITTO, PFEDME, CLUSTERS], ids=name)
def test_every_client_is_evaluated_with_its_own_model(algorithm: Any, devices: int) -> None:
    algorithm = replace(algorithm, clients_per_round=2 * devices)
    state, metrics = train_and_evaluate(algorithm, devices)
    w, losses = as_vector(state.parameters), []
    for client in (0, 1, 3, 4, 5):
        if isinstance(algorithm, IFCA):
            models = as_matrix(state.parameters, algorithm.clusters)
            personal = models[best(models, client)]
        else:
            client_state = as_matrix(state.clients, CLIENTS)[client]
            personal = np.concatenate([client_state, w[len(client_state) :]])
        losses.append(loss(personal, *examples_of(client)))
    assert metrics["personal_loss_mean"] == pytest.approx(np.mean(losses), rel=1e-5)
    assert metrics["personal_loss_deviation"] == pytest.approx(np.std(losses), rel=1e-4)
    assert metrics["personal_loss_worst_tenth"] == pytest.approx(max(losses), rel=1e-5)


def test_clients_are_fine_tuned_before_they_are_evaluated() -> None:
    """12 steps are more than an epoch of any client, so its batches are used again."""
    algorithm = replace(FEDAVG, fine_tuning_steps=12)
    state, metrics = train_and_evaluate(algorithm)
    losses = []
    for client in (0, 1, 3, 4, 5):
        w = as_vector(state.parameters)
        batches = batches_of(training(algorithm).batches.once(np.array([client])), 0)
        assert 1 < len(batches) < 12
        for step in range(12):
            w = w - RATE * gradient(w, *batches[step % len(batches)])
        losses.append(loss(w, *examples_of(client)))
    assert metrics["personal_loss_mean"] == pytest.approx(np.mean(losses), rel=1e-5)
    assert not training(FEDAVG).engine.personalizes


# Errors -------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("algorithm", "sentence"),
    [
        (replace(FEDPER, personal_parameters=("head",)), "are all parameters, so that clients"),
        (replace(FEDPER, personal_parameters=("body",)), "use some of output/bias, output/kernel"),
        (replace(PFEDME, step_share=0.0), "--step-share must be more than 0, at most 1, but is 0"),
        (replace(CLUSTERS, clusters=0), "--clusters must be 1 or more, but is 0"),
        (replace(FEDAVG, fine_tuning_steps=-1), "--fine-tuning-steps must be 0 or more"),
    ],
    ids=name,
)
def test_an_error_names_the_option_and_a_fix(algorithm: Any, sentence: str) -> None:
    with pytest.raises(UserError) as caught:
        check(algorithm, "algorithm")
        build(algorithm)
    assert sentence in str(caught.value)
