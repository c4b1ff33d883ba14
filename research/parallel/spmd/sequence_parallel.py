"""Sequence parallelism: `tensor` splits the tokens wherever it does not split a matmul.

Korthikanti et al. 2022, arXiv:2205.05198, section 4.2.2. Each all-reduce of tensor parallelism
becomes a reduce-scatter and an all-gather, which send as many bytes. Between them, a device has 1/n
of the residual stream to normalize, to add to, and to save for the backward pass.

A layer runs on up to `PIECES` parts of a device's batch separately. So the messages of one part can
travel during the matmuls of another (Wang et al. 2024, *Domino*, arXiv:2409.15241). A part with one
sequence also saves the transposition that XLA needs to gather along the second dimension.
"""

import math
from collections.abc import Callable
from operator import itemgetter

import jax
import jax.numpy as jnp

from research.base import Tree
from research.parallel.jaxprs.surroundings import AROUND
from research.parallel.spmd.layout import constrain, into_microbatches, num_parts

TOKENS = ("sequence", "tensor")
"""Name of the sequence between the matmuls."""

PIECES = 4
"""Number of copies of a layer in the program, at most."""


def splits_tokens() -> bool:
    """Returns whether the caller is a layer in `run_split`."""
    return AROUND.now.splits_tokens


def can_split(length: int) -> bool:
    """Returns whether the current mesh has a `tensor` axis that can split `length` tokens."""
    parts = num_parts("heads")
    return parts > 1 and length % (parts * num_parts("sequence")) == 0


def run_split(
    layer: Callable[..., tuple[jax.Array, Tree]], x: jax.Array, *others: jax.Array | None
) -> tuple[jax.Array, Tree]:
    """Returns `layer(x, *others)`: a new `x` [batch, sequence, width], and sums over the batch.

    `others` are [batch, ...]. The layer calls `gather_tokens` before its matmuls, and
    `scatter_tokens` after them.
    """
    x = constrain(x, "batch", TOKENS, None)
    count = _num_pieces(len(x))
    pieces = jax.tree.map(lambda array: into_microbatches(array, count), (x, *others))
    with AROUND.changed(splits_tokens=True):
        results = [layer(*jax.tree.map(itemgetter(number), pieces)) for number in range(count)]
    outputs, sums = zip(*results, strict=True)
    x = jnp.stack(outputs, axis=1).reshape(x.shape)  # undoes `into_microbatches`
    return x, jax.tree.map(lambda *terms: sum(terms), *sums)


def _num_pieces(batch: int) -> int:
    """Returns the number of equal parts into which each device divides its examples."""
    if batch % num_parts("batch"):
        return 1
    rows = batch // num_parts("batch")
    return rows if rows <= PIECES else math.gcd(rows, PIECES)


def gather_tokens(x: jax.Array) -> jax.Array:
    """Returns `x` [batch, sequence, width] on all devices along `tensor`, inside `run_split`."""
    return _gather(x) if splits_tokens() else x


def scatter_tokens(x: jax.Array) -> jax.Array:
    """Returns the result `x` of a split matmul with split tokens, inside `run_split`."""
    return _scatter(x) if splits_tokens() else x


@jax.custom_vjp
def _gather(x: jax.Array) -> jax.Array:
    return constrain(constrain(x, "batch", TOKENS, None), "batch", "sequence", None)


@jax.custom_vjp
def _scatter(x: jax.Array) -> jax.Array:
    return constrain(x, "batch", TOKENS, None)


# The gradient of an all-gather is a reduce-scatter, and the other way around.
_gather.defvjp(lambda x: (_gather(x), None), lambda _, gradient: (_scatter(gradient),))
_scatter.defvjp(lambda x: (_scatter(x), None), lambda _, gradient: (_gather(gradient),))
