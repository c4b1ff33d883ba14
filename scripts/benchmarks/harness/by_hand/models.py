"""The models and losses in plain JAX. All that an expert adds is behind `by_hand`."""

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import NamedTuple

import jax
import jax.numpy as jnp
import optax

from harness.by_hand import dropless, tiled_head
from harness.by_hand.tiled_head import Head
from harness.by_hand.workloads import BATCH_AXES, Workload
from research import Tree

HEAD_WIDTH = 128
PATCH = 768
LATENT = 16
FREQUENCIES = 256
ANSWERS = 4
"""Number of answers to each prompt of GRPO."""

cross_entropy = optax.softmax_cross_entropy_with_integer_labels


class Problem(NamedTuple):
    """`loss(weights, batch, frozen, key)`, which also returns an aux, and its arguments' shapes."""

    loss: Callable[..., tuple[jax.Array, Tree]]
    weights: Tree
    batch: Tree
    frozen: Tree = None


def array(*shape: int, dtype: str = "float32") -> jax.ShapeDtypeStruct:
    """Returns the shape of an array."""
    return jax.ShapeDtypeStruct(shape, dtype)


def narrow(x: jax.Array) -> jax.Array:
    """Returns `x` in the dtype of the matmuls."""
    return x.astype(jnp.bfloat16)


def norm(x: jax.Array) -> jax.Array:
    """Returns the RMSNorm of `x`."""
    wide = x.astype(jnp.float32)
    return (wide * jax.lax.rsqrt((wide**2).mean(-1, keepdims=True) + 1e-6)).astype(x.dtype)


def in_microbatches(x: jax.Array, count: int) -> jax.Array:
    """Returns [count, rows, ...], where each device divides its own rows."""
    return x.reshape(-1, count, *x.shape[1:]).swapaxes(0, 1)


