"""Reads from a traced program how a mask depends on the positions, without computing it.

At query i and key j, each step of a causal mask or a window is `slope · j + values[i - j]`:

    keys    = iota(axis=1)          slope 1, values 0
    queries = iota(axis=0)          slope 1, values i - j
    causal  = queries >= keys       slope 0, values i - j >= 0

So 2·length - 1 values describe a mask, which has length² entries. An array that depends on the
data has several *cases*. Each of its entries equals the entry of one case:

    padding = tokens != 0                       cases: False, True
    mask    = where(causal & padding, 0, -inf)  cases: -inf, where(i - j >= 0, 0, -inf)
"""

import math
import operator
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from itertools import product
from typing import NamedTuple

import jax
import numpy as np
from jax.extend.core import JaxprEqn

from research.parallel.dimensions.rules import Atom, rule_of, shape
from research.parallel.jaxprs.rewriting import shape_of
from research.parallel.rewrites.patterns import ELEMENTWISE, PatternGraph

COMPARISONS = ("eq", "ne", "lt", "le", "gt", "ge")
IN_NUMPY: dict[str, Callable[..., np.ndarray]] = {
    **{name: getattr(operator, name) for name in (*COMPARISONS, "add", "sub", "mul", "pow")},
    "and": operator.and_,
    "or": operator.or_,
    "xor": operator.xor,
    "not": np.invert,
    "neg": np.negative,
    "min": np.minimum,
    "max": np.maximum,
    "sqrt": np.sqrt,
    "div": np.divide,
    "convert_element_type": np.asarray,
    "select_n": lambda which, *cases: np.choose(which, cases),
}
"""The elementwise primitives that are followed."""
MOVES = ("broadcast_in_dim", "transpose", "reshape", "squeeze", "slice", "copy", "stop_gradient")
KEEP_REPEATS = *ELEMENTWISE, "broadcast_in_dim", "transpose", "reshape"
BOOL = np.dtype(bool)
EXACT_POSITIONS = {
    np.dtype(np.int32): 2**30,
    np.dtype(np.int64): 2**30,
    np.dtype(np.float32): 2**23,
}
"""For each dtype, a bound of the integers whose sums it neither rounds nor wraps around."""
MAX_CASES = 8
"""Number of cases above which an array counts as unknown."""

Axes = Sequence[int | None]
"""The axes of an array that count the queries and the keys (None: it lacks that one)."""
NO_AXES = None, None


class Diagonals(NamedTuple):
    """An array whose entry at query i and key j is `slope · j + values[i - j + length - 1]`."""

    slope: int
    values: np.ndarray


def constant(graph: PatternGraph, atom: Atom) -> float | None:
    """Returns the real number that all entries of an array have, if the trace shows it."""
    if jax.dtypes.issubdtype(shape_of(atom).dtype, np.complexfloating):
        return None
    cases = MaskReader(graph, length=1).cases(atom, NO_AXES)
    return float(cases[0].values[0]) if cases is not None and len(cases) == 1 else None


@dataclass(frozen=True)
class MaskReader:
    """Finds the cases of arrays at the first `length` queries and keys."""

    graph: PatternGraph
    length: int

    def cases(self, atom: Atom, axes: Axes) -> list[Diagonals] | None:
        """Returns the cases of an array, or None if its entries may be any numbers."""
        origin = self.graph.origin(atom)
        dtype = atom.aval.dtype  # type: ignore[attr-defined]
        found = None
        if isinstance(origin, JaxprEqn):
            found = self._of_equation(origin, axes, dtype)
        elif origin is not None and not isinstance(origin, jax.core.Tracer):
            found = self._of_constant(origin, shape(atom), axes, dtype)
        return self._any_booleans() if found is None and dtype == BOOL else found

    def of_operation(
        self, equation: JaxprEqn, operands: Sequence[list[Diagonals] | None]
    ) -> list[Diagonals] | None:
        """Returns the `cases` of an elementwise `equation`, given those of its `operands`."""
        dtype = shape_of(equation.outvars[0]).dtype
        known = [cases for cases in operands if cases is not None]
        found = None
        if _is_computed(equation.primitive.name, dtype) and len(known) == len(operands):
            found = _combined(equation.primitive.name, known, dtype)
        return self._any_booleans() if found is None and dtype == BOOL else found

    def filled(self, value: np.ndarray | np.generic) -> Diagonals:
        """Returns the case in which all entries have this `value`."""
        return Diagonals(0, np.full(2 * self.length - 1, value))

    def _of_constant(
        self, array: np.ndarray, sizes: Sequence[int], axes: Axes, dtype: np.dtype
    ) -> list[Diagonals] | None:
        if math.prod(sizes) == 1:
            return [self.filled(np.asarray(array, dtype).ravel())]
        is_range = len(sizes) == 1 and 0 in axes and np.array_equal(array, np.arange(sizes[0]))
        return self._positions(0, axes, dtype) if is_range else None  # from `np.arange`

    def _positions(self, axis: int, axes: Axes, dtype: np.dtype) -> list[Diagonals] | None:
        """Returns the one case of an array that counts along an `axis`."""
        is_exact = self.length < EXACT_POSITIONS.get(dtype, 0)
        if axis not in axes or not is_exact:
            return None
        distances = np.arange(1 - self.length, self.length)
        counts_queries = axis == axes[0]  # i = j + (i - j)
        return [Diagonals(1, distances if counts_queries else np.zeros_like(distances))]

    def _of_equation(
        self, equation: JaxprEqn, axes: Axes, dtype: np.dtype
    ) -> list[Diagonals] | None:
        name = equation.primitive.name
        if name == "iota":
            return self._positions(equation.params["dimension"], axes, dtype)
        if name == "gt" and constant(self.graph, equation.invars[1]) == 0:
            operand = equation.invars[0]
            return self._is_positive(operand, _axes_before(equation, operand, axes))
        if not (name in MOVES or _is_computed(name, dtype)):
            return None
        operands = []
        for operand in equation.invars:
            found = self.cases(operand, _axes_before(equation, operand, axes))
            if found is None or name in MOVES:
                return found
            operands.append(found)
        return _combined(name, operands, dtype)

    def _is_positive(self, atom: Atom, axes: Axes) -> list[Diagonals]:
        """Returns the cases of `atom > 0`. Keras joins masks of any integers by their minimum."""
        origin = self.graph.origin(atom)
        if isinstance(origin, JaxprEqn) and origin.primitive.name in ("min", *MOVES):
            parts = [self._is_positive(x, _axes_before(origin, x, axes)) for x in origin.invars]
            found = _combined("and", parts, BOOL) if origin.primitive.name == "min" else parts[0]
        else:
            numbers = self.cases(atom, axes)
            found = numbers and _combined("gt", [numbers, [self.filled(np.False_)]], BOOL)
        return found or self._any_booleans()

    def _any_booleans(self) -> list[Diagonals]:
        return [self.filled(np.False_), self.filled(np.True_)]


