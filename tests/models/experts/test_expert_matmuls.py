"""Matmuls in which each row is multiplied by the weights of its expert."""

from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from research.parallel.kernels.grouped_matmul import BLOCK, batched, grouped

IN, OUT = 12, 20


def random(*shape: int, seed: int = 0) -> jax.Array:
    return jax.random.normal(jax.random.key(seed), shape)


@pytest.mark.slow_cases("[1, 1, 1, 1]")
@pytest.mark.parametrize("blocks", [[1] * 4, [3, 0, 2, 1], [0, 0, 5, 0], [0] * 4], ids=str)
def test_matmuls_of_blocks_equal_a_ragged_matmul(blocks: list[int]) -> None:
    """This includes empty groups, and rows after the last group, which give zeros."""
    sizes = jnp.array(blocks, jnp.int32) * (BLOCK - 3)  # so groups end within tiles
    rows, weights = random(7 * BLOCK, IN), random(len(blocks), IN, OUT, seed=1)

    def with_gradients(matmul: Any) -> Any:
        outputs, backward = jax.vjp(
            lambda rows, weights: matmul(rows, weights, sizes), rows, weights
        )
        return outputs, backward(random(*outputs.shape, seed=2))

    outputs, gradients = with_gradients(grouped)
    expected, expected_gradients = with_gradients(jax.lax.ragged_dot)
    np.testing.assert_allclose(outputs, expected, rtol=0, atol=1e-5)
    assert not np.asarray(outputs[sizes.sum() :]).any()
    for leaf, other in zip(gradients, expected_gradients, strict=True):
        # Sums of up to 320 products of order one, in blocks of 64.
        np.testing.assert_allclose(leaf, other, rtol=0, atol=1e-4)


def test_batched_is_one_matmul_per_expert() -> None:
    rows, weights = random(3, 2, 5, IN), random(3, IN, OUT, seed=1)
    outputs = batched(rows, weights)
    for expert in range(3):
        np.testing.assert_allclose(outputs[expert], rows[expert] @ weights[expert], atol=1e-5)
