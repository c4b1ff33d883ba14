"""The gradient of any pure loss on a mesh. Steps, `research.shard` and runs all get theirs here.

    way = way_of(loss, arguments, microbatches, blocks, mixing)      ways.py
    result, gradients, direct = engine(call, way, backward=True)

The engine takes and returns the weights as they are *stored*: in nested dicts, with their layers in
stacks, and these in any order that its stages know. A front end says how its loss reads them.

Each way states the work of a part as an `OfPart`. `_summed` hands that to `step.py`, which rewrites
it, cuts it into layers, and runs it over the batch.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import NamedTuple

import jax
import jax.numpy as jnp

from research.base import Tree
from research.parallel.gradients.padding_probe import mark_saved_shares
from research.parallel.gradients.planned import (
    Differentiated,
    OfPart,
    PlannedLoss,
    examples_of_stage,
    with_row_numbers,
)
from research.parallel.gradients.shortened import ShortenedLoss
from research.parallel.gradients.step import (
    Division,
    SummedFunction,
    Weights,
    summed_forward,
    summed_gradient,
)
from research.parallel.gradients.ways import Way
from research.parallel.jaxprs.rewriting import Note
from research.parallel.jaxprs.surroundings import OUTERMOST, Padding
from research.parallel.microbatches.tracing import BatchFunction
from research.parallel.pipelines.parts import ModelLayers
from research.parallel.pipelines.pipeline import Batch
from research.parallel.pipelines.stages import Stages
from research.parallel.rewrites.order import RewriteSettings


class LossCall(NamedTuple):
    """A loss, and the arrays of one call."""

    loss: BatchFunction
    """`loss(weights, batch, others)` returns a scalar to differentiate, and any further results.
    In the place of the scalar, a loss that is called for each microbatch may return its terms."""
    batch: Tree
    stored: Weights
    shards: Weights
    """The shapes and shardings of the `stored` weights."""
    read: Callable[[Weights], tuple[Tree, Tree]]
    """Returns the `weights` and the `others` of the loss. It gets the stored weights, in which the
    engine has listed any `layers`."""
    closed_over: Tree = ()
    """Frozen weights among the `others` that are not `stored`, such as DPO's reference model."""


@dataclass(frozen=True)
class Engine:
    """The passes for one model on one mesh."""

    division: Division
    """The stage of ZeRO, and the shardings of the gradients. A `Way` sets the rest."""
    rewrites: RewriteSettings
    remat: str | None
    notes: list[Note]
    """The patterns that the rewrites have replaced or left, in all traces."""
    layers: ModelLayers | None = None
    """The repeated layers, if they run in a scan or on stages."""
    stages: Stages | None = None

    def __call__(self, call: LossCall, way: Way, backward: bool) -> Differentiated:
        """Returns the results of the loss, and after a `backward` pass its gradient."""
        add_up = partial(self._summed, call, way)
        if way.proven is None:
            as_written = partial(_as_written, call.loss)
            result, gradients = add_up([as_written], _numbered(call), backward)
            return Differentiated(result, gradients, direct=None)
        if way.windows is None:
            planned = PlannedLoss(*way.proven, add_up, self.notes)
        else:
            planned = ShortenedLoss(*way.proven, add_up, self.notes, *way.windows)
            if OUTERMOST.value.padding is Padding.PROBED:  # only the marks will run
                mark_saved_shares(planned.saved_shares())
                result = jax.tree.map(jnp.zeros_like, way.proven.plan.traced.result)
                return Differentiated(result, call.stored.trained, direct=None)
        if backward:
            return planned.result_and_gradients()
        return Differentiated(planned.result(), through_parts=None, direct=None)

    def at_once(self, call: LossCall) -> Tree:
        """Returns the results of the loss after the rewrites, for a caller that differentiates it
        itself, and that has gathered the weights as its stage of ZeRO needs."""

        def of_part(weights: Tree, part: Batch, others: Tree) -> tuple[Tree, Tree]:
            return call.loss(weights, part["examples"], others)

        return self._function(call, of_part, self.layers)(call.stored.trained, _numbered(call))

    def _function(
        self, call: LossCall, of_part: OfPart, layers: ModelLayers | None
    ) -> SummedFunction:
        def function(listed: Weights, part: Batch) -> tuple[Tree, Tree]:
            weights, others = call.read(listed)
            return of_part(weights, part, others)

        return SummedFunction(
            function,
            self.rewrites,
            frozen=call.stored.frozen,
            layers=layers,
            shards=call.shards,
            notes=self.notes,
            closed_over=call.closed_over,
            remat=self.remat,
        )

    def _summed(
        self, call: LossCall, way: Way, branches: Sequence[OfPart], batch: Batch, backward: bool
    ) -> tuple[Tree, Tree]:
        """Is an `AddUp`: the sum of the reports over the parts, and the gradient of the terms."""
        division = replace(
            self.division,
            microbatches=way.microbatches,
            by_device=way.is_separable and way.microbatches > 1,
            in_bucket=way.is_separable and self.division.in_bucket,
        )
        layers = self.layers
        if layers is not None and way.is_separable:
            layers = replace(layers, own_examples=examples_of_stage)
            has_scan = self.stages is None and not layers.gather_own_weights
            if has_scan and division.zero < 3 and division.by_device:
                # Gradients leave a device only as float32 sums, so a pass needs no wide stacks.
                layers = replace(layers, are_rounded=True)
                division = replace(division, scanned=layers.stack.path)
        models = [self._function(call, of_part, layers) for of_part in branches]

        on_stages = None
        if self.stages is not None:
            [model] = models
            on_stages = partial(
                model.on_stages, self.stages, by_device=way.is_separable, backward=backward
            )
        parameters = call.stored.trained
        if not backward:
            return summed_forward(models, on_stages, division, parameters, batch), None
        objectives = [model.objective for model in models]
        gradients, report = summed_gradient(objectives, on_stages, division, parameters, batch)
        return report, gradients


def _numbered(call: LossCall) -> Batch:
    rows = len(jax.tree.leaves(call.batch)[0])
    return with_row_numbers(call.batch, rows)


def _as_written(loss: BatchFunction, weights: Tree, part: Batch, others: Tree) -> tuple[Tree, Tree]:
    terms, aux = loss(weights, part["examples"], others)
    # A scan would give a metric a cotangent of 0, and its derivative may be infinite.
    return terms, (terms, jax.lax.stop_gradient(aux))
