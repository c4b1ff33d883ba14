"""Finds the arrays of a step's state that an algorithm would give a wrong role.

hits = hits + (predicted == labels).sum()      a *total*, of which a replica has only its share
head = head - rate * jax.grad(loss)(head)      a weight, which looks like a statistic
w = w - rate * minimum(t / 100, 1) * g         a *schedule*, which looks like Adam's count
"""

from collections.abc import Iterator

from jax.extend.core import Jaxpr, JaxprEqn, Literal, Var, jaxprs_in_params

from research.errors import UserError
from research.hosts.system.jax_internals import scopes_of
from research.parallel.dimensions.rules import Atom, shape
from research.parallel.jaxprs.rewriting import equations_of
from research.parallel.local_steps.dataflow import Sources, numbers_in
from research.parallel.local_steps.local_step import LocalStep
from research.parallel.local_steps.statistics import Kind


def check_totals(local: LocalStep) -> None:
    """Raises UserError for a result that shows a total. An algorithm averages the state, so that
    result would be too small."""
    roles = local.roles
    results = local.results
    if results.statistics is None or not results.losses:
        return
    for number in _adding_to_themselves(local):
        if results.statistics.outputs[roles.successors[number]].kind is not Kind.UNKNOWN:
            continue
        for position, output in enumerate(roles.outputs):
            term = roles.flow.values[output].terms.get(number)
            if term and (term.is_linear or local.reads_batch(output)):
                raise results.refusal(
                    position,
                    f"reads {roles.arrays[number].name}, a total of which each replica or client "
                    "has only its share: return the sum of one batch, and add it up in your loop",
                )


def check_other_gradients(local: LocalStep) -> None:
    """Raises UserError for a weight that only JAX's own gradient trains."""
    roles = local.roles
    backward = {*map(id, _backward_equations(roles.flow.program))}
    if not backward:
        return
    shift = roles.flow.gradient.bit_length()  # the higher bits are those that a gradient has read

    def rule(equation: JaxprEqn, result: Var, operands: Sources) -> Sources:
        if id(equation) not in backward:
            return operands
        return operands | (operands & (roles.flow.gradient - 1)) << shift

    sources = roles.flow.walk(rule)
    for number in _adding_to_themselves(local):
        if (sources[roles.successors[number]] >> (shift + number)) & 1:
            raise UserError(
                f"{roles.arrays[number].name} is trained by JAX's own gradient, so the algorithm "
                "would never exchange it: use `research.grad` or `research.value_and_grad` for it"
            )


def _adding_to_themselves(local: LocalStep) -> Iterator[int]:
    """Yields the arrays whose next value starts from them, without any gradient of ours."""
    roles = local.roles
    for number in roles.changed:
        term = roles.flow.values[roles.successors[number]].terms.get(number)
        if term and term.added == 1 and not roles.follows_gradient(number):
            yield number


def _backward_equations(program: Jaxpr) -> Iterator[JaxprEqn]:
    for equation in equations_of(program):
        if "transpose(" in scopes_of(equation):
            yield equation
            for body in jaxprs_in_params(equation.params):
                yield from equations_of(body)


def schedules_of(local: LocalStep) -> set[int]:
    """Returns the numbers that change by themselves, and that an update reads in any other way than
    as the `t` in a correction of a bias, `1 - β**t`."""
    roles = local.roles
    shift = roles.flow.gradient.bit_length()  # the higher bits are those that came through a power
    direct = (1 << shift) - 1

    def rule(equation: JaxprEqn, result: Var, operands: Sources) -> Sources:
        if equation.primitive.name == "pow":
            return (operands & direct) << shift
        if equation.primitive.name == "sub" and _is_one(equation.invars[0]):
            return operands & direct
        return operands

    sources = roles.flow.walk(rule)
    read: set[int] = set()
    for weight in local.model.weights:
        read |= {number % shift for number in numbers_in(sources[roles.successors[weight]])}
    counters = (n for n in roles.changed if not local.reads_data(roles.successors[n]))
    return {number for number in counters if number in read and not roles.arrays[number].shape}


def _is_one(atom: Atom) -> bool:
    return isinstance(atom, Literal) and not shape(atom) and atom.val == 1
