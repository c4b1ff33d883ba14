"""Gives attention in a traced program a kernel that stores no scores: cuDNN, or a blockwise one.

    s = where(causal, einsum("bqhd,bkhd->bhqk", q, k) * 0.125, -1e9)     as written
    y = einsum("bhqk,bkhd->bqhd", softmax(s), v)

    y = kernel(q, k, v, is_causal=True, scale=0.125)                     afterwards

`_replace` has the steps. `attention_pattern.py` does the first two, and explains the labels.
"""

import math
from collections.abc import Callable, Sequence
from functools import partial
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax.extend.core import JaxprEqn

from research.parallel.compilation import compute_capability
from research.parallel.dimensions.rules import shape
from research.parallel.fused_attention import widest_head
from research.parallel.kernels.blockwise_attention import BLOCK, LONGEST_WHOLE, blockwise_attention
from research.parallel.kernels.cudnn_attention import Call, cudnn_attention, obstacle_to_cudnn
from research.parallel.layout import is_split, num_parts
from research.parallel.mesh import platform
from research.parallel.rewrites.attention_pattern import (
    DTYPES,
    FEATURES,
    HIDDEN,
    UNIT,
    Attention,
    Mask,
    Softmax,
    identify_operands,
    match_softmax,
)
from research.parallel.rewrites.masks import diagonals, repeats
from research.parallel.rewrites.patterns import Graph, NearMiss, Replacement, is_call_of, is_matmul
from research.parallel.rewriting import JAX, shape_of
from research.parallel.sharded_attention import attend_by_heads, attend_locally
from research.parallel.side_by_side import is_side_by_side

PRECISIONS = None, (jax.lax.Precision.DEFAULT,) * 2, jax.lax.DotAlgorithmPreset.BF16_BF16_F32
"""The precisions of a matmul that the kernels keep."""


class Band(NamedTuple):
    """A mask that depends only on the distance from a key to its query. It needs no array."""

    is_causal: bool = False
    window: int | None = None
    """Number of keys that a query sees, with its own (None: all earlier ones)."""


class Kernel(NamedTuple):
    """A kernel with its settings. Its arrays are [batch, tokens, heads, features]."""

    scale: float
    band: Band
    is_cudnn: bool
    by_heads: bool
    """Whether the devices along `context` exchange their tokens for heads around it."""

    def __call__(
        self, query: jax.Array, key: jax.Array, value: jax.Array, mask: jax.Array | None = None
    ) -> jax.Array:
        if self.by_heads:
            return attend_by_heads(self._on_device, query, key, value, mask)
        if self.is_cudnn:  # XLA cannot partition it
            return attend_locally(self._on_device, query, key, value, mask)
        return self._on_device(query, key, value, mask)

    def _on_device(
        self, query: jax.Array, key: jax.Array, value: jax.Array, mask: jax.Array | None
    ) -> jax.Array:
        is_causal, window = self.band
        if self.is_cudnn:
            return cudnn_attention(
                query, key, value, mask, is_causal=is_causal, window=window, scale=self.scale
            )
        length = key.shape[1]

        def visible(rows: jax.Array, mask: jax.Array | None) -> jax.Array:
            if mask is not None:  # it comes only without a band
                return mask[:, :, rows]
            distance = (rows[:, None] - jnp.arange(length))[None, None]
            return ((distance >= 0) & (distance < (window or length))) | (not is_causal)

        return blockwise_attention(query, key, value, visible, mask, self.scale)

    def describe(self) -> str:
        """Returns the words that follow "attention" in a note."""
        parts = ["runs in cuDNN" if self.is_cudnn else "runs in blocks"]
        if self.band.is_causal:
            parts.append("causal")
        if self.band.window:
            parts.append(f"in a window of {self.band.window}")
        if self.by_heads:
            parts.append("by heads over `context`")
        return ", ".join(parts)


