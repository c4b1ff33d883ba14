"""The optimizer's update, for models, clients and servers: w ← w + change(update(g))."""

from collections.abc import Callable

import jax
import optax

from research.learner.state import Tree


def apply_gradients(
    optimizer: optax.GradientTransformation,
    gradients: Tree,
    parameters: Tree,
    state: Tree,
    loss: jax.Array | None = None,
    change: Callable[[Tree], Tree] = lambda updates: updates,
) -> tuple[Tree, Tree]:
    """Returns the `parameters` and the optimizer's `state` after one update.

    Some optimizers read the `loss`. `change` scales or exchanges the update before it is added.
    """
    extra = {} if loss is None else {"value": loss}
    update = optax.with_extra_args_support(optimizer).update
    updates, state = update(gradients, state, parameters, **extra)
    return optax.apply_updates(parameters, change(updates)), state
