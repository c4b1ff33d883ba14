"""The checkpoint that a stack puts around a layer does not undo the checkpoints inside it."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from flax import nnx

from research.layers import Blocks
from research.models import Specification, TransformerConfig
from research.models.wrapping.any_module import Structure
from research.parallel.spmd.mesh import MeshConfig
from research.recipe.rewrites import rewritten

pytestmark = pytest.mark.quick_cases

WIDE = 37


def as_written(model, inputs):
    return model(inputs)


def compiled(model, inputs):
    parts = nnx.split(model)
    weights = nnx.state(model, nnx.Param)
    return rewritten(lambda: nnx.merge(*parts, copy=True)(inputs), Structure(model), weights)


def saved(model, inputs, call=as_written, **sizes):
    """Returns the abstract arrays that the forward pass keeps."""
    mesh = MeshConfig(data=1, **sizes)
    with jax.set_mesh(mesh.build(jax.devices()[: mesh.named_devices])):
        backward = jax.eval_shape(lambda m: jax.vjp(lambda m: call(m, inputs).sum(), m)[1], model)
    return jax.tree.leaves(backward)


@pytest.mark.parametrize(
    ("length", "remat", "mesh"),
    [
        (2048, "none", {"fsdp": 2}),
        (2048, "none", {"fsdp": 2, "context": 2}),
        (2048, "dots", {}),
        (256, "attention", {"fsdp": 2}),
    ],
)
def test_attention_keeps_neither_scores_nor_masks(length, remat, mesh):
    config = TransformerConfig(2, 4, 2, remat=remat, context_parallelism="gather")
    model = nnx.eval_shape(lambda: config.build(Specification((length,), 2), nnx.Rngs(0)))
    arrays = saved(model, np.zeros((2, length), int), compiled, **mesh)
    assert max(array.size for array in arrays) < length**2


class Block(nnx.Module):
    def __init__(self, wrap, rngs):
        self.wrap, self.linear = wrap, nnx.Linear(4, 4, rngs=rngs)

    def __call__(self, x):
        matrix = np.linspace(0, 1, 4 * WIDE, dtype=np.float32).reshape(4, WIDE)
        return jnp.tanh(self.wrap(lambda x: jnp.sin(x @ matrix) @ matrix.T / WIDE)(self.linear(x)))


def stack(wrap, remat):
    return Blocks([Block(wrap, nnx.Rngs(seed)) for seed in range(2)], remat=remat)


def keeping_matmuls(function):
    return jax.checkpoint(function, policy=jax.checkpoint_policies.dots_saveable)


@pytest.mark.parametrize(("remat", "mesh"), [("none", {"fsdp": 2}), ("dots", {})])
@pytest.mark.parametrize(("wrap", "count"), [(jax.checkpoint, 0), (keeping_matmuls, 1)])
def test_a_users_checkpoint_keeps_what_its_policy_says(remat, mesh, wrap, count):
    arrays = saved(stack(wrap, remat), jnp.ones((2, 3, 4)), **mesh)
    assert sum(array.shape[-2:] == (3, WIDE) for array in arrays) == count


def test_the_gradients_are_those_without_checkpoints():
    gradient = jax.jit(jax.grad(lambda model: model(jnp.ones((2, 3, 4))).sum()))
    found, expected = gradient(stack(jax.checkpoint, "dots")), gradient(stack(jax.jit, "none"))
    for leaf, other in zip(jax.tree.leaves(found), jax.tree.leaves(expected), strict=True):
        np.testing.assert_allclose(leaf, other, rtol=1e-5)
