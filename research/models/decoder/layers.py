"""The attention and the mixture of experts of our transformer, as layers for any Flax model."""

from typing import Any, ClassVar, Literal

import jax
import jax.numpy as jnp
from flax import nnx

from research.errors import UserError
from research.models.decoder.attention import (
    Attention,
    check_context,
    from_token_order,
    to_token_order,
    uses_ring,
)
from research.models.decoder.mixture import Mixture, check_capacity
from research.models.decoder.transformer import TransformerConfig
from research.models.kernels.elementwise import ActivationName
from research.models.model import report
from research.models.specification import Specification
from research.parallel.spmd.layout import constrain


class SelfAttention(Attention):
    """Self-attention over `x` [batch, sequence, width], with its four projections.

    `--mesh.tensor` splits the heads, and `--mesh.context` the sequence. In a run, `research.jit`
    or `shard`, it gets flash attention like any other attention. The parameters have the shapes of
    `nnx.MultiHeadAttention`, whose `out` is `output` here. Attention weights have no dropout.

    Args:
        width: features of `x`.
        heads: number of heads.
        rngs: random keys for the initial weights.
        causal: whether a token attends only to itself and to earlier tokens.
        key_value_heads: number of key and value heads, a divisor of `heads` (None: `heads`).
        head_dim: width of a head (None: width / heads).
        rotary: whether queries and keys get rotary positions.
        window: number of tokens that a token attends to, if `causal` (None: all).
        use_bias: whether the projections have biases.
        dtype: type of the computation, float32 or bfloat16. Parameters are float32.
        context_parallelism: `gather` or `ring`, as in `--model.context-parallelism`. A ring needs
            `causal`, and neither a window nor a mask.
        initial_deviation: standard deviation of the initial weights.

    Example:
        >>> import jax.numpy as jnp
        >>> from flax import nnx
        >>> from research.layers import SelfAttention
        >>> attention = SelfAttention(width=16, heads=4, rotary=True, rngs=nnx.Rngs(0))
        >>> attention(jnp.ones((2, 8, 16))).shape  # [batch, sequence, width]
        (2, 8, 16)
    """

    splits_sequence: ClassVar[bool] = True
    """Whether the layer divides its work over --mesh.context."""

    def __init__(
        self,
        width: int,
        heads: int,
        *,
        rngs: nnx.Rngs,
        causal: bool = True,
        key_value_heads: int | None = None,
        head_dim: int | None = None,
        rotary: bool = False,
        window: int | None = None,
        use_bias: bool = False,
        dtype: Any = jnp.float32,
        context_parallelism: Literal["gather", "ring"] = "gather",
        initial_deviation: float = 0.02,
    ):
        layer = f"SelfAttention({width}, {heads})"
        if heads < 1 or (head_dim is None and width % heads) or heads % (key_value_heads or heads):
            raise UserError(
                f"{layer} cannot form its heads: `heads` must divide the width unless there is a "
                "`head_dim`, and `key_value_heads` must divide `heads`"
            )
        if rotary and (head_dim or width // heads) % 2:
            raise UserError(f"{layer} rotates pairs of features: use an even `head_dim`")
        if window is not None and not causal:
            raise UserError(f"{layer} has a `window` of earlier tokens: use causal=True, or a mask")
        if context_parallelism != "gather" and (
            context_parallelism != "ring" or window is not None or not causal
        ):
            raise UserError(
                f"{layer} cannot use context_parallelism={context_parallelism!r}: use 'gather', or "
                "'ring' with causal=True and no window"
            )
        config = TransformerConfig(
            layers=1,
            width=width,
            heads=heads,
            key_value_heads=key_value_heads,
            head_dim=head_dim,
            positions="rotary" if rotary else "learned",
            window=window,
            bias=use_bias,
            dtype=_type_name(dtype, layer),
            context_parallelism=context_parallelism,
            initial_deviation=initial_deviation,
        )
        super().__init__(config, rngs)
        self.is_causal = causal
        for projection in (self.query, self.output):
            projection.kernel.set_metadata(must_divide=True)

    def __call__(self, x: jax.Array, mask: jax.Array | None = None) -> jax.Array:  # type: ignore[override]
        """Returns the output [batch, sequence, width].

        `mask` is true or nonzero where a query may see a key, as in Flax. It broadcasts to [batch,
        1, queries, keys]. Causal attention needs none.
        """
        _check_input("SelfAttention", x, self.config.width)
        if mask is not None:
            mask = self._full_mask(mask, *x.shape[:2])
        x = constrain(to_token_order(self.config, x), "batch", "sequence", None)
        attended = from_token_order(self.config, super().__call__(x, mask=mask))
        return constrain(attended, "batch", "sequence", None)

    def check_sequence_split(self, specification: Specification) -> None:
        """Raises UserError if the current mesh cannot split the data's sequences."""
        if len(specification.shape) == 1:  # other data, such as images, do not tell the length
            check_context(self.config, specification.shape[0])

    def _full_mask(self, mask: jax.Array, batch: int, length: int) -> jax.Array:
        shape = (1,) * (4 - mask.ndim) + mask.shape
        full = (batch, 1, length, length)
        if len(shape) > 4 or any(size not in (1, n) for size, n in zip(shape, full, strict=True)):
            raise UserError(
                f"the mask {list(mask.shape)} of SelfAttention does not broadcast to [batch, 1, "
                f"queries, keys] = {list(full)}: for padding, pass is_token[:, None, None, :]"
            )
        if uses_ring(self.config, length):
            raise UserError(
                "SelfAttention cannot apply a mask in a ring: use context_parallelism='gather', or "
                "leave the mask out if it is only causal"
            )
        return jnp.broadcast_to(jnp.asarray(mask).reshape(shape) != 0, (shape[0], *full[1:]))


class MixtureOfExperts(Mixture):
    """MLPs without biases, of which a router chooses some for each token of `x` [batch, sequence,
    width].

    `--mesh.expert` splits the experts, and `--mesh.tensor` their hidden units. Training adds the
    router's two losses to the loss, and logs them. The model only calls the layer.

    Args:
        width: features of `x`.
        hidden: hidden units of an expert.
        experts: number of experts.
        rngs: random keys for the initial weights.
        experts_per_token: number of experts for each token.
        activation: `gelu`, `gelu_exact`, or with a gate `swiglu` or `geglu`.
        capacity_factor: as in `--model.capacity-factor` (None: no token is dropped).
        balance_loss: coefficient of the loss that balances the load of the experts.
        router_z_loss: coefficient of the loss that keeps the router's logits small.
        targets: whether the model has a target for each `token`, or one for each `example`. The
            router's losses count once for each target.
        dtype: type of the computation, float32 or bfloat16. Parameters are float32.
        initial_deviation: standard deviation of the initial weights.

    Example:
        >>> import jax.numpy as jnp
        >>> from flax import nnx
        >>> from research.layers import MixtureOfExperts
        >>> mixture = MixtureOfExperts(width=16, hidden=32, experts=4, rngs=nnx.Rngs(0))
        >>> mixture(jnp.ones((2, 8, 16))).shape  # [batch, sequence, width]
        (2, 8, 16)
    """

    def __init__(
        self,
        width: int,
        hidden: int,
        experts: int,
        *,
        rngs: nnx.Rngs,
        experts_per_token: int = 2,
        activation: ActivationName = "gelu",
        capacity_factor: float | None = None,
        balance_loss: float = 0.01,
        router_z_loss: float = 0.001,
        targets: Literal["token", "example"] = "token",
        dtype: Any = jnp.float32,
        initial_deviation: float = 0.02,
    ):
        layer = f"MixtureOfExperts({width}, {hidden}, {experts})"
        if not 1 <= experts_per_token <= experts:
            raise UserError(
                f"{layer} cannot choose {experts_per_token} experts: use an `experts_per_token` "
                f"from 1 to {experts}"
            )
        if activation not in ("gelu", "gelu_exact", "swiglu", "geglu"):
            raise UserError(
                f"{layer} has no activation {activation!r}: use gelu, gelu_exact, swiglu or geglu"
            )
        if targets not in ("token", "example"):
            raise UserError(f"{layer} has no targets={targets!r}: use 'token' or 'example'")
        config = TransformerConfig(
            layers=1,
            width=width,
            hidden=hidden,
            experts=experts,
            experts_per_token=experts_per_token,
            activation=activation,
            capacity_factor=capacity_factor,
            balance_loss=balance_loss,
            router_z_loss=router_z_loss,
            dtype=_type_name(dtype, layer),
            initial_deviation=initial_deviation,
        )
        super().__init__(config, rngs)
        for matrices in (self.up, self.down):
            matrices.set_metadata(must_divide=True)
        self.targets = targets
        self.deterministic = False  # `eval()` sets it, as for dropout

    def __call__(self, x: jax.Array) -> jax.Array:  # type: ignore[override]
        """Returns the mixed outputs [batch, sequence, width]."""
        _check_input("MixtureOfExperts", x, self.config.width)
        x = constrain(x.astype(self.config.dtype), "batch", "sequence", None)
        mixed, extras = super().__call__(x, training=not self.deterministic)
        scale = 1 if self.targets == "token" else 1 / x.shape[1]
        report(jax.tree.map(lambda total: scale * total, extras))
        return mixed

    def check_sequence_split(self, specification: Specification) -> None:
        """Raises UserError if the experts have a capacity, and the current mesh splits tokens."""
        check_capacity(self.config)


def _type_name(dtype: Any, layer: str) -> Any:
    name = jnp.dtype(dtype or jnp.float32).name
    if name not in ("float32", "bfloat16"):
        raise UserError(f"{layer} cannot compute in {name}: use float32 or bfloat16")
    return name


def _check_input(layer: str, x: jax.Array, width: int) -> None:
    if x.ndim != 3 or x.shape[-1] != width:
        raise UserError(
            f"{layer} needs an input [batch, sequence, {width}], but got {list(x.shape)}: reshape "
            "it, or change the layer's width"
        )
