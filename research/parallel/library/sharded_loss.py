"""The transformations of a user's loss, in their order. `learner/` applies them for runs.

divide     before the microbatches | in them | after them              microbatches/
gather     stages 1 and 2 of ZeRO get whole parameters                 fsdp.py
rewrite    precision and kernels                                       rewrites/
cut        before the layers | a layer | after them                    pipelines/cutting.py
run        the layers in a scan with remat, or on stages               pipelines/parts.py
add up     the gradients of microbatches and devices                   gradient.py
guard      operations that XLA cannot partition                        `partitionable`
compile    XLA's options, and the check for deadlocks                  checked_programs.py

`ShardedLoss` does the first one. It turns any loss into a sum over parts of the batch:

    loss = sum(errors(weights, batch) * mask) / sum(mask)

    count = sum(mask)                                          before the parts
    total = Σ sum(errors(weights, part) * mask of the part)    in the parts
    loss  = total / count                                      after them

The gradient of the loss is then that of Σ total of a part · ∂loss/∂total. The last factor is the
cotangent. `_Sum` computes such a sum and its gradient, with the steps from "gather" to "add up".
`sharded.py` puts the last two steps around it.
"""

from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial, wraps
from typing import NamedTuple

import jax
import jax.numpy as jnp
from jax.extend.core import JaxprEqn

from research.base import Tree
from research.hosts.group.log import warn_once
from research.parallel.analysis.repeated_layers import Repeated
from research.parallel.embedding_lookup import OWN_MODULE, whole_tables
from research.parallel.fsdp import gather_once, placed_like
from research.parallel.fused_attention import local_attention
from research.parallel.gradient import Division, summed_gradient
from research.parallel.layer_scan import LayerScan
from research.parallel.layout import constrain, into_microbatches, num_parts
from research.parallel.library.batch_sums import BatchSums, ForParts
from research.parallel.library.frozen_layers import FrozenLayers
from research.parallel.library.trees import Stacked, Stacks, abstract_value
from research.parallel.library.user_loss import Arguments, Others, UserLoss
from research.parallel.mesh import platform
from research.parallel.microbatches.phases import Plan
from research.parallel.microbatches.planning import Request, plan_for
from research.parallel.pipelines.parts import Layered, in_a_scan
from research.parallel.pipelines.pipeline import Batch, Own, on_current_mesh
from research.parallel.pipelines.stages import Stages
from research.parallel.rewrites.order import RewriteSettings, rewrites_for
from research.parallel.rewriting import Note, Rewrite, call_rewritten, place_of, with_rewrites
from research.parallel.side_effects import manual_callbacks

