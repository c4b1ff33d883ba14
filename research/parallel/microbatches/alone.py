"""Lets each microbatch compute by itself what no proof covers, as if it were the whole batch.

    h = x @ w1                          proven
    h = (h - h.mean(0)) / h.std(0)      alone: BatchNorm, an expert's capacity, an unknown kernel
    z = h @ w2                          alone, as is all that follows in the network
    loss = clip_loss(z)                 proven, or after the parts: z has its rows again

Such lines may take sizes from their arrays, as a capacity does. So their equations come from a
second trace, the *twin*, for the size of a microbatch. The n-th equation with some primitive in one
trace stands for the n-th in the other, if both traces have equally many.

Integers that follow from row numbers, such as `positions + length * arange(n)`, may index these
rows. So the twin computes them from its own numbers. A value leaves the twin only where the place
of its rows is known.

The results then differ from those of the whole batch, so the caller warns.
"""

from collections import defaultdict
from collections.abc import Container, Sequence
from dataclasses import replace
from functools import partial

import jax
import jax.numpy as jnp
import numpy as np
from jax.extend.core import JaxprEqn, Literal, Var, jaxprs_in_params
from jax.extend.core.primitives import copy_p

from research.parallel.dimensions.proof import Options, Proof
from research.parallel.dimensions.propagation import Places, Propagation, Splits, splits_of
from research.parallel.dimensions.rules import Atom, Reduction, rule_of, shape
from research.parallel.dimensions.sorted_rows import filled_with
from research.parallel.dimensions.splits import Split
from research.parallel.dimensions.steps import Fact, Late, Part, Step, Value
from research.parallel.jaxprs.graph import variables
from research.parallel.jaxprs.rewriting import is_float, shape_of
from research.parallel.microbatches.growth import Growth, growth_of_results
from research.parallel.microbatches.own_draws import draws_in, with_own_draws
from research.parallel.microbatches.phases import Phases, Plan
from research.parallel.microbatches.tracing import Traced


