"""The training problem of a model, at a realistic or a very small size."""

from collections.abc import Callable
from functools import lru_cache
from importlib import import_module
from typing import NamedTuple

import jax
import numpy as np
import optax

from harness.public.installation import activate
from research import Tree


class Input(NamedTuple):
    """An array of one example."""

    shape: tuple[int, ...]
    limit: int | None = None
    """The array's entries are integers below this number (None: floats)."""

    def shape_for(self, rows: int) -> jax.ShapeDtypeStruct:
        """Returns the shape of this array in a batch."""
        return jax.ShapeDtypeStruct((rows, *self.shape), np.int32 if self.limit else np.float32)

    def draw(self, rows: int, random: np.random.Generator) -> np.ndarray:
        """Returns this array of a random batch."""
        if self.limit:
            return random.integers(0, self.limit, (rows, *self.shape), np.int32)
        return random.standard_normal((rows, *self.shape), np.float32)


class Problem(NamedTuple):
    """A model with its loss."""

    loss: Callable[[Tree, Tree], jax.Array]
    parameters: Tree
    """Their shapes."""
    inputs: dict[str, Input]
    rows: int
    """Number of examples in a microbatch, at the realistic size."""
    blocks: tuple[type, ...] = ()
    """The classes whose calls get a `jax.checkpoint` by hand."""


@lru_cache(maxsize=2)
def problem_of(model: str, is_small: bool) -> Problem:
    """Returns the problem of a `model` such as `diffusers/vae`, and installs its collection."""
    collection, name = model.split("/")
    activate(collection)
    return getattr(import_module(f"harness.architectures.of_{collection}"), name)(is_small)


def batch_shapes(inputs: dict[str, Input], rows: int) -> dict[str, jax.ShapeDtypeStruct]:
    """Returns the shapes of a batch."""
    return {name: array.shape_for(rows) for name, array in inputs.items()}


def cross_entropy(logits: jax.Array, labels: jax.Array) -> jax.Array:
    """Returns the mean over all labels."""
    return optax.softmax_cross_entropy_with_integer_labels(logits, labels).mean()


def squared_error(predictions: jax.Array, targets: jax.Array) -> jax.Array:
    """Returns the mean over all entries."""
    return optax.squared_error(predictions, targets).mean()
