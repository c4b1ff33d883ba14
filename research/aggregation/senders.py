"""Stages that each client applies to its own update before sending it.

    clip         x · min(1, C / ‖x‖₂)         norm over all arrays of the update
    quantize     decode(encode(x))            per array, as the receiver decodes it (see `codecs`)
    sparsify     top_k(x), other entries 0    per array, k = ratio · size, by magnitude

Only the codec qsgd is unbiased. There is no error feedback, because a client may not be sampled
again for a long time. An update of B bytes in float32 takes about B/2 (bfloat16), B/4 (int8, qsgd),
B/32 (sign) or 2·ratio·B bytes (sparsify: a value and an index per entry). Arrays whose size does
not suit a codec are sent in full.

Checked against these rules in NumPy, with arrays of zeros and of very different sizes. No departure
is known.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, Literal

import jax
import jax.numpy as jnp
import optax

from research.aggregation.stages import AggregationContext, Stage, StageFunctions
from research.base import Tree
from research.base.configuration import PositiveFloat, PositiveShare
from research.communication.codecs import CODECS, divides, join, split
from research.communication.message import itemsize
from research.communication.top_k import num_sent


@dataclass(frozen=True)
class Clip(Stage):
    """Clips every update to a maximum norm."""

    norm: PositiveFloat = 1.0
    """Maximum norm C of an update."""

    def functions(self, earlier: Sequence[Stage]) -> StageFunctions:
        return clip(self.norm)


@dataclass(frozen=True)
class Quantize(Stage):
    """Sends updates with fewer bits per value. All codecs but qsgd are biased. There is no error
    feedback, because clients are rarely sampled twice in a row."""

    codec: Literal["bfloat16", "int8", "sign", "qsgd"] = "int8"
    """Format of the values."""

    def functions(self, earlier: Sequence[Stage]) -> StageFunctions:
        codec = CODECS[self.codec]()

        def apply(x: Tree, state: Tree, context: AggregationContext) -> tuple[Tree, Tree]:
            leaves, structure = jax.tree.flatten(x)
            decoded = [
                quantize_leaf(leaf, jax.random.fold_in(context.key, number))
                for number, leaf in enumerate(leaves)
            ]
            return jax.tree.unflatten(structure, decoded), state

        def quantize_leaf(leaf: jax.Array, key: jax.Array) -> jax.Array:
            if not divides(leaf.shape, 1, codec.lanes):
                return leaf
            parts = split(leaf, 1, codec.lanes)  # [1, lanes, ...]
            return join(codec.decode(codec.encode(parts, key)), leaf.shape).astype(leaf.dtype)

        def bytes_sent(like: Tree) -> int:
            return sum(bytes_of_leaf(leaf) for leaf in jax.tree.leaves(like))

        def bytes_of_leaf(leaf: Any) -> int:
            if not divides(leaf.shape, 1, codec.lanes):
                return leaf.size * itemsize(leaf.dtype)
            return sum(itemsize(dtype) * count for dtype, count in codec.contents(leaf.size))

        return StageFunctions(self.codec, "one", "one", apply, bytes_sent=bytes_sent)


@dataclass(frozen=True)
class Sparsify(Stage):
    """Sends only the largest entries of each array (top-k sparsification)."""

    ratio: PositiveShare = 0.01
    """Share of the entries to send."""

    def functions(self, earlier: Sequence[Stage]) -> StageFunctions:
        def apply(x: Tree, state: Tree, context: AggregationContext) -> tuple[Tree, Tree]:
            return jax.tree.map(sparsify_leaf, x), state

        def sparsify_leaf(leaf: jax.Array) -> jax.Array:
            flat = leaf.reshape(-1)
            _, indices = jax.lax.top_k(jnp.abs(flat), num_sent(leaf.size, self.ratio))
            return jnp.zeros_like(flat).at[indices].set(flat[indices]).reshape(leaf.shape)

        def bytes_sent(like: Tree) -> int:
            leaves = jax.tree.leaves(like)
            return sum(num_sent(x.size, self.ratio) * (itemsize(x.dtype) + 4) for x in leaves)

        return StageFunctions("top_k", "one", "one", apply, bytes_sent=bytes_sent)


def clip(bound: float) -> StageFunctions:
    """Returns the stage that clips updates to a norm of C = `bound`."""

    def apply(x: Tree, state: Tree, context: AggregationContext) -> tuple[Tree, Tree]:
        norm = optax.tree.norm(x)
        scale = jnp.where(norm > bound, bound / jnp.where(norm > 0, norm, 1), 1)
        return jax.tree.map(lambda leaf: scale * leaf, x), state

    return StageFunctions("clip", "one", "one", apply, bounds_norm=True)
