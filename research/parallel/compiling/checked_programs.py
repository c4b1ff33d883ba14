"""`jax.jit` with the options of XLA that suit its devices, and with a check for deadlocks.

Pipeline stages may skip passes, and XLA may compile that into collectives that deadlock. So the
first call with new shapes takes these steps:

1. It traces the function. The pipeline records the schedules that need a check.
2. If there are any, it compiles the program and shows its text to the pipeline.
3. If the pipeline refuses the program, the function is traced again, and the new trace differs.
"""

import inspect
import time
from collections.abc import Callable, Hashable
from contextlib import AbstractContextManager
from functools import wraps
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from jax.stages import Compiled, Lowered, Traced, Wrapped

from research.base import Tree
from research.hosts.system import jax_internals
from research.parallel.kernels.choices import TARGET, KernelChoices, Target
from research.parallel.spmd.compilation import DETERMINISTIC, compile_program, compiler_options

Options = dict[str, Any]
"""Options of `jax.jit` or of XLA, by name."""


class Compilation:
    """The settings that all programs of one model have in common."""

    deterministic: bool = False
    """Whether programs for GPUs give the same bits in every run."""
    pipeline: Any = None
    """The model's `Stages`, which have to accept each program in which stages skip passes."""

    def __init__(self) -> None:
        self.kernels = KernelChoices()

    def tracing(self, deterministic: bool = False) -> AbstractContextManager[Target]:
        """Returns the context for a trace of the model. An outer program may be `deterministic`."""
        is_asked = deterministic or self.deterministic or TARGET.now.is_deterministic
        return TARGET.changed(choices=self.kernels, is_deterministic=is_asked)


class _Accepted(NamedTuple):
    """A program that a check has compiled, and that the pipeline has accepted."""

    compiled: Compiled
    compiling_seconds: float


