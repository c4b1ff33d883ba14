"""Models of images [batch, 4, 4, 1]."""

import jax.numpy as jnp
from flax import linen, nnx

from tests.flax_models.language import WIDTH, Block


class ViT(nnx.Module):
    """Patches, a class token, and a flag named `training`."""

    def __init__(self, shape, outputs, rngs):
        self.patches = nnx.Conv(shape[-1], WIDTH, (2, 2), strides=(2, 2), rngs=rngs)
        self.cls = nnx.Param(jnp.zeros((1, 1, WIDTH)))
        self.positions = nnx.Param(0.1 * rngs.normal((1, 5, WIDTH)))
        self.encoder = nnx.Sequential(Block(rngs))
        self.head = nnx.Linear(WIDTH, outputs, rngs=rngs)

    def __call__(self, images, training=False):
        x = self.patches(images).reshape(len(images), -1, WIDTH)
        x = jnp.concatenate([jnp.tile(self.cls[...], (len(x), 1, 1)), x], 1) + self.positions[...]
        x = self.encoder(x)[:, 0]
        return self.head(x if training else 0.9 * x)


class ResNet(nnx.Module):
    """BatchNorm, which `train()` and `eval()` switch."""

    def __init__(self, shape, outputs, rngs):
        self.stem = nnx.Conv(shape[-1], 4, (3, 3), rngs=rngs)
        self.conv = nnx.Conv(4, 4, (3, 3), use_bias=False, rngs=rngs)
        self.norm = nnx.BatchNorm(4, momentum=0.5, rngs=rngs)
        self.head = nnx.Linear(4, outputs, rngs=rngs)

    def features(self, images):
        x = self.stem(images)
        return nnx.tanh(x + self.norm(self.conv(x))).mean((1, 2))

    def __call__(self, images):
        return self.head(self.features(images))


class FineTuned(nnx.Module):
    """A backbone in evaluation mode, whose parameters the optimizer freezes, and a new head."""

    def __init__(self, shape, outputs, rngs):
        self.backbone = ResNet(shape, 6, rngs)
        self.backbone.eval()
        self.head = nnx.Linear(6, outputs, rngs=rngs)

    def __call__(self, images):
        return self.head(self.backbone(images))


class HalfPrecision(nnx.Module):
    """Parameters in bfloat16."""

    def __init__(self, shape, outputs, rngs):
        self.hidden = nnx.Linear(16, WIDTH, param_dtype=jnp.bfloat16, rngs=rngs)
        self.head = nnx.Linear(WIDTH, outputs, param_dtype=jnp.bfloat16, rngs=rngs)

    def __call__(self, images):
        return self.head(nnx.tanh(self.hidden(images.reshape(len(images), -1))))


class LinenCNN(linen.Module):
    """A Linen module with BatchNorm and a required flag."""

    outputs: int

    @linen.compact
    def __call__(self, images, train: bool):
        x = linen.Conv(4, (3, 3), use_bias=False)(images)
        x = linen.BatchNorm(use_running_average=not train, momentum=0.5)(x)
        return linen.Dense(self.outputs)(linen.tanh(x).mean((1, 2)))
