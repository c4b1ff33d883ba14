"""A pure function in three parts: the input of its layers, some layers, and the rest with the loss.

    before                       after
    x = table[tokens]            embed    x = table[tokens]
    for w in layers:             run      x = scan(block, x, the layers of one chunk)
        x = block(x, w)
    loss = total(x @ head)       loss     total(select(x) @ head), for one stage's tokens

Pipeline stages compute these parts, and `in_a_scan` joins them on any other mesh.

All stages share the work after the last layer, or a large vocabulary makes the last one the
slowest. They split it by tokens if it treats each token alone, and else by examples. A split by
examples sends more, because `fsdp` splits the examples too.
"""

from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial
from typing import NamedTuple

import jax
import jax.numpy as jnp
from jax.extend.core import Var

from research.base import Tree
from research.parallel.dimensions import execution
from research.parallel.dimensions.proof import Options, Proof
from research.parallel.dimensions.rules import Reduction, shape
from research.parallel.dimensions.splits import Split, shape_of_part, unfolded
from research.parallel.dimensions.steps import Fact, Part, Program, Value
from research.parallel.jaxprs.graph import variables
from research.parallel.jaxprs.tracing import make_jaxpr
from research.parallel.layer_stacks.remat import REMAT_POLICIES, first_policy
from research.parallel.layer_stacks.stacks import Stack
from research.parallel.pipelines.cuts import Cut
from research.parallel.pipelines.cutting import cut
from research.parallel.pipelines.graph import LayerGraph
from research.parallel.pipelines.layer_scan import LayerScan, row_major
from research.parallel.pipelines.pipeline import (
    Batch,
    Own,
    StageContext,
    StagedModel,
    Sums,
    as_activations,
    at,
    map_rows,
)
from research.parallel.spmd.fsdp import gather_arrays, in_dtypes
from research.parallel.spmd.layout import is_split, num_parts
from research.parallel.spmd.mesh import platform

Leave = Callable[[Tree, Tree, Batch, Own], Tree]
"""`leave(shared, x, batch, select)` returns a stage's share of the function's result."""


@dataclass(frozen=True)
class ModelLayers:
    """The repeated layers of a model, and how they run."""

    stack: Stack
    """Where the weights have them."""
    name: str
    """Their path in the user's model, for messages."""
    count: int
    scan: LayerScan
    gather_own_weights: bool = False
    """Whether the model itself all-gathers the weights of a layer over `fsdp`."""
    own_examples: Callable[[Batch, Own], Batch | None] = lambda batch, select: None
    """Returns a stage's part of a microbatch, if its examples can be computed separately."""
    recomputes_rest: bool = True
    """Whether the work outside of the layers gets their remat too."""
    are_rounded: bool = False
    """Whether their trained weights may arrive with the 16 bits in which ZeRO has gathered them."""


@dataclass(frozen=True)
class Layered:
    """A pure function that takes its repeated layers as an argument."""

    function: Callable[[Tree, tuple[Tree, Batch]], Tree]
    """`function(layers, (shared, batch))` returns (terms, report). The sum of the terms is
    differentiated. A layer is a pair of parameters and frozen weights. The function takes a list of
    them if their stack has members, and else one pair of stacks [count, ...]."""
    layers: ModelLayers
    stored: Tree
    """The shapes and shardings of the stacks (None: the layers gather their own weights)."""
    in_chunks: Callable[[Callable[[], Tree], Tree], Tree]
    """`in_chunks(call, shared)` returns `call()`, with a large LM head in chunks. Stages apply it
    to their shares of the rest, because they could not divide a loop over chunks by tokens."""

    def widened(self, layer: tuple[Tree, Tree]) -> tuple[Tree, Tree]:
        """Returns the trained and frozen weights of a `layer` in the dtypes of the function."""
        if self.stored is None or not self.layers.are_rounded:
            return layer
        trained, frozen = layer
        shards, _ = self.stored
        return in_dtypes(trained, shards), frozen

    def cut(self, layer: Tree, others: tuple[Tree, Batch]) -> Cut:
        """Returns the function, cut at layers with the arrays of `layer`."""
        layers = self.layers
        remat = layers.scan.remat
        has_stages = jax.sharding.get_abstract_mesh().shape.get("stage", 1) > 1
        # Remat and dummy passes would repeat a layer's effects.
        may_repeat = remat != "auto" or has_stages or is_split("embed") or platform() != "cpu"
        _, frozen = layer
        num_frozen = len(jax.tree.leaves(frozen))
        is_stacked = not layers.stack.members
        graph = LayerGraph(self.function, layer, layers.count, is_stacked, others, num_frozen)
        parts = cut(graph, others, layers.name, not may_repeat)
        if isinstance(remat, str) and layers.recomputes_rest:
            parts.policy = REMAT_POLICIES.get(first_policy(remat))
        return parts


