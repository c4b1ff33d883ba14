"""Attention in blocks equals attention at once, in memory that is linear in the sequence."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from flax import nnx

from research.layers import SelfAttention
from research.models import Specification, TransformerConfig, attention, blockwise_attention
from research.parallel.mesh import MeshConfig

WIDTH, LENGTH = 8, 14
DOCUMENTS = np.array([[0] * 5 + [1] * 9, [0] * 11 + [1] * 3])


def windowed(x):
    config = TransformerConfig(
        width=WIDTH,
        heads=2,
        key_value_heads=1,
        window=4,
        full_attention_every=2,
        initial_deviation=0.5,
        context_parallelism="gather",
    )
    layer = attention.Attention(config, nnx.Rngs(0))
    return sum(layer(x, number, documents=jnp.asarray(DOCUMENTS)) for number in (0, 1))


def masked(x):
    layer = SelfAttention(WIDTH, 2, causal=False, initial_deviation=0.5, rngs=nnx.Rngs(0))
    return layer(x, (DOCUMENTS == 0)[:, None, None])


@pytest.mark.parametrize(
    ("function", "mesh"),
    [(masked, {"data": 1}), (windowed, {"data": 2, "context": 2, "tensor": 2})],
    ids=["masked", "windowed-on-a-mesh"],
)
def test_blocks_have_the_outputs_and_gradients_of_all_scores(function, mesh, monkeypatch):
    x = np.random.default_rng(0).normal(size=(2, LENGTH, WIDTH)).astype(np.float32)

    def compiled():
        return jax.jit(jax.value_and_grad(lambda x: jnp.sum(jnp.sin(function(x)))))

    expected = compiled()(x)
    monkeypatch.setattr(attention, "LONGEST_WHOLE", 4)
    monkeypatch.setattr(blockwise_attention, "BLOCK", 4)  # does not divide the sequence
    config = MeshConfig(**mesh)
    with jax.set_mesh(config.build(jax.devices("cpu")[: config.named_devices])):
        result = compiled()(x)
    for leaf, other in zip(result, expected, strict=True):
        np.testing.assert_allclose(leaf, other, rtol=1e-4, atol=1e-4)  # sums in another order


def test_a_sequence_of_8192_tokens_needs_less_than_a_gigabyte():
    specification = Specification((8192,), 256)
    model = nnx.eval_shape(lambda: TransformerConfig().build(specification, nnx.Rngs(0)))
    gradient = jax.jit(jax.grad(lambda model, tokens: jnp.sum(model(tokens))))
    compiled = gradient.lower(model, jax.ShapeDtypeStruct((1, 8192), jnp.int32)).compile()
    assert compiled.memory_analysis().temp_size_in_bytes < 1e9
