"""A loop that reads stacks by its counter has layers, like a scan over these stacks."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from jax import lax
from jax.extend.core import jaxpr_as_fun

import research
from research.parallel.jaxprs.tracing import make_jaxpr
from research.parallel.layer_stacks.counters import with_scanned_stacks
from research.parallel.layer_stacks.find import outer_layers

RANDOM = np.random.default_rng(0)
W, X = (RANDOM.normal(size=shape).astype("f4") / 2 for shape in ((4, 6, 6), (8, 6)))


def looped(read, first=0, around=lambda layer: layer):
    def network(w, x):
        return lax.fori_loop(first, first + 4, around(lambda i, x: jnp.tanh(x @ read(w, i))), x)

    return network


def scanned(numbers):
    return lambda w, x: lax.scan(lambda x, i: (jnp.tanh(x @ w[i]), x), x, numbers(x))[0]


def counted(advance):
    def network(w, x):
        def layer(carry, _):
            i, x = carry
            return (advance(i), jnp.tanh(x @ w[i])), None

        return lax.scan(layer, (0, x), length=4)[0][1]

    return network


FOUND = {
    "fori_loop": looped(lambda w, i: w[i]),
    "from 1": looped(lambda w, i: w[i - 1], first=1),
    "take": looped(lambda w, i: jnp.take(w, i, axis=0)),
    "checkpoint": looped(lambda w, i: w[i], around=jax.checkpoint),
    "arange": scanned(lambda x: jnp.arange(4)),
    "numpy in a jit": jax.jit(scanned(lambda x: np.arange(4))),
    "cast": lambda w, x: counted(lambda i: i + 1)(w.astype("f2"), x),
}
LEFT = {
    "backwards": looped(lambda w, i: w[3 - i]),
    "two rows": looped(lambda w, i: w[i] + w[i - 1]),
    "all rows": looped(lambda w, i: w[i] + w.sum(0)),
    "shuffled": scanned(lambda x: np.array([0, 2, 1, 3])),
    "by the data": scanned(lambda x: x[0, :4].argsort()),
    "every second": counted(lambda i: i + 2),
}


@pytest.mark.parametrize("name", FOUND)
def test_the_rows_of_a_counter_are_layers(name):
    program = make_jaxpr(FOUND[name])(W, X)
    program = with_scanned_stacks(program, program.jaxpr.invars[:1])
    [layers] = outer_layers([("w",)], program.jaxpr, has_flat_names=False)
    assert layers.length == 4
    expected = X
    for w in W.astype("f2") if name == "cast" else W:
        expected = np.tanh(expected @ w)
    [found] = jax.jit(jaxpr_as_fun(program))(W, X)
    np.testing.assert_allclose(found, expected, atol=1e-5)  # the rounding of float32


@pytest.mark.parametrize("name", LEFT)
def test_any_other_read_stays_as_it_is(name):
    program = make_jaxpr(LEFT[name])(W, X)
    assert with_scanned_stacks(program, program.jaxpr.invars[:1]) is program


@pytest.mark.parametrize("blocks", [None, pytest.param("*", marks=pytest.mark.exhaustive)])
def test_such_layers_run_on_stages(blocks):
    def loss(weights, x):
        return (FOUND["checkpoint"](weights["layers"], x) ** 2).mean()

    sharded = research.shard(loss, {"layers": W}, X, mesh={"stage": 2}, blocks=blocks)
    assert blocks or "4 of `layers` on 2 stages" in repr(sharded)
    assert sharded.check({"layers": W}, X)
