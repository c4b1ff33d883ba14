"""Cross-entropy, for class labels and for the tokens of a text.

    ℓ = -log softmax(z)_y        z: logits, y: the label

A teacher's probabilities q replace the label for distillation (Hinton, Vinyals and Dean 2015,
arXiv:1503.02531, at temperature 1): ℓ = -Σ_k q_k log softmax(z)_k.

Binary cross-entropy is for yes-or-no questions, one or several independent ones per example:

    ℓ = -y log σ(z) - (1 - y) log(1 - σ(z))        z: logit, y: 0 or 1, σ: the logistic function
"""

from dataclasses import dataclass

import jax
import jax.numpy as jnp
import optax

from research.errors import UserError
from research.losses.loss import Batch, TargetLoss
from research.losses.regression import like_targets
from research.parallel.kernels.log_normalizer import log_normalizer, reads_once


@dataclass(frozen=True)
class CrossEntropy(TargetLoss):
    """Cross-entropy of logits and class labels, in nats. For classification and language models."""

    ignore: int | None = None
    """Label of targets that do not count, such as the visible tokens of a masked language model.
    Then -100 does not count either (None: -1 and -100 in your own arrays, else all count)."""

    def terms(
        self, outputs: jax.Array, targets: jax.Array, batch: Batch
    ) -> tuple[jax.Array, dict[str, jax.Array], jax.Array | None]:
        """Returns the terms for `outputs` [batch, ..., classes] and `targets` [batch, ...].

        The entry `soft` of `batch`, [batch, ..., classes], has the probabilities of a teacher.
        """
        if outputs.shape[:-1] != targets.shape:
            raise UserError(
                f"the model returns an array {outputs.shape} for targets {targets.shape}: "
                "cross-entropy needs one more dimension, with a number for each class"
            )
        logits, soft = outputs.astype(jnp.float32), batch.get("soft")
        # Masked sums instead of gathers: their gradients are elementwise, and they keep the
        # vocabulary sharded.
        indexes = jnp.arange(logits.shape[-1])
        is_target = targets[..., None] == indexes
        target_logits = jnp.where(is_target, logits, 0.0) if soft is None else soft * logits
        losses = log_normalizer(logits) - jnp.sum(target_logits, axis=-1)
        likeliest = _likeliest(jax.lax.stop_gradient(logits), indexes)
        correct = (likeliest == targets).astype(jnp.float32)
        if self.ignore is None:
            return losses, {"accuracy": correct}, None
        counts = targets != self.ignore
        if self.ignore != -100:
            counts &= targets.astype(jnp.int32) != -100
        return losses, {"accuracy": correct}, counts.astype(jnp.float32)


def _likeliest(logits: jax.Array, indexes: jax.Array) -> jax.Array:
    """Returns the index of the first highest logit."""
    if reads_once():
        return jnp.argmax(logits, axis=-1)
    is_highest = logits == jnp.max(logits, axis=-1, keepdims=True)
    return jnp.min(jnp.where(is_highest, indexes, len(indexes)), axis=-1)


@dataclass(frozen=True)
class BinaryCrossEntropy(TargetLoss):
    """Cross-entropy of logits and targets between 0 and 1, in nats. For binary and multi-label
    problems."""

    def terms(
        self, outputs: jax.Array, targets: jax.Array, batch: Batch
    ) -> tuple[jax.Array, dict[str, jax.Array], jax.Array | None]:
        """Returns the terms for `outputs` and `targets` [batch, ...] of the same size."""
        logits, targets = like_targets(outputs, targets), targets.astype(jnp.float32)
        losses = optax.sigmoid_binary_cross_entropy(logits, targets)
        correct = ((logits > 0) == (targets > 0.5)).astype(jnp.float32)
        return losses, {"accuracy": correct}, None
