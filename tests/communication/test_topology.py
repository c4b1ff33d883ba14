"""Communication graphs: neighbors, mixing matrices, spectral gaps and bytes."""

import math
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from research.communication import Replicas, StepContext, mix, sent
from research.communication.gossip import offsets, spectral_gap
from research.errors import UserError

GRAPHS = ("ring", "torus", "exponential", "complete")


def mixing_matrix(offsets: list[int], count: int) -> np.ndarray:
    """Returns the mixing matrix W [receiver, sender], float64."""
    column = np.zeros(count)
    column[0] = 1
    for offset in offsets:
        column[offset] += 1
    column /= column.sum()
    return np.stack(
        [[column[(to - sender) % count] for sender in range(count)] for to in range(count)]
    )


def test_neighbors_of_the_graphs() -> None:
    assert offsets("ring", 8) == [1, 7]
    assert offsets("ring", 2) == [1]
    assert offsets("torus", 16) == [1, 4, 12, 15]
    assert offsets("torus", 12) == [1, 3, 9, 11]
    assert offsets("exponential", 8) == [1, 2, 4]
    assert offsets("exponential", 6) == [1, 2, 4]
    assert offsets("complete", 4) == [1, 2, 3]
    assert all(offsets(graph, 1) == [] for graph in GRAPHS)


@pytest.mark.parametrize("graph", GRAPHS)
@pytest.mark.parametrize("count", [2, 3, 8, 9, 16])
def test_mixing_matrices_are_doubly_stochastic_with_the_stated_gap(graph: str, count: int) -> None:
    matrix = mixing_matrix(offsets(graph, count), count)
    np.testing.assert_allclose(matrix.sum(0), 1)
    np.testing.assert_allclose(matrix.sum(1), 1)
    moduli = np.sort(np.abs(np.linalg.eigvals(matrix)))
    assert spectral_gap(offsets(graph, count), count) == pytest.approx(1 - moduli[-2], abs=1e-6)


def test_spectral_gaps_follow_the_formulas() -> None:
    """Largest eigenvalue below 1. Ring with weights 1/3: 1/3 + 2/3·cos 2π/n. Complete graph: 0.
    Exponential graph with 2^k nodes: 1 - 2/(1 + k) (Ying et al. 2021, arXiv:2110.13363, prop.
    1)."""
    for count in (8, 16, 32):
        ring = spectral_gap(offsets("ring", count), count)
        assert ring == pytest.approx(2 / 3 - 2 / 3 * math.cos(2 * math.pi / count))
        assert spectral_gap(offsets("complete", count), count) == pytest.approx(1)
        gap = spectral_gap(offsets("exponential", count), count)
        assert gap == pytest.approx(2 / (1 + math.log2(count)))


@pytest.mark.parametrize("graph", GRAPHS)
@pytest.mark.parametrize("replicas", [Replicas(8), Replicas(2, 4)], ids=str)
def test_a_round_applies_the_matrix_and_preserves_the_mean(
    graph: str, replicas: Replicas, run_on_replicas: Any
) -> None:
    x = np.random.default_rng(0).normal(size=(8, 3)).astype(np.float32)
    exchange = mix(offsets(graph, 8), 8)

    def run_replica(number: jax.Array, x: jax.Array) -> jax.Array:
        context = StepContext(replicas, jnp.int32(0), number, jax.random.key(0))
        return exchange.apply([x], (), context)[0][0]

    mixed = run_on_replicas(run_replica, replicas, x)
    np.testing.assert_allclose(mixed, mixing_matrix(offsets(graph, 8), 8) @ x, rtol=1e-5, atol=1e-6)
    np.testing.assert_allclose(mixed.mean(0), x.mean(0), rtol=1e-5, atol=1e-6)


def test_replicas_only_send_to_neighbors() -> None:
    like = {"w": jax.ShapeDtypeStruct((3, 5), jnp.float32)}
    assert sent(mix(offsets("ring", 8), 8).messages(like, Replicas(8))) == 2 * 60
    assert sent(mix(offsets("exponential", 64), 64).messages(like, Replicas(64))) == 6 * 60
    # On each side, one of the four replicas of a device has its neighbor on another device.
    assert sent(mix(offsets("ring", 8), 8).messages(like, Replicas(2, 4))) == 2 * 60


def test_a_graph_that_is_not_connected_is_refused() -> None:
    with pytest.raises(UserError, match="offsets 2, 4 split 8 replicas into 2 unconnected groups"):
        mix([2, 4], 8)
