"""Pipeline parallelism: each stage holds some layers, and microbatches pass through the stages.

This file has a model and a batch as one stage sees them. `on_stages` handles the mesh axes `stage`
and `data` explicitly (manual axes of a `shard_map`), and XLA's partitioner handles all other axes.
Gradients are reduced only after the last tick. `executor` has what a device does in the ticks.
"""

from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import NamedTuple

import jax
import jax.numpy as jnp
from jax.extend.core import jaxpr_as_fun
from jax.sharding import PartitionSpec as P
from jax.tree_util import KeyPath

from research.base import Tree
from research.parallel.jaxprs.tracing import make_jaxpr
from research.parallel.jaxprs.widening import wide_dtype
from research.parallel.pipelines.schedules import Schedule
from research.parallel.spmd.layout import constrain, from_microbatches, into_microbatches, is_split
from research.parallel.spmd.sequence_parallel import TOKENS, can_split

Batch = dict[str, jax.Array]
Own = Callable[[jax.Array], jax.Array]
"""Selects this stage's part of an array [rows, ...], with padding if the parts are unequal."""


OVERWRITTEN = "_overwrite_with_gradient"
"""Flax's collection of variables whose gradient is their next value, such as the scales of float8.
For a gradient, they join the parameters under this name."""


class Sums(NamedTuple):
    """Results of a part of the model besides activations, summed over examples."""

    objective: jax.Array  # [] float32: the quantity that is differentiated
    report: Tree  # arrays that are only reported


class ByExample(NamedTuple):
    """A part of a report that is joined and not summed, so each device keeps its own rows."""

    rows: jax.Array
    """[examples, ...]"""


def _is_by_example(node: Tree) -> bool:
    return isinstance(node, ByExample)


def sums_and_rows(report: Tree) -> tuple[Tree, list[jax.Array]]:
    """Returns a `report` whose parts `ByExample` are empty, and their rows."""
    nodes, structure = jax.tree.flatten(report, _is_by_example)
    sums = [jax.tree.map(lambda _: None, node) if _is_by_example(node) else node for node in nodes]
    return jax.tree.unflatten(structure, sums), [
        node.rows for node in filter(_is_by_example, nodes)
    ]


def with_rows(sums: Tree, rows: Iterable[jax.Array]) -> Tree:
    """Inverts `sums_and_rows`."""
    remaining = map(ByExample, rows)
    return jax.tree.map(
        lambda node: next(remaining) if _is_by_example(node) else node, sums, is_leaf=_is_by_example
    )


def map_rows(function: Callable[[jax.Array], jax.Array], report: Tree) -> Tree:
    """Returns a `report` with `function(rows)` in its parts `ByExample`."""
    sums, rows = sums_and_rows(report)
    return with_rows(sums, jax.tree.map(function, rows))


Run = Callable[[Tree, tuple[Tree, Tree], Tree, Batch, jax.Array], tuple[Tree, Sums]]


class StagedModel(NamedTuple):
    """A model in the three parts of a pipeline. Activations are an array [rows, ...] of any type,
    or a tree of them. Without a `loss_axis`, they may have any shapes."""

    embed: Callable[[Tree, Batch], Tree]
    """`embed(shared, microbatch)` returns the input of the first layer."""
    run: Run | Sequence[Run]
    """`run(shared, layers, activations, microbatch, first)` applies some layers, which begin with
    number `first`. `layers` are their parameters and their frozen weights. Unequal pieces
    have one function for each chunk, and need a schedule that skips idle passes."""
    loss: Callable[[Tree, Tree, Batch, Own], Sums]
    """`loss(shared, activations, microbatch, select)` returns the loss of this stage's part of
    a microbatch. `select` takes this part of other arrays, such as the targets."""
    loss_axis: int | None = 1
    """Dimension along which the stages share the loss: 0 for examples, 1 for tokens (None: the last
    stage computes all of it)."""
    splits_tokens: bool = False
    """Whether `tensor` splits the tokens between the layers too."""


class StageContext(NamedTuple):
    """The stage of this device, with its parameters and its part of the batch."""

    schedule: Schedule
    stage: jax.Array  # [] int32
    layers: Tree  # leaves [rounds, layers per round, ...]
    frozen: Tree  # weights of the layers that are not trained, in the same form
    shared: Tree  # parameters that all stages have
    batch: Batch  # leaves [microbatches, rows, ...]

    def microbatch(self, number: jax.Array | int) -> Batch:
        return at(self.batch, number)

    def round_layers(self, number: jax.Array | int) -> tuple[Tree, Tree]:
        """Returns the layers that this stage runs in round `number`, and their frozen weights."""
        if self.schedule.rounds == 1:
            number = 0  # a static index needs no dynamic slice of the weights
        return at((self.layers, self.frozen), number)

    def first_layer(self, number: jax.Array | int) -> jax.Array:
        """Returns the number, in the whole model, of the first layer of a round."""
        layers_per_round = jax.tree.leaves((self.layers, self.frozen))[0].shape[1]
        chunk = jnp.asarray(self.schedule.chunks, jnp.int32)[number, self.stage]
        return chunk * layers_per_round

    def selector(self, axis: int | None) -> Own:
        """Returns the function that selects this stage's part along `axis`, in arrays that all
        stages have."""

        def select(array: jax.Array) -> jax.Array:
            if axis is None:
                return array
            parts = _split_parts(array, self.schedule.stages, axis)
            return jax.lax.dynamic_index_in_dim(parts, self.stage, axis + 1, keepdims=False)

        return select


