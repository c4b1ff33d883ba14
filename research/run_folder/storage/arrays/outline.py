"""The nesting of a state in Python's own containers, so that a reader needs none of its classes.

A checkpoint of a user's own loop has arrays by name, and an outline that says where they belong:

    state       TrainState(step=3, params={"dense": {"kernel": K}}, opt_state=(Adam(mu=M),))
    nesting     {"step": "state.step", "params": {"dense": {"kernel": "state.params.dense.kernel"}},
                 "opt_state": ({"mu": "state.opt_state.0.mu"},)}

Dicts, lists and tuples stay what they are. Any other node becomes a dict of its children, and a box
of Flax becomes its value.
"""

from collections.abc import Collection, Iterator, Mapping
from typing import NamedTuple

import jax
import numpy as np
from jax.tree_util import GetAttrKey, KeyPath, PyTreeDef

from research.base import Tree


class Outline(NamedTuple):
    """All that turns the arrays of a checkpoint into a tree."""

    nesting: Tree
    """The tree, with the name of each leaf in its place."""
    constants: Mapping[str, Tree] = {}
    """The texts and the empty arrays. Other leaves that no checkpoint has, such as functions,
    become None."""
    python_numbers: Collection[str] = ()
    key_impls: Mapping[str, str] = {}
    """The generator of each typed random key."""

    @classmethod
    def from_names(cls, names: Collection[str], root: str | None = "state") -> "Outline":
        """Returns the outline of the arrays below `root`, for a checkpoint that has only `names`.

        Each dot begins a level. A level whose keys count from 0 becomes a list.
        """
        tree: dict[str, Tree] = {}
        for name in names:
            *parents, last = name.split(".")
            level = tree
            for parent in parents:
                level = level.setdefault(parent, {})
                if not isinstance(level, dict):  # as with the keys "a" and "a.b"
                    return cls({name: name for name in names})
            if level.setdefault(last, name) != name:
                return cls({name: name for name in names})
        return cls(_with_lists(tree[root] if root else tree))

    def filled(self, values: Mapping[str, Tree]) -> Tree:
        """Returns the tree with these `values` of its leaves."""
        return _filled(self.nesting, {**self.constants, **values})

    def revived(self, name: str, array: np.ndarray) -> Tree:
        """Returns the leaf for a stored array: a number, a key, or else that array."""
        if name in self.key_impls:
            return jax.random.wrap_key_data(jax.device_put(array), impl=self.key_impls[name])
        return array.item() if name in self.python_numbers else array


def nesting_of(node: Tree, names: Iterator[str], is_root: bool = True) -> Tree:
    """Returns a pytree in plain containers. Its leaves become the next `names`, in their order."""
    if node is None:
        return None
    children, level = one_level(node)
    if level.node_data() is None:
        return next(names)
    nested = [nesting_of(child, names, is_root=False) for _, child in children]
    keys = [path[0] for path, _ in children]
    if type(node) is list or type(node) is tuple:
        return type(node)(nested)
    is_box = keys == [GetAttrKey("value")] and isinstance(nested[0], str)
    if is_box and not is_root:
        return nested[0]
    return dict(zip(map(_plain_key, keys), nested, strict=True))


def one_level(node: Tree) -> tuple[list[tuple[KeyPath, Tree]], PyTreeDef]:
    """Returns the children of a node with their paths, and the structure that joins them."""
    answers = iter([False])  # only the first question is about the node itself
    return jax.tree.flatten_with_path(node, is_leaf=lambda _: next(answers, True))


def _plain_key(entry: object) -> object:
    if isinstance(entry, GetAttrKey):
        return entry.name
    key = getattr(entry, "key", getattr(entry, "idx", entry))
    return key if _is_plain_key(key) else str(key)


def _is_plain_key(key: object) -> bool:
    if type(key) is tuple:  # as from `flatten_dict`
        return all(map(_is_plain_key, key))
    return type(key) in (str, int, float, bool)


def _with_lists(level: Tree) -> Tree:
    if not isinstance(level, dict):
        return level
    if level.keys() == set(map(str, range(len(level)))):
        return [_with_lists(level[str(position)]) for position in range(len(level))]
    return {key: _with_lists(child) for key, child in level.items()}


def _filled(nesting: Tree, values: Mapping[str, Tree]) -> Tree:
    """Is `jax.tree.map`, which would have to sort the keys of each dict."""
    if isinstance(nesting, dict):
        return {key: _filled(child, values) for key, child in nesting.items()}
    if isinstance(nesting, list | tuple):
        return type(nesting)(_filled(child, values) for child in nesting)
    return values.get(nesting)
