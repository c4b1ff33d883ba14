"""Computes a microbatch's terms of sums over a batch, without the batch's other rows.

    times = beta(key, n) + arange(n) / n      of all n rows; a microbatch takes its own
    total = sum(loss(x, times))               its term
    count = n                                 its fraction

A run's objective returns only such sums, and gets one microbatch at a time. Traced for that size,
it would count the rows from 0, and draw the same numbers again. So it is traced for all rows.
"""

from collections.abc import Callable
from dataclasses import dataclass, replace

import jax

from research.base import Tree
from research.parallel.dimensions.proof import Options, Proof
from research.parallel.dimensions.rules import Reduction
from research.parallel.dimensions.splits import Split
from research.parallel.dimensions.steps import Program, Value, all_steps
from research.parallel.microbatches.tracing import trace


@dataclass(frozen=True)
class RowSums:
    """The proven program of `function(batch, key)` for `count` rows."""

    program: Program
    count: int
    result: Tree

    @classmethod
    def of(
        cls, function: Callable[[Tree, jax.Array], Tree], batch: Tree, key: jax.Array, count: int
    ) -> "RowSums | None":
        """Traces a function for `count` rows like those of `batch`. Returns None unless the table
        of dimensions proves that each of its results is a sum over the rows, or a constant."""
        shapes = jax.tree.map(lambda x: jax.ShapeDtypeStruct((count, *x.shape[1:]), x.dtype), batch)
        traced = trace(lambda _, batch, key: function(batch, key), (), shapes, key)
        proof = Proof(Options(count, follows_sums=True, allows_extremes=False), traced.constants)
        proof.facts.update(dict.fromkeys(traced.batch, Split(0)))
        proof.follow(traced.equations)
        outputs = [Value(atom, proof.fact(atom)) for atom in traced.outputs]
        if any(value.form not in (None, Reduction.SUM) for value in outputs):
            return None
        program = proof.program(outputs, must_run=lambda step: step.prints and not step.is_late)
        inputs = [Value(variable, proof.fact(variable)) for variable in traced.inputs]
        return cls(replace(program, inputs=inputs), count, traced.result)

    @property
    def reads_positions(self) -> bool:
        """Whether an example's term depends on its place in the batch, as with `arange(n)`."""
        return bool(row_selections(self.program))


def row_selections(program: Program) -> list[Value]:
    """Returns the whole arrays of which a part reads its own rows."""
    bodies = [body for step in all_steps(program.steps) for body in step.bodies]
    selections = (value for each in (program, *bodies) for value in each.selections)
    return [value for value in selections if isinstance(value.form, Split)]
