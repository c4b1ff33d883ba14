"""A repeated call skips its large arguments in Python, and never runs a stale program."""

import weakref
from dataclasses import dataclass

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from flax import nnx, struct

import research
from research.hosts.group.log import forget_printed
from research.parallel.library.placing import placed_copies
from research.parallel.library.placing.step_shardings import LARGE
from research.parallel.library.whole_steps.mesh_step import MeshStep
from research.parallel.library.whole_steps.shortcuts import PAUSE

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


@pytest.mark.parametrize("step", ["sharded.jit"], indirect=True)  # it has one plan for both
def test_a_refused_shortcut_leaves_no_call_to_python_for_ever(step, full_calls):
    """Two states take turns, and JAX refuses the first shortcut of the second one."""
    states = [new_state(), new_state().replace(factor=2.0)]
    settings = Settings()
    for number in range(PAUSE + 3):
        if number == PAUSE + 2:
            full_calls.clear()
        states = [step(state, X, settings)[0] for state in states]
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


@pytest.fixture
def sent(monkeypatch):
    """Gets a weak reference to the result of each transfer."""
    copies = []
    device_put = jax.device_put

    def counted(*arguments):
        copies.append(weakref.ref(copy := device_put(*arguments)))
        return copy

    monkeypatch.setattr(jax, "device_put", counted)
    return copies


def distill(weights, teacher, x):
    gradients = research.grad(lambda w: ((x @ sum(w) - x @ sum(teacher)) ** 2).mean())(weights)
    return jax.tree.map(lambda weight, gradient: weight - gradient / 64, weights, gradients)


@pytest.mark.parametrize("mesh", [{"data": 2}, {"fsdp": 2}], ids=str)
@pytest.mark.parametrize("size", [1, LARGE])
def test_weights_and_a_teacher_are_placed_once(mesh, size, sent):
    step = research.jit(distill, mesh=mesh)
    weights = [jnp.eye(2) for _ in range(LARGE)]
    teacher = [jnp.eye(2) for _ in range(size)]
    for _ in range(4):
        weights = step(weights, teacher, X)
    assert len(sent) == LARGE + size

    teacher[0] = 2 * teacher[0]
    expected = jax.jit(distill)(jax.device_get(weights), teacher, X)
    np.testing.assert_allclose(step(weights, teacher, X), expected, rtol=1e-6)  # float32
    del teacher
    assert not any(copy() is not None for copy in sent)


def test_a_teacher_outside_of_the_loss_is_placed_once(sent):
    @research.jit(mesh=MESH)
    def step(weights, teacher, x):
        targets = x @ sum(teacher["layers"]) @ teacher["up"] @ teacher["down"]
        return weights - research.grad(lambda w: ((x @ w - targets) ** 2).mean())(weights)

    teacher = {"layers": new_state().weights, "up": jnp.ones((2, 3)), "down": jnp.ones((3, 2))}
    weights = jnp.eye(2)
    for _ in range(3):
        weights = step(weights, teacher, X)
    assert len(sent) == 1 + LARGE + 2  # JAX's own transfers at each call would not be among them


def test_a_donated_copy_is_placed_again():
    step = research.jit(distill, mesh=MESH, donate_argnums=0)
    weights, teacher = [jnp.eye(2)], [jnp.ones((2, 2))]
    np.testing.assert_array_equal(*[step(weights, teacher, X) for _ in range(2)])


def test_a_large_teacher_in_numpy_may_change_in_place_and_gets_a_warning(monkeypatch, capsys):
    monkeypatch.setattr(placed_copies, "LARGE_TRANSFER", 16)
    forget_printed()
    step = research.jit(distill, mesh=MESH)
    weights, teacher = [jnp.eye(2)], [np.eye(2, dtype="float32")]
    step(weights, teacher, X)
    assert not capsys.readouterr().err
    teacher[0][...] = 0
    np.testing.assert_allclose(step(weights, teacher, X), jax.jit(distill)(weights, teacher, X))
    assert "jax.device_put" in capsys.readouterr().err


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
