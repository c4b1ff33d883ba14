"""The six models in JAX, each as a user of its library writes it."""

from collections.abc import Callable
from typing import NamedTuple

import equinox as eqx
import jax
import jax.numpy as jnp
from flax import linen as nn
from flax import nnx

import research
from harness.private.sizes import CLASSES, GROUPS, HEAD_DIM, PATCH, Sizes
from research.base import Tree


class Model(NamedTuple):
    """A model as a function of its weights."""

    create: Callable[[], Tree]
    logits: Callable[[Tree, jax.Array, Tree], jax.Array]
    """`logits(weights, inputs, frozen)`."""
    frozen: Tree = None


class Encoder(nn.Module):
    """Adds positions to its inputs, and applies the blocks of a transformer."""

    sizes: Sizes

    @nn.compact
    def __call__(self, x: jax.Array, mask: jax.Array | None = None) -> jax.Array:
        width = self.sizes.width
        x += nn.Embed(x.shape[1], width)(jnp.arange(x.shape[1]))
        for _ in range(self.sizes.layers):
            x += nn.MultiHeadAttention(width // HEAD_DIM)(nn.LayerNorm()(x), mask=mask)
            x += nn.Dense(width)(nn.gelu(nn.Dense(4 * width)(nn.LayerNorm()(x))))
        return nn.LayerNorm()(x)


class Transformer(nn.Module):
    """A language model whose head is its table."""

    sizes: Sizes

    @nn.compact
    def __call__(self, tokens: jax.Array) -> jax.Array:
        table = nn.Embed(self.sizes.words, self.sizes.width)
        return table.attend(Encoder(self.sizes)(table(tokens), nn.make_causal_mask(tokens)))


class ViT(nn.Module):
    """A vision transformer."""

    sizes: Sizes

    @nn.compact
    def __call__(self, images: jax.Array) -> jax.Array:
        patches = nn.Conv(self.sizes.width, (PATCH, PATCH), PATCH)(images)
        x = Encoder(self.sizes)(patches.reshape(len(images), -1, self.sizes.width))
        return nn.Dense(CLASSES)(x.mean(1))


class ResNet(nn.Module):
    """A ResNet with GroupNorm, and with one block in each stage."""

    sizes: Sizes

    @nn.compact
    def __call__(self, images: jax.Array) -> jax.Array:
        x = nn.relu(nn.Conv(self.sizes.width, (3, 3))(images))
        for _ in range(self.sizes.layers):
            width = 2 * x.shape[-1]
            y = nn.relu(nn.GroupNorm(GROUPS)(nn.Conv(width, (3, 3), 2)(x)))
            y = nn.GroupNorm(GROUPS)(nn.Conv(width, (3, 3))(y))
            x = nn.relu(nn.Conv(width, (1, 1), 2)(x) + y)
        return nn.Dense(CLASSES)(x.mean((1, 2)))


class Recommender(nnx.Module):
    """An MLP on one row of each table."""

    def __init__(self, sizes: Sizes, rngs: nnx.Rngs):
        hidden = sizes.length * sizes.width
        tables = (nnx.Embed(sizes.words, sizes.width, rngs=rngs) for _ in range(sizes.length))
        self.tables = nnx.List(tables)
        self.layers = nnx.List(nnx.Linear(hidden, hidden, rngs=rngs) for _ in range(sizes.layers))
        self.head = nnx.Linear(hidden, CLASSES, rngs=rngs)

    def __call__(self, ids: jax.Array) -> jax.Array:
        x = jnp.hstack([table(ids[:, number]) for number, table in enumerate(self.tables)])
        for layer in self.layers:
            x = nnx.relu(layer(x))
        return self.head(x)


class Block(eqx.Module):
    """A layer of a transformer, for one example."""

    norms: list[eqx.nn.LayerNorm]
    attention: eqx.nn.MultiheadAttention
    mlp: eqx.nn.MLP

    def __init__(self, width: int, key: jax.Array):
        first, second = jax.random.split(key)
        biases = {f"use_{name}_bias": True for name in ("query", "key", "value", "output")}
        self.norms = [eqx.nn.LayerNorm(width), eqx.nn.LayerNorm(width)]
        self.attention = eqx.nn.MultiheadAttention(width // HEAD_DIM, width, **biases, key=first)
        self.mlp = eqx.nn.MLP(width, width, 4 * width, 1, jax.nn.gelu, key=second)

    def __call__(self, x: jax.Array) -> jax.Array:
        normalized = jax.vmap(self.norms[0])(x)
        x += self.attention(normalized, normalized, normalized)
        return x + jax.vmap(self.mlp)(jax.vmap(self.norms[1])(x))


class TextClassifier(eqx.Module):
    """A convolution and a transformer, for one example."""

    table: eqx.nn.Embedding
    convolution: eqx.nn.Conv1d
    positions: jax.Array
    blocks: list[Block]
    norm: eqx.nn.LayerNorm
    head: eqx.nn.Linear

    def __init__(self, sizes: Sizes, key: jax.Array):
        keys = iter(jax.random.split(key, 3 + sizes.layers))
        self.table = eqx.nn.Embedding(sizes.words, sizes.width, key=next(keys))
        self.convolution = eqx.nn.Conv1d(sizes.width, sizes.width, 3, padding=1, key=next(keys))
        self.positions = jnp.zeros((sizes.length, sizes.width))
        self.norm = eqx.nn.LayerNorm(sizes.width)
        self.head = eqx.nn.Linear(sizes.width, CLASSES, key=next(keys))
        self.blocks = [Block(sizes.width, each) for each in keys]

    def __call__(self, tokens: jax.Array) -> jax.Array:
        x = self.convolution(jax.vmap(self.table)(tokens).T).T + self.positions
        for block in self.blocks:
            x = block(x)
        return self.head(jax.vmap(self.norm)(x).mean(0))


def _of_linen(module: nn.Module, inputs: jax.Array) -> Model:
    return Model(
        create=lambda: module.init(jax.random.key(0), jnp.zeros_like(inputs[:1])),
        logits=lambda weights, inputs, _: module.apply(weights, inputs),
    )


def _of_nnx(module: nnx.Module) -> Model:
    graph, weights, frozen = nnx.split(module, nnx.Param, ...)
    return Model(
        create=lambda: jax.tree.map(jnp.copy, weights),
        logits=lambda weights, x, frozen: nnx.merge(graph, weights, frozen, copy=True)(x),
        frozen=frozen,
    )


def _of_equinox(module: eqx.Module) -> Model:
    weights, static = eqx.partition(module, eqx.is_array)
    return Model(
        create=lambda: jax.tree.map(jnp.copy, weights),
        logits=lambda weights, inputs, _: jax.vmap(eqx.combine(weights, static))(inputs),
    )


def model_of(name: str, sizes: Sizes, inputs: jax.Array) -> Model:
    """Returns the model with this `name`, for batches like these `inputs`."""
    if name == "lora":
        from harness.private.in_torch import Llama

        return _of_nnx(research.from_torch(Llama(sizes).train(), inputs[:2]))
    if name == "recommender":
        return _of_nnx(Recommender(sizes, nnx.Rngs(0)))
    if name == "equinox":
        return _of_equinox(TextClassifier(sizes, jax.random.key(0)))
    module = {"transformer": Transformer, "vit": ViT, "resnet": ResNet}[name]
    return _of_linen(module(sizes), inputs)
