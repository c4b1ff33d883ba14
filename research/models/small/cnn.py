"""Two small convolutional networks for small images.

`mcmahan` is the CNN of McMahan, Moore, Ramage, Hampson and Agüera y Arcas, "Communication-Efficient
Learning of Deep Networks from Decentralized Data", 2017, arXiv:1602.05629, section 3:

    5x5 convolution to 32 channels, ReLU, 2x2 max pooling
    5x5 convolution to 64 channels, ReLU, 2x2 max pooling
    512 units, ReLU; logits                                   1,663,370 parameters on MNIST

`lenet` is LeNet-5 of LeCun, Bottou, Bengio and Haffner, "Gradient-Based Learning Applied to
Document Recognition", 1998, in its modern form. It has ReLU instead of tanh, max pooling instead of
learned averages, full connections between the convolutions, and softmax instead of Gaussian
outputs:

    5x5 convolution to 6 channels, ReLU, 2x2 max pooling
    5x5 convolution to 16 channels, ReLU, 2x2 max pooling
    120 units, ReLU; 84 units, ReLU; logits                   61,706 parameters on MNIST

Padding keeps the size of the image, except in LeNet's second convolution. As in the paper, that one
has no padding (if the image has at least 12 x 12 pixels).
"""

from dataclasses import dataclass, field
from typing import Literal

import jax
import jax.numpy as jnp
from flax import nnx

from research.base.meanings import SHAPES, declare
from research.errors import UserError
from research.models.kernels.elementwise import apply_layer
from research.models.model import Model
from research.models.small.inputs import image_shape
from research.models.specification import Specification
from research.parallel.spmd.layout import constrain

KERNEL = 5  # width and height in pixels, in both papers

# Channels of the two convolutions, and units of the hidden layers.
SIZES: dict[str, tuple[tuple[int, int], tuple[int, ...]]] = {
    "mcmahan": ((32, 64), (512,)),
    "lenet": ((6, 16), (120, 84)),
}


@dataclass(frozen=True)
class CNNConfig:
    """A small convolutional network with two convolutions."""

    kind: Literal["lenet", "mcmahan"] = field(default="mcmahan", metadata=declare(SHAPES))
    """Network: LeNet-5 (0.06 million parameters) or that of McMahan et al. 2017 (1.7 million)."""

    dtype: Literal["float32", "bfloat16"] = "float32"
    """Type of the computation. Parameters and logits are always float32."""

    def build(self, specification: Specification, rngs: nnx.Rngs) -> "CNN":
        """Returns the model, with parameters initialized from `rngs`.

        Raises UserError if the examples are not images of at least 4 x 4 pixels.
        """
        height, width, _ = image_shape(specification, "cnn")
        if min(height, width) < 4:
            raise UserError(
                f"--model cnn needs images of at least 4 x 4 pixels, but they have "
                f"{height} x {width}: use --model mlp or linear"
            )
        return CNN(self, specification, rngs)


class CNN(Model):
    """A small convolutional network, as described at the top of this file."""

    def __init__(self, config: CNNConfig, specification: Specification, rngs: nnx.Rngs):
        self.config = config
        dtype = jnp.dtype(config.dtype)
        height, width, channels = image_shape(specification, "cnn")
        (first, second), units = SIZES[config.kind]
        # He et al., 2015, arXiv:1502.01852: variance 2 / fan-in keeps the variance through ReLUs.
        weights = nnx.initializers.he_normal()

        def convolution(
            fan_in: int, fan_out: int, padding: str, axes: tuple[str | None, str | None]
        ) -> nnx.Conv:
            return nnx.Conv(
                fan_in,
                fan_out,
                kernel_size=(KERNEL, KERNEL),
                padding=padding,
                kernel_init=nnx.with_metadata(weights, axes=(None, None, *axes)),
                dtype=dtype,
                rngs=rngs,
            )

        def dense(fan_in: int, fan_out: int, axes: tuple[str | None, str | None]) -> nnx.Linear:
            return nnx.Linear(
                fan_in,
                fan_out,
                kernel_init=nnx.with_metadata(weights, axes=axes),
                dtype=dtype,
                rngs=rngs,
            )

        self.first = convolution(channels, first, "SAME", ("embed", "mlp"))
        height, width = height // 2, width // 2
        valid = config.kind == "lenet" and min(height, width) >= KERNEL + 1
        self.second = convolution(first, second, "VALID" if valid else "SAME", ("mlp", "embed"))
        if valid:
            height, width = height - KERNEL + 1, width - KERNEL + 1
        fan_in = (height // 2) * (width // 2) * second
        # The mesh axis `tensor` splits the layers by columns and by rows in turn, as in `MLP`.
        self.hidden = dense(fan_in, units[0], ("embed", "mlp"))
        self.has_second_hidden = len(units) == 2
        if self.has_second_hidden:
            self.second_hidden = dense(units[0], units[1], ("mlp", "embed"))
        self.output = nnx.Linear(
            units[-1],
            specification.outputs,
            kernel_init=nnx.with_metadata(
                nnx.initializers.lecun_normal(),
                axes=("embed" if self.has_second_hidden else "mlp", None),
            ),
            dtype=dtype,
            rngs=rngs,
        )

    def __call__(
        self, inputs: jax.Array, *, train: bool = False, keys: jax.Array | None = None
    ) -> jax.Array:
        """Returns float32 logits [batch, classes] for images [batch, height, width, channels].

        `train` and `keys` have no effect, because there is no dropout or batch normalization.
        """
        x = nnx.relu(max_pool(apply_layer(self.first, inputs)))  # [batch, h / 2, w / 2, channels]
        x = constrain(x, "batch", None, None, "mlp")
        x = nnx.relu(max_pool(apply_layer(self.second, x)))  # [batch, h / 4, w / 4, channels]
        x = constrain(x, "batch", None, None, None)
        x = x.reshape(x.shape[0], -1)  # [batch, features]
        x = constrain(nnx.relu(apply_layer(self.hidden, x)), "batch", "mlp")  # [batch, units]
        if self.has_second_hidden:
            x = constrain(nnx.relu(apply_layer(self.second_hidden, x)), "batch", None)
        logits = apply_layer(self.output, x)  # [batch, classes]
        return constrain(logits.astype(jnp.float32), "batch", None)


def max_pool(x: jax.Array) -> jax.Array:
    """Returns the maximum of every 2 x 2 window: [batch, h, w, c] to [batch, h // 2, w // 2, c].

    If the height or width is odd, the last row or column is ignored. Equal maxima share their
    gradient, whereas `nnx.max_pool` gives it to the first. Pooling before the ReLU gives the same
    result as after it, for a quarter of the work.
    """
    batch, height, width, channels = x.shape
    x = x[:, : height // 2 * 2, : width // 2 * 2]
    x = x.reshape(batch, height // 2, 2, width // 2, 2, channels)
    return x.max(axis=(2, 4))
