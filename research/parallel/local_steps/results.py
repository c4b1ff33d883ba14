"""Combines the results of the replicas' steps into those of the whole batch.

    logits                              are joined
    (predicted == labels).sum()         is added up
    losses.mean()                       is averaged
    (losses * mask).sum() / mask.sum()  is averaged, with each replica's count as its weight
    abs(logits).max()                   is the largest
    exp(loss)                           is computed again, from other results and from the batch

A result that follows the weights or their gradient, such as a norm, describes one replica. It is
averaged. A step with any other result is refused.
"""

from collections.abc import Mapping, Sequence
from typing import NamedTuple

import jax
import jax.numpy as jnp
from jax.extend.core import Jaxpr, Var

from research.errors import UserError
from research.parallel.dimensions.execution import run
from research.parallel.dimensions.proof import as_steps
from research.parallel.dimensions.rules import Atom
from research.parallel.dimensions.steps import Part, variables
from research.parallel.dimensions.work import work_of
from research.parallel.jaxprs.rewriting import needed_for, place_of, shape_of
from research.parallel.library.losses.trees import names_of
from research.parallel.local_steps.dataflow import Dataflow, as_sources
from research.parallel.local_steps.statistics import Kind, Statistic, Statistics
from research.parallel.microbatches.mixing import row_axes
from research.parallel.spmd.layout import path_text

MEAN = Statistic(Kind.SUM, power=0)


class Twins(NamedTuple):
    """The traces of a step for two batch sizes."""

    flow: Dataflow
    twin: Dataflow
    growth: float
    """The number of the twin's examples for each one of the `flow`."""


