"""Convolutions, pooling and resizing of arrays [batch, channels, positions...]."""

import math
from collections.abc import Sequence
from functools import partial
from typing import NamedTuple

import jax.numpy as jnp
import numpy as np
from jax import lax

from research.pytorch.operations.layers import by_channel
from research.pytorch.operations.table import (
    Array,
    Result,
    along,
    cast,
    require,
    rule,
    widened,
)

Sizes = Sequence[int]


def _for_each_axis(sizes: Sizes, rank: int) -> list[int]:
    """Returns `rank` sizes. PyTorch lets a single one stand for all axes."""
    return list(sizes) * rank if len(sizes) == 1 else list(sizes)


@rule("convolution")
def _convolution(
    input: Array,
    weight: Array,
    bias: Array | None,
    stride: Sizes,
    padding: Sizes,
    dilation: Sizes,
    transposed: bool,
    output_padding: Sizes,
    groups: int,
) -> Array:
    rank = weight.ndim - 2
    stride, padding, dilation, output_padding = (
        _for_each_axis(sizes, rank) for sizes in (stride, padding, dilation, output_padding)
    )
    convolve = partial(lax.conv_general_dilated, rhs_dilation=dilation, feature_group_count=groups)
    if transposed:
        # It is a convolution of the dilated input with the mirrored kernel.
        inputs, outputs, *window = weight.shape  # all inputs, and the outputs of one group
        kernel = weight.reshape(groups, inputs // groups, outputs, *window).swapaxes(1, 2)
        kernel = kernel.reshape(groups * outputs, inputs // groups, *window)
        kernel = jnp.flip(kernel, range(2, weight.ndim))
        borders = [dilation[axis] * (window[axis] - 1) - padding[axis] for axis in range(rank)]
        widths = [(borders[axis], borders[axis] + output_padding[axis]) for axis in range(rank)]
        output = convolve(input, kernel, [1] * rank, widths, lhs_dilation=stride)
    else:
        output = convolve(input, weight, stride, [(width, width) for width in padding])
    return output if bias is None else output + by_channel(bias, output)


# Pooling ------------------------------------------------------------------------------------------


class _Windows(NamedTuple):
    """The windows of a pooling, with an entry for each dimension of its input."""

    sizes: list[int]
    strides: list[int]
    padding: list[tuple[int, int]]
    """The stated padding. At the end, it has whatever gives the recorded number of windows."""


def _windows(x: Array, output: Result, sizes: list[int], stride: Sizes, padding: Sizes) -> _Windows:
    """Returns the windows of a pooling. The shape of its `output` implements `ceil_mode`."""
    rank = len(sizes)
    leading = x.ndim - rank
    strides = [1] * leading + _for_each_axis(stride or sizes, rank)
    before = [0] * leading + _for_each_axis(padding, rank)
    sizes = [1] * leading + sizes
    widths = []
    for axis in range(x.ndim):
        covered = (output.shape[axis] - 1) * strides[axis] + sizes[axis]
        widths.append((before[axis], max(covered - x.shape[axis] - before[axis], 0)))
    return _Windows(sizes, strides, widths)


def _max_pool(
    rank: int,
    x: Array,
    kernel_size: Sizes,
    stride: Sizes,
    padding: Sizes,
    dilation: Sizes,
    ceil_mode: bool,
    result: tuple[Result, Result],
) -> tuple[Array, None]:
    require(set(dilation) == {1}, "a dilation")  # JAX has no derivative for it
    require(jnp.issubdtype(x.dtype, jnp.floating), "integers")
    windows = _windows(x, result[0], _for_each_axis(kernel_size, rank), stride, padding)
    return lax.reduce_window(x, cast(-np.inf, x.dtype), lax.max, *windows), None


def _average_pool(
    rank: int,
    x: Array,
    kernel_size: Sizes,
    stride: Sizes,
    padding: Sizes,
    ceil_mode: bool,
    count_include_pad: bool,
    divisor_override: int | None,
    result: Result,
) -> Array:
    require(jnp.issubdtype(x.dtype, jnp.floating), "integers")
    windows = _windows(x, result, _for_each_axis(kernel_size, rank), stride, padding)
    sums = lax.reduce_window(widened(x), 0.0, lax.add, *windows)
    if divisor_override:
        return (sums / divisor_override).astype(x.dtype)
    for axis in range(-rank, 0):
        # What `ceil_mode` adds beyond the stated padding never counts.
        before, _ = windows.padding[axis]
        border = before if count_include_pad else 0
        starts = np.arange(result.shape[axis]) * windows.strides[axis] - before
        ends = np.minimum(starts + windows.sizes[axis], x.shape[axis] + border)
        counts = ends - np.maximum(starts, -border)
        if len(set(counts)) == 1:
            sums = sums / int(counts[0])
        else:
            sums = sums / counts.reshape(-1, *[1] * (-1 - axis)).astype(sums.dtype)
    return sums.astype(x.dtype)


def _adaptive_average_pool(x: Array, output_size: Sizes, result: Result) -> Array:
    output = widened(x)
    for axis in range(x.ndim - len(output_size), x.ndim):
        old = x.shape[axis]
        new = result.shape[axis]
        if new == 1:
            output = output.mean(axis, keepdims=True)
        elif new != old:
            weights = np.zeros((new, old))
            for number in range(new):
                start = number * old // new
                end = math.ceil((number + 1) * old / new)
                weights[number, start:end] = 1 / (end - start)
            output = _mixed(output, axis, weights)
    return output.astype(x.dtype)


def _mixed(x: Array, axis: int, weights: np.ndarray) -> Array:
    """Returns weighted sums of the positions along an axis, for `weights` [new, old]."""
    # By default, accelerators would round the operands of this matmul.
    sums = jnp.tensordot(x, weights.astype(x.dtype), (axis, 1), precision=lax.Precision.HIGHEST)
    return jnp.moveaxis(sums, -1, axis)


for _rank in (2, 3):
    rule(f"max_pool{_rank}d_with_indices")(partial(_max_pool, _rank))
    rule(f"avg_pool{_rank}d")(partial(_average_pool, _rank))
    rule(f"adaptive_avg_pool{_rank}d", f"_adaptive_avg_pool{_rank}d")(_adaptive_average_pool)


# Resizing -----------------------------------------------------------------------------------------


def _step(old: int, new: int, scale_factors: Sequence[float] | None, axis: int) -> np.float32:
    """Returns the distance of two new positions in old ones, with PyTorch's rounding."""
    return np.float32(1 / scale_factors[axis - 2] if scale_factors else old / new)


@rule("upsample_nearest1d.vec", "upsample_nearest2d.vec", "upsample_nearest3d.vec")
def _upsample_nearest(
    input: Array, output_size: Sizes | None, scale_factors: Sequence[float] | None, result: Result
) -> Array:
    for axis in range(2, input.ndim):
        old = input.shape[axis]
        new = result.shape[axis]
        positions = np.arange(new, dtype=np.float32) * _step(old, new, scale_factors, axis)
        sources = np.minimum(positions.astype(int), old - 1)
        if new in (old, 2 * old) or np.array_equal(sources, np.arange(old).repeat(new // old)):
            input = jnp.repeat(input, new // old, axis)
        else:
            input = input[along(axis, input, sources)]
    return input


@rule("upsample_linear1d.vec", "upsample_bilinear2d.vec", "upsample_trilinear3d.vec")
def _upsample_linear(
    input: Array,
    output_size: Sizes | None,
    align_corners: bool,
    scale_factors: Sequence[float] | None,
    result: Result,
) -> Array:
    require(jnp.issubdtype(input.dtype, jnp.floating), "integers")
    output = widened(input)
    for axis in range(2, input.ndim):
        old = input.shape[axis]
        new = result.shape[axis]
        if new == old:
            continue
        if align_corners:
            positions = np.linspace(0, old - 1, new)
        else:
            positions = (np.arange(new) + 0.5) * _step(old, new, scale_factors, axis) - 0.5
        distances = np.abs(positions.clip(0, old - 1)[:, None] - np.arange(old))
        output = _mixed(output, axis, np.maximum(1 - distances, 0))
    return output.astype(input.dtype)
