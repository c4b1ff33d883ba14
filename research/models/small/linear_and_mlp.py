"""Fully connected models: the multilayer perceptron, and softmax regression.

With its default widths the perceptron is the "2NN" of McMahan, Moore, Ramage, Hampson and Agüera y
Arcas, "Communication-Efficient Learning of Deep Networks from Decentralized Data", 2017,
arXiv:1602.05629: two hidden layers of 200 ReLU units, 199,210 parameters on MNIST.

    h_0 = x,   h_i = dropout(activation(h_{i-1} W_i + b_i)),   logits = h_n W + b

The mesh axis `tensor` splits hidden layers in pairs, as in Shoeybi et al., "Megatron-LM", 2019,
arXiv:1909.08053: the first by columns, the second by rows, with one all-reduce per pair.

Softmax regression is one affine map from features to logits. It is also called multinomial logistic
regression. (Cox, "The regression analysis of binary sequences", 1958, has the form for two
classes.) The loss is convex, so the result of any algorithm can be compared with the exact optimum.
Li et al., "Federated Optimization in Heterogeneous Networks", 2020, arXiv:1812.06127, use it as
their convex model (MNIST: 7,850 parameters).

    logits = x W + b            W [features, classes], b [classes]
"""

import math
from dataclasses import dataclass, field
from typing import Literal

import jax
import jax.numpy as jnp
from flax import nnx

from research.base import Tree
from research.base.configuration import PositiveInt
from research.base.meanings import SHAPES, declare
from research.models.kernels.elementwise import apply_layer
from research.models.model import DropoutRate, Model, dropout
from research.models.small.inputs import flatten
from research.models.specification import Specification
from research.parallel.spmd.layout import constrain

ACTIVATIONS = {"relu": nnx.relu, "gelu": nnx.gelu, "tanh": jnp.tanh}

# Gain of the initial variance, gain / fan-in: He et al., 2015, arXiv:1502.01852 for relu and gelu,
# LeCun et al., "Efficient BackProp", 1998 for tanh.
GAINS = {"relu": 2.0, "gelu": 2.0, "tanh": 1.0}


@dataclass(frozen=True)
class MLPConfig:
    """The multilayer perceptron.

    Example:
        >>> import numpy as np
        >>> from flax import nnx
        >>> from research.models import MLPConfig, Specification
        >>> model = MLPConfig(widths=(32,)).build(Specification((8,), outputs=3), nnx.Rngs(0))
        >>> model(np.ones((5, 8))).shape  # [examples, classes]
        (5, 3)
    """

    widths: tuple[PositiveInt, ...] = field(default=(200, 200), metadata=declare(SHAPES))
    """Units of each hidden layer, first to last."""

    activation: Literal["relu", "gelu", "tanh"] = "relu"
    """Activation function of the hidden layers (gelu: its tanh approximation)."""

    dropout: DropoutRate = 0.0
    """Share of hidden units that are set to zero in training, below 1."""

    dtype: Literal["float32", "bfloat16"] = "float32"
    """Type of the computation. Parameters and logits are always float32."""

    def build(self, specification: Specification, rngs: nnx.Rngs) -> "MLP":
        """Returns the model, with parameters initialized from `rngs`."""
        return MLP(self, specification, rngs)

    def mask_hidden_units(self, parameters: Tree, units: jax.Array) -> Tree:
        """Returns the initial `parameters` with only `units` [] units in each hidden layer.

        The other units get zero weights, which stay zero in training. The variance of the weights
        is that of an MLP with the smaller width.
        """
        hidden = parameters["hidden"]
        layers = [*(hidden[f"layer_{index}"] for index in range(len(hidden))), parameters["output"]]
        masked, is_used = [], None
        for layer in layers:
            kernel, bias = layer["kernel"], layer["bias"]  # [fan-in, fan-out], [fan-out]
            if is_used is not None:  # the fan-in is smaller, so the variance is larger
                kernel = kernel * is_used[:, None] * jnp.sqrt(is_used.size / units)
            is_used = jnp.arange(kernel.shape[1]) < units
            if layer is not layers[-1]:
                kernel, bias = kernel * is_used, bias * is_used
            masked.append(layer | {"kernel": kernel, "bias": bias})
        masked_hidden = {f"layer_{index}": layer for index, layer in enumerate(masked[:-1])}
        return parameters | {"hidden": masked_hidden, "output": masked[-1]}


