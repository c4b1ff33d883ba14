"""`jax.jit` with the options of XLA that suit its devices, and with a check for deadlocks.

Pipeline stages may skip passes, and XLA may compile that into collectives that deadlock. So the
first call with new shapes takes these steps:

1. It traces the function. `OUTERMOST` tells the pipeline that a check will follow.
2. If stages skip passes that XLA partitions, it compiles the program and shows it to the pipeline.
3. If the pipeline refuses the program, the function is traced again, without that promise.

Sharded replicas get the same check for a batch that only some of them repeat without its lists.
"""

import time
from collections.abc import Callable, Hashable, Iterator
from contextlib import AbstractContextManager, contextmanager
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from jax.stages import Compiled, Lowered, Traced, Wrapped

from research.base import Tree
from research.errors import UserError
from research.hosts.group.log import warn_of_cost
from research.hosts.system import jax_internals
from research.parallel.compiling.deadlocks import REPEATED_BATCHES, has_lists, may_hang
from research.parallel.jaxprs.surroundings import OUTERMOST, Capacities, Outermost, Padding
from research.parallel.jaxprs.tracing import NEW_PRIMITIVES, known_primitives
from research.parallel.kernels.choices import TARGET, KernelChoices, Target
from research.parallel.spmd.compilation import (
    DETERMINISTIC,
    WITHOUT_CUDNN,
    compile_with,
    compiler_options,
)
from research.parallel.spmd.layout import sharding_over_context

Options = dict[str, Any]
"""Options of `jax.jit` or of XLA, by name."""


class Compilation:
    """The settings that all programs of one model have in common."""

    shard_over_context: bool = False
    """Whether `context` shards the model's weights together with `fsdp`."""
    pipeline: Any = None
    """The model's `Stages`, which have to accept each program in which stages skip passes."""

    def __init__(self, deterministic: bool = False) -> None:
        self.deterministic = deterministic
        """Whether programs for GPUs give the same bits in every run."""
        self.kernels = KernelChoices()

    @contextmanager
    def tracing(self, deterministic: bool = False) -> Iterator[Target]:
        """Returns the context for a trace of the model. An outer program may be `deterministic`."""
        is_asked = deterministic or self.deterministic or TARGET.now.is_deterministic
        changed = TARGET.changed(choices=self.kernels, is_deterministic=is_asked)
        with changed as target, known_primitives(), sharding_over_context(self.shard_over_context):
            yield target


class _Accepted(NamedTuple):
    """A program that a check has compiled, and that can run."""

    compiled: Compiled
    compiling_seconds: float

    @classmethod
    def of(cls, traced: Traced) -> "_Accepted":
        lowered = traced.lower()
        start = time.perf_counter()
        return cls(compile_with(lowered, None), time.perf_counter() - start)


class Returned(NamedTuple):
    """The result of a call that has run. The result itself may be None."""

    result: Tree


class Dispatch(NamedTuple):
    """The `jax.jit` that has run a checked program, with the context under which JAX keeps it."""

    jitted: Wrapped
    outermost: Outermost
    shard_over_context: bool

    def if_known(self, arguments: tuple[Tree, ...], named: dict[str, Tree]) -> Returned | None:
        """Runs a call only if JAX has run one with the same structure, shapes and shardings."""
        try:
            with (
                jax_internals.without_flags(NEW_PRIMITIVES),
                sharding_over_context(self.shard_over_context),
                OUTERMOST(self.outermost),
                jax.no_tracing(True),
            ):
                return Returned(self.jitted(*arguments, **named))
        except RuntimeError as error:
            if "'no_tracing' is set" not in str(error):
                raise
            jax_internals.forget_calls(self.jitted)
            return None


