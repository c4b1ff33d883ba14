"""The axis of the tokens comes from the program. Shares and lengths are counted by hand."""

import jax
import jax.numpy as jnp
import pytest

from research.parallel.dimensions.tokens import find_tokens
from research.parallel.jaxprs.tracing import make_jaxpr

WIDTH = 6
W = jnp.ones((WIDTH, WIDTH))


def shifted(tokens):
    x = jnp.ones((10, WIDTH))[tokens[:, :-1]] @ W
    return jnp.take_along_axis(x, tokens[:, 1:, None], -1)


def attention(x):
    q = (x @ W).reshape(*x.shape[:2], 2, 3)
    return jax.nn.dot_product_attention(q, q[:, :, :1], q[:, :, :1]).reshape(x.shape) @ W


def recurrent(x):
    _, states = jax.lax.scan(lambda h, x: (h + x, h), x[:, 0], x.swapaxes(0, 1) @ W)
    return states.reshape(-1, WIDTH) @ W


def convolution(x, stride):
    spatial = "DHW"[5 - x.ndim :]
    kernel = jnp.ones((*[3] * len(spatial), x.shape[-1], WIDTH))
    names = f"N{spatial}C", f"{spatial}IO", f"N{spatial}C"
    strides = [stride] * len(spatial)
    return jax.lax.conv_general_dilated(x, kernel, strides, "SAME", dimension_numbers=names)


def down_and_up(x):
    small = convolution(x, stride=2)
    return convolution(jax.image.resize(small, (*x.shape[:-1], WIDTH), "nearest"), stride=1)


def patches(x):
    grid = x.reshape(len(x), 4, 2, 4, 3).swapaxes(2, 3)
    return grid.reshape(len(x), 16, WIDTH) @ W


def translation(source, target):
    return source @ W, target @ W, source.mean(1) @ W


@pytest.mark.parametrize(
    ("function", "shapes", "parts", "axes", "share", "length"),
    [
        (attention, [(2, 8, WIDTH)], 1, [1], 1, 8),
        (recurrent, [(2, 8, WIDTH)], 1, [1], 1, 8),
        (lambda x: x.swapaxes(1, 2) @ W, [(2, WIDTH, 8)], 1, [2], 1, 8),
        (down_and_up, [(2, 16, 16, 3)], 1, [1], 1, 16),
        (patches, [(2, 8, 12)], 1, [1], 1, 16),
        (lambda x: convolution(x, 1), [(1, 2, 8, 8, 3)], 4, [2], 1, 8),
        (lambda x: x @ W, [(2, 7, WIDTH)], 4, [1], 7 / 8, 7),
        (translation, [(2, 3, WIDTH), (2, 4, WIDTH)], 1, [1, 1], 7 / 8, 4),
    ],
    ids=["attention", "time-major", "channels-first", "image", "patches", "video", "odd", "pair"],
)
def test_the_axis_with_the_most_work_has_the_tokens(function, shapes, parts, axes, share, length):
    program = make_jaxpr(function)(*map(jnp.ones, shapes)).jaxpr
    found = find_tokens(program, program.invars, parts)
    assert [found.places[array].axis for array in program.invars] == axes
    assert (found.share, found.length) == (pytest.approx(share), length)


def test_inputs_and_targets_may_be_slices_of_one_array():
    program = make_jaxpr(shifted)(jnp.ones((2, 9), int)).jaxpr
    found = find_tokens(program, program.invars, parts=4)
    assert (found.share, found.length) == (1, 8)


@pytest.mark.parametrize("shape", [(2, WIDTH), (2, 2, 3)])
def test_features_are_no_tokens(shape):
    program = make_jaxpr(lambda x: x.reshape(2, -1) @ W @ W)(jnp.ones(shape)).jaxpr
    assert find_tokens(program, program.invars) is None
