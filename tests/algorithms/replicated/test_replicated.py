"""Tests special cases that equal synchronous training, metrics, errors and infinite gradients."""

from typing import Any

import jax
import numpy as np
import pytest

import research
from research.algorithms import (
    EASGD,
    Algorithm,
    DiLoCo,
    GradientAveraging,
    LocalSGD,
    PostLocalSGD,
    Setup,
    Synchronous,
    Training,
)
from research.communication import Mean
from research.data import shapes_only
from research.errors import UserError
from research.methods.stack import stack_copies
from research.models import MLPConfig, Specification
from research.optimizers import SGD, AdamW, Optimizer
from research.parallel.spmd.mesh import MeshConfig
from tests.engines import programs_of, with_parameters

MODEL = MLPConfig(widths=(8,), activation="tanh")
DATA = shapes_only(Specification(shape=(6,), outputs=3), "examples", 64)
DESCENT = SGD(learning_rate=0.2, schedule="constant", clip=None)
ADAM = AdamW(learning_rate=0.01, warmup_steps=2)
ONE_DEVICE, FOUR_DEVICES = MeshConfig(), MeshConfig(replica=4)
# Sums over the batch have another order. Adam amplifies the difference if a gradient is near zero.
CLOSE: dict[str, float] = {"rtol": 2e-5, "atol": 2e-5}

Batch = dict[str, np.ndarray]


def setup_on(mesh: MeshConfig, optimizer: Optimizer = DESCENT) -> Setup:
    """Returns a setup that uses only the devices of `mesh`."""
    devices = mesh.build(jax.devices()[: mesh.named_devices])
    return Setup(MODEL, DATA, optimizer, devices, steps=20, batch_size=8)


def batches(steps: int) -> list[Batch]:
    generator = np.random.default_rng(0)
    return [
        {
            "inputs": generator.normal(size=(8, 6)).astype(np.float32),
            "targets": generator.integers(3, size=8, dtype=np.int32),
        }
        for _ in range(steps)
    ]


def train(
    algorithm: Algorithm,
    mesh: MeshConfig,
    optimizer: Optimizer = DESCENT,
    data: list[Batch] | None = None,
) -> tuple[list[dict[str, float]], Any, Training]:
    """Returns the metrics of every step, the last state in NumPy, and the training."""
    setup = setup_on(mesh, optimizer)
    training = algorithm.resolve(setup).build(setup)
    engine, metrics = training.engine, []
    with jax.set_mesh(setup.mesh):
        state = programs_of(engine).init()
        for rows in data or batches(6):
            state, values = programs_of(engine).step(state, training.batch_layout.place(rows))
            metrics.append({name: float(value) for name, value in values.items()})
    return metrics, jax.device_get(state), training


def assert_same_training(replicas: Any, model: Any) -> None:
    """Compares the losses and the mean parameters of replicas with those of one model."""
    for metrics, expected in zip(replicas[0], model[0], strict=True):
        assert metrics["loss"] == pytest.approx(expected["loss"], rel=2e-5)
        assert metrics["learning_rate"] == expected["learning_rate"]
    mean = jax.tree.map(lambda leaf: leaf.mean(0), replicas[1].parameters)
    for leaf, other in zip(*map(jax.tree.leaves, (mean, model[1].parameters)), strict=True):
        np.testing.assert_allclose(leaf, other, **CLOSE)


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    "algorithm",
    [
        GradientAveraging(),
        LocalSGD(period=2),
        DiLoCo(period=2, outer_learning_rate=1.0, outer_momentum=0.0),
    ],
    ids=lambda algorithm: type(algorithm).__name__,
)
def test_one_replica_is_synchronous_training(algorithm: Algorithm) -> None:
    replica = train(algorithm, ONE_DEVICE, ADAM)
    model = train(Synchronous(), ONE_DEVICE, ADAM)
    assert_same_training(replica, model)
    for name in ("accuracy", "gradient_norm", "parameter_norm"):
        assert replica[0][-1][name] == pytest.approx(model[0][-1][name], rel=1e-4)


