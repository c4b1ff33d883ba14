"""The U-Net of `axes.py` in Flax, as a user would write it. Nothing says where to cut it."""

from dataclasses import dataclass

import jax
import jax.numpy as jnp
from flax import nnx

import research
from harness.turns_config import wait_for_turn
from harness.unet_arrays import LAYERS, batch, kernel


def convolution(number: int, rngs: nnx.Rngs) -> nnx.Conv:
    """Returns a layer with the weights that PyTorch gets too."""
    _, inputs, outputs = LAYERS[number]
    return nnx.Conv(
        inputs, outputs, (3, 3), kernel_init=lambda *_: jnp.asarray(kernel(number)), rngs=rngs
    )


class UNet(nnx.Module):
    """Three resolutions, with two skip connections."""

    def __init__(self, rngs: nnx.Rngs):
        self.convolutions = nnx.List([convolution(number, rngs) for number in range(len(LAYERS))])

    def __call__(self, x: jax.Array) -> jax.Array:
        skips = []
        for layer, convolve in zip(LAYERS, self.convolutions, strict=True):
            if layer.kind == "down":
                skips.append(x)
                x = nnx.avg_pool(x, (2, 2), strides=(2, 2))
            y = convolve(x) if layer.kind == "head" else nnx.relu(convolve(x))
            if layer.kind == "up":
                y = y.repeat(2, axis=1).repeat(2, axis=2) + skips.pop()
            x = x + y if layer.kind == "residual" else y
        return x


@dataclass(frozen=True)
class Model:
    """The U-Net."""

    def build(self, specification: object, rngs: nnx.Rngs) -> nnx.Module:
        """Returns the module."""
        return UNet(rngs)


rows = batch()
others = rows[0][:, ::-1], rows[1]  # a run refuses to validate on its training examples
experiment = research.Experiment(
    model=Model(),
    data=research.ArraysConfig(train=rows, validation=others, test=others, batch=len(rows[0])),
    optimizer=research.AdamW(learning_rate=1e-4, schedule="constant", clip=None),
    callbacks=(wait_for_turn,),
)
