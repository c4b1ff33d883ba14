"""Skips the batches of a run that are not finite.

`screened` takes a batch that is not finite out of everything but the optimizer, which skips it
itself. The number of such batches travels among the sums of a step. So every family that adds the
sums of its replicas, members or clients also counts their skipped batches.
"""

import jax
import jax.numpy as jnp

from research.base import Tree
from research.methods.state import StepMetrics, Sums
from research.optimizers.optimizer import SKIPPED_IN_STEP, is_finite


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
