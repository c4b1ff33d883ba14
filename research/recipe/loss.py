"""A Flax module and its objective, as a pure loss for the engine in `parallel/gradients/`.

    totals_of(objective, module, batch)      ->      loss(parameters, batch, others)

The loss builds the module again from these arrays, and calls it as it is written. What the call
changes, such as the statistics of BatchNorm, is among its results. So a run has the results of one
device for the same reasons as a step.
"""

from dataclasses import dataclass, replace
from typing import NamedTuple

import jax
import jax.numpy as jnp

from research.base import Tree
from research.errors import located
from research.losses import Loss, Objective
from research.losses.objective import at_step, current_step
from research.methods.state import Batch, Gradient, Sums
from research.models.model import num_rows
from research.models.stacks.blocks import change_settings, find_blocks
from research.models.wrapping.any_module import (
    Structure,
    buffers_of,
    check_same_buffers,
    with_overwritten,
)
from research.models.wrapping.pipeline_stages import user_class
from research.parallel.gradients.engine import Engine, LossCall
from research.parallel.gradients.step import Weights
from research.parallel.gradients.ways import Mixing, Way
from research.parallel.layer_stacks.paths import Path
from research.parallel.layer_stacks.stored_layout import StoredLayout
from research.parallel.pipelines.pipeline import on_current_mesh
from research.parallel.spmd.fsdp import in_dtypes, placed_like
from research.parallel.spmd.layout import abstract, num_parts
from research.recipe.model import BuiltModel
from research.recipe.objectives import totals_of
from research.recipe.rewrites import rewrite_settings


class Others(NamedTuple):
    """The inputs of a module's loss that have neither a gradient nor examples."""

    frozen: Tree
    buffers: Tree
    step: jax.Array | None


@dataclass(frozen=True)
class PureLoss:
    """Calls a module, which has the `structure`, and its `objective`."""

    structure: Structure
    objective: Objective
    train: bool
    cut_blocks: Path | None
    """The path of the blocks whose loop the engine replaces by its own, if there are any."""

    def __call__(self, parameters: Tree, batch: Batch, others: Others) -> tuple[Tree, Tree]:
        """Returns the terms of the loss, and (the sums, the buffers that it has changed)."""
        module = self.structure.merge(parameters, others.buffers, others.frozen)
        for path, blocks in find_blocks(module).items():
            change_settings(blocks, is_cut=path == self.cut_blocks)
        before = buffers_of(module)
        with at_step(others.step):
            totals, extras = totals_of(self.objective, module, batch, self.train)
        after = buffers_of(module)
        check_same_buffers(before, after)

        def if_changed(old: jax.Array, new: jax.Array) -> jax.Array | None:
            if new is old or not self.train:
                return None
            if "padding" in batch:  # a client's batch may have no examples
                return jnp.where(jnp.all(batch["padding"]), old, new)
            return new

        # The terms stay apart, so that each stage can add the penalties of its own layers.
        terms = totals.loss, extras.penalties
        return terms, (Sums(totals, extras), jax.tree.map(if_changed, before, after))


def at_once(
    model: BuiltModel, passes: Engine, parameters: Tree, buffers: Tree, batch: Batch, train: bool
) -> tuple[Sums, Tree]:
    """Returns the sums over `batch` and the new buffers, without microbatches and stages."""
    passes = replace(passes.without_stages(), rewrites=rewrite_settings(model.structure, batch))
    with located(user_class(model.shapes)):
        call = _call(model, passes, model.loss, train, parameters, buffers, batch)
        _, (sums, changed) = passes.at_once(call)
    return sums, _with_changed(buffers, changed)


