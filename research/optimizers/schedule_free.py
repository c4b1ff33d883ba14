"""Schedule-free optimizers evaluate other parameters than those that they train.

Defazio et al. 2024, *The Road Less Scheduled*, arXiv:2405.15682: gradients are taken at y, between
the last iterate z and the average x of all iterates. The trained model is x = (y - (1-β)·z) / β.
"""

from typing import Any

import jax
from optax.contrib import ScheduleFreeState, schedule_free_eval_params

Tree = Any


def is_schedule_free(state: Tree) -> bool:
    """Returns whether `state` is that of a schedule-free optimizer."""
    return bool(_schedule_free_states(state))


def schedule_free_parameters(parameters: Tree, state: Tree) -> Tree:
    """Returns the parameters x to evaluate, from the `parameters` y and the optimizer's `state`.
    For other optimizers, these are the `parameters` themselves."""
    for found in _schedule_free_states(state):
        parameters = schedule_free_eval_params(found, parameters)
    return parameters


def _schedule_free_states(state: Tree) -> list[ScheduleFreeState]:
    def is_found(node: Any) -> bool:
        return isinstance(node, ScheduleFreeState)

    return [node for node in jax.tree.leaves(state, is_leaf=is_found) if is_found(node)]
