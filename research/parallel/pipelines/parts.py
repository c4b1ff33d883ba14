"""A pure function in three parts: the input of its layers, some layers, and the rest with the loss.

Pipeline stages compute these parts, and `in_a_scan` joins them on any other mesh.

All stages share the work after the last layer, or a large vocabulary makes the last one the
slowest. They split it by tokens if it treats each token alone, and else by examples. A split by
examples sends more, because `fsdp` splits the examples too.
"""

from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

import jax
import jax.numpy as jnp

from research.base import Tree
from research.parallel.analysis.mixing import keeps_tokens_apart, row_axes, sums_rows
from research.parallel.analysis.repeated_layers import Repeated
from research.parallel.fsdp import gather_arrays
from research.parallel.layer_scan import LayerScan
from research.parallel.layout import is_split, num_parts
from research.parallel.mesh import platform
from research.parallel.pipelines.cutting import Cut, cut
from research.parallel.pipelines.graph import Graph, inputs_of, needed_operations
from research.parallel.pipelines.pipeline import (
    Batch,
    Own,
    StageContext,
    StagedModel,
    Sums,
    as_activations,
    at,
)
from research.parallel.remat import REMAT_POLICIES
from research.parallel.rewriting import is_linear

Leave = Callable[[Tree, Tree, Batch, Own, Tree], Tree]
"""`leave(shared, x, batch, own, buffers)` returns a stage's share of the function's result."""


@dataclass(frozen=True)
class Layered:
    """A pure function with repeated layers."""

    function: Callable[[Tree, tuple[Tree, Batch, Tree]], Tree]
    """`function(layers, (shared, batch, buffers))` returns ((terms, report), new buffers). The sum
    of the terms is differentiated. A layer is a pair of parameters and frozen weights."""
    name: str
    """The path of the layers, for messages."""
    count: int
    is_stacked: bool
    """Whether the function takes one pair of stacks [count, ...], rather than a list of pairs."""
    scan: LayerScan
    stored: Tree = None
    """The shapes and shardings of the stacks (None: the layers gather their own weights)."""
    own_examples: Callable[[Batch, Own], Batch | None] = lambda batch, own: None
    """Returns a stage's part of a microbatch, if its examples can be computed separately."""
    head: Leave | None = None
    """The function after its scan over the layers, for some of the tokens, if it is known."""
    further_lists: Sequence[Repeated] | None = None
    """The lists of layers among the shared parameters. They get remat too, and so do the scans over
    these parameters (None: neither)."""

    def cut(self, layer: Tree, others: tuple[Tree, Batch, Tree]) -> Cut:
        """Returns the function, cut at layers with the arrays of `layer`."""
        has_stages = jax.sharding.get_abstract_mesh().shape.get("stage", 1) > 1
        repeats = (
            self.scan.remat != "auto" or has_stages or is_split("embed") or platform() != "cpu"
        )
        graph = Graph(self.function, layer, self.count, self.is_stacked, others)
        if self.scan.remat in REMAT_POLICIES and self.further_lists is not None:
            graph.further_layers = REMAT_POLICIES[self.scan.remat], self.further_lists
        return cut(graph, others, self.name, not repeats)


def in_a_scan(model: Layered, layers: Tree, others: Tree, stored: Tree) -> tuple[Tree, Tree]:
    """Returns the result of the function, with its terms added up. The `layers` [count, ...] run in
    a scan. The shared parameters among the `others` are `stored` with these shardings."""
    (shared, batch, buffers), parts = others, model.cut(at(layers, 0), others)
    shared, _ = gather_arrays(shared, stored, parts.types_in_use()[1], ())
    if model.scan.remat == "full" and is_split("heads") and not parts.states_sharding():
        model = replace(model, scan=replace(model.scan, saves_shares=True))
    x = as_activations(parts.enter((shared, batch, buffers)))
    x, sums = _run(model, parts, False, shared, layers, x, batch, jnp.int32(0), buffers)
    (terms, report), buffers = parts.leave(x, (shared, batch, sums.buffers))
    return (sums.objective + _total(terms), joined(sums.report, report)), buffers


def on_stage(model: Layered, place: StageContext, is_worth_sharing: bool) -> StagedModel:
    """Returns the three parts, for the microbatches of a device."""
    batch, layer = place.microbatch(0), at((place.layers, place.frozen), (0, 0))

    def cut_for(batch: Batch) -> Cut:
        return model.cut(layer, (place.shared, batch, place.buffers))

    whole = cut_for(batch)
    axis, leave = (
        None,
        lambda shared, x, batch, _, buffers: whole.leave(x, (shared, batch, buffers)),
    )
    if model.head and whole.keeps_scan:
        axis, leave = 1, model.head
    elif is_worth_sharing and not place.buffers:
        if by_tokens := _by_tokens(whole, cut_for, place):
            axis, leave = 1, by_tokens
        elif by_examples := _by_examples(model, whole, cut_for, place):
            axis, leave = 0, by_examples

    def loss(*arguments: Any) -> Sums:
        (terms, report), buffers = leave(*arguments)
        return Sums(_total(terms), report, buffers)

    is_padded = model.count % place.schedule.chunks.size > 0
    run = partial(_run, model, whole, is_padded)
    return StagedModel(
        lambda *two: whole.enter((*two, place.buffers)), run, loss, axis, model.scan.splits_tokens
    )


