"""Models without softmax attention, or with little of it, whose inputs `context` splits.

All that an expert adds is behind `by_hand`. The hand versions use these techniques:

    Megatron-LM's `MambaContextParallel`      after the projections, devices exchange their tokens
                                              for heads or channels, and afterwards back. All
                                              devices get the inputs that the channels share.
    spatial partitioning, arXiv:2105.04663    constraints split the rows of each activation, and XLA
                                              exchanges the borders for the convolutions
"""

from collections.abc import Callable
from dataclasses import replace
from functools import partial

import jax
import jax.numpy as jnp

from harness.by_hand.models import HEAD_WIDTH, Network, Problem, array, cross_entropy, narrow, norm
from harness.by_hand.workloads import BATCH_AXES, Workload
from research import Tree

CHUNK = 128
STATE = 16
"""Number of values in the state of each channel of a state-space layer."""
TAPS = 4
"""Number of tokens that the convolution before a state-space layer reads."""
COLORS = 3

BY_TOKENS = jax.P(BATCH_AXES, "context")
BY_CHANNELS = jax.P("context")
"""The spec of weights [channels, ...]."""

Mixer = Callable[[Network, Tree, jax.Array], jax.Array]
"""`mixer(network, weights, x)` returns `x` after the layers of a block that mix its tokens."""

with_all_tokens = partial(
    jax.lax.all_to_all, axis_name="context", split_axis=2, concat_axis=1, tiled=True
)
with_all_channels = partial(
    jax.lax.all_to_all, axis_name="context", split_axis=1, concat_axis=2, tiled=True
)


def chunked_attention(q: jax.Array, k: jax.Array, v: jax.Array, decay: jax.Array) -> jax.Array:
    """Returns linear attention with a log `decay` for each token and head, as in Mamba-2."""
    batch, length, heads = decay.shape
    q, k, v = (x.reshape(batch, -1, CHUNK, heads, HEAD_WIDTH) for x in (q, k, v))
    decayed = decay.reshape(batch, -1, CHUNK, heads).cumsum(2)  # since the start of the chunk
    between = jnp.moveaxis(decayed[:, :, :, None] - decayed[:, :, None], -1, 2)
    weights = jnp.exp(jnp.where(jnp.tri(CHUNK, dtype=bool), between, -jnp.inf))
    scores = jnp.einsum("bcqhd,bckhd->bchqk", q, k) * narrow(weights)
    within = jnp.einsum("bchqk,bckhe->bcqhe", scores, v)

    def next_chunk(state: jax.Array, chunk: Tree) -> tuple[jax.Array, jax.Array]:
        kept, added = chunk
        return kept[..., None, None] * state + added, narrow(state)

    until_end = narrow(jnp.exp(decayed[:, :, -1:] - decayed))
    added = jnp.einsum("bckhd,bckhe->cbhde", k * until_end[..., None], v)
    kept = jnp.exp(decayed[:, :, -1]).swapaxes(0, 1)
    _, states = jax.lax.scan(next_chunk, jnp.zeros(added.shape[1:]), (kept, added))
    before = jnp.einsum("bcqhd,cbhde->bcqhe", q * narrow(jnp.exp(decayed))[..., None], states)
    return (within + before).reshape(batch, length, -1)


def linear_attention(network: Network, w: Tree, x: jax.Array) -> jax.Array:
    """Returns `x` after a layer of chunked linear attention."""

    @jax.shard_map(in_specs=BY_TOKENS, out_specs=BY_TOKENS, check_vma=False)
    def by_heads(*inputs: jax.Array) -> jax.Array:
        return with_all_channels(chunked_attention(*map(with_all_tokens, inputs)))

    h = norm(x)
    q, k, v = (network.pin(h @ w[name]) for name in "qkv")
    decay = jax.nn.log_sigmoid(network.pin(h @ w["decay"]).astype(jnp.float32))
    attend = by_heads if network.by_hand else chunked_attention
    return network.pin(x + attend(q, k, v, decay) @ w["o"])


def selective_scan(
    x: jax.Array, steps: jax.Array, gates: jax.Array, taps: jax.Array, rates: jax.Array
) -> jax.Array:
    """Returns Mamba's convolution and recurrence of `x` [batch, tokens, channels]."""
    x = jax.lax.conv_general_dilated(
        x,
        taps.T[:, None],
        window_strides=[1],
        padding=[(TAPS - 1, 0)],
        dimension_numbers=("NWC", "WIO", "NWC"),
        feature_group_count=x.shape[-1],
    )
    writes, reads = jnp.split(gates, 2, -1)
    steps = jax.nn.softplus(steps.astype(jnp.float32))
    kept = jnp.exp(-steps[..., None] * jnp.exp(rates))  # [batch, tokens, channels, state]
    added = (steps * jax.nn.silu(x))[..., None] * writes[:, :, None]

    def joined(early: Tree, late: Tree) -> Tree:
        return early[0] * late[0], early[1] * late[0] + late[1]

    _, states = jax.lax.associative_scan(joined, (kept, added), axis=1)
    return narrow((states * reads[:, :, None]).sum(-1))