class Alone:
    """Adds the equations of a function to its `phases`, and takes some of them from the `twin`.

    These are the unproven ones among those that compute the variables of the `network`, and all
    that follow there.
    """

    def __init__(self, phases: Phases, twin: Traced, network: Container[Var]):
        self._phases = phases
        self._twin = twin
        self._network = network
        self._count = phases.proof.options.count
        self._size = shape(twin.batch[0])[0]
        equations = phases.traced.equations
        if not twin.outputs:  # it ends where the loss has refused a microbatch
            equations = equations[: len(twin.equations)]
        self._positions = _positions_in_twin(equations, twin.equations)
        """The position of each equation's twin, by the equation's `id`."""
        self._originals = {
            self._positions[id(equation)]: equation
            for equation in phases.traced.equations
            if id(equation) in self._positions
        }
        self._twin_steps: list[Step] = []
        self._first: JaxprEqn | None = None
        self._alone: set[Var] = set()
        self._only_in_twin: set[Var] = set()  # such as the scores of all pairs
        self._averaged: set[Var] = set()
        self._prints: list[Step] = []
        self._need_whole_batch: set[Var] = set()
        """The variables of the twin for which a microbatch has no right value."""
        self._numbered = {variable for variable in phases.traced.constants if _is_integer(variable)}
        """The values that may follow from the numbers of the rows, or from their count."""
        self._propagation = Propagation(self._count)
        self._places: Places = {}
        """The places of rows that the proof lacks: in whole data, or beside an expert's slots."""
        self._unplaced: dict[Var, int] = {}
        """The length of the axis of each value in the twin whose rows have an unknown order."""

    def plan(self) -> Plan | None:
        """Returns the plan, or None if a microbatch would need more than its own rows."""
        phases = self._phases
        phases.proof.constants.update(self._twin.constants)
        for variable, twin in zip(phases.traced.inputs, self._twin.inputs, strict=True):
            self._link(Value(variable, phases.proof.fact(variable)), Value(twin, None))
        for equation in phases.traced.equations:
            if self._compares_unplaced_rows(equation):
                return None
            steps = phases.prove(equation)
            if self._runs_alone(equation, steps):
                self._add_alone(equation, steps)
            else:
                phases.add(equation, steps)
                self._offer(equation)
        plan = phases.plan(also_prints=self._prints)
        computed = {result for step in plan.parts.steps for result in step.equation.outvars}
        if not self._need_whole_batch.isdisjoint(computed):
            return None
        return replace(plan, averaged=frozenset(self._averaged), alone_from=self._first)

    def _compares_unplaced_rows(self, equation: JaxprEqn) -> bool:
        """Returns whether an equation after the network needs rows that cannot be assembled. It can
        stay in the twin if it treats each entry of their axis alone, or only reduces them."""
        lengths = [self._unplaced[v] for v in variables(equation.invars) if v in self._unplaced]
        may_mix = any(result in self._network for result in equation.outvars)
        if not lengths or may_mix or equation.primitive.name == "reshape":
            return False
        twin = self._twin_of(equation)
        if twin is None:
            return True
        facts = [
            Split(axes[0])
            if (axes := _differing_axes(atom, own))
            else self._phases.proof.fact(atom)
            for atom, own in zip(equation.invars, twin.invars, strict=True)
        ]
        return any(step.is_late for step in Proof(Options(lengths[0])).prove(equation, facts))

    def _runs_alone(self, equation: JaxprEqn, steps: Sequence[Step]) -> bool:
        operands = variables(equation.invars)
        if not self._only_in_twin.isdisjoint(operands):
            return True
        if not any(result in self._network for result in equation.outvars):
            return False
        late_results = steps[-1].equation.outvars if steps[-1].is_late else []
        is_needed_late = any(result in self._network for result in late_results)
        return is_needed_late or not self._alone.isdisjoint(operands)

    def _add_alone(self, equation: JaxprEqn, steps: Sequence[Step]) -> None:
        causes = (fact.cause for fact in steps[-1].results if isinstance(fact, Late))
        self._first = self._first or next(causes, equation)
        late = Late(self._first)
        twin = self._twin_of(equation)
        self._add_twin_up_to(equation)
        facts = self._facts(equation, twin, late) if twin else [late] * len(equation.outvars)
        if twin and not twin.outvars:
            self._prints.append(self._twin_steps[self._positions[id(equation)]])

        phases = self._phases
        phases.record(equation, replace(Step.whole(equation, late), function=_unchanged))
        phases.trained.update(equation.outvars)
        self._alone.update(equation.outvars)
        for number, (result, fact) in enumerate(zip(equation.outvars, facts, strict=True)):
            phases.proof.facts[result] = fact
            if twin is None or (fact is late and _differing_axes(result, twin.outvars[number])):
                self._only_in_twin.add(result)
                self._follow_in_twin(equation, twin, number)
            elif fact is not late:
                self._link(Value(twin.outvars[number], None), Value(result, fact))
                phases.shares.add(result)

    def _follow_in_twin(self, equation: JaxprEqn, twin: JaxprEqn | None, number: int) -> None:
        """Notes what is known of the rows of result `number`, which stays in the twin."""
        result = equation.outvars[number]
        if split := self._propagated(equation)[number]:
            self._places[result] = split
        if twin and (axis := self._axis_of_rows(result, twin.outvars[number])) is not None:
            self._unplaced[result] = shape(result)[axis]

    def _facts(self, equation: JaxprEqn, twin: JaxprEqn, late: Late) -> list[Fact]:
        """Returns what the results of the twin count as. A formula of sums stays `late`: the
        equations after the parts compute it from the sums of all microbatches."""
        reads_rows = any(map(_differing_axes, equation.invars, twin.invars))
        facts: list[Fact] = []
        for number, (result, own) in enumerate(zip(equation.outvars, twin.outvars, strict=True)):
            if _differing_axes(result, own):
                facts.append(self._rows_of(equation, twin, number) or late)
            elif not reads_rows:
                facts.append(late)
            elif reduction := self._reduction(equation, twin, number):
                facts.append(reduction)
            else:
                self._averaged.add(result)
                facts.append(Reduction.SUM)
        return facts

    def _axis_of_rows(self, variable: Var, twin: Var) -> int | None:
        """Returns the one axis whose length is in proportion to the examples, in both traces."""
        axes = _differing_axes(variable, twin)
        if len(axes) != 1:
            return None
        length = shape(variable)[axes[0]]
        is_proportional = length * self._size == shape(twin)[axes[0]] * self._count
        return axes[0] if is_proportional and length % self._count == 0 else None

    def _rows_of(self, equation: JaxprEqn, twin: JaxprEqn, number: int) -> Split | None:
        """Returns where result `number` has the examples, if that is known. An axis with several
        entries for each example may have them one after another, or in turns."""
        result = equation.outvars[number]
        axis = self._axis_of_rows(result, twin.outvars[number])
        if axis is None:
            return None
        if shape(result)[axis] == self._count:
            return Split(axis)
        split = self._propagated(equation)[number]
        return split if split and split.axis == axis else None

    def _propagated(self, equation: JaxprEqn) -> Splits:
        facts = map(self._phases.proof.fact, equation.invars)
        pairs = zip(facts, splits_of(equation.invars, self._places), strict=True)
        operands = [fact if type(fact) is Split else place for fact, place in pairs]
        return self._propagation.results(equation, operands)

    def _reduction(self, equation: JaxprEqn, twin: JaxprEqn, number: int) -> Reduction | None:
        """Returns the reduction over the examples that a result is, or None for any other."""
        if rule := rule_of(equation):
            reductions = {
                factor.reduction
                for dimensions, atom, own in zip(
                    rule.operands, equation.invars, twin.invars, strict=True
                )
                for axis in _differing_axes(atom, own)
                for factor in dimensions[axis]
            }
            reduction = reductions.pop() if len(reductions) == 1 else None
            is_allowed = reduction is Reduction.SUM or self._phases.proof.options.allows_extremes
            return reduction if is_allowed else None
        bodies = [[*jaxprs_in_params(each.params)] for each in (twin, equation)]
        if len(bodies[0]) != 1 or len(bodies[0][0].outvars) != len(equation.outvars):
            return None
        # A sum may start from zeros. With any other start, it is a state that each part changes.
        sources = self._phases.proof.sources
        starts = [Growth(int(filled_with(atom, sources) == 0)) for atom in equation.invars]
        starts = [
            Growth() if _differing_axes(atom, own) else start
            for start, atom, own in zip(starts, equation.invars, twin.invars, strict=True)
        ]
        growth = growth_of_results(bodies[0][0], bodies[1][0], starts, of_terms=min)[number]
        return Reduction.SUM if growth and growth.degree > 0 else None

    def _offer(self, equation: JaxprEqn) -> None:
        """Gives the twin the rows of a proven equation's results, in the place of its own."""
        self._add_twin_up_to(equation)
        twin = self._twin_of(equation)
        phases = self._phases
        if self._reads_row_numbers(equation, twin):
            self._numbered.update(result for result in equation.outvars if not is_float(result))
        if twin is None:
            return
        for number, (result, own) in enumerate(zip(equation.outvars, twin.outvars, strict=True)):
            fact = phases.proof.fact(result)
            if (axis := self._axis_of_rows(result, own)) is None:
                continue
            if type(fact) is Split and fact.axis == axis and result not in self._numbered:
                self._link(Value(result, fact), Value(own, None))
            elif fact is None and result in phases.of_data and result not in phases.trained:
                self._offer_whole(result, own, axis, self._rows_of(equation, twin, number))

    def _offer_whole(self, result: Var, own: Var, axis: int, rows: Split | None) -> None:
        """Gives the twin its `rows` of data or noise that are computed for the whole batch."""
        if rows is not None:
            self._places[result] = rows
        elif result in self._phases.of_batch:
            self._need_whole_batch.add(own)
        # Noise belongs to no example yet, so any division of it is right.
        consecutive = Split(axis, shape(result)[axis] // self._count)
        self._link(Value(result, rows or consecutive), Value(own, None))
        if jnp.issubdtype(shape_of(result).dtype, jnp.signedinteger):
            self._need_whole_batch.add(own)  # it may be a permutation of the batch
            self._numbered.add(result)

    def _reads_row_numbers(self, equation: JaxprEqn, twin: JaxprEqn | None) -> bool:
        """Returns whether an equation counts the rows, or reads integers that may do so."""
        if any(_is_integer(v) and v in self._numbered for v in variables(equation.invars)):
            return True
        if twin is None:
            return equation.primitive.name == "iota"
        return _counts_rows(equation, twin)

    def _twin_of(self, equation: JaxprEqn) -> JaxprEqn | None:
        position = self._positions.get(id(equation))
        return None if position is None else self._twin.equations[position]

    def _add_twin_up_to(self, equation: JaxprEqn) -> None:
        """Adds the twin's steps in their order, by which a pipeline tells the layers apart. The
        plan keeps only those that it needs."""
        for position in range(len(self._twin_steps), self._positions.get(id(equation), -1) + 1):
            twin = self._twin.equations[position]
            step = Step.whole(twin)
            if draws_in([twin]):
                draw = partial(_with_own_draws, twin, self._originals.get(position))
                step = replace(step, function=draw)
            self._twin_steps.append(step)
            self._add_step(step)

    def _link(self, source: Value, target: Value) -> None:
        """Hands a value from one trace to the other."""
        assert isinstance(target.atom, Var)
        equation = self._twin.equations[0].replace(
            invars=[source.atom], outvars=[target.atom], primitive=copy_p, params={}, effects=set()
        )
        self._add_step(Step(equation, (source.form,), (target.form,), function=_unchanged))

    def _add_step(self, step: Step) -> None:
        self._phases.proof.add([step])
        self._phases.trained.update(step.equation.outvars)  # nothing of the twin runs before


def _positions_in_twin(whole: Sequence[JaxprEqn], twin: Sequence[JaxprEqn]) -> dict[int, int]:
    """Returns the position of each equation's twin by its `id`. JAX leaves out some reshapes and
    broadcasts for a single example, so only the equations of one kind are counted together."""

    def kind_of(equation: JaxprEqn) -> object:
        atoms = (*equation.invars, *equation.outvars)
        types = tuple((len(shape(atom)), getattr(atom.aval, "dtype", None)) for atom in atoms)
        return equation.primitive, equation.params.get("name"), types

    of_whole = defaultdict(list)
    of_twin = defaultdict(list)
    for equation in whole:
        of_whole[kind_of(equation)].append(id(equation))
    for position, equation in enumerate(twin):
        of_twin[kind_of(equation)].append(position)
    positions: dict[int, int] = {}
    for kind, identities in of_whole.items():
        if len(identities) == len(of_twin[kind]):
            positions.update(zip(identities, of_twin[kind], strict=True))
    return positions


def _differing_axes(atom: Atom, twin: Atom) -> list[int]:
    pairs = enumerate(zip(shape(atom), shape(twin), strict=True))
    return [axis for axis, (whole, own) in pairs if whole != own]


def _is_integer(atom: Atom) -> bool:
    return jnp.issubdtype(shape_of(atom).dtype, jnp.integer)


def _counts_rows(equation: JaxprEqn, twin: JaxprEqn) -> bool:
    """Returns whether an equation or its body has `arange(n)`, or an integer that depends on n."""
    if equation.primitive is not twin.primitive:
        return True
    if equation.primitive.name == "iota":
        axis = equation.params["dimension"]
        return equation.params["shape"][axis : axis + 1] != twin.params["shape"][axis : axis + 1]
    for operand, own in zip(equation.invars, twin.invars, strict=False):
        if not (isinstance(operand, Literal) and isinstance(own, Literal)):
            continue
        if _is_integer(operand) and not np.array_equal(operand.val, own.val):
            return True
    bodies = zip(jaxprs_in_params(equation.params), jaxprs_in_params(twin.params), strict=False)
    return any(any(map(_counts_rows, body.eqns, own.eqns)) for body, own in bodies)


def _unchanged(operands: list[jax.Array], _: Part) -> list[jax.Array]:
    return operands


def _with_own_draws(
    twin: JaxprEqn, original: JaxprEqn | None, operands: list[jax.Array], part: Part
) -> list[jax.Array]:
    assert part.rows is not None
    return with_own_draws(twin, original, operands, part.rows)
