"""Matmuls, attention, normalization and losses.

Each is written as a JAX user would write it, because the compiler's rewrites look for these forms.
"""

import math
from collections.abc import Sequence

import jax
import jax.numpy as jnp
import optax
from jax import lax

from research.pytorch.operations.random import Draws, dropout
from research.pytorch.operations.table import (
    Array,
    DType,
    Result,
    Scalar,
    cast,
    raise_unless,
    require,
    rule,
    wide_dtype,
    widened,
)

NO_REDUCTION, MEAN, SUM = range(3)
"""The values of a loss's argument `reduction`."""


# Matmuls ------------------------------------------------------------------------------------------


@rule("linear")
def _linear(input: Array, weight: Array, bias: Array | None) -> Array:
    contracted = ((input.ndim - 1,), (weight.ndim - 1,))
    output = lax.dot_general(input, weight, (contracted, ((), ())))
    return output if bias is None else output + bias


@rule("reigen.low_rank.default")
def _low_rank(x: Array, frozen: Array, down: Array, up: Array, scale: float) -> Array:
    return frozen + scale * ((x @ down.astype(x.dtype)) @ up.astype(x.dtype))


rule("matmul")(lambda x, other: x @ other)
rule("mm", "bmm")(lambda x, mat2: x @ mat2)


@rule("addmm")
def _addmm(x: Array, mat1: Array, mat2: Array, beta: Scalar, alpha: Scalar) -> Array:
    product = mat1 @ mat2
    if alpha != 1:
        product = cast(alpha, x.dtype) * product
    if beta == 0:  # PyTorch then ignores NaN in x
        return product
    return product + (x if beta == 1 else cast(beta, x.dtype) * x)


@rule("einsum")
def _einsum(
    equation: str, tensors: Sequence[Array], path: Sequence[int] | None, result: Result
) -> Array:
    """Contracts in JAX's order. PyTorch's `path` changes only the rounding."""
    return jnp.einsum(equation, *(cast(x, result.dtype) for x in tensors))


@rule("reigen.group_sizes.default")
def _group_sizes(ends: Array) -> Array:
    return jnp.diff(ends, prepend=0)


@rule("reigen.ragged_dot.default")
def _ragged_dot(rows: Array, matrices: Array, sizes: Array) -> Array:
    return lax.ragged_dot(rows, matrices, sizes.astype(jnp.int32))


@rule("transformers.grouped_mm_fallback.default")
def _grouped_matmul(input: Array, weight: Array, offs: Array) -> Array:
    return _ragged_dot(input, weight, _group_sizes(offs))


@rule("_grouped_mm")
def _grouped_mm(
    x: Array, mat2: Array, offs: Array | None, bias: Array | None, out_dtype: DType, result: Result
) -> Array:
    require(offs is not None and (x.ndim, mat2.ndim) == (2, 3), "other groups than those of rows")
    require(bias is None, "a bias")
    assert offs is not None
    return _grouped_matmul(x, mat2, offs).astype(result.dtype)


# Softmax and attention ----------------------------------------------------------------------------


@rule("_softmax")
def _softmax(x: Array, dim: int, half_to_float: bool, result: Result) -> Array:
    return jax.nn.softmax(widened(x), dim if x.ndim else None).astype(result.dtype)


@rule("_log_softmax")
def _log_softmax(x: Array, dim: int, half_to_float: bool, result: Result) -> Array:
    return jax.nn.log_softmax(widened(x), dim if x.ndim else None).astype(result.dtype)


