"""Client-level differential privacy by noise on the sum of clipped updates.

McMahan, Ramage, Talwar and Zhang 2018, *Learning Differentially Private Recurrent Language Models*,
arXiv:1710.06963, Alg. 1 with w_k = 1 and the estimator f̃_f of §3.2. Each of K clients is sampled
with probability q, and

    Δ̄ = 1/(q·K) · (Σ_{k sampled} Δ_k · min(1, C / ‖Δ_k‖₂) + N(0, (z·C)²·I))

This hides whether a client took part at all, and so all of its examples. The sum is divided by a
constant, the expected number of clients. The state of the stage `noise` is the ledger of the run.

With exact noise, clients round their clipped updates to the integers of a `Grid`, and the noise is
discrete (see `exact_noise`). Sums of these integers in float32 are exact, too.
"""

from typing import NamedTuple

import jax
import jax.numpy as jnp

from research.aggregation.senders import clip
from research.aggregation.stages import AggregationContext, StageFunctions
from research.base import Tree
from research.privacy import accounting
from research.privacy.accounting import Event
from research.privacy.exact_noise import ROOM_OF_FLOATS, Grid
from research.privacy.noise import gaussian


class Release(NamedTuple):
    """The release of one round."""

    bound: float  # C
    event: Event  # z and q
    expected: float  # q·K
    exact_summands: int | None = None  # with exact noise, the largest number of clients in a round

    def stages(self) -> list[StageFunctions]:
        """Returns the stages that clip updates, and add noise to their sum."""
        if self.exact_summands is None:
            return [clip(self.bound), self._noise()]
        return [clip(self.bound), self._rounding(), self._noise()]

    def grid(self, like: Tree) -> Grid:
        """Returns the grid of exact noise, for updates with the shapes of `like`."""
        assert self.exact_summands is not None
        size = sum(leaf.size for leaf in jax.tree.leaves(like))
        summands, noise_multiplier = self.exact_summands, self.event.noise_multiplier
        return Grid.finest(size, summands, noise_multiplier, ROOM_OF_FLOATS)

    def _rounding(self) -> StageFunctions:
        """Returns the stage that rounds an update to whole steps of the grid."""

        def apply(x: Tree, state: Tree, context: AggregationContext) -> tuple[Tree, Tree]:
            scale = self.grid(x).steps / self.bound
            return jax.tree.map(lambda leaf: jnp.round(leaf * scale), x), state

        return StageFunctions("rounding", "one", "one", apply)

    def _noise(self) -> StageFunctions:
        """Returns the stage that adds N(0, (z·C)²) to a sum, and updates the ledger. The key of its
        context is that of the round, or the exact noise itself."""

        def apply(total: Tree, state: Tree, context: AggregationContext) -> tuple[Tree, Tree]:
            if self.exact_summands is None:
                deviation = self.event.noise_multiplier * self.bound
                noise = gaussian(total, context.key)
                noisy = jax.tree.map(lambda x, n: x + deviation * n, total, noise)
            else:
                steps = jax.tree.map(lambda x: x.astype(jnp.int32), total)
                noisy = self.grid(total).release(steps, context.key, jnp.float32(self.bound))
            return noisy, accounting.add_event(state, self.event)

        return StageFunctions(
            "noise",
            "sum",
            "sum",
            apply,
            init=lambda like: accounting.empty(),
            charges=True,
            needs_uniform_weights=True,
            min_updates=0,
        )


def expected_mean(expected: float) -> StageFunctions:
    """Returns the stage that divides a sum by the `expected` number of updates in it."""

    def divide(total: Tree, state: Tree, context: AggregationContext) -> tuple[Tree, Tree]:
        return jax.tree.map(lambda x: x / expected, total), state

    return StageFunctions("mean", "sum", "result", divide)
