"""Attention over a split sequence gives the same results as on one device."""

from dataclasses import replace
from typing import Any

import jax
import numpy as np
import pytest
from flax import nnx

from research.models import Specification, Transformer, TransformerConfig
from research.models.model import PackedTokens
from research.models.wrapping.any_module import Predictor
from research.parallel.spmd.mesh import MeshConfig

CONFIG = TransformerConfig(layers=2, width=32, heads=4, key_value_heads=2, positions="rotary")
ROWS, LENGTH, CLASSES = 3, 16, 50


def tokens(length: int = LENGTH) -> np.ndarray:
    return np.random.default_rng(0).integers(0, CLASSES, (ROWS, length)).astype(np.int32)


def model_of(config: TransformerConfig) -> Transformer:
    return config.build(Specification((LENGTH,), CLASSES), nnx.Rngs(0))


def mesh_of(**sizes: int) -> Any:
    devices = jax.devices("cpu")[: int(np.prod(list(sizes.values())))]
    return jax.set_mesh(MeshConfig(**({"data": 1} | sizes)).build(devices))


@pytest.mark.exhaustive
@pytest.mark.parametrize("method", ["ring", "all_to_all"])
@pytest.mark.parametrize("positions", ["rotary", "learned"])
@pytest.mark.parametrize("length", [16, 12, 10])
def test_logits_are_in_the_order_of_the_inputs(method: Any, positions: Any, length: int) -> None:
    """This also holds for prompts whose length does not divide over the devices.

    Both methods can split 16 tokens, one can split 12, and none can split 10. The float32 sums have
    another order: 1e-5 of logits of order 0.1.
    """
    model = model_of(replace(CONFIG, positions=positions, context_parallelism=method))
    expected = model(tokens(length))
    with mesh_of(context=4):
        logits = jax.jit(Predictor(model))(tokens(length))
    np.testing.assert_allclose(logits, expected, rtol=0, atol=1e-5)


@pytest.mark.slow_cases("ring-order0")
@pytest.mark.parametrize(
    ("method", "order"),
    [
        ("ring", [0, 1, 14, 15, 2, 3, 12, 13, 4, 5, 10, 11, 6, 7, 8, 9]),
        ("gather", list(range(16))),
    ],
)
def test_targets_are_arranged_as_the_logits_of_a_forward_pass(
    method: Any, order: list[int]
) -> None:
    model = model_of(replace(CONFIG, context_parallelism=method))
    expected = model(tokens())
    with mesh_of(context=4):
        np.testing.assert_array_equal(model.arrange(tokens()), tokens()[:, order])
        logits, _ = jax.jit(lambda rows: model.forward(rows))(tokens())
    np.testing.assert_allclose(logits, expected[:, order], rtol=0, atol=1e-5)
    np.testing.assert_array_equal(model.arrange(tokens()), tokens())  # on one device


@pytest.mark.exhaustive
@pytest.mark.parametrize("method", ["ring", "all_to_all"])
def test_documents_and_windows_hide_the_same_tokens_as_on_one_device(method: Any) -> None:
    """The first layer has a window, and the second one has none."""
    config = replace(CONFIG, window=5, full_attention_every=2, initial_deviation=0.2)
    graph, state = nnx.split(model_of(replace(config, context_parallelism=method)))
    documents = np.array([[0] * 3 + [1] * 9 + [2] * 4, [0] * 16, [0] * 15 + [1]], np.int32)

    def loss(state: Any) -> Any:
        logits = Predictor(nnx.merge(graph, state))(PackedTokens(tokens(), documents))
        return (logits**2).mean(), logits

    expected = jax.jit(jax.grad(loss, has_aux=True))(state)
    with mesh_of(context=4):
        results = jax.jit(jax.grad(loss, has_aux=True))(jax.device_get(state))
    for leaf, other in zip(*map(jax.tree.leaves, (results, expected)), strict=True):
        # Sums of float32 in another order.
        np.testing.assert_allclose(leaf, other, rtol=0, atol=2e-5 * np.abs(other).max())


@pytest.mark.exhaustive
def test_the_dropout_of_a_token_does_not_depend_on_its_device() -> None:
    model = model_of(replace(CONFIG, dropout=0.5))
    keys = jax.random.split(jax.random.key(1), ROWS)
    expected = model(tokens(), train=True, keys=keys)
    assert not np.allclose(expected, model(tokens()))
    with mesh_of(context=8):
        logits = jax.jit(lambda rows, keys: model(rows, train=True, keys=keys))(tokens(), keys)
    np.testing.assert_allclose(logits, expected, rtol=0, atol=1e-5)


@pytest.mark.exhaustive
def test_devices_that_share_a_key_head_have_copies_of_it() -> None:
    """There are 2 key heads and 4 devices along `tensor`."""
    model = model_of(CONFIG)
    expected = model(tokens())
    with mesh_of(context=2, tensor=4):
        logits = jax.jit(lambda rows: model(rows))(tokens())
    np.testing.assert_allclose(logits, expected, rtol=0, atol=1e-5)
