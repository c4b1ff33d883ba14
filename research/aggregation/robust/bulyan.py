"""Bulyan, which selects updates by Krum and then averages the values near the median.

El Mhamdi, Guerraoui and Rouault 2018, *The Hidden Vulnerability of Distributed Learning in
Byzantium*, arXiv:1802.07927, §4:

    S = θ = n - 2f updates, selected one after another by Krum among the remaining ones
    result = per coordinate, the mean of the β = θ - 2f values in S that are nearest to their median

It needs n ≥ 4f + 3. It protects against updates with a large error in a single coordinate, which
changes the distance between whole updates only a little.

Checked against these equations in NumPy, also with updates that are missing, zero or equal. Other
code: adap/flower, `aggregate.py` (run), and LPD-EPFL/ByzantineMomentum, `bulyan.py` (read).
Departures: the last selections by Krum count at least one neighbor. ByzantineMomentum's S has n -
2f - 2 results of multi-Krum instead.
"""

from dataclasses import dataclass
from typing import ClassVar

import jax
import jax.numpy as jnp

from research.aggregation.robust.coordinates import median
from research.aggregation.robust.krum import scores
from research.aggregation.robust.rule import RobustRule
from research.aggregation.updates import expand_weights, squared_distances
from research.base import Tree


def select(distances: jax.Array, alive: jax.Array, byzantine: int) -> jax.Array:
    """Returns a mask of S, bool [n], from squared `distances` [n, n]."""
    theta = jnp.sum(alive) - 2 * byzantine

    def choose(number: jax.Array, remaining: jax.Array) -> jax.Array:
        best = jnp.argmin(scores(distances, remaining, byzantine))
        return remaining & ((jnp.arange(len(remaining)) != best) | (number >= theta))

    return alive & ~jax.lax.fori_loop(0, len(alive) - 2 * byzantine, choose, alive)


@dataclass(frozen=True)
class Bulyan(RobustRule):
    """Selects several updates by Krum, then averages the values near their median (El Mhamdi et al.
    2018)."""

    factor: ClassVar[int] = 4
    offset: ClassVar[int] = 3

    def combine(self, x: Tree, alive: jax.Array, previous: Tree) -> Tree:
        theta = jnp.sum(alive) - 2 * self.byzantine
        selected = select(squared_distances(x), alive, self.byzantine)
        middle = median(x, selected)
        is_nearest = jnp.arange(len(alive)) < theta - 2 * self.byzantine  # once they are sorted

        def average_leaf(leaf: jax.Array, center: jax.Array) -> jax.Array:
            distance = jnp.where(expand_weights(selected, leaf), jnp.abs(leaf - center), jnp.inf)
            _, ordered = jax.lax.sort((distance, leaf), dimension=0, num_keys=1)
            nearest = jnp.where(expand_weights(is_nearest, leaf), ordered, 0)
            return jnp.sum(nearest, axis=0) / (theta - 2 * self.byzantine)

        return jax.tree.map(average_leaf, x, middle)
