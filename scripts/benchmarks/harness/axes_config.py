"""The model of `axes.py` in Flax, as a user would write it. $BENCHMARK_MODEL is mlp or gpt."""

import os
from dataclasses import dataclass
from typing import Any

import jax
import jax.numpy as jnp
from flax import nnx

import research
from harness.axes_arrays import CLASSES, HEADS, LAYERS, WIDTH, batch, matrix
from harness.turns_config import wait_for_turn

MODEL = os.environ["BENCHMARK_MODEL"]


def linear(rows: int, columns: int, layer: int, axes: Any = (None, None)) -> nnx.Linear:
    """Returns a layer with the weights that PyTorch gets too."""
    return nnx.Linear(
        rows,
        columns,
        kernel_init=lambda *_: jnp.asarray(matrix(rows, columns, layer)),
        kernel_metadata={"out_sharding": axes},
        rngs=nnx.Rngs(0),
    )


class Block(nnx.Module):
    """A residual MLP, in a GPT after causal attention."""

    def __init__(self, layer: int, rngs: nnx.Rngs):
        if MODEL == "gpt":
            self.before = nnx.LayerNorm(WIDTH, epsilon=1e-5, rngs=rngs)
            self.heads, self.mix = linear(WIDTH, 3 * WIDTH, layer), linear(WIDTH, WIDTH, layer)
        self.norm = nnx.LayerNorm(WIDTH, epsilon=1e-5, rngs=rngs)
        self.up = linear(WIDTH, 4 * WIDTH, layer, (None, "tensor"))
        self.down = linear(4 * WIDTH, WIDTH, layer, ("tensor", None))

    def __call__(self, x: jax.Array) -> jax.Array:
        if MODEL == "gpt":
            parts = self.heads(self.before(x)).reshape(*x.shape[:2], 3, HEADS, -1)
            attended = jax.nn.dot_product_attention(*jnp.unstack(parts, axis=2), is_causal=True)
            x += self.mix(attended.reshape(x.shape))
        return x + self.down(nnx.gelu(self.up(self.norm(x))))


@dataclass(frozen=True)
class Model:
    """Blocks and a head, in a GPT after an embedding."""

    def build(self, specification: Any, rngs: nnx.Rngs) -> nnx.Module:
        """Returns the module."""
        table = jnp.asarray(matrix(CLASSES, WIDTH, LAYERS + 1))
        embed = nnx.Embed(CLASSES, WIDTH, embedding_init=lambda *_: table, rngs=rngs)
        blocks = research.layers.Blocks([Block(layer, rngs) for layer in range(LAYERS)])
        head = linear(WIDTH, specification.outputs, LAYERS)
        return nnx.Sequential(*[embed] * (MODEL == "gpt"), blocks, head)


rows = batch(MODEL)
others = rows[0][:, ::-1], rows[1]  # a run refuses to validate on its training examples
experiment = research.Experiment(
    model=Model(),
    data=research.ArraysConfig(train=rows, validation=others, test=others, batch=len(rows[0])),
    optimizer=research.AdamW(learning_rate=1e-4, schedule="constant", clip=None),
    callbacks=(wait_for_turn,),
)
