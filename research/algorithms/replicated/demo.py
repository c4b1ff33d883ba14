"""DeMo: replicas keep their own momentum, and exchange only its largest frequencies.

Peng, Quesnelle and Kingma 2024, *DeMo: Decoupled Momentum Optimization*, arXiv:2411.19870, Alg. 1.
In every step, with the momentum m_r of replica r and the learning rate η:

    m_r ← β·m_r + η·g_r
    q_r = largest frequencies of m_r;  m_r ← m_r - q_r
    g = sign(mean(q_r))                  for the optimizer, which is SGD without momentum

A cosine transform gives the frequencies of tiles of up to 64 × 64 numbers, see
`research.communication.blocks`. The mean of a frequency is over the replicas that sent it. With B
bytes of parameters, a replica sends about 1.5·ρ·(n-1)·B per step. --optimizer.clip acts on g_r.

Checked against this rule in NumPy and SciPy. The authors' code: bloc97/DeMo, `demo.py` (run).
Departures:

- The authors send 32 frequencies of every tile, even of a small one: --algorithm.per-tile 32.
- m_r is stored in units of the peak learning rate, which changes no sign.
- Without signs, or with an optimizer function of your own, η acts in the optimizer only.
"""

from dataclasses import dataclass, field

import jax
import jax.numpy as jnp

from research.algorithms.replicated.engine.base import ReplicatedAlgorithm
from research.algorithms.replicated.engine.rule import Rule, ScheduledMessages, always, unchanged
from research.algorithms.setup import Setup
from research.base import Tree
from research.base.configuration import Decay, PositiveInt, PositiveShare
from research.communication import Replicas, StepContext
from research.communication.blocks import largest_of_blocks
from research.optimizers import ScheduledOptimizer


@dataclass(frozen=True)
class DeMo(ReplicatedAlgorithm):
    """Exchanges the largest frequencies of each replica's momentum. Use it with --optimizer sgd,
    without momentum."""

    share: PositiveShare = 0.01
    """ρ: share of the frequencies that are sent."""

    momentum: Decay = 0.999
    """β: decay of the momentum."""

    signs: bool = True
    """Give the optimizer only the signs of the result, as in the paper's experiments."""

    per_tile: PositiveInt | None = field(default=None, kw_only=True)
    """k: number of frequencies that are sent of each tile, whatever its size (None: the share)."""

    def obstacle_to_mup(self) -> str | None:
        """Returns why it cannot follow μP, if it takes signs."""
        if self.signs:
            return "replaces gradients by their signs, but μP's factors are for gradients"
        return None

    def clips_before_exchange(self) -> bool:
        return True

    def rule(self, setup: Setup, replicas: Replicas) -> Rule:
        exchange = largest_of_blocks(
            self.share,
            self.momentum,
            cosine=True,
            two_bits=False,
            tiles=True,
            per_tile=self.per_tile,
            over_senders=True,
        )

        def on_gradients(gradients: Tree, state: Tree, context: StepContext) -> tuple[Tree, Tree]:
            optimizer = setup.optimizer
            if self.signs and isinstance(optimizer, ScheduledOptimizer):
                rate = optimizer.learning_rate_schedule(setup.steps)(context.step)
                factor = rate / (optimizer.learning_rate or 1.0)
                gradients = jax.tree.map(lambda g: (factor * g).astype(g.dtype), gradients)
            result, state = exchange.apply(gradients, state, context)
            return jax.tree.map(jnp.sign, result) if self.signs else result, state

        return Rule(
            init=exchange.init,
            on_gradients=on_gradients,
            on_parameters=unchanged,
            scheduled_messages=lambda shapes, replicas: [
                ScheduledMessages(always, exchange.messages(shapes, replicas))
            ],
        )
