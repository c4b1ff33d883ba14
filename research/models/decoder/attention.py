"""Causal self-attention, also over a sequence that is split over devices.

Vaswani et al. 2017, arXiv:1706.03762; grouped queries: Ainslie et al. 2023, arXiv:2305.13245;
rotary positions: Su et al. 2021, arXiv:2104.09864.

`Attention.attend` is plain JAX. It gets its kernel from the rewrite that every model gets, also
after you change it: cuDNN's on GPUs, splash on TPUs, or else XLA's. That rewrite also divides it
over `context`.

Only a ring is the layer's own choice (Liu et al. 2023, arXiv:2310.01889). Keys and values then
travel from device to device, and the tokens are in zig-zag order. It refuses a changed `attend`.
"""

import math
from functools import partial

import jax
import jax.numpy as jnp
import numpy as np
from flax import nnx
from jax.ad_checkpoint import checkpoint_name

from research.base.configuration import multiples_near
from research.errors import UserError
from research.hosts.group.log import warn_of_cost
from research.models.decoder.config import HIGH_FREQUENCY, LOW_FREQUENCY, TransformerSettings
from research.models.decoder.matmuls import dot_general_of
from research.models.kernels.elementwise import apply_layer
from research.models.kernels.plain_attention import is_plain_and_causal, plain_attention
from research.models.model import positions_in
from research.parallel.kernels.attention_choice import (
    NAMES,
    Obstacle,
    refusal,
)
from research.parallel.kernels.blockwise_attention import LONGEST_WHOLE
from research.parallel.kernels.sharded_attention import (
    heads_for_all_devices,
    ring_attention,
    zigzag,
)
from research.parallel.layer_stacks.remat import ATTENDED
from research.parallel.rewrites.attention.replacement import asking_for
from research.parallel.rewrites.patterns import AS_WRITTEN
from research.parallel.spmd.layout import constrain, num_parts
from research.parallel.spmd.mesh import platform
from research.parallel.spmd.sequence_parallel import can_split


def uses_ring(config: TransformerSettings, length: int) -> bool:
    """Returns whether the current mesh computes attention over `length` tokens in a ring."""
    parts = num_parts("sequence")
    return parts > 1 and config.context_method(platform()) == "ring" and length % (2 * parts) == 0


def token_order(config: TransformerSettings, length: int) -> jax.Array:
    """Returns the positions of `length` tokens in the order that the layers use, int32 [length]."""
    if uses_ring(config, length):
        return jnp.asarray(zigzag(length, num_parts("sequence")))
    return jnp.arange(length)


def to_token_order(config: TransformerSettings, x: jax.Array) -> jax.Array:
    """Reorders `x` [batch, sequence, ...] from increasing positions to `token_order`."""
    if not uses_ring(config, x.shape[1]):
        return x
    return _permute(x, zigzag(x.shape[1], num_parts("sequence")))


def from_token_order(config: TransformerSettings, x: jax.Array) -> jax.Array:
    """Reorders `x` [batch, sequence, ...] from `token_order` to increasing positions."""
    if not uses_ring(config, x.shape[1]):
        return x
    return _permute(x, np.argsort(zigzag(x.shape[1], num_parts("sequence"))))


def _permute(x: jax.Array, order: np.ndarray) -> jax.Array:
    return jnp.asarray(x).at[:, order].get(unique_indices=True)


