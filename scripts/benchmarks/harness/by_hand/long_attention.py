"""Decoders whose attention is long, packed or latent. All that an expert adds is behind `by_hand`.

The hand versions call cuDNN on each device, with these techniques:

    Megatron-LM's `cp_comm_type="a2a"`        devices exchange their tokens for heads
    Megatron-LM's `cp_comm_type="a2a+p2p"`    groups of devices do so, and keys travel in a ring
                                              between the groups, whose tokens are in zig-zag order
    MaxText's `cudnn_flash_te` with packing   cuDNN's packed layout, for at most 32 documents
    MaxText's `MLA`                           one product of joined features, and narrower values

As in Megatron-LM, the data loader puts the tokens into the ring's order, at no cost to the step.
"""

from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial

import jax
import jax.numpy as jnp
import numpy as np
from jax._src.cudnn import fused_attention_stablehlo as cudnn

from harness.by_hand.models import HEAD_WIDTH, Network, Problem, array, cross_entropy, narrow, norm
from harness.by_hand.workloads import BATCH_AXES, Workload
from research import Tree

ROTARY_WIDTH = 64
"""Features that the queries and keys of latent attention have beyond those of the values."""
MAX_DOCUMENTS = 32


@dataclass(frozen=True)
class LongWorkload(Workload):
    """A decoder with grouped keys, and the form of its attention."""

    heads: int = 32
    key_heads: int = 8
    window: int | None = None
    is_packed: bool = False
    latent: int = 0
    """Width of the vector from which keys and values are computed (0: from the whole width)."""
    ring: int = 1
    """Number of groups of devices in the hand version's ring."""


def plain_attention(
    workload: LongWorkload, q: jax.Array, k: jax.Array, v: jax.Array, mask: jax.Array | None
) -> jax.Array:
    """Returns attention as the model's author writes it."""
    if not workload.latent:
        window = (workload.window - 1, 0) if workload.window else None
        return jax.nn.dot_product_attention(
            q, k, v, mask=mask, is_causal=True, local_window_size=window
        )
    scores = jnp.einsum("bqhd,bkhd->bhqk", q, k).astype(jnp.float32) * q.shape[-1] ** -0.5
    scores = jnp.where(jnp.tri(q.shape[1], dtype=bool), scores, -1e30)
    return jnp.einsum("bhqk,bkhd->bqhd", narrow(jax.nn.softmax(scores)), v)


def attention_by_hand(
    workload: LongWorkload, q: jax.Array, k: jax.Array, v: jax.Array, documents: jax.Array
) -> jax.Array:
    """Returns the same attention from cuDNN."""
    groups = np.arange(workload.context).reshape(workload.ring, -1).tolist()
    exchange = partial(
        jax.lax.all_to_all, axis_name="context", axis_index_groups=groups, tiled=True
    )
    split = jax.P(BATCH_AXES, "context")

    @jax.shard_map(
        in_specs=(split, split, split, jax.P(BATCH_AXES)), out_specs=split, check_vma=False
    )
    def on_device(q: jax.Array, k: jax.Array, v: jax.Array, documents: jax.Array) -> jax.Array:
        q, k, v = (exchange(x, split_axis=2, concat_axis=1) for x in (q, k, v))
        if workload.ring > 1:
            attended = in_ring(workload, q, k, v)
        else:
            options = packed_layout(documents) if workload.is_packed else {}
            attended = cudnn.dot_product_attention(
                q,
                k,
                v,
                scale=q.shape[-1] ** -0.5,
                mask_type=cudnn.MaskType.PADDING_CAUSAL if options else cudnn.MaskType.CAUSAL,
                sliding_window_length=workload.window,
                **options,
            )
        return exchange(attended, split_axis=1, concat_axis=2)

    return on_device(q, k, v, documents)


def packed_layout(documents: jax.Array) -> dict[str, jax.Array]:
    """Returns cuDNN's arguments for `documents` that count up from 0 in each example."""
    numbers = jnp.arange(MAX_DOCUMENTS + 1)
    offsets = (documents[:, None] < numbers[:, None]).sum(-1)
    lengths = jnp.diff(offsets)
    offsets = jnp.where(offsets < documents.shape[1], offsets, -1)
    lengths = jnp.where(lengths > 0, lengths, -1)
    return {"q_seqlen": lengths, "kv_seqlen": lengths, "q_offsets": offsets, "kv_offsets": offsets}


