"""Combines the results of all local steps of a round.

    (predicted == labels).sum()         is added up
    losses.mean()                       is averaged, with each batch's examples as its weight
    (losses * mask).sum() / mask.sum()  is averaged, with each batch's count as its weight
    abs(logits).max()                   is the largest
    exp(loss)                           is a *formula*, and is computed again from the other results

A term of the loss is defined for one batch, whatever its form, so it is averaged too. A step with
any other result is refused.
"""

from collections.abc import Mapping, Sequence
from functools import cache
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax.extend.core import JaxprEqn, Literal, Var

from research.parallel.dimensions.execution import run
from research.parallel.dimensions.rules import shape
from research.parallel.dimensions.steps import Program
from research.parallel.jaxprs.graph import needed_for, variables
from research.parallel.jaxprs.rewriting import shape_of
from research.parallel.local_steps.dataflow import LOSS
from research.parallel.local_steps.local_step import LocalStep
from research.parallel.local_steps.results import (
    ON_THE_MESH,
    Twins,
    computable,
    program_for,
    share_of,
)
from research.parallel.local_steps.statistics import EXTREMES, Kind
from research.parallel.microbatches.rows import row_axes


class _Formula(NamedTuple):
    """Computes an output from the outputs at some positions."""

    program: Program
    inputs: Mapping[Var, int]


class RoundResults:
    """The results of a `local` step. Raises UserError for one that its batches do not give."""

    def __init__(self, local: LocalStep):
        self._local = local
        self._results = results = local.results
        self._results_for = cache(local.results_for)
        positions = range(len(local.roles.outputs))
        self.masked_means = {n: mean for n in positions if (mean := results.masked_mean(n))}
        """The outputs that have a count, by their positions."""
        self._formulas: dict[int, _Formula] = {}

        results.check_gradients()
        unknown = [position for position in positions if results.kind_of(position) is Kind.UNKNOWN]
        if results.twins is None:
            for position in unknown:
                self._check_may_be_mean(position)
            return
        for position in positions:
            self._check_has_no_rows(results.twins, position)
        if results.losses:  # otherwise the twins are unlike, and show nothing
            self._find_formulas(results.twins, unknown)

    def _check_may_be_mean(self, position: int) -> None:
        program = self._local.roles.flow.program
        atom = program.outvars[self._local.roles.outputs[position]]
        is_extreme = any(atom in x.outvars and x.primitive.name in EXTREMES for x in program.eqns)
        is_integer = jnp.issubdtype(shape_of(atom).dtype, jnp.integer)
        if is_extreme or is_integer or self._local.rows in shape(atom):
            raise self._results.refusal(
                position,
                "may be a count, an extreme or rows, which only a trace for another batch size "
                "shows: take the number of examples from the shape of the batch, or return a mean",
            )

    def _check_has_no_rows(self, twins: Twins, position: int) -> None:
        number = self._local.roles.outputs[position]
        if row_axes(twins.flow.program.outvars[number], twins.twin.program.outvars[number]):
            raise self._results.refusal(
                position,
                "has a row for each example, but a round has many batches: leave it out, or return "
                "a sum, a mean or an extreme of it",
            )

    # Formulas -------------------------------------------------------------------------------------

    def _find_formulas(self, twins: Twins, unknown: Sequence[int]) -> None:
        program = twins.flow.program
        atoms = [program.outvars[number] for number in self._local.roles.outputs]
        marks = [equation for equation in program.eqns if equation.params.get("name") == LOSS]
        marked = {mark.outvars[0]: mark.invars[0] for mark in marks}
        # A formula such as `sqrt(total) / len(x)` holds only for one batch.
        pairs = zip(program.eqns, twins.twin.program.eqns, strict=True)
        of_any_batch = program.replace(eqns=[x for x, twin in pairs if _has_same_numbers(x, twin)])

        def find(positions: Sequence[int], others: Sequence[int]) -> None:
            """Adds the formulas for these `positions` that read none of the `others`."""
            given: dict[Var, int] = {}
            for position, atom in enumerate(atoms):
                if isinstance(atom, Var) and position not in others:  # a loss has two variables
                    given |= dict.fromkeys(variables([atom, marked.get(atom, atom)]), position)
            known = computable(of_any_batch, given)
            for position in (each for each in positions if atoms[each] in known):
                formula = program_for(program, [*given], [atoms[position]])
                self._formulas[position] = _Formula(formula, given)

        # A ratio of two returned sums also holds if a batch has only the first of them.
        find([*self.masked_means], others=[*self.masked_means, *unknown])
        find(unknown, others=unknown)
        in_losses = {result for x in needed_for(program.eqns, [*marked]) for result in x.outvars}
        for position in unknown:
            if position not in self._formulas and atoms[position] not in in_losses:
                raise self._results.refusal(
                    position,
                    "is no sum, mean or extreme over the examples, so a round cannot combine its "
                    "batches: return the sums or means that it is made of, and compute it after "
                    "the step",
                )

    def with_formulas(self, outputs: Sequence[jax.Array]) -> list[jax.Array]:
        """Returns the `outputs` of a round, in which the formulas follow from the others."""
        outputs = [*outputs]
        for position, (program, inputs) in self._formulas.items():
            arrays = [outputs[n].astype(shape_of(variable).dtype) for variable, n in inputs.items()]
            [value] = run(program, arrays, ON_THE_MESH)
            outputs[position] = value.astype(outputs[position].dtype)
        return outputs

    # Masked means ---------------------------------------------------------------------------------

    def counts(self, inputs: Sequence[jax.Array]) -> Mapping[int, jax.Array]:
        """Returns the count of each masked mean by its position, for `inputs` of any size."""
        if not self.masked_means:
            return {}
        results = self._results_for(tuple(jax.ShapeDtypeStruct(x.shape, x.dtype) for x in inputs))
        arrays = [*inputs]
        copies = 1
        for number, axis in self._local.batch_axes.items():
            if inputs[number].shape[axis] == 1:  # the twins have two examples instead
                copies = 2
                arrays[number] = jnp.repeat(inputs[number], copies, axis)
        counts = {}
        for position in self.masked_means:
            mean = results.masked_mean(position)
            if results.twins is None or mean is None:
                raise self._results.refusal(
                    position,
                    "is a masked mean that has another form for a client's batch: return its sum "
                    "and its count",
                )
            program = results.twins.flow.program
            traced = program.invars[len(self._local.state_shapes) :]
            [count] = run(program_for(program, traced, [mean.count]), arrays, ON_THE_MESH)
            counts[position] = share_of(count, copies)
        return counts


def _has_same_numbers(equation: JaxprEqn, twin: JaxprEqn) -> bool:
    pairs = zip(equation.invars, twin.invars, strict=False)
    literals = [(a, b) for a, b in pairs if isinstance(a, Literal) and isinstance(b, Literal)]
    return all(np.array_equal(a.val, b.val, equal_nan=True) for a, b in literals)