def in_a_scan(model: Layered, layers: Tree, others: Tree, stored: Tree) -> tuple[Tree, Tree]:
    """Returns the result of the function, with its terms added up. The `layers` [count, ...] run in
    a scan. The shared parameters among the `others` are `stored` with these shardings."""
    shared, batch = others
    parts = model.cut(model.widened(at(layers, 0)), others)
    _, shared_dtypes = parts.types_in_use()
    shared, _ = gather_arrays(shared, stored, shared_dtypes, (), parts.graph.lookups())
    scan = model.layers.scan
    if scan.remat == "full" and is_split("heads") and not parts.states_sharding():
        model = replace(model, layers=replace(model.layers, scan=replace(scan, saves_shares=True)))

    x = as_activations(parts.enter((shared, batch)))
    x, sums = _run_layers(model, parts, shared, layers, x, batch, jnp.int32(0))
    if not scan.splits_tokens:
        x = row_major(x)
    terms, report = parts.leave(x, (shared, batch))
    return sums.objective + total_of(terms), joined(sums.report, report)


def on_stage(model: Layered, context: StageContext, is_worth_sharing: bool) -> StagedModel:
    """Returns the three parts, for the microbatches of a device."""
    microbatch = context.microbatch(0)
    layer = at((context.layers, context.frozen), (0, 0))

    def cut_for(batch: Batch) -> Cut:
        return model.cut(layer, (context.shared, batch))

    parts = cut_for(microbatch)
    rest = _choose_rest(model, parts, cut_for, context, is_worth_sharing)

    def embed(shared: Tree, batch: Batch) -> Tree:
        return parts.enter((shared, batch))

    def loss(shared: Tree, x: Tree, batch: Batch, select: Own) -> Sums:
        leave = partial(rest.leave, shared, x, batch, select)
        terms, report = model.in_chunks(leave, shared)
        return Sums(total_of(terms), report)

    is_padded = model.layers.count % context.schedule.chunks.size > 0
    return StagedModel(
        embed=embed,
        run=partial(_run_layers, model, parts, is_padded=is_padded),
        loss=loss,
        loss_axis=rest.axis,
        splits_tokens=model.layers.scan.splits_tokens,
    )


def joined(of_layers: Tree, of_rest: Tree) -> Tree:
    """Returns a report from the parts that the layers and the rest have returned."""
    by_path = dict(jax.tree.leaves_with_path(of_rest))
    return jax.tree.map_with_path(
        lambda path, of_layer: by_path.get(path, of_layer),
        of_layers,
        is_leaf=lambda node: node is None,
    )


def _run_layers(
    model: Layered,
    parts: Cut,
    shared: Tree,
    layers: tuple[Tree, Tree],
    x: Tree,
    batch: Batch,
    first: jax.Array,
    is_padded: bool = False,
) -> tuple[Tree, Sums]:
    """Returns `x` after the `layers` from number `first` on, and their share of the result."""
    num_layers = len(jax.tree.leaves(layers)[0])
    others = (shared, batch)
    function = parts.layer_function(others, num_layers, is_padded)

    def layer(x: Tree, row: tuple[Tree, jax.Array], frozen: Tree) -> tuple[Tree, Tree]:
        parameters, position = row
        weights = model.widened((parameters, frozen))
        if model.stored is not None:
            layer_dtypes, _ = parts.types_in_use()
            weights, x = gather_arrays(weights, model.stored, layer_dtypes, x, lookups={})
        return function(x, weights, first, position)

    scan = model.layers.scan
    if scan.remat == "auto" and parts.graph.remat:  # the model's checkpoint has been inlined
        scan = replace(scan, remat=parts.graph.remat)
    parameters, frozen = layers
    y, written = scan(layer, x, (parameters, jnp.arange(num_layers)), frozen)
    terms, report = parts.report(others, written, first)
    return y, Sums(total_of(terms), report)


def total_of(terms: Tree) -> jax.Array:
    """Returns the sum of the `terms`. Only its gradient is used, so float32 suffices."""
    return sum(jax.tree.leaves(terms), jnp.zeros(())).astype(jnp.float32)


# How the stages share the rest ------------------------------------------------------------------


class _Rest(NamedTuple):
    """The function after the last layer, as a stage computes it."""

    leave: Leave
    axis: int | None  # see `StagedModel.loss_axis`


