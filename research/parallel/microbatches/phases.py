"""Sorts the equations of a function into three phases, by what the table of dimensions proves.

    advantage = r - mean(r)             before   `mean(r)`: once, as traced; every part reads it
    z         = tanh(x @ w)             parts    on the rows of a microbatch
    total     = sum(z * advantage)      parts    their sums are added
    loss      = total + clip_loss(z)    after    once, as traced; z is assembled from its rows

All that does not depend on the weights could run before the parts. So statistics of the data, mixup
and any random draw need no proof. They run in the parts only to save memory.
"""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace

import jax.numpy as jnp
from jax.extend.core import JaxprEqn, Var

from research.parallel.dimensions.proof import Options, Proof
from research.parallel.dimensions.rules import Atom, Reduction, shape
from research.parallel.dimensions.sorted_rows import filled_with, orders_in
from research.parallel.dimensions.splits import Split
from research.parallel.dimensions.steps import (
    Fact,
    Late,
    Program,
    Step,
    Value,
    all_steps,
    whole_program,
)
from research.parallel.dimensions.work import work_of
from research.parallel.jaxprs.graph import variables
from research.parallel.jaxprs.primitives import CALLS, CUSTOM
from research.parallel.microbatches.own_draws import draws_in
from research.parallel.microbatches.tracing import Traced

STARTS_A_NETWORK = "conv_general_dilated", "dot_general", "gather", "scan", *CALLS, *CUSTOM


@dataclass(frozen=True)
class Plan:
    """The three programs of a function."""

    traced: Traced
    count: int
    """The number of rows. These are the examples, unless the network runs on groups of them."""
    before: Program
    """The program from the arguments to the further inputs of `parts`."""
    parts: Program
    """The program of one part. It returns the *shares*: the part's rows, sums and extremes."""
    after: Program
    """The program from the arguments and the combined shares to the function's results."""
    averaged: frozenset[Var] = frozenset()
    """The shares that count as their mean over the parts."""
    alone_from: JaxprEqn | None = None
    """The first equation that each microbatch computes as if it were the batch, if there is one."""