class CheckedProgram:
    """A function that is compiled at its first call, like that of `jax.jit`."""

    def __init__(
        self,
        owner: Compilation,
        function: Callable[..., Tree],
        options: Options,
        before_first_run: Callable[[Traced], None] | None = None,
        outermost: Outermost | None = None,
    ):
        """`before_first_run` gets the trace that will run. If it compiles that, JAX reuses it.
        `outermost` holds for the traces of `function`, unless a transformation is around it (None:
        the defaults, with the `padding` that the caller has set)."""
        self._before_first_run = before_first_run
        self._owner = owner
        self._function = function
        self._outermost = outermost
        self._stated_xla_options = options.pop("compiler_options", None)
        self._jit_options = options
        self._plain = jax.jit(function, **options)
        """The `jax.jit` for a call inside another program, which may have no options of XLA."""
        self._tuned: Wrapped | None = None
        self._checked: dict[Hashable, Outermost] = {}
        """For each signature, the record with which its trace has passed the check."""
        self._accepted: _Accepted | None = None  # by the last check
        self.last_dispatch: Dispatch | None = None
        """The dispatch of the last call outside of other programs."""

    def xla_options(self) -> Options | None:
        """Returns the options of XLA with which a call compiles for the current mesh."""
        return self._stated_xla_options or compiler_options(self._owner.deterministic)

    def tracing(self) -> AbstractContextManager[Target]:
        """Returns the context in which kernels learn how this program will be compiled."""
        stated = self._stated_xla_options or {}
        return self._owner.tracing(bool(stated.get(DETERMINISTIC)))

    def __call__(self, /, *arguments: Tree, **named: Tree) -> Tree:
        if is_inner((arguments, named)):
            with self.tracing():
                return self._plain(*arguments, **named)
        if self._tuned is None:
            self._tuned = self._with_xla_options()
        with self._as_outermost(arguments, named):
            if self._before_first_run:
                self._before_first_run(self._tuned.trace(*arguments, **named))
                self._before_first_run = None
            over_context = self._owner.shard_over_context
            self.last_dispatch = Dispatch(self._tuned, OUTERMOST.value, over_context)
            return self._tuned(*arguments, **named)

    def trace(self, /, *arguments: Tree, **named: Tree) -> Traced:
        """Returns the program that a call with the shapes of `arguments` runs."""
        with self._as_outermost(arguments, named):
            return self._with_xla_options().trace(*arguments, **named)

    def lower(self, /, *arguments: Tree, **named: Tree) -> Any:
        """Returns the same program, lowered. Its `compile` takes further options of XLA."""
        with self._as_outermost(arguments, named):
            lowered = self._with_xla_options().lower(*arguments, **named)
        if self._accepted is None:
            return lowered
        return _Precompiled(lowered, self.xla_options(), self._accepted)

    def compile(self, /, *arguments: Tree, **named: Tree) -> Compiled:
        """Returns the same program, compiled. JAX reuses it for a call, whose context it had."""
        with self._as_outermost(arguments, named):
            if self._accepted is not None:
                return self._accepted.compiled
            return compile_with(self._with_xla_options().lower(*arguments, **named), None)

    def _with_xla_options(self) -> Wrapped:
        """Returns the `jax.jit` for the current mesh, on which the options of XLA depend."""
        options = self.xla_options()
        if not options:
            return self._plain
        return jax.jit(self._function, compiler_options=options, **self._jit_options)

    @contextmanager
    def _as_outermost(self, arguments: tuple[Tree, ...], named: dict[str, Tree]) -> Iterator[None]:
        """Returns the context in which JAX finds a trace for these arguments that cannot hang."""
        with self.tracing() as target, _hidden_callbacks_explained():
            outermost = self._outermost or Outermost(padding=OUTERMOST.value.padding)
            outermost = outermost._replace(is_deterministic=target.is_deterministic)
            self._accepted = None
            if self._owner.pipeline is not None or _has_sharded_lists(outermost):
                key = self.signature(arguments, named), outermost.padding
                if key not in self._checked:
                    check = self._check_stages if self._owner.pipeline else self._check_lists
                    self._checked[key] = check(outermost, arguments, named)
                outermost = self._checked[key]
            with OUTERMOST(outermost):
                yield

    def _check_stages(
        self, outermost: Outermost, arguments: tuple[Tree, ...], named: dict[str, Tree]
    ) -> Outermost:
        """Returns `outermost` with the pipeline, if that may skip passes in this program."""
        pipeline = self._owner.pipeline
        if not pipeline.schedule.skips_idle:
            return outermost
        skipping = outermost._replace(pipeline=pipeline)
        with OUTERMOST(skipping):
            traced = self._with_xla_options().trace(*arguments, **named)
            if not pipeline.needs_check(traced.jaxpr):
                return skipping
            candidate = _Accepted.of(traced)
        if not pipeline.accepts(candidate.compiled.as_text()):
            return outermost
        self._accepted = candidate
        return skipping

    def _check_lists(
        self, outermost: Outermost, arguments: tuple[Tree, ...], named: dict[str, Tree]
    ) -> Outermost:
        """Returns `outermost` without its lists of tokens, if a replica cannot repeat a batch."""
        with OUTERMOST(outermost):
            traced = self._with_xla_options().trace(*arguments, **named)
            if not has_lists(traced.jaxpr):
                return outermost
            candidate = _Accepted.of(traced)
        if may_hang(candidate.compiled.as_text() or "", REPEATED_BATCHES):
            warn_of_cost(
                "the step computes its padding: on this mesh, it has a collective that "
                "waits for all replicas, so one of them could not repeat a batch alone"
            )
            return outermost._replace(padding=Padding.COMPUTED)
        self._accepted = candidate
        return outermost

    def signature(self, arguments: tuple[Tree, ...], named: dict[str, Tree]) -> Hashable:
        """Returns a key that is equal for calls that run the same program. A step has made its
        static arguments a part of the structure."""
        leaves, structure = jax.tree.flatten((arguments, named))
        return structure, *map(_form_of, leaves)


def _has_sharded_lists(outermost: Outermost) -> bool:
    """Returns whether replicas with several devices each may take different branches."""
    mesh = jax.sharding.get_abstract_mesh()
    is_sharded = 1 < mesh.shape.get("replica", 1) < mesh.size
    return is_sharded and isinstance(outermost.padding, Capacities)


@contextmanager
def _hidden_callbacks_explained() -> Iterator[None]:
    """Raises UserError for a callback that a library's primitive makes only when it is lowered, as
    that of Lineax does. `manual_callbacks` cannot see it."""
    try:
        yield
    except NotImplementedError as error:
        if not str(error).startswith("callbacks are only supported"):
            raise
        raise UserError(
            "a library's own primitive, such as `linear_solve` of Lineax and Optimistix, calls "
            "back into Python, which JAX cannot compile on a stage or on a part of the batch: "
            "set EQX_ON_ERROR=nan, or use only `fsdp` and no microbatches"
        ) from error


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
        others = {name: x for name, x in (compiler_options or {}).items() if name != WITHOUT_CUDNN}
        if others in ({}, self._options):
            return self._compiled
        return self._lowered.compile(compiler_options)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._lowered, name)


def is_traced(arguments: Tree) -> bool:
    """Returns whether a transformation of JAX has any of these arrays."""
    return any(isinstance(leaf, jax.core.Tracer) for leaf in jax.tree.leaves(arguments))


def is_inner(arguments: Tree) -> bool:
    """Returns whether a call with these `arguments` becomes a part of another program."""
    return jax_internals.is_tracing() or is_traced(arguments)
