"""Computes with the values of static inputs during an export, which knows no other values.

    t, h, w = grid.tolist()         grid is static, so Python gets numbers
    order = arange(h * w).flip(0)   computed at once
    x = patches[order]              traced, with `order` as a constant of the graph

A model often combines such inputs with ranges, so these are computed at once too.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial

import torch
from torch.utils._python_dispatch import _disable_current_modes
from torch.utils._pytree import tree_leaves, tree_map

from research.base import Tree

FACTORIES = ("tensor", "as_tensor", "arange", "linspace")
SUBSCRIPTS = ("__getitem__", "__setitem__")


class KnownTensors:
    """The tensors of a call that depend only on its static inputs, and have real values."""

    def __init__(self, has_static_inputs: bool):
        self._has_static_inputs = has_static_inputs
        self._known: dict[int, torch.Tensor] = {}

    def __contains__(self, value: object) -> bool:
        return id(value) in self._known

    def decide(self, name: str, arguments: Tree) -> bool:
        """Returns whether they decide the result of the function `name` of PyTorch."""
        if not self._has_static_inputs:
            return False
        # A model fills the result of `zeros_like` later, and each step draws new random numbers.
        if name.startswith("new_") or name.endswith("_like") or "dropout" in name:
            return False
        tensors = [leaf for leaf in tree_leaves(arguments) if isinstance(leaf, torch.Tensor)]
        return all(x in self for x in tensors) and bool(tensors or name in FACTORIES)

    def compute(self, function: Callable[..., Tree], arguments: Tree, keywords: Tree) -> Tree:
        """Returns the result of a call that they `decide`."""
        with _untraced():
            result = function(*arguments, **keywords)
        self._known |= {id(x): x for x in tree_leaves(result) if isinstance(x, torch.Tensor)}
        return result

    def as_constants(self, name: str, arguments: Tree) -> Tree:
        """Returns the arguments of a traced call, with a constant for each known tensor."""
        if not self._known:
            return arguments
        return tree_map(partial(self.as_constant, is_index=name in SUBSCRIPTS), arguments)

    def as_constant(self, value: Tree, is_index: bool = False) -> Tree:
        """Returns a constant of the graph for a known tensor, and any other value as it is."""
        if value not in self:
            return value
        with _untraced():
            if is_index and value.dtype == torch.bool and value.ndim == 1:
                value = value.nonzero()[:, 0]  # the export could not size what a mask selects
            numbers, dtype, shape = value.tolist(), value.dtype, value.shape
        return torch.tensor(numbers, dtype=dtype).reshape(shape)


@contextmanager
def _untraced() -> Iterator[None]:
    with _disable_current_modes(), torch._C.DisableTorchFunction():
        yield
