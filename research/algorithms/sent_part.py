"""The part of a model that replicas, workers and clients send: the parameters that train.

A rate factor of 0 freezes a parameter. Everybody has the same copy of it, so messages have None in
its place. A stack of layers is sent whole if any of its layers trains.
"""

from dataclasses import dataclass
from itertools import dropwhile
from typing import Self

import jax
import jax.numpy as jnp
from jax.tree_util import DictKey, KeyPath

from research.base import Tree
from research.recipe import RunStep


@dataclass(frozen=True)
class SentPart:
    """Selects arrays in a tree like the parameters, or in tuples and records of such trees."""

    frozen: frozenset[KeyPath] = frozenset()
    """Paths of the parameters that are not sent."""

    @classmethod
    def of(cls, single: RunStep) -> Self:
        """Returns the parameters that the optimizer or `after_step` changes."""
        assigned, _ = single.after_step.changes  # such as the moving average in a teacher
        is_assigned = dict(jax.tree.leaves_with_path(assigned))
        masks = jax.tree.leaves_with_path(single.fixed)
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
