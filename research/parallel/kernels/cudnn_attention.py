"""Calls cuDNN's flash attention, and says where a model must not use it.

The facts about deterministic gradients come from the plans that cuDNN 9.20 builds for each GPU.
"""

import math

import jax
import jax.numpy as jnp
from jax.typing import ArrayLike

from research.parallel.kernels.attention_trials import AttentionTrial, Call
from research.parallel.kernels.blockwise_attention import LONGEST_WHOLE
from research.parallel.kernels.choices import FAILED, TARGET, has_fault, max_workspace
from research.parallel.spmd.compilation import (
    AMPERE,
    BLACKWELL,
    HOPPER,
    compute_capability,
    is_deterministic,
)
from research.parallel.spmd.layout import num_parts
from research.parallel.spmd.side_by_side import num_side_by_side

TILE = 128
"""Keys that the backward pass reads at once."""
HIDDEN_BIAS = -(2.0**41)
"""The bias of an added key. JAX turns a mask into the same one."""


def cudnn_attention(
    query: jax.Array,
    key: jax.Array,
    value: jax.Array,
    mask: ArrayLike | None = None,
    bias: jax.Array | None = None,
    *,
    is_causal: bool,
    window: int | None = None,
    scale: float | None = None,
) -> jax.Array:
    """Returns the attention of `query` [batch, sequence, heads, head_dim] on one device.

    `mask` [batch or 1, 1, queries, keys] is false for further keys that a query must not see.
    `bias` [1, heads, queries, keys] is added to the scores.
    """
    num_queries = query.shape[1]
    num_keys = key.shape[1]
    if mask is None and bias is None and pads_with_mask(num_keys, is_causal):
        mask = jnp.ones((1, 1, num_queries, num_keys), bool)
    added_queries = num_queries % 2  # JAX refuses the gradient at odd lengths
    added_keys = _added_keys(num_keys, has_array=mask is not None or bias is not None)
    if added_queries:
        query = jnp.pad(query, ((0, 0), (0, added_queries), (0, 0), (0, 0)))
    if added_keys:
        key = jnp.pad(key, ((0, 0), (0, added_keys), (0, 0), (0, 0)))
        # A wholly masked row gets the mean of all values, which must stay the same.
        mean = value.mean(axis=1, keepdims=True)
        value = jnp.concatenate([value, jnp.repeat(mean, added_keys, axis=1)], axis=1)

    def padded(array: ArrayLike, visible: ArrayLike, hidden: ArrayLike) -> jax.Array:
        """An added query sees all real keys, so that its unused result is finite."""
        rows = jnp.pad(array, ((0, 0), (0, 0), (0, added_queries), (0, 0)), constant_values=visible)
        return jnp.pad(rows, ((0, 0), (0, 0), (0, 0), (0, added_keys)), constant_values=hidden)

    if added_queries or added_keys:
        mask = None if mask is None else padded(mask, True, False)
        bias = None if bias is None else padded(bias, 0, HIDDEN_BIAS)
    attended = jax.nn.dot_product_attention(
        query,
        key,
        value,
        bias=None if bias is None else bias.astype(query.dtype),
        mask=mask,
        scale=scale,
        is_causal=is_causal,
        local_window_size=(window - 1, 0) if window else None,
        implementation="cudnn",
    )
    return attended[:, :num_queries]


def widest_head(capability: int) -> int:
    """Returns the largest head width that cuDNN trains at a major compute `capability` (0: none).

    The limits are those of the backward pass in cudnn-frontend 1.23, `SDPABackwardNode`. JAX also
    accepts 256 for the GPUs after the H100, but cuDNN refuses it.
    """
    if capability < AMPERE:
        return 0
    return 256 if capability == HOPPER else 128


def pads_with_mask(num_keys: int, is_causal: bool) -> bool:
    """Returns whether `cudnn_attention` needs a mask to hide the key that it adds."""
    return num_keys % 2 == 1 and not is_causal


def _added_keys(count: int, has_array: bool) -> int:
    """Returns the number of hidden keys after `count` ones, with or without a mask or a bias."""
    even = count + count % 2
    # With a mask, the H100's kernel gives the missing half of the last tile a score of 0. Its
    # weight overflows if all real scores are very low, and the gradient is NaN (pytorch/pytorch
    # issue 196678). So we fill the tile with hidden keys.
    return even - count + (TILE // 2 if has_array and even % TILE == TILE // 2 else 0)


def obstacle_to_cudnn(call: Call) -> str | None:
    """Returns why cuDNN must not compute this `call`, in words that follow "cuDNN", or None."""
    if reason := missing_kernel(call.has_mask or call.has_bias):
        return reason
    is_long = min(call.queries, call.keys) > LONGEST_WHOLE
    if has_fault(trial_of(call)):
        return FAILED
    # A short sequence would store all its scores instead, which takes more memory.
    if _is_deterministic() and is_long:
        scores = scores_on_device(call)
        if deterministic_workspace(scores, compute_capability()) > (limit := max_workspace()):
            return f"needs a workspace of over {limit / 1e9:.3g} GB for deterministic gradients"
    return None


def scores_on_device(call: Call) -> int:
    """Returns the number of scores for a device's examples and heads."""
    sizes = _on_device(call.batch, "batch"), _on_device(call.heads, "heads")
    return num_side_by_side() * math.prod(sizes) * call.queries * call.keys


def missing_kernel(has_mask: bool) -> str | None:
    """Returns the reason if cuDNN is known to have no plan for the current GPUs, or None."""
    if has_mask and _is_deterministic() and compute_capability() == BLACKWELL:
        return "has no deterministic gradients with a mask on GPUs of the B200's generation"
    return None


def deterministic_workspace(scores: int, capability: int) -> int:
    """Returns the bytes in which a deterministic backward pass keeps the gradients of `scores`."""
    return 0 if capability == BLACKWELL else 2 * scores


def trial_of(call: Call) -> AttentionTrial:
    """Returns the trial with the form of this `call`."""
    return AttentionTrial(
        "cuDNN's attention",
        _attend_in_trial,
        width=call.width,
        is_causal=call.is_causal,
        has_window=call.has_window,
        has_mask=call.has_mask,
        has_bias=call.has_bias,
        shares_keys=call.key_heads < call.heads,
        is_deterministic=_is_deterministic(),
    )


def _attend_in_trial(
    trial: AttentionTrial, query: jax.Array, key: jax.Array, value: jax.Array, *bias: jax.Array
) -> jax.Array:
    return cudnn_attention(
        query, key, value, trial.mask, *bias, is_causal=trial.is_causal, window=trial.window
    )


def _is_deterministic() -> bool:
    return is_deterministic(TARGET.now.is_deterministic)


def _on_device(size: int, axis: str) -> int:
    """Returns a device's part of a dimension. One that does not divide stays whole."""
    parts = num_parts(axis)
    return size if size % parts else size // parts
