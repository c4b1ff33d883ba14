"""The geometric median, computed by a smoothed Weiszfeld iteration.

Pillutla, Kakade and Harchaoui 2019, *Robust Aggregation for Federated Learning* (RFA),
arXiv:1912.13445, eq. 4 and Alg. 2:

    v* = argmin_v Σ_i ‖v - x_i‖
    a_i = 1 / max(ν, ‖v - x_i‖)
    v ← Σ_i a_i·x_i / Σ_i a_i          T times

It tolerates f < n/2 Byzantine updates. If all updates are rotated, the result rotates with them,
unlike the median of each coordinate. The paper starts the iteration at the mean. Here it starts at
the median of each coordinate, because the effect of one huge update on the mean takes many steps to
undo.

That start may equal an update, whose weight 1/ν would hold v in place. So the m updates within ν of
v have no weight, and the step is shortened by the factor max(0, 1 - m/r) instead (Vardi and Zhang
2000). r is the length of the sum of the unit vectors from v to the other updates.

Checked against SciPy's minimum of the sum of distances, also with updates that are missing, zero or
equal. The authors' code: krishnap25/geom_median (run). Departures: the start, that step, and equal
weights for all updates.
"""

from dataclasses import dataclass

import jax
import jax.numpy as jnp
import optax

from research.aggregation.robust.coordinates import median
from research.aggregation.robust.rule import RobustRule
from research.aggregation.updates import squared_distances_to, weighted_sum, widened
from research.base import Tree

STEPS = 8
"""Number of iterations T. It brings v within a hundredth of the spread of the updates."""
SMOOTHING = 1e-6
"""Lower bound ν of the distances."""


@dataclass(frozen=True)
class GeometricMedian(RobustRule):
    """Takes the point with the smallest sum of distances to all updates (Pillutla et al. 2019)."""

    def combine(self, x: Tree, alive: jax.Array, previous: Tree) -> Tree:
        def step(v: Tree, _: None) -> tuple[Tree, None]:
            distance = jnp.sqrt(squared_distances_to(x, v))
            is_at_v = alive & (distance <= SMOOTHING)
            a = (alive & ~is_at_v) / jnp.maximum(SMOOTHING, distance)
            target = weighted_sum(x, a / jnp.where(jnp.any(a > 0), jnp.sum(a), 1))
            m, r = jnp.sum(is_at_v), jnp.sum(a) * optax.tree.norm(optax.tree.sub(target, v))
            factor = jnp.where(r > m, 1 - m / jnp.maximum(r, 1), 0)
            return jax.tree.map(lambda t, v: factor * t + (1 - factor) * v, target, v), None

        return jax.lax.scan(step, widened(median(x, alive)), None, length=STEPS)[0]
