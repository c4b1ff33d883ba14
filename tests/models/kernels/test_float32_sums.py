"""Biases and factors in bfloat16 have the values of plain JAX, and the gradients of NumPy."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from flax import nnx

from research.models.kernels.elementwise import apply_layer, scale_rows
from research.parallel.spmd.mesh import MeshConfig

X, GRADIENT = np.random.default_rng(0).uniform(size=(2, 8, 64, 16)).astype(jnp.bfloat16)
ROUNDINGS = 2**-6  # at most four roundings to 8 bits


@pytest.mark.parametrize("mesh", [MeshConfig(), MeshConfig(data=2, context=2)], ids=["one", "four"])
def test_the_gradient_of_a_bias_is_the_sum_over_all_tokens(mesh):
    bias = nnx.initializers.normal(1)
    layer = nnx.LinearGeneral(16, (2, 8), dtype=jnp.bfloat16, bias_init=bias, rngs=nnx.Rngs(0))
    graph, state = nnx.split(layer)
    gradient = GRADIENT.reshape(8, 64, 2, 8)

    def both(state):
        output, backward = jax.vjp(lambda state: apply_layer(nnx.merge(graph, state), X), state)
        return output, backward(gradient)[0]["bias"][...]

    with jax.set_mesh(mesh.build(jax.devices()[: mesh.named_devices])):
        output, of_bias = jax.device_get(jax.jit(both)(jax.device_get(state)))
    np.testing.assert_allclose(np.float32(output), np.float32(layer(X)), atol=4 * ROUNDINGS)
    np.testing.assert_allclose(of_bias, np.float64(gradient).sum(axis=(0, 1)), rtol=ROUNDINGS)


def test_the_gradient_of_a_factor_is_the_sum_over_its_row():
    factors = np.float32(X[..., 0])
    output, backward = jax.vjp(scale_rows, jnp.asarray(X), jnp.asarray(factors))
    of_rows, of_factors = backward(jnp.asarray(GRADIENT))
    x, gradient = np.float64(X), np.float64(GRADIENT)
    np.testing.assert_allclose(np.float32(output), x * factors[..., None], rtol=ROUNDINGS)
    np.testing.assert_allclose(np.float32(of_rows), gradient * factors[..., None], rtol=ROUNDINGS)
    np.testing.assert_allclose(of_factors, (x * gradient).sum(axis=-1), rtol=ROUNDINGS)
