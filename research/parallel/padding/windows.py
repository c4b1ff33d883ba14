"""Runs attention on CPUs row by row, each in the shortest window that holds its tokens.

    real tokens of 256     40  256   20   70
    computed               64  256   64  128

After a shared prefix, only a row's own tokens are queries, so these get a window of their own.

A CPU has no fused kernel, so the scores of whole rows would take most of a small model's time. The
backward pass computes the scores again, since a branch would else store those of all lengths.
"""

from collections.abc import Callable, Container, Iterator, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax.extend.core import Var

from research.hosts.system import jax_internals
from research.parallel.dimensions.execution import Arrays
from research.parallel.dimensions.rules import Atom, shape
from research.parallel.dimensions.splits import shape_of_part
from research.parallel.jaxprs.graph import variables
from research.parallel.jaxprs.running import bind
from research.parallel.padding.axes import Flow, Link, Node, Place, Places, links_to, resized
from research.parallel.padding.bounds import by_token
from research.parallel.spmd.side_by_side import in_any_model


class Quarters(NamedTuple):
    """The lengths of two windows, in quarters of a row."""

    queries: int
    keys: int


SQUARES = Quarters(1, 1), Quarters(2, 2), Quarters(4, 4)
AFTER_PREFIXES = Quarters(1, 2), Quarters(1, 4), Quarters(2, 4), Quarters(4, 4)
"""The forms among which a row takes the first that fits. Each one is compiled."""


class _Window(NamedTuple):
    start: jax.Array
    size: int


class _Cut(NamedTuple):
    """A value with the places along which a window cuts it."""

    atom: Atom
    places: Places

    @classmethod
    def of(cls, atom: Atom, places: Sequence[Place | None]) -> "_Cut":
        return cls(atom, tuple(sorted(filter(None, places))))


def _operands(node: Node) -> list[_Cut]:
    return [_Cut.of(atom, node.of_operand(n)) for n, atom in enumerate(node.equation.invars)]


def _results(node: Node) -> list[_Cut]:
    return [_Cut.of(atom, node.of_result(n)) for n, atom in enumerate(node.equation.outvars)]


def _has_pairs(places: Places) -> bool:
    return sum(not place.is_example for place in places) > 1


@dataclass
class Attention:
    """The equations from the scores of all pairs of tokens up to the next list."""

    nodes: list[Node] = field(default_factory=list)
    values: set[Var] = field(default_factory=set)
    outputs: list[Var] = field(default_factory=list)
    windows: Sequence[Quarters] = SQUARES


def attentions_in(flow: Flow, listed: Container[Var]) -> Iterator[Attention]:
    """Yields the attentions whose equations a window can cut along all their tokens."""
    current = Attention()
    for node in [*flow.nodes, None]:
        results = node.equation.outvars if node else []
        continues = node is None or not current.values.isdisjoint(variables(node.equation.invars))
        begins = any(_has_pairs(flow.places(v)) and not flow.fact(v).is_data for v in results)
        is_free = node and not any(result in listed for result in results)
        if node and (continues or begins) and is_free and _can_be_cut(flow, node, current.values):
            current.nodes.append(node)
            current.values.update(results)
        elif continues and current.nodes:
            current.outputs = flow.traced.results_leaving([n.equation for n in current.nodes])
            yield current
            current = Attention()


def _can_be_cut(flow: Flow, node: Node, inside: Container[Var]) -> bool:
    has_shift = any(link.forms is None for link in node.links)
    examples = [link for link in node.links if link.is_example]
    if has_shift or not node.links or len(examples) > 1 or any(e.is_reduced for e in examples):
        return False
    own = [cut for cut in _operands(node) if isinstance(cut.atom, Var) and cut.atom in inside]
    if any(cut.places != flow.places(cut.atom) for cut in own + _results(node)):
        return False
    operands = enumerate(node.equation.invars)
    return not any(flow.unlinked(node, n) for n, atom in operands if not flow.fact(atom).is_data)


