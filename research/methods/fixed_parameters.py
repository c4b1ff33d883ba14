"""Keeps fixed parameters out of gradients, and out of what replicas, workers and clients send.

A rate factor of 0 freezes a parameter. Everybody has the same copy of it, so messages have None in
its place. A stack of layers is sent whole if any of its layers trains.
"""

from collections.abc import Callable
from dataclasses import dataclass
from itertools import dropwhile
from typing import Self

import jax
import jax.numpy as jnp
from jax.tree_util import DictKey, KeyPath
from jax.typing import ArrayLike

from research.base import Tree


def without_gradients(parameters: Tree, fixed: Tree) -> Tree:
    """Returns `parameters`, of which the `fixed` ones have a gradient of 0."""
    return where_fixed(fixed, jax.lax.stop_gradient, parameters)


def zeros_if_fixed(gradients: Tree, fixed: Tree) -> Tree:
    """Returns `gradients` with zeros for the `fixed` parameters."""
    return where_fixed(fixed, jnp.zeros_like, gradients)


def where_fixed(fixed: Tree, function: Callable[..., jax.Array], tree: Tree, *others: Tree) -> Tree:
    """Returns `tree` with `function(leaf, *others)` in its `fixed` arrays and layers."""

    def select(leaf: jax.Array, mask: ArrayLike, *rest: object) -> jax.Array:
        if jnp.ndim(mask):  # [layers, 1, ...], for a stack of which only some layers are fixed
            return jnp.where(mask, function(leaf, *rest), leaf)
        return function(leaf, *rest) if mask else leaf

    return jax.tree.map(select, tree, fixed, *others)


@dataclass(frozen=True)
class SentPart:
    """Selects arrays in a tree like the parameters, or in tuples and records of such trees."""

    frozen: frozenset[KeyPath] = frozenset()
    """Paths of the parameters that are not sent."""

    @classmethod
    def of(cls, fixed: Tree, assigned: Tree) -> Self:
        """Returns the parameters that are not `fixed`, or that are `assigned` after an update, as
        the moving average in a teacher is."""
        is_assigned = dict(jax.tree.leaves_with_path(assigned))
        masks = jax.tree.leaves_with_path(fixed)
        frozen = frozenset(path for path, mask in masks if mask is True and not is_assigned[path])
        return cls(frozen) if len(frozen) < len(masks) else cls()  # exchanges need an array

    def has(self, path: KeyPath) -> bool:
        """Returns whether the array at `path` is sent."""
        return tuple(dropwhile(lambda key: not isinstance(key, DictKey), path)) not in self.frozen

    def take(self, tree: Tree) -> Tree:
        """Returns `tree` with None in place of the frozen arrays."""
        return jax.tree.map_with_path(lambda path, leaf: leaf if self.has(path) else None, tree)

    def fill(self, part: Tree, whole: Tree) -> Tree:
        """Returns a `part` from `take`, with the frozen arrays of `whole`."""
        return jax.tree.map_with_path(
            lambda path, kept, sent: sent if self.has(path) else kept, whole, part
        )

    def zeroed(self, update: Tree) -> Tree:
        """Returns an `update` as its receiver completes it: with zeros for the frozen arrays."""
        return jax.tree.map_with_path(
            lambda path, leaf: leaf if self.has(path) else jnp.zeros_like(leaf), update
        )

    def size(self, tree: Tree) -> int:
        """Returns the size of the arrays of `tree` that are sent (bytes)."""
        return sum(leaf.size * leaf.dtype.itemsize for leaf in jax.tree.leaves(self.take(tree)))


EVERYTHING = SentPart()
