"""Means over replicas and clients that keep the integers of a model's state exact.

float32 has 24 bits, so a plain mean of replicas would turn the seed 826551505 into 826551488.
"""

import jax
import jax.numpy as jnp

from research.base import Tree
from research.parallel.library.losses.trees import ARRAYS

HALF = 2**16
"""The base of the two digits of an integer's change. A float32 has 8 bits to spare beside one."""

MEAN_ERROR = 2**-18
"""Bound on the relative error of a weighted mean in float32: 64 roundings in one direction."""


def is_integer(leaf: Tree) -> bool:
    """Returns whether `leaf` is an array of integers."""
    return isinstance(leaf, ARRAYS) and jnp.issubdtype(leaf.dtype, jnp.integer)


def mean_of_rows(stacked: jax.Array) -> jax.Array:
    """Returns the mean over the first axis, in the same dtype. That of integers is rounded down."""
    if not is_integer(stacked):
        return jnp.mean(stacked, axis=0).astype(stacked.dtype)
    quotients, remainders = jnp.divmod(stacked, len(stacked))  # so that no sum overflows
    return (quotients.sum(axis=0) + remainders.sum(axis=0) // len(stacked)).astype(stacked.dtype)


def as_summand(old: jax.Array, new: jax.Array) -> jax.Array:
    """Returns what a client adds to a weighted mean, after it has changed `old` to `new`.

    Floats stay as they are. Integers [...] give the two digits of their change, [2, ...].
    """
    if not is_integer(old):
        return new
    signed = jnp.dtype(f"int{8 * old.dtype.itemsize}")
    change = (new - old).astype(signed).astype(jnp.promote_types(signed, jnp.int32))
    low = change.astype(jnp.int16)
    high = change // HALF + (low < 0)
    return jnp.stack([high, low]).astype(jnp.float32)


def from_mean(old: jax.Array, mean: jax.Array) -> jax.Array:
    """Returns the array that follows `old`, from the `mean` of the clients' `as_summand`.
    An integer on which the clients agree is exact."""
    if not is_integer(old):
        return mean.astype(old.dtype)
    high, low = mean
    whole = jnp.round(high)
    fraction = jnp.where(jnp.abs(high - whole) > MEAN_ERROR * jnp.abs(high), high - whole, 0)
    signed = jnp.result_type(int)
    change = whole.astype(signed) * HALF + jnp.round(fraction * HALF + low).astype(signed)
    return old + change.astype(old.dtype)