class Phases:
    """Proves the equations of a function one after another, and then builds its `Plan`."""

    def __init__(self, traced: Traced, options: Options):
        self.traced = traced
        self.proof = Proof(options, dict(traced.constants))
        if shape(traced.batch[0])[0] == options.count:
            self.proof.facts.update(dict.fromkeys(traced.batch, Split(0)))
        self.steps: list[Step] = []
        """The steps of the function's equations, from which `after` takes its own."""
        self.shares: set[Var] = set()
        """The variables that `after` takes from the parts if it needs them."""
        self.trained = {*traced.weights}
        """The variables that depend on the weights."""
        self.of_batch = {*traced.batch}
        self.of_data = {*traced.batch}
        """The variables that depend on the batch or on a random draw."""
        self._costly: set[Var] = set()  # they follow a matmul, as the outputs of a teacher do

    def add(self, equation: JaxprEqn, steps: Sequence[Step] | None = None) -> None:
        """Adds an equation, as these `steps` if they are proven already."""
        for step in self.prove(equation) if steps is None else steps:
            self.proof.add([step])
            self.record(equation, step)
            if step.is_divided or (not step.is_late and _adds_gradient(step)):
                self.shares.update(
                    result
                    for result, form in zip(step.equation.outvars, step.results, strict=True)
                    if (result in self.trained or result in self._costly) and not orders_in([form])
                )

    def record(self, equation: JaxprEqn, step: Step) -> None:
        """Notes a step of `equation`, and what its results depend on."""
        self.steps.append(step)
        operands = variables(equation.invars)
        for group, is_source in (
            (self.trained, False),
            (self.of_batch, False),
            (self.of_data, bool(draws_in([equation]))),
            (self._costly, work_of(equation) > 0),
        ):
            if is_source or not group.isdisjoint(operands):
                group.update(step.equation.outvars)

    def prove(self, equation: JaxprEqn) -> list[Step]:
        """Returns the steps of the next equation."""
        facts = [*map(self.proof.fact, equation.invars)]
        # A sum without weights is known before the parts.
        known = [
            None if isinstance(fact, Reduction) and atom not in self.trained else fact
            for atom, fact in zip(equation.invars, facts, strict=True)
        ]
        steps = self._first_steps(equation, known) or self.proof.prove(equation, known)
        if _has_late(steps) and known != facts:  # a sort by expert needs the part's own counts
            with_shares = self.proof.prove(equation, facts)
            steps = steps if _has_late(with_shares) else with_shares

        operands = variables(equation.invars)
        if not self.trained.isdisjoint(operands):
            return steps
        is_costly = work_of(equation) > 0 or not self._costly.isdisjoint(operands)
        sorts_data = orders_in(steps[0].results) and not is_costly
        if steps[0].is_late or sorts_data or (steps[0].is_half and not is_costly):
            return [Step.whole(equation)]
        if steps[0].is_half:  # the late results of a teacher's scan, if anything reads them
            early = {*steps[0].equation.outvars}
            results = [Var(v.aval) if v in early else v for v in equation.outvars]
            return [steps[0], Step.whole(equation.replace(outvars=results))]
        return steps

    def _first_steps(self, equation: JaxprEqn, facts: Sequence[Fact]) -> list[Step]:
        """Starts the parts where whole data meet weights, as after mixup or in a generator of
        noise. This choice changes only the cost."""
        if equation.primitive.name not in STARTS_A_NETWORK or any(facts):
            return []
        splits = [*map(self._rows_of_data, equation.invars)]
        if not any(splits) or not any(map(self.is_weight, equation.invars)):
            return []
        steps = self.proof.prove(equation, splits)
        has_rows = any(isinstance(form, Split) for form in steps[0].results)
        return steps if has_rows and not steps[0].is_late else []

    def _rows_of_data(self, atom: Atom) -> Split | None:
        count = self.proof.options.count
        if not isinstance(atom, Var) or atom not in self.of_data or atom in self.trained:
            return None
        dtype = atom.aval.dtype  # type: ignore[attr-defined]
        if not jnp.issubdtype(dtype, jnp.number) or dtype == jnp.uint32:  # keys
            return None
        sizes = shape(atom)
        if atom not in self.of_batch:  # noise of another size may belong to the weights
            return Split(0) if sizes[:1] == (count,) else None
        if count in sizes:
            return Split(sizes.index(count))
        has_rows = bool(sizes) and sizes[0] > 0 and sizes[0] % count == 0
        return Split(0, sizes[0] // count) if has_rows else None

    def is_weight(self, atom: Atom) -> bool:
        """Returns whether a variable is a whole weight of the network, trained or frozen."""
        if not isinstance(atom, Var) or self.proof.fact(atom) is not None:
            return False
        if atom in self.trained:
            return atom not in self.of_batch and len(shape(atom)) > 0
        return atom not in self.of_data and len(shape(atom)) > 1

    def plan(self, also_prints: Sequence[Step] = ()) -> Plan:
        """Returns the plan for the equations so far. The parts also run `also_prints`."""
        traced = self.traced
        after = whole_program(
            self.steps,
            traced.outputs,
            traced.constants,
            is_given=lambda _, value: value.atom in self.shares,
            must_run=lambda step: step.prints and not step.is_divided and not step.function,
        )
        shares = [Value(v, self.proof.fact(v)) for v, _ in after.inputs if v in self.shares]
        after = replace(after, inputs=_whole([*traced.inputs, *(v for v, _ in shares)]))

        printing = {*map(id, also_prints)}
        parts = self.proof.program(
            shares,
            must_run=lambda step: id(step) in printing or (step.is_divided and step.prints),
            early={*self.proof.facts} - self.trained,
            of_batch=self.of_batch,
        )
        given = [
            value
            for value in parts.inputs
            if value.atom not in traced.weights
            and (value.form is not None or value.atom not in traced.others)
        ]
        parts = replace(parts, inputs=[*_whole([*traced.weights, *traced.others]), *given])

        before = whole_program(
            [*map(Step.whole, traced.equations)],
            [value.atom for value in given],
            traced.constants,
            is_given=lambda step, value: False,
        )
        before = replace(before, inputs=_whole(traced.inputs))
        return Plan(traced, self.proof.options.count, before, parts, after)

    def layers_in(self, program: Program) -> list[Step]:
        """Returns the steps of a program that multiply data by weights."""
        return [
            step
            for step in program.steps
            if any(map(self.is_weight, step.equation.invars))
            and not self.of_data.isdisjoint(variables(step.equation.invars))
            and work_of_step(step) > 0
        ]


def _whole(atoms: Iterable[Atom]) -> list[Value]:
    return [Value(atom, None) for atom in atoms]


def _has_late(steps: Sequence[Step]) -> bool:
    return any(isinstance(fact, Late) for step in steps for fact in step.results)


def _adds_gradient(step: Step) -> bool:
    """Returns whether a `custom_vjp` adds a gradient whatever its cotangent is, as for an auxiliary
    loss. That must happen once, so it cannot run both in the parts and after them."""
    calls = (
        each for each in all_steps([step]) if each.equation.primitive.name == "custom_vjp_call"
    )
    constants = (value for call in calls for body in call.bodies[2:] for value in body.selections)
    return any(form is Reduction.SUM and filled_with(atom, {}) != 0 for atom, form in constants)


def work_of_step(step: Step) -> int:
    """Returns the same as `work_of`, also for a half of a call."""
    if not step.is_half:
        return work_of(step.equation)
    return step.equation.params.get("length", 1) * sum(map(work_of_step, step.bodies[0].steps))
