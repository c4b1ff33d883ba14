"""Attention that each device computes by itself, for its own examples and heads.

cuDNN's attention brings its own rule for XLA's partitioner. That rule fails inside a `shard_map`
over some of the mesh's axes, which microbatches, pipelines and replicas use. A `shard_map` over all
other axes needs no rule.
"""

import math
from collections.abc import Callable

import jax
import jax.numpy as jnp

from research.parallel.layout import constrain, num_parts, partition_spec

AXES = ("batch", "sequence", "heads", None)


def attend_locally(
    attend: Callable[..., jax.Array],
    query: jax.Array,
    key: jax.Array,
    value: jax.Array,
    mask: jax.Array | None = None,
) -> jax.Array:
    """Returns `attend(query, key, value, mask=mask)`, for a mesh that does not split sequences.

    The arrays are [batch, sequence, heads, head_dim], and `mask` is [batch or 1, 1, queries, keys].
    """
    mesh = jax.sharding.get_abstract_mesh()
    axes = {*mesh.axis_names} - {*mesh.manual_axes}
    if not axes or mesh.size == 1:
        return attend(query, key, value, mask=mask)
    spec = partition_spec(AXES, query.shape, mesh, strict=False)
    of_mask = jax.P() if mask is None or len(mask) == 1 else jax.P(spec[0])
    return jax.shard_map(
        lambda query, key, value, mask: attend(query, key, value, mask=mask),
        in_specs=(spec, spec, spec, of_mask),
        out_specs=spec,
        axis_names=axes,
        check_vma=False,
    )(query, heads_for_all_devices(key), heads_for_all_devices(value), mask)


def heads_for_all_devices(x: jax.Array) -> jax.Array:
    """Returns keys or values with copies of their heads, if there are fewer heads than devices."""
    copies = math.lcm(x.shape[2], num_parts("heads")) // x.shape[2]
    return x if copies == 1 else constrain(jnp.repeat(x, copies, axis=2), *AXES)
