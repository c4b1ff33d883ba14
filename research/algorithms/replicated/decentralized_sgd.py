"""Decentralized SGD: replicas average their parameters with their neighbors on a graph.

Lian et al. 2017, *Can Decentralized Algorithms Outperform Centralized Algorithms?*,
arXiv:1705.09056 (D-PSGD), Alg. 1, with any inner optimizer. After the update of every step:

    x_r ← Σ_s W_rs·x_s                  over the neighbors s of replica r and r itself

With B bytes of parameters and k neighbors, a replica sends k·B bytes per step.

Checked against the mixing matrix of a ring in NumPy, in both orders. Other code: epfml/ChocoSGD,
`optim/sgd.py` (run). Departures: by default, parameters are mixed after the update, x ← W·(x -
γ·g), as in that code. --algorithm.mixes before gives the paper's x ← W·x - γ·g.
"""

from dataclasses import dataclass, field
from typing import Literal

import jax

from research.algorithms.replicated.engine.base import ReplicatedAlgorithm
from research.algorithms.replicated.engine.rule import Rule, ScheduledMessages, always, unchanged
from research.algorithms.setup import Setup
from research.base import Tree
from research.base.meanings import STATE, declare
from research.communication import Replicas, StepContext, mix
from research.communication.gossip import offsets, spectral_gap


@dataclass(frozen=True)
class DecentralizedSGD(ReplicatedAlgorithm):
    """Averages parameters with the neighbors on a graph in every step."""

    graph: Literal["ring", "torus", "exponential", "complete"] = "ring"
    """Communication graph of the replicas."""

    mixes: Literal["after", "before"] = field(
        default="after", kw_only=True, metadata=declare(STATE)
    )
    """Whether parameters are mixed after the update, or before it, as in the paper. The latter
    keeps a second copy of them."""

    def rule(self, setup: Setup, replicas: Replicas) -> Rule:
        neighbors = offsets(self.graph, replicas.count)
        mixing = mix(neighbors, replicas.count)

        def mix_before(updated: Tree, last: Tree, context: StepContext) -> tuple[Tree, Tree]:
            mixed, _ = mixing.apply(last, (), context)
            x = jax.tree.map(lambda mixed, new, old: mixed + (new - old), mixed, updated, last)
            return x, x

        is_after = self.mixes == "after"
        return Rule(
            init=mixing.init if is_after else lambda parameters: parameters,
            on_gradients=unchanged,
            on_parameters=mixing.apply if is_after else mix_before,
            scheduled_messages=lambda shapes, replicas: [
                ScheduledMessages(always, mixing.messages(shapes, replicas))
            ],
            constant_metrics={"spectral_gap": spectral_gap(neighbors, replicas.count)},
        )
