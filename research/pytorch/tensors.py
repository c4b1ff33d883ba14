"""Tensors and containers of PyTorch as arrays and pytrees of JAX, and back."""

import dataclasses
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass

import jax
import jax.numpy as jnp
import numpy as np
import torch

from research.base import Tree
from research.errors import UserError
from research.pytorch.static_input import StaticInput

ARRAYS = (torch.Tensor, jax.Array, np.ndarray, np.generic, jax.ShapeDtypeStruct)


def jax_dtype(dtype: torch.dtype | np.dtype) -> np.dtype:
    """Returns JAX's dtype, which has at most 32 bits unless the user has enabled 64."""
    name = str(dtype).removeprefix("torch.")
    try:
        return jax.dtypes.canonicalize_dtype(jnp.dtype(name))
    except TypeError:
        raise UserError(f"JAX has no dtype {name}: load the model without quantization") from None


def torch_dtype(dtype: np.dtype) -> torch.dtype:
    """Returns PyTorch's dtype. JAX's usual integers become PyTorch's usual ones, with 64 bits."""
    return torch.int64 if dtype == np.int32 else getattr(torch, dtype.name)


def shape_of(array: Tree) -> jax.ShapeDtypeStruct:
    """Returns the shape and dtype that a tensor or an array has in JAX."""
    return jax.ShapeDtypeStruct(tuple(array.shape), jax_dtype(array.dtype))


def to_numpy(tensor: torch.Tensor) -> np.ndarray:
    """Returns a copy of a tensor in its `jax_dtype`. Raises UserError if integers do not fit it."""
    dtype = jax_dtype(tensor.dtype)
    if tensor.is_floating_point() and tensor.itemsize < 4:  # NumPy lacks most of these dtypes
        tensor = tensor.float()
    return in_dtype(tensor.numpy(force=True), dtype)


def to_array(array: Tree) -> Tree:
    """Returns an input of a call in its `jax_dtype`. Raises UserError if integers do not fit it."""
    if isinstance(array, torch.Tensor):
        return to_numpy(array)
    return array if isinstance(array, jax.Array) else in_dtype(array, jax_dtype(array.dtype))


def in_dtype(exact: np.ndarray, dtype: np.dtype) -> np.ndarray:
    """Returns a copy of an array in another dtype. Raises UserError if integers do not fit it."""
    array = exact.astype(dtype, order="C")
    if exact.dtype.kind in "iu" and not np.array_equal(array, exact):
        raise UserError("a tensor has integers beyond 32 bits: set JAX_ENABLE_X64=1")
    return array


def to_tensor(array: jax.Array | np.ndarray | np.generic) -> torch.Tensor:
    """Returns a copy of an array as a tensor on the CPU."""
    dtype = jax_dtype(array.dtype)
    is_narrow = jnp.issubdtype(dtype, jnp.floating) and dtype.itemsize < 4
    values = np.array(array, np.float32 if is_narrow else dtype)
    return torch.from_numpy(values).to(torch_dtype(dtype))


@jax.tree_util.register_pytree_with_keys_class
class Outputs(dict):
    """Named outputs, such as a `ModelOutput` of `transformers`.

    `outputs.logits` and `outputs["logits"]` both work, and so does the position `outputs[0]`.
    """

    def __init__(self, fields: Mapping[str, Tree], absent: tuple[str, ...] = ()):
        """The `absent` fields are None as attributes, and have no key or position."""
        super().__init__(fields)
        self._absent = absent

    def __getattr__(self, name: str) -> Tree:
        if name in self:
            return self[name]
        if name in vars(self).get("_absent", ()):
            return None
        raise AttributeError(f"the outputs have no field {name!r}, but {', '.join(self)}")

    def __getitem__(self, key: str | int | slice) -> Tree:
        return super().__getitem__(key) if isinstance(key, str) else tuple(self.values())[key]

    def tree_flatten_with_keys(self) -> tuple[list[Tree], Tree]:
        children = [(jax.tree_util.DictKey(name), value) for name, value in self.items()]
        return children, (tuple(self), self._absent)

    @classmethod
    def tree_unflatten(cls, names: Tree, children: Sequence[Tree]) -> "Outputs":
        present, absent = names
        return cls(dict(zip(present, children, strict=True)), absent)


