"""Tests workers that send gradients: special cases, the equations of the papers, and learning."""

from dataclasses import replace
from typing import Any

import jax
import numpy as np
import pytest

from research.algorithms import (
    AsyncSGD,
    BackupWorkers,
    ConstantDurations,
    DecoupledDiLoCo,
    DelayCompensatedSGD,
    ExponentialDurations,
    Hogwild,
    LogNormalDurations,
    Setup,
    StalenessAwareSGD,
    UniformDurations,
)
from research.algorithms.asynchronous.engine.base import AsynchronousAlgorithm
from research.algorithms.synchronous.synchronous import SynchronousEngine
from research.data import Batches, Dataset, ImagesConfig, TableConfig, read_rows, shapes_only
from research.errors import UserError
from research.models import MLPConfig, Specification
from research.optimizers import SGD, AdamW, Optimizer
from research.parallel.spmd.layout import batch_sharding, place_batch
from research.parallel.spmd.mesh import MeshConfig
from tests.engines import programs_of, with_parameters

TABLE = Specification(shape=(6,), outputs=3)
PLAIN = SGD(learning_rate=0.2, schedule="constant", clip=None)
ADAM = AdamW(learning_rate=0.01, warmup_steps=2)
EXPONENTIAL = ExponentialDurations()
# Sums have another order, and Adam amplifies the difference if a gradient is near zero.
CLOSE: dict[str, float] = {"rtol": 2e-5, "atol": 2e-5}
STEPS = 8


def setup(mesh: Any, optimizer: Optimizer = PLAIN) -> Setup:
    model = MLPConfig(widths=(8,), activation="tanh")
    return Setup(model, shapes_only(TABLE, "examples", 64), optimizer, mesh, 20, batch_size=8)


def batches(rows: int = 8) -> list[dict[str, np.ndarray]]:
    generator = np.random.default_rng(0)
    return [
        {
            "inputs": generator.normal(size=(rows, 6)).astype(np.float32),
            "targets": generator.integers(3, size=rows, dtype=np.int32),
        }
        for _ in range(STEPS)
    ]


def train(
    algorithm: AsynchronousAlgorithm | None,
    optimizer: Optimizer = PLAIN,
    mesh: MeshConfig | None = None,
    data: list[dict[str, np.ndarray]] | None = None,
) -> tuple[list[dict[str, float]], Any, Any]:
    """Trains with `algorithm` (None: synchronous training of one model). Returns the metrics of
    every step, the last state, and the functions."""
    mesh = MeshConfig(data=1) if mesh is None else mesh
    built = mesh.build(jax.devices()[: mesh.replica * mesh.data])
    here = setup(built, optimizer)
    engine: Any = algorithm.engine(here) if algorithm else SynchronousEngine(here.run_step())
    metrics = []
    with jax.set_mesh(built):
        state = programs_of(engine).init()
        for step, rows in enumerate(data or batches()):
            count = len(rows["targets"])
            batch = place_batch(rows, batch_sharding(built, count), count) | engine.extra_inputs(
                step
            )
            state, values = programs_of(engine).step(state, batch)
            metrics.append({name: float(value) for name, value in values.items()})
    return metrics, jax.device_get(state), engine


def assert_same(tree: Any, expected: Any) -> None:
    for leaf, other in zip(*map(jax.tree.leaves, (tree, expected)), strict=True):
        np.testing.assert_allclose(leaf, other, **CLOSE)


@pytest.mark.exhaustive
@pytest.mark.parametrize("optimizer", [PLAIN, ADAM], ids=["sgd", "adamw"])
@pytest.mark.parametrize("kind", [AsyncSGD, StalenessAwareSGD, DelayCompensatedSGD])
def test_one_worker_is_synchronous_training(kind: Any, optimizer: Optimizer) -> None:
    """With a single worker, gradients are never stale."""
    metrics, state, _ = train(kind(workers=1, durations=EXPONENTIAL), optimizer)
    expected, expected_state, _ = train(None, optimizer)
    assert_same(state.parameters, expected_state.parameters)
    for values, expected_values in zip(metrics, expected, strict=True):
        assert values.pop("staleness") == 0
        assert values == pytest.approx(expected_values, rel=2e-5)


STALE = {
    "async-sgd": AsyncSGD(),
    "staleness-aware-sgd": StalenessAwareSGD(),
    "dc-asgd": DelayCompensatedSGD(compensation=10),
    "dc-asgd-adaptive": DelayCompensatedSGD(compensation=2, compensation_decay=0.95),
}


