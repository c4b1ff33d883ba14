"""A user's trees: their static leaves, their paths, and how stages and scans get their layers."""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import NamedTuple, cast

import jax
import jax.numpy as jnp
import numpy as np
from jax.sharding import NamedSharding

from research.base import Tree
from research.parallel.analysis.repeated_layers import Repeated, outer_lists
from research.parallel.stacked_lists import Path

ARRAYS = jax.Array | jax.ShapeDtypeStruct | np.ndarray | np.generic


@jax.tree_util.register_static
@dataclass(frozen=True)
class _Static:
    value: object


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
        if not isinstance(node, _Static):
            return node
        return None if as_none else node.value

    return jax.tree.map(restore, tree, is_leaf=lambda node: isinstance(node, _Static))


def ends_of(path: Path) -> list[Path]:
    """Returns all ends of a `path`, from the whole one to the empty one."""
    return [path[start:] for start in range(len(path) + 1)]


def names_of(path: Path) -> Path:
    """Returns a path of `jax.tree_util` as users write it. A box of Flax adds no name."""
    is_boxed = len(path) > 1 and getattr(path[-1], "name", None) == "value"
    keys = path[:-1] if is_boxed else path
    names = (jax.tree_util.keystr((key,), simple=True) for key in keys)
    return tuple(part for name in names for part in name.split("/"))  # Haiku's keys are paths


def shapes_of(tree: Tree) -> Tree:
    """Returns the shapes and dtypes that JAX gives the leaves, without their shardings."""
    return jax.tree.map(lambda x: jax.ShapeDtypeStruct(np.shape(x), jnp.result_type(x)), tree)


def abstract_value(array: jax.Array) -> jax.ShapeDtypeStruct:
    """Returns the shape and the dtype of a traced `array`, which may be weak, without its mesh."""
    aval = jax.typeof(array)
    return jax.ShapeDtypeStruct(aval.shape, aval.dtype, weak_type=aval.weak_type)


class Stacked(NamedTuple):
    """A model's weights, as a scan and the stages take them. They may be abstract."""

    layers: list[Tree]
    """For each array of a layer, its stack [layers, ...]."""
    shared: list[Tree]
    """All other weights."""


class Stacks:
    """Converts between the list of a model's weights and their `Stacked` form."""

    def __init__(self, layers: Repeated | None, num_weights: int):
        self.layers = layers
        self._num_weights = num_weights
        self._columns = layers.columns if layers else []
        self.is_listed = layers is not None and not layers.is_stacked
        """Whether the user's tree has separate arrays for each layer."""
        in_layers = layers.leaves if layers else set()
        self._shared = [number for number in range(num_weights) if number not in in_layers]

    def further_lists(
        self, paths: list[Path], shapes: list[jax.ShapeDtypeStruct]
    ) -> list[Repeated]:
        """Returns the lists of layers among the shared ones of these weights."""
        return outer_lists(self.shared(paths), self.shared(shapes))

    def stacked(self, weights: Sequence[Tree]) -> Stacked:
        """Returns the `weights`, which may be abstract, with their layers in stacks."""
        stacks = [self._stack([weights[number] for number in column]) for column in self._columns]
        return Stacked(stacks, self.shared(weights))

    def shared(self, weights: Sequence[Tree]) -> list[Tree]:
        """Returns those of the `weights` that belong to no layer."""
        return [weights[number] for number in self._shared]

    def _stack(self, column: list[Tree]) -> Tree:
        first = column[0]
        if not self.is_listed:
            return first
        if not isinstance(first, jax.ShapeDtypeStruct):
            return jnp.stack(column)
        sharding = cast(NamedSharding, first.sharding)
        of_stack = sharding.update(spec=jax.P(None, *sharding.spec))
        return first.update(shape=(len(column), *first.shape), sharding=of_stack)

    def listed(self, weights: Stacked) -> list[jax.Array]:
        """Inverts `stacked`. In the place of a stack, it also takes a sequence of its layers."""
        by_number = dict(zip(self._shared, weights.shared, strict=True))
        for column, stack in zip(self._columns, weights.layers, strict=True):
            if not self.is_listed:
                arrays = [stack]
            elif isinstance(stack, jax.Array):
                arrays = [*jnp.unstack(stack)]
            else:
                arrays = stack
            by_number.update(zip(column, arrays, strict=True))
        return [by_number[number] for number in range(self._num_weights)]
