"""The results of `step.lower` and of its `compile`, which take the step's own arguments.

JAX's compiled function would take those of the program: placed arrays, without static leaves and
with split NNX modules. So a call goes through the step, for which JAX has kept the executable.
"""

from collections.abc import Container

from jax.stages import Compiled, Lowered

from research.base import Tree
from research.parallel.library.checking.comparison import Call, Function


class LoweredStep:
    """Is JAX's `Lowered` of a `step` for a `call`, whose `static` arguments it remembers."""

    def __init__(self, lowered: Lowered, step: Function, call: Call, static: Container[int | str]):
        arguments, named = call
        self._lowered = lowered
        self._step = step
        self._by_position = {
            position: value
            for position, value in enumerate(arguments)
            if position in static or position - len(arguments) in static
        }
        self._by_name = {name: value for name, value in named.items() if name in static}

    def compile(self, *options: Tree, **named_options: Tree) -> "CompiledStep":
        """Returns the compiled step. As in JAX, its calls leave out the static arguments."""
        return CompiledStep(self._lowered.compile(*options, **named_options), self._run)

    def _run(self, /, *arguments: Tree, **named: Tree) -> Tree:
        whole = [*arguments]
        for position, value in self._by_position.items():
            whole.insert(position, value)
        return self._step(*whole, **named, **self._by_name)

    def __getattr__(self, name: str) -> Tree:
        return getattr(self._lowered, name)


class CompiledStep:
    """Is JAX's `Compiled`, but a call goes to `run`."""

    def __init__(self, compiled: Compiled, run: Function):
        self._compiled = compiled
        self._run = run

    def __call__(self, /, *arguments: Tree, **named: Tree) -> Tree:
        return self._run(*arguments, **named)

    def __getattr__(self, name: str) -> Tree:
        return getattr(self._compiled, name)
