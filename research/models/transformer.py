"""A decoder-only transformer: GPT-2, Llama, or a combination, by configuration.

Vaswani et al. 2017, *Attention is all you need*, arXiv:1706.03762. The config selects later
improvements: pre-normalization and learned positions (GPT-2, Radford et al. 2019); rotary positions
(Su et al. 2021, arXiv:2104.09864); RMSNorm (Zhang and Sennrich 2019, arXiv:1910.07467); SwiGLU
(Shazeer 2020, arXiv:2002.05202); grouped-query attention (Ainslie et al. 2023, arXiv:2305.13245);
Llama (Touvron et al. 2023, arXiv:2302.13971).

    x = embed(tokens) (+ position)
    x = x + attention(norm(x));  x = x + mlp(norm(x))          for every layer
    logits = head(norm(x))

Layers are stacked: every parameter of a block has a leading `layers` dimension, and one `lax.scan`
runs all blocks. So the time to compile does not grow with depth.
"""

import math
import operator
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
from flax import nnx

from research.errors import UserError
from research.models.activation import activate
from research.models.attention import (
    Attention,
    RecentTokens,
    check_context,
    from_token_order,
    to_token_order,
    token_order,
    uses_ring,
)
from research.models.fusion import on_rows
from research.models.mixture import Mixture
from research.models.model import Extras, Model, dropout, uses_dropout
from research.models.normalization import build_norm, fold_scale, folds_scales, normalize
from research.models.packing import PackedTokens, positions_in, unpack
from research.models.products import dot_general_of
from research.models.specification import Specification
from research.models.transformer_config import TransformerConfig
from research.parallel.gather import gather_again_in_backward, gather_module, gather_parameter
from research.parallel.layout import constrain, is_split, num_parts
from research.parallel.lookup import take_rows
from research.parallel.mesh import platform
from research.parallel.saying import warn_once

Policy = Callable[..., bool]


def _and_attention(policy: Policy) -> Policy:
    """Returns a policy that also saves the result of cuDNN's attention, which is small."""

    def is_saved(primitive: Any, *arguments: Any, **parameters: Any) -> bool:
        is_attention = primitive.name.startswith("dot_product_attention_fwd")
        return is_attention or bool(policy(primitive, *arguments, **parameters))

    return is_saved


# A policy selects the results that the forward pass saves. The backward pass recomputes the others.
REMAT_POLICIES: dict[str, Policy] = {
    "full": jax.checkpoint_policies.nothing_saveable,
    "dots": _and_attention(jax.checkpoint_policies.dots_saveable),
    "dots_without_batch": _and_attention(jax.checkpoint_policies.dots_with_no_batch_dims_saveable),
}


class MLP(nnx.Module):
    """The MLP of a block: up-projection, activation (times a gate for swiglu), down-projection."""

    def __init__(self, config: TransformerConfig, rngs: nnx.Rngs):
        def up() -> nnx.Linear:
            return nnx.Linear(
                config.width,
                config.hidden_units,
                use_bias=config.bias,
                dtype=jnp.dtype(config.dtype),
                dot_general=dot_general_of(config),
                kernel_init=nnx.initializers.normal(config.initial_deviation),
                kernel_metadata={"axes": ("embed", "mlp")},
                bias_metadata={"axes": ("mlp",)},
                rngs=rngs,
            )

        self.up = up()
        self.gated = config.gated
        if self.gated:
            self.gate = up()
        self.down = nnx.Linear(
            config.hidden_units,
            config.width,
            use_bias=config.bias,
            dtype=jnp.dtype(config.dtype),
            dot_general=dot_general_of(config),
            kernel_init=nnx.initializers.normal(config.residual_deviation),
            kernel_metadata={"axes": ("mlp", "embed")},
            bias_metadata={"axes": (None,)},
            rngs=rngs,
        )
        self.activation, self.is_recomputed = config.activation, config.remat in REMAT_POLICIES

    def __call__(self, x: jax.Array) -> jax.Array:
        hidden = constrain(self.up(x), "batch", "sequence", "mlp")
        gate = constrain(self.gate(x), "batch", "sequence", "mlp") if self.gated else None
        return self.down(activate(self.activation, hidden, gate, self.is_recomputed))


