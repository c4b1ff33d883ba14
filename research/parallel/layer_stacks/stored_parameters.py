"""Describes a stored array that may stack a model's layers, and the names that it can have.

`research.models.parameters` has examples, and finds the descriptions for a module of Flax.
"""

import math
import re
from collections.abc import Callable, Iterable
from itertools import product
from typing import Any, Literal, NamedTuple

import jax
import numpy as np
from jax.sharding import PartitionSpec

from research.parallel.layer_stacks.find import lists_in
from research.parallel.layer_stacks.paths import Path
from research.parallel.layer_stacks.rows import LayerOrder
from research.parallel.spmd.layout import path_text


class Parameter(NamedTuple):
    """One array among the parameters of the state."""

    layers: int = 0
    """Number of leading dimensions that stack layers."""
    listed: int = 0
    """Number of those that join separate arrays of the module."""
    depth: int | Literal["each"] | None = None
    """Position of its layer among the repeated ones (each: it stacks them; None: it is outside)."""
    numbers: tuple[int, ...] = ()
    """For each of the module's arrays in it, the position in the order in which the model uses its
    parameters. Without them, the order is that of the names."""
    per_stage: int | None = None
    """Number of its layers on a pipeline stage (None: no stages; 0: they are not consecutive)."""
    paths: tuple[str, ...] = ()
    """The user's path of each of the module's arrays in it, such as `layers.0.kernel`."""
    shape: tuple[int, ...] = ()
    """The shape of these arrays in the module."""
    order: LayerOrder = ()
    """The layers in its rows. `paths` and `numbers` have the module's order."""

    def count(self, leaf: Any) -> int:
        """Returns how many arrays of the module the stored `leaf` has."""
        return math.prod(leaf.shape[: self.listed])

    def own_shape(self, leaf: Any) -> tuple[int, ...]:
        """Returns the shape of each of these arrays."""
        return tuple(leaf.shape[self.listed :])

    def seeds(self, leaf: Any, position: int) -> np.ndarray:
        """Returns a number for the random draws of each array. `leaf` has this `position` in its
        tree."""
        return np.resize(np.array(self.numbers or position, np.int32), leaf.shape[: self.listed])

    def for_each(
        self, function: Callable[..., Any], spec: PartitionSpec | None = None
    ) -> Callable[..., Any]:
        """Returns a `function` of the module's arrays as one of stored arrays. With their `spec`,
        layers stay on their stages."""
        for axis in reversed(range(self.listed)):
            function = jax.vmap(function, spmd_axis_name=spec[axis] if spec else None)
        return function


def possible_stacks(names: Iterable[str], stored: Iterable[str] = ()) -> dict[str, tuple[str, ...]]:
    """Returns each name under which `--pipeline.blocks` can stack some of a module's parameters,
    with the `names` of these in order. A checkpoint does not say which one it has used.
    The names of its `stored` arrays show the sizes of groups."""
    paths: list[Path] = [tuple(name.split(".")) for name in names]
    stacks: dict[str, tuple[str, ...]] = {}
    places = {*re.findall(r"\b(\d+)_of_([1-9]\d*)\b", " ".join(stored))}
    groups = {"": slice(None)} | {f".{k}_of_{n}": slice(int(k), None, int(n)) for k, n in places}
    for path, members in lists_in(paths).items():
        parents = filter(None, [path, path[:-1] * (path[-1:] == ("layers",))])  # `nnx.Sequential`
        ends = {each[len(members[0]) :] for each in paths if each[: len(members[0])] in members}
        for parent, of_slice, place, end in product(parents, ("", "_stack"), groups, ends):
            name = path_text((path_text(parent) + of_slice + place, *end))
            alike = members[groups[place]]
            stacks.setdefault(name, tuple(path_text((*member, *end)) for member in alike))
    return stacks
