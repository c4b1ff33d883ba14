"""Finds the axes of examples and of tokens in a program, and how each equation links them.

    x = table[tokens]        [b, t, width]      two links, from the indices to the result
    s = q @ k.mT             [b, t, t]          three links: the examples, the queries, the keys
    y = softmax(s) @ v       [b, t, width]      the link of the keys ends in a sum
    z = y[:, :-1]            [b, t - 1, width]  a link with a shift
    c = y[:, ::-1]           [b, t, width]      no link of tokens, since it moves them

The table of dimensions proves each link. An equation needs an operand whole along its other axes.

*Data* follow from the batch and from constants, without weights and matmuls. They cost little, so
they may do anything with their tokens. All other values are *activations*.
"""

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from itertools import combinations, compress
from typing import NamedTuple

import jax
from jax.extend.core import Jaxpr, JaxprEqn, Var

from research.parallel.dimensions.derivatives import rule_programs
from research.parallel.dimensions.proof import body_of
from research.parallel.dimensions.rules import Atom, Reduction, shape
from research.parallel.dimensions.splits import (
    Forms,
    Split,
    divide,
    parameters_of_part,
    shape_of_part,
)
from research.parallel.dimensions.tokens import KEEP_THE_AXIS
from research.parallel.dimensions.work import work_of
from research.parallel.jaxprs.bodies import scan_inputs
from research.parallel.jaxprs.graph import Graph
from research.parallel.jaxprs.primitives import DRAWS, PLAIN_CALLS, RANDOM
from research.parallel.jaxprs.rewriting import differentiable, equations_of, is_float, shape_of
from research.parallel.padding.mixtures import with_whole_mixtures
from research.parallel.rewrites.experts.pattern import is_ragged

REDUCTIONS = "dot_general", "reduce_max", "reduce_sum"
"""Primitives that may reduce the tokens, because we know which of their terms have no effect."""
LOOKUPS = "dynamic_slice", "gather"
MOVES = *LOOKUPS, "concatenate", "cumsum", "pad", "rev", "slice", "split"
"""Primitives that copy or add tokens, so that their transpose shows which ones they read."""


class _NoFlow(Exception):
    """The search cannot follow the tokens through a body."""


@dataclass(frozen=True, eq=False)
class Stream:
    """The tokens of one call of a network. Its activations can share one list."""

    length: int


@dataclass(frozen=True, order=True)
class Place:
    """An axis of tokens or examples: entry i along `axis` belongs to `i // stride % length`."""

    axis: int
    stride: int
    length: int
    is_example: bool = False
    stream: Stream | None = field(default=None, compare=False)
    """The tokens of an activation have one. It is a guess, which decides only the cost."""
    offset: int = field(default=0, compare=False)
    """The position of the first token in the `stream`."""

    @property
    def split(self) -> Split:
        return Split(self.axis, self.stride)

    def overlaps(self, other: "Place") -> bool:
        """Examples and tokens may share an axis, if each has a factor of its own."""
        minor, major = sorted([self, other])
        return self.axis == other.axis and major.stride % (minor.stride * minor.length) != 0


Places = tuple[Place, ...]


class Link(NamedTuple):
    """The place of the same tokens or examples in each array of an equation that has them."""

    operands: tuple[Place | None, ...]
    results: tuple[Place | None, ...]
    length: int
    forms: Forms | None
    """The proof by the table of dimensions. A slice that shifts the tokens has None."""

    @property
    def is_reduced(self) -> bool:
        return not any(self.results)

    @property
    def is_example(self) -> bool:
        return any(place.is_example for place in self.operands + self.results if place)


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

    def unlinked(self, node: Node, number: int) -> Places:
        """Returns the places of an operand along which `node` needs it whole."""
        linked = node.of_operand(number)
        return tuple(p for p in self.places(node.equation.invars[number]) if p not in linked)


def flow_of(program: Jaxpr, inputs: Sequence[Input], calls: Sequence[str] = PLAIN_CALLS) -> Flow:
    """Returns the flow of a program whose `calls` are opened."""
    traced = Graph.of(program)
    if any(map(is_ragged, equations_of(program))):  # its pattern knows JAX's functions by name
        traced = with_whole_mixtures(program, traced.opened(calls))
    traced = traced.opened(calls, keeps_functions_of_jax=False)
    flow = Flow(traced, dict(zip(program.invars, map(_with_streams, inputs), strict=True)))
    for equation in traced.equations:
        operands = [*map(flow.fact, equation.invars)]
        name = equation.primitive.name
        is_data = all(operand.is_data for operand in operands) and not work_of(equation)
        node, results = _linked(equation, flow)
        if name in WITH_FLOWS and not is_data and any(operand.places for operand in operands):
            with suppress(_NoFlow):
                node, results = WITH_FLOWS[name](equation, operands)
        if is_data and name == "reshape":
            results = [_with_all_rows(results[0], equation.outvars[0])]
        is_random = name in (*RANDOM, "threefry2x32")
        is_known = is_data and not is_random and all(operand.is_known for operand in operands)
        flow.nodes.append(node)
        for result, places in zip(equation.outvars, results, strict=True):
            flow.facts[result] = _with_streams(Input(places, is_data, is_known))
            flow.sources[result] = node
    flow.results = [*map(flow.places, traced.outputs)]
    return flow


