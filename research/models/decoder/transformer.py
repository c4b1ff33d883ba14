"""A decoder-only transformer: GPT-2, Llama, or a combination, by configuration.

Vaswani et al. 2017, *Attention is all you need*, arXiv:1706.03762. The config selects later
improvements: pre-normalization and learned positions (GPT-2, Radford et al. 2019); rotary positions
(Su et al. 2021, arXiv:2104.09864); RMSNorm (Zhang and Sennrich 2019, arXiv:1910.07467); SwiGLU
(Shazeer 2020, arXiv:2002.05202); grouped-query attention (Ainslie et al. 2023, arXiv:2305.13245);
Llama (Touvron et al. 2023, arXiv:2302.13971).

    x = embed(tokens) (+ position)
    x = x + attention(norm(x));  x = x + mlp(norm(x))          for every layer
    logits = head(norm(x))

`Blocks` stacks the layers: every parameter of a block has a leading `layers` dimension.

LayerNorm: Ba et al. 2016, arXiv:1607.06450. RMSNorm: Zhang and Sennrich 2019, arXiv:1910.07467.

    y = γ · (x - μ) / σ + β        RMSNorm has μ = β = 0

The embeddings are tables of tokens and positions, and the head turns features into logits. A mesh
can split the rows and the features of a table, as its annotation says. The functions here gather
the features where they are used, after the conversion to `dtype`.
"""

import copy
import math
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial, wraps
from typing import ClassVar

import jax
import jax.numpy as jnp
from flax import nnx
from jax.typing import DTypeLike

from research.errors import UserError
from research.models.decoder.attention import (
    Attention,
    check_context,
    from_token_order,
    to_token_order,
    token_order,
)
from research.models.decoder.config import TransformerSettings
from research.models.decoder.matmuls import dot_general_of, mark_float8_weights
from research.models.decoder.mixture import Mixture, check_capacity
from research.models.frozen import is_frozen
from research.models.kernels.elementwise import (
    activate,
    add_bias,
    apply_layer,
    compute_again_in_backward,
)
from research.models.model import (
    Extras,
    Model,
    PackedTokens,
    collect_extras,
    dropout,
    positions_in,
    unpack,
    uses_dropout,
)
from research.models.specification import Specification
from research.models.stacks.blocks import Blocks, LayerNumber, change_settings
from research.parallel.kernels.embedding_lookup import take_rows
from research.parallel.layer_stacks.remat import REMAT_POLICIES, all_among
from research.parallel.rewrites.precision import mean_of_head
from research.parallel.spmd.fsdp import are_whole, gather_parameter
from research.parallel.spmd.layout import constrain, is_split
from research.parallel.spmd.mesh import platform
from research.parallel.spmd.sequence_parallel import (
    can_split,
    gather_tokens,
    run_split,
    scatter_tokens,
)

Norm = nnx.LayerNorm | nnx.RMSNorm
BlockCall = Callable[..., tuple[jax.Array, Extras]]


@dataclass(frozen=True)
class TransformerConfig(TransformerSettings):
    """A decoder-only transformer. The defaults are GPT-2's architecture without biases.

    Example:
        >>> import numpy as np
        >>> from flax import nnx
        >>> from research.models import Specification, TransformerConfig
        >>> config = TransformerConfig(layers=2, width=32, heads=4, positions="rotary")
        >>> model = config.build(Specification((16,), outputs=256), nnx.Rngs(0))
        >>> model(np.zeros((2, 16), int)).shape  # [sequences, tokens, vocabulary]
        (2, 16, 256)
    """

    def build(self, specification: Specification, rngs: nnx.Rngs) -> "Transformer":
        """Returns the model, with parameters initialized from `rngs`.

        Raises UserError if the sizes do not fit each other.
        """
        return Transformer(self, specification, rngs)


def build_norm(config: TransformerConfig, rngs: nnx.Rngs) -> Norm:
    """Returns the normalization that `config` selects."""
    # The dimension has the name None, so that the stacked parameter can be split over layers.
    unsplit = {"axes": (None,)}
    dtype = jnp.dtype(config.dtype)
    if config.normalization == "rms":
        return nnx.RMSNorm(
            config.width, epsilon=config.epsilon, dtype=dtype, scale_metadata=unsplit, rngs=rngs
        )
    return nnx.LayerNorm(
        config.width,
        epsilon=config.epsilon,
        dtype=dtype,
        use_bias=config.bias,
        scale_metadata=unsplit,
        bias_metadata=unsplit,
        rngs=rngs,
    )


