"""The residual networks: ResNet-18, and the thinner ones for CIFAR.

He, Zhang, Ren and Sun, "Deep Residual Learning for Image Recognition", 2016, arXiv:1512.03385:

    block(x) = relu(normalize(W_2 * relu(normalize(W_1 * x))) + shortcut(x))

ResNet-18 has four stages of two such blocks. Each stage but the first halves the image and doubles
the channels, with a normalized 1x1 convolution as shortcut (the paper's option B). With batch
normalization on CIFAR-10 it has 11,173,962 parameters.

A network for CIFAR (section 4.2) of depth 6·n + 2 has three stages of n blocks, with 16, 32 and 64
channels. Its shortcuts have no parameters (option A): they take every second pixel, and add
channels of zeros. ResNet-20 has 269,722 parameters on CIFAR-10.

The default is group normalization (Wu and He, 2018, arXiv:1803.08494), which treats each example
separately. Batch normalization has two disadvantages: averaging models of clients with different
data does not work well (Hsieh et al., "The Non-IID Data Quagmire of Decentralized Machine
Learning", 2020, arXiv:1910.00189), and there are no gradients of single examples.

With `batch`, the statistics are those of the global batch on every mesh. Their running averages are
variables of type `nnx.BatchStat`, which are used if `train` is false. The old value has weight 0.9,
and the variance is biased (in PyTorch it is unbiased).

The scale of every normalization starts at one, as in torchvision. (Goyal et al., 2017,
arXiv:1706.02677, start the last one of each block at zero.) Convolutions are padded equally on both
sides, as in PyTorch, so that PyTorch's weights give the same logits.
"""

from dataclasses import dataclass, field
from itertools import pairwise
from typing import Literal

import jax
import jax.numpy as jnp
from flax import nnx

from research.base.configuration import PositiveInt
from research.base.meanings import SHAPES, declare
from research.errors import UserError
from research.models.model import Model
from research.models.small.inputs import Augmentation, crop_and_flip, image_shape
from research.models.specification import Specification
from research.parallel.spmd.layout import constrain

SMALL_IMAGE = 64  # pixels; the stem keeps the size of images up to this width and height


@dataclass(frozen=True)
class ResNetConfig:
    """A residual network for images."""

    depth: Literal[18] = field(default=18, metadata=declare(SHAPES))
    """Number of layers with weights, as in the paper."""

    normalization: Literal["group", "batch"] = "group"
    """Normalization over groups of channels of one image, or over the global batch."""

    groups: PositiveInt = 32
    """Number of groups in group normalization. It must divide the width."""

    width: PositiveInt = field(default=64, metadata=declare(SHAPES))
    """Channels of the first stage. The fourth has 8 times as many."""

    dtype: Literal["float32", "bfloat16"] = "float32"
    """Type of the convolutions. Parameters, statistics and logits are always float32."""

    augmentation: Augmentation = field(default="none", kw_only=True)
    """Random changes of training images. crop_and_flip: shifts by up to 4 pixels, and mirrors."""

    @property
    def has_batch_statistics(self) -> bool:
        """Whether the model mixes the examples of a batch in training."""
        return self.normalization == "batch"

    def build(self, specification: Specification, rngs: nnx.Rngs) -> "ResNet":
        """Returns the model, with parameters initialized from `rngs`.

        Raises UserError if the examples are not images, or if the groups do not divide the width.
        """
        image_shape(specification, "resnet")
        if self.normalization == "group" and (self.groups < 1 or self.width % self.groups):
            raise UserError(
                f"--model.groups must divide --model.width {self.width}, but is {self.groups}: use "
                f"{largest_divisor(self.width, self.groups)}, or another width"
            )
        return ResNet(self, specification, rngs)