class MLP(Model):
    """The multilayer perceptron."""

    def __init__(self, config: MLPConfig, specification: Specification, rngs: nnx.Rngs):
        self.config = config
        dtype = jnp.dtype(config.dtype)
        weights = nnx.initializers.variance_scaling(
            GAINS[config.activation], "fan_in", "truncated_normal"
        )
        fan_in, name = math.prod(specification.shape), "embed"
        layers = {}
        for index, width in enumerate(config.widths):
            units = hidden_axis(index)
            layers[f"layer_{index}"] = nnx.Linear(
                fan_in,
                width,
                kernel_init=nnx.with_metadata(weights, axes=(name, units)),
                dtype=dtype,
                rngs=rngs,
            )
            fan_in, name = width, units
        self.hidden = nnx.Dict(layers)
        self.output = nnx.Linear(
            fan_in,
            specification.outputs,
            kernel_init=nnx.with_metadata(nnx.initializers.lecun_normal(), axes=(name, None)),
            dtype=dtype,
            rngs=rngs,
        )

    def __call__(
        self, inputs: jax.Array, *, train: bool = False, keys: jax.Array | None = None
    ) -> jax.Array:
        """Returns float32 logits [batch, classes] for real inputs [batch, *shape].

        There is dropout only if `train` is true and `keys` are given.
        """
        activation = ACTIVATIONS[self.config.activation]
        x = flatten(inputs, "mlp")  # [batch, features]
        for index in range(len(self.config.widths)):
            x = activation(apply_layer(self.hidden[f"layer_{index}"], x))  # [batch, width]
            # After a layer that is split by rows, every device has all units.
            x = constrain(x, "batch", "mlp" if hidden_axis(index) == "mlp" else None)
            if train:
                x = dropout(x, self.config.dropout, keys, index)
        logits = apply_layer(self.output, x)  # [batch, classes]
        return constrain(logits.astype(jnp.float32), "batch", None)


def hidden_axis(index: int) -> str:
    """Returns the logical axis of the units in hidden layer `index`: split for even numbers."""
    return "mlp" if index % 2 == 0 else "embed"


@dataclass(frozen=True)
class LinearConfig:
    """Softmax regression."""

    dtype: Literal["float32", "bfloat16"] = "float32"
    """Type of the multiplication. Parameters and logits are always float32."""

    def build(self, specification: Specification, rngs: nnx.Rngs) -> "Linear":
        """Returns the model with zero parameters, the usual start of a convex problem.

        `rngs` has no effect.
        """
        return Linear(self, specification, rngs)


class Linear(Model):
    """Softmax regression."""

    def __init__(self, config: LinearConfig, specification: Specification, rngs: nnx.Rngs):
        self.output = nnx.Linear(
            math.prod(specification.shape),
            specification.outputs,
            kernel_init=nnx.with_metadata(nnx.initializers.zeros_init(), axes=("embed", None)),
            dtype=jnp.dtype(config.dtype),
            rngs=rngs,
        )

    def __call__(
        self, inputs: jax.Array, *, train: bool = False, keys: jax.Array | None = None
    ) -> jax.Array:
        """Returns float32 logits [batch, classes] for real inputs [batch, *shape].

        `train` and `keys` have no effect, because there is no dropout or batch normalization.
        """
        features = flatten(inputs, "linear")  # [batch, features]
        logits = apply_layer(self.output, features)  # [batch, classes]
        return constrain(logits.astype(jnp.float32), "batch", None)
