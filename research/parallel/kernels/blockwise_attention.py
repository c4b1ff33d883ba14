"""Attention that never stores all scores: by blocks of queries, or by splash kernels on TPUs.

`blockwise_attention` applies where no fused kernel does. Rabe and Staats 2021, *Self-attention does
not need O(n²) memory*, arXiv:2112.05682. Only the scores of `BLOCK` queries exist at once, and the
backward pass computes them again. So memory grows with the length of the sequence, not with its
square. Every block has whole rows, and its own softmax.

A loop needs equal shapes in all iterations. So causal attention runs in a few loops, of which each
reads only the keys up to its last query. Four loops compute 10 of 16 parts of the scores.

`splash_attention_with` is flash attention on TPUs, by JAX's splash kernels. Dao et al. 2022,
arXiv:2205.14135. The kernels keep no scores in memory, and leave out the blocks of scores that the
causal mask or a window hides.
"""

import math
from collections.abc import Callable
from functools import partial
from itertools import pairwise
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax.ad_checkpoint import checkpoint_name

from research.base import Tree
from research.parallel.kernels.attention_inputs import Form, Gathered, Mask, Operands, Terms
from research.parallel.kernels.attention_trials import AttentionTrial, Call
from research.parallel.kernels.choices import FAILED, has_fault
from research.parallel.kernels.custom_kernels import stating_work
from research.parallel.layer_stacks.remat import ATTENDED, SAVED
from research.parallel.spmd.compilation import lacks_bfloat16
from research.parallel.spmd.mesh import platform

BLOCK = 128
"""Rows of scores that are in memory at once, per head."""
LONGEST_WHOLE = 1024
"""Longest sequence whose scores are stored if the memory is unknown, as that of a CPU is."""
MAX_SPANS = 4
"""Number of loops of causal attention. Each one has to be compiled, and eight would save only
another tenth of the scores."""
HIDDEN_SCORE = -1e38
"""The addend of a hidden score. The sum stays finite in float32."""


def xla_attention(
    query: jax.Array,
    key: jax.Array,
    value: jax.Array,
    *,
    mask: jax.Array | None = None,
    scale: float | None = None,
    is_causal: bool = False,
    local_window_size: tuple[int, int] | None = None,
) -> jax.Array:
    """Returns `jax.nn.dot_product_attention` by XLA's own operations, on any device.

    For bfloat16, JAX demands a kind of matmul that XLA refuses before the A100. There the inputs
    are widened to float32.
    """
    attend = partial(
        jax.nn.dot_product_attention,
        mask=mask,
        scale=scale,
        is_causal=is_causal,
        local_window_size=local_window_size,
    )
    if query.dtype == jnp.bfloat16 and lacks_bfloat16():
        widened = (array.astype(jnp.float32) for array in (query, key, value))
        return attend(*widened).astype(query.dtype)
    return attend(query, key, value)


