"""Arrays with 8 bits and one scale, for the matmuls in float8 and the messages that feed them."""

from typing import NamedTuple

import jax
import jax.numpy as jnp
from jax.typing import DTypeLike

FRACTION_BITS = 0x007FFFFF
"""The bits of a float32 that follow its exponent."""


class Scaled(NamedTuple):
    """An array as the product of `values` with 8 bits and one `scale` in float32."""

    values: jax.Array
    scale: jax.Array


def rounded(x: jax.Array, dtype: DTypeLike) -> Scaled:
    """Returns `x` with the least power of two as its scale at which it fits a `dtype`.

    A `restored` array never gets a larger scale, so rounding it again changes nothing.
    """
    least = jnp.maximum(jnp.abs(x).max().astype(jnp.float32) / float(jnp.finfo(dtype).max), 2**-60)
    scale = ((least.view(jnp.int32) + FRACTION_BITS) & ~FRACTION_BITS).view(jnp.float32)
    return Scaled((x.astype(jnp.float32) / scale).astype(dtype), scale)


def restored(scaled: Scaled) -> jax.Array:
    """Returns the array in bfloat16, which holds it exactly."""
    return scaled.values.astype(jnp.bfloat16) * scaled.scale.astype(jnp.bfloat16)