def check_context(config: TransformerSettings, length: int) -> None:
    """Raises UserError if the current mesh cannot split attention to `length` tokens."""
    parts = num_parts("sequence")
    is_ring = parts > 1 and config.context_method(platform()) == "ring"
    halves = 2 if is_ring else 1
    chunks = halves * parts
    if config.sequence_parallel and num_parts("heads") > 1 and not can_split(length):
        devices = parts * num_parts("heads")
        raise UserError(
            f"--model.sequence-parallel True cannot divide {length} tokens over context × tensor = "
            f"{devices}: use --data.context {multiples_near(length, devices)}, or turn it off"
        )
    if is_ring and config.attention in NAMES:
        reason = f"needs whole sequences, but a ring over --mesh.context {parts} splits them"
        raise refusal(config.attention, Obstacle(reason, "--model.context-parallelism all_to_all"))
    if parts == 1 or length % chunks == 0:
        return
    smaller = math.gcd(parts, length // halves if length % halves == 0 else 1)
    product = f"{parts} × 2 chunks = {chunks}" if halves == 2 else f"{parts}"
    raise UserError(
        f"context {product} does not divide the sequence of {length} tokens: use --data.context "
        f"{multiples_near(length, chunks)}, or --mesh.context {smaller}"
    )


class Attention(nnx.Module):
    """Causal self-attention with grouped queries."""

    is_causal = True

    def __init__(self, config: TransformerSettings, rngs: nnx.Rngs):
        heads = config.heads
        head_dim = config.size_of_head
        key_value_heads = config.key_value_heads or heads

        def projection(heads: int, name: str) -> nnx.LinearGeneral:
            return nnx.LinearGeneral(
                config.width,
                (heads, head_dim),
                use_bias=config.has_biases,
                dtype=jnp.dtype(config.dtype),
                dot_general=dot_general_of(config),
                kernel_init=nnx.initializers.normal(config.initial_deviation),
                kernel_metadata={"axes": ("embed", name, "head_dim")},
                bias_metadata={"axes": (name, "head_dim")},
                rngs=rngs,
            )

        self.query = projection(heads, "heads")
        self.key = projection(key_value_heads, "key_value_heads")
        self.value = projection(key_value_heads, "key_value_heads")
        self.output = nnx.LinearGeneral(
            (heads, head_dim),
            config.width,
            axis=(-2, -1),
            use_bias=config.bias,
            dtype=jnp.dtype(config.dtype),
            dot_general=dot_general_of(config),
            kernel_init=nnx.initializers.normal(config.residual_deviation),
            kernel_metadata={"axes": ("heads", "head_dim", "embed")},
            bias_metadata={"axes": (None,)},
            rngs=rngs,
        )
        if config.query_key_norm:
            self.query_norm, self.key_norm = (
                nnx.RMSNorm(
                    head_dim,
                    epsilon=config.epsilon,
                    dtype=jnp.dtype(config.dtype),
                    scale_metadata={"axes": (None,)},
                    rngs=rngs,
                )
                for _ in range(2)
            )
        self.config = config

    def __call__(
        self,
        x: jax.Array,
        layer: int | jax.Array = 0,
        documents: jax.Array | None = None,
        mask: jax.Array | None = None,
    ) -> jax.Array:
        """Returns the output of attention for `x` [batch, sequence, width] in layer `layer`.

        With `documents` [batch, sequence], a token attends only to tokens of the same document.
        `mask` [batch or 1, 1, queries, keys] is false for further keys that a query must not see.
        """
        # [batch, sequence, width] -> [batch, sequence, heads, head_dim]
        query = constrain(apply_layer(self.query, x), "batch", "sequence", "heads", None)
        key = constrain(apply_layer(self.key, x), "batch", "sequence", "key_value_heads", None)
        value = constrain(apply_layer(self.value, x), "batch", "sequence", "key_value_heads", None)
        if self.config.query_key_norm:
            query, key = self.query_norm(query), self.key_norm(key)
        if self.config.positions == "rotary":
            positions = token_order(self.config, x.shape[1])
            frequencies = rotary_frequencies(self.config, layer)
            query = rotate(query, positions, frequencies)
            key = rotate(key, positions, frequencies)
        attended = self._attend_on_mesh(query, key, value, layer, documents, mask)
        return apply_layer(self.output, constrain(attended, "batch", "sequence", "heads", None))

    def attend(
        self,
        window: int | None,
        query: jax.Array,
        key: jax.Array,
        value: jax.Array,
        has_no_window: jax.Array | None,
        documents: jax.Array | None,
        mask: jax.Array | None,
    ) -> jax.Array:
        """Returns the attention of whole arrays [batch, sequence, heads, head_dim], in plain JAX.

        `has_no_window` is a scalar that switches the `window` off, if only some layers have it.
        """
        mask_inputs = has_no_window, documents, mask
        return plain_attention(self.is_causal, window, query, key, value, *mask_inputs)

    def _attend_on_mesh(
        self,
        query: jax.Array,
        key: jax.Array,
        value: jax.Array,
        layer: int | jax.Array,
        documents: jax.Array | None,
        mask: jax.Array | None,
    ) -> jax.Array:
        config = self.config
        parts = num_parts("sequence")
        batch, length = query.shape[:2]
        if uses_ring(config, length):
            self._check_ring(query, key, value, layer, documents)
            if config.fuses_attention(platform()):
                warn_of_cost(
                    "a ring has no flash attention, and takes several times as long: use "
                    "--model.context-parallelism auto, or accept it with --model.attention xla"
                )
            key, value = heads_for_all_devices(key), heads_for_all_devices(value)
            earliest = self._earliest(batch, length, layer, documents)
            with jax.named_scope(AS_WRITTEN):
                return ring_attention(query, key, value, parts, earliest)

        def attend(window: int | None, has_no_window: jax.Array | None = None) -> jax.Array:
            arrays = query, key, value, has_no_window, documents, mask
            run = asking_for(config.attention, partial(self.attend, window))
            if config.remat == "attention" and length <= LONGEST_WHOLE:
                return checkpoint_name(jax.checkpoint(run)(*arrays), ATTENDED)
            return run(*arrays)

        if config.window is None or config.window >= length:
            return attend(None)
        if config.full_attention_every is None:
            return attend(config.window)
        if platform() == "tpu":  # splash attention takes a window, but no mask
            branches = partial(attend, None), partial(attend, config.window)
            return jax.lax.cond(sees_all(config, layer), *branches)
        return attend(config.window, sees_all(config, layer))

    def _check_ring(
        self,
        query: jax.Array,
        key: jax.Array,
        value: jax.Array,
        layer: int | jax.Array,
        documents: jax.Array | None,
    ) -> None:
        """Raises UserError if a copy or a subclass has changed `attend`. A ring ignores it."""
        config = self.config
        has_no_window = None if config.full_attention_every is None else sees_all(config, layer)
        arrays = query, key, value, has_no_window, documents, None
        if not is_plain_and_causal(self.attend, config.window, *arrays):
            raise UserError(
                "a ring over --mesh.context has its own attention, and would ignore your change of "
                "`attend`: use --model.context-parallelism all_to_all"
            )

    def _earliest(
        self, batch: int, length: int, layer: int | jax.Array, documents: jax.Array | None
    ) -> jax.Array | None:
        """Returns the first position that each token sees, [batch, sequence] in the token order of
        the layers (None: position 0 for all)."""
        window = self.config.window
        positions = jnp.arange(length)
        if documents is None and window is None:
            return None
        reach = positions if documents is None else positions_in(documents)
        if window is not None:
            reach = jnp.where(sees_all(self.config, layer), reach, jnp.minimum(reach, window - 1))
        return to_token_order(self.config, jnp.broadcast_to(positions - reach, (batch, length)))


def sees_all(config: TransformerSettings, layer: int | jax.Array) -> jax.Array:
    """Returns whether `layer` attends to all tokens in spite of a window, [] bool."""
    period = config.full_attention_every or config.layers + 1
    return jnp.asarray((layer + 1) % period == 0)


def rotary_frequencies(config: TransformerSettings, layer: int | jax.Array = 0) -> jax.Array:
    """Returns the angle per token of each feature pair of a head, [head_dim/2].

    Pair i turns by theta^(-2i/head_dim) (Su et al. 2021, eq. 15). With a `rope_factor`, it turns
    more slowly by this factor. In Llama 3, this is true for pairs that turn less than once over the
    trained context, and those that turn 4 times or more keep their frequency.
    """
    half = config.size_of_head // 2
    exponents = -np.arange(half) / half
    turning = config.rope_theta**exponents
    kept = np.zeros(half)  # the share of each frequency that is not slowed
    if config.rope_trained_context is not None:
        turns = config.rope_trained_context * turning / (2 * np.pi)
        kept = np.clip((turns - LOW_FREQUENCY) / (HIGH_FREQUENCY - LOW_FREQUENCY), 0, 1)
    frequencies = jnp.asarray(turning * (kept + (1 - kept) / config.rope_factor), jnp.float32)
    if config.window is None or config.local_rope_theta is None:
        return frequencies
    local = jnp.asarray(config.local_rope_theta**exponents, jnp.float32)
    return jnp.where(sees_all(config, layer), frequencies, local)


def rotate(x: jax.Array, positions: jax.Array, frequencies: jax.Array) -> jax.Array:
    """Applies rotary position embeddings to `x` [batch, sequence, heads, head_dim].

    The feature pair (i, i + head_dim/2) of a token at position p is rotated by the angle
    p · frequencies[i] (Su et al. 2021, eq. 34). `positions` [sequence] or [batch, sequence] has the
    position of each token. As in Llama, a pair has one feature from each half.
    """
    angle = positions.astype(jnp.float32)[..., None] * frequencies  # [..., sequence, head_dim/2]
    cosine, sine = jnp.cos(angle)[..., None, :], jnp.sin(angle)[..., None, :]
    first, second = jnp.split(x.astype(jnp.float32), 2, axis=-1)
    rotated = jnp.concatenate(
        [first * cosine - second * sine, second * cosine + first * sine], axis=-1
    )
    return rotated.astype(x.dtype)
