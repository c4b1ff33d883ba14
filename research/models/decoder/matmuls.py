"""Matmuls of activations and weights in fewer bits.

Processors with AVX512-BF16 or AMX multiply bfloat16 faster than float32. `bfloat16_dot_general`
rounds both factors to bfloat16 and sums in float32, also for the gradients.
"""

import math
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from flax import nnx
from jax.experimental.layout import Layout, with_layout_constraint

from research.base.file_status import exists
from research.models.decoder.config import TransformerSettings
from research.models.wrapping.compute import shares_settings
from research.parallel.kernels.float8 import check_float8, in_8_bits, is_large
from research.parallel.spmd.layout import is_split
from research.parallel.spmd.mesh import platform

Factors = tuple[jax.Array, jax.Array]

BFLOAT16_INSTRUCTIONS = {"avx512_bf16", "amx_bf16"}


def processor() -> str:
    """Returns Linux's description of the processor, which names its instruction sets."""
    description = Path("/proc/cpuinfo")
    return description.read_text() if exists(description) else ""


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


def mark_float8_weights(block: nnx.Module) -> None:
    """Marks the matrices that `float8_dot_general` rounds, so that FSDP sends 8 bits of them."""
    for _, layer in nnx.iter_graph(block):
        if getattr(layer, "dot_general", None) is float8_dot_general:
            summed = range(np.size(layer.in_features))
            layer.kernel.set_metadata(in_float8=is_large(layer.kernel.shape, summed))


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
