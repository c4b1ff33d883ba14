"""Runs the microbatches of a loss without most of their padding.

    real tokens of 256     40  256   20   31   60   17  100   25
    sorted                256  100 | 60   40 | 31   25 | 20   17
    computed                   256 |      64 |      32 |      32

The lengths are static, and each microbatch takes the branch of the shortest one that holds all its
examples. The devices share each microbatch, so they have equal work and take the same branch.

Padding inside of a window may get other values than in the whole example. If one of them is
infinite, its product with 0 is NaN. So a batch whose results have a NaN runs again, uncut.
"""

from collections.abc import Callable
from dataclasses import replace
from functools import partial, reduce
from typing import NamedTuple

import jax
import jax.numpy as jnp
from jax.extend.core import jaxpr_as_fun
from jax.sharding import AbstractMesh

from research.base import Tree
from research.base.configuration import divisors
from research.parallel.dimensions.execution import Arrays
from research.parallel.gradients.accumulation import BRANCH
from research.parallel.gradients.batch_sums import ForParts
from research.parallel.gradients.planned import AddUp, PlannedLoss, sharded_as_batch
from research.parallel.jaxprs.rewriting import Note
from research.parallel.jaxprs.tracing import make_jaxpr
from research.parallel.microbatches.phases import Plan
from research.parallel.microbatches.planning import Request
from research.parallel.padding.examples import Example
from research.parallel.pipelines.pipeline import Batch, map_rows, sums_and_rows, with_rows
from research.parallel.spmd.layout import constrain, from_microbatches, into_microbatches
from research.parallel.spmd.mesh import platform

MOST_MICROBATCHES = 16
FEWEST_TOKENS_ON_CPUS = 1024
FEWEST_TOKENS = 16384
"""Number of tokens, with their padding, that a device needs in a microbatch. Each one reads all
weights and adds up their gradients, which must take less time than its matmuls."""


