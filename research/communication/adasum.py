"""Adasum: adds the orthogonal components of gradients, and averages the parallel ones.

Maleki et al. 2020, *Scaling Distributed Training with Adaptive Summation*, arXiv:2006.02924, eq. 4,
as in Horovod's `op=Adasum`. For each array of each layer, g and h are combined as

    Adasum(g, h) = (1 - g·h / 2‖g‖²)·g + (1 - g·h / 2‖h‖²)·h

n = 2^k replicas use recursive doubling: replica r combines its gradient with that of r XOR 1, then
the result with that of r XOR 2, and so on. A replica sends log2(n) collective-permutes of B bytes.
(Horovod halves the vectors and sends 2·(n-1)/n·B, with two more exchanges of scalars per level.)
"""

import jax
import jax.numpy as jnp
from jax.sharding import PartitionSpec

from research.base import Tree
from research.communication.codecs import not_zero
from research.communication.collective import Collective, Replicas, StepContext, leaves_by_name
from research.communication.gossip import pair_distances, pair_messages
from research.communication.message import Message


def adasum(count: int) -> Collective:
    """Returns the collective for `count` replicas. Raises UserError unless `count` is a power of
    two."""
    distances = pair_distances(count)

    def apply(tree: Tree, state: Tree, context: StepContext) -> tuple[Tree, Tree]:
        def combine(spec: PartitionSpec | None, g: jax.Array, name: str) -> jax.Array:
            parameter, of_pair = context.replicas.describe(name), _adasum
            for _ in range(parameter.layers if g.ndim > parameter.layers else parameter.listed):
                of_pair = jax.vmap(of_pair)
            g = g if context.alive is None else jnp.where(context.alive, g, 0)
            for distance in distances:
                g = of_pair(g, context.replicas.pair(g, distance, spec))
            return g

        return context.map_leaves(combine, tree, [name for name, _ in leaves_by_name(tree)]), state

    def messages(shapes: Tree, replicas: Replicas) -> list[Message]:
        return [
            message._replace(turn=turn)
            for turn, distance in enumerate(distances)
            for message in pair_messages(shapes, replicas, distance)
        ]

    return Collective(lambda like: (), apply, messages)


def _adasum(g: jax.Array, h: jax.Array) -> jax.Array:
    dot = jnp.sum(g * h)
    return (1 - dot / not_zero(2 * jnp.sum(g**2))) * g + (1 - dot / not_zero(2 * jnp.sum(h**2))) * h
