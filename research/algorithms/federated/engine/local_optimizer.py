"""The optimizer of the clients, which starts with a new state in each round.

A step of a federated run is a round, so a schedule gets the number of the round. All local steps of
a round have the same learning rate. For a known schedule, the round scales the updates. A schedule
inside an optimizer of optax gets the round as its count.

What else an optimizer keeps between steps is lost at the end of a round, such as the gradients that
`optax.MultiSteps` has accumulated.
"""

from collections.abc import Callable
from dataclasses import replace
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax

from research.base import Tree
from research.methods.proven_update import is_schedule
from research.optimizers import Optimizer
from research.optimizers.optimizer import with_other_numbers
from research.recipe import RunStep


class LocalOptimizer(NamedTuple):
    """The optimizer of the clients."""

    transformation: optax.GradientTransformation  # for a known schedule, with its peak in all steps
    schedule: optax.Schedule  # learning rate by round
    factor: optax.Schedule  # learning rate / its peak, by round
    momentum: float  # of SGD
    counts_rounds: bool = False  # whether the schedules inside of `transformation` get the round

    def in_round(self, number: jax.Array) -> optax.GradientTransformation:
        """Returns the optimizer for the local steps of the round with this `number`, from 0."""
        if not self.counts_rounds:
            return self.transformation
        optimizer = optax.with_extra_args_support(self.transformation)

        def at_round(node: Tree) -> Tree:
            if not is_schedule(node):
                return node
            return node._replace(count=jnp.full_like(node.count, number))

        def update(gradients: Tree, state: Tree, params: Tree = None, **extra: Tree) -> Tree:
            state = jax.tree.map(at_round, state, is_leaf=is_schedule)
            return optimizer.update(gradients, state, params, **extra)

        return optax.GradientTransformationExtraArgs(optimizer.init, update)

    def unused_batches(self, parameters: Tree, steps: np.ndarray) -> np.ndarray:
        """Returns the number of batches that `optax.MultiSteps` still holds when each client has
        taken its `steps` [clients]. It reads no data, so it may also describe a private run."""
        shapes = jax.eval_shape(self.transformation.init, parameters)
        if not _nodes(shapes, _accumulates):
            return np.zeros_like(steps)
        optimizer = optax.with_extra_args_support(self.transformation)

        # Only counters are returned, so the compiler removes all arrays of the model's size.
        @jax.jit
        def held_after_each_step() -> jax.Array:
            zeros = jax.tree.map(lambda leaf: jnp.zeros(leaf.shape, leaf.dtype), parameters)

            def step(state: Tree, _: None) -> tuple[Tree, jax.Array]:
                _, state = optimizer.update(zeros, state, zeros, value=jnp.zeros(()))
                held = [node.mini_step for node in _nodes(state, _accumulates)]
                return state, jnp.max(jnp.stack(held))

            return jax.lax.scan(step, optimizer.init(zeros), length=int(steps.max()))[1]

        return np.append(0, held_after_each_step())[steps]


def local_optimizer(optimizer: Optimizer, model: RunStep, rounds: int) -> LocalOptimizer:
    """Returns the clients' form of the `optimizer` of a run with this number of `rounds`."""
    # Clients forget their optimizer after each round, so the server keeps the moving average.
    local = replace(optimizer, average_decay=None)
    has_schedule = local.known_learning_rate(rounds) is not None

    def schedule(own: Optimizer) -> optax.Schedule:
        return own.known_learning_rate(rounds) or optax.constant_schedule(1.0)

    def factor(own: Optimizer) -> optax.Schedule:
        # XLA would round the division by a constant in another way than that by an input.
        peak = getattr(own, "learning_rate", 1.0)
        return lambda step: schedule(own)(step) / jax.lax.optimization_barrier(jnp.float32(peak))

    return LocalOptimizer(
        transformation=model.fitted(with_inputs(local.constant(), model, rounds)),
        schedule=model.inputs.found_in(schedule, local, with_other_numbers),
        factor=model.inputs.found_in(factor, local, with_other_numbers),
        momentum=getattr(local, "momentum", 0.0),
        counts_rounds=not has_schedule,
    )


def with_inputs(settings: Optimizer, model: RunStep, rounds: int) -> optax.GradientTransformation:
    """Returns an optimizer whose numbers are inputs of the round, so that a sweep compiles once."""

    def update(own: Optimizer) -> Callable[..., Tree]:
        return optax.with_extra_args_support(own.build(rounds)).update

    shared = model.inputs.found_in(update, settings, with_other_numbers)
    return optax.GradientTransformationExtraArgs(settings.build(rounds).init, shared)


def _nodes(state: Tree, is_wanted: Callable[[Tree], bool]) -> list[Tree]:
    return [node for node in jax.tree.leaves(state, is_leaf=is_wanted) if is_wanted(node)]


def _accumulates(node: Tree) -> bool:
    return isinstance(node, optax.MultiStepsState)
