"""Compares workers with local steps with the equations of the papers in NumPy."""

from typing import Any

import jax
import numpy as np
import pytest

from research.algorithms import (
    AsyncEASGD,
    BufferedSGD,
    ConstantDurations,
    DecoupledDiLoCo,
    ExponentialDurations,
    Setup,
)
from research.algorithms.asynchronous.engine.base import LocalStepAlgorithm
from research.algorithms.asynchronous.engine.virtual_time import LocalStepTimeline
from research.data import shapes_only
from research.models import MLPConfig, Specification
from research.optimizers import SGD
from research.parallel.spmd.layout import batch_sharding, place_batch
from research.parallel.spmd.mesh import MeshConfig
from tests.engines import programs_of

TABLE = Specification(shape=(6,), outputs=3)
STEPS = 26
OPTIMIZER = SGD(0.2, "linear", final_learning_rate=0.1, momentum=0.5, clip=None)
SLOW = ConstantDurations(slow_factor=2.5)

ALGORITHMS: dict[str, LocalStepAlgorithm] = {
    "easgd": AsyncEASGD(
        workers=3, period=2, alpha=0.2, durations=ConstantDurations(slow_factor=1.5)
    ),
    "buffered": BufferedSGD(
        workers=3, period=2, buffer_size=2, outer_learning_rate=0.8, durations=SLOW
    ),
    "diloco": DecoupledDiLoCo(workers=3, period=2, quorum=2, durations=SLOW),
    "diloco-grace": DecoupledDiLoCo(
        workers=3, period=2, quorum=1, grace=1.2, durations=ExponentialDurations()
    ),
    "bounded": AsyncEASGD(workers=3, period=2, alpha=0.2, durations=SLOW, maximum_staleness=3),
}


def batches() -> list[dict[str, np.ndarray]]:
    generator = np.random.default_rng(0)
    return [
        {
            "inputs": generator.normal(size=(4, 6)).astype(np.float32),
            "targets": generator.integers(3, size=4, dtype=np.int32),
        }
        for _ in range(STEPS)
    ]


@pytest.fixture(scope="module")
def setup() -> Setup:
    mesh = MeshConfig(data=1).build(jax.devices()[:1])
    model = MLPConfig(widths=(8,), activation="tanh")
    return Setup(model, shapes_only(TABLE, "examples", 64), OPTIMIZER, mesh, STEPS, batch_size=4)


def flat(tree: Any) -> np.ndarray:
    return np.concatenate([np.ravel(leaf) for leaf in jax.tree.leaves(jax.device_get(tree))])


def reference(
    algorithm: LocalStepAlgorithm, timeline: LocalStepTimeline, gradient: Any, start: np.ndarray
) -> np.ndarray:
    """Returns the server's parameters after every step by the equations of the papers, in
    float64."""
    buffered = isinstance(algorithm, BufferedSGD)
    center, velocity, total = start.copy(), np.zeros_like(start), np.zeros_like(start)
    local, fetched = [start.copy() for _ in range(3)], [start.copy() for _ in range(3)]
    momentum = [np.zeros_like(start) for _ in range(3)]
    history = []
    for step, event in enumerate(timeline.before(STEPS)):
        k = event.worker
        momentum[k] = 0.5 * momentum[k] + gradient(local[k], step)
        local[k] = local[k] - (0.2 - 0.1 * step / STEPS) * momentum[k]
        if event.accepted and isinstance(algorithm, AsyncEASGD):
            e = 0.2 * (local[k] - center)
            local[k], center = local[k] - e, center + e
        elif event.accepted:
            s = 1 / np.sqrt(1 + event.staleness) if buffered else 1
            total += s * (fetched[k] - local[k])
        if event.merged and buffered:
            center = center - 0.8 * total / event.merged
        elif event.merged:
            velocity = 0.9 * velocity + total / event.merged
            center = center - 0.7 * (total / event.merged + 0.9 * velocity)
        if event.merged:
            total = np.zeros_like(start)
        for k in event.fetching:
            local[k], fetched[k] = center.copy(), center.copy()
        history.append(center)
    return np.array(history)


@pytest.mark.ci_cases("bounded")
@pytest.mark.parametrize("name", ALGORITHMS)
def test_updates_follow_the_equations_of_the_papers(name: str, setup: Setup) -> None:
    algorithm = ALGORITHMS[name]
    engine = algorithm.engine(setup)
    single = engine.single
    sharding = batch_sharding(single.mesh, 4)
    placed_batches = [place_batch(batch, sharding, 4) for batch in batches()]
    with jax.set_mesh(single.mesh):
        state = programs_of(engine).init()
        start = state.parameters
        _, unflatten = jax.flatten_util.ravel_pytree(start)
        compiled = jax.jit(lambda w, b: single.gradients(w, {}, b, jax.random.key(0))[0])

        def gradient(w: np.ndarray, step: int) -> np.ndarray:
            tree = unflatten(np.asarray(w, np.float32))
            return flat(compiled(tree, batches()[step])).astype(np.float64)

        expected = reference(algorithm, engine.timeline, gradient, flat(start).astype(np.float64))
        centers, rates = [], []
        for step, batch in enumerate(placed_batches):
            state, metrics = programs_of(engine).step(state, batch | engine.extra_inputs(step))
            centers.append(flat(state.parameters))
            rates.append(float(metrics["learning_rate"]))
    # Rounding errors of 26 steps in float32.
    np.testing.assert_allclose(np.array(centers), expected, rtol=2e-4, atol=2e-5)
    np.testing.assert_allclose(rates, [0.2 - 0.1 * step / STEPS for step in range(STEPS)], 1e-5)
    assert np.abs(expected[-1] - expected[0]).max() > 0.02
    metrics = engine.extra_metrics(STEPS, state)
    events = engine.timeline.before(STEPS)
    accepted, refused = sum(e.accepted for e in events), sum(e.refused for e in events)
    assert metrics["pushes_refused"] == refused
    assert ("merges" in metrics) == (not isinstance(algorithm, AsyncEASGD))
    assert (refused > 0) == (name == "bounded")
    assert metrics["bytes_sent_total"] == (accepted + refused) * 2 * flat(state.parameters).nbytes
    assert sum(metrics[f"staleness_{s}"] for s in range(6)) == accepted
