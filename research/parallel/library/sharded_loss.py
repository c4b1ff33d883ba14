"""Turns any loss into a sum over parts of the batch, which `gradients/step.py` computes on a mesh.

`ShardedLoss` chooses between `_at_once` and `_in_parts`, which `gradients/planned.py` explains.
Both state the work of a part as an `OfPart`. `_summed_function` prepares that for `step.py`, and
`_sum` runs it over the batch.
"""

from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial
from typing import NamedTuple

import jax
import jax.numpy as jnp

from research.base import Tree
from research.base.configuration import divisors
from research.parallel.gradients.accumulation import batch_gradient
from research.parallel.gradients.planned import (
    OfPart,
    PlannedLoss,
    examples_of_stage,
    sharded_as_batch,
    warn_of_whole_batch,
    with_row_numbers,
)
from research.parallel.gradients.step import (
    Division,
    SummedFunction,
    Weights,
    summed_forward,
    summed_gradient,
)
from research.parallel.jaxprs.rewriting import Note
from research.parallel.jaxprs.surroundings import Attempt
from research.parallel.layer_stacks.stacks import (
    is_below,
    join_at,
    split_at,
    unstack_arrays,
    unstack_by_index,
)
from research.parallel.library.frozen_layers import FrozenLayers
from research.parallel.library.trees import LAYERS, Nesting, abstract_value
from research.parallel.library.user_loss import Arguments, Others, UserLoss
from research.parallel.microbatches.phases import Plan
from research.parallel.microbatches.planning import NoPlan, Request, plan_for
from research.parallel.pipelines.layer_scan import LayerScan
from research.parallel.pipelines.parts import ModelLayers
from research.parallel.pipelines.pipeline import Batch
from research.parallel.pipelines.stages import Stages
from research.parallel.rewrites.order import RewriteSettings, types_of_weights
from research.parallel.spmd.fsdp import placed_like, whole_parameters
from research.parallel.spmd.layout import constrain_only, fsdp_axes, num_parts
from research.parallel.spmd.mesh import platform

NO_BUFFERS = ()
"""The passes also serve runs, whose models have buffers. A user's state is among the `others`."""


class Outcome(NamedTuple):
    """The result of a function, and the gradient of each weight (empty after a forward pass)."""

    result: Tree
    gradients: list[jax.Array]


