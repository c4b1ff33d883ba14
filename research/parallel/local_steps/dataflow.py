"""Reads from one trace of a step what each of its results is computed from.

In this trace, a loss runs forward only, and its gradient is a source of its own:

    loss, gradient = research.value_and_grad(f)(w)      loss       ← w and the batch
    moment = 0.9 * moment + gradient                    new moment ← moment and the gradient
    w = w - rate * moment                               new w      ← w, moment and the gradient

A primitive that the walk does not know may give each of its results all of its operands. So a
result cannot depend on an input that is not among its sources.
"""

from collections import defaultdict
from collections.abc import Callable, Hashable, Iterable, Iterator
from dataclasses import dataclass, field
from functools import cached_property, partial, reduce
from operator import or_
from typing import NamedTuple

import jax
import jax.numpy as jnp
from jax.ad_checkpoint import checkpoint_name
from jax.extend.core import Jaxpr, JaxprEqn, Var, get_opaque_trace_state

from research.base import Tree
from research.errors import place_of_caller
from research.parallel.dimensions.rules import shape
from research.parallel.jaxprs.graph import follow_sources
from research.parallel.jaxprs.primitives import WITH_BODIES
from research.parallel.jaxprs.rewriting import is_float
from research.parallel.jaxprs.tracing import abstract_value
from research.parallel.library.checking.comparison import Call
from research.parallel.library.whole_steps.mesh_step import Flat
from research.parallel.local_steps.terms import TermsOfStep, Value
from research.parallel.steps.gradient import DIFFERENTIATE, Objective
from research.parallel.steps.lifting import Origin
from research.parallel.steps.survey import follow_origins, trace_step

Sources = int
"""A set of inputs, in which bit n stands for input n. Sets of Python would be slow: after a clip by
the global norm, thousands of arrays depend on thousands of inputs."""

LOSS = "loss of the step"
"""The `checkpoint_name` of each loss in the trace."""
GRADIENT = "gradient of the step"


def as_sources(numbers: Iterable[int]) -> Sources:
    """Returns the set of the inputs with these `numbers`."""
    return _joined(1 << number for number in numbers)


def numbers_in(sources: Sources) -> Iterator[int]:
    """Yields the numbers of the inputs in a set."""
    while sources:
        lowest = sources & -sources
        yield lowest.bit_length() - 1
        sources ^= lowest


@dataclass
class Differentiated:
    """An array at which a gradient is taken. A step may reach that line several times."""

    shape: jax.ShapeDtypeStruct
    sources: list[Sources] = field(default_factory=list)
    values: list[Value] = field(default_factory=list)


@dataclass
class Cut:
    """A call of `research.value_and_grad`, at which an algorithm can change the gradient."""

    place: str | None
    """The user's file and line."""
    weights: list[Differentiated]
    runs_once: bool = True
    """Whether the step calls it once, outside of any loop, branch or other transformation."""


class CutKey(NamedTuple):
    """Identifies one call of `research.value_and_grad` across all traces of a step."""

    place: str | None
    form: Hashable

    @classmethod
    def of(cls, weights: Tree) -> "CutKey":
        """Returns the key of the running call."""
        leaves, structure = jax.tree.flatten(weights)
        return cls(place_of_caller(), (structure, *map(jnp.shape, leaves)))


