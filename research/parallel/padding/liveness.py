"""Computes which tokens each list must hold.

It walks backward through the program, and marks the entries whose values are needed:

    total = (loss * mask).sum()       needs the losses where the mask is not zero
    y = probabilities @ values        needs the keys whose probability for a needed query is not 0

A list holds a token if any of its values is needed there. The other tokens get zeros.

An entry that is known to be hidden has to stay hidden. So a second mark says where only the bounds
of a value are needed. A hidden score needs no query and no key for that, but the maximum of its row
must still be that of a visible score.
"""

from collections.abc import Sequence
from functools import reduce
from itertools import compress
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax.extend.core import Var

from research.base import Tree
from research.parallel.dimensions.rules import RULES, Atom, shape
from research.parallel.jaxprs.bodies import scan_inputs
from research.parallel.jaxprs.rewriting import differentiable, is_float
from research.parallel.jaxprs.running import bind
from research.parallel.padding.axes import LOOKUPS, Flow, Node, Place, Places, is_move, shifted
from research.parallel.padding.bounds import (
    ORDINARY,
    PRODUCTS,
    Bounds,
    Data,
    Intervals,
    aligned,
    by_token,
    has_rule,
    may_be_maximum,
)
from research.parallel.padding.lists import ByList, Listing, Lists, united

Marks = jax.Array | np.bool_
"""Booleans with one axis for each `Place`. A size of 1 or a scalar holds for all tokens."""
ALL = np.True_
NONE = np.False_


class Need(NamedTuple):
    """The entries of an activation on which the results rest."""

    exact: Marks
    bounded: Marks = NONE
    """Further entries, of which only the bounds must hold."""

    def aligned(self, old: Sequence[Place | None], new: Sequence[Place | None]) -> "Need":
        return Need(*(aligned(marks, old, new, jnp.any) for marks in self))


def live_tokens(flow: Flow, lists: Lists, inputs: Sequence[jax.Array]) -> ByList:
    """Returns the tokens that count."""
    liveness = _Liveness(flow, lists, inputs)
    for atom in flow.traced.outputs:
        if isinstance(atom, Var) and atom in lists.listings:
            liveness.bounds.of(atom)  # a masked result needs no token for its zeros
        liveness.mark(atom, Need(ALL), flow.places(atom))
    liveness.walk()
    return liveness.tokens


