"""SlowMo: replicas take local steps, and a slow momentum accumulates their average change.

Wang, Tantia, Ballas and Rabbat 2020, *SlowMo: Improving Communication-Efficient Distributed SGD
with Slow Momentum*, arXiv:1910.00643, Alg. 1. In τ local steps, replica r moves from x to x_r. γ_t
is the learning rate of the optimizer. Then:

    u ← β·u + (x - x̄) / γ_t        x̄: average of x_r over replicas, by `exchange`
    x_r ← x ← x - α·γ_t·u

An exchange keeps the momentum of the optimizer, or resets it to zero. With β = 0 and α = 1, the
algorithm is local SGD. With B bytes of parameters, a replica sends 2·(n-1)/n·B bytes every τ-th
step.

Checked against Alg. 1 in NumPy, with a falling learning rate. Other code:
facebookresearch/fairscale, `SlowMoDistributedDataParallel` (run). Departures: the base algorithm is
local SGD and never gossip, and the optimizers' momenta are never averaged. FairScale's defaults are
τ = 48 and β = 0.5. Unless its buffers are initialized earlier, its first x is taken after the first
step.
"""

from dataclasses import dataclass
from typing import Literal, NamedTuple

import jax
import jax.numpy as jnp

from research.algorithms.replicated.engine.base import AveragingAlgorithm
from research.algorithms.replicated.engine.rule import Rule, ScheduledMessages, at, every, unchanged
from research.algorithms.setup import Setup
from research.base import Tree
from research.base.configuration import Decay, PositiveFloat, PositiveInt
from research.communication import Replicas, StepContext


class SlowState(NamedTuple):
    """The state of the slow momentum, of which each replica has a copy."""

    start: Tree  # x: the parameters after the last exchange
    momentum: Tree  # u
    exchange: Tree  # state of the exchange


@dataclass(frozen=True)
class SlowMo(AveragingAlgorithm):
    """Takes local steps, and applies their average change with a slow momentum."""

    period: PositiveInt = 12
    """τ: number of local steps between exchanges."""

    slow_learning_rate: PositiveFloat = 1.0
    """α: slow learning rate, a factor of the learning rate of the optimizer."""

    slow_momentum: Decay = 0.6
    """β: decay of the slow momentum."""

    optimizer_momentum: Literal["keep", "reset"] = "keep"
    """Whether an exchange keeps or resets the momentum of the optimizer. The paper resets it for
    SGD and keeps it for Adam."""

    def rule(self, setup: Setup, replicas: Replicas) -> Rule:
        average, when = self.average(replicas), every(self.period)
        alpha, beta = self.slow_learning_rate, self.slow_momentum
        learning_rate = setup.learning_rate_schedule()

        def init(x: Tree) -> SlowState:
            return SlowState(x, jax.tree.map(jnp.zeros_like, x), average.init(x))

        def synchronize(x: Tree, state: SlowState, context: StepContext) -> tuple[Tree, SlowState]:
            gamma = jnp.maximum(learning_rate(context.step), 1e-12)  # if it is 0, so is delta
            delta = jax.tree.map(jnp.subtract, state.start, x)
            delta, exchange_state = average.apply(delta, state.exchange, context)
            u = jax.tree.map(lambda u, d: beta * u + d / gamma, state.momentum, delta)
            x = jax.tree.map(lambda x, u: x - alpha * gamma * u, state.start, u)
            return x, SlowState(x, u, exchange_state)

        def reset(optimizer: Tree, state: SlowState, context: StepContext) -> tuple[Tree, Tree]:
            return jax.tree.map(_without_momentum, optimizer), state

        return Rule(
            init=init,
            on_gradients=unchanged,
            on_parameters=at(when, synchronize),
            on_optimizer=at(when, reset) if self.optimizer_momentum == "reset" else unchanged,
            scheduled_messages=lambda shapes, replicas: [
                ScheduledMessages(when, average.messages(shapes, replicas))
            ],
        )


def _without_momentum(leaf: jax.Array) -> jax.Array:
    """Returns zeros for a momentum array. Keeps step counts, which determine the learning rate."""
    return jnp.zeros_like(leaf) if jnp.issubdtype(leaf.dtype, jnp.floating) else leaf
