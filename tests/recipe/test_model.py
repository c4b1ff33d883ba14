"""The analysis of a model takes few traces, and holds for the arrays that a state stores."""

from dataclasses import dataclass

import jax
import jax.numpy as jnp
import numpy as np
from flax import nnx

import research
from research.recipe.findings import check_module
from research.runs.preparation.prepare import prepare

CALLS = []


class Block(nnx.Module):
    def __init__(self, dtype, rngs):
        self.up = nnx.Linear(16, 16, use_bias=False, dtype=jnp.bfloat16, rngs=rngs)
        self.down = nnx.Linear(16, 16, use_bias=False, dtype=dtype, rngs=rngs)

    def __call__(self, x):
        return x + self.down(self.up(x)).astype(x.dtype)


class Net(nnx.Module):
    def __init__(self, rngs):
        self.layers = nnx.List([Block(dtype, rngs) for dtype in (jnp.float32, jnp.bfloat16)])

    def __call__(self, x):
        CALLS.append(len(x))
        return self.layers[1](self.layers[0](x))


@dataclass(frozen=True)
class Config:
    def build(self, specification, rngs):
        return Net(rngs)


def setup_of(mesh, **settings):
    x = np.ones((16, 16), np.float32)
    data = research.ArraysConfig(train=(x, x), batch=8)
    experiment = research.Experiment(model=Config(), data=data, mesh=mesh, **settings)
    return prepare(experiment, mesh.build(jax.devices("cpu")[: mesh.named_devices]))


def test_all_facts_come_from_few_traces_and_a_step_takes_one():
    CALLS.clear()
    setup = setup_of(research.MeshConfig(data=1))
    single = setup.training.engine.single
    check_module(single)
    assert single.built.separates_examples() and single.descriptions and not single.keeps_statistics
    # Before a run's step exists, one trace fits the loss. Two show that the examples
    # stay apart, and one more lists the rewritten patterns.
    assert sorted(CALLS) == [2, 2, 2, 4, 8]
    CALLS.clear()
    with jax.set_mesh(setup.mesh):
        setup.training.lower()
    assert CALLS == [8]


def test_a_stack_travels_with_16_bits_only_if_all_its_layers_use_them():
    sharding, compute = research.ShardingConfig(zero=2), research.ComputeConfig(scan=True)
    setup = setup_of(research.MeshConfig(data=1, fsdp=2), sharding=sharding, compute=compute)
    sent = jax.tree.leaves_with_path(setup.training.engine.single.layout.sent)
    types = {path[-2].key: (leaf.shape, leaf.dtype) for path, leaf in sent}
    assert types == {"up": ((2, 16, 16), jnp.bfloat16), "down": ((2, 16, 16), jnp.float32)}
