"""Models of token sequences."""

import jax
import jax.numpy as jnp
import numpy as np
from flax import nnx

WIDTH = 16


class Block(nnx.Module):
    def __init__(self, rngs):
        self.norm1, self.norm2 = nnx.LayerNorm(WIDTH, rngs=rngs), nnx.LayerNorm(WIDTH, rngs=rngs)
        self.attention = nnx.MultiHeadAttention(2, WIDTH, decode=False, rngs=rngs)
        self.up = nnx.Linear(WIDTH, 2 * WIDTH, rngs=rngs)
        self.down = nnx.Linear(2 * WIDTH, WIDTH, rngs=rngs)

    def __call__(self, x, mask=None):
        x = x + self.attention(self.norm1(x), mask=mask)
        return x + self.down(nnx.gelu(self.up(self.norm2(x))))


class ListGPT(nnx.Module):
    """A list of blocks, and constant tables of JAX and of NumPy as plain attributes."""

    def __init__(self, shape, outputs, rngs):
        (context,) = shape
        self.tokens = nnx.Embed(outputs, WIDTH, rngs=rngs)
        self.positions = jnp.sin(jnp.arange(context)[:, None] / 2 ** jnp.arange(WIDTH))
        self.causal = np.tril(np.ones((context, context), bool))
        self.blocks = nnx.List([Block(rngs) for _ in range(2)])
        self.lm_head = nnx.Linear(WIDTH, outputs, rngs=rngs)

    def __call__(self, tokens):
        length = tokens.shape[1]
        x = self.tokens(tokens) + self.positions[:length]
        for block in self.blocks:
            x = block(x, self.causal[:length, :length])
        return self.lm_head(x)


class ScanGPT(nnx.Module):
    """Blocks that `nnx.vmap` creates and `nnx.scan` calls, and a tied embedding."""

    def __init__(self, shape, outputs, rngs):
        @nnx.split_rngs(splits=2)
        @nnx.vmap(in_axes=0, out_axes=0)
        def create(rngs):
            return Block(rngs)

        self.tokens = nnx.Embed(outputs, WIDTH, rngs=rngs)
        self.layers = create(rngs)

    def __call__(self, tokens):
        mask = nnx.make_causal_mask(tokens)

        @nnx.scan(in_axes=(nnx.Carry, 0), out_axes=nnx.Carry)
        def run(x, block):
            return block(x, mask)

        return self.tokens.attend(run(self.tokens(tokens), self.layers))


class Tagger(nnx.Module):
    """A recurrent network with a label for each token."""

    def __init__(self, shape, outputs, rngs):
        self.words = nnx.Embed(20, WIDTH, rngs=rngs)
        self.rnn = nnx.RNN(nnx.GRUCell(WIDTH, WIDTH, rngs=rngs))
        self.tags = nnx.Linear(WIDTH, outputs, rngs=rngs)

    def __call__(self, words):
        return self.tags(jax.nn.relu(self.rnn(self.words(words))))
