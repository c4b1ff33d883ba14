"""A program without refs has the values and gradients of the same function written without any."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from research.errors import UserError
from research.parallel.side_effects import as_scan_body
from tests.laws.random_models import with_auxiliary_loss, with_slope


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