@dataclass(frozen=True)
class Network:
    """A transformer. By hand, it has constraints, checkpoints and cuDNN's attention."""

    workload: Workload
    by_hand: bool

    def constrained(self, x: jax.Array, *spec: str | tuple[str, ...] | None) -> jax.Array:
        """Returns `x` with a constraint that only the hand version has."""
        if not self.by_hand or jax.sharding.get_abstract_mesh().manual_axes:
            return x
        return jax.lax.with_sharding_constraint(x, jax.P(*spec))

    def pin(self, x: jax.Array, features: str | None = None) -> jax.Array:
        """Constrains activations [batch, features] or [batch, tokens, features]."""
        if x.ndim == 2:
            return self.constrained(x, BATCH_AXES, features)
        return self.constrained(x, BATCH_AXES, "context", features)

    def attend(self, *projections: jax.Array) -> jax.Array:
        """Returns attention. By hand, `context` splits its heads, as in DeepSpeed-Ulysses."""
        by_heads = BATCH_AXES, None, ("tensor", "context"), None
        heads = (x.reshape(*x.shape[:2], -1, HEAD_WIDTH) for x in projections)
        q, k, v = (self.constrained(x, *by_heads) for x in heads)
        if self.workload.attention == "soft cap":
            scores = jnp.einsum("bqhd,bkhd->bhqk", q, k).astype(jnp.float32) / HEAD_WIDTH**0.5
            scores = jnp.where(jnp.tri(q.shape[1], dtype=bool), 50 * jnp.tanh(scores / 50), -1e30)
            attended = jnp.einsum("bhqk,bkhd->bqhd", narrow(jax.nn.softmax(scores)), v)
        else:
            is_causal = self.workload.attention == "causal"
            attended = jax.nn.dot_product_attention(
                q, k, v, is_causal=is_causal, implementation="cudnn" if self.by_hand else None
            )
        attended = self.constrained(attended, *by_heads)
        return self.pin(attended.reshape(projections[0].shape), "tensor")

    def mixture(self, w: Tree, x: jax.Array) -> tuple[jax.Array, jax.Array]:
        """Returns Switch's layer, and its balance loss."""
        gates = jax.nn.softmax(self.pin(x @ w["router"]).astype(jnp.float32))
        chosen = jax.nn.one_hot(gates.argmax(-1), self.workload.experts)
        if self.workload.has_capacity:
            y = self.with_capacity(w, x, gates, chosen)
        else:
            layer = dropless.by_hand if self.by_hand else dropless.as_written
            y = layer(x.reshape(-1, x.shape[-1]), gates.argmax(-1).ravel(), w["up"], w["down"])
            y = y.reshape(x.shape) * narrow(gates.max(-1, keepdims=True))
        return y, (gates.mean((0, 1)) * chosen.mean((0, 1))).sum()

    def with_capacity(
        self, w: Tree, x: jax.Array, gates: jax.Array, chosen: jax.Array
    ) -> jax.Array:
        """Returns the results of experts that take twice their share of each sequence at most, as
        in MaxText's `dense_matmul`."""
        experts = self.workload.experts

        def at_experts(x: jax.Array) -> jax.Array:
            return self.constrained(x, "expert", ("data", "fsdp"))

        place = (chosen.cumsum(1) * chosen).astype(int) - 1
        slots = jax.nn.one_hot(place, 2 * x.shape[1] // experts, dtype=x.dtype)
        sent = self.constrained(jnp.einsum("btd,btec->ebcd", x, slots), None, BATCH_AXES)
        hidden = at_experts(jnp.einsum("ebcd,edf->ebcf", at_experts(sent), w["up"]))
        y = at_experts(jnp.einsum("ebcf,efd->ebcd", jax.nn.gelu(hidden), w["down"]))
        y = self.constrained(y, None, BATCH_AXES)
        return jnp.einsum("ebcd,btec->btd", y, slots * narrow(gates[..., None]))

    def tower(
        self, blocks: Tree, x: jax.Array, condition: jax.Array | None = None
    ) -> tuple[jax.Array, jax.Array]:
        """Returns `x` after all blocks, and the sum of their balance losses."""
        pin = self.pin

        def block(x: jax.Array, weights: Tree) -> tuple[jax.Array, jax.Array]:
            w = jax.tree.map(narrow, weights)
            h = norm(pin(x))
            if condition is not None:
                scale, shift = jnp.split(pin(condition @ w["modulate"])[:, None], 2, -1)
                h = h * (1 + scale) + shift
            q, k, v = (pin(h @ w[name], "tensor") for name in "qkv")
            if self.workload.lora_rank:
                q += pin(pin(h @ w["lora_a"]) @ w["lora_b"], "tensor")
            x = pin(x + self.attend(q, k, v) @ w["o"])
            if self.workload.experts:
                y, balance = self.mixture(w, norm(x))
                return pin(x + y), balance
            hidden = jax.nn.gelu(pin(norm(x) @ w["up"], "tensor"))
            return pin(x + hidden @ w["down"]), jnp.zeros(())

        if self.by_hand and self.workload.remat:
            block = jax.checkpoint(block, prevent_cse=not self.workload.is_stacked)
        if self.workload.is_stacked:
            x, balances = jax.lax.scan(block, x, blocks)
            return norm(x), balances.sum()
        total = jnp.zeros(())
        for weights in blocks:
            x, balance = block(x, weights)
            total += balance
        return norm(x), total

    def head(self, w: Tree, tokens: jax.Array) -> tuple[Head, jax.Array]:
        """Returns the factors of a decoder's logits, and its balance loss."""
        table = narrow(w["embed"])
        if not self.workload.has_large_head:  # as in MaxText, a large table sends only its rows
            table = self.constrained(table, "tensor", None)
        x, balance = self.tower(w["blocks"], self.pin(table[tokens]))
        return Head(x, narrow(w["embed"].T if self.workload.is_tied else w["head"])), balance

    def logits(self, w: Tree, tokens: jax.Array) -> tuple[jax.Array, jax.Array]:
        """Returns the logits of a decoder, and its balance loss."""
        head, balance = self.head(w, tokens)
        return self.pin(head.features @ head.matrix, "tensor").astype(jnp.float32), balance


def blocks_of(workload: Workload, **further: tuple[int, ...]) -> Tree:
    """Returns the shapes of all blocks."""
    width = workload.width
    shapes = dict.fromkeys("qkvo", (width, width)) | further
    experts = (workload.experts,) if workload.experts else ()
    shapes["up"] = (*experts, width, 4 * width)
    shapes["down"] = (*experts, 4 * width, width)
    if experts:
        shapes["router"] = (width, *experts)
    if workload.is_stacked:
        return {name: array(workload.layers, *shape) for name, shape in shapes.items()}
    return [{name: array(*shape) for name, shape in shapes.items()}] * workload.layers


class Softmax(NamedTuple):
    """The functions of the logits that a loss calls."""

    cross_entropy: Callable[[jax.Array, jax.Array], jax.Array]
    log_normalizer: Callable[[jax.Array], jax.Array]


USUAL = Softmax(cross_entropy, partial(jax.nn.logsumexp, axis=-1))
FUSED = Softmax(tiled_head.fused_cross_entropy, tiled_head.log_normalizer)


def mean_over_tokens(
    loss: str, softmax: Softmax, logits: jax.Array, reference: jax.Array | None, batch: Tree
) -> tuple[jax.Array, Tree]:
    """Returns a loss and its aux. A tile of the tokens returns its share of both."""
    targets = batch["targets"]
    cross_entropy = softmax.cross_entropy

    def mean(values: jax.Array) -> jax.Array:
        return (values * batch["mask"]).sum() / batch.get("count", batch["mask"]).sum()

    match loss:
        case "cross-entropy":
            return mean(cross_entropy(logits, targets)), ()
        case "z-loss":
            penalty = 1e-4 * softmax.log_normalizer(logits) ** 2
            accuracy = mean(logits.argmax(-1) == targets)
            return mean(cross_entropy(logits, targets) + penalty), accuracy
        case "returned logits":
            return mean(cross_entropy(logits, targets)), logits
        case "distillation":
            return mean(optax.softmax_cross_entropy(logits, jax.nn.softmax(reference))), ()
    rewards = batch["reward"].reshape(-1, ANSWERS)
    advantage = (rewards - rewards.mean(1, keepdims=True)).reshape(-1, 1)
    ratio = jnp.exp(cross_entropy(reference, targets) - cross_entropy(logits, targets))
    return -mean(jnp.minimum(ratio * advantage, ratio.clip(0.8, 1.2) * advantage)), ()


def gains(softmax: Softmax, logits: jax.Array, reference: jax.Array, batch: Tree) -> jax.Array:
    """Returns how much more likely each answer is than for the reference model, as a logarithm."""
    targets = batch["targets"]
    gain = softmax.cross_entropy(reference, targets) - softmax.cross_entropy(logits, targets)
    return (gain * batch["mask"]).sum(1)


def preference(gains: jax.Array) -> tuple[jax.Array, Tree]:
    """Returns DPO's loss. Neighboring rows are a chosen and a rejected answer."""
    chosen, rejected = gains.reshape(-1, 2).T
    return -jax.nn.log_sigmoid(0.1 * (chosen - rejected)).mean(), ()


def decoder(network: Network) -> Problem:
    """Returns a language model with the workload's loss."""
    workload = network.workload
    has_reference = workload.loss in ("distillation", "dpo", "grpo")

    def with_all_logits(w: Tree, batch: Tree, frozen: Tree, _: jax.Array) -> tuple[jax.Array, Tree]:
        if workload.lora_rank:
            w = frozen | {"blocks": frozen["blocks"] | w["blocks"]}
        logits, balance = network.logits(w, batch["inputs"])
        reference = network.logits(frozen, batch["inputs"])[0] if has_reference else None
        if workload.loss == "dpo":
            return preference(gains(USUAL, logits, reference, batch))
        mean, aux = mean_over_tokens(workload.loss, USUAL, logits, reference, batch)
        return (mean + 0.01 * balance if workload.loss == "cross-entropy" else mean), aux

    def in_tiles(w: Tree, batch: Tree, frozen: Tree, _: jax.Array) -> tuple[jax.Array, Tree]:
        head, _ = network.head(w, batch["inputs"])
        reference = network.head(frozen, batch["inputs"])[0] if has_reference else None
        if workload.loss == "dpo":
            return preference(tiled_head.by_example(partial(gains, FUSED), head, reference, batch))
        # The rows of each device add up to the count of all tokens.
        counts = jnp.full(len(batch["mask"]), batch["mask"].sum() / workload.rows)
        of_tile = partial(mean_over_tokens, workload.loss, FUSED)
        return tiled_head.summed_over_tiles(of_tile, head, reference, batch | {"count": counts})

    loss = in_tiles if network.by_hand and workload.has_large_head else with_all_logits
    width = workload.width
    weights = {"embed": array(workload.vocabulary, width), "blocks": blocks_of(workload)}
    if not workload.is_tied:
        weights["head"] = array(width, workload.vocabulary)
    tokens = array(workload.batch, workload.tokens, dtype="int32")
    batch = {"inputs": tokens, "targets": tokens, "mask": array(*tokens.shape)}
    batch["reward"] = array(workload.batch)
    if workload.lora_rank:
        adapters = {
            "lora_a": array(workload.layers, width, workload.lora_rank),
            "lora_b": array(workload.layers, workload.lora_rank, width),
        }
        return Problem(loss, {"blocks": adapters}, batch, frozen=weights)
    return Problem(loss, weights, batch, frozen=weights if has_reference else None)


def contrastive(network: Network) -> Problem:
    """Returns CLIP. With microbatches, both sides are exact through a second forward pass."""
    workload = network.workload
    pin = network.pin

    def loss(w: Tree, batch: Tree, *_: Tree) -> tuple[jax.Array, Tree]:
        def encode(images: jax.Array) -> jax.Array:
            x, _ = network.tower(w["blocks"], pin(images @ narrow(w["patch"])))
            return x.mean(1)

        if network.by_hand and workload.microbatches > 1:
            parts = in_microbatches(batch["images"], workload.microbatches)
            images = jax.lax.map(jax.checkpoint(encode), parts)
            images = pin(images.swapaxes(0, 1).reshape(workload.batch, -1))
        else:
            images = encode(batch["images"])
        texts = pin(batch["texts"] @ narrow(w["text"]))
        scores = pin(norm(images) @ norm(texts).T).astype(jnp.float32) * w["scale"]
        labels = jnp.arange(len(scores))
        return (cross_entropy(scores, labels) + cross_entropy(scores.T, labels)).mean(), ()

    weights = dict.fromkeys(("patch", "text"), array(PATCH, workload.width))
    weights |= {"scale": array(), "blocks": blocks_of(workload)}
    batch = {
        "images": array(workload.batch, workload.tokens, PATCH, dtype="bfloat16"),
        "texts": array(workload.batch, PATCH, dtype="bfloat16"),
    }
    return Problem(loss, weights, batch)


def diffusion(network: Network) -> Problem:
    """Returns a diffusion transformer that learns by flow matching."""
    workload = network.workload
    pin = network.pin

    def loss(w: Tree, x: jax.Array, _: Tree, key: jax.Array) -> tuple[jax.Array, Tree]:
        time_key, noise_key = jax.random.split(key)
        times = jax.random.uniform(time_key, (len(x), 1))
        velocity = jax.random.normal(noise_key, x.shape) - x
        condition = pin(narrow(jnp.sin(times * jnp.arange(FREQUENCIES))) @ narrow(w["time"]))
        hidden = pin(narrow(x + times[..., None] * velocity) @ narrow(w["patch"]))
        hidden, _ = network.tower(w["blocks"], hidden, condition)
        return ((pin(hidden @ narrow(w["out"])) - velocity) ** 2).mean(), ()

    width = workload.width
    weights = {
        "patch": array(LATENT, width),
        "time": array(FREQUENCIES, width),
        "out": array(width, LATENT),
        "blocks": blocks_of(workload, modulate=(width, 2 * width)),
    }
    return Problem(loss, weights, array(workload.batch, workload.tokens, LATENT))


def problem_of(workload: Workload, by_hand: bool) -> Problem:
    """Returns the loss of a workload, with or without what an expert adds."""
    if workload.build is not None:
        return workload.build(workload, by_hand)
    build = {"clip": contrastive, "diffusion": diffusion}.get(workload.loss, decoder)
    return build(Network(workload, by_hand))
