"""A Flax module and its objective, as a pure loss for the engine in `parallel/gradients/`.

    totals_of(objective, module, batch)      ->      loss(parameters, batch, others)

The loss builds the module again from these arrays, and calls it as it is written. What the call
changes, such as the statistics of BatchNorm, is among its results. So a run has the results of one
device for the same reasons as a step.
"""

from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial
from typing import NamedTuple

import jax
import jax.numpy as jnp

from research.base import Tree
from research.errors import located
from research.learner.analysis import Analysis
from research.learner.objectives import totals_of
from research.learner.placed_model import PlacedModel
from research.learner.rewrites import rewrite_settings
from research.learner.state import Batch, Gradient, Sums
from research.losses import Loss, Objective
from research.losses.objective import at_step, current_step
from research.models.stacks.blocks import change_settings, find_blocks, layer_scan_of, settings_of
from research.models.wrapping.any_module import (
    Structure,
    buffers_of,
    check_same_buffers,
    with_overwritten,
)
from research.models.wrapping.pipeline_stages import has_pieces, staged_layers, user_class
from research.parallel.gradients.engine import Engine, LossCall
from research.parallel.gradients.step import Division, Weights
from research.parallel.gradients.ways import (
    Mixing,
    Obstacle,
    Way,
    warn_of_whole_batch,
    way_of,
)
from research.parallel.layer_stacks.paths import Path, keys_of
from research.parallel.layer_stacks.remat import check_two_policies
from research.parallel.layer_stacks.stacks import is_below
from research.parallel.padding.steps import capacity_of_losses
from research.parallel.pipelines.layer_scan import LayerScan
from research.parallel.pipelines.parts import ModelLayers, total_of
from research.parallel.pipelines.pipeline import OVERWRITTEN, on_current_mesh
from research.parallel.pipelines.stages import Stages
from research.parallel.spmd.fsdp import placed_like
from research.parallel.spmd.layout import path_text

SCALES = Obstacle(
    "microbatches cannot divide Flax's float8 layers, whose backward pass changes their scales",
    fix="state --independent-examples True, and each scale gets its largest value",
)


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

    def as_scalar(self, parameters: Tree, batch: Batch, others: Others) -> tuple[jax.Array, Tree]:
        terms, results = self(parameters, batch, others)
        return total_of(terms), results


