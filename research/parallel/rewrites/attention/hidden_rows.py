"""Gives a query that sees no key its plain result, which a fused kernel leaves undefined.

All scores of such a query equal the mask's fill, so it gets the mean of all values, or NaN from -∞.
A mask that selects the fill stops the gradient. An added one absorbs the scores only by rounding,
so they keep the gradient of a uniform softmax:

    dy = mean over keys of  ds · (v - mean(v))            ds = slope · d(q·k)

The `slope` is the attention's scale for an added mask, and 0 for one that selects. Such queries are
common: a mask of padding often hides all keys from the padded tokens.
"""

from functools import partial

import jax
import jax.numpy as jnp

Arrays = tuple[jax.Array, jax.Array, jax.Array]


def result_of_hidden_rows(
    query: jax.Array, key: jax.Array, value: jax.Array, fill: float, slope: float
) -> jax.Array:
    """Returns the attention that the queries would get if a mask hid all keys from them.

    The result has the shape of the output, [batch, queries, heads, features]. `slope` is the
    derivative of a hidden score by q·k.
    """
    # The gradient of the broadcast is a sum over all queries, which 16 bits would round.
    wide = jnp.promote_types(value.dtype, jnp.float32)
    mean = value.mean(1, keepdims=True, dtype=wide) + 0 * fill  # 0 · -∞ is NaN
    mean = jnp.repeat(mean, query.shape[2] // value.shape[2], axis=2)  # for grouped queries
    mean = jnp.broadcast_to(mean, (*query.shape[:3], value.shape[3])).astype(value.dtype)
    if slope:
        mean = mean + _zero_with_gradient(slope, query, key, value)
    return mean


@partial(jax.custom_jvp, nondiff_argnums=(0,))
def _zero_with_gradient(
    slope: float, query: jax.Array, key: jax.Array, value: jax.Array
) -> jax.Array:
    """Returns zeros whose derivative is the `dy` of this file's docstring."""
    return jnp.zeros_like(query, shape=(*query.shape[:3], value.shape[3]))


@_zero_with_gradient.defjvp
def _through_scores(slope: float, primals: Arrays, tangents: Arrays) -> tuple[jax.Array, jax.Array]:
    """Computes dy as the derivative of q · covariance(k, v), so it needs no array of scores."""
    _, _, value = primals
    _, length, key_heads, width = value.shape
    centered = value - value.mean(1, keepdims=True)

    def change(query: jax.Array, key: jax.Array) -> jax.Array:
        covariance = jnp.einsum("bkhd,bkhe->bhde", key, centered) * (slope / length)
        by_group = query.reshape(*query.shape[:2], key_heads, -1, query.shape[3])
        return jnp.einsum("bqhgd,bhde->bqhge", by_group, covariance).reshape(
            *query.shape[:3], width
        )

    _, tangent = jax.jvp(change, primals[:2], tangents[:2])
    return jnp.zeros_like(tangent), tangent
