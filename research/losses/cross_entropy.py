"""Cross-entropy, for class labels and for the tokens of a text.

    ℓ = -log softmax(z)_y        z: logits, y: the label

A teacher's probabilities q replace the label for distillation (Hinton, Vinyals and Dean 2015,
arXiv:1503.02531, at temperature 1): ℓ = -Σ_k q_k log softmax(z)_k.

Binary cross-entropy is for yes-or-no questions, one or several independent ones per example:

    ℓ = -y log σ(z) - (1 - y) log(1 - σ(z))        z: logit, y: 0 or 1, σ: the logistic function

A transformer's logits are often the largest array of a step, so its head and loss can run on a
chunk of tokens at a time. `parallel/rewrites/logits.py` does that, as for a user's own model.
"""

import math
from dataclasses import dataclass
from typing import Any

import jax
import jax.numpy as jnp

from research.errors import UserError
from research.losses.loss import Batch, Loss, Objective, TargetLoss, Totals
from research.losses.regression import like_targets
from research.models.decoder.transformer import Transformer
from research.parallel.kernels.log_normalizer import log_normalizer, reads_once
from research.parallel.kernels.sharded_head import PARTS, parts_along
from research.parallel.rewrites.logits import call_in_chunks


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
        losses = jnp.maximum(logits, 0) - logits * targets + jnp.log1p(jnp.exp(-jnp.abs(logits)))
        correct = ((logits > 0) == (targets > 0.5)).astype(jnp.float32)
        return losses, {"accuracy": correct}, None


def num_chunks(loss: Objective, model: Any, batch: Batch) -> int:
    """Returns the number of chunks that keeps the logits of a device within --model.max-logits.

    It is 1 for other models and losses, which may need all logits at once. That includes
    subclasses. A teacher's probabilities are as large as the logits, so they also get 1.
    """
    if type(model) is not Transformer or type(loss) is not CrossEntropy or "soft" in batch:
        return 1
    return needed_chunks(model, batch["targets"].shape)


def needed_chunks(model: Transformer, shape: tuple[int, ...]) -> int:
    """Returns the number of chunks that --model.max-logits asks for, for tokens of this `shape`."""
    vocabulary = model.embedding.shape[0]
    if len(shape) != 2:  # the loss explains this mistake
        return 1
    tokens = math.prod(
        size // parts_along(axis, size) for axis, size in zip(PARTS, shape, strict=True)
    )
    return model.config.loss_chunks(tokens, vocabulary // parts_along("vocab", vocabulary))


def totals_of_head(loss: Loss, model: Transformer, x: jax.Array, batch: Batch) -> Totals:
    """Returns `loss.totals(model.read(x), batch)`, in chunks if the logits are too large."""
    count = num_chunks(loss, model, batch)
    if count == 1:
        return loss.totals(model.read(x), batch)
    features, head = model.features_and_head(x)
    targets = batch["targets"]
    weights = batch.get("weights", jnp.ones(len(targets))).reshape(len(targets), -1)
    tokens = {"targets": targets, "weights": jnp.broadcast_to(weights, targets.shape)}
    features, tokens = jax.tree.map(_in_one_row, (features, tokens))
    return call_in_chunks(lambda: loss.totals(features @ head, tokens), count, is_one_sum=True)


def totals_of_each_of_head(loss: Loss, model: Transformer, x: jax.Array, batch: Batch) -> Totals:
    """Returns `loss.totals_of_each(model.read(x), batch)` in chunks, for evaluations."""
    features, head = model.features_and_head(x)
    count = num_chunks(loss, model, batch)
    return call_in_chunks(
        lambda: loss.totals_of_each(features @ head, batch), count, is_one_sum=False
    )


def _in_one_row(array: jax.Array) -> jax.Array:
    """Joins each device's examples of [batch, sequence, ...], so that no token is sent.

    The number of chunks then need not divide the sequence.
    """
    rows, length, *rest = array.shape
    of_batch = parts_along("batch", rows)
    of_sequence = parts_along("sequence", length)
    by_part = array.reshape(of_batch, rows // of_batch, of_sequence, -1, *rest).swapaxes(1, 2)
    return by_part.reshape(of_batch, -1, *rest)
