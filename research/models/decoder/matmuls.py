"""Matmuls of activations and weights in fewer bits, and the sums that XLA fuses into matmuls.

Processors with AVX512-BF16 or AMX multiply bfloat16 faster than float32. `bfloat16_dot_general`
rounds both factors to bfloat16 and sums in float32, also for the gradients.

On GPUs, XLA fuses a layer's sums into matmuls: cuBLAS adds an array to a matmul without another
pass over memory. XLA only finds these cases if they are written as below. On other devices, the
functions for these sums change nothing. `research inspect --topology h200:1` lists the kernels that
remain. They are no rewrites, because they did not shorten the estimated step of plain Flax models.
"""

import math
import operator
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Any

import jax
import jax.numpy as jnp
from jax.experimental.layout import Layout, with_layout_constraint

from research.models.decoder.config import TransformerSettings
from research.models.wrapping.compute import shares_settings
from research.parallel.kernels.float8 import check_float8, in_8_bits, is_large
from research.parallel.spmd.compilation import processor
from research.parallel.spmd.layout import is_split
from research.parallel.spmd.mesh import platform
from research.parallel.spmd.sequence_parallel import splits_tokens

Factors = tuple[jax.Array, jax.Array]

BFLOAT16_INSTRUCTIONS = {"avx512_bf16", "amx_bf16"}


def with_chosen_matmuls(model: Any, mesh: jax.sharding.Mesh) -> Any:
    """Returns the config of a `model` with a type in place of --model.products auto.

    Only a single device gets bfloat16. Its rounding enlarges the differences between meshes, beyond
    what the law of layouts allows for gradients.
    """
    if not shares_settings(model) or model.products != "auto":
        return model
    is_one_cpu = mesh.devices.flat[0].platform == "cpu" and mesh.size == 1
    if is_one_cpu and not BFLOAT16_INSTRUCTIONS.isdisjoint(processor().split()):
        return replace(model, products="bfloat16")
    return replace(model, products="float32" if model.dtype == "float32" else None)


def dot_general_of(config: TransformerSettings) -> Callable[..., jax.Array]:
    """Returns the matmul for the linear layers of a transformer."""
    if config.products == "bfloat16":
        return bfloat16_dot_general
    if config.products == "float8":
        return float8_dot_general
    return jax.lax.dot_general


def float8_dot_general(
    left: jax.Array, right: jax.Array, numbers: jax.lax.DotDimensionNumbers, **_: object
) -> jax.Array:
    """Computes `jax.lax.dot_general` in float8, if the weights `right` are large."""
    check_float8()
    dot = partial(jax.lax.dot_general, dimension_numbers=numbers)
    (_left, summed), _batch = numbers
    return in_8_bits(dot, left, right) if is_large(right.shape, summed) else dot(left, right)


# Factors in bfloat16 ----------------------------------------------------------------------------


def bfloat16_dot_general(
    left: jax.Array, right: jax.Array, dimension_numbers: jax.lax.DotDimensionNumbers, **_: object
) -> jax.Array:
    """Contracts the last dimensions of `left` with the first of `right`, both rounded to bfloat16.

    The result has the type of `left`.
    """
    (contracted, _right), _batch = dimension_numbers
    count = len(contracted)
    rows = left.shape[:-count]
    outputs = right.shape[count:]
    inner = math.prod(right.shape[:count])
    merged = rows if is_split("sequence") else (math.prod(rows),)
    factors = left.reshape(*merged, inner), right.reshape(inner, -1)
    result = _rounded_matmul(*(factor.astype(jnp.float32) for factor in factors))
    return result.reshape(*rows, *outputs).astype(left.dtype)


def _contract(left: jax.Array, right: jax.Array, axes: int | tuple[int, int]) -> jax.Array:
    return jnp.tensordot(left, right, axes, preferred_element_type=jnp.float32)


@jax.custom_vjp
def _rounded_matmul(left: jax.Array, right: jax.Array) -> jax.Array:
    return _rounded_forward(left, right)[0]


def _rounded_forward(left: jax.Array, right: jax.Array) -> tuple[jax.Array, Factors]:
    left, right = left.astype(jnp.bfloat16), right.astype(jnp.bfloat16)
    return _contract(left, right, 1), (left, right)


def _rounded_backward(saved: Factors, gradient: jax.Array) -> Factors:
    # XLA would compute in float32 again with `right.T`, or with only a barrier around `columns`.
    left, right = saved
    gradient = gradient.astype(jnp.bfloat16)
    columns = jnp.moveaxis(left, -1, 0)
    if platform() == "cpu" and jax.sharding.get_abstract_mesh().size <= 1:  # or XLA would gather
        columns = with_layout_constraint(columns, Layout((0, 1)))
    return _contract(gradient, right, (-1, -1)), _contract(columns, gradient, left.ndim - 1)


_rounded_matmul.defvjp(_rounded_forward, _rounded_backward)


Three = tuple[jax.Array, jax.Array, jax.Array]


def on_rows(function: Callable[..., jax.Array], *arrays: jax.Array) -> jax.Array:
    """Returns `function(*arrays)`, for a function of each token in [batch, sequence, width].

    On a GPU, it gets matrices [batch · sequence, width], which is the shape of the matmuls around
    it. Otherwise XLA copies or transposes the residual stream in every layer. A split sequence
    keeps its shape, because merging it with the batch would send tokens to other devices.
    """
    if platform() != "gpu" or is_split("sequence") or splits_tokens():
        return function(*arrays)
    shape = arrays[0].shape
    return function(*(array.reshape(-1, shape[-1]) for array in arrays)).reshape(shape)


def add_residual(x: jax.Array, update: jax.Array) -> jax.Array:
    """Returns `x` + `update`, both [batch, sequence, width]."""
    return on_rows(operator.add, x, update)


def for_three_matmuls(x: jax.Array) -> Three:
    """Returns `x` three times. On a GPU, its gradients are summed as a + (b + c).

    XLA fuses a sum only into the matmul on its left, and only one sum into each matmul.
    """
    return _three_times(x) if platform() == "gpu" else (x, x, x)


@jax.custom_vjp
def _three_times(x: jax.Array) -> Three:
    return x, x, x


def _sum_from_the_right(_: None, gradients: Three) -> tuple[jax.Array]:
    first, second, third = gradients
    return (first + (second + third),)


_three_times.defvjp(lambda x: ((x, x, x), None), _sum_from_the_right)
