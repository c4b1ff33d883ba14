"""The gradient of any loss of a whole batch, from its microbatches.

`microbatches/` has divided the loss. A *part* is a microbatch, or the examples of it that one
device or one stage computes:

    loss = sum(errors(weights, batch) * mask) / sum(mask)

    count = sum(mask)                                          before the parts
    total = Σ sum(errors(weights, part) * mask of the part)    in the parts
    loss  = total / count                                      after them

The gradient of the loss is then that of Σ total of a part · ∂loss/∂total. The last factor is the
cotangent. It is known in advance here, since the loss is linear in the total. Otherwise, as for a
contrastive loss, it takes a first forward pass.
"""

from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import NamedTuple

import jax
import jax.numpy as jnp
from jax.extend.core import JaxprEqn

from research.base import Tree
from research.base.spelling import setting
from research.hosts.group.log import warn_of_cost
from research.parallel.compiling.excess_traffic import SMALL_STEP
from research.parallel.gradients.batch_sums import BatchSums, ForParts
from research.parallel.gradients.step import add_notes
from research.parallel.jaxprs.rewriting import Note, place_of
from research.parallel.kernels.embedding_lookup import OWN_MODULE
from research.parallel.microbatches.phases import Plan, work_of_step
from research.parallel.microbatches.planning import Request
from research.parallel.pipelines.pipeline import Batch, Own, on_current_mesh
from research.parallel.spmd.layout import constrain, constrain_only, is_split

ALONE = "each microbatch computes what may mix examples as if it were the batch"
"""The note of a loss whose layers mix examples, as BatchNorm does."""

SECOND_PASS = (
    "the network runs forward twice, because the loss is not linear in what the microbatches return"
)

OfPart = Callable[[Tree, Batch, Tree], tuple[Tree, Tree]]
"""`of_part(weights, part, others)` returns the terms to differentiate, and a report. Both are
summed over the parts. A part has its `examples`, and the numbers of their `rows` in the batch."""

AddUp = Callable[[OfPart, Batch, bool], tuple[Tree, Tree]]
"""`add_up(of_part, batch, backward)` returns the sum of the reports over the parts, and after a
`backward` pass the gradient of the terms."""


class Differentiated(NamedTuple):
    """The result of a loss, and the two terms of its gradient."""

    result: Tree
    through_parts: Tree
    """The gradient of the parts, in the form in which `AddUp` returns it."""
    direct: Tree
    """The gradient of the code after the parts, such as weight decay, shaped like the weights
    that the loss takes (None: there is no such code)."""


class PlannedLoss:
    """Runs a loss before, in and after the microbatches, as its `plan` divides it."""

    def __init__(
        self,
        request: Request,
        plan: Plan,
        arguments: tuple[Tree, Tree, Tree],
        add_up: AddUp,
        notes: list[Note],
    ):
        """The `arguments` are the weights, the batch and all others. It adds to the `notes`."""
        self._sums = BatchSums(request, plan)
        self._num_rows = plan.count
        self._is_large = sum(map(work_of_step, plan.parts.steps)) >= SMALL_STEP
        self._arguments = arguments
        self._add_up = add_up
        self._notes = notes
        self._given = self._sums.given(*arguments)  # what the parts read of all before them
        if plan.alone_from is not None:
            add_notes(notes, [Note(ALONE, _place(plan.alone_from), is_replaced=False)])
        add_notes(notes, self._sums.notes())

    def result(self) -> Tree:
        """Returns (loss, aux)."""
        totals, _ = self._over_parts(self._sums.no_cotangents(), backward=False)
        return self._sums.finish(*self._arguments, totals)

    def result_and_gradients(self) -> Differentiated:
        sums = self._sums
        if sums.is_linear():
            totals = sums.zeros()  # the cotangents are the same for any totals
        else:
            add_notes(self._notes, [Note(SECOND_PASS, sums.place_of_loss, is_replaced=False)])
            if self._is_large:
                warn_of_cost(
                    f"{sums.place_of_loss or 'an unknown line'}: {SECOND_PASS}: if the whole "
                    f"batch fits, use {setting('optimizer.microbatches', 1)} and no stages"
                )
            totals, _ = self._over_parts(sums.no_cotangents(), backward=False)
        cotangents = sums.cotangents(self._arguments, totals)
        totals, through_parts = self._over_parts(cotangents, backward=True)
        result, direct = jax.value_and_grad(sums.finish, has_aux=True)(*self._arguments, totals)
        return Differentiated(result, through_parts, direct)

    def _over_parts(self, cotangents: ForParts, backward: bool) -> tuple[list[jax.Array], Tree]:
        """Returns the totals of the parts, and the gradient of totals · `cotangents`."""
        # The arrays `by_row`, such as the inputs and the mask, take the place of the user's batch,
        # so each part gets its own rows. It closes over the rest, such as the count.
        by_row = jax.tree.map(sharded_as_batch, (self._given.by_row, cotangents.by_row))
        batch = with_row_numbers(by_row, self._num_rows)
        report, gradients = self._add_up(partial(self._of_part, cotangents), batch, backward)
        return jax.tree.leaves(report), gradients

    def _of_part(
        self, cotangents: ForParts, weights: Tree, part: Batch, others: Tree
    ) -> tuple[Tree, Tree]:
        examples: Tree = part["examples"]  # its rows of the arrays `by_row`
        given_rows, cotangent_rows = examples
        # This scope marks the user's code, whose lookups `whole_tables` may rewrite.
        with jax.named_scope(OWN_MODULE):
            others = jax.tree.map(on_current_mesh, others)
            inputs = self._sums.inputs(weights, others, replace(self._given, by_row=given_rows))
            cotangents = replace(cotangents, by_row=cotangent_rows)
            return self._sums.of_part(inputs, cotangents, part["rows"])


def with_row_numbers(examples: Tree, num_rows: int) -> Batch:
    """Returns a batch whose parts know their rows, as they must to draw their random numbers."""
    return {"examples": examples, "rows": constrain(jnp.arange(num_rows), "batch")}


def examples_of_stage(part: Batch, select: Own) -> Batch | None:
    """Returns a stage's share of a microbatch, for the work after the last layer.

    Returns None if the shares would be unequal, because `select` would then add padding.
    """
    num_stages = jax.sharding.get_abstract_mesh().shape["stage"]
    if len(part["rows"]) % num_stages:
        return None
    return jax.tree.map(select, part)


def sharded_as_batch(array: jax.Array) -> jax.Array:
    """Returns `array`, whose examples the mesh splits. Its tokens follow the matmuls that read
    them, whose constraints come from `rewrites/locality/local_examples.py`."""
    if is_split("sequence"):
        return constrain_only(array, {0: "batch"})
    return constrain(array, "batch", *[None] * (array.ndim - 1))


def _place(equation: JaxprEqn) -> str:
    return place_of(equation) or "an unknown line"
