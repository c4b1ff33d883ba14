"""Follows the inputs of a step through its elementwise arithmetic, entry by entry.

    w - rate * (0.9 * m + g)       w is added once, and m is a linear term
    w + (target - w)               w is a linear term, but is added 0 times
    (mask * w).T                   w and mask are terms with swapped axes, and are not linear

The terms show from which array an update starts, and to which array a gradient belongs. A value has
no term of an input that reaches it only through a matmul, a sum or a lookup.
"""

from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import reduce
from typing import NamedTuple

from jax.extend.core import Jaxpr, JaxprEqn, Var

from research.parallel.dimensions.rules import Atom, shape
from research.parallel.jaxprs.bodies import bodies_of
from research.parallel.jaxprs.primitives import ELEMENTWISE

CASTS = (
    *("convert_element_type", "copy", "optimization_barrier", "reduce_precision", "reshard"),
    *("sharding_constraint", "stop_gradient"),
)
"""Primitives whose results are their operands, up to rounding."""
FLATTENING = "reshape", "squeeze", "concatenate", "slice", "split"


class Term(NamedTuple):
    """The way in which the entries of one input reach the same entries of a value."""

    axes: tuple[int, ...] | None
    """The input's axis for each axis of the value (None: its entries have moved otherwise)."""
    added: int = 0
    """The number of times that the input is added as it is, less those that it is subtracted."""
    is_linear: bool = False
    """Whether it has a path of sums and of products with scalars."""
    is_scaled: bool = False
    """Whether such a product takes it, as in `m + 0.1 * (g - m)`, other than in a pull."""
    is_pulled: bool = False
    """Whether such a product takes its distance to another input, as in `0.5 * (fast - slow)`."""


Terms = Mapping[int, Term]
"""The terms of a value, by the numbers of their inputs."""


@dataclass(eq=False, frozen=True)
class Value:
    """A value of the step. A cast of it is the same object."""

    terms: Terms = field(default_factory=dict)
    is_uniform: bool = False
    """Whether all its entries are equal, as those of a learning rate are."""


class TermsOfStep:
    """The values among the results of a `program`, and at its `checkpoint_name`s."""

    def __init__(self, program: Jaxpr):
        self.marked: dict[str, list[Value]] = defaultdict(list)
        inputs = []
        for number, variable in enumerate(program.invars):
            axes = tuple(range(len(shape(variable))))
            inputs.append(Value({number: Term(axes, added=1, is_linear=True)}, is_uniform=not axes))
        self.outputs = self._walk(program, inputs)

    def _walk(self, program: Jaxpr, inputs: Sequence[Value]) -> list[Value]:
        known = dict(zip(program.invars, inputs, strict=True))

        def value_of(atom: Atom) -> Value:
            if isinstance(atom, Var) and atom in known:
                return known[atom]
            return Value(is_uniform=not shape(atom))

        for equation in program.eqns:
            results = self._results(equation, [*map(value_of, equation.invars)])
            known.update(zip(equation.outvars, results, strict=False))
        return [*map(value_of, program.outvars)]

    def _results(self, equation: JaxprEqn, operands: list[Value]) -> list[Value]:
        """Returns the values of an equation's results, or none for an operation without terms."""
        name = equation.primitive.name
        if bodies := bodies_of(equation):  # one iteration of a loop shows where its updates start
            branches = [self._walk(body.jaxpr, body.inputs(operands)) for body in bodies]
            return [*map(_one_of, zip(*branches, strict=True))]
        if name in CASTS:
            return operands
        if name == "name":  # it marks a weight, or the zeros that stand for a gradient
            self.marked[equation.params["name"]].append(operands[0])
            return [Value(operands[0].terms)]
        if name == "transpose":
            return [_transposed(operands[0], equation.params["permutation"])]
        if name in FLATTENING:  # as for an optimizer that takes one vector of all weights
            moved = [_changed(operand, _without_axes) for operand in operands]
            return [Value(_merged(moved, sum))] * len(equation.outvars)
        if name == "broadcast_in_dim":
            return [Value(is_uniform=operands[0].is_uniform)]
        if name in ELEMENTWISE:
            return [_elementwise(equation, operands)]
        return []


def _elementwise(equation: JaxprEqn, operands: list[Value]) -> Value:
    name = equation.primitive.name
    size = shape(equation.outvars[0])
    # A scalar is no term of an array.
    pairs = zip(equation.invars, operands, strict=True)
    values = [value if shape(atom) == size else Value(is_uniform=True) for atom, value in pairs]
    first = values[0]
    last = values[-1]

    if name == "select_n" and first.is_uniform:
        return _one_of(values[1:])
    if name in ("add", "add_any"):
        addends = [first.terms, last.terms]
    elif name == "sub":
        addends = [first.terms, _changed(last, _negated)]
    elif name == "neg":
        addends = [_changed(first, _negated)]
    elif name in ("mul", "div"):
        addends = [
            _scaled(first) if last.is_uniform else _changed(first, _not_linear),
            _scaled(last) if first.is_uniform and name == "mul" else _changed(last, _not_linear),
        ]
    else:
        addends = [_changed(value, _not_linear) for value in values]
    return Value(_merged(addends, sum), all(value.is_uniform for value in values))


def _one_of(cases: Sequence[Value]) -> Value:
    """Returns the value after a branch. An input counts as added only if each case adds it."""
    if all(case is cases[0] for case in cases):
        return cases[0]
    return Value(_merged([case.terms for case in cases], min), all(x.is_uniform for x in cases))


def _merged(all_terms: Sequence[Terms], count: Callable[[Iterable[int]], int]) -> Terms:
    """Returns one term for each input. `count` combines the numbers of times that it is added."""
    merged = {}
    for number in reduce(set.union, map(set, all_terms)):
        terms = [terms[number] for terms in all_terms if number in terms]
        missing = [0] * (len(all_terms) - len(terms))
        orders = {term.axes for term in terms}
        merged[number] = Term(
            axes=orders.pop() if len(orders) == 1 else None,
            added=count([*(term.added for term in terms), *missing]),
            is_linear=any(term.is_linear for term in terms),
            is_scaled=any(term.is_scaled for term in terms),
            is_pulled=any(term.is_pulled for term in terms),
        )
    return merged


def _changed(value: Value, change: Callable[[Term], Term]) -> Terms:
    return {number: change(term) for number, term in value.terms.items()}


def _negated(term: Term) -> Term:
    return term._replace(added=-term.added)


def _scaled(value: Value) -> Terms:
    is_distance = sum(term.added for term in value.terms.values()) == 0

    def scaled(term: Term) -> Term:
        if not term.added:
            return term
        if is_distance:
            return term._replace(added=0, is_pulled=True)
        return term._replace(added=0, is_scaled=True)

    return _changed(value, scaled)


def _without_axes(term: Term) -> Term:
    return term._replace(axes=None)


def _not_linear(term: Term) -> Term:
    return Term(term.axes)


def _transposed(value: Value, permutation: Sequence[int]) -> Value:
    def with_moved_axes(term: Term) -> Term:
        # A scan gives its body the rows of an input, which have fewer axes.
        if term.axes is None or len(term.axes) != len(permutation):
            return term._replace(axes=None)
        return term._replace(axes=tuple(term.axes[axis] for axis in permutation))

    return Value(_changed(value, with_moved_axes), value.is_uniform)