def blockwise_attention(
    form: Form, operands: Operands, terms: Terms, gathered: Gathered | None = None
) -> jax.Array:
    """Returns the attention of `operands` [batch, sequence, heads, head_dim].

    The `terms` may have a mask or sinks. Causal blocks skip most of the keys that they do not see,
    and a query that sees no key gets an arbitrary finite result.
    """
    query, key, value = operands
    band = form.band
    mask = terms.mask
    of_keys = jnp.arange(key.shape[1])
    reach = (band.window or key.shape[1]) if band.is_causal else None
    if gathered is not None:
        key, value, mask = gathered.key, gathered.value, gathered.terms.mask
        of_keys = gathered.positions(gathered.chunks)
        reach = None  # a loop would have to skip the same keys on all devices

    def visible(rows: jax.Array) -> jax.Array:
        """Returns which keys the queries in these `rows` see: [batch or 1, 1, rows, keys]."""
        shown = jnp.ones((1, 1, len(rows), len(of_keys)), bool)
        if band.is_causal:
            own = rows if gathered is None else gathered.positions(gathered.own_chunks)[rows]
            shown &= band.shows(own[:, None] - of_keys)
        if mask is not None:
            shown &= mask.at(rows, None).array(len(rows), len(of_keys))
        return shown

    batch, length, *rest = query.shape
    count = math.ceil(length / BLOCK)
    query = jnp.pad(query, ((0, 0), (0, -length % count), (0, 0), (0, 0)))
    positions = _in_blocks(jnp.arange(length))
    # Masks are equal in all layers, so JAX would compute those of all blocks before the loop over
    # layers, in quadratic memory. This zero depends on the layer. XLA removes it, unlike a barrier.
    positions += jnp.count_nonzero(query[..., :0])

    # The loop sums the gradients of keys and values in the type that they have outside of it.
    widened = key.astype(jnp.float32), value.astype(jnp.float32)

    def of_block(read: slice, block: tuple[jax.Array, jax.Array]) -> jax.Array:
        queries, rows = block
        keys, values = (array[:, read].astype(key.dtype) for array in widened)
        shown = visible(rows)[..., read]
        is_plain = form.cap is None and terms.sinks is None and keys.shape == values.shape
        is_faster = platform() == "cpu" and reach is not None and num_spans(length) > 1
        if is_faster or not is_plain:
            return _with_added_mask(form, Operands(queries, keys, values), shown, terms.sinks)
        return xla_attention(queries, keys, values, mask=shown, scale=form.scale)

    blocks = query.reshape(batch, count, -1, *rest).swapaxes(0, 1)  # [count, batch, rows, ...]
    by_span = []
    for span in _spans(length, reach):
        recomputed = jax.checkpoint(partial(of_block, span.keys))
        by_span.append(jax.lax.map(recomputed, (blocks[span.blocks], positions[span.blocks])))
    attended = checkpoint_name(jnp.concatenate(by_span), ATTENDED)
    return attended.swapaxes(0, 1).reshape(batch, -1, *attended.shape[3:])[:, :length]


def _with_added_mask(
    form: Form, operands: Operands, mask: jax.Array, sinks: jax.Array | None
) -> jax.Array:
    """Returns `xla_attention` for finite scores. Its rows without a key are arbitrary.

    On a CPU it takes about a fifth less time. XLA's backend there fuses a matmul with an added mask
    and a plain softmax, but not with a `where`.
    """
    query, key, value = operands
    batch, rows, _, width = query.shape
    key_heads = key.shape[2]
    # -> [batch, key heads, (heads of a group,) tokens, features]
    grouped = query.reshape(batch, rows, key_heads, -1, width).transpose(0, 2, 3, 1, 4)
    key = key.swapaxes(1, 2)
    value = value.swapaxes(1, 2)
    scores = jnp.einsum("bhgqd,bhkd->bhgqk", grouped, key, preferred_element_type=jnp.float32)
    scores *= form.scale
    if form.cap is not None:
        scores = form.cap * jnp.tanh(scores / form.cap)
    scores += jnp.where(mask[:, :, None], 0, jnp.float32(HIDDEN_SCORE))
    highest = jax.lax.stop_gradient(scores.max(-1, keepdims=True))
    if sinks is not None:
        sinks = sinks.reshape(key_heads, -1, 1, 1).astype(jnp.float32)
        highest = jnp.maximum(highest, jax.lax.stop_gradient(sinks))
    powers = jnp.exp(scores - highest)
    normalizer = powers.sum(-1, keepdims=True)
    if sinks is not None:
        normalizer += jnp.exp(sinks - highest)
    weights = (powers / normalizer).astype(value.dtype)
    # `einsum` would swap these operands, and XLA would then transpose the weights.
    attended = jax.lax.dot_general(weights, value, (((4,), (2,)), ((0, 1), (0, 1))))
    return attended.transpose(0, 3, 1, 2, 4).reshape(*query.shape[:3], -1)


