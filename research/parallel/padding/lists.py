"""Chooses the activations that are lists of tokens, and the list of each.

    x = table[tokens]                   list      a matmul on the list reads it
    q, k, v = split(x @ w)              list
    y = softmax(q @ k.mT) @ v           rows      also the maximum and the sum of each query
    x = x + y @ out                     list
    losses = -log_softmax(x @ head)     targets   no matmul follows the LM head
    losses.sum(1)                       rows

Any choice is right, since `liveness.py` makes each list hold what its values need.
"""

from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

import jax
import jax.numpy as jnp
from jax.extend.core import Var
from jax.typing import ArrayLike

from research.parallel.dimensions.rules import Atom
from research.parallel.dimensions.work import work_of
from research.parallel.jaxprs.bodies import scan_inputs
from research.parallel.jaxprs.graph import (
    depending_on,
    needed_for,
    operands_of,
    results_of,
    variables,
)
from research.parallel.jaxprs.primitives import ELEMENTWISE
from research.parallel.jaxprs.rewriting import shape_of
from research.parallel.padding.axes import Flow, Node, Place, Places, Stream
from research.parallel.padding.bounds import aligned
from research.parallel.padding.windows import Attention, Quarters, attentions_in


class TokenList(NamedTuple):
    """A list that can hold any of the tokens [rows, length] of a stream."""

    number: int
    rows: int
    length: int
    is_head: bool


ByList = dict[TokenList, jax.Array]
"""Booleans [rows, length] for some lists."""


def united(first: ByList, second: ByList) -> ByList:
    """Returns the tokens that either argument marks."""
    both = {key: first[key] | second[key] for key in first if key in second}
    return first | second | both


class Listing(NamedTuple):
    """The form of a value as a list. The lists of all devices lie along the axis of its examples,
    and their entries along that of its tokens."""

    tokens: TokenList
    example: Place | None
    """A batch of one row has None."""
    token: Place
    offset: int
    """The position of the value's first token in the stream."""

    @property
    def places(self) -> Places:
        return tuple(sorted(filter(None, [self.example, self.token])))

    def in_stream(self, marks: ArrayLike) -> ByList:
        """Returns `marks` along the `places` as marks of the whole stream."""
        marks = aligned(marks, self.places, [self.example, self.token], jnp.any)
        marks = jnp.broadcast_to(marks, (self.tokens.rows, self.token.length))
        after = self.tokens.length - self.offset - self.token.length
        return {self.tokens: jnp.pad(marks, [(0, 0), (self.offset, after)])}


@dataclass
class Lists:
    """The lists in one program."""

    listings: dict[Var, Listing] = field(default_factory=dict)
    attentions: dict[int, Attention] = field(default_factory=dict)
    """The attentions that run in windows, by the `id` of each of their nodes."""
    _bodies: dict[int, "Lists"] = field(default_factory=dict)

    def of(self, atom: Atom) -> Listing | None:
        return self.listings.get(atom) if isinstance(atom, Var) else None

    def of_body(self, body: Flow) -> "Lists":
        return self._bodies[id(body)]


def is_token_wise(node: Node) -> bool:
    """Returns whether one function computes each token of each example from that token alone."""
    if len(node.links) - sum(link.is_example for link in node.links) != 1 or len(node.links) > 2:
        return False
    if not all(place for link in node.links for place in link.results):
        return False
    arrays = *node.equation.invars, *node.equation.outvars
    if any(jnp.issubdtype(shape_of(atom).dtype, jax.dtypes.extended) for atom in arrays):
        return False
    # An elementwise operand can be broadcast first, as the embeddings of positions are.
    operands = map(node.of_operand, range(len(node.equation.invars)))
    is_elementwise = node.equation.primitive.name in ELEMENTWISE
    return is_elementwise or all(all(places) or not any(places) for places in operands)


class _Key(NamedTuple):
    stream: Stream
    rows: int
    is_head: bool


