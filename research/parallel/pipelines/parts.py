"""A pure function in three parts: the input of its layers, some layers, and the rest with the loss.

Pipeline stages compute these parts, and `in_a_scan` joins them on any other mesh.

All stages share the work after the last layer, or a large vocabulary makes the last one the
slowest. They split it by tokens if it treats each token alone, and else by examples. A split by
examples sends more, because `fsdp` splits the examples too.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

import jax
import jax.numpy as jnp
from jax.extend.core import Var

from research.base import Tree
from research.parallel.analysis.repeated_layers import Repeated
from research.parallel.dimensions import execution
from research.parallel.dimensions.proof import Options, Proof
from research.parallel.dimensions.rules import Reduction, shape
from research.parallel.dimensions.splits import Split, shape_of_part, unfolded
from research.parallel.dimensions.steps import Fact, Part, Program, Value, variables
from research.parallel.fsdp import gather_arrays
from research.parallel.layer_scan import LayerScan
from research.parallel.layout import is_split, num_parts
from research.parallel.mesh import platform
from research.parallel.pipelines.cutting import Cut, cut
from research.parallel.pipelines.graph import Graph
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
        num_frozen = len(jax.tree.leaves(layer[1]))
        graph = Graph(self.function, layer, self.count, self.is_stacked, others, num_frozen)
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
        if by_tokens := _by_tokens(whole, place):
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
    """Only the gradient of this sum is used, so float32 loses nothing of a loss in float64."""
    return sum(jax.tree.leaves(terms), jnp.zeros(())).astype(jnp.float32)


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


def _by_tokens(whole: Cut, place: StageContext) -> Leave | None:
    """Returns the rest for a stage's tokens, if the table of dimensions proves that it only adds
    up what it computes for each token. Targets, masks and positions need no description: a stage
    takes its tokens from all else that the rest reads."""
    stages = place.schedule.stages
    lengths = {sizes[1] if sizes[2:] else 0 for sizes in whole.shapes}
    length = lengths.pop() if len(lengths) == 1 else 0
    if length <= stages or length % (stages * num_parts("sequence")):
        return None
    if (program := _sums_over_tokens(whole, length)) is None:
        return None

    size = length // stages

    def of_stage(tokens: jax.Array, *inputs: jax.Array) -> list[jax.Array]:
        return execution.run(program, inputs, Part(size, length, tokens))

    inputs = [Var(jax.typeof(jnp.arange(size)))]
    for atom, form in program.inputs:
        inputs.append(Var(atom.aval.update(shape=shape_of_part(shape(atom), form, size, length))))
    traced = jax.make_jaxpr(of_stage)(*(variable.aval for variable in inputs))
    operations, outputs = whole.graph.operations_of(traced, inputs)
    read = variables(value.atom for value in program.inputs)

    def own_tokens(array: jax.Array, form: Fact) -> jax.Array:
        if not isinstance(form, Split):
            return array
        sizes, axis = unfolded(jnp.shape(array), form, length)
        own = place.own(axis)(jnp.reshape(array, sizes))
        return own.reshape(shape_of_part(jnp.shape(array), form, size, length))

    def leave(shared: Tree, x: Tree, batch: Batch, _: Own, buffers: Tree) -> Tree:
        received = whole.received(x)
        free = whole.free((shared, batch, buffers), (v for v in read if v not in received))
        values = [place.own(0)(jnp.arange(length))]
        for variable, value in zip(read, program.inputs, strict=True):
            is_sent = variable in received
            values.append(received[variable] if is_sent else own_tokens(free[variable], value.form))
        known = dict(zip(inputs, values, strict=True))
        sums = iter(whole.graph.evaluate(operations, known, outputs))
        return whole.graph.result.unflatten([each and next(sums) for each in whole.results])

    return leave


def _sums_over_tokens(whole: Cut, length: int) -> Program | None:
    """Returns the program of some tokens' shares in the results, or None if these are no sums."""
    if (operations := whole.after_layers()) is None:
        return None
    proof = Proof(Options(length, follows_sums=True, allows_extremes=False))
    proof.facts.update(dict.fromkeys(whole.sent, Split(1)))
    for equation, _ in operations:
        proof.add(proof.prove(equation, [*map(proof.fact, equation.invars)]))
    results = [*filter(None, whole.results)]
    if any(proof.fact(result) not in (None, Reduction.SUM) for result in results):
        return None
    return proof.program([Value(result, Reduction.SUM) for result in results])