# The ring. A device has an early and a late half of tokens. Keys of an earlier device are visible
# only in their early half, and those of a later device only to the late half of the queries.


def block(q: jax.Array, k: jax.Array, v: jax.Array, is_causal: bool = False) -> Tree:
    """Returns the output and the log normalizer [batch, heads, queries] of one call of cuDNN."""
    mask_type = cudnn.MaskType.CAUSAL if is_causal else cudnn.MaskType.NO_MASK
    return cudnn.dot_product_attention(
        q, k, v, scale=q.shape[-1] ** -0.5, mask_type=mask_type, return_residual=True
    )


def gradients_of_block(
    rows: tuple[jax.Array, ...], k: jax.Array, v: jax.Array, is_causal: bool = False
) -> Tree:
    """Returns cuDNN's gradients of a block, given the results of the whole ring in its `rows`."""
    q, out, normalizer, gradient = rows
    normalizer = normalizer.swapaxes(1, 2)
    results, backward = jax.vjp(partial(block, is_causal=is_causal), q, k, v)
    whole = {id(results[0]): out, id(results[1]): normalizer}
    backward = jax.tree.map(lambda saved: whole.get(id(saved), saved), backward)
    return backward((gradient, normalizer))


def ring_steps(workload: LongWorkload) -> tuple[jax.Array, Callable[[Tree], Tree]]:
    """Returns a device's place in the ring, and the function that sends arrays to the next one."""
    size = workload.context // workload.ring
    pairs = [(device, (device + size) % workload.context) for device in range(workload.context)]
    send = partial(jax.lax.ppermute, axis_name="context", perm=pairs)
    return jax.lax.axis_index("context") // size, send


def widened(x: jax.Array, is_late: bool, fill: float = 0) -> jax.Array:
    """Returns the early or the late half `x` of some tokens, with a `fill` for the other half."""
    rest = jnp.full_like(x, fill)
    return jnp.concatenate([rest, x] if is_late else [x, rest], axis=1)


def ring_forward(workload: LongWorkload, q: jax.Array, k: jax.Array, v: jax.Array) -> Tree:
    """Returns the output, and the arrays for `ring_backward`."""
    place, send = ring_steps(workload)
    half = q.shape[1] // 2

    def of_earlier(k: jax.Array, v: jax.Array) -> Tree:
        out, normalizer = block(q, k[:, :half], v[:, :half])
        return out, normalizer.swapaxes(1, 2)

    def of_later(k: jax.Array, v: jax.Array) -> Tree:
        out, normalizer = block(q[:, half:], k, v)
        return widened(out, True), widened(normalizer.swapaxes(1, 2), True, -jnp.inf)

    out, normalizer = block(q, k, v, is_causal=True)
    normalizer = normalizer.swapaxes(1, 2)
    received = k, v
    for step in range(1, workload.ring):
        received = send(received)
        part, of_part = jax.lax.cond(place >= step, of_earlier, of_later, *received)
        share = jax.nn.sigmoid(of_part - normalizer)[..., None]
        out = (1 - share) * out + share * part
        normalizer = jnp.logaddexp(normalizer, of_part)
    return narrow(out), (q, k, v, narrow(out), normalizer)


def ring_backward(workload: LongWorkload, saved: Tree, gradient: jax.Array) -> Tree:
    """Returns the gradients of q, k and v. Those of keys and values follow them around the ring."""
    q, k, v, out, normalizer = saved
    rows = q, out, normalizer, gradient
    place, send = ring_steps(workload)
    half = q.shape[1] // 2

    def of_earlier(k: jax.Array, v: jax.Array) -> Tree:
        dq, dk, dv = gradients_of_block(rows, k[:, :half], v[:, :half])
        return dq, widened(dk, False), widened(dv, False)

    def of_later(k: jax.Array, v: jax.Array) -> Tree:
        dq, dk, dv = gradients_of_block(tuple(x[:, half:] for x in rows), k, v)
        return widened(dq, True), dk, dv

    dq, dk, dv = gradients_of_block(rows, k, v, is_causal=True)
    for step in range(1, workload.ring):
        k, v, dk, dv = send((k, v, dk, dv))
        terms = jax.lax.cond(place >= step, of_earlier, of_later, k, v)
        dq, dk, dv = map(jnp.add, (dq, dk, dv), terms)
    return dq, *send((dk, dv))


