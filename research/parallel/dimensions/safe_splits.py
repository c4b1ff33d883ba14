"""Keeps XLA from splitting an operation along an axis for which it is not known to be right.

XLA's propagation can bring any mesh axis to any axis of an array: `tensor` reaches the rows of an
image through a reshape, and `fsdp` those of a table of positions. So each operation that
`known_splits.py` does not list gets one of these forms, in the whole step and on every mesh:

    y = x[1::2]                ->   y = reshape(x, [n, 2])[:, 1]
    y = x with zeros between   ->   y = reshape(pad(x[:, None]), [2 n])
    y = pad(x, -1, 1)          ->   y = pad(x[1:], 0, 1)
    y = update(x, rows, i)     ->   y = update(x, rows, clamp(0, i, last start))
    y = max_pool(x)            ->   y = the first maximum of shifted copies of x     (on `context`)
    y = f(x)                   ->   y = whole(f(whole(x)))

`whole` is a constraint that leaves all other axes to XLA. It costs nothing where XLA would not have
split that axis. A primitive that `rules.py` does not know, such as a Pallas kernel or a callback,
brings its own lowering, and stays as it is.
"""

import math
from collections.abc import Callable, Collection
from functools import partial
from typing import NamedTuple

import jax
import jax.numpy as jnp
from jax import lax
from jax.extend.core import JaxprEqn

from research.errors import UserError
from research.hosts.system import jax_internals
from research.parallel.dimensions.known_splits import ALWAYS_KNOWN, Crossing, whole_axes
from research.parallel.dimensions.rules import RULES, WINDOWS, Dimensions, rule_of, shape
from research.parallel.jaxprs.primitives import ELEMENTWISE
from research.parallel.jaxprs.rewriting import Nesting, inlined, is_float
from research.parallel.jaxprs.running import bind
from research.parallel.spmd.layout import axes_of_dimension, constrain_only

STAYS_SPLIT = "stays_split"
"""The scope of a window that is known to be right on `context`. Its derivatives inherit it."""
RUNS_WHOLE = "runs_whole"
"""The scope of an operation that runs whole, by which a profile shows its cost."""

_WITH_WINDOWS = "conv_general_dilated", *WINDOWS
_COMMON = {"broadcast_in_dim", "dot_general", "reduce_max", "reduce_sum", "squeeze", "transpose"}
"""Frequent primitives that need no axis whole. To skip them saves most of this pass's time."""
_DOUBTFUL = RULES.keys() - ELEMENTWISE - ALWAYS_KNOWN - _COMMON


class _WholeAxes(NamedTuple):
    """The axes along which an operation needs several positions at once, for each of its arrays."""

    operands: list[list[int]]
    results: list[list[int]]


def safely_split(equation: JaxprEqn, _: Nesting) -> list[JaxprEqn] | None:
    """Returns an operation that is right however XLA shards its arrays, as is its derivative."""
    if equation.primitive.name == "sharding_constraint":
        return _without_idle_axes(equation)
    if equation.primitive.name not in _DOUBTFUL:
        return None
    if STAYS_SPLIT in jax_internals.scopes_of(equation):
        return None
    return _made_safe(equation, split_axis=None)


def stays_split(crossing: Crossing, parts: int) -> bool:
    """Returns whether so many devices can split an operation, as it is or in a form of ours."""
    has_form = crossing.equation.primitive.name in _FORMS
    return has_form or crossing.is_known(parts) or _can_shift(crossing.equation, crossing.axis)


def split_along(equation: JaxprEqn, axis: int, parts: int) -> list[JaxprEqn]:
    """Returns a safe form of an operation that `stays_split`, if it is known that so many devices
    split this `axis` of its first operand."""
    if equation.primitive.name not in _WITH_WINDOWS:
        return [equation]  # `safely_split` needs no such knowledge
    if Crossing(equation, 0, axis).is_known(parts):
        split = jax_internals.in_scope(equation, STAYS_SPLIT)
        return _made_safe(split, axis) or [split]
    return _computed_by(partial(_pool_by_shifts, equation, axis), equation)


