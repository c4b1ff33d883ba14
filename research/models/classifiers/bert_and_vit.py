"""BERT and ViT: transformer encoders, in which every token attends to all others.

    x = x + attention(norm(x));  x = x + mlp(norm(x))          ViT normalizes first
    x = norm(x + attention(x));  x = norm(x + mlp(x))          BERT normalizes last

BERT and its relatives encode the tokens of a text, or of a pair of texts. Devlin et al. 2018,
*BERT*, arXiv:1810.04805; Liu et al. 2019, *RoBERTa*, arXiv:1907.11692; Sanh et al. 2019,
*DistilBERT*, arXiv:1910.01108.

    x = norm(embed(tokens) + position + segment)
    logits = head(activation(pooler(layers(x)[0])))

The vision transformer encodes the patches of an image. Dosovitskiy et al. 2020, *An Image is Worth
16x16 Words*, arXiv:2010.11929.

    x = [class token, embed(patches)] + positions
    logits = head(norm(layers(x))[0])
"""

import math
from dataclasses import dataclass, field
from typing import Literal

import jax
import jax.numpy as jnp
from flax import nnx

from research.base import Tree
from research.base.configuration import NonNegativeInt, PositiveFloat, PositiveInt
from research.base.meanings import SHAPES, declare
from research.errors import UserError
from research.models.classifiers.images import ImageClassifierConfig
from research.models.model import DropoutRate
from research.models.specification import Specification


@dataclass(frozen=True, kw_only=True)
class EncoderConfig:
    """The sizes of an encoder. The defaults are those of BERT-base and ViT-base."""

    layers: PositiveInt = field(default=12, metadata=declare(SHAPES))
    """Number of layers, each with attention and an MLP."""
    width: PositiveInt = field(default=768, metadata=declare(SHAPES))
    """Width of the residual stream."""
    heads: PositiveInt = field(default=12, metadata=declare(SHAPES))
    """Number of attention heads."""
    hidden: PositiveInt = field(default=3072, metadata=declare(SHAPES))
    """Hidden units of the MLP."""
    epsilon: PositiveFloat = 1e-12
    """Constant that the normalization adds to the variance."""
    dropout: DropoutRate = 0.0
    """Share of activations that are set to zero in training."""
    attention_dropout: DropoutRate = 0.0
    """Share of attention weights that are set to zero in training."""

    def norm(self, rngs: nnx.Rngs) -> nnx.LayerNorm:
        """Returns a normalization of the residual stream."""
        return nnx.LayerNorm(self.width, epsilon=self.epsilon, use_fast_variance=False, rngs=rngs)

    def table(self, shape: tuple[int, ...], rngs: nnx.Rngs) -> nnx.Param:
        """Returns learned vectors [*shape, width]."""
        return nnx.Param(0.02 * jax.random.normal(rngs.params(), (*shape, self.width)))


class Attention(nnx.Module):
    """Self-attention with several heads."""

    def __init__(self, config: EncoderConfig, rngs: nnx.Rngs):
        if config.width % config.heads:
            raise UserError(
                f"--model.heads {config.heads} does not divide --model.width {config.width}: use "
                "a divisor"
            )
        self.query, self.key, self.value, self.output = (
            nnx.Linear(config.width, config.width, rngs=rngs) for _ in range(4)
        )
        self.dropout = nnx.Dropout(config.attention_dropout, rngs=rngs)
        self.heads = config.heads

    def __call__(self, x: jax.Array, visible: jax.Array | None) -> jax.Array:
        query, key, value = (  # [batch, tokens, heads, head_dim]
            layer(x).reshape(*x.shape[:2], self.heads, -1)
            for layer in (self.query, self.key, self.value)
        )
        scores = jnp.einsum("bqhd,bkhd->bhqk", query, key) / math.sqrt(query.shape[-1])
        if visible is not None:
            scores = jnp.where(visible[:, None, None], scores, jnp.finfo(scores.dtype).min)
        weights = self.dropout(jax.nn.softmax(scores))
        return self.output(jnp.einsum("bhqk,bkhd->bqhd", weights, value).reshape(x.shape))


