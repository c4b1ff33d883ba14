"""Turns a Flax module and an objective into the pure function that a scan or a pipeline cuts.

The engine in `parallel/` knows no modules. It gets a `SummedFunction`:

    totals_of(loss, module, batch)      ->      function(weights, batch, changed buffers)

The function builds the module again from these arrays, and calls it as it is written.
"""

from collections.abc import Callable
from dataclasses import replace
from functools import partial
from itertools import compress
from typing import Any

import jax
import jax.numpy as jnp
from flax import nnx

from research.base import Tree
from research.learner.objectives import totals_of
from research.learner.rewrites import rewrite_settings
from research.learner.state import Batch
from research.losses import Objective, TargetLoss
from research.losses.loss import Totals
from research.losses.objective import at_step, current_step
from research.models.decoder.transformer import Transformer
from research.models.model import inputs_of
from research.models.stacks.blocks import change_settings, find_blocks, layer_scan_of, settings_of
from research.models.wrapping.any_module import Structure, arrange, buffers_of
from research.models.wrapping.pipeline_stages import (
    has_own_parts,
    has_pieces,
    stack_of,
    staged_layers,
)
from research.parallel.gradients.step import SummedFunction, Weights
from research.parallel.jaxprs.rewriting import Note, with_rewrites
from research.parallel.layer_stacks.paths import Path
from research.parallel.layer_stacks.remat import check_two_policies
from research.parallel.layer_stacks.stacks import join_at, split_at
from research.parallel.pipelines.layer_scan import LayerScan
from research.parallel.pipelines.parts import ModelLayers
from research.parallel.pipelines.pipeline import Own, on_current_mesh
from research.parallel.rewrites.order import rewrites_of_share
from research.parallel.spmd.layout import path_text


def with_cut_blocks(
    structure: Structure,
    loss: Objective,
    shards: Tree,
    buffers: Tree,
    changes: Tree,
    batch: Batch,
    train: bool,
    cuts: bool = True,
) -> SummedFunction:
    """Returns the function of a module whose parameters are stored like the abstract `shards`.

    It takes those of the `buffers` that have `changes`, and reports the totals and the extras.
    Unless it `cuts` the blocks out, the module runs them itself. It gets at most this `batch`.
    """
    has_layers = cuts and not has_pieces(structure.shapes())
    layers = _layers(structure, loss, buffers) if has_layers else None
    step = current_step()

    def function(weights: Weights, batch: Batch, changed: Tree) -> Tree:
        # These arrays come from outside of the stages' `shard_map`, whose mesh has manual axes.
        all_buffers, now = jax.tree.map(on_current_mesh, (buffers, step))
        all_buffers = with_changed(all_buffers, changes, changed)
        module = structure.merge(weights.trained, all_buffers, weights.frozen)
        if layers and (blocks := find_blocks(module).get(layers.stack.path)):
            change_settings(blocks, is_cut=True)
        with at_step(now):
            compute = _in_own_parts if cuts and has_own_parts(module) else totals_of
            totals, extras = compute(loss, module, batch, train)
        metrics, statistics = jax.lax.stop_gradient((totals.metrics, extras.statistics))
        terms = totals.loss, extras.penalties
        report = totals._replace(metrics=metrics), extras._replace(statistics=statistics)
        return (terms, report), only_changed(buffers_of(module), changes)

    return SummedFunction(
        function,
        rewrite_settings(structure, batch),
        frozen=structure.weights.values,
        layers=layers,
        shards=Weights(shards, structure.weights.abstract),
        remat=structure.compute.remat,
    )


def check_remat(structure: Structure, stages: int) -> None:
    """Raises UserError if a module has two policies of remat, but one of them has no effect."""
    module = structure.shapes()
    all_blocks = find_blocks(module).values()
    layers = None if has_pieces(module) else staged_layers(module)
    _, num_staged = layers or ((), 0)
    longest = max([num_staged, *map(len, all_blocks)])
    for remat in (structure.compute.remat, *(settings_of(blocks).remat for blocks in all_blocks)):
        check_two_policies(remat, longest, stages)


def _layers(structure: Structure, loss: Objective, buffers: Tree) -> ModelLayers:
    """Returns the blocks of a module, and how they run."""
    module = structure.shapes()
    path, count = staged_layers(module) or ((), 0)
    remat = structure.compute.remat
    our_blocks = find_blocks(module).get(path)

    head = None
    if reads_single_tokens(module, loss):
        head = partial(_head, structure, loss, path, structure.weights.values, buffers)
    return ModelLayers(
        stack=replace(stack_of(module), path=path),
        name=path_text(path),
        count=count,
        scan=layer_scan_of(our_blocks) if our_blocks else LayerScan(remat or "auto"),
        gather_own_weights=bool(our_blocks) or has_own_parts(module),
        head=head,
        recomputes_rest=remat is not None,
    )


