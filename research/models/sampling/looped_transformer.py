"""A transformer with a KV cache for one CPU device, which runs its layers in a loop.

It computes the same as `CachedTransformer`, but compiles one layer instead of all. A token takes
the time to read the weights, so they stay in bfloat16 if they are stored so.

For a single text, XLA selects a layer's matrix, converts it and multiplies in one pass. This needs
matrices [outputs, inputs] with at most `MOST_OUTPUTS` rows. So `empty` makes such a copy once.
"""

import math
from functools import partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from flax import nnx

from research.models.decoder.attention import RecentTokens
from research.models.decoder.transformer import Transformer, normalize
from research.models.sampling.cached_transformer import CachedTransformer
from research.models.stacks.blocks import from_bits, stacked_block, to_bits
from research.models.wrapping.lora import AdaptedLinear, AdaptedLinearGeneral, low_rank_matmul
from research.parallel.spmd.mesh import platform

MOST_OUTPUTS = 4000
"""XLA fuses operands into the matmul of a vector and a matrix if its result is below 16 KiB."""

Parts = list[jax.Array]
"""The bits of a matrix, divided along its outputs."""


class Memory(NamedTuple):
    """The keys and values of earlier tokens, and the matrices in the form for their matmuls."""

    keys: jax.Array
    """[layers, batch, key_value_heads, context, head_dim]"""
    values: jax.Array
    matrices: dict[tuple[str, ...], Parts]
    head: Parts


def prefers_loop(model: Transformer, batch: int) -> bool:
    """Returns whether `LoopedTransformer` suits the current mesh, and `batch` texts of `model`.

    With several texts, the loop copies each matrix. Only bfloat16 makes up for that.
    """
    config = model.config
    if platform() != "cpu" or jax.sharding.get_abstract_mesh().size > 1 or config.experts:
        return False
    is_float32 = config.dtype == "float32" and config.products != "bfloat16"
    return is_float32 and (batch == 1 or model.embedding.dtype == jnp.bfloat16)


class LoopedTransformer(CachedTransformer):
    """A `CachedTransformer` for `batch` texts, whose layers stay stacked."""

    def __init__(self, model: Transformer, batch: int):
        self.model, self.config, self._is_transposed = model, model.config, batch == 1

    def empty(self, batch: int, context: int) -> Any:
        """Returns the `Memory` for `batch` texts of at most `context` tokens."""
        config, model = self.config, self.model
        zeros = jnp.stack([keys for keys, _ in super().empty(batch, context)])
        matrices = {}
        for path, layer in _linear_layers(stacked_block(model.blocks)).items():
            inputs = math.prod(_sizes(layer.in_features))
            bits = to_bits(layer.kernel[...]).reshape(config.layers, inputs, -1)
            matrices[path] = self._parts(bits)
        head = to_bits(model.embedding[...]).T if config.tied_head else to_bits(model.head[...])
        return Memory(zeros, zeros, matrices, self._parts(head))

    def read(
        self, memory: Any, tokens: jax.Array, first: jax.Array, at: jax.Array
    ) -> tuple[jax.Array, Any]:
        """Reads `tokens` [batch, new], as `CachedTransformer.read` does."""
        positions = first[:, None] + jnp.arange(tokens.shape[1])
        graph, stacked = nnx.split(stacked_block(self.model.blocks))

        def layer(carry: Any, of_layer: Any) -> tuple[Any, None]:
            (x, keys, values), (state, matrices, number) = carry, of_layer
            block = nnx.merge(graph, state, copy=True)
            for (module, name), linear in _linear_layers(block).items():
                replaced = partial(self._output, linear, matrices[module, name])
                vars(getattr(block, module))[name] = replaced
            recent = RecentTokens(self.config, keys[number], values[number], positions, number)
            x, _ = block(x, None, number, training=False, recent=recent)
            return (x, keys.at[number].set(recent.keys), values.at[number].set(recent.values)), None

        (x, keys, values), _ = jax.lax.scan(
            layer,
            (self.model.embed(tokens, positions=positions), memory.keys, memory.values),
            (stacked, memory.matrices, jnp.arange(self.config.layers)),
        )
        last = normalize(self.model.final_norm, jnp.take_along_axis(x, at[:, None, None], axis=1))
        return self._matmul(last[:, 0], memory.head), memory._replace(keys=keys, values=values)

    def _parts(self, matrix: jax.Array) -> Parts:
        """Returns the parts of a matrix [..., inputs, outputs]."""
        if not self._is_transposed:
            return [matrix]
        starts = range(0, matrix.shape[-1], MOST_OUTPUTS)
        return [matrix.mT[..., start : start + MOST_OUTPUTS, :] for start in starts]

    def _matmul(self, x: jax.Array, parts: Parts) -> jax.Array:
        """Returns `x` [rows, inputs] times a matrix."""
        x = _computed_once(x) if self._is_transposed else x
        matrices = (from_bits(part).T if self._is_transposed else from_bits(part) for part in parts)
        return jnp.concatenate([x @ matrix for matrix in matrices], axis=1)

    def _output(self, layer: Any, parts: Parts, x: jax.Array) -> jax.Array:
        """Returns `layer(x)` for `x` [batch, new, ...], with `parts` in place of its kernel."""
        result = self._matmul(x.reshape(math.prod(x.shape[:2]), -1), parts)
        output = result.reshape(*x.shape[:2], *_sizes(layer.out_features))
        if layer.bias is not None:
            output += layer.bias[...]
        if isinstance(layer, AdaptedLinear | AdaptedLinearGeneral):
            output += low_rank_matmul(layer, x)
        return output


def _computed_once(x: jax.Array) -> jax.Array:
    """Returns `x` [rows, inputs] through a loop that does not run for finite numbers.

    XLA would else fuse the computation of `x` into a matmul, and repeat it for each output. It
    removes an `optimization_barrier` before it fuses, but no loop.
    """
    return jax.lax.while_loop(lambda x: jnp.isinf(x[0, 0]), lambda x: x * jnp.nan, x)


def _linear_layers(block: nnx.Module) -> dict[Any, Any]:
    nodes = nnx.iter_graph(block)
    return {path: node for path, node in nodes if isinstance(node, nnx.Linear | nnx.LinearGeneral)}


def _sizes(features: Any) -> tuple[int, ...]:
    return features if isinstance(features, tuple) else (features,)
