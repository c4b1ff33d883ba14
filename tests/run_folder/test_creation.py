"""A resume traces `create` where that tells all, and otherwise has the effects of one real call."""

import dataclasses
import os
import random
from types import SimpleNamespace

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import linen, nnx
from flax.training.train_state import TrainState

import research
from research.errors import Diverged
from research.run_folder.creation.tracing import traced_state
from tests.run_folder.test_own_run import open_run, train

X = np.ones((8, 4), np.float32)
MESH = jax.sharding.Mesh(jax.devices("cpu")[:2], "x")
ROWS = jax.NamedSharding(MESH, jax.P("x"))


@dataclasses.dataclass
class Config:
    width: int = 8


class Linen(linen.Module):
    config: Config

    @linen.compact
    def __call__(self, x):
        return linen.LayerNorm()(linen.Dense(self.config.width)(x))


class Net(nnx.Module):
    def __init__(self, rngs):
        self.linear = nnx.Linear(4, 8, rngs=rngs)
        self.dropout = nnx.Dropout(0.5, rngs=rngs)

    def __call__(self, x):
        return self.dropout(self.linear(x))


def train_state():
    model = Linen(Config())
    weights = model.init(jax.random.key(0), X)
    return TrainState.create(apply_fn=model.apply, params=weights, tx=optax.adamw(0.1))


def modules():
    model = Net(nnx.Rngs(0))
    return model, nnx.Optimizer(model, optax.adam(0.1), wrt=nnx.Param)


def init(key):
    return {"w": jax.random.normal(key, (4, 8))}


def loss(weights, x):
    return jnp.tanh(x @ weights["w"]).mean()


def with_shard(place):
    sharded = research.shard(loss, jax.eval_shape(init, jax.random.key(0)), X, mesh={"fsdp": 2})

    def create():
        key = jax.random.key(0)
        weights = sharded.place(init(key)) if place else sharded.init(init, key)
        return weights, sharded.init(optax.adam(0.1).init, weights), key

    return create


def new_step():
    @research.jit(mesh={"fsdp": 2})
    def step(model, optimizer, x):
        optimizer.update(model, research.grad(lambda model: model(x).mean())(model))

    return step


def with_jit():
    step = new_step()
    return lambda: step.init(modules, X)


def with_plain_jax():
    placed = jax.device_put(jnp.ones(4), ROWS)
    jitted = jax.jit(lambda: jnp.ones((2, 3)), out_shardings=ROWS)()
    on_one = jax.device_put(jnp.ones(5), jax.devices("cpu")[1])
    return placed, jitted, on_one, jnp.full(3, 1.0), jnp.zeros(0), np.ones(2), 7, "text"


TRACEABLE = {
    "linen": lambda: train_state,
    "nnx": lambda: modules,
    "sharded.init": lambda: with_shard(place=False),
    "sharded.place": lambda: with_shard(place=True),
    "step.init": with_jit,
    "plain": lambda: with_plain_jax,
}


def form_of(leaf):
    if isinstance(leaf, jax.Array):
        return (
            leaf.shape,
            leaf.dtype,
            leaf.aval.weak_type,
            leaf.sharding if leaf.committed else None,
        )
    if isinstance(leaf, jax.ShapeDtypeStruct):
        return leaf.shape, leaf.dtype, leaf.weak_type, leaf.sharding
    return repr(leaf)


@pytest.mark.parametrize("name", TRACEABLE)
def test_a_trace_has_the_shapes_and_shardings_of_a_call(name):
    traced = jax.tree.leaves(traced_state(TRACEABLE[name]()).take())
    assert any(isinstance(leaf, jax.ShapeDtypeStruct) for leaf in traced)
    assert [*map(form_of, traced)] == [*map(form_of, jax.tree.leaves(TRACEABLE[name]()()))]


def test_a_resume_is_exact_and_compiles_no_initialization(tmp_path, caplog):
    def weights_after(steps, folder):
        step = new_step()
        caplog.clear()
        with open_run(tmp_path / folder, steps) as run:
            with jax.log_compiles():
                model, optimizer = run.restore_or(lambda: step.init(modules, X))
            for _ in run:
                step(model, optimizer, X)
                run.record((model, optimizer))
        return model.linear.kernel[...]

    weights_after(1, "resumed")
    assert "compilation of jit(create)" in caplog.text
    resumed = weights_after(3, "resumed")
    assert "compilation of jit(create)" not in caplog.text
    assert np.array_equal(resumed, weights_after(3, "whole"))


