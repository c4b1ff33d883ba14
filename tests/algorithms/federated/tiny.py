"""A tiny federated problem: softmax regression on 61 examples of 6 clients, also in NumPy.

training(FedAvg(**BASE)).programs         the compiled functions of an algorithm
run(Scaffold(**BASE), rounds=2)           the state after two rounds, and the metrics of each round
"""

from collections.abc import Sequence
from typing import Any

import jax
import numpy as np

from research.algorithms import Algorithm, FedAvg, Setup
from research.algorithms.federated.engine.base import FederatedAlgorithm
from research.algorithms.federated.engine.training import FederatedTraining
from research.data import Dataset, LabeledArrays, Natural
from research.data.dataset import NaturalClients
from research.models import LinearConfig, Specification
from research.optimizers import SGD, Optimizer
from research.parallel.spmd.mesh import MeshConfig
from tests.rounds import packed, unpacked

FEATURES, CLASSES, CLIENTS, EXAMPLES = 5, 3, 6, 61
RATE, BATCH, SEED = 0.3, 4, 1
TOLERANCE: dict[str, float] = {"rtol": 2e-5, "atol": 2e-6}
draw = np.random.default_rng(0)
INPUTS = draw.normal(size=(EXAMPLES, FEATURES)).astype(np.float32)
LABELS = draw.integers(0, CLASSES, EXAMPLES)
OWNERS = np.concatenate([np.arange(CLIENTS), draw.integers(0, CLIENTS, EXAMPLES - CLIENTS)])
LOCAL_SGD = SGD(learning_rate=RATE, schedule="constant", clip=None)
ROUND: dict[str, Any] = {"partition": Natural(), "clients_per_round": 3}
BASE: dict[str, Any] = {**ROUND, "local_epochs": 2}
FEDAVG = FedAvg(**BASE)


def dataset(labels: np.ndarray = LABELS, held_out: np.ndarray = OWNERS) -> Dataset:
    """Returns the data set. Its validation and test examples are the training examples, and belong
    to the clients `held_out`."""
    source = LabeledArrays(INPUTS, labels)
    owners = NaturalClients(tuple(map(str, range(CLIENTS))), OWNERS, held_out, held_out)
    specification = Specification((FEATURES,), CLASSES)
    return Dataset(
        *("tiny", source, source, source, specification, "examples", None, ""), clients=owners
    )


def setup(
    algorithm: Algorithm,
    local: Optimizer = LOCAL_SGD,
    devices: int = 1,
    model: Any = None,
    mesh: MeshConfig | None = None,
    data: Dataset | None = None,
) -> Setup:
    """Returns the setup of a run of 10 rounds."""
    mesh = mesh or MeshConfig(replica=devices, data=1)
    return Setup(
        model=model or LinearConfig(),
        data=algorithm.prepare_data(data or dataset(), SEED),
        optimizer=local,
        mesh=mesh.build(jax.devices()[: mesh.named_devices]),
        steps=10,
        batch_size=BATCH,
        seed=SEED,
    )


trainings: dict[str, FederatedTraining] = {}


def training(algorithm: FederatedAlgorithm, **options: Any) -> FederatedTraining:
    """Returns the training of an algorithm, compiled once for all tests. `options` are arguments of
    `setup`."""
    key = f"{algorithm} {options}"
    if key not in trainings:
        trainings[key] = build(algorithm, **options)
    return trainings[key]


def build(algorithm: Any, **options: Any) -> Any:
    """Returns the same as `training`, without the cache."""
    run_setup = setup(algorithm, **options)
    return algorithm.resolve(run_setup).build(run_setup)


def batch(federated: FederatedTraining, step: int) -> dict[str, Any]:
    """Returns the batch and the extra inputs of a round, on the host."""
    rows = federated.batches.rows(step, range(federated.batches.cohort))
    return rows | federated.engine.extra_inputs(step)


def only(round: dict[str, Any], rows: Sequence[int]) -> dict[str, Any]:
    """Returns a round with the clients in these rows."""
    return packed({name: leaf[rows] for name, leaf in unpacked(round).items()})


def with_nan(round: dict[str, Any], rows: Sequence[int]) -> dict[str, Any]:
    """Returns a round in which all inputs of the clients in these rows are NaN."""
    round = unpacked(round)
    round["inputs"][rows] = np.nan
    return packed(round)


def run(
    algorithm: FederatedAlgorithm, rounds: int = 4, **options: Any
) -> tuple[Any, list[dict[str, float]]]:
    """Returns the state after some rounds, and the metrics of each round."""
    federated, metrics = training(algorithm, **options), []
    with jax.set_mesh(federated.setup.mesh):
        state = federated.programs.init()
        for step in range(rounds):
            state, round_metrics = federated.programs.step(state, batch(federated, step))
            metrics.append({name: float(value) for name, value in round_metrics.items()})
    return jax.device_get(state), metrics


def initial_parameters(algorithm: FederatedAlgorithm = FEDAVG) -> np.ndarray:
    """Returns the initial parameters as a vector."""
    federated = training(algorithm)
    with jax.set_mesh(federated.setup.mesh):
        return as_vector(federated.engine.single.init().parameters)


# In NumPy, with parameters w as a vector ----------------------------------------------------------


def as_vector(tree: Any) -> np.ndarray:
    """Returns all numbers of a tree, [parameters]."""
    return np.concatenate([np.asarray(leaf, np.float64).ravel() for leaf in jax.tree.leaves(tree)])


def as_matrix(tree: Any, count: int) -> np.ndarray:
    """Returns all numbers of a tree with leaves [count, ...], [count, parameters]."""
    return np.concatenate([np.reshape(leaf, (count, -1)) for leaf in jax.tree.leaves(tree)], axis=1)


def gradient(w: np.ndarray, rows: np.ndarray, labels: np.ndarray) -> np.ndarray:
    """Returns the gradient of the mean cross-entropy at `w`."""
    bias, kernel = w[:CLASSES], w[CLASSES:].reshape(FEATURES, CLASSES)
    logits = rows @ kernel + bias
    p = np.exp(logits - logits.max(1, keepdims=True))
    p = p / p.sum(1, keepdims=True) - np.eye(CLASSES)[labels]
    return np.concatenate([p.mean(0), (rows.T @ p / len(rows)).ravel()])


def loss(w: np.ndarray, rows: np.ndarray, labels: np.ndarray) -> float:
    """Returns the mean cross-entropy at `w`."""
    logits = rows @ w[CLASSES:].reshape(FEATURES, CLASSES) + w[:CLASSES]
    chosen = logits[np.arange(len(rows)), labels]
    return float(np.mean(np.log(np.exp(logits).sum(1)) - chosen))


def batches_of(round: dict[str, np.ndarray], row: int) -> list[tuple[np.ndarray, ...]]:
    """Returns the local batches of the client in this row of a round, without padding. All rows are
    those of one device."""
    round, batches = unpacked(round), []
    for step in range(round["steps"][row]):
        used = round["weights"][row, step] > 0
        batches.append((round["inputs"][row, step][used], round["targets"][row, step][used]))
    return batches


def examples_of(client: int) -> tuple[np.ndarray, np.ndarray]:
    """Returns the inputs and the labels of a client."""
    indexes = np.flatnonzero(np.equal(OWNERS, client))
    return INPUTS[indexes], LABELS[indexes]
