"""A transformer that reads a text piece by piece, and keeps the keys and values of earlier tokens.

A new token costs one pass over the weights, instead of one forward pass of the whole text. With
float32 and w bytes of weights, a device with a memory bandwidth of B reads at most B / w tokens per
second, for each text of the batch at the same time.
"""

from typing import Any

import jax
import jax.numpy as jnp
from flax import nnx

from research.models.decoder.attention import RecentTokens
from research.models.decoder.transformer import Transformer
from research.models.stacks.blocks import stacked_block
from research.parallel.spmd.layout import constrain

Memory = list[tuple[jax.Array, jax.Array]]
"""Keys and values of every layer, [batch, key_value_heads, context, head_dim] each."""


class CachedTransformer:
    """A transformer with separate layers. As parts of one array, they would be copied for every
    token."""

    def __init__(self, model: Transformer):
        self.model, self.config = nnx.clone(model), model.config
        for table in (self.model.embedding, *([] if self.config.tied_head else [self.model.head])):
            table.set_value(table.get_value().astype(self.config.dtype))  # not again for each token
        graph, stacked = nnx.split(stacked_block(model.blocks))
        stacked = jax.tree_util.tree_map_with_path(self._convert, stacked)
        leaves, structure = jax.tree.flatten(stacked)
        self.blocks = [
            nnx.merge(graph, jax.tree.unflatten(structure, of_layer))
            for of_layer in zip(*leaves, strict=True)
        ]

    def _convert(self, path: Any, leaf: jax.Array) -> jax.Array:
        """Returns a parameter [layers, ...] in the type of the computation."""
        # Normalizations and the router compute in float32.
        is_matrix = leaf.ndim > 2 and "router" not in jax.tree_util.keystr(path)
        return leaf.astype(self.config.dtype) if is_matrix else leaf

    def empty(self, batch: int, context: int) -> Memory:
        """Returns the memory for `batch` texts of at most `context` tokens."""
        config = self.config
        heads = config.key_value_heads or config.heads
        shape = batch, heads, context, config.size_of_head
        zeros = jnp.zeros(shape, config.dtype)
        part = constrain(zeros, "batch", "key_value_heads", None, None)
        return [(part, part) for _ in range(config.layers)]

    def read(
        self, memory: Memory, tokens: jax.Array, first: jax.Array, at: jax.Array
    ) -> tuple[jax.Array, Memory]:
        """Reads `tokens` [batch, new], which begin at the positions `first` [batch].

        Returns the logits [batch, vocabulary] after the new token number `at` [batch], and the
        memory. Tokens after it may be wrong: the next call overwrites them.
        """
        positions = first[:, None] + jnp.arange(tokens.shape[1])
        x = self.model.embed(tokens, positions=positions)
        new_memory: Memory = []
        for layer, block in enumerate(map(nnx.clone, self.blocks)):  # copies of this trace
            recent = RecentTokens(self.config, *memory[layer], positions, layer)
            x, _ = block(x, None, jnp.asarray(layer), training=False, recent=recent)
            new_memory.append((recent.keys, recent.values))
        last = jnp.take_along_axis(x, at[:, None, None], axis=1)
        return nnx.clone(self.model).read(last)[:, 0], new_memory
