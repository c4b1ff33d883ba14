"""Gathers and scatters. A float that is read beyond the end is NaN, on which `guards.py` relies."""

from collections.abc import Sequence

import jax.numpy as jnp
from jax import lax

from research.base import Tree
from research.pytorch.operations.table import (
    Array,
    Operand,
    Result,
    Scalar,
    along,
    cast,
    raise_unless,
    require,
    rule,
)

Indices = Sequence[Array | None]


def _subscript(indices: Indices) -> tuple[Tree, ...]:
    return tuple(slice(None) if index is None else index for index in indices)


def _is_mask(index: Array | None) -> bool:
    return index is not None and index.dtype in (jnp.bool_, jnp.uint8)


@rule("embedding")
def _embedding(
    weight: Array, indices: Array, padding_idx: int, scale_grad_by_freq: bool, sparse: bool
) -> Array:
    """Looks up rows. `sparse` only says how PyTorch stores the gradient."""
    require(not scale_grad_by_freq, "scale_grad_by_freq=True")
    rows = jnp.take(weight, indices, axis=0)
    if padding_idx < 0:
        return rows
    return jnp.where((indices == padding_idx)[..., None], lax.stop_gradient(rows), rows)


@rule("index.Tensor", "_unsafe_index.Tensor")
def _index(x: Array, indices: Indices) -> Array:
    require(not any(map(_is_mask, indices)), "a boolean index")
    return x.at[_subscript(indices)].get(mode="fill")


@rule("index_select")
def _index_select(x: Array, dim: int, index: Array) -> Array:
    return x.at[along(dim, x, index.reshape(-1))].get(mode="fill") if x.ndim else x


@rule("index_put")
def _index_put(x: Array, indices: Indices, values: Array, accumulate: bool) -> Array:
    values = cast(values, x.dtype)
    if any(map(_is_mask, indices)):
        return _put_where(x, indices, values, accumulate)
    target = x.at[_subscript(indices)]
    return target.add(values) if accumulate else target.set(values)


def _put_where(x: Array, indices: Indices, values: Array, accumulate: bool) -> Array:
    """Computes `x[mask] = values`, if all selected places get the same values."""
    masks = [(axis, index) for axis, index in enumerate(indices) if index is not None]
    require(len(masks) == 1, "a boolean index beside other indices")
    [(axis, mask)] = masks
    trailing = x.ndim - axis - mask.ndim
    leading = max(values.ndim - trailing, 0)
    is_shared = all(size == 1 for size in values.shape[:leading])
    require(is_shared, "a boolean index and a value for each selected element")
    values = values.reshape(values.shape[leading:])
    mask = mask.reshape(*mask.shape, *[1] * trailing)
    return jnp.where(mask, x + values if accumulate else values, x)


@rule("one_hot")
def _one_hot(x: Array, num_classes: int, result: Result) -> Array:
    return (x[..., None] == jnp.arange(num_classes)).astype(result.dtype)


@rule("masked_scatter")
def _masked_scatter(x: Array, mask: Array, source: Array) -> Array:
    """Fills the selected places with the first elements of `source`."""
    x, mask = jnp.broadcast_arrays(x, mask)
    if not source.size:
        return x
    positions = jnp.cumsum(mask.reshape(-1)) - 1
    return jnp.where(mask, source.reshape(-1)[positions].reshape(x.shape), x)


@rule("gather")
def _gather(x: Array, dim: int, index: Array, sparse_grad: bool) -> Array:
    """Gathers along `dim`. `sparse_grad` only says how PyTorch stores the gradient."""
    if not index.size:
        return jnp.zeros(index.shape, x.dtype)
    x = jnp.atleast_1d(x)
    sizes = list(index.shape or [1])  # the index may be smaller than x in the other dimensions
    sizes[dim] = x.shape[dim]
    x = lax.slice(x, [0] * x.ndim, sizes)
    return jnp.take_along_axis(x, jnp.atleast_1d(index), dim).reshape(index.shape)