def _is_computed(name: str, dtype: np.dtype) -> bool:
    divides_integers = name == "div" and dtype.kind in "iu"  # NumPy would not truncate
    return name in IN_NUMPY and not divides_integers


def _combined(
    name: str, operands: Sequence[list[Diagonals]], dtype: np.dtype
) -> list[Diagonals] | None:
    """Returns the cases of an elementwise primitive, given those of its `operands`."""
    distinct = {}
    for combination in product(*operands):
        case = _elementwise(name, combination, dtype)
        if case is None:
            return None
        distinct[case.slope, case.values.tobytes()] = case
    return [*distinct.values()] if len(distinct) <= MAX_CASES else None


def _elementwise(name: str, operands: Sequence[Diagonals], dtype: np.dtype) -> Diagonals | None:
    slopes = [operand.slope for operand in operands]
    values = [operand.values for operand in operands]
    if name in ("add", "sub") and all(_has_exact_integers(each, dtype) for each in operands):
        slope = int(IN_NUMPY[name](*slopes))
    elif not any(slopes) or (name in COMPARISONS and slopes[0] == slopes[1]):
        slope = 0  # equal slopes cancel in a comparison
    else:
        return None
    with np.errstate(all="ignore"):  # two masks may add up to -inf, as they do in the program
        return Diagonals(slope, IN_NUMPY[name](*values).astype(dtype))


def _has_exact_integers(array: Diagonals, dtype: np.dtype) -> bool:
    if dtype not in EXACT_POSITIONS:
        return False
    values = array.values.astype(np.float64)
    largest = abs(values).max() + abs(array.slope) * len(values)
    return bool(largest < EXACT_POSITIONS[dtype] and (values == values.round()).all())


def repeats(graph: PatternGraph, atom: Atom, axis: int) -> int:
    """Returns the size of the groups along `axis` in which an array has equal values."""
    origin = graph.origin(atom)
    if not isinstance(origin, JaxprEqn) or origin.primitive.name not in KEEP_REPEATS:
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


def is_same_array(graph: PatternGraph, left: Atom, right: Atom) -> bool:
    """Returns whether two arrays are the same moves and conversions of one variable."""
    if left is right:
        return True
    first = graph.origin(left)
    second = graph.origin(right)
    if not (isinstance(first, JaxprEqn) and isinstance(second, JaxprEqn)):
        return False
    is_move = first.primitive.name in (*MOVES, "convert_element_type")
    is_alike = is_move and first.primitive is second.primitive and first.params == second.params
    return is_alike and is_same_array(graph, first.invars[0], second.invars[0])


def _axes_before(equation: JaxprEqn, operand: Atom, axes: Axes) -> Axes:
    return [_before(equation, operand, axis) for axis in axes]


def _before(
    equation: JaxprEqn, operand: Atom, axis: int | None, is_whole: bool = True
) -> int | None:
    """Returns the axis of `operand` that becomes `axis` of the result. Unless it has to be whole,
    it may also become only the last factor of that axis, as in `jnp.repeat`."""
    rule = rule_of(equation)
    if axis is None or rule is None:
        return None
    if equation.primitive.name == "slice":  # the first positions stay where they are
        strides = equation.params["strides"]
        is_start = equation.params["start_indices"][axis] == 0
        return axis if is_start and (strides is None or strides[axis] == 1) else None
    number = next(n for n, atom in enumerate(equation.invars) if atom is operand)
    return rule.shared_axes(number, end=None if is_whole else -1).get(axis)
