"""The shapes that a data set requires of its model."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Literal

import jax

from research.errors import UserError


@dataclass(frozen=True)
class ArrayType:
    """Shape and type of one array of an example."""

    shape: tuple[int, ...]
    dtype: str
    """Name of the type in NumPy, such as float32."""


@dataclass(frozen=True)
class Specification:
    """The form of an example, and the size of a model's output."""

    shape: tuple[int, ...]
    """Shape of the inputs: (context,) for tokens, (height, width, channels) for an image,
    (features,) for a row of a table. Empty if the inputs are several arrays."""

    outputs: int
    """Size of the last dimension of the model's output: number of classes, size of the vocabulary,
    or number of predicted values."""

    example: Mapping[str, Any] | None = None
    """The `ArrayType` of each array of an example, by name, also in nested dicts. None: `inputs`
    with `shape`, and class numbers as `targets`."""

    ignored: int | None = None
    """Class of targets that do not count, such as the questions of a conversation (None: all
    count)."""

    @property
    def predicts_classes(self) -> bool:
        """Whether the targets are class numbers, rather than values to predict."""
        targets = None if self.example is None else self.example.get("targets")
        if self.example is None:
            return True
        return isinstance(targets, ArrayType) and targets.dtype.startswith(("int", "uint"))

    @property
    def classes(self) -> int:
        """Number of classes. Raises UserError if the data have none."""
        if not self.predicts_classes:
            raise UserError(
                "this needs examples with a class as their label, but the targets of these data "
                "are other values: choose another --algorithm or partition"
            )
        return self.outputs

    def example_of(self, unit: Literal["tokens", "examples"]) -> Mapping[str, Any]:
        """Returns the `ArrayType` of each array of an example. Text has a target for each token."""
        if self.example is not None:
            return self.example
        if unit == "tokens":
            tokens = ArrayType(self.shape, "int32")
            return {"inputs": tokens, "targets": tokens}
        return {"inputs": ArrayType(self.shape, "float32"), "targets": ArrayType((), "int32")}

    def batch(self, size: int) -> dict[str, Any]:
        """Returns the shapes of a batch of `size` examples."""
        return jax.tree.map(
            lambda array: jax.ShapeDtypeStruct((size, *array.shape), array.dtype),
            dict(self.example_of("examples")),
        )

    def with_context(self, context: int) -> "Specification":
        """Returns the specification of a language model for sequences of `context` tokens."""

        arrays = (self.example or {}).items()
        example = {name: ArrayType((context,), array.dtype) for name, array in arrays}
        return Specification((context,), self.outputs, example or None, self.ignored)

    def to_json(self) -> dict[str, Any]:
        """Returns the specification in a form for the json module."""
        content: dict[str, Any] = {"shape": list(self.shape), "outputs": self.outputs}
        if self.ignored is not None:
            content["ignored"] = self.ignored
        if self.example is not None:
            content["example"] = _to_json(self.example)
        return content

    @classmethod
    def from_json(cls, content: Mapping[str, Any]) -> "Specification":
        """Returns the specification from the output of `to_json`."""
        example = _from_json(content["example"]) if "example" in content else None
        return cls(tuple(content["shape"]), content["outputs"], example, content.get("ignored"))


def by_position(inputs: Any) -> tuple[Any, ...] | None:
    """Returns several `inputs` without names in their order, or None for other inputs.

    Data and files have them in a dict, under the names 0, 1 and so on.
    """
    if type(inputs) is tuple:
        return inputs
    names = list(map(str, range(len(inputs)))) if isinstance(inputs, Mapping) else []
    return tuple(map(inputs.get, names)) if names and set(names) == set(inputs) else None


def with_positions(batch: dict[str, Any]) -> dict[str, Any]:
    """Returns `batch` for a user's function: inputs without names are a tuple."""
    inputs = by_position(batch.get("inputs"))
    return batch if inputs is None else batch | {"inputs": inputs}


def _to_json(example: Any) -> Any:
    if isinstance(example, ArrayType):
        return [example.dtype, *example.shape]
    return {name: _to_json(part) for name, part in example.items()}


def _from_json(content: Any) -> Any:
    if isinstance(content, dict):
        return {name: _from_json(part) for name, part in content.items()}
    dtype, *shape = content
    return ArrayType(tuple(shape), dtype)
