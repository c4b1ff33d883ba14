"""Cross-entropy, for class labels and for the tokens of a text.

    ℓ = -log softmax(z)_y        z: logits, y: the label

A teacher's probabilities q replace the label for distillation (Hinton, Vinyals and Dean 2015,
arXiv:1503.02531, at temperature 1): ℓ = -Σ_k q_k log softmax(z)_k.

Binary cross-entropy is for yes-or-no questions, one or several independent ones per example:

    ℓ = -y log σ(z) - (1 - y) log(1 - σ(z))        z: logit, y: 0 or 1, σ: the logistic function

A transformer's logits are often the largest array of a step, so its head and loss can run on a
chunk c of tokens at a time (Hsu et al. 2024, *Liger Kernel*, arXiv:2410.10989). A device holds only
the logits of that chunk, and computes its gradients at once:

    z_c = x_c·W        δ_c = ∂ℓ/∂z_c        ∂ℓ/∂x_c = δ_c·Wᵀ        ∂ℓ/∂W = Σ_c x_cᵀ·δ_c

So no matmul is computed twice. Each device sums ∂ℓ/∂W over its own chunks, and the devices add
their sums once, after the last chunk. They send the same bytes as without chunks.
"""

import math
from dataclasses import dataclass
from functools import partial
from typing import Any

import jax
import jax.numpy as jnp

from research.errors import UserError
from research.losses.loss import Batch, Loss, Objective, TargetLoss, Totals
from research.losses.regression import like_targets
from research.models.decoder.transformer import Transformer
from research.parallel.kernels.log_normalizer import log_normalizer, reads_once
from research.parallel.kernels.sharded_head import PARTS, parts_along, sum_over_parts
from research.parallel.spmd.layout import constrain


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
    shape, vocabulary = batch["targets"].shape, model.embedding.shape[0]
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
    return _totals(loss, *_chunks_of_tokens(model, x, batch, count))


def totals_of_each_of_head(loss: Loss, model: Transformer, x: jax.Array, batch: Batch) -> Totals:
    """Returns `loss.totals_of_each(model.read(x), batch)` in chunks, for evaluations."""
    features, head, tokens = _chunks_of_tokens(model, x, batch, num_chunks(loss, model, batch))

    def of_chunk(chunk: tuple[jax.Array, Batch]) -> Totals:
        features, tokens = chunk
        return jax.vmap(jax.vmap(loss.totals_of_each))(_logits(features, head), tokens)

    def sum_by_example(terms: jax.Array) -> jax.Array:  # [count, parts, tokens] to [batch]
        terms = jnp.moveaxis(terms, 0, 2).reshape(*terms.shape[1:3], -1)
        (rows, length), parts = batch["targets"].shape, terms.shape[:2]
        terms = terms[..., : rows * length // math.prod(parts)]
        return jnp.sum(terms.reshape(*parts, rows // parts[0], -1), axis=(1, 3)).reshape(rows)

    return jax.tree.map(sum_by_example, jax.lax.map(of_chunk, (features, tokens)))


def _chunks_of_tokens(
    model: Transformer, x: jax.Array, batch: Batch, count: int
) -> tuple[jax.Array, jax.Array, Batch]:
    """Returns the features in `count` chunks, the head, and the targets and weights in chunks."""
    features, head = model.features_and_head(x)
    targets = batch["targets"]
    weights = batch.get("weights", jnp.ones(len(targets))).reshape(len(targets), -1)
    tokens = {"targets": targets, "weights": jnp.broadcast_to(weights, targets.shape)}
    features, tokens = jax.tree.map(partial(_into_chunks, count=count), (features, tokens))
    return features, head, tokens


def _into_chunks(array: jax.Array, count: int) -> jax.Array:
    """Reshapes [batch, sequence, ...] to [count, parts, tokens, ...], with zeros as padding.

    Every device divides its own tokens, so that none is sent.
    """
    rows, length, *rest = array.shape
    parts = parts_along("batch", rows), parts_along("sequence", length)
    array = array.reshape(parts[0], rows // parts[0], parts[1], length // parts[1], *rest)
    array = array.swapaxes(1, 2).reshape(*parts, -1, *rest)
    array = jnp.pad(array, [(0, 0), (0, 0), (0, -array.shape[2] % count), *[(0, 0)] * len(rest)])
    array = jnp.moveaxis(array.reshape(*parts, count, -1, *rest), 2, 0)
    return constrain(array, None, *PARTS, None, *[None] * len(rest))


def _logits(features: jax.Array, head: jax.Array) -> jax.Array:
    return constrain(features @ head, *PARTS, None, "vocab")


def _loss_of_chunk(logits: jax.Array, loss: Loss, tokens: Batch) -> tuple[jax.Array, Totals]:
    """Returns the sum to differentiate, and the totals of each device, [parts] each."""
    totals = jax.vmap(jax.vmap(loss.totals))(logits, tokens)
    return jnp.sum(totals.loss), totals


@partial(jax.custom_vjp, nondiff_argnums=(0,))
def _totals(loss: Loss, features: jax.Array, head: jax.Array, tokens: Batch) -> Totals:
    def of_chunk(chunk: tuple[jax.Array, Batch]) -> Totals:
        features, tokens = chunk
        return _loss_of_chunk(_logits(features, head), loss, tokens)[1]

    return jax.tree.map(jnp.sum, jax.lax.map(of_chunk, (features, tokens)))


def _totals_and_gradients(
    loss: Loss, features: jax.Array, head: jax.Array, tokens: Batch
) -> tuple[Totals, tuple[jax.Array, jax.Array]]:
    def add_chunk(of_head: jax.Array, chunk: tuple[jax.Array, Batch]) -> tuple[jax.Array, Any]:
        features, tokens = chunk
        logits = _logits(features, head)
        delta, totals = jax.grad(_loss_of_chunk, has_aux=True)(logits, loss, tokens)
        of_head += jnp.matmul(features.mT, delta, preferred_element_type=jnp.float32)
        of_features = constrain(delta @ head.T, *PARTS, None, None)
        return constrain(of_head, *PARTS, None, "vocab"), (totals, of_features)

    zeros = jnp.zeros((*features.shape[1:3], *head.shape), jnp.float32)  # [parts, width, vocab]
    of_head, (totals, of_features) = jax.lax.scan(add_chunk, zeros, (features, tokens))
    return jax.tree.map(jnp.sum, totals), (of_features, of_head.astype(head.dtype))


def _backward(
    _: Loss, gradients: tuple[jax.Array, jax.Array], factor: Totals
) -> tuple[jax.Array, jax.Array, None]:
    of_features, of_head = ((factor.loss * each).astype(each.dtype) for each in gradients)
    return of_features, sum_over_parts(of_head), None


_totals.defvjp(_totals_and_gradients, _backward)
