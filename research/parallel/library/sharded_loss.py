"""Turns any loss into a sum over parts of the batch, which `gradients/step.py` computes on a mesh.

A run's loss is a sum and a count already. A user's loss is divided by `microbatches/`. A *part* is
a microbatch, or the examples of it that one device or one stage computes:

    loss = sum(errors(weights, batch) * mask) / sum(mask)

    count = sum(mask)                                          before the parts
    total = Σ sum(errors(weights, part) * mask of the part)    in the parts
    loss  = total / count                                      after them

The gradient of the loss is then that of Σ total of a part · ∂loss/∂total. The last factor is the
cotangent. It is known in advance here, since the loss is linear in the total. Otherwise, as for a
contrastive loss, it takes a first forward pass.

`ShardedLoss` chooses between `_at_once` and `_in_parts`. Both state the work of a part as an
`OfPart`. `_summed_function` prepares that for `step.py`, and `_sum` runs it over the batch.
"""

from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial
from typing import NamedTuple

import jax
import jax.numpy as jnp
from jax.extend.core import JaxprEqn

from research.base import Tree
from research.hosts.group.log import warn_once
from research.parallel.gradients.accumulation import GradientFunction
from research.parallel.gradients.step import (
    Division,
    SummedFunction,
    Weights,
    add_notes,
    summed_gradient,
    summed_report,
)
from research.parallel.jaxprs.rewriting import Note, place_of
from research.parallel.kernels.embedding_lookup import OWN_MODULE
from research.parallel.layer_stacks.stacks import is_below
from research.parallel.library.batch_sums import BatchSums, ForParts
from research.parallel.library.frozen_layers import FrozenLayers
from research.parallel.library.trees import LAYERS, Nesting, abstract_value
from research.parallel.library.user_loss import Arguments, Others, UserLoss
from research.parallel.microbatches.phases import Plan
from research.parallel.microbatches.planning import Request, plan_for
from research.parallel.pipelines.parts import ModelLayers
from research.parallel.pipelines.pipeline import Batch, Own, on_current_mesh
from research.parallel.pipelines.stages import Stages
from research.parallel.rewrites.order import RewriteSettings
from research.parallel.spmd.fsdp import placed_like
from research.parallel.spmd.layout import constrain, num_parts

ALONE = "each microbatch computes what may mix examples as if it were the batch"
"""The note of a loss whose layers mix examples, as BatchNorm does."""

SECOND_PASS = (
    "the network runs forward twice, because the loss is not linear in what the microbatches return"
)

