"""Stochastic gradient push (SGP): every replica sends half of its parameters to one peer.

Assran et al. 2019, *Stochastic Gradient Push for Distributed Deep Learning*, arXiv:1811.10792,
Alg. 1, on the exponential graph with one peer per step (§3). In step t, after the update of z_r:

    o = 2^(t mod ⌈log2 n⌉)
    x_r ← (x_r + x_{r-o}) / 2
    w_r ← (w_r + w_{r-o}) / 2
    z_r ← x_r / w_r                     the parameters

With n = 2^k replicas, k steps without updates give the exact mean. With B bytes of parameters, a
replica sends B bytes and a scalar per step.

Checked against Alg. 1 in NumPy, also if the number of replicas is no power of two. The authors'
code: facebookresearch/stochastic_gradient_push, `GossipDataParallel` (run). Departures: messages do
not overlap with the next step, and there is only this graph.
"""

from dataclasses import dataclass
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from jax.sharding import PartitionSpec

from research.algorithms.replicated.engine.base import ReplicatedAlgorithm
from research.algorithms.replicated.engine.rule import Rule, ScheduledMessages, in_turn, unchanged
from research.algorithms.setup import Setup
from research.base import Tree
from research.communication import Message, Replicas, StepContext
from research.communication.gossip import shift_messages


class PushState(NamedTuple):
    """The state of a replica."""

    mass: Tree  # x: the parameters are x / w
    weight: jax.Array  # w: [] float32


@dataclass(frozen=True)
class GradientPush(ReplicatedAlgorithm):
    """Sends half of the parameters to a different peer in each step."""

    def rule(self, setup: Setup, replicas: Replicas) -> Rule:
        offsets = [1 << power for power in range(max(replicas.count - 1, 0).bit_length())]

        def push(
            parameters: Tree, state: PushState, context: StepContext
        ) -> tuple[Tree, PushState]:
            # The update of z is added to x without scaling (Alg. 1, line 4).
            mass = jax.tree.map(lambda x, z: x + (z - x / state.weight), state.mass, parameters)

            def average_with(offset: int) -> Any:
                def average(spec: PartitionSpec | None, x: jax.Array) -> jax.Array:
                    return (x + context.replicas.shift(x, offset, spec)) / 2

                return lambda s: PushState(
                    context.map_leaves(average, s.mass), average(None, s.weight)
                )

            state = PushState(mass, state.weight)
            if offsets:
                branches = [average_with(offset) for offset in offsets]
                state = jax.lax.switch(context.step % len(offsets), branches, state)
            return jax.tree.map(lambda x: x / state.weight, state.mass), state

        def messages(shapes: Tree, replicas: Replicas) -> list[ScheduledMessages]:
            return [
                ScheduledMessages(
                    in_turn(number, len(offsets)), _messages_to_peer(shapes, replicas, offset)
                )
                for number, offset in enumerate(offsets)
            ]

        return Rule(
            init=lambda parameters: PushState(parameters, jnp.ones(())),
            on_gradients=unchanged,
            on_parameters=push,
            scheduled_messages=messages,
        )


def _messages_to_peer(shapes: Tree, replicas: Replicas, offset: int) -> list[Message]:
    weight = jax.ShapeDtypeStruct((), jnp.float32)
    return shift_messages([shapes, weight], replicas, offset)
