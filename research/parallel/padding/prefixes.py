"""Computes which tokens have the same activations as those of another row, their *leader*.

It walks forward through the program, and marks the entries that may differ from the leader's:

    x = table[tokens]               where the tokens differ
    s = q @ k.mT                    where the query or the key differs
    y = softmax(mask(s)) @ v        where a key differs that either row does not hide

So a causal model shares the prompt of its answers, and an encoder shares only equal rows. Dropout
differs everywhere. The choice of the leaders is a guess, which decides only how much is shared.
"""

from collections.abc import Sequence
from functools import reduce
from itertools import compress
from typing import cast

import jax
import jax.numpy as jnp
from jax.extend.core import Var

from research.parallel.dimensions.rules import Atom
from research.parallel.jaxprs.bodies import scan_inputs
from research.parallel.jaxprs.graph import variables
from research.parallel.jaxprs.rewriting import differentiable, is_float, shape_of
from research.parallel.padding.axes import Flow, Node, Place, Places
from research.parallel.padding.bounds import (
    Data,
    Intervals,
    after_shift,
    aligned,
    may_be_maximum,
)
from research.parallel.padding.lists import ByList, Listing, Lists, TokenList, united
from research.parallel.padding.liveness import ALL, NONE, Marks, either, stored


def leaders_of(
    flow: Flow, inputs: Sequence[jax.Array], tokens: TokenList, live: jax.Array, groups: jax.Array
) -> jax.Array:
    """Returns the leader of each row: the longest row of its group that begins like it.

    `groups` [groups, rows of a group] has the numbers of the rows that share a list.
    """
    codes = _codes(flow, inputs, tokens)[groups]
    is_unequal = codes[:, :, None] != codes[:, None]
    common = jnp.where(is_unequal, jnp.arange(tokens.length), tokens.length).min(-1)
    # Left padding is common to all rows, but only the tokens that count can be saved.
    before = jnp.pad(live.cumsum(1), [(0, 0), (1, 0)])[groups]
    saved = jnp.take_along_axis(before, common, -1)  # [groups, rows, other rows]
    is_itself = jnp.eye(groups.shape[1], dtype=bool)
    best = jnp.where(is_itself, 0, saved).max(-1, keepdims=True)
    # A few common first words must not join the answers to two prompts.
    first = (is_itself | (4 * saved > 3 * best)).argmax(-1)
    lengths = jnp.where(first[:, :, None] == first[:, None], before[:, None, :, -1], -1)
    leaders = jnp.take_along_axis(groups, lengths.argmax(-1), 1)
    return jnp.zeros(tokens.rows, groups.dtype).at[groups].set(leaders)


def _codes(flow: Flow, inputs: Sequence[jax.Array], tokens: TokenList) -> jax.Array:
    """Returns a hash [rows, length] of the integers from which floats follow, as in a lookup."""
    data = Data(flow, inputs)
    readers = (each for each in flow.traced.equations if any(map(is_float, each.outvars)))
    codes = jnp.zeros((tokens.rows, tokens.length), jnp.uint32)
    for variable in dict.fromkeys(v for reader in readers for v in variables(reader.invars)):
        places = flow.places(variable)
        is_integer = jnp.issubdtype(shape_of(variable).dtype, jnp.integer)
        if is_integer and flow.fact(variable).is_known and len(places) == 2:
            order = sorted(places, key=lambda place: not place.is_example)
            if tuple(place.length for place in order) == codes.shape:
                values, names = data.by_token(variable, places)
                codes = codes * 1_000_003 + aligned(jnp.uint32(values), names, order, jnp.max)
    return codes


def unequal_tokens(
    flow: Flow, lists: Lists, inputs: Sequence[jax.Array], leaders: jax.Array
) -> ByList:
    """Returns the tokens at which any value of a list may differ from the leader's."""
    differences = _Differences(flow, lists, inputs, leaders)
    differences.walk({})
    return differences.tokens


