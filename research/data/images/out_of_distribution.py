"""Out-of-distribution (OOD) examples: a good model should be uncertain about them.

permuted     shuffles the input values of each test example, in a different order for each one
cifar10_5k   uses photographs of CIFAR-10, converted to the size and value range of the test images,
             in gray
"""

from typing import Literal

import numpy as np

from research.data.dataset import LabeledArrays
from research.data.images.published import ImagesConfig
from research.data.source import Example, RowSource, Source, read_rows
from research.errors import UserError

OODData = Literal["none", "permuted", "cifar10_5k"]
SEED = 0
"""Seed of the permutations. It is the same for all runs, so that their results are comparable."""


def ood_examples(test: Source, kind: OODData) -> Source:
    """Returns out-of-distribution examples for the split `test`. Their labels have no meaning.

    Raises UserError if `test` is text. `cifar10_5k` needs images with one channel.
    """
    if kind == "permuted":
        return PermutedInputs(test)
    if not isinstance(test, LabeledArrays) or test.inputs.shape[1:][-1:] != (1,):
        raise UserError(
            "--algorithm.ood-data cifar10_5k needs images with one channel, such as digits or "
            "mnist: use --algorithm.ood-data permuted"
        )
    images = ImagesConfig(name="cifar10_5k").load().test
    assert isinstance(images, LabeledArrays)
    gray = images.inputs.mean(axis=-1) / 255 * test.inputs.max()  # [examples, 32, 32]
    height, width = test.inputs.shape[1:3]
    rows, columns = (np.arange(size) * 32 // size for size in (height, width))
    inputs = gray[:, rows][:, :, columns, None].astype(test.inputs.dtype)
    count = min(len(inputs), len(test))
    return LabeledArrays(inputs[:count], images.targets[:count], test.mean, test.standard_deviation)


class PermutedInputs(RowSource):
    """The examples of a source, with shuffled input values. Each example has its own order."""

    def __init__(self, source: Source):
        """Raises UserError if the inputs are tokens."""
        if not np.issubdtype(source[0]["inputs"].dtype, np.floating):
            raise UserError(
                "--algorithm.ood-data permuted does not work for text, since shuffled tokens are "
                "text too: use --algorithm.ood-data none"
            )
        self._source = source

    def rows(self, indexes: np.ndarray) -> Example:
        """Returns several examples. Every leaf is [len(indexes), ...]."""
        examples = read_rows(self._source, indexes)
        inputs = examples["inputs"].reshape(len(indexes), -1).copy()
        for row, index in enumerate(indexes):
            generator = np.random.Generator(np.random.Philox([SEED, int(index)]))
            inputs[row] = generator.permutation(inputs[row])
        return examples | {"inputs": inputs.reshape(examples["inputs"].shape)}
