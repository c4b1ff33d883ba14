"""Keeps a comparison from passing because both of its gradients are zero.

DiT, LoRA and many U-Nets start with a layer of zeros, through which no gradient reaches the layers
before it. So `check` first fills the zeros of all weights with small numbers:

    {"first": normal, "last": zeros}    ->    {"first": normal, "last": small and positive}

It then names the weights of which the results still show no gradient.
"""

import math
from collections import defaultdict
from collections.abc import Iterator, Sequence
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from research.base import Tree
from research.hosts.group.processes import to_host
from research.parallel.library.losses.trees import ARRAYS, names_of
from research.parallel.library.placing.tree_shardings import TreeShardings, on_devices

FILLING = 0.2
"""Largest value in the place of a zero, for a layer with one input. It shrinks with their root."""


class _Member(NamedTuple):
    """An array that belongs to a weight: the weight itself, its gradient, or one of its moments."""

    number: int
    """The index among the leaves of a tree."""
    is_parameter: bool
    """Whether its path shows that it is the weight itself."""


def _members(tree: Tree, losses: Sequence[TreeShardings]) -> Iterator[tuple[str, list[_Member]]]:
    """Yields the name of each weight that has arrays in `tree`, with these arrays."""
    for loss in losses:
        by_weight: dict[str, list[_Member]] = defaultdict(list)
        for number, (keys, leaf) in enumerate(jax.tree.leaves_with_path(tree)):
            if not (isinstance(leaf, ARRAYS) and jnp.issubdtype(leaf.dtype, jnp.inexact)):
                continue
            path = names_of(keys)
            if weight := loss.weight_of(path, leaf.shape):
                by_weight[weight.name].append(_Member(number, loss.is_parameter(path)))
        yield from by_weight.items()


def with_zeros_filled(arguments: Tree, losses: Sequence[TreeShardings]) -> Tree:
    """Returns the `arguments` of a call with small numbers for the zeros in the trained weights.

    If no path tells a weight of zeros from its moments, all of them are filled. So the numbers are
    positive, as a second moment must be.
    """
    leaves, structure = jax.tree.flatten(arguments)
    random = np.random.default_rng(0)
    for _, members in _members(arguments, losses):
        named = [member for member in members if member.is_parameter]
        arrays = {member.number: to_host(leaves[member.number]) for member in named or members}
        if not named and any(array.any() for array in arrays.values()):
            continue
        for number, array in arrays.items():
            if array.all():
                continue
            inputs = array.shape[-2] if array.ndim > 1 else 1
            small = random.uniform(0, FILLING / math.sqrt(inputs), array.shape)
            filled = np.where(array == 0, small.astype(array.dtype), array)
            is_placed = getattr(leaves[number], "committed", False)
            leaves[number] = on_devices(filled, leaves[number].sharding) if is_placed else filled
    return jax.tree.unflatten(structure, leaves)


class Unjudged(NamedTuple):
    """The names of the weights whose gradients have not been compared."""

    without_gradient: list[str]
    """Weights whose gradient, or whose moments, have stayed zero."""
    unchanged: list[str]
    """Weights of which nothing has changed. The optimizer may have frozen them on purpose."""


def unjudged_weights(results: Tree, starts: Tree, losses: Sequence[TreeShardings]) -> Unjudged:
    """Returns the weights of which the `results` show no gradient. `starts` has the array from
    which each result has changed, or zeros."""
    after = jax.tree.leaves(results)
    before = jax.tree.leaves(starts)
    unjudged = Unjudged(without_gradient=[], unchanged=[])
    for name, members in _members(results, losses):
        numbers = [member.number for member in members]
        # Weight decay changes a weight without any gradient, but not a moment that began at zero.
        from_zero = [number for number in numbers if not before[number].any()]
        if from_zero and not any(after[number].any() for number in from_zero):
            unjudged.without_gradient.append(name)
        elif all(np.array_equal(after[number], before[number]) for number in numbers):
            unjudged.unchanged.append(name)
    return unjudged