def microbatches_for(rows: int, length: int, stated: int) -> int:
    """Returns the number of microbatches for a device with so many `rows` of this `length`."""
    fewest = FEWEST_TOKENS_ON_CPUS if platform() == "cpu" else FEWEST_TOKENS
    most = min(MOST_MICROBATCHES, rows * length // fewest)
    return max([stated, *(count for count in divisors(rows) if count <= most)])


class Schedule(NamedTuple):
    """The order and the windows of a batch. Row i goes to microbatch i mod m, as always."""

    rows: jax.Array
    """The number of the example in each row."""
    branches: jax.Array
    """The number of the cut of each row, which is the same in a whole microbatch."""
    last_margins: jax.Array


class ShortenedLoss(PlannedLoss):
    """A planned loss whose parts run on windows of their tokens."""

    def __init__(
        self,
        request: Request,
        plan: Plan,
        arguments: tuple[Tree, Tree, Tree],
        add_up: AddUp,
        notes: list[Note],
        example: Example,
        cuts_start: bool,
    ):
        """Unless it `cuts_start`, all windows begin at token 0, and so share their causal mask."""
        super().__init__(request, plan, arguments, add_up, notes)
        self._is_large = False  # the user has not chosen these microbatches
        self._plan = plan
        self._microbatches = request.microbatches
        self._examples: dict[AbstractMesh, Example | None] = {}
        self._examples[jax.sharding.get_abstract_mesh()] = example
        self._cuts = jnp.array(example.cuts)
        self._example = example
        self._cuts_start = cuts_start
        self._margins = self._margins_of_batch()

    def saved_shares(self) -> jax.Array:
        """Returns the shares of the tokens that it saves at the ends, and at both sides."""
        branches = jnp.stack([self._schedule(cuts_start).branches for cuts_start in (False, True)])
        return self._cuts[branches].mean(1) / self._example.length

    def _margins_of_batch(self) -> jax.Array:
        """Returns how many first and how many last tokens of each example reach no result."""
        weights, _, others = self._arguments

        def of_example(by_row: Tree, rows: jax.Array) -> jax.Array:
            inputs = self._sums.inputs(weights, others, replace(self._given, by_row=by_row))
            margins = self._example.margins(self._sums.parts_here(), inputs, rows)
            # Plain JAX would spread a NaN in the padding, even through a mask.
            return jnp.where(_has_nan(by_row), 0, margins)

        batch = self._given.by_row, jnp.arange(self._num_rows)
        parts = jax.tree.map(
            lambda rows: into_microbatches(sharded_as_batch(rows)[:, None], self._microbatches),
            batch,
        )
        margins = jax.lax.map(lambda part: jax.vmap(of_example)(*part), parts)
        return constrain(from_microbatches(margins), None, None)

    def _schedule(self, cuts_start: bool) -> Schedule:
        first, last = self._margins.T
        unused = first + last if cuts_start else last
        order = jnp.argsort(unused).reshape(self._microbatches, -1)
        least = unused[order[:, :1]]
        branches = (least >= self._cuts[1:]).sum(1, keepdims=True)
        rows = from_microbatches(order)
        return Schedule(
            rows, from_microbatches(jnp.broadcast_to(branches, order.shape)), last[rows]
        )

    def _over_parts(self, cotangents: ForParts, backward: bool) -> tuple[list[jax.Array], Tree]:
        schedule = self._schedule(self._cuts_start)
        by_row = self._given.by_row, cotangents.by_row
        examples = jax.tree.map(lambda rows: rows[schedule.rows], by_row)
        branches = [partial(self._of_windows, cotangents, cut) for cut in self._example.cuts]

        def add_up(may_cut: jax.Array) -> tuple[Tree, Tree]:
            batch = {
                "examples": examples,
                "rows": schedule.rows,
                "last_margins": schedule.last_margins,
                BRANCH: jnp.where(may_cut, schedule.branches, 0),
            }
            return self._add_up(branches, jax.tree.map(sharded_as_batch, batch), backward)

        report, gradients = _again_after_nan(add_up)
        places = jnp.argsort(schedule.rows)
        return jax.tree.leaves(map_rows(lambda rows: rows[places], report)), gradients

    def _of_windows(
        self, cotangents: ForParts, cut: int, weights: Tree, part: Batch, others: Tree
    ) -> tuple[Tree, Tree]:
        """Is the `OfPart` that leaves out `cut` tokens of each example."""
        if cut == 0:
            return self._of_part(cotangents, weights, part, others)
        mesh = jax.sharding.get_abstract_mesh()
        if mesh not in self._examples:  # inside of a `shard_map` over the devices
            self._examples[mesh] = Example.of(self._plan)
        example = self._examples[mesh]
        assert example is not None

        def of_example(part: Batch) -> tuple[Tree, Tree]:
            start = jnp.maximum(cut - part["last_margins"][0], 0) if self._cuts_start else None

            def run(inputs: Arrays) -> Arrays:
                return example.run(self._sums.parts_here(), inputs, part["rows"], cut, start)

            return self._of_part(cotangents, weights, part, others, run)

        terms, report = jax.vmap(of_example)(jax.tree.map(lambda rows: rows[:, None], part))
        sums, rows = sums_and_rows(report)
        terms, sums = jax.tree.map(lambda each: each.sum(0, dtype=each.dtype), (terms, sums))
        return terms, with_rows(sums, [each[:, 0] for each in rows])


def _has_nan(arrays: Tree) -> jax.Array:
    floats = [x for x in jax.tree.leaves(arrays) if jnp.issubdtype(x.dtype, jnp.inexact)]
    return reduce(jnp.logical_or, [jnp.isnan(x).any() for x in floats], jnp.array(False))


def _again_after_nan(function: Callable[[jax.Array], Tree]) -> Tree:
    """Returns `function(True)`, or `function(False)` if that has a NaN. It is compiled once."""
    program, shapes = make_jaxpr(function, return_shape=True)(jnp.array(True))
    zeros, structure = jax.tree.flatten(jax.tree.map(jnp.zeros_like, shapes))

    def goes_on(state: tuple[jax.Array, Arrays]) -> jax.Array:
        turn, results = state
        return (turn == 0) | ((turn == 1) & _has_nan(results))

    def compute(state: tuple[jax.Array, Arrays]) -> tuple[jax.Array, Arrays]:
        turn, _ = state
        return turn + 1, jaxpr_as_fun(program)(turn == 0)

    _, results = jax.lax.while_loop(goes_on, compute, (jnp.int32(0), zeros))
    return jax.tree.unflatten(structure, results)