ALONE = "each microbatch computes what may mix examples as if it were the batch"
"""The note of a loss whose layers mix examples, as BatchNorm does."""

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
    stacks: Stacks
    """Which weights belong to the repeated layers."""
    further_lists: list[Repeated]
    """The lists of layers among the other weights."""
    frozen_layers: Callable[[Others], FrozenLayers]
    """Finds the frozen weights of the layers, such as the base of LoRA, in a call."""
    division: Division
    """The number of microbatches, the stage of ZeRO, and the shardings of the gradients."""
    scan: LayerScan
    """What the layers save for the backward pass."""
    stages: Stages | None
    rewrites: RewriteSettings
    notes: list[Note]
    """The patterns that the rewrites have replaced or left, in all traces."""
    independent_examples: bool | None
    """The user's statement about what no proof covers. See `research.shard`."""

    def __call__(
        self, backward: bool, weights: list[jax.Array], batch: Tree, others: Others
    ) -> Outcome:
        """Returns the loss and its further results, and after a `backward` pass its gradients."""
        batch = jax.tree.map(_as_batch, batch)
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
            return loss, (loss, aux)

        num_rows = len(jax.tree.leaves(arguments.batch)[0])
        frozen = self.frozen_layers(arguments.others)
        whole = _Sum(self, of_batch, frozen, is_separable=False)  # no proof: examples may mix
        return whole(arguments.weights, arguments.batch, num_rows, backward)

    def _request(self, arguments: Arguments) -> Request:
        layers = self.stacks.layers
        return Request(
            self.loss,
            shapes=jax.tree.map(abstract_value, arguments),
            microbatches=self.division.microbatches,
            devices=num_parts("batch"),
            blocks=frozenset(layers.leaves if layers else ()),
            mixes_alone=self.independent_examples is False,
        )

    def _in_parts(
        self, request: Request, plan: Plan, arguments: Arguments, backward: bool
    ) -> Outcome:
        """Runs the loss before, in and after the microbatches, as the `plan` divides it."""
        if plan.alone_from is not None:
            self._tell_of_mixing(plan.alone_from)
        sums = BatchSums(request, plan)
        self.add_notes(sums.notes())
        given = sums.given(*arguments)  # what the parts read of all that runs before them
        frozen = self.frozen_layers(arguments.others)

        def over_parts(cotangents: ForParts, backward: bool) -> Outcome:
            """Returns the totals of the parts, and the gradient of totals · `cotangents`."""

            def of_part(weights: list[jax.Array], part: Batch, others: Others) -> tuple[Tree, Tree]:
                examples: Tree = part["examples"]
                given_rows, cotangent_rows = examples
                with jax.named_scope(OWN_MODULE):  # `whole_tables` looks for the user's lookups
                    return sums.of_part(
                        weights,
                        jax.tree.map(on_current_mesh, others),
                        replace(given, by_row=given_rows),
                        replace(cotangents, by_row=cotangent_rows),
                        part["rows"],
                    )

            # Each part gets its own rows of the arrays `by_row`, such as the mask, and all of the
            # others, such as the count.
            by_row = jax.tree.map(_as_batch, (given.by_row, cotangents.by_row))
            total = _Sum(self, of_part, frozen, is_separable=plan.alone_from is None)
            return total(arguments.weights, by_row, plan.count, backward)

        if backward and sums.is_linear():
            totals = sums.zeros()  # the cotangents are the same for any totals
        else:  # as for a contrastive loss, whose gradient then costs this second forward pass
            totals = over_parts(sums.no_cotangents(), backward=False).result
        if not backward:
            return Outcome(sums.finish(*arguments, totals), [])
        totals, through_parts = over_parts(sums.cotangents(arguments, totals), backward=True)

        # The code after the parts may read weights too, as weight decay does.
        result, direct = jax.value_and_grad(sums.finish, has_aux=True)(*arguments, totals)
        return Outcome(result, jax.tree.map(jnp.add, through_parts, direct))

    def _tell_of_mixing(self, equation: JaxprEqn) -> None:
        if self.independent_examples is None:
            warn_once(
                f"{_place(equation)}: the loss may mix examples here, inside of the "
                "network, so each microbatch computes the layers from here on as if it were the "
                "batch: independent_examples=True keeps these results without this warning"
            )
        self.add_notes([Note(ALONE, _place(equation), is_replaced=False)])

    def add_notes(self, notes: list[Note]) -> None:
        """Keeps the new ones of the `notes`. A step is traced several times."""
        self.notes.extend([note for note in dict.fromkeys(notes) if note not in self.notes])


