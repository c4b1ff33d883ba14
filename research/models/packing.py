"""Sequences that hold several documents, each of which a model reads as if it stood alone.

A batch of such sequences has `documents` [batch, sequence] beside `inputs`: the number of each
token's document. The tokens of a document follow each other.
"""

import inspect
from collections.abc import Mapping
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp


class PackedTokens(NamedTuple):
    """Tokens and the numbers of their documents, int32 [batch, sequence] each."""

    tokens: jax.Array
    documents: jax.Array


def inputs_of(module: Any, batch: Mapping[str, Any]) -> Any:
    """Returns the inputs of `module` for a `batch`, with the documents if it can use them.

    A module asks for them with a parameter `documents` of `__call__`. One that sets
    `reads_packed_tokens` gets them as `PackedTokens`, which also pass through a pipeline.
    """
    if "documents" not in batch:
        return batch["inputs"]
    if getattr(module, "reads_packed_tokens", False):
        return PackedTokens(batch["inputs"], batch["documents"])
    names = list(inspect.signature(module.__call__).parameters)
    if "documents" in names:
        return {names[0]: batch["inputs"], "documents": batch["documents"]}
    return batch["inputs"]


def unpack(
    inputs: jax.Array | PackedTokens, separator: int | None
) -> tuple[jax.Array, jax.Array | None]:
    """Returns the tokens and their documents (None: each sequence is one document).

    Plain tokens are divided at the `separator`, which belongs to the document after it.
    """
    if isinstance(inputs, PackedTokens):
        return inputs
    return inputs, None if separator is None else jnp.cumsum(inputs == separator, axis=1)


def positions_in(documents: jax.Array) -> jax.Array:
    """Returns the position of each token in its document, [batch, sequence]."""
    order = jnp.arange(documents.shape[1])
    starts = jnp.where(documents != jnp.roll(documents, 1, axis=1), order, 0)
    return order - jax.lax.cummax(starts, axis=1)
