"""Sums, distances and checks of n stacked updates.

Stacked updates x are a tree of arrays [n, ...], and `alive` [n] marks those that take part. The
distance of two updates covers all arrays together. It is computed from squared differences, and not
as ‖x‖² + ‖y‖² - 2·x·y, which loses small differences between large updates to rounding.
"""

import jax
import jax.numpy as jnp
import optax

from research.base import Tree


def expand_weights(weight: jax.Array, leaf: jax.Array) -> jax.Array:
    """Returns `weight` [n] as [n, 1, ...], which broadcasts against `leaf` [n, ...]."""
    return weight.reshape(-1, *(1,) * (leaf.ndim - 1))


def widened(tree: Tree) -> Tree:
    """Returns `tree` in at least float32, like a weighted sum of such trees."""
    return jax.tree.map(lambda leaf: leaf.astype(jnp.promote_types(leaf.dtype, jnp.float32)), tree)


def weighted_sum(x: Tree, weight: jax.Array) -> Tree:
    """Returns Σ_i a_i·x_i with a = `weight` [n], or m such sums for a weight [m, n]."""
    precision = jax.lax.Precision.HIGHEST
    return jax.tree.map(lambda leaf: jnp.tensordot(weight, leaf, 1, precision=precision), x)


def mean(x: Tree, alive: jax.Array) -> Tree:
    """Returns the mean of the updates that are alive."""
    return weighted_sum(x, alive / jnp.sum(alive))


def squared_distances_to(x: Tree, center: Tree) -> jax.Array:
    """Returns ‖x_i - center‖², [n]."""
    parts = jax.tree.map(lambda leaf, c: _squared_norms(leaf - c), x, center)
    return sum(jax.tree.leaves(parts), jnp.float32(0))


def squared_distances(x: Tree) -> jax.Array:
    """Returns ‖x_i - x_j‖², [n, n]."""
    count = len(jax.tree.leaves(x)[0])

    def row(i: jax.Array) -> jax.Array:
        return squared_distances_to(x, jax.tree.map(lambda leaf: leaf[i], x))

    return jax.lax.map(row, jnp.arange(count))


def nearest(distances: jax.Array, alive: jax.Array, count: jax.Array) -> jax.Array:
    """Returns a mask, bool [n, n], of the `count` smallest `distances` in each row.

    Only updates that are alive count. Of equal distances, the first ones are chosen.
    """
    order = jnp.argsort(jnp.where(alive, distances, jnp.inf), axis=1)  # stable
    return (jnp.argsort(order, axis=1) < count) & alive


def finite(tree: Tree) -> jax.Array:
    """Returns whether all numbers of `tree` are finite, bool []."""
    leaves = [jnp.all(jnp.isfinite(leaf)) for leaf in jax.tree.leaves(tree)]
    return jnp.all(jnp.stack(leaves))


def _squared_norms(rows: jax.Array) -> jax.Array:
    return jnp.sum(rows.astype(jnp.float32) ** 2, axis=tuple(range(1, rows.ndim)))


def inner_products(x: Tree, d: Tree) -> jax.Array:
    """Returns ⟨x_i, d⟩, [n]."""
    parts = jax.tree.map(lambda leaf, d: jnp.sum((leaf * d).reshape(len(leaf), -1), axis=1), x, d)
    return sum(jax.tree.leaves(parts), jnp.float32(0))


def normalize(tree: Tree) -> Tree:
    """Returns one update divided by its norm. Zeros stay zeros."""
    norm = optax.tree.norm(tree)
    return jax.tree.map(lambda leaf: leaf / jnp.where(norm > 0, norm, 1), tree)
