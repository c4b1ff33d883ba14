"""Mixed precision on a plain function equals the same function with conversions by hand."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from research.parallel.jaxprs.rewriting import with_rewrites
from research.parallel.rewrites.precision import STAYS_WIDE, in_bfloat16, pinned

W, X = np.random.default_rng(0).normal(size=(2, 8, 8)).astype(np.float32)


def results(function, *passes):
    """Returns the value and the gradient of `function(w, x)` after the `passes`, and the notes."""
    notes = []

    def total(w, x):
        y = with_rewrites(lambda: function(w, x), w, [each(notes) for each in passes], notes)()
        return jnp.sum(y * y), y

    exact = {"xla_allow_excess_precision": False}  # or XLA skips some roundings
    gradient, y = jax.jit(jax.grad(total, has_aux=True), compiler_options=exact)(W, X)
    return np.stack([y, gradient]), notes


def by_hand(multiply):
    return lambda *pair: multiply(*(each.astype(jnp.bfloat16) for each in pair)).astype(jnp.float32)


def convolve(x, w):
    return jax.lax.conv(x[None], w[..., None], (1,), "SAME")[0]


def ragged(x, w):
    return jax.lax.ragged_dot(x[:, :4], w.reshape(2, 4, 8), jnp.array([3, 5]))


PLACES = {
    "plain": lambda f, w, x: f(x, w),
    "frozen": lambda f, w, x: f(x, jax.lax.stop_gradient(w)) + w,
    "jit": lambda f, w, x: jax.jit(f)(x, w),
    "remat": lambda f, w, x: jax.checkpoint(f)(x, w),
    "scan": lambda f, w, x: jax.lax.scan(lambda y, _: (f(y, w), None), x, length=2)[0],
    "cond": lambda f, w, x: jax.lax.cond(x[0, 0] < 9, f, jnp.add, x, w),
}


@pytest.mark.quick_cases("scan-matmul")
@pytest.mark.parametrize(
    ("place", "multiply"),
    [*((place, jnp.matmul) for place in PLACES), ("plain", convolve), ("plain", ragged)],
)
def test_matmuls_with_parameters_are_rounded(place, multiply):
    found, [note] = results(lambda *two: PLACES[place](multiply, *two), in_bfloat16)
    expected, _ = results(lambda *two: PLACES[place](by_hand(multiply), *two))
    np.testing.assert_array_equal(found, expected)
    assert not np.array_equal(found, results(lambda *two: PLACES[place](multiply, *two))[0])
    assert note.is_replaced and __file__ in note.place


@jax.custom_vjp
def clipped(x, w):
    return x @ w


clipped.defvjp(lambda x, w: (x @ w, x), lambda x, g: (None, jnp.clip(x.T @ g, -1, 1)))

KEPT = {
    "precision": lambda w, x: jnp.matmul(x, w, precision="highest"),
    "pinned": lambda w, x: pinned(jax.jit(jnp.matmul))(x, w),
    "widened": lambda w, x: x.astype(jnp.bfloat16).astype(jnp.float32).T @ w,
    "no parameter": lambda w, x: x @ x + w,
    "counts of choices": lambda w, x: jax.nn.one_hot(w.argmax(1), 8) @ x + w,
    "angles": lambda w, x: jnp.sin(100 * x @ w + 1),
    "factorization": lambda w, x: jnp.linalg.cholesky(w @ w.T + jnp.eye(8)),
    "custom derivative": lambda w, x: clipped(x, w),
    "outer product": lambda w, x: x[:, :1] @ w[:1],
}


@pytest.mark.quick_cases("angles")
@pytest.mark.parametrize("name", KEPT)
def test_what_needs_its_bits_keeps_them(name):
    found, notes = results(KEPT[name], in_bfloat16)
    np.testing.assert_array_equal(found, results(KEPT[name])[0])
    assert [note.text for note in notes] == [STAYS_WIDE] * (name != "outer product")


def test_each_call_of_a_function_is_judged_by_its_own_arguments():
    multiply = jax.jit(jnp.matmul)
    found, _ = results(lambda w, x: multiply(x, x) + multiply(x, w), in_bfloat16)
    np.testing.assert_array_equal(found, results(lambda w, x: x @ x + by_hand(jnp.matmul)(x, w))[0])


def test_a_derivative_that_closes_over_an_array_is_rewritten_too():
    def function(w, x):
        mask, masked = x > 0, jax.custom_vjp(lambda y: y)
        masked.defvjp(lambda y: (y, None), lambda _, gradient: (gradient * mask,))
        return masked(x @ w)

    def with_residual(w, x):
        masked = jax.custom_vjp(lambda y, mask: y)
        masked.defvjp(lambda y, mask: (y, mask), lambda mask, gradient: (gradient * mask, None))
        return masked(x @ w, x > 0)

    found, notes = results(function, in_bfloat16)
    np.testing.assert_array_equal(found, results(with_residual, in_bfloat16)[0])
    assert notes and all(note.is_replaced for note in notes)