def joined(of_layers: Tree, of_rest: Tree) -> Tree:
    """Returns a report from the parts that the layers and the rest have returned."""
    found = dict(jax.tree.leaves_with_path(of_rest))
    return jax.tree.map_with_path(found.get, of_layers, is_leaf=lambda node: node is None)


def _run(
    model: Layered,
    parts: Cut,
    is_padded: bool,
    shared: Tree,
    layers: tuple[Tree, Tree],
    x: Tree,
    batch: Batch,
    first: jax.Array,
    buffers: Tree,
) -> tuple[Tree, Sums]:
    """Returns `x` after the `layers` from number `first` on, and their share of the result."""
    size, others = len(jax.tree.leaves(layers)[0]), (shared, batch, buffers)
    function = parts.layer_function(others, size, is_padded)

    def layer(x: Tree, row: tuple[Tree, jax.Array], frozen: Tree) -> tuple[Tree, Tree]:
        weights = row[0], frozen
        if model.stored is not None:
            weights, x = gather_arrays(weights, model.stored, parts.types_in_use()[0], x)
        return function(x, weights, first, row[1])

    scan = model.scan
    if scan.remat == "auto" and parts.graph.remat:
        scan = replace(scan, remat=parts.graph.remat)
    y, written = scan(layer, x, (layers[0], jnp.arange(size)), layers[1])
    (terms, report), _ = parts.report(others, written, first)
    return y, Sums(_total(terms), report, parts.write(buffers, written, first))


def _total(terms: Tree) -> jax.Array:
    return sum(jax.tree.leaves(terms), jnp.zeros(()))


def _by_examples(
    model: Layered, whole: Cut, cut_for: Callable[[Batch], Cut], place: StageContext
) -> Leave | None:
    batch = place.microbatch(0)
    if any(shape[:1] != jax.tree.leaves(batch)[0].shape[:1] for shape in whole.shapes):
        return None
    if (rows := model.own_examples(batch, place.own(0))) is None:
        return None
    part, count = cut_for(rows), len(jax.tree.leaves(rows)[0])
    if part.shapes != [(count, *shape[1:]) for shape in whole.shapes]:
        return None
    return lambda shared, x, batch, own, buffers: part.leave(
        x, (shared, model.own_examples(batch, own), buffers)
    )


def _by_tokens(whole: Cut, cut_for: Callable[[Batch], Cut], place: StageContext) -> Leave | None:
    """Returns the rest for a stage's tokens, if it only adds up what it computes for each token.

    A second trace, with shorter examples, gives the operations for a part. All else that they read
    comes from the whole program. So targets, masks and positions need no description.
    """
    lengths, stages = (
        {shape[1] if shape[2:] else 0 for shape in whole.shapes},
        place.schedule.stages,
    )
    length = lengths.pop() if len(lengths) == 1 else 0
    if length <= stages or length % (stages * num_parts("sequence")):
        return None

    def shorter(leaf: jax.Array) -> jax.Array:  # a text may have a further token for its targets
        has_tokens = leaf.shape[1:2] in ((length,), (length + 1,))
        return leaf[:, length - length // stages :] if has_tokens else leaf

    batch, part = place.microbatch(0), None
    short = jax.tree.map(shorter, batch)
    with suppress(Exception):  # the model may need examples of one length
        part = cut_for(short) if _shapes(short) != _shapes(batch) else None
    if part is None or part.shapes != [(n, t // stages, *rest) for n, t, *rest in whole.shapes]:
        return None
    small, large = part.after_layers(), whole.after_layers()
    if small is None or large is None or _primitives(small) != _primitives(large):
        return None
    sums, of_whole = set[Any](), dict[Any, Any]()
    for (a, _), (b, _) in zip(small, large, strict=True):
        of_whole.update(zip(a.invars, b.invars, strict=True))
        if not sums.isdisjoint(a.invars):
            if not is_linear(a, sums) or any(map(row_axes, a.invars, b.invars)):
                return None
            sums.update(a.outvars)
        elif sums_rows(a, b):
            sums.update(a.outvars)
        elif not keeps_tokens_apart(a, b, length // stages):
            return None
    of_tokens = {*part.sent, *(v for each, _ in small for v in each.outvars)} - sums
    free = {v: of_whole[v] for v in inputs_of(small, ()) if v not in of_tokens}
    if of_tokens & {*part.results} or any(len(row_axes(*pair)) > 1 for pair in free.items()):
        return None
    outputs = [each for each in part.results if each and each in sums]
    once = {a: b for a, b in zip(part.results, whole.results, strict=True) if a and a not in sums}

    def leave(shared: Tree, x: Tree, batch: Batch, _: Own, buffers: Tree) -> Tree:
        values = whole.free(
            (shared, batch, buffers), filter(None, [*free.values(), *once.values()])
        )
        known = {a: place.own(*row_axes(a, b) or [None])(values[b]) for a, b in free.items()}
        needed = needed_operations(small, outputs)
        summed = part.graph.evaluate(needed, known | part.received(x), outputs)
        results = {a: jnp.where(place.stage == 0, values[b], 0) for a, b in once.items() if b}
        results |= dict(zip(outputs, summed, strict=True))
        return whole.graph.result.unflatten([each and results[each] for each in part.results])

    return leave


def _shapes(tree: Tree) -> list[tuple[int, ...]]:
    return [leaf.shape for leaf in jax.tree.leaves(tree)]


def _primitives(operations: Any) -> list[Any]:
    return [(each.primitive, len(each.invars)) for each, _ in operations]
