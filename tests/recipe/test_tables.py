"""A run decides from its lookups and its batch how `fsdp` splits a user's table."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from flax import nnx

from research import MeshConfig

ITEMS, WIDTH, HISTORY = 40_000, 128, 100


class Recommender(nnx.Module):
    def __init__(self, rngs):
        self.items = nnx.Param(jnp.zeros((ITEMS, WIDTH)))
        self.score = nnx.Linear(WIDTH, 2, rngs=rngs)

    def __call__(self, history):
        return self.score(self.items[...][history.astype(int)].mean(1))


@pytest.mark.parametrize(
    ("batch", "expected"), [(8, jax.P(None, "fsdp")), (800, jax.P("fsdp", None))]
)
def test_a_table_is_gathered_only_if_a_device_looks_up_much_of_it(fit, batch, expected):
    examples = np.zeros((batch, HISTORY), np.int32), np.arange(batch) % 2
    run = fit(Recommender, examples, batch=batch, steps=0, mesh=MeshConfig(data=1, fsdp=2))
    assert run.single.shards["items"].sharding.spec == expected
