"""GPT-2 (Radford et al. 2019) in plain Flax, with its weights and a plain JAX loop.

The model has no annotation. Only the loop knows of Reigen, and only if it gets a mesh.
"""

from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import jax
import jax.numpy as jnp
import optax
from flax import nnx
from safetensors import safe_open

import research

Batch = dict[str, Any]  # inputs and targets, [batch, sequence] each
LayerNorm = partial(nnx.LayerNorm, epsilon=1e-5, use_fast_variance=False)


class Block(nnx.Module):
    """Causal attention and an MLP, each after a LayerNorm."""

    def __init__(self, width: int, heads: int, rngs: nnx.Rngs) -> None:
        self.heads = heads
        self.attention_norm = LayerNorm(width, rngs=rngs)
        self.query_key_value = nnx.Linear(width, 3 * width, rngs=rngs)
        self.output = nnx.Linear(width, width, rngs=rngs)
        self.mlp_norm = LayerNorm(width, rngs=rngs)
        self.up = nnx.Linear(width, 4 * width, rngs=rngs)
        self.down = nnx.Linear(4 * width, width, rngs=rngs)

    def __call__(self, x: jax.Array) -> jax.Array:
        parts = jnp.split(self.query_key_value(self.attention_norm(x)), 3, axis=-1)
        query, key, value = (part.reshape(*x.shape[:2], self.heads, -1) for part in parts)
        attended = jax.nn.dot_product_attention(query, key, value, is_causal=True)
        x += self.output(attended.reshape(x.shape))
        return x + self.down(nnx.gelu(self.up(self.mlp_norm(x))))


class GPT2(nnx.Module):
    """The model with 124 million parameters. Its head is the embedding."""

    def __init__(self, rngs: nnx.Rngs, layers: int = 12, width: int = 768, heads: int = 12) -> None:
        self.tokens = nnx.Embed(50_257, width, rngs=rngs)
        self.positions = nnx.Embed(1024, width, rngs=rngs)
        self.blocks = nnx.List([Block(width, heads, rngs) for _ in range(layers)])
        self.final_norm = LayerNorm(width, rngs=rngs)

    def __call__(self, tokens: jax.Array) -> jax.Array:
        x = self.tokens(tokens) + self.positions(jnp.arange(tokens.shape[1]))
        for block in self.blocks:
            x = block(x)
        return self.tokens.attend(self.final_norm(x))  # [batch, sequence, vocabulary]


STORED_NAMES = {
    "tokens": "wte",
    "positions": "wpe",
    "blocks": "h",
    "final_norm": "ln_f",
    "attention_norm": "ln_1",
    "query_key_value": "attn.c_attn",
    "output": "attn.c_proj",
    "mlp_norm": "ln_2",
    "up": "mlp.c_fc",
    "down": "mlp.c_proj",
    **dict.fromkeys(("embedding", "kernel", "scale"), "weight"),
}
"""Hugging Face's names for the parts of a parameter's path."""


def load(weights: Path) -> tuple[Callable[[Any, Batch], jax.Array], Any]:
    """Returns `loss(parameters, batch)`, and the parameters in a `model.safetensors`."""
    graph, shapes = nnx.split(nnx.eval_shape(lambda: GPT2(nnx.Rngs(0))))

    def loss(parameters: Any, batch: Batch) -> jax.Array:
        logits = nnx.merge(graph, parameters)(batch["inputs"])
        return optax.softmax_cross_entropy_with_integer_labels(logits, batch["targets"]).mean()

    with safe_open(weights, "numpy") as file:

        def read(path: tuple[Any, ...], _: Any) -> jax.Array:
            name = ".".join(STORED_NAMES.get(part.key, str(part.key)) for part in path)
            return jnp.asarray(file.get_tensor(name))

        return loss, jax.tree.map_with_path(read, nnx.to_pure_dict(shapes))


def train(weights: Path, batch: Batch, steps: int, **layout: Any) -> list[float]:
    """Returns the losses of so many steps on one batch, with the optimizer of `test_gpt2.cu`.

    `layout` goes to `research.shard`. Without it, the loop is plain JAX on one device.
    """
    loss, parameters = load(weights)
    optimizer = optax.chain(optax.clip_by_global_norm(1.0), optax.adam(1e-4, b2=0.95))
    if layout:
        sharded = research.shard(loss, parameters, batch, **layout)
        jit, value_and_grad = sharded.jit, sharded.value_and_grad
        parameters = sharded.place(parameters)
        state = sharded.init(optimizer.init, parameters)
    else:
        jit, value_and_grad, state = jax.jit, jax.value_and_grad(loss), optimizer.init(parameters)

    @partial(jit, donate_argnums=(0, 1))
    def step(parameters: Any, state: Any, batch: Batch) -> tuple[Any, Any, jax.Array]:
        value, gradients = value_and_grad(parameters, batch)
        updates, state = optimizer.update(gradients, state, parameters)
        return optax.apply_updates(parameters, updates), state, value

    losses = []
    for _ in range(steps):
        parameters, state, value = step(parameters, state, batch)
        losses.append(float(value))
    return losses
