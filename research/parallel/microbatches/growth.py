"""Tells a sum over the examples of a batch from a mean, by two traces of a program.

for 2 examples             for 4 examples             growth
a: f32[2] = square x       a: f32[4] = square x       n⁰: a value of each example
b = reduce_sum a           b = reduce_sum a           n¹: a sum
c = div b 2.0              c = div b 4.0              n⁰, divided: a mean
"""

import math
from collections.abc import Callable, Sequence
from typing import NamedTuple, cast

import numpy as np
from jax.extend.core import Jaxpr, JaxprEqn, Literal, Primitive, Var, jaxprs_in_params

from research.parallel.dimensions.rules import Atom
from research.parallel.jaxprs.primitives import CALLS, CUSTOM
from research.parallel.microbatches.rows import row_axes


class Growth(NamedTuple):
    """How a value depends on the number n of examples: it is about n to the power of `degree`."""

    degree: int = 0
    is_divided: bool = False  # by something that grows with n


PASSING = ("convert_element_type", "neg", "reshape", "squeeze", "broadcast_in_dim", "stop_gradient")
"""Primitives whose result grows like their operand."""
OfTerms = Callable[[list[Growth]], Growth]


def growth_of_results(
    small: Jaxpr, large: Jaxpr, inputs: Sequence[Growth | None] = (), of_terms: OfTerms = max
) -> list[Growth | None]:
    """Returns the growth of each result, from two traces for n and 2·n examples. It is None where
    sums, products and quotients do not show it. `of_terms` gives that of a sum of unlike terms."""
    if _primitives(small) != _primitives(large):
        return [None] * len(small.outvars)
    known: dict[Var, Growth | None] = dict(zip(small.invars, inputs, strict=False))

    def read(in_small: Atom, in_large: Atom) -> Growth | None:
        if isinstance(in_small, Literal):
            return _growth_of_literal(in_small, cast(Literal, in_large))
        return known.get(in_small, Growth())

    for in_small, in_large in zip(small.eqns, large.eqns, strict=True):
        operands = list(map(read, in_small.invars, in_large.invars))
        if in_small.primitive.name in (*CALLS, "scan", *CUSTOM):
            results = _growth_of_call(in_small, in_large, operands, of_terms)
        else:
            growth = _growth_of_equation(in_small, in_large, operands, of_terms)
            results = [growth] * len(in_small.outvars)
        known.update(zip(in_small.outvars, results, strict=True))
    return list(map(read, small.outvars, large.outvars))


def _primitives(program: Jaxpr) -> list[Primitive]:
    return [equation.primitive for equation in program.eqns]


def _growth_of_literal(small: Literal, large: Literal) -> Growth:
    """Returns the growth of a number that Python may have computed from n, such as `1 / len(x)`."""
    is_number = np.ndim(small.val) == 0 and np.isrealobj(small.val) and small.val != 0
    ratio = float(large.val) / float(small.val) if is_number else 1
    degree = round(math.log2(ratio)) if 0 < ratio < math.inf else 0
    return Growth(degree, is_divided=degree < 0)


def _growth_of_call(
    small: JaxprEqn, large: JaxprEqn, operands: list[Growth | None], of_terms: OfTerms
) -> list[Growth | None]:
    if small.params.get("length") != large.params.get("length"):  # a loop over the examples
        return list(map(_of_shapes, small.outvars, large.outvars))
    [small_body] = jaxprs_in_params(small.params)
    [large_body] = jaxprs_in_params(large.params)
    return growth_of_results(small_body, large_body, operands, of_terms)


def _growth_of_equation(
    small: JaxprEqn, large: JaxprEqn, operands: list[Growth | None], of_terms: OfTerms
) -> Growth | None:
    if small.primitive.name == "iota":
        counts_examples = small.params["dimension"] in row_axes(*small.outvars, *large.outvars)
        if counts_examples:
            return Growth(1)  # so `arange(n) / n` is no mean
    known = [operand for operand in operands if operand is not None]
    if len(known) == len(operands):
        growth = _growth_of_arithmetic(small, large, known, of_terms)
        if growth is not None:
            return growth
    has_rows = any(map(row_axes, small.outvars, large.outvars))
    return Growth() if has_rows else None


def _growth_of_arithmetic(
    small: JaxprEqn, large: JaxprEqn, operands: list[Growth], of_terms: OfTerms
) -> Growth | None:
    """Returns the growth of a sum, a product or a quotient, or None for any other operation."""
    name = small.primitive.name
    degree_of_product = sum(operand.degree for operand in operands)
    is_divided = any(operand.is_divided for operand in operands)
    if name in PASSING:
        return operands[0]
    if name in ("add", "sub"):
        return of_terms(operands)
    if name in ("max", "select_n"):
        return max(operands)
    if name == "mul":
        return Growth(degree_of_product, is_divided)
    if name == "div":
        numerator, denominator = operands
        return Growth(numerator.degree - denominator.degree, is_divided or denominator.degree > 0)
    if name in ("reduce_sum", "dot_general"):
        grown = row_axes(small.invars[0], large.invars[0])
        num_sums_over_examples = sum(axis in grown for axis in _summed_axes(small))
        return Growth(degree_of_product + num_sums_over_examples, is_divided)
    if name == "scatter-add" and not row_axes(small.outvars[0], large.outvars[0]):
        # The terms of all examples go into an array of a fixed size.
        start, _, terms = operands
        num_sums_over_examples = len(row_axes(small.invars[2], large.invars[2]))
        return max(start, terms._replace(degree=terms.degree + num_sums_over_examples))
    return None


def _summed_axes(equation: JaxprEqn) -> Sequence[int]:
    """Returns the dimensions of the first operand over which a reduction or a matmul adds."""
    if equation.primitive.name == "reduce_sum":
        return equation.params["axes"]
    (contracted, _), _ = equation.params["dimension_numbers"]
    return contracted


def _of_shapes(small: Var, large: Var) -> Growth | None:
    return Growth() if row_axes(small, large) else None  # a value of each example
