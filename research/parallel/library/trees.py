"""A user's tree of parameters: where its arrays lie, and how stages and scans get its layers."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.sharding import Mesh, NamedSharding

from research.base import Tree
from research.errors import UserError
from research.parallel.analysis.repeated_layers import Repeated, outer_lists
from research.parallel.derived_rules import expert_dimensions, split_dimensions, with_axis
from research.parallel.layout import Axes, array_shardings, path_text, rule_of
from research.parallel.sharding_rules import ShardingConfig, matches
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


def shardings_for(
    paths: list[Path], jaxpr: Any, mesh: Mesh, rules: Mapping[str, Any], layers: Repeated | None
) -> list[NamedSharding]:
    """Returns the shardings of the first inputs of `jaxpr`, which have these `paths`.

    One `jit` cannot take an array that lies on only some devices. So every stage stores a part of
    each layer in a list, and a step exchanges them. Raises UserError for a rule that fits nothing.
    """
    shapes = [each.aval.shape for each in jaxpr.invars[: len(paths)]]
    axes: list[Any] = _axes(paths, shapes, ShardingConfig(rules).parsed_rules())  # type: ignore[arg-type]
    devices, names = mesh.shape["tensor"], tuple(name for each in axes for name in each or ())
    named, ranks = {axis for n in names for axis in rule_of(n).mesh_axes}, [*map(len, shapes)]
    experts: list[int | None] = []
    if (count := mesh.shape["expert"]) > 1 and "expert" not in named:
        if {*(experts := expert_dimensions(jaxpr, len(paths)))} == {None}:
            raise UserError(
                f"`expert` = {count} finds no mixture of experts: multiply by weights [experts, "
                "inputs, outputs] with `ragged_dot` or `einsum`, give `rules`, or use `fsdp`"
            )
        axes = [*map(partial(with_axis, "expert"), axes, ranks, experts)]
    if devices > 1 and "tensor" not in named:
        split = split_dimensions(jaxpr, len(paths), devices, experts)
        if {*split} == {None}:
            raise UserError(
                f"`tensor` = {devices} finds no matmul to split: make the sizes of the weights "
                f"multiples of {devices}, give `rules`, or use `fsdp`"
            )
        axes = [*map(partial(with_axis, "tensor"), axes, ranks, split)]
    first = {n: column[0] for column in (layers.columns if layers else ()) for n in column}
    is_listed, arrays = bool(layers and not layers.is_stacked), {}
    for number, (path, shape) in enumerate(zip(paths, shapes, strict=True)):
        own, is_staged = axes[first.get(number, number)], number in first
        shape = (1, *shape) if is_staged and is_listed else shape  # no stages divide one layer
        own = own and own[max(len(own) + is_staged - len(shape), 0) :]
        stacked = {"stacked": 1} if is_staged else {"staged": False}
        arrays[path or ("parameters",)] = shape, {"axes": own, "stated": own is not None, **stacked}
    found = enumerate(array_shardings(arrays, mesh, split_unnamed=True).values())
    return [s.update(spec=jax.P(*s.spec[1:])) if n in first and is_listed else s for n, s in found]


def _axes(paths: list[Path], shapes: list[Any], rules: list[tuple[str, Axes]]) -> list[Axes | None]:
    """Returns the axes of the first rule that matches each path."""
    found: list[Axes | None] = [None] * len(paths)
    for pattern, axes in reversed(rules):
        numbers = [n for n, path in enumerate(paths) if matches(pattern, path_text(path))]
        if not numbers or any(len(shapes[n]) < len(axes) for n in numbers):
            example = (numbers or [max(range(len(paths)), key=lambda n: np.prod(shapes[n]))])[0]
            raise UserError(
                f"the rule {pattern} needs the end of a parameter's path, and an axis or None for "
                f"each dimension: one parameter is {path_text(paths[example])} {[*shapes[example]]}"
            )
        for number in numbers:
            found[number] = axes
    return found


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
