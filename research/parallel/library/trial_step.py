"""A training step that stands in for the user's, by which a plan is compiled or timed."""

import math
from collections.abc import Callable
from typing import NamedTuple

import jax
import jax.numpy as jnp

from research.base import Tree
from research.parallel.library.choice.choosing import Optimizer, Problem
from research.parallel.library.losses.trees import restore_static
from research.parallel.library.sharded import Sharded


class _LikeAdam:
    """An optimizer with the cost of Adam. `shard` does not depend on optax."""

    def init(self, parameters: Tree, /) -> Tree:
        return [jax.tree.map(jnp.zeros_like, parameters) for _ in range(2)]

    def update(self, gradients: Tree, state: Tree, parameters: Tree, /) -> tuple[Tree, Tree]:
        means = jax.tree.map(lambda old, g: 0.9 * old + 0.1 * g, state[0], gradients)
        squares = jax.tree.map(lambda old, g: 0.9 * old + 0.1 * g * g, state[1], gradients)
        updates = jax.tree.map(lambda m, v: -1e-6 * m / (jnp.sqrt(v) + 1e-4), means, squares)
        return updates, [means, squares]


class State(NamedTuple):
    """The arrays that a step donates."""

    parameters: Tree
    moments: Tree


class TrialStep:
    """A step of the `problem`'s optimizer with a `sharded` loss."""

    def __init__(self, problem: Problem, sharded: Sharded):
        self._problem = problem
        self._sharded = sharded
        self._optimizer: Optimizer = problem.optimizer or _LikeAdam()
        self.step = sharded.jit(self._step, donate_argnums=0)
        """`step(state, batch, *others)` returns the next state, and the loss."""

    def _step(self, state: State, batch: Tree, *others: Tree) -> tuple[State, Tree]:
        loss = self._problem.loss
        result, gradients = self._sharded.value_and_grad(state.parameters, batch, *others)
        trained = self._trained(state.parameters)
        updates, moments = self._optimizer.update(gradients, state.moments, trained)
        pairs = zip(jax.tree.leaves(trained), jax.tree.leaves(updates), strict=True)
        weights = [(weight + update).astype(weight.dtype) for weight, update in pairs]
        parameters = loss.with_weights(state.parameters, weights)
        return State(parameters, moments), result[0] if loss.has_aux else result

    def _trained(self, parameters: Tree) -> Tree:
        """Returns the `parameters` in the form of their gradients."""
        loss = self._problem.loss
        weights = loss.arguments(parameters, None, (), {}).weights
        return restore_static(loss.like_parameters(weights), as_none=True)

    def _create(self) -> tuple[State, tuple[Tree, ...]]:
        problem = self._problem
        parameters, others = jax.tree.map(_filled, (problem.parameters, problem.others))
        return State(parameters, self._optimizer.init(self._trained(parameters))), others

    def shapes(self) -> tuple[Tree, ...]:
        """Returns the shapes of the arguments of `step`."""
        hidden = jax.eval_shape(lambda: self._problem.loss.hide_static(self._create()))
        state, others = restore_static(hidden)
        return state, self._problem.batch, *others

    def start(self, batch: Tree) -> Callable[[], object]:
        """Returns a function that takes a step with a `batch` of arrays or shapes, and waits."""
        state, others = self._sharded.init(self._create)
        batch = jax.tree.map(_filled, batch)

        def take_step() -> object:
            nonlocal state
            state, loss = self.step(state, batch, *others)
            return jax.block_until_ready((state, loss))

        return take_step


def _filled(leaf: Tree) -> Tree:
    """Returns an array for a shape. Its floats are small and positive, as a variance must be."""
    if not isinstance(leaf, jax.ShapeDtypeStruct):
        return leaf
    if jnp.issubdtype(leaf.dtype, jax.dtypes.prng_key):
        return jax.random.split(jax.random.key(0), leaf.shape)
    if not jnp.issubdtype(leaf.dtype, jnp.inexact):
        return jnp.zeros(leaf.shape, leaf.dtype)
    indices = jnp.indices(leaf.shape, jnp.float32, sparse=True)
    waves = jnp.cos(sum((axis + 1) * index for axis, index in enumerate(indices))) ** 2
    return jnp.broadcast_to(waves / math.prod(leaf.shape[-1:]), leaf.shape).astype(leaf.dtype)
