"""Passes the seed and other numbers of a run to its programs, so that a sweep compiles them once.

    step(state):                        step(state, inputs):
        m = 0.9 * m + 0.1 * g     ->        m = inputs[0] * m + inputs[1] * g

A run still traces its own program, and the cache finds programs by their text. So a number that
stays a constant only costs a compilation: no run can get the numbers of another one.
"""

from collections.abc import Callable, Hashable, Iterator
from contextlib import contextmanager, suppress
from functools import cache, partial, wraps
from typing import Any, NamedTuple

import jax
import numpy as np
from jax.sharding import NamedSharding
from jax.typing import DTypeLike

from research.base import Tree
from research.parallel.compiling.constants import Constant, run_with
from research.parallel.jaxprs.tracing import make_jaxpr

SLOTS = 64
"""Number of inputs of a program. Further numbers stay constants."""


class _Number(NamedTuple):
    """A number that has a slot among the inputs."""

    name: Hashable
    bits: int


class ProgramInputs:
    """Numbers that are arguments of the programs of `lower`, and constants everywhere else."""

    def __init__(self) -> None:
        self.traced: jax.Array | None = None
        """The argument uint32 [SLOTS] of the program that `lower` is tracing, if `get` reads it."""
        self._argument: jax.Array | None = None
        self._slots: dict[_Number, int] = {}

    def get(self, name: Hashable, value: Tree, dtype: DTypeLike = np.float32) -> Tree:
        """Returns `value`, as an input if possible. Equal numbers differ in their `name`."""
        return value if self.traced is None else self._input(name, value, dtype)

    def _input(self, name: Hashable, value: Tree, dtype: DTypeLike) -> Tree:
        if self._argument is None or jax.config.read("jax_enable_x64"):
            return value
        if dtype is np.float32 and abs(value) == 1:
            return value  # XLA leaves this factor out, and then rounds the next sum in another way
        bits = int(np.asarray(value).astype(dtype).view(np.uint32))
        slot = self._slots.setdefault(_Number(name, bits), len(self._slots))
        if slot >= SLOTS:
            return value
        return jax.lax.bitcast_convert_type(self._argument[slot], dtype)

    def found_in[Settings](
        self,
        make: Callable[[Settings], Any],
        settings: Settings,
        vary: Callable[[Settings], Settings],
    ) -> Callable[..., Tree]:
        """Returns the function `make(settings)`, with inputs for the constants that differ in
        `make(vary(settings))`.

        Python has computed them in float64, so 1 - β keeps digits that an input β would lose.
        """
        function = make(settings)

        def twin(*arguments: Tree, **options: Tree) -> Tree:
            return make(vary(settings))(*arguments, **options)

        def call(*arguments: Tree, **options: Tree) -> Tree:
            if self.traced is None:
                return function(*arguments, **options)
            return self.found_beside(function, twin)(*arguments, **options)

        return call

    def found_beside(
        self, function: Callable[..., Tree], twin: Callable[..., Tree]
    ) -> Callable[..., Tree]:
        """Returns `function`, with inputs for the constants that differ in its `twin`."""

        def as_input(constant: Constant) -> Tree:
            return self._input(constant.varied, constant.value, np.float32)

        @wraps(function)
        def call(*arguments: Tree, **options: Tree) -> Tree:
            bound = partial(function, *arguments, **options)
            program, shapes = make_jaxpr(bound, return_shape=True)()
            varied = program
            with suppress(Exception):  # a user's code may depend on its exact settings
                varied = make_jaxpr(partial(twin, *arguments, **options))()
            results = run_with(as_input, program, varied)
            return jax.tree.unflatten(jax.tree.structure(shapes), results)

        return call

    @contextmanager
    def borrowed_from(self, other: "ProgramInputs") -> Iterator[None]:
        """Lets a twin read the argument that `other` is tracing, so that both programs match."""
        with self._tracing(other._argument, is_open=other.traced is not None):
            yield

    @contextmanager
    def _tracing(self, argument: jax.Array | None, is_open: bool) -> Iterator[None]:
        self._argument = argument
        self.traced = argument if is_open else None
        self._slots = {}
        try:
            yield
        finally:
            self._argument = self.traced = None

    def lower(
        self,
        jit: Callable[..., Any],
        function: Callable[..., Tree],
        replicated: NamedSharding,
        *arguments: Tree,
        is_open: bool = True,
    ) -> Any:
        """Returns `jit(function).lower(*arguments)`. Its callers do not see the further input.
        Unless that `is_open` to `get`, only `found_beside` reads it."""

        @wraps(function)
        def with_inputs(*given: Tree) -> Tree:
            with self._tracing(given[-1], is_open):
                return function(*given[:-1])

        shape = jax.ShapeDtypeStruct((SLOTS,), np.uint32, sharding=replicated)
        lowered = jit(with_inputs).lower(*arguments, shape)
        bits = np.resize(np.array([number.bits for number in self._slots], np.uint32), SLOTS)
        place = partial(jax.make_array_from_callback, (SLOTS,), replicated, bits.__getitem__)
        # Only a call places the array, because a program may be lowered for absent devices.
        placed = cache(place)
        return Bound(lowered, lambda *given: (*given, placed()))


class Bound:
    """A lowered or compiled function with arguments that its callers do not see."""

    def __init__(self, function: Any, completed: Callable[..., tuple[Tree, ...]]):
        """`completed(*given)` returns all arguments of a call."""
        self._function = function
        self._completed = completed

    def __call__(self, *arguments: Tree) -> Tree:
        return self._function(*self._completed(*arguments))

    def compile(self, options: dict[str, Any] | None = None) -> "Bound":
        return Bound(self._function.compile(options), self._completed)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._function, name)
