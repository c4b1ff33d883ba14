"""The stacked LSTM, compared with the equations in NumPy."""

import jax.numpy as jnp
import numpy as np
import pytest
from flax import nnx

from research.base.configuration import check
from research.errors import UserError
from research.models.small.lstm import LSTMConfig
from research.models.specification import Specification

TEXT = Specification(shape=(7,), outputs=11)


def test_parameters_are_those_of_the_papers_model(count):
    # 90 characters: 90 · 8, 4 · 256 · (8 + 256 + 1), 4 · 256 · (256 + 256 + 1), (256 + 1) · 90.
    assert count(LSTMConfig(), Specification(shape=(80,), outputs=90)) == 820_522


def sigmoid(x):
    return 1 / (1 + np.exp(-x))


@pytest.mark.exhaustive
def test_logits_are_those_of_the_equations():
    """The reference computes characters, gates and layers one after another, in float64."""
    model = LSTMConfig(layers=2, width=3, embedding=2).build(TEXT, nnx.Rngs(1))
    tokens = np.random.default_rng(0).integers(11, size=(2, 7))
    result = model(jnp.array(tokens))
    assert result.shape == (2, 7, 11) and result.dtype == jnp.float32
    for row in range(2):
        sequence = [np.array(model.embedding[...], np.float64)[token] for token in tokens[row]]
        for layer in model.layers:
            w, u, b = (
                np.array(p[...], np.float64) for p in (layer.inputs, layer.recurrent, layer.bias)
            )
            h, c, outputs = np.zeros(3), np.zeros(3), []
            for x in sequence:
                i, f, g, o = (x @ w[:, gate] + h @ u[:, gate] + b[gate] for gate in range(4))
                c = sigmoid(f) * c + sigmoid(i) * np.tanh(g)
                h = sigmoid(o) * np.tanh(c)
                outputs.append(h)
            sequence = outputs
        logits = np.array(sequence) @ np.array(model.output.kernel[...]) + model.output.bias[...]
        np.testing.assert_allclose(result[row], logits, atol=1e-5)  # float32


@pytest.mark.exhaustive
def test_initial_parameters_are_those_of_keras():
    """The papers' code has orthogonal U, bounded uniform W, and an open forget gate."""
    layer = LSTMConfig().build(TEXT, nnx.Rngs(0)).layers[0]
    u = np.array(layer.recurrent[...]).reshape(256, 1024)
    np.testing.assert_allclose(u @ u.T, np.eye(256), atol=1e-5)
    limit = np.sqrt(6 / (8 + 1024))
    assert 0.99 * limit < np.abs(layer.inputs[...]).max() <= limit
    np.testing.assert_array_equal(layer.bias[...], np.eye(4)[1][:, None] * np.ones(256))


@pytest.mark.exhaustive
def test_bfloat16_returns_float32_logits_near_those_of_float32():
    plain, rounded = (
        LSTMConfig(width=16, dtype=dtype).build(TEXT, nnx.Rngs(0))  # type: ignore[arg-type]
        for dtype in ("float32", "bfloat16")
    )
    tokens = jnp.arange(7)[None]
    result = rounded(tokens)
    assert result.dtype == rounded.embedding[...].dtype == jnp.float32
    np.testing.assert_allclose(result, plain(tokens), atol=0.05)  # 8 bits of mantissa, and 7 steps
    assert np.abs(result - plain(tokens)).max() > 0


def test_invalid_settings_are_named():
    with pytest.raises(UserError, match="--model.width must be 1 or more, but is 0"):
        check(LSTMConfig(width=0), "experiment.model")
    with pytest.raises(UserError, match=r"needs sequences of tokens.*\(8, 8, 1\): use text"):
        LSTMConfig().build(Specification(shape=(8, 8, 1), outputs=10), nnx.Rngs(0))
