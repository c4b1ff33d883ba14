"""Turns a Flax module and an objective into the pure function that a scan or a pipeline cuts.

The engine in `parallel/` knows no modules. It gets a `SummedFunction`:

    totals_of(loss, module, batch)      ->      function(weights, batch, changed buffers)

The function builds the module again from these arrays, and calls it as it is written.
"""

from dataclasses import replace
from itertools import compress

import jax
import jax.numpy as jnp

from research.base import Tree
from research.learner.objectives import totals_of
from research.learner.rewrites import rewrite_settings
from research.learner.state import Batch
from research.losses import Objective
from research.losses.objective import at_step, current_step
from research.models.stacks.blocks import change_settings, find_blocks, layer_scan_of, settings_of
from research.models.wrapping.any_module import Structure, buffers_of
from research.models.wrapping.pipeline_stages import (
    has_pieces,
    stack_of,
    staged_layers,
)
from research.parallel.gradients.step import SummedFunction, Weights
from research.parallel.layer_stacks.remat import check_two_policies
from research.parallel.pipelines.layer_scan import LayerScan
from research.parallel.pipelines.parts import ModelLayers
from research.parallel.pipelines.pipeline import Own, on_current_mesh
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
    layers = _layers(structure) if has_layers else None
    step = current_step()

    def function(weights: Weights, batch: Batch, changed: Tree) -> Tree:
        # These arrays come from outside of the stages' `shard_map`, whose mesh has manual axes.
        all_buffers, now = jax.tree.map(on_current_mesh, (buffers, step))
        all_buffers = with_changed(all_buffers, changes, changed)
        module = structure.merge(weights.trained, all_buffers, weights.frozen)
        if layers and (blocks := find_blocks(module).get(layers.stack.path)):
            change_settings(blocks, is_cut=True)
        with at_step(now):
            totals, extras = totals_of(loss, module, batch, train)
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


def _layers(structure: Structure) -> ModelLayers:
    """Returns the blocks of a module, and how they run."""
    module = structure.shapes()
    path, count = staged_layers(module) or ((), 0)
    remat = structure.compute.remat
    our_blocks = find_blocks(module).get(path)
    return ModelLayers(
        stack=replace(stack_of(module), path=path),
        name=path_text(path),
        count=count,
        scan=layer_scan_of(our_blocks) if our_blocks else LayerScan(remat or "auto"),
        gather_own_weights=bool(our_blocks),
        recomputes_rest=remat is not None,
    )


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


def is_own(count: int, own: Own, axis: int) -> jax.Array | None:
    """Returns which entries of a stage's part of `count` are no padding, if any could be."""
    if not (padding := -count % jax.sharding.get_abstract_mesh().shape["stage"]):
        return None
    return own(jnp.expand_dims(jnp.arange(count + padding), range(axis))) < count