def _made_safe(equation: JaxprEqn, split_axis: int | None) -> list[JaxprEqn] | None:
    """Returns None if the operation is safe as it is. The `split_axis` is known to be right."""
    mesh = jax_internals.mesh_of(equation)
    devices = math.prod(mesh.shape[axis] for axis in mesh.auto_axes)
    if mesh.explicit_axes:  # there, the types state every sharding, and no form can change it
        _check_explicit_splits(equation)
        return None
    if devices == 1:
        return None
    axes = _whole_axes_of(equation, split_axis)
    unknown = _unknown_axes(equation, axes, devices)
    if not unknown:
        return None
    if form := _FORMS.get(equation.primitive.name):
        return _computed_by(partial(form, equation, unknown), equation)
    if split_axis is None:
        equation = jax_internals.in_scope(equation, RUNS_WHOLE)
    return _computed_by(partial(_whole, equation, axes), equation)


def _check_explicit_splits(equation: JaxprEqn) -> None:
    """Raises UserError if the type of a window's input splits an axis that XLA may get wrong."""
    if equation.primitive.name not in _WITH_WINDOWS:
        return
    sharding = equation.invars[0].aval.sharding  # type: ignore[attr-defined]
    for axis in _whole_axes_of(equation, None).operands[0]:
        entry = sharding.spec[axis] if axis < len(sharding.spec) else None
        parts = math.prod(sharding.mesh.shape[name] for name in axes_of_dimension(entry))
        if parts > 1 and not Crossing(equation, 0, axis).is_known(parts):
            raise UserError(
                f"explicit axes split axis {axis} of the input of {equation.primitive.name}, whose "
                "gradient XLA may then compute wrongly: `reshard` that axis to None before it, or "
                "use `with_sharding_constraint` in the place of explicit axes"
            )


def _computed_by(function: Callable[..., object], equation: JaxprEqn) -> list[JaxprEqn]:
    with jax_internals.tracking_variation(equation):
        return inlined(equation, function, equation.invars, equation.outvars)


def _whole_axes_of(equation: JaxprEqn, split_axis: int | None) -> _WholeAxes:
    """Leaves out the `split_axis` of a window's input, and the same axis of its result."""
    if equation.primitive.name == "conv_general_dilated":  # it has no rule with batch groups
        of_input, of_kernel, of_result = equation.params["dimension_numbers"]
        spatial = [number for number in range(2, len(of_input)) if of_input[number] != split_axis]
        operands = [[of_input[number] for number in spatial], [*of_kernel[2:]]]
        results = [[of_result[number] for number in spatial]]
        return _WholeAxes(operands, results)
    rule = rule_of(equation)
    if rule is None:
        return _WholeAxes([], [])

    def axes_of(dimensions: Dimensions) -> list[int]:
        return [axis for axis in whole_axes(dimensions) if axis != split_axis]

    return _WholeAxes([*map(axes_of, rule.operands)], [*map(axes_of, rule.results)])


def _unknown_axes(equation: JaxprEqn, axes: _WholeAxes, devices: int) -> set[int]:
    """Returns the axes of operands that XLA may split wrongly. What is known for all `devices` is
    known for a part of them too, whose shards are larger, and as equal."""
    if equation.primitive.name in _WITH_WINDOWS:
        # The conditions describe a forward pass, but this window may belong to a gradient.
        return set() if _is_plain_window(equation) else {*axes.operands[0]}
    has_form = equation.primitive.name in _FORMS
    return {
        axis
        for operand, of_operand in enumerate(axes.operands[:1] if has_form else axes.operands)
        for axis in of_operand
        if not Crossing(equation, operand, axis).is_known(devices)
    }


def _is_plain_window(equation: JaxprEqn) -> bool:
    """Returns whether a window is a sum without strides and dilations. Its derivatives are too."""
    options = equation.params
    if equation.primitive.name == "conv_general_dilated":
        steps = *options["window_strides"], *options["lhs_dilation"], *options["rhs_dilation"]
        kernel = shape(equation.invars[1])
        sizes = [kernel[axis] for axis in options["dimension_numbers"].rhs_spec[2:]]
    elif equation.primitive.name == "reduce_window_sum":
        steps = *options["window_strides"], *options["base_dilation"], *options["window_dilation"]
        sizes = options["window_dimensions"]
    else:
        return False
    paddings = zip(options["padding"], sizes, strict=True)
    pads_within_window = all(0 <= width < size for widths, size in paddings for width in widths)
    return pads_within_window and all(step == 1 for step in steps)