def state_space_and_attention(network: Network, w: Tree, x: jax.Array) -> jax.Array:
    """Returns `x` after a state-space layer and a layer of attention, as in Jamba."""
    specs = BY_TOKENS, BY_TOKENS, jax.P(BATCH_AXES), BY_CHANNELS, BY_CHANNELS

    @jax.shard_map(in_specs=specs, out_specs=BY_TOKENS, check_vma=False)
    def by_channels(x: jax.Array, steps: jax.Array, *others: jax.Array) -> jax.Array:
        x, steps = map(with_all_tokens, (x, steps))
        return with_all_channels(selective_scan(x, steps, *others))

    pin = network.pin
    h = norm(x)
    inputs = (pin(h @ w[name]) for name in ("into", "steps", "gates"))
    scan = by_channels if network.by_hand else selective_scan
    y = scan(*inputs, w["taps"], w["rates"]) * jax.nn.silu(pin(h @ w["gate"]))
    x = pin(x + y @ w["out"])
    h = norm(x)
    return pin(x + network.attend(*(pin(h @ w[name]) for name in "qkv")) @ w["o"])


def language_model(
    mixer: Mixer, shapes: dict[str, tuple[int, int]], workload: Workload, by_hand: bool
) -> Problem:
    """Returns a decoder whose blocks have a `mixer` with these further weights, and an MLP."""
    network = Network(workload, by_hand)
    pin = network.pin

    def block(x: jax.Array, weights: Tree) -> tuple[jax.Array, None]:
        w = jax.tree.map(narrow, weights)
        x = mixer(network, w, pin(x))
        return pin(x + jax.nn.gelu(pin(norm(x) @ w["up"])) @ w["down"]), None

    def loss(w: Tree, tokens: jax.Array, *_: Tree) -> tuple[jax.Array, Tree]:
        x = pin(network.constrained(narrow(w["embed"]), None, None)[tokens[:, :-1]])
        body = jax.checkpoint(block, prevent_cse=False) if by_hand else block
        x, _ = jax.lax.scan(body, x, w["blocks"])
        logits = pin(norm(x) @ narrow(w["head"])).astype(jnp.float32)
        return cross_entropy(logits, tokens[:, 1:]).mean(), ()

    width = workload.width
    shapes = shapes | dict.fromkeys("qkvo", (width, width))
    shapes |= {"up": (width, 4 * width), "down": (4 * width, width)}
    weights = {
        "embed": array(workload.vocabulary, width),
        "blocks": {name: array(workload.layers, *shape) for name, shape in shapes.items()},
        "head": array(width, workload.vocabulary),
    }
    return Problem(loss, weights, array(workload.batch, workload.tokens + 1, dtype="int32"))


def linear_decoder(workload: Workload, by_hand: bool) -> Problem:
    """Returns a language model with chunked linear attention."""
    shapes = {"decay": (workload.width, workload.width // HEAD_WIDTH)}
    return language_model(linear_attention, shapes, workload, by_hand)


def hybrid_decoder(workload: Workload, by_hand: bool) -> Problem:
    """Returns a language model with state-space layers and attention."""
    width = workload.width
    shapes = dict.fromkeys(("into", "steps", "gate", "out"), (width, width))
    shapes |= {"gates": (width, 2 * STATE), "taps": (width, TAPS), "rates": (width, STATE)}
    return language_model(state_space_and_attention, shapes, workload, by_hand)


def u_net(workload: Workload, by_hand: bool) -> Problem:
    """Returns a U-Net that reconstructs square images with `workload.tokens` rows."""
    network = Network(workload, by_hand)

    def pin(x: jax.Array) -> jax.Array:
        return network.constrained(x, BATCH_AXES, "context", None, None)

    def convolve(x: jax.Array, kernel: jax.Array, stride: int = 1) -> jax.Array:
        names = "NHWC", "HWIO", "NHWC"
        return pin(
            jax.lax.conv_general_dilated(
                pin(x), narrow(kernel), (stride, stride), "SAME", dimension_numbers=names
            )
        )

    def block(x: jax.Array, w: Tree) -> tuple[jax.Array, None]:
        hidden = jax.nn.silu(convolve(norm(x), w["first"]))
        return pin(x + convolve(hidden, w["second"])), None

    def loss(w: Tree, images: jax.Array, *_: Tree) -> tuple[jax.Array, Tree]:
        skip = jax.nn.silu(convolve(images, w["patch"]))
        body = jax.checkpoint(block, prevent_cse=False) if by_hand else block
        x, _ = jax.lax.scan(body, convolve(skip, w["reduce"], stride=2), w["blocks"])
        x = convolve(x, w["expand"]).repeat(2, axis=1).repeat(2, axis=2)
        result = convolve(jnp.concatenate([x, skip], -1), w["out"])
        return jnp.square((result - images).astype(jnp.float32)).mean(), ()

    width = workload.width
    outer = width // 4
    weights = {
        "patch": array(3, 3, COLORS, outer),
        "reduce": array(3, 3, outer, width),
        "blocks": dict.fromkeys(("first", "second"), array(workload.layers, 3, 3, width, width)),
        "expand": array(3, 3, width, outer),
        "out": array(3, 3, 2 * outer, COLORS),
    }
    side = workload.tokens
    return Problem(loss, weights, array(workload.batch, side, side, COLORS, dtype="bfloat16"))


# The vocabulary is small, so that the layers and not the logits decide about the memory.
LONG = Workload(fsdp=1, context=8, rows=1, tokens=131_072, vocabulary=4096)

WORKLOADS = {
    "linear-attention": replace(LONG, build=linear_decoder),
    "hybrid": replace(LONG, build=hybrid_decoder, tokens=32_768, layers=2),
    "large-image": replace(LONG, build=u_net, tokens=4096, width=256),
}
