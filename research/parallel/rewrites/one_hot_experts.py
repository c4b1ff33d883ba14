"""Shards the tokens of a mixture that dispatches them by matmuls, or gives all to every expert.

    rows = einsum("btec,btd->ebcd", dispatch, x)         split by example
    rows = einsum("ebcd,edh->ebch", rows, weights)       split by expert, once or several times
    y    = einsum("btec,ebcd->btd", combine, rows)       split by example

XLA turns each change into an all-to-all, as in GShard, Lepikhin et al. 2020, arXiv:2006.16668.
Without these constraints, it would gather the weights. They change no value.
"""

from functools import cache

import jax
from jax.extend.core import JaxprEqn

from research.hosts.system.jax_internals import mesh_of
from research.parallel.jaxprs.rewriting import (
    PACKAGE,
    Nesting,
    Note,
    Rewrite,
    caller_of,
    inlined,
    place_of,
)
from research.parallel.spmd.layout import constrain_only
from research.parallel.spmd.mesh import AXES
from research.parallel.weight_rules.derived_rules import axes_in_mixtures

REPLACED = "experts that receive their tokens"


def with_sent_tokens(notes: list[Note]) -> Rewrite:
    """Returns the rewrite, for a mesh with the axis `expert`."""
    axes_in = cache(axes_in_mixtures)

    def rewrite(equation: JaxprEqn, nesting: Nesting) -> list[JaxprEqn] | None:
        if equation.primitive.name != "dot_general":
            return None
        if PACKAGE + "models" in caller_of(equation):
            return None  # our own layers have their constraints
        outermost_program = nesting[0][0]
        axes = axes_in(outermost_program).get(equation.outvars[0])  # of both factors and the result
        mesh = mesh_of(equation)
        if not axes or {*AXES} != {*mesh.auto_axes, *mesh.manual_axes}:
            return None  # no part of a mixture, or the user's explicit axes decide
        if any("expert" in each for each in axes):
            notes.append(Note(REPLACED, place_of(equation), True))
        names = [dict(enumerate(each)) for each in axes]

        def multiply(*operands: jax.Array) -> jax.Array:
            factors = map(constrain_only, operands, names)
            return constrain_only(equation.primitive.bind(*factors, **equation.params), names[2])

        return inlined(equation, multiply, equation.invars, equation.outvars)

    return rewrite