def as_activations(x: Tree) -> Tree:
    """Returns `x` [rows, ...] with the sharding of activations, which a buffer of them takes on."""
    has_stages = jax.sharding.get_abstract_mesh().shape.get("stage", 1) > 1
    if is_split("sequence") and not (is_split("heads") or has_stages):
        return x  # the constraints in the layers know where the tokens lie

    def sharded(array: jax.Array) -> jax.Array:
        if array.ndim == 0:
            return array
        if array.ndim >= 3:  # [rows, tokens, ...]
            return constrain(array, "batch", "sequence", *[None] * (array.ndim - 2))
        return constrain(array, "batch", *[None] * (array.ndim - 1))

    return jax.tree.map(sharded, x)


def as_shares(x: Tree) -> Tree:
    """Returns activations that `tensor` splits too, by tokens or else by their last dimension."""

    def split(array: jax.Array) -> jax.Array:
        if array.ndim < 2:
            return array
        if array.ndim != 3:
            return constrain(array, "batch", *[None] * (array.ndim - 2), "tensor")
        if can_split(array.shape[1]):
            return constrain(array, "batch", TOKENS, None)
        return constrain(array, "batch", "sequence", "tensor")

    return jax.tree.map(split, x)


# Communication --------------------------------------------------------------------------------


def distribute(x: Tree, context: StageContext, axis: int | None) -> Tree:
    """Distributes the last stage's activations: each stage gets its part along `axis`.

    Stage i gets the entries whose number is i modulo the number of stages. So nothing is sent over
    another mesh axis that splits this dimension.
    """
    return x if axis is None else jax.tree.map(partial(_distribute, context, axis), x)


def _distribute(context: StageContext, axis: int, x: jax.Array) -> jax.Array:
    stages = context.schedule.stages
    last = int(context.schedule.owners[-1])  # the stage with the last layer
    parts = jnp.unstack(_split_parts(x, stages, axis), axis=axis + 1)
    part = parts[last]
    for receiver in range(stages):
        if receiver == last:
            continue
        received = jax.lax.ppermute(parts[receiver], "stage", [(last, receiver)])
        part = jnp.where(context.stage == receiver, received, part)
    return part