def _choose_rest(
    model: Layered,
    whole: Cut,
    cut_for: Callable[[Batch], Cut],
    context: StageContext,
    is_worth_sharing: bool,
) -> _Rest:
    """Returns the rest for a stage's tokens, else for its examples, else for a whole microbatch."""
    if is_worth_sharing:
        if by_tokens := _by_tokens(whole, context):
            return _Rest(by_tokens, axis=1)
        if by_examples := _by_examples(model, whole, cut_for, context):
            return _Rest(by_examples, axis=0)

    def leave(shared: Tree, x: Tree, batch: Batch, _: Own) -> Tree:
        return whole.leave(x, (shared, batch))

    return _Rest(leave, axis=None)


def _by_examples(
    model: Layered, whole: Cut, cut_for: Callable[[Batch], Cut], context: StageContext
) -> Leave | None:
    """Returns the rest for a stage's examples, if all that the layers send has a row for each."""
    microbatch = context.microbatch(0)
    if any(sizes[:1] != jax.tree.leaves(microbatch)[0].shape[:1] for sizes in whole.shapes):
        return None
    examples = model.layers.own_examples(microbatch, context.selector(0))
    if examples is None:
        return None
    # A first dimension may equal the number of examples by chance. A second trace shows that.
    part = cut_for(examples)
    num_examples = len(jax.tree.leaves(examples)[0])
    if part.shapes != [(num_examples, *sizes[1:]) for sizes in whole.shapes]:
        return None

    def among_zeros(rows: jax.Array) -> jax.Array:
        """Inverts `select`, with zeros for the examples of other stages."""
        is_own = jnp.arange(context.schedule.stages) == context.stage
        is_own = jnp.expand_dims(is_own, range(1, rows.ndim))
        return jax.lax.collapse(jnp.where(is_own, rows[:, None], 0), 0, 2)

    def leave(shared: Tree, x: Tree, batch: Batch, select: Own) -> Tree:
        result = part.leave(x, (shared, model.layers.own_examples(batch, select)))
        return map_rows(among_zeros, result)

    return leave


def _by_tokens(whole: Cut, context: StageContext) -> Leave | None:
    """Returns the rest for a stage's tokens, if the table of dimensions proves that it only adds
    up what it computes for each token. Targets, masks and positions need no description: a stage
    takes its tokens from all else that the rest reads."""
    stages = context.schedule.stages
    length = _num_tokens(whole)
    if length <= stages or length % (stages * num_parts("sequence")):
        return None
    program = _sums_over_tokens(whole, length)
    if program is None:
        return None

    size = length // stages

    def of_stage(tokens: jax.Array, *inputs: jax.Array) -> list[jax.Array]:
        return execution.run(program, inputs, Part(size, length, tokens))

    inputs = [Var(jax.typeof(jnp.arange(size)))]
    for atom, form in program.inputs:
        inputs.append(Var(atom.aval.update(shape=shape_of_part(shape(atom), form, size, length))))
    traced = make_jaxpr(of_stage)(*(variable.aval for variable in inputs))
    operations, outputs = whole.graph.operations_of(traced, inputs)
    read = variables(value.atom for value in program.inputs)

    def select_tokens(array: jax.Array, form: Fact) -> jax.Array:
        if not isinstance(form, Split):
            return array
        sizes, axis = unfolded(jnp.shape(array), form, length)
        part = context.selector(axis)(jnp.reshape(array, sizes))
        return part.reshape(shape_of_part(jnp.shape(array), form, size, length))

    def leave(shared: Tree, x: Tree, batch: Batch, _: Own) -> Tree:
        received = whole.received(x)
        free = whole.free((shared, batch), (v for v in read if v not in received))
        values = [context.selector(0)(jnp.arange(length))]
        for variable, value in zip(read, program.inputs, strict=True):
            if variable in received:  # the last stage has sent only this stage's tokens
                values.append(received[variable])
            else:
                values.append(select_tokens(free[variable], value.form))
        known = dict(zip(inputs, values, strict=True))
        sums = iter(whole.graph.evaluate(operations, known, outputs))
        leaves = [None if result is None else next(sums) for result in whole.results]
        return whole.graph.result.unflatten(leaves)

    return leave


def _num_tokens(whole: Cut) -> int:
    """Returns n if all that the layers send has a shape [rows, n, features, ...], and else 0."""
    lengths = {sizes[1] if len(sizes) > 2 else 0 for sizes in whole.shapes}
    return lengths.pop() if len(lengths) == 1 else 0


def _sums_over_tokens(whole: Cut, length: int) -> Program | None:
    """Returns the program of some tokens' shares in the results, or None if these are no sums."""
    equations = whole.after_layers()
    if equations is None:
        return None
    proof = Proof(Options(length, follows_sums=True, allows_extremes=False))
    proof.facts.update(dict.fromkeys(whole.sent, Split(1)))
    proof.follow(equations)
    results = [result for result in whole.results if result is not None]
    if any(proof.fact(result) not in (None, Reduction.SUM) for result in results):
        return None
    return proof.program([Value(result, Reduction.SUM) for result in results])
