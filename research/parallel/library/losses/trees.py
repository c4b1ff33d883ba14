"""A user's trees: their static leaves, their paths, and how stages and scans get their layers."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import reduce
from operator import getitem

import jax
import jax.numpy as jnp
import numpy as np

from research.base import Tree
from research.parallel.layer_stacks.find import Repeated
from research.parallel.layer_stacks.paths import Path, ends_of, nested
from research.parallel.layer_stacks.stacks import Stack, is_below
from research.parallel.library.losses.objects import contents_of, is_same

ARRAYS = jax.Array | jax.ShapeDtypeStruct | np.ndarray | np.generic
EVERYWHERE: frozenset[Path] = frozenset({()})
"""The `static_paths` with which `hide_static` hides all numbers."""


@jax.tree_util.register_static
@dataclass(frozen=True)
class _Static:
    value: object
    contents: object = ()
    """All else that tells two programs apart, such as the fields of the `value` at a call."""

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, _Static) or self.contents != other.contents:
            return False
        try:
            return self.value is other.value or bool(self.value == other.value)
        except ValueError, RuntimeError:  # `==` has no answer for two namespaces with arrays
            return is_same(self.value, other.value)

    def __hash__(self) -> int:
        return hash((self.value, self.contents))


def as_static(value: object) -> Tree:
    """Returns a tree without leaves that JAX compares as it does a static argument."""
    return _Static(value, contents=type(value))


def with_contents(tree: Tree) -> Tree:
    """Returns a `tree` from `hide_static` that JAX traces again if a static object changes."""

    def with_fields(node: Tree) -> Tree:
        return _Static(node.value, contents_of(node.value)) if _is_static(node) else node

    return jax.tree.map(with_fields, tree, is_leaf=_is_static)


def _is_static(node: object) -> bool:
    return isinstance(node, _Static)


def has_static(tree: Tree) -> bool:
    """Returns whether `restore_static` has anything to restore."""
    return any(map(_is_static, jax.tree.leaves(tree, is_leaf=_is_static)))


def hide_static(tree: Tree, static_paths: frozenset[Path] = frozenset()) -> Tree:
    """Returns `tree` without the leaves that JAX cannot trace, such as the functions in a module of
    Equinox. It lacks flags too, and numbers whose paths end like one of the `static_paths`."""

    def hide(path: Path, leaf: Tree) -> Tree:
        if isinstance(leaf, ARRAYS):
            return leaf
        is_number = isinstance(leaf, int | float | complex) and not isinstance(leaf, bool)
        if is_number and not any(end in static_paths for end in ends_of(path)):
            return leaf
        return _Static(leaf)

    return jax.tree.map_with_path(hide, tree)


def restore_static(tree: Tree, as_none: bool = False) -> Tree:
    """Inverts `hide_static`, or puts None in the place of the static leaves."""

    def restore(node: Tree) -> Tree:
        if not _is_static(node):
            return node
        return None if as_none else node.value

    return jax.tree.map(restore, tree, is_leaf=_is_static)


def names_of(path: Path) -> Path:
    """Returns a path of `jax.tree_util` as users write it. A box of Flax adds no name."""
    is_boxed = len(path) > 1 and getattr(path[-1], "name", None) == "value"
    return _as_names(path[:-1] if is_boxed else path)


def named_leaves(tree: Tree) -> Iterator[tuple[Path, Tree]]:
    """Yields each leaf with its `names_of`. A field `value` keeps its name unless it is a box's."""
    for path, node in jax.tree.leaves_with_path(tree, is_leaf=_is_box):
        for leaf in jax.tree.leaves(node):
            yield _as_names(path), leaf


def _is_box(node: object) -> bool:
    """Returns whether `node` is a variable of NNX, or an annotated array of Linen."""
    return hasattr(type(node), "get_raw_value") or hasattr(type(node), "unbox")


def _as_names(keys: Path) -> Path:
    names = (jax.tree_util.keystr((key,), simple=True) for key in keys)
    return tuple(part for name in names for part in name.split("/"))  # Haiku's keys are paths


def shapes_of(tree: Tree) -> Tree:
    """Returns the shapes and dtypes that JAX gives the leaves, without their shardings."""
    return jax.tree.map(lambda x: jax.ShapeDtypeStruct(np.shape(x), jnp.result_type(x)), tree)


LAYERS = ("layers",)
SHARED = ("shared",)


@dataclass(frozen=True)
class Nesting:
    """The place of each array of a list in a nested dict, whose layers a `Stack` can join.

    A user's tree may have any types, and a layer may be spread over it, as with Haiku or LoRA. So
    a step has its own dict: `layers/<layer>/<array of the layer>`, and `shared/<number>`.
    """

    paths: list[Path]
    stack: Stack

    @classmethod
    def of(cls, layers: Repeated | None, num_arrays: int) -> "Nesting":
        paths: list[Path] = [(*SHARED, number) for number in range(num_arrays)]
        if layers is None:
            return cls(paths, Stack(LAYERS))
        members: list[Path] = []
        if not layers.is_stacked:
            members = [(*LAYERS, layer) for layer in range(layers.length)]
        for position, column in enumerate(layers.columns):
            for parent, number in zip(members or [LAYERS], column, strict=True):
                paths[number] = (*parent, position)
        return cls(paths, Stack(LAYERS, tuple(members)))

    def stacked(self, arrays: Sequence[Tree]) -> Tree:
        """Returns the `arrays`, which may be abstract, as a dict with their layers in stacks."""
        return self.stack.stacked(self.nested(arrays))

    def nested(self, arrays: Sequence[Tree]) -> Tree:
        """Returns the `arrays` as a dict whose layers are not stacked."""
        return nested(dict(zip(self.paths, arrays, strict=True)))

    def flattened(self, tree: Tree) -> list[Tree]:
        """Inverts `nested`."""
        return [reduce(getitem, path, tree) for path in self.paths]

    def shared(self, values: Sequence[Tree]) -> list[Tree]:
        """Returns those of the `values`, one for each array, that belong to no layer."""
        pairs = zip(self.paths, values, strict=True)
        return [value for path, value in pairs if is_below(path, SHARED)]
