"""Gives convolutions with groups a form that XLA partitions rightly (JAX 0.10 to 0.12).

`vmap` makes a group of each example or model, as in MAML and DP-SGD. If devices split the groups,
XLA derives the result's sharding from the input's, but permutes its axes in the wrong direction.
The result is then wrong, without an error. Both directions agree if the two arrays have one layout:

    y = conv[CHWN -> HWNC] x k      ->      y = transpose (conv[CHWN -> CHWN] x k)

XLA also aborts, or is wrong, if devices split the channels within a group. So constraints keep each
group whole. Devices still split the examples of a grouped layer, such as ResNeXt's.

XLA aborts too if devices split the rows of a transposed convolution whose padding is negative, as
in U-Nets for periodic fields. So such a convolution computes its first rows, and then drops them.

A user's `vmap` may create the groups after all our passes, under the user's own `jit`. There,
`aligned_when_lowered` gives each convolution a primitive that survives JAX's transformations.
"""

import math
from collections.abc import Sequence
from functools import partial

import jax
from jax.extend.core import JaxprEqn, Primitive
from jax.interpreters import ad, batching, mlir

from research.base import Tree
from research.hosts.system import jax_internals
from research.parallel.jaxprs.rewriting import Nesting, call_rewritten, inlined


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
        x = _whole_along(x, group_axis)
        kernel = _whole_along(kernel, layout.rhs_spec[0])
        whole_axes.append(feature_axis)
    if has_batch_groups and not is_depthwise:
        whole_axes.append(batch_axis)
    if has_batch_groups and jax.__version_info__ < (0, 12):
        x = _over_all_or_none(x, feature_axis, devices)
        kernel = _over_all_or_none(kernel, layout.rhs_spec[1], devices)
    y = _whole_along(_bind(equation, x, kernel, **options), *whole_axes)
    return y.transpose(order)


def _whole_along(array: jax.Array, *axes: int) -> jax.Array:
    if not axes or jax.sharding.get_abstract_mesh().explicit_axes:  # these take no constraints
        return array
    names = [None if axis in axes else jax.P.UNCONSTRAINED for axis in range(array.ndim)]
    return jax.lax.with_sharding_constraint(array, jax.P(*names))


def _over_all_or_none(array: jax.Array, summed_axis: int, devices: int) -> jax.Array:
    """Splits an axis over all devices or none. The XLA of JAX 0.10 adds the partial sums of all
    devices, also of those that hold copies."""
    mesh = jax.sharding.get_abstract_mesh()
    split = tuple(name for name in mesh.auto_axes if mesh.shape[name] > 1)
    if len(split) < 2 or mesh.explicit_axes:
        return array
    if array.shape[summed_axis] % devices:
        return _whole_along(array, summed_axis)
    return jax.lax.with_sharding_constraint(array, jax.P(*[None] * summed_axis, split))


# Convolutions that JAX may still transform --------------------------------------------------------

_ALIGNED_LATER = Primitive("conv_general_dilated")
"""JAX's convolution, whose groups are aligned when it is lowered. Passes know it by its name."""
_convolution = jax.lax.conv_general_dilated_p.bind


def aligned_when_lowered(equation: JaxprEqn, _: Nesting) -> list[JaxprEqn] | None:
    """Returns a convolution that gets `aligned_groups` after any later `vmap` or derivative."""
    if equation.primitive is not jax.lax.conv_general_dilated_p:
        return None
    return [equation.replace(primitive=_ALIGNED_LATER)]


def _aligned(x: jax.Array, kernel: jax.Array, **options: object) -> jax.Array:
    return call_rewritten(partial(_convolution, x, kernel, **options), aligned_groups)


def _mapped(
    _: object, operands: Sequence[jax.Array], axes: Sequence[int | None], **options: object
) -> tuple[jax.Array, int | None]:
    if all(axis is None for axis in axes):
        return _ALIGNED_LATER.bind(*operands, **options), None
    convolve = jax.vmap(partial(_convolution, **options), tuple(axes))
    return call_rewritten(partial(convolve, *operands), aligned_when_lowered), 0


def _transposed(
    cotangent: jax.Array, *operands: jax.Array, **options: object
) -> list[jax.Array | None]:
    """Returns the cotangent of the one operand in which the convolution is linear here."""
    [linear] = [n for n, operand in enumerate(operands) if ad.is_undefined_primal(operand)]

    def convolve(operand: jax.Array) -> jax.Array:
        return _convolution(*operands[:linear], operand, *operands[linear + 1 :], **options)

    transpose = jax.linear_transpose(convolve, operands[linear].aval)
    cotangent = ad.instantiate_zeros(cotangent)
    [result] = call_rewritten(partial(transpose, cotangent), aligned_when_lowered)
    return [result if number == linear else None for number in range(len(operands))]


_ALIGNED_LATER.def_impl(_aligned)
_ALIGNED_LATER.def_effectful_abstract_eval(jax.lax.conv_general_dilated_p.abstract_eval)
mlir.register_lowering(_ALIGNED_LATER, mlir.lower_fun(_aligned, multiple_results=False))
batching.fancy_primitive_batchers[_ALIGNED_LATER] = _mapped
ad.primitive_transposes[_ALIGNED_LATER] = _transposed
ad.defjvp(
    _ALIGNED_LATER,
    lambda tangent, _, kernel, **options: _ALIGNED_LATER.bind(tangent, kernel, **options),
    lambda tangent, x, _, **options: _ALIGNED_LATER.bind(x, tangent, **options),
)
