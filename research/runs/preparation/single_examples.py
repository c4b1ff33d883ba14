"""Tries with random examples whether a private run can learn from each example alone."""

from functools import partial
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax

from research.algorithms import Training
from research.algorithms.own_loss import TreeModule, has_count_of_kind, is_sum_of_examples
from research.base import Tree
from research.data.privacy_units import UnitExamples
from research.errors import UserError
from research.losses.function import exchanged, random_like
from research.losses.means import Count
from research.methods.state import Batch, TrainState
from research.models.specification import Specification
from research.recipe import RunStep

ROUNDING = 1e-2
"""A relative change of a gradient above the rounding of bfloat16, which is 2^-8."""


def check_single_examples(training: Training) -> None:
    """Raises UserError if private training cannot learn a user's loss from single examples."""
    single, name = training.engine.single, training.engine.single.built.loss.name
    batches = random_batches(training.data.specification)
    is_of_trees = isinstance(single.built.shapes, TreeModule)
    examples = training.data.train
    has_larger_units = isinstance(examples, UnitExamples) and examples.size > 1
    may_mix = is_of_trees and not is_sum_of_examples(single.built.loss)
    with jax.set_mesh(training.setup.mesh):
        if may_mix and not has_larger_units and _learns_only_from_batches(single, batches):
            raise UserError(
                f"private training calls {name} for each example alone, but its gradient then "
                "does not depend on the example, as with a contrastive loss, so ε would be spent "
                "on noise: use a loss of single examples, with any negatives inside the example"
            )
        if not (problem := dependence(single, batches)):
            return
    # Without its count, even a mean of independent examples is no sum of theirs.
    is_stated = single.built.independent_examples
    if not is_of_trees or (is_stated and not has_count_of_kind(single.built.loss, Count.UNKNOWN)):
        raise UserError(f"{problem}: private training needs a loss of single examples")
    if not is_stated:
        raise UserError(
            f"private training calls {name} for each example alone, and the mean of these losses "
            "differs from that of a batch, so a term that compares examples would have no effect: "
            "remove it, or state independent_examples=True if the loss has none"
        )


def random_batches(specification: Specification) -> tuple[Batch, Batch]:
    """Returns two batches of 8 random examples, which reveal no record."""
    draw = partial(random_like, np.random.default_rng(0), (0.05, 0.95))
    shapes = {name: leaf for name, leaf in specification.batch(8).items() if name != "weights"}
    return jax.tree.map(draw, (shapes, shapes))


def _summed_gradient(single: RunStep, state: TrainState, batch: Batch) -> Tree:
    """Returns the gradient of the losses of a `batch` with keys, near the parameters of `state`."""

    def disturbed(leaf: jax.Array) -> jax.Array:  # zeros could hide a part of the model
        return leaf + 0.01 * jax.random.normal(jax.random.key(0), leaf.shape, leaf.dtype)

    parameters = jax.tree.map(disturbed, state.parameters)
    return jax.grad(single.objective, has_aux=True)(parameters, state.buffers, batch)[0]


def _learns_only_from_batches(single: RunStep, batches: tuple[Batch, Batch]) -> bool:
    """Returns whether the gradients of two batches of 8 differ, but not those of their single
    examples. A penalty of the weights is in both gradients, and cancels."""

    def distance(state: TrainState, pair: Batch, keys: jax.Array) -> jax.Array:
        def gradient(batch: Batch) -> Tree:
            summed = _summed_gradient(single, state, batch | {"keys": keys})
            is_kept = jnp.isfinite(optax.tree.norm(summed))  # private training drops the others
            return jax.tree.map(lambda leaf: jnp.where(is_kept, leaf, 0), summed)

        both = jax.tree.leaves(jax.lax.map(gradient, pair))
        return optax.tree.norm([leaf[0] - leaf[1] for leaf in both])

    def distances(state: TrainState, pair: Batch) -> tuple[jax.Array, jax.Array]:
        keys = jax.random.split(jax.random.key(0), 8)
        rows = jax.tree.map(lambda leaf: leaf.swapaxes(0, 1)[:, :, None], pair)  # [8, 2, 1, ...]
        of_rows = jax.lax.map(lambda row: distance(state, *row), (rows, keys[:, None]))
        return of_rows.sum(), distance(state, pair, keys)

    pair = jax.tree.map(lambda *leaves: np.stack(leaves), *batches)
    of_examples, of_batches = single.jit(distances)(single.init(), pair)
    # For a sum over examples, the triangle inequality gives of_examples >= of_batches.
    return bool(of_examples < ROUNDING * of_batches)


def dependence(single: RunStep, batches: tuple[Batch, Batch]) -> str:
    """Returns a sentence if the summed gradient changes when two batches of 8 exchange examples."""
    share = change_by_exchange(single, batches)
    if not share > ROUNDING:
        return ""
    return (
        f"--independent-examples is True, but the gradient of {single.built.loss.name} changes by "
        f"{share:.1%} when two batches exchange examples"
    )


def change_by_exchange(single: RunStep, batches: tuple[Batch, Batch]) -> float:
    """Returns that change as a share of the gradient, for the turn in which it is largest."""

    def change(state: Any, stacked: Any) -> jax.Array:
        def gradient(batch: Any) -> Tree:
            keys = jax.random.split(jax.random.key(0), 8)
            return _summed_gradient(single, state, batch | {"keys": keys})

        four = jax.tree.leaves(jax.lax.map(gradient, stacked))
        difference = optax.tree.norm([g[0] + g[1] - g[2] - g[3] for g in four])
        return jnp.divide(difference, optax.tree.norm([g[0] + g[1] for g in four]) + 1e-30)

    state = single.init()
    compiled = single.jit(change)
    stacked = jax.tree.map(lambda *leaves: np.stack(leaves), *batches, *exchanged(*batches))
    steps = range(sum(turn.steps for turn in getattr(single.built.loss, "turns", ())) or 1)
    shares = [compiled(state._replace(step=jnp.int32(step)), stacked) for step in steps]
    return float(np.fmax.reduce(shares))


def change_by_single_examples(single: RunStep, batch: Batch) -> float:
    """Returns the share by which the summed gradient of a `batch` of 8 changes if each example is
    computed alone."""

    def change(state: TrainState, batch: Batch) -> jax.Array:
        batch = batch | {"keys": jax.random.split(jax.random.key(0), 8)}
        together = _summed_gradient(single, state, batch)

        def without(rest: Tree, example: Batch) -> tuple[Tree, None]:
            return optax.tree.sub(rest, _summed_gradient(single, state, example)), None

        examples = jax.tree.map(lambda rows: rows[:, None], batch)
        rest, _ = jax.lax.scan(without, together, examples)
        return optax.tree.norm(rest) / (optax.tree.norm(together) + 1e-30)

    return float(single.jit(change)(single.init(), batch))
