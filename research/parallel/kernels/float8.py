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

import jax
import jax.numpy as jnp
from jax.extend.core import JaxprEqn

from research.errors import UserError
from research.parallel.jaxprs.rewriting import is_from
from research.parallel.spmd.compilation import HOPPER, compute_capability
from research.parallel.spmd.mesh import platform
from research.parallel.spmd.scaling import Scaled, restored, rounded

SMALLEST = 128
"""Smallest side of a matrix that gets float8."""
Dot = Callable[..., jax.Array]
"""A product of two arrays that takes the keyword `precision`."""


def check_float8() -> None:
    """Raises UserError if the accelerators of the current mesh cannot multiply float8."""
    if platform() != "cpu" and (platform() != "gpu" or compute_capability() < HOPPER):
        raise UserError("float8 needs NVIDIA's H100 or a later GPU: use bfloat16 on these devices")


def is_float8_matmul(equation: JaxprEqn) -> bool:
    """Returns whether `equation` is a call of `in_8_bits`."""
    is_custom = equation.primitive.name == "custom_vjp_call"
    return is_custom and is_from(equation.params["call_jaxpr"], __file__)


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
    scaled = [rounded(each, jnp.float8_e4m3fn) for each in factors]
    return dot(*map(restored, scaled)), scaled


def _backward(dot: Dot, scaled: list[Scaled], gradient: jax.Array) -> tuple[jax.Array, jax.Array]:
    # With the default precision, cuBLASLt accumulates with fewer bits. That is safe only in the
    # forward pass: the gradient of a weight sums over all tokens.
    precise_dot = partial(dot, precision=(jax.lax.Precision.HIGHEST, jax.lax.Precision.HIGHEST))
    _, pullback = jax.vjp(precise_dot, *map(restored, scaled))
    return pullback(restored(rounded(gradient, jnp.float8_e5m2)))


in_8_bits.defvjp(_forward, _backward)