@pytest.mark.ci_cases("dc-asgd")
@pytest.mark.parametrize("name", STALE)
def test_stale_gradients_follow_the_equations_of_the_papers(name: str) -> None:
    """Compares three workers of equal speed with NumPy. Gradients are 2 updates late."""
    metrics, state, engine = train(replace(STALE[name], workers=3))
    with jax.set_mesh(engine.mesh):
        history = [jax.device_get(engine.single.init().parameters)]
        square = jax.tree.map(np.zeros_like, history[0])
        for step, rows in enumerate(batches()):
            staleness = min(step, 2)
            now, fetched = history[-1], history[step - staleness]
            g, _, _ = jax.device_get(engine.single.gradients(fetched, {}, rows, jax.random.key(0)))
            square = jax.tree.map(lambda s, g: 0.95 * s + 0.05 * g**2, square, g)

            def compensate(
                g: Any, now: Any, fetched: Any, square: Any, staleness: int = staleness
            ) -> Any:
                if name == "staleness-aware-sgd":
                    return g / max(staleness, 1)
                if name == "async-sgd":
                    return g
                strength = 10 if name == "dc-asgd" else 2 / np.sqrt(square + 1e-7)
                return g + strength * g**2 * (now - fetched)

            g = jax.tree.map(compensate, g, now, fetched, square)
            history.append(jax.tree.map(lambda w, g: w - 0.2 * g, now, g))
    assert_same(state.parameters, history[-1])
    assert [values["staleness"] for values in metrics] == [0, 1, 2, 2, 2, 2, 2, 2]
    for worker in range(3):  # each worker fetched the parameters after its last update
        fetched = jax.tree.map(lambda leaf, worker=worker: leaf[worker], state.fetched)
        assert_same(fetched, history[[7, 8, 6][worker]])
    if name != "async-sgd":  # the difference to plain SGD is larger than the tolerance
        _, plain, _ = train(AsyncSGD(workers=3))
        pairs = zip(*map(jax.tree.leaves, (plain.parameters, history[-1])), strict=True)
        assert max(np.abs(a - b).max() for a, b in pairs) > 1e-3


@pytest.mark.exhaustive
@pytest.mark.parametrize("optimizer", [PLAIN, ADAM], ids=["sgd", "adamw"])
def test_no_backup_workers_is_synchronous_training(optimizer: Optimizer) -> None:
    algorithm = BackupWorkers(workers=4, backup=0, durations=EXPONENTIAL)
    metrics, state, _ = train(algorithm, optimizer)
    expected, expected_state, _ = train(None, optimizer)
    assert_same(state.parameters, expected_state.parameters)
    assert metrics[-1] == pytest.approx(expected[-1], rel=2e-5)


def test_backup_workers_average_the_first_gradients() -> None:
    _, state, engine = train(BackupWorkers(workers=4, backup=1, durations=EXPONENTIAL))
    late, kept = [], []
    for step, rows in enumerate(batches()):
        in_time = engine.extra_inputs(step)["in_time"]
        assert in_time.sum() == 3
        late.append(int(np.argmin(in_time)))
        kept.append({name: leaf[np.repeat(in_time, 2) == 1] for name, leaf in rows.items()})
    assert len(set(late)) > 1
    _, expected, _ = train(None, data=kept)
    assert_same(state.parameters, expected.parameters)


def test_metrics_of_virtual_time() -> None:
    network: dict[str, Any] = {"workers": 4, "bandwidth": 1.0, "latency": 0.5}
    _, state, engine = train(AsyncSGD(**network))
    size = 4 * sum(leaf.size for leaf in jax.tree.leaves(state.parameters))
    metrics = engine.extra_metrics(8, state)
    round_trip = 1.0 + 2 * size * 8 / 1e9
    assert metrics.pop("virtual_seconds") == pytest.approx(2 * (1.0 + round_trip), rel=1e-12)
    assert metrics == {
        "staleness_mean": (0 + 1 + 2 + 5 * 3) / 8,
        "staleness_maximum": 3,
        "pushes_refused": 0,
        "bytes_sent": 2 * size,
        "bytes_sent_total": 16 * size,
        **{f"staleness_{s}": {0: 1, 1: 1, 2: 1, 3: 5}.get(s, 0) for s in range(8)},
    }
    here = setup(engine.mesh)
    sparse: Any = Hogwild(**network, share=0.25).engine(here)
    assert sparse.extra_metrics(1, state)["bytes_sent"] == 1.25 * size
    backup: Any = BackupWorkers(**network).engine(here)
    assert backup.extra_metrics(1, state)["bytes_sent"] == (3 + 4) * size


