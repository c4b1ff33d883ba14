"""The gradient of a loss or an objective that may compare examples, on microbatches and stages.

A learner calls a sum over examples once for each microbatch. Any other objective is traced for the
whole batch and divided by the proof, as in `research.shard`. See `parallel/gradients/planned.py`.
"""

from dataclasses import dataclass, replace
from functools import partial

import jax
import jax.numpy as jnp
from flax import nnx
from jax.extend.core import JaxprEqn

from research.base import Tree
from research.errors import located
from research.learner.analysis import Analysis
from research.learner.gradient_average import without_gradients, zeros_if_fixed
from research.learner.model_parts import only_changed, with_changed, with_cut_blocks
from research.learner.objectives import Turns, totals_of
from research.learner.placed_model import PlacedModel
from research.learner.state import Batch, Gradient, Sums
from research.losses import Objective
from research.models.model import num_rows
from research.models.wrapping.pipeline_stages import user_class
from research.parallel.gradients.planned import (
    OfPart,
    PlannedLoss,
    examples_of_stage,
    warn_of_mixing,
    warn_of_whole_batch,
)
from research.parallel.gradients.step import (
    Division,
    SummedFunction,
    Weights,
    summed_forward,
    summed_gradient,
)
from research.parallel.jaxprs.rewriting import PACKAGE, caller_of
from research.parallel.layer_stacks.paths import keys_of
from research.parallel.layer_stacks.stacks import is_below
from research.parallel.library.trees import abstract_value
from research.parallel.microbatches.phases import Plan
from research.parallel.microbatches.planning import Request, plan_for
from research.parallel.pipelines.parts import total_of
from research.parallel.pipelines.pipeline import empty_sums, on_current_mesh
from research.parallel.pipelines.stages import Stages
from research.parallel.spmd.fsdp import placed_like
from research.parallel.spmd.layout import num_parts


