"""Shards, trains and resumes a loop with only the packages of requirements/light.txt."""

import importlib.util

import jax

import research

assert importlib.util.find_spec("flax") is None, "this environment is not the light one"
research.create_virtual_devices(8)


def init(key):
    """Returns four residual blocks."""
    return [
        {"up": jax.random.normal(up, (8, 16)) / 4, "down": jax.random.normal(down, (16, 8)) / 4}
        for up, down in jax.random.split(key, (4, 2))
    ]


def loss(blocks, inputs):
    """Returns the error with which the blocks square their inputs."""
    x = inputs
    for block in blocks:
        x = x + jax.nn.gelu(x @ block["up"]) @ block["down"]
    return ((x - inputs**2) ** 2).mean()


def descend(value_and_grad, blocks, inputs):
    """Returns the blocks after a step of SGD, and their loss before it."""
    value, gradients = value_and_grad(blocks, inputs)
    return jax.tree.map(lambda weight, change: weight - 0.01 * change, blocks, gradients), value


key = jax.random.key(0)
batch = jax.random.normal(key, (16, 8))
sharded = research.shard(loss, init(key), batch, mesh={"fsdp": 2, "tensor": 2, "stage": 2})
step = sharded.jit(lambda blocks, inputs: descend(sharded.value_and_grad, blocks, inputs))
losses = []
for steps in (2, 4):
    with research.open_run("runs/light", steps) as run:
        blocks = run.restore_or(lambda: sharded.init(init, key))
        for _ in run:
            blocks, value = step(blocks, batch)
            run.record(blocks, loss=value)
            losses.append(float(value))

assert len(losses) == 4, "the second run did not resume"
blocks = init(key)
plain_step = jax.jit(lambda blocks: descend(jax.value_and_grad(loss), blocks, batch))
for value in losses:
    blocks, expected = plain_step(blocks)
    assert abs(value - expected) < 1e-5 * expected  # sums of float32 in another order