@jax.tree_util.register_static
@dataclass(frozen=True)
class NotConverted:
    """The place of an output that is no tensor, number or container, such as a KV cache."""

    kind: str

    def __getattr__(self, name: str) -> Tree:
        if name.startswith("_") or name in ("kind", "shape", "dtype"):  # JAX probes for these
            raise AttributeError(name)
        raise AttributeError(
            f"an output of type {self.kind} is not converted: let the PyTorch module return the "
            f"tensors that you need, such as its `{name}`"
        )


def as_pytree(output: Tree) -> Tree:
    """Returns what a PyTorch module has returned, in containers that JAX knows."""
    if output is None or isinstance(output, torch.Tensor | bool | int | float):
        return output
    if dataclasses.is_dataclass(output):
        fields = {field.name: getattr(output, field.name) for field in dataclasses.fields(output)}
        present = {name: as_pytree(value) for name, value in fields.items() if value is not None}
        return Outputs(present, absent=tuple(name for name in fields if name not in present))
    if isinstance(output, Mapping):
        return {name: as_pytree(value) for name, value in output.items()}
    if isinstance(output, tuple) and hasattr(output, "_fields"):
        return type(output)(*map(as_pytree, output))
    if isinstance(output, tuple):
        return tuple(map(as_pytree, output))
    if isinstance(output, list):
        return list(map(as_pytree, output))
    return NotConverted(type(output).__name__)


@dataclass(frozen=True)
class Signature:
    """The arguments of a call, with a shape and a dtype in place of each array."""

    structure: jax.tree_util.PyTreeDef
    leaves: tuple[Tree, ...]
    types: tuple[type, ...]
    """The type of each leaf, because 1, 1.0 and True are equal."""

    @classmethod
    def of(cls, inputs: Sequence[Tree], keywords: Mapping[str, Tree]) -> "Signature":
        """Returns the signature of a call. Raises UserError for an argument that is not static."""
        arguments = tuple(inputs), dict(keywords)
        leaves, structure = jax.tree.flatten(arguments, lambda x: isinstance(x, StaticInput))
        leaves = [shape_of(leaf) if isinstance(leaf, ARRAYS) else leaf for leaf in leaves]
        for leaf in leaves:
            if not isinstance(leaf, _STATIC):
                raise UserError(
                    f"a converted module takes arrays, numbers and texts in tuples, lists and "
                    f"dicts, but got a {type(leaf).__name__}: pass its arrays instead, with "
                    "`**inputs` for the result of a tokenizer"
                )
        return cls(structure, tuple(leaves), tuple(map(type, leaves)))

    @property
    def shapes(self) -> list[jax.ShapeDtypeStruct]:
        """The shape and dtype of each array."""
        return [leaf for leaf in self.leaves if isinstance(leaf, jax.ShapeDtypeStruct)]

    def call(self, module: Callable[..., Tree], tensors: Sequence[torch.Tensor]) -> Tree:
        """Calls a PyTorch module with these tensors as its arrays, and returns a pytree."""
        remaining = iter(tensors)

        def argument(leaf: Tree) -> Tree:
            if isinstance(leaf, StaticInput):
                dtype = torch.bool if leaf.is_mask else torch.int64
                return torch.tensor(leaf.values, dtype=dtype).reshape(leaf.shape)
            return next(remaining) if isinstance(leaf, jax.ShapeDtypeStruct) else leaf

        inputs, keywords = jax.tree.unflatten(self.structure, map(argument, self.leaves))
        return as_pytree(module(*inputs, **keywords))


_STATIC = (jax.ShapeDtypeStruct, bool, int, float, str, slice, torch.dtype, StaticInput)


def arrays_of(inputs: Sequence[Tree], keywords: Mapping[str, Tree]) -> list[Tree]:
    """Returns the arrays and tensors of a call, in the order of its `Signature`."""
    leaves = jax.tree.leaves((tuple(inputs), dict(keywords)))
    return [leaf for leaf in leaves if isinstance(leaf, ARRAYS)]
