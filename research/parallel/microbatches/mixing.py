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

    for 2 rows                         for 4 rows
    a: f32[2,8] = tanh x               a: f32[4,8] = tanh x               keeps the rows apart
    b: f32[8] = reduce_sum[0] a        b: f32[8] = reduce_sum[0] a        SUMS: it adds rows
    c: f32[8] = div b 2.0              c: f32[8] = div b 4.0              SUMS: it counts them
"""

from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from enum import IntEnum
from functools import partial
from itertools import product
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax.core import ShapedArray
from jax.extend.core import (
    Jaxpr,
    JaxprEqn,
    Literal,
    Var,
    jaxpr_as_fun,
    jaxprs_in_params,
)

from research.parallel.dimensions.proof import follow
from research.parallel.dimensions.row_lookups import with_batched_lookups
from research.parallel.dimensions.rules import CUMULATIVE, Atom, Reduction, shape
from research.parallel.dimensions.sorted_rows import Positions
from research.parallel.dimensions.splits import Split, divide, shape_of_part
from research.parallel.dimensions.steps import Step, all_steps
from research.parallel.jaxprs.graph import needed_for
from research.parallel.jaxprs.primitives import WITH_BODIES
from research.parallel.jaxprs.rewriting import (
    JAX,
    caller_of,
    derivative_of,
    is_custom_gradient,
    is_float,
    place_of,
    pruned,
    shape_of,
)
from research.parallel.jaxprs.side_effects import without_refs
from research.parallel.spmd.mesh import platform

OVER_DEVICES = ("pmax", "pmin", "psum", "psum_invariant")
"""Collectives in a model's own `shard_map`. A run gives such a model whole microbatches anyway."""
LARGEST_TEST = 2**27
"""Number of values in the inputs and results of a program from which it is not run as a test."""


class Suspect(IntEnum):
    """The kinds of suspects. The line of the first kind explains a result best."""

    DEPENDS = 0
    SUMS = 1
    MOVES = 2


class _Finding(NamedTuple):
    """A suspect, with the equation that the user has called."""

    kind: Suspect
    equation: JaxprEqn


class Mixing(NamedTuple):
    """The reason why parts of the rows cannot be computed separately."""

    place: str | None
    """The user's file and line."""
    is_certain: bool
    """False if the rows only may mix: the program does not tell, and was not tested."""


def row_axes(small: Atom, large: Atom) -> tuple[int, ...]:
    """Returns the dimensions that hold rows, given one variable of both programs."""
    sizes = zip(shape(small), shape(large), strict=False)
    return tuple(axis for axis, (before, after) in enumerate(sizes) if before != after)


def find_mixing(
    small: Jaxpr,
    large: Jaxpr,
    rows: int,
    trusted: tuple[str, ...] = (),
    may_run: bool = False,
) -> Mixing | None:
    """Returns how the programs for `rows` and twice as many mix them, or None if they do not.

    Code in the `trusted` folders keeps rows apart. If the programs `may_run`, do not call this
    within a trace.
    """
    small_jaxpr = _simplified(small)
    large_jaxpr = _simplified(large)

    def suspects_with(proven: Mapping[int, Step]) -> list[_Finding]:
        comparison = _Comparison(rows, {*small.constvars}, proven)
        return [
            suspect
            for suspect in comparison.suspects(small_jaxpr, large_jaxpr)
            if not caller_of(suspect.equation).startswith(trusted)
        ]

    if not suspects_with({}):  # most models need no proof
        return None
    suspects = suspects_with(_proven_steps(small_jaxpr, large_jaxpr, rows))
    if not suspects:
        return None
    kinds = {suspect.kind for suspect in suspects}
    is_certain = Suspect.DEPENDS in kinds or Suspect.MOVES not in kinds
    if may_run and not is_certain:
        with suppress(Exception):  # such as a kernel for other devices
            is_certain = not _keeps_rows_apart(small, large)
    clearest = min(suspects, key=lambda suspect: suspect.kind)
    return Mixing(place_of(clearest.equation), is_certain)


