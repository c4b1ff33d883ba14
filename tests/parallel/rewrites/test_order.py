"""A line in the table of rewrites reaches every model that has kernels."""

import jax
import jax.numpy as jnp
import pytest

from research.parallel.jaxprs.rewriting import with_rewrites
from research.parallel.rewrites import order
from research.parallel.rewrites.attention.masks import constant


def find_sine(graph, equation):
    def replace():
        graph.replace([equation], jnp.cos, equation.invars, equation.outvars)
        return "runs as a cosine"

    return replace if equation.primitive.name == "sin" else None


SETTINGS = order.RewriteSettings(False, False, attention=True, experts=False, max_logits=None)


@pytest.mark.parametrize(("has_kernels", "expected"), [(False, 0.0), (True, 1.0)])
def test_a_rewrite_applies_unless_kernels_are_off(has_kernels, expected, monkeypatch):
    monkeypatch.setattr(order, "PASSES", (*order.PASSES, order.pattern("a sine", find_sine)))
    settings = SETTINGS._replace(attention=has_kernels)
    x = jnp.zeros(())
    rewrites = order.rewrites_for(settings, [])
    assert with_rewrites(lambda: jnp.sin(x), x, rewrites, [])() == expected


@pytest.mark.parametrize(("factor", "expected"), [(2.0, 2.0), (2 + 1j, None)])
def test_a_pattern_gets_only_real_constants(factor, expected):
    numbers = []

    def find(graph, equation):
        if equation.primitive.name == "mul":
            numbers.append(constant(graph, equation.invars[1]))

    x = jnp.ones(3, jnp.result_type(factor))
    rewrite = order.pattern("a product", find).rewrite(SETTINGS, [])
    with_rewrites(lambda: jax.lax.mul(x, factor), x, [rewrite], [])
    assert numbers == [expected]
