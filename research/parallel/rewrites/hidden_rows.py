"""Gives a query that sees no key its plain result, which a fused kernel leaves undefined.

All scores of such a query equal the mask's fill, so it gets the mean of all values, or NaN from -∞.
A mask that selects the fill stops the gradient. An added one absorbs the scores only by rounding,
so they keep the gradient of a uniform softmax:

    dy = mean over keys of  ds · (v - mean(v))            ds = slope · d(q·k)

The `slope` is the attention's scale for an added mask, and 0 for one that selects. Such queries are
common: a mask of padding often hides all keys from the padded tokens.
"""

from collections.abc import Callable
from functools import partial

import jax
import jax.numpy as jnp

Attend = Callable[[jax.Array, jax.Array, jax.Array, jax.Array], jax.Array]
Arrays = tuple[jax.Array, jax.Array, jax.Array]


def with_hidden_rows(
    attend: Attend,
    query: jax.Array,
    key: jax.Array,
    value: jax.Array,
    visible: jax.Array,
    fill: float,
    slope: float,
) -> jax.Array:
    """Returns `attend(query, key, value, visible)`, and the plain result in wholly hidden rows.

    The arrays are [batch, tokens, heads, features], and `visible` is [batch or 1, 1, queries,
    keys]. `slope` is the derivative of a hidden score by q·k.
    """
    hidden = result_of_hidden_rows(query, key, value, fill, slope)
    return _attend_or_fall_back(partial(attend, query, key, value), visible, hidden)


def result_of_hidden_rows(
    query: jax.Array, key: jax.Array, value: jax.Array, fill: float, slope: float
) -> jax.Array:
    """Returns the attention that the queries would get if a mask hid all keys from them.

    The result broadcasts to the shape of `query`, [batch, queries, heads, features].
    """
    mean = value.mean(1, keepdims=True) + 0 * fill  # 0 · -∞ is NaN
    mean = jnp.repeat(mean, query.shape[2] // value.shape[2], axis=2)  # for grouped queries
    if slope:
        mean = mean + _zero_with_gradient(slope, query, key, value)
    return mean


def with_zeros_in_hidden_rows(
    attend: Attend, query: jax.Array, key: jax.Array, value: jax.Array, visible: jax.Array
) -> jax.Array:
    """Returns `attend(query, key, value, visible)`, and zeros in wholly hidden rows.

    That is the plain result of a program that also masks the weights, as Keras does.
    """
    zero = jnp.zeros((), query.dtype)
    return _attend_or_fall_back(partial(attend, query, key, value), visible, zero)


def _attend_or_fall_back(
    attend: Callable[[jax.Array], jax.Array], visible: jax.Array, of_hidden_rows: jax.Array
) -> jax.Array:
    """Returns `attend(visible)` for the queries that see a key, and else `of_hidden_rows`."""
    sees_any = visible.any(-1, keepdims=True)  # [batch or 1, 1, queries, 1]
    # The kernel shows all keys to a query without any. Its unused result then has finite gradients.
    return jnp.where(sees_any.swapaxes(1, 2), attend(visible | ~sees_any), of_hidden_rows)


@partial(jax.custom_jvp, nondiff_argnums=(0,))
def _zero_with_gradient(
    slope: float, query: jax.Array, key: jax.Array, value: jax.Array
) -> jax.Array:
    """Returns zeros whose derivative is the `dy` of this file's docstring."""
    return jnp.zeros_like(query)


@_zero_with_gradient.defjvp
def _through_scores(slope: float, primals: Arrays, tangents: Arrays) -> tuple[jax.Array, jax.Array]:
    """Computes dy as the derivative of q · covariance(k, v), so it needs no array of scores."""
    query, _, value = primals
    batch, length, key_heads, width = value.shape
    centered = value - value.mean(1, keepdims=True)

    def change(query: jax.Array, key: jax.Array) -> jax.Array:
        covariance = jnp.einsum("bkhd,bkhe->bhde", key, centered) * (slope / length)
        by_group = query.reshape(batch, query.shape[1], key_heads, -1, width)
        return jnp.einsum("bqhgd,bhde->bqhge", by_group, covariance).reshape(query.shape)

    _, tangent = jax.jvp(change, primals[:2], tangents[:2])
    return jnp.zeros_like(query), tangent