def _split_parts(array: jax.Array, stages: int, axis: int) -> jax.Array:
    """Splits the axis into [entries of a stage, stages].

    If it does not divide, the last entry is repeated: at zeros, a loss might not be finite.
    """
    padding = -array.shape[axis] % stages
    if padding:
        last = jax.lax.slice_in_dim(array, array.shape[axis] - 1, None, axis=axis)
        array = jnp.concatenate([array, *[last] * padding], axis)
    shape = array.shape
    return array.reshape(*shape[:axis], shape[axis] // stages, stages, *shape[axis + 1 :])


# Trees of arrays ------------------------------------------------------------------------------


def zeros(shapes: Tree) -> Tree:
    """Returns zeros with the shapes and types of a tree."""
    return jax.tree.map(lambda s: jnp.zeros(s.shape, s.dtype), shapes)


def empty_sums(parameters: Tree) -> Tree:
    """Returns zeros like `parameters`, with at least 32 bits, to which gradients are added."""
    return jax.tree.map(lambda w: jnp.zeros(w.shape, wide_dtype(w.dtype)), parameters)


def at(tree: Tree, index: jax.Array | int | tuple[int, ...]) -> Tree:
    """Returns entry `index` of each array. A traced `index` must not be negative."""

    def select(leaf: jax.Array) -> jax.Array:
        if not isinstance(index, jax.Array):
            return leaf[index]
        return jax.lax.dynamic_index_in_dim(
            leaf, index, keepdims=False, allow_negative_indices=False
        )

    return jax.tree.map(select, tree)


def add_gradient(path: KeyPath, total: jax.Array, term: jax.Array) -> jax.Array:
    """Returns `total` with the gradient of one more microbatch. An `OVERWRITTEN` variable keeps the
    largest one, so that a scale fits all microbatches."""
    term = jnp.asarray(term, total.dtype)
    if jax.tree_util.DictKey(OVERWRITTEN) in path:
        return jnp.where(abs(term) > abs(total), term, total)
    return total + term


def unless_dummy(is_real: jax.Array, function: Callable[[], Tree]) -> Tree:
    """Returns `function()`. Unless it `is_real`, all that it reads gets a gradient of 0.

    A cotangent of 0 would not do: a `custom_vjp` may add to it, and 0 · ∞ is NaN.
    """
    traced, shapes = make_jaxpr(function, return_shape=True)()
    # The arrays that the function closes over become inputs, so that each can be guarded.
    program = traced.jaxpr.replace(constvars=[], invars=traced.jaxpr.constvars)
    inputs = (
        _selected(is_real, x) if isinstance(x, jax.core.Tracer) and has_gradient(x) else x
        for x in traced.consts
    )
    results = jaxpr_as_fun(program)(*inputs)
    return jax.tree.unflatten(jax.tree.structure(shapes), results)


@jax.custom_jvp
def _selected(is_real: jax.Array, x: jax.Array) -> jax.Array:
    """Returns `x`, whose derivative is 0 unless it `is_real`."""
    return x


@_selected.defjvp
def _selected_jvp(
    primals: tuple[jax.Array, ...], tangents: tuple[jax.Array, ...]
) -> tuple[jax.Array, jax.Array]:
    is_real, x = primals
    _, tangent = tangents
    return x, jnp.where(is_real, tangent, 0)


def has_gradient(array: jax.Array) -> bool:
    """Returns whether `array` has a type that JAX differentiates."""
    return jnp.issubdtype(array.dtype, jnp.inexact)


def zero_unless(condition: jax.Array | bool, tree: Tree) -> Tree:
    """Returns `tree` if the condition is true, else zeros."""
    if condition is True:
        return tree
    return jax.tree.map(lambda leaf: jnp.where(condition, leaf, 0), tree)


# From the whole mesh to one device ------------------------------------------------------------


class Gradients(NamedTuple):
    """Gradients of the objective, or their partition specs."""

    layers: Tree
    shared: Tree


SPECS = Gradients(layers=P(None, "stage"), shared=P())


def on_current_mesh(weights: jax.Array) -> jax.Array:
    """Returns `weights` with the type of the current mesh, if a `shard_map` has closed over them.

    JAX would else convert each layer's slice inside of the loop over layers, and save all of them
    for the backward pass: a second copy of the model.
    """
    mesh = jax.typeof(weights).sharding.mesh
    if mesh.empty or mesh.manual_axes == jax.sharding.get_abstract_mesh().manual_axes:
        return weights
    return jax.lax.with_sharding_constraint(weights, jax.P(*[jax.P.UNCONSTRAINED] * weights.ndim))


def on_stages(
    function: Callable[[StageContext], tuple[Gradients, Tree]],
    schedule: Schedule,
    layers: Tree,
    frozen: Tree,
    shared: Tree,
    batch: Batch,
    by_device: bool = True,
) -> tuple[Gradients, Tree]:
    """Calls `function` on every device, and sums its gradients and reports over the mesh.

    `layers` and their `frozen` weights have leaves [rounds, layers per round, ...], and `batch` has
    leaves [batch, ...]. Without `by_device`, the function sees whole microbatches, and XLA reduces
    the gradients of each over `data`.
    """
    count = schedule.microbatches
    mesh = jax.sharding.get_abstract_mesh()
    manual = {"stage"}
    if by_device:
        manual = {"stage", "data"} - set(mesh.manual_axes)
    data_axes = ("data",) if "data" in manual and mesh.shape["data"] > 1 else ()

    def local(
        stage: jax.Array, layers: Tree, frozen: Tree, shared: Tree, batch: Batch
    ) -> tuple[Gradients, Tree]:
        microbatches = jax.tree.map(lambda rows: into_microbatches(rows, count), batch)
        context = StageContext(schedule, stage[0], layers, frozen, shared, microbatches)
        gradients, reports = function(context)
        sums, rows = sums_and_rows(reports)  # [microbatches, rows, ...], or zeros on other stages
        rows = jax.lax.psum(jax.tree.map(from_microbatches, rows), "stage")
        gradients = Gradients(
            jax.lax.psum(gradients.layers, data_axes),
            jax.lax.psum(gradients.shared, ("stage", *data_axes)),
        )
        return gradients, (jax.lax.psum(sums, ("stage", *data_axes)), rows)

    # An array, because `axis_index` fails where XLA's partitioner handles the other axes.
    numbers = jnp.arange(schedule.stages, dtype=jnp.int32)
    gradients, (sums, rows) = jax.shard_map(
        local,
        in_specs=(P("stage"), SPECS.layers, SPECS.layers, SPECS.shared, P(data_axes or None)),
        out_specs=(SPECS, (P(), P(data_axes or None))),
        axis_names=manual,
        check_vma=False,
    )(numbers, layers, frozen, shared, batch)
    return gradients, with_rows(sums, rows)