class CheckedProgram:
    """A function that is compiled at its first call, like that of `jax.jit`."""

    _traceable: Callable[..., Tree]
    """The function. With a pipeline, a trace of it fills `_checks`."""
    _checks: list[object]
    """The schedules for which the pipeline has to see the compiled program."""
    _outermost: Wrapped
    """The `jax.jit` of `_traceable`, without options of XLA."""
    _tuned: Wrapped | None
    """The same with the options of XLA. These depend on the mesh, so the first call sets it."""

    def __init__(
        self,
        owner: Compilation,
        function: Callable[..., Tree],
        options: Options,
        before_first_run: Callable[[Traced], None] | None = None,
    ):
        """`before_first_run` gets the trace that will run. If it compiles that, JAX reuses it."""
        self._before_first_run = before_first_run
        self._owner = owner
        self._function = function
        self._stated_xla_options = options.pop("compiler_options", None)
        self._jit_options = options
        self._plain = jax.jit(function, **options)
        self._checked_signatures: set[Hashable] = set()
        self._accepted: _Accepted | None = None  # by the last check
        self._forget_traces()

    def xla_options(self) -> Options | None:
        """Returns the options of XLA with which a call compiles for the current mesh."""
        return self._stated_xla_options or compiler_options(self._owner.deterministic)

    def tracing(self) -> AbstractContextManager[Target]:
        """Returns the context in which kernels learn how this program will be compiled."""
        stated = self._stated_xla_options or {}
        return self._owner.tracing(bool(stated.get(DETERMINISTIC)))

    def __call__(self, /, *arguments: Tree, **named: Tree) -> Tree:
        with self.tracing():
            return self._call(arguments, named)

    def _call(self, arguments: tuple[Tree, ...], named: dict[str, Tree]) -> Tree:
        if self._tuned is None:
            self._tuned = self._with_xla_options()
        # Only the outermost program may have options, and can be checked.
        if self._tuned is not self._plain and is_traced((arguments, named)):
            return self._plain(*arguments, **named)
        if not self._check(arguments, named):
            return self._call(arguments, named)
        if self._before_first_run and not jax_internals.is_tracing():
            self._before_first_run(self._tuned.trace(*arguments, **named))
            self._before_first_run = None
        return self._tuned(*arguments, **named)

    def _with_xla_options(self) -> Wrapped:
        options = self.xla_options()
        if not options:
            return self._outermost
        return jax.jit(self._traceable, compiler_options=options, **self._jit_options)

    def trace(self, /, *arguments: Tree, **named: Tree) -> Traced:
        """Returns the function, traced for the shapes of `arguments`."""
        with self.tracing():
            return self._outermost.trace(*arguments, **named)

    def lower(self, /, *arguments: Tree, **named: Tree) -> Any:
        """Returns the function, lowered for the shapes of `arguments`. Its `compile` takes the
        options of XLA."""
        with self.tracing():
            self._check(arguments, named)
            lowered = self._outermost.lower(*arguments, **named)
        if self._accepted is None:
            return lowered
        return _Precompiled(lowered, compiler_options(self._owner.deterministic), self._accepted)

    def _forget_traces(self) -> None:
        """Wraps the function anew, because JAX caches its traces by the function's identity."""
        pipeline = self._owner.pipeline
        self._checks = []
        self._tuned = None
        if pipeline:
            self._traceable = _recording_checks(self._function, pipeline, self._checks)
            self._outermost = jax.jit(self._traceable, **self._jit_options)
        else:
            self._traceable = self._function
            self._outermost = self._plain

    def _check(self, arguments: tuple[Tree, ...], named: dict[str, Tree]) -> bool:
        """Returns whether the pipeline accepts the program. If not, the next trace differs."""
        self._accepted = None
        pipeline = self._owner.pipeline
        if pipeline is None:
            return True
        signature = self.signature(arguments, named)
        if signature in self._checked_signatures:
            return True

        traced = self._outermost.trace(*arguments, **named)
        if self._checks:
            lowered = traced.lower()
            start = time.perf_counter()
            compiled = compile_program(lowered, self._owner.deterministic)
            if not pipeline.accepts(compiled.as_text()):
                self._forget_traces()
                return False
            self._accepted = _Accepted(compiled, time.perf_counter() - start)
        self._checked_signatures.add(signature)
        return True

    def signature(self, arguments: tuple[Tree, ...], named: dict[str, Tree]) -> Hashable:
        """Returns a key that is equal for calls that run the same program."""
        leaves, structure = jax.tree.flatten((arguments, named))
        return (structure, *self._static_arguments(arguments, named), *map(_form_of, leaves))

    def _static_arguments(
        self, arguments: tuple[Tree, ...], named: dict[str, Tree]
    ) -> list[Hashable]:
        """Returns the static arguments, each value of which gives another program."""
        options = self._jit_options
        static = jax.tree.leaves([options.get("static_argnums"), options.get("static_argnames")])
        if not static:
            return []
        bound = inspect.signature(self._function).bind(*arguments, **named).arguments
        by_parameter = [
            value
            for number, (name, value) in enumerate(bound.items())
            if number in static or name in static
        ]
        # A number may also point into `*args`, or count from the end.
        by_position = [
            value
            for number, value in enumerate(arguments)
            if number in static or number - len(arguments) in static
        ]
        return by_parameter + by_position


def _recording_checks(
    function: Callable[..., Tree], pipeline: Any, checks: list[object]
) -> Callable[..., Tree]:
    """Returns `function`, during which the `pipeline` adds its schedules to `checks`."""

    @wraps(function)
    def recording(*arguments: Tree, **named: Tree) -> Tree:
        outer_checks = pipeline.checks
        pipeline.checks = checks
        try:
            return function(*arguments, **named)
        finally:
            pipeline.checks = outer_checks

    return recording


def _form_of(leaf: Tree) -> Hashable:
    return jnp.shape(leaf), getattr(leaf, "dtype", None), getattr(leaf, "sharding", None)


class _Precompiled:
    """A lowered function that a check has compiled with these `options`.

    For absent GPUs, JAX would compile it again.
    """

    def __init__(self, lowered: Lowered, options: Options | None, accepted: _Accepted):
        self._lowered = lowered
        self._options = options
        self._compiled = accepted.compiled
        self.compiling_seconds = accepted.compiling_seconds

    def compile(self, compiler_options: Options | None = None) -> Compiled:
        """Returns the compiled function."""
        if compiler_options == self._options:
            return self._compiled
        return self._lowered.compile(compiler_options)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._lowered, name)


def is_traced(arguments: Tree) -> bool:
    """Returns whether a transformation of JAX has any of these arrays."""
    return any(isinstance(leaf, jax.core.Tracer) for leaf in jax.tree.leaves(arguments))
