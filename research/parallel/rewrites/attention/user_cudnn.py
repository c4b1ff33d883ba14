"""Runs the cuDNN attention of a user's module in a `shard_map`, as `attend_locally` runs ours.

Its rule for XLA's partitioner fails inside of pipelines, microbatches and replicas, and refuses a
split sequence. So each device calls the kernel with its own examples and heads:

    o = attention q k v    ->    o = shard_map over the automatic axes: attention q k v

Where `context` splits the tokens, a plain call becomes our `Kernel`, which the devices divide.
"""

import math
from collections.abc import Callable, Sequence
from functools import partial

import jax
from jax.extend.core import JaxprEqn

from research.hosts.system import jax_internals
from research.parallel.dimensions.rules import shape
from research.parallel.jaxprs.rewriting import Nesting, as_call
from research.parallel.kernels.attention_division import divide
from research.parallel.kernels.attention_inputs import Band, Form, Operands, Terms
from research.parallel.kernels.attention_kernel import Kernel
from research.parallel.kernels.attention_trials import Call
from research.parallel.kernels.cudnn_attention import obstacle_to_cudnn
from research.parallel.rewrites.patterns import NearMiss, PatternGraph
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


def divide_over_context(graph: PatternGraph, call: JaxprEqn) -> str:
    """Lets the devices along `context` divide a user's own `call` of cuDNN. Returns its note."""
    options = call.params["call_jaxpr"].eqns[0].params  # of cuDNN's primitive in JAX's function
    query, _, value, *further = call.invars
    # The `layout` is 0 for [batch, tokens, heads, features], the only order that `Kernel` takes.
    has_option = any(options.get(name) for name in ("dropout_rate", "layout", "score_mod"))
    has_array = any(math.prod(shape(atom)) for atom in further)  # JAX passes empty ones for None
    mask_type = options["mask_type"].name
    band = Band(mask_type == "CAUSAL", options["sliding_window_length"])
    batch, num_queries, heads, width = shape(query)
    _, num_keys, key_heads, value_width = shape(value)
    is_aligned = num_queries == num_keys if band.is_causal else band.window is None
    is_band = mask_type in ("NO_MASK", "CAUSAL") and is_aligned
    if has_option or has_array or call.outvars[1:] or not is_band:
        raise NearMiss("it has a mask, a bias, dropout or another option of cuDNN")
    sizes = Call(
        batch=batch,
        heads=heads,
        key_heads=key_heads,
        queries=num_queries,
        keys=num_keys,
        width=width,
        is_causal=band.is_causal,
        has_window=band.window is not None,
        has_mask=False,
        value_width=None if value_width == width else value_width,
    )
    division = divide(sizes, band, is_fused=True)
    assert division is not None
    # The user has asked for the plain call, so only our forms of it get a trial.
    if division.is_balanced and obstacle_to_cudnn(division.on_device()):
        division = division.by_heads()
    if value_width != width and (reason := obstacle_to_cudnn(division.on_device())):
        raise NearMiss(f"cuDNN with values of another width {reason}")
    kernel = Kernel("cudnn", Form(options["scale"], band), division)

    def attend(*arrays: jax.Array) -> jax.Array:
        return kernel(Operands(*arrays), Terms())

    graph.replace([call], attend, call.invars[:3], call.outvars)
    return kernel.describe()
