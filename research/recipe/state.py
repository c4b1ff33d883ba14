"""The state of one model, its batches, and the sums over a batch."""

from collections import OrderedDict
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

import jax
from jax.tree_util import KeyPath

from research.base import Tree
from research.losses import Totals
from research.models.model import Extras
from research.parallel.spmd.layout import ArrayPath

Batch = dict[str, Any]
"""Arrays [batch, ...] by name: `inputs`, and usually `targets`. Optional entries are `weights` (of
the examples; 0 for padding), `padding` (true for rows that only fill up a training batch), `keys`
(random keys), and `soft` (probabilities of a teacher)."""

StepMetrics = dict[str, jax.Array]
"""Metrics of a step over the global batch, [] float32 each: `loss` (mean over the targets, before
the update and without penalties), the other metrics of the loss such as `accuracy`, `gradient_norm`
(before clipping), `parameter_norm` (after the update), `learning_rate` (if it is known), and the
penalties and statistics of the model (divided by the number of targets)."""


class TrainState(NamedTuple):
    """The training state, a pytree of arrays that a checkpoint stores."""

    step: jax.Array  # [] int32: number of previous updates
    parameters: Tree  # nested dict of float32
    buffers: Tree  # nested dict of arrays without gradients: BatchNorm's statistics, constants
    optimizer: Tree  # state of the optax optimizer


def as_it_is(tree: Tree) -> Tree:
    """Is the default of the `Hooks` that change a tree."""
    return tree


class Hooks(NamedTuple):
    """What an algorithm changes within one update of a model. All trees are like its parameters."""

    stale: Tree = None
    """The parameters at which the gradient is taken (None: those that it updates)."""
    on_gradients: Callable[[Tree], Tree] = as_it_is
    """Returns the gradients that the optimizer gets."""
    on_updates: Callable[[Tree], Tree] = as_it_is
    """Returns the change of the parameters that takes the place of the optimizer's."""


NO_HOOKS = Hooks()


class Begun(NamedTuple):
    """The part of an update that a replica has computed by itself."""

    work: Tree
    """What the rest of the update needs."""
    checked: Tree = ()
    """Arrays beside the gradient that must be finite, or else the replica has failed."""
    targets: jax.Array | None = None
    """The number of targets over which the gradient is a mean (None: unknown)."""


class OfReplicas(NamedTuple):
    """What all replicas have after a step. Each array is [replicas, ...]."""

    results: Tree
    parameters: Tree
    alive: jax.Array | None
    """Whether each one has taken part in the exchanges (None: no replica is ever dropped)."""
    can_update: jax.Array | None
    """Whether its optimizer has had a finite gradient."""


class Sums(NamedTuple):
    """Sums over the examples of a batch."""

    totals: Totals
    extras: Extras


Gradient = tuple[Tree, tuple[Sums, Tree]]
"""The gradient of a sum over a batch, and (the sums, the updated buffers), as from `jax.grad`."""


def as_weights(arrays: Mapping[ArrayPath, object]) -> Tree:
    """Returns parameters and buffers, given by their paths, in one nested dict. It keeps their
    order, because JAX could not sort a stack `layers.kernel` and a buffer `layers.0.mean`."""
    weights: Tree = OrderedDict()
    for (*parents, name), array in arrays.items():
        node = weights
        for key in parents:
            node = node.setdefault(key, OrderedDict())
        node[name] = array
    return weights


def with_weights(initial: tuple[Tree, Tree], weights: Tree) -> tuple[Tree, Tree]:
    """Returns `initial` parameters and buffers, with the arrays that `weights` has in their place.

    Raises ValueError for an array that the model lacks, or that has another shape.
    """
    unused = dict(jax.tree_util.tree_leaves_with_path(weights))

    def choose(path: KeyPath, leaf: jax.Array) -> jax.Array:
        weight = unused.pop(path, leaf)
        if weight.shape != leaf.shape:
            raise ValueError(f"{jax.tree_util.keystr(path)} is {weight.shape}, not {leaf.shape}")
        return weight.astype(leaf.dtype)

    parameters, buffers = (jax.tree_util.tree_map_with_path(choose, part) for part in initial)
    if unused:
        raise ValueError(f"the model has no {jax.tree_util.keystr(next(iter(unused)))}")
    return parameters, buffers


def without_shardings(tree: Tree) -> Tree:
    """Returns the shapes of all arrays."""
    return jax.tree.map(lambda leaf: jax.ShapeDtypeStruct(leaf.shape, leaf.dtype), tree)
