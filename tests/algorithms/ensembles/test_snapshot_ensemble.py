"""Compares snapshot ensembles with equation 2 of the paper, and with SGD in NumPy."""

from typing import Any

import jax
import numpy as np
import pytest

from research.algorithms import Setup, SnapshotEnsemble
from research.algorithms.ensembles.snapshot_ensemble import cyclic_learning_rate
from research.data import shapes_only
from research.models import LinearConfig, Specification
from research.optimizers import SGD
from research.parallel.spmd.mesh import MeshConfig
from research.recipe.evaluation.one_model import evaluator_of
from tests.engines import programs_of

TABLE = Specification(shape=(6,), outputs=3)
M, BATCH, STEPS = 3, 8, 6
CLOSE: dict[str, float] = {"rtol": 2e-5, "atol": 2e-6}


def softmax(logits: np.ndarray) -> np.ndarray:
    p = np.exp(logits - logits.max(-1, keepdims=True))
    return p / p.sum(-1, keepdims=True)


def weight_and_bias(parameters: Any) -> tuple[np.ndarray, np.ndarray]:
    """Returns the weight and bias of the linear model in float64."""
    bias, kernel = (np.asarray(leaf, np.float64) for leaf in jax.tree.leaves(parameters))
    return kernel, bias


def test_members_are_the_states_at_the_end_of_each_cycle() -> None:
    setup = Setup(
        LinearConfig(),
        shapes_only(TABLE, "examples", 100),
        SGD(learning_rate=0.3, schedule="constant", clip=None),
        MeshConfig(data=1).build(jax.devices()[:1]),
        STEPS,
        BATCH,
    )
    engine: Any = SnapshotEnsemble(members=M).build(setup).engine
    generator = np.random.default_rng(0)
    batches = [
        {
            "inputs": generator.normal(size=(BATCH, 6)).astype(np.float32),
            "targets": generator.integers(3, size=BATCH, dtype=np.int32),
        }
        for _ in range(STEPS)
    ]
    rates = [0.15 * (np.cos(np.pi * (t % 2) / 2) + 1) for t in range(STEPS)]
    with jax.set_mesh(engine.mesh):
        state = programs_of(engine).init()
        weight, bias = weight_and_bias(jax.tree.map(lambda leaf: leaf[0], state.parameters))
        history = []
        for step, batch in enumerate(batches):
            state, metrics = programs_of(engine).step(state, batch)
            assert float(metrics["learning_rate"]) == pytest.approx(rates[step], rel=1e-5)
            logit_gradient = softmax(batch["inputs"] @ weight + bias) - np.eye(3)[batch["targets"]]
            weight = weight - rates[step] * batch["inputs"].T @ logit_gradient / BATCH
            bias = bias - rates[step] * logit_gradient.mean(0)
            history.append((weight, bias))
            log_p = programs_of(engine).of("predict")(state, batches[0]).log_probabilities
            has_started = np.isfinite(log_p).all((1, 2))
            assert has_started.tolist() == [number <= step // 2 for number in range(M)]
        x = batches[0]["inputs"]
        combined = jax.jit(lambda state, x: evaluator_of(engine).model(state)(x))(state, x)
        last = weight_and_bias(evaluator_of(engine).parameters(state))
    for number in range(M):
        member = weight_and_bias(jax.tree.map(lambda leaf, n=number: leaf[n], state.parameters))
        for leaf, expected in zip(member, history[2 * number + 1], strict=True):
            np.testing.assert_allclose(leaf, expected, **CLOSE)
    np.testing.assert_allclose(last[0], history[-1][0], **CLOSE)
    probabilities = [softmax(x @ weight + bias) for weight, bias in history[1::2]]
    np.testing.assert_allclose(np.exp(combined), np.mean(probabilities, axis=0), rtol=1e-4)


def test_the_learning_rate_restarts_once_for_each_member() -> None:
    rate = cyclic_learning_rate(1.0, 10, 4)  # cycles of 3 steps
    expected = [0.5 * (np.cos(np.pi * (t % 3) / 3) + 1) for t in range(10)]
    assert [float(rate(t)) for t in range(10)] == pytest.approx(expected)