def in_parts(
    model: BuiltModel,
    passes: Engine,
    parameters: Tree,
    buffers: Tree,
    batch: Batch,
    objective: Objective,
    backward: bool,
    train: bool = True,
) -> Gradient:
    """Returns the gradient of the losses and penalties that are summed over `batch` (None without
    a `backward` pass), and (the sums, the new buffers)."""
    # The "gradient" of a float8 layer's scales is their new value.
    scales = model.structure.overwritten(buffers)
    passes = replace(
        passes,
        layout=_with_scales(passes.layout, scales),
        rewrites=rewrite_settings(model.structure, batch),
        mixing=_mixing(model, objective, train, passes),
        in_bucket=passes.in_bucket and num_rows(batch) % num_parts("batch") == 0,
    )

    def call_for(passes: Engine) -> LossCall:
        return _call(model, passes, objective, train, parameters | scales, buffers, batch)

    with located(user_class(model.shapes)):
        passes = passes.divided(call_for(passes))
        (_, (sums, changed)), gradients, direct = passes(call_for(passes), backward)

    way = passes.way
    if way.proven is None and way.microbatches > 1:
        changed = _mean_of_calls(model, changed, way)
    buffers = _with_changed(buffers, changed)
    if not backward:
        return None, (sums, buffers)
    layout = passes.layout
    if direct is not None:
        direct = placed_like(layout.layers.stored(direct), layout.shards)
        gradients = jax.tree.map(jnp.add, gradients, direct)
    gradients, buffers = with_overwritten(in_dtypes(gradients, layout.shards), buffers)
    return gradients, (sums, buffers)


def _mixing(model: BuiltModel, objective: Objective, train: bool, passes: Engine) -> Mixing:
    """Returns what the run can state about the examples of a batch."""
    if passes.microbatches == 1 and not passes.in_bucket:
        return Mixing.UNSTATED  # nothing asks, so the model needs no trace
    if isinstance(objective, Loss) and model.is_known_sum(train):
        return Mixing.ABSENT
    if model.loss_by_microbatch and objective.may_compare_examples:
        return Mixing.ALSO_IN_LOSS
    return Mixing.ACCEPTED if model.independent_examples else Mixing.UNSTATED


def _call(
    model: BuiltModel,
    passes: Engine,
    objective: Objective,
    train: bool,
    parameters: Tree,
    buffers: Tree,
    batch: Batch,
) -> LossCall:
    step = current_step()

    def read(listed: Weights) -> tuple[Tree, Others]:
        # These arrays come from outside of the stages' `shard_map`, whose mesh has manual axes.
        inside = jax.tree.map(on_current_mesh, (buffers, step))
        return listed.trained, Others(listed.frozen, *inside)

    def is_separable() -> bool:
        return isinstance(objective, Loss) and model.separates_examples(train)

    cut_blocks = None if passes.layers is None else passes.layers.stack.path
    loss = PureLoss(model.structure, objective, train, cut_blocks)
    stored = Weights(parameters, model.frozen.values)
    return LossCall(loss, batch, stored, read, is_sum=True, is_separable=is_separable)


def _with_scales(layout: StoredLayout, scales: Tree) -> StoredLayout:
    """Returns the layout of parameters that include the replicated `scales` of float8 layers."""
    if not scales:
        return layout
    replicated = jax.tree.leaves(layout.shards)[0].sharding.update(spec=jax.P())
    scales = abstract(scales, jax.tree.map(lambda _: replicated, scales))
    return replace(
        layout,
        parameters=layout.parameters | scales,
        shards=layout.shards | scales,
        sent=layout.sent | scales,
    )


def _mean_of_calls(model: BuiltModel, changed: Tree, way: Way) -> Tree:
    """Returns the new buffers, given their sums over the microbatches."""

    def mean(total: jax.Array | None, changes: bool) -> jax.Array | None:
        # A transform of Flax hands a constant on as a new array, and that stays exact.
        return total / way.microbatches if changes and total is not None else None

    if way.is_separable or not jax.tree.leaves(changed):
        return {}
    return jax.tree.map(mean, changed, model.traits.changes, is_leaf=lambda node: node is None)


def _with_changed(buffers: Tree, changed: Tree) -> Tree:
    arrays = dict(jax.tree.leaves_with_path(buffers)) | dict(jax.tree.leaves_with_path(changed))
    return jax.tree.map_with_path(lambda path, old: arrays[path].astype(old.dtype), buffers)