def _head(
    structure: Structure,
    loss: Objective,
    path: Path,
    frozen: Tree,
    buffers: Tree,
    shared: Tree,
    x: Tree,
    batch: Batch,
    own: Own,
    _: Tree,
) -> Tree:
    """Returns the loss of one stage's tokens, given their activations `x` after the last block."""
    # The head reads no layer, so their shapes suffice.
    trained_layers = split_at(nnx.to_pure_dict(structure.parameters), path).layers
    frozen_layers = split_at(nnx.to_pure_dict(structure.frozen), path).layers
    parameters = join_at(trained_layers, shared, path)
    frozen = join_at(frozen_layers, split_at(frozen, path).shared, path)

    def of_tokens() -> Totals:
        module = structure.merge(parameters, buffers, frozen)
        rows = _own_tokens(partial(arrange, module), batch, own)
        with jax.named_scope("loss"):
            return loss.totals(module.read(x[0]), rows)  # type: ignore[attr-defined]

    settings = rewrite_settings(structure, batch)
    notes = list[Note]()
    totals = with_rewrites(of_tokens, shared, rewrites_of_share(settings, notes), notes)()
    return (totals.loss, (totals,)), ()


def reads_single_tokens(module: nnx.Module, loss: Objective) -> bool:
    """Returns whether the `loss` of each token follows from the method `read` of `module`."""
    has_read = type(module) is Transformer or has_own_parts(module)
    return has_read and isinstance(loss, TargetLoss) and not (loss.uses_key or loss.uses_model)


def nothing_changes(buffers: Tree) -> Tree:
    """Returns the `changes` of a pass that leaves all `buffers` as they are."""
    return jax.tree.map(lambda _: False, buffers)


def only_changed(buffers: Tree, changes: Tree) -> tuple[jax.Array, ...]:
    """Returns those of the `buffers` that have `changes`."""
    return tuple(compress(jax.tree.leaves(buffers), jax.tree.leaves(changes)))


def with_changed(buffers: Tree, changes: Tree, changed: Tree) -> Tree:
    """Inverts `only_changed`."""
    new = iter(changed)
    return jax.tree.map(lambda old, is_new: next(new) if is_new else old, buffers, changes)


def _own_tokens(arranged: Callable[[jax.Array], jax.Array], batch: Batch, own: Own) -> Batch:
    """Returns the targets and weights of this stage's tokens."""
    rows: Batch = {}
    for name in ("targets", "weights", "soft"):
        if name in batch:
            has_tokens = batch[name].ndim > 1
            rows[name] = own(arranged(batch[name])) if has_tokens else batch[name]
    count, length = batch["targets"].shape[:2]
    if (is_token := is_own(length, own, axis=1)) is not None:
        rows["weights"] = is_token * rows.get("weights", jnp.ones(count)).reshape(count, -1)
    return rows


def is_own(count: int, own: Own, axis: int) -> jax.Array | None:
    """Returns which entries of a stage's part of `count` are no padding, if any could be."""
    if not (padding := -count % jax.sharding.get_abstract_mesh().shape["stage"]):
        return None
    return own(jnp.expand_dims(jnp.arange(count + padding), range(axis))) < count


def _in_own_parts(loss: Any, module: Any, batch: Batch, train: bool) -> Any:
    """Returns the totals and extras of a `Model` with the methods `embed`, `run` and `read`."""
    inputs = inputs_of(module, batch)
    keys = batch["keys"] if train else None
    parts: Any = nnx.split(
        module, lambda path, leaf: path[0] == "blocks" and isinstance(leaf, nnx.Param), ...
    )
    graph, layers, rest = parts

    def run(x: jax.Array, row: tuple[Tree, jax.Array]) -> Tree:
        layer, number = row
        with_one_layer = nnx.merge(graph, jax.tree.map(lambda w: w[None], layer), rest, copy=True)
        return with_one_layer.run(x, keys, number, inputs)

    numbers = jnp.arange(len(jax.tree.leaves(layers)[0]))
    x, extras = jax.lax.scan(run, module.embed(inputs, keys), (layers, numbers))
    return loss.totals(module.read(x), batch), jax.tree.map(partial(jnp.sum, axis=0), extras)
