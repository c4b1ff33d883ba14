"""The gradient of any pure loss on a mesh. Steps, `research.shard` and runs all get theirs here.

    way = way_of(loss, arguments, microbatches, blocks, mixing)      ways.py
    result, gradients, direct = engine(call, way, backward=True)

The engine takes and returns the weights as they are *stored*: in nested dicts, with their layers in
stacks, and these in any order that its stages know. A front end says how its loss reads them.

Each way states the work of a part as an `OfPart`. `_summed` hands that to `step.py`, which rewrites
it, cuts it into layers, and runs it over the batch. Before that, the part may get the lists of
tokens from `padding/`.
"""

from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial
from typing import NamedTuple

import jax

from research.base import Tree
from research.parallel.gradients.planned import (
    Differentiated,
    OfPart,
    PlannedLoss,
    examples_of_stage,
    with_row_numbers,
)
from research.parallel.gradients.step import (
    Division,
    Function,
    SummedFunction,
    Weights,
    summed_forward,
    summed_gradient,
)
from research.parallel.gradients.ways import Way
from research.parallel.jaxprs.rewriting import Note
from research.parallel.jaxprs.surroundings import OUTERMOST, Padding
from research.parallel.microbatches.tracing import BatchFunction
from research.parallel.padding.steps import (
    ListedLoss,
    PartFunction,
    as_loss,
    capacity_of_losses,
    mark_demand,
    unless_void,
)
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
        padding = OUTERMOST.value.padding
        if padding is Padding.COMPUTED:
            return self._by_way(call, way, backward)
        if padding is Padding.PROBED:
            return as_loss(partial(self._probed, call, way))
        return as_loss(partial(self._by_way, call, way, backward))

    def _probed(self, call: LossCall, way: Way) -> Differentiated:
        """Marks what the lists need, and returns values of the right types."""
        weights = call.stored
        if self.layers is not None:
            weights = Weights(*map(self.layers.stack.listed, weights))
        function = _reading(call, partial(_as_written, call.loss))
        mark_demand(*self._for_proofs(function, weights, _numbered(call)), way.microbatches)
        _, result = function(weights, _numbered(call))
        return Differentiated(result, call.stored.trained, direct=None)

    def _by_way(self, call: LossCall, way: Way, backward: bool) -> Differentiated:
        add_up = partial(self._added_up, call, way)
        if way.proven is None:
            result, gradients = add_up(partial(_as_written, call.loss), _numbered(call), backward)
            return Differentiated(result, gradients, direct=None)
        planned = PlannedLoss(*way.proven, add_up, self.notes)
        if backward:
            return planned.result_and_gradients()
        return Differentiated(planned.result(), through_parts=None, direct=None)

    def at_once(self, call: LossCall) -> Tree:
        """Returns the results of the loss after the rewrites, for a caller that differentiates it
        itself, and that has gathered the weights as its stage of ZeRO needs."""

        def of_part(weights: Tree, part: Batch, others: Tree) -> tuple[Tree, Tree]:
            return call.loss(weights, part["examples"], others)

        model = self._model(call, _reading(call, of_part), self.layers)
        return model(call.stored.trained, _numbered(call))

    def _model(
        self, call: LossCall, function: Function, layers: ModelLayers | None
    ) -> SummedFunction:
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

    def _added_up(
        self, call: LossCall, way: Way, of_part: OfPart, batch: Batch, backward: bool
    ) -> tuple[Tree, Tree]:
        """Is an `AddUp`, which tries lists of tokens first."""
        function = _reading(call, of_part)
        as_written = partial(self._summed, call, way, function, batch, backward)
        if (capacity := capacity_of_losses()) is None:
            return as_written()
        loss = ListedLoss(capacity)

        def on_lists(weights: Weights, part: Batch) -> tuple[Tree, Tree]:
            (terms, report), is_void = loss(*self._for_proofs(function, weights, part))
            return terms, (report, is_void)

        (report, num_void), gradients = self._summed(call, way, on_lists, batch, backward)
        if not loss.has_lists:
            return report, gradients
        return unless_void((report, gradients), num_void > 0, as_written)

    def _for_proofs(
        self, function: Function, weights: Weights, part: Batch
    ) -> tuple[PartFunction, tuple[Tree, Batch]]:
        """Returns a function of the weights that no proof may read. A frozen array may be a mask,
        but the lists cannot depend on the arrays of single layers in a scan."""
        if self.layers is not None:
            return function, (weights, part)

        def of_trained(trained: Tree, part: Batch) -> tuple[Tree, Tree]:
            return function(Weights(trained, weights.frozen), part)

        return of_trained, (weights.trained, part)

    def _summed(
        self, call: LossCall, way: Way, function: Function, batch: Batch, backward: bool
    ) -> tuple[Tree, Tree]:
        """Returns the sum of the reports over the parts, and the gradient of the terms."""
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
        model = self._model(call, function, layers)

        on_stages = None
        if self.stages is not None:
            on_stages = partial(
                model.on_stages, self.stages, by_device=way.is_separable, backward=backward
            )
        parameters = call.stored.trained
        if not backward:
            return summed_forward(model, on_stages, division, parameters, batch), None
        gradients, report = summed_gradient(model.objective, on_stages, division, parameters, batch)
        return report, gradients


def _reading(call: LossCall, of_part: OfPart) -> Function:
    def function(listed: Weights, part: Batch) -> tuple[Tree, Tree]:
        weights, others = call.read(listed)
        return of_part(weights, part, others)

    return function


def _numbered(call: LossCall) -> Batch:
    rows = len(jax.tree.leaves(call.batch)[0])
    return with_row_numbers(call.batch, rows)


def _as_written(loss: BatchFunction, weights: Tree, part: Batch, others: Tree) -> tuple[Tree, Tree]:
    terms, aux = loss(weights, part["examples"], others)
    # A scan would give a metric a cotangent of 0, and its derivative may be infinite.
    return terms, (terms, jax.lax.stop_gradient(aux))
