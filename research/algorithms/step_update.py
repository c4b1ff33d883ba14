"""A user's step as the `LocalUpdate` of an engine, which a run gets from its learner.

A gradient at stale weights runs the step twice, and XLA keeps only a part of each run:

    with the stale weights      gives the loss, its gradient, and all else that follows the batch
    with the present weights    gets that loss and gradient, and gives the new state
"""

from collections.abc import Callable, Sequence

import jax
import jax.numpy as jnp
import optax

from research.base import Tree
from research.errors import UserError
from research.learner.state import Hooks, TrainState, as_it_is
from research.parallel.local_steps.local_step import LocalStep
from research.parallel.steps.gradient import DIFFERENTIATE, Differentiate, Objective
from research.parallel.steps.modules import merge_modules


def model_in(local: LocalStep, step: Tree, arrays: Sequence[Tree]) -> TrainState:
    """Returns the `arrays` that a step changes, or their shardings, by their roles."""
    return TrainState(
        step, local.weights.of(arrays), local.buffers.of(arrays), local.optimizer.of(arrays)
    )


def with_model(local: LocalStep, model: TrainState, arrays: Sequence[Tree]) -> list[Tree]:
    """Inverts `model_in`. The `arrays` give those that the step only reads."""
    arrays = local.weights.put(model.parameters, arrays)
    arrays = local.buffers.put(model.buffers, arrays)
    return local.optimizer.put(model.optimizer, arrays)


def check_one_gradient(local: LocalStep, reason: str) -> None:
    """Raises UserError unless the step takes exactly one gradient, as the `reason` demands."""
    if len(local.cuts) > 1 or not local.cuts[0].runs_once:
        raise UserError(
            f"{reason}, but this step has several, or one in a loop, a branch or a `jit`: call "
            "`research.value_and_grad` once, in the step itself"
        ).at(local.cuts[-1].place)


def update_by_step(
    local: LocalStep, arrays: list[Tree], inputs: list[Tree], before: TrainState, hooks: Hooks
) -> tuple[TrainState, list[jax.Array]]:
    """Returns a model after the step with these `inputs`, and the outputs of that step."""
    arrays = with_model(local, before, arrays)
    if hooks.stale is not None:
        new, outputs = _with_stale_gradient(local, arrays, inputs, hooks)
    else:
        assert hooks.on_gradients is as_it_is, "only a server changes a gradient by hooks"
        new, outputs = local(arrays, inputs)

    after = model_in(local, before.step + 1, new)
    if hooks.on_updates is not as_it_is:
        after = with_other_updates(before, after, hooks.on_updates)
    return after, outputs


def with_other_updates(
    before: TrainState, after: TrainState, on_updates: Callable[[Tree], Tree]
) -> TrainState:
    """Returns the model `after` a step, whose change of the weights has passed `on_updates`."""
    updates = on_updates(optax.tree.sub(after.parameters, before.parameters))
    return after._replace(parameters=optax.apply_updates(before.parameters, updates))


def _with_stale_gradient(
    local: LocalStep, arrays: list[Tree], inputs: list[Tree], hooks: Hooks
) -> tuple[list[jax.Array], list[jax.Array]]:
    of_worker: list[Tree] = []

    def record(objective: Objective, weights: Tree, usual: Differentiate) -> Tree:
        (loss, aux), gradients = usual(objective, weights)
        of_worker.extend([loss, gradients])
        return (loss, aux), gradients

    def replay(objective: Objective, weights: Tree, usual: Differentiate) -> Tree:
        loss, gradients = of_worker
        # The further results may have the weights, as an NNX module does, so they are not stale.
        with DIFFERENTIATE(None):
            _, aux = objective(weights)
        if hooks.on_gradients is not as_it_is:
            by_weight = local.from_cut(gradients, [*map(jnp.zeros_like, arrays)], weights)
            gradients = local.to_cut(hooks.on_gradients(by_weight), gradients, weights)
        return (loss, aux), gradients

    stale, stale_outputs = local.run(local.weights.put(hooks.stale, arrays), inputs, record)
    new, outputs = local.run(arrays, inputs, replay)

    flow = local.roles.flow

    def is_of_worker(output: int) -> bool:
        return local.reads_batch(output) and not flow.sources[output] & flow.gradient

    for number in local.roles.changed:
        if is_of_worker(local.roles.successors[number]):
            new[number] = stale[number]
    for position, output in enumerate(local.roles.outputs):
        if is_of_worker(output):
            outputs[position] = stale_outputs[position]
    return new, outputs


# Keys and schedules that follow the steps of an algorithm -----------------------------------------


def key_of_step(step: jax.Array) -> jax.Array:
    """Returns the key with which a run of seed 0 draws in a `step`, as for a random rounding."""
    return jax.random.fold_in(jax.random.fold_in(jax.random.key(0), 1), step)


def arrays_in(local: LocalStep, is_wanted: Callable[[Tree], bool]) -> list[int]:
    """Returns the numbers of the state's arrays in some of its nodes, such as `is_schedule`."""
    numbers = local.roles.state
    arguments = sorted({local.roles.arrays[number].argument for number in numbers})
    state = merge_modules([local.user_tree(argument, numbers) for argument in arguments])
    return jax.tree.leaves([*filter(is_wanted, jax.tree.leaves(state, is_leaf=is_wanted))])


def with_schedules_at(local: LocalStep, arrays: Sequence[Tree], step: jax.Array) -> list[Tree]:
    """Returns the `arrays` of a state in which all Optax schedules have counted up to `step`."""
    counters = arrays_in(local, is_schedule)
    return [jnp.full_like(x, step) if n in counters else x for n, x in enumerate(arrays)]


def is_schedule(node: Tree) -> bool:
    """Returns whether `node` is the state of a schedule in an Optax optimizer."""
    # Optax does not export the state of the schedules of `inject_hyperparams`.
    is_injected = type(node).__name__ == "WrappedScheduleState"
    return is_injected or isinstance(node, optax.ScaleByScheduleState)
