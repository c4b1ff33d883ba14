"""Sums, extremes, norms, sorting and counting."""

import math
from collections.abc import Callable, Sequence

import jax
import jax.numpy as jnp
from jax import lax

from research.pytorch.operations.table import (
    Array,
    DType,
    Result,
    Scalar,
    cast,
    require,
    rule,
    wide_dtype,
    widened,
)

Dims = Sequence[int] | int | None
Pair = tuple[Array, Array]


def _axes(x: Array, dim: Dims) -> tuple[int, ...]:
    """Returns the axes of a reduction. No `dim` means all, and a scalar may name its axis 0."""
    if x.ndim == 0:
        return ()
    if isinstance(dim, int):
        return (dim,)
    return tuple(dim or range(x.ndim))


def _reduce(
    function: Callable[..., Array], x: Array, dim: Dims, keepdim: bool, result: Result
) -> Array:
    x = widened(cast(x, result.dtype))
    return function(x, _axes(x, dim), keepdims=keepdim).astype(result.dtype)


def _enter_with_dtype(function: Callable[..., Array], of_all: str, of_some: str) -> None:
    rule(of_all)(lambda x, dtype, result: _reduce(function, x, None, False, result))
    rule(of_some)(lambda x, dim, keepdim, dtype, result: _reduce(function, x, dim, keepdim, result))


_enter_with_dtype(jnp.sum, "sum", "sum.dim_IntList")
_enter_with_dtype(jnp.mean, "mean", "mean.dim")
_enter_with_dtype(jnp.prod, "prod", "prod.dim_int")

rule("max")(lambda x: x.max())
rule("min")(lambda x: x.min())
rule("amax")(lambda x, dim, keepdim: x.max(_axes(x, dim), keepdims=keepdim))
rule("amin")(lambda x, dim, keepdim: x.min(_axes(x, dim), keepdims=keepdim))
rule("any")(lambda x, result: x.any().astype(result.dtype))


@rule("any.dim", "any.dims")
def _any(x: Array, dim: Dims, keepdim: bool, result: Result) -> Array:
    axes = () if dim == [] else _axes(x, dim)  # unlike in a sum, an empty list means no axis
    return x.any(axes, keepdims=keepdim).astype(result.dtype)


@rule("logsumexp")
def _logsumexp(x: Array, dim: Dims, keepdim: bool, result: Result) -> Array:
    return _reduce(jax.nn.logsumexp, x, dim, keepdim, result)


@rule("argmax")
def _argmax(x: Array, dim: int | None, keepdim: bool) -> Array:
    return jnp.argmax(x, dim if x.ndim else None, keepdims=keepdim)


@rule("argmin")
def _argmin(x: Array, dim: int | None, keepdim: bool) -> Array:
    return jnp.argmin(x, dim if x.ndim else None, keepdims=keepdim)


def _with_values(x: Array, indices: Array, dim: int, keepdim: bool) -> Pair:
    """Returns an extreme and its index. Among equal values, only the first gets a gradient."""
    if x.ndim == 0:
        return x, indices
    values = jnp.take_along_axis(x, indices, dim)
    return (values, indices) if keepdim else (values.squeeze(dim), indices.squeeze(dim))


rule("max.dim")(lambda x, dim, keepdim: _with_values(x, _argmax(x, dim, True), dim, keepdim))
rule("min.dim")(lambda x, dim, keepdim: _with_values(x, _argmin(x, dim, True), dim, keepdim))


def _root(x: Array, order: float) -> Array:
    """Returns the root of a sum of powers. At 0, PyTorch's norms have the gradient 0, not NaN."""
    safe = jnp.where(x == 0, 1, x)
    return jnp.where(x == 0, 0, jnp.sqrt(safe) if order == 2 else safe ** (1 / order))


@rule("var.correction")
def _var(x: Array, dim: Dims, correction: float | None, keepdim: bool) -> Array:
    axes = _axes(x, dim)
    count = math.prod(x.shape[axis] for axis in axes)
    degrees_of_freedom = max(count - (1 if correction is None else correction), 0)
    wide = widened(x)
    squares = jnp.square(wide - wide.mean(axes, keepdims=True)).sum(axes, keepdims=keepdim)
    return (squares / degrees_of_freedom).astype(x.dtype)