def _in_blocks(positions: jax.Array) -> jax.Array:
    """Returns some `positions` as [blocks, rows]. Zeros fill the end."""
    count = math.ceil(len(positions) / BLOCK)
    return jnp.pad(positions, (0, -len(positions) % count)).reshape(count, -1)


class _Span(NamedTuple):
    """The blocks of queries in one loop, and the keys that they read."""

    blocks: slice
    keys: slice


def num_spans(length: int) -> int:
    """Returns the number of loops for causal attention over a sequence of this `length`."""
    return min(max(length // LONGEST_WHOLE, 1), MAX_SPANS)


def _spans(length: int, reach: int | None) -> list[_Span]:
    if reach is None or num_spans(length) == 1:
        return [_Span(blocks=slice(None), keys=slice(None))]
    num_blocks = math.ceil(length / BLOCK)
    rows = math.ceil(length / num_blocks)
    count = num_spans(length)
    borders = [num_blocks * number // count for number in range(count + 1)]
    return [
        _Span(blocks=slice(start, stop), keys=slice(max(start * rows - reach + 1, 0), stop * rows))
        for start, stop in pairwise(borders)
    ]


def sees_any_key(mask: Mask, num_queries: int, num_keys: int) -> jax.Array:
    """Returns whether each query sees a key, [batch or 1, queries]. It stores no whole mask."""

    def of_block(rows: jax.Array) -> jax.Array:
        return mask.at(rows, None).array(len(rows), num_keys).any(axis=(1, 3))

    by_block = jax.lax.map(of_block, _in_blocks(jnp.arange(num_queries)))  # [blocks, batch, rows]
    return jax.lax.collapse(by_block.swapaxes(0, 1), 1)[:, :num_queries]


# Splash attention ---------------------------------------------------------------------------------

SMALLEST_BLOCK = 128
"""Fewest queries and keys in a block of scores. The sequence is padded to a multiple of it."""
LARGEST_BLOCK = 512
WIDEST_SPLASH_HEAD = 256


def splash_attention_with(
    form: Form,
    operands: Operands,
    terms: Terms,
    gathered: Gathered | None = None,
    interpret: bool = False,
) -> jax.Array:
    """Returns the attention of `operands` [batch, sequence, heads, head_dim] on one device.

    The `terms` may have documents or sinks. Causal queries may see `gathered` keys, whose chunks
    have whole blocks. With `interpret`, the kernels run on any device.
    """
    from jax.experimental.pallas.ops.tpu import splash_attention as splash

    query, key, value = operands
    batch, length, heads, width = query.shape
    is_causal, window = form.band
    documents = None
    if terms.documents is not None:
        documents = terms.documents.of_queries, terms.documents.of_keys
    if gathered is not None:
        key, value = map(gathered.in_order, (gathered.key, gathered.value))
        if (of_all := gathered.terms.documents) is not None:
            documents = of_all.of_queries, gathered.in_order(of_all.of_keys)
    if key.shape[1] % SMALLEST_BLOCK and not is_causal and documents is None:
        # The padding gets another number.
        documents = jnp.zeros((1, length), jnp.int32), jnp.zeros((1, key.shape[1]), jnp.int32)
    segments = None
    if documents is not None:
        sides = (_in_whole_blocks(side.astype(jnp.int32), fill=-1) for side in documents)
        segments = splash.SegmentIds(*(jnp.broadcast_to(x, (batch, x.shape[1])) for x in sides))
    scaled = (query.astype(jnp.float32) * form.scale).astype(query.dtype)
    # -> [batch, heads, sequence, head_dim]
    query, key, value = (_in_whole_blocks(x).swapaxes(1, 2) for x in (scaled, key, value))

    num_keys = key.shape[2]
    rows = query.shape[2] if gathered is None else gathered.size
    num_chunks = 1 if gathered is None else len(gathered.chunks)
    block = math.gcd(rows, num_keys, LARGEST_BLOCK)
    shape = num_chunks * rows, num_keys
    mask: splash.Mask = splash.CausalMask(shape) if is_causal else splash.FullMask(shape)
    if window is not None:
        mask = splash.LocalMask(shape, (window - 1, 0), 0)
    # The fused backward kernel would store the gradient of the queries once per block of keys.
    block_sizes = splash.BlockSizes(
        block_q=block,
        block_kv=block,
        block_q_dkv=block,
        block_kv_dkv=block,
        block_q_dq=block,
        block_kv_dq=block,
    )
    kernel = splash.make_splash_mha(
        splash.MultiHeadMask([mask] * heads),
        block_sizes=block_sizes,
        head_shards=1,
        q_seq_shards=num_chunks,
        attn_logits_soft_cap=form.cap,
        residual_checkpoint_name=SAVED,
        interpret=interpret,
    )
    scores = rows * num_keys
    if is_causal:  # the mean of all chunks
        scores = _computed_blocks(num_keys // block, block, window) * block**2 // num_chunks

    def attend(kernel: Callable[..., Tree], part: slice) -> jax.Array:
        own = segments and segments._replace(q=segments.q[:, part])
        with_sinks = partial(kernel, sinks=None if terms.sinks is None else terms.sinks[0])
        with stating_work(batch * heads * scores * (width + value.shape[3])):
            return jax.vmap(with_sinks)(query[:, :, part], key, value, own)

    if gathered is None:
        return attend(kernel, slice(None)).swapaxes(1, 2)[:, :length]
    parts = [
        attend(_kernel_of_chunk(kernel, number, num_chunks), slice(n * rows, (n + 1) * rows))
        for n, number in enumerate(gathered.own_chunks)
    ]
    return jnp.concatenate(parts, axis=2).swapaxes(1, 2)


def _in_whole_blocks(x: jax.Array, fill: int = 0) -> jax.Array:
    """Returns `x` [batch, sequence, ...], whose sequence is padded to whole blocks."""
    widths = [(0, 0), (0, -x.shape[1] % SMALLEST_BLOCK), *[(0, 0)] * (x.ndim - 2)]
    return jnp.pad(x, widths, constant_values=fill)


def _kernel_of_chunk(kernel: Tree, number: jax.Array, count: int) -> Tree:
    """Returns a splash `kernel` with the tables of one of its `count` chunks of queries."""

    def of_chunk(table: jax.Array | None, axis: int) -> jax.Array | None:
        if table is None:
            return None
        size = table.shape[axis] // count
        return jax.lax.dynamic_slice_in_dim(table, number * size, size, axis)

    axes = {"data_next": 1, "mask_next": 1, "block_mask": 1, "q_sequence": 0}
    tables = [
        each._replace(**{name: of_chunk(getattr(each, name), axis) for name, axis in axes.items()})
        for each in (kernel.fwd_mask_info, kernel.dq_mask_info, kernel.dkv_mask_info)
    ]
    return type(kernel)(*tables, **kernel.kwargs)


def obstacle_to_splash(call: Call) -> str | None:
    """Returns why splash attention must not compute this `call`, in words that follow its name."""
    trial = AttentionTrial.of("splash attention", splash_in_trial, call)
    return FAILED if has_fault(trial) else None


def splash_in_trial(
    trial: AttentionTrial, query: jax.Array, key: jax.Array, value: jax.Array, *sinks: jax.Array
) -> jax.Array:
    """Returns the splash attention of a trial."""
    return trial.call(splash_attention_with, Operands(query, key, value), *sinks)


def _computed_blocks(count: int, block: int, window: int | None) -> int:
    """Returns how many of the `count` × `count` blocks have a score in a causal band."""
    reach = count if window is None else 1 + math.ceil((window - 1) / block)
    return int(np.minimum(np.arange(1, count + 1), reach).sum())