def _simplified(program: Jaxpr) -> Jaxpr:
    """Returns `program` without refs and unused operations, and with batched lookups."""
    jaxpr, _ = pruned(with_batched_lookups(without_refs(program)))
    return jaxpr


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
    ) -> Iterator[_Finding]:
        """Yields the suspects in a program, each with the equation that the user has called."""
        # Without prints, whose operands reach no result
        in_small = needed_for(small.eqns, small.outvars)
        in_large = needed_for(large.eqns, large.outvars)
        pairs = [*zip(in_small, in_large, strict=False)]
        unmatched = [first for first, second in pairs if first.primitive != second.primitive]
        unmatched += in_large[len(in_small) :]
        if unmatched:  # a Python loop over the rows
            yield _Finding(Suspect.MOVES, source or unmatched[0])
            return
        for first, second in pairs:
            yield from self._of_equation(first, second, source)

    def _of_equation(
        self, small: JaxprEqn, large: JaxprEqn, source: JaxprEqn | None
    ) -> Iterator[_Finding]:
        called = source or small
        name = small.primitive.name
        step = self._step_for(small, large)
        if step and any(isinstance(form, Positions) for form in step.results):
            return  # the indices of a sort do depend on the number of rows
        if (kind := _of_numbers(small, large, self.constants)) is not None:
            yield _Finding(kind, called)
        if name not in (*WITH_BODIES, "shard_map"):
            if not step and (kind := _of_operation(small, large, self.rows)) is not None:
                yield _Finding(kind, called)
            return
        if not step and small.params.get("length") != large.params.get("length"):
            yield _Finding(Suspect.MOVES, called)  # a scan over the rows
        bodies = zip(jaxprs_in_params(small.params), jaxprs_in_params(large.params), strict=True)
        for small_body, large_body in bodies:
            # JAX caches the traces of its own functions, with the lines of an earlier call.
            is_cached = name == "jit" and JAX in (small_body.debug_info.func_src_info or "")
            yield from self.suspects(small_body, large_body, called if is_cached else source)
        if is_custom_gradient(small):
            for kind in _of_gradient(small, large, self.rows):
                yield _Finding(kind, called)

    def _step_for(self, small: JaxprEqn, large: JaxprEqn) -> Step | None:
        """Returns the proven step of the `large` equation, if the `small` one is its half."""
        step = self.proven.get(id(large))
        if step is None:
            return None
        halves = [shape_of_part(shape(atom), form, 1, 2) for atom, form in step.reads + step.writes]
        if halves != [*map(shape, (*small.invars, *small.outvars))]:
            return None
        starts = large.params.get("start_indices", ())
        if starts and small.params["start_indices"] != shape_of_part(
            starts, step.operands[0], 1, 2
        ):
            return None  # a slice that begins at another row
        return step


def _of_numbers(small: JaxprEqn, large: JaxprEqn, constants: set[Var]) -> Suspect | None:
    """Returns a suspect if Python has computed an operand from the number of rows."""
    for operand, counterpart in zip(small.invars, large.invars, strict=False):
        if not isinstance(operand, Literal):
            if operand in constants and row_axes(operand, counterpart):  # such as `np.arange(n)`
                return Suspect.MOVES
        elif _bytes_of(operand) != _bytes_of(counterpart):
            is_float_scalar = is_float(operand) and not np.ndim(operand.val)
            is_factor = small.primitive.name in ("mul", "div") and is_float_scalar  # as in a mean
            return Suspect.SUMS if is_factor else Suspect.MOVES
    return None


def _bytes_of(atom: Atom) -> bytes:
    return np.asarray(atom.val).tobytes() if isinstance(atom, Literal) else b""


def _of_operation(small: JaxprEqn, large: JaxprEqn, rows: int) -> Suspect | None:
    """Returns a suspect unless the table of dimensions says that the rows stay apart."""
    name = small.primitive.name
    pairs = [*zip(small.invars + small.outvars, large.invars + large.outvars, strict=False)]
    grown = [row_axes(*pair) for pair in pairs]
    if not any(grown) or name.startswith("random_"):  # a part of a batch draws its own share
        return None
    if any(len(axes) > 1 for axes in grown):  # an array [rows, rows] pairs them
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


def _of_gradient(small: JaxprEqn, large: JaxprEqn, rows: int) -> Iterator[Suspect]:
    """Yields the suspects in the backward pass of a `custom_vjp`."""
    num_operands = len(small.invars)
    _, is_read = pruned(small.params["call_jaxpr"])
    for operand, has_reader in zip(small.invars, is_read[-num_operands:], strict=True):
        if not has_reader and isinstance(operand, Var) and is_float(operand):
            yield Suspect.DEPENDS  # it adds a loss, whatever the cotangent is
    small_backward = derivative_of(small)
    large_backward = derivative_of(large)
    if small_backward is None or large_backward is None:
        yield Suspect.MOVES
    elif any(map(row_axes, small.outvars, large.outvars)):
        yield from _of_backward_pass(small_backward, large_backward, rows)
    elif not _is_linear(small_backward, num_operands):  # its cotangent is a sum over the rows
        yield Suspect.DEPENDS


