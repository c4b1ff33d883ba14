"""The graph that all passes share: which equation computes a variable, and which ones read it.

    b = exp a          graph.producers[c]          the `sin`
    c = sin b          graph.readers[b]            the `sin` and the `neg`
    d = neg b          needed_for(equations, [c])  the `exp` and the `sin`
    return c, d        reached(equations, [b])     b, c and d

The functions take any equations in the order of their program, and see a call or a loop as one
equation. Only `connected` and `follow_sources` look into bodies.
"""

from collections import defaultdict
from collections.abc import Callable, Container, Hashable, Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import cached_property, reduce
from heapq import heappop, heappush
from itertools import compress
from operator import or_
from typing import Self

from jax.extend.core import Jaxpr, JaxprEqn, Var

from research.base import Tree
from research.parallel.jaxprs.bodies import Body, bodies_of, condition_of, follow
from research.parallel.jaxprs.primitives import ALL_CALLS, CALLS, CONTROL_FLOW
from research.parallel.jaxprs.rewriting import JAX, Atom, is_float, is_from
from research.parallel.jaxprs.side_effects import has_effect


@dataclass(frozen=True, eq=False)
class Graph:
    """A program with an index of its producers and readers."""

    inputs: list[Var]
    equations: list[JaxprEqn]
    outputs: list[Atom]
    constants: dict[Var, Tree]

    @staticmethod
    def of(program: Jaxpr) -> "Graph":
        """Returns the graph of a traced program."""
        constants = dict(zip(program.constvars, program.consts, strict=True))
        return Graph(program.invars, program.eqns, program.outvars, constants)

    @cached_property
    def producers(self) -> dict[Var, JaxprEqn]:
        """The equation that computes each variable, except for inputs and constants."""
        return {result: equation for equation in self.equations for result in equation.outvars}

    @cached_property
    def readers(self) -> dict[Var, list[JaxprEqn]]:
        """The equations that read each variable. The caller also reads the `outputs`."""
        return readers_in(self.equations)

    @cached_property
    def _positions(self) -> dict[JaxprEqn, int]:
        return {equation: position for position, equation in enumerate(self.equations)}

    def position(self, equation: JaxprEqn) -> int:
        """Returns the index of one of the `equations`."""
        return self._positions[equation]

    def producer(self, atom: Atom) -> JaxprEqn | None:
        """Returns the equation that computes a variable. An input or a literal has none."""
        return self.producers.get(atom) if isinstance(atom, Var) else None

    def results_leaving(self, equations: Sequence[JaxprEqn]) -> list[Var]:
        """Returns the results of some `equations` that another equation or the caller reads."""
        inside = {*equations}
        returned = {*variables(self.outputs)}
        return [
            result
            for result in results_of(equations)
            if result in returned or not inside.issuperset(self.readers[result])
        ]

    def after(
        self, *first: JaxprEqn, follows: Callable[[JaxprEqn], bool] = lambda equation: True
    ) -> Iterator[JaxprEqn]:
        """Yields the equations that depend on the `first` ones through those that it `follows`."""
        # Only readers are visited. A walk over all equations would be quadratic in the layers.
        waiting: list[int] = []  # a heap of positions
        seen: set[int] = set()

        def add_readers(equation: JaxprEqn) -> None:
            readers = (reader for result in equation.outvars for reader in self.readers[result])
            for position in {*map(self.position, readers)} - seen:
                seen.add(position)
                heappush(waiting, position)

        for equation in first:
            add_readers(equation)
        while waiting:
            equation = self.equations[heappop(waiting)]
            if follows(equation):
                add_readers(equation)
            yield equation

    def opened(self, calls: Container[str], keeps_functions_of_jax: bool = True) -> Self:
        """Returns the graph with the bodies of these `calls` in their place. JAX's own functions
        stay by default, since the rewrites know them by name."""
        equations: list[JaxprEqn] = []
        constants = dict(self.constants)

        def add(graph: Graph, operands: Sequence[Atom]) -> list[Atom]:
            constants.update(graph.constants)
            names = dict(zip(graph.inputs, operands, strict=True))

            def renamed(atoms: Sequence[Atom]) -> list[Atom]:
                return [names.get(atom, atom) if isinstance(atom, Var) else atom for atom in atoms]

            for equation in graph.equations:
                results = add_equation(equation, renamed(equation.invars))
                names.update(zip(equation.outvars, results, strict=True))
            return renamed(graph.outputs)

        def add_equation(equation: JaxprEqn, operands: list[Atom]) -> Sequence[Atom]:
            for body in bodies_of(equation, calls):
                if not (keeps_functions_of_jax and is_from(body.jaxpr, JAX)):
                    return add(Graph.of(body.jaxpr), operands)
            # Two calls of one function share its variables.
            results = [Var(result.aval) for result in equation.outvars]
            equations.append(equation.replace(operands, results))
            return results

        outputs = add(self, self.inputs)
        return replace(self, equations=equations, outputs=outputs, constants=constants)

    def without_literals(self) -> Self:
        """Returns the graph with a constant in the place of each literal."""
        constants = dict(self.constants)

        def as_variable(atom: Atom) -> Atom:
            if isinstance(atom, Var):
                return atom
            variable = Var(atom.aval)
            constants[variable] = atom.val
            return variable

        equations = [each.replace([*map(as_variable, each.invars)]) for each in self.equations]
        outputs = [*map(as_variable, self.outputs)]
        return replace(self, equations=equations, outputs=outputs, constants=constants)


