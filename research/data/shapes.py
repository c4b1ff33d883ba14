"""A data set with shapes but without data, to restore a model or to inspect a program."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Literal

import numpy as np

from research.data.dataset import Dataset
from research.data.source import Example, RowSource, map_arrays

if TYPE_CHECKING:
    from research.models.specification import Specification


ENDLESS = 2**31 - 1
"""Stands for the number of examples of a stream."""


class Zeros(RowSource):
    """Examples with the given shapes, whose values are all 0."""

    def __init__(
        self, specification: "Specification", unit: Literal["tokens", "examples"], examples: int
    ):
        self._example = specification.example_of(unit)
        self._examples = examples

    def __len__(self) -> int:
        return self._examples

    def rows(self, indexes: np.ndarray) -> Example:
        """Returns one example for each of the `indexes`."""
        return map_arrays(
            lambda kind: np.zeros((len(indexes), *kind.shape), kind.dtype), self._example
        )


@dataclass(frozen=True)
class ShapesOnly(Dataset):
    """A data set whose examples are zeros."""

    known_clients: int = 0
    """Number of clients."""

    @property
    def num_clients(self) -> int:
        return self.known_clients


def shapes_only(
    specification: "Specification",
    unit: Literal["tokens", "examples"],
    examples: int,
    clients: int = 0,
) -> Dataset:
    """Returns a data set of zeros, with `examples` examples per split and a number of `clients`."""
    source = Zeros(specification, unit, examples)
    return ShapesOnly(
        "shapes only", source, source, source, specification, unit, None, "", known_clients=clients
    )


def shapes_of_run(data: Mapping[str, Any], context: int | None = None) -> Dataset:
    """Returns a data set of zeros for the run whose data.json has the content `data`. The sequences
    of a language model get `context` tokens (None: as stored)."""
    from research.models.specification import Specification  # imports JAX

    specification = Specification.from_json(data)
    if context is not None and specification.shape != (context,):
        specification = specification.with_context(context)
    return shapes_only(
        specification,
        data["unit"],
        data["examples"]["train"] or ENDLESS,
        data.get("clients", 0),
    )
