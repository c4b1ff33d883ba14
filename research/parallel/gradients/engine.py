"""The gradient of any pure loss on a mesh. Steps, `research.shard` and runs all get theirs here.

    engine = engine.divided(call)                      chooses one of the ways in ways.py
    result, gradients, direct = engine(call, backward=True)

The engine takes and returns the weights in its `StoredLayout`. A run states that layout, and a step
infers it. Either one says how its loss reads the listed weights.

Each way states the work of a part as an `OfPart`. `_summed` hands that to `step.py`, which rewrites
it, cuts it into layers, and runs it over the batch. Before that, the part may get the lists of
tokens from `padding/`.
"""

from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial
from itertools import compress, count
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
from research.parallel.gradients.ways import SCALES, Mixing, Way, proven_way, warn_of_whole_batch
from research.parallel.jaxprs.rewriting import Note
from research.parallel.jaxprs.surroundings import OUTERMOST, Padding
from research.parallel.layer_stacks.paths import keys_of
from research.parallel.layer_stacks.stored_layout import StoredLayout
from research.parallel.microbatches.tracing import BatchFunction
from research.parallel.padding.steps import (
    ListedLoss,
    PartFunction,
    as_loss,
    capacity_of_losses,
    mark_demand,
    unless_void,
)
from research.parallel.pipelines.parts import ModelLayers, total_of
from research.parallel.pipelines.pipeline import OVERWRITTEN, Batch
from research.parallel.pipelines.stages import Stages
from research.parallel.rewrites.order import RewriteSettings


class LossCall(NamedTuple):
    """A loss, and the arrays of one call."""

    loss: BatchFunction
    """`loss(weights, batch, others)` returns a scalar to differentiate, and any further results.
    In the place of the scalar, a loss that is called for each microbatch may return its terms."""
    batch: Tree
    stored: Weights
    read: Callable[[Weights], tuple[Tree, Tree]]
    """Returns the `weights` and the `others` of the loss, given the listed weights. The `weights`
    are the listed trained ones."""
    listed: tuple[Tree, Tree] | None = None
    """The result of `read` for this call, if the caller has it without listing any stack."""
    closed_over: Tree = ()
    """Frozen weights among the `others` that are not `stored`, such as DPO's reference model."""
    is_sum: bool = False
    """Whether the loss takes any number of examples, and all its results are sums over them."""
    is_separable: Callable[[], bool] = lambda: False
    """Returns whether such a loss is known to keep its examples apart without its kernels."""