def _without_idle_axes(constraint: JaxprEqn) -> list[JaxprEqn] | None:
    """Drops the mesh axes that leave nothing to split: 4 rows on 2 × 4 devices need only the 4.

    XLA can be wrong, or end the process, when it moves such an array to another sharding.
    """
    sharding = constraint.params["sharding"]
    if not isinstance(sharding, jax.NamedSharding):
        return None
    sizes = sharding.mesh.shape
    entries = [*sharding.spec]
    for axis, (entry, length) in enumerate(zip(entries, shape(constraint.invars[0]), strict=False)):
        names = () if entry is jax.P.UNCONSTRAINED else axes_of_dimension(entry)
        kept = [*names]
        for name in names:
            if sizes[name] > 1 and math.prod(sizes[each] for each in kept) >= sizes[name] * length:
                kept.remove(name)
        if len(kept) < len(names):
            entries[axis] = tuple(kept) or None
    if entries == [*sharding.spec]:
        return None
    spec = sharding.spec.update(partitions=entries)
    return [constraint.replace(params=constraint.params | {"sharding": sharding.update(spec=spec)})]


# Running whole ------------------------------------------------------------------------------------


def _whole(equation: JaxprEqn, axes: _WholeAxes, *operands: jax.Array) -> list[jax.Array]:
    """Computes an operation on arrays in which none of these `axes` is split."""
    results = bind(equation, [*map(unsplit, operands, axes.operands)])
    return [*map(unsplit, results, axes.results)]


def unsplit(array: jax.Array, axes: Collection[int]) -> jax.Array:
    """Returns an `array` that no device splits along these `axes`. XLA shards the others."""
    if not axes or jax.sharding.get_abstract_mesh().explicit_axes:  # these take no constraints
        return array
    return constrain_only(array, dict.fromkeys(axes, ()))


# Slices -------------------------------------------------------------------------------------------


def _slice_by_reshapes(equation: JaxprEqn, axes: Collection[int], x: jax.Array) -> jax.Array:
    """Computes `x[1:6:2]` as the second column of [[x0, x1], [x2, x3], [x4, x5]]."""
    starts = [*equation.params["start_indices"]]
    limits = [*equation.params["limit_indices"]]
    strides = [*equation.params["strides"]]
    for axis in axes:
        length = shape(equation.outvars[0])[axis]
        stride = strides[axis]
        first_row = starts[axis] - starts[axis] % stride  # so that `x[1::2]` keeps its shards
        x = _rows(x, axis, first_row, first_row + length * stride)
        x = x.reshape(*x.shape[:axis], length, stride, *x.shape[axis + 1 :])
        x = lax.index_in_dim(x, starts[axis] - first_row, axis + 1, keepdims=False)
        starts[axis] = 0
        limits[axis] = length
        strides[axis] = 1
    return lax.slice(x, starts, limits, strides)


def _pad_by_reshapes(
    equation: JaxprEqn, axes: Collection[int], x: jax.Array, fill: jax.Array
) -> jax.Array:
    """Computes [x0, 0, x1, 0, x2] from [[x0, 0], [x1, 0], [x2, 0]], and cuts rows off by slices."""
    padding = [*equation.params["padding_config"]]
    for axis in axes:
        low, high, interior = padding[axis]
        if interior and x.shape[axis]:
            before = min(max(low, 0), interior)  # so that an upsampling keeps its shards
            after = interior - before
            columns = _padded(jnp.expand_dims(x, axis + 1), axis + 1, before, after, fill)
            x = lax.collapse(columns, axis, axis + 2)
            low -= before
            high -= after
        x = _padded(x, axis, low, high, fill)
        padding[axis] = 0, 0, 0
    return lax.pad(x, fill, padding)


def _with_clamped_starts(
    equation: JaxprEqn, axes: Collection[int], x: jax.Array, *others: jax.Array
) -> jax.Array:
    """JAX moves a window into its array, and XLA's partitioner forgets that for an update."""
    is_update = equation.primitive.name == "dynamic_update_slice"
    window = shape(equation.invars[1] if is_update else equation.outvars[0])
    operands = [x, *others]
    for axis in axes:
        start = operands[axis - x.ndim]
        last = min(x.shape[axis] - window[axis], jnp.iinfo(start.dtype).max)
        operands[axis - x.ndim] = lax.clamp(start.dtype.type(0), start, start.dtype.type(last))
    return equation.primitive.bind(*operands, **equation.params)


def _rows(x: jax.Array, axis: int, start: int, limit: int) -> jax.Array:
    """Returns these rows of `x`, with zeros for those beyond its end."""
    return _padded(x, axis, -start, limit - x.shape[axis], lax.full_like(x, 0, shape=()))


