"""The gradient of a sum over a batch on a mesh, with all passes in their order.

    gather     stages 1 and 2 of ZeRO all-gather the parameters once       spmd/fsdp.py
    rewrite    mixed precision, kernels and constraints                    rewrites/
    cut        before the layers | a layer | after them                    pipelines/cutting.py
               or, without equal layers, into pieces                       pipelines/flat.py
    run        the layers in a scan with remat, or on pipeline stages      pipelines/parts.py
    add up     the gradients of microbatches and devices                   accumulation.py
    scatter    stages 1 and 2 of ZeRO reduce-scatter the gradients once    accumulation.py

`engine.py` states a loss as a `SummedFunction`, which does the steps from "rewrite" to "run".
`summed_gradient` puts the others around them:

    model = SummedFunction(function, rewrites, layers=layers, frozen=frozen, shards=shards)
    on_stages = partial(model.on_stages, stages, by_device=True) if stages else None
    summed_gradient(model.objective, on_stages, division, parameters, batch)

The parameters are nested dicts with their layers in stacks. See `layer_stacks/`. Further words:

    shared     the weights outside of the repeated layers, such as the embedding and the head
    terms      the scalars whose sum is differentiated
    report     any other results, such as a count of tokens; they are summed over the batch too,
               except for those `ByExample`

"Stage" has two meanings. `zero` is the stage of ZeRO, and `stages` are those of a pipeline.
"""

from collections.abc import Callable
from dataclasses import dataclass, field, replace
from functools import partial
from typing import NamedTuple

import jax
import jax.numpy as jnp
from jax.extend.core import Jaxpr

from research.base import Tree
from research.parallel.gradients.accumulation import (
    Gradient,
    GradientFunction,
    Objective,
    accumulated_gradient,
    scattered_gradient,
    scattered_once,
)
from research.parallel.jaxprs.rewriting import Note, with_rewrites
from research.parallel.layer_stacks.paths import Path
from research.parallel.layer_stacks.remat import REMAT_POLICIES, first_policy
from research.parallel.layer_stacks.stacks import join_at, split_at
from research.parallel.layer_stacks.stored_layout import StoredLayout
from research.parallel.pipelines.cutting import NoLayers
from research.parallel.pipelines.parts import Layered, ModelLayers, in_a_scan
from research.parallel.pipelines.piece_stages import Uncut, in_pieces
from research.parallel.pipelines.pipeline import Batch, on_current_mesh, sums_and_rows, with_rows
from research.parallel.pipelines.recomputation import Remat, with_remat
from research.parallel.pipelines.stages import Stages
from research.parallel.rewrites.locality.local_examples import (
    with_local_examples,
    with_local_lookups,
)
from research.parallel.rewrites.order import RewriteSettings, Stage, rewrites_for
from research.parallel.spmd.fsdp import (
    are_whole,
    in_dtypes,
    whole_on_stages,
    whole_parameters,
)
from research.parallel.spmd.layout import from_microbatches, into_microbatches, is_split


class Weights(NamedTuple):
    """The arrays of a model, or their shapes and shardings, as two nested dicts."""

    trained: Tree
    frozen: Tree


Function = Callable[[Weights, Batch], tuple[Tree, Tree]]
"""`function(weights, batch)` returns (terms, report). The sum of the terms is differentiated. It
gets the weights with their layers listed, as the user has written them."""


