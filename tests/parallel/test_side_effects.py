"""A program without refs has the values and gradients of the same function written without any."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from research.errors import UserError
from research.parallel.jaxprs.side_effects import as_scan_body
from tests.laws.random_steps.blocks import with_auxiliary_loss, with_slope


def derived(x):
    return with_slope(0.3)(with_auxiliary_loss(x, (x**2).sum()))


def shifted(x):
    ref = jax.new_ref(jnp.zeros(3))
    ref[1:] = x[:-1]
    return derived(x + ref[...])


def filled(function):
    def in_a_loop(x):
        ref = jax.new_ref(jnp.zeros(3))
        jax.lax.fori_loop(1, 3, lambda n, _: ref.set(function(x[n - 1]), n), None)
        return derived(x + ref[...])

    return in_a_loop


FORMS = {
    "plain": shifted,
    "jit": jax.jit(shifted),
    "remat": jax.checkpoint(shifted),
    "cond": lambda x: jax.lax.cond(x[0] < 1, shifted, jnp.sin, x),
    "scan": lambda x: jax.lax.scan(lambda x, _: (shifted(x), None), x, length=1)[0],
    "into a loop": filled(lambda x: x),
}


@pytest.mark.parametrize("form", FORMS)
def test_custom_derivatives_outlive_the_refs(form):
    def result(function):
        return jax.jit(jax.value_and_grad(lambda x: function(x).sum()))(np.float32([0.1, 0.2, 0.4]))

    found = result(as_scan_body(FORMS[form], repeats=True))
    right = result(lambda x: derived(x + jnp.pad(x[:-1], (1, 0))))
    np.testing.assert_allclose(np.hstack(found), np.hstack(right), rtol=1e-6)


def test_a_custom_derivative_that_would_be_lost_is_refused():
    with pytest.raises(UserError, match="gets a ref and has a custom derivative"):
        as_scan_body(filled(with_slope(0.3)), repeats=False)(jnp.ones(3))


def closing_over_a_mask(kind, x):
    mask = x > 0.15
    if kind == "vjp":
        function = jax.custom_vjp(lambda y: jnp.sin(y))
        function.defvjp(lambda y: (jnp.sin(y), y), lambda y, gradient: (gradient * y * mask,))
    else:
        function = jax.custom_jvp(lambda y: jnp.sin(y))
        function.defjvp(lambda y, tangent: (jnp.sin(y[0]), tangent[0] * y[0] * mask))
    return function(2 * x)


@pytest.mark.parametrize("kind", ["vjp", "jvp"])
def test_a_custom_derivative_may_close_over_an_array_of_the_program(kind):
    def gradient(function):
        return jax.jit(jax.grad(lambda x: function(x).sum()))(np.float32([0.1, 0.2, 0.4]))

    body = as_scan_body(lambda x: closing_over_a_mask(kind, x), repeats=True)
    np.testing.assert_allclose(gradient(body), [0, 0.8, 1.6], rtol=1e-6)
