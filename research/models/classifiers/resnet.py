"""The ResNet of ImageNet, with fixed statistics in its normalizations.

He et al. 2015, *Deep Residual Learning for Image Recognition*, arXiv:1512.03385.

    x = relu(shortcut(x) + convolutions(x))          for every block

BatchNorm would mix the examples of a batch, which breaks differential privacy, and its statistics
differ between clients. Here it keeps the mean μ and deviation σ of pretraining, as PyTorch does in
evaluation mode. Loading folds them into the parameters:

    γ·(W∗x - μ)/σ + β  =  γ·((W/σ)∗x) + (β - γ·μ/σ)
"""

from dataclasses import dataclass, field

import jax
import jax.numpy as jnp
from flax import nnx

from research.base.configuration import PositiveInt
from research.base.meanings import SHAPES, declare
from research.errors import UserError
from research.models.classifiers.images import ImageClassifierConfig
from research.models.specification import Specification


@dataclass(frozen=True, kw_only=True)
class ImageNetResNetConfig(ImageClassifierConfig):
    """A ResNet for fine-tuning with --model hf:NAME. The defaults are ResNet-18."""

    depths: tuple[PositiveInt, ...] = field(default=(2, 2, 2, 2), metadata=declare(SHAPES))
    """Number of blocks in each stage."""
    widths: tuple[PositiveInt, ...] = field(default=(64, 128, 256, 512), metadata=declare(SHAPES))
    """Number of channels after each stage."""
    stem_width: PositiveInt = field(default=64, metadata=declare(SHAPES))
    """Number of channels after the first convolution."""
    bottleneck: bool = field(default=False, metadata=declare(SHAPES))
    """Whether a block has three convolutions, with a quarter of the channels between them."""

    def build(self, specification: Specification, rngs: nnx.Rngs) -> "ImageNetResNet":
        """Returns the model with random parameters. Raises UserError for other data than images."""
        self.check(specification)
        if len(self.depths) != len(self.widths):
            raise UserError("--model.depths and --model.widths need one number for each stage")
        return ImageNetResNet(self, specification.outputs, rngs)


class Convolution(nnx.Module):
    """A convolution, and the scale and bias of its normalization."""

    def __init__(self, inputs: int, outputs: int, size: int, stride: int, rngs: nnx.Rngs):
        self.convolution = nnx.Conv(
            inputs,
            outputs,
            (size, size),
            strides=stride,
            padding=size // 2,
            use_bias=False,
            rngs=rngs,
        )
        self.scale, self.bias = nnx.Param(jnp.ones(outputs)), nnx.Param(jnp.zeros(outputs))

    def __call__(self, x: jax.Array) -> jax.Array:
        return self.convolution(x) * self.scale[...] + self.bias[...]


class Block(nnx.Module):
    """A residual block. Its first 3 × 3 convolution has the stride."""

    def __init__(self, inputs: int, outputs: int, stride: int, bottleneck: bool, rngs: nnx.Rngs):
        inner = outputs // 4
        layers = [(inputs, outputs, 3, stride), (outputs, outputs, 3, 1)]
        if bottleneck:
            layers = [(inputs, inner, 1, 1), (inner, inner, 3, stride), (inner, outputs, 1, 1)]
        self.layers = nnx.List([Convolution(*layer, rngs) for layer in layers])
        self.projects = stride != 1 or inputs != outputs
        if self.projects:
            self.shortcut = Convolution(inputs, outputs, 1, stride, rngs)

    def __call__(self, x: jax.Array) -> jax.Array:
        shortcut = self.shortcut(x) if self.projects else x
        *first, last = self.layers
        for layer in first:
            x = jax.nn.relu(layer(x))
        return jax.nn.relu(shortcut + last(x))


class ImageNetResNet(nnx.Module):
    """Maps images [batch, height, width, channels] to logits [batch, classes]."""

    new_layers = ("head",)

    def __init__(self, config: ImageNetResNetConfig, classes: int, rngs: nnx.Rngs):
        self.config, width = config, config.stem_width
        self.stem = Convolution(3, width, 7, 2, rngs)
        self.stages: nnx.List = nnx.List()
        for stage, (depth, outputs) in enumerate(zip(config.depths, config.widths, strict=True)):
            first = Block(width, outputs, 2 if stage else 1, config.bottleneck, rngs)
            others = [Block(outputs, outputs, 1, config.bottleneck, rngs) for _ in range(depth - 1)]
            self.stages.append(nnx.List([first, *others]))
            width = outputs
        self.head = nnx.Linear(width, classes, kernel_init=nnx.initializers.zeros, rngs=rngs)

    def __call__(self, images: jax.Array) -> jax.Array:
        x = jax.nn.relu(self.stem(self.config.pixels(images)))
        x = nnx.max_pool(x, (3, 3), (2, 2), ((1, 1), (1, 1)))
        for stage in self.stages:
            for block in stage:
                x = block(x)
        return self.head(x.mean(axis=(1, 2)))
