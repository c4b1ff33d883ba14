"""Finds where a model mixes its examples, so that a run may not call it on a part of them.

A run traces its model again for each size of a part. So the program is traced twice here, the
second time with twice as many *rows*. The dimensions that have grown hold the rows. They stay apart
in an operation if the table of dimensions says so, and if Python has not used their number. Any
other operation is a *suspect*:

    SUMS      It adds or pairs floats of several rows, or reads their number: a mean, a deviation.
    MOVES     It sorts, numbers or selects rows, or it is unknown. A later one may undo that.
    DEPENDS   It counts along the rows, as a capacity does, or it mixes them in the backward pass.

Only a proof clears a suspect, such as that of a sort by expert. A test on random numbers can turn
"may mix" into "mixes", but never into "does not".
"""

from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from enum import IntEnum
from functools import partial
from itertools import product
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax.extend.core import Jaxpr, JaxprEqn, Literal, Var, jaxpr_as_fun, jaxprs_in_params

from research.parallel.dimensions.proof import follow
from research.parallel.dimensions.row_lookups import with_batched_lookups
from research.parallel.dimensions.rules import CUMULATIVE, Atom, Reduction, shape
from research.parallel.dimensions.sorted_rows import Positions
from research.parallel.dimensions.splits import Split, divide, shape_of_part
from research.parallel.dimensions.steps import Step, all_steps
from research.parallel.mesh import platform
from research.parallel.rewriting import (
    JAX,
    caller_of,
    derivative_of,
    is_custom_gradient,
    is_float,
    needed_for,
    place_of,
    pruned,
    shape_of,
)
from research.parallel.side_effects import without_refs

CALLS = ("jit", "closed_call", "remat2", "custom_jvp_call", "custom_vjp_call", "shard_map")
LOOPS = ("scan", "while", "cond")
OVER_DEVICES = ("pmax", "pmin", "psum", "psum_invariant")
"""Collectives in a model's own `shard_map`. A run gives such a model whole microbatches anyway."""
LARGEST_TEST = 2**27
"""Number of values in the inputs and results of a program from which it is not run as a test."""


class Suspect(IntEnum):
    """The kinds of suspects. The line of the first kind explains a result best."""

    DEPENDS, SUMS, MOVES = range(3)


class Mixing(NamedTuple):
    """The reason why parts of the rows cannot be computed separately."""

    place: str | None
    """The user's file and line."""
    is_certain: bool
    """False if the rows only may mix: the program does not tell, and was not tested."""


def row_axes(small: Any, large: Any) -> tuple[int, ...]:
    """Returns the dimensions that hold rows, given one variable of both programs."""
    shapes = (getattr(each.aval, "shape", ()) for each in (small, large))
    return tuple(axis for axis, (a, b) in enumerate(zip(*shapes, strict=False)) if a != b)


def find_mixing(
    small: Any, large: Any, rows: int, trusted: tuple[str, ...] = (), may_run: bool = False
) -> Mixing | None:
    """Returns how the programs for `rows` and twice as many mix them, or None if they do not.

    Code in the `trusted` folders keeps rows apart. If the programs `may_run`, do not call this
    within a trace.
    """
    first, second = (
        pruned(with_batched_lookups(without_refs(each)).jaxpr)[0] for each in (small, large)
    )

    def suspects_with(proven: Mapping[int, Step]) -> list[tuple[Suspect, JaxprEqn]]:
        comparison = _Comparison(rows, {*small.jaxpr.constvars}, proven)
        return [
            (kind, equation)
            for kind, equation in comparison.suspects(first, second)
            if not caller_of(equation).startswith(trusted)
        ]

    suspects = suspects_with({}) and suspects_with(_proven_steps(first, second, rows))
    if not suspects:
        return None
    kinds = {kind for kind, _ in suspects}
    is_certain = Suspect.DEPENDS in kinds or Suspect.MOVES not in kinds
    if may_run and not is_certain:
        with suppress(Exception):  # such as a kernel for other devices
            is_certain = not _keeps_rows_apart(small, large)
    equation = min(suspects, key=lambda each: each[0])[1]
    return Mixing(place_of(equation), is_certain)


def _proven_steps(small: Jaxpr, large: Jaxpr, rows: int) -> dict[int, Step]:
    """Returns the steps with rows of the `large` program by the `id` of their equations, if it is
    proven that each row of its results follows from that row of its inputs."""
    if len(small.invars) != len(large.invars):
        return {}
    inputs = [_split_of(*pair, rows) for pair in zip(small.invars, large.invars, strict=True)]
    proof = follow(large, inputs, 2 * rows)
    if any(fact is not None and type(fact) is not Split for fact in map(proof.fact, large.outvars)):
        return {}
    return {id(step.equation): step for step in all_steps(proof.steps) if step.is_divided}


