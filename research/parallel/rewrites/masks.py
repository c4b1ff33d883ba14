"""Reads from a traced program how a mask depends on the positions, without computing it.

At query i and key j, each step of a causal mask or a window is `slope · j + values[i - j]`:

    keys    = iota(axis=1)          slope 1, values 0
    queries = iota(axis=0)          slope 1, values i - j
    mask    = queries >= keys       slope 0, values i - j >= 0

So 2·length - 1 values describe a mask, which has length² entries.
"""

import math
import operator
from collections.abc import Callable, Sequence
from typing import NamedTuple

import jax
import numpy as np
from jax.extend.core import JaxprEqn

from research.parallel.dimensions.rules import Atom, rule_of, shape
from research.parallel.rewrites.patterns import ELEMENTWISE, Graph

COMPARISONS = ("eq", "ne", "lt", "le", "gt", "ge")
IN_NUMPY: dict[str, Callable[..., np.ndarray]] = {
    **{name: getattr(operator, name) for name in (*COMPARISONS, "add", "sub", "mul", "pow")},
    "and": operator.and_,
    "not": np.invert,
    "sqrt": np.sqrt,
    "div": np.divide,
    "convert_element_type": np.asarray,
    "select_n": lambda which, *cases: np.choose(which, cases),
}
"""The elementwise primitives that are followed."""
MOVES = ("broadcast_in_dim", "transpose", "reshape")
EXACT_POSITIONS = np.int32, np.int64
"""Other dtypes may round a position, or wrap it around."""
NO_OVERFLOW = 2**29
"""Bound of the values for which a sum with a position stays an int32."""

Axes = Sequence[int | None]
"""The axes of an array that count the queries and the keys (None: it lacks that one)."""


class Diagonals(NamedTuple):
    """An array whose entry at query i and key j is `slope · j + values[i - j + length - 1]`."""

    slope: int
    values: np.ndarray


def constant(graph: Graph, atom: Atom) -> float | None:
    """Returns the number that all entries of an array have, if the trace shows it."""
    found = diagonals(graph, atom, axes=(None, None), length=1)
    return None if found is None else float(found.values[0])


def diagonals(graph: Graph, atom: Atom, axes: Axes, length: int) -> Diagonals | None:
    """Returns the diagonals of an array whose `axes` have `length` queries and keys, or None if it
    has another form."""
    origin = graph.origin(atom)
    dtype = atom.aval.dtype  # type: ignore[attr-defined]
    if origin is None or isinstance(origin, jax.core.Tracer):  # an input
        return None
    if not isinstance(origin, JaxprEqn):
        if math.prod(shape(atom)) == 1:
            return Diagonals(0, np.full(2 * length - 1, np.asarray(origin, dtype).ravel()))
        is_range = 0 in axes and np.array_equal(origin, np.arange(length))  # from `np.arange`
        return _positions(0, axes, length) if is_range and dtype in EXACT_POSITIONS else None

    name = origin.primitive.name
    if name == "iota":
        axis = origin.params["dimension"]
        is_range = axis in axes and shape(atom)[axis] == length
        return _positions(axis, axes, length) if is_range and dtype in EXACT_POSITIONS else None
    divides_integers = name == "div" and dtype.kind in "iu"  # NumPy would not truncate
    if name not in (*IN_NUMPY, *MOVES) or divides_integers:
        return None
    operands = []
    for operand in origin.invars:
        found = diagonals(graph, operand, [_before(origin, operand, axis) for axis in axes], length)
        if found is None or name in MOVES:
            return found
        operands.append(found)
    return _elementwise(name, operands, dtype)


def _positions(axis: int, axes: Axes, length: int) -> Diagonals:
    """Returns the diagonals of an array that counts along one of the `axes`."""
    distances = np.arange(1 - length, length)
    counts_queries = axis == axes[0]
    return Diagonals(
        1, distances if counts_queries else np.zeros_like(distances)
    )  # i = j + (i - j)


def _elementwise(name: str, operands: list[Diagonals], dtype: np.dtype) -> Diagonals | None:
    slopes = [operand.slope for operand in operands]
    values = [operand.values for operand in operands]
    is_sum = name in ("add", "sub") and dtype in EXACT_POSITIONS
    if is_sum and all(abs(each).max() < NO_OVERFLOW for each in values):
        slope = int(IN_NUMPY[name](*slopes))
    elif not any(slopes) or (name in COMPARISONS and slopes[0] == slopes[1]):
        slope = 0  # equal slopes cancel in a comparison
    else:
        return None
    return Diagonals(slope, IN_NUMPY[name](*values).astype(dtype))


def repeats(graph: Graph, atom: Atom, axis: int) -> int:
    """Returns the size of the groups along `axis` in which an array has equal values."""
    origin = graph.origin(atom)
    if not isinstance(origin, JaxprEqn) or origin.primitive.name not in (*ELEMENTWISE, *MOVES):
        return 1
    size = shape(atom)[axis]
    counts = [size]
    for operand in origin.invars:
        before = _before(origin, operand, axis, is_whole=False)
        if before is not None:
            counts.append(repeats(graph, operand, before))
        elif origin.primitive.name == "reshape":
            return 1  # it has regrouped the axis. Other primitives have broadcast this operand.
    return math.gcd(*counts)


def _before(
    equation: JaxprEqn, operand: Atom, axis: int | None, is_whole: bool = True
) -> int | None:
    """Returns the axis of `operand` that becomes `axis` of the result. Unless it has to be whole,
    it may also become only the last factor of that axis, as in `jnp.repeat`."""
    rule = rule_of(equation)
    if axis is None or rule is None:
        return None
    number = next(n for n, atom in enumerate(equation.invars) if atom is operand)
    return rule.shared_axes(number, end=None if is_whole else -1).get(axis)
