"""New arrays, and operations that only move or convert values."""

import math
from collections.abc import Sequence

import jax.numpy as jnp
import numpy as np
from jax import lax

from research.pytorch.operations.table import (
    Array,
    DType,
    Operand,
    Result,
    Scalar,
    along,
    cast,
    require,
    rule,
    wide_dtype,
)

Sizes = Sequence[int]


def _filled(value: Operand, result: Result) -> Array:
    return jnp.full(result.shape, cast(value, result.dtype))


rule("full")(lambda size, fill_value, dtype, result: _filled(fill_value, result))
rule("full_like")(lambda x, fill_value, dtype, result: _filled(fill_value, result))
rule("fill.Scalar", "fill.Tensor")(lambda x, value, result: _filled(value, result))
rule("scalar_tensor")(lambda s, dtype, result: _filled(s, result))
rule("eye")(lambda n, dtype, result: jnp.eye(n, dtype=result.dtype))
# An empty tensor may hold any values, and its layout in memory changes none.
rule("empty.memory_format")(lambda size, dtype, result: _filled(0, result))
rule("empty_strided")(lambda size, stride, dtype, result: _filled(0, result))
rule("empty_permuted")(lambda size, physical_layout, dtype, result: _filled(0, result))


@rule("arange.start_step")
def _arange(start: Scalar, end: Scalar, step: Scalar, dtype: DType, result: Result) -> Array:
    # The compiler reads masks from an iota, and would not see through an array of constants.
    numbers = lax.iota(wide_dtype(result.dtype), result.shape[0])
    if step != 1:
        numbers = numbers * cast(step, numbers.dtype)
    if start != 0:
        numbers = numbers + cast(start, numbers.dtype)
    return numbers.astype(result.dtype)


rule("alias", "clone")(lambda x: x)
rule("_to_copy")(lambda x, dtype, result: cast(x, result.dtype))
rule("copy")(lambda x, src: jnp.broadcast_to(cast(src, x.dtype), x.shape))
rule("view", "_unsafe_view")(lambda x, size, result: x.reshape(result.shape))
rule("expand")(lambda x, size, implicit, result: jnp.broadcast_to(x, result.shape))
rule("unsqueeze")(lambda x, dim: jnp.expand_dims(x, dim))
rule("squeeze.dim", "squeeze.dims")(lambda x, dim, result: x.reshape(result.shape))
rule("permute")(lambda x, dims: x.transpose(dims) if x.ndim else x)
rule("repeat")(lambda x, repeats: jnp.tile(x, repeats))
rule("flip")(lambda x, dims: jnp.flip(x, dims) if x.ndim else x)
rule("diagonal")(lambda x, offset, dim1, dim2: jnp.diagonal(x, offset, dim1, dim2))
rule("tril")(lambda x, diagonal: jnp.tril(x, diagonal))
rule("triu")(lambda x, diagonal: jnp.triu(x, diagonal))


@rule("view.dtype")
def _bitcast(x: Array, dtype: np.dtype, result: Result) -> Array:
    require(x.shape == result.shape and x.dtype.itemsize == dtype.itemsize, "dtypes of two sizes")
    return lax.bitcast_convert_type(x, dtype)


@rule("cat")
def _cat(tensors: Sequence[Array], dim: int, result: Result) -> Array:
    # PyTorch skips a tensor of shape [0] whatever the others' rank, as in an empty KV cache.
    parts = [cast(x, result.dtype) for x in tensors if x.size]
    return jnp.concatenate(parts, dim) if parts else _filled(0, result)


@rule("split_with_sizes")
def _split(x: Array, split_sizes: Sizes, dim: int) -> Sequence[Array]:
    return lax.split(x, split_sizes, dim % x.ndim)


@rule("slice.Tensor")
def _slice(x: Array, dim: int, start: int | None, end: int | None, step: int) -> Array:
    start, end, step = slice(start, end, step).indices(x.shape[dim])
    return lax.slice_in_dim(x, start, max(start, end), step, dim % x.ndim)


@rule("select.int")
def _select(x: Array, dim: int, index: int) -> Array:
    return lax.index_in_dim(x, index, dim % x.ndim, keepdims=False)


@rule("slice_scatter")
def _slice_scatter(
    x: Array, src: Array, dim: int, start: int | None, end: int | None, step: int
) -> Array:
    """Writes into a slice. A concatenation is easier to shard than a scatter."""
    start, end, step = slice(start, end, step).indices(x.shape[dim])
    src = cast(src, x.dtype)
    if step != 1:
        return x.at[along(dim, x, slice(start, end, step))].set(src)
    parts = [_slice(x, dim, 0, start, 1), src, _slice(x, dim, max(start, end), None, 1)]
    return jnp.concatenate([part for part in parts if part.size] or [x], dim)


@rule("constant_pad_nd")
def _pad(x: Array, pad: Sizes, value: Scalar) -> Array:
    """Pads, or crops where `pad` is negative. Its pairs begin with the last dimension."""
    widths = [(0, 0, 0)] * x.ndim
    for number in range(len(pad) // 2):
        widths[-1 - number] = (pad[2 * number], pad[2 * number + 1], 0)
    return lax.pad(x, cast(value, x.dtype), widths)


@rule("roll")
def _roll(x: Array, shifts: Sizes, dims: Sizes) -> Array:
    return jnp.roll(x, shifts, dims or None) if x.ndim else x


@rule("unfold")
def _unfold(x: Array, dimension: int, size: int, step: int, result: Result) -> Array:
    """Returns sliding windows, whose elements are a new last dimension."""
    if x.ndim == 0:
        return jnp.broadcast_to(x, result.shape)
    dimension %= x.ndim
    positions = step * jnp.arange(result.shape[dimension])[:, None] + jnp.arange(size)
    return jnp.moveaxis(x[along(dimension, x, positions)], dimension + 1, -1)


@rule("as_strided")
def _as_strided(x: Array, size: Sizes, stride: Sizes, storage_offset: int | None) -> Array:
    """Reads the memory of `x`. The capture has made sure that `x` is contiguous."""
    offset = storage_offset or 0
    last = offset + sum((length - 1) * step for length, step in zip(size, stride, strict=True))
    require(last < x.size or not math.prod(size), "a view that reaches beyond its tensor")
    positions = jnp.full(size, offset)
    for axis, step in enumerate(stride):
        positions += step * lax.broadcasted_iota(positions.dtype, size, axis)
    return x.reshape(-1)[positions]
