"""Finds where a program mixes its examples, or its tokens.

The program is traced twice, the second time with twice as many *rows*: examples, or tokens. The
dimensions that have grown hold the rows. Rows stay apart in an operation that is known to treat
each position along such a dimension alike. Any other operation is a *suspect*:

    SUMS      It adds or pairs floats of several rows, or reads their number: a mean, a deviation.
    MOVES     It sorts, numbers or selects rows, or it is unknown. A later one may undo that.
    DEPENDS   It counts along the rows, as a capacity does, or it mixes them in the backward pass.

A sort by expert moves rows, and may add floats to count them, but leaves no trace in the results.
So if any suspect moves rows, and none depends on them, both programs run on random numbers.
"""

import math
from collections.abc import Iterator
from contextlib import suppress
from enum import IntEnum
from functools import partial
from itertools import product
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax.extend.core import Literal, Var, jaxpr_as_fun, jaxprs_in_params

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

EACH_POSITION = frozenset(
    """abs acos acosh add add_any and asin asinh atan atan2 atanh bessel_i0e bessel_i1e
    bitcast_convert_type broadcast_in_dim cbrt ceil clamp complex conj convert_element_type copy cos
    cosh device_put digamma div eq erf erf_inv erfc exp exp2 expm1 floor ge gt imag integer_pow
    is_finite le lgamma log log1p logistic lt max min mul name ne neg not optimization_barrier or
    pow pvary real reduce_precision rem reshard round rsqrt select_n sharding_constraint shift_left
    shift_right_arithmetic shift_right_logical sign sin sinh sqrt square squeeze stack stop_gradient
    sub tan tanh threefry2x32 transpose xor""".split()  # noqa: SIM905
)
CALLS = ("jit", "closed_call", "remat2", "custom_jvp_call", "custom_vjp_call", "shard_map")
LOOPS = ("scan", "while", "cond")
OF_MATRICES = ("cholesky", "eigh", "lu", "qr", "svd", "triangular_solve")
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
    first, second = (pruned(without_refs(each).jaxpr)[0] for each in (small, large))
    constants = {*small.jaxpr.constvars}
    suspects = [
        (kind, equation)
        for kind, equation in _suspects(first, second, rows, constants)
        if not (equation and caller_of(equation).startswith(trusted))
    ]
    if not suspects:
        return None
    kinds = {kind for kind, _ in suspects}
    is_certain = Suspect.DEPENDS in kinds or Suspect.MOVES not in kinds
    if may_run and not is_certain:
        with suppress(Exception):  # such as a kernel for other devices
            if _keeps_rows_apart(small, large):
                return None
            is_certain = True
    equation = min(suspects, key=lambda each: each[0])[1]
    return Mixing(equation and place_of(equation), is_certain)


def _suspects(
    small: Any, large: Any, rows: int, constants: set[Var], source: Any = None
) -> Iterator[tuple[Suspect, Any]]:
    """Yields the suspects in a program, each with the equation that the user has called."""
    first, second = (needed_for(each.eqns, each.outvars) for each in (small, large))  # no prints
    pairs = [*zip(first, second, strict=False)]
    if others := [a for a, b in pairs if a.primitive != b.primitive] or second[len(first) :]:
        yield Suspect.MOVES, source or others[0]  # a Python loop over the rows
        return
    for a, b in pairs:
        yield from _of_equation(a, b, rows, constants, source)


def _of_equation(
    a: Any, b: Any, rows: int, constants: set[Var], source: Any = None
) -> Iterator[tuple[Suspect, Any]]:
    own, name = source or a, a.primitive.name
    if (kind := _of_numbers(a, b, constants)) is not None:
        yield kind, own
    if name not in (*CALLS, *LOOPS):
        yield from [] if (kind := _of_operation(a, b, rows)) is None else [(kind, own)]
        return
    if a.params.get("length") != b.params.get("length"):
        yield Suspect.MOVES, own
    for body, other in zip(*(jaxprs_in_params(e.params) for e in (a, b)), strict=True):
        # JAX caches the traces of its own functions, with the lines of an earlier call.
        is_cached = name == "jit" and JAX in (body.debug_info.func_src_info or "")
        yield from _suspects(body, other, rows, constants, own if is_cached else source)
    if is_custom_gradient(a):
        yield from ((kind, own) for kind in _of_gradient(a, b, rows))


