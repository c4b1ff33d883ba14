"""Weights that training does not change, such as those of a pretrained model below its adapters.

They are no parameters, which algorithms average, send and save. They are no buffers either, which
steps change. No algorithm knows of them: `research.recipe.programs` passes them to every
compiled function as a first argument that its callers do not see.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import jax
from flax import nnx

from research.base import Tree


class Frozen(nnx.Variable):
    """A frozen weight in a module that the user holds. `nnx.grad` skips it."""


def freeze(variable: nnx.Variable) -> None:
    """Makes a parameter of a module a frozen weight."""
    variable.set_metadata(frozen=True)


def is_frozen(_: Any, variable: Any) -> bool:
    """Returns whether a variable is a frozen weight. This is a filter for `nnx.split`."""
    return isinstance(variable, nnx.Variable) and variable.get_metadata("frozen", False)


def with_frozen_parameters(module: nnx.Module) -> nnx.Module:
    """Returns `module`, or a copy in which each frozen variable is a frozen `nnx.Param`.

    A module gives its frozen weights another class so that `nnx.grad` skips them. A run skips them
    by their mark, and finds the weights that it shards and stacks by the class `nnx.Param`.
    """
    has_other_class = nnx.All(is_frozen, nnx.Not(nnx.Param))
    if not any(has_other_class(path, node) for path, node in nnx.iter_graph(module)):
        return module
    copy = nnx.clone(module)
    set_class_of_frozen(copy, nnx.Param)
    return copy


def set_class_of_frozen(module: nnx.Module, kind: type[nnx.Variable]) -> None:
    """Makes each frozen weight of `module` a variable of this `kind`, with the same metadata."""
    for path, variable in nnx.iter_graph(module):
        if is_frozen(path, variable):
            # A new variable would be sharded again by its annotations, which needs their mesh.
            object.__setattr__(variable, "__class__", kind)


class FrozenWeights:
    """The frozen weights of a model. Most models have none."""

    def __init__(self) -> None:
        self.abstract: Tree = {}
        """Their shapes and shardings, as a nested dict."""
        self._read: Callable[[], Tree] = dict
        self._values: Tree = None

    @property
    def read(self) -> Callable[[], Tree]:
        """The function that returns the weights. It is called once, when they are first needed.
        Setting it discards the weights of the function before."""
        return self._read

    @read.setter
    def read(self, read: Callable[[], Tree]) -> None:
        self._read, self._values = read, None

    @property
    def values(self) -> Tree:
        """The weights. Inside a compiled function, they are its argument."""
        if self._values is None:
            with jax.core.eval_context():  # a caller may be traced
                self._values = self.read()
        return self._values

    @property
    def current(self) -> Tree:
        """The weights, or None if nothing has read or replaced them yet."""
        return self._values

    @contextmanager
    def replaced(self, weights: Tree) -> Iterator[None]:
        """Makes `weights`, the argument of a traced function, the `values`."""
        before, self._values = self._values, weights
        try:
            yield
        finally:
            self._values = before