class MLP(nnx.Module):
    """Two linear layers with a GELU between them."""

    def __init__(self, config: EncoderConfig, rngs: nnx.Rngs):
        self.up = nnx.Linear(config.width, config.hidden, rngs=rngs)
        self.down = nnx.Linear(config.hidden, config.width, rngs=rngs)

    def __call__(self, x: jax.Array) -> jax.Array:
        return self.down(jax.nn.gelu(self.up(x), approximate=False))


class EncoderLayer(nnx.Module):
    """Attention and an MLP, each added to the residual stream."""

    def __init__(self, config: EncoderConfig, normalizes_first: bool, rngs: nnx.Rngs):
        self.attention = Attention(config, rngs)
        self.attention_norm = config.norm(rngs)
        self.mlp = MLP(config, rngs)
        self.mlp_norm = config.norm(rngs)
        self.attention_dropout = nnx.Dropout(config.dropout, rngs=rngs)
        self.mlp_dropout = nnx.Dropout(config.dropout, rngs=rngs)
        self.normalizes_first = normalizes_first

    def __call__(self, x: jax.Array, visible: jax.Array | None = None) -> jax.Array:
        """Returns `x` [batch, tokens, width] after this layer. `visible` [batch, tokens] is false
        for padding."""
        if self.normalizes_first:
            x = x + self.attention_dropout(self.attention(self.attention_norm(x), visible))
            return x + self.mlp_dropout(self.mlp(self.mlp_norm(x)))
        x = self.attention_norm(x + self.attention_dropout(self.attention(x, visible)))
        return self.mlp_norm(x + self.mlp_dropout(self.mlp(x)))


@dataclass(frozen=True, kw_only=True)
class BertConfig(EncoderConfig):
    """A classifier of texts. The default sizes are those of BERT-base."""

    family: Literal["bert", "roberta", "distilbert"] = field(
        default="bert", metadata=declare(SHAPES)
    )
    """Variant, which decides the first position and the form of the head."""
    vocabulary_size: PositiveInt = field(default=30522, metadata=declare(SHAPES))
    """Number of token embeddings."""
    positions: PositiveInt = field(default=512, metadata=declare(SHAPES))
    """Number of learned positions."""
    segments: NonNegativeInt = field(default=2, metadata=declare(SHAPES))
    """Number of embeddings that tell the texts of a pair apart."""
    padding: NonNegativeInt = 0
    """Token that fills a sequence after its text."""
    separator: NonNegativeInt | None = None
    """Token after which the second text of a pair begins. A run takes it from the tokenizer (None:
    there is one text)."""
    new_head: bool = False
    """Whether to replace the pretrained head even if it has as many classes as the data."""

    @property
    def first_position(self) -> int:
        """Position of the first token. RoBERTa leaves those up to its padding token unused."""
        return self.padding + 1 if self.family == "roberta" else 0

    def build(self, specification: Specification, rngs: nnx.Rngs) -> "Bert":
        """Returns the model with random parameters. Raises UserError for other data than labeled
        sequences of tokens."""
        example = specification.example or {}
        is_tokens = str(getattr(example.get("inputs"), "dtype", "")).startswith(("int", "uint"))
        if len(specification.shape) != 1 or not is_tokens or "documents" in example:
            raise UserError(
                f"{self.family} classifies texts, but these data have no texts with labels: use "
                "--data labeled-text with a table that has a column of each"
            )
        longest = self.positions - self.first_position
        if specification.shape[0] > longest:
            raise UserError(
                f"--data.context {specification.shape[0]} is longer than the {longest} learned "
                f"positions of this model: use at most --data.context {longest}"
            )
        return Bert(self, specification.outputs, rngs)


