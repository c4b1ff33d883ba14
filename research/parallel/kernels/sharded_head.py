"""An LM head on a mesh: its weights travel once, and its logits never do.

In a loop over chunks of tokens, XLA would gather the head for each chunk, and reduce each chunk's
gradient. So the head gets two leading dimensions, the *parts*, with an entry for each device that
has its own tokens. A device adds the gradients of its chunks to its own entry, and the parts are
summed once after the loop.

To look up the logit of a label, XLA would gather a split vocabulary. A masked sum needs only an
all-reduce of one number for each token.
"""

import math
from functools import partial

import jax
import jax.numpy as jnp
from jax.extend.core import JaxprEqn
from jax.lax import GatherScatterMode

from research.parallel.dimensions.rules import shape
from research.parallel.jaxprs.rewriting import is_float
from research.parallel.spmd.layout import (
    axes_of_dimension,
    axes_of_spec,
    constrain,
    num_parts,
    partition_spec,
)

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
    lambda parts, _, gradients: (_sum_over_parts(gradients),),
)


def _sum_over_parts(gradients: jax.Array) -> jax.Array:
    """Returns the sum of [parts, width, vocabulary], sharded like the head.

    XLA's partitioner would sum whole matrices over `data` and `fsdp` at once, and split afterwards.
    """
    if gradients.shape[:2] == (1, 1):
        return gradients[0, 0]
    mesh = jax.sharding.get_abstract_mesh()
    parts = partition_spec((*PARTS, None, "vocab"), gradients.shape, mesh, strict=False)
    (width,) = partition_spec(("embed",), gradients.shape[2:3], mesh, strict=False)
    scattered = tuple(axis for axis in axes_of_dimension(width) if axis in axes_of_spec(parts))
    others = tuple(axis for axis in axes_of_dimension(parts[0]) if axis not in scattered)
    sequence = tuple(axis for axis in axes_of_dimension(parts[1]) if axis not in scattered)

    def add(own: jax.Array) -> jax.Array:
        total = own[0, 0]
        if scattered:
            total = jax.lax.psum_scatter(total, scattered, tiled=True)
        # The barrier is for TPUs, as in `embedding_lookup.py`.
        return jax.lax.optimization_barrier(jax.lax.psum(jax.lax.psum(total, sequence), others))

    return jax.shard_map(
        add,
        in_specs=parts,
        out_specs=jax.P(scattered or None, parts[3]),
        axis_names={*axes_of_spec(parts)},
        check_vma=False,
    )(gradients)


# The logit of a label -----------------------------------------------------------------------------


def has_one_label_each(lookup: JaxprEqn) -> bool:
    """Returns whether a gather reads one float of each row, or a scatter adds to one."""
    if lookup.primitive.name not in ("gather", "scatter-add") or not is_float(lookup.invars[0]):
        return False
    tokens = shape(lookup.invars[0])[:-1]
    numbers = lookup.params["dimension_numbers"]
    if lookup.primitive.name == "gather":
        entries = shape(lookup.outvars[0])
        indexed = numbers.start_index_map
        index_axes = numbers.start_indices_batching_dims
    else:
        entries = shape(lookup.invars[2])
        indexed = numbers.scatter_dims_to_operand_dims
        index_axes = numbers.scatter_indices_batching_dims
    pairs = sorted(zip(index_axes, numbers.operand_batching_dims, strict=True))
    batched = [axis for _, axis in pairs if shape(lookup.invars[0])[axis] > 1]
    return (
        indexed == (len(tokens),)
        and batched == [axis for axis, size in enumerate(tokens) if size > 1]
        and math.prod(entries) == math.prod(tokens)
    )


def entries_at_labels(gather: JaxprEqn, logits: jax.Array, labels: jax.Array) -> jax.Array:
    """Returns the result of a `gather` that `has_one_label_each`, in the shape of the tokens."""
    is_chosen, is_in_range = _mask_of_labels(gather, logits, labels)
    entries = jnp.where(is_chosen, logits, 0).sum(-1)
    return as_gathered(gather, entries, is_in_range)


def as_gathered(gather: JaxprEqn, entries: jax.Array, is_in_range: jax.Array) -> jax.Array:
    """Returns the result of a `gather`, given the `entries` at its `nearest_indices`."""
    if gather.params["mode"] == GatherScatterMode.FILL_OR_DROP:
        fill = jnp.full_like(entries, gather.params["fill_value"])
        return jnp.where(is_in_range, entries, fill)
    # JAX reads the nearest entry for a label out of range, but drops its gradient.
    return jnp.where(is_in_range, entries, jax.lax.stop_gradient(entries))


def added_at_labels(
    scatter: JaxprEqn, logits: jax.Array, labels: jax.Array, terms: jax.Array
) -> jax.Array:
    """Returns the result of a `scatter` that `has_one_label_each`."""
    is_chosen, is_in_range = _mask_of_labels(scatter, logits, labels)
    terms = jnp.where(is_in_range, terms.reshape(is_in_range.shape), 0)
    return logits + jnp.where(is_chosen, terms[..., None], 0)


def _mask_of_labels(
    lookup: JaxprEqn, logits: jax.Array, labels: jax.Array
) -> tuple[jax.Array, jax.Array]:
    """Returns the nearest entry to each label as a mask, and whether the label means that entry."""
    *tokens, vocabulary = logits.shape
    nearest, is_in_range = nearest_indices(lookup, labels.reshape(tokens), vocabulary)
    return jnp.arange(vocabulary) == nearest[..., None], is_in_range


def nearest_indices(lookup: JaxprEqn, indices: jax.Array, size: int) -> tuple[jax.Array, jax.Array]:
    """Returns `indices` clipped to an axis of this `size`, and where a `lookup` means these."""
    nearest = jnp.clip(indices.astype(int), 0, size - 1)
    if lookup.params["mode"] == GatherScatterMode.CLIP:
        return nearest, jnp.ones_like(nearest, bool)
    return nearest, indices == nearest