def _of_backward_pass(small: Jaxpr, large: Jaxpr, rows: int) -> set[Suspect]:
    """Returns the suspects on the way to the gradients that have rows. Those of parameters are
    sums over the rows anyway."""
    has_rows = [bool(axes) for axes in map(row_axes, small.outvars, large.outvars)]
    small, _ = pruned(small, has_rows)
    large, _ = pruned(large, has_rows)
    kinds = {suspect.kind for suspect in _Comparison(rows).suspects(small, large)}
    return {Suspect.DEPENDS} if kinds == {Suspect.SUMS} else kinds


def _is_linear(program: Jaxpr, fixed: int) -> bool:
    """Returns whether JAX can transpose a program in its inputs after the `fixed` ones."""

    def transposed(*inputs: jax.Array) -> tuple[jax.Array, ...]:
        function = partial(jaxpr_as_fun(program), *inputs[:fixed])
        return jax.linear_transpose(function, *inputs[fixed:])(function(*inputs[fixed:]))

    try:
        jax.eval_shape(transposed, *map(shape_of, program.invars))
    except Exception:
        return False
    return True


# The test on random numbers -----------------------------------------------------------------------

Array = jax.Array | np.ndarray


def _keeps_rows_apart(small: Jaxpr, large: Jaxpr) -> bool:
    """Returns whether each half of the rows gives its half of the results. Raises ValueError if
    the programs are too large, or if their results are not finite."""
    results = [result for equation in large.eqns for result in equation.outvars]
    variables = [*large.invars, *results]
    if sum(getattr(variable.aval, "size", 0) for variable in variables) > LARGEST_TEST:
        raise ValueError("the programs are too large")
    tolerance = _tolerance(variables)
    input_axes = [*map(row_axes, small.invars, large.invars)]
    result_axes = [*map(row_axes, small.outvars, large.outvars)]
    varied = [*map(partial(_random, np.random.default_rng(0)), large.in_avals, input_axes)]
    # Equal rows all choose the same experts, and so exceed a capacity.
    equal = [*map(partial(_rows, np.zeros_like), varied, input_axes)]
    run_small = jax.jit(jaxpr_as_fun(small))
    run_large = jax.jit(jaxpr_as_fun(large))
    for inputs, number in product((varied, equal), range(2)):
        half = partial(_rows, lambda rows, number=number: np.split(rows, 2)[number])
        in_whole_batch = map(half, run_large(*inputs), result_axes)
        alone = run_small(*map(half, inputs, input_axes))
        for actual, expected in zip(alone, in_whole_batch, strict=True):
            if not _is_close(actual, expected, tolerance):
                return False
    return True


def _tolerance(variables: list[Var]) -> float:
    """Returns the error of rounding: a matmul may add in another order for another batch size."""
    dtypes = (getattr(variable.aval, "dtype", None) for variable in variables)
    if any(dtype in ("bfloat16", "float16") for dtype in dtypes):
        return 2e-2
    return 1e-4 if platform() == "cpu" else 2e-3  # accelerators multiply float32 with fewer bits


def _is_close(actual: Array, expected: Array, tolerance: float) -> bool:
    """Returns whether no entry is off by more than `tolerance` times the largest expected one."""
    actual = np.asarray(actual, complex)  # which holds numbers of every dtype
    expected = np.asarray(expected, complex)
    if not np.isfinite(expected).all():
        raise ValueError("the results are not finite")
    return np.allclose(actual, expected, rtol=0, atol=tolerance * abs(expected).max(initial=0))


def _rows(choose: Callable[..., np.ndarray], array: Array, axes: tuple[int, ...]) -> Array:
    """Returns the rows `choose(their numbers)` of an array, or all of one without rows."""
    if not axes:
        return array
    axis = axes[0]
    index: list[slice | np.ndarray] = [slice(None)] * axis
    index.append(choose(np.arange(array.shape[axis])))
    return array[tuple(index)]


def _random(random: np.random.Generator, aval: ShapedArray, axes: tuple[int, ...]) -> Array:
    """Returns an input. Weights keep the size of activations, and vectors may be variances."""
    if jnp.issubdtype(aval.dtype, jax.dtypes.prng_key):
        return jax.random.split(jax.random.key(0), aval.shape)
    if not jnp.issubdtype(aval.dtype, jnp.inexact):
        return random.integers(0, 2, aval.shape).astype(aval.dtype)
    if axes or aval.ndim < 2:
        return random.uniform(0.05, 0.95, aval.shape).astype(aval.dtype)
    return (random.normal(size=aval.shape) / aval.shape[-2] ** 0.5).astype(aval.dtype)
