"""Passes pytrees whose constructor needs real arrays through a step.

`jax.jit` and `jax.grad` build a pytree only from arrays, so its constructor may read their shapes.
A plan builds the same tree from shardings, numbers and None. So such a node travels as its parts,
and is built again only for the user's code:

    {"layer": Linear(w)}    ->    _Unbuilt(dict, [_Unbuilt(Linear, [w])])

All nodes above it are unbuilt too, so the root tells whether a tree has any. Paths stay the same.
"""

from collections.abc import Iterable

import jax
from jax.tree_util import KeyPath, PyTreeDef

from research.base import Tree
from research.parallel.steps.modules import changes_in_place


@jax.tree_util.register_pytree_with_keys_class
class _Unbuilt:
    """A node of a pytree: its structure one level deep, and its children with their keys."""

    def __init__(self, structure: PyTreeDef, keys: KeyPath, children: Iterable[Tree]):
        self.structure = structure
        self.keys = keys
        self.children = [*children]

    def tree_flatten_with_keys(self) -> tuple[Tree, tuple[PyTreeDef, KeyPath]]:
        return [*zip(self.keys, self.children, strict=True)], (self.structure, self.keys)

    @classmethod
    def tree_unflatten(cls, node: tuple[PyTreeDef, KeyPath], children: Tree) -> "_Unbuilt":
        return cls(*node, children)


def unbuilt(tree: Tree) -> Tree:
    """Returns a `tree` that takes any leaves. A tuple, such as a call's arguments, stays one."""
    if _takes_any_leaves(tree):
        return tree
    return tuple(map(_in_parts, tree)) if type(tree) is tuple else _in_parts(tree)


def built(tree: Tree) -> Tree:
    """Inverts `unbuilt`."""
    if isinstance(tree, _Unbuilt):
        return tree.structure.unflatten(map(built, tree.children))
    has_parts = type(tree) is tuple and _Unbuilt in map(type, tree)
    return tuple(map(built, tree)) if has_parts else tree


def _in_parts(node: Tree) -> Tree:
    if _takes_any_leaves(node):
        return node
    children, structure = jax.tree.flatten_with_path(node, is_leaf=lambda each: each is not node)
    keys = tuple(key for (key,), _ in children)
    return _Unbuilt(structure, keys, (_in_parts(child) for _, child in children))


def _takes_any_leaves(tree: Tree) -> bool:
    leaves, structure = jax.tree.flatten(tree, is_leaf=changes_in_place)
    try:
        # A constructor may make an exception for None and `object()`, as JAX's manual advises.
        jax.tree.unflatten(structure, [jax.P] * len(leaves))
    except Exception:  # the user's code may raise anything for a placeholder
        return False
    return True