def sums_rows(small: Any, large: Any) -> bool:
    """Returns whether an equation of both programs adds up one term for each row."""
    name, grown = small.primitive.name, [*map(row_axes, small.invars, large.invars)]
    if name not in ("reduce_sum", "dot_general") or row_axes(small.outvars[0], large.outvars[0]):
        return False
    return all(len(axes) == 1 for axes in grown)


def keeps_tokens_apart(small: Any, large: Any, tokens: int) -> bool:
    """Returns whether an equation treats each token alone, if a part has every n-th token. They may
    join other dimensions only as their last factor."""
    pairs = [*zip(small.invars + small.outvars, large.invars + large.outvars, strict=True)]
    places = [(a.aval.shape, axis) for a, b in pairs for axis in row_axes(a, b)]
    if small.primitive.name == "reshape" and len(places) == 2:
        factors = {math.prod(shape[axis + 1 :]) for shape, axis in places}
        return len(factors) == 1 and all(shape[axis] % tokens == 0 for shape, axis in places)
    is_one_size = len({shape[axis] for shape, axis in places}) < 2
    return is_one_size and not any(_of_equation(small, large, tokens, set()))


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


def _of_operation(small: Any, large: Any, rows: int) -> Suspect | None:
    name, options = small.primitive.name, small.params
    variables = [*zip(small.invars + small.outvars, large.invars + large.outvars, strict=False)]
    grown = [row_axes(a, b) for a, b in variables]
    if not any(grown) or name.startswith("random_"):  # a part of a batch draws its own share
        return None
    if any(len(axes) > 1 for axes in grown):
        return Suspect.SUMS
    if name in EACH_POSITION:
        return None
    axes, before, after = {*grown[0]}, variables[0][0].aval.shape, variables[-1][0].aval.shape
    if name == "dot_general":
        pairs = zip(grown, options["dimension_numbers"][0], strict=False)
        return Suspect.SUMS if any({*own} & {*summed} for own, summed in pairs) else None
    along: Any = next((options[k] for k in ("axes", "axis", "dimension") if k in options), None)
    if name.startswith("cum") and along in axes:
        return Suspect.DEPENDS
    if name in ("reduce_sum", "reduce_max", "reduce_min") and axes & {*along}:
        return Suspect.SUMS if is_float(small.invars[0]) else Suspect.MOVES
    if name == "reshape":  # the rows must stay the leading factor of their dimension
        (old,), (new,) = grown[0], grown[-1]
        is_apart = math.prod(before[:old]) == math.prod(after[:new]) and after[new] % rows == 0
    elif name in ("slice", "dynamic_slice", "pad", "dynamic_update_slice"):
        arrays = [*variables[: 1 + ("update" in name)], variables[-1]]
        is_apart = all(
            row_axes(a, b) == grown[0] and all(a.aval.shape[n] == before[n] for n in axes)
            for a, b in arrays
        ) and not any(any(options["padding_config"][n]) for n in axes if name == "pad")
    elif name == "gather":
        mapped = options["dimension_numbers"].operand_batching_dims
        is_apart = all(n in mapped or options["slice_sizes"][n] == before[n] for n in axes)
    elif name.startswith("scatter"):
        written = options["dimension_numbers"].scatter_dims_to_operand_dims
        is_apart = bool(axes) and axes.isdisjoint(written)
    elif name == "conv_general_dilated":
        is_apart = grown[:2] == [options["dimension_numbers"].lhs_spec[:1], ()]
    elif sizes := options.get("window_dimensions") or options.get("reps"):
        is_apart = all(sizes[n] == 1 for n in axes)
    elif name == "fft" or name in OF_MATRICES:
        count = len(options.get("fft_lengths", (0, 0)))
        is_apart = all(n < len(after) - count for own in grown for n in own)
    elif name.startswith("dot_product_attention"):  # cuDNN
        is_apart = axes == {0}
    else:
        along = options["dimensions"] if name in ("rev", "reduce") else along
        is_known = along is not None and not name.startswith(("all_", "pallas"))
        is_apart = is_known and axes.isdisjoint(np.atleast_1d(along).tolist())
    return None if is_apart else Suspect.MOVES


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
        kinds = {kind for kind, _ in _suspects(first, second, rows, set())}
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