def _with_streams(fact: Input) -> Input:
    """Starts a stream where tokens become an activation."""

    def in_stream(place: Place) -> Place:
        if fact.is_data or place.is_example or place.stream:
            return place
        return replace(place, stream=Stream(place.length))

    return fact._replace(places=tuple(map(in_stream, fact.places)))


def _with_all_rows(places: Places, data: Var) -> Places:
    """After [prompts, answers, tokens] -> [rows, tokens], each answer is an example."""
    leading = [place for place in places if place.axis == 0]
    if len(leading) != 1 or not leading[0].is_example or len(places) == 1:
        return places
    return Place(0, 1, shape(data)[0], is_example=True), *places[1:]


# Primitives ---------------------------------------------------------------------------------------


def link_of(equation: JaxprEqn, position: int, place: Place) -> Link | None:
    """Returns the link through a `place` of the array at a `position` among the operands and the
    results, if the table of dimensions proves one."""
    name = equation.primitive.name
    if name == "concatenate" and equation.params["dimension"] == place.axis:
        return None  # chosen and rejected answers become rows of their own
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
        if not isinstance(form, Split):
            return None
        return replace(place, axis=form.axis, stride=form.stride)

    operands = tuple(map(place_in, forms.operands))
    return Link(operands, tuple(map(place_in, forms.results)), place.length, forms)


def links_to(equation: JaxprEqn, result: Var, places: Places) -> list[Link] | None:
    """Returns the links of an equation through some `places` of its `result`, if all have one."""
    position = len(equation.invars) + equation.outvars.index(result)
    links: list[Link] = []
    for place in places:
        link = link_of(equation, position, place)
        if link is None or not _is_apart(link, links):
            return None
        links.append(link)
    return links


def _shift(equation: JaxprEqn, place: Place) -> Link | None:
    """Returns the link of a slice that drops some tokens, such as `logits[:, :-1]`."""
    if equation.primitive.name != "slice" or shape(equation.invars[0])[place.axis] != place.length:
        return None
    strides = equation.params["strides"]
    length = shape(equation.outvars[0])[place.axis]
    if place.is_example or length < 2 or (strides is not None and strides[place.axis] != 1):
        return None
    start = equation.params["start_indices"][place.axis] if place.stream else 0
    result = replace(place, length=length, offset=place.offset + start)
    return Link((place,), (result,), place.length, forms=None)


def _is_apart(link: Link, others: Sequence[Link]) -> bool:
    """Returns whether a `link` has factors of its own in all arrays."""
    return not any(
        first and second and first.overlaps(second)
        for other in others
        for first, second in zip(
            link.operands + link.results, other.operands + other.results, strict=True
        )
    )


def _linked(equation: JaxprEqn, flow: Flow) -> tuple[Node, list[Places]]:
    links: list[Link] = []
    kept: list[tuple[Atom, Place]] = []
    # Activations come first, so that the results continue their streams.
    for number, operand in sorted(
        enumerate(equation.invars), key=lambda x: flow.fact(x[1]).is_data
    ):
        for place in flow.places(operand):
            if any(link.operands[number] == place for link in links):
                continue
            link = link_of(equation, number, place) or _shift(equation, place)
            if link and _is_apart(link, links):
                links.append(link)
            else:
                kept.append((operand, place))
    node = Node(equation, links)
    results = []
    for number, result in enumerate(equation.outvars):
        places = [*filter(None, node.of_result(number))]
        for operand, place in kept:
            guess = _kept(equation, operand, place, result)
            if guess and not any(map(guess.overlaps, places)):
                places.append(guess)
        results.append(tuple(sorted(places)))
    return node, results


