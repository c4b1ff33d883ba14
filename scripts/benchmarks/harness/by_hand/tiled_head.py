"""An LM head that holds the logits of one tile of tokens at a time, for the hand versions.

As with MaxText's `num_vocab_tiling`, a device gathers the head once, scans over tiles of its
tokens, and reduces the head's gradient once. MaxText computes each tile again in the backward pass.
A loss that is a sum over tokens does not need that: as in Liger Kernel's fused cross-entropy, each
tile takes its gradients at once. They add up in float32, like those of Megatron-LM.
"""

from collections.abc import Callable
from functools import partial
from typing import NamedTuple

import jax
import jax.numpy as jnp

from harness.by_hand.workloads import BATCH_AXES
from research import Tree

TILES = 4


class Head(NamedTuple):
    """The two factors of the logits."""

    features: jax.Array  # [batch, tokens, width]
    matrix: jax.Array  # [width, vocabulary]

    def logits(self) -> jax.Array:
        return (self.features @ self.matrix).astype(jnp.float32)


Tile = tuple[jax.Array, jax.Array | None, Tree]
"""The features of some tokens, those of a reference model, and their part of the batch."""
OfLogits = Callable[[jax.Array, jax.Array | None, Tree], Tree]
"""A function of the logits, those of a reference model, and the batch."""


@jax.custom_jvp
def log_normalizer(logits: jax.Array) -> jax.Array:
    """Returns `logsumexp`, whose gradient reads only the logits again."""
    return jax.nn.logsumexp(logits, -1)


@log_normalizer.defjvp
def _log_normalizer_jvp(primals: Tree, tangents: Tree) -> tuple[jax.Array, jax.Array]:
    [logits], [tangent] = primals, tangents
    result = log_normalizer(logits)
    return result, (jnp.exp(logits - result[..., None]) * tangent).sum(-1)


def fused_cross_entropy(logits: jax.Array, targets: jax.Array) -> jax.Array:
    """Returns the cross-entropy by a one-hot mask, as MaxText does. Its gradient has no scatter."""
    return log_normalizer(logits) - (logits * jax.nn.one_hot(targets, logits.shape[-1])).sum(-1)


def summed_over_tiles(of_logits: OfLogits, head: Head, reference: Head | None, batch: Tree) -> Tree:
    """Returns `of_logits`, whose loss and metrics are sums over the tokens."""

    def on_device(head: Head, reference: Head | None, batch: Tree) -> Tree:
        return jax.lax.psum(_in_one_pass(of_logits, head, reference, batch), BATCH_AXES)

    return _with_whole_matrices(on_device, jax.P())(head, reference, batch)


def by_example(of_logits: OfLogits, head: Head, reference: Head, batch: Tree) -> jax.Array:
    """Returns `of_logits` [batch], a sum over each example's tokens. It computes tiles twice."""

    def on_device(head: Head, reference: Head, batch: Tree) -> jax.Array:
        @partial(jax.checkpoint, prevent_cse=False)
        def of_tile(tile: Tile) -> jax.Array:
            features, of_reference, rows = tile
            logits = head._replace(features=features).logits()
            return of_logits(logits, reference._replace(features=of_reference).logits(), rows)

        return jax.lax.map(of_tile, _tiles(head, reference, batch)).sum(0)

    return _with_whole_matrices(on_device, jax.P(BATCH_AXES))(head, reference, batch)


def _with_whole_matrices(on_device: Callable[..., Tree], results: jax.P) -> Callable[..., Tree]:
    def gathered(head: Head | None) -> Head | None:
        if head is None:
            return None
        return head._replace(matrix=jax.lax.all_gather(head.matrix, "fsdp", tiled=True))

    def call(head: Head, reference: Head | None, batch: Tree) -> Tree:
        of_head = Head(jax.P(BATCH_AXES), jax.P("fsdp"))
        return jax.shard_map(
            lambda head, reference, batch: on_device(gathered(head), gathered(reference), batch),
            in_specs=(of_head, reference and of_head, jax.P(BATCH_AXES)),
            out_specs=results,
            check_vma=False,
        )(head, reference, batch)

    return call


def _tiles(head: Head, reference: Head | None, batch: Tree) -> Tile:
    """Returns arrays [tiles, batch, tokens of a tile, ...]. All tiles get an example's reward."""

    def tiled(x: jax.Array) -> jax.Array:
        if x.ndim == 1:
            return jnp.broadcast_to(x, (TILES, len(x)))
        return x.reshape(len(x), TILES, -1, *x.shape[2:]).swapaxes(0, 1)

    return jax.tree.map(tiled, (head.features, reference and reference.features, batch))


def _forward(of_logits: OfLogits, head: Head, reference: Head | None, batch: Tree) -> Tree:
    """Returns the sums, and the gradient of the `head`."""

    def add(total: jax.Array, tile: Tile) -> tuple[jax.Array, Tree]:
        features, of_reference, rows = tile
        targets = reference and reference._replace(features=of_reference).logits()

        def loss(logits: jax.Array) -> Tree:
            return of_logits(logits.astype(jnp.float32), targets, rows)

        sums, gradient = jax.value_and_grad(loss, has_aux=True)(features @ head.matrix)
        total += jnp.einsum("btd,btv->dv", features, gradient, preferred_element_type=total.dtype)
        return total, (sums, gradient @ head.matrix.T)

    zeros = jnp.zeros(head.matrix.shape)
    of_matrix, (sums, of_features) = jax.lax.scan(add, zeros, _tiles(head, reference, batch))
    of_features = of_features.swapaxes(0, 1).reshape(head.features.shape)
    gradient = Head(of_features, of_matrix.astype(head.matrix.dtype))
    return jax.tree.map(jnp.sum, sums), gradient


def _backward(_: OfLogits, gradient: Head, cotangents: Tree) -> tuple[Head, None, None]:
    of_loss, _ = cotangents
    return jax.tree.map(lambda x: (of_loss * x).astype(x.dtype), gradient), None, None


@partial(jax.custom_vjp, nondiff_argnums=(0,))
def _in_one_pass(of_logits: OfLogits, head: Head, reference: Head | None, batch: Tree) -> Tree:
    sums, _ = _forward(of_logits, head, reference, batch)
    return sums


_in_one_pass.defvjp(_forward, _backward)
