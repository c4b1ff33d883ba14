"""The sizes of the six models, and their examples of random numbers."""

from typing import NamedTuple

import numpy as np

HEAD_DIM = 64
PATCH = 4
GROUPS = 8
TABLES = 8
LORA_RANK = 8
CLASSES = 10


class Sizes(NamedTuple):
    """A model and its batch."""

    batch: int
    width: int
    layers: int
    length: int
    """The tokens of an example, or the pixels along a side of its image."""
    words: int = 0
    """The rows of each table."""


ON_CPUS = {
    "transformer": Sizes(batch=128, width=192, layers=2, length=32, words=4096),
    "lora": Sizes(batch=128, width=256, layers=2, length=32, words=2048),
    "vit": Sizes(batch=128, width=128, layers=3, length=32),
    "resnet": Sizes(batch=128, width=32, layers=3, length=32),
    "recommender": Sizes(batch=2048, width=32, layers=3, length=TABLES, words=20_000),
    "equinox": Sizes(batch=128, width=192, layers=2, length=32, words=4096),
}
ON_GPUS = {
    "transformer": Sizes(batch=256, width=768, layers=12, length=128, words=50_304),
    "lora": Sizes(batch=256, width=1024, layers=8, length=128, words=32_000),
    "vit": Sizes(batch=1024, width=384, layers=12, length=32),
    "resnet": Sizes(batch=1024, width=64, layers=4, length=32),
    "recommender": Sizes(batch=16_384, width=64, layers=3, length=TABLES, words=200_000),
    "equinox": Sizes(batch=256, width=768, layers=6, length=128, words=32_000),
}
TINY = {
    name: Sizes(batch=8, width=64, layers=1, length=8, words=min(sizes.words, 64))
    for name, sizes in ON_CPUS.items()
}


class Examples(NamedTuple):
    """A batch, or a whole data set."""

    inputs: np.ndarray
    labels: np.ndarray


def examples(name: str, sizes: Sizes, count: int) -> Examples:
    """Returns so many examples for the model with this `name`."""
    random = np.random.default_rng(0)
    labels = random.integers(CLASSES, size=count, dtype=np.int32)
    if not sizes.words:
        shape = count, sizes.length, sizes.length, 3
        return Examples(random.standard_normal(shape, np.float32), labels)
    tokens = random.integers(sizes.words, size=(count, sizes.length), dtype=np.int32)
    is_language_model = name in ("transformer", "lora")
    return Examples(tokens, np.roll(tokens, -1, axis=1) if is_language_model else labels)
