"""Tells a sum over the examples of a batch from a mean, by two traces of a program."""

import math
from collections.abc import Callable
from typing import Any, NamedTuple

import numpy as np
from jax.extend.core import Literal, jaxprs_in_params

from research.parallel.analysis.mixing import row_axes
from research.parallel.rewriting import CALLS, CUSTOM


class Growth(NamedTuple):
    """How a value depends on the number n of examples: it is about n to the power of `degree`."""

    degree: int = 0
    is_divided: bool = False  # by something that grows with n


PASSING = ("convert_element_type", "neg", "reshape", "squeeze", "broadcast_in_dim", "stop_gradient")


def growth_of_results(
    small: Any, large: Any, inputs: Any = (), of_terms: Callable[[list[Growth]], Growth] = max
) -> list[Growth | None]:
    """Returns the growth of each result, from two traces for n and 2·n examples. It is None where
    sums, products and quotients do not show it. `of_terms` gives that of a sum of unlike terms."""
    if [e.primitive for e in small.eqns] != [e.primitive for e in large.eqns]:
        return [None] * len(small.outvars)
    known: dict[Any, Growth | None] = dict(zip(small.invars, inputs, strict=False))

    def read(first: Any, second: Any) -> Growth | None:
        if not isinstance(first, Literal):
            return known.get(first, Growth())
        is_number = np.ndim(first.val) == 0 and np.isrealobj(first.val) and first.val != 0
        ratio = float(second.val) / float(first.val) if is_number else 1
        degree = round(math.log2(ratio)) if 0 < ratio < math.inf else 0
        return Growth(degree, degree < 0)

    for first, second in zip(small.eqns, large.eqns, strict=True):
        operands = list(map(read, first.invars, second.invars))
        if first.primitive.name in (*CALLS, "scan", *CUSTOM):
            [body], [other] = (jaxprs_in_params(each.params) for each in (first, second))
            results = growth_of_results(body, other, operands, of_terms)
            if first.params.get("length") != second.params.get("length"):  # a loop over examples
                results = [*map(_of_shapes, first.outvars, second.outvars)]
        else:
            results = [_growth_of_equation(first, second, operands, of_terms)] * len(first.outvars)
        known.update(zip(first.outvars, results, strict=True))
    return list(map(read, small.outvars, large.outvars))


def _growth_of_equation(
    first: Any, second: Any, operands: list[Any], of_terms: Callable[[list[Growth]], Growth]
) -> Growth | None:
    name = first.primitive.name
    if name == "iota" and first.params["dimension"] in row_axes(*first.outvars, *second.outvars):
        return Growth(1)  # so `arange(n) / n` is no mean
    if None not in operands:
        degree, is_divided = sum(o.degree for o in operands), any(o.is_divided for o in operands)
        if name in PASSING:
            return operands[0]
        if name in ("add", "sub"):
            return of_terms(operands)
        if name in ("max", "select_n"):
            return max(operands)
        if name == "mul":
            return Growth(degree, is_divided)
        if name == "div":
            above, below = operands
            return Growth(above.degree - below.degree, is_divided or below.degree > 0)
        if name in ("reduce_sum", "dot_general"):
            axes = first.params.get("axes") or first.params.get("dimension_numbers", [[()]])[0][0]
            small, large = (equation.invars[0].aval.shape for equation in (first, second))
            return Growth(degree + sum(small[axis] != large[axis] for axis in axes), is_divided)
        if name == "scatter-add" and not row_axes(first.outvars[0], second.outvars[0]):
            start, _, terms = operands
            added = len(row_axes(first.invars[2], second.invars[2]))
            return max(start, terms._replace(degree=terms.degree + added))
    return next(filter(None, map(_of_shapes, first.outvars, second.outvars)), None)


def _of_shapes(first: Any, second: Any) -> Growth | None:
    return Growth() if row_axes(first, second) else None  # a value of each example
