"""Gives convolutions with groups a form that XLA partitions rightly.

`vmap` makes a group of each example or model, as in MAML and DP-SGD. If devices split the groups,
XLA derives the result's sharding from the input's, but permutes its axes in the wrong direction.
The result is then wrong, without an error. Both directions agree if the two arrays have one layout:

    y = conv[CHWN -> HWNC] x k      ->      y = transpose (conv[CHWN -> CHWN] x k)

XLA also aborts, or is wrong, if devices split the channels within a group. So constraints keep each
group whole. Devices still split the examples of a grouped layer, such as ResNeXt's.

XLA aborts too if devices split the rows of a transposed convolution whose padding is negative, as
in U-Nets for periodic fields. So such a convolution computes its first rows, and then drops them.

A user's `vmap` may create the groups after all our passes, under the user's own `jit`. There,
`aligned_when_lowered` gives each convolution a stand-in that survives JAX's transformations.
"""

import math
from functools import partial

import jax
from jax.extend.core import JaxprEqn
from jax.interpreters import mlir

from research.base import Tree
from research.hosts.system import jax_internals
from research.parallel.dimensions.safe_splits import unsplit
from research.parallel.jaxprs.rewriting import Nesting, call_rewritten, inlined
from research.parallel.jaxprs.stand_ins import StandIn
from research.parallel.rewrites.operations.cpu_convolutions import fast_convolutions


def aligned_groups(equation: JaxprEqn, _: Nesting) -> list[JaxprEqn] | None:
    """Returns a grouped convolution with one layout for input and result, and with whole groups.
    No convolution keeps a negative padding before a dilated input."""
    if equation.primitive.name != "conv_general_dilated":
        return None
    has_groups = equation.params["feature_group_count"] * equation.params["batch_group_count"] > 1
    if not (has_groups or any(_cropped_rows(equation))):
        return None
    mesh = jax_internals.mesh_of(equation)
    devices = math.prod(size for axis, size in mesh.shape.items() if axis not in mesh.manual_axes)
    if devices == 1:
        return None
    convolve = partial(_bind, equation)
    if has_groups:
        convolve = partial(_convolve, equation, devices)
    return inlined(equation, convolve, equation.invars, equation.outvars)


def _cropped_rows(convolution: JaxprEqn) -> list[int]:
    """Returns how many first rows of the result a negative padding before a dilated input removes,
    for each spatial axis."""
    options = convolution.params
    axes = zip(options["padding"], options["lhs_dilation"], options["window_strides"], strict=True)
    return [
        math.ceil(-low / stride) if low < 0 and dilation > 1 else 0
        for (low, _), dilation, stride in axes
    ]


def _bind(convolution: JaxprEqn, x: jax.Array, kernel: jax.Array, **changes: Tree) -> jax.Array:
    """Computes a `convolution` with some `changes` of its options, and then crops its rows."""
    options = convolution.params | changes
    cropped = _cropped_rows(convolution)
    axes = zip(options["padding"], cropped, options["window_strides"], strict=True)
    options["padding"] = tuple((low + rows * stride, high) for (low, high), rows, stride in axes)
    y = convolution.primitive.bind(x, kernel, **options)
    for axis, rows in zip(options["dimension_numbers"].out_spec[2:], cropped, strict=True):
        if rows:
            y = jax.lax.slice_in_dim(y, rows, None, axis=axis)
    return y


def _convolve(equation: JaxprEqn, devices: int, x: jax.Array, kernel: jax.Array) -> jax.Array:
    options = dict(equation.params)
    layout = options["dimension_numbers"]
    options["dimension_numbers"] = layout._replace(out_spec=layout.lhs_spec)
    order = [layout.lhs_spec[layout.out_spec.index(axis)] for axis in range(x.ndim)]
    if stated := options["out_sharding"]:
        names = dict(zip(order, stated.spec, strict=False))
        options["out_sharding"] = stated.update(spec=jax.P(*map(names.get, range(x.ndim))))

    batch_axis, feature_axis, *_ = layout.lhs_spec
    has_batch_groups = options["batch_group_count"] > 1
    groups = options["batch_group_count"] * options["feature_group_count"]
    group_axis = batch_axis if has_batch_groups else feature_axis
    is_depthwise = groups == x.shape[group_axis] == kernel.shape[layout.rhs_spec[0]]
    whole_axes = []
    if groups % devices and not is_depthwise:  # a shard could end within a group
        x = unsplit(x, [group_axis])
        kernel = unsplit(kernel, [layout.rhs_spec[0]])
        whole_axes.append(feature_axis)
    if has_batch_groups:  # XLA may even split an axis of size 1, for a slice of a sharded kernel
        whole_axes.append(batch_axis)
    y = unsplit(_bind(equation, x, kernel, **options), whole_axes)
    return y.transpose(order)


# Convolutions that JAX may still transform --------------------------------------------------------

_ALIGNED_LATER = StandIn(jax.lax.conv_general_dilated_p, is_linear=(True, True))


def aligned_when_lowered(equation: JaxprEqn, _: Nesting) -> list[JaxprEqn] | None:
    """Returns a convolution that gets `aligned_groups` after any later `vmap` or derivative."""
    if equation.primitive.name != _ALIGNED_LATER.name:  # an inner program has stand-ins already
        return None
    return [equation.replace(primitive=_ALIGNED_LATER)]


def _aligned(x: jax.Array, kernel: jax.Array, **options: object) -> jax.Array:
    convolve = partial(_ALIGNED_LATER.original.bind, x, kernel, **options)
    return call_rewritten(convolve, aligned_groups, fast_convolutions)


_ALIGNED_LATER.def_impl(_aligned)
mlir.register_lowering(_ALIGNED_LATER, mlir.lower_fun(_aligned, multiple_results=False))
