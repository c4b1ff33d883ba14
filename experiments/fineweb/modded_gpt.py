"""The model of modded-nanogpt's optimization benchmark (Jordan et al. 2026), in plain Flax.

It differs from GPT-2 in these ways:

- RMSNorm replaces LayerNorm, and also normalizes the embedding, the queries and the keys.
- Rotary positions turn half of each head, with frequencies from 1 down to 1/1024.
- Attention scores have the factor 0.12, and the MLP's activation is ReLU².
- The head has its own weights, and its logits z become 15·z / √(z² + 15²).
- The head, and the last layers of attention and MLP, begin at zero.
"""

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any, Literal

import jax
import jax.numpy as jnp
import numpy as np
from flax import nnx

from research import PositiveInt
from research.errors import UserError
from research.models import Specification
from research.parallel.spmd.mesh import platform

EPSILON = float(np.finfo(np.float32).eps)  # PyTorch's default in RMSNorm
SCORE_FACTOR, LOGIT_LIMIT, LOWEST_FREQUENCY = 0.12, 15.0, 1 / 1024
RANDOM = nnx.initializers.variance_scaling(0.33, "fan_in", "normal")
ZERO = nnx.initializers.zeros


@dataclass(frozen=True)
class ModdedGPT:
    """Settings of the model."""

    layers: PositiveInt = 12
    """Number of blocks."""
    width: PositiveInt = 768
    """Width of the residual stream."""
    head_dim: PositiveInt = 128
    """Width of one attention head."""
    dtype: Literal["float32", "bfloat16"] = "bfloat16"
    """Type of the computation. Parameters are always float32."""
    attention: Literal["auto", "xla", "cudnn"] = "auto"
    """Implementation of attention (auto: cudnn for bfloat16 on a GPU, from the A100 on)."""
    initialize: Callable[..., Any] | None = None
    """Function of the module and its `nnx.Rngs` that assigns other initial weights."""

    def build(self, specification: Specification, rngs: nnx.Rngs) -> "Network":
        if self.width % self.head_dim or self.head_dim % 4:
            raise UserError(
                f"--model.head-dim is {self.head_dim}, but must be a multiple of 4 that divides "
                f"--model.width {self.width}: change one of them"
            )
        network = Network(self, specification.outputs, rngs)
        if self.initialize is not None:
            self.initialize(network, rngs)
        return network


def normalized(x: jax.Array) -> jax.Array:
    """Returns `x` divided by its root mean square along the last axis, in float32."""
    x = x.astype(jnp.float32)
    return x * jax.lax.rsqrt(jnp.mean(x * x, axis=-1, keepdims=True) + EPSILON)


def with_positions(x: jax.Array) -> jax.Array:
    """Returns heads [batch, sequence, heads, head_dim], each turned by its position."""
    quarter = x.shape[-1] // 4
    frequencies = np.pad(np.geomspace(1, LOWEST_FREQUENCY, quarter), (0, quarter))
    angles = np.arange(x.shape[1])[:, None, None] * frequencies  # [sequence, 1, head_dim / 2]
    cos, sin = np.float32(np.cos(angles)), np.float32(np.sin(angles))
    first, second = jnp.split(x, 2, axis=-1)
    return jnp.concatenate([cos * first + sin * second, cos * second - sin * first], axis=-1)


class Block(nnx.Module):
    """Causal attention and an MLP."""

    def __init__(self, config: ModdedGPT, rngs: nnx.Rngs) -> None:
        self.config, width = config, config.width
        linear = partial(nnx.Linear, kernel_init=RANDOM, dtype=config.dtype, rngs=rngs)
        norm = partial(nnx.RMSNorm, width, epsilon=EPSILON, dtype=config.dtype, rngs=rngs)
        self.attention_norm, self.mlp_norm = norm(), norm()
        self.query, self.key, self.value = (linear(width, width) for _ in range(3))
        self.output = linear(width, width, kernel_init=ZERO)
        self.up = linear(width, 4 * width)
        self.down = linear(4 * width, width, kernel_init=ZERO)

    def __call__(self, x: jax.Array) -> jax.Array:
        x += self.output(self.attend(self.attention_norm(x)))
        return x + self.down(jnp.square(nnx.relu(self.up(self.mlp_norm(x)))))

    def attend(self, x: jax.Array) -> jax.Array:
        heads = (*x.shape[:2], -1, self.config.head_dim)
        query, key = (
            with_positions(normalized(layer(x).reshape(heads))).astype(x.dtype)
            for layer in (self.query, self.key)
        )
        kernel: Any = self.config.attention
        if kernel == "auto":
            kernel = "cudnn" if platform() == "gpu" and x.dtype == jnp.bfloat16 else "xla"
        attend = partial(jax.nn.dot_product_attention, is_causal=True, implementation=kernel)
        return attend(query, key, self.value(x).reshape(heads), scale=SCORE_FACTOR).reshape(x.shape)


class Network(nnx.Module):
    """Maps tokens [batch, sequence] to float32 logits [batch, sequence, vocabulary]."""

    def __init__(self, config: ModdedGPT, vocabulary: int, rngs: nnx.Rngs) -> None:
        width, dtype = config.width, config.dtype
        norm = partial(nnx.RMSNorm, width, epsilon=EPSILON, dtype=dtype, rngs=rngs)
        unit_normal = nnx.initializers.normal(1.0)
        self.embedding = nnx.Embed(vocabulary, width, embedding_init=unit_normal, rngs=rngs)
        self.embedding_norm, self.final_norm = norm(), norm()
        self.blocks = nnx.List([Block(config, rngs) for _ in range(config.layers)])
        self.head = nnx.Linear(width, vocabulary, kernel_init=ZERO, dtype=dtype, rngs=rngs)

    def __call__(self, tokens: jax.Array) -> jax.Array:
        x = self.embedding_norm(self.embedding(tokens))
        for block in self.blocks:
            x = block(x)
        logits = self.head(self.final_norm(x)).astype(jnp.float32)
        return LOGIT_LIMIT * logits * jax.lax.rsqrt(logits * logits + LOGIT_LIMIT**2)
