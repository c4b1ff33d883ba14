"""Each kind of suggestion gives a step that `inspect` itself rates better."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import research
from research.cost.topology import compiling_for
from tests.laws.test_growth import floats

pytestmark = pytest.mark.exhaustive  # CI checks the suggestion of bfloat16 in test_answer.py
LAYERS = 4


def block(x, w):
    return x + jax.nn.gelu(x @ w["up"]) @ w["down"], None


def loss(weights, x):
    if isinstance(weights["blocks"], dict):
        x, _ = jax.lax.scan(block, x, weights["blocks"])
    else:
        for w in weights["blocks"]:
            x, _ = block(x, w)
    return jnp.square(x).mean()


def inspected(mesh, tokens=1024, width=2048, has_scan=False, **settings):
    """Returns the inspection of a step of Adam for 128 sequences, on absent H100s."""
    pytest.importorskip("jax_plugins")
    stack = (LAYERS,) if has_scan else ()
    blocks = {"up": floats(*stack, width, 4 * width), "down": floats(*stack, 4 * width, width)}
    weights = {"blocks": blocks if has_scan else [blocks] * LAYERS}
    x = floats(128, tokens, width)
    optimizer = optax.adam(1e-3)

    def step(weights, moments, x):
        updates, moments = optimizer.update(sharded.value_and_grad(weights, x)[1], moments)
        return optax.apply_updates(weights, updates), moments

    with compiling_for(f"h100:{np.prod([*mesh.values()])}") as devices:
        mesh = jax.sharding.Mesh(np.reshape(devices, [*mesh.values()]), tuple(mesh))
        sharded = research.shard(loss, weights, x, mesh=mesh, dtype="bfloat16", **settings)
        x = x.update(sharding=sharded.batch_sharding)
        arguments = jax.eval_shape(optimizer.init, weights), x
        return research.inspect(sharded.jit(step, donate_argnums=(0, 1)), weights, *arguments)


FSDP = {"mesh": {"fsdp": 8}}
SLOW = {
    "scan": FSDP | {"remat": "none"},
    "remat": FSDP | {"remat": "full"},
    "remat-in-own-scan": FSDP | {"remat": "full", "has_scan": True},
    "dots-in-own-scan": FSDP | {"remat": "dots", "has_scan": True},
    "remat-on-stages": {"mesh": {"stage": 2}, "microbatches": 32, "remat": "full", "width": 4096},
    "tensor": {"mesh": {"fsdp": 8, "tensor": 8}},
    "data": {"mesh": {"data": 64}},
    "microbatches": {"mesh": {"fsdp": 32}, "microbatches": 4},
    "bubble": {"mesh": {"stage": 2, "fsdp": 4}, "microbatches": 2, "remat": "full"},
}
TOO_LARGE = {
    "mesh": {"mesh": {"data": 8}, "width": 16_384, "tokens": 64},
    "zero": FSDP | {"zero": 1, "width": 24_576, "tokens": 64},
    "microbatches": FSDP | {"tokens": 2**16},
    "remat": {"mesh": {"fsdp": 128}, "tokens": 2**19},
}
"""Steps that do not fit, by the setting that should change."""


@pytest.mark.parametrize("name", SLOW)
def test_a_step_that_fits_gets_no_slower_one(name):
    before = inspected(**SLOW[name])
    if before.suggestion:
        assert inspected(**SLOW[name] | before.suggestion).time.total < before.time.total


@pytest.mark.parametrize("name", TOO_LARGE)
def test_a_step_that_does_not_fit_gets_a_smaller_one(name):
    before = inspected(**TOO_LARGE[name])
    assert name in before.suggestion
    assert inspected(**TOO_LARGE[name] | before.suggestion).memory.total < before.memory.total
