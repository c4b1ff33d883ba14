"""Runs a traced program with other operands in the place of the constants that depend on settings.

A second trace, with slightly other settings, shows which constants these are:

    program             twin                 result
    b = mul a 0.9       b = mul a 0.82       b = mul a replacement(0.9, 0.82)
    c = add b 1.0       c = add b 1.0        c = add b 1.0

Loops, conditions and calls that contain such a constant are traced again around their new bodies.
Where the two programs have other operations, all constants stay.
"""

from collections.abc import Callable
from functools import cache, partial
from typing import NamedTuple, cast

import jax
import jax.numpy as jnp
import numpy as np
from jax.core import ShapedArray
from jax.extend.core import Jaxpr, JaxprEqn, Literal, Var

from research.hosts.system import jax_internals
from research.parallel.jaxprs.rewriting import Atom
from research.parallel.jaxprs.running import Arrays, around, bind, programs_in


class Constant(NamedTuple):
    """A scalar float of a program that depends on the settings."""

    value: float
    varied: float
    """The value in the twin, which tells equal constants of different origins apart."""


Replacement = Callable[[Constant], jax.Array | float]


def run_with(replacement: Replacement, jaxpr: Jaxpr, twin: Jaxpr, *inputs: jax.Array) -> Arrays:
    """Returns the outputs of `jaxpr`, with a `replacement` for each constant that differs in
    `twin`. Nothing may differentiate them, since custom derivatives can be lost."""
    other = twin if _has_same_operations(jaxpr, twin) else jaxpr
    given = [*jaxpr.consts, *inputs]
    values = dict(zip([*jaxpr.constvars, *jaxpr.invars], given, strict=True))
    replaced = cache(replacement)  # each body has its own, since it has its own trace

    def read(atom: Atom, counterpart: Atom) -> jax.Array:
        if isinstance(atom, Var):
            return values[atom]
        if constant := _differing(atom, counterpart):
            return jnp.asarray(replaced(constant), cast(ShapedArray, atom.aval).dtype)
        return atom.val

    for equation, counterpart in zip(jaxpr.eqns, other.eqns, strict=True):
        with jax_internals.traced_like(equation, jax_internals.mesh_of(equation)):
            operands = [*map(read, equation.invars, counterpart.invars)]
            if _has_differing_body(equation, counterpart):
                pairs = zip(programs_in(equation), programs_in(counterpart), strict=True)
                bodies = [partial(run_with, replacement, *pair) for pair in pairs]
                results = around(equation, bodies, operands)
            else:
                results = bind(equation, operands)
        values.update(zip(equation.outvars, results, strict=True))
    return [*map(read, jaxpr.outvars, other.outvars)]


# Where the programs differ ------------------------------------------------------------------------


def _has_same_operations(jaxpr: Jaxpr, other: Jaxpr) -> bool:
    def outline(program: Jaxpr) -> list[tuple[str, int]]:
        operations = [(each.primitive.name, len(each.invars)) for each in program.eqns]
        return [*operations, ("outputs", len(program.outvars))]

    return outline(jaxpr) == outline(other)


def _differing(atom: Atom, counterpart: Atom) -> Constant | None:
    if not (_is_float_constant(atom) and _is_float_constant(counterpart)):
        return None
    value, varied = (float(np.float32(cast(Literal, each).val)) for each in (atom, counterpart))
    # NaN differs from itself.
    return Constant(value, varied) if value < varied or value > varied else None


def _is_float_constant(atom: Atom) -> bool:
    """Returns whether `atom` is a scalar that float32 holds without rounding."""
    aval = cast(ShapedArray, atom.aval)
    is_scalar = isinstance(atom, Literal) and aval.shape == ()
    return is_scalar and aval.dtype in (jnp.float32, jnp.bfloat16, jnp.float16)


def _has_differing_body(equation: JaxprEqn, counterpart: JaxprEqn) -> bool:
    programs, twins = programs_in(equation), programs_in(counterpart)
    return len(programs) == len(twins) and any(map(_has_differing_constant, programs, twins))


def _has_differing_constant(jaxpr: Jaxpr, other: Jaxpr) -> bool:
    if jaxpr is other or not _has_same_operations(jaxpr, other):
        return False
    for equation, counterpart in zip(jaxpr.eqns, other.eqns, strict=True):
        if any(map(_differing, equation.invars, counterpart.invars)):
            return True
        if _has_differing_body(equation, counterpart):
            return True
    return any(map(_differing, jaxpr.outvars, other.outvars))