@dataclass(frozen=True)
class _Sum:
    """A function that is summed over the microbatches, in a loop or in a pipeline."""

    passes: ShardedLoss
    of_part: OfPart
    frozen: FrozenLayers
    is_separable: bool
    """Whether any group of examples may run by itself. Devices along `data` then add up their own
    gradients before one all-reduce, and stages share the work after the last layer."""

    def __call__(
        self, weights: list[jax.Array], examples: Tree, num_rows: int, backward: bool
    ) -> Outcome:
        """Returns the sum of the reports, and the gradient of the sum of the terms."""
        stacks = self.passes.stacks
        division = replace(self.passes.division, by_device=self.is_separable)
        batch = {"examples": examples, "rows": constrain(jnp.arange(num_rows), "batch")}
        stored = stacks.stacked(self.passes.stored)
        parameters = placed_like(stacks.stacked(weights), stored)
        if division.zero < 3:
            parameters = gather_once(parameters, stored, division.shards)
        frozen = placed_like(self.frozen.stacked(), self.frozen.stored)
        if not backward:
            return Outcome(self._forward(frozen, parameters, batch), [])

        on_stages = partial(self._on_stages, frozen, backward=True) if self.passes.stages else None
        total, (report, _) = summed_gradient(
            partial(self._objective, frozen), on_stages, division, parameters, NO_BUFFERS, batch
        )
        gradients = stacks.listed(placed_like(total, division.shards))
        return Outcome(report, [g.astype(w.dtype) for g, w in zip(gradients, weights, strict=True)])

    def _forward(self, frozen: list[jax.Array], parameters: Stacked, batch: Batch) -> Tree:
        """Returns the sum of the reports."""
        if self.passes.stages:
            _, (report, _) = self._on_stages(frozen, parameters, NO_BUFFERS, batch, backward=False)
            return report

        def report_of(part: Batch) -> Tree:
            _, (report, _) = self._objective(frozen, parameters, NO_BUFFERS, part)
            return report

        count = self.passes.division.microbatches
        if count == 1:
            return report_of(batch)
        parts = jax.tree.map(lambda rows: into_microbatches(rows, count), batch)
        return jax.tree.map(partial(jnp.sum, axis=0), jax.lax.map(report_of, parts))

    def _objective(
        self, frozen: list[jax.Array], parameters: Stacked, buffers: Tree, part: Batch
    ) -> tuple[jax.Array, Tree]:
        """Returns the scalar to differentiate for one microbatch, and (report, buffers)."""
        layers = parameters.layers, [*map(on_current_mesh, frozen)]
        rest = parameters.shared, part, buffers
        if self.passes.stacks.layers is None:
            (terms, report), _ = self._rewritten(layers, rest)
        else:
            # The scan gathers the shared weights, and scatters their gradients into these shards.
            shared = self.passes.division.shards.shared
            (terms, report), _ = in_a_scan(self._layered(), layers, rest, stored=shared)
        return sum(jax.tree.leaves(terms), jnp.zeros(())), (report, buffers)

    def _on_stages(
        self,
        frozen: list[jax.Array],
        parameters: Stacked,
        buffers: Tree,
        batch: Batch,
        backward: bool,
    ) -> tuple[Stacked, Tree]:
        """Returns the gradients of the whole batch from the pipeline, and (report, buffers)."""
        stages = self.passes.stages
        assert stages is not None
        shards = self.passes.division.shards.layers
        # [layers, ...] -> [rounds, layers per round, ...], since a stage may have several chunks
        layers = (
            [*map(stages.in_rounds, parameters.layers, shards)],
            [*map(stages.in_rounds, frozen, self.frozen.stored)],
        )
        rest = parameters.shared, batch, buffers
        (of_layers, of_shared), report, _ = stages.run(
            self._layered(), layers, rest, self.is_separable, backward
        )
        return Stacked([*map(stages.in_order, of_layers, shards)], of_shared), (report, buffers)

    def _layered(self) -> Layered:
        """Returns the function in the form that a scan or a pipeline cuts at its layers."""
        stacks = self.passes.stacks
        assert stacks.layers is not None
        return Layered(
            self._rewritten,
            name=stacks.layers.name,
            count=stacks.layers.length,
            is_stacked=stacks.layers.is_stacked,
            scan=self.passes.scan,
            stored=(self.passes.division.shards.layers, self.frozen.stored),
            own_examples=self._examples_of_stage,
            further_lists=self.passes.further_lists,
        )

    def _rewritten(self, layers: Tree, rest: tuple[Tree, Batch, Tree]) -> tuple[Tree, Tree]:
        """Returns the result of `of_part`, with kernels and mixed precision, and the buffers."""
        shared, part, buffers = rest
        if self.passes.stacks.is_listed:  # [layer][array] -> [array][layer]
            columns = [*zip(*(arrays for arrays, _ in layers), strict=True)]
            frozen_columns = [*zip(*(arrays for _, arrays in layers), strict=True)]
        else:  # one pair of stacks
            columns, frozen_columns = layers
        weights = self.passes.stacks.listed(Stacked(columns, shared))
        notes: list[Note] = []
        rewrites = rewrites_for(self.passes.rewrites, notes)
        function = partial(self.of_part, weights, part, self.frozen.others_with(frozen_columns))
        result = with_rewrites(function, (weights, frozen_columns), rewrites, notes)()
        self.passes.add_notes(notes)
        return result, buffers

    def _examples_of_stage(self, part: Batch, own: Own) -> Batch | None:
        """Returns a stage's share of a microbatch, for the work after the last layer."""
        num_stages = jax.sharding.get_abstract_mesh().shape["stage"]
        if not self.is_separable or len(part["rows"]) % num_stages:
            return None
        return jax.tree.map(own, part)


def partitionable(function: Callable[..., Tree], may_map: bool = True) -> Callable[..., Tree]:
    """Returns `function`, in which XLA can partition all that a user has written. It `may_map`
    callbacks, with a `shard_map`, if its mesh has several devices."""

    @wraps(function)
    def guarded(*arguments: Tree) -> Tree:
        num_axes = sum(size > 1 for size in jax.sharding.get_abstract_mesh().axis_sizes)
        rewrites: list[Rewrite] = []
        if may_map:
            rewrites.append(manual_callbacks)
        if num_axes >= 3:  # XLA fails at a split table beside one manual and two automatic axes
            rewrites.append(whole_tables)
        if platform() == "gpu":
            rewrites.append(local_attention)
        return call_rewritten(partial(function, *arguments), *rewrites)

    return guarded


def has_sequence(array: jax.Array) -> bool:
    """Returns whether `context` splits an array of the batch: tokens, or their features."""
    parts = num_parts("sequence")
    return parts > 1 and array.ndim in (2, 3) and array.shape[1] % parts == 0


def _as_batch(array: jax.Array) -> jax.Array:
    if has_sequence(array):
        return constrain(array, "batch", "sequence", *[None] * (array.ndim - 2))
    return constrain(array, "batch", *[None] * (array.ndim - 1))


def _place(equation: JaxprEqn) -> str:
    return place_of(equation) or "an unknown line"
