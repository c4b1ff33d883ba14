"""Runs the cuDNN attention of a user's module in a `shard_map`, as `attend_locally` runs ours.

Its rule for XLA's partitioner fails inside of pipelines, microbatches and replicas, and refuses a
split sequence.
"""

from collections.abc import Callable
from functools import partial
from typing import Any

import jax

from research.hosts.system import jax_internals
from research.parallel.compilation import AMPERE, HOPPER
from research.parallel.layout import axes_of_spec, partition_spec
from research.parallel.rewriting import Nesting, as_call

KERNELS = ("dot_product_attention_fwd_wrapper", "dot_product_attention_bwd_wrapper")
BIAS = 3  # its position among the operands, and among the gradients


def widest_head(capability: int) -> int:
    """Returns the largest head width that cuDNN trains at a major compute `capability` (0: none).

    The limits are those of the backward pass in cudnn-frontend 1.23, `SDPABackwardNode`. JAX also
    accepts 256 for the GPUs after the H100, but cuDNN refuses it.
    """
    if capability < AMPERE:
        return 0
    return 256 if capability == HOPPER else 128


def local_attention(equation: Any, _: Nesting) -> list[Any] | None:
    """Returns a call of cuDNN's attention that XLA can partition."""
    mesh = jax_internals.mesh_of(equation) if equation.primitive.name in KERNELS else None
    if mesh is None or not (
        mesh.auto_axes and (mesh.manual_axes or mesh.shape.get("context", 1) > 1)
    ):
        return None
    kernel = partial(equation.primitive.bind, **equation.params)
    head_axis = 1 if equation.params["layout"] else 2
    return [as_call(equation, partial(on_each_device, kernel, head_axis))]


def on_each_device(kernel: Callable[..., Any], head_axis: int, *operands: jax.Array) -> Any:
    """Returns `kernel(query, key, value, bias, ...)`, split by examples and by heads."""
    mesh, key = jax.sharding.get_abstract_mesh(), operands[1]
    batch, heads = partition_spec(("batch", "heads"), (len(key), key.shape[head_axis]), mesh, False)

    def spec(position: int, x: Any) -> jax.P:
        axis = 1 if position == BIAS or x.ndim == 3 else head_axis  # statistics have 3 dimensions
        names = {0: batch, axis: heads if x.ndim > 2 else None}
        return jax.P(*(names.get(n) if size > 1 else None for n, size in enumerate(x.shape)))

    def local(*parts: jax.Array) -> list[jax.Array]:
        results, split = kernel(*parts), axes_of_spec(inputs[BIAS])
        shared = tuple(a for a in axes_of_spec(jax.P(batch, heads)) if a not in split)
        return [*results[:BIAS], *jax.lax.psum(results[BIAS:], shared)]

    inputs = tuple(spec(*each) for each in enumerate(operands))
    outputs = [spec(*each) for each in enumerate(jax.eval_shape(kernel, *operands))]
    return jax.shard_map(
        local, in_specs=inputs, out_specs=outputs, axis_names={*mesh.auto_axes}, check_vma=False
    )(*operands)
