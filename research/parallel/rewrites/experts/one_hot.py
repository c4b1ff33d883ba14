"""Shards the tokens of a mixture that dispatches them by matmuls, or gives all to every expert.

    rows = einsum("btec,btd->ebcd", dispatch, x)         split by example
    rows = einsum("ebcd,edh->ebch", rows, weights)       split by expert, once or several times
    y    = einsum("btec,ebcd->btd", combine, rows)       split by example

XLA turns each change into an all-to-all, as in GShard, Lepikhin et al. 2020, arXiv:2006.16668.
Without these constraints, it would gather the weights. They change no value.
"""

from collections.abc import Mapping, Sequence
from functools import cache

import jax
from jax.ad_checkpoint import checkpoint_name
from jax.extend.core import Jaxpr, JaxprEqn, Var

from research.hosts.system.jax_internals import mesh_of
from research.parallel.dimensions.work import work_of
from research.parallel.jaxprs.graph import needed_for
from research.parallel.jaxprs.rewriting import Atom, Nesting, Note, Rewrite, inlined, place_of
from research.parallel.layer_stacks.remat import SAVED
from research.parallel.rewrites.patterns import stays_as_written
from research.parallel.spmd.layout import Axes, constrain_only
from research.parallel.spmd.mesh import AXES
from research.parallel.weight_rules.derived_rules import axes_in_mixtures

REPLACED = "experts that receive their tokens"


def with_sent_tokens(notes: list[Note]) -> Rewrite:
    """Returns the rewrite, for a mesh with the axis `expert`."""
    axes_in = cache(axes_in_mixtures)

    def rewrite(equation: JaxprEqn, nesting: Nesting) -> list[JaxprEqn] | None:
        if equation.primitive.name != "dot_general":
            return None
        if stays_as_written(equation, nesting[:-1]):
            return None  # the layer has its own constraints
        outermost_program = nesting[0][0]
        mixtures = axes_in(outermost_program)
        axes = mixtures.get(equation.outvars[0])  # of both factors and the result
        mesh = mesh_of(equation)
        if not axes or {*AXES} != {*mesh.auto_axes, *mesh.manual_axes}:
            return None  # no part of a mixture, or the user's explicit axes decide
        if _is_by_expert(axes):
            notes.append(Note(REPLACED, place_of(equation), True))
        names = [dict(enumerate(each)) for each in axes]
        program, original = nesting[-1]
        sources = [_source(program, factor, mixtures) for factor in original.invars]

        def multiply(*operands: jax.Array) -> jax.Array:
            factors = [*map(constrain_only, operands, names)]
            for number, source in enumerate(sources):
                # Remat `dots` then saves the tokens where they have arrived. Of those before the
                # all-to-all, XLA would send the stack of all layers in each turn of their scan.
                if source is not None and _is_by_expert(source) != _is_by_expert(axes):
                    factors[number] = checkpoint_name(factors[number], SAVED)
            return constrain_only(equation.primitive.bind(*factors, **equation.params), names[2])

        return inlined(equation, multiply, equation.invars, equation.outvars)

    return rewrite


def _is_by_expert(axes: Sequence[Axes]) -> bool:
    return any("expert" in each for each in axes)


def _source(program: Jaxpr, factor: Atom, mixtures: Mapping[Var, list[Axes]]) -> list[Axes] | None:
    """Returns the axes of the last matmul behind a `factor`, if that belongs to a mixture."""
    matmuls = [*filter(work_of, needed_for(program.eqns, [factor]))]
    return mixtures.get(matmuls[-1].outvars[0]) if matmuls else None