def _scattered(x: Array, dim: int, index: Array, source: Operand, method: str) -> Array:
    """Returns `x` after `x[i, index[i, j]] = source[i, j]` for `dim` 1, or after another `method`
    of `x.at[...]`."""
    if not index.size:
        return x
    index = jnp.atleast_1d(index)
    source = cast(source, x.dtype)
    if source.ndim:
        source = lax.slice(source, [0] * index.ndim, index.shape)
    places = list(jnp.indices(index.shape, sparse=True))
    places[dim] = index
    update = getattr(jnp.atleast_1d(x).at[tuple(places)], method)
    return update(source).reshape(x.shape)


@rule("scatter.src")
def _scatter(x: Array, dim: int, index: Array, src: Array) -> Array:
    return _scattered(x, dim, index, src, "set")


@rule("scatter.value")
def _scatter_value(x: Array, dim: int, index: Array, value: Scalar) -> Array:
    return _scattered(x, dim, index, value, "set")


@rule("scatter_add")
def _scatter_add(x: Array, dim: int, index: Array, src: Array) -> Array:
    return _scattered(x, dim, index, src, "add")


@rule("scatter_reduce.two")
def _scatter_reduce(
    x: Array, dim: int, index: Array, src: Array, reduce: str, include_self: bool
) -> Array:
    require(reduce in ("sum", "mean", "amax", "amin"), f"reduce={reduce!r}")
    if reduce in ("amax", "amin"):
        if not include_self:
            is_float = jnp.issubdtype(x.dtype, jnp.floating)
            limits = (-jnp.inf, jnp.inf) if is_float else _integer_limits(x)
            x = _scattered(x, dim, index, limits[reduce == "amin"], "set")
        return _scattered(x, dim, index, src, reduce.removeprefix("a"))
    if not include_self:
        x = _scattered(x, dim, index, 0, "set")
    sums = _scattered(x, dim, index, src, "add")
    if reduce == "sum":
        return sums
    counts = _scattered(jnp.full(x.shape, int(include_self)), dim, index, 1, "add")
    counts = jnp.maximum(counts, 1).astype(x.dtype)
    return sums / counts if jnp.issubdtype(x.dtype, jnp.floating) else sums // counts


def _integer_limits(x: Array) -> tuple[int, int]:
    return jnp.iinfo(x.dtype).min, jnp.iinfo(x.dtype).max


@rule("reigen.unsort.default")
def _unsort(rows: Array, order: Array) -> Array:
    """Inverts `rows = x[order]`, in the form that the rewrite of experts knows."""
    return rows[jnp.argsort(order)]


# Checks -------------------------------------------------------------------------------------------


def _size(x: Array, dim: int) -> int:
    return x.shape[dim] if x.ndim else 1


def _is_valid(index: Array, x: Array, dim: int, wraps: bool) -> Array:
    size = _size(x, dim)
    lowest = -size if wraps else 0
    is_valid = (lowest <= index) & (index < size)
    raise_unless(is_valid, f"gets an index that is not between {lowest} and {size - 1}")
    return is_valid


rule("reigen.in_range.default")(lambda index, x, dim, wraps: _is_valid(index, x, dim, wraps).all())


@rule("reigen.checked_index.default")
def _checked_index(index: Array, x: Array, dim: int, wraps: bool) -> Array:
    """Moves bad indices beyond the end. JAX would count a negative one from there."""
    return jnp.where(_is_valid(index, x, dim, wraps), index, _size(x, dim))


@rule("reigen.check.default")
def _check(holds: Array, complaint: str) -> Array:
    raise_unless(holds, complaint)
    return holds


@rule("reigen.guarded.default")
def _guarded(x: Array, holds: Array) -> Array:
    """Returns `x`, or NaN. A product makes the gradient NaN too."""
    if not jnp.issubdtype(x.dtype, jnp.inexact):
        return x
    return x * jnp.where(holds, 1, jnp.nan).astype(x.dtype)
