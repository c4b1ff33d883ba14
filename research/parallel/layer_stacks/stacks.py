"""Joins the equal blocks of a tree of weights into arrays [layers, ...], and separates them again.

    listed                                stacked
    layers/0/kernel  [64, 256]
    layers/1/kernel  [64, 256]    <->     layers/kernel  [3, 64, 256]
    layers/2/kernel  [64, 256]

A scan and the pipeline stages need the stacked form, and the user's code needs the listed one. A
run keeps its state stacked. `research.shard` leaves the user's tree as it is, and stacks in a step.

Blocks that differ in a repeating group, such as dense and expert layers in turn, are one layer.
The stack then has `layers/0_of_2/kernel` for even blocks, and `layers/1_of_2/kernel` for odd ones.
"""

from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import cycle
from typing import NamedTuple

import jax
import jax.numpy as jnp

from research.base import Tree
from research.parallel.layer_stacks.paths import FlatTree, Path, Rows, StackedLists, keys_of, nested
from research.parallel.layer_stacks.rows import LayerOrder
from research.parallel.spmd.layout import sharding_of_array

Unstack = Callable[[Sequence[jax.Array]], Iterable[Sequence[jax.Array]]]


class Parts(NamedTuple):
    """A nested dict in two parts."""

    layers: Tree
    """The subtree at a path."""
    shared: Tree
    """All other entries."""


def split_at(tree: Tree, path: Path) -> Parts:
    """Returns the part of a nested dict at `path` (empty if there is none), and the rest."""
    rest = dict(tree)
    part = rest.pop(path[0], {})
    if path[1:]:
        part, siblings = split_at(part, path[1:])
        if siblings:
            rest[path[0]] = siblings
    return Parts(part, rest)


def join_at(part: Tree, rest: Tree, path: Path) -> Tree:
    """Inverts `split_at`."""
    if isinstance(part, dict) and not part:
        return rest
    if path[1:]:
        part = join_at(part, rest.get(path[0], {}), path[1:])
    return rest | {path[0]: part}


def is_below(path: Path, parent: Path) -> bool:
    """Returns whether `path` begins with `parent`."""
    return tuple(path[: len(parent)]) == parent


def stack_arrays(arrays: Sequence[Tree]) -> Tree:
    """Returns `jnp.stack(arrays)`. Shapes with a sharding give the shape of their stack."""
    first = arrays[0]
    if not isinstance(first, jax.ShapeDtypeStruct):
        return jnp.stack(arrays)
    sharding = sharding_of_array(first)
    of_stack = sharding.update(spec=jax.P(None, *sharding.spec))
    return first.update(shape=(len(arrays), *first.shape), sharding=of_stack)


def unstack_arrays(stacks: Sequence[jax.Array]) -> Iterable[Sequence[jax.Array]]:
    """Returns the arrays of each layer."""
    return zip(*map(jnp.unstack, stacks), strict=True)


def unstack_by_index(stacks: Sequence[jax.Array]) -> Iterable[Sequence[jax.Array]]:
    """Is `unstack_arrays` with indices that XLA does not know while it compiles.

    XLA fuses the slice of a layer's gradient into the optimizer's update. With a known index, each
    layer's update is another kernel. With these, a CPU compiles one kernel for all layers.
    """
    if not stacks:
        return []
    indices = jax.lax.optimization_barrier([*map(jnp.uint32, range(len(stacks[0])))])
    take = partial(jax.lax.dynamic_index_in_dim, keepdims=False)
    return [[take(stack, index) for stack in stacks] for index in indices]


