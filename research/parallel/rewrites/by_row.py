"""Operations that compute each row alone. They can run on any number of rows, in any order."""

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.extend.core import Var, jaxprs_in_params

from research.hosts.system.jax_internals import context_of
from research.parallel.dimensions.splits import Forms, Split, divide, parameters_of_part
from research.parallel.rewriting import JAX, as_function, is_from

_FINITE_AT_PADDING = """add sub mul div rem neg max min abs sign clamp exp log log1p expm1 tanh
    logistic erf erfc sqrt rsqrt square pow integer_pow lt le gt ge eq ne and or not select_n
    stop_gradient name convert_element_type copy sharding_constraint reshape squeeze slice split
    concatenate stack unstack reduce_sum reduce_max broadcast_in_dim"""
"""Primitives whose derivative is finite at rows of padding, or at 1 if they are `_SINGULAR`."""
_SINGULAR = ("div", "rem", "log", "log1p", "sqrt", "rsqrt", "pow", "integer_pow")


def is_by_row(equation: Any, count: int) -> bool:
    """Returns whether `equation` computes each row from the same row of its arrays [count, ...]."""
    name, options = equation.primitive.name, equation.params
    has_rows = [each.aval.shape[:1] == (count,) for each in (*equation.invars, *equation.outvars)]
    if not all(has_rows[len(equation.invars) :]):
        return not any(has_rows)
    if name == "jit" or (name == "custom_jvp_call" and is_from(options["call_jaxpr"], JAX)):
        [body] = jaxprs_in_params(options)
        return not body.constvars and all(is_by_row(each, count) for each in body.eqns)
    if name not in _FINITE_AT_PADDING.split():
        return False
    forms = divide(equation, count, results=[Split(0)] * len(equation.outvars))
    expected = [Split(0) if has else None for has in has_rows]
    return forms is not None and [*forms.operands, *forms.results] == expected


def call_by_row(
    count: int,
    length: int,
    program: Any,
    *arguments: Any,
    is_used: jax.Array | None = None,
    otherwise: Callable[[Any, Sequence[Any]], Any] = lambda *_: None,
) -> list[Any]:
    """Returns the results of a `program` for `count` rows, given `arguments` with `length` rows.

    Rows for which `is_used` [length] is false stay finite, or their NaN would reach the gradients
    of weights. `otherwise(equation, operands)` returns the result of an operation, or None.
    """
    values = dict(zip(program.invars, arguments, strict=True))

    def read(atoms: Any) -> list[Any]:  # as an array of NumPy, a literal forgets its mesh
        return [values[v] if isinstance(v, Var) else np.array(v.val, v.aval.dtype) for v in atoms]

    for equation in program.eqns:
        name, options, operands = (
            equation.primitive.name,
            {**equation.params},
            read(equation.invars),
        )
        if (result := otherwise(equation, operands)) is not None:
            results = [result]
        elif name == "jit":
            results = call_by_row(count, length, options["jaxpr"].jaxpr, *operands, is_used=is_used)
        elif name == "custom_jvp_call":
            results = _with_derivative(partial(call_by_row, count, length), equation)(*operands)
        elif name == "sharding_constraint":
            results = operands
        else:
            if equation.outvars[0].aval.shape[:1] == (count,):
                rows = Forms(operands=(Split(0),), results=(Split(0),))
                options = parameters_of_part(equation, rows, length, count)
            for n, atom in enumerate(equation.invars if name in _SINGULAR else ()):
                if is_used is not None and atom.aval.shape[:1] == (count,):
                    operands[n] = jnp.where(is_used, operands[n].T, 1).T
            options |= dict.fromkeys(options.keys() & {"sharding"})
            results = jax.tree.leaves(equation.primitive.bind(*operands, **options))
        values.update(zip(equation.outvars, results, strict=True))
    return read(program.outvars)


def _with_derivative(call: Callable[..., list[Any]], equation: Any) -> Callable[..., Any]:
    """Returns a `custom_jvp` like that of `equation`, whose two programs `call` evaluates."""
    [body], inputs = jaxprs_in_params(equation.params), [Var(v.aval) for v in equation.invars]
    written = as_function(body, [equation.replace(inputs)], inputs, equation.outvars, {})

    def derivative(primals: Any, tangents: Any) -> tuple[Any, Any]:
        shapes = [v.aval for v in inputs], [v.aval.to_tangent_aval() for v in inputs]
        with context_of(equation):
            program = jax.make_jaxpr(partial(jax.jvp, written))(*shapes).jaxpr
        results = call(program, *primals, *tangents)
        return results[: len(body.outvars)], results[len(body.outvars) :]

    function = jax.custom_jvp(lambda *operands: call(body, *operands))
    function.defjvp(derivative)
    return function
