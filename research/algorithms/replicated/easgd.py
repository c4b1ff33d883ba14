"""EASGD: replicas take local steps, and an elastic force pulls them towards a common center.

Zhang, Choromanska and LeCun 2015, *Deep learning with Elastic Averaging SGD*, arXiv:1412.6651, §3,
eq. 5 and 6 (synchronous version). Every τ-th step:

    e_r = α·(w_r - w̃)
    w_r ← w_r - e_r
    w̃ ← w̃ + Σ_r e_r                     center; Σ_r w_r + w̃ does not change

With B bytes of parameters, a replica sends 2·(n-1)/n·B bytes every τ-th step. Every replica has a
copy of the center.

Checked against these equations in NumPy. The authors' code: sixin-zh/mpiT, `optim-eamsgd.lua`
(read; it is asynchronous). Departures: the authors compute e_r before a local step and subtract it
afterwards. So that step's gradient is taken before the pull, and here after it.
"""

from dataclasses import dataclass

import jax
import jax.numpy as jnp

from research.algorithms.replicated.engine.base import ReplicatedAlgorithm
from research.algorithms.replicated.engine.rule import Rule, ScheduledMessages, at, every, unchanged
from research.algorithms.setup import Setup
from research.base import Tree
from research.base.configuration import InnerShare, PositiveInt
from research.communication import Replicas, StepContext
from research.communication.message import of_leaves


@dataclass(frozen=True)
class EASGD(ReplicatedAlgorithm):
    """Pulls the parameters of every replica towards a common center."""

    period: PositiveInt = 50
    """τ: number of local steps between pulls."""

    alpha: InnerShare | None = None
    """α: share of the distance to the center that a replica moves (None: 0.9 / replicas)."""

    def rule(self, setup: Setup, replicas: Replicas) -> Rule:
        alpha = 0.9 / replicas.count if self.alpha is None else self.alpha
        when = every(self.period)

        def pull(parameters: Tree, center: Tree, context: StepContext) -> tuple[Tree, Tree]:
            def force(w: jax.Array, c: jax.Array) -> jax.Array:
                e = alpha * (w - c)
                return e if context.alive is None else jnp.where(context.alive, e, 0)

            forces = jax.tree.map(force, parameters, center)
            parameters = jax.tree.map(jnp.subtract, parameters, forces)
            center = context.map_leaves(
                lambda spec, c, e: c + context.replicas.sum(e, spec), center, forces
            )
            return parameters, center

        return Rule(
            init=lambda parameters: parameters,
            on_gradients=unchanged,
            on_parameters=at(when, pull),
            scheduled_messages=lambda shapes, replicas: [
                ScheduledMessages(when, of_leaves("all-reduce", shapes, replicas.devices))
            ],
        )
