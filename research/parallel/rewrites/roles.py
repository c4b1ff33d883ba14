"""Finds where each variable of a program comes from and what reads it, for mixed precision.

The inputs of the outermost program are the parameters (see `with_rewrites`):

    w' = transpose(w)         a weight
    h  = dot(x, w')           learned
    a  = dot(positions, f)    sensitive, since it is the last matmul before a sine
    y  = dot(h * sin(a), v)   learned, and last
"""

from collections.abc import Iterable
from typing import NamedTuple

import jax.numpy as jnp
from jax.extend.core import Jaxpr, JaxprEqn, Var, jaxprs_in_params

from research.parallel.dimensions.rules import Atom
from research.parallel.jaxprs.bodies import bodies_of, condition_of
from research.parallel.jaxprs.graph import variables
from research.parallel.jaxprs.primitives import ALL_CALLS, MATMULS, RESHAPES, SLICES
from research.parallel.jaxprs.rewriting import Nesting, is_float, size_of

MOVES = *RESHAPES, *SLICES
SENSITIVE = ("sin", "cos", "cholesky", "solve", "inv", "slogdet", "eigh", "svd", "qr")
"""The primitives and the functions of JAX that amplify the rounding of their inputs."""


class Roles(NamedTuple):
    """The variables of one program, by their origins and their uses."""

    learned: set[Var]
    """The floats that depend on a parameter."""
    weights: set[Var]
    """A parameter or a part of it, possibly converted or rescaled."""
    widened: set[Var]
    """Converted from bfloat16."""
    sensitive: set[Var]
    """A `SENSITIVE` operation follows before any matmul does."""
    last: set[Var]
    """A result of the outermost program follows before any matmul does."""


class RoleFinder:
    """Finds the roles in the programs of one trace, once for each call of a program."""

    def __init__(self) -> None:
        self._found: dict[tuple[Jaxpr, Nesting], Roles] = {}

    def __call__(self, nesting: Nesting) -> Roles:
        """Returns the roles in the innermost program."""
        around = nesting[:-1]
        program, _ = nesting[-1]
        if (program, around) in self._found:
            return self._found[program, around]
        if around:
            _, call = around[-1]
            roles = _inherited(self(around), call, program)
        else:
            outputs = {*variables(program.outvars)}
            roles = Roles({*program.invars}, {*program.invars}, set(), set(), last=outputs)
        for equation in program.eqns:
            _follow_origins(roles, equation)
        for equation in reversed(program.eqns):
            _follow_uses(roles, equation)
        self._found[program, around] = roles
        return roles


def _inherited(outer: Roles, call: JaxprEqn, body: Jaxpr) -> Roles:
    """Returns the roles that the inputs and the outputs of a `body` have in the program around."""
    bodies = bodies_of(call, ALL_CALLS)
    if call.primitive.name == "while" and body is not bodies[0].jaxpr:
        bodies = [condition_of(call)]
    operands = bodies[0].inputs(call.invars) if bodies else []  # the same for all branches
    inputs = [*zip(operands, body.invars, strict=False)]
    outputs = [*zip(call.outvars, body.outvars, strict=False)]

    def inside(role: set[Var], pairs: Iterable[tuple[Atom, Atom]]) -> set[Var]:
        return {b for a, b in pairs if isinstance(a, Var) and isinstance(b, Var) and a in role}

    both = inputs + outputs
    return Roles(
        learned=inside(outer.learned, both) & {*body.invars},
        weights=inside(outer.weights, both) & {*body.invars},
        widened=inside(outer.widened, both),
        sensitive=inside(outer.sensitive, both),
        last=inside(outer.last, both),
    )


def _follow_origins(roles: Roles, equation: JaxprEqn) -> None:
    """Gives the results of an equation the roles that follow from its operands."""
    name = equation.primitive.name
    operands = variables(equation.invars)
    if not roles.learned.isdisjoint(operands):
        roles.learned.update(filter(is_float, equation.outvars))
    # A result of a weight's size is that weight, converted or rescaled.
    sizes = {size_of(weight) for weight in roles.weights.intersection(operands)}
    if sizes and name not in MATMULS:
        roles.weights.update(v for v in equation.outvars if name in MOVES or size_of(v) in sizes)
    source_type = getattr(equation.invars[0].aval, "dtype", None) if equation.invars else None
    widens = name == "convert_element_type" and source_type == jnp.bfloat16
    if widens or (name in MOVES and not roles.widened.isdisjoint(operands)):
        roles.widened.update(equation.outvars)


def _follow_uses(roles: Roles, equation: JaxprEqn) -> None:
    """Gives the operands of an equation the roles that follow from its results."""
    operands = variables(equation.invars)
    function = str(equation.params.get("name", equation.primitive.name)).lstrip("_")
    if function in SENSITIVE:
        roles.sensitive.update(operands)
    for role in (roles.sensitive, roles.last):
        if not role.isdisjoint(equation.outvars) and not _has_matmul(equation):
            role.update(filter(is_float, operands))


def _has_matmul(equation: JaxprEqn) -> bool:
    inner = (each for body in jaxprs_in_params(equation.params) for each in body.eqns)
    return equation.primitive.name in MATMULS or any(map(_has_matmul, inner))