class Block(nnx.Module):
    """One layer: attention and an MLP or mixture of experts, each added to the residual stream."""

    def __init__(self, config: TransformerConfig, rngs: nnx.Rngs):
        self.attention_norm = build_norm(config, rngs)
        self.attention = Attention(config, rngs)
        self.mlp_norm = build_norm(config, rngs)
        self.mlp = Mixture(config, rngs) if config.experts else MLP(config, rngs)
        if config.output_norms:
            self.attention_output_norm = build_norm(config, rngs)
            self.mlp_output_norm = build_norm(config, rngs)
        self.output_norms = config.output_norms
        self.dropout = config.dropout

    def __call__(
        self,
        x: jax.Array,
        keys: jax.Array | None,
        index: jax.Array,
        training: bool,
        recent: RecentTokens | None = None,
        documents: jax.Array | None = None,
    ) -> tuple[jax.Array, Extras]:
        """Returns `x` [batch, sequence, width] after layer number `index`, and its extras.

        `recent` are earlier tokens of the same texts, for generation. `documents` [batch, sequence]
        are the numbers of the tokens' documents.
        """
        attended = self.attention(normalize(self.attention_norm, x), index, recent, documents)
        if self.output_norms:
            attended = normalize(self.attention_output_norm, attended)
        x = on_rows(operator.add, x, dropout(attended, self.dropout, keys, 2 * index + 1))
        normed, extras = normalize(self.mlp_norm, x), Extras({}, {})
        if isinstance(self.mlp, Mixture):
            output, extras = self.mlp(normed, training=training)
        else:
            output = self.mlp(normed)
        if self.output_norms:
            output = normalize(self.mlp_output_norm, output)
        x = on_rows(operator.add, x, dropout(output, self.dropout, keys, 2 * index + 2))
        return constrain(x, "batch", "sequence", None), extras

    def with_folded_scales(self) -> "Block":
        """Returns a block with the same function, and the scales of its norms in its matrices."""
        block = nnx.clone(self)
        attention, mlp = block.attention, block.mlp
        fold_scale(block.attention_norm, (attention.query, attention.key, attention.value))
        if isinstance(mlp, MLP):
            fold_scale(block.mlp_norm, (mlp.up, mlp.gate) if mlp.gated else (mlp.up,))
        return block


