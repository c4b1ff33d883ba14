"""Labeled image files as sources of standardized examples."""

from functools import partial

import numpy as np

from research.data.dataset import LabeledArrays
from research.data.images.folders import LabeledFiles
from research.data.images.pixels import Color, decode
from research.data.own_dataset import statistics
from research.data.source import Example, Source, read_one

MAX_BYTES_IN_MEMORY = 2 * 2**30
"""Images that take more space are read from their files in every epoch."""
SAMPLED_IMAGES = 1000
"""Number of images that determine the mean and standard deviation if not all are in memory."""


def read_images(splits: list[LabeledFiles], size: int, color: Color) -> list[Source]:
    """Returns the images of each split, in memory if there is enough space."""
    channels = 3 if color == "color" else 1
    if sum(map(len, splits)) * size * size * channels > MAX_BYTES_IN_MEMORY:
        train = [file for file, _ in splits[0]]
        sample = decode(train[:: -(-len(train) // SAMPLED_IMAGES)], size, color)
        return [ImageFiles(split, size, color, *statistics(sample)) for split in splits]
    arrays = [decode([file for file, _ in split], size, color) for split in splits]
    mean, deviation = statistics(arrays[0])
    return [
        LabeledArrays(images, np.array([label for _, label in split]), mean, deviation)
        for images, split in zip(arrays, splits, strict=True)
    ]


class ImageFiles:
    """Images that are read from their files when they are needed."""

    def __init__(
        self, files: LabeledFiles, size: int, color: Color, mean: np.ndarray, deviation: np.ndarray
    ):
        self.targets = np.array([label for _, label in files], np.int32)
        """Class of each image, int32 `[images]`."""
        self._files = [file for file, _ in files]
        self._decode = partial(decode, size=size, color=color)
        self._statistics = mean, deviation

    def __len__(self) -> int:
        return len(self._files)

    def __getitem__(self, index: int, /) -> Example:
        return read_one(self, index)

    def rows(self, indexes: np.ndarray) -> Example:
        """Returns `inputs`, float32 `[rows, size, size, channels]`, and `targets`."""
        images = self._decode([self._files[index] for index in indexes])
        examples = LabeledArrays(images, self.targets[indexes], *self._statistics)
        return examples.rows(np.arange(len(indexes)))