def _padded(x: jax.Array, axis: int, low: int, high: int, fill: jax.Array) -> jax.Array:
    """Adds rows at the two ends of an `axis`. A negative number removes rows."""
    length = x.shape[axis] + low + high
    start = min(max(-low, 0), x.shape[axis])
    limit = max(x.shape[axis] + min(high, 0), start)
    if limit - start < x.shape[axis]:
        x = lax.slice_in_dim(x, start, limit, axis=axis)
    if x.shape[axis] == length:
        return x
    padding = [(0, 0, 0)] * x.ndim
    before = min(max(low, 0), length)
    padding[axis] = before, length - before - x.shape[axis], 0
    return lax.pad(x, fill, padding)


_FORMS: dict[str, Callable[..., jax.Array]] = {
    "dynamic_slice": _with_clamped_starts,
    "dynamic_update_slice": _with_clamped_starts,
    "pad": _pad_by_reshapes,
    "slice": _slice_by_reshapes,
}
"""`form(equation, unknown axes, *operands)` computes an operation by known ones."""


# Max pooling --------------------------------------------------------------------------------------


def _can_shift(equation: JaxprEqn, axis: int) -> bool:
    """Returns whether `_pool_by_shifts` computes an operation along this `axis`."""
    if equation.primitive.name not in ("reduce_window_max", "reduce_window_min"):
        return False
    options = equation.params
    is_dilated = {*options["base_dilation"], *options["window_dilation"]} != {1}
    low, _ = options["padding"][axis]
    has_own_row = 0 <= low < options["window_dimensions"][axis]
    return is_float(equation.invars[0]) and has_own_row and not is_dilated


def _pool_by_shifts(pooling: JaxprEqn, axis: int, x: jax.Array) -> jax.Array:
    """Computes a max or min pooling one axis after another, and `axis` by shifted copies of `x`.

    JAX gives the gradient of a window to its first maximum, in the order of the rows. That is the
    first maximum of the first row that has one, so the last axes go first.
    """
    x = _pool_along(pooling, range(axis + 1, x.ndim), x)
    x = _shifted_extreme(pooling, axis, x)
    return _pool_along(pooling, range(axis), x)


def _pool_along(pooling: JaxprEqn, axes: Collection[int], x: jax.Array) -> jax.Array:
    options = dict(pooling.params)
    for name, neutral in {"window_dimensions": 1, "window_strides": 1, "padding": (0, 0)}.items():
        entries = enumerate(options[name])
        options[name] = tuple(entry if axis in axes else neutral for axis, entry in entries)
    has_windows = {*options["window_dimensions"], *options["window_strides"]} != {1}
    if not (has_windows or any(map(any, options["padding"]))):
        return x
    return pooling.primitive.bind(x, **options)


def _shifted_extreme(pooling: JaxprEqn, axis: int, x: jax.Array) -> jax.Array:
    """All arrays keep the shards of `x`, so devices exchange only the rows that a shift moves.

    Windows double their size in each step. One of 13 rows has 7 up to its middle, from windows of
    2, 4 and 7, and as many from there on.
    """
    size = pooling.params["window_dimensions"][axis]
    stride = pooling.params["window_strides"][axis]
    low, _ = pooling.params["padding"][axis]
    is_max = pooling.primitive.name == "reduce_window_max"
    worst = lax.full_like(x, -jnp.inf if is_max else jnp.inf, shape=())
    rows = shape(pooling.outvars[0])[axis] * stride
    x = _padded(x, axis, 0, max(rows - x.shape[axis], 0), worst)

    def first_best(earlier: jax.Array, later: jax.Array) -> jax.Array:
        stays = earlier >= later if is_max else earlier <= later
        return lax.select(stays | jnp.isnan(earlier), earlier, later)

    ending_here = x
    for shift in _doublings(low + 1):
        ending_here = first_best(_padded(ending_here, axis, shift, -shift, worst), ending_here)
    starting_here = x
    for shift in _doublings(size - low):
        starting_here = first_best(
            starting_here, _padded(starting_here, axis, -shift, shift, worst)
        )
    return lax.slice_in_dim(first_best(ending_here, starting_here), 0, rows, stride, axis)


def _doublings(size: int) -> list[int]:
    """Returns the rows by which a window of one row grows to this `size`: 1, 2 and 3 for 7."""
    shifts = []
    covered = 1
    while covered < size:
        shifts.append(min(covered, size - covered))
        covered += shifts[-1]
    return shifts
