"""NoLoCo: like DiLoCo, but replicas average in pairs instead of over all replicas.

Kolehmainen, Blagoev, Donaghy, Ersoy and Nies 2025, *NoLoCo: No-all-reduce Low Communication
Training Method for Large Models*, arXiv:2506.10911. Every H-th step replica i has a partner j.
φ are the parameters after the last exchange, and θ those after H further local steps:

    Δ_i = θ_i - φ_i
    δ_i ← α·δ_i + β·(Δ_i + Δ_j)/2 - γ·(φ_i - φ_j)/2
    θ_i ← φ_i ← φ_i + δ_i

The last term pulls partners together. It is needed because there is no average over all replicas.
With B bytes of parameters, a replica sends 2·B bytes every H-th step, for any number of replicas.
The paper draws partners at random. Here j differs from i in one bit, which changes with every
exchange. So information from each replica reaches all others after log2(n) exchanges.

Checked against these equations in NumPy. The authors' code: gensyn-ai/noloco,
`sparse_optimizer_c.py` (run, with our partners), which has γ = β. Departures: partners are not
random, and microbatches are not routed between the replicas' pipeline stages.
"""

from dataclasses import dataclass
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from jax.sharding import PartitionSpec

from research.algorithms.replicated.engine.base import ReplicatedAlgorithm
from research.algorithms.replicated.engine.rule import (
    Apply,
    Rule,
    ScheduledMessages,
    When,
    at,
    unchanged,
)
from research.algorithms.setup import Setup
from research.base import Tree
from research.base.configuration import Decay, PositiveFloat, PositiveInt
from research.communication import Replicas, StepContext
from research.communication.gossip import pair_distances, pair_messages


class PairState(NamedTuple):
    """The state of a replica."""

    start: Tree  # φ
    momentum: Tree  # δ


@dataclass(frozen=True)
class NoLoCo(ReplicatedAlgorithm):
    """Takes local steps, and averages their change with one partner. The number of replicas must be
    a power of two."""

    period: PositiveInt = 50
    """H: number of local steps between exchanges."""

    outer_learning_rate: PositiveFloat = 0.7
    """β: learning rate of the outer optimizer."""

    outer_momentum: Decay = 0.5
    """α: momentum of the outer optimizer."""

    attraction: PositiveFloat = 0.7
    """γ: strength of the pull between the parameters of partners."""

    def rule(self, setup: Setup, replicas: Replicas) -> Rule:
        alpha, beta, gamma = self.outer_momentum, self.outer_learning_rate, self.attraction
        distances = pair_distances(replicas.count) or [0]
        turns = len(distances)

        def when(turn: int) -> When:  # exchange number `turn` in each cycle of `turns` exchanges
            return lambda step: step % (self.period * turns) == self.period * (turn + 1) - 1

        def init(theta: Tree) -> PairState:
            return PairState(theta, jax.tree.map(jnp.zeros_like, theta))

        def exchange_over(distance: int) -> Apply:
            def exchange(
                theta: Tree, state: PairState, context: StepContext
            ) -> tuple[Tree, PairState]:
                def from_partner(spec: PartitionSpec | None, x: jax.Array) -> jax.Array:
                    return context.replicas.pair(x, distance, spec)

                def outer_step(m: Any, d_i: Any, d_j: Any, phi_i: Any, phi_j: Any) -> jax.Array:
                    return alpha * m + beta * (d_i + d_j) / 2 - gamma * (phi_i - phi_j) / 2

                phi = state.start
                delta = jax.tree.map(jnp.subtract, theta, phi)
                delta_j, phi_j = (
                    context.map_leaves(from_partner, delta),
                    context.map_leaves(from_partner, phi),
                )
                momentum = jax.tree.map(outer_step, state.momentum, delta, delta_j, phi, phi_j)
                phi = jax.tree.map(jnp.add, phi, momentum)
                return phi, PairState(phi, momentum)

            return exchange

        def on_parameters(
            theta: Tree, state: PairState, context: StepContext
        ) -> tuple[Tree, PairState]:
            for turn, distance in enumerate(distances):
                theta, state = at(when(turn), exchange_over(distance))(theta, state, context)
            return theta, state

        return Rule(
            init=init,
            on_gradients=unchanged,
            on_parameters=on_parameters,
            scheduled_messages=lambda shapes, replicas: [
                ScheduledMessages(when(turn), 2 * pair_messages(shapes, replicas, distance))
                for turn, distance in enumerate(distances)
            ],
        )
