"""Canaries for privacy auditing: examples that a model can only memorize.

A canary replaces a random training example, and is included with probability 1/2. Its inputs are
those of the replaced example in a shuffled order (features, pixels, or the tokens of a window). Its
label is one of the other classes. So its values are in the usual range, but its gradient differs
from those of normal examples.

A canary that is not included keeps its index, so the number of examples reveals nothing. If it is
sampled, its row has a weight of 0.
"""

import hashlib
from copy import copy
from dataclasses import replace

import numpy as np

from research.data.dataset import Dataset
from research.data.sampling.random_streams import RandomStreams
from research.data.source import (
    Example,
    RowSource,
    Source,
    at_step,
    map_arrays,
    read_rows,
    weighted,
)
from research.data.user_examples import ArrayExamples
from research.errors import UserError

CANARIES = 17
"""Number of the random stream. Cohorts and private batches use other numbers."""


class Canaries(RowSource):
    """A source in which canaries replace some examples.

    The `weights` of its rows are float32: 0 for canaries that are not included, otherwise 1.
    """

    def __init__(self, source: Source, classes: int, count: int, seed: int):
        """Replaces `count` examples of `source`, which must have more. Labels are below
        `classes`."""
        random = RandomStreams(seed).at(CANARIES, 0)
        order = random.permutation(len(source))
        self._source, self._placeholder = source, int(order[count])
        self.indexes = np.sort(order[:count])
        """int64 [canaries]: the indexes of the examples that they replace."""
        self.included = random.random(count) < 0.5
        """bool [canaries]: whether each canary is in the training set."""
        self.contents = _shuffled(read_rows(source, self.indexes), classes, random)
        """Inputs and targets of all canaries, [canaries, ...]."""
        self._canary = np.full(len(source), -1)
        self._canary[self.indexes] = np.arange(count)

    def at_step(self, step: int) -> "Canaries":
        """Returns the same canaries among the examples of a training `step`."""
        other = copy(self)
        other._source = at_step(self._source, step)
        return other

    def rows(self, indexes: np.ndarray) -> Example:
        """Returns the examples and canaries at `indexes`.

        A canary that is not included has a weight of 0 and the content of a normal example.
        """
        canary = self._canary[indexes]  # -1 for normal examples
        is_included = canary >= 0
        is_excluded = is_included.copy()
        is_excluded[is_included] = ~self.included[canary[is_included]]
        is_included &= ~is_excluded
        examples = read_rows(self._source, np.where(is_excluded, self._placeholder, indexes))

        def insert(array: np.ndarray, contents: np.ndarray) -> None:
            array[is_included] = contents[canary[is_included]]

        map_arrays(insert, {name: examples[name] for name in self.contents}, self.contents)
        return weighted(examples, (~is_excluded).astype(np.float32))

    def as_source(self) -> Source:
        """Returns the canaries only, including those that are not in the training set."""
        return ArrayExamples(self.contents)


def with_canaries(dataset: Dataset, count: int, seed: int) -> Dataset:
    """Returns `dataset` with `count` canaries in the training set.

    Raises UserError if they would replace more than half of it.
    """
    examples = len(dataset.train)
    if count > examples // 2:
        raise UserError(
            f"--algorithm.canaries {count:,} would replace more than half of {examples:,} training "
            f"examples: use {examples // 2} or less"
        )
    canaries = Canaries(dataset.train, dataset.specification.classes, count, seed)
    change = f"{count} canaries {seed}"
    digest = hashlib.sha256((dataset.digest + change).encode()).hexdigest()
    return replace(dataset, train=canaries, digest=digest)


def _shuffled(examples: Example, classes: int, random: np.random.Generator) -> Example:
    """Returns `examples` with shuffled inputs and wrong labels."""
    inputs, targets = examples["inputs"], examples["targets"]
    if targets.ndim > 1:  # text: targets are the same tokens one position later
        last = np.maximum(targets[:, -1:], 0)  # padding has no target
        tokens = random.permuted(np.concatenate([inputs, last], axis=1), axis=1)
        return {"inputs": tokens[:, :-1], "targets": tokens[:, 1:]}

    def shuffle(array: np.ndarray) -> np.ndarray:
        return random.permuted(array.reshape(len(array), -1), axis=1).reshape(array.shape)

    shuffled = map_arrays(shuffle, inputs)
    wrong = (targets + random.integers(1, classes, size=len(targets))) % classes
    return {"inputs": shuffled, "targets": wrong.astype(targets.dtype)}
