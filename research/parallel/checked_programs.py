"""`jax.jit` with the options of XLA that suit its devices, and with a search for hangs."""

import inspect
import time
from collections.abc import Callable
from contextlib import AbstractContextManager
from functools import wraps
from typing import Any

import jax
import jax.numpy as jnp

from research.parallel.compilation import DETERMINISTIC, compile_program, compiler_options
from research.parallel.kernels.choices import TARGET, KernelChoices, Target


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


class CheckedProgram:
    """A function that is compiled at its first call, like that of `jax.jit`."""

    def __init__(self, owner: Compilation, function: Callable[..., Any], options: dict[str, Any]):
        self._owner, self._stated = owner, options.pop("compiler_options", None)
        self._function, self._options = function, options
        self._plain = jax.jit(function, **options)
        self._tuned: Any
        self._checked: set[Any] = set()
        self._accepted: Any = None  # the program that the last check has compiled, and the seconds
        self._renew()

    def xla_options(self) -> dict[str, Any] | None:
        """Returns the options of XLA with which a call compiles for the current mesh."""
        return self._stated or compiler_options(self._owner.deterministic)

    def tracing(self) -> AbstractContextManager[Target]:
        """Returns the context in which kernels learn how this program will be compiled."""
        return self._owner.tracing(bool(self._stated and self._stated.get(DETERMINISTIC)))

    def __call__(self, /, *arguments: Any, **named: Any) -> Any:
        with self.tracing():
            return self._call(arguments, named)

    def _call(self, arguments: tuple[Any, ...], named: dict[str, Any]) -> Any:
        if self._tuned is None:
            options = self.xla_options()
            self._tuned = self._outer
            if options:
                self._tuned = jax.jit(self._traced, compiler_options=options, **self._options)
        # Only the outermost program may have options, and can be checked.
        if self._tuned is not self._plain and is_traced((arguments, named)):
            return self._plain(*arguments, **named)
        if not self._is_safe(arguments, named):
            return self._call(arguments, named)
        return self._tuned(*arguments, **named)

    def lower(self, /, *arguments: Any, **named: Any) -> Any:
        """Returns the function, lowered for the shapes of `arguments`. Its `compile` takes the
        options of XLA."""
        with self.tracing():
            self._is_safe(arguments, named)
            lowered = self._outer.lower(*arguments, **named)
        if self._accepted is None:
            return lowered
        return _Precompiled(lowered, compiler_options(self._owner.deterministic), *self._accepted)

    def _renew(self) -> None:
        """Forgets the traces of the outermost program."""
        pipeline, function, checks = self._owner.pipeline, self._function, list[Any]()

        @wraps(function)
        def announced(*arguments: Any, **named: Any) -> Any:
            before, pipeline.checks = pipeline.checks, checks
            try:
                return function(*arguments, **named)
            finally:
                pipeline.checks = before

        self._traced = announced if pipeline else function
        self._outer = jax.jit(announced, **self._options) if pipeline else self._plain
        self._tuned = None
        self._checks = checks

    def _is_safe(self, arguments: Any, named: dict[str, Any]) -> bool:
        """Returns whether the pipeline accepts the program. If not, the next trace differs."""
        self._accepted = None
        if (pipeline := self._owner.pipeline) is None:
            return True
        leaves, structure = jax.tree.flatten((arguments, named))
        kind = structure, *self._static(arguments, named), *map(_form_of, leaves)
        if kind not in self._checked:
            traced = self._outer.trace(*arguments, **named)
            if self._checks:
                lowered, began = traced.lower(), time.perf_counter()
                compiled = compile_program(lowered, self._owner.deterministic)
                if not pipeline.accepts(compiled.as_text()):
                    self._renew()
                    return False
                self._accepted = compiled, time.perf_counter() - began
            self._checked.add(kind)
        return True

    def _static(self, arguments: Any, named: dict[str, Any]) -> list[Any]:
        """Returns the static arguments, each value of which gives another program."""
        chosen = jax.tree.leaves([self._options.get(f"static_arg{k}") for k in ("nums", "names")])
        if not chosen:
            return []
        given = inspect.signature(self._function).bind(*arguments, **named).arguments
        by_name = (x for n, (name, x) in enumerate(given.items()) if n in chosen or name in chosen)
        return [
            *by_name,
            *(x for n, x in enumerate(arguments) if {n, n - len(arguments)} & {*chosen}),
        ]


def _form_of(leaf: Any) -> tuple[Any, ...]:
    return jnp.shape(leaf), getattr(leaf, "dtype", None), getattr(leaf, "sharding", None)


class _Precompiled:
    """A lowered function that has been compiled with these `options`. For absent GPUs, JAX would
    compile it again."""

    def __init__(self, lowered: Any, options: Any, compiled: Any, seconds: float):
        self._lowered, self._options, self._compiled = lowered, options, compiled
        self.compiling_seconds = seconds

    def compile(self, compiler_options: Any = None) -> Any:
        """Returns the compiled function."""
        is_same = compiler_options == self._options
        return self._compiled if is_same else self._lowered.compile(compiler_options)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._lowered, name)


def is_traced(arguments: Any) -> bool:
    """Returns whether a transformation of JAX has any of these arrays."""
    return any(isinstance(leaf, jax.core.Tracer) for leaf in jax.tree.leaves(arguments))