class Results:
    """The `outputs` of a step, for the `whole` batch with these `axes` of examples.

    `twins` are None if the step takes only one batch size. A result may be computed again from the
    `known` inputs, which are those of the whole batch without its keys.
    """

    def __init__(
        self,
        whole: Dataflow,
        twins: Twins | None,
        outputs: Sequence[int],
        axes: Mapping[int, int],
        known: Sequence[int],
    ):
        self._whole = whole
        self._outputs = outputs
        self._axes = axes
        self._known = {whole.program.invars[number]: number for number in known}
        self._atoms = [whole.program.outvars[output] for output in outputs]

        self.losses: list[Statistic] = []
        """The statistics of the step's losses, as far as they are known."""
        found = [Statistic(Kind.UNKNOWN)] * len(whole.sources)
        self._row_axes: list[tuple[int, ...]] = [()] * len(outputs)
        if twins is not None:
            programs = twins.flow.program, twins.twin.program
            counts = _computable(whole.program, [*self._known])
            statistics = Statistics(*programs, twins.growth, counts)
            self.losses = statistics.losses
            found = statistics.outputs
            self._row_axes = [row_axes(*(each.outvars[n] for each in programs)) for n in outputs]
        self._statistics = [self._settled(output, found[output]) for output in outputs]

    def _settled(self, output: int, statistic: Statistic) -> Statistic:
        """Returns the kind SHARED for a result of which one copy will do, such as a key."""
        flow = self._whole
        batch = as_sources(self._axes)
        reads_batch = flow.sources[output] & batch
        reads_gradient = flow.sources[output] & flow.gradient
        if statistic.kind in (Kind.ROWS, Kind.MAX, Kind.MIN):
            return statistic
        if reads_gradient and not reads_batch:
            return MEAN
        if statistic.kind is Kind.SUM or (statistic.kind is Kind.SHARED and statistic.power):
            return statistic._replace(kind=Kind.SUM)
        if reads_batch:
            # Without statistics, a result that follows only from losses counts as a loss.
            is_loss = not self.losses and not flow.direct_sources[output] & batch
            return MEAN if reads_gradient or is_loss else Statistic(Kind.UNKNOWN)
        dtype = shape_of(flow.program.outvars[output]).dtype
        return MEAN if jnp.issubdtype(dtype, jnp.inexact) else Statistic(Kind.SHARED)

    def is_metric(self, position: int) -> bool:
        """Returns whether the output at this `position` differs by batch. A counter does not."""
        is_key = jnp.issubdtype(shape_of(self._atoms[position]).dtype, jax.dtypes.prng_key)
        return not is_key and self._statistics[position].kind is not Kind.SHARED

    def is_total(self, position: int) -> bool:
        """Returns whether the output at this `position` is a sum or a count over the examples."""
        statistic = self._statistics[position]
        return statistic.kind is Kind.SUM and statistic.power == 1

    # For replicas -------------------------------------------------------------------------------

    def _combines(self, position: int) -> bool:
        """Returns whether an output of the whole batch follows from that of each replica."""
        statistic = self._statistics[position]
        if statistic.kind is Kind.ROWS:
            return len(self._row_axes[position]) == 1
        return statistic.kind is not Kind.UNKNOWN

    def _combined_variables(self) -> dict[Var, int]:
        """Returns the positions of the outputs that combine. A loss has two variables."""
        marked = {
            equation.outvars[0]: equation.invars[0]
            for equation in self._whole.program.eqns
            if equation.primitive.name == "name"
        }
        positions: dict[Var, int] = {}
        for position in filter(self._combines, range(len(self._atoms))):
            for variable in variables([self._atoms[position]]):
                positions |= dict.fromkeys(variables([marked.get(variable, variable)]), position)
                positions[variable] = position
        return positions

    def check_whole(self) -> None:
        """Raises UserError for a result of the whole batch that the replicas' ones do not give."""
        program = self._whole.program
        computable = _computable(program, [*self._known, *self._combined_variables()])
        paths = [path for path, _ in jax.tree.leaves_with_path(self._whole.results)]
        for position, atom in enumerate(self._atoms):
            if self._combines(position) or atom in computable:
                continue
            name = path_text(names_of(paths[self._outputs[position]][1:]))
            source = next((each for each in program.eqns if atom in each.outvars), None)
            raise UserError(
                f"the step's result `{name}` is no sum, mean or extreme over the examples, so the "
                "replicas cannot compute it for the whole batch: return the sums or the rows that "
                "it is made of, and compute it after the step"
            ).at(place_of(source) if source else None)

    def of_whole_batch(
        self, of_replicas: Sequence[jax.Array], inputs: Sequence[jax.Array], alive: jax.Array
    ) -> list[jax.Array]:
        """Returns the outputs for the whole batch, given those of each replica, [replicas, ...].

        `inputs` are all arrays of the step's call. Only replicas that are `alive` count.
        """
        given = {variable: inputs[number] for variable, number in self._known.items()}
        outputs = {
            position: self._combined(position, of_replicas[position], given, alive)
            for position in filter(self._combines, range(len(self._atoms)))
        }
        given |= {variable: outputs[n] for variable, n in self._combined_variables().items()}
        return [
            outputs[position] if position in outputs else self._computed(atom, given)
            for position, atom in enumerate(self._atoms)
        ]

    def _combined(
        self, position: int, rows: jax.Array, given: Mapping[Var, jax.Array], alive: jax.Array
    ) -> jax.Array:
        statistic = self._statistics[position]
        if statistic.kind is Kind.ROWS:
            [axis] = self._row_axes[position]
            return jax.lax.collapse(jnp.moveaxis(rows, 0, axis), axis, axis + 2)
        if not self.is_metric(position):
            return rows[0]
        is_counted = alive.reshape(-1, *[1] * (rows.ndim - 1))
        if statistic.kind in (Kind.MAX, Kind.MIN):
            counted = jnp.where(is_counted, rows, rows[alive.argmax()])
            return counted.max(axis=0) if statistic.kind is Kind.MAX else counted.min(axis=0)
        if statistic.power == 1:
            return jnp.sum(rows, axis=0, dtype=rows.dtype, where=is_counted)
        if statistic.divisor is None:
            return jnp.mean(rows, axis=0, where=is_counted) * len(rows) ** statistic.power

        counts = self._counts_of_replicas(statistic.divisor, given, len(rows))
        total = self._computed(statistic.divisor, given)
        has_targets = (counts != 0).reshape(is_counted.shape)  # the mean of none may be NaN
        # With `maximum(count, 1)`, only the replicas without targets have counted too much.
        is_least = counts == counts.min()
        counts -= is_least * (counts.sum() - total) / is_least.sum()
        weights = (counts / jnp.sum(counts, where=alive)).reshape(is_counted.shape)
        mean = jnp.sum(weights * rows, axis=0, where=is_counted & has_targets)
        return jnp.where(total == 0, rows[0], mean).astype(rows.dtype)

    def _counts_of_replicas(
        self, count: Var, given: Mapping[Var, jax.Array], replicas: int
    ) -> jax.Array:
        """Returns each replica's share of a `count`. The program takes only whole batches, so it
        gets the replica's examples several times."""

        def of_replica(replica: jax.Array) -> jax.Array:
            repeated = dict(given)
            for number, axis in self._axes.items():
                variable = self._whole.program.invars[number]
                if variable in given:
                    size = given[variable].shape[axis] // replicas
                    rows = replica * size + jnp.arange(size * replicas) % size
                    repeated[variable] = jnp.take(given[variable], rows, axis)
            return self._computed(count, repeated) / replicas

        return jax.lax.map(of_replica, jnp.arange(replicas))

    def _computed(self, atom: Atom, given: Mapping[Var, jax.Array]) -> jax.Array:
        """Returns a value of the whole batch that follows from the `given` ones."""
        program = self._whole.program
        others = [each for each in program.eqns if not given.keys() >= {*each.outvars}]
        equations = needed_for(others, [atom])
        part = program.replace(invars=[*given], outvars=[atom], eqns=equations, effects=frozenset())
        steps = as_steps(part)
        assert steps is not None
        # The trace is for one device, and this runs on the mesh.
        [value] = run(steps, [*given.values()], Part(1, 1, rows=None, keeps_own_mesh=False))
        return value


def _computable(program: Jaxpr, given: Sequence[Var]) -> set[Var]:
    """Returns the variables that follow from the `given` ones without a matmul."""
    computable = {*given, *program.constvars}
    for equation in program.eqns:
        is_cheap = not equation.effects and work_of(equation) == 0
        if is_cheap and computable.issuperset(variables(equation.invars)):
            computable.update(equation.outvars)
    return computable
