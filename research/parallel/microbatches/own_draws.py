"""Gives an equation that was traced for one microbatch the random numbers of its own examples.

All microbatches get the same key, so they would otherwise all draw the same numbers.
"""

from collections.abc import Iterable, Sequence
from functools import partial
from itertools import islice

import jax
import jax.numpy as jnp
from jax.extend.core import Jaxpr, JaxprEqn, Var, jaxprs_in_params

from research.hosts.system import jax_internals
from research.parallel.dimensions.execution import Arrays
from research.parallel.dimensions.row_keys import drawn_rows
from research.parallel.dimensions.rules import Shape, counts_its_entries, shape
from research.parallel.jaxprs.bodies import follow
from research.parallel.jaxprs.primitives import BY_POSITION, CALLS
from research.parallel.jaxprs.running import around, bind, programs_in


def draws_in(equations: Iterable[JaxprEqn]) -> list[JaxprEqn]:
    """Returns the operations that draw random numbers or keys, also those in loops and calls."""
    found = []
    for equation in equations:
        if equation.primitive.name in (*BY_POSITION, "random_gamma", "random_poisson"):
            found.append(equation)
        for body in jaxprs_in_params(equation.params):
            found += draws_in(body.eqns)
    return found


def with_own_draws(
    equation: JaxprEqn, whole: JaxprEqn | None, operands: Arrays, rows: jax.Array
) -> Arrays:
    """Returns the results of an equation that was traced for the examples with the numbers `rows`.

    They get the random numbers that they have in the same equation for the `whole` batch, where a
    generator allows that. Otherwise they get other numbers than any other microbatch.
    """
    own = draws_in([equation])
    of_whole = draws_in([whole]) if whole else []
    if [each.primitive for each in own] != [each.primitive for each in of_whole]:
        return bind(equation, _with_other_keys(operands, rows))
    return _drawn(equation, operands, [shape(each.outvars[0]) for each in of_whole], rows)


def _drawn(
    equation: JaxprEqn, operands: Arrays, shapes: Sequence[Shape], rows: jax.Array
) -> Arrays:
    """Runs an equation whose draws have these `shapes` in the whole batch."""
    name = equation.primitive.name
    if [shape(each.outvars[0]) for each in draws_in([equation])] == [*shapes]:
        return bind(equation, operands)
    if name in BY_POSITION:
        return [_rows_of_draw(equation, shapes[0], operands[0], rows)]
    programs = programs_in(equation) if name in (*CALLS, "cond", "scan") else []
    if not programs:
        return bind(equation, _with_other_keys(operands, rows))
    bodies = []
    for program in programs:
        count = len(draws_in(program.eqns))
        bodies.append(partial(_drawn_in_body, program, shapes[:count], rows))
        shapes = shapes[count:]
    return around(equation, bodies, operands)


def _drawn_in_body(
    program: Jaxpr, shapes: Sequence[Shape], rows: jax.Array, *inputs: jax.Array
) -> Arrays:
    remaining = iter(shapes)

    def rule(equation: JaxprEqn, operands: Arrays) -> Arrays:
        own_shapes = [*islice(remaining, len(draws_in([equation])))]
        with jax_internals.traced_like(equation, jax.sharding.get_abstract_mesh()):
            return _drawn(equation, operands, own_shapes, rows)

    constants = dict(zip(program.constvars, program.consts, strict=True))
    return follow(program, inputs, rule, lambda x: constants[x] if isinstance(x, Var) else x.val)


def _rows_of_draw(equation: JaxprEqn, whole: Shape, keys: jax.Array, rows: jax.Array) -> jax.Array:
    own = shape(equation.outvars[0])
    axis, *others = (axis for axis, size in enumerate(own) if size != whole[axis])
    if axis < keys.ndim and not others:  # each example has its own key
        return bind(equation, [keys])[0]
    stride, rest = divmod(own[axis], len(rows))
    if others or rest or whole[axis] % stride or not counts_its_entries(equation):
        return bind(equation, _with_other_keys([keys], rows))[0]
    sizes = (*whole[keys.ndim : axis], whole[axis] // stride, stride, *whole[axis + 1 :])
    width = equation.params.get("bit_width")
    return drawn_rows(keys, sizes, axis - keys.ndim, rows, width).reshape(own)


def _with_other_keys(operands: Arrays, rows: jax.Array) -> Arrays:
    def folded(keys: jax.Array) -> jax.Array:
        return jax.vmap(jax.random.fold_in, (0, None))(keys.ravel(), rows[0]).reshape(keys.shape)

    return [
        folded(x) if jnp.issubdtype(jnp.result_type(x), jax.dtypes.prng_key) else x
        for x in operands
    ]
