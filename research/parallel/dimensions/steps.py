"""The result of a proof: the steps of a program, with the forms of their operands and results."""

from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from typing import NamedTuple

import jax
from jax.extend.core import JaxprEqn, Var

from research.parallel.dimensions.rules import Atom, shape
from research.parallel.dimensions.splits import Form, Split
from research.parallel.jaxprs.graph import variables
from research.parallel.jaxprs.primitives import CALLS, DRAWS
from research.parallel.jaxprs.rewriting import is_float
from research.parallel.jaxprs.side_effects import has_effect


@dataclass(frozen=True)
class Late:
    """The fact that a value exists only after all parts have run."""

    cause: JaxprEqn = field(compare=False)
    """The first equation on the way to this value that no part can compute."""


Fact = Form | Late


class Value(NamedTuple):
    """A variable in one form. A part may need both all of a variable and its own rows of it."""

    atom: Atom
    form: Fact


@dataclass(frozen=True)
class Part:
    """Some of the `count` rows."""

    size: int
    count: int
    rows: jax.Array | None
    """Their numbers in any order, [size]. A program that does not `needs_rows` may get None."""
    keeps_own_mesh: bool = True
    """Whether equations that a model has traced on a mesh with explicit axes stay on it."""


@dataclass(frozen=True)
class Loop:
    """The numbers of a scan's operands that are the same in every iteration, and are carried."""

    fixed: int
    carried: int


@dataclass(frozen=True)
class Step:
    """An equation that reads its operands and writes its results in certain forms."""

    equation: JaxprEqn
    operands: tuple[Fact, ...]
    results: tuple[Fact, ...]
    bodies: tuple["Program", ...] = ()
    """The programs of a call, a loop or a custom derivative. They replace the equation's own."""
    loop: Loop | None = None
    is_half: bool = False
    """Whether it is what a call or a scan computes in the parts, or else after them. Only its
    `bodies` then say what that is."""
    function: Callable[[list[jax.Array], Part], Sequence[jax.Array]] | None = None
    """Computes the results from the operands, in the place of the equation."""

    @classmethod
    def whole(cls, equation: JaxprEqn, late: Late | None = None) -> "Step":
        """Returns the step that runs an equation as it was traced."""
        return cls(equation, (late,) * len(equation.invars), (late,) * len(equation.outvars))

    @property
    def reads(self) -> list[Value]:
        return [*map(Value, self.equation.invars, self.operands)]

    @property
    def writes(self) -> list[Value]:
        return [*map(Value, self.equation.outvars, self.results)]

    @property
    def is_late(self) -> bool:
        return any(isinstance(fact, Late) for fact in (*self.operands, *self.results))

    @property
    def is_divided(self) -> bool:
        """Whether each part computes something else in this step."""
        return not self.is_late and any(form is not None for form in self.operands + self.results)

    @property
    def prints(self) -> bool:
        if self.bodies:
            return any(step.prints for body in self.bodies for step in body.steps)
        return has_effect(self.equation)

    @property
    def draws_rows(self) -> bool:
        """Whether the step draws a part of the numbers that one key gives the whole array."""
        if self.equation.primitive.name not in DRAWS or not isinstance(self.results[0], Split):
            return False
        return self.results[0].axis >= len(shape(self.equation.invars[0]))


@dataclass(frozen=True, eq=False)
class Program:
    """Steps that compute `outputs` from `inputs`."""

    inputs: list[Value]
    steps: list[Step]
    outputs: list[Value]
    constants: dict[Var, jax.Array]
    compiled: dict[int, Callable[..., list[jax.Array]]] = field(default_factory=dict)
    """The `jit` for each size of a part, so that JAX traces a shared function only once."""

    @cached_property
    def selections(self) -> list[Value]:
        """The values that a part takes from whole ones, because no step computes them."""
        present = {*self.inputs, *(value for step in self.steps for value in step.writes)}
        reads = [*(value for step in self.steps for value in step.reads), *self.outputs]
        return [
            value
            for value in reads
            if value.form is not None and not (isinstance(value.atom, Var) and value in present)
        ]

    @cached_property
    def needs_rows(self) -> bool:
        """Whether the results of a part depend on the numbers of its rows."""
        return bool(self.selections) or any(
            step.draws_rows or step.function or any(body.needs_rows for body in step.bodies)
            for step in self.steps
        )


def all_steps(steps: Iterable[Step]) -> Iterator[Step]:
    """Yields the steps, with those of their bodies."""
    for step in steps:
        yield step
        for body in step.bodies:
            yield from all_steps(body.steps)


def whole_program(
    steps: Sequence[Step],
    outputs: Sequence[Atom],
    constants: dict[Var, jax.Array],
    is_given: Callable[[Step, Value], bool],
    must_run: Callable[[Step], bool] = lambda step: False,
) -> Program:
    """Returns the program that computes whole `outputs` once, after the parts.

    It stops at each result for which `is_given(step, result)`, and also has the steps that
    `must_run`. Its inputs are the variables that it reads and does not compute.
    """
    needed = dict.fromkeys(variables(outputs))
    kept = []
    for step in reversed(steps):
        computed = [
            value.atom
            for value in step.writes
            if value.atom in needed and not is_given(step, value)
        ]
        if not computed and not must_run(step):
            continue
        for variable in variables(step.equation.outvars):
            needed.pop(variable, None)
        needed.update(dict.fromkeys(variables(step.equation.invars)))
        whole = Step.whole(step.equation)
        if step.is_half:
            whole = replace(step, operands=whole.operands, results=whole.results)
        kept.append(whole)
    inputs = [Value(variable, None) for variable in needed if variable not in constants]
    return Program(inputs, kept[::-1], [Value(atom, None) for atom in outputs], constants)


def with_derivative(steps: Iterable[Step], sources: Iterable[Atom]) -> set[Var]:
    """Returns the variables that may have a derivative by the `sources`."""
    reached = {*variables(sources)}
    for step in steps:
        equation = step.equation
        flags = [isinstance(atom, Var) and atom in reached for atom in equation.invars]
        if not any(flags) or equation.primitive.name == "stop_gradient":
            continue
        results = equation.outvars
        if len(step.bodies) == 1 and equation.primitive.name in CALLS:
            [body] = step.bodies
            inputs = [value.atom for value, flag in zip(body.inputs, flags, strict=True) if flag]
            inner = with_derivative(body.steps, inputs)
            results = [
                result
                for result, output in zip(results, body.outputs, strict=True)
                if isinstance(output.atom, Var) and output.atom in inner
            ]
        reached.update(filter(is_float, results))
    return reached