class Bert(nnx.Module):
    """Maps tokens [batch, context], with padding at their end, to logits [batch, classes]."""

    def __init__(self, config: BertConfig, classes: int, rngs: nnx.Rngs):
        self.config = config
        width = config.width
        self.embedding = config.table((config.vocabulary_size,), rngs)
        self.positions = config.table((config.positions,), rngs)
        if config.segments:
            self.segments = config.table((config.segments,), rngs)
        self.norm = config.norm(rngs)
        self.dropout = nnx.Dropout(config.dropout, rngs=rngs)
        self.layers = nnx.List([EncoderLayer(config, False, rngs) for _ in range(config.layers)])
        self.pooler = nnx.Linear(width, width, kernel_init=nnx.initializers.normal(0.02), rngs=rngs)
        self.head_dropout = nnx.Dropout(config.dropout, rngs=rngs)
        self.head = nnx.Linear(width, classes, kernel_init=nnx.initializers.zeros, rngs=rngs)
        self.new_layers = ("head",) if config.family == "bert" else ("pooler", "head")

    def __call__(self, tokens: jax.Array) -> jax.Array:
        config = self.config
        first = config.first_position
        is_token = (tokens != config.padding).astype(jnp.int32)
        visible = jax.lax.cumsum(is_token, 1, reverse=True) > 0  # up to the last token
        x = self.embedding[...][tokens].astype(jnp.float32)
        # As with PyTorch's `padding_idx`, this row is not trained even where a text contains it.
        x = jnp.where((tokens == config.padding)[..., None], jax.lax.stop_gradient(x), x)
        x = x + self.positions[first : first + tokens.shape[1]]
        if config.family == "bert" and config.segments > 1 and config.separator is not None:
            is_end = tokens == config.separator
            is_second = jnp.cumsum(is_end, axis=1) > is_end
            x = x + jnp.where(is_second[..., None], self.segments[1], self.segments[0])
        elif config.segments:
            x = x + self.segments[0]
        x = self.dropout(self.norm(x))
        for layer in self.layers:
            x = layer(x, visible)
        activation = jax.nn.relu if config.family == "distilbert" else jnp.tanh
        return self.head(self.head_dropout(activation(self.pooler(x[:, 0]))))


@dataclass(frozen=True, kw_only=True)
class ViTConfig(EncoderConfig, ImageClassifierConfig):
    """A vision transformer. The default sizes are those of ViT-B/16."""

    patch: PositiveInt = field(default=16, metadata=declare(SHAPES))
    """Height and width of a patch (pixels)."""
    grid: PositiveInt = field(default=14, metadata=declare(SHAPES))
    """Number of learned positions along each side. For another number of patches, they are
    interpolated."""

    def build(self, specification: Specification, rngs: nnx.Rngs) -> "ViT":
        """Returns the model with random parameters. Raises UserError for other data than images."""
        self.check(specification)
        if self.size % self.patch:
            raise UserError(
                f"--model.size {self.size} does not divide into patches of {self.patch} pixels: "
                f"use {self.size + -self.size % self.patch}"
            )
        return ViT(self, specification.outputs, rngs)

    def patch_positions(self, positions: Tree) -> jax.Array:
        """Returns the embeddings [rows, columns, width] of the patches, from the learned ones."""
        learned = positions[:, 1:].reshape(self.grid, self.grid, self.width)
        side = self.size // self.patch
        return jax.image.resize(learned, (side, side, self.width), "bicubic", antialias=False)


class ViT(nnx.Module):
    """Maps images [batch, height, width, channels] to logits [batch, classes]."""

    new_layers = ("head",)

    def __init__(self, config: ViTConfig, classes: int, rngs: nnx.Rngs):
        self.config = config
        patch = (config.patch, config.patch)
        self.patches = nnx.Conv(3, config.width, patch, patch, padding="VALID", rngs=rngs)
        self.class_token = config.table((1, 1), rngs)
        self.positions = config.table((1, 1 + config.grid**2), rngs)
        self.dropout = nnx.Dropout(config.dropout, rngs=rngs)
        self.layers = nnx.List([EncoderLayer(config, True, rngs) for _ in range(config.layers)])
        self.norm = config.norm(rngs)
        self.head = nnx.Linear(config.width, classes, kernel_init=nnx.initializers.zeros, rngs=rngs)

    def __call__(self, images: jax.Array) -> jax.Array:
        x = self.patches(self.config.pixels(images))  # [batch, rows, columns, width]
        batch, _, _, width = x.shape
        positions = self.positions[...].astype(x.dtype)
        x = x + self.config.patch_positions(positions)
        first = jnp.broadcast_to(self.class_token[...] + positions[:, :1], (batch, 1, width))
        x = self.dropout(jnp.concatenate([first, x.reshape(batch, -1, width)], axis=1))
        for layer in self.layers:
            x = layer(x)
        return self.head(self.norm(x[:, 0]))
