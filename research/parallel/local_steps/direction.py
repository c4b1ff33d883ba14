"""Finds the updates that do not take a gradient as it is, so that no term can be added to it.

    g = grad(scale * loss)(w)        a term that is added to g would be divided by the scale,
    w = w - rate * g / scale         although nothing has multiplied it

    g = grad(reward)(w)              a term that should pull w somewhere would push it away
    w = w + rate * g

A number that the trace does not show, such as a learning rate among the arguments, is positive.
"""

import math
from collections.abc import Hashable, Sequence
from typing import NamedTuple

from jax.extend.core import Jaxpr, JaxprEqn, Literal

from research.errors import UserError
from research.parallel.dimensions.rules import Atom, shape
from research.parallel.jaxprs.bodies import bodies_of
from research.parallel.jaxprs.primitives import ELEMENTWISE, RESHAPES, SLICES
from research.parallel.jaxprs.rewriting import is_float
from research.parallel.local_steps.dataflow import GRADIENT, LOSS
from research.parallel.local_steps.roles import Roles
from research.parallel.local_steps.terms import CASTS

KEEPS_SIGN = *CASTS, *RESHAPES, *SLICES, "name", "reduce_sum", "sign", "tanh"
MERGES = "add", "add_any", "sub", "max", "min", "clamp", "concatenate", "select_n"
LEAST_SCALE = 128
"""The constant from which its reciprocal undoes a scale. A factor of 1/10 is a rate or a decay."""


class _Value(NamedTuple):
    """A value of the step."""

    sign: int = 1
    """Its sign if all gradients are positive (0: its terms disagree)."""
    is_odd: bool = False
    """Whether it changes its sign with the gradients."""
    formula: Hashable = None
    """For a scalar, its number, its variable, or a tuple of a primitive and its operands."""
    scales: frozenset[Hashable] = frozenset()
    """The formulas of the scalars by which it was multiplied."""
    is_unscaled: bool = False
    """Whether it was divided by one of the `scales` of a loss."""


def check_direction(roles: Roles, weights: Sequence[int], method: str) -> None:
    """Raises UserError if the update of one of the `weights` ascends or unscales its gradient."""
    program = roles.flow.program
    outputs = _walk(program, [_Value(formula=each) for each in program.invars], loss_scales=set())
    for number in weights:
        update = outputs[roles.successors[number]]
        problem = f"{method} adds a term to the gradient of {roles.arrays[number].name}, but the"
        if update.is_odd and update.sign > 0:
            raise UserError(f"{problem} step ascends it: negate the loss, and subtract the update")
        if update.is_odd and update.is_unscaled:
            raise UserError(
                f"{problem} step then divides both by the scale of its loss: do that in the loss, "
                "with `weights = optax.scale_gradient(weights, 1 / scale)`"
            )


def _walk(program: Jaxpr, inputs: Sequence[_Value], loss_scales: set[Hashable]) -> list[_Value]:
    known: dict[Atom, _Value] = dict(zip(program.invars, inputs, strict=True))

    def value_of(atom: Atom) -> _Value:
        if not isinstance(atom, Literal):
            return known.get(atom) or _Value(formula=atom)
        if shape(atom) or not is_float(atom):
            return _Value()
        return _Value(sign=-1 if atom.val.real < 0 else 1, formula=float(atom.val.real))

    for equation in program.eqns:
        operands = [*map(value_of, equation.invars)]
        if bodies := bodies_of(equation):  # one iteration of a loop shows its update
            branches = [_walk(body.jaxpr, body.inputs(operands), loss_scales) for body in bodies]
            results = [*map(_merged, zip(*branches, strict=True))]
        else:
            results = [_result(equation, operands, loss_scales)] * len(equation.outvars)
        known.update(zip(equation.outvars, results, strict=True))
    return [*map(value_of, program.outvars)]


def _result(equation: JaxprEqn, operands: list[_Value], loss_scales: set[Hashable]) -> _Value:
    name = equation.primitive.name
    if name == "name" and equation.params["name"] == GRADIENT:
        return _Value(is_odd=True)
    if name == "name" and equation.params["name"] == LOSS:
        loss_scales |= operands[0].scales - {None}
    if name in KEEPS_SIGN or (name == "integer_pow" and equation.params["y"] == 1):
        return operands[0]

    formulas = [each.formula for each in operands]
    is_scalar = name in ELEMENTWISE and None not in formulas and not shape(equation.outvars[0])
    if name in ("neg", "sub"):
        operands = [*operands[:-1], operands[-1]._replace(sign=-operands[-1].sign)]
    result = _Value()
    if name in ("mul", "div"):
        result = _product(name, operands[0], operands[1], loss_scales)
    elif name in (*MERGES, "neg"):
        result = _merged(operands[1:] if name == "select_n" else operands)
    return result._replace(formula=(name, *formulas) if is_scalar else None)


def _product(name: str, first: _Value, second: _Value, loss_scales: set[Hashable]) -> _Value:
    is_odd = first.is_odd != second.is_odd
    scales = first.scales
    undoes_scale = second.formula in loss_scales
    if name == "mul":
        scales |= second.scales | {first.formula, second.formula}
        factor = (second if first.is_odd else first).formula
        undoes_scale = is_odd and any(_is_reciprocal(factor, scale) for scale in loss_scales)
    is_unscaled = is_odd and (undoes_scale or first.is_unscaled or second.is_unscaled)
    return _Value(first.sign * second.sign, is_odd, scales=scales, is_unscaled=is_unscaled)


def _is_reciprocal(factor: Hashable, scale: Hashable) -> bool:
    if isinstance(factor, float) and isinstance(scale, float):
        return scale >= LEAST_SCALE and math.isclose(factor * scale, 1, rel_tol=1e-2)
    return factor == ("div", 1.0, scale)


def _merged(values: Sequence[_Value]) -> _Value:
    """Returns the sum of some `values`, or any one of them."""
    if len(values) == 1:
        return values[0]
    odd = [value for value in values if value.is_odd]
    signs = {value.sign for value in odd or values}
    unknown = 0 if odd else 1
    return _Value(
        sign=signs.pop() if len(signs) == 1 else unknown,
        is_odd=bool(odd),
        scales=frozenset.intersection(*(value.scales for value in values)),
        is_unscaled=any(value.is_unscaled for value in odd),
    )
