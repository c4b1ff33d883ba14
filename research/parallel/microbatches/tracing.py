"""The traced program of a function of a batch, without the calls that a user has put around it."""

from collections.abc import Callable
from dataclasses import dataclass

import jax
from jax.extend.core import Jaxpr, Var

from research.base import Tree
from research.parallel.dimensions.row_lookups import with_batched_lookups
from research.parallel.jaxprs.graph import Graph
from research.parallel.jaxprs.primitives import PLAIN_CALLS
from research.parallel.jaxprs.side_effects import pure_program

BatchFunction = Callable[[Tree, Tree, Tree], Tree]
"""`function(weights, batch, others)`. All arrays of the batch have the examples first."""


@dataclass(frozen=True, eq=False)
class Traced(Graph):
    """The graph of a `BatchFunction`, whose `inputs` are its weights, its batch and the others."""

    weights: list[Var]
    batch: list[Var]
    others: list[Var]
    result: Tree
    """The shapes of the function's result, whose leaves are the `outputs`."""


def trace(function: BatchFunction, weights: Tree, batch: Tree, others: Tree) -> Traced:
    """Returns the program of a function for arguments of these shapes."""
    program, result = pure_program(function, weights, batch, others)
    return traced_of(program, result, weights, batch)


def traced_of(program: Jaxpr, result: Tree, weights: Tree, batch: Tree) -> Traced:
    """Returns the `pure_program` of a `BatchFunction`, with the shapes of its `result`."""
    graph = Graph.of(with_batched_lookups(program)).opened(PLAIN_CALLS)
    first = len(jax.tree.leaves(weights))
    second = first + len(jax.tree.leaves(batch))
    return Traced(
        inputs=graph.inputs,
        equations=graph.equations,
        outputs=graph.outputs,
        constants=graph.constants,
        weights=graph.inputs[:first],
        batch=graph.inputs[first:second],
        others=graph.inputs[second:],
        result=result,
    )
