"""A GPT as Flax's tutorials write it. `parallel_gpt.py` is the same with a few changed lines."""

from dataclasses import dataclass

import jax.numpy as jnp
from flax import nnx


class Block(nnx.Module):
    def __init__(self, config, rngs):
        width, heads, dtype = config.width, config.heads, config.dtype
        self.norm1 = nnx.LayerNorm(width, dtype=dtype, rngs=rngs)
        self.attention = nnx.MultiHeadAttention(heads, width, decode=False, dtype=dtype, rngs=rngs)
        self.norm2 = nnx.LayerNorm(width, dtype=dtype, rngs=rngs)
        self.up = nnx.Linear(width, 4 * width, dtype=dtype, rngs=rngs)
        self.down = nnx.Linear(4 * width, width, dtype=dtype, rngs=rngs)
        self.dropout = nnx.Dropout(config.dropout, rngs=rngs)

    def __call__(self, x, mask):
        x = x + self.dropout(self.attention(self.norm1(x), mask=mask))
        return x + self.dropout(self.down(nnx.gelu(self.up(self.norm2(x)))))


class GPT(nnx.Module):
    def __init__(self, config, vocabulary, context, rngs):
        width, dtype = config.width, config.dtype
        self.tokens = nnx.Embed(vocabulary, width, dtype=dtype, rngs=rngs)
        self.positions = nnx.Embed(context, width, dtype=dtype, rngs=rngs)
        self.dropout = nnx.Dropout(config.dropout, rngs=rngs)
        self.blocks = nnx.List([Block(config, rngs) for _ in range(config.layers)])
        self.norm = nnx.LayerNorm(width, dtype=dtype, rngs=rngs)

    def __call__(self, tokens):
        x = self.dropout(self.tokens(tokens) + self.positions(jnp.arange(tokens.shape[1])))
        mask = nnx.make_causal_mask(tokens)
        for block in self.blocks:
            x = block(x, mask)
        return self.tokens.attend(self.norm(x))


@dataclass(frozen=True)
class GPTConfig:
    layers: int = 4
    width: int = 32
    heads: int = 4
    dropout: float = 0.1
    dtype: str = "float32"

    def build(self, specification, rngs):
        return GPT(self, specification.outputs, specification.shape[0], rngs)
