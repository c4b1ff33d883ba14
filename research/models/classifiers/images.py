"""The settings that pretrained models for images share, and the pixels that they expect."""

from dataclasses import dataclass
from typing import Literal

import jax
import jax.numpy as jnp
import numpy as np

from research.base.configuration import PositiveFloat, PositiveInt, PositiveShare
from research.errors import UserError
from research.models.small.inputs import image_shape
from research.models.specification import Specification


@dataclass(frozen=True, kw_only=True)
class ImageClassifierConfig:
    """A classifier that brings images to the size and the scale of its pretraining."""

    size: PositiveInt = 224
    """Height and width to which images are resized (pixels). Smaller ones train faster."""
    crop: PositiveShare | None = 0.875
    """Share of a file's shorter side that is kept around its center (None: the whole image, which
    is stretched to a square)."""
    interpolation: Literal["bicubic", "bilinear"] = "bicubic"
    """Method of resizing."""
    mean: tuple[float, ...] = (0.485, 0.456, 0.406)
    """Mean of red, green and blue in pretraining, on the scale from 0 to 1."""
    deviation: tuple[PositiveFloat, ...] = (0.229, 0.224, 0.225)
    """Standard deviation of red, green and blue in pretraining."""
    data_mean: tuple[float, ...] | None = None
    """Mean that the data set has subtracted. A run takes it from the schema (None: the images
    already have the scale of the model)."""
    data_deviation: tuple[PositiveFloat, ...] | None = None
    """Deviation by which the data set has divided."""
    new_head: bool = False
    """Whether to replace the pretrained head even if it has as many classes as the data."""

    def check(self, specification: Specification) -> None:
        """Raises UserError unless the examples are gray or color images."""
        channels = image_shape(specification, type(self).__name__.removesuffix("Config"))[2]
        if channels not in (1, 3):
            raise UserError(
                f"this model reads images [height, width, 1 or 3 channels], but the examples have "
                f"shape {specification.shape}: move the channels to the end"
            )
        for name in ("mean", "deviation", "data_mean", "data_deviation"):
            if (values := getattr(self, name)) is not None and len(values) not in (1, 3):
                raise UserError(
                    f"--model.{name.replace('_', '-')} has {len(values)} numbers: give 1 or 3"
                )

    def pixels(self, images: jax.Array) -> jax.Array:
        """Returns the network's input [batch, size, size, 3] for the images of a data set."""
        data_mean, data_deviation, mean, deviation = (
            np.array(values, np.float32)
            for values in (
                self.data_mean or self.mean,
                self.data_deviation or self.deviation,
                self.mean,
                self.deviation,
            )
        )
        images = images * (data_deviation / deviation) + (data_mean - mean) / deviation
        images = jnp.broadcast_to(images, (*images.shape[:3], 3))
        count, height, width, _ = images.shape
        if self.data_mean is None or height == width == self.size:
            return jax.image.resize(images, (count, self.size, self.size, 3), self.interpolation)
        # A bicubic curve overshoots at edges. Pillow, which has resized the images of pretraining,
        # changes the width first, and keeps each pass between black and white.
        for rows in (height, self.size):
            images = jax.image.resize(images, (count, rows, self.size, 3), self.interpolation)
            images = jnp.clip(images, -mean / deviation, (1 - mean) / deviation)
        return images
