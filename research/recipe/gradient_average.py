"""Takes fixed parameters, and batches that are not finite, out of a gradient.

`screened` takes a batch that is not finite out of everything but the optimizer, which skips it
itself. The number of such batches travels among the sums of a step. So every family that adds the
sums of its replicas, members or clients also counts their skipped batches.
"""

from collections.abc import Callable

import jax
import jax.numpy as jnp
from jax.typing import ArrayLike

from research.base import Tree
from research.optimizers.optimizer import SKIPPED_IN_STEP, is_finite
from research.recipe.state import StepMetrics, Sums


def without_gradients(parameters: Tree, fixed: Tree) -> Tree:
    """Returns `parameters`, of which the `fixed` ones have a gradient of 0."""
    return where_fixed(fixed, jax.lax.stop_gradient, parameters)


def zeros_if_fixed(gradients: Tree, fixed: Tree) -> Tree:
    """Returns `gradients` with zeros for the `fixed` parameters."""
    return where_fixed(fixed, jnp.zeros_like, gradients)


def where_fixed(fixed: Tree, function: Callable[..., jax.Array], tree: Tree, *others: Tree) -> Tree:
    """Returns `tree` with `function(leaf, *others)` in its `fixed` arrays and layers."""

    def select(leaf: jax.Array, mask: ArrayLike, *rest: object) -> jax.Array:
        if jnp.ndim(mask):  # [layers, 1, ...], for a stack of which only some layers are fixed
            return jnp.where(mask, function(leaf, *rest), leaf)
        return function(leaf, *rest) if mask else leaf

    return jax.tree.map(select, tree, fixed, *others)


def screened(
    gradients: Tree, sums: Sums, buffers: Tree, old_buffers: Tree
) -> tuple[Tree, Sums, Tree]:
    """Returns the results of a batch. If its loss or gradient is not finite, the whole gradient is
    NaN, the sums are 0 and count one skipped batch, and the buffers are the old ones."""
    is_good = is_finite(gradients, sums.totals.loss)
    gradients = jax.tree.map(lambda g: jnp.where(is_good, g, jnp.nan), gradients)
    totals, extras = jax.tree.map(lambda total: jnp.where(is_good, total, 0), sums)
    statistics = extras.statistics | {SKIPPED_IN_STEP: 1 - is_good.astype(jnp.float32)}
    buffers = jax.tree.map(lambda new, old: jnp.where(is_good, new, old), buffers, old_buffers)
    return gradients, Sums(totals, extras._replace(statistics=statistics)), buffers


def with_skipped(means: StepMetrics, sums: Sums) -> StepMetrics:
    """Returns the `means` of a step, and its number of skipped batches. The means are NaN if no
    target is left."""
    count = sums.extras.statistics.get(SKIPPED_IN_STEP, jnp.float32(0))
    is_empty = (count > 0) & (sums.totals.targets == 0)
    means = {name: jnp.where(is_empty, jnp.nan, mean) for name, mean in means.items()}
    return means | {SKIPPED_IN_STEP: count}
