"""Combines the results of the replicas' steps into those of the whole batch.

    logits                              are joined
    (predicted == labels).sum()         is added up
    losses.mean()                       is averaged
    (losses * mask).sum() / mask.sum()  is averaged, with each replica's count as its weight
    abs(logits).max()                   is the largest
    hits.sum() / predicted.sum()        is computed again, from *ingredients* that combine

A result that follows the weights or their gradient, such as a norm, describes one replica. It is
averaged, unless it is a flag such as `isfinite(norm)`. A step with any other result is refused.
"""

from collections.abc import Iterable, Mapping, Sequence
from functools import cached_property
from typing import NamedTuple

import jax
import jax.numpy as jnp
from jax.extend.core import Jaxpr, JaxprEqn, Var

from research.errors import UserError
from research.hosts.group.log import warn_of_cost
from research.parallel.compiling.excess_traffic import SMALL_STEP
from research.parallel.dimensions.execution import keeps_its_mesh, run
from research.parallel.dimensions.proof import as_steps
from research.parallel.dimensions.rules import Atom
from research.parallel.dimensions.steps import Part, Program
from research.parallel.dimensions.work import work_of
from research.parallel.jaxprs.graph import Graph, needed_for, variables
from research.parallel.jaxprs.rewriting import is_float, place_of, shape_of
from research.parallel.library.losses.trees import names_of
from research.parallel.local_steps.dataflow import Dataflow, as_sources
from research.parallel.local_steps.statistics import Kind, Statistic, Statistics
from research.parallel.local_steps.terms import CASTS
from research.parallel.microbatches.rows import row_axes
from research.parallel.spmd.layout import path_text

MEAN = Statistic(Kind.SUM, power=0)
UNKNOWN = Statistic(Kind.UNKNOWN)
FLAGS = {
    **dict.fromkeys(("is_finite", "and", "reduce_and"), Kind.MIN),
    **dict.fromkeys(("ne", "or", "reduce_or"), Kind.MAX),  # `isnan(x)` is `x != x`
}
"""For the last primitive of a flag, whether it must hold for all gradients, or for any."""
ON_THE_MESH = Part(size=1, count=1, rows=None, keeps_own_mesh=False)
"""Runs equations under the current mesh, although they were traced for one device."""


class Twins(NamedTuple):
    """The traces of a step for two batch sizes."""

    flow: Dataflow
    twin: Dataflow
    growth: float
    """The number of the twin's examples for each one of the `flow`. Below 1, it is a replica's."""


class MaskedMean:
    """A sum that a `program` divides by its `count`, or by a `divisor` like `maximum(count, 1)`."""

    def __init__(self, program: Jaxpr, divisor: Var):
        self.count = _without_floor(program, divisor)
        self._of_count = program_for(program, [self.count], [divisor])

    def divisor(self, count: jax.Array) -> jax.Array:
        """Returns the divisor of a batch with this `count`."""
        [divisor] = run(self._of_count, [count.astype(shape_of(self.count).dtype)], ON_THE_MESH)
        return divisor

    def numerator(self, mean: jax.Array, count: jax.Array) -> jax.Array:
        """Returns the sum behind the `mean` of a batch. The mean of no targets may be NaN."""
        mean = mean.astype(jnp.promote_types(mean.dtype, jnp.float32))
        return jnp.where((count == 0) & jnp.isnan(mean), 0, mean * self.divisor(count))


