"""Ring attention reorders the tokens, and a loss must get each target with its own weight."""

import jax
import jax.numpy as jnp
import numpy as np
from flax import nnx

from research import TransformerConfig
from research.models import Specification
from research.parallel.spmd.mesh import MeshConfig
from research.recipe.objectives import arranged


def test_the_weights_of_tokens_follow_their_targets() -> None:
    config = TransformerConfig(layers=1, width=8, heads=2, context_parallelism="ring")
    module = nnx.eval_shape(lambda: config.build(Specification((8,), 8), nnx.Rngs(0)))
    targets = np.arange(8, dtype=np.int32)[None]
    with jax.set_mesh(MeshConfig(data=1, context=2).build(jax.devices()[:2])):
        batch = {"targets": jnp.asarray(targets), "weights": jnp.asarray(targets / 8)}
        rows = jax.jit(lambda batch: arranged(module, batch))(batch)
    assert not np.array_equal(rows["targets"], targets)
    np.testing.assert_array_equal(8 * np.asarray(rows["weights"]), rows["targets"])
