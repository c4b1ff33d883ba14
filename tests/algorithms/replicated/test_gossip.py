"""Compares decentralized SGD and gradient push with their equations in NumPy, for 8 replicas."""

import numpy as np
import pytest

from research.algorithms import DecentralizedSGD, GradientPush
from research.algorithms.replicated.engine.rule import bytes_at
from research.communication import Replicas
from research.communication.gossip import offsets
from tests.algorithms.replicated.one_device import CLOSE, rule_of, shapes, train
from tests.communication.test_topology import mixing_matrix

START = np.random.default_rng(0).normal(size=(8, 5)).astype(np.float32)
CHANGES = np.random.default_rng(1).normal(size=(9, 8, 5)).astype(np.float32)


@pytest.mark.parametrize("graph", ["ring", "torus", "exponential", "complete"])
def test_decentralized_sgd_mixes_after_every_update(graph: str) -> None:
    matrix = mixing_matrix(offsets(graph, 8), 8)
    w = START
    for step, (result, _) in enumerate(train(DecentralizedSGD(graph=graph), START, list(CHANGES))):
        w = matrix @ (w + CHANGES[step])
        np.testing.assert_allclose(result, w, **CLOSE)


def test_replicas_agree_after_one_step_on_the_complete_graph() -> None:
    [(result, _)] = train(DecentralizedSGD(graph="complete"), START, list(CHANGES[:1]))
    expected = np.broadcast_to((START + CHANGES[0]).mean(0), START.shape)
    np.testing.assert_allclose(result, expected, **CLOSE)


@pytest.mark.parametrize("count", [2, 4, 8])
def test_log2_n_pushes_give_the_exact_mean(count: int) -> None:
    no_change = list(np.zeros_like(CHANGES)[: count.bit_length() - 1, :count])
    result, state = train(GradientPush(), START[:count], no_change)[-1]
    np.testing.assert_allclose(
        result, np.broadcast_to(START[:count].mean(0), result.shape), **CLOSE
    )
    np.testing.assert_array_equal(state.weight, np.ones(count))


@pytest.mark.parametrize("count", [5, 8])
def test_gradient_push_follows_algorithm_1_of_the_paper(count: int) -> None:
    x, weight = START[:count].astype(np.float64), np.ones(count)
    changes = CHANGES[:, :count]
    for step, (result, state) in enumerate(train(GradientPush(), START[:count], list(changes))):
        offset = [1, 2, 4][step % 3]
        x = x + changes[step]
        x = (x + np.roll(x, offset, axis=0)) / 2
        weight = (weight + np.roll(weight, offset)) / 2
        np.testing.assert_allclose(result, x / weight[:, None], **CLOSE)
        np.testing.assert_allclose(state.weight, weight, **CLOSE)
        # The sum over replicas is preserved.
        np.testing.assert_allclose(state.mass.sum(0), x.sum(0), rtol=1e-4, atol=1e-4)


def test_bytes_per_step() -> None:
    """Gradient push sends 60 bytes and a weight to one peer. On a ring, there are two neighbors."""
    for algorithm, sent in ((GradientPush(), 64), (DecentralizedSGD(graph="ring"), 120)):
        messages = rule_of(algorithm, 8).scheduled_messages(shapes(w=(3, 5)), Replicas(8))
        assert [bytes_at(messages, step) for step in range(4)] == [sent] * 4