@pytest.mark.ci_cases("GradientAveraging-AdamW1")
@pytest.mark.parametrize(
    ("algorithm", "optimizer"),
    [
        (GradientAveraging(), ADAM),
        (GradientAveraging(exchange=Mean(groups=2)), ADAM),
        (LocalSGD(period=1), DESCENT),
        (DiLoCo(period=1, outer_learning_rate=1.0, outer_momentum=0.0), DESCENT),
        (PostLocalSGD(period=9, first_local_step=6), ADAM),
    ],
    ids=lambda value: type(value).__name__,
)
def test_averaging_in_every_step_is_synchronous_training(
    algorithm: Algorithm, optimizer: Any
) -> None:
    replicas = train(algorithm, FOUR_DEVICES, optimizer)
    assert_same_training(replicas, train(Synchronous(), MeshConfig(data=4), optimizer))


@pytest.mark.exhaustive
def test_the_distance_before_an_exchange_includes_the_last_update() -> None:
    def first_step(period: int) -> dict[str, float]:
        experiment = research.Experiment(research.LinearConfig(), research.ImagesConfig("digits"))
        settings = {"algorithm": "diloco", "replicas": 2, "period": period, "mesh": {"data": 1}}
        return research.Stepper(experiment, **settings, log_layers=period == 1).step()

    without_exchange = first_step(2)["consensus_distance"]
    assert 0 < first_step(1)["distance_before_exchange"] == pytest.approx(without_exchange, 1e-5)


def test_consensus_distance() -> None:
    _, state, training = train(LocalSGD(period=4), FOUR_DEVICES)
    flat = np.concatenate([leaf.reshape(4, -1) for leaf in jax.tree.leaves(state.parameters)], 1)
    expected = np.sqrt(np.mean(np.sum((flat - flat.mean(0)) ** 2, axis=1)))
    assert expected > 1e-2  # two steps after the last average
    metrics = training.extra_metrics(6, state)
    assert float(metrics["consensus_distance"]) == pytest.approx(expected, rel=1e-5)
    assert (metrics["bytes_sent"], metrics["bytes_sent_total"] > 0) == (0, True)


def test_evaluation_uses_the_mean_of_the_replicas() -> None:
    _, state, training = train(LocalSGD(period=4), FOUR_DEVICES)
    rows = batches(1)[0] | {"weights": np.array([1, 1, 1, 1, 1, 1, 0, 0], np.float32)}
    with jax.set_mesh(training.setup.mesh):
        totals = training.programs.evaluate(state, training.batch_layout.place(rows))
    setup = setup_on(ONE_DEVICE)
    one: Any = Synchronous().build(setup).programs
    with jax.set_mesh(setup.mesh):
        mean = jax.tree.map(lambda leaf: leaf.mean(0), state.parameters)
        expected = one.evaluate(one.init()._replace(parameters=mean), rows)
    assert float(totals.targets) == 6
    assert float(totals.loss) == pytest.approx(float(expected.loss), rel=1e-5)


def test_an_outer_optimizer_starts_from_given_parameters() -> None:
    setup = setup_on(FOUR_DEVICES)
    engine: Any = DiLoCo().resolve(setup).build(setup).engine
    with jax.set_mesh(setup.mesh):
        state = programs_of(engine).init()
        one = jax.tree.map(lambda leaf: np.full(leaf.shape[1:], 3.0), state.parameters)
        parameters = jax.device_put(
            stack_copies(one, engine.copies), engine.shardings.replicas.parameters
        )
        state = with_parameters(engine, parameters)
    for tree in (state.parameters, state.replicas.exchange.start):
        for leaf in jax.tree.leaves(tree):
            np.testing.assert_array_equal(leaf, np.full(leaf.shape, 3.0))
    for leaf in jax.tree.leaves(state.replicas.exchange.velocity):
        np.testing.assert_array_equal(leaf, np.zeros(leaf.shape))


# Invalid numbers of replicas ------------------------------------------------------------------