@dataclass(frozen=True)
class Engine:
    """The passes for one model on one mesh."""

    layout: StoredLayout
    rewrites: RewriteSettings
    remat: str | None
    notes: list[Note]
    """The patterns that the rewrites have replaced or left, in all traces."""
    microbatches: int = 1
    mixing: Mixing = Mixing.UNSTATED
    layers: ModelLayers | None = None
    """The repeated layers, if they run in a scan or on stages."""
    stages: Stages | None = None
    keeps_sent_dtypes: bool = False
    """Whether the model accepts its parameters in the dtypes in which ZeRO has sent them."""
    in_bucket: bool = False
    """Whether devices along `data` should join their small gradients in one message."""
    way: Way = Way()
    """The way that `divided` has chosen."""

    def divided(self, call: LossCall) -> "Engine":
        """Returns the engine that divides this `call` as far as its results allow."""
        way = self._way_for(call)
        if way.obstacle is None:
            return replace(self, way=way)
        warn_of_whole_batch(way.obstacle, has_stages=self.stages is not None)
        return replace(self.without_stages(), way=way)

    def _way_for(self, call: LossCall) -> Way:
        if self.microbatches == 1 and not self.in_bucket:
            return Way()
        by_calls = Way(self.microbatches, is_separable=self.mixing is Mixing.ABSENT)
        if self.mixing in (Mixing.ABSENT, Mixing.ALSO_IN_LOSS):
            return by_calls
        if OVERWRITTEN in call.stored.trained:  # a plan would add up their "gradients"
            way = Way(obstacle=SCALES)
        else:
            way = self._proven_way(call)
        # On a mesh, the proof may end at a kernel, as at that of our embedding or our experts.
        if not way.is_separable and call.is_separable():
            return Way(self.microbatches, is_separable=True)
        if self.microbatches == 1:  # only the bucket has asked for parts
            return way if way.is_separable else Way()
        # The user may have stated what no proof can show.
        is_stated = call.is_sum and self.mixing is Mixing.ACCEPTED
        return by_calls if way.obstacle is not None and is_stated else way

    def _proven_way(self, call: LossCall) -> Way:
        layers = self.layout.layers
        weights, others = call.listed or call.read(Weights(*map(layers.listed, call.stored)))
        paths = [keys_of(path) for path, _ in jax.tree.leaves_with_path(weights)]
        in_layers = [layers.has(layers.stack.stored_path(path)) for path in paths]
        blocks = frozenset(compress(count(), in_layers) if self.layers else ())

        def scalar(*arguments: Tree) -> tuple[jax.Array, Tree]:
            terms, results = call.loss(*arguments)
            return total_of(terms), results

        loss = scalar if call.is_sum else call.loss
        arguments = weights, call.batch, others
        return proven_way(loss, arguments, self.microbatches, blocks, self.mixing)

    def without_stages(self) -> "Engine":
        """Returns the engine for a batch that runs without a pipeline."""
        layers = None if self.layout.layers.stay_on_stages else self.layers
        return replace(self, stages=None, layers=layers)

    def __call__(self, call: LossCall, backward: bool) -> Differentiated:
        """Returns the results of the loss, and after a `backward` pass its gradient."""
        padding = OUTERMOST.value.padding
        if padding is Padding.COMPUTED:
            return self._by_way(call, backward)
        if padding is Padding.PROBED:
            return as_loss(partial(self._probed, call))
        return as_loss(partial(self._by_way, call, backward))

    def _probed(self, call: LossCall) -> Differentiated:
        """Marks what the lists need, and returns values of the right types."""
        weights = call.stored
        if self.layers is not None:
            weights = Weights(*map(self.layout.layers.listed, weights))
        function = self._reading(call, partial(_as_written, call.loss))
        mark_demand(*self._for_proofs(function, weights, _numbered(call)), self.way.microbatches)
        _, result = function(weights, _numbered(call))
        return Differentiated(result, call.stored.trained, direct=None)

    def _by_way(self, call: LossCall, backward: bool) -> Differentiated:
        add_up = partial(self._added_up, call)
        if self.way.proven is None:
            result, gradients = add_up(partial(_as_written, call.loss), _numbered(call), backward)
            return Differentiated(result, gradients, direct=None)
        planned = PlannedLoss(*self.way.proven, add_up, self.notes)
        if backward:
            return planned.result_and_gradients()
        return Differentiated(planned.result(), through_parts=None, direct=None)

    def at_once(self, call: LossCall) -> Tree:
        """Returns the results of the loss after the rewrites, for a caller that differentiates it
        itself, and that has gathered the weights as its stage of ZeRO needs."""

        def of_part(weights: Tree, part: Batch, others: Tree) -> tuple[Tree, Tree]:
            return call.loss(weights, part["examples"], others)

        model = self._model(call, self._reading(call, of_part), self.layers)
        return model(call.stored.trained, _numbered(call))

    def _reading(self, call: LossCall, of_part: OfPart) -> Function:
        def function(weights: Weights, part: Batch) -> tuple[Tree, Tree]:
            if self.layers is None:  # otherwise the cut has listed the stacks
                weights = self._listed(weights)
            trained, others = call.read(weights)
            return of_part(trained, part, others)

        return function

    def _listed(self, stored: Weights) -> Weights:
        if self.layout.layers.stay_on_stages:
            return Weights(*self.layout.for_model(*stored))
        return Weights(*map(self.layout.layers.listed, stored))

    def _model(
        self, call: LossCall, function: Function, layers: ModelLayers | None
    ) -> SummedFunction:
        shards = Weights(self.layout.shards, self.layout.frozen)
        if layers is None and self.layout.layers.stay_on_stages:
            shards = Weights(None, None)  # the stages then gather no stack
        return SummedFunction(
            function,
            self.rewrites,
            frozen=call.stored.frozen,
            layers=layers,
            shards=shards,
            notes=self.notes,
            closed_over=call.closed_over,
            remat=self.remat,
        )

    def _added_up(
        self, call: LossCall, of_part: OfPart, batch: Batch, backward: bool
    ) -> tuple[Tree, Tree]:
        """Is an `AddUp`, which tries lists of tokens first."""
        function = self._reading(call, of_part)
        as_written = partial(self._summed, call, function, batch, backward)
        if (capacity := capacity_of_losses()) is None:
            return as_written()
        loss = ListedLoss(capacity)

        def on_lists(weights: Weights, part: Batch) -> tuple[Tree, Tree]:
            (terms, report), is_void = loss(*self._for_proofs(function, weights, part))
            return terms, (report, is_void)

        (report, num_void), gradients = self._summed(call, on_lists, batch, backward)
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
        self, call: LossCall, function: Function, batch: Batch, backward: bool
    ) -> tuple[Tree, Tree]:
        """Returns the sum of the reports over the parts, and the gradient of the terms."""
        way = self.way
        division = Division(
            self.layout,
            way.microbatches,
            by_device=way.is_separable and way.microbatches > 1,
            keeps_sent_dtypes=self.keeps_sent_dtypes,
            in_bucket=way.is_separable and self.in_bucket,
        )
        layers = self.layers
        if layers is not None and way.is_separable:
            layers = replace(layers, own_examples=examples_of_stage)
            has_scan = self.stages is None and not layers.gather_own_weights
            if has_scan and self.layout.zero < 3 and division.by_device:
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


def _numbered(call: LossCall) -> Batch:
    rows = len(jax.tree.leaves(call.batch)[0])
    return with_row_numbers(call.batch, rows)


def _as_written(loss: BatchFunction, weights: Tree, part: Batch, others: Tree) -> tuple[Tree, Tree]:
    terms, aux = loss(weights, part["examples"], others)
    # A scan would give a metric a cotangent of 0, and its derivative may be infinite.
    return terms, (terms, jax.lax.stop_gradient(aux))
