"""Takes the frozen weights of the layers out of the further arguments of a call."""

from collections.abc import Callable
from typing import NamedTuple

import jax

from research.base import Tree
from research.errors import UserError
from research.parallel.layer_stacks.find import Repeated
from research.parallel.layer_stacks.paths import Path, nested
from research.parallel.layer_stacks.stacks import join_at, split_at
from research.parallel.library.losses.trees import LAYERS, Nesting, names_of
from research.parallel.library.losses.user_loss import Others
from research.parallel.library.placing.frozen_weights import Shape, Weights, known_end


class FrozenLayers(NamedTuple):
    """The further arguments of a call, with the frozen halves of the layers in stacks."""

    others: Others
    nesting: Nesting
    """Which leaves of the `others` belong to the layers."""
    stored: Tree
    """The shapes and shardings of the stacks."""
    weights: list[jax.Array]
    """All frozen weights among the `others`, also those outside of the layers."""

    def stacked(self) -> Tree:
        """Returns the stack [layers, ...] of each frozen array of a layer, in a nested dict."""
        return _only_layers(self.nesting.stacked(jax.tree.leaves(self.others)))

    def others_with(self, layers: Tree) -> Others:
        """Returns the further arguments with these `layers`: the `stacked` ones, but listed."""
        if not layers:
            return self.others
        leaves, structure = jax.tree.flatten(self.others)
        # A cut cannot tell that what it closes over has no gradient. It would send the cotangents
        # of a reference model from stage to stage.
        shared = jax.lax.stop_gradient(self.nesting.shared(leaves))
        paths = self.nesting.shared(self.nesting.paths)
        tree = nested(dict(zip(paths, shared, strict=True))) | layers
        return jax.tree.unflatten(structure, self.nesting.flattened(tree))


def _only_layers(tree: Tree) -> Tree:
    return join_at(split_at(tree, LAYERS).layers, {}, LAYERS)


def frozen_layers(
    layers: Repeated | None,
    weights: Weights,
    others: Others,
    fixed_paths: list[Path],
    sharding_of: Callable[[Path, Shape], jax.ShapeDtypeStruct],
) -> FrozenLayers:
    """Returns the frozen halves of the `layers` among the `others` of a call.

    A call may differ from the example: it may pass a tree by name, or None for a teacher.
    """
    leaves = jax.tree.leaves(others)
    places = _places(others, fixed_paths)
    known = {(leaf.path, leaf.shape) for leaf in weights.leaves}
    arrays = [
        array
        for array, place in zip(leaves, places, strict=True)
        if known_end(place.path, array.shape, known) is not None
    ]
    if layers is None:
        return FrozenLayers(others, Nesting.of(None, len(leaves)), {}, arrays)
    free = {place: number for number, place in enumerate(places)}
    numbers: dict[int, int] = {}
    stored: list[jax.ShapeDtypeStruct | None] = [None] * len(leaves)
    for number, leaf in [*enumerate(weights.leaves)][len(weights.trained) :]:
        arguments: list[int | str] = [leaf.argument, *others.named]
        candidates = (_Place(argument, leaf.path) for argument in arguments)
        place = next((place for place in candidates if place in free), None)
        if place is not None and leaves[free[place]].shape == leaf.shape:
            numbers[number] = free.pop(place)
            stored[numbers[number]] = sharding_of(leaf.path, leaf.shape)
    frozen = layers.renumbered(numbers)
    if not frozen.columns and min(layers.leaves) >= len(weights.trained):
        raise UserError(
            f"the call lacks the frozen blocks `{layers.name}`: pass them with the paths and "
            "shapes that `shard` got, or call `shard` again for another model"
        )
    nesting = Nesting.of(frozen, len(leaves))
    return FrozenLayers(others, nesting, _only_layers(nesting.stacked(stored)), arrays)


class _Place(NamedTuple):
    argument: int | str
    """The number of an argument as in a `Leaf`, or its name."""
    path: Path


def _places(others: Others, fixed_paths: list[Path]) -> list[_Place]:
    """Returns the place of each leaf of the `others`."""
    places = [_Place("batch", ()) for _ in jax.tree.leaves(others.rest_of_batch)]
    places += [_Place(0, path) for path in fixed_paths]
    arguments: list[tuple[int | str, Tree]] = [*enumerate(others.positional, start=1)]
    arguments += sorted(others.named.items())  # in the order of a pytree
    for argument, tree in arguments:
        places += [_Place(argument, names_of(keys)) for keys, _ in jax.tree.leaves_with_path(tree)]
    return places