def like_placed():
    return (placed := jax.device_put(jnp.ones(4), ROWS)), jnp.zeros_like(placed)


def under_a_mesh():
    with jax.set_mesh(MESH):
        return jnp.ones(4)


def with_a_traced_rate():
    return TrainState.create(apply_fn=None, params=jnp.ones(2), tx=optax.sgd(jnp.sqrt(2.0)))


def with_a_callback():
    jax.debug.callback(len, jnp.ones(2))
    return jnp.ones(2)


OLDER = {"w": np.ones(2)}
PLACED = jax.device_put(np.ones(4, np.float32), ROWS)
BATCHES = iter([X])


@pytest.mark.parametrize(
    "create",
    [
        like_placed,
        lambda: jnp.zeros_like(PLACED),
        lambda: jax.device_put(jnp.ones(4), ROWS) * 2,
        jax.jit(lambda: jax.lax.with_sharding_constraint(jnp.ones(4), ROWS)),
        lambda: jax.pmap(jnp.sin)(jnp.ones(2)),
        under_a_mesh,
        with_a_traced_rate,
        with_a_callback,
        lambda: (OLDER, jnp.ones(2)),
        lambda: jnp.asarray(np.ones(2**23, np.float32)) + 1,
        lambda: jnp.ones(next(BATCHES).shape),
        lambda: jnp.ones(os.getpid() % 2 + 1),
    ],
)
def test_at_any_doubt_there_is_no_trace(create):
    assert traced_state(create) is None


class Counted:
    count = 0


calls = 0
LEGACY = np.random  # its global generator


@pytest.mark.parametrize("ending", ["traced", "value", "leak", "rngs", "array"])
def test_a_resume_has_the_effects_of_one_call(ending, tmp_path):
    def start():
        global calls
        calls = Counted.count = 0
        random.seed(0)
        LEGACY.seed(0)
        generator = np.random.default_rng(0)
        rngs = nnx.Rngs(0)
        key = jax.random.key(0)
        history = []
        settings = SimpleNamespace(seen={}, total=np.zeros(1))
        is_traced = None

        def create():
            global calls
            nonlocal key, is_traced
            calls += 1
            Counted.count += 1
            history.append(generator.random() + random.random() + LEGACY.random())
            settings.seen[len(settings.seen)] = True
            settings.number = getattr(settings, "number", 0) + 1
            weights = jnp.ones(2)
            is_traced = isinstance(weights, jax.core.Tracer)
            if ending == "value":
                history.append(float(weights[0]))
            if ending == "leak":
                key, _ = jax.random.split(key)
            if ending == "rngs":
                weights = jax.random.normal(rngs(), (2,))
            if ending == "array":
                settings.total += 1
                history.append(float(weights[0]))
            return weights

        train(tmp_path, 1, create)
        settings.total += 1
        draws = generator.random(), random.random(), LEGACY.random()
        keys = jax.random.key_data(key).tolist(), jax.random.key_data(rngs()).tolist()
        return is_traced, (calls, Counted.count, history, repr(settings), draws, keys)

    _, first = start()
    assert start() == (ending == "traced", first)


def test_a_function_that_waits_for_its_arrays_is_not_traced():
    assert traced_state(lambda: jnp.ones(2)) is not None
    assert traced_state(lambda: jax.block_until_ready(jnp.ones(2))) is None


def test_a_traced_array_may_hold_what_it_would_begin_with(tmp_path):
    def create():
        return {"mask": jnp.log(jnp.arange(2.0)), "history": jnp.full(2, jnp.nan), "w": jnp.ones(2)}

    assert traced_state(create) is not None
    train(tmp_path, 1, create, lambda state: state | {"history": jnp.ones(2)})
    train(tmp_path, 2, create, lambda _: create())
    with pytest.raises(Diverged, match=r"state\.w has an infinity at step 3"):
        train(tmp_path, 3, create, lambda state: state | {"w": state["mask"]})
    with pytest.raises(Diverged, match=r"state\.mask has NaN at step 3"):
        train(tmp_path, 3, create, lambda state: state | {"mask": state["history"]})