class Dataflow:
    """The trace of a `step` for the shapes of a `call`. Inputs and outputs are numbered leaves."""

    def __init__(self, step: Callable[[Call], Tree], call: Flat):
        self.cuts: dict[CutKey, Cut] = {}

        def forward(call: Call) -> Tree:
            with DIFFERENTIATE(partial(self._forward, get_opaque_trace_state())):
                return step(call)

        traced, self.results = trace_step(forward, call, differentiate=None)
        self.program: Jaxpr = traced

        count = len(call.leaves)
        self.gradient: Sources = 1 << count
        """The source that stands for all gradients."""
        self.key_data: Sources = 0
        """The inputs from which the step makes random keys, as from `jax.random.PRNGKey`'s."""
        self.draws: dict[JaxprEqn, Sources] = defaultdict(int)
        """The sources of each draw of random numbers."""
        self._inputs = [1 << number for number in range(count)]
        self._marked: dict[str, list[Sources]] = defaultdict(list)
        self.sources = self.walk(self._of_equation)
        """The sources of each output."""
        self.direct_sources = self.walk(self._outside_of_losses)
        """The sources that reach each output, other than by a loss or by a test for NaN."""

        origins = follow_origins(self.program, [Origin(0, n) for n in range(count)], {})
        self.origins = [origin and origin.leaf for origin in origins]
        """For each output, the input of which it looks like an update, or None."""
        terms = TermsOfStep(self.program)
        self.values = terms.outputs
        """The terms of each output."""
        for number, cut in enumerate(self.cuts.values()):
            for position, array in enumerate(cut.weights):
                array.sources = [*self._marked[_mark(number, position)]]
                array.values = terms.marked[_mark(number, position)]

    def walk(self, rule: Callable[[JaxprEqn, Var, Sources], Sources]) -> list[Sources]:
        """Returns the sources of all outputs, if the `rule` gives those of each result."""
        return follow_sources(
            self.program, self._inputs, 0, rule, calls=WITH_BODIES, counts_decisions=True
        )

    def running_cut(self, weights: Tree) -> CutKey:
        """Returns the cut that a later trace has reached. A step from an installed package has no
        line of the user's, so its place is that of its call, which changes."""
        key = CutKey.of(weights)
        return key if key in self.cuts else next(cut for cut in self.cuts if cut.form == key.form)

    @cached_property
    def smooth_sources(self) -> list[Sources]:
        """The direct sources that reach each output through floats, and so by no comparison."""

        def rule(equation: JaxprEqn, result: Var, operands: Sources) -> Sources:
            is_smooth = any(map(is_float, equation.outvars))
            return self._outside_of_losses(equation, result, operands) if is_smooth else 0

        return self.walk(rule)

    def meeting_in_losses(self, batch: Sources) -> Sources:
        """Returns the inputs that reach a loss through an array that also follows the `batch`. A
        scalar does not count."""
        shift = self.gradient.bit_length()  # the higher bits are the inputs that have met the batch
        losses = []

        def rule(equation: JaxprEqn, result: Var, operands: Sources) -> Sources:
            if equation.primitive.name == "name" and equation.params["name"] == LOSS:
                losses.append(operands)
            if operands & batch and any(map(shape, equation.outvars)):
                return operands | (operands & (self.gradient - 1)) << shift
            return operands

        self.walk(rule)
        return _joined(losses) >> shift

    def _forward(self, trace_of_step: object, objective: Objective, weights: Tree) -> Tree:
        """Is the `Differentiate` of this trace."""
        key = CutKey.of(weights)
        is_new = key not in self.cuts
        leaves = jax.tree.leaves(weights)
        arrays = [Differentiated(abstract_value(leaf)) for leaf in leaves]
        cut = self.cuts.setdefault(key, Cut(place_of_caller(), arrays))
        cut.runs_once = is_new and get_opaque_trace_state() == trace_of_step
        for position, weight in enumerate(leaves):
            checkpoint_name(weight, _mark([*self.cuts].index(key), position))
        with DIFFERENTIATE(None):
            loss, aux = objective(weights)
        gradients = jax.tree.map(lambda w: checkpoint_name(jnp.zeros_like(w), GRADIENT), weights)
        return (checkpoint_name(loss, LOSS), aux), gradients

    def _of_equation(self, equation: JaxprEqn, result: Var, operands: Sources) -> Sources:
        name = equation.primitive.name
        if name == "name" and equation.params["name"] == GRADIENT:
            return self.gradient
        if name == "random_wrap":
            self.key_data |= operands
        if name == "random_bits":
            self.draws[equation] |= operands
        if equation.effects or name == "pure_callback":  # a ref, or Python, may remember anything
            return 2 * self.gradient - 1
        return operands

    def _outside_of_losses(self, equation: JaxprEqn, result: Var, operands: Sources) -> Sources:
        name = equation.primitive.name
        is_nan_test = name == "ne" and equation.invars[0] is equation.invars[1]
        if name == "is_finite" or is_nan_test:  # a guard against NaN reads the whole state
            return 0
        if name != "name":
            return operands
        self._marked[equation.params["name"]].append(operands)
        return {LOSS: 0, GRADIENT: self.gradient}.get(equation.params["name"], operands)


def _mark(cut: int, position: int) -> str:
    return f"weight {position} of gradient {cut}"


def _joined(sets: Iterable[Sources]) -> Sources:
    return reduce(or_, sets, 0)