@rule("scaled_dot_product_attention")
def _attention(
    query: Array,
    key: Array,
    value: Array,
    attn_mask: Array | None,
    dropout_p: float,
    is_causal: bool,
    scale: float | None,
    enable_gqa: bool,
    draw: Draws,
) -> Array:
    """Attends over [..., heads, tokens, features]. A query that sees no key gets zeros."""
    require(attn_mask is None or not is_causal, "both a mask and is_causal=True")
    if enable_gqa:
        key = jnp.repeat(key, query.shape[-3] // key.shape[-3], axis=-3)
        value = jnp.repeat(value, query.shape[-3] // value.shape[-3], axis=-3)
    dtype = wide_dtype(query.dtype)
    scores = jnp.einsum("...qd,...kd->...qk", query, key, preferred_element_type=dtype)
    scores = scores * (1 / math.sqrt(query.shape[-1]) if scale is None else scale)

    sees_a_key = None
    if is_causal:
        causal = jnp.tril(jnp.ones(scores.shape[-2:], bool))
        scores = jnp.where(causal, scores, jnp.finfo(dtype).min)
    elif attn_mask is not None and attn_mask.dtype == jnp.bool_:
        sees_a_key = attn_mask.any(-1, keepdims=True)
        scores = jnp.where(attn_mask, scores, jnp.finfo(dtype).min)
    elif attn_mask is not None:
        sees_a_key = (attn_mask != -jnp.inf).any(-1, keepdims=True)
        # A row of -inf would make NaN. Any other row has a key that absorbs this finite score.
        scores = scores + jnp.where(sees_a_key, attn_mask, 0).astype(dtype)

    weights = dropout(jax.nn.softmax(scores).astype(value.dtype), dropout_p, draw)
    output = jnp.einsum("...qk,...kd->...qd", weights, value)
    return output if sees_a_key is None else jnp.where(sees_a_key, output, 0)


# Normalization ------------------------------------------------------------------------------------


def _moments(x: Array, axes: Sequence[int]) -> tuple[Array, Array]:
    mean = x.mean(axes, keepdims=True)
    return mean, jnp.square(x - mean).mean(axes, keepdims=True)


def _standardized(x: Array, axes: Sequence[int], eps: float) -> Array:
    mean, variance = _moments(x, axes)
    return (x - mean) * lax.rsqrt(variance + eps)


def _affine(x: Array, weight: Array | None, bias: Array | None) -> Array:
    if weight is not None:
        x = x * weight
    return x if bias is None else x + bias


def by_channel(vector: Array, x: Array) -> Array:
    """Returns a vector [channels] in a shape that broadcasts to `x` [batch, channels, ...]."""
    return vector.reshape(-1, *[1] * (x.ndim - 2))


def _affine_by_channel(x: Array, weight: Array | None, bias: Array | None) -> Array:
    return _affine(x, *(None if v is None else by_channel(v, x) for v in (weight, bias)))


@rule("layer_norm")
def _layer_norm(
    input: Array,
    normalized_shape: Sequence[int],
    weight: Array | None,
    bias: Array | None,
    eps: float,
    result: Result,
) -> Array:
    axes = tuple(range(-len(normalized_shape), 0))
    return _affine(_standardized(widened(input), axes, eps), weight, bias).astype(result.dtype)


@rule("group_norm")
def _group_norm(
    input: Array,
    num_groups: int,
    weight: Array | None,
    bias: Array | None,
    eps: float,
    result: Result,
) -> Array:
    batch, channels, *positions = input.shape
    groups = widened(input).reshape(batch, num_groups, channels // num_groups, *positions)
    output = _standardized(groups, tuple(range(2, groups.ndim)), eps).reshape(input.shape)
    return _affine_by_channel(output, weight, bias).astype(result.dtype)


@rule("_native_batch_norm_legit_no_training")
def _batch_norm_with_statistics(
    input: Array,
    weight: Array | None,
    bias: Array | None,
    running_mean: Array,
    running_var: Array,
    momentum: float,
    eps: float,
) -> tuple[Array, None, None]:
    """Normalizes with given statistics. It changes none, so `momentum` has no effect."""
    scale = lax.rsqrt(widened(running_var) + eps)
    output = (widened(input) - by_channel(running_mean, input)) * by_channel(scale, input)
    return _affine_by_channel(output, weight, bias).astype(input.dtype), None, None


@rule("_native_batch_norm_legit.no_stats")
def _batch_norm_without_statistics(
    input: Array,
    weight: Array | None,
    bias: Array | None,
    training: bool,
    momentum: float,
    eps: float,
) -> tuple[Array, None, None]:
    """Normalizes with the batch's statistics. It stores none, so `momentum` has no effect."""
    require(training, "neither training nor running statistics")
    output = _standardized(widened(input), (0, *range(2, input.ndim)), eps)
    return _affine_by_channel(output, weight, bias).astype(input.dtype), None, None


@rule("_native_batch_norm_legit_functional")
def _batch_norm(
    input: Array,
    weight: Array | None,
    bias: Array | None,
    running_mean: Array,
    running_var: Array,
    training: bool,
    momentum: float,
    eps: float,
) -> tuple[Array, None, None, Array, Array]:
    """Returns the output, and the new running statistics as its last two results."""
    if training:
        moments = _moments(widened(input), (0, *range(2, input.ndim)))
        mean, variance = (moment.reshape(-1) for moment in moments)
        count = input.size // input.shape[1]
        unbiased = variance * (count / max(count - 1, 1))
        new_mean = ((1 - momentum) * running_mean + momentum * mean).astype(running_mean.dtype)
        new_var = ((1 - momentum) * running_var + momentum * unbiased).astype(running_var.dtype)
    else:
        mean = new_mean = running_mean
        variance = new_var = running_var
    output, _, _ = _batch_norm_with_statistics(input, weight, bias, mean, variance, momentum, eps)
    return output, None, None, lax.stop_gradient(new_mean), lax.stop_gradient(new_var)


# Losses -------------------------------------------------------------------------------------------


@rule("cross_entropy_loss")
def _cross_entropy(
    x: Array,
    target: Array,
    weight: Array | None,
    reduction: int,
    ignore_index: int,
    label_smoothing: float,
    result: Result,
) -> Array:
    """Returns the loss of logits [batch, classes, ...] for labels, or for probabilities."""
    class_axis = min(1, x.ndim - 1)
    logits = jnp.moveaxis(widened(x), class_axis, -1)
    count: Array | int
    if jnp.issubdtype(target.dtype, jnp.floating):
        target = jnp.moveaxis(target, class_axis, -1)
        target = (1 - label_smoothing) * target + label_smoothing / logits.shape[-1]
        losses = -_affine(target * jax.nn.log_softmax(logits), weight, None).sum(-1)
        count = losses.size
    else:
        losses, count = _losses_of_labels(logits, target, weight, ignore_index, label_smoothing)
    if reduction == NO_REDUCTION:
        return losses.astype(result.dtype)
    return (losses.sum() / count if reduction == MEAN else losses.sum()).astype(result.dtype)


def _losses_of_labels(
    logits: Array, labels: Array, weight: Array | None, ignore_index: int, smoothing: float
) -> tuple[Array, Array]:
    """Returns the loss of each label, and the divisor of their mean."""
    labels = labels.reshape(logits.shape[:-1]).astype(int)
    counts = labels != ignore_index
    labels = jnp.where(counts, labels, 0)
    num_classes = logits.shape[-1]
    is_valid = (labels >= 0) & (labels < num_classes)
    complaint = f"gets a label that is neither {ignore_index} nor between 0 and {num_classes - 1}"
    raise_unless(is_valid, complaint)
    normalizer = jax.nn.logsumexp(logits, -1)
    losses = normalizer - jnp.take_along_axis(logits, labels[..., None], -1)[..., 0]
    if weight is not None:
        losses = losses * weight[labels]
    if smoothing:
        uniform = _affine(normalizer[..., None] - logits, weight, None).mean(-1)
        losses = (1 - smoothing) * losses + smoothing * uniform
    losses = losses * jnp.where(is_valid, 1, jnp.nan)  # a product makes the gradient NaN too
    shares = counts if weight is None else jnp.where(counts, weight[labels], 0)
    return jnp.where(counts, losses, 0), shares.sum()


@rule("reigen.ctc_loss.default")
def _ctc_loss(
    log_probs: Array,
    targets: Array,
    input_lengths: Array,
    target_lengths: Array,
    blank: int,
    zero_infinity: bool,
) -> Array:
    """Returns the loss of each example for normalized `log_probs` [frames, batch, classes]."""
    num_frames, _, num_classes = log_probs.shape
    is_frame = jnp.arange(num_frames) < input_lengths[:, None]  # [batch, frames]
    is_label = jnp.arange(targets.shape[1]) < target_lengths[:, None]  # [batch, positions]
    is_valid = (~is_label | ((targets >= 0) & (targets < num_classes))).all(1)
    is_valid &= (is_frame.sum(1) == input_lengths) & (is_label.sum(1) == target_lengths)
    raise_unless(is_valid, "gets a label or a length that is out of range")

    paddings = [(~mask).astype(log_probs.dtype) for mask in (is_frame, is_label)]
    logits = log_probs.swapaxes(0, 1)
    with jax.default_matmul_precision("highest"):  # Optax looks up the labels with a matmul
        losses = optax.ctc_loss(logits, paddings[0], targets, paddings[1], blank_id=blank)
    # A label that repeats needs a blank between. Optax has a finite loss for too few frames.
    repeats = (is_label[:, 1:] & (targets[:, 1:] == targets[:, :-1])).sum(1)
    has_alignment = input_lengths >= target_lengths + repeats
    losses = jnp.where(has_alignment, losses, 0 if zero_infinity else jnp.inf)
    return losses * jnp.where(is_valid, 1, jnp.nan)
