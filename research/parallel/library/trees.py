"""A user's tree of parameters: its settings, its paths, and how stages and scans get its layers."""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from research.base import Tree
from research.parallel.analysis.repeated_layers import Repeated, outer_lists
from research.parallel.stacked_lists import Path

ARRAYS = jax.Array | jax.ShapeDtypeStruct | np.ndarray | np.generic


@jax.tree_util.register_static
@dataclass(frozen=True)
class _Setting:
    value: Any


def hidden(tree: Tree, settings: frozenset[Path] = frozenset()) -> Tree:
    """Returns `tree` without the leaves that JAX cannot trace, such as the functions in a module of
    Equinox. It lacks flags too, and numbers whose paths end like one of the `settings`."""

    def hide(path: Path, leaf: Any) -> Any:
        if isinstance(leaf, ARRAYS):
            return leaf
        is_setting = isinstance(leaf, bool) or any(
            path[start:] in settings for start in range(len(path) + 1)
        )
        return (
            leaf if isinstance(leaf, int | float | complex) and not is_setting else _Setting(leaf)
        )

    return jax.tree.map_with_path(hide, tree)


def shown(tree: Tree, as_none: bool = False) -> Tree:
    """Inverts `hidden`, or puts None in the place of the hidden leaves."""
    return jax.tree.map(
        lambda x: (None if as_none else x.value) if isinstance(x, _Setting) else x,
        tree,
        is_leaf=lambda node: isinstance(node, _Setting),
    )


def names_of(path: Path) -> Path:
    """Returns a path of `jax.tree_util` as users write it. A box of Flax adds no name."""
    names = tuple(jax.tree_util.keystr((key,), simple=True) for key in path)
    return names[:-1] if path[1:] and getattr(path[-1], "name", None) == "value" else names


class Stacks:
    """Converts between a list of weights and a pair: the stacks of its `layers`, and the rest."""

    def __init__(self, layers: Repeated | None, paths: list[Path], shapes: list[Any]):
        self.layers, self._count = layers, len(paths)
        self._columns = layers.columns if layers else []
        self._is_listed = bool(layers and not layers.is_stacked)
        self._rest = [n for n in range(len(paths)) if not (layers and n in layers.leaves)]
        self.further_lists = outer_lists(*([own[n] for n in self._rest] for own in (paths, shapes)))
        """The lists of layers in the rest."""

    def stacked(self, weights: Sequence[Any]) -> tuple[list[Any], list[Any]]:
        """Returns the pair, also for abstract `weights`."""

        def stack(column: list[Any]) -> Any:
            if not self._is_listed or not isinstance(w := column[0], jax.ShapeDtypeStruct):
                return jnp.stack(column) if self._is_listed else column[0]
            sharding = w.sharding.update(spec=jax.P(None, *w.sharding.spec))  # type: ignore[attr-defined]
            return w.update(shape=(len(column), *w.shape), sharding=sharding)

        stacks = [stack([weights[n] for n in column]) for column in self._columns]
        return stacks, [weights[n] for n in self._rest]

    def listed(self, stacks: Sequence[Any], rest: Sequence[Any]) -> list[Any]:
        """Inverts `stacked`. A stack may also be a list of its layers."""
        found = dict(zip(self._rest, rest, strict=True))
        for column, stack in zip(self._columns, stacks, strict=True):
            rows = jnp.unstack(stack) if isinstance(stack, jax.Array) and self._is_listed else stack
            found.update(zip(column, rows if self._is_listed else [stack], strict=True))
        return [found[number] for number in range(self._count)]
