"""The only `jax.jit` of functions that call a model.

A program gets the model's frozen weights as a first argument that its callers do not see, so they
are stored once and never compiled in. It has the options of XLA that suit its devices.
"""

from collections.abc import Callable, Sequence
from typing import Any

import jax

from research.models.frozen import FrozenWeights
from research.parallel.compilation import compiler_options


class Compiler:
    """Makes the programs of one model."""

    deterministic: bool = False
    """Whether programs for GPUs give the same bits in every run."""

    def __init__(self, frozen: FrozenWeights | None = None):
        self.frozen = frozen or FrozenWeights()

    def jit(self, function: Callable[..., Any], **options: Any) -> "Program":
        """Returns `jax.jit(function, **options)`, for a function that may call the model."""
        return Program(self, function, options)


class Program:
    """A function that is compiled at its first call, like that of `jax.jit`."""

    def __init__(self, compiler: Compiler, function: Callable[..., Any], options: dict[str, Any]):
        self._compiler, frozen = compiler, compiler.frozen
        self._stated = options.pop("compiler_options", None)
        self._has_weights = bool(jax.tree.leaves(frozen.abstract))
        self._function, self._options = function, options
        if self._has_weights:

            def with_weights(weights: Any, *arguments: Any) -> Any:
                with frozen.replaced(weights):
                    return function(*arguments)

            donated = options.get("donate_argnums", ())
            donated = donated if isinstance(donated, Sequence) else (donated,)
            self._function = with_weights
            self._options = options | {"donate_argnums": [number + 1 for number in donated]}
        self._plain = jax.jit(self._function, **self._options)
        self._tuned: Any = None

    def xla_options(self) -> dict[str, Any] | None:
        """Returns the options of XLA with which a call compiles for the current mesh."""
        return self._stated or compiler_options(self._compiler.deterministic)

    def __call__(self, *arguments: Any) -> Any:
        if self._has_weights:
            arguments = (self._compiler.frozen.values, *arguments)
        if self._tuned is None:
            options = self.xla_options()
            self._tuned = self._plain
            if options:
                self._tuned = jax.jit(self._function, compiler_options=options, **self._options)
        # Only the outermost program may have options.
        if self._tuned is not self._plain and _is_traced(arguments):
            return self._plain(*arguments)
        return self._tuned(*arguments)

    def lower(self, *arguments: Any) -> Any:
        """Returns the function, lowered for the shapes of `arguments`. Its `compile` takes the
        options of XLA."""
        if not self._has_weights:
            return self._plain.lower(*arguments)
        frozen = self._compiler.frozen
        return _WithWeights(self._plain.lower(frozen.abstract, *arguments), frozen)

    def eval_shape(self, *arguments: Any) -> Any:
        """Returns the shapes of the result."""
        weights = (self._compiler.frozen.abstract,) if self._has_weights else ()
        return self._plain.eval_shape(*weights, *arguments)


class _WithWeights:
    """A lowered or compiled function that gets frozen weights before its arguments."""

    def __init__(self, function: Any, weights: FrozenWeights):
        self._function, self._weights = function, weights

    def __call__(self, *arguments: Any) -> Any:
        return self._function(self._weights.values, *arguments)

    def compile(self, options: Any = None) -> "_WithWeights":
        """Returns the lowered function, compiled."""
        return _WithWeights(self._function.compile(options), self._weights)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._function, name)


def _is_traced(arguments: Any) -> bool:
    return any(isinstance(leaf, jax.core.Tracer) for leaf in jax.tree.leaves(arguments))
