"""On a CPU, many listed layers compile about as soon as a few, unless that slows the steps."""

import re

import jax
import jax.numpy as jnp
import numpy as np

import research


def loss(layers, x):
    for layer in layers:
        x = x + jnp.tanh(x @ layer["up"]) @ layer["down"]
    return (x**2).mean()


def descend(layers, x):
    gradients = research.grad(loss)(layers, x)
    return jax.tree.map(lambda weight, gradient: weight - 0.1 * gradient, layers, gradients)


def new_layers(count, width=8):
    values = np.random.default_rng(0).normal(size=(count, 2, width, width)).astype("f4")
    return [{"up": up / width, "down": down / width} for up, down in values]


def plan_of(count, width, rows, **options):
    shape = jax.ShapeDtypeStruct((width, width), "f4")
    step = research.jit(descend, **options)
    step.trace([{"up": shape, "down": shape}] * count, jax.ShapeDtypeStruct((rows, width), "f4"))
    return repr(step)


def test_many_layers_run_in_a_scan_and_the_choice_says_why(capsys):
    assert "64 of the weights' top level" in plan_of(64, width=16, rows=64)
    assert re.search(r"compiles about \d+ s sooner.*use remat=False", capsys.readouterr().out)


def test_the_layers_stay_unrolled_if_they_are_few_or_their_steps_are_long(capsys):
    assert "blocks" not in plan_of(8, width=16, rows=64)
    assert "blocks" not in plan_of(48, width=256, rows=4096)
    assert "blocks" not in plan_of(48, width=16, rows=64, remat=False)
    assert "sooner" not in capsys.readouterr().out


def test_no_start_is_worth_a_repeated_callback(monkeypatch):
    def printing_tanh(x):
        jax.debug.print("{}", x.sum())
        return jax.lax.tanh(x)

    monkeypatch.setattr(jnp, "tanh", printing_tanh)
    assert "blocks" not in plan_of(64, width=16, rows=64)


def test_the_updates_of_scanned_layers_are_one_kernel():
    layers = new_layers(6)
    x = np.ones((8, 8), "f4")
    step = research.jit(descend, mesh={"fsdp": 2}, remat="dots")
    program = step.lower(layers, x).compile().as_text()
    # A slice at a known row of the stacked gradients would make each layer's update differ.
    assert not re.search(r" slice\(.*slice=\{\[[1-5]:[2-6]\]", program)
    expected = jax.jit(descend)(layers, x)
    jax.tree.map(
        lambda a, b: np.testing.assert_allclose(a, b, atol=1e-6), step(layers, x), expected
    )
