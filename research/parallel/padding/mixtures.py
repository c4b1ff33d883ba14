"""Shows the proofs a mixture of experts as one operation that treats each token alone.

    order = argsort(chosen)                                            as written
    y     = ragged_dot(x[order // k], weights, bincount(chosen))[argsort(order)]

    y     = mixture(chosen, x, weights)                                for the proofs

A sort reads all tokens, but y is the same for any order in which each row keeps its expert. On a
list, the operation becomes the first form again, so it gets its precision and its kernel as usual.
"""

from collections.abc import Sequence
from dataclasses import replace

import jax
import jax.numpy as jnp
from jax.extend.core import Jaxpr, JaxprEqn, Primitive, Var

from research.parallel.dimensions.rules import MIXTURE, shape
from research.parallel.jaxprs.graph import Graph, needed_for
from research.parallel.rewrites.experts.by_row import call_by_row
from research.parallel.rewrites.experts.pattern import Mixture, is_ragged
from research.parallel.rewrites.experts.sorted_tokens import replacements_in


class _Sorting(Primitive):
    """An operation of a flow. No traced program has it, since it binds the plain form."""

    def bind(  # type: ignore[override]
        self, *operands: jax.Array, program: Jaxpr, num_experts: int, num_by_row: int
    ) -> jax.Array:
        """The operands are the expert of each row, the tokens, and all else."""
        experts, *tokens = operands[:num_by_row]
        order = jnp.argsort(experts)
        sizes = jnp.bincount(experts, length=num_experts)

        def multiply(equation: JaxprEqn, both: Sequence[jax.Array]) -> jax.Array | None:
            if not is_ragged(equation):
                return None
            rows, matrices = both
            return jax.lax.ragged_dot(rows, matrices, sizes)

        inputs = [array[order // (len(order) // len(array))] for array in tokens]
        inputs += operands[num_by_row:]
        num_rows = shape(program.outvars[0])[0]
        [rows] = call_by_row(num_rows, len(order), program, *inputs, override=multiply)
        return rows[jnp.argsort(order)]


_SORTING = _Sorting(MIXTURE)


def with_whole_mixtures(program: Jaxpr, graph: Graph) -> Graph:
    """Returns the `graph` of a `program` with one equation for each mixture, without its sort."""
    opened = program.replace(eqns=graph.equations, outvars=graph.outputs)
    replacements = replacements_in(opened, _as_one_equation)
    equations: list[JaxprEqn] = []
    for equation in graph.equations:
        found = replacements.get(equation.outvars[0]) if equation.outvars else None
        equations += found.equations if found else [equation]
    return replace(graph, equations=needed_for(equations, graph.outputs))


def _as_one_equation(mixture: Mixture, experts: Var, rows: Var) -> list[JaxprEqn]:
    options = {
        "program": mixture.program,
        "num_experts": shape(mixture.sizes)[0],
        "num_by_row": 1 + len(mixture.inputs.tokens),
    }
    operands = [experts, *mixture.inputs.all.values()]
    return [mixture.last.replace(operands, [rows], primitive=_SORTING, params=options)]