class ResNet(Model):
    """A residual network, as described at the top of this file."""

    def __init__(self, config: ResNetConfig, specification: Specification, rngs: nnx.Rngs):
        height, image_width, channels = image_shape(specification, "resnet")
        self.small = max(height, image_width) <= SMALL_IMAGE
        self.dtype = jnp.dtype(config.dtype)
        self.augments = config.augmentation == "crop_and_flip"
        width = config.width
        kernel, strides = (3, 1) if self.small else (7, 2)
        self.stem = convolution(config, channels, width, kernel, strides, (None, "embed"), rngs)
        self.stem_norm = normalization(config, width, rngs)
        self.stage_1 = Stage(config, width, width, rngs)
        self.stage_2 = Stage(config, width, 2 * width, rngs)
        self.stage_3 = Stage(config, 2 * width, 4 * width, rngs)
        self.stage_4 = Stage(config, 4 * width, 8 * width, rngs)
        self.output = nnx.Linear(
            8 * width,
            specification.outputs,
            kernel_init=nnx.with_metadata(nnx.initializers.lecun_normal(), axes=("embed", None)),
            rngs=rngs,
        )

    def __call__(
        self, inputs: jax.Array, *, train: bool = False, keys: jax.Array | None = None
    ) -> jax.Array:
        """Returns float32 logits [batch, classes] for images [batch, height, width, channels].

        With batch normalization and `train`, the running averages are updated in place. `keys`
        determine the augmentation.
        """
        if train and self.augments:
            inputs = crop_and_flip(inputs, keys)
        x = nnx.relu(normalize(self.stem_norm, self.stem(inputs), train)).astype(self.dtype)
        if not self.small:
            x = nnx.max_pool(x, (3, 3), strides=(2, 2), padding=((1, 1), (1, 1)))
        x = constrain(x, "batch", None, None, None)  # [batch, height, width, channels]
        for stage in (self.stage_1, self.stage_2, self.stage_3, self.stage_4):
            x = stage(x, train)  # [batch, height / 2, width / 2, 2 * channels] after the first
        x = x.astype(jnp.float32).mean(axis=(1, 2))  # [batch, channels]
        return constrain(self.output(x), "batch", None)


class Stage(nnx.Module):
    """Two residual blocks at one resolution."""

    def __init__(self, config: ResNetConfig, fan_in: int, fan_out: int, rngs: nnx.Rngs):
        self.dtype = jnp.dtype(config.dtype)
        self.first = Block(config, fan_in, fan_out, rngs)
        self.second = Block(config, fan_out, fan_out, rngs)

    def __call__(self, x: jax.Array, train: bool) -> jax.Array:
        for block in self.first, self.second:
            x = constrain(block(x, train).astype(self.dtype), "batch", None, None, None)
        return x