@dataclass(frozen=True)
class ShardedLoss:
    """A user's loss on a mesh."""

    loss: UserLoss
    stored: list[jax.ShapeDtypeStruct]
    """The shapes and shardings of the weights."""
    nesting: Nesting
    """The place of each weight in the nested dict that a step takes."""
    layers: ModelLayers | None
    """The repeated layers, if they run in a scan or on stages."""
    frozen_layers: Callable[[Others], FrozenLayers]
    """Finds the frozen weights of the layers, such as the base of LoRA, in a call."""
    division: Division
    """The number of microbatches, the stage of ZeRO, and the shardings of the gradients. `_sum`
    sets its `by_device`, which depends on the plan."""
    stages: Stages | None
    rewrites: RewriteSettings
    remat: str | None
    notes: list[Note]
    """The patterns that the rewrites have replaced or left, in all traces."""
    independent_examples: bool | None
    """Whether the user accepts that each microbatch computes layers alone that may mix examples."""
    usual_rows: int
    """The size of the batch for which the microbatches were stated or chosen."""
    keeps_results: bool
    """Whether a trace gets microbatches only if they have the results of the whole batch,
    whatever the user accepts."""
    on_whole_batch: Callable[[], None]
    """Called by a traced gradient that drops its microbatches, and with them any pipeline."""
    fallback: "ShardedLoss | None" = None
    """The same loss cut at equal blocks, for a trace in which stages cannot run unequal pieces."""

    def __call__(
        self, backward: bool, weights: list[jax.Array], batch: Tree, others: Others
    ) -> Outcome:
        """Returns (loss, aux), and after a `backward` pass the gradients of the `weights`.

        The `weights` are the flat list of the user's trained arrays. The `others` are the further
        arguments of the loss, such as a key, a state or frozen weights.
        """
        batch = jax.tree.map(sharded_as_batch, batch)
        others = others._replace(rest_of_batch=jax.tree.map(_by_rows, others.rest_of_batch))
        arguments = Arguments(placed_like(weights, self.stored), batch, others)
        divided = replace(self, division=self._division_for(arguments))
        return divided._for_batch(arguments.rows)._run(arguments, backward)

    def _for_batch(self, rows: int) -> "ShardedLoss":
        """Returns the loss with microbatches that divide these `rows`, and fit the usual memory.

        Four devices and four microbatches of 2048 examples have 128 on a device at a time:

            1000 examples    2 microbatches, in which each device has 125
            1001 examples    11 microbatches of 91, all of which each device may have to hold
        """
        devices = num_parts("batch")
        usual = self.division.microbatches
        if rows % (devices * usual) == 0 or usual == 1:
            return self
        on_device = max(self.usual_rows // (devices * usual), 1)
        share = rows if rows % devices else rows // devices
        count = next(count for count in divisors(share) if share // count <= on_device)
        division = replace(self.division, microbatches=count)
        # A schedule is made for one number of microbatches.
        return replace(self, division=division, stages=None, keeps_results=True)

    def _division_for(self, arguments: Arguments) -> Division:
        """Returns the division for the dtypes of a call, which may differ from the example's.

        Stages 1 and 2 of ZeRO gather a weight with 16 bits if the loss would round it anyway.
        """
        own = jax.eval_shape(self.nesting.stacked, jax.tree.map(abstract_value, arguments.weights))
        division = self.division.in_dtypes_of(own)
        if division.zero == 3:
            return division
        dtypes = self._dtypes_in_use(arguments)

        def sent(shard: Tree, stored: Tree, dtype: jnp.dtype) -> jax.ShapeDtypeStruct:
            return shard.update(dtype=dtype) if fsdp_axes(stored) else shard

        return replace(division, sent=jax.tree.map(sent, division.sent, division.stored, dtypes))

    def _dtypes_in_use(self, arguments: Arguments) -> Tree:
        """Returns the dtypes in which the loss reads the stacked weights."""
        shapes = jax.tree.map(abstract_value, arguments)
        in_use = types_of_weights(self.rewrites, self.loss, *shapes)
        by_path = dict(zip(self.nesting.paths, in_use, strict=True))
        own = jax.eval_shape(self.nesting.stacked, shapes.weights)
        return self.nesting.stack.common_dtypes(by_path, own)

    def _run(self, arguments: Arguments, backward: bool) -> Outcome:
        if self.division.microbatches == 1:
            return self._at_once(arguments, backward)
        request = self._request(arguments)
        plan = plan_for(request)
        may_mix = self.keeps_results
        needs_statement = False
        if isinstance(plan, Plan) and plan.alone_from is not None:
            needs_statement = not (self.keeps_results or self.independent_examples)
            if self.keeps_results or needs_statement:
                may_mix = True
                plan = NoPlan(plan.alone_from)
        if isinstance(plan, Plan):
            return self._in_parts(request, plan, arguments, backward)

        warn_of_whole_batch(plan, may_mix, self.stages is not None, needs_statement)
        if backward:
            self.on_whole_batch()
        undivided = replace(self, stages=None, division=replace(self.division, microbatches=1))
        return undivided._at_once(arguments, backward)

    def changed(self, attempt: Attempt) -> "ShardedLoss":
        """Returns the same loss with another policy of remat, and another number of parts."""
        layers = self.layers and replace(self.layers, scan=LayerScan(attempt.remat or "auto"))
        division = replace(self.division, microbatches=attempt.microbatches)
        fallback = self.fallback and self.fallback.changed(attempt)
        return replace(
            self, layers=layers, remat=attempt.remat, division=division, fallback=fallback
        )

    def _at_once(self, arguments: Arguments, backward: bool) -> Outcome:
        """Runs the loss as it is written, as a sum over one part."""

        def of_batch(weights: list[jax.Array], part: Batch, others: Others) -> tuple[Tree, Tree]:
            loss, aux = self.loss(weights, part["examples"], others)
            # A scan would give a metric a cotangent of 0, and its derivative may be infinite.
            aux = jax.lax.stop_gradient(aux)
            return loss, (loss, aux)  # the one term, and the report

        examples = arguments.batch
        if arguments.rows % num_parts("batch"):
            examples = jax.tree.map(lambda x: constrain_only(x, {0: "batch"}, pads=True), examples)
        frozen = self.frozen_layers(arguments.others)
        # Without a plan, nothing proves that the examples do not mix.
        model = self._summed_function(of_batch, frozen, is_separable=False)
        batch = with_row_numbers(examples, arguments.rows)
        return self._sum(model, arguments.weights, batch, backward, is_separable=False)

    def of_example(self, weights: list[jax.Array], batch: Tree, others: Others) -> Outcome:
        """Returns the outcome for a `batch` that no axis splits, with weights that are whole."""
        frozen = self.frozen_layers(others)
        has_scan = self.layers is not None and self.stages is None and not frozen.stored
        nesting = self.nesting if has_scan else Nesting.of(None, len(weights))

        def function(weights: Weights, batch: Batch, buffers: Tree) -> Tree:
            loss, aux = self.loss(nesting.flattened(weights.trained), batch, others)
            return (loss, (loss, jax.lax.stop_gradient(aux))), buffers

        parameters = nesting.stacked(weights)
        model = SummedFunction(
            function,
            self.rewrites,
            frozen={},
            notes=self.notes,
            closed_over=frozen.weights,
            remat=self.remat,
        )
        if self.layers is not None and has_scan:
            # The `vmap` stores the stacks' gradients for each example, so they keep their 16 bits.
            layers = replace(self.layers, are_rounded=True)
            shards = self.division.in_dtypes_of(parameters).shards
            model = replace(model, layers=layers, shards=Weights(shards, {}))
            stacks, shared = split_at(parameters, LAYERS)
            dtypes, _ = split_at(self._dtypes_in_use(Arguments(weights, batch, others)), LAYERS)
            parameters = join_at(jax.tree.map(jnp.astype, stacks, dtypes), shared, LAYERS)
        with whole_parameters():
            stacked, (result, _) = batch_gradient(model.objective, parameters, NO_BUFFERS, batch)
        return Outcome(result, _as_list(nesting, stacked, weights))

    def _request(self, arguments: Arguments) -> Request:
        """Returns the question to `plan_for`. Its `blocks` number the weights of the layers."""
        paths = enumerate(self.nesting.paths)
        return Request(
            self.loss,
            shapes=jax.tree.map(abstract_value, arguments),
            microbatches=self.division.microbatches,
            devices=num_parts("batch"),
            blocks=frozenset(number for number, path in paths if is_below(path, LAYERS)),
        )

    def _in_parts(
        self, request: Request, plan: Plan, arguments: Arguments, backward: bool
    ) -> Outcome:
        """Runs the loss before, in and after the microbatches, as the `plan` divides it."""
        is_separable = plan.alone_from is None  # no layer mixes the examples of a microbatch
        if arguments.rows % request.devices:  # a device then has no examples of its own
            is_separable = False
        if (
            self.fallback
            and self.stages
            and not self.stages.schedule_of_pieces(by_device=is_separable, backward=True)
        ):
            return self.fallback(backward, *arguments)
        frozen = self.frozen_layers(arguments.others)

        def add_up(of_part: OfPart, batch: Batch, backward: bool) -> Outcome:
            model = self._summed_function(of_part, frozen, is_separable)
            return self._sum(model, arguments.weights, batch, backward, is_separable)

        planned = PlannedLoss(request, plan, arguments, add_up, self.notes)
        if not backward:
            return Outcome(planned.result(), [])
        result, through_parts, direct = planned.result_and_gradients()
        return Outcome(result, jax.tree.map(jnp.add, through_parts, direct))

    def _summed_function(
        self, of_part: OfPart, frozen: FrozenLayers, is_separable: bool
    ) -> SummedFunction:
        """Returns `of_part` as the function that a step rewrites and cuts. See `_sum` for
        `is_separable`."""

        def function(weights: Weights, part: Batch, buffers: Tree) -> Tree:
            trained = self.nesting.flattened(weights.trained)
            return of_part(trained, part, frozen.others_with(weights.frozen)), buffers

        layers = self.layers
        if layers is not None and is_separable:
            layers = replace(layers, own_examples=examples_of_stage)
        return SummedFunction(
            function,
            self.rewrites,
            frozen=placed_like(frozen.stacked(), frozen.stored),
            layers=layers,
            shards=Weights(self.division.shards, frozen.stored),
            notes=self.notes,
            closed_over=frozen.weights,
            remat=self.remat,
        )

    def _sum(
        self,
        model: SummedFunction,
        weights: list[jax.Array],
        batch: Batch,
        backward: bool,
        is_separable: bool,
    ) -> Outcome:
        """Returns the sum of the reports over the parts, and the gradient of the sum of the terms.

        `is_separable` says that any group of examples may run by itself. Devices along `data` then
        add up their own gradients before one all-reduce, and stages share the work of the LM head.
        """
        parameters = placed_like(self.nesting.stacked(weights), self.division.stored)
        division = replace(self.division, by_device=is_separable)
        on_stages = None
        if self.stages is not None:
            on_stages = partial(
                model.on_stages, self.stages, by_device=is_separable, backward=backward
            )
        elif model.layers is not None and division.zero < 3 and is_separable:
            # Gradients leave a device only as float32 sums, so a pass needs no wide stacks.
            model = replace(model, layers=replace(model.layers, are_rounded=True))
            division = replace(division, scanned=LAYERS)
        if not backward:
            return Outcome(summed_forward(model, on_stages, division, parameters, batch), [])

        summed = summed_gradient(
            model.objective, on_stages, division, parameters, NO_BUFFERS, batch
        )
        stacked = placed_like(summed.gradients, division.shards)
        return Outcome(summed.report, _as_list(self.nesting, stacked, weights))


def _by_rows(array: jax.Array) -> jax.Array:
    """Splits a further set of examples, such as the boundary points of a physics-informed loss."""
    return sharded_as_batch(array) if array.ndim > 1 else array


def _as_list(nesting: Nesting, stacked: Tree, weights: list[jax.Array]) -> list[jax.Array]:
    """Returns `stacked` gradients in the user's form: a flat list, in the `weights`' dtypes."""
    # An unknown index into a stack that `stage` splits would all-gather the stack.
    has_stages = jax.sharding.get_abstract_mesh().shape.get("stage", 1) > 1
    unstack = unstack_by_index if platform() == "cpu" and not has_stages else unstack_arrays
    gradients = nesting.flattened(nesting.stack.listed(stacked, unstack))
    pairs = zip(gradients, weights, strict=True)
    return [gradient.astype(weight.dtype) for gradient, weight in pairs]
