"""An LM head on a mesh: its weights travel once, and its logits never do.

In a loop over chunks of tokens, XLA would gather the head for each chunk, and reduce each chunk's
gradient. So the head gets two leading dimensions, the *parts*, with an entry for each device that
has its own tokens. A device adds the gradients of its chunks to its own entry, and the parts are
summed once after the loop.
"""

from functools import partial

import jax
import jax.numpy as jnp

from research.parallel.spmd.layout import (
    axes_of_dimension,
    axes_of_spec,
    constrain,
    num_parts,
    partition_spec,
)
from research.parallel.spmd.mesh import summable

PARTS = ("batch", "sequence")
"""The logical axes of the two dimensions of parts."""


def parts_along(axis: str, size: int) -> int:
    """Returns the number of parts of a dimension. One that does not divide is not split."""
    return 1 if size % num_parts(axis) else num_parts(axis)


@partial(jax.custom_vjp, nondiff_argnums=(1,))
def copies_of_head(head: jax.Array, parts: tuple[int, int]) -> jax.Array:
    """Returns a `head` [width, vocabulary] as [parts, width, vocabulary], gathered over `fsdp`."""
    gathered = constrain(head, None, "vocab")
    return constrain(jnp.broadcast_to(gathered, (*parts, *head.shape)), *PARTS, None, "vocab")


copies_of_head.defvjp(
    lambda head, parts: (copies_of_head(head, parts), None),
    lambda parts, _, gradients: (sum_over_parts(gradients),),
)


def sum_over_parts(gradients: jax.Array) -> jax.Array:
    """Returns the sum of [parts, width, vocabulary], sharded like the head.

    XLA's partitioner would sum whole matrices over `data` and `fsdp` at once, and split afterwards.
    """
    if gradients.shape[:2] == (1, 1):
        return gradients[0, 0]
    mesh = jax.sharding.get_abstract_mesh()
    parts = partition_spec((*PARTS, None, "vocab"), gradients.shape, mesh, strict=False)
    (width,) = partition_spec(("embed",), gradients.shape[2:3], mesh, strict=False)
    batch, sequence = axes_of_dimension(parts[0]), axes_of_dimension(parts[1])
    scattered = width if width in batch else None

    def add(own: jax.Array) -> jax.Array:
        total = own[0, 0]
        if scattered:
            total = jax.lax.psum_scatter(total, scattered, tiled=True)
        others = tuple(axis for axis in batch if axis != scattered)
        # The barrier is for TPUs, as in `embedding_lookup.py`.
        return jax.lax.optimization_barrier(jax.lax.psum(jax.lax.psum(total, sequence), others))

    return jax.shard_map(
        add,
        in_specs=parts,
        out_specs=jax.P(scattered, parts[3]),
        axis_names={*axes_of_spec(parts)},
        check_vma=False,
    )(summable(gradients)).astype(gradients.dtype)