@dataclass(frozen=True)
class Division:
    """How microbatches and devices divide the work on a gradient."""

    layout: StoredLayout
    microbatches: int = 1
    by_device: bool = False
    """Whether a device can add up the gradients of its microbatches before it sends them. It then
    sees only its own examples, so the model must not mix examples."""
    keeps_sent_dtypes: bool = False
    """Whether the model accepts its parameters in the dtypes in which they were sent."""
    scanned: Path | None = None
    """The path of the stacks that keep those dtypes, since a scan converts one layer at a time."""
    in_bucket: bool = False
    """Whether devices along `data` join their small gradients in one message (`bucketed_sum`).
    Each device then computes its gradient alone, as with `by_device`. So it holds only for a
    model that does not mix examples."""

    def gathered(self, parameters: Tree) -> Tree:
        """Returns the `parameters` as a pass needs them."""
        whole = self.layout.gathered(parameters, keeps_sent_dtypes=True)
        if self.layout.zero == 3 or self.keeps_sent_dtypes:
            return whole
        wide = in_dtypes(whole, self.layout.parameters)
        if (path := self.scanned) is None:
            return wide
        return join_at(split_at(whole, path).layers, split_at(wide, path).shared, path)


def summed_gradient(
    objective: Objective,
    on_stages: GradientFunction | None,
    division: Division,
    parameters: Tree,
    batch: Batch,
) -> Gradient:
    """Returns the results of `jax.grad(objective, has_aux=True)(parameters, batch)`.

    With pipeline stages, `on_stages` computes all microbatches in its place.
    """
    parameters = division.gathered(parameters)
    gradient = _over_microbatches(objective, on_stages, division)
    layout = division.layout
    if layout.zero < 3 and division.by_device:  # otherwise, each microbatch scatters its own
        gradient = partial(scattered_once, gradient, layout.shards)
    return gradient(parameters, batch)


def _over_microbatches(
    objective: Objective, on_stages: GradientFunction | None, division: Division
) -> GradientFunction:
    """Returns the function that sums the gradient over the microbatches: a pipeline, or a loop."""
    count = division.microbatches
    layout = division.layout
    if on_stages is not None:
        return on_stages if layout.zero == 3 else partial(_with_whole_parameters, on_stages)
    if layout.zero < 3:
        return partial(scattered_gradient, objective, microbatches=count, shards=layout.shards)
    # Without a mesh axis `data`, there is no all-reduce that `by_device` could postpone.
    has_data = jax.sharding.get_abstract_mesh().shape.get("data", 1) > 1
    return partial(
        accumulated_gradient,
        objective,
        microbatches=count,
        by_device=division.in_bucket or (division.by_device and has_data),
        in_bucket=division.in_bucket,
    )


def _with_whole_parameters(gradient: GradientFunction, *arguments: Tree) -> Gradient:
    """Returns `gradient(*arguments)`, whose layers do not gather their parameters again."""
    with whole_parameters():
        return gradient(*arguments)


def summed_report(report_of: Callable[[Batch], Tree], batch: Batch, microbatches: int) -> Tree:
    """Returns the sum of `report_of(microbatch)` over a `batch`, for a pass without gradients."""
    if microbatches == 1:
        return report_of(batch)
    parts = jax.tree.map(lambda rows: into_microbatches(rows, microbatches), batch)
    terms, rows = sums_and_rows(jax.lax.map(report_of, parts))
    return with_rows(jax.tree.map(partial(jnp.sum, axis=0), terms), map(from_microbatches, rows))


