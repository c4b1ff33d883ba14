"""A stacked LSTM that predicts the next character.

McMahan et al. 2017, arXiv:1602.05629, §3, and Reddi et al. 2021, arXiv:2003.00295, use it for
Shakespeare's plays. An embedding maps each character to 8 numbers, and two layers of 256 units and
a softmax follow. With 90 characters it has 820,522 parameters. A layer is that of Hochreiter and
Schmidhuber 1997 with the forget gate of Gers, Schmidhuber and Cummins 2000:

    i, f, o = σ(x_t W + h_{t-1} U + b)    g = tanh(x_t W + h_{t-1} U + b)    each its own W, U, b
    c_t = f ⊙ c_{t-1} + i ⊙ g             h_t = o ⊙ tanh(c_t)                 c_0 = h_0 = 0

The mesh axis `tensor` splits the units, and each device has all gates of its units. So only h_{t-1}
is sent, once per step of the sequence.
"""

from dataclasses import dataclass, field
from typing import Literal

import jax
import jax.numpy as jnp
from flax import nnx

from research.base.configuration import PositiveInt
from research.base.meanings import SHAPES, declare
from research.errors import UserError
from research.models.kernels.elementwise import add_bias, apply_layer
from research.models.model import Model
from research.models.specification import Specification
from research.parallel.kernels.embedding_lookup import take_rows
from research.parallel.spmd.fsdp import gather_parameter
from research.parallel.spmd.layout import constrain

GATES = 4  # i, f, g, o
Axes = tuple[str | None, ...]


@dataclass(frozen=True)
class LSTMConfig:
    """A stacked LSTM for text."""

    layers: PositiveInt = field(default=2, metadata=declare(SHAPES))
    """Number of layers."""

    width: PositiveInt = field(default=256, metadata=declare(SHAPES))
    """Units of each layer."""

    embedding: PositiveInt = field(default=8, metadata=declare(SHAPES))
    """Width of the token embedding."""

    dtype: Literal["float32", "bfloat16"] = "float32"
    """Type of the computation. Parameters and logits are always float32."""

    def build(self, specification: Specification, rngs: nnx.Rngs) -> "LSTM":
        """Returns the model, with parameters initialized from `rngs`.

        Raises UserError if the examples are not sequences.
        """
        if len(specification.shape) != 1:
            raise UserError(
                f"--model lstm needs sequences of tokens, but the examples have shape "
                f"{specification.shape}: use text, or --model cnn for images"
            )
        return LSTM(self, specification, rngs)


class Layer(nnx.Module):
    """One LSTM layer, from [batch, sequence, features] to [batch, sequence, width]."""

    def __init__(self, fan_in: int, width: int, dtype: str, rngs: nnx.Rngs):
        self.dtype = jnp.dtype(dtype)
        # Glorot and Bengio 2010 for W, Saxe et al. 2014 for U. A bias of 1 opens the forget gate at
        # first (Jozefowicz et al. 2015).
        glorot, orthogonal = nnx.initializers.glorot_uniform(), nnx.initializers.orthogonal()
        shape = (GATES, width)
        w = glorot(rngs.params(), (fan_in, GATES * width)).reshape(fan_in, *shape)
        u = orthogonal(rngs.params(), (width, GATES * width)).reshape(width, *shape)
        self.inputs = nnx.Param(w, axes=("embed", None, "mlp"))
        self.recurrent = nnx.Param(u, axes=("embed", None, "mlp"))
        self.bias = nnx.Param(jnp.zeros(shape).at[1].set(1.0), axes=(None, "mlp"))

    def __call__(self, x: jax.Array) -> jax.Array:
        w, u = (self._gather(p) for p in (self.inputs, self.recurrent))
        u = u.astype(jnp.float32)  # the loop sums its gradient in this type
        inputs = jnp.einsum("bsf,fgw->sbgw", x, w)  # [sequence, batch, gates, width]
        inputs = add_bias(inputs, self.bias[...], (None, "batch"))
        inputs = constrain(inputs, None, "batch", None, "mlp")
        zeros = constrain(jnp.zeros((x.shape[0], u.shape[-1]), x.dtype), "batch", "mlp")

        def step(state: tuple[jax.Array, jax.Array], inputs: jax.Array) -> tuple[tuple, jax.Array]:
            h, c = state
            z = inputs + jnp.einsum("bv,vgw->bgw", constrain(h, "batch", None), u.astype(h.dtype))
            i, f, g, o = (z[:, gate] for gate in range(GATES))
            c = nnx.sigmoid(f) * c + nnx.sigmoid(i) * jnp.tanh(g)
            h = constrain(nnx.sigmoid(o) * jnp.tanh(c), "batch", "mlp")
            return (h, c), h

        _, h = jax.lax.scan(step, (zeros, zeros), inputs)
        return h.swapaxes(0, 1)  # [batch, sequence, width]

    def _gather(self, parameter: nnx.Param) -> jax.Array:
        # Gather before the loop over the sequence, or fsdp would send the weights at every step.
        return gather_parameter(parameter[...].astype(self.dtype), ("embed", None, "mlp"))


class LSTM(Model):
    """A stacked LSTM, as described at the top of this file."""

    def __init__(self, config: LSTMConfig, specification: Specification, rngs: nnx.Rngs):
        self.config = config
        classes = specification.outputs
        table = jax.random.uniform(rngs.params(), (classes, config.embedding), minval=-1, maxval=1)
        self.embedding = nnx.Param(0.05 * table, axes=("vocab", "embed"))
        features = [config.embedding, *[config.width] * (config.layers - 1)]
        self.layers = nnx.List([Layer(n, config.width, config.dtype, rngs) for n in features])
        self.output = nnx.Linear(
            config.width,
            classes,
            kernel_init=nnx.with_metadata(nnx.initializers.glorot_uniform(), axes=("mlp", None)),
            dtype=jnp.dtype(config.dtype),
            rngs=rngs,
        )

    def __call__(
        self, inputs: jax.Array, *, train: bool = False, keys: jax.Array | None = None
    ) -> jax.Array:
        """Returns float32 logits [batch, sequence, classes] of the next tokens.

        `inputs` are tokens [batch, sequence]. `train` and `keys` have no effect, because there is
        no dropout.
        """
        table = self.embedding[...].astype(jnp.dtype(self.config.dtype))
        x = take_rows(gather_parameter(table, ("vocab", "embed")), inputs)
        x = constrain(x, "batch", None, None)
        for layer in self.layers:
            x = layer(x)
        x = constrain(x, "batch", None, "mlp")
        logits = apply_layer(self.output, x).astype(jnp.float32)
        return constrain(logits, "batch", None, None)