def normalize(norm: Norm, x: jax.Array) -> jax.Array:
    """Returns `norm(x)` for `x` [batch, sequence, width]."""
    if platform() == "gpu":
        # XLA makes a single kernel of this form, which subtracts the mean before it squares.
        norm = copy.copy(norm)
        vars(norm).update(use_fast_variance=False)  # Flax refuses an assignment in an inner trace
    return compute_again_in_backward(type(norm).__call__, x.shape[1])(norm, x)


def fold_scale[Layer: nnx.Module](norm: Norm, module: Layer, *names: str) -> tuple[Norm, Layer]:
    """Returns `norm` without γ, and `module` with γ in its layers `names`, which read the norm.

    (γ · x)·W equals x·(γ · W). The gradient of γ then follows from that of the matrices, without a
    pass over all tokens. This pays only on GPUs that store whole matrices. A norm with β, experts,
    frozen layers and layers with adapters stay as they are.

    Without this, a step of a GPT-2 on H100s takes 2 % more time and 12 % more memory by estimate.
    """
    names = tuple(name for name in names if hasattr(module, name))
    are_plain = all(
        type(getattr(module, name)) in (nnx.Linear, nnx.LinearGeneral) for name in names
    )
    pays = platform() == "gpu" and not (is_split("embed") or is_split("heads") or are_whole())
    if not (pays and are_plain) or norm.scale is None or getattr(norm, "bias", None) is not None:
        return norm, module
    if any(is_frozen(None, getattr(module, name).kernel) for name in names):
        return norm, module
    scale = norm.scale[...]
    norm, module = nnx.clone((norm, module))
    for name in names:
        kernel = getattr(module, name).kernel
        kernel[...] *= jnp.expand_dims(scale, range(1, kernel.ndim))
    norm.scale = None
    return norm, module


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
        self.activation = config.activation
        self.is_recomputed = all_among(config.remat, REMAT_POLICIES)

    def __call__(self, x: jax.Array, training: bool = False) -> jax.Array:
        """Returns the output [batch, sequence, width]. Only a `Mixture` depends on `training`."""
        hidden = constrain(apply_layer(self.up, x), "batch", "sequence", "mlp")
        gate = None
        if self.gated:
            gate = constrain(apply_layer(self.gate, x), "batch", "sequence", "mlp")
        hidden = activate(self.activation, hidden, gate, self.is_recomputed, x.shape[1])
        return apply_layer(self.down, hidden)


def whole(parameter: nnx.Variable, dtype: DTypeLike, rows: int | None = None) -> jax.Array:
    """Returns the first `rows` of a parameter (None: all) as an array of `dtype`, with whole rows.

    If `fsdp` split both the features of a table and the batch, XLA would replicate the activations.
    """
    array = parameter[...] if rows is None else parameter[:rows]
    axes = parameter.get_metadata("axes", None)
    return gather_parameter(array.astype(dtype), axes) if axes else array.astype(dtype)


def embed_tokens(table: nnx.Variable, tokens: jax.Array, dtype: DTypeLike) -> jax.Array:
    """Returns the rows [batch, sequence, width] of `table` [vocabulary, width] at `tokens`.

    With `--mesh.tensor`, each device looks up the tokens of its own part of the vocabulary.
    """
    if jnp.issubdtype(tokens.dtype, jnp.floating):
        raise UserError(
            f"the inputs are {tokens.dtype}, which are no tokens of a vocabulary: encode your "
            "texts as integers, or choose another --model"
        )
    return take_rows(whole(table, dtype), tokens)


