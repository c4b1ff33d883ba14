"""Calls cuDNN's flash attention, and says where a model must not use it.

The facts about deterministic gradients come from the plans that cuDNN 9.20 builds for each GPU.
"""

import math
from dataclasses import replace

import jax
import jax.numpy as jnp
from jax.typing import ArrayLike

from research.hosts.system import jax_internals
from research.parallel.kernels.attention_inputs import Band, Form, Gathered, Mask, Operands, Terms
from research.parallel.kernels.attention_trials import AttentionTrial, Call
from research.parallel.kernels.blockwise_attention import LONGEST_WHOLE
from research.parallel.kernels.choices import FAILED, TARGET, has_fault, max_workspace
from research.parallel.kernels.cudnn_calls import HIDDEN_BIAS
from research.parallel.kernels.cudnn_parts import attention_in_parts
from research.parallel.kernels.sharded_attention import padded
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
LARGEST_MASK = 8192
"""Most queries and keys in one mask of causal attention. It takes 0.2 GB for each example."""
SMALLEST_CHUNK = 2048
"""Fewest queries in a chunk. Shorter ones would leave most cores of a GPU idle."""
LATENT_CUDNN = 91000
"""The first version of cuDNN whose values may be narrower than its keys."""


def cudnn_attention_with(
    form: Form, operands: Operands, terms: Terms, gathered: Gathered | None = None
) -> jax.Array:
    """Returns the attention of `operands` [batch, sequence, heads, head_dim] on one device.

    The values may have any width. Causal queries may also see `gathered` keys, whose chunks have
    whole tiles.
    """
    assert form.cap is None
    query, key, value = operands
    length = query.shape[1]
    value_width = value.shape[3]
    of_keys, of_values = _widths(key.shape[3], value_width, is_packed=terms.documents is not None)
    operands = Operands(
        padded(query, 3, of_keys), padded(key, 3, of_keys), padded(value, 3, of_values)
    )
    if gathered is not None:
        key = padded(gathered.key, 3, of_keys)
        value = padded(gathered.value, 3, of_values)
        gathered = gathered._replace(key=key, value=value)
    size = None if terms.mask is None else chunk_for_mask(length, form.band)
    if terms.mask is not None and size is not None and length % size:
        positions = jnp.arange(length + -length % size)
        operands = Operands(*(padded(x, 1, len(positions)) for x in operands))
        # An added query needs a key for finite gradients.
        terms = terms._replace(mask=terms.mask.showing_all_to(positions[None] >= length))
    if size is None and gathered is None:
        attended = _in_one_call(form, operands, terms)
    else:
        attended = attention_in_parts(form, size, operands, terms, gathered)
    return attended[:, :length, :, :value_width]


def _in_one_call(form: Form, operands: Operands, terms: Terms) -> jax.Array:
    query, key, value = operands
    num_queries = query.shape[1]
    num_keys = key.shape[1]
    _, documents, bias, sinks = terms
    mask = None if terms.mask is None else terms.mask.array(num_queries, num_keys)
    hides_keys = mask is not None or bias is not None or documents is not None
    if not hides_keys and pads_with_mask(num_keys, form.band.is_causal):
        mask = jnp.ones((1, 1, num_queries, num_keys), bool)
    added_queries = num_queries % 2  # JAX refuses the gradient at odd lengths
    added_keys = _added_keys(num_keys, has_array=mask is not None or bias is not None)
    query = padded(query, 1, num_queries + added_queries)
    if added_keys:
        key = padded(key, 1, num_keys + added_keys)
        # A wholly masked row gets the mean of all values, which must stay the same.
        mean = value.mean(axis=1, keepdims=True)
        value = jnp.concatenate([value, jnp.repeat(mean, added_keys, axis=1)], axis=1)

    def extended(array: ArrayLike, visible: ArrayLike, hidden: ArrayLike) -> jax.Array:
        """An added query sees all real keys, so that its unused result is finite."""
        rows = jnp.pad(array, ((0, 0), (0, 0), (0, added_queries), (0, 0)), constant_values=visible)
        return jnp.pad(rows, ((0, 0), (0, 0), (0, 0), (0, added_keys)), constant_values=hidden)

    if added_queries or added_keys:
        mask = None if mask is None else extended(mask, True, False)
        bias = None if bias is None else extended(bias, 0, HIDDEN_BIAS)
        documents = documents and documents.padded(added_queries, added_keys)
    is_plain = documents is None and sinks is None and key.shape == value.shape
    if not is_plain:
        terms = Terms(None if mask is None else Mask.of(mask), documents, bias, sinks)
        operands = Operands(query, key, value)
        return attention_in_parts(form, None, operands, terms, None)[:, :num_queries]
    attended = jax.nn.dot_product_attention(
        query,
        key,
        value,
        bias=None if bias is None else bias.astype(query.dtype),
        mask=mask,
        scale=form.scale,
        is_causal=form.band.is_causal,
        local_window_size=(form.band.window - 1, 0) if form.band.window else None,
        implementation="cudnn",
    )
    return attended[:, :num_queries]