def find_attention(graph: Graph, first: JaxprEqn) -> Replacement | None:
    """Returns a replacement if attention over a long sequence may begin at the `first` equation.

    This test is cheap, and keeps other matmuls from getting a note.
    """
    if is_split("sequence") and is_call_of(first, f"_dot_product_attention at {JAX}"):
        return partial(_split_cudnn, graph, first)
    if not is_matmul(first):
        return None
    _, (batch_axes, _) = first.params["dimension_numbers"]
    origins = [graph.origin(operand) for operand in first.invars]
    # With one example and one head, `@` squeezes both batch dimensions away.
    is_squeezed = all(isinstance(e, JaxprEqn) and e.primitive.name == "squeeze" for e in origins)
    if not (batch_axes or is_squeezed):
        return None
    free_sizes = shape(first.outvars[0])[len(batch_axes) :]
    if sum(size > _longest_plain_sequence() for size in free_sizes) < 2:  # queries and keys
        return None
    readers = {reader.primitive.name for reader in graph.large_readers(first)}
    has_softmax = {"exp", "reduce_sum"} <= readers
    return partial(_replace, graph, first) if has_softmax else None


def _longest_plain_sequence() -> int:
    """Returns the number of tokens up to which no kernel is worth it."""
    if is_split("sequence"):
        return 1  # only a kernel exchanges tokens for heads
    # cuDNN gains from one block of tokens on, and the blockwise kernel only from several.
    return BLOCK - 1 if platform() == "gpu" else LONGEST_WHOLE


def _replace(graph: Graph, first: JaxprEqn) -> str:
    """Replaces the attention that begins at the `first` matmul. Returns the text of its note."""
    softmax = match_softmax(graph, first)
    attention = identify_operands(softmax)
    band, mask = _band_or_array(graph, attention, softmax.weights.mask)
    copies = _copies_of_heads(graph, attention)
    kernel, obstacle = _choose_kernel(attention, softmax, band, mask is not None, copies)

    inputs = [attention.query.array, attention.key.array, attention.value.array]
    text = kernel.describe()
    if mask is not None:
        inputs.append(mask.array)
        text += ", with a mask"
    if obstacle is not None:
        text += f", because cuDNN {obstacle}"
    attend = _in_terms_of_kernel(graph, attention, mask, kernel, copies)
    graph.replace(softmax.equations, attend, inputs, [attention.output.array])
    return text


# The mask and the heads ---------------------------------------------------------------------------


def _band_or_array(
    graph: Graph, attention: Attention, mask: Mask | None
) -> tuple[Band, Mask | None]:
    """Returns what the kernel gets in the place of a `mask`: a band, or else the mask itself."""
    if mask is None:
        return Band(), None
    if (band := _causal_band(graph, attention, mask)) is not None:
        return band, None
    if mask.fill is None:
        raise NearMiss("it adds a bias to its scores, or a mask that is not causal")
    if not _is_constant_along(graph, attention, mask, attention.heads + attention.group):
        raise NearMiss("its heads may have different masks")
    return Band(), mask


def _causal_band(graph: Graph, attention: Attention, mask: Mask) -> Band | None:
    """Returns the band of a `mask` that the trace proves to be causal, and else None."""
    length = attention.sizes[attention.queries]
    if length != attention.sizes[attention.keys]:
        return None
    axes = mask.labels.index(attention.queries), mask.labels.index(attention.keys)
    found = diagonals(graph, mask.array, axes, length)
    if found is None:
        return None
    # The first of the values belongs to the distance 1 - length.
    distances = np.flatnonzero(found.values == mask.value_if_visible) + 1 - length
    if len(distances) == 0 or not np.array_equal(distances, np.arange(len(distances))):
        return None
    is_bias = mask.fill is None and not ((found.values == 0) | (found.values <= HIDDEN)).all()
    if is_bias:
        return None
    return Band(is_causal=True, window=len(distances) if len(distances) < length else None)


def _is_constant_along(graph: Graph, attention: Attention, mask: Mask, labels: list[int]) -> bool:
    """Returns whether the program has only broadcast a `mask` along the axes with these labels."""
    return all(
        repeats(graph, mask.array, mask.labels.index(label)) == attention.sizes[label]
        for label in labels
    )


