"""Finds a module's parameters among the rows of a state, whose lists a `Stack` has joined.

Names, masks and random draws belong to the module's tree. `layers/2/kernel` is found there, and
only then becomes row 2 of the stored array `layers/kernel`. The same holds for all trees that
contain the parameters' shapes, such as the state of an optimizer, or the models of many clients.
"""

from collections.abc import Callable, Container, Hashable, Iterable, Mapping
from functools import partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from research.base import Tree
from research.parallel.layer_stacks.rows import LayerOrder, Position, arranged, layer_at, positions
from research.parallel.spmd.layout import axes_of_spec, spread

Path = tuple[Any, ...]
FlatTree = dict[Path, Tree]
"""The parts of a nested dict, by their paths."""


class Name(str):
    """The name of a module's parameter. A stored run's rate factors may use its `stored` name."""

    stored: str
    model: frozenset[str]
    """The names of all parameters of the module."""


class Rows(NamedTuple):
    """A stack [*sizes, ...] of the module's arrays at `paths`, which have this `rank`."""

    paths: list[Path]
    rank: int
    sizes: tuple[int, ...]
    order: LayerOrder = ()

    @property
    def positions(self) -> list[Position]:
        """The position of each of the `paths`."""
        return positions(self.sizes, self.order)

    def axis(self, stack: jax.Array | jax.ShapeDtypeStruct) -> int:
        """Returns the first dimension of layers. Those before it count clients or models."""
        return max(stack.ndim - len(self.sizes) - self.rank, 0)

    def layer(self, position: Position, stack: Tree) -> Tree:
        """Returns a layer of `stack`. Every pipeline stage has a part of an abstract one."""
        start = self.axis(stack)
        if not isinstance(stack, jax.ShapeDtypeStruct):
            return layer_at(stack, position, start)
        end = start + len(self.sizes)
        shape = stack.shape[:start] + stack.shape[end:]
        sharding = stack.sharding
        if isinstance(sharding, jax.NamedSharding):
            # The mesh axes that have split the layers now split the layer's own dimensions.
            spec = tuple(sharding.spec)
            layer_spec = spec[:start] + spec[end:]
            freed_axes = axes_of_spec(jax.P(*spec[start:end]))
            sharding = sharding.update(spec=spread(layer_spec, shape, freed_axes, sharding.mesh))
        return stack.update(shape=shape, sharding=sharding)

    def stack(self, *layers: jax.Array) -> jax.Array:
        """Inverts `layer`."""
        shape = layers[0].shape
        axis = max(layers[0].ndim - self.rank, 0)
        rows = arranged(jnp.stack(layers, axis), self.order, axis)
        return rows.reshape(*shape[:axis], *self.sizes, *shape[axis:])


