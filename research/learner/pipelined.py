"""Gradients of a Flax module on the pipeline stages of a mesh."""

from dataclasses import replace
from functools import partial

import jax
import jax.numpy as jnp
from flax import nnx
from jax.sharding import Mesh

from research.base import Tree
from research.errors import UserError, located, place_of_class
from research.learner.analysis import Analysis
from research.learner.model_parts import (
    is_own,
    nothing_changes,
    only_changed,
    with_changed,
    with_cut_blocks,
)
from research.learner.objectives import Turns
from research.learner.state import Batch, Gradient, Sums
from research.losses import Loss, Objective, Totals
from research.models.decoder.mixture import Mixture
from research.models.model import num_rows
from research.models.stacks.blocks import find_blocks, settings_of
from research.models.wrapping.pipeline_stages import (
    stack_of,
    staged_layers,
    user_class,
)
from research.parallel.dimensions.row_keys import ambiguous_shape
from research.parallel.pipelines.pipeline import Own, empty_sums
from research.parallel.pipelines.schedules import PipelineConfig
from research.parallel.pipelines.stages import Stages
from research.parallel.spmd.layout import path_text


class Pipelined(Stages):
    """Forward and backward passes of a model on the pipeline stages of a mesh."""

    def __init__(
        self,
        analysis: Analysis,
        config: PipelineConfig,
        mesh: Mesh,
        microbatches: int,
        shards: Tree = None,
        is_arranged: bool = False,
    ):
        """`shards` say how the parameters are split. See `Stages` for `is_arranged`.

        Raises UserError if the number of stages does not fit `microbatches`.
        """
        self._analysis = analysis
        self._structure = analysis.structure
        self._loss = analysis.loss
        self._shards = shards
        self._module = analysis.structure.shapes()
        self._path, num_layers = staged_layers(self._module) or ((), 0)
        blocks = find_blocks(self._module).get(self._path)
        remat = self._structure.compute.remat or (blocks and settings_of(blocks).remat)
        super().__init__(
            config,
            mesh,
            microbatches,
            num_layers or None,
            remat == "full",
            is_arranged,
            stores_rounds=True,
        )

    @property
    def separates_examples(self) -> bool:
        """Whether a part of a microbatch can be computed without the others."""
        if self._loss.needs_whole_batch or any(jax.tree.leaves(self._changes)):
            return False
        return not (self._analysis.maps_axes or self._analysis.mixing(True))

    @property
    def _changes(self) -> Tree:
        return self._analysis.traits.changes if jax.tree.leaves(self._structure.buffers) else {}

    def gradients(self, parameters: Tree, buffers: Tree, batch: Batch) -> Gradient:
        """Returns the gradient of the losses and penalties summed over `batch`, and (the sums, the
        updated buffers).

        Raises UserError if the model reads buffers that it changes.
        """
        self._check_buffers()
        passes = partial(self._passes, parameters, buffers, batch)
        if isinstance(self._loss, Turns):
            return self._loss.one_by_one(passes, empty_sums(parameters), buffers)
        return passes(self._loss, True)

    def totals(self, parameters: Tree, buffers: Tree, batch: Batch) -> Totals:
        """Returns the totals of an evaluation over `batch`, without dropout."""
        _, (sums, _) = self._passes(
            parameters, buffers, batch, self._loss, backward=False, train=False
        )
        return sums.totals

    def _passes(
        self,
        parameters: Tree,
        buffers: Tree,
        batch: Batch,
        loss: Objective,
        backward: bool,
        train: bool = True,
    ) -> Gradient:
        """Returns the same as `gradients` for one objective. Without the `backward` pass, the
        gradient is None."""
        changes = (train and self._changes) or nothing_changes(buffers)
        shards = self._shards or parameters
        model = with_cut_blocks(self._structure, loss, shards, buffers, changes, batch, train)
        if model.layers is not None:
            model = replace(model, layers=replace(model.layers, own_examples=self._own_examples))
        changed = only_changed(buffers, changes)
        with located(user_class(self._module)):
            gradients, (report, changed) = model.on_stages(
                self, parameters, changed, batch, self.separates_examples, backward
            )
        return gradients, (Sums(*report), with_changed(buffers, changes, changed))

    def _own_examples(self, batch: Batch, own: Own) -> Batch | None:
        """Returns a stage's part of a microbatch, if the stages can share the loss by examples."""
        if not (self.separates_examples and isinstance(self._loss, Loss)):
            return None  # an objective may not know of the padding of a part
        # A part of a microbatch must draw the numbers that the microbatch drew before the blocks.
        row_keys = batch.get("row_keys")
        if row_keys is not None and row_keys.draws is None:
            return None  # the padding of a part would count as rows
        if self._analysis.has_shared_noise:
            sizes = range(1, row_keys.total + 1) if row_keys else ()
            if row_keys is None or any(ambiguous_shape(row_keys.draws, n) for n in sizes):
                return None
        # The losses of a router would count the padding of a part.
        routers = (path for path, node in nnx.iter_graph(self._module) if isinstance(node, Mixture))
        stored = map(stack_of(self._module).stored_path, routers)
        if any(path[: len(self._path)] != self._path for path in stored):
            return None
        rows = jax.tree.map(own, batch)
        if (is_example := is_own(num_rows(batch), own, axis=0)) is not None:
            weights = rows.get("weights", jnp.ones(len(is_example)))
            rows["weights"] = weights * jnp.expand_dims(is_example, range(1, weights.ndim))
        return rows

    def _check_buffers(self) -> None:
        for path, changes in jax.tree.leaves_with_path(self._changes):
            if changes and path in self._analysis.traits.reads:
                raise UserError(
                    f"training changes {path_text(path)} and computes with it, which is not "
                    "implemented for pipeline stages: change it in `after_step`, or use "
                    "--mesh.stage 1"
                ).at(place_of_class(user_class(self._module)))
