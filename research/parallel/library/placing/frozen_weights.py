"""Finds the weights among the arguments of a loss: the trained ones, and frozen ones such as the
base model of LoRA or a teacher."""

from collections.abc import Container, Sequence
from itertools import compress
from typing import NamedTuple

import jax
import jax.numpy as jnp
from jax.extend.core import Jaxpr, Var

from research.base import Tree
from research.parallel.layer_stacks.paths import Path, ends_of
from research.parallel.library.losses.trees import names_of
from research.parallel.library.losses.user_loss import Arguments, UserLoss
from research.parallel.library.settings import Rules, Settings
from research.parallel.spmd.layout import path_text
from research.parallel.weight_rules.axis_names import Annotation, annotations_of
from research.parallel.weight_rules.sharding_rules import matches

Shape = tuple[int, ...]


class Leaf(NamedTuple):
    """An array among the arguments of the loss."""

    argument: int
    """0 for the parameters, and from 1 for the arguments after the batch."""
    path: Path
    """The `names_of` its path within that argument. A module of NNX and its state share them."""
    shape: Shape
    dtype: jnp.dtype
    annotation: Annotation | None

    @property
    def name(self) -> str:
        return path_text(self.path)


class Weights(NamedTuple):
    """The arrays that are sharded as weights."""

    trained: list[Leaf]
    frozen: list[Leaf]
    copies: list[Leaf]
    """Frozen copies of the parameters, such as DPO's reference. They are sharded like them."""
    jaxpr: Jaxpr
    """The loss. Its first inputs are the `leaves`."""
    others: Sequence[Leaf] = ()
    """The further arguments of the loss, which are no weights."""

    @property
    def leaves(self) -> list[Leaf]:
        return [*self.trained, *self.frozen, *self.copies]


def leaves_of(arguments: Sequence[Tree]) -> list[Leaf]:
    """Returns the leaves of the parameters and the further `arguments`, which are abstract."""
    return [
        Leaf(number, names_of(path), array.shape, array.dtype, annotation)
        for number, tree in enumerate(arguments)
        for (path, array), annotation in zip(
            jax.tree.leaves_with_path(tree), annotations_of(tree), strict=True
        )
    ]


def known_end(path: Path, shape: Shape, known: Container[tuple[Path, Shape]]) -> Path | None:
    """Returns the longest end of `path` at which an array of this `shape` is `known`."""
    return next((end for end in ends_of(path) if (end, shape) in known), None)


def find_weights(
    loss: UserLoss, example: Arguments, leaves: list[Leaf], jaxpr: Jaxpr, settings: Settings
) -> Weights:
    """Returns the weights among the `leaves` of an `example`, for which `loss` has this `jaxpr`."""
    is_trained = loss.is_weight + [False] * (len(leaves) - len(loss.is_weight))
    trained = [*compress(leaves, is_trained)]
    untrained = [leaf for leaf, trains in zip(leaves, is_trained, strict=True) if not trains]

    # The program takes the trained weights, the batch, and then all other leaves.
    untrained_inputs = jaxpr.invars[len(jaxpr.invars) - len(untrained) :]
    read = {atom for equation in jaxpr.eqns for atom in equation.invars if isinstance(atom, Var)}
    parameters = {(leaf.path, leaf.shape) for leaf in trained}
    frozen: dict[Var, Leaf] = {}
    copies: dict[Var, Leaf] = {}
    for variable, leaf in zip(untrained_inputs, untrained, strict=True):
        if variable not in read:
            continue
        if known_end(leaf.path, leaf.shape, parameters) is not None:
            copies[variable] = leaf
        elif _needs_sharding(leaf, settings.rules):
            frozen[variable] = leaf
    if not loss.is_traced:
        frozen = _without_carries(frozen, loss, example, settings)

    inputs = dict.fromkeys([*jaxpr.invars[: len(trained)], *frozen, *copies, *jaxpr.invars])
    pairs = zip(untrained_inputs, untrained, strict=True)
    others = [leaf for variable, leaf in pairs if variable not in frozen and variable not in copies]
    program = jaxpr.replace(invars=[*inputs])
    return Weights(trained, [*frozen.values()], [*copies.values()], program, others)


def _needs_sharding(leaf: Leaf, rules: Rules) -> bool:
    """Returns whether a `leaf` without a gradient is a matrix of floats or of quantized integers.

    Vectors, such as the statistics of BatchNorm, are not worth a collective unless the user has
    stated their sharding.
    """
    is_quantized = jnp.issubdtype(leaf.dtype, jnp.integer) and leaf.dtype.itemsize == 1
    if not (is_quantized or jnp.issubdtype(leaf.dtype, jnp.inexact)):
        return False
    has_rule = any(matches(pattern, leaf.name) for pattern, _ in rules)
    return len(leaf.shape) >= 2 or has_rule or leaf.annotation is not None


def _without_carries(
    candidates: dict[Var, Leaf], loss: UserLoss, example: Arguments, settings: Settings
) -> dict[Var, Leaf]:
    """Returns the `candidates` without arguments that have a row for each example, such as the
    carry of an RNN."""
    rows = example.rows
    models = {leaf.argument for leaf in candidates.values() if rows not in leaf.shape}
    certain = {variable: leaf for variable, leaf in candidates.items() if leaf.argument in models}
    if len(certain) == len(candidates):
        return candidates

    # The size of a weight may equal that of the batch by chance. Only a carry then has to grow
    # with the batch.
    doubled = jax.tree.map(lambda x: x.update(shape=(2 * rows, *x.shape[1:])), example.batch)
    try:
        loss.jaxpr(example._replace(batch=doubled), settings.mesh)
    except Exception:  # the loss may check its shapes in any way
        return certain
    return candidates