def test_workers_start_from_given_parameters() -> None:
    built = MeshConfig(replica=2, data=1).build(jax.devices()[:2])
    engine: Any = AsyncSGD(workers=4).engine(setup(built))
    with jax.set_mesh(built):
        state = programs_of(engine).init()
        parameters = jax.tree.map(lambda leaf: np.full(leaf.shape, 3.0), state.parameters)
        state = with_parameters(engine, parameters)
    for leaf in jax.tree.leaves((state.parameters, state.fetched)):
        np.testing.assert_array_equal(leaf, np.full(leaf.shape, 3.0))


def test_workers_that_do_not_divide_are_refused() -> None:
    built = MeshConfig(replica=4, data=1).build(jax.devices()[:4])
    with pytest.raises(UserError, match="6 workers do not divide over --mesh.replica 4: use --al"):
        AsyncSGD(workers=6).build(setup(built))


@pytest.mark.parametrize(
    ("algorithm", "message"),
    [
        (BackupWorkers(backup=4), "--algorithm.backup must be less than the 4 workers, but is 4"),
        (BackupWorkers(workers=3), "batch 8 does not divide over 3 workers: use --data.batch 6 or"),
        (DecoupledDiLoCo(quorum=5), "quorum must be at most the number of workers, 4, but is 5"),
    ],
)
def test_invalid_numbers_are_refused(algorithm: AsynchronousAlgorithm, message: str) -> None:
    with pytest.raises(UserError, match=message):
        algorithm.check(MeshConfig(), PLAIN, batch_size=8)


# Learning ---------------------------------------------------------------------------------------

CANCER, DIGITS = TableConfig().load(), ImagesConfig(name="digits").load()


def final_loss(
    algorithm: AsynchronousAlgorithm | None, seed: int, rate: float, data: Dataset = CANCER
) -> float:
    """Trains for 200 updates with a constant learning rate and batches of 32. Returns the loss on
    all training data."""
    steps, rows = 200, np.arange(32)
    mesh = MeshConfig(data=1).build(jax.devices()[:1])
    optimizer = SGD(rate, schedule="constant", clip=None)
    here = Setup(MLPConfig(widths=(64,)), data, optimizer, mesh, steps, len(rows), seed)
    engine: Any = algorithm.engine(here) if algorithm else SynchronousEngine(here.run_step())
    feed = Batches(data.train, len(rows), seed)
    with jax.set_mesh(mesh):
        state = programs_of(engine).init()
        for step in range(steps):
            state, _ = programs_of(engine).step(
                state, feed.rows(step, rows) | engine.extra_inputs(step)
            )
        totals = programs_of(engine).evaluate(
            state, read_rows(data.train, np.arange(len(data.train)))
        )
    return float(totals.loss / totals.targets)


ALGORITHMS: dict[str, AsynchronousAlgorithm] = {
    "async-sgd": AsyncSGD(durations=LogNormalDurations()),
    "staleness-aware-sgd": StalenessAwareSGD(durations=EXPONENTIAL),
    "dc-asgd": DelayCompensatedSGD(durations=UniformDurations(), workers=8),
    "dc-asgd-adaptive": DelayCompensatedSGD(compensation=0.1, compensation_decay=0.95),
    "hogwild": Hogwild(durations=ConstantDurations(slow_factor=3.0)),
    "backup-workers": BackupWorkers(durations=EXPONENTIAL),
}


@pytest.mark.exhaustive
@pytest.mark.parametrize("name", ALGORITHMS)
def test_every_algorithm_learns(name: str) -> None:
    """The loss falls from ln 2 = 0.69 to less than a fifth of that."""
    assert final_loss(ALGORITHMS[name], seed=0, rate=0.1) < 0.14


@pytest.mark.exhaustive
def test_compensation_allows_a_larger_learning_rate() -> None:
    """Final losses on digits with learning rate 0.2, for seeds 0 to 4. 8 workers of equal speed:
    1.06 (0.88 to 1.16) without compensation, and 0.19 (0.14 to 0.25) with it. One worker: 0.08. At
    learning rate 0.1, compensation does not help, and at 0.15 only a little."""
    plain = AsyncSGD(workers=8)
    adaptive = DelayCompensatedSGD(workers=8, compensation=2, compensation_decay=0.95)
    for seed in range(3):
        stale, compensated, synchronous = (
            final_loss(algorithm, seed, 0.2, DIGITS) for algorithm in (plain, adaptive, None)
        )
        assert synchronous < compensated < stale / 2
