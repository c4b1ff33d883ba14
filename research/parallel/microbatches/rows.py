"""Tells which dimensions of a program hold its examples, and where these examples first meet."""

from collections.abc import Container

from jax.extend.core import Jaxpr, JaxprEqn

from research.parallel.dimensions.proof import follow
from research.parallel.dimensions.row_lookups import with_batched_lookups
from research.parallel.dimensions.rules import Atom, Reduction, shape
from research.parallel.dimensions.splits import Split
from research.parallel.dimensions.steps import Late
from research.parallel.jaxprs.side_effects import without_refs


def row_axes(small: Atom, large: Atom) -> tuple[int, ...]:
    """Returns the dimensions that hold rows, given one variable of traces for two batch sizes."""
    sizes = zip(shape(small), shape(large), strict=False)
    return tuple(axis for axis, (before, after) in enumerate(sizes) if before != after)


def unproven_row(program: Jaxpr, batch: Container[int], rows: int) -> JaxprEqn | None:
    """Returns an equation from which a row of a result may depend on other rows, if there is one.

    The inputs with the numbers in `batch` have the `rows` first.
    """
    program = with_batched_lookups(without_refs(program))
    inputs = [Split(0) if number in batch else None for number in range(len(program.invars))]
    proof = follow(program, inputs, rows)
    for result in program.outvars:
        fact = proof.fact(result)
        if isinstance(fact, Late):
            return fact.cause
        # A reshape may have moved the rows to another axis than the one that the caller reads.
        has_moved = isinstance(fact, Split) and fact.axis > 0 and shape(result)[0] == rows
        if has_moved or isinstance(fact, Reduction):
            return next(equation for equation in program.eqns if result in equation.outvars)
    return None
