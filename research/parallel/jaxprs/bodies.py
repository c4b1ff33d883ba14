"""Maps the operands and the results of a call, a loop or a condition to those of its bodies.

                 operands                                       results
    call         constants                                      outputs
    shard_map    constants (the body has a shard of each)       outputs
    cond         index | constants                              outputs of one branch
    while        constants of the test | constants, carry       carry
    scan         constants, carry, stacks                       carry, stacks

A body gets the operands after the bar, and one row of each stack. Its output n is result n.
"""

from collections.abc import Callable, Container, Sequence
from typing import NamedTuple

from jax.extend.core import Jaxpr, JaxprEqn, Literal, Var, jaxprs_in_params

from research.parallel.jaxprs.primitives import WITH_BODIES


class BodyInputs[Entry](NamedTuple):
    """The three slices of a sequence that has one entry for each input of a body."""

    constants: list[Entry]
    carry: list[Entry]
    """The entries of the first carry."""
    stacks: list[Entry]
    """The entries of the arrays from which each iteration gets one row."""


class Body(NamedTuple):
    """A program inside of an equation."""

    jaxpr: Jaxpr
    operands: Sequence[int]
    """For each of its inputs, the number of the equation's operand."""
    num_carried: int = 0
    """Number of its first outputs that are inputs of the next iteration."""
    num_stacks: int = 0
    """Number of its last inputs that are a row of their operand."""
    length: int | None = None
    """Number of iterations of a scan, which stacks its other outputs. Other bodies have None."""

    @property
    def times(self) -> int:
        """Number of its runs, for an estimate. A loop of unknown length counts once."""
        return 1 if self.length is None else self.length

    def inputs[Entry](self, of_operands: Sequence[Entry]) -> list[Entry]:
        """Returns an entry for each input, given one for each operand of the equation."""
        return [of_operands[number] for number in self.operands]

    def split[Entry](self, of_operands: Sequence[Entry]) -> BodyInputs[Entry]:
        """Returns the same entries as `inputs`, by their roles."""
        inputs = self.inputs(of_operands)
        first_stack = len(inputs) - self.num_stacks
        first_carry = first_stack - self.num_carried
        return BodyInputs(
            constants=inputs[:first_carry],
            carry=inputs[first_carry:first_stack],
            stacks=inputs[first_stack:],
        )


def bodies_of(equation: JaxprEqn, kinds: Container[str] = WITH_BODIES) -> list[Body]:
    """Returns the programs that compute the results of an equation, if it is of these `kinds`."""
    name = equation.primitive.name
    options = equation.params
    operands = range(len(equation.invars))
    if name not in kinds:
        return []
    if name == "scan":
        jaxpr = options["jaxpr"]
        num_carried = len(jaxpr.outvars) - _count_stacks(equation.outvars, jaxpr.outvars)
        num_stacks = _count_stacks(equation.invars, jaxpr.invars)
        return [Body(jaxpr, operands, num_carried, num_stacks, options["length"])]
    if name == "while":
        jaxpr = options["body_jaxpr"]
        return [Body(jaxpr, operands[options["cond_nconsts"] :], len(jaxpr.outvars))]
    if name == "cond":
        operands = operands[1:]
    return [Body(jaxpr, operands) for jaxpr in jaxprs_in_params(options)]


def condition_of(loop: JaxprEqn) -> Body:
    """Returns the program that tests whether a `while` continues."""
    operands = range(len(loop.invars))
    constants = operands[: loop.params["cond_nconsts"]]
    carry = operands[len(operands) - len(loop.outvars) :]
    return Body(loop.params["cond_jaxpr"], [*constants, *carry])


def scan_inputs[Entry](scan: JaxprEqn, inputs: Sequence[Entry]) -> BodyInputs[Entry]:
    """Returns the `inputs` of a scan in three parts: constants, the first carry, and stacks."""
    [body] = bodies_of(scan)
    return body.split(inputs)


def follow[Facts](
    jaxpr: Jaxpr,
    arguments: Sequence[Facts],
    rule: Callable[[JaxprEqn, list[Facts]], list[Facts]],
    of_constant: Callable[[Var | Literal], Facts],
) -> list[Facts]:
    """Returns the facts about the results of a program. `rule` gives those of one equation."""
    known = dict(zip(jaxpr.invars, arguments, strict=True))

    def read(atom: Var | Literal) -> Facts:
        return known[atom] if isinstance(atom, Var) and atom in known else of_constant(atom)

    for equation in jaxpr.eqns:
        results = rule(equation, [read(atom) for atom in equation.invars])
        known.update(zip(equation.outvars, results, strict=True))
    return [read(atom) for atom in jaxpr.outvars]


def _count_stacks(outside: Sequence[Var | Literal], inside: Sequence[Var | Literal]) -> int:
    """Only a stack has another rank inside a scan. The scan's options differ by JAX's version."""
    pairs = zip(outside, inside, strict=True)
    return sum(_rank(outer) != _rank(inner) for outer, inner in pairs)


def _rank(atom: Var | Literal) -> int:
    return getattr(atom.aval, "ndim", 0)
