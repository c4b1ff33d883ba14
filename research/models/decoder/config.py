"""The settings of a transformer, which its layers read. `TransformerConfig` adds `build`."""

import math
from dataclasses import dataclass, field, replace
from typing import Annotated, ClassVar, Literal, Self, get_args

import jax

from research.base import Tree
from research.base.configuration import NonNegativeFloat, NonNegativeInt, PositiveFloat, PositiveInt
from research.base.meanings import KERNEL, SHAPES, declare
from research.errors import UserError
from research.models.kernels.elementwise import ActivationName
from research.models.model import DropoutRate
from research.models.specification import Specification
from research.parallel.kernels.float8 import SMALLEST
from research.parallel.layer_stacks.remat import Level, one_or_two

LOW_FREQUENCY, HIGH_FREQUENCY = 1.0, 4.0
"""Turns over the trained context below which Llama 3 scales a rotary frequency as a whole, and
above which not at all."""

Remat = Literal[Level, "attention"]
RematByLayer = Annotated[str, one_or_two(*get_args(Remat))]


@dataclass(frozen=True)
class TransformerSettings:
    """The options of `TransformerConfig`, and the sizes that follow from them."""

    shares_compute_settings: ClassVar[bool] = True
    """Whether --compute.remat and --compute.max-logits set the fields with these names."""

    layers: PositiveInt = field(default=4, metadata=declare(SHAPES))
    """Number of layers, each with attention and an MLP."""

    width: PositiveInt = field(default=128, metadata=declare(SHAPES))
    """Width of the residual stream."""

    heads: PositiveInt = field(default=4, metadata=declare(SHAPES))
    """Number of attention heads."""

    key_value_heads: PositiveInt | None = field(default=None, metadata=declare(SHAPES))
    """Number of key and value heads, a divisor of heads (None: the same as heads)."""

    head_dim: PositiveInt | None = field(default=None, metadata=declare(SHAPES))
    """Width of one attention head (None: width / heads)."""

    hidden: PositiveInt | None = field(default=None, metadata=declare(SHAPES))
    """Hidden units of the MLP (None: 4 × width, or with a gate 8/3 × width, rounded up to a
    multiple of 64)."""

    experts: NonNegativeInt = field(default=0, metadata=declare(SHAPES))
    """Number of experts that replace each MLP (0: no mixture of experts). Experts have no
    biases."""

    experts_per_token: PositiveInt = 2
    """Number of experts for each token."""

    capacity_factor: PositiveFloat | None = None
    """Capacity of an expert in training, relative to an equal share of a sequence's tokens. Further
    tokens are dropped. A common value is 1.25 (None: no limit)."""

    balance_loss: NonNegativeFloat = 0.01
    """Coefficient of the loss that balances the load of the experts."""

    router_z_loss: NonNegativeFloat = 0.001
    """Coefficient of the loss that keeps the router's logits small."""

    positions: Literal["learned", "rotary"] = field(default="learned", metadata=declare(SHAPES))
    """Position encoding."""

    rope_theta: PositiveFloat = 10_000.0
    """Base of the rotary frequencies."""

    rope_factor: PositiveFloat = 1.0
    """Factor by which rotary positions turn more slowly than in training, for longer sequences."""

    rope_trained_context: PositiveInt | None = None
    """Length of the sequences before the change by --model.rope-factor. Only those frequencies
    change that turn less than 4 times over it, as in Llama 3 (None: all)."""

    max_context: PositiveInt | None = None
    """Longest sequence, for learned positions and exported models (None: --data.context)."""

    window: PositiveInt | None = None
    """Number of tokens that a token attends to, itself and those before it (None: all)."""

    full_attention_every: PositiveInt | None = None
    """With a window: every such layer attends to all tokens, as in Gemma 3 (None: no layer)."""

    local_rope_theta: PositiveFloat | None = None
    """Base of the rotary frequencies in layers with a window (None: --model.rope-theta)."""

    separator: NonNegativeInt | None = None
    """Token between documents. With it, attention stays inside of each document, and positions
    begin again, as if each document stood alone (None: a sequence is one text)."""

    padding: NonNegativeInt | None = field(default=None, kw_only=True)
    """Token whose embedding gets no gradient from the inputs, as with PyTorch's `padding_idx`
    (None: there is none)."""

    query_key_norm: bool = field(default=False, metadata=declare(SHAPES))
    """Normalize the queries and keys of every head by RMSNorm."""

    output_norms: bool = field(default=False, metadata=declare(SHAPES))
    """Also normalize the outputs of attention and MLP."""

    normalization: Literal["layer", "rms"] = "layer"
    """Normalization before attention, MLP and output head: LayerNorm or RMSNorm."""

    epsilon: PositiveFloat = 1e-5
    """Constant that the normalization adds to the variance."""

    activation: ActivationName = "gelu"
    """Activation of the MLP. gelu: GPT-2's tanh approximation; gelu_exact: with erf; swiglu: SiLU
    with a gate; geglu: gelu with a gate."""

    tied_head: bool = field(default=True, metadata=declare(SHAPES))
    """Use the token embedding as output head."""

    scale_embedding: bool = False
    """Multiply the token embedding by √width."""

    bias: bool = field(default=False, metadata=declare(SHAPES))
    """Add biases to linear layers and LayerNorm."""

    query_key_value_bias: bool = field(default=False, metadata=declare(SHAPES))
    """Add biases to queries, keys and values, also without --model.bias."""

    dropout: DropoutRate = 0.0
    """Share of activations that are set to zero in training, below 1."""

    vocabulary_size: PositiveInt | None = field(default=None, metadata=declare(SHAPES))
    """Number of token embeddings (None: size of the data's vocabulary)."""

    initial_deviation: NonNegativeFloat = 0.02
    """Standard deviation of the initial weights. GPT-2's 0.02 suits large widths; small models
    learn faster with about 1 / √width."""

    dtype: Literal["float32", "bfloat16"] = "float32"
    """Type of the computation. Parameters, normalization, softmax and loss are always float32."""

    products: Literal["float32", "bfloat16", "float8", "auto"] | None = None
    """Type of the factors in the linear layers of attention and MLP, which then sum in float32.
    float8 needs an H100 or a later GPU. auto: bfloat16 on a single CPU device with AVX512-BF16 or
    AMX (None: --model.dtype)."""

    remat: Remat | RematByLayer = "none"
    """Another name of --compute.remat: the results that the backward pass recomputes. full: all;
    dots: all but matmuls; dots_without_batch: all but matmuls with weights; attention: only the
    attention scores. Above 1,024 tokens, those are never saved. full:12,dots gives the first 12
    layers full, and the others dots."""

    max_logits: PositiveInt = 2**29
    """Another name of --compute.max-logits: the number of logits that a device holds at most. With
    more, the head and the loss run on chunks of tokens, with the same result."""

    unroll: PositiveInt = 1
    """Layers per iteration of the loop over layers. More may be faster, but take longer to
    compile. A CPU keeps the loop if --model.remat needs it."""

    attention: Literal["auto", "xla", "cudnn", "splash"] = "auto"
    """Implementation of attention (auto: for bfloat16, cudnn on a GPU and splash on a TPU, else
    xla; warns if other settings rule them out)."""

    context_parallelism: Literal["auto", "all_to_all", "ring", "gather"] = field(
        default="auto", metadata=declare(KERNEL)
    )
    """Attention over a sequence that --mesh.context splits. all_to_all: as in any other model,
    devices exchange tokens for heads, and gather keys if heads are few. It can use flash attention.
    gather is another name for it. ring: sends keys and values around a ring; 2 × context must
    divide the sequence (auto: all_to_all for flash attention, else ring)."""

    expert_kernel: Literal["auto", "xla", "pallas"] = "auto"
    """Grouped matmul of experts without a capacity. pallas: JAX's kernels for TPUs, H100 and H200;
    xla: a loop of matmuls (auto: pallas where it applies; an accelerator warns elsewhere)."""

    sequence_parallel: bool = False
    """Let --mesh.tensor also split the tokens between the matmuls. This saves memory, and time on
    accelerators. tensor × context must divide the sequence."""

    center_head: bool = False
    """Subtract the head's mean over the vocabulary before it is rounded to bfloat16, and add its
    part of the logits in float32. Use it to fine-tune GPT-2, whose rows share a large mean."""

    def check(self, specification: Specification) -> None:
        """Raises UserError if the sizes do not fit each other or the data."""
        if self.head_dim is None and self.width % self.heads:
            raise UserError(
                f"--model.width {self.width} does not divide into {self.heads} heads: use a width "
                f"such as {self.heads * math.ceil(self.width / self.heads)}, or set "
                "--model.head-dim"
            )
        if self.heads % (self.key_value_heads or self.heads):
            raise UserError(
                f"--model.key-value-heads must divide --model.heads {self.heads}, but is "
                f"{self.key_value_heads}: use a divisor of {self.heads}"
            )
        if self.size_of_head % 2 and self.positions == "rotary":
            raise UserError(
                f"--model.positions rotary needs an even --model.head-dim, but it is "
                f"{self.size_of_head}"
            )
        if self.products == "float32" and self.dtype != "float32":
            raise UserError(
                f"--model.products float32 needs --model.dtype float32, but it is {self.dtype}: "
                "change it, or use --model.products None"
            )
        if self.products == "float8" and (self.dtype != "bfloat16" or self.width < SMALLEST):
            raise UserError(
                f"--model.products float8 needs --model.dtype bfloat16 and a --model.width of at "
                f"least {SMALLEST}, but they are {self.dtype} and {self.width}: change them"
            )
        if self.window is None and self.full_attention_every is not None:
            raise UserError(
                f"--model.full-attention-every {self.full_attention_every} has no effect without "
                "--model.window: set both, or leave it out"
            )
        if self.experts and not 1 <= self.experts_per_token <= self.experts:
            raise UserError(
                f"--model.experts-per-token must be 1 to {self.experts}, the number of experts, "
                f"but is {self.experts_per_token}: change it, or use --model.experts "
                f"{max(self.experts_per_token, 1)} or more"
            )
        if len(specification.shape) != 1:
            raise UserError(
                f"--model transformer needs sequences of tokens, but the examples have shape "
                f"{specification.shape}: use text, or another model"
            )
        (context,) = specification.shape
        if self.positions == "learned" and context > (self.max_context or context):
            raise UserError(
                f"--data.context {context} is longer than the {self.max_context} learned positions "
                f"of this model: use at most --data.context {self.max_context}"
            )
        if self.vocabulary_size is not None and self.vocabulary_size < specification.outputs:
            raise UserError(
                f"--model.vocabulary-size {self.vocabulary_size} is smaller than the data's "
                f"vocabulary of {specification.outputs} tokens: use {specification.classes} or more"
            )

    def complete(self, specification: Specification) -> Self:
        """Returns the config with the sizes that it takes from the data."""
        return replace(
            self,
            max_context=self.max_context or specification.shape[0],
            vocabulary_size=self.vocabulary_size or specification.outputs,
        )

    def context_limits(self, specification: Specification) -> tuple[int, int]:
        """Returns the fewest and the most tokens of a sequence that the model can read."""
        return 1, self.max_context or specification.shape[0]

    def with_portable_kernels(self) -> Self:
        """Returns the config with `auto` in the place of kernels that CPUs lack."""
        config = self
        if self.attention in ("cudnn", "splash"):
            config = replace(config, attention="auto")
        if self.expert_kernel == "pallas":
            config = replace(config, expert_kernel="auto")
        return config

    def active_parameters(self, shapes: Tree) -> float:
        """Returns the number of parameters that a token uses. Only its chosen experts count."""
        active = 0.0
        for path, leaf in jax.tree.leaves_with_path(shapes):
            of_experts = self.experts and path[-1].key in ("up", "gate", "down")
            active += leaf.size * (self.experts_per_token / self.experts if of_experts else 1)
        return active

    def summed_attention_width(self) -> int:
        """Returns the features of the queries of all heads in all layers."""
        return self.layers * self.heads * self.size_of_head

    def unroll_on(self, platform: str) -> int:
        """Returns the layers per iteration. Without a loop, XLA for CPUs undoes recomputation."""
        return 1 if platform == "cpu" and self.remat != "none" else self.unroll

    def fuses_attention(self, platform: str) -> bool:
        """Returns whether these settings ask for the flash attention of a `platform`."""
        return platform != "cpu" and self.dtype == "bfloat16" and self.attention != "xla"

    def context_method(self, platform: str, devices: int = 1) -> str:
        """Returns ring or all_to_all for a `platform`, for any number of devices."""
        if self.context_parallelism == "auto":
            return "all_to_all" if self.fuses_attention(platform) else "ring"
        return "ring" if self.context_parallelism == "ring" else "all_to_all"

    @property
    def gated(self) -> bool:
        """Whether the MLP has a gate."""
        return self.activation in ("swiglu", "geglu")

    @property
    def has_biases(self) -> bool:
        """Whether any linear layer has biases."""
        return self.bias or self.query_key_value_bias

    @property
    def residual_deviation(self) -> float:
        """Initial deviation of the two matrices per layer that write to the residual stream.

        As in GPT-2, it decreases with depth.
        """
        return self.initial_deviation / math.sqrt(2 * self.layers)

    @property
    def size_of_head(self) -> int:
        """Width of one attention head."""
        return self.head_dim or self.width // self.heads

    @property
    def hidden_units(self) -> int:
        """Number of hidden units of the MLP."""
        if self.hidden is not None:
            return self.hidden
        if not self.gated:
            return 4 * self.width
        return 64 * math.ceil(8 * self.width / 3 / 64)
