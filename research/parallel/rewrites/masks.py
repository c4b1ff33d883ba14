"""Reads from a traced program how a mask depends on the positions, without computing it.

At query i and key j, each step of a causal mask or a window is `slope · j + values[i - j]`.
"""

import math
import operator
from typing import Any

import jax
import numpy as np

from research.parallel.dimensions.rules import rule_of
from research.parallel.rewrites.patterns import ELEMENTWISE, Graph

COMPARISONS = ("eq", "ne", "lt", "le", "gt", "ge")
NUMPY = {name: getattr(operator, name) for name in (*COMPARISONS, "add", "sub", "mul", "pow")}
NUMPY |= {"and": operator.and_, "not": np.invert, "sqrt": np.sqrt, "div": np.divide}
NUMPY |= {"convert_element_type": np.asarray, "select_n": lambda x, *cases: np.choose(x, cases)}
MOVES = ("broadcast_in_dim", "transpose", "reshape")


def diagonals(graph: Graph, x: Any, axes: Any = (None, None), length: int = 1) -> Any:
    """Returns the slope and the values of the variable `x`, or None if it has another form.
    Its two `axes` (None: it lacks one) have `length` queries and keys."""
    origin, distances, dtype = graph.origin(x), np.arange(1 - length, length), x.aval.dtype
    name = origin.primitive.name if hasattr(origin, "primitive") else None
    counts = dtype in (np.int32, np.int64)  # other types may round a position
    if name is None and origin is not None and not isinstance(origin, jax.core.Tracer):
        if x.aval.size == 1:
            return 0, np.full(len(distances), np.asarray(origin, dtype).ravel())
        is_range = counts and 0 in axes and np.array_equal(origin, np.arange(length))
        return (1, distances * (axes[0] == 0)) if is_range else None
    if name == "iota" and counts and (axis := origin.params["dimension"]) in axes:
        return (1, distances * (axis == axes[0])) if x.aval.shape[axis] == length else None
    if name not in (*NUMPY, *MOVES) or (name == "div" and dtype.kind in "iu"):
        return None
    found = [
        diagonals(graph, v, [_before(origin, v, n) for n in axes], length) for v in origin.invars
    ]
    if name in MOVES or not all(found):
        return found[0] if name in MOVES else None
    slopes, values = zip(*found, strict=True)
    is_linear = counts and name in ("add", "sub") and all(abs(v).max() < 2**29 for v in values)
    if not (slopes[0] == slopes[1] if name in COMPARISONS else is_linear or not any(slopes)):
        return None
    return NUMPY[name](*slopes) if is_linear else 0, NUMPY[name](*values).astype(dtype)


def repeats(graph: Graph, x: Any, axis: int) -> int:
    """Returns the size of the groups along `axis` in which the variable `x` has equal values."""
    origin, size = graph.origin(x), x.aval.shape[axis]
    if not hasattr(origin, "primitive") or origin.primitive.name not in (*ELEMENTWISE, *MOVES):
        return 1
    unknown = 1 if origin.primitive.name == "reshape" else size
    befores = ((v, _before(origin, v, axis, is_whole=False)) for v in origin.invars)
    return math.gcd(size, *(unknown if n is None else repeats(graph, v, n) for v, n in befores))


def _before(equation: Any, operand: Any, axis: int | None, is_whole: bool = True) -> int | None:
    """Returns the axis of `operand` that becomes `axis` of the result, or else its last part."""
    rule = rule_of(equation)
    if axis is None or rule is None:
        return None
    number = next(n for n, atom in enumerate(equation.invars) if atom is operand)
    return rule.shared_axes(number, end=None if is_whole else -1).get(axis)
