"""A head whose rows share a large mean keeps its logits and gradients in bfloat16."""

from dataclasses import replace
from functools import partial

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx

import research
from research.models.specification import Specification
from research.models.wrapping.any_module import Predictor
from research.models.wrapping.compute import build_computing
from research.parallel.kernels.custom_kernels import TOLERANCE, difference
from research.parallel.rewrites import logits, precision

VOCABULARY, WIDTH = 64, 8
RANDOM = np.random.default_rng(0)
TABLE = (200 + RANDOM.normal(size=(VOCABULARY, WIDTH))).astype(np.float32)
"""Near 200, bfloat16 rounds to whole numbers, which is as much as the rows differ."""
X = RANDOM.normal(size=(8, 4, WIDTH)).astype(jnp.bfloat16).astype(np.float32) / 4
TARGETS = RANDOM.integers(VOCABULARY, size=(8, 4))


def loss(weights, batch):
    z = (batch[0] * weights["scale"]) @ weights["table"].T
    return optax.softmax_cross_entropy_with_integer_labels(z, batch[1]).mean(), z


@pytest.mark.slow_cases("False")
@pytest.mark.parametrize("in_chunks", [False, True])
def test_shard_centers_a_large_head(in_chunks, monkeypatch):
    def scalar(weights, batch):
        return loss(weights, batch)[0]

    monkeypatch.setattr(precision, "SMALLEST_HEAD", VOCABULARY)
    monkeypatch.setattr(logits, "MAX_ON_CPUS", VOCABULARY if in_chunks else 2**24)
    weights, batch = {"table": TABLE, "scale": np.ones(WIDTH, np.float32)}, (X, TARGETS)
    shard = partial(research.shard, mesh={"fsdp": 2, "data": 4}, dtype="bfloat16")
    sharded = shard(scalar, weights, batch)
    found = sharded.value_and_grad(sharded.place(weights), batch)
    expected = jax.value_and_grad(scalar)(weights, batch)
    assert difference(*map(jax.tree.leaves, (found, expected))) < TOLERANCE
    assert any("in 4 chunks" in note.text for note in sharded.notes) == in_chunks, sharded.notes
    if not in_chunks:  # the logits themselves are below 4 before the mean returns
        _, z = shard(loss, weights, batch, has_aux=True)(sharded.place(weights), batch)
        np.testing.assert_allclose(z, loss(weights, batch)[1], atol=4 * 2**-7)


class Head(nnx.Module):
    def __init__(self):
        self.table = nnx.Param(jnp.asarray(TABLE))

    def __call__(self, x):
        return x @ self.table[...].T


def test_a_run_centers_the_head_of_any_model(monkeypatch):
    monkeypatch.setattr(precision, "SMALLEST_HEAD", VOCABULARY)
    empty = jax.make_jaxpr(lambda: None)()
    module = build_computing(Head, research.ComputeConfig(dtype="bfloat16"), lambda _: empty)
    np.testing.assert_allclose(Predictor(module)(X), X @ TABLE.T, atol=4 * 2**-7)


@pytest.mark.exhaustive
@pytest.mark.parametrize("tied", [True, False])
def test_our_transformer_centers_its_head(tied):
    config = research.TransformerConfig(layers=1, width=WIDTH, heads=1, tied_head=tied)
    config = replace(config, dtype="bfloat16", center_head=True)
    model = config.build(Specification((4,), VOCABULARY), nnx.Rngs(0))
    table = model.embedding if tied else model.head
    table[...] = jnp.asarray(TABLE if tied else TABLE.T)
    x = jnp.asarray(X, jnp.bfloat16)
    expected = np.float32(model.final_norm(x)) @ TABLE.T
    # Centered logits are below 16, and their factors and they are rounded.
    np.testing.assert_allclose(model.read(x), expected, atol=16 * 2**-7)