class Block(nnx.Module):
    """`relu(normalize(W_2 * relu(normalize(W_1 * x))) + shortcut(x))` with 3x3 convolutions.

    If it adds channels, it halves the image. Its shortcut then is a convolution, unless it `pads`.
    """

    def __init__(
        self, config: ResNetConfig, fan_in: int, fan_out: int, rngs: nnx.Rngs, pads: bool = False
    ):
        self.added = fan_out - fan_in
        strides = 2 if self.added else 1
        # The mesh axis `tensor` splits the channels between the two convolutions, but not those of
        # the residual stream.
        self.first = convolution(config, fan_in, fan_out, 3, strides, ("embed", "mlp"), rngs)
        self.first_norm = normalization(config, fan_out, rngs)
        self.second = convolution(config, fan_out, fan_out, 3, 1, ("mlp", "embed"), rngs)
        self.second_norm = normalization(config, fan_out, rngs)
        self.projects = self.added > 0 and not pads
        if self.projects:
            self.shortcut = convolution(config, fan_in, fan_out, 1, strides, ("embed", None), rngs)
            self.shortcut_norm = normalization(config, fan_out, rngs)

    def __call__(self, x: jax.Array, train: bool) -> jax.Array:
        residual = nnx.relu(normalize(self.first_norm, self.first(x), train))
        residual = constrain(residual, "batch", None, None, "mlp")
        residual = normalize(self.second_norm, self.second(residual), train)
        if self.projects:
            x = normalize(self.shortcut_norm, self.shortcut(x), train)
        elif self.added:
            x = jnp.pad(x[:, ::2, ::2], ((0, 0), (0, 0), (0, 0), (self.added // 2,) * 2))
        return nnx.relu(residual + x)


def normalization(
    config: ResNetConfig, channels: int, rngs: nnx.Rngs
) -> nnx.GroupNorm | nnx.BatchNorm:
    """Returns a normalization in float32, with a scale and a bias for every channel."""
    if config.normalization == "group":
        return nnx.GroupNorm(channels, config.groups, epsilon=1e-5, dtype=jnp.float32, rngs=rngs)
    return nnx.BatchNorm(channels, momentum=0.9, epsilon=1e-5, dtype=jnp.float32, rngs=rngs)


def normalize(norm: nnx.GroupNorm | nnx.BatchNorm, x: jax.Array, train: bool) -> jax.Array:
    """Normalizes `x` [batch, height, width, channels], with batch statistics only if `train`."""
    if isinstance(norm, nnx.BatchNorm):
        return norm(x, use_running_average=not train)
    return norm(x)


def convolution(
    config: ResNetConfig,
    fan_in: int,
    fan_out: int,
    kernel: int,
    strides: int,
    axes: tuple[str | None, str | None],
    rngs: nnx.Rngs,
) -> nnx.Conv:
    """Returns a convolution of `kernel` x `kernel` pixels without bias, padded to keep the size."""
    # Variance 2 / fan-out, as in torchvision: He et al., 2015, arXiv:1502.01852, equation 14.
    weights = nnx.initializers.variance_scaling(2.0, "fan_out", "normal")
    return nnx.Conv(
        fan_in,
        fan_out,
        kernel_size=(kernel, kernel),
        strides=(strides, strides),
        padding=((kernel // 2, kernel // 2), (kernel // 2, kernel // 2)),
        use_bias=False,
        kernel_init=nnx.with_metadata(weights, axes=(None, None, *axes)),
        dtype=jnp.dtype(config.dtype),
        rngs=rngs,
    )


def largest_divisor(number: int, limit: int) -> int:
    """Returns the largest divisor of `number` that is at most `limit` (and at least 1)."""
    return next((n for n in range(min(number, limit), 1, -1) if number % n == 0), 1)


# The networks for CIFAR ---------------------------------------------------------------------------


@dataclass(frozen=True)
class CifarResNetConfig:
    """A residual network for images of about 32 × 32 pixels."""

    depth: PositiveInt = field(default=20, metadata=declare(SHAPES))
    """Number of layers with weights, 6·n + 2: the paper has 20, 32, 44, 56 and 110."""

    width: PositiveInt = field(default=16, metadata=declare(SHAPES))
    """Channels of the first stage. The third has 4 times as many."""

    normalization: Literal["group", "batch"] = "batch"
    """Normalization over the global batch, or over two groups of channels of one image."""

    augmentation: Augmentation = "none"
    """Random changes of training images. crop_and_flip: shifts by up to 4 pixels, and mirrors."""

    dtype: Literal["float32", "bfloat16"] = "float32"
    """Type of the convolutions. Parameters, statistics and logits are always float32."""

    def build(self, specification: Specification, rngs: nnx.Rngs) -> "CifarResNet":
        """Returns the model. Raises UserError unless examples are images and sizes fit."""
        if self.depth % 6 != 2 or self.depth < 8:
            raise UserError(
                f"--model.depth must be 6·n + 2, but is {self.depth}: use 8, 14, 20, 32, 56 or 110"
            )
        if self.width % 2:
            raise UserError(
                f"--model.width must be even, but is {self.width}: use {self.width + 1}"
            )
        return CifarResNet(self, specification, rngs)


class CifarResNet(Model):
    """A residual network, as described at the top of this file."""

    def __init__(self, config: CifarResNetConfig, specification: Specification, rngs: nnx.Rngs):
        self.config = config
        channels, width = image_shape(specification, "cifar-resnet")[2], config.width
        layers = ResNetConfig(normalization=config.normalization, groups=2, dtype=config.dtype)
        self.stem = convolution(layers, channels, width, 3, 1, (None, "embed"), rngs)
        self.stem_norm = normalization(layers, width, rngs)
        widths = [width * 2**stage for stage in range(3) for _ in range(config.depth // 6)]
        blocks = [Block(layers, *pair, rngs, pads=True) for pair in pairwise([width, *widths])]
        self.body = nnx.Dict({f"block_{index}": block for index, block in enumerate(blocks)})
        self.output = nnx.Linear(
            4 * width,
            specification.outputs,
            kernel_init=nnx.with_metadata(nnx.initializers.lecun_normal(), axes=("embed", None)),
            rngs=rngs,
        )

    def __call__(
        self, inputs: jax.Array, *, train: bool = False, keys: jax.Array | None = None
    ) -> jax.Array:
        """Returns float32 logits [batch, classes] for images [batch, height, width, channels].

        With `train`, running averages are updated in place, and `keys` determine the augmentation.
        """
        if train and self.config.augmentation == "crop_and_flip":
            inputs = crop_and_flip(inputs, keys)
        x = nnx.relu(normalize(self.stem_norm, self.stem(inputs), train))
        for index in range(len(self.body)):
            x = constrain(x.astype(self.config.dtype), "batch", None, None, None)
            x = self.body[f"block_{index}"](x, train)
        return constrain(self.output(x.astype(jnp.float32).mean(axis=(1, 2))), "batch", None)