OfPart = Callable[[list[jax.Array], Batch, Others], tuple[Tree, Tree]]
"""`of_part(weights, part, others)` returns the terms to differentiate, and a report. Both are
summed over the parts. A part has its `examples`, and the numbers of their `rows` in the batch."""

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
    """The user's statement about operations that may mix examples. Inside the network, each
    microbatch computes them alone: with a warning for None, and silently for True. False also
    divides those after the network, such as a contrastive loss."""

    def __call__(
        self, backward: bool, weights: list[jax.Array], batch: Tree, others: Others
    ) -> Outcome:
        """Returns (loss, aux), and after a `backward` pass the gradients of the `weights`.

        The `weights` are the flat list of the user's trained arrays. The `others` are the further
        arguments of the loss, such as a key, a state or frozen weights.
        """
        batch = jax.tree.map(_sharded_as_batch, batch)
        arguments = Arguments(placed_like(weights, self.stored), batch, others)
        if self.division.microbatches == 1:
            return self._at_once(arguments, backward)
        request = self._request(arguments)
        plan = plan_for(request)
        if isinstance(plan, Plan):
            return self._in_parts(request, plan, arguments, backward)

        # `plan_for` has found no proof that any matmul may run in parts. That costs memory, but
        # never changes a result. There is no cause if the loss has no network at all.
        if plan.cause is not None:
            warn_once(
                f"{_place(plan.cause)}: microbatches cannot divide the network from here on, so "
                "the whole batch runs at once, with the same results but all its memory: compute "
                "the examples side by side, with `jax.vmap`, and take their number from the batch"
            )
        undivided = replace(self, stages=None, division=replace(self.division, microbatches=1))
        return undivided._at_once(arguments, backward)

    def _at_once(self, arguments: Arguments, backward: bool) -> Outcome:
        """Runs the loss as it is written, as a sum over one part."""

        def of_batch(weights: list[jax.Array], part: Batch, others: Others) -> tuple[Tree, Tree]:
            loss, aux = self.loss(weights, part["examples"], others)
            return loss, (loss, aux)  # the one term, and the report

        num_rows = len(jax.tree.leaves(arguments.batch)[0])
        frozen = self.frozen_layers(arguments.others)
        # Without a plan, nothing proves that the examples do not mix.
        model = self._summed_function(of_batch, frozen, is_separable=False)
        batch = _with_row_numbers(arguments.batch, num_rows)
        return self._sum(model, arguments.weights, batch, backward, is_separable=False)

    def _request(self, arguments: Arguments) -> Request:
        """Returns the question to `plan_for`. Its `blocks` number the weights of the layers."""
        paths = enumerate(self.nesting.paths)
        return Request(
            self.loss,
            shapes=jax.tree.map(abstract_value, arguments),
            microbatches=self.division.microbatches,
            devices=num_parts("batch"),
            blocks=frozenset(number for number, path in paths if is_below(path, LAYERS)),
            mixes_alone=self.independent_examples is False,
        )

    def _in_parts(
        self, request: Request, plan: Plan, arguments: Arguments, backward: bool
    ) -> Outcome:
        """Runs the loss before, in and after the microbatches, as the `plan` divides it."""
        if plan.alone_from is not None:
            self._tell_of_mixing(plan.alone_from)
        sums = BatchSums(request, plan, has_stages=self.stages is not None)
        add_notes(self.notes, sums.notes())
        given = sums.given(*arguments)  # what the parts read of all that runs before them
        frozen = self.frozen_layers(arguments.others)
        is_separable = plan.alone_from is None  # no layer mixes the examples of a microbatch

        def over_parts(cotangents: ForParts, backward: bool) -> Outcome:
            """Returns the totals of the parts, and the gradient of totals · `cotangents`."""

            def of_part(weights: list[jax.Array], part: Batch, others: Others) -> tuple[Tree, Tree]:
                examples: Tree = part["examples"]  # its rows of `by_row` below
                given_rows, cotangent_rows = examples
                # This scope marks the user's code, whose lookups `whole_tables` may rewrite.
                with jax.named_scope(OWN_MODULE):
                    return sums.of_part(
                        weights,
                        jax.tree.map(on_current_mesh, others),
                        replace(given, by_row=given_rows),
                        replace(cotangents, by_row=cotangent_rows),
                        part["rows"],
                    )

            # The arrays `by_row`, such as the inputs and the mask, take the place of the user's
            # batch, so each part gets its own rows. It closes over the rest, such as the count.
            by_row = jax.tree.map(_sharded_as_batch, (given.by_row, cotangents.by_row))
            model = self._summed_function(of_part, frozen, is_separable)
            batch = _with_row_numbers(by_row, plan.count)
            report, gradients = self._sum(model, arguments.weights, batch, backward, is_separable)
            return Outcome(jax.tree.leaves(report), gradients)

        if backward and sums.is_linear():
            totals = sums.zeros()  # the cotangents are the same for any totals
        else:  # the totals are the result, or the cotangents need them, as for a contrastive loss
            if backward:
                add_notes(self.notes, [Note(SECOND_PASS, sums.place_of_loss, is_replaced=False)])
            totals = over_parts(sums.no_cotangents(), backward=False).result
        if not backward:
            return Outcome(sums.finish(*arguments, totals), [])
        totals, through_parts = over_parts(sums.cotangents(arguments, totals), backward=True)

        # The code after the parts may read weights too, as weight decay does. This gradient is by
        # the weights, which are the first of the `arguments`, at fixed totals.
        result, direct = jax.value_and_grad(sums.finish, has_aux=True)(*arguments, totals)
        return Outcome(result, jax.tree.map(jnp.add, through_parts, direct))

    def _tell_of_mixing(self, equation: JaxprEqn) -> None:
        """Notes that results depend on the microbatches. Warns unless the user has chosen that."""
        if self.independent_examples is None:
            warn_once(
                f"{_place(equation)}: the loss may mix examples here, inside of the "
                "network, so each microbatch computes the layers from here on as if it were the "
                "batch: independent_examples=True keeps these results without this warning"
            )
        add_notes(self.notes, [Note(ALONE, _place(equation), is_replaced=False)])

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
            layers = replace(layers, own_examples=_examples_of_stage)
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
        division = replace(self.division, by_device=is_separable)
        parameters = placed_like(self.nesting.stacked(weights), division.stored)
        on_stages = None
        if self.stages is not None:
            on_stages = partial(
                model.on_stages, self.stages, by_device=is_separable, backward=backward
            )
        if not backward:
            return Outcome(_forward(model, on_stages, division, parameters, batch), [])

        summed = summed_gradient(
            model.objective, on_stages, division, parameters, NO_BUFFERS, batch
        )
        # Back to the user's form: stacks -> a dict with each layer -> the flat list of the weights
        stacked = placed_like(summed.gradients, division.shards)
        gradients = self.nesting.flattened(self.nesting.stack.listed(stacked))
        pairs = zip(gradients, weights, strict=True)
        return Outcome(summed.report, [gradient.astype(weight.dtype) for gradient, weight in pairs])


def _forward(
    model: SummedFunction,
    on_stages: GradientFunction | None,
    division: Division,
    parameters: Tree,
    batch: Batch,
) -> Tree:
    """Returns the sum of the reports, without a backward pass."""
    parameters = division.gathered(parameters)
    if on_stages is not None:
        _, (report, _) = on_stages(parameters, NO_BUFFERS, batch)
        return report
    return summed_report(
        partial(model.report, parameters, NO_BUFFERS), batch, division.microbatches
    )


def _with_row_numbers(examples: Tree, num_rows: int) -> Batch:
    """Returns a batch whose parts know their rows, as they must to draw their random numbers."""
    return {"examples": examples, "rows": constrain(jnp.arange(num_rows), "batch")}


def _examples_of_stage(part: Batch, select: Own) -> Batch | None:
    """Returns a stage's share of a microbatch, for the work after the last layer.

    Returns None if the shares would be unequal, because `select` would then add padding.
    """
    num_stages = jax.sharding.get_abstract_mesh().shape["stage"]
    if len(part["rows"]) % num_stages:
        return None
    return jax.tree.map(select, part)


def has_sequence(array: jax.Array) -> bool:
    """Returns whether the mesh axis `context` splits axis 1 of an array of the batch.

    This is a guess from the shape: [examples, tokens] or [examples, tokens, features].
    """
    parts = num_parts("sequence")
    return parts > 1 and array.ndim in (2, 3) and array.shape[1] % parts == 0


def _sharded_as_batch(array: jax.Array) -> jax.Array:
    """Returns `array`, whose examples the mesh splits, and also its tokens if it `has_sequence`."""
    if has_sequence(array):
        return constrain(array, "batch", "sequence", *[None] * (array.ndim - 2))
    return constrain(array, "batch", *[None] * (array.ndim - 1))


def _place(equation: JaxprEqn) -> str:
    return place_of(equation) or "an unknown line"
