"""The GPT of `gpt.py`, changed so that it can use the axes `tensor`, `stage` and `context`."""

from dataclasses import dataclass

import jax.numpy as jnp
from flax import nnx

from research.layers import Blocks, SelfAttention

COLUMNS, ROWS = {"out_sharding": (None, "tensor")}, {"out_sharding": ("tensor", None)}


class Block(nnx.Module):
    def __init__(self, config, rngs):
        width, heads, dtype = config.width, config.heads, config.dtype
        self.norm1 = nnx.LayerNorm(width, dtype=dtype, rngs=rngs)
        self.attention = SelfAttention(width, heads, use_bias=True, dtype=dtype, rngs=rngs)
        self.norm2 = nnx.LayerNorm(width, dtype=dtype, rngs=rngs)
        self.up = nnx.Linear(width, 4 * width, kernel_metadata=COLUMNS, dtype=dtype, rngs=rngs)
        self.down = nnx.Linear(4 * width, width, kernel_metadata=ROWS, dtype=dtype, rngs=rngs)
        self.dropout = nnx.Dropout(config.dropout, rngs=rngs)

    def __call__(self, x, mask):
        x = x + self.dropout(self.attention(self.norm1(x), mask=mask))
        return x + self.dropout(self.down(nnx.gelu(self.up(self.norm2(x)))))


class GPT(nnx.Module):
    def __init__(self, config, vocabulary, context, rngs):
        width, dtype = config.width, config.dtype
        self.tokens = nnx.Embed(vocabulary, width, embedding_metadata=ROWS, dtype=dtype, rngs=rngs)
        self.positions = nnx.Embed(context, width, dtype=dtype, rngs=rngs)
        self.dropout = nnx.Dropout(config.dropout, rngs=rngs)
        self.blocks = Blocks([Block(config, rngs) for _ in range(config.layers)])
        self.norm = nnx.LayerNorm(width, dtype=dtype, rngs=rngs)

    def __call__(self, tokens):
        x = self.dropout(self.tokens(tokens) + self.positions(jnp.arange(tokens.shape[1])))
        x = self.blocks(x, mask=None)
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
