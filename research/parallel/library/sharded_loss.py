"""The transformations of a user's loss, in their order. A `Learner` applies the same ones.

divide     before the microbatches | in them | after them              microbatches/
gather     stages 1 and 2 of ZeRO get whole parameters                 fsdp.py
rewrite    precision and kernels                                       rewrites/
cut        before the layers | a layer | after them                    pipelines/cutting.py
run        the layers in a scan with remat, or on stages               pipelines/parts.py
add up     the gradients of microbatches and devices                   gradient.py
guard      operations that XLA cannot partition                        `partitionable`
compile    XLA's options, and the search for hangs                     checked_programs.py
"""

import math
from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial, wraps
from itertools import compress
from typing import Any

import jax
import jax.numpy as jnp
from jax.extend.core import JaxprEqn

from research.base import Tree
from research.parallel.embedding_lookup import OWN_MODULE, whole_tables
from research.parallel.fsdp import gather_once, placed_like
from research.parallel.fused_attention import local_attention
from research.parallel.gradient import Division, summed_gradient
from research.parallel.layer_scan import LayerScan
from research.parallel.layout import LAYOUT, constrain, into_microbatches
from research.parallel.library.batch_sums import BatchSums, ForParts
from research.parallel.library.trees import Stacks
from research.parallel.mesh import platform
from research.parallel.microbatches.phases import Plan
from research.parallel.microbatches.planning import Request, plan_for
from research.parallel.pipelines.parts import Layered, in_a_scan
from research.parallel.pipelines.pipeline import Batch, Own, on_current_mesh
from research.parallel.pipelines.stages import Stages
from research.parallel.rewriting import Note, Rewrite, call_rewritten, place_of, with_rewrites
from research.parallel.side_effects import manual_callbacks

ALONE = "each microbatch computes what may mix examples as if it were the batch"


def partitionable(function: Callable[..., Any], may_map: bool = True) -> Callable[..., Any]:
    """Returns `function`, in which XLA can partition all that a user has written."""

    @wraps(function)
    def guarded(*arguments: Any) -> Any:
        num_axes = sum(size > 1 for size in jax.sharding.get_abstract_mesh().axis_sizes)
        is_needed = may_map, num_axes >= 3, platform() == "gpu"
        rewrites = compress((manual_callbacks, whole_tables, local_attention), is_needed)
        return call_rewritten(partial(function, *arguments), *rewrites)

    return guarded


