"""The transformations of a user's loss, in their order. A `Learner` applies the same ones.

divide     the loss becomes sums over examples, and a formula          batch_sums.py
gather     stages 1 and 2 of ZeRO get whole parameters                 fsdp.py
rewrite    precision and kernels                                       rewrites/
cut        before the layers | a layer | after them                    pipelines/cutting.py
run        the layers in a scan with remat, or on stages               pipelines/parts.py
add up     the gradients of microbatches and devices                   gradient.py
guard      operations that XLA cannot partition                        `partitionable`
compile    XLA's options, and the search for hangs                     checked_programs.py
"""

from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial, wraps
from itertools import compress
from typing import Any

import jax
import jax.numpy as jnp

from research.base import Tree
from research.parallel.embedding_lookup import OWN_MODULE, whole_tables
from research.parallel.fsdp import gather_once, placed_like
from research.parallel.fused_attention import local_attention
from research.parallel.gradient import Division, summed_gradient
from research.parallel.layer_scan import LayerScan
from research.parallel.layout import constrain, into_microbatches
from research.parallel.library.batch_sums import BatchSums
from research.parallel.library.trees import Stacks
from research.parallel.mesh import platform
from research.parallel.pipelines.parts import Layered, in_a_scan
from research.parallel.pipelines.pipeline import Batch, Own, on_current_mesh
from research.parallel.pipelines.stages import Stages
from research.parallel.rewriting import Note, Rewrite, call_rewritten, with_rewrites
from research.parallel.side_effects import manual_callbacks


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

    def __call__(self, backward: bool, weights: Tree, batch: Tree, others: Tree) -> Any:
        """Returns the result of the loss, and after a `backward` pass its gradients."""
        batch = jax.tree.map(lambda x: constrain(x, "batch", *[None] * (x.ndim - 1)), batch)
        weights = placed_like(weights, self.stored)
        if self.division.microbatches == 1:

            def whole(weights: Tree, part: Batch) -> Any:
                result = self.loss(weights, part["examples"], others)
                return result[0], result

            return self._summed(whole, False, backward, weights, batch)
        sums, arguments = BatchSums(self.loss, weights, batch, others), (weights, batch, others)
        if sums.inexact:
            self.warn(
                f"{sums.inexact}: the loss may mix examples here, so each microbatch computes "
                "it alone, and its results can differ from those of the whole batch: only sums "
                "and extremes at the end of the loss are exact"
            )
        given = sums.given(*arguments)

        def of_part(factors: Tree, weights: Tree, part: Batch) -> Any:
            fixed, known, factors = jax.tree.map(on_current_mesh, (others, given, factors))
            with jax.named_scope(OWN_MODULE):
                shares = sums.of_part((weights, part["examples"], fixed), part["rows"], known)
            pairs = [*zip(factors or [None] * len(shares), shares, strict=True)]
            reported = [jax.lax.stop_gradient(share) for share in shares]
            return [jnp.sum(a * share) for a, share in pairs if a is not None], reported

        def summed(factors: Tree) -> Any:
            function, has_gradient = partial(of_part, factors), factors is not None
            return self._summed(function, sums.separates, has_gradient, weights, batch)

        totals = sums.zeros() if backward and sums.is_linear(arguments) else summed(None)[0]
        if not backward:
            return sums.finish(*arguments, totals), None
        totals, gradients = summed(sums.factors(arguments, totals))
        result, direct = jax.value_and_grad(sums.finish, has_aux=True)(*arguments, totals)
        return result, jax.tree.map(jnp.add, gradients, direct)

    def _summed(
        self,
        function: Callable[..., Any],
        separates: bool,
        backward: bool,
        weights: Tree,
        batch: Tree,
    ) -> tuple[Tree, Tree]:
        """Returns the report of `function(weights, part)` and the gradient of its terms, summed
        over the parts of a batch. It `separates` the examples if devices may divide a part."""
        stacks, division = self.stacks, replace(self.division, by_device=separates)
        shards, stored = division.shards, stacks.stacked(self.stored)
        rows = constrain(jnp.arange(len(jax.tree.leaves(batch)[0])), "batch")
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
            self.notes.extend([each for each in dict.fromkeys(notes) if each not in self.notes])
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