class _Liveness:
    """The needs of one program. It reads only those `inputs` that are known."""

    def __init__(self, flow: Flow, lists: Lists, inputs: Sequence[jax.Array | None]):
        self._flow = flow
        self._lists = lists
        self._data = Data(flow, inputs)
        self._needs: dict[Var, Need] = {}
        self._kept: dict[tuple[int, Listing], Marks] = {}
        self.bounds = Intervals(flow, self._data)
        self.tokens: ByList = {}

    def mark(self, atom: Atom, need: Need, names: Sequence[Place | None]) -> None:
        """Adds a `need` whose axes are these places of `atom`. Data are exact anyway."""
        if isinstance(atom, Var) and not self._flow.fact(atom).is_data:
            need = need.aligned(names, self._flow.places(atom))
            self._needs[atom] = _joined(self._needs.get(atom, Need(NONE)), need)

    def _keep(self, variable: Var, need: Need) -> None:
        """Makes the list of a value hold the needed tokens, and those whose bounds exclude 0."""
        listing = self._lists.listings.get(variable)
        if listing is None:
            return
        marks = need.exact
        bounds = self.bounds.computed.get(variable)
        if bounds is not None and need.bounded is not NONE and bounds is not ORDINARY:
            excludes_zero = jnp.logical_or(bounds.low > 0, bounds.high < 0)
            marks = marks | (need.bounded & stored(excludes_zero))
        if (id(marks), listing) not in self._kept:  # most equations hand their marks on
            self._kept[id(marks), listing] = marks
            self.tokens = united(self.tokens, listing.in_stream(marks))

    def walk(self) -> None:
        for node in reversed(self._flow.nodes):
            results = node.equation.outvars
            if not results or self._flow.fact(results[0]).is_data:
                continue
            needs = [*map(self._need_of, results)]
            for result, need in zip(results, needs, strict=True):
                self._keep(result, need)
            operands = range(len(node.equation.invars))
            if node.bodies:
                self._through_bodies(node, [need.exact for need in needs])
            elif node.equation.primitive.name not in RULES:
                self._mark_all(node)  # a custom derivative may add a gradient, whatever is read
            elif node.equation.primitive.name == "optimization_barrier":
                self._through_barrier(node, needs)
            elif not any(self._is_read_whole(node, number) for number in operands):
                self._through_links(node, needs)
            elif is_move(node.equation, self._flow):
                self._through_move(node, [need.exact for need in needs])
            else:
                self._mark_all(node)
        for variable in self._flow.traced.inputs:
            self._keep(variable, self._need_of(variable))

    def _need_of(self, variable: Var) -> Need:
        """Returns all needs of a value. Where it is zero, its bounds say all."""
        need = self._needs.get(variable, Need(NONE))
        bounds = self.bounds.computed.get(variable)
        if bounds is None or isinstance(bounds.low, float):
            return need
        return _without_zeros(need, bounds)

    def _is_read_whole(self, node: Node, number: int) -> bool:
        is_data = self._flow.fact(node.equation.invars[number]).is_data
        return not is_data and bool(self._flow.unlinked(node, number))

    def _mark_all(self, node: Node) -> None:
        for operand in node.equation.invars:
            self.mark(operand, Need(ALL), self._flow.places(operand))

    # Primitives -----------------------------------------------------------------------------------

    def _through_links(self, node: Node, needs: list[Need]) -> None:
        equation = node.equation
        name = equation.primitive.name
        need = Need(NONE)
        for number, (result, own) in enumerate(zip(equation.outvars, needs, strict=True)):
            need = _joined(need, own.aligned(self._flow.places(result), node.of_result(number)))
        if not has_rule(node, self._flow):
            need = Need(need.exact)

        of_operands = [need] * len(equation.invars)
        has_bounds = equation.outvars[0] in self.bounds.computed and has_rule(node, self._flow)
        if any(link.is_reduced for link in node.links):
            of_operands = self._through_reduction(node, need)
        elif has_bounds and name in PRODUCTS:
            of_operands = self._through_product(node, need)
        elif has_bounds and name == "select_n":
            condition, *_ = self.bounds.of_operands(node)
            of_operands[1] = _unless(condition.low > 0, need)
            of_operands[2] = _unless(condition.is_zero, need)
        elif name == "slice":
            of_operands = [Need(*(_before_shift(node, marks) for marks in need))]
        for number, (operand, own) in enumerate(zip(equation.invars, of_operands, strict=True)):
            self.mark(operand, own, node.of_operand(number))

    def _through_barrier(self, node: Node, needs: list[Need]) -> None:
        """Each result is its own operand."""
        equation = node.equation
        for operand, result, need in zip(equation.invars, equation.outvars, needs, strict=True):
            self.mark(operand, Need(need.exact), self._flow.places(result))

    def _through_product(self, node: Node, need: Need) -> list[Need]:
        """A factor has no effect where the other is zero. Of two zeros, one must stay zero."""
        zeros = [bounds.is_zero for bounds in self.bounds.of_operands(node)]
        needs = []
        for own, other in (0, 1), (1, 0):
            is_idle = zeros[other]
            if not self._flow.fact(node.equation.invars[other]).is_data:
                is_idle = is_idle & jnp.logical_not(zeros[own])
            needs.append(_unless(is_idle, need))
        return needs

    def _through_reduction(self, node: Node, need: Need) -> list[Need]:
        operands = self.bounds.of_operands(node)
        if node.equation.primitive.name == "reduce_max":
            is_read = either(*need)
            terms = is_read & stored(may_be_maximum(node, *operands))
            needs = [Need(terms, is_read)]
        else:
            has_zero = reduce(jnp.logical_or, [bounds.is_zero for bounds in operands])
            terms = need.exact & stored(jnp.logical_not(has_zero))
            needs = self._through_product(node, need) if len(operands) == 2 else [need]
        if attention := self._lists.attentions.get(id(node)):
            self._keep_terms(node, terms, self._lists.listings[attention.outputs[0]])
        return needs

    def _keep_terms(self, node: Node, terms: Marks, listing: Listing) -> None:
        """A window drops the terms outside of it, so its list must hold all that have an effect."""
        for reduced in (link for link in node.links if link.is_reduced):
            names = [listing.example if link.is_example else None for link in node.links]
            names[[*map(id, node.links)].index(id(reduced))] = listing.token
            marks = aligned(terms, names, listing.places, jnp.any)
            self.tokens = united(self.tokens, listing.in_stream(marks))

    def _through_move(self, node: Node, needs: list[Marks]) -> None:
        """The transpose of the equation carries ones back to the entries that it has read."""
        equation = node.equation
        flow = self._flow
        moved = equation.invars[:1] if equation.primitive.name in LOOKUPS else equation.invars
        indices = [*map(self._data.read, equation.invars[len(moved) :])]
        parameters = dict(equation.params)
        if "mode" in parameters:  # a gather may clip an index that its transpose would drop
            parameters |= {"mode": jax.lax.GatherScatterMode.CLIP, "fill_value": None}

        def ones_at(marks: Marks, result: Var) -> jax.Array:
            sizes, names = by_token(shape(result), flow.places(result))
            marks = aligned(marks, flow.places(result), names, jnp.any)
            return jnp.broadcast_to(marks, sizes).reshape(shape(result)).astype(jnp.float32)

        zeros = [jnp.zeros(shape(operand), jnp.float32) for operand in moved]
        _, transpose = jax.vjp(lambda *x: [*bind(equation, [*x, *indices], parameters)], *zeros)
        counts = transpose([*map(ones_at, needs, equation.outvars)])
        for operand, count in zip(moved, counts, strict=True):
            if not flow.fact(operand).is_data:
                places = flow.places(operand)
                sizes, names = by_token(shape(operand), places)
                marks = aligned(count.reshape(sizes) > 0, names, places, jnp.any)
                self.mark(operand, Need(marks), places)

    # Equations with bodies ------------------------------------------------------------------------

    def _through_bodies(self, node: Node, needs: list[Marks]) -> None:
        equation = node.equation
        body, *rules = node.bodies
        operands = equation.invars
        if equation.primitive.name == "scan":
            self._through_scan(node, needs)
        else:
            self._through_call(body, operands, needs)
        for rule in rules:  # a tangent is needed where its value is
            varying = compress(operands, differentiable(equation))
            of_floats = compress(needs, map(is_float, equation.outvars))
            self._through_call(rule, [*operands, *varying], [*needs, *of_floats])

    def _through_call(self, body: Flow, operands: Sequence[Atom], needs: list[Marks]) -> None:
        marks, tokens = self._of_body(body, self._data.known_in(body, operands), needs)
        self.tokens = united(self.tokens, tokens)
        for operand, own in zip(operands, marks, strict=True):
            self.mark(operand, Need(own), self._flow.places(operand))

    def _through_scan(self, node: Node, needs: list[Marks]) -> None:
        """Walks backward through the iterations, and collects the needs of all."""
        equation = node.equation
        [body] = node.bodies
        places = [*map(body.places, body.traced.inputs)]
        fixed, carry, rows = scan_inputs(equation, places)
        carried = slice(len(fixed), len(fixed) + len(carry))
        known = self._data.known_in(body, equation.invars)

        def in_full(marks: Marks, own: Places) -> jax.Array:
            return jnp.broadcast_to(marks, [place.length for place in own])

        def iteration(later: list[jax.Array], _: None) -> tuple[list[jax.Array], Tree]:
            marks, tokens = self._of_body(body, known, [*later, *needs[len(carry) :]])
            inputs = [*map(in_full, marks, places)]
            return inputs[carried], (inputs, tokens)

        last = [*map(in_full, needs, carry)]
        first, (inputs, tokens) = jax.lax.scan(iteration, last, length=equation.params["length"])
        self.tokens = united(self.tokens, {key: each.any(0) for key, each in tokens.items()})
        marks = [each.any(0) for each in inputs]
        marks[carried] = first
        names = [*fixed, *carry, *(shifted(own, 1) for own in rows)]
        for operand, own, own_names in zip(equation.invars, marks, names, strict=True):
            self.mark(operand, Need(own), own_names)

    def _of_body(
        self, body: Flow, known: Sequence[jax.Array | None], needs: Sequence[Marks]
    ) -> tuple[list[Marks], ByList]:
        """Returns the needs of a body's inputs, and its tokens. No bounds pass in or out."""
        inner = _Liveness(body, self._lists.of_body(body), known)
        for atom, marks, places in zip(body.traced.outputs, needs, body.results, strict=True):
            inner.mark(atom, Need(marks), places)
        inner.walk()
        return [inner._needs.get(v, Need(NONE)).exact for v in body.traced.inputs], inner.tokens