@dataclass(frozen=True)
class ShardedLoss:
    """`loss(weights, batch, others)`, which returns a scalar and further results, on a mesh."""

    loss: Callable[[list[jax.Array], Tree, Tree], tuple[jax.Array, Tree]]
    stored: list[Any]
    """The shapes and shardings of the weights."""
    stacks: Stacks
    division: Division
    scan: LayerScan
    stages: Stages | None
    rewrites: Callable[[list[Note]], list[Rewrite]]
    notes: list[Note]
    """The patterns that the rewrites have replaced or left, in all traces."""
    warn: Callable[[str], None]
    independent_examples: bool | None = None
    """The user's statement about what no proof covers. See `research.shard`."""

    def __call__(self, backward: bool, weights: Tree, batch: Tree, others: Tree) -> Any:
        """Returns the result of the loss, and after a `backward` pass its gradients."""
        batch = jax.tree.map(_as_batch, batch)
        weights = placed_like(weights, self.stored)
        if self.division.microbatches == 1:
            return self._at_once(backward, weights, batch, others)
        request = self._request(weights, batch, others)
        plan = plan_for(request)
        if isinstance(plan, Plan):
            return self._in_parts(request, plan, backward, weights, batch, others)
        if plan.cause is not None:
            self.warn(
                f"{_place(plan.cause)}: microbatches cannot divide the network from here on, so "
                "the whole batch runs at once, with the same results but all its memory: compute "
                "the examples side by side, with `jax.vmap`, and take their number from the batch"
            )
        undivided = replace(self, stages=None, division=replace(self.division, microbatches=1))
        return undivided._at_once(backward, weights, batch, others)

    def _at_once(
        self, backward: bool, weights: Tree, batch: Tree, others: Tree
    ) -> tuple[Tree, Tree]:
        def whole(weights: Tree, part: Batch) -> tuple[jax.Array, Tree]:
            result = self.loss(weights, part["examples"], others)
            return result[0], result

        count = len(jax.tree.leaves(batch)[0])
        return self._summed(whole, False, backward, weights, batch, count)

    def _request(self, *arguments: Tree) -> Request:
        mesh = jax.sharding.get_abstract_mesh()
        layers = self.stacks.layers
        weights, batch, others = jax.tree.map(_shape_and_type, arguments)
        return Request(
            self.loss,
            shapes=(weights, batch, others),
            microbatches=self.division.microbatches,
            devices=math.prod(mesh.shape[axis] for axis in LAYOUT["batch"].mesh_axes),
            blocks=frozenset(layers.leaves if layers else ()),
            mixes_alone=self.independent_examples is False,
        )

    def _in_parts(
        self, request: Request, plan: Plan, backward: bool, weights: Tree, batch: Tree, others: Tree
    ) -> tuple[Tree, Tree]:
        if plan.alone_from is not None and self.independent_examples is None:
            self.warn(
                f"{_place(plan.alone_from)}: the loss may mix examples here, inside of the "
                "network, so each microbatch computes the layers from here on as if it were the "
                "batch: independent_examples=True keeps these results without this warning"
            )
        if plan.alone_from is not None:
            self._add_notes([Note(ALONE, _place(plan.alone_from), False)])
        sums = BatchSums(request, plan)
        self._add_notes(sums.notes())
        arguments = weights, batch, others
        given = sums.given(*arguments)

        def summed(cotangents: ForParts, backward: bool) -> tuple[Tree, Tree]:
            def of_part(weights: Tree, part: Tree) -> tuple[Tree, Tree]:
                given_rows, cotangent_rows = part["examples"]
                with jax.named_scope(OWN_MODULE):
                    return sums.of_part(
                        weights,
                        jax.tree.map(on_current_mesh, others),
                        replace(given, by_row=given_rows),
                        replace(cotangents, by_row=cotangent_rows),
                        part["rows"],
                    )

            by_row = jax.tree.map(_as_batch, (given.by_row, cotangents.by_row))
            separates = plan.alone_from is None  # or devices would compute even less together
            return self._summed(of_part, separates, backward, weights, by_row, plan.count)

        if backward and sums.is_linear():
            totals = sums.zeros()
        else:
            totals, _ = summed(sums.no_cotangents(), backward=False)
        if not backward:
            return sums.finish(*arguments, totals), None
        totals, gradients = summed(sums.cotangents(arguments, totals), backward=True)
        result, direct = jax.value_and_grad(sums.finish, has_aux=True)(*arguments, totals)
        return result, jax.tree.map(jnp.add, gradients, direct)

    def _add_notes(self, notes: list[Note]) -> None:
        self.notes.extend([note for note in dict.fromkeys(notes) if note not in self.notes])

    def _summed(
        self,
        function: Callable[..., Any],
        separates: bool,
        backward: bool,
        weights: Tree,
        batch: Tree,
        num_rows: int,
    ) -> tuple[Tree, Tree]:
        """Returns the report of `function(weights, part)` and the gradient of its terms, summed
        over the parts of a batch. It `separates` the examples if devices may divide a part."""
        stacks, division = self.stacks, replace(self.division, by_device=separates)
        shards, stored = division.shards, stacks.stacked(self.stored)
        rows = constrain(jnp.arange(num_rows), "batch")
        parameters, batch = (
            placed_like(stacks.stacked(weights), stored),
            {"examples": batch, "rows": rows},
        )
        if division.zero < 3:
            parameters = gather_once(parameters, stored, shards)

        def rewritten(layers: Tree, others: tuple[Tree, Batch, Tree]) -> Any:
            own = layers[0] if is_stacked else zip(*(each[0] for each in layers), strict=True)
            weights = stacks.listed([*own], others[0])
            forward, notes = partial(function, weights, others[1]), list[Note]()
            result = with_rewrites(forward, weights, self.rewrites(notes), notes)()
            self._add_notes(notes)
            return result, ()

        def own_examples(part: Batch, own: Own) -> Batch | None:
            count = jax.sharding.get_abstract_mesh().shape["stage"]
            return jax.tree.map(own, part) if separates and len(part["rows"]) % count == 0 else None

        name, count, _, is_stacked = stacks.layers or ("", 0, (), True)
        settings = self.scan, (shards[0], ()), own_examples, None, stacks.further_lists
        model = Layered(rewritten, name, count, is_stacked, *settings)

        def objective(parameters: Tree, _: Tree, part: Batch) -> Any:
            layers, others = (parameters[0], ()), (parameters[1], part, ())
            run = partial(in_a_scan, model, stored=shards[1]) if count else rewritten
            (terms, report), _ = run(layers, others)
            return sum(jax.tree.leaves(terms), jnp.zeros(())), (report, ())

        def on_stages(parameters: Tree, _: Tree, batch: Batch) -> Any:
            assert self.stages is not None
            layers = jax.tree.map(self.stages.in_rounds, parameters[0], shards[0]), ()
            others = parameters[1], batch, ()
            (layers, shared), report, _ = self.stages.run(
                model, layers, others, separates, backward
            )
            return ([*map(self.stages.in_order, layers, shards[0])], shared), (report, ())

        if backward:
            passes = on_stages if self.stages else None
            total, (report, _) = summed_gradient(objective, passes, division, parameters, (), batch)
            gradients = stacks.listed(*placed_like(total, shards))
            return report, jax.tree.map(lambda g, w: g.astype(w.dtype), gradients, weights)
        if self.stages or division.microbatches == 1:
            return (on_stages if self.stages else objective)(parameters, (), batch)[1][0], None
        parts = jax.tree.map(lambda rows: into_microbatches(rows, division.microbatches), batch)
        reports = jax.lax.map(lambda part: objective(parameters, (), part)[1][0], parts)
        return jax.tree.map(partial(jnp.sum, axis=0), reports), None


def _as_batch(array: jax.Array) -> jax.Array:
    return constrain(array, "batch", *[None] * (array.ndim - 1))


def _shape_and_type(array: jax.Array) -> jax.ShapeDtypeStruct:
    aval = jax.typeof(array)
    return jax.ShapeDtypeStruct(aval.shape, aval.dtype, weak_type=aval.weak_type)


def _place(equation: JaxprEqn) -> str:
    return place_of(equation) or "an unknown line"