class _Value(NamedTuple):
    """A value of the whole batch. Unless its kind is UNKNOWN, the replicas' values give it."""

    atom: Atom
    statistic: Statistic
    axis: int | None = None
    """The axis along which its rows are joined."""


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
        self.twins = twins
        self._numbers = outputs
        self._axes = axes
        self._known = {whole.program.invars[number]: number for number in known}
        self.statistics: Statistics | None = None
        if twins is not None:
            programs = twins.flow.program, twins.twin.program
            given = [twins.flow.program.invars[number] for number in known]
            counts = computable(twins.flow.program, given)
            self.statistics = Statistics(*programs, twins.growth, counts)
        self.losses: list[Statistic] = self.statistics.losses if self.statistics else []
        """The statistics of the step's losses, as far as they are known."""
        self._outputs = [*map(self._output, outputs)]

    def _output(self, number: int) -> _Value:
        flow = self._whole
        atom = flow.program.outvars[number]
        batch = as_sources(self._axes)
        reads_batch = flow.sources[number] & batch
        reads_gradient = flow.sources[number] & flow.gradient
        value = _Value(atom, UNKNOWN)
        if self.twins is not None and self.statistics is not None:
            first, second, _ = self.twins
            axes = row_axes(first.program.outvars[number], second.program.outvars[number])
            if len(axes) == 1 and (reads_gradient or not reads_batch):
                return _Value(atom, Statistic(Kind.ROWS), axes[0])
            value = self._value(atom, self.statistics.outputs[number], axes)

        if reads_gradient and (not reads_batch or value.statistic.kind is Kind.UNKNOWN):
            if shape_of(atom).dtype == jnp.bool:
                return _Value(atom, Statistic(_kind_of_flag(flow.program, atom) or Kind.UNKNOWN))
            # A loss after an update follows a gradient, but its formulas are those of any loss.
            if not reads_batch or flow.direct_sources[number] & (batch | flow.gradient):
                return _Value(atom, MEAN)
        if value.statistic.kind is not Kind.UNKNOWN:
            return value
        if not reads_batch:
            return self._value(atom, Statistic(Kind.SHARED), ())
        # Without statistics, a result that follows only from losses counts as a loss.
        is_loss = not self.losses and not flow.direct_sources[number] & batch
        return _Value(atom, MEAN) if is_loss else value

    def _value(self, atom: Atom, statistic: Statistic, axes: tuple[int, ...]) -> _Value:
        """Returns the kind SHARED for a value of which one copy will do, such as a key."""
        # A replica's BatchNorm is a part of its model, but `outputs.var()` needs the whole mean.
        if statistic.mixed_at.difference(*(loss.mixed_at for loss in self.losses)):
            return _Value(atom, UNKNOWN)
        if axes:
            if len(axes) > 1 or statistic.power or statistic.is_reordered:
                return _Value(atom, UNKNOWN)
            return _Value(atom, Statistic(Kind.ROWS), axes[0])
        if statistic.kind in (Kind.ZERO, Kind.SHARED):
            kind = Kind.SUM if statistic.power or is_float(atom) else Kind.SHARED
            return _Value(atom, Statistic(kind, statistic.power))
        return _Value(atom, UNKNOWN if statistic.kind is Kind.ROWS else statistic)

    def check_gradients(self) -> None:
        """Raises UserError for a result that follows a gradient, and does not combine."""
        flow = self._whole
        has_mean_loss = any(loss.power != 1 for loss in self.losses)
        for position, output in enumerate(self._outputs):
            sources = flow.sources[self._numbers[position]]
            if not sources & flow.gradient:
                continue
            if output.axis is not None and has_mean_loss and not sources & as_sources(self._axes):
                raise self.refusal(
                    position,
                    "is a gradient by the examples, whose scale differs in a part of the batch: "
                    "compute it outside of the step, or let the loss be a sum",
                )
            if output.statistic.kind is Kind.UNKNOWN and shape_of(output.atom).dtype == jnp.bool:
                raise self.refusal(
                    position,
                    "tests a gradient, of which each replica or client has its own: return the "
                    "number that it tests",
                )

    def is_metric(self, position: int) -> bool:
        """Returns whether the output at this `position` differs by batch. A counter does not."""
        atom, statistic, _ = self._outputs[position]
        is_key = jnp.issubdtype(shape_of(atom).dtype, jax.dtypes.prng_key)
        return not is_key and statistic.kind is not Kind.SHARED

    def is_total(self, position: int) -> bool:
        """Returns whether the output at this `position` is a sum or a count over the examples."""
        statistic = self._outputs[position].statistic
        return statistic.kind is Kind.SUM and statistic.power == 1

    def kind_of(self, position: int) -> Kind:
        """Returns the way in which the output at this `position` depends on the examples."""
        return self._outputs[position].statistic.kind

    def masked_mean(self, position: int) -> MaskedMean | None:
        """Returns the masked mean at this `position`, if it is one, in the twins' `flow`."""
        kind, power, divisor, *_ = self._outputs[position].statistic
        if self.twins is None or kind is not Kind.SUM or power or divisor is None:
            return None
        return MaskedMean(self.twins.flow.program, divisor)

    # For replicas -------------------------------------------------------------------------------

    def check_whole(self) -> None:
        """Raises UserError for a result of the whole batch that the replicas' ones do not give."""
        self.check_gradients()
        steps = self._program_of_ingredients.steps if self._ingredients else []
        if sum(work_of(step.equation) for step in steps) >= SMALL_STEP:
            warn_of_cost(
                "a result of the step is no sum or mean, so each replica may run its network once "
                "more: also return the sums or the rows that it is made of"
            )

    @cached_property
    def _returned(self) -> dict[Var, int]:
        """The positions of the outputs that combine. A loss has a second variable in its mark."""
        equations = self._whole.program.eqns
        marked = {x.outvars[0]: x.invars[0] for x in equations if x.primitive.name == "name"}
        positions: dict[Var, int] = {}
        for position, (atom, statistic, _) in enumerate(self._outputs):
            if isinstance(atom, Var) and statistic.kind is not Kind.UNKNOWN:
                positions |= dict.fromkeys(variables([atom, marked.get(atom, atom)]), position)
        return positions

    @cached_property
    def _ingredients(self) -> dict[Var, _Value]:
        """The last values that combine on the way to the other outputs, if nothing gives them."""
        program = self._whole.program
        sources = Graph.of(program).producers
        is_of_replica = self.twins is not None and self.twins.growth < 1
        paired = self.statistics.variables if self.statistics and is_of_replica else {}
        seen = computable(program, [*self._known, *self._returned])
        ingredients = {}
        for position, output in enumerate(self._outputs):
            waiting = variables([output.atom]) if output.statistic.kind is Kind.UNKNOWN else []
            # The program of the ingredients has no gradients.
            follows_update = self._whole.sources[self._numbers[position]] & self._whole.gradient
            for variable in waiting:  # the list grows
                if variable in seen:
                    continue
                seen.add(variable)
                value = _Value(variable, UNKNOWN)
                if variable in paired and not follows_update:
                    statistic, twin = paired[variable]
                    value = self._value(variable, statistic, row_axes(variable, twin))
                if value.statistic.kind is not Kind.UNKNOWN:
                    ingredients[variable] = value
                elif variable in sources and _is_cheap(sources[variable]):
                    waiting += variables(sources[variable].invars)
                else:
                    raise self._not_of_whole_batch(position)
        return ingredients

    @cached_property
    def _program_of_ingredients(self) -> Program:
        assert self.twins is not None and self.statistics is not None
        twins = [self.statistics.variables[variable].twin for variable in self._ingredients]
        of_replica = self.twins.twin.program
        program = program_for(of_replica, of_replica.invars, twins)
        if keeps_its_mesh(program):
            kinds = [output.statistic.kind for output in self._outputs]
            raise self._not_of_whole_batch(kinds.index(Kind.UNKNOWN))
        return program

    def ingredients(self, arrays: Sequence[jax.Array]) -> list[jax.Array]:
        """Returns the further outputs of a replica whose call has these `arrays`."""
        if not self._ingredients:
            return []
        return [*map(jnp.asarray, run(self._program_of_ingredients, arrays, ON_THE_MESH))]

    def of_whole_batch(
        self, of_replicas: Sequence[jax.Array], inputs: Sequence[jax.Array], alive: jax.Array
    ) -> list[jax.Array]:
        """Returns the outputs for the whole batch.

        `of_replicas` are the outputs and then the `ingredients`, each [replicas, ...]. `inputs` are
        all arrays of the step's call. Only replicas that are `alive` count.
        """
        given = {variable: inputs[number] for variable, number in self._known.items()}
        values = [*self._outputs, *self._ingredients.values()]
        combined = {
            position: self._combined(value, of_replicas[position], given, alive)
            for position, value in enumerate(values)
            if value.statistic.kind is not Kind.UNKNOWN
        }
        positions = {each: n for n, each in enumerate(self._ingredients, len(self._outputs))}
        given |= {each: combined[n] for each, n in (self._returned | positions).items()}
        return [
            combined[position] if position in combined else self._computed(output.atom, given)
            for position, output in enumerate(self._outputs)
        ]

    def _combined(
        self, value: _Value, rows: jax.Array, given: Mapping[Var, jax.Array], alive: jax.Array
    ) -> jax.Array:
        _, statistic, axis = value
        if axis is not None:
            return jax.lax.collapse(jnp.moveaxis(rows, 0, axis), axis, axis + 2)
        if statistic.kind is Kind.SHARED or jnp.issubdtype(rows.dtype, jax.dtypes.prng_key):
            return rows[0]
        is_counted = alive.reshape(-1, *[1] * (rows.ndim - 1))
        if statistic.kind in (Kind.MAX, Kind.MIN):
            counted = jnp.where(is_counted, rows, rows[alive.argmax()])
            return counted.max(axis=0) if statistic.kind is Kind.MAX else counted.min(axis=0)
        if statistic.power == 1:
            return jnp.sum(rows, axis=0, dtype=rows.dtype, where=is_counted)
        if statistic.divisor is None:
            return jnp.mean(rows, axis=0, where=is_counted) * len(rows) ** statistic.power

        mean = MaskedMean(self._whole.program, statistic.divisor)
        counts = self._counts_of_replicas(mean.count, given, len(rows))
        total = jnp.sum(jax.vmap(mean.numerator)(rows, counts), axis=0, where=is_counted)
        count = jnp.sum(counts, where=alive)
        return jnp.where(count == 0, rows[0], total / mean.divisor(count)).astype(rows.dtype)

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
            return share_of(self._computed(count, repeated), replicas)

        return jax.lax.map(of_replica, jnp.arange(replicas))

    def _computed(self, atom: Atom, given: Mapping[Var, jax.Array]) -> jax.Array:
        """Returns a value of the whole batch that follows from the `given` ones."""
        program = program_for(self._whole.program, [*given], [atom])
        [value] = run(program, [*given.values()], ON_THE_MESH)
        return value

    def _not_of_whole_batch(self, position: int) -> UserError:
        return self.refusal(
            position,
            "is no sum, mean or extreme over the examples, so the replicas cannot compute it for "
            "the whole batch: return the sums or the rows that it is made of, and compute it after "
            "the step",
        )

    def refusal(self, position: int, problem: str) -> UserError:
        """Returns the error for the output at this `position`, with its name and its line."""
        path, _ = jax.tree.leaves_with_path(self._whole.results)[self._numbers[position]]
        atom = self._outputs[position].atom
        places = (place_of(each) for each in self._whole.program.eqns if atom in each.outvars)
        name = path_text(names_of(path[1:]))
        return UserError(f"the step's result `{name}` {problem}").at(next(places, None))


