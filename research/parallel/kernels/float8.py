"""Matmuls whose factors have 8 bits, with one scale for each array.

Micikevicius et al. 2022, *FP8 formats for deep learning*, arXiv:2209.05433: weights and activations
have the format E4M3, and gradients E5M2. A scale comes from the array's current largest value, so
there is no state. It is a power of two, so the other examples of a batch change only which small
values underflow. XLA turns the scales and the matmul into one call of cuBLASLt. CPUs compute the
same roundings.
"""

import math
from collections.abc import Callable, Sequence
from functools import partial
from typing import NamedTuple

import jax
import jax.numpy as jnp
from jax.typing import DTypeLike

from research.errors import UserError
from research.parallel.spmd.compilation import HOPPER, compute_capability
from research.parallel.spmd.mesh import platform

SMALLEST = 128
"""Smallest side of a matrix that gets float8."""
Dot = Callable[..., jax.Array]
"""A product of two arrays that takes the keyword `precision`."""
EXPONENT_BITS = 0x7F800000
"""The bits of a float32 that hold its exponent."""


class Scaled(NamedTuple):
    """An array as the product of `values` with 8 bits and one `scale` in float32."""

    values: jax.Array
    scale: jax.Array


def check_float8() -> None:
    """Raises UserError if the accelerators of the current mesh cannot multiply float8."""
    if platform() != "cpu" and (platform() != "gpu" or compute_capability() < HOPPER):
        raise UserError("float8 needs NVIDIA's H100 or a later GPU: use bfloat16 on these devices")


def is_large(shape: Sequence[int], summed: Sequence[int]) -> bool:
    """Returns whether weights gain from float8. Thin ones, such as routers and adapters, do not."""
    inner = math.prod(shape[axis] for axis in summed)
    short, long = sorted((inner, math.prod(shape) // max(inner, 1)))
    return short >= max(SMALLEST, long // 16) and short % 16 == long % 16 == 0


@partial(jax.custom_vjp, nondiff_argnums=(0,))
def in_8_bits(dot: Dot, left: jax.Array, right: jax.Array) -> jax.Array:
    """Returns `dot(left, right)` for arrays of bfloat16. Its gradients use float8 too."""
    product, _ = _forward(dot, left, right)
    return product


def _forward(dot: Dot, *factors: jax.Array) -> tuple[jax.Array, list[Scaled]]:
    rounded = [_rounded(each, jnp.float8_e4m3fn) for each in factors]
    return dot(*map(_restored, rounded)), rounded


def _backward(dot: Dot, rounded: list[Scaled], gradient: jax.Array) -> tuple[jax.Array, jax.Array]:
    # With the default precision, cuBLASLt accumulates with fewer bits. That is safe only in the
    # forward pass: the gradient of a weight sums over all tokens.
    precise_dot = partial(dot, precision=(jax.lax.Precision.HIGHEST, jax.lax.Precision.HIGHEST))
    _, pullback = jax.vjp(precise_dot, *map(_restored, rounded))
    return pullback(_restored(_rounded(gradient, jnp.float8_e5m2)))


in_8_bits.defvjp(_forward, _backward)


def _rounded(x: jax.Array, dtype: DTypeLike) -> Scaled:
    """Returns `x` with the next power of two above the least scale at which it fits a `dtype`."""
    least = jnp.maximum(jnp.abs(x).max().astype(jnp.float32) / float(jnp.finfo(dtype).max), 2**-60)
    scale = 2 * (least.view(jnp.int32) & EXPONENT_BITS).view(jnp.float32)
    return Scaled((x.astype(jnp.float32) / scale).astype(dtype), scale)


def _restored(scaled: Scaled) -> jax.Array:
    return scaled.values.astype(jnp.bfloat16) * scaled.scale.astype(jnp.bfloat16)