def embed_positions(table: nnx.Variable, positions: jax.Array | int, dtype: DTypeLike) -> jax.Array:
    """Returns the rows of `table` [context, width] at `positions` [batch, sequence]. For a number,
    it returns that many first rows, [1, sequence, width].

    Raises UserError if the table has fewer rows than this number.
    """
    if not isinstance(positions, int):
        return jnp.take(table[...], positions, axis=0, mode="clip").astype(dtype)
    if positions > (longest := table.shape[0]):
        raise UserError(
            f"the sequence has {positions} tokens, but the model has only {longest} "
            f"learned positions: use at most {longest} tokens, or --model.positions rotary"
        )
    return whole(table, dtype, rows=positions)[None]


def head_matrix(table: nnx.Variable, dtype: DTypeLike, tied: bool = False) -> jax.Array:
    """Returns the matrix [width, vocabulary] of a head. A `tied` table is that of the tokens."""
    return whole(table, dtype).T if tied else whole(table, dtype)


class Branch:
    """The attention or the MLP of a `block`, from the residual stream to what is added to it.

        norm → gather tokens → layer → scatter tokens → output norm → dropout

    Tokens are gathered and scattered only with sequence parallelism.
    """

    READERS: ClassVar = {"attention": ("query", "key", "value"), "mlp": ("up", "gate")}
    """The linear layers that read the norm."""

    def __init__(self, block: "Block", name: str, keys: jax.Array | None, site: jax.Array):
        """`name` is attention or mlp. `site` is the number of its dropout in the model."""
        norm = getattr(block, f"{name}_norm")
        self.norm, self.layer = fold_scale(norm, getattr(block, name), *self.READERS[name])
        self.output_norm = getattr(block, f"{name}_output_norm", None)
        self.dropout = partial(dropout, rate=block.dropout, keys=keys, layer=site)
        self.extras = Extras({}, {})
        """The router's losses and statistics, after the call of a mixture."""

    def __call__(self, x: jax.Array, *arguments: object) -> jax.Array:
        """Returns the update of `x` [batch, sequence, width]. The layer gets the `arguments`."""
        output = self.layer(gather_tokens(normalize(self.norm, x)), *arguments)
        if isinstance(self.layer, Mixture):
            output, self.extras = output
        output = scatter_tokens(output)
        if self.output_norm is not None:
            output = normalize(self.output_norm, output)
        return self.dropout(output)


def with_sequence_parallelism(call: BlockCall) -> BlockCall:
    """Returns the `call` of a block, which runs on split tokens if the block's settings say so."""

    @wraps(call)
    def split(
        block: "Block",
        x: jax.Array,
        keys: jax.Array | None,
        index: jax.Array,
        training: bool,
        documents: jax.Array | None = None,
    ) -> tuple[jax.Array, Extras]:
        def layer(
            x: jax.Array, keys: jax.Array | None, documents: jax.Array | None
        ) -> tuple[jax.Array, Extras]:
            return call(block, x, keys, index, training, documents)

        if block.sequence_parallel and can_split(x.shape[1]):
            return run_split(layer, x, keys, documents)
        return layer(x, keys, documents)

    return split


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
        self.dropout = config.dropout
        self.sequence_parallel = config.sequence_parallel
        if config.products == "float8":
            mark_float8_weights(self)

    @with_sequence_parallelism
    def __call__(
        self,
        x: jax.Array,
        keys: jax.Array | None,
        index: jax.Array,
        training: bool,
        documents: jax.Array | None = None,
    ) -> tuple[jax.Array, Extras]:
        """Returns `x` [batch, sequence, width] after layer number `index`, and its extras.

        `documents` [batch, sequence] are the numbers of the tokens' documents.
        """
        attention = Branch(self, "attention", keys, 2 * index + 1)
        mlp = Branch(self, "mlp", keys, 2 * index + 2)

        with jax.named_scope("attention"):
            x = x + attention(x, index, documents)
        with jax.named_scope("mlp"):
            x = x + mlp(x, training)
        return x, mlp.extras


