"""A user's own examples in memory."""

from dataclasses import dataclass
from typing import Any

import numpy as np

from research.configuration import PositiveInt
from research.data.class_weights import ClassWeights, with_class_weights
from research.data.dataset import Dataset
from research.data.in_memory import InMemory
from research.data.own_dataset import own_dataset
from research.data.sequence_examples import collect
from research.errors import UserError


@dataclass(frozen=True)
class ArraysConfig:
    """Your own arrays, or a sequence of examples. A config file or a notebook sets them."""

    train: InMemory | Any = None
    """Training examples: `(x, y)`, a dict of arrays, a sequence of examples, or a dict with one of
    them for each client. x may be a dict of arrays. y has whole numbers for classes, floats for
    values to predict, and booleans for several labels."""

    validation: InMemory | Any = 0.1
    """Validation examples in the same form, or a share of the training examples."""

    test: InMemory | Any = 0.0
    """Test examples in the same form, or a share of the training examples (0: the validation
    examples)."""

    clients: InMemory | Any = None
    """Name or number of the client that owns each training example, for federated algorithms."""

    classes: PositiveInt | None = None
    """Number of classes (None: the largest one plus 1)."""

    batch: PositiveInt = 32
    """Number of examples per step, over all devices."""

    class_weights: ClassWeights = "none"
    """Weight of each class in the training loss. balanced: all classes count equally."""

    def __post_init__(self) -> None:
        """Wraps the arrays, so that configs can be compared and stored."""
        for name in ("train", "validation", "test", "clients"):
            value = getattr(self, name)
            if value is not None and not isinstance(value, int | float | InMemory):
                value = np.asarray(value) if name == "clients" else collect(value, name)
                object.__setattr__(self, name, InMemory.of(value))

    def load(self) -> Dataset:
        """Returns the examples as a data set.

        Raises UserError, with names and shapes, for examples that do not fit together.
        """
        if self.train is None:
            raise UserError(
                "--data arrays needs arrays from Python: write data=ArraysConfig(train=(x, y)) in "
                "a config file or a notebook"
            )
        train, validation, test, clients = (
            value.value if isinstance(value, InMemory) else value
            for value in (self.train, self.validation, self.test, self.clients)
        )
        data = own_dataset(
            train,
            validation,
            test,
            name="arrays",
            clients=clients,
            classes=self.classes,
        )
        return with_class_weights(data, self.class_weights)
