"""The median and the trimmed mean of each coordinate.

Yin et al. 2018, *Byzantine-Robust Distributed Learning: Towards Optimal Statistical Rates*,
arXiv:1803.01498, def. 1 and 2. With the n sorted values x_(1) ≤ ... ≤ x_(n) of a coordinate:

    median          the middle value, or the mean of the two middle values
    trimmed mean    1/(n - 2f) · Σ_{i = f+1, ..., n-f} x_(i)            β = f/n

In each coordinate, both tolerate f < n/2 values of any size. The result mixes coordinates of
different updates, and may equal none of them. If honest updates differ in their signs, much of each
update is lost.

Checked against NumPy's median and SciPy's trimmed mean, also with updates that are missing, zero or
equal. Other code: LPD-EPFL/byzfl, `aggregators.py` (run), and
epfml/byzantine-robust-noniid-optimizer, `CM` and `TM` (run). No departure is known.
"""

from dataclasses import dataclass
from functools import reduce

import jax
import jax.numpy as jnp

from research.aggregation.robust.rule import RobustRule
from research.aggregation.updates import expand_weights
from research.base import Tree
from research.parallel.spmd.mesh import platform

COUNTED_UPDATES, COUNTED_SIZE = 32, 2**16
"""Most updates, and fewest numbers, whose median a CPU finds by counting. That compares many
coordinates at once, and XLA's sort only one pair of numbers."""


def median(x: Tree, alive: jax.Array) -> Tree:
    """Returns the median of every coordinate over the updates that are alive."""
    count = jnp.sum(alive)
    low, high = (count - 1) // 2, count // 2

    def median_of_leaf(leaf: jax.Array) -> jax.Array:
        is_worth_it = len(leaf) <= COUNTED_UPDATES and leaf.size >= COUNTED_SIZE
        if platform() != "cpu" or jnp.iscomplexobj(leaf) or not is_worth_it:
            ordered = sort_alive(leaf, alive)
            return (ordered[low] + ordered[high]) / 2
        # Sorted value number k (from 0) is the largest one with at most k smaller values.
        rows = jnp.where(expand_weights(alive, leaf) & ~jnp.isnan(leaf), leaf, jnp.inf)
        smaller = sum((row < rows).astype(jnp.int32) for row in rows)
        lower = jnp.where(smaller <= low, rows, -jnp.inf).max(axis=0)
        above = reduce(jnp.minimum, (jnp.where(row > lower, row, jnp.inf) for row in rows))
        up_to_lower = sum((row <= lower).astype(jnp.int32) for row in rows)
        return (lower + jnp.where(up_to_lower > high, lower, above)) / 2

    return jax.tree.map(median_of_leaf, x)


def sort_alive(leaf: jax.Array, alive: jax.Array) -> jax.Array:
    """Returns `leaf` [n, ...] sorted along n. Updates that are not alive come last, as infinity."""
    return jnp.sort(jnp.where(expand_weights(alive, leaf), leaf, jnp.inf), axis=0)


@dataclass(frozen=True)
class Median(RobustRule):
    """Takes the median of every coordinate (Yin et al. 2018)."""

    def combine(self, x: Tree, alive: jax.Array, previous: Tree) -> Tree:
        return median(x, alive)


@dataclass(frozen=True)
class TrimmedMean(RobustRule):
    """Averages every coordinate without its f smallest and largest values (Yin et al. 2018)."""

    def combine(self, x: Tree, alive: jax.Array, previous: Tree) -> Tree:
        count = jnp.sum(alive)
        rank = jnp.arange(len(alive))
        is_kept = (rank >= self.byzantine) & (rank < count - self.byzantine)

        def mean_of_leaf(leaf: jax.Array) -> jax.Array:
            kept = jnp.where(expand_weights(is_kept, leaf), sort_alive(leaf, alive), 0)
            return jnp.sum(kept, axis=0) / (count - 2 * self.byzantine)

        return jax.tree.map(mean_of_leaf, x)