class Transformer(Model):
    """A decoder-only transformer, in three parts: `embed`, `run` and `read`.

    A pipeline splits `run` into stages; the other two parts are small. If the mesh splits the
    sequence, all three parts use the token order of `arrange`.
    """

    splits = ("batch", "sequence")
    reads_packed_tokens = True

    def __init__(self, config: TransformerConfig, specification: Specification, rngs: nnx.Rngs):
        config.check(specification)
        self.config = config
        vocabulary = config.vocabulary_size or specification.outputs

        def table(rows: int, width: int, axes: tuple[str | None, ...]) -> nnx.Param:
            deviation = config.initial_deviation
            values = deviation * jax.random.normal(rngs.params(), (rows, width))
            return nnx.Param(values, axes=axes)

        self.embedding = table(vocabulary, config.width, ("vocab", "embed"))
        if config.positions == "learned":
            context = config.max_context or specification.shape[0]
            self.position = table(context, config.width, (None, "embed"))
        keys = jax.random.split(rngs.params(), config.layers)
        self.blocks = jax.vmap(lambda key: Block(config, nnx.Rngs(key)))(keys)  # [layers, ...] each
        self.final_norm = build_norm(config, rngs)
        if not config.tied_head:
            self.head = table(config.width, vocabulary, ("embed", "vocab"))

    def __call__(
        self, inputs: jax.Array, *, train: bool = False, keys: jax.Array | None = None
    ) -> jax.Array:
        """Returns float32 logits [batch, sequence, vocabulary] for tokens [batch, sequence].

        Raises UserError if the sequence is longer than the learned positions.
        """
        logits = self.forward(inputs, train=train, keys=keys)[0]
        return from_token_order(self.config, logits)

    def forward(
        self, inputs: jax.Array, *, train: bool = False, keys: jax.Array | None = None
    ) -> tuple[jax.Array, Extras]:
        """Returns the logits in the token order of `arrange`, and the extras of all layers."""
        x, extras = self.encode(inputs, keys if train else None)
        return self.read(x), extras

    def encode(self, tokens: jax.Array, keys: jax.Array | None) -> tuple[jax.Array, Extras]:
        """Returns the last layer's output, and the extras of all layers. Training has `keys`."""
        return self.run(self.embed(tokens, keys), keys, tokens=tokens)

    def arrange(self, targets: jax.Array) -> jax.Array:
        """Reorders `targets` to zig-zag order if attention uses a ring. No token is sent."""
        return to_token_order(self.config, targets)

    def check_mesh(self, specification: Specification) -> None:
        """Raises UserError if the mesh cannot split the sequence."""
        check_context(self.config, specification.shape[0])
        is_packed = "documents" in (specification.example or ())
        if is_packed and uses_ring(self.config, specification.shape[0]):
            warn_once(
                "ring attention lets packed conversations attend to each other: use "
                "--model.context-parallelism gather, or --data.pack False"
            )
        if self.config.experts and self.config.capacity_factor is not None and is_split("sequence"):
            raise UserError(
                f"--model.capacity-factor {self.config.capacity_factor} needs whole sequences, but "
                f"--mesh.context {num_parts('sequence')} splits them: use --model.capacity-factor "
                "None, which drops no token, or --mesh.context 1"
            )

    def embed(
        self,
        tokens: jax.Array | PackedTokens,
        keys: jax.Array | None = None,
        positions: jax.Array | None = None,
    ) -> jax.Array:
        """Returns the residual stream [batch, sequence, width] of `tokens` [batch, sequence].

        `positions` [batch, sequence] are those of the tokens (None: from 0 on).
        """
        tokens, documents = unpack(tokens, self.config.separator)
        x = take_rows(self._table(), self.arrange(tokens))
        if self.config.scale_embedding:
            x = x * jnp.asarray(math.sqrt(self.config.width), x.dtype)
        if positions is None and documents is not None:
            positions = self.arrange(positions_in(documents))
        if self.config.positions == "learned" and positions is not None:
            x = x + jnp.take(self.position[...], positions, axis=0, mode="clip").astype(x.dtype)
        elif self.config.positions == "learned":
            longest = self.position.shape[0]
            if tokens.shape[1] > longest:
                raise UserError(
                    f"the sequence has {tokens.shape[1]} tokens, but the model has only {longest} "
                    f"learned positions: use at most {longest} tokens, or --model.positions rotary"
                )
            table = gather_parameter(
                self.position[: tokens.shape[1]].astype(x.dtype), (None, "embed")
            )
            x = x + self.arrange(table[None])
        x = constrain(x, "batch", "sequence", None)
        return dropout(x, self.config.dropout, self._token_keys(keys, x), 0)

    def run(
        self,
        x: jax.Array,
        keys: jax.Array | None = None,
        first: int | jax.Array = 0,
        tokens: jax.Array | PackedTokens | None = None,
    ) -> tuple[jax.Array, Extras]:
        """Runs the blocks of this module on `x` [batch, sequence, width].

        `first` is the number of the module's first block in the whole model. `tokens` are those of
        `embed`, which show where documents begin. Also returns the sum of the layers' extras.
        """
        documents = None if tokens is None else unpack(tokens, self.config.separator)[1]
        training, keys = keys is not None, self._token_keys(keys, x)
        config = self.config

        def layer(x: jax.Array, block_and_index: tuple[Block, jax.Array]) -> tuple[jax.Array, Any]:
            block, index = block_and_index
            block, x = gather_module(block, x, config.dtype)
            block = block.with_folded_scales() if folds_scales() else block
            return block(x, keys, index, training, documents=documents)

        num_layers = jax.tree.leaves(self.blocks)[0].shape[0]
        unroll = min(config.unroll_on(platform()), num_layers)
        if config.remat in REMAT_POLICIES:
            # Without a loop between the two passes, XLA would reuse what should be recomputed.
            policy, has_no_loop = REMAT_POLICIES[config.remat], 2 * unroll > num_layers > 1
            layer = jax.checkpoint(layer, policy=policy, prevent_cse=has_no_loop)
        else:
            layer = gather_again_in_backward(layer)
        indexes = first + jnp.arange(num_layers)
        x, extras = jax.lax.scan(layer, x, (self.blocks, indexes), unroll=unroll)
        return x, jax.tree.map(lambda leaf: jnp.sum(leaf, axis=0), extras)

    def read(self, x: jax.Array) -> jax.Array:
        """Returns logits [batch, sequence, vocabulary] of the last layer's output.

        They are float32, but rounded to the type of the computation: with bfloat16, a GPU reads and
        writes half as much memory for the loss.
        """
        logits = jnp.matmul(*self.features_and_head(x)).astype(jnp.float32)
        return constrain(logits, "batch", "sequence", "vocab")

    def features_and_head(self, x: jax.Array) -> tuple[jax.Array, jax.Array]:
        """Returns the two factors of the logits: the normalized `x`, and [width, vocabulary]."""
        x = normalize(self.final_norm, x)
        if self.config.tied_head:
            return x, self._table().T
        return x, gather_parameter(self.head[...].astype(x.dtype), ("embed", "vocab"))

    def _token_keys(self, keys: jax.Array | None, x: jax.Array) -> jax.Array | None:
        """Returns a key for each token of `x`, [batch, sequence], from `keys` [batch].

        So the dropout of a token does not depend on the device that computes it.
        """
        if keys is None or not uses_dropout(self.config.dropout):
            return None
        order = token_order(self.config, x.shape[1])
        fold = jax.vmap(jax.vmap(jax.random.fold_in, (None, 0)), (0, None))
        return constrain(fold(keys, order), "batch", "sequence")

    def _table(self) -> jax.Array:
        # Gather whole rows: if `fsdp` split both their features and the batch, XLA would replicate
        # the activations.
        table = self.embedding[...].astype(jnp.dtype(self.config.dtype))
        return gather_parameter(table, ("vocab", "embed"))