@dataclass(frozen=True)
class SummedFunction:
    """A model with its loss, as a pure function whose results add up over examples."""

    function: Function
    rewrites: RewriteSettings
    frozen: Tree
    """The weights without gradients, in the same form as the parameters."""
    layers: ModelLayers | None = None
    """The layers that run in a scan or on stages (None: remat and stages cut it into pieces)."""
    shards: Weights = Weights(None, None)
    """The shapes and shardings of the weights. Only `layers` and stages need them."""
    notes: list[Note] = field(default_factory=list)
    """Each trace adds the patterns that the rewrites have replaced or left."""
    closed_over: Tree = ()
    """Further frozen weights that the function reads, such as DPO's reference model."""
    remat: str | None = None
    """The remat policy of a function without `layers`."""

    def __call__(self, parameters: Tree, batch: Batch) -> Tree:
        """Returns the result of the `function` for one microbatch, without pipeline stages."""
        if self.layers is None:
            trained, frozen = whole_on_stages(Weights(parameters, self.frozen), self.shards)
            call = partial(self._uncut, trained, frozen, batch)
            if policy := REMAT_POLICIES.get(first_policy(self.remat)):
                return with_remat(call, batch, Remat(policy, ends_loss=True))
            return call()
        try:
            return self._in_a_scan(self.layers, parameters, batch)
        except NoLayers:
            if first_policy(self.remat) not in REMAT_POLICIES:
                raise
        text = f"the blocks of `{self.layers.name}` fit no scan, so remat cuts them into pieces"
        add_notes(self.notes, [Note(text, "their calls", is_replaced=False)])
        listed = self.layers.stack.listed
        if self.layers.are_rounded:
            parameters = in_dtypes(parameters, self.shards.trained)
        return replace(self, layers=None, frozen=listed(self.frozen))(listed(parameters), batch)

    def _in_a_scan(self, layers: ModelLayers, parameters: Tree, batch: Batch) -> Tree:
        path = layers.stack.path
        trained, shared = split_at(parameters, path)
        frozen = split_at(self.frozen, path).layers
        stacks = jax.tree.map(on_current_mesh, (trained, frozen))
        # The scan gathers the shared parameters, and scatters their gradients into these shards.
        shared_shards = split_at(self.shards.trained, path).shared
        return in_a_scan(self._layered(layers), stacks, (shared, batch), shared_shards)

    def objective(self, parameters: Tree, batch: Batch) -> tuple[jax.Array, Tree]:
        """Returns the scalar to differentiate for one microbatch, and its report."""
        terms, report = self(parameters, batch)
        return sum(jax.tree.leaves(terms), jnp.zeros(())), report

    def on_stages(
        self,
        stages: Stages,
        parameters: Tree,
        batch: Batch,
        by_device: bool,
        backward: bool = True,
    ) -> Gradient:
        """Returns the gradient of the whole `batch` from a pipeline, and its report.

        Without the `backward` pass, the gradient is None. See `Division` for `by_device`.
        """
        if self.layers is None:
            return self._in_pieces(stages, parameters, batch, by_device, backward)
        path = self.layers.stack.path
        trained, shared = split_at(parameters, path)
        frozen = split_at(self.frozen, path).layers
        trained_shards, frozen_shards = self._shards_of_layers(self.layers)
        # [layers, ...] -> [rounds, layers per round, ...], since a stage may have several chunks
        stacks = jax.tree.map(stages.in_rounds, (trained, frozen), (trained_shards, frozen_shards))
        model = replace(self, rewrites=self.rewrites._replace(chunks_after_cut=True))
        gradients, report = stages.run(
            model._layered(self.layers), stacks, (shared, batch), by_device, backward
        )
        if not backward:
            return None, report
        of_layers = jax.tree.map(stages.in_order, gradients.layers, trained_shards)
        return join_at(of_layers, gradients.shared, path), report

    def _in_pieces(
        self,
        stages: Stages,
        parameters: Tree,
        batch: Batch,
        by_device: bool,
        backward: bool,
    ) -> Gradient:
        """Is `on_stages` for a function without layers."""
        if schedule := stages.schedule_of_pieces(by_device, backward):
            model = Uncut(self._uncut, (parameters, self.frozen), self.shards, self.remat)
            return in_pieces(model, schedule, batch, by_device)
        count = stages.schedule.microbatches
        if backward:
            return accumulated_gradient(self.objective, parameters, batch, count, by_device=False)
        return None, summed_report(partial(self.report, parameters), batch, count)

    def report(self, parameters: Tree, batch: Batch) -> Tree:
        """Returns the report of one microbatch."""
        _, report = self(parameters, batch)
        return report

    def _uncut(self, trained: Tree, frozen: Tree, batch: Batch) -> Tree:
        weights = Weights(trained, frozen)
        call = partial(self.function, weights, batch)
        # Nothing gathers the weights here, unlike in a scan of ours.
        if is_split("embed") or is_split("sequence"):
            return self._rewritten(call, weights, self._local_examples(batch))
        return self._rewritten(call, weights)

    def _local_examples(self, batch: Batch) -> Callable[[Jaxpr], Jaxpr]:
        return partial(with_local_examples, batch, warns=not self.rewrites.is_chosen)

    def _layered(self, layers: ModelLayers) -> Layered:
        """Returns the function with the weights of its layers as a separate argument.

        The cut finds the equations of each layer by following these weights through the trace.
        """
        stack = layers.stack
        shared_frozen = split_at(self.frozen, stack.path).shared

        def as_written(of_layers: Tree, shared: Tree, batch: Batch) -> Tree:
            # These arrays come from outside of the stages' `shard_map`, whose mesh has manual axes.
            frozen = jax.tree.map(on_current_mesh, shared_frozen)
            if stack.members:  # a pair of trained and frozen weights for each layer
                trained_layers, frozen_layers = zip(*of_layers, strict=True)
                trained = stack.joined(trained_layers, shared)
                frozen = stack.joined(frozen_layers, frozen)
            else:  # one pair of stacks
                trained_stacks, frozen_stacks = of_layers
                trained = join_at(trained_stacks, shared, stack.path)
                frozen = join_at(frozen_stacks, frozen, stack.path)
            return self.function(Weights(trained, frozen), batch)

        def rewritten(of_layers: Tree, others: tuple[Tree, Batch]) -> Tree:
            shared, batch = others
            weights = of_layers, shared, shared_frozen
            call = partial(as_written, of_layers, *others)
            if is_split("sequence"):
                return self._rewritten(call, weights, self._local_examples(batch))
            # The scan gathers all weights but the tables whose rows go to their examples.
            if is_split("embed") and not are_whole():
                return self._rewritten(call, weights, partial(with_local_lookups, batch))
            return self._rewritten(call, weights)

        stored = None if layers.gather_own_weights else self._shards_of_layers(layers)
        return Layered(rewritten, layers, stored, self._in_chunks)

    def _in_chunks(self, call: Callable[[], Tree], shared: Tree) -> Tree:
        return self._rewritten(call, (shared, self.frozen), stage=Stage.SHARE)

    def _shards_of_layers(self, layers: ModelLayers) -> tuple[Tree, Tree]:
        """Returns the shapes and shardings of the trained stacks, and those of the frozen ones."""
        trained, frozen = (split_at(tree, layers.stack.path).layers for tree in self.shards)
        return trained, frozen

    def _rewritten(
        self,
        call: Callable[[], Tree],
        weights: Tree,
        finish: Callable[[Jaxpr], Jaxpr] | None = None,
        stage: Stage = Stage.LOSS,
    ) -> Tree:
        """Returns `call()` with kernels and mixed precision, and the constraints of `finish`.

        `call` closes over the `weights`. The rewrites need them to tell weights from other arrays.
        """
        notes: list[Note] = []
        weights = weights, self.closed_over
        rewrites = rewrites_for(self.rewrites, notes, stage)
        result = with_rewrites(call, weights, rewrites, notes, finish)()
        add_notes(self.notes, notes)
        return result


def summed_forward(
    model: SummedFunction,
    on_stages: GradientFunction | None,
    division: Division,
    parameters: Tree,
    batch: Batch,
) -> Tree:
    """Returns the report of `summed_gradient` without a backward pass."""
    parameters = division.gathered(parameters)
    if on_stages is None:
        return summed_report(partial(model.report, parameters), batch, division.microbatches)
    _, report = on_stages(parameters, batch)
    return report


def add_notes(kept: list[Note], notes: list[Note]) -> None:
    """Adds the `notes` that are not `kept` yet. A step is traced several times."""
    kept.extend([note for note in dict.fromkeys(notes) if note not in kept])
