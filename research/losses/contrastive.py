"""The contrastive loss of two towers: find the partner of each example in the batch.

Van den Oord, Li and Vinyals 2018 (InfoNCE), arXiv:1807.03748; Radford et al. 2021 (CLIP),
arXiv:2103.00020, figure 3. With normalized embeddings a_i and b_i of pair i, and temperature τ:

    s_ij = ⟨a_i, b_j⟩ / τ
    ℓ_i = -½ log softmax(s_i·)_i - ½ log softmax(s_·i)_i

The other pairs of the batch are the wrong answers. These are all pairs of the global batch, on any
mesh and with microbatches, but only those of one replica or client.
"""

from dataclasses import dataclass
from typing import Any, ClassVar

import jax
import jax.numpy as jnp

from research.base.configuration import PositiveFloat
from research.errors import UserError
from research.losses.loss import Batch, Loss, Totals

HIDDEN = -1e9
"""Similarity to padding, which is nobody's partner."""


@dataclass(frozen=True)
class Contrastive(Loss):
    """Contrastive loss of pairs, in nats. The model returns two embeddings for each example."""

    compares_examples: ClassVar[bool] = True

    temperature: PositiveFloat = 0.07
    """τ: scale of the similarities."""

    def totals(self, outputs: Any, batch: Batch) -> Totals:
        """Returns the sums over a batch. `outputs` are two arrays [batch, width]."""
        embeddings = jax.tree.leaves(outputs)
        if len(embeddings) != 2 or embeddings[0].shape != embeddings[1].shape:
            shapes = ", ".join(str(leaf.shape) for leaf in embeddings)
            raise UserError(
                "--loss contrastive needs two embeddings of equal shape for each example, but the "
                f"model returns {shapes}"
            )
        first, second = (_normalized(x.astype(jnp.float32)) for x in embeddings)
        similarities = first @ second.T / self.temperature  # [batch, batch]
        weights = batch.get("weights")
        weights = jnp.ones((len(first),), jnp.float32) if weights is None else weights
        padding = jnp.where(weights > 0, 0.0, HIDDEN)
        own = jnp.diagonal(similarities)
        rows = jax.nn.logsumexp(similarities + padding, axis=1)
        columns = jax.nn.logsumexp(similarities + padding[:, None], axis=0)
        losses = weights * ((rows + columns) / 2 - own)
        correct = jnp.argmax(similarities + padding, axis=1) == jnp.arange(len(first))
        return Totals(jnp.sum(losses), {"accuracy": jnp.sum(weights * correct)}, jnp.sum(weights))


def _normalized(embeddings: jax.Array) -> jax.Array:
    squares = jnp.sum(embeddings**2, axis=-1, keepdims=True)
    return embeddings * jax.lax.rsqrt(squares + 1e-12)