def _kind_of_flag(program: Jaxpr, flag: Atom) -> Kind | None:
    """Returns MIN for a bool that says "all", MAX for one that says "any", and else None."""
    equation = next((each for each in program.eqns if flag in each.outvars), None)
    if equation is None or not isinstance(flag, Var):
        return None
    name = equation.primitive.name
    if name == "jit":
        body = equation.params["jaxpr"]
        return _kind_of_flag(body, body.outvars[equation.outvars.index(flag)])
    if name == "not":
        kind = _kind_of_flag(program, equation.invars[0])
        return kind and (Kind.MAX if kind is Kind.MIN else Kind.MIN)
    return FLAGS.get(name)


def _without_floor(program: Jaxpr, divisor: Var) -> Var:
    equation = next((each for each in program.eqns if divisor in each.outvars), None)
    if equation is None or equation.primitive.name not in (*CASTS, "max", "add"):
        return divisor
    operands = variables(equation.invars)
    return _without_floor(program, operands[0]) if len(operands) == 1 else divisor


def share_of(count: jax.Array, copies: int) -> jax.Array:
    """Returns the count of some examples, given that of so many `copies` of them."""
    return count // copies if jnp.issubdtype(count.dtype, jnp.integer) else count / copies


def _is_cheap(equation: JaxprEqn) -> bool:
    return not equation.effects and work_of(equation) == 0


def computable(program: Jaxpr, given: Iterable[Var]) -> set[Var]:
    """Returns the variables that follow from the `given` ones without a matmul."""
    computable = {*given, *program.constvars}
    for equation in program.eqns:
        if computable.issuperset(variables(equation.invars)) and _is_cheap(equation):
            computable.update(equation.outvars)
    return computable


def program_for(program: Jaxpr, inputs: Sequence[Var], outputs: Sequence[Atom]) -> Program:
    """Returns the part of a `program` that computes some `outputs` from other variables."""
    given = {*inputs}
    equations = needed_for([x for x in program.eqns if not given.issuperset(x.outvars)], outputs)
    steps = as_steps(program.replace(invars=[*inputs], outvars=[*outputs], eqns=equations))
    assert steps is not None
    return steps