def chunk_for_mask(length: int, band: Band) -> int | None:
    """Returns the size of the chunks that compute their own part of a mask (None: it is whole)."""
    if not band.is_causal or length <= LARGEST_MASK:
        return None
    # With chunks of a window's size, a query computes the scores of one and a half windows.
    largest = min(max(band.window or length, SMALLEST_CHUNK), LARGEST_MASK)
    size = math.ceil(length / math.ceil(length / largest))
    return size + -size % TILE


def _widths(of_keys: int, of_values: int, is_packed: bool) -> tuple[int, int]:
    """Returns the widths of the keys and of the values that cuDNN gets. Zeros pad the others."""
    if takes_narrow_values(of_keys, of_values) and not is_packed:  # JAX gives both one offset
        return of_keys, of_values
    return max(of_keys, of_values), max(of_keys, of_values)


def takes_narrow_values(of_keys: int, of_values: int) -> bool:
    """Returns whether cuDNN trains these widths as they are, on the current GPUs."""
    if of_values >= of_keys or of_keys % 8 or of_values % 8:
        return False
    capability = compute_capability()
    if capability not in (HOPPER, BLACKWELL) or jax_internals.cudnn_version() < LATENT_CUDNN:
        return False
    return of_keys <= widest_head(capability) or (of_keys, of_values) == (192, 128)  # DeepSeek's


def takes_documents(call: Call) -> bool:
    """Returns whether cuDNN's packed layout is better for the documents of a `call` than a mask."""
    # The sort changes the distances in a document whose tokens are not contiguous.
    is_expressible = not (call.has_window or call.has_bias)
    # The workspace of deterministic gradients would have all scores for each document.
    is_supported = compute_capability() in (HOPPER, BLACKWELL) and not _is_deterministic()
    rows = _on_device(call.batch, "batch") * _on_device(call.heads, "heads")
    width = max(call.width, call.width_of_values)
    offsets_fit = rows * (max(call.queries, call.keys) + 1) * width < 2**31  # JAX's are int32
    return is_expressible and is_supported and offsets_fit


def widest_head(capability: int) -> int:
    """Returns the largest head width that cuDNN trains at a major compute `capability` (0: none).

    The limits are those of the backward pass in cudnn-frontend 1.23, `SDPABackwardNode`. JAX also
    accepts 256 for the GPUs after the H100, but cuDNN refuses it.
    """
    if capability < AMPERE:
        return 0
    return 256 if capability == HOPPER else 128


def pads_with_mask(num_keys: int, is_causal: bool) -> bool:
    """Returns whether a call of cuDNN needs a mask to hide the key that it adds."""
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
    trial = AttentionTrial.of("cuDNN's attention", _attend_in_trial, call)
    return replace(trial, is_deterministic=_is_deterministic())


def _attend_in_trial(
    trial: AttentionTrial, query: jax.Array, key: jax.Array, value: jax.Array, *of_heads: jax.Array
) -> jax.Array:
    return trial.call(cudnn_attention_with, Operands(query, key, value), *of_heads)


def _is_deterministic() -> bool:
    return is_deterministic(TARGET.now.is_deterministic)


def _on_device(size: int, axis: str) -> int:
    """Returns a device's part of a dimension. One that does not divide stays whole."""
    parts = num_parts(axis)
    return size if size % parts else size // parts