@dataclass(frozen=True)
class Stack:
    """The blocks at the paths `members` of a nested dict, whose stacks are at `path`.

    Without `members`, the user's tree is stacked already, as for a scan. Both forms are then equal.
    """

    path: Path = ()
    members: tuple[Path, ...] = ()
    group: tuple[Path, ...] = ((),)
    """For each block of a repeating group, the place of its weights below `path`, such as
    `(("0_of_2",), ("1_of_2",))`. By default, a layer is one block, directly at `path`."""
    name: str = ""
    """The user's name of a slice, such as `layers[1:4]`."""

    def stacked(self, tree: Tree, stack: Callable[[list[Tree]], Tree] = stack_arrays) -> Tree:
        """Returns a listed `tree` in the stacked form. `stack` joins one array of all layers."""
        if not self.members:
            return tree
        flat = _leaves_by_path(tree)
        columns: dict[Path, list[Tree]] = {}
        for member in self.members:
            for path in [path for path in flat if is_below(path, member)]:
                columns.setdefault(self.stored_path(path), []).append(flat.pop(path))
        return nested(flat | {path: stack(column) for path, column in columns.items()})

    def listed(self, tree: Tree, unstack: Unstack = unstack_arrays) -> Tree:
        """Inverts `stacked`."""
        if not self.members:
            return tree
        layers, shared = split_at(tree, self.path)
        stacks, structure = jax.tree.flatten(layers)
        rows = unstack(stacks)
        return self.joined([jax.tree.unflatten(structure, row) for row in rows], shared)

    def joined(self, layers: Sequence[Tree], shared: Tree) -> Tree:
        """Returns the listed tree, given the weights of each layer and the `shared` ones."""
        blocks = layers
        if len(self.group) > 1:
            blocks = [split_at(layer, place).layers for layer in layers for place in self.group]
        tree = shared
        # `listed` passes no layers at all if they have no arrays in this tree.
        for member, block in zip(self.members, blocks, strict=False):
            tree = join_at(block, tree, member)
        return tree

    def common_dtypes(self, listed: Mapping[Path, jnp.dtype], stored: Tree) -> Tree:
        """Returns for each `stored` array the dtype of all its `listed` layers, or else its own."""
        of_layers = defaultdict[Path, set[jnp.dtype]](set)
        for path, dtype in listed.items():
            of_layers[self.stored_path(path)].add(dtype)

        def common(path: Path, array: jax.ShapeDtypeStruct) -> jnp.dtype:
            dtypes = of_layers[keys_of(path)]
            return dtypes.pop() if len(dtypes) == 1 else array.dtype

        return jax.tree.map_with_path(common, stored)

    def stored_path(self, path: Path) -> Path:
        """Returns the path at which the stacked tree has the listed tree's array at `path`."""
        for member, place in zip(self.members, cycle(self.group)):
            if is_below(path, member):
                return (*self.path, *place, *path[len(member) :])
        return path

    def alike(self, path: Path) -> list[Path]:
        """Returns the paths of all arrays that are stacked with the one at `path`."""
        depth = len(self.members[0])
        period = len(self.group)
        first = self.members.index(path[:depth]) % period
        return [(*member, *path[depth:]) for member in self.members[first::period]]

    def lists(self, listed: Tree, stored: Tree, order: LayerOrder = ()) -> StackedLists:
        """Returns the row of each `listed` array among the `stored` ones, for names and masks.

        `order` has the layer in each row of a stored stack.
        """
        arrays = _leaves_by_path(listed)
        stored_arrays = _leaves_by_path(stored)
        stacks: dict[Path, Rows] = {}
        for path, array in arrays.items():
            stored_path = self.stored_path(path)
            if stored_path != path and stored_path not in stacks:
                stack = stored_arrays[stored_path]
                sizes = stack.shape[: stack.ndim - array.ndim]  # [layers], or [rounds, layers]
                stacks[stored_path] = Rows(self.alike(path), array.ndim, sizes, order)
        return StackedLists(stacks, arrays)


def _leaves_by_path(node: Tree, path: Path = ()) -> FlatTree:
    """Returns the leaves of nested mappings. `jax.tree` would sort the keys, and open boxes."""
    if not isinstance(node, Mapping):
        return {path: node}
    leaves: FlatTree = {}
    for key, child in node.items():
        leaves |= _leaves_by_path(child, (*path, key))
    return leaves