def flattened(program: Jaxpr, calls: Container[str], keeps_functions_of_jax: bool = True) -> Graph:
    """Returns what the outputs and the effects of a program need, without `calls` and literals."""
    graph = Graph.of(program).opened(calls, keeps_functions_of_jax)
    needed = needed_for(graph.equations, graph.outputs, must_run=has_effect)
    return replace(graph, equations=needed).without_literals()


# Operands and results


def variables(atoms: Iterable[Atom]) -> list[Var]:
    """Returns the `atoms` that are no literals."""
    return [atom for atom in atoms if isinstance(atom, Var)]


def reads(equation: JaxprEqn, values: Container[Var]) -> bool:
    """Returns whether an equation has one of these `values` as an operand."""
    return any(isinstance(operand, Var) and operand in values for operand in equation.invars)


def operands_of(equations: Iterable[JaxprEqn]) -> list[Var]:
    """Returns the variables that some `equations` read."""
    return variables(operand for equation in equations for operand in equation.invars)


def results_of(equations: Iterable[JaxprEqn]) -> list[Var]:
    """Returns the variables that some `equations` compute."""
    return [result for equation in equations for result in equation.outvars]


def readers_in(equations: Iterable[JaxprEqn]) -> dict[Var, list[JaxprEqn]]:
    """Returns the `equations` that read each variable, and an empty list for any other."""
    readers = defaultdict(list)
    for equation in equations:
        for operand in variables(equation.invars):
            readers[operand].append(equation)
    return readers


def inputs_of(equations: Sequence[JaxprEqn], outputs: Iterable[Var] = ()) -> list[Var]:
    """Returns the operands and `outputs` that `equations` do not compute, by their first use."""
    computed = {*results_of(equations)}
    needed = dict.fromkeys([*operands_of(equations), *outputs])
    return [variable for variable in needed if variable not in computed]


# What depends on what


def needed_for(
    equations: Sequence[JaxprEqn],
    outputs: Iterable[Atom],
    must_run: Callable[[JaxprEqn], bool] = lambda _: False,
    known: Container[Var] = (),
) -> list[JaxprEqn]:
    """Returns the `equations` that compute the `outputs` from the `known` values and the inputs.
    Unlike `pruned`, it drops effects, except for equations that `must_run`."""
    needed = {output for output in variables(outputs) if output not in known}
    kept = []
    for equation in reversed(equations):
        if not needed.isdisjoint(equation.outvars) or must_run(equation):
            needed.update(x for x in variables(equation.invars) if x not in known)
            kept.append(equation)
    return kept[::-1]


def depending_on(equations: Iterable[JaxprEqn], sources: Iterable[Var]) -> list[JaxprEqn]:
    """Returns the `equations` that depend on the `sources`."""
    values = {*sources}
    dependent = []
    for equation in equations:
        if reads(equation, values):
            values.update(equation.outvars)
            dependent.append(equation)
    return dependent


def reached(equations: Iterable[JaxprEqn], sources: Iterable[Var]) -> set[Var]:
    """Returns the `sources`, and all variables that depend on them."""
    sources = {*sources}
    return sources.union(results_of(depending_on(equations, sources)))


