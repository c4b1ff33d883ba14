"""Image files as arrays, by the size and the scale in a schema."""

from collections.abc import Sequence
from dataclasses import replace
from typing import Any

import numpy as np

from research.data.dataset import LabeledArrays
from research.data.images.folders import LabeledFiles
from research.data.images.pixels import decode
from research.data.own_dataset import statistics
from research.data.schema import ImageInputs
from research.data.source import Example, Source, read_one

MAX_BYTES_IN_MEMORY = 2 * 2**30
"""Images that take more space are read from their files in every epoch."""
SAMPLED_IMAGES = 1000
"""Number of images that determine the mean and standard deviation if not all are in memory."""


def pixels_of(files: Sequence[Any], inputs: ImageInputs, legacy: bool = False) -> np.ndarray:
    """Returns the images, resized and cropped: `[images, size, size, channels]`, 0 to `white`."""
    resize = inputs.resize or inputs.size
    pixels = decode(
        files, resize, inputs.color, legacy, inputs.interpolation, inputs.framing, inputs.size
    )
    if pixels.shape[1] > inputs.size:
        center = slice((resize - inputs.size) // 2, (resize + inputs.size) // 2)
        pixels = np.ascontiguousarray(pixels[:, center, center])
    return pixels if inputs.white == 255 else pixels * np.float32(inputs.white / 255)


def standardized(pixels: np.ndarray, targets: np.ndarray, inputs: ImageInputs) -> LabeledArrays:
    """Returns the examples for `pixels` from 0 to `white`, which are scaled when they are read."""
    scale = (np.array(values) * inputs.white for values in (inputs.mean, inputs.deviation))
    return LabeledArrays(pixels, targets, *scale)


def read_images(
    splits: list[LabeledFiles], inputs: ImageInputs, legacy: bool = False
) -> tuple[list[Source], ImageInputs]:
    """Returns the images of each split, in memory if there is enough space, and `inputs` with the
    scale of the training images, if it was open."""
    files = [[file for file, _ in split] for split in splits]
    if sum(map(len, splits)) * np.prod(inputs.shape) > MAX_BYTES_IN_MEMORY:
        if inputs.is_open:
            sample = files[0][:: -(-len(files[0]) // SAMPLED_IMAGES)]
            inputs = _with_scale_of(pixels_of(sample, inputs, legacy), inputs)
        return [ImageFiles(split, inputs, legacy) for split in splits], inputs
    arrays = [pixels_of(split, inputs, legacy) for split in files]
    if inputs.is_open:
        inputs = _with_scale_of(arrays[0], inputs)
    return [
        standardized(pixels, np.array([label for _, label in split]), inputs)
        for pixels, split in zip(arrays, splits, strict=True)
    ], inputs


def _with_scale_of(pixels: np.ndarray, inputs: ImageInputs) -> ImageInputs:
    mean, deviation = (tuple((values / inputs.white).tolist()) for values in statistics(pixels))
    return replace(inputs, mean=mean, deviation=deviation, origin="inferred")


class ImageFiles:
    """Images that are read from their files when they are needed."""

    def __init__(self, files: LabeledFiles, inputs: ImageInputs, legacy: bool = False):
        self.targets = np.array([label for _, label in files], np.int32)
        """Class of each image, int32 `[images]`."""
        self._files = [file for file, _ in files]
        self._inputs, self._legacy = inputs, legacy

    def __len__(self) -> int:
        return len(self._files)

    def __getitem__(self, index: int, /) -> Example:
        return read_one(self, index)

    def rows(self, indexes: np.ndarray) -> Example:
        """Returns `inputs`, float32 `[rows, size, size, channels]`, and `targets`."""
        pixels = pixels_of([self._files[index] for index in indexes], self._inputs, self._legacy)
        examples = standardized(pixels, self.targets[indexes], self._inputs)
        return examples.rows(np.arange(len(indexes)))
