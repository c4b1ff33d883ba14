"""Rules that limit the influence of each update by clipping.

Sun et al. 2019, *Can You Really Backdoor Federated Learning?*, arXiv:1911.07963, §4 (norm
thresholding), and Karimireddy, He and Jaggi 2021, *Learning from History for Byzantine Robust
Optimization*, arXiv:2012.10333, Alg. 2 (centered clipping):

    norm clipping        1/n · Σ_i x_i·min(1, τ / ‖x_i‖)
    centered clipping    v ← v + 1/n · Σ_i (x_i - v)·min(1, τ / ‖x_i - v‖)      L times

v starts as the result of the previous round. Neither rule needs to know f. f of n attackers can
shift a result by about f/n·τ, and these shifts add up over rounds if they have the same direction.

Checked against these equations in NumPy, also with updates that are missing, zero or equal. Other
code: epfml/byzantine-robust-noniid-optimizer, `clipping.py` (run), and LPD-EPFL/byzfl, `Clipping`
(run). Departures: L is always 3, as in the experiments of the former. Its default τ is 10, for
gradients. Ours is 1, and the update of a client includes its learning rate.
"""

from dataclasses import dataclass
from typing import ClassVar

import jax
import jax.numpy as jnp

from research.aggregation.robust.rule import RobustRule
from research.aggregation.updates import expand_weights, squared_distances_to, widened
from research.base import Tree
from research.base.configuration import PositiveFloat

STEPS = 3
"""Number of iterations L of centered clipping."""


def _clipped_step(x: Tree, alive: jax.Array, v: Tree, radius: float) -> Tree:
    """Returns v + 1/n · Σ_i (x_i - v)·min(1, τ / ‖x_i - v‖)."""
    distance = jnp.sqrt(squared_distances_to(x, v))
    factor = jnp.where(distance > radius, radius / jnp.where(distance > 0, distance, 1), 1)
    factor = jnp.where(alive, factor, 0) / jnp.sum(alive)

    def step_leaf(leaf: jax.Array, v: jax.Array) -> jax.Array:
        a = expand_weights(factor, leaf)
        return v + jnp.sum(jnp.where(a == 0, 0, a * (leaf - v)), axis=0)

    return jax.tree.map(step_leaf, x, v)


@dataclass(frozen=True)
class NormClipping(RobustRule):
    """Averages updates that are clipped to a norm (Sun et al. 2019)."""

    radius: PositiveFloat = 1.0
    """Maximum norm τ of an update."""

    def combine(self, x: Tree, alive: jax.Array, previous: Tree) -> Tree:
        zero = jax.tree.map(lambda leaf: jnp.zeros_like(leaf[0]), x)
        return _clipped_step(x, alive, zero, self.radius)


@dataclass(frozen=True)
class CenteredClipping(RobustRule):
    """Clips updates around the previous result (Karimireddy, He and Jaggi 2021)."""

    uses_previous: ClassVar[bool] = True

    radius: PositiveFloat = 1.0
    """Maximum distance τ of an update from the previous result."""

    def combine(self, x: Tree, alive: jax.Array, previous: Tree) -> Tree:
        def step(v: Tree, _: None) -> tuple[Tree, None]:
            return _clipped_step(x, alive, v, self.radius), None

        return jax.lax.scan(step, widened(previous), None, length=STEPS)[0]