class StackedLists:
    """The `stacks` of a state by their paths. `own` are the paths of the module's parameters."""

    def __init__(self, stacks: Mapping[Path, Rows] = {}, own: Iterable[Path] = ()):
        self.stacks = stacks
        self.owners = {layer: path for path, rows in stacks.items() for layer in rows.paths}
        """The path of the stack that holds each of the module's stacked arrays."""
        self.all_names = frozenset(map(_text, own))

    def names(self, path: Path) -> list[str]:
        """Returns the names of the module's arrays at a `path` of the state, or of the module."""
        keys = keys_of(path)
        if keys in self.stacks:
            return [self.names(layer)[0] for layer in self.stacks[keys].paths]
        if keys not in self.owners:
            return [_text(path)]
        name = Name(_text(path))
        name.stored = _text(self.owners[keys])
        name.model = self.all_names
        return [name]

    def mask(self, is_chosen: Callable[[str], object], path: Path) -> Tree:
        """Returns whether the array at `path` is chosen by its name.

        The result is a bool, or an array [layers, 1, ...] if only some layers are chosen.
        """
        chosen = np.array([bool(is_chosen(name)) for name in self.names(path)])
        if chosen.all() or not chosen.any():
            return bool(chosen[0])
        rows = self.stacks[keys_of(path)]
        if rows.order:
            chosen = chosen[[*rows.order]]  # padding stays 0, whether it is chosen or not
        return chosen.reshape(*rows.sizes, *[1] * rows.rank)

    def differ_in(self, choice: Callable[[str], Hashable]) -> bool:
        """Returns whether two layers of a stack have another `choice(name)`."""
        return any(len({*map(choice, self.names(path))}) > 1 for path in self.stacks)

    def listed(self, tree: Tree, layer: Callable[..., Tree] = Rows.layer) -> Tree:
        """Returns `tree` with the module's layout in all parts that are like the parameters."""

        def split(flat: FlatTree) -> None:
            for path in [path for path in flat if path in self.stacks]:
                rows = self.stacks[path]
                stack = flat.pop(path)
                for layer_path, position in zip(rows.paths, rows.positions, strict=True):
                    flat[layer_path] = jax.tree.map(partial(layer, rows, position), stack)

        return _in_parts(split, self.stacks, tree)

    def stacked(self, tree: Tree, stack: Callable[..., Tree] = Rows.stack) -> Tree:
        """Inverts `listed`. A part keeps the module's layout if its layers have unequal arrays."""

        def join(flat: FlatTree) -> None:
            forms = {path: _form(part) for path, part in flat.items() if path in self.owners}
            stack_paths = {self.owners[path] for path in forms}
            stacks = {path: rows for path, rows in self.stacks.items() if path in stack_paths}
            if not all(_can_stack(rows, forms) for rows in stacks.values()):
                return
            for path, rows in stacks.items():
                layers = [flat.pop(layer_path) for layer_path in rows.paths]
                flat[path] = jax.tree.map(partial(stack, rows), *layers)

        return _in_parts(join, self.owners, tree)

    def unstacking(self, function: Callable[..., Tree]) -> Callable[..., Tree]:
        """Returns a `function` of trees like the module's as one of stored trees."""
        if not self.stacks:
            return function
        return lambda *trees: self.stacked(function(*self.listed(trees)))


class _Form(NamedTuple):
    """The properties that trees must have in common to be stacked."""

    structure: Hashable
    shapes: list[tuple[int, ...]]


def _form(tree: Tree) -> _Form:
    leaves, structure = jax.tree.flatten(tree)
    return _Form(structure, [np.shape(leaf) for leaf in leaves])


def _can_stack(rows: Rows, forms: Mapping[Path, _Form]) -> bool:
    """Returns whether all layers of a stack are among the `forms`, and have the same one."""
    return all(path in forms and forms[path] == forms[rows.paths[0]] for path in rows.paths)


def keys_of(path: Path) -> Path:
    """Returns a path of `jax.tree_util` as the keys of a nested dict."""
    return tuple(getattr(key, "key", key) for key in path)


def ends_of(path: Path) -> list[Path]:
    """Returns all ends of a `path`, from the whole one to the empty one."""
    return [path[start:] for start in range(len(path) + 1)]


def _text(path: Path) -> str:
    return jax.tree_util.keystr(path, simple=True, separator="/")


def _in_parts(change: Callable[[FlatTree], None], known: Container[Path], tree: Tree) -> Tree:
    """Applies `change` to each nested dict in `tree` that has `known` paths, as a flat dict.

    The state of Adam, for example, has two such parts: one for each moment.
    """

    def is_part(node: Tree) -> bool:
        return isinstance(node, dict) and any(path in known for path in _flattened(node, known))

    def changed(node: Tree) -> Tree:
        if not is_part(node):
            return node
        flat = _flattened(node, known)
        change(flat)
        return nested(flat)

    return jax.tree.map(changed, tree, is_leaf=is_part)


def _flattened(node: Tree, known: Container[Path], path: Path = ()) -> FlatTree:
    """Returns the parts of a nested dict. Empty dicts and those at `known` paths stay whole."""
    if path in known or not isinstance(node, dict) or not node:
        return {path: node}
    flat: FlatTree = {}
    for key in node:
        flat |= _flattened(node[key], known, (*path, key))
    return flat


def nested(flat: FlatTree) -> Tree:
    """Returns the nested dict with these parts."""
    root: Tree = {}
    for (*parents, name), part in flat.items():
        node = root
        for key in parents:
            node = node.setdefault(key, {})
        node[name] = part
    return root


NO_LISTS = StackedLists()