def _split_of(small: Atom, large: Atom, rows: int) -> Split | None:
    """Returns where a variable has its rows, if they are the major factor of what has grown."""
    axes = row_axes(small, large)
    return Split(axes[0], max(shape(small)[axes[0]] // rows, 1)) if axes else None


@dataclass(frozen=True)
class _Comparison:
    """Walks through the programs for `rows` and twice as many, side by side."""

    rows: int
    constants: set[Var] = field(default_factory=set)
    proven: Mapping[int, Step] = field(default_factory=dict)

    def suspects(
        self, small: Jaxpr, large: Jaxpr, source: JaxprEqn | None = None
    ) -> Iterator[tuple[Suspect, JaxprEqn]]:
        """Yields the suspects in a program, each with the equation that the user has called."""
        first, second = (
            needed_for(each.eqns, each.outvars) for each in (small, large)
        )  # no prints
        pairs = [*zip(first, second, strict=False)]
        if others := [a for a, b in pairs if a.primitive != b.primitive] or second[len(first) :]:
            yield Suspect.MOVES, source or others[0]  # a Python loop over the rows
            return
        for a, b in pairs:
            yield from self._of_equation(a, b, source)

    def _of_equation(
        self, small: JaxprEqn, large: JaxprEqn, source: JaxprEqn | None
    ) -> Iterator[tuple[Suspect, JaxprEqn]]:
        called = source or small
        name = small.primitive.name
        step = self._step_for(small, large)
        if step and any(isinstance(form, Positions) for form in step.results):
            return  # the indices of a sort do depend on the number of rows
        if (kind := _of_numbers(small, large, self.constants)) is not None:
            yield kind, called
        if name not in (*CALLS, *LOOPS):
            if not step and (kind := _of_operation(small, large, self.rows)) is not None:
                yield kind, called
            return
        if not step and small.params.get("length") != large.params.get("length"):
            yield Suspect.MOVES, called
        bodies = zip(jaxprs_in_params(small.params), jaxprs_in_params(large.params), strict=True)
        for body, other in bodies:
            # JAX caches the traces of its own functions, with the lines of an earlier call.
            is_cached = name == "jit" and JAX in (body.debug_info.func_src_info or "")
            yield from self.suspects(body, other, called if is_cached else source)
        if is_custom_gradient(small):
            yield from ((kind, called) for kind in _of_gradient(small, large, self.rows))

    def _step_for(self, small: JaxprEqn, large: JaxprEqn) -> Step | None:
        """Returns the proven step of the `large` equation, if the `small` one is its half."""
        step = self.proven.get(id(large))
        if step is None:
            return None
        halves = [shape_of_part(shape(atom), form, 1, 2) for atom, form in step.reads + step.writes]
        starts = large.params.get("start_indices", ())
        is_same_slice = not starts or small.params["start_indices"] == shape_of_part(
            starts, step.operands[0], 1, 2
        )
        is_half = halves == [*map(shape, (*small.invars, *small.outvars))]
        return step if is_half and is_same_slice else None


def _of_numbers(small: Any, large: Any, constants: set[Var]) -> Suspect | None:
    """Returns a suspect if Python has computed an operand from the number of rows."""
    for a, b in zip(small.invars, large.invars, strict=False):
        if not isinstance(a, Literal):
            if a in constants and row_axes(a, b):
                return Suspect.MOVES
        elif np.asarray(a.val).tobytes() != np.asarray(getattr(b, "val", ())).tobytes():
            is_factor = (
                small.primitive.name in ("mul", "div") and is_float(a) and not np.ndim(a.val)
            )
            return Suspect.SUMS if is_factor else Suspect.MOVES
    return None


def _of_operation(small: JaxprEqn, large: JaxprEqn, rows: int) -> Suspect | None:
    name = small.primitive.name
    pairs = [*zip(small.invars + small.outvars, large.invars + large.outvars, strict=False)]
    grown = [row_axes(*pair) for pair in pairs]
    if not any(grown) or name.startswith("random_"):  # a part of a batch draws its own share
        return None
    if any(len(axes) > 1 for axes in grown):
        return Suspect.SUMS
    if name in OVER_DEVICES:
        return None
    splits = [_split_of(*pair, rows) for pair in pairs]
    forms = divide(small, rows, splits[: len(small.invars)], splits[len(small.invars) :])
    if forms is None:
        return Suspect.DEPENDS if name in CUMULATIVE else Suspect.MOVES
    if [*forms.operands, *forms.results] == splits:
        return None
    # Integers, and the terms of a scatter, may be the counts of a sort by expert.
    is_statistic = name == "dot_general" or (
        name.startswith("reduce") and is_float(small.invars[0])
    )
    is_reduced = any(isinstance(form, Reduction) for form in forms.results)
    return Suspect.SUMS if is_reduced and is_statistic else Suspect.MOVES


def _of_gradient(small: Any, large: Any, rows: int) -> Iterator[Suspect]:
    """Yields the suspects in the backward pass of a `custom_vjp`."""
    count = len(small.invars)
    is_read = pruned(small.params["call_jaxpr"].jaxpr)[1][-count:]
    for operand, has_reader in zip(small.invars, is_read, strict=True):
        if not has_reader and isinstance(operand, Var) and is_float(operand):
            yield Suspect.DEPENDS  # it adds a loss, whatever the cotangent is
    first, second = derivative_of(small), derivative_of(large)
    if first is None or second is None:
        yield Suspect.MOVES
    elif any(map(row_axes, small.outvars, large.outvars)):
        # The gradients of parameters are sums over the rows.
        has_rows = [*map(bool, map(row_axes, first.jaxpr.outvars, second.jaxpr.outvars))]
        first, second = (pruned(each.jaxpr, has_rows)[0] for each in (first, second))
        kinds = {kind for kind, _ in _Comparison(rows).suspects(first, second)}
        yield from [Suspect.DEPENDS] if kinds == {Suspect.SUMS} else kinds
    elif not _is_linear(first, count):  # its cotangent is such a sum
        yield Suspect.DEPENDS


def _is_linear(program: Any, fixed: int) -> bool:
    """Returns whether JAX can transpose a program in its inputs after the `fixed` ones."""

    def transposed(*inputs: Any) -> Any:
        function = partial(jaxpr_as_fun(program), *inputs[:fixed])
        return jax.linear_transpose(function, *inputs[fixed:])(function(*inputs[fixed:]))

    try:
        jax.eval_shape(transposed, *map(shape_of, program.jaxpr.invars))
    except Exception:
        return False
    return True


def _keeps_rows_apart(small: Any, large: Any) -> bool:
    """Returns whether each half of the rows gives its half of the results. Raises ValueError if
    the programs are too large, or if their results are not finite."""
    variables = [*large.jaxpr.invars, *(v for each in large.eqns for v in each.outvars)]
    if sum(getattr(each.aval, "size", 0) for each in variables) > LARGEST_TEST:
        raise ValueError("the programs are too large")
    # A matmul may add in another order for another number of rows.
    is_narrow = any(getattr(v.aval, "dtype", None) in ("bfloat16", "float16") for v in variables)
    tolerance = 2e-2 if is_narrow else 1e-4 if platform() == "cpu" else 2e-3
    of_inputs = [*map(row_axes, small.jaxpr.invars, large.jaxpr.invars)]
    of_results = [*map(row_axes, small.jaxpr.outvars, large.jaxpr.outvars)]
    varied = [*map(partial(_random, np.random.default_rng(0)), large.in_avals, of_inputs)]
    # Equal rows all choose the same experts, and so exceed a capacity.
    equal = [*map(partial(_rows, np.zeros_like), varied, of_inputs)]
    run_small, run_large = (jax.jit(jaxpr_as_fun(each)) for each in (small, large))
    for inputs, number in product((varied, equal), range(2)):
        half = partial(_rows, lambda rows, number=number: np.split(rows, 2)[number])
        expected = map(half, run_large(*inputs), of_results)
        for found, right in zip(run_small(*map(half, inputs, of_inputs)), expected, strict=True):
            found, right = np.asarray(found, complex), np.asarray(right, complex)
            if not np.isfinite(right).all():
                raise ValueError("the results are not finite")
            if not np.allclose(found, right, rtol=0, atol=tolerance * abs(right).max(initial=0)):
                return False
    return True


def _rows(choose: Any, array: Any, axes: tuple[int, ...]) -> Any:
    """Returns the rows `choose(their numbers)` of an array, or all of one without rows."""
    if not axes:
        return array
    return array[(*[slice(None)] * axes[0], choose(np.arange(array.shape[axes[0]])))]


def _random(random: np.random.Generator, aval: Any, axes: tuple[int, ...]) -> Any:
    """Returns an input. Weights keep the size of activations, and vectors may be variances."""
    if jnp.issubdtype(aval.dtype, jax.dtypes.prng_key):
        return jax.random.split(jax.random.key(0), aval.shape)
    if not jnp.issubdtype(aval.dtype, jnp.inexact):
        return random.integers(0, 2, aval.shape).astype(aval.dtype)
    if axes or aval.ndim < 2:
        return random.uniform(0.05, 0.95, aval.shape).astype(aval.dtype)
    return (random.normal(size=aval.shape) / aval.shape[-2] ** 0.5).astype(aval.dtype)
