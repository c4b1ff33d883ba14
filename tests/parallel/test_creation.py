"""An initialization compiles each kind of weight once, and keeps the numbers of `jax.jit`."""

import re
import threading
from collections import Counter

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import linen, nnx

import research
from research.parallel.compiling import phases
from research.parallel.library.meshes import as_mesh, create_on

X = np.ones((8, 16), "f4")


def by_slices(layers):
    keys = jax.random.split(jax.random.key(0), layers)
    return [jax.random.normal(keys[number], (16, 16)) / 3 for number in range(layers)]


def by_a_chain(layers):
    key = jax.random.PRNGKey(1)
    weights = []
    for _ in range(layers):
        key, own = jax.random.split(key)
        weights.append(jax.random.uniform(own, (16, 16)))
    return weights


def in_linen(layers):
    model = linen.Sequential([linen.Dense(16) for _ in range(layers)])
    weights = model.init(jax.random.key(2), X)
    average = weights  # the same arrays twice, as for an EMA
    return weights, average, optax.adam(1e-3).init(weights), 0.5


def in_nnx(layers):
    rngs = nnx.Rngs(3)
    model = nnx.Sequential(*(nnx.Linear(16, 16, rngs=rngs) for _ in range(layers)))
    return nnx.to_pure_dict(nnx.state(model)), rngs.default.count[...]


def on_four_devices(create, layers):
    mesh = as_mesh({"fsdp": 4}, jax.devices()[:4])

    def sharding_of(array):
        return jax.NamedSharding(mesh, jax.P("fsdp") if array.ndim == 2 else jax.P())

    def shardings(shapes):
        return jax.tree.map(sharding_of, shapes)

    return create_on(mesh, [], lambda: create(layers), (), lambda tree: tree, shardings)


@pytest.fixture
def compiled_bytes(monkeypatch):
    """Counts the text of the programs that XLA gets."""
    from jax._src import compiler

    sizes = Counter()
    compile_program = compiler.compile_or_get_cached

    def counting(backend, module, *others, **named):
        sizes["text"] += len(str(module))
        return compile_program(backend, module, *others, **named)

    monkeypatch.setattr(compiler, "compile_or_get_cached", counting)
    return sizes


@pytest.mark.ci_cases("in_nnx")
@pytest.mark.parametrize("create", [by_slices, by_a_chain, in_linen, in_nnx])
def test_the_arrays_are_those_of_one_program(create):
    found = on_four_devices(create, 6)
    as_for_users = {"xla_backend_optimization_level": 3}  # the tests' level 0 rounds otherwise
    expected = jax.jit(lambda: create(6), compiler_options=as_for_users)()
    jax.tree.map(np.testing.assert_array_equal, found, expected)
    leaves = jax.tree.leaves(found)
    types = [(leaf.dtype, leaf.weak_type) for leaf in leaves]
    assert types == [(leaf.dtype, leaf.weak_type) for leaf in jax.tree.leaves(expected)]
    assert all(
        leaf.addressable_shards[0].data.shape == (4, 16) for leaf in leaves if leaf.ndim == 2
    )
    buffers = {leaf.addressable_shards[0].data.unsafe_buffer_pointer() for leaf in leaves}
    assert len(buffers) == len(leaves)  # a step may donate them all


@pytest.mark.slow_cases("by_a_chain")
@pytest.mark.parametrize("create", [by_a_chain, in_linen])
def test_xla_gets_no_more_for_more_layers(create, compiled_bytes):
    def size(layers):
        jax.clear_caches()
        compiled_bytes.clear()
        on_four_devices(create, layers)
        return compiled_bytes["text"]

    assert size(24) == pytest.approx(size(8), rel=0.01)  # the names of values may differ


def test_a_large_array_that_several_weights_share_is_not_replicated(monkeypatch):
    def create(layers):
        return jnp.split(jax.random.normal(jax.random.key(0), (layers * 128, 128)) * 2, layers)

    def doubled(layers):
        return [2 * part for part in create(layers)]

    calls = []
    monkeypatch.setattr(research.parallel.library.whole_steps.creation, "as_function", calls.append)
    found = on_four_devices(doubled, 8)
    jax.tree.map(np.testing.assert_array_equal, found, jax.jit(lambda: doubled(8))())
    assert calls == []  # it stays one program


def test_a_long_start_shows_its_phase_and_then_its_times(monkeypatch, capsys):
    shown = threading.Event()

    def log(text):
        print(text)
        if text.startswith("still planning"):
            shown.set()

    monkeypatch.setattr(phases, "LONG", 0.05)
    monkeypatch.setattr(phases, "log", log)

    @research.jit(mesh={"fsdp": 2})
    def step(weights, x):
        assert shown.wait(60)  # the first trace lasts until its phase has shown itself
        return weights - research.grad(lambda w: (x @ w).sum())(weights)

    step(step.init(lambda: jnp.ones((16, 16)), X), X)
    report = capsys.readouterr().out.splitlines()[-1]
    assert report.startswith("the first step came after")
    assert {*re.findall(r"\d+ s (\w+)", report)} == {
        "initializing",
        "planning",
        "tracing",
        "compiling",
    }
    step(np.ones((16, 16), "f4"), X)
    assert "first step" not in capsys.readouterr().out
