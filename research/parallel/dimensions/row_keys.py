"""Random numbers that do not depend on how a batch is divided.

JAX's default generator computes entry n of an array from the key and n alone (Salmon et al. 2011,
*Parallel random numbers: as easy as 1, 2, 3*). So a part of a batch that knows the numbers of its
rows computes only their entries of the whole batch's array.
"""

import math

import jax
import jax.numpy as jnp
from jax.extend.random import threefry2x32_p

from research.parallel.dimensions.rules import Shape


def drawn_rows(
    key: jax.Array, shape: Shape, axis: int, rows: jax.Array, width: int | None
) -> jax.Array:
    """Returns some `rows` along `axis` of the bits with this `width` that JAX's default generator
    draws for `shape`. Without a `width`, it returns those of `jax.random.split(key, shape)`. For an
    array of keys, the result has its dimensions first."""
    if key.ndim:
        return jax.vmap(lambda key: drawn_rows(key, shape, axis, rows, width))(key)
    high, low = _positions_of_rows(shape, axis, rows)
    words = jax.random.key_data(key)
    first, second = threefry2x32_p.bind(words[0], words[1], high, low)
    if width is None:
        return jax.random.wrap_key_data(jnp.stack([first, second], -1), impl="threefry2x32")
    return _as_bits(first, second, width)


def _positions_of_rows(shape: Shape, axis: int, rows: jax.Array) -> tuple[jax.Array, jax.Array]:
    """Returns the upper and lower word of the flat position of each entry in these `rows`."""
    part_shape = (*shape[:axis], len(rows), *shape[axis + 1 :])
    row_size = math.prod(shape[axis + 1 :])
    # The number of each row, in the array flattened up to `axis`
    leading = jnp.arange(math.prod(shape[:axis]), dtype=jnp.uint32).reshape(*shape[:axis], 1)
    flat_rows = leading * jnp.uint32(shape[axis]) + rows.astype(jnp.uint32)
    flat_rows = jnp.expand_dims(flat_rows, range(axis + 1, len(shape)))
    within_row = jnp.zeros((), jnp.uint32)
    for dimension in range(axis + 1, len(shape)):
        indexes = jax.lax.broadcasted_iota(jnp.uint32, part_shape, dimension)
        within_row = within_row * jnp.uint32(shape[dimension]) + indexes
    low = flat_rows * jnp.uint32(row_size) + within_row
    high = low * 0  # under a `vmap`, JAX's Threefry for CPUs needs both words mapped
    if math.prod(shape) > 2**32:  # the masks of attention in a large batch have that many entries
        high = _high_word(flat_rows, row_size) + (low < within_row)  # with the carry of the sum
    return high, low


def _high_word(numbers: jax.Array, factor: int) -> jax.Array:
    """Returns the upper 32 bits of a product of two words, from their halves."""
    upper, lower = jnp.divmod(numbers, jnp.uint32(2**16))
    factor_upper, factor_lower = map(jnp.uint32, divmod(factor, 2**16))
    middle = upper * factor_lower + (lower * factor_lower >> 16)
    other = lower * factor_upper + (middle & 0xFFFF)
    return upper * factor_upper + (middle >> 16) + (other >> 16)


def _as_bits(first: jax.Array, second: jax.Array, width: int) -> jax.Array:
    """Returns integers of this `width` from two random words, as JAX's default generator does."""
    if width == 64:
        return first.astype(jnp.uint64) << 32 | second.astype(jnp.uint64)
    return (first ^ second).astype(f"uint{width}")