class Transformer(Model):
    """A decoder-only transformer, in three parts: `embed`, `run` and `read`.

    If the mesh splits the sequence, all three parts use the token order of `arrange`.
    """

    splits = ("batch", "sequence")
    reads_packed_tokens = True
    takes_rewrites = True
    takes_narrow_weights = True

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
        self.blocks = Blocks(
            jax.vmap(lambda key: Block(config, nnx.Rngs(key)))(keys),
            remat=config.remat,
            unroll=config.unroll,
            dtype=config.dtype,
        )
        change_settings(self.blocks, sequence_parallel=config.sequence_parallel)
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

    def logits_on_device(self) -> int:
        """Returns --model.max-logits, above which the rewrite of the head makes chunks."""
        return self.config.max_logits

    def check_mesh(self, specification: Specification) -> None:
        """Raises UserError if the mesh cannot split the sequence."""
        check_context(self.config, specification.shape[0])
        check_capacity(self.config)

    def embed(
        self,
        tokens: jax.Array | PackedTokens,
        keys: jax.Array | None = None,
        positions: jax.Array | None = None,
    ) -> jax.Array:
        """Returns the residual stream [batch, sequence, width] of `tokens` [batch, sequence].

        `positions` [batch, sequence] are those of the tokens (None: from 0 on).
        """
        if positions is None:
            positions = self._positions_in_documents(tokens)
        tokens, _ = unpack(tokens, None)
        with jax.named_scope("embedding"):
            x = embed_tokens(self.embedding, self.arrange(tokens), self.config.dtype)
        if self.config.padding is not None:
            is_padding = self.arrange(tokens) == self.config.padding
            x = jnp.where(is_padding[..., None], jax.lax.stop_gradient(x), x)
        if self.config.scale_embedding:
            x = x * jnp.asarray(math.sqrt(self.config.width), x.dtype)
        if self.config.positions == "learned" and positions is not None:
            x = x + embed_positions(self.position, positions, x.dtype)
        elif self.config.positions == "learned":
            x = add_bias(x, self.arrange(embed_positions(self.position, tokens.shape[1], x.dtype)))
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
        training = keys is not None
        keys = self._token_keys(keys, x)
        with collect_extras() as collector:
            x = self.blocks(x, keys, LayerNumber(first), training, documents=documents)
        return constrain(x, "batch", "sequence", None), collector.extras

    def read(self, x: jax.Array) -> jax.Array:
        """Returns logits [batch, sequence, vocabulary] of the last layer's output.

        They are float32, but rounded to the type of the computation: with bfloat16, a GPU reads and
        writes half as much memory for the loss.
        """
        with jax.named_scope("head"):
            features = normalize(self.final_norm, x)
            logits = jnp.matmul(features, self._head_matrix()).astype(jnp.float32)
            if self.config.center_head:
                logits += jnp.sum(features * self._mean_of_head().ravel(), axis=-1, keepdims=True)
        return constrain(logits, "batch", "sequence", "vocab")

    def _positions_in_documents(self, tokens: jax.Array | PackedTokens) -> jax.Array | None:
        """Returns each token's position in its document, or None if a sequence is one document."""
        if isinstance(tokens, PackedTokens):
            return self.arrange(positions_in(tokens.documents))
        if self.config.separator is None:
            return None
        # `positions_in` rolls the tokens, which would cost generation its cache.
        order = jnp.arange(tokens.shape[1])
        starts = jnp.where(tokens == self.config.separator, order, 0)
        return self.arrange(order - jax.lax.cummax(starts, axis=1))

    def _head_matrix(self) -> jax.Array:
        """Returns the head [width, vocabulary], with `center_head` without its mean."""
        tied = self.config.tied_head
        table: nnx.Variable = self.embedding if tied else self.head
        if self.config.center_head:
            table = table.replace(table[...] - self._mean_of_head())
        return head_matrix(table, self.config.dtype, tied)

    def _mean_of_head(self) -> jax.Array:
        if self.config.tied_head:
            return mean_of_head(self.embedding[...], axis=0)
        return mean_of_head(self.head[...], axis=1)

    def _token_keys(self, keys: jax.Array | None, x: jax.Array) -> jax.Array | None:
        """Returns a key for each token of `x`, [batch, sequence], from `keys` [batch].

        So the dropout of a token does not depend on the device that computes it.
        """
        if keys is None or not uses_dropout(self.config.dropout):
            return None
        order = token_order(self.config, x.shape[1])
        fold = jax.vmap(jax.vmap(jax.random.fold_in, (None, 0)), (0, None))
        return constrain(fold(keys, order), "batch", "sequence")
