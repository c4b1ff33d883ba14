"""Averages of the weights, which are evaluated instead of the last weights.

The exponential moving average is

    a_t = Σ_i d^(t-i)·w_i / Σ_i d^(t-i)             over the weights w_1 … w_t after each step

This is `optax.ema` with its correction of the bias, so the initial weights do not count. The
average is a part of the optimizer's state, and is sharded and saved like it.

Schedule-free optimizers evaluate other parameters than those that they train.

Defazio et al. 2024, *The Road Less Scheduled*, arXiv:2405.15682: gradients are taken at y, between
the last iterate z and the average x of all iterates. The trained model is x = (y - (1-β)·z) / β.
"""

from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax
from jax.tree_util import KeyPath
from optax.contrib import ScheduleFreeState, schedule_free_eval_params

from research.base import Tree
from research.errors import UserError
from research.hosts.system.device_memory import fetched
from research.parallel.layer_stacks.paths import NO_LISTS, StackedLists


class AverageState(NamedTuple):
    """The state of an optimizer, with the average of the weights."""

    steps: jax.Array  # [] int32: number of previous updates
    average: Tree  # at least float32: in bfloat16, a small share of a step would round to 0
    inner: Tree


def with_average(
    optimizer: optax.GradientTransformation, decay: float
) -> optax.GradientTransformationExtraArgs:
    """Returns `optimizer`, which also averages the weights. `decay` is d."""
    accepting = optax.with_extra_args_support(optimizer)

    def init(parameters: Tree) -> AverageState:
        inner = accepting.init(parameters)
        if is_schedule_free(inner):
            raise UserError(
                "a schedule-free optimizer evaluates its own average of the weights: leave out "
                "--optimizer.average-decay"
            )
        average = jax.tree.map(
            lambda w: jnp.array(w, jnp.promote_types(w.dtype, jnp.float32)), parameters
        )
        return AverageState(jnp.zeros((), jnp.int32), average, inner)

    def update(gradients: Tree, state: AverageState, params: Tree = None, **extra: Any) -> Any:
        updates, inner = accepting.update(gradients, state.inner, params, **extra)
        steps = state.steps + 1
        rate = jnp.log1p(decay - 1)  # 1 - d^t by expm1 keeps its digits if d is nearly 1
        share = jnp.expm1(rate) / jnp.expm1(steps * rate)
        average = jax.tree.map(
            lambda a, w: a + share * (w - a), state.average, optax.apply_updates(params, updates)
        )
        return updates, AverageState(steps, average, inner)

    return optax.GradientTransformationExtraArgs(init, update)


def trained_parameters(parameters: Tree, state: Tree, lists: StackedLists = NO_LISTS) -> Tree:
    """Returns the parameters to evaluate, from those that are trained and the optimizer's `state`.

    They differ with a moving average, and for schedule-free optimizers.
    """
    for found in averages_in(state):
        return jax.tree.map(lambda a, w: a.astype(w.dtype), found.average, parameters)
    structures = {jax.tree.structure(each.z) for each in _nodes_of(ScheduleFreeState, state)}
    if structures - {jax.tree.structure(parameters)}:  # it may train only some layers of a stack
        return lists.unstacking(schedule_free_parameters)(parameters, state)
    return schedule_free_parameters(parameters, state)


def averages_in(state: Tree) -> list[AverageState]:
    """Returns the moving averages in the state of an optimizer or of an algorithm."""
    return _nodes_of(AverageState, state)


def is_schedule_free(state: Tree) -> bool:
    """Returns whether `state` is that of a schedule-free optimizer."""
    return bool(_nodes_of(ScheduleFreeState, state))


def schedule_free_parameters(parameters: Tree, state: Tree) -> Tree:
    """Returns the parameters x to evaluate, from the `parameters` y and the optimizer's `state`.
    For other optimizers, these are the `parameters` themselves."""
    groups = _nodes_of(ScheduleFreeState, state)
    own = {path: s._replace(z=z) for s in groups for path, z in jax.tree.leaves_with_path(s.z)}

    def evaluated(path: KeyPath, y: jax.Array) -> jax.Array:
        if path not in own:
            return y
        return schedule_free_eval_params(*jax.tree.map(fetched, (own[path], y)))

    return jax.tree.map_with_path(evaluated, parameters)


def _nodes_of[Node](kind: type[Node], state: Tree) -> list[Node]:
    nodes = jax.tree.leaves(state, is_leaf=lambda node: isinstance(node, kind))
    return [node for node in nodes if isinstance(node, kind)]
