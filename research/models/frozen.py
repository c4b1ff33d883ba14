"""Weights that training does not change, such as those of a published model below its adapters.

They are no parameters, which algorithms average, send and save. They are no buffers either, which
steps change. No algorithm knows of them: `FrozenWeights.jit` passes them to every compiled function
as a first argument that its callers do not see.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import jax
from flax import nnx

Tree = Any


def freeze(variable: nnx.Variable) -> None:
    """Makes a parameter of a module a frozen weight."""
    variable.set_metadata(frozen=True)


def is_frozen(_: Any, variable: Any) -> bool:
    """Returns whether a variable is a frozen weight. This is a filter for `nnx.split`."""
    return isinstance(variable, nnx.Variable) and variable.get_metadata("frozen", False)


class FrozenWeights:
    """The frozen weights of a model. Most models have none."""

    def __init__(self) -> None:
        self.abstract: Tree = {}
        """Their shapes and shardings, as a nested dict."""
        self.read: Callable[[], Tree] = dict
        """Returns the weights. It is called once, when they are first needed."""
        self._values: Tree = None

    @property
    def values(self) -> Tree:
        """The weights. Inside a function of `jit`, they are its argument."""
        if self._values is None:
            with jax.ensure_compile_time_eval():  # a caller may be traced
                self._values = self.read()
        return self._values

    def jit(self, function: Callable[..., Any], **options: Any) -> Any:
        """Returns `jax.jit(function)`, for a function that may call the model."""
        if not jax.tree.leaves(self.abstract):
            return jax.jit(function, **options)

        def with_weights(weights: Tree, *arguments: Any) -> Any:
            with self._replaced(weights):
                return function(*arguments)

        donated = options.pop("donate_argnums", ())
        donated = donated if isinstance(donated, Sequence) else (donated,)
        compiled = jax.jit(with_weights, donate_argnums=[n + 1 for n in donated], **options)
        return _WithWeights(compiled, self)

    @contextmanager
    def _replaced(self, weights: Tree) -> Iterator[None]:
        before, self._values = self._values, weights
        try:
            yield
        finally:
            self._values = before


class _WithWeights:
    """A function of `jax.jit`, lowered or compiled, that gets frozen weights before its
    arguments."""

    def __init__(self, function: Any, weights: FrozenWeights):
        self._function, self._weights = function, weights

    def __call__(self, *arguments: Any) -> Any:
        return self._function(self._weights.values, *arguments)

    def lower(self, *arguments: Any) -> "_WithWeights":
        """Returns the function, lowered for the shapes of `arguments`."""
        lowered = self._function.lower(self._weights.abstract, *arguments)
        return _WithWeights(lowered, self._weights)

    def eval_shape(self, *arguments: Any) -> Any:
        """Returns the shapes of the result."""
        return self._function.eval_shape(self._weights.abstract, *arguments)

    def compile(self, options: Any = None) -> "_WithWeights":
        """Returns the lowered function, compiled."""
        return _WithWeights(self._function.compile(options), self._weights)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._function, name)
