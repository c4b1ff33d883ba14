"""Traces the rules of custom derivatives, which a program holds only as Python functions."""

from collections.abc import Callable, Sequence
from functools import partial
from itertools import compress

import jax
from jax.extend.core import Jaxpr, JaxprEqn, Var

from research.parallel.jaxprs.rewriting import as_function, is_float, shape_of, traced_rule
from research.parallel.jaxprs.tracing import make_jaxpr

Arrays = list[jax.Array]


def differentiable(equation: JaxprEqn) -> list[bool]:
    """Returns whether a custom derivative is one by each operand. The first ones are constants."""
    fixed = equation.params.get("num_consts", 0)
    return [number >= fixed and is_float(atom) for number, atom in enumerate(equation.invars)]


def rule_programs(equation: JaxprEqn) -> list[Jaxpr] | None:
    """Returns the programs of a custom derivative, or None if JAX cannot trace them.

        custom_jvp    (operands, tangents)    -> (results, tangents)
        custom_vjp    operands                -> (results, residuals)
                      (residuals, cotangents) -> gradients

    Only `differentiable` operands have tangents and gradients, and only results that are floats.
    """
    trace = _jvp_programs if equation.primitive.name == "custom_jvp_call" else _vjp_programs
    programs = traced_rule(equation, partial(trace, equation))
    if programs is None:
        return None
    constants = (constant for program in programs for constant in program.consts)
    has_closure = any(isinstance(constant, jax.core.Tracer) for constant in constants)
    return None if has_closure else programs


def _jvp_programs(equation: JaxprEqn) -> list[Jaxpr]:
    def pushforward(operands: Arrays, tangents: Arrays) -> tuple[Arrays, Arrays]:
        function, varying = _of_floats(equation, operands)
        _, tangents, results = jax.jvp(function, (varying,), (tangents,), has_aux=True)
        return results, tangents

    shapes = [*map(shape_of, equation.invars)]
    return [make_jaxpr(pushforward)(shapes, [*compress(shapes, differentiable(equation))])]


def _vjp_programs(equation: JaxprEqn) -> list[Jaxpr]:
    def forward(operands: Arrays) -> tuple[Arrays, object]:
        _, pullback, results = jax.vjp(*_of_floats(equation, operands), has_aux=True)
        return results, pullback  # the leaves of a pullback are its residuals

    def backward(pullback: Callable[[Arrays], tuple[Arrays]], cotangents: Arrays) -> tuple[Arrays]:
        return pullback(cotangents)

    trace = make_jaxpr(forward, return_shape=True)
    first, (_, pullback) = trace([*map(shape_of, equation.invars)])
    cotangents = [*map(shape_of, filter(is_float, equation.outvars))]
    return [first, make_jaxpr(backward)(pullback, cotangents)]


def _of_floats(
    equation: JaxprEqn, operands: Sequence[jax.Array]
) -> tuple[Callable[[Arrays], tuple[Arrays, Arrays]], Arrays]:
    """Returns the equation as a function of its differentiable operands, and their values. The
    function returns the results that are floats, and then all results."""
    inputs = [Var(atom.aval) for atom in equation.invars]
    outputs = [Var(result.aval) for result in equation.outvars]
    alone = [equation.replace(invars=[*inputs], outvars=outputs)]
    call = as_function(equation.params["call_jaxpr"], alone, inputs, outputs, {})
    flags = differentiable(equation)

    def function(varying: Arrays) -> tuple[Arrays, Arrays]:
        remaining = iter(varying)
        pairs = zip(operands, flags, strict=True)
        results = call(*(next(remaining) if flag else operand for operand, flag in pairs))
        return [*compress(results, map(is_float, outputs))], [*results]

    return function, [*compress(operands, flags)]