@rule("std.correction")
def _std(x: Array, dim: Dims, correction: float | None, keepdim: bool) -> Array:
    return _root(_var(widened(x), dim, correction, keepdim), 2).astype(x.dtype)


@rule("var_mean.correction")
def _var_mean(x: Array, dim: Dims, correction: float | None, keepdim: bool) -> Pair:
    return _var(x, dim, correction, keepdim), x.mean(_axes(x, dim), keepdims=keepdim)


@rule("std_mean.correction")
def _std_mean(x: Array, dim: Dims, correction: float | None, keepdim: bool) -> Pair:
    return _std(x, dim, correction, keepdim), x.mean(_axes(x, dim), keepdims=keepdim)


@rule("linalg_vector_norm")
def _norm(x: Array, ord: float, dim: Dims, keepdim: bool, dtype: DType, result: Result) -> Array:
    require(ord >= 0, f"ord={ord}")
    axes = _axes(x, dim)
    magnitudes = cast(jnp.where(x == 0, 0, jnp.abs(x)), wide_dtype(result.dtype))
    if ord == math.inf:
        norm = magnitudes.max(axes, keepdims=keepdim, initial=0)
    elif ord == 0:
        norm = (magnitudes != 0).sum(axes, keepdims=keepdim)
    else:
        powers = jnp.square(magnitudes) if ord == 2 else magnitudes**ord
        norm = _root(powers.sum(axes, keepdims=keepdim), ord)
    return norm.astype(result.dtype)


def _accumulate(function: Callable[..., Array], x: Array, dim: int, result: Result) -> Array:
    x = widened(cast(x, result.dtype))
    return (function(x, dim) if x.ndim else x).astype(result.dtype)


rule("cumsum")(lambda x, dim, dtype, result: _accumulate(jnp.cumsum, x, dim, result))
rule("cumprod")(lambda x, dim, dtype, result: _accumulate(jnp.cumprod, x, dim, result))


@rule("sort")
def _sort(x: Array, dim: int, descending: bool) -> Pair:
    if x.ndim == 0:
        return x, jnp.zeros((), int)
    order = jnp.argsort(x, dim, descending=descending)
    # The rewrite of experts follows sorted rows through `x[order]`.
    return x[order] if x.ndim == 1 else jnp.take_along_axis(x, order, dim), order


@rule("sort.stable")
def _stable_sort(x: Array, stable: bool | None, dim: int, descending: bool) -> Pair:
    """Sorts stably, which is also a valid order where that is not asked for."""
    return _sort(x, dim, descending)


@rule("topk")
def _topk(x: Array, k: int, dim: int, largest: bool, sorted: bool) -> Pair:
    """Returns sorted values, which is also a valid order where that is not asked for."""
    if x.ndim == 0:
        return x, jnp.zeros((), int)
    if largest:
        values, indices = lax.top_k(x, k, axis=dim % x.ndim)
        return values, indices.astype(int)
    values, indices = (lax.slice_in_dim(y, 0, k, axis=dim % x.ndim) for y in _sort(x, dim, False))
    return values, indices


@rule("histc")
def _histc(x: Array, bins: int, min: Scalar, max: Scalar) -> Array:
    require(min != max, "a range that depends on the data")
    values = lax.stop_gradient(x).reshape(-1).astype(float)
    numbers = jnp.minimum(((values - min) * bins / (max - min)).astype(int), bins - 1)
    is_inside = (values >= min) & (values <= max)
    return jnp.bincount(jnp.where(is_inside, numbers, bins), length=bins).astype(x.dtype)


rule("reigen.bincount.default")(lambda x, result: jnp.bincount(x, length=result.shape[0]))


@rule("bucketize.Tensor")
def _bucketize(x: Array, boundaries: Array, out_int32: bool, right: bool, result: Result) -> Array:
    return jnp.searchsorted(boundaries, x, side="right" if right else "left").astype(result.dtype)
