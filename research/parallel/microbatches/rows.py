"""Tells which dimensions of a program hold its examples, and whether they stay apart.

    for 2 rows                      for 4 rows
    a: f32[2,8] = tanh x            a: f32[4,8] = tanh x            keeps the rows apart
    b: f32[8] = reduce_sum[0] a     b: f32[8] = reduce_sum[0] a     the proof stops here
    c: f32[2,8] = div a 2.0         c: f32[4,8] = div a 4.0         only both traces show this

A function that passes can be traced again for any part of a batch, as an evaluation does.
"""

from collections.abc import Container

import numpy as np
from jax.extend.core import Jaxpr, JaxprEqn, Literal

from research.parallel.dimensions.proof import follow
from research.parallel.dimensions.row_lookups import with_batched_lookups
from research.parallel.dimensions.rules import Atom, Reduction, shape
from research.parallel.dimensions.splits import Split
from research.parallel.dimensions.steps import Late, Value
from research.parallel.jaxprs.rewriting import equations_of, is_float, pruned
from research.parallel.jaxprs.side_effects import without_refs
from research.parallel.microbatches.row_sums import row_selections


def row_axes(small: Atom, large: Atom) -> tuple[int, ...]:
    """Returns the dimensions that hold rows, given one variable of traces for two batch sizes."""
    sizes = zip(shape(small), shape(large), strict=False)
    return tuple(axis for axis, (before, after) in enumerate(sizes) if before != after)


def unproven_row(program: Jaxpr, twin: Jaxpr, batch: Container[int], rows: int) -> JaxprEqn | None:
    """Returns an equation from which a row of a result may depend on other rows, on their number
    or on its position, if there is one.

    The inputs with the numbers in `batch` have the `rows` first. The `twin` has more rows.
    """
    program = _simplified(program)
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

    outputs = [Value(result, proof.fact(result)) for result in program.outvars]
    selected = [atom for atom, _ in row_selections(proof.program(outputs))]
    for equation in equations_of(program):
        if any(operand is atom for operand in equation.invars for atom in selected):
            return equation
    return _first_with_other_numbers(program, _simplified(twin))


def _simplified(program: Jaxpr) -> Jaxpr:
    """Returns `program` without refs and unused operations, and with batched lookups."""
    program = with_batched_lookups(without_refs(program))
    needed, _ = pruned(program)
    return needed.replace(invars=program.invars)


def _first_with_other_numbers(program: Jaxpr, twin: Jaxpr) -> JaxprEqn | None:
    """Returns the first equation that Python has computed from the number of rows."""
    for equation, other in zip(equations_of(program), equations_of(twin), strict=False):
        if equation.primitive is not other.primitive:
            return equation
        for first, second in zip(equation.invars, other.invars, strict=False):
            if is_float(first) and _bits(first) != _bits(second):
                return equation
    return None


def _bits(atom: Atom) -> bytes:
    return np.asarray(atom.val).tobytes() if isinstance(atom, Literal) else b""