def follow_sources[Sources: int | frozenset[Hashable]](
    program: Jaxpr,
    inputs: Sequence[Sources],
    nothing: Sources,
    of_result: Callable[[JaxprEqn, Var, Sources], Sources] = lambda equation, result, read: read,
    of_constant: Callable[[Atom], Sources] | None = None,
    calls: Container[str] = ALL_CALLS,
    counts_decisions: bool = False,
) -> list[Sources]:
    """Returns what each output of a program is computed from, given the sources of its `inputs`.

    Sources are sets, or the bits of an integer, and `nothing` is the empty one. The walk enters the
    bodies of `calls`. Each result of another equation gets all sources that the equation has
    `read`, unless `of_result` changes them. If it `counts_decisions`, a result also has the sources
    that decide which branch runs, or how often a loop does.
    """

    def joined(sets: Iterable[Sources]) -> Sources:
        return reduce(or_, sets, nothing)

    def walk(jaxpr: Jaxpr, arguments: Sequence[Sources]) -> list[Sources]:
        return follow(jaxpr, arguments, rule, of_constant or (lambda _: nothing))

    def rule(equation: JaxprEqn, operands: list[Sources]) -> list[Sources]:
        if bodies := bodies_of(equation, calls):
            branches = [through(body, equation, operands) for body in bodies]
            return [*map(joined, zip(*branches, strict=True))]
        read = joined(operands)
        return [of_result(equation, result, read) for result in equation.outvars]

    def through(body: Body, equation: JaxprEqn, operands: list[Sources]) -> list[Sources]:
        """Returns the sources of a body's outputs after any number of iterations."""
        constants, carry, stacks = body.split(operands)
        while True:
            outputs = walk(body.jaxpr, [*constants, *carry, *stacks])
            grown = [*map(or_, carry, outputs)]
            if grown == carry:
                break
            carry = grown

        decision = nothing
        if counts_decisions and equation.primitive.name == "cond":
            decision = operands[0]
        if counts_decisions and equation.primitive.name == "while":
            of_test = operands[: equation.params["cond_nconsts"]]
            [decision] = walk(condition_of(equation).jaxpr, [*of_test, *carry])
        return [or_(sources, decision) for sources in (*carry, *outputs[len(carry) :])]

    return walk(program, inputs)


def connected(
    equations: Sequence[JaxprEqn], given: Iterable[Atom], backward: bool = False
) -> set[Var]:
    """Returns the floats to which a derivative flows from the `given` ones.

    With `backward`, it follows a gradient from results to operands.
    """
    floats = _float_variables(given)
    for equation in reversed(equations) if backward else equations:
        sources, targets = _sources_and_targets(equation, backward)
        is_reached = _are_among(sources, floats)
        if not any(is_reached) or equation.primitive.name == "stop_gradient":
            continue
        if bodies := bodies_of(equation, (*CALLS, *CONTROL_FLOW)):
            targets = [
                target
                for body in bodies
                for target in _connected_through(equation, body, is_reached, backward)
            ]
        floats |= _float_variables(targets)
    return floats


def _connected_through(
    equation: JaxprEqn, body: Body, is_reached: list[bool], backward: bool
) -> list[Atom]:
    """Returns the results that a `body` connects with the reached operands, or the reverse.

    A scan that carries (x, norm of x) connects the first x with both results. But a gradient flows
    from the last x only to the first x, and never through the norm.
    """
    jaxpr = body.jaxpr
    first_carry = len(jaxpr.invars) - body.num_stacks - body.num_carried
    sources, targets = _sources_and_targets(jaxpr, backward)
    carry = [(first_carry + number, number) for number in range(body.num_carried)]
    if backward:
        outside = body.inputs(equation.invars)
        carry = [(source, target) for target, source in carry]
    else:
        outside = [*equation.outvars]
        is_reached = body.inputs(is_reached)
    is_reached = [*is_reached]
    while True:
        found = _are_among(targets, connected(jaxpr.eqns, compress(sources, is_reached), backward))
        added = [source for source, target in carry if found[target] and not is_reached[source]]
        if not added:
            break
        for source in added:
            is_reached[source] = True
    for source, target in carry:  # a loop may have no iteration
        found[target] = is_reached[source]
    return [*compress(outside, found)]


def _sources_and_targets(
    node: Jaxpr | JaxprEqn, backward: bool
) -> tuple[Sequence[Atom], Sequence[Atom]]:
    if backward:
        return node.outvars, node.invars
    return node.invars, node.outvars


def _float_variables(atoms: Iterable[Atom]) -> set[Var]:
    return {*filter(is_float, variables(atoms))}


def _are_among(atoms: Sequence[Atom], values: set[Var]) -> list[bool]:
    return [isinstance(atom, Var) and atom in values for atom in atoms]
