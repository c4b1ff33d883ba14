"""The state of one model, its batches, its sums, and the changes of a method to its update."""

from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import optax

from research.base import Tree
from research.losses import Totals
from research.models.model import Extras

Batch = dict[str, Any]
"""Arrays [batch, ...] by name: `inputs`, and usually `targets`. Optional entries are `weights` (of
the examples; 0 for padding), `padding` (true for rows that only fill up a training batch), `keys`
(random keys), and `soft` (probabilities of a teacher)."""

StepMetrics = dict[str, jax.Array]
"""Metrics of a step over the global batch, [] float32 each: `loss` (mean over the targets, before
the update and without penalties), the other metrics of the loss such as `accuracy`, `gradient_norm`
(before clipping), `parameter_norm` (after the update), `learning_rate` (if it is known), and the
penalties and statistics of the model (divided by the number of targets)."""

OF_THE_UPDATE = {"gradient_norm", "parameter_norm", "learning_rate"}
"""The metrics that are no means over examples."""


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


def without_shardings(tree: Tree) -> Tree:
    """Returns the shapes of all arrays."""
    return jax.tree.map(lambda leaf: jax.ShapeDtypeStruct(leaf.shape, leaf.dtype), tree)


def apply_gradients(
    optimizer: optax.GradientTransformation,
    gradients: Tree,
    parameters: Tree,
    state: Tree,
    loss: jax.Array | None = None,
    change: Callable[[Tree], Tree] = as_it_is,
) -> tuple[Tree, Tree]:
    """Returns the `parameters` and the optimizer's `state` after one update.

    Some optimizers read the `loss`. `change` scales or exchanges the update before it is added.
    """
    extra = {} if loss is None else {"value": loss}
    update = optax.with_extra_args_support(optimizer).update
    with jax.named_scope("optimizer"):
        updates, state = update(gradients, state, parameters, **extra)
        return optax.apply_updates(parameters, change(updates)), state