@dataclass(frozen=True)
class WholeBatch:
    """One step. It changes the buffers once, as `research.shard` does the state of a loss."""

    placed: PlacedModel
    analysis: Analysis
    stages: Stages | None
    fixed: Tree
    """Whether each parameter stays as it starts."""
    division: Division
    parameters: Tree
    buffers: Tree
    changes: Tree
    """Whether the forward pass changes each buffer."""
    batch: Batch

    def gradient(self, loss: Objective) -> Gradient:
        """Returns the gradient of the losses and penalties, and (the sums, the buffers)."""
        with located(user_class(self.placed.shapes)):
            if isinstance(loss, Turns):
                return loss.one_by_one(self._passes, empty_sums(self.parameters), self.buffers)
            return self._passes(loss, backward=True)

    def _passes(self, objective: Objective, backward: bool) -> Gradient:
        placed = self.placed
        model = self._model(objective, cuts=bool(self.stages or placed.scans_blocks))
        weights = self._listed(Weights(self.parameters, placed.frozen.values))
        arguments = weights.trained, self.batch, weights.frozen

        def loss(trained: Tree, batch: Batch, frozen: Tree) -> tuple[jax.Array, Tree]:
            (terms, report), _ = model.function(Weights(trained, frozen), batch, ())
            return total_of(terms), report

        request = Request(
            loss,
            shapes=jax.tree.map(abstract_value, arguments),
            microbatches=self.division.microbatches,
            devices=num_parts("batch"),
            blocks=_numbers_of_blocks(model, weights.trained),
            needs_whole_twin=False,  # on a mesh, our own layers run alone, whatever the loss
        )
        plan = plan_for(request)
        if not isinstance(plan, Plan):
            warn_of_whole_batch(plan)
            whole = self._model(objective, cuts=placed.scans_blocks)
            at_once = replace(self.division, microbatches=1, by_device=False)
            return self._as_gradient(*self._sum(whole, at_once, self.batch, backward))

        if plan.alone_from and (mixing := self._mixing(objective, plan.alone_from)):
            warn_of_mixing(mixing)
        add_up = partial(self._add_up, model, plan.alone_from is None)
        planned = PlannedLoss(request, plan, arguments, add_up, model.notes)
        if not backward:
            return self._as_gradient(planned.result()[1], None)
        (_, report), through_parts, direct = planned.result_and_gradients()
        direct = placed_like(placed.to_pipeline_layout(direct), placed.shards)
        return self._as_gradient(report, jax.tree.map(jnp.add, through_parts, direct))

    def _mixing(self, objective: Objective, unproven: JaxprEqn) -> JaxprEqn | None:
        """Returns where the network may mix examples. The proof cannot follow our own layers into
        their `shard_map`, so there the program for one device decides."""
        if not caller_of(unproven).startswith(PACKAGE):
            return unproven
        found = []

        def call(module: nnx.Module, batch: Batch) -> None:
            graph, parameters, *rest = nnx.split(module, nnx.Param, ...)

            def loss(parameters: Tree, batch: Batch, rest: Tree) -> Tree:
                copy = nnx.merge(graph, parameters, *rest, copy=True)
                return totals_of(objective, copy, batch, train=True)

            shapes = jax.tree.map(abstract_value, (parameters, batch, rest))
            microbatches = self.division.microbatches
            plan = plan_for(Request(loss, shapes, microbatches, devices=1, needs_whole_twin=False))
            found.append(plan.alone_from if isinstance(plan, Plan) else unproven)

        self.analysis.traced(call, num_rows(self.batch))
        return found[0]

    def _model(self, objective: Objective, cuts: bool) -> SummedFunction:
        """Returns a function that reports its new buffers, so that the proof follows them too."""
        placed = self.placed
        model = with_cut_blocks(
            placed.structure,
            objective,
            placed.shards,
            self.buffers,
            self.changes,
            self.batch,
            train=True,
            cuts=cuts,
        )

        def function(weights: Weights, batch: Batch, no_buffers: Tree) -> Tree:
            before = jax.tree.map(on_current_mesh, only_changed(self.buffers, self.changes))
            (terms, sums), after = model.function(weights, batch, before)
            return (terms, (sums, jax.lax.stop_gradient(after))), no_buffers

        return replace(model, function=function)

    def _listed(self, stored: Weights) -> Weights:
        return Weights(*(self.placed.in_order(tree, spreads=False) for tree in stored))

    def _as_gradient(self, report: Tree, gradients: Tree) -> Gradient:
        if gradients is not None:
            gradients = zeros_if_fixed(gradients, self.fixed)
        sums, changed = report
        return gradients, (Sums(*sums), with_changed(self.buffers, self.changes, changed))

    def _add_up(
        self,
        model: SummedFunction,
        is_separable: bool,
        of_part: OfPart,
        batch: Batch,
        backward: bool,
    ) -> tuple[Tree, Tree]:
        """Is an `AddUp`, with the layers and the rewrites of the `model`."""

        def function(weights: Weights, part: Batch, buffers: Tree) -> Tree:
            return of_part(weights.trained, part, weights.frozen), buffers

        layers = model.layers
        if layers is not None and is_separable:
            layers = replace(layers, own_examples=examples_of_stage)
        division = replace(self.division, by_device=is_separable)
        return self._sum(
            replace(model, function=function, layers=layers), division, batch, backward
        )

    def _sum(
        self, model: SummedFunction, division: Division, batch: Batch, backward: bool
    ) -> tuple[Tree, Tree]:
        """Returns the report, and the gradient in the layout of the state (None: no `backward`)."""
        if model.layers is None:  # only a cut lists the stacks by itself
            listed = model.function
            model = replace(model, function=lambda w, *others: listed(self._listed(w), *others))
        on_stages = None
        if (stages := self.stages) and division.microbatches > 1:
            on_stages = partial(
                model.on_stages, stages, by_device=division.by_device, backward=backward
            )
        if not backward:
            return summed_forward(model, on_stages, division, self.parameters, batch), None

        def objective(parameters: Tree, buffers: Tree, part: Batch) -> Tree:
            return model.objective(without_gradients(parameters, self.fixed), buffers, part)

        summed = summed_gradient(objective, on_stages, division, self.parameters, (), batch)
        return summed.report, summed.gradients


def _numbers_of_blocks(model: SummedFunction, parameters: Tree) -> frozenset[int]:
    """Returns the numbers of the listed `parameters` that belong to the layers."""
    if model.layers is None:
        return frozenset()
    stack = model.layers.stack
    paths = (stack.stored_path(keys_of(path)) for path, _ in jax.tree.leaves_with_path(parameters))
    return frozenset(number for number, path in enumerate(paths) if is_below(path, stack.path))
