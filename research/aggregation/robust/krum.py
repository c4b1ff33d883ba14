"""Krum, the update that is closest to its neighbors, and multi-Krum, the mean of several of them.

Blanchard et al. 2017, *Machine Learning with Adversaries: Byzantine Tolerant Gradient Descent*,
arXiv:1703.02757, §4. i → j means that x_j is one of the n - f - 2 nearest neighbors of x_i:

    s(i) = Σ_{i → j} ‖x_i - x_j‖²
    Krum = x_{i*},    i* = argmin_i s(i)
    multi-Krum = the mean of the n - f updates with the smallest s

Both need n ≥ 2f + 3. Krum returns the update of a single sender. If clients are heterogeneous, it
fits only this one. The paper leaves open how many updates multi-Krum averages. Here it is n - f,
the minimum number of honest ones.

Checked against these equations in NumPy, also with updates that are missing, zero or equal. Other
code: adap/flower, `aggregate.py` (run), and LPD-EPFL/byzfl, `aggregators.py` (run). Departures:
none from Flower. ByzFL counts n - f - 1 neighbors. epfml/byzantine-robust-noniid-optimizer sums
fourth powers of the distances. Both can choose another update.
"""

from dataclasses import dataclass
from typing import ClassVar

import jax
import jax.numpy as jnp

from research.aggregation.robust.rule import RobustRule
from research.aggregation.updates import nearest, squared_distances, weighted_sum
from research.base import Tree


def scores(distances: jax.Array, alive: jax.Array, byzantine: int) -> jax.Array:
    """Returns s [n] from squared `distances` [n, n]: infinity for updates that are not alive."""
    others = jnp.where(jnp.eye(len(alive), dtype=bool), jnp.inf, distances)
    count = jnp.maximum(jnp.sum(alive) - byzantine - 2, 1)  # the last choices of Bulyan have fewer
    near = nearest(others, alive, count)
    return jnp.where(alive, jnp.sum(jnp.where(near, distances, 0), axis=1), jnp.inf)


@dataclass(frozen=True)
class Krum(RobustRule):
    """Takes the single update that is closest to its neighbors (Blanchard et al. 2017)."""

    offset: ClassVar[int] = 3

    def combine(self, x: Tree, alive: jax.Array, previous: Tree) -> Tree:
        best = jnp.argmin(scores(squared_distances(x), alive, self.byzantine))  # i*
        return jax.tree.map(lambda leaf: leaf[best], x)


@dataclass(frozen=True)
class MultiKrum(RobustRule):
    """Averages the n - f updates that are closest to their neighbors (Blanchard et al. 2017)."""

    offset: ClassVar[int] = 3

    def combine(self, x: Tree, alive: jax.Array, previous: Tree) -> Tree:
        count = jnp.sum(alive) - self.byzantine
        score = scores(squared_distances(x), alive, self.byzantine)
        chosen = nearest(score[None], alive, count)[0]
        return weighted_sum(x, chosen / count)
