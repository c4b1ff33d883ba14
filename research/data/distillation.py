"""Distillation: a new run learns from the predictions of an earlier one, its teacher."""

from collections.abc import Callable
from dataclasses import dataclass
from functools import cached_property
from typing import ClassVar

import numpy as np

from research.base.configuration import PositiveFloat, choices, option_name
from research.base.paths import FilePath
from research.data.source import Example, RowSource, Source, map_arrays, read_rows
from research.errors import UserError


@dataclass(frozen=True)
class Distillation:
    """Base class of the distillation methods."""

    teacher: FilePath = ""
    """Run folder of the teacher, which is a model or an ensemble. This option is required."""

    uses_secret: ClassVar[bool] = False
    """Whether the labels have noise, which must be the same after a resume."""

    def check(self) -> None:
        """Raises UserError if no teacher is given."""
        if not self.teacher:
            raise UserError(
                f"--distillation {option_name(self)} needs a teacher: add --distillation.teacher "
                "RUN, the run folder of a trained model or ensemble"
            )


@dataclass(frozen=True)
class SoftLabels(Distillation):
    """Replaces the labels of all training examples with the teacher's probabilities.

    Hinton, Vinyals and Dean 2015, arXiv:1503.02531.
    """


@dataclass(frozen=True)
class PATE(Distillation):
    """Trains on public examples, labeled by noisy votes of an ensemble.

    The members of the ensemble were trained on disjoint private data. The public examples are those
    of the validation split (Papernot et al. 2018, arXiv:1802.08908).
    """

    noise: PositiveFloat = 40.0
    """σ: standard deviation of the noise that is added to the number of votes of each class."""

    uses_secret: ClassVar[bool] = True


DISTILLATIONS: dict[str, type[Distillation]] = choices(
    Distillation, {"soft-labels": SoftLabels, "pate": PATE}
)
"""Distillation methods by name."""


class DistillationData(RowSource):
    """The examples of a source, with the labels of a teacher.

    The labels are `soft`, a probability for each class, or `targets`, which replace the true ones.
    """

    def __init__(self, source: Source, labels: Callable[[], Example]):
        """`labels()` returns the teacher's labels of all examples, [examples, ...].

        It is called when the first example is read.
        """
        self._source, self._compute_labels = source, labels

    @cached_property
    def _labels(self) -> Example:
        return self._compute_labels()

    def rows(self, indexes: np.ndarray) -> Example:
        """Returns several examples with the teacher's labels. Every leaf is [len(indexes), ...]."""
        labels = map_arrays(lambda array: array[indexes], self._labels)
        return read_rows(self._source, indexes) | labels
