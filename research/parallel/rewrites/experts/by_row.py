"""Runs the operations between the matmuls of experts on another number of rows.

    h = silu(gate) * up        # [4096, hidden], traced for the tokens of all devices
    h = silu(gate) * up        # [640, hidden], for the tokens that one device received, and padding

That is right if each operation computes a row from the same row of its operands. Rows of padding
must also keep finite derivatives: their cotangent is 0, but 0 · ∞ would put NaN into the weights.
"""

from collections.abc import Callable, Sequence
from functools import partial

import jax
import jax.numpy as jnp
import numpy as np
from jax.extend.core import Jaxpr, JaxprEqn, Literal, Var, jaxprs_in_params

from research.base import Tree
from research.hosts.system.jax_internals import context_of
from research.parallel.dimensions.rules import shape
from research.parallel.dimensions.splits import Forms, Split, divide, parameters_of_part
from research.parallel.jaxprs.bodies import follow
from research.parallel.jaxprs.rewriting import JAX, as_function, is_from, shape_of
from research.parallel.jaxprs.tracing import make_jaxpr

Arrays = list[jax.Array]
Override = Callable[[JaxprEqn, Sequence[jax.Array]], jax.Array | None]
"""Returns the result of an equation for these operands, or None to leave it as it is."""

_FINITE_AT_PADDING = """add sub mul div rem neg max min abs sign clamp exp log log1p expm1 tanh
    logistic erf erfc sqrt rsqrt square pow integer_pow lt le gt ge eq ne and or not select_n
    stop_gradient name convert_element_type copy sharding_constraint reshape squeeze slice split
    concatenate stack unstack reduce_sum reduce_max broadcast_in_dim"""
"""Primitives whose derivative is finite at rows of padding, or at 1 if they are `_SINGULAR`."""
_SINGULAR = ("div", "rem", "log", "log1p", "sqrt", "rsqrt", "pow", "integer_pow")


def is_by_row(equation: JaxprEqn, count: int) -> bool:
    """Returns whether `equation` computes each row from the same row of its arrays [count, ...]."""
    atoms = [*equation.invars, *equation.outvars]
    if not all(_has_rows(result, count) for result in equation.outvars):
        # An operation on weights or constants is the same for any number of rows.
        return not any(_has_rows(atom, count) for atom in atoms)

    name = equation.primitive.name
    # A user's own derivative could mix rows, although the function does not.
    has_derivative_of_jax = name == "custom_jvp_call" and is_from(
        equation.params["call_jaxpr"], JAX
    )
    if name == "jit" or has_derivative_of_jax:
        [body] = jaxprs_in_params(equation.params)
        return not body.constvars and all(is_by_row(inner, count) for inner in body.eqns)
    if name not in _FINITE_AT_PADDING.split():
        return False

    forms = divide(equation, count, results=[Split(0)] * len(equation.outvars))
    expected = [Split(0) if _has_rows(atom, count) else None for atom in atoms]
    return forms is not None and [*forms.operands, *forms.results] == expected


def _has_rows(atom: Var | Literal, count: int) -> bool:
    return shape(atom)[:1] == (count,)


def call_by_row(
    count: int,
    length: int,
    program: Jaxpr,
    *arguments: jax.Array,
    is_used: jax.Array | None = None,
    override: Override = lambda *_: None,
) -> Arrays:
    """Returns the results of a `program` for `count` rows, given `arguments` with `length` rows.

    `is_used` [length] is false for rows of padding.
    """

    def constant(literal: Tree) -> Tree:
        return np.array(literal.val, shape_of(literal).dtype)  # NumPy's array forgets the mesh

    def rule(equation: JaxprEqn, operands: Arrays) -> Arrays:
        if (result := override(equation, operands)) is not None:
            return [result]
        return _evaluate(count, length, equation, operands, is_used)

    return follow(program, arguments, rule, constant)


def _evaluate(
    count: int, length: int, equation: JaxprEqn, operands: Arrays, is_used: jax.Array | None
) -> Arrays:
    """Returns the results of one `equation` for `operands` with `length` rows."""
    name = equation.primitive.name
    if name == "jit":
        [body] = jaxprs_in_params(equation.params)
        return call_by_row(count, length, body, *operands, is_used=is_used)
    if name == "custom_jvp_call":
        return _with_derivative(partial(call_by_row, count, length), equation)(*operands)
    if name == "sharding_constraint":
        return operands  # the rows are already those of one device

    options = dict(equation.params)
    if _has_rows(equation.outvars[0], count):
        rows = Forms(operands=(Split(0),), results=(Split(0),))
        options = parameters_of_part(equation, rows, length, count)
    if "sharding" in options:
        options = options | {"sharding": None}
    if name in _SINGULAR and is_used is not None:
        operands = [
            jnp.where(is_used, operand.T, 1).T if _has_rows(atom, count) else operand
            for operand, atom in zip(operands, equation.invars, strict=True)
        ]
    return jax.tree.leaves(equation.primitive.bind(*operands, **options))


def _with_derivative(call: Callable[..., Arrays], equation: JaxprEqn) -> Callable[..., Arrays]:
    """Returns a `custom_jvp` like that of `equation`, whose two programs `call` evaluates."""
    [body] = jaxprs_in_params(equation.params)
    inputs = [Var(operand.aval) for operand in equation.invars]
    as_written = as_function(body, [equation.replace([*inputs])], inputs, equation.outvars, {})

    def derivative(primals: Arrays, tangents: Arrays) -> tuple[Arrays, Arrays]:
        # The rule may hold the traced number of rows, so it is traced with that number too.
        primal_types = [variable.aval for variable in inputs]
        tangent_types = [primal.to_tangent_aval() for primal in primal_types]
        with context_of(equation):
            traced = make_jaxpr(partial(jax.jvp, as_written))(primal_types, tangent_types)
        results = call(traced.jaxpr, *primals, *tangents)
        return results[: len(body.outvars)], results[len(body.outvars) :]

    function = jax.custom_jvp(lambda *operands: call(body, *operands))
    function.defjvp(derivative)
    return function