def _copies_of_heads(graph: Graph, attention: Attention) -> int:
    """Returns how often `jnp.repeat` has copied each head of the keys and the values. The kernel
    gets each one only once, as in grouped-query attention."""
    counts = [
        repeats(graph, operand.array, operand.labels.index(label))
        for label in attention.heads
        for operand in (attention.key, attention.value)
    ]
    return math.gcd(*counts) if counts else 1


# The kernel ---------------------------------------------------------------------------------------


def _choose_kernel(
    attention: Attention, softmax: Softmax, band: Band, has_mask: bool, copies: int
) -> tuple[Kernel, str | None]:
    """Returns the best kernel, and the reason if cuDNN has refused a form that suits it.

    Raises NearMiss if the attention is best as it is written.
    """
    num_queries = attention.sizes[attention.queries]
    num_keys = attention.sizes[attention.keys]
    num_heads = attention.size(attention.heads + attention.group)
    by_heads = _exchanges_heads(num_heads, num_queries, num_keys)
    suits_cudnn = _suits_cudnn(attention, has_mask, by_heads)
    is_long = min(num_queries, num_keys) > LONGEST_WHOLE
    matmuls = softmax.equations[0], softmax.equations[-1]
    has_usual_precision = all(matmul.params["precision"] in PRECISIONS for matmul in matmuls)
    keeps_results = has_usual_precision and _dtype(attention) in DTYPES
    if not (keeps_results and (suits_cudnn or by_heads or is_long)):
        raise NearMiss("no kernel gains with its shape, type and precision")

    obstacle = None
    if suits_cudnn:
        parts = num_parts("sequence")
        # Each of these devices gets a share of the heads. Those of the keys are repeated until
        # the devices divide them.
        call = Call(
            batch=attention.size(attention.batch),
            heads=num_heads // parts,
            key_heads=math.lcm(attention.size(attention.heads) // copies, parts) // parts,
            queries=num_queries,
            keys=num_keys,
            width=attention.width,
            is_causal=band.is_causal,
            has_window=band.window is not None,
            has_mask=has_mask,
        )
        obstacle = obstacle_to_cudnn(call)
    is_cudnn = suits_cudnn and obstacle is None
    return Kernel(softmax.weights.scale, band, is_cudnn, by_heads), obstacle


def _suits_cudnn(attention: Attention, has_mask: bool, by_heads: bool) -> bool:
    if platform() != "gpu" or _dtype(attention) != jnp.bfloat16:
        return False
    if is_split("sequence") and not by_heads:  # cuDNN needs whole sequences
        return False
    if has_mask and is_side_by_side():  # cuDNN's mask does not work under `vmap`
        return False
    has_width = attention.width % 8 == 0 and attention.width <= widest_head(compute_capability())
    lengths = attention.sizes[attention.queries], attention.sizes[attention.keys]
    return has_width and all(length % 2 == 0 for length in lengths)  # JAX refuses odd ones


def _dtype(attention: Attention) -> jnp.dtype:
    operands = attention.query, attention.key, attention.value
    return jnp.result_type(*(shape_of(operand.array).dtype for operand in operands))


def _exchanges_heads(num_heads: int, num_queries: int, num_keys: int) -> bool:
    """Returns whether `context` divides the tokens, and also the heads that `tensor` leaves."""
    parts = num_parts("sequence")
    divides_heads = num_heads % (parts * num_parts("heads")) == 0
    return parts > 1 and divides_heads and num_queries % parts == 0 and num_keys % parts == 0


# The new program ----------------------------------------------------------------------------------


def _in_terms_of_kernel(
    graph: Graph, attention: Attention, mask: Mask | None, kernel: Kernel, copies: int
) -> Callable[..., jax.Array]:
    """Returns the function from the user's arrays to the user's output, in their own axes."""
    all_heads = attention.heads + attention.group
    query_axes = attention.batch, [attention.queries], all_heads, [FEATURES]
    key_axes = attention.batch, [attention.keys], attention.heads, [FEATURES]

    def attend(q: jax.Array, k: jax.Array, v: jax.Array, *mask_array: jax.Array) -> jax.Array:
        q = _grouped(q, attention.query.labels, query_axes)  # [batch, queries, heads, features]
        k = _grouped(k, attention.key.labels, key_axes)
        v = _grouped(v, attention.value.labels, key_axes)
        # Keep one copy of each head.
        k, v = (x.reshape(*x.shape[:2], -1, copies, attention.width)[..., 0, :] for x in (k, v))
        q, k, v = (x.astype(_dtype(attention)) for x in (q, k, v))
        if mask is None:
            y = kernel(q, k, v)
        else:
            assert mask.fill is not None
            y = _with_mask(
                kernel, q, k, v, _visible(graph, attention, mask, *mask_array), mask.fill
            )
        labels = [label for group in query_axes for label in group]
        y = y.reshape([attention.width if n == FEATURES else attention.sizes[n] for n in labels])
        y = y.transpose([labels.index(label) for label in attention.output.labels])
        return y.astype(shape_of(attention.output.array).dtype)

    return attend


def _visible(graph: Graph, attention: Attention, mask: Mask, array: jax.Array) -> jax.Array:
    """Returns which keys each query sees: bool [batch or 1, 1, queries, keys]."""
    all_heads = attention.heads + attention.group
    is_same_for_examples = _is_constant_along(graph, attention, mask, attention.batch)
    repeated = all_heads + attention.batch if is_same_for_examples else all_heads
    once = array[tuple(slice(1 if label in repeated else None) for label in mask.labels)]
    axes = attention.batch, all_heads, [attention.queries], [attention.keys]
    return _grouped(once == mask.value_if_visible, mask.labels, axes)


def _with_mask(
    kernel: Kernel, q: jax.Array, k: jax.Array, v: jax.Array, visible: jax.Array, fill: float
) -> jax.Array:
    """Returns the result of the `kernel`, and the plain one for a query that sees no key.

    All scores of such a query equal the `fill`. It gets the mean of all values, or NaN from -∞.
    """
    sees_any = visible.any(-1, keepdims=True)
    mean = v.mean(1, keepdims=True) + 0 * fill  # 0 · -∞ is NaN
    mean = jnp.repeat(mean, q.shape[2] // v.shape[2], axis=2)
    # Such a query sees all keys in the kernel, whose unused result then has finite gradients.
    return jnp.where(sees_any.swapaxes(1, 2), kernel(q, k, v, visible | ~sees_any), mean)


def _grouped(x: jax.Array, labels: list[int], groups: Sequence[list[int]]) -> jax.Array:
    """Returns `x` with one axis for each of the `groups` of its `labels`."""
    x = x.squeeze([axis for axis, label in enumerate(labels) if label == UNIT])
    labels = [label for label in labels if label != UNIT]
    sizes = [math.prod(x.shape[labels.index(label)] for label in group) for group in groups]
    return x.transpose([labels.index(label) for group in groups for label in group]).reshape(sizes)


# A model that calls cuDNN itself ------------------------------------------------------------------


def _split_cudnn(graph: Graph, call: JaxprEqn) -> str:
    """Lets the devices along `context` divide the heads of a user's own `call` of cuDNN."""
    options = call.params["call_jaxpr"].eqns[0].params
    query, key, value, *further = call.invars
    has_option = any(options.get(name) for name in ("dropout_rate", "layout", "score_mod"))
    has_array = any(math.prod(shape(atom)) for atom in further)  # JAX passes empty ones for None
    is_plain = not (has_option or has_array or call.outvars[1:]) and shape(key) == shape(value)
    _, num_queries, num_heads, _ = shape(query)
    if not (is_plain and _exchanges_heads(num_heads, num_queries, shape(key)[1])):
        raise NearMiss("`context` cannot divide its heads, or it has a mask, a bias or dropout")
    band = Band(options["mask_type"].name == "CAUSAL", options["sliding_window_length"])
    kernel = Kernel(options["scale"], band, is_cudnn=True, by_heads=True)
    graph.replace([call], lambda *arrays: kernel(*arrays), [query, key, value], call.outvars)
    return kernel.describe()
