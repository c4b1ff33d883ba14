"""Converts between a module's own tree of parameters and the state, which stacks its lists.

Names, masks and random draws belong to the module's tree. `layers/2/kernel` is found there, and
only then becomes a row of the stored array `layers/kernel`.
"""

from collections.abc import Callable, Mapping
from functools import partial, reduce
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from research.base import Tree
from research.parallel.layout import axes_of_spec, spread
from research.parallel.stacked_layers import LayerOrder, Position, arranged, layer_at, positions

Path = tuple[Any, ...]


class Name(str):
    """The name of a module's parameter. Released programs may use its `stored` name instead."""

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

    def axis(self, stack: Any) -> int:
        """Returns the first dimension of layers. Those before it count clients or models."""
        return max(stack.ndim - len(self.sizes) - self.rank, 0)

    def layer(self, position: Position, stack: Any) -> Any:
        """Returns a layer of `stack`. Every pipeline stage has a part of an abstract one."""
        start, end = self.axis(stack), self.axis(stack) + len(self.sizes)
        if not isinstance(stack, jax.ShapeDtypeStruct):
            return layer_at(stack, position, start)
        shape, sharding = stack.shape[:start] + stack.shape[end:], stack.sharding
        if isinstance(sharding, jax.NamedSharding):
            spec = tuple(sharding.spec)
            others, axes = spec[:start] + spec[end:], axes_of_spec(jax.P(*spec[start:end]))
            sharding = sharding.update(spec=spread(others, shape, axes, sharding.mesh))
        return stack.update(shape=shape, sharding=sharding)

    def stack(self, *layers: jax.Array) -> jax.Array:
        """Inverts `layer`."""
        shape, axis = layers[0].shape, max(layers[0].ndim - self.rank, 0)
        rows = arranged(jnp.stack(layers, axis), self.order, axis)
        return rows.reshape(*shape[:axis], *self.sizes, *shape[axis:])


class StackedLists:
    """The `stacks` of a state by their paths. `own` are the paths of all the module's parameters.

    `joins` says that a run takes each stack for one array, as those up to version 0.7 did.
    """

    def __init__(self, stacks: Mapping[Path, Rows] = {}, own: Any = (), joins: bool = False):
        self.stacks, self.joins = stacks, joins
        self.owners = {layer: path for path, rows in stacks.items() for layer in rows.paths}
        self.all_names = frozenset(map(_text, own))

    def names(self, path: Path) -> list[str]:
        """Returns the names of the module's arrays at a `path` of the state, or of the module."""
        keys = keys_of(path)
        if keys in self.stacks:
            return [self.names(layer)[0] for layer in self.stacks[keys].paths]
        if keys not in self.owners:
            return [_text(path)]
        name = Name(_text(path))
        name.stored, name.model = _text(self.owners[keys]), self.all_names
        return [name]

    def mask(self, is_chosen: Callable[[str], Any], path: Path) -> Any:
        """Returns whether the array at `path` is chosen by its name: a bool, or for only some
        layers of a stack an array [layers, 1, ...]."""
        chosen = np.array([bool(is_chosen(name)) for name in self.names(path)])
        if chosen.all() == chosen.any():
            return bool(chosen[0])
        rows = self.stacks[keys_of(path)]
        chosen = chosen[[*rows.order]] if rows.order else chosen  # padding stays 0 anyway
        return chosen.reshape(*rows.sizes, *[1] * rows.rank)

    def differ_in(self, choice: Callable[[str], Any]) -> bool:
        """Returns whether two layers of a stack have another `choice(name)`."""
        return any(len({*map(choice, self.names(path))}) > 1 for path in self.stacks)

    def listed(self, tree: Tree, layer: Callable[..., Any] = Rows.layer) -> Tree:
        """Returns `tree` with the module's layout in all parts that are like the parameters."""

        def split(flat: Any) -> None:
            for path in [path for path in flat if path in self.stacks]:
                rows, stack = self.stacks[path], flat.pop(path)
                for own, position in zip(rows.paths, rows.positions, strict=True):
                    flat[own] = jax.tree.map(partial(layer, rows, position), stack)

        return _in_parts(split, self.stacks, tree)

    def stacked(self, tree: Tree, stack: Callable[..., Any] = Rows.stack) -> Tree:
        """Inverts `listed`. A part keeps the module's layout if its layers have unequal arrays."""

        def join(flat: Any) -> None:
            found = {self.owners[own] for own in flat if own in self.owners}
            stacks = {path: rows for path, rows in self.stacks.items() if path in found}
            forms = {own: _form(part) for own, part in flat.items() if own in self.owners}
            pairs = ((rows.paths[0], own) for rows in stacks.values() for own in rows.paths)
            if all(own in forms and forms[own] == forms[first] for first, own in pairs):
                for path, rows in stacks.items():
                    flat[path] = jax.tree.map(partial(stack, rows), *map(flat.pop, rows.paths))

        return _in_parts(join, self.owners, tree)

    def unstacking(self, function: Callable[..., Any]) -> Callable[..., Any]:
        """Returns a `function` of trees like the module's as one of stored trees."""
        if self.joins or not self.stacks:
            return function
        return lambda *trees: self.stacked(function(*self.listed(trees)))


def _form(tree: Tree) -> Any:
    leaves, structure = jax.tree.flatten(tree)
    return structure, [*map(np.shape, leaves)]


def keys_of(path: Path) -> Path:
    """Returns a path of `jax.tree_util` as the keys of a nested dict."""
    return tuple(getattr(key, "key", key) for key in path)


def _text(path: Path) -> str:
    return jax.tree_util.keystr(path, simple=True, separator="/")


def _in_parts(change: Callable[[Any], None], known: Mapping[Path, Any], tree: Tree) -> Tree:
    """Applies `change` to each nested dict in `tree` that has `known` paths, as a flat dict."""

    def flatten(node: Any, path: Path = ()) -> dict[Path, Any]:
        if path in known or not (isinstance(node, dict) and node):
            return {path: node}
        return {p: x for key in node for p, x in flatten(node[key], (*path, key)).items()}

    def is_part(node: Any) -> bool:
        return isinstance(node, dict) and any(path in known for path in flatten(node))

    def changed(node: Any) -> Any:
        if not is_part(node):
            return node
        change(flat := flatten(node))
        nested: Tree = {}
        for (*parents, name), part in flat.items():
            reduce(lambda inner, key: inner.setdefault(key, {}), parents, nested)[name] = part
        return nested

    return jax.tree.map(changed, tree, is_leaf=is_part)


NO_LISTS = StackedLists()
