"""Attention in blocks equals attention at once, in memory that is linear in the sequence."""

from dataclasses import replace
from pathlib import Path

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from flax import nnx

from research.experiment import Experiment
from research.layers import SelfAttention
from research.models import Specification, TransformerConfig
from research.models.decoder import attention
from research.models.kernels import elementwise
from research.models.wrapping.any_module import predicted
from research.parallel.kernels import blockwise_attention
from research.parallel.rewrites.attention import replacement as rewrite
from research.parallel.spmd.mesh import MeshConfig
from research.runs.planning.inspect import inspect_experiment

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
    documents = jnp.asarray(DOCUMENTS)
    return predicted(lambda m: sum(m(x, number, documents=documents) for number in (0, 1)), layer)


def masked(x):
    layer = SelfAttention(WIDTH, 2, causal=False, initial_deviation=0.5, rngs=nnx.Rngs(0))
    return predicted(lambda m: m(x, (DOCUMENTS == 0)[:, None, None]), layer)


@pytest.mark.slow_cases("masked")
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
    monkeypatch.setattr(rewrite, "LONGEST_WHOLE", 4)
    monkeypatch.setattr(blockwise_attention, "BLOCK", 4)  # does not divide the sequence
    config = MeshConfig(**mesh)
    with jax.set_mesh(config.build(jax.devices("cpu")[: config.named_devices])):
        assert "while" in compiled().lower(x).as_text()  # the loop over blocks
        result = compiled()(x)
    for leaf, other in zip(result, expected, strict=True):
        np.testing.assert_allclose(leaf, other, rtol=1e-4, atol=1e-4)  # sums in another order


@pytest.mark.exhaustive
@pytest.mark.parametrize("experts", [0, 2])
def test_long_sequences_save_less_for_the_same_gradients(experts, monkeypatch):
    config = TransformerConfig(layers=1, width=WIDTH, heads=2, experts=experts)
    model = config.build(Specification((LENGTH,), 2), nnx.Rngs(0))

    def gradients_and_saved_numbers():
        loss, backward = jax.jit(lambda m: jax.vjp(lambda m: jnp.sum(m(DOCUMENTS) ** 2), m))(model)
        gradients = jax.jit(lambda backward: backward(jnp.ones_like(loss)))(backward)
        return jax.tree.leaves(gradients), sum(leaf.size for leaf in jax.tree.leaves(backward))

    expected, of_short = gradients_and_saved_numbers()
    monkeypatch.setattr(elementwise, "LONGEST_WHOLE", LENGTH - 1)
    gradients, of_long = gradients_and_saved_numbers()
    # GELU saves its argument and at least 3 more arrays, for each token in each of its experts.
    assert of_short - of_long > 3 * DOCUMENTS.size * config.hidden_units * max(experts, 1)
    for leaf, other in zip(gradients, expected, strict=True):
        np.testing.assert_allclose(leaf, other, rtol=1e-4, atol=1e-6)  # sums in another order


@pytest.mark.exhaustive
def test_a_step_on_a_sequence_of_8192_tokens_needs_less_than_a_gigabyte():
    config = Experiment.load(Path(__file__).parents[3] / "configs" / "python_stdlib.py")
    data = replace(config.data, context=8192, batch=jax.device_count())  # one on each device
    experiment = replace(config, data=data)
    # With parameters and optimizer. The usual options of XLA take 5 % more than those of the tests.
    assert inspect_experiment(experiment).memory.total < 0.9e9