@pytest.mark.parametrize(
    ("replicas", "groups", "message"),
    [
        (6, 1, "6 replicas do not divide over --mesh.replica 4: use --algorithm.replicas 4 or 8"),
        (2, 1, "2 replicas do not divide over --mesh.replica 4: use --algorithm.replicas 4, or"),
        (
            4,
            3,
            "4 replicas, 1 per device, cannot form 3 groups of equal size: use 1 or 2 or 4 groups",
        ),
        (24, 6, "24 replicas, 6 per device, cannot form 6 groups"),
    ],
)
def test_replicas_that_do_not_divide_are_refused(replicas: int, groups: int, message: str) -> None:
    setup = setup_on(FOUR_DEVICES)
    with pytest.raises(UserError, match=message):
        LocalSGD(replicas=replicas, exchange=Mean(groups)).resolve(setup).build(setup)


def test_the_default_is_one_replica_per_device() -> None:
    setup = setup_on(FOUR_DEVICES)
    assert DiLoCo().resolve(setup).replicas == 4
    assert DiLoCo(replicas=8).resolve(setup).replicas == 8


# Gradients that are not finite ----------------------------------------------------------------


def batches_with_infinity(step: int, replica: int) -> list[Batch]:
    """Returns batches in which one replica has an infinite input in one step."""
    data = batches(6)
    data[step]["inputs"][2 * replica] = np.inf
    return data


def test_a_gradient_that_is_not_finite_is_seen_in_the_loss() -> None:
    """The training loop stops the run because of this loss."""
    metrics, _, _ = train(GradientAveraging(), FOUR_DEVICES, data=batches_with_infinity(3, 1))
    assert np.isfinite(metrics[2]["loss"]) and not np.isfinite(metrics[3]["loss"])


@pytest.mark.exhaustive
@pytest.mark.parametrize("mesh", [FOUR_DEVICES, MeshConfig(replica=2)])
@pytest.mark.parametrize(
    "algorithm",
    [
        GradientAveraging(replicas=4, not_finite="drop"),
        LocalSGD(replicas=4, period=2, not_finite="drop"),
        EASGD(replicas=4, period=2, not_finite="drop"),
    ],
    ids=lambda algorithm: type(algorithm).__name__,
)
def test_a_dropped_replica_is_left_out_and_counted(algorithm: Algorithm, mesh: MeshConfig) -> None:
    metrics, state, _ = train(algorithm, mesh, ADAM, batches_with_infinity(3, 1))
    clean, _, _ = train(algorithm, mesh, ADAM)
    for values in metrics:
        assert all(np.isfinite(value) for value in values.values())
    assert [values["replicas_dropped"] for values in metrics] == [0, 0, 0, 1, 1, 1]
    np.testing.assert_array_equal(state.replicas.dropped, [0, 1, 0, 0])
    assert all(np.isfinite(leaf).all() for leaf in jax.tree.leaves(state))
    assert metrics[2]["loss"] == clean[2]["loss"] and metrics[3]["loss"] != clean[3]["loss"]
    assert all(values["replicas_dropped"] == 0 for values in clean)


@pytest.mark.exhaustive
def test_other_replicas_average_without_the_dropped_one() -> None:
    """After one SGD step, the parameters are w - 0.2 · mean gradient of replicas 0, 2 and 3."""
    data = batches_with_infinity(0, 1)[:1]
    _, state, _ = train(GradientAveraging(not_finite="drop"), FOUR_DEVICES, data=data)
    keep = np.array([0, 1, 4, 5, 6, 7])
    kept_rows = {name: leaf[keep] for name, leaf in data[0].items()}
    setup = setup_on(ONE_DEVICE)
    one: Any = Synchronous().build(setup).programs
    with jax.set_mesh(setup.mesh):
        expected, _ = one.step(one.init(), kept_rows)
    for leaf, other in zip(
        *map(jax.tree.leaves, (state.parameters, expected.parameters)), strict=True
    ):
        for replica in leaf:
            np.testing.assert_allclose(replica, other, **CLOSE)
