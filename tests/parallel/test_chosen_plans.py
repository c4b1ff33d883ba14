"""Without a `mesh`, `research.shard` chooses a plan. It never changes a result."""

import re
from functools import partial

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import research
from research.errors import UserError
from research.hosts.group.log import warn_once
from research.parallel.compiling.memory_budget import planned_bytes
from research.parallel.library.choice import ranking

RANDOM = np.random.default_rng(0)
assert_close = partial(jax.tree.map, partial(np.testing.assert_allclose, rtol=1e-4, atol=1e-6))


def new(*shape):
    return RANDOM.normal(0, 0.3, shape).astype("float32")


def floats(*shape):
    return jax.ShapeDtypeStruct(shape, "float32")


def blocks(create, width, hidden, count=2):
    return [{"up": create(width, hidden), "down": create(hidden, width)} for _ in range(count)]


def loss(weights, x, normalize=lambda x: x):
    for block in weights:
        x = x + jnp.tanh(normalize(x @ block["up"])) @ block["down"]
    return (x**2).mean()


def sizes(sharded):
    return {axis: size for axis, size in sharded.mesh.shape.items() if size > 1}


@pytest.fixture
def use_devices(monkeypatch):
    """Gives a function that leaves this process only so many of its devices."""
    devices = jax.devices()
    warn_once.cache_clear()
    return lambda count: monkeypatch.setattr(jax, "devices", lambda *_: devices[:count])


@pytest.mark.parametrize(("devices", "rows"), [(1, 24), (6, 24), (8, 2)])
def test_all_devices_compute_the_gradients_of_one(use_devices, capsys, devices, rows):
    weights, x = blocks(new, 8, 64), new(rows, 8)
    use_devices(devices)
    sharded = research.shard(loss, weights, x)
    assert sharded.mesh.size == devices
    assert_close(sharded.value_and_grad(weights, x), jax.value_and_grad(loss)(weights, x))

    [arguments] = re.findall(r"`shard` chose (.*) for", capsys.readouterr().out)
    pinned = research.shard(loss, weights, x, **eval(f"dict({arguments})"))
    assert str(pinned) == str(sharded)


def test_devices_that_nothing_divides_idle_with_a_warning(use_devices, capsys):
    use_devices(7)
    sharded = research.shard(loss, blocks(floats, 8, 9), floats(12, 8))
    assert sharded.mesh.size == 6
    assert re.search("only 6 devices work.* use 7 or 14 examples", capsys.readouterr().err)


def test_a_plan_leaves_room_for_the_optimizer():
    """The weights have 1.07 GB. With gradients and Adam's state, 8 devices need 0.537 GB each."""
    choose = partial(research.shard, loss, blocks(floats, 4096, 16_384), floats(64, 4096))
    with pytest.raises(UserError, match=r"at least 0.537 GB on each of 8 .* at least 11 devices"):
        choose(memory_gb=0.4)
    sharded = choose(memory_gb=0.4, optimizer=optax.sgd(0.1))
    assert "data" not in sizes(sharded)  # which would hold copies


def test_what_the_user_states_stays(capsys):
    arguments = loss, blocks(floats, 4096, 16_384), floats(64, 4096)
    research.shard(*arguments, zero=2, microbatches=2, remat="dots", memory_gb=None)
    chosen = capsys.readouterr().out
    assert 'microbatches=2, remat="dots"' in chosen
    assert ("fsdp" in chosen) == ("zero=2" in chosen)


@pytest.mark.parametrize("mixes", [False, True])
def test_only_layers_that_keep_the_examples_apart_get_microbatches(use_devices, capsys, mixes):
    use_devices(1)
    function = partial(loss, normalize=lambda x: x - x.mean(0)) if mixes else loss
    research.shard(function, blocks(floats, 64, 256, 8), floats(2**16, 64), memory_gb=0.05)
    assert ("microbatches=" in capsys.readouterr().out) != mixes


def test_the_next_plan_takes_over_if_the_compiled_step_does_not_fit(
    use_devices, monkeypatch, capsys
):
    use_devices(1)
    monkeypatch.setattr(ranking, "SAVED_COPIES", 0.01)  # far too hopeful
    weights, x = blocks(new, 8, 64), new(1024, 8)

    def compiled(**options):
        sharded = research.shard(loss, weights, x, **options)
        return sharded.jit(sharded.value_and_grad).lower(weights, x).compile()

    budget = 0.7 * planned_bytes(compiled(mesh={}))
    step = compiled(memory_gb=budget / 1e9)
    assert planned_bytes(step) <= budget
    assert re.search(r"chose mesh={} for.*\n.*tries mesh={}, microb", capsys.readouterr().out)
    assert_close(step(weights, x), jax.value_and_grad(loss)(weights, x))