@dataclass(frozen=True)
class ModuleLoss:
    """The loss of a `placed` model, for batches of any size."""

    placed: PlacedModel
    analysis: Analysis
    division: Division
    stages: Stages | None = None

    def at_once(
        self, parameters: Tree, buffers: Tree, batch: Batch, train: bool
    ) -> tuple[Sums, Tree]:
        """Returns the sums over `batch` and the new buffers, without microbatches and stages."""
        whole = replace(self, stages=None)
        loss = whole._loss(self.analysis.loss, train)
        with located(user_class(self.placed.shapes)):
            _, (sums, changed) = whole._engine(batch).at_once(
                whole._call(loss, parameters, buffers, batch)
            )
        return sums, _with_changed(buffers, changed)

    def in_parts(
        self,
        parameters: Tree,
        buffers: Tree,
        batch: Batch,
        objective: Objective,
        backward: bool,
        train: bool = True,
    ) -> Gradient:
        """Returns the gradient of the losses and penalties that are summed over `batch` (None
        without a `backward` pass), and (the sums, the new buffers)."""
        # The "gradient" of a float8 layer's scales is their new value.
        parameters = parameters | self.placed.structure.overwritten(buffers)
        with located(user_class(self.placed.shapes)):
            way = self._way(self._loss(objective, train), parameters, buffers, batch)
            passes = self
            self.placed.compiler.skips_padding |= capacity_of_losses() is not None
            if way.obstacle is not None:
                warn_of_whole_batch(way.obstacle, has_stages=self.stages is not None)
                passes = replace(self, stages=None)
            call = passes._call(passes._loss(objective, train), parameters, buffers, batch)
            (_, (sums, changed)), gradients, direct = passes._engine(batch)(call, way, backward)

        if way.proven is None and way.microbatches > 1:
            changed = self._mean_of_calls(changed, way)
        buffers = _with_changed(buffers, changed)
        if not backward:
            return None, (sums, buffers)
        if direct is not None:
            direct = placed_like(self.placed.to_pipeline_layout(direct), self.division.shards)
            gradients = jax.tree.map(jnp.add, gradients, direct)
        gradients = jax.tree.map(_in_dtype_of, gradients, self.division.shards)
        gradients, buffers = with_overwritten(gradients, buffers)
        return gradients, (sums, buffers)

    def _way(self, loss: PureLoss, parameters: Tree, buffers: Tree, batch: Batch) -> Way:
        facts = self.analysis
        microbatches = self.division.microbatches

        def way_by[Found](find: Callable[..., Found]) -> Found:
            stored = Weights(parameters, self.placed.frozen.values)
            trained, frozen = (self.placed.in_order(tree, spreads=False) for tree in stored)
            arguments = trained, batch, Others(frozen, buffers, current_step())
            return find(loss.as_scalar, arguments, microbatches, self._in_blocks(trained))

        is_by_microbatch = facts.loss_by_microbatch and loss.objective.may_compare_examples
        if microbatches == 1 and not self.division.in_bucket:
            return Way()
        # A `Loss` takes any number of examples, so a proof for a few of them saves that for all.
        needs_no_plan = isinstance(loss.objective, Loss) or microbatches == 1
        if needs_no_plan and facts.separates_examples(loss.train):
            return Way(microbatches, is_separable=True)
        if is_by_microbatch:
            return Way(microbatches)
        if OVERWRITTEN in parameters:  # a plan would add up their "gradients"
            return Way(microbatches) if facts.independent_examples else Way(obstacle=SCALES)

        mixing = Mixing.ACCEPTED if facts.independent_examples else Mixing.UNSTATED
        way = way_by(partial(way_of, mixing=mixing))
        if way.obstacle is not None and facts.independent_examples:
            return Way(microbatches)  # the user has stated what no proof can show
        return way

    def _mean_of_calls(self, changed: Tree, way: Way) -> Tree:
        """Returns the new buffers, given their sums over the microbatches."""

        def mean(total: jax.Array | None, changes: bool) -> jax.Array | None:
            # A transform of Flax hands a constant on as a new array, and that stays exact.
            return total / way.microbatches if changes and total is not None else None

        if way.is_separable or not jax.tree.leaves(changed):
            return {}
        changes = self.analysis.traits.changes
        return jax.tree.map(mean, changed, changes, is_leaf=lambda node: node is None)

    # The model, as the engine takes it ------------------------------------------------------------

    @property
    def _layers(self) -> ModelLayers | None:
        """The blocks, if they run in the engine's scan or on its stages."""
        placed = self.placed
        module = placed.shapes
        if has_pieces(module) or not (self.stages or placed.scans_blocks):
            return None
        path, count = placed.staged
        remat = placed.compute.remat
        our_blocks = find_blocks(module).get(path)
        return ModelLayers(
            stack=replace(placed.stack, path=path),
            name=path_text(path),
            count=count,
            scan=layer_scan_of(our_blocks) if our_blocks else LayerScan(remat or "auto"),
            gather_own_weights=bool(our_blocks),
            recomputes_rest=remat is not None,
        )

    def _in_blocks(self, parameters: Tree) -> frozenset[int]:
        """Returns the numbers of the listed `parameters` that belong to the layers."""
        if (layers := self._layers) is None:
            return frozenset()
        stack = layers.stack
        leaves = jax.tree.leaves_with_path(parameters)
        paths = [stack.stored_path(keys_of(path)) for path, _ in leaves]
        return frozenset(number for number, path in enumerate(paths) if is_below(path, stack.path))

    def _loss(self, objective: Objective, train: bool) -> PureLoss:
        layers = self._layers
        cut_blocks = None if layers is None else layers.stack.path
        return PureLoss(self.placed.structure, objective, train, cut_blocks)

    def _engine(self, batch: Batch) -> Engine:
        structure = self.placed.structure
        return Engine(
            division=self.division,
            rewrites=rewrite_settings(structure, batch),
            remat=structure.compute.remat,
            notes=[],
            layers=self._layers,
            stages=self.stages,
        )

    def _call(self, loss: PureLoss, parameters: Tree, buffers: Tree, batch: Batch) -> LossCall:
        placed = self.placed
        step = current_step()
        shards = Weights(placed.shards, placed.frozen.abstract)
        listed = partial(placed.in_order, spreads=False)
        if self._layers is not None:  # a cut lists the stacks by itself
            listed = partial(dict)
        elif self.stages is None and not placed.has_pieces:
            # Outside of a pipeline, stages keep their parts of each layer, and gather no stack.
            listed = partial(placed.in_order, spreads=placed.spreads_layers)
            shards = Weights(None, None)

        def read(weights: Weights) -> tuple[Tree, Others]:
            # These arrays come from outside of the stages' `shard_map`, whose mesh has manual axes.
            inside = jax.tree.map(on_current_mesh, (buffers, step))
            return listed(weights.trained), Others(listed(weights.frozen), *inside)

        return LossCall(loss, batch, Weights(parameters, placed.frozen.values), shards, read)


def _with_changed(buffers: Tree, changed: Tree) -> Tree:
    arrays = dict(jax.tree.leaves_with_path(buffers)) | dict(jax.tree.leaves_with_path(changed))
    return jax.tree.map_with_path(lambda path, old: _in_dtype_of(arrays[path], old), buffers)


def _in_dtype_of(array: jax.Array, like: jax.Array | jax.ShapeDtypeStruct) -> jax.Array:
    return array.astype(like.dtype)


def has_full_remat(structure: Structure) -> bool:
    """Returns whether the blocks of a pipeline save only their inputs."""
    module = structure.shapes()
    blocks = find_blocks(module).get(staged_layers(module).path)
    return (structure.compute.remat or (blocks and settings_of(blocks).remat)) == "full"


def check_remat(structure: Structure, stages: int) -> None:
    """Raises UserError if a module has two policies of remat, but one of them has no effect."""
    module = structure.shapes()
    all_blocks = find_blocks(module).values()
    num_staged = 0 if has_pieces(module) else staged_layers(module).length
    longest = max([num_staged, *map(len, all_blocks)])
    for remat in (structure.compute.remat, *(settings_of(blocks).remat for blocks in all_blocks)):
        check_two_policies(remat, longest, stages)