def _kept(equation: JaxprEqn, operand: Atom, place: Place, result: Var) -> Place | None:
    """Returns where the result of an unlinked equation seems to have tokens. Each reader proves
    its own links, so a wrong guess changes no result."""
    sizes = shape(result)
    leading = shape(operand)[: place.axis + 1]
    if sizes[: place.axis + 1] == leading:
        return place
    keeps_axis = equation.primitive.name in KEEP_THE_AXIS and leading[-1] == place.length
    if keeps_axis and place.axis < len(sizes) and sizes[place.axis] > 1:
        return Place(place.axis, 1, sizes[place.axis], place.is_example)
    return None


def is_move(equation: JaxprEqn, flow: Flow) -> bool:
    """Returns whether the proof can tell which entries an equation reads."""
    if equation.primitive.name in LOOKUPS:
        return all(flow.fact(index).is_known for index in equation.invars[1:])
    return equation.primitive.name in MOVES


def resized(node: Node, sizes: Sequence[int]) -> JaxprEqn:
    """Returns an equation for arrays with these `sizes` along its links."""
    equation = node.equation
    for link, size in zip(node.links, sizes, strict=True):
        equation = _resized(equation, link, size)
    return equation


def _resized(equation: JaxprEqn, link: Link, size: int) -> JaxprEqn:
    if link.forms is None:  # the offset of the result stands for the shift
        [place] = link.operands
        assert place is not None
        starts = [*equation.params["start_indices"]]
        limits = [*equation.params["limit_indices"]]
        starts[place.axis] = 0
        limits[place.axis] = size
        changed = {"start_indices": tuple(starts), "limit_indices": tuple(limits)}
        return equation.replace(params=equation.params | changed)

    def of_part(atom: Atom, form: object) -> Var:
        sizes = shape_of_part(shape(atom), form, size, link.length)
        return Var(jax.core.ShapedArray(sizes, shape_of(atom).dtype))

    parameters = parameters_of_part(equation, link.forms, size, link.length)
    operands: list[Atom] = [*map(of_part, equation.invars, link.forms.operands)]
    return equation.replace(invars=operands, params=parameters)


# Equations with bodies ----------------------------------------------------------------------------


def _checkpoint(equation: JaxprEqn, operands: list[Input]) -> tuple[Node, list[Places]]:
    body = flow_of(body_of(equation), operands)
    return Node(equation, bodies=[body]), body.results


def _custom_jvp(equation: JaxprEqn, operands: list[Input]) -> tuple[Node, list[Places]]:
    """The rule may read other tokens than the function, so it has a flow of its own."""
    rules = rule_programs(equation)
    if rules is None:
        raise _NoFlow
    calls = *PLAIN_CALLS, "custom_jvp_call"  # nobody differentiates these programs
    function = flow_of(body_of(equation), operands, calls)
    varying = compress(operands, differentiable(equation))
    tangents = [operand._replace(is_known=False) for operand in varying]
    rule = flow_of(rules[0], [*operands, *tangents], calls)
    results = function.results
    _return_with(rule, [*results, *compress(results, map(is_float, equation.outvars))])
    return Node(equation, bodies=[function, rule]), results


def _scan(equation: JaxprEqn, operands: list[Input]) -> tuple[Node, list[Places]]:
    fixed, start, stacks = scan_inputs(equation, operands)
    if any(place.axis == 0 for stack in stacks for place in stack.places):
        raise _NoFlow  # it walks along the tokens
    rows = [stack._replace(places=shifted(stack.places, -1), is_known=False) for stack in stacks]
    carry = [operand.places for operand in start]
    while True:
        body = flow_of(body_of(equation), [*fixed, *map(Input, carry), *rows])
        pairs = zip(carry, body.results, strict=False)
        joined = [tuple(sorted({*before} | {*after})) for before, after in pairs]
        if any(a.overlaps(b) for places in joined for a, b in combinations(places, 2)):
            raise _NoFlow
        if joined == carry:
            break
        carry = joined
    carry = [*map(body.places, scan_inputs(equation, body.traced.inputs).carry)]  # with streams
    stacked = body.results[len(carry) :]
    _return_with(body, [*carry, *stacked])
    return Node(equation, bodies=[body]), [*carry, *(shifted(places, 1) for places in stacked)]


def _return_with(body: Flow, results: list[Places]) -> None:
    """Gives the outputs of a `body` further places."""
    if not all({*own} <= {*wanted} for own, wanted in zip(body.results, results, strict=True)):
        raise _NoFlow
    body.results = results


def shifted(places: Places, axes: int) -> Places:
    """Returns the `places` after so many leading `axes` are added."""
    return tuple(replace(place, axis=place.axis + axes) for place in places)


WITH_FLOWS = {"custom_jvp_call": _custom_jvp, "remat2": _checkpoint, "scan": _scan}
