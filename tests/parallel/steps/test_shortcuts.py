"""A repeated call skips its large arguments in Python, and never runs a stale program."""

from dataclasses import dataclass

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from flax import nnx, struct

import research
from research.parallel.library.mesh_step import MeshStep
from research.parallel.library.shortcuts import LARGE

X = np.ones((4, 2), np.float32)
MESH = {"fsdp": 2}


@struct.dataclass
class State:
    weights: list
    extra: object = None
    factor: float = struct.field(pytree_node=False, default=1.0)


@dataclass(eq=False)
class Settings:
    factor: float = 1.0


def new_state():
    return State([jnp.eye(2) for _ in range(LARGE)])


def loss(weights, x):
    return (x @ sum(weights)).mean() / LARGE


@pytest.fixture
def full_calls(monkeypatch):
    """Gets an entry for each call that a step prepares in full."""
    calls = []
    in_full = MeshStep.in_full
    monkeypatch.setattr(MeshStep, "in_full", lambda *call: calls.append(1) or in_full(*call))
    return calls


@pytest.fixture(params=["research.jit", "sharded.jit"])
def step(request):
    """Returns its state, and the product of the batch's mean and all factors."""
    sharded = research.shard(loss, new_state().weights, X, mesh=MESH)
    is_whole = request.param == "research.jit"
    value_and_grad = research.value_and_grad(loss) if is_whole else sharded.value_and_grad

    def scaled(state, x, settings, count=1, key=None):
        value, _ = value_and_grad(state.weights, x)
        extra = state.extra.factor if state.extra else 1.0
        return state.replace(extra=None), value * state.factor * settings.factor * extra * count

    options = {"static_argnames": "count", "donate_argnums": 0}
    return (
        research.jit(scaled, mesh=MESH, **options) if is_whole else sharded.jit(scaled, **options)
    )


def test_known_calls_take_a_shortcut_also_with_new_keys_and_two_sizes(step, full_calls):
    state, settings = new_state(), Settings()
    for number in range(8):
        if number == 4:
            full_calls.clear()
        x = number * X[: 2 if number % 2 else 4]
        state, value = step(state, x, settings, key=jax.random.key(number))
        assert value == number
    assert not full_calls


def test_a_change_after_a_shortcut_runs_its_own_program(step):
    state, settings = new_state(), Settings()

    def value_after_shortcut(change=lambda state: state, **named):
        nonlocal state
        for _ in range(3):
            state, _ = step(state, X, settings)
        state, value = step(change(state), X, settings, **named)
        state = state.replace(factor=1.0)
        return value

    def in_place(state):
        settings.factor = 7.0
        return state

    assert value_after_shortcut(lambda state: state.replace(factor=2.0)) == 2
    assert value_after_shortcut(lambda state: state.replace(extra=Settings(3.0))) == 3
    assert value_after_shortcut(count=5) == 5
    assert value_after_shortcut(in_place) == 7
    assert value_after_shortcut(lambda state: jax.device_put(state, jax.devices()[7])) == 7
    assert state.weights[0].sharding.device_set == {*jax.devices()[:2]}


def test_a_callback_may_compile_in_every_call():
    sizes = iter(range(1, 9))

    def on_host():
        return np.float32(jax.jit(lambda: jnp.ones(next(sizes)).sum())())

    step = research.jit(lambda x: x.sum() * jax.pure_callback(on_host, X[0, 0]), mesh={"data": 1})
    assert [step(X) for _ in range(3)] == [8, 16, 24]


def test_a_module_gets_its_new_values_and_its_new_attributes(full_calls):
    class Counters(nnx.Module):
        def __init__(self):
            self.counts = nnx.List([nnx.Variable(jnp.float32(0)) for _ in range(LARGE)])
            self.increment = 1

    @research.jit(mesh=MESH)
    def count(module, x):
        module.counts[0][...] += module.increment * x.mean()
        if module.increment > 1:
            module.increment = 1

    module = Counters()
    first = module.counts[0]
    for _ in range(4):
        count(module, X)
    assert first[...] == 4 and len(full_calls) == 2
    module.increment = 10
    count(module, X)
    count(module, X)
    assert first[...] == 15 and module.increment == 1
