"""Traces the rules of custom derivatives, which a program holds only as Python functions."""

from collections.abc import Callable
from functools import partial
from itertools import compress

import jax
from jax.extend.core import Jaxpr, JaxprEqn

from research.parallel.jaxprs.rewriting import (
    differentiable,
    is_float,
    of_floats,
    shape_of,
    traced_rule,
)
from research.parallel.jaxprs.tracing import make_jaxpr

Arrays = list[jax.Array]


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
        function, varying = of_floats(equation, operands)
        _, tangents, results = jax.jvp(function, (varying,), (tangents,), has_aux=True)
        return results, tangents

    shapes = [*map(shape_of, equation.invars)]
    return [make_jaxpr(pushforward)(shapes, [*compress(shapes, differentiable(equation))])]


def _vjp_programs(equation: JaxprEqn) -> list[Jaxpr]:
    def forward(operands: Arrays) -> tuple[Arrays, object]:
        _, pullback, results = jax.vjp(*of_floats(equation, operands), has_aux=True)
        return results, pullback  # the leaves of a pullback are its residuals

    def backward(pullback: Callable[[Arrays], tuple[Arrays]], cotangents: Arrays) -> tuple[Arrays]:
        return pullback(cotangents)

    trace = make_jaxpr(forward, return_shape=True)
    first, (_, pullback) = trace([*map(shape_of, equation.invars)])
    cotangents = [*map(shape_of, filter(is_float, equation.outvars))]
    return [first, make_jaxpr(backward)(pullback, cotangents)]
