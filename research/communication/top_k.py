"""Deep gradient compression: sends only the largest entries of each array.

Lin et al. 2018, *Deep Gradient Compression: Reducing the Communication Bandwidth for Distributed
Training*, arXiv:1712.01887, §3.1 and 3.2, Alg. 1. Each replica keeps a velocity u, and the values v
that it has not sent yet. m is the momentum, which the optimizer should not have as well:

    u ← m·u + g             momentum correction
    v ← v + u
    M = mask of the k largest |v|, k = ratio · size of the array
    v·M is sent;  v ← v·(1 - M),  u ← u·(1 - M)     momentum factor masking

The result is the mean of v·M over the n replicas. For each array, a replica sends an all-gather of
k values (float32) and one of their k indexes (int32): 8·k·(n-1) bytes, which grow with n. An
all-reduce of masked dense arrays would save nothing.

Checked against Alg. 1 in NumPy. The authors' code: synxlin/deep-gradient-compression, `dgc` (run).
Departures: it averages vectors exactly, with momentum and without masking: `whole_vectors`. It
estimates a threshold for each layer from a sample. Here, the k largest entries are exact, and
layers that the module itself stacks in one array compete for them. `gradient-averaging` has the
paper's local clipping and warm-up.
"""

import math
from dataclasses import dataclass, field
from typing import Any, ClassVar, NamedTuple

import jax
import jax.numpy as jnp
from jax.sharding import PartitionSpec

from research.base import Tree
from research.base.configuration import Decay, PositiveShare
from research.communication.average import average
from research.communication.collective import (
    Collective,
    Exchange,
    Replicas,
    StepContext,
    leaves_by_name,
)
from research.communication.message import Message, of_leaves


@dataclass(frozen=True)
class TopK(Exchange):
    """Averages only the largest entries of each array (deep gradient compression)."""

    delays: ClassVar[bool] = True

    ratio: PositiveShare = 0.01
    """Share of the entries that are sent."""

    momentum_correction: Decay = 0.0
    """Momentum m inside the compression. If it is not 0, use an optimizer without momentum."""

    whole_vectors: bool = field(default=False, kw_only=True)
    """Whether biases and scales of norms are averaged exactly, as in the authors' code."""

    def collective(self, replicas: Replicas) -> Collective:
        return top_k(self.ratio, self.momentum_correction, self.whole_vectors)


class Residual(NamedTuple):
    """The values that a replica has not sent yet, and their momentum."""

    velocity: Tree  # u
    values: Tree  # v


def top_k(ratio: float, momentum: float = 0.0, whole_vectors: bool = False) -> Collective:
    """Returns the collective that averages the largest entries: a share `ratio` of every array."""

    def is_whole(name: str, leaf: Any, replicas: Replicas) -> bool:
        # The biases of attention are [heads, head_dim].
        is_vector = name.endswith(".bias") or len(leaf.shape) - replicas.describe(name).layers < 2
        return whole_vectors and is_vector

    def init(like: Tree) -> Residual:
        return Residual(*(jax.tree.map(jnp.zeros_like, like) for _ in range(2)))

    def apply(tree: Tree, state: Residual, context: StepContext) -> tuple[Tree, Residual]:
        def sum_of_largest(v: jax.Array) -> tuple[jax.Array, jax.Array]:
            flat = v.reshape(-1)
            _, indexes = jax.lax.top_k(jnp.abs(flat), num_sent(v.size, ratio))
            all_values, all_indexes = (
                context.replicas.gather(array, PartitionSpec()).reshape(-1)
                for array in (flat[indexes], indexes)
            )
            total = jnp.zeros(v.size, v.dtype).at[all_indexes].add(all_values)
            not_sent = jnp.ones(v.size, v.dtype).at[indexes].set(0)
            return total.reshape(v.shape), not_sent.reshape(v.shape)

        def average_leaf(
            spec: PartitionSpec | None, g: jax.Array, name: str, u: jax.Array, v: jax.Array
        ) -> tuple[jax.Array, ...]:
            # A replica that is not alive sends zeros, and keeps its residual.
            alive = jnp.ones((), bool) if context.alive is None else context.alive
            u_next = momentum * u + jnp.where(alive, g, 0)
            v_next = v + u_next
            if is_whole(name, g, context.replicas):
                kept = jnp.where(alive, u_next, u), jnp.where(alive, 0, v)
                return average(v_next, context, spec), *kept
            exchange = context.replicas.describe(name).for_each(sum_of_largest)
            total, not_sent = exchange(jnp.where(alive, v_next, 0))
            u_next, v_next = (
                jnp.where(alive, new * not_sent, old) for new, old in ((u_next, u), (v_next, v))
            )
            return total / context.num_alive, u_next, v_next

        names = [name for name, _ in leaves_by_name(tree)]
        results = context.map_leaves(average_leaf, tree, names, *state)
        result, velocity, values = jax.tree.transpose(jax.tree.structure(tree), None, results)
        return result, Residual(velocity, values)

    def messages(shapes: Tree, replicas: Replicas) -> list[Message]:
        if replicas.devices == 1:
            return []
        sent: list[Message] = []
        for name, leaf in leaves_by_name(shapes):
            if is_whole(name, leaf, replicas):
                sent += of_leaves("all-reduce", leaf, replicas.devices)
                continue
            # Sizes are those of complete arrays: every device gathers all of the largest entries.
            arrays = replicas.describe(name).count(leaf)
            size = arrays * num_sent(math.prod(leaf.shape) // arrays, ratio) * replicas.per_device
            for dtype in (str(leaf.dtype), "int32"):
                sent.append(Message("all-gather", dtype, size, replicas.devices))
        return sent

    return Collective(init, apply, messages)


def num_sent(size: int, ratio: float) -> int:
    """Returns the number of entries to send from an array of `size` entries (at least 1)."""
    return max(1, round(ratio * size))
