"""The batch of a loss is found among the arrays that it closes over."""

import jax
import jax.numpy as jnp
import pytest

from research.parallel.steps.examples import find_examples


def floats(*shape):
    return jax.ShapeDtypeStruct(shape, "float32")


def with_teacher(w, teacher, bias, x, labels):
    """All sizes are equal, and the teacher's matrix has its outputs first, as in Equinox."""
    return (jnp.tanh((teacher @ x.T).T + bias) @ w).sum(1) * labels


def two_towers(w, images, texts):
    return jnp.tanh(images @ w) @ jnp.tanh(texts[:, :8] @ w).T


def long_sequence(w, angles, x):
    queries = (x @ w) * angles
    return jnp.einsum("bqk,bkd->bqd", jnp.einsum("bqd,bkd->bqk", queries, x), x)


def with_positions(w, table, x):
    return (jnp.tanh(x) + table) @ w


def with_buffers(w, positions, types, x):
    """Imitates BERT, whose buffers [1, tokens] pass through more operations than its batch."""
    tables = jnp.sin(positions[:, :4, None] * w[0]) + jnp.cos(types[:, :4, None] * w[1])
    return (x[..., None] + tables) @ w


def with_own_kernel(w, x):
    x = jax.pure_callback(jnp.sin, floats(*x.shape), x @ w)
    for _ in range(8):
        x = jnp.tanh(x @ w)
    return x


@pytest.mark.parametrize(
    ("function", "shapes", "rows", "positions"),
    [
        (with_teacher, [(8, 8), (8,), (8, 8), (8,)], 8, {2, 3}),
        (two_towers, [(64, 8), (64, 12)], 64, {0, 1}),
        (long_sequence, [(64, 8), (1, 64, 8)], 1, {1}),
        (with_positions, [(1, 4, 8), (4, 4, 8)], 4, {1}),
        (with_buffers, [(1, 16), (1, 16), (4, 4)], 4, {2}),
        (with_own_kernel, [(16, 8)], 16, {0}),
    ],
    ids=lambda value: getattr(value, "__name__", ""),
)
def test_only_the_data_belong_to_the_batch(function, shapes, rows, positions):
    program = jax.make_jaxpr(function)(floats(8, 8), *(floats(*each) for each in shapes)).jaxpr
    _, *inputs = program.invars
    examples = find_examples(program, inputs)
    assert examples.rows == rows
    assert {inputs.index(array) for array in examples.axes} == positions