class Choice:
    """The lists of a `flow`, whose rows so many `groups` of devices and microbatches divide."""

    def __init__(self, flow: Flow, groups: int, has_one_row: bool, windows: Sequence[Quarters]):
        """Attention may run in any of the `windows`, if there are some."""
        self._windows = windows
        self._has_one_row = has_one_row
        self._of_heads = self._after_heads(flow)
        work = Counter[_Key]()
        for key, multiplications in self._matmuls(flow, is_head=False):
            work[key] += multiplications
        self._lists = {
            key: TokenList(number, key.rows, key.stream.length, key.is_head)
            for number, key in enumerate(work)
            if key.rows % groups == 0
        }
        self.work = {tokens: work[key] for key, tokens in self._lists.items()}
        """The multiplications on each list if it held all tokens."""
        self.lists = self._chosen(flow, {}, [], is_head=False)

    def _key(self, flow: Flow, variable: Atom, is_head: bool = False) -> _Key | None:
        """Returns the stream of an activation that has one axis of examples and one of tokens."""
        places = flow.places(variable)
        rows = [place.length for place in places if place.is_example]
        streams = [place.stream for place in places if not place.is_example]
        if len(streams) != 1 or streams[0] is None or len(rows) != (not self._has_one_row):
            return None
        return _Key(streams[0], max(rows, default=1), is_head or variable in self._of_heads)

    def _listing(self, flow: Flow, variable: Var, is_head: bool) -> Listing | None:
        key = self._key(flow, variable, is_head)
        if key not in self._lists:
            return None
        places = {place.is_example: place for place in flow.places(variable)}
        return Listing(self._lists[key], places.get(True), places[False], places[False].offset)

    def _matmuls(self, flow: Flow, is_head: bool) -> Iterator[tuple[_Key, int]]:
        for node in flow.nodes:
            equation = node.equation
            for body in node.bodies[:1]:
                for key, work in self._matmuls(body, is_head or self._is_of_head(node)):
                    yield key, work * equation.params.get("length", 1)
            if self._is_layer(flow, node):
                [result] = equation.outvars
                yield self._key(flow, result, is_head), work_of(equation)  # type: ignore[misc]

    def _is_layer(self, flow: Flow, node: Node) -> bool:
        return bool(work_of(node.equation)) and self._may_be_listed(flow, node)

    def _may_be_listed(self, flow: Flow, node: Node) -> bool:
        return is_token_wise(node) and all(
            self._key(flow, result) and {*flow.places(result)} == {*node.of_result(number)}
            for number, result in enumerate(node.equation.outvars)
        )

    def _is_of_head(self, node: Node) -> bool:
        return not self._of_heads.isdisjoint(node.equation.outvars)

    def _after_heads(self, flow: Flow) -> set[Var]:
        """Returns the results of the last matmuls and all that follows, without residual layers."""
        self._of_heads = set[Var]()
        equations = flow.traced.equations
        read = operands_of(filter(work_of, equations))
        early = {*map(id, needed_for(equations, read))}
        of_heads = set[Var]()
        for node in flow.nodes:
            if id(node.equation) in early or not self._is_layer(flow, node):
                continue
            [logits] = node.equation.outvars
            later = depending_on(equations, [logits])
            results = {logits, *results_of(later)}
            others = {*operands_of(later)} - results
            if self._key(flow, logits) not in {self._key(flow, other) for other in others}:
                of_heads |= results
        return of_heads

    def _chosen(
        self, flow: Flow, inputs: dict[Var, Listing], outputs: Sequence[Atom], is_head: bool
    ) -> Lists:
        """Returns the lists of a program that gets some `inputs` and returns `outputs` as lists."""
        lists = Lists(dict(inputs))

        def add(node: Node) -> None:
            for result in node.equation.outvars:
                if listing := self._listing(flow, result, is_head):
                    lists.listings[result] = listing

        for node in flow.nodes:
            follows_list = any(map(lists.of, node.equation.invars))
            if node.bodies:
                add(node)
                self._add_bodies(flow, node, lists, is_head or self._is_of_head(node))
            elif node.equation.primitive.name == "optimization_barrier":
                pairs = zip(node.equation.outvars, map(lists.of, node.equation.invars), strict=True)
                lists.listings |= {result: listing for result, listing in pairs if listing}
            elif (follows_list or work_of(node.equation)) and self._may_be_listed(flow, node):
                add(node)

        wanted = {*variables(outputs)}
        for node in reversed(flow.nodes):
            results = node.equation.outvars
            if not wanted.isdisjoint(results) and self._may_be_listed(flow, node):
                add(node)
            elif _may_hide(flow, node):
                lists.listings.pop(results[0], None)
            if any(map(lists.of, results)):
                wanted.update(variables(node.equation.invars))
        if self._windows:
            for attention in attentions_in(flow, lists.listings):
                attention.windows = self._windows
                self._add_windows(flow, attention, lists)
        return lists

    def _add_windows(self, flow: Flow, attention: Attention, lists: Lists) -> None:
        """Gives windows to an attention whose queries, keys and outputs have the same positions."""
        listings = {v: self._listing(flow, v, is_head=False) for v in attention.outputs}
        outputs = {variable: listing for variable, listing in listings.items() if listing}
        targets = {listing.tokens for listing in outputs.values()}
        if len(outputs) < len(listings) or len(targets) != 1:
            return
        [tokens] = targets
        for node in attention.nodes:
            sizes = {(link.is_example, link.length) for link in node.links}
            if sizes - {(False, tokens.length)} != {(True, tokens.rows)} - {(True, 1)}:
                return
        lists.listings |= outputs
        lists.attentions |= dict.fromkeys(map(id, attention.nodes), attention)

    def _add_bodies(self, flow: Flow, node: Node, lists: Lists, is_head: bool) -> None:
        """A body gets and returns lists, except in the stacks of a scan."""
        equation = node.equation
        for body in node.bodies:
            listings = {v: self._listing(body, v, is_head) for v in body.traced.inputs}
            if equation.primitive.name == "scan":
                _, carry, stacks = scan_inputs(equation, body.traced.inputs)
                listings |= dict.fromkeys(stacks)
                for result in equation.outvars[len(carry) :]:
                    lists.listings.pop(result, None)
            inputs = {variable: listing for variable, listing in listings.items() if listing}
            pairs = zip(body.traced.outputs, equation.outvars, strict=False)
            outputs = [output for output, result in pairs if lists.of(result)]
            lists._bodies[id(body)] = self._chosen(body, inputs, outputs, is_head)


def _may_hide(flow: Flow, node: Node) -> bool:
    """Returns whether a mask may give the padding a value, as `where(mask, x, -1e9)` does before a
    maximum. As a list, the result would need all those tokens."""
    activations = [atom for atom in node.equation.invars if not flow.fact(atom).is_data]
    return node.equation.primitive.name in ("add", "select_n") and len(activations) == 1
