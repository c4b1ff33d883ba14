"""Runs the cuDNN attention of a user's module in a `shard_map`, as `attend_locally` runs ours.

Its rule for XLA's partitioner fails inside of pipelines, microbatches and replicas, and refuses a
split sequence. So each device calls the kernel with its own examples and heads:

    o = attention q k v    ->    o = shard_map over the automatic axes: attention q k v
"""

from collections.abc import Callable, Sequence
from functools import partial

import jax
from jax.extend.core import JaxprEqn

from research.hosts.system import jax_internals
from research.parallel.jaxprs.rewriting import Nesting, as_call
from research.parallel.spmd.layout import axes_of_spec, partition_spec

KERNELS = ("dot_product_attention_fwd_wrapper", "dot_product_attention_bwd_wrapper")
BIAS = 3  # its position among the operands, and among the gradients


def local_attention(equation: JaxprEqn, _: Nesting) -> list[JaxprEqn] | None:
    """Returns a call of cuDNN's attention that XLA can partition."""
    if equation.primitive.name not in KERNELS:
        return None
    mesh = jax_internals.mesh_of(equation)
    rule_fails = mesh.manual_axes or mesh.shape.get("context", 1) > 1
    if not (mesh.auto_axes and rule_fails):
        return None
    kernel = partial(equation.primitive.bind, **equation.params)
    head_axis = 1 if equation.params["layout"] else 2
    return [as_call(equation, partial(on_each_device, kernel, head_axis))]


def on_each_device(
    kernel: Callable[..., Sequence[jax.Array]], head_axis: int, *operands: jax.Array
) -> list[jax.Array]:
    """Returns `kernel(query, key, value, bias, ...)`, split by examples and by heads."""
    mesh = jax.sharding.get_abstract_mesh()
    key = operands[1]  # it may have fewer heads than the query
    sizes = len(key), key.shape[head_axis]
    batch_axes, head_axes = partition_spec(("batch", "heads"), sizes, mesh, strict=False)

    def spec(position: int, x: jax.Array | jax.ShapeDtypeStruct) -> jax.P:
        axes = {0: batch_axes}
        if x.ndim > 2:
            # A bias, and the statistics [batch, heads, queries], do not follow the layout.
            axes[1 if position == BIAS or x.ndim == 3 else head_axis] = head_axes
        return jax.P(*(axes.get(n) if size > 1 else None for n, size in enumerate(x.shape)))

    def on_device(*parts: jax.Array) -> list[jax.Array]:
        results = kernel(*parts)
        # Devices that share a bias add up its gradient.
        bias_axes = axes_of_spec(in_specs[BIAS])
        all_axes = axes_of_spec(jax.P(batch_axes, head_axes))
        shared = tuple(axis for axis in all_axes if axis not in bias_axes)
        return [*results[:BIAS], *jax.lax.psum(results[BIAS:], shared)]

    in_specs = tuple(spec(position, x) for position, x in enumerate(operands))
    out_specs = [spec(position, x) for position, x in enumerate(jax.eval_shape(kernel, *operands))]
    return jax.shard_map(
        on_device,
        in_specs=in_specs,
        out_specs=out_specs,
        axis_names={*mesh.auto_axes},
        check_vma=False,
    )(*operands)