def in_windows(
    flow: Flow,
    attention: Attention,
    read: Callable[[Atom], jax.Array],
    is_query: jax.Array,
    is_key: jax.Array,
) -> Arrays:
    """Returns the rows of the outputs. The marks are [devices, rows of each, length], and `read`
    returns the rows of an input. All devices and models share a window."""
    devices, rows, length = is_key.shape
    nodes, inputs = _with_masks(flow, attention)
    numbers = {_key(cut): number for number, cut in enumerate(inputs)}
    outputs = [_Cut(variable, flow.places(variable)) for variable in attention.outputs]
    of_queries = _links_of_queries(nodes, outputs) if attention.windows != SQUARES else set()
    forms = attention.windows if of_queries else SQUARES
    lengths = -(-length * np.array(forms) // 4)  # [forms, 2]

    # Each place gets an axis of its own. A turn of the loop has one row of each device.
    shared = {}
    by_turn = {}
    for number, (atom, places) in enumerate(inputs):
        sizes, names = by_token(shape(atom), places)
        array = jnp.reshape(read(atom), sizes) if places else read(atom)
        if (axis := _axis_of_examples(names)) is None:
            shared[number] = array
        else:
            array = array.reshape(*sizes[:axis], devices, rows, *sizes[axis + 1 :])
            by_turn[number] = jnp.moveaxis(array, axis + 1, 0)

    def in_window(sizes: np.ndarray, firsts: jax.Array, arrays: dict[int, jax.Array]) -> Arrays:
        num_queries, num_keys = sizes.tolist()
        first_query, first_key = firsts
        keys = _Window(jnp.minimum(first_key, length - num_keys), num_keys)
        # Even an unused query must have its own key, or its softmax could be NaN.
        latest_start = keys.start + num_keys - num_queries
        queries = _Window(jnp.clip(first_query, keys.start, latest_start), num_queries)

        def window_of(link: Link) -> _Window:
            if link.is_example:
                return _Window(jnp.int32(0), devices)
            return queries if id(link) in of_queries else keys

        values: dict[tuple[int, Places], jax.Array] = {}
        for node in nodes:
            windows = [*map(window_of, node.links)]
            operands = []
            for number, cut in enumerate(_operands(node)):
                if _key(cut) in values:
                    operands.append(values[_key(cut)])
                else:
                    by_place = dict(zip(node.of_operand(number), windows, strict=True))
                    operands.append(_from_row(arrays[numbers[_key(cut)]], cut, by_place))
            with jax_internals.traced_like(node.equation, jax.sharding.get_abstract_mesh()):
                results = bind(resized(node, [window.size for window in windows]), operands)
            values.update(zip(map(_key, _results(node)), results, strict=True))
        return [_in_row(values[_key(cut)], cut, devices, queries) for cut in outputs]

    @partial(jax.checkpoint, prevent_cse=False)
    def turn(marks: jax.Array, arrays: dict[int, jax.Array]) -> Arrays:
        firsts = marks.argmax(1)
        needed = jnp.where(marks, jnp.arange(length) + 1 - firsts[:, None], 0).max(1)
        # Without a checkpoint of its own, a branch would write zeros for the scores of the others.
        branches = [jax.checkpoint(partial(in_window, each), prevent_cse=False) for each in lengths]
        fits = (needed <= lengths).all(1)
        return jax.lax.switch(fits.argmax(), branches, firsts, shared | arrays)

    marks = in_any_model(jnp.stack([is_query.any(0), is_key.any(0)], axis=1))  # [rows, 2, length]
    results = jax.lax.map(lambda both: turn(*both), (marks, by_turn))
    in_rows = []
    for array, (atom, places) in zip(results, outputs, strict=True):
        axis = _axis_of_examples(by_token(shape(atom), places)[1])
        in_rows.append(jnp.moveaxis(array, 0, 0 if axis is None else axis + 1).reshape(shape(atom)))
    return in_rows


def _key(cut: _Cut) -> tuple[int, Places]:
    return id(cut.atom), cut.places  # a literal has no hash


def _axis_of_examples(names: Sequence[object]) -> int | None:
    return next((n for n, name in enumerate(names) if getattr(name, "is_example", False)), None)


def _links_of_queries(nodes: Sequence[Node], outputs: Sequence[_Cut]) -> set[int]:
    """Returns the `id`s of the links whose tokens become those of the `outputs`. In

        s = q @ k.T;  y = softmax(s) @ v

    these are the rows of s and y. The result is empty if one axis of a value has both roles, as in
    `(s + s.T) @ v`. All tokens then share the window of the keys.
    """
    computed = {_key(cut) for node in nodes for cut in _results(node)}
    has_queries = {(_key(cut), place): True for cut in outputs for place in cut.places}
    links = set[int]()
    for node in reversed(nodes):
        for link in (link for link in node.links if not link.is_example):
            results = zip(map(_key, _results(node)), link.results, strict=True)
            roles = {has_queries.get((key, place), False) for key, place in results if place}
            if len(roles) > 1:
                return set()
            is_query = any(roles)
            if is_query:
                links.add(id(link))
            for key, place in zip(map(_key, _operands(node)), link.operands, strict=True):
                if place is None or key not in computed:
                    continue
                if has_queries.setdefault((key, place), is_query) != is_query:
                    return set()
    return links


def _from_row(array: jax.Array, cut: _Cut, windows: dict[Place | None, _Window]) -> jax.Array:
    """Returns the windows of an input that has an axis for each place."""
    sizes = shape(cut.atom)
    _, names = by_token(sizes, cut.places)
    for place in cut.places:
        start, size = windows[place]
        if not place.is_example:
            array = jax.lax.dynamic_slice_in_dim(array, start, size, names.index(place))
        sizes = shape_of_part(sizes, place.split, size, place.length)
    return array.reshape(sizes) if cut.places else array


def _in_row(array: jax.Array, cut: _Cut, devices: int, window: _Window) -> jax.Array:
    """Returns an output with zeros around its window, and with an axis for each place."""
    sizes, names = by_token(shape(cut.atom), cut.places)
    [axis] = [names.index(place) for place in cut.places if not place.is_example]
    whole = [*sizes]
    if (examples := _axis_of_examples(names)) is not None:
        whole[examples] = devices
    part = array.reshape(*whole[:axis], window.size, *whole[axis + 1 :])
    zeros = jnp.zeros(whole, array.dtype)
    return jax.lax.dynamic_update_slice_in_dim(zeros, part, window.start, axis)


def _with_masks(flow: Flow, attention: Attention) -> tuple[list[Node], list[_Cut]]:
    """Returns the equations with those that compute their masks, and the inputs of all."""
    nodes: list[Node] = []
    inputs: list[_Cut] = []
    data = {variable for variable in flow.sources if flow.fact(variable).is_data}
    seen: set[tuple[int, Places]] = set()

    def add(node: Node) -> None:
        for cut in _operands(node):
            if _key(cut) in seen:
                continue
            atom, places = cut
            links = None
            if isinstance(atom, Var) and atom in data and _has_pairs(places):
                source = flow.sources[atom]
                links = links_to(source.equation, atom, places)
            if links:
                add(Node(source.equation, links))
            else:
                inputs.append(cut)
                seen.add(_key(cut))
        nodes.append(node)
        seen.update(map(_key, _results(node)))

    for node in attention.nodes:
        add(node)
    return nodes, inputs
