"""Finds the axes of tokens in the program of one example, and how each equation links them.

    x = table[tokens]        [t, width]      one link, from the indices to the result
    s = q @ k.T              [t, t]          two links: the queries, and the keys
    y = softmax(s) @ v       [t, width]      the link of the keys ends in a sum
    z = y[:-1]               [t - 1, width]  a link with a shift
    c = y[length - 1]        [width]         no link: it moves tokens, so it gets its operand whole

A linked equation can run on a window of its tokens, by the table of dimensions. If an activation
meets any other equation than these and the `MOVES`, all its tokens count, and the search ends.

*Data* follow from the batch and from constants, without weights and matmuls. They cost little, so
they may do anything with their tokens. All other values are *activations*.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field
from itertools import compress
from typing import NamedTuple

from jax.extend.core import Jaxpr, JaxprEqn, Var

from research.parallel.dimensions.derivatives import differentiable, rule_programs
from research.parallel.dimensions.proof import body_of
from research.parallel.dimensions.rules import Atom, Reduction, shape
from research.parallel.dimensions.splits import Forms, Split, divide
from research.parallel.dimensions.tokens import KEEP_THE_AXIS
from research.parallel.dimensions.work import work_of
from research.parallel.jaxprs.bodies import scan_inputs
from research.parallel.jaxprs.graph import Graph
from research.parallel.jaxprs.primitives import DRAWS, PLAIN_CALLS, RANDOM
from research.parallel.jaxprs.rewriting import is_float

REDUCTIONS = "dot_general", "reduce_max", "reduce_sum"
"""Primitives that may reduce the tokens, because we know which of their terms have no effect."""
LOOKUPS = "dynamic_slice", "gather"
MOVES = *LOOKUPS, "concatenate", "cumsum", "pad", "rev", "slice", "split"
"""Primitives that copy or add tokens, so that their transpose shows which ones they read."""


class NoWindow(Exception):
    """An equation needs all tokens of an activation."""


class Place(NamedTuple):
    """An axis of tokens: entry i along `axis` belongs to token `i // stride % length`."""

    axis: int
    stride: int
    length: int

    @property
    def split(self) -> Split:
        return Split(self.axis, self.stride)


Places = tuple[Place, ...]


class Link(NamedTuple):
    """The place of the same tokens in each array of an equation that has them."""

    operands: tuple[Place | None, ...]
    results: tuple[Place | None, ...]
    length: int
    forms: Forms | None
    """The proof by the table of dimensions. A slice that shifts the tokens has None."""

    @property
    def is_reduced(self) -> bool:
        return not any(self.results)


class Input(NamedTuple):
    """The known facts about one input of a program."""

    places: Places = ()
    is_data: bool = False
    is_known: bool = False
    """Whether it is data that the proof may read, unlike random numbers, which cost too much."""
    is_weight: bool = False


@dataclass(frozen=True)
class Node:
    """An equation with its links, or with the flows of its bodies."""

    equation: JaxprEqn
    links: Sequence[Link] = ()
    bodies: Sequence["Flow"] = ()

    def of_operand(self, number: int) -> list[Place | None]:
        """Returns the place of each link in an operand."""
        return [link.operands[number] for link in self.links]

    def of_result(self, number: int) -> list[Place | None]:
        return [link.results[number] for link in self.links]


@dataclass
class Flow:
    """A program without plain calls, and the tokens in its variables."""

    traced: Graph
    shortest: int
    """The length from which an axis is cut to a window. Shorter ones are only followed."""
    facts: dict[Var, Input] = field(default_factory=dict)
    nodes: list[Node] = field(default_factory=list)
    sources: dict[Var, Node] = field(default_factory=dict)
    results: list[Places] = field(default_factory=list)
    """The places with which it returns its outputs."""

    def fact(self, atom: Atom) -> Input:
        constant = Input(is_data=True, is_known=True)
        return self.facts.get(atom, constant) if isinstance(atom, Var) else constant

    def places(self, atom: Atom) -> Places:
        return self.fact(atom).places

    def long(self, places: Sequence[Place | None]) -> Places:
        """Returns the `places` that a window cuts."""
        return tuple(sorted(place for place in places if place and place.length >= self.shortest))

    def unlinked(self, node: Node, number: int) -> Places:
        """Returns the places of an operand along which `node` needs it whole."""
        linked = node.of_operand(number)
        return tuple(p for p in self.places(node.equation.invars[number]) if p not in linked)


def flow_of(
    program: Jaxpr,
    inputs: Sequence[Input],
    shortest: int,
    calls: Sequence[str] = PLAIN_CALLS,
) -> Flow:
    """Returns the flow of a program whose `calls` are opened. Raises NoWindow."""
    traced = Graph.of(program).opened(calls, keeps_functions_of_jax=False)
    flow = Flow(traced, shortest, dict(zip(program.invars, inputs, strict=True)))
    for equation in traced.equations:
        operands = [*map(flow.fact, equation.invars)]
        name = equation.primitive.name
        is_data = all(operand.is_data for operand in operands) and not work_of(equation)
        has_tokens = any(operand.places for operand in operands)
        if has_tokens and not is_data and name in WITH_FLOWS:
            node, results = WITH_FLOWS[name](equation, operands, shortest)
        else:
            node, results = _linked(equation, flow)
            if not is_data:
                _check_moves(node, flow)
        is_random = name in (*RANDOM, "threefry2x32")
        is_known = is_data and not is_random and all(operand.is_known for operand in operands)
        flow.nodes.append(node)
        for result, places in zip(equation.outvars, results, strict=True):
            flow.facts[result] = Input(places, is_data, is_known)
            flow.sources[result] = node
    flow.results = [*map(flow.places, traced.outputs)]
    return flow


# Primitives ---------------------------------------------------------------------------------------


def link_of(equation: JaxprEqn, position: int, place: Place) -> Link | None:
    """Returns the link through a `place` of the array at a `position` among the operands and the
    results, if the table of dimensions proves one."""
    name = equation.primitive.name
    splits: list[Split | None] = [None] * (len(equation.invars) + len(equation.outvars))
    splits[position] = place.split
    count = len(equation.invars)
    forms = divide(equation, place.length, splits[:count], splits[count:])
    if forms is None or name in DRAWS:  # a draw depends on the positions in its whole array
        return None
    # A barrier hands on each operand by itself, such as a layer's input and its weights.
    may_lack_tokens = name in (*REDUCTIONS, "optimization_barrier")
    if not may_lack_tokens and not all(isinstance(form, Split) for form in forms.results):
        return None

    def place_in(form: Split | Reduction | None) -> Place | None:
        return Place(form.axis, form.stride, place.length) if isinstance(form, Split) else None

    operands = tuple(map(place_in, forms.operands))
    return Link(operands, tuple(map(place_in, forms.results)), place.length, forms)


def _shift(equation: JaxprEqn, place: Place, shortest: int) -> Link | None:
    """Returns the link of a slice that drops a few tokens, such as `logits[:, :-1]`."""
    if equation.primitive.name != "slice" or shape(equation.invars[0])[place.axis] != place.length:
        return None
    strides = equation.params["strides"]
    length = shape(equation.outvars[0])[place.axis]
    if length < shortest or (strides is not None and strides[place.axis] != 1):
        return None
    return Link((place,), (place._replace(length=length),), place.length, forms=None)


def is_apart(link: Link, others: Sequence[Link]) -> bool:
    """Returns whether a `link` has axes of its own, unlike one in the flattened scores."""
    return not any(
        first and second and first.axis == second.axis
        for other in others
        for first, second in zip(
            link.operands + link.results, other.operands + other.results, strict=True
        )
    )


def _linked(equation: JaxprEqn, flow: Flow) -> tuple[Node, list[Places]]:
    links: list[Link] = []
    kept: list[tuple[Atom, Place]] = []
    for number, operand in enumerate(equation.invars):
        for place in flow.places(operand):
            if any(link.operands[number] == place for link in links):
                continue
            link = link_of(equation, number, place) or _shift(equation, place, flow.shortest)
            if link and is_apart(link, links):
                links.append(link)
            else:
                kept.append((operand, place))
    node = Node(equation, links)
    results = []
    for number, result in enumerate(equation.outvars):
        by_axis = {place.axis: _kept(equation, operand, place, result) for operand, place in kept}
        by_axis |= {place.axis: place for place in node.of_result(number) if place}
        results.append(tuple(sorted(filter(None, by_axis.values()))))
    return node, results


def _kept(equation: JaxprEqn, operand: Atom, place: Place, result: Var) -> Place | None:
    """Returns where the result of an unlinked equation seems to have tokens. Any axis may be cut
    if its readers allow it, so a wrong guess changes no result."""
    sizes = shape(result)
    leading = shape(operand)[: place.axis + 1]
    if sizes[: place.axis + 1] == leading:
        return place
    if equation.primitive.name in KEEP_THE_AXIS and leading[-1] == place.length:
        return Place(place.axis, 1, sizes[place.axis]) if sizes[place.axis] > 1 else None
    return None


def is_move(equation: JaxprEqn, flow: Flow) -> bool:
    """Returns whether the proof can tell which entries an equation reads."""
    if equation.primitive.name in LOOKUPS:
        return all(flow.fact(index).is_known for index in equation.invars[1:])
    return equation.primitive.name in MOVES


def _check_moves(node: Node, flow: Flow) -> None:
    for number, operand in enumerate(node.equation.invars):
        is_whole = not flow.fact(operand).is_data and flow.long(flow.unlinked(node, number))
        if is_whole and not is_move(node.equation, flow):
            raise NoWindow


# Equations with bodies ----------------------------------------------------------------------------


def _checkpoint(
    equation: JaxprEqn, operands: list[Input], shortest: int
) -> tuple[Node, list[Places]]:
    body = flow_of(body_of(equation), operands, shortest)
    return Node(equation, bodies=[body]), body.results


def _custom_jvp(
    equation: JaxprEqn, operands: list[Input], shortest: int
) -> tuple[Node, list[Places]]:
    """The rule may read other tokens than the function, so it has a flow of its own."""
    rules = rule_programs(equation)
    if rules is None:
        raise NoWindow
    calls = *PLAIN_CALLS, "custom_jvp_call"  # nobody differentiates these programs
    function = flow_of(body_of(equation), operands, shortest, calls)
    varying = compress(operands, differentiable(equation))
    tangents = [operand._replace(is_known=False) for operand in varying]
    rule = flow_of(rules[0], [*operands, *tangents], shortest, calls)
    results = function.results
    _return_with(rule, [*results, *compress(results, map(is_float, equation.outvars))])
    return Node(equation, bodies=[function, rule]), results


def _scan(equation: JaxprEqn, operands: list[Input], shortest: int) -> tuple[Node, list[Places]]:
    fixed, start, stacks = scan_inputs(equation, operands)
    if any(place.axis == 0 for stack in stacks for place in stack.places):
        raise NoWindow  # it walks along the tokens
    rows = [stack._replace(places=shifted(stack.places, -1), is_known=False) for stack in stacks]
    carry = [operand.places for operand in start]
    while True:
        body = flow_of(body_of(equation), [*fixed, *map(Input, carry), *rows], shortest)
        pairs = zip(carry, body.results, strict=False)
        joined = [tuple(sorted({*before, *after})) for before, after in pairs]
        if any(len({place.axis for place in places}) < len(places) for places in joined):
            raise NoWindow
        if joined == carry:
            break
        carry = joined
    stacked = body.results[len(carry) :]
    _return_with(body, [*carry, *stacked])
    return Node(equation, bodies=[body]), [*carry, *(shifted(places, 1) for places in stacked)]


def _return_with(body: Flow, results: list[Places]) -> None:
    """Gives the outputs of a `body` further places."""
    if not all({*own} <= {*wanted} for own, wanted in zip(body.results, results, strict=True)):
        raise NoWindow
    body.results = results


def shifted(places: Places, axes: int) -> Places:
    """Returns the `places` after so many leading `axes` are added."""
    return tuple(place._replace(axis=place.axis + axes) for place in places)


WITH_FLOWS = {"custom_jvp_call": _custom_jvp, "remat2": _checkpoint, "scan": _scan}
