"""Weights of classes in the training loss, so that a rare class counts as much as a frequent one.

Each training example gets the weight of its class. Validation and test examples have none.
"""

from copy import copy
from dataclasses import replace
from typing import Any, Literal

import numpy as np

from research.data.dataset import Dataset, LabeledArrays
from research.data.privacy_units import CLASS_WEIGHTS
from research.data.schema import Classes
from research.data.source import Bytes, Example, RowSource, as_bytes, read_rows
from research.errors import UserError

ClassWeights = Literal["none", "balanced"] | tuple[float, ...]


class WeightedByClass(RowSource):
    """The examples of a source, each with the weight of its class."""

    def __init__(self, source: Any, weights: np.ndarray):
        self._source, self._weights = source, weights
        self.decodes_files = getattr(source, "decodes_files", False)
        self.targets = source.targets

    def as_bytes(self) -> Bytes | None:
        """Returns the weighted images before their scaling, if the source has images."""
        raw = as_bytes(self._source)
        return raw and raw._replace(source=WeightedByClass(raw.source, self._weights))

    def rows(self, indexes: np.ndarray) -> Example:
        """Returns the examples with `weights`, float32 `[rows]`."""
        examples = read_rows(self._source, indexes)
        weights = self._weights.take(
            examples["targets"], mode="clip"
        )  # ignored labels have no class
        weights = weights * examples.get("weights", np.float32(1))
        return examples | {"weights": weights}


def balanced_weights(counts: np.ndarray) -> tuple[float, ...]:
    """Returns the weights with which classes of these `counts` count equally."""
    balanced = counts.sum() / (np.count_nonzero(counts) * np.maximum(counts, 1))
    return tuple(np.where(counts > 0, balanced, 1.0).tolist())


def with_class_weights(data: Dataset, choice: ClassWeights) -> Dataset:
    """Returns `data` with the weights of `choice`, or else with those of its schema.

    Raises UserError unless the data have classes, and there is a weight for each one.
    """
    assert data.schema is not None
    classes, couplings = data.schema.targets, data.couplings
    if choice == "none" and getattr(classes, "weights", None) is None:
        return data
    if not isinstance(classes, Classes):
        raise UserError(
            "--data.class-weights needs one class for each example, and these data have other "
            "targets: leave it out"
        )
    names, weights = classes.names or (), classes.weights
    if choice == "balanced" and weights is None:
        labels = data.train.targets  # type: ignore[attr-defined]
        counts = np.bincount(labels[(labels >= 0) & (labels < len(names))], minlength=len(names))
        weights = balanced_weights(counts)
    elif not isinstance(choice, str):
        weights = tuple(map(float, choice))
        if len(weights) != len(names) or not all(0 < weight < np.inf for weight in weights):
            raise UserError(
                f"--data.class-weights is {' '.join(f'{w:g}' for w in weights)}, but needs a "
                f"number above 0 for each of the classes {', '.join(names):.200}, or `balanced`"
            )
    if choice == "balanced":
        couplings = (*couplings, CLASS_WEIGHTS)
    train: Any = copy(data.train)
    if isinstance(train, LabeledArrays):  # attacks and shifts of features change its arrays
        train.class_weights = np.array(weights, np.float32)
    else:
        train = WeightedByClass(data.train, np.array(weights, np.float32))
    schema = replace(data.schema, targets=replace(classes, weights=weights))
    return replace(data, train=train, schema=schema, couplings=couplings)