def either(first: Marks, second: Marks) -> Marks:
    """Most equations hand their marks on unchanged, so most unions need no operation."""
    if first is second or second is NONE:
        return first
    return second if first is NONE else first | second


def _joined(first: Need, second: Need) -> Need:
    return Need(*map(either, first, second))


def _unless(is_idle: jax.Array | bool, need: Need) -> Need:
    if is_idle is False:
        return need
    is_used = stored(jnp.logical_not(is_idle))
    return Need(*(marks if marks is NONE else marks & is_used for marks in need))


def stored(flags: jax.Array) -> jax.Array:
    """Keeps XLA from computing the bounds behind a mask again for each row that reads them."""
    return jax.lax.optimization_barrier(flags) if jnp.ndim(flags) > 1 else flags


@jax.jit
def _without_zeros(need: Need, bounds: Bounds) -> Need:
    return Need(need.exact & stored(jnp.logical_not(bounds.is_zero)), need.exact | need.bounded)


def _before_shift(node: Node, marks: Marks) -> Marks:
    """Returns the marks of a slice's operand."""
    for axis, link in enumerate(node.links):
        [place] = link.operands
        if place and link.forms is None and jnp.ndim(marks) and marks.shape[axis] > 1:
            start = node.equation.params["start_indices"][place.axis]
            widths = [(0, 0)] * marks.ndim
            widths[axis] = start, link.length - start - marks.shape[axis]
            marks = jnp.pad(marks, widths)
    return marks
