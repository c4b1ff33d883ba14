"""The traced program of a function of a batch, without the calls that a user has put around it."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace

import jax
from jax.extend.core import Jaxpr, JaxprEqn, Var

from research.base import Tree
from research.parallel.dimensions.proof import body_of
from research.parallel.dimensions.row_lookups import with_batched_lookups
from research.parallel.dimensions.rules import Atom
from research.parallel.jaxprs.primitives import PLAIN_CALLS
from research.parallel.jaxprs.rewriting import JAX, is_from
from research.parallel.jaxprs.side_effects import pure_program

BatchFunction = Callable[[Tree, Tree, Tree], Tree]
"""`function(weights, batch, others)`. All arrays of the batch have the examples first."""


@dataclass(frozen=True)
class Traced:
    """The program of a `BatchFunction`."""

    weights: list[Var]
    batch: list[Var]
    others: list[Var]
    equations: list[JaxprEqn]
    outputs: list[Atom]
    constants: dict[Var, jax.Array]
    result: Tree
    """The shapes of the function's result, whose leaves are the `outputs`."""

    @classmethod
    def of(cls, program: Jaxpr) -> "Traced":
        """Returns any program, with all its inputs among the `others`."""
        constants = dict(zip(program.constvars, program.consts, strict=False))
        return cls([], [], program.invars, program.eqns, program.outvars, constants, result=None)

    @property
    def inputs(self) -> list[Var]:
        return [*self.weights, *self.batch, *self.others]


def trace(function: BatchFunction, weights: Tree, batch: Tree, others: Tree) -> Traced:
    """Returns the program of a function for arguments of these shapes."""
    program, result = pure_program(function, weights, batch, others)
    return traced_of(program, result, weights, batch)


def traced_of(program: Jaxpr, result: Tree, weights: Tree, batch: Tree) -> Traced:
    """Returns the `pure_program` of a `BatchFunction`, with the shapes of its `result`."""
    program = with_batched_lookups(program)
    inputs = program.invars
    first = len(jax.tree.leaves(weights))
    second = first + len(jax.tree.leaves(batch))
    as_traced = replace(
        Traced.of(program),
        weights=inputs[:first],
        batch=inputs[first:second],
        others=inputs[second:],
        result=result,
    )
    return opened(as_traced, PLAIN_CALLS)


def opened(traced: Traced, calls: Sequence[str], keeps_functions_of_jax: bool = True) -> Traced:
    """Returns the program with the bodies of these `calls` in their place, so that their equations
    can run in different phases. JAX's own functions stay, since the rewrites know them by name."""
    equations: list[JaxprEqn] = []
    constants = dict(traced.constants)

    def add(
        body: Sequence[JaxprEqn], outputs: Sequence[Atom], names: dict[Var, Atom]
    ) -> list[Atom]:
        def renamed(atoms: Sequence[Atom]) -> list[Atom]:
            return [names.get(atom, atom) if isinstance(atom, Var) else atom for atom in atoms]

        for equation in body:
            operands = renamed(equation.invars)
            results: Sequence[Atom]
            is_call = equation.primitive.name in calls
            if is_call and not (keeps_functions_of_jax and is_from(body_of(equation), JAX)):
                results = add_call(body_of(equation), operands)
            else:  # two calls of one function share its variables
                fresh = [Var(result.aval) for result in equation.outvars]
                equations.append(equation.replace(invars=operands, outvars=fresh))
                results = fresh
            names.update(zip(equation.outvars, results, strict=True))
        return renamed(outputs)

    def add_call(program: Jaxpr, operands: Sequence[Atom]) -> list[Atom]:
        constants.update(zip(program.constvars, program.consts, strict=True))
        return add(program.eqns, program.outvars, dict(zip(program.invars, operands, strict=True)))

    outputs = add(traced.equations, traced.outputs, {})
    return replace(traced, equations=equations, outputs=outputs, constants=constants)