@partial(jax.custom_vjp, nondiff_argnums=(0,))
def in_ring(workload: LongWorkload, q: jax.Array, k: jax.Array, v: jax.Array) -> jax.Array:
    """Returns causal attention to the keys of all devices in the ring."""
    out, _ = ring_forward(workload, q, k, v)
    return out


in_ring.defvjp(ring_forward, ring_backward)


def long_decoder(workload: LongWorkload, by_hand: bool) -> Problem:
    """Returns a language model with the workload's attention."""
    network = Network(workload, by_hand)
    pin = network.pin

    def loss(w: Tree, batch: Tree, *_: Tree) -> tuple[jax.Array, Tree]:
        documents = batch["documents"]
        mask = None
        if workload.is_packed and not by_hand:
            mask = documents[:, None, :, None] == documents[:, None, None]

        def layer(x: jax.Array, weights: Tree) -> tuple[jax.Array, None]:
            w = jax.tree.map(narrow, weights)
            h = norm(pin(x))
            source = norm(pin(h @ w["compress"])) if workload.latent else h
            q = pin(h @ w["q"]).reshape(*x.shape[:2], workload.heads, -1)
            k, v = (pin(source @ w[name]) for name in "kv")
            k, v = (each.reshape(*x.shape[:2], workload.key_heads, -1) for each in (k, v))
            if workload.latent:  # all heads share the features that carry the position
                shared = pin(h @ w["rotary"])[:, :, None]
                k = jnp.concatenate([k, jnp.repeat(shared, workload.key_heads, axis=2)], -1)
            if by_hand:
                attended = attention_by_hand(workload, q, k, v, documents)
            else:
                attended = plain_attention(workload, q, k, v, mask)
            x = pin(x + pin(attended.reshape(*x.shape[:2], -1)) @ w["o"])
            return pin(x + jax.nn.gelu(pin(norm(x) @ w["up"])) @ w["down"]), None

        x = pin(network.constrained(narrow(w["embed"]), None, None)[batch["inputs"]])
        body = jax.checkpoint(layer, prevent_cse=False) if by_hand else layer
        x, _ = jax.lax.scan(body, x, w["blocks"])
        logits = pin(norm(x) @ narrow(w["head"])).astype(jnp.float32)
        return cross_entropy(logits, batch["targets"]).mean(), ()

    width = workload.width
    of_keys = workload.latent or width, workload.key_heads * HEAD_WIDTH
    query_width = HEAD_WIDTH + (ROTARY_WIDTH if workload.latent else 0)
    shapes = {
        "q": (width, workload.heads * query_width),
        "k": of_keys,
        "v": of_keys,
        "o": (workload.heads * HEAD_WIDTH, width),
        "up": (width, 4 * width),
        "down": (4 * width, width),
    }
    if workload.latent:
        shapes |= {"compress": (width, workload.latent), "rotary": (width, ROTARY_WIDTH)}
    weights = {
        "embed": array(workload.vocabulary, width),
        "blocks": {name: array(workload.layers, *shape) for name, shape in shapes.items()},
        "head": array(width, workload.vocabulary),
    }
    tokens = array(workload.batch, workload.tokens, dtype="int32")
    return Problem(loss, weights, dict.fromkeys(("inputs", "targets", "documents"), tokens))


# The vocabulary is small, so that attention and not the logits decides about the memory.
LONG = LongWorkload(
    build=long_decoder, fsdp=1, context=8, rows=1, tokens=131_072, width=4096, vocabulary=4096
)

WORKLOADS = {
    "28-heads": replace(LONG, width=3584, heads=28, key_heads=4, ring=2),  # Qwen2.5-7B
    "latent": replace(  # DeepSeek-V2-Lite
        LONG, fsdp=8, context=1, rows=2, tokens=8192, width=2048, heads=16, key_heads=16, latent=512
    ),
    "packed": replace(LONG, is_packed=True),
    "window": replace(LONG, window=4096),  # Mistral-7B
    "few-heads": replace(LONG, context=32, width=2048, heads=16, ring=4),
}