class _Differences:
    """The differences in one program. It reads only those `inputs` that are known."""

    def __init__(
        self, flow: Flow, lists: Lists, inputs: Sequence[jax.Array | None], leaders: jax.Array
    ):
        self._flow = flow
        self._lists = lists
        self._leaders = leaders
        self._data = Data(flow, inputs)
        self._bounds = Intervals(flow, self._data)
        self._marks: dict[Var, Marks] = {}
        self._of_data: dict[tuple[Var, Places], Marks] = {}
        self.tokens: ByList = {}

    def walk(self, of_inputs: dict[Var, Marks]) -> None:
        self._marks |= of_inputs
        for node in self._flow.nodes:
            results = node.equation.outvars
            if not results or self._flow.fact(results[0]).is_data:
                continue
            if node.bodies:
                marks = self._of_bodies(node)
            elif node.equation.primitive.name == "optimization_barrier":
                marks = [*map(self._of, node.equation.invars, map(self._flow.places, results))]
            else:
                marks = self._of_primitive(node)
            self._marks.update(zip(results, marks, strict=True))

        distinct: dict[tuple[int, Listing], Marks] = {}  # most equations hand their marks on
        for variable, listing in self._lists.listings.items():
            own = self._marks.get(variable, ALL)
            distinct[id(own), listing] = own
        for (_, listing), own in distinct.items():
            self.tokens = united(self.tokens, listing.in_stream(own))

    def _of(self, atom: Atom, names: Sequence[Place | None]) -> Marks:
        """Returns the marks of a value along some of its places. They say nothing about an axis
        of examples that the value itself lacks."""
        places = tuple(sorted(filter(None, names)))
        examples = [place for place in places if place.is_example]
        if not examples:
            return NONE  # all rows read the same array
        if not isinstance(atom, Var) or [p.length for p in examples] != [len(self._leaders)]:
            return ALL
        if self._flow.fact(atom).is_known:
            if (atom, places) not in self._of_data:
                self._of_data[atom, places] = self._compared(atom, places)
            return aligned(self._of_data[atom, places], places, names, jnp.any)
        own = self._flow.places(atom)
        if [place for place in own if place.is_example] != examples:
            return ALL
        return aligned(self._marks.get(atom, ALL), own, names, jnp.any)

    def _compared(self, variable: Var, places: Places) -> Marks:
        values, names = self._data.by_token(variable, places)
        [example] = [place for place in places if place.is_example]
        if example not in names:
            return NONE
        is_unequal = values != self._of_leaders(values, names.index(example))
        return aligned(is_unequal, names, places, jnp.any)

    def _of_leaders(self, array: jax.Array, axis: int) -> jax.Array:
        has_rows = jnp.ndim(array) and array.shape[axis] > 1
        return jnp.take(array, self._leaders, axis, mode="clip") if has_rows else array

    def _of_primitive(self, node: Node) -> list[Marks]:
        equation = node.equation
        examples = [axis for axis, link in enumerate(node.links) if link.is_example]
        if len(examples) != 1 or node.links[examples[0]].length != len(self._leaders):
            return [ALL] * len(equation.outvars)
        [axis] = examples
        operands = map(node.of_operand, range(len(equation.invars)))
        marks = reduce(either, map(self._of, equation.invars, operands))
        if any(link.is_reduced for link in node.links):
            bounds = self._bounds.of_operands(node)
            idle = [jnp.asarray(operand.is_zero) for operand in bounds]
            if equation.primitive.name == "reduce_max":
                idle = [~may_be_maximum(node, *bounds)]
            for is_idle in idle:  # such a term has no effect in either row
                marks = marks & stored(~(is_idle & self._of_leaders(is_idle, axis)))
        if jnp.ndim(marks):
            marks = after_shift(node, cast(jax.Array, marks))

        def of_result(number: int, result: Var) -> Marks:
            places = self._flow.places(result)
            linked = node.of_result(number)
            if [place for place in places if place.is_example] != [linked[axis]]:
                return ALL
            return aligned(marks, linked, places, jnp.any)

        return [of_result(number, result) for number, result in enumerate(equation.outvars)]

    # Equations with bodies ------------------------------------------------------------------------

    def _of_bodies(self, node: Node) -> list[Marks]:
        equation = node.equation
        body, *rules = node.bodies
        if equation.primitive.name == "scan":
            return self._of_scan(node)
        marks = [self._of(atom, self._flow.places(atom)) for atom in equation.invars]
        results, tokens = self._of_body(body, self._data.known_in(body, equation.invars), marks)
        self.tokens = united(self.tokens, tokens)
        for rule in rules:  # equal values may still have different tangents
            flags = differentiable(equation)
            known = self._data.known_in(rule, [*equation.invars, *compress(equation.invars, flags)])
            of_rule, tokens = self._of_body(rule, known, [*marks, *compress(marks, flags)])
            self.tokens = united(self.tokens, tokens)
            tangents = iter(of_rule[len(results) :])
            results = [*map(either, results, of_rule)]
            for number, result in enumerate(equation.outvars):
                if is_float(result):
                    results[number] = either(results[number], next(tangents))
        return results

    def _of_scan(self, node: Node) -> list[Marks]:
        """Walks through the iterations. Stacks with examples count as different."""
        equation = node.equation
        [body] = node.bodies
        fixed, start, stacks = scan_inputs(equation, equation.invars)
        places = body.results[: len(start)]
        known = self._data.known_in(body, equation.invars)
        of_fixed = [self._of(atom, self._flow.places(atom)) for atom in fixed]

        def in_full(marks: Marks, own: Places) -> jax.Array:
            return jnp.broadcast_to(marks, [place.length for place in own])

        def iteration(carry: list[jax.Array], _: None) -> tuple[list[jax.Array], ByList]:
            marks, tokens = self._of_body(body, known, [*of_fixed, *carry, *[ALL] * len(stacks)])
            return [*map(in_full, marks, places)], tokens

        first = [*map(in_full, map(self._of, start, places), places)]
        last, tokens = jax.lax.scan(iteration, first, length=equation.params["length"])
        self.tokens = united(self.tokens, {key: each.any(0) for key, each in tokens.items()})
        return [*last, *[ALL] * (len(equation.outvars) - len(last))]

    def _of_body(
        self, body: Flow, known: Sequence[jax.Array | None], marks: Sequence[Marks]
    ) -> tuple[list[Marks], ByList]:
        inner = _Differences(body, self._lists.of_body(body), known, self._leaders)
        inner.walk(dict(zip(body.traced.inputs, marks, strict=True)))
        return [*map(inner._of, body.traced.outputs, body.results)], inner.tokens
