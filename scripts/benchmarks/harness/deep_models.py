"""Models with many layers and tiny batches, whose first step is almost all compilation."""

from collections.abc import Callable
from functools import partial
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
from flax import linen, nnx

Tree = object
WIDTH = 128
HEADS = 4
VOCABULARY = 1024
TOKENS = np.arange(8 * 33, dtype="int32").reshape(8, 33)
IMAGES = np.random.default_rng(0).normal(size=(4, 32, 32, 3)).astype("float32")


class Model(NamedTuple):
    """A model as pure functions."""

    init: Callable[[], Tree]
    loss: Callable[[Tree, np.ndarray], jax.Array]
    batch: np.ndarray


class Recipe(NamedTuple):
    """A way to build a model."""

    build: Callable[..., Model]
    """`build(scans=True)` puts the layers into a scan."""
    can_scan: bool


def next_token_loss(logits: jax.Array, tokens: jax.Array) -> jax.Array:
    """Returns the cross-entropy of the `logits` for all but the last token."""
    return optax.softmax_cross_entropy_with_integer_labels(logits, tokens[:, 1:]).mean()


class NnxBlock(nnx.Module):
    """A transformer's block."""

    def __init__(self, rngs: nnx.Rngs):
        self.norms = nnx.List([nnx.LayerNorm(WIDTH, rngs=rngs) for _ in range(2)])
        self.attention = nnx.MultiHeadAttention(HEADS, WIDTH, decode=False, rngs=rngs)
        self.up = nnx.Linear(WIDTH, 4 * WIDTH, rngs=rngs)
        self.down = nnx.Linear(4 * WIDTH, WIDTH, rngs=rngs)

    def __call__(self, x: jax.Array) -> jax.Array:
        x += self.attention(self.norms[0](x), mask=nnx.make_causal_mask(x[..., 0]))
        return x + self.down(nnx.gelu(self.up(self.norms[1](x))))


class NnxDecoder(nnx.Module):
    """A language model whose blocks are a list, or a stack."""

    def __init__(self, layers: int, scans: bool, rngs: nnx.Rngs):
        self.embed = nnx.Embed(VOCABULARY, WIDTH, rngs=rngs)
        if scans:
            self.blocks = nnx.vmap(NnxBlock)(rngs.fork(split=layers))
        else:
            self.blocks = nnx.List([NnxBlock(rngs) for _ in range(layers)])
        self.head = nnx.Linear(WIDTH, VOCABULARY, rngs=rngs)

    def __call__(self, tokens: jax.Array) -> jax.Array:
        x = self.embed(tokens)
        if isinstance(self.blocks, NnxBlock):
            x, _ = jax.lax.scan(lambda x, block: (block(x), None), x, self.blocks)
        else:
            for block in self.blocks:
                x = block(x)
        return self.head(x)


def nnx_decoder(layers: int, scans: bool) -> Model:
    """Returns a decoder of NNX, split into its graph and its weights."""

    def loss(model: NnxDecoder, tokens: jax.Array) -> jax.Array:
        return next_token_loss(model(tokens[:, :-1]), tokens)

    def init() -> Tree:
        nonlocal graph
        graph, weights = nnx.split(NnxDecoder(layers, scans, nnx.Rngs(0)))
        return weights

    graph = None
    return Model(init, lambda weights, tokens: loss(nnx.merge(graph, weights), tokens), TOKENS)


class LinenBlock(linen.Module):
    """A transformer's block, in the form of a scan's body."""

    @linen.compact
    def __call__(self, x: jax.Array, _: None = None) -> tuple[jax.Array, None]:
        mask = linen.make_causal_mask(x[..., 0])
        x += linen.MultiHeadDotProductAttention(HEADS)(linen.LayerNorm()(x), mask=mask)
        hidden = linen.gelu(linen.Dense(4 * WIDTH)(linen.LayerNorm()(x)))
        return x + linen.Dense(WIDTH)(hidden), None


class LinenDecoder(linen.Module):
    """A language model."""

    layers: int
    scans: bool

    @linen.compact
    def __call__(self, tokens: jax.Array) -> jax.Array:
        x = linen.Embed(VOCABULARY, WIDTH)(tokens)
        if self.scans:
            axes = {"variable_axes": {"params": 0}, "split_rngs": {"params": True}}
            x, _ = linen.scan(LinenBlock, length=self.layers, **axes)()(x, None)
        else:
            for _ in range(self.layers):
                x, _ = LinenBlock()(x)
        return linen.Dense(VOCABULARY)(x)


def linen_decoder(layers: int, scans: bool) -> Model:
    """Returns a decoder of Linen."""
    module = LinenDecoder(layers, scans)

    def loss(weights: Tree, tokens: jax.Array) -> jax.Array:
        return next_token_loss(module.apply(weights, tokens[:, :-1]), tokens)

    return Model(lambda: module.init(jax.random.key(0), TOKENS[:, :-1]), loss, TOKENS)


def normalized(x: jax.Array, channels: int, size: int, stride: int = 1) -> jax.Array:
    """Returns a convolution with GroupNorm, inside a compact module."""
    return linen.GroupNorm(8)(linen.Conv(channels, (size, size), stride, use_bias=False)(x))


class ResNet50(linen.Module):
    """The 16 bottleneck blocks of ResNet-50, with GroupNorm."""

    @linen.compact
    def __call__(self, x: jax.Array) -> jax.Array:
        x = linen.max_pool(linen.relu(normalized(x, 64, 7, 2)), (3, 3), (2, 2), "SAME")
        for group, blocks in enumerate([3, 4, 6, 3]):
            channels = 64 * 2**group
            for block in range(blocks):
                stride = 2 if group and not block else 1
                y = linen.relu(normalized(x, channels, 1))
                y = linen.relu(normalized(y, channels, 3, stride))
                y = normalized(y, 4 * channels, 1)
                x = linen.relu(y + (x if block else normalized(x, 4 * channels, 1, stride)))
        return linen.Dense(1000)(x.mean((1, 2)))


class UNet(linen.Module):
    """A U-Net with four levels, each with two residual blocks on the way down and up."""

    @linen.compact
    def __call__(self, image: jax.Array) -> jax.Array:
        def blocks(x: jax.Array) -> jax.Array:
            for _ in range(2):
                x += normalized(linen.silu(normalized(x, x.shape[-1], 3)), x.shape[-1], 3)
            return x

        x = normalized(image, 32, 3)
        skips = []
        for _ in range(4):
            skips.append(blocks(x))
            x = normalized(skips[-1], 2 * x.shape[-1], 3, stride=2)
        for skip in reversed(skips):
            x = linen.ConvTranspose(skip.shape[-1], (2, 2), (2, 2))(x)
            x = blocks(normalized(jnp.concatenate([x, skip], -1), skip.shape[-1], 1))
        return linen.Conv(3, (1, 1))(x)


def on_images(module: linen.Module, scans: bool) -> Model:
    """Returns a network whose loss is the mean square of its output."""

    def loss(weights: Tree, images: jax.Array) -> jax.Array:
        return jnp.square(module.apply(weights, images)).mean()

    return Model(lambda: module.init(jax.random.key(0), IMAGES), loss, IMAGES)


MODELS = {
    "nnx-2": Recipe(partial(nnx_decoder, 2), can_scan=True),  # only for --quick
    "nnx-32": Recipe(partial(nnx_decoder, 32), can_scan=True),
    "linen-80": Recipe(partial(linen_decoder, 80), can_scan=True),
    "resnet-50": Recipe(partial(on_images, ResNet50()), can_scan=False),
    "u-net": Recipe(partial(on_images, UNet()), can_scan=False),
}
