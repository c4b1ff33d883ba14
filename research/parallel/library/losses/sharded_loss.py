"""A user's loss, as the engine in `gradients/` takes it.

The user's trees stay as they are. So each call stacks the weights of the layers, trained and
frozen, and lists their gradients again.
"""

from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import NamedTuple

import jax
import jax.numpy as jnp

from research.base import Tree
from research.base.configuration import divisors
from research.parallel.gradients.engine import Engine, LossCall
from research.parallel.gradients.planned import sharded_as_batch
from research.parallel.gradients.step import Division, SummedFunction, Weights
from research.parallel.gradients.ways import Mixing, warn_of_whole_batch, way_of
from research.parallel.jaxprs.rewriting import Note
from research.parallel.jaxprs.surroundings import Attempt
from research.parallel.jaxprs.tracing import abstract_value
from research.parallel.layer_stacks.stacks import (
    is_below,
    join_at,
    split_at,
    unstack_arrays,
    unstack_by_index,
)
from research.parallel.library.losses.frozen_layers import FrozenLayers
from research.parallel.library.losses.trees import LAYERS, Nesting
from research.parallel.library.losses.user_loss import Arguments, Others, UserLoss
from research.parallel.pipelines.layer_scan import LayerScan
from research.parallel.pipelines.parts import ModelLayers
from research.parallel.pipelines.pipeline import Batch
from research.parallel.pipelines.stages import Stages
from research.parallel.rewrites.order import RewriteSettings, types_of_weights
from research.parallel.spmd.fsdp import placed_like, whole_parameters
from research.parallel.spmd.layout import constrain_only, fsdp_axes, num_parts
from research.parallel.spmd.mesh import platform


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
    """The number of microbatches, the stage of ZeRO, and the shardings of the gradients."""
    stages: Stages | None
    rewrites: RewriteSettings
    remat: str | None
    notes: list[Note]
    """The patterns that the rewrites have replaced or left, in all traces."""
    mixing: Mixing
    usual_rows: int
    """The size of the batch for which the microbatches were stated or chosen."""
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
        return replace(self, division=division, stages=None, mixing=Mixing.NEVER)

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
        paths = enumerate(self.nesting.paths)
        blocks = frozenset(number for number, path in paths if is_below(path, LAYERS))
        way = way_of(self.loss, arguments, self.division.microbatches, blocks, self.mixing)
        stages = self.stages
        if way.obstacle is not None:
            warn_of_whole_batch(way.obstacle, has_stages=stages is not None)
            stages = None
            if backward:
                self.on_whole_batch()
        if (
            self.fallback
            and stages
            and way.proven
            and not stages.schedule_of_pieces(by_device=way.is_separable, backward=True)
        ):
            return self.fallback(backward, *arguments)

        result, stacked, direct = self._engine(stages)(self._call(arguments), way, backward)
        if not backward:
            return Outcome(result, [])
        stacked = placed_like(stacked, self.division.shards)
        gradients = _as_list(self.nesting, stacked, arguments.weights)
        if direct is not None:
            gradients = jax.tree.map(jnp.add, gradients, direct)
        return Outcome(result, gradients)

    def _engine(self, stages: Stages | None) -> Engine:
        return Engine(self.division, self.rewrites, self.remat, self.notes, self.layers, stages)

    def _call(self, arguments: Arguments) -> LossCall:
        frozen = self.frozen_layers(arguments.others)
        examples = arguments.batch
        if arguments.rows % num_parts("batch"):
            examples = jax.tree.map(lambda x: constrain_only(x, {0: "batch"}, pads=True), examples)

        def read(listed: Weights) -> tuple[list[jax.Array], Others]:
            return self.nesting.flattened(listed.trained), frozen.others_with(listed.frozen)

        stored = Weights(
            trained=placed_like(self.nesting.stacked(arguments.weights), self.division.stored),
            frozen=placed_like(frozen.stacked(), frozen.stored),
        )
        shards = Weights(self.division.shards, frozen.stored)
        return LossCall(self.loss, examples, stored, shards, read, closed_over=frozen.weights)

    def changed(self, attempt: Attempt) -> "ShardedLoss":
        """Returns the same loss with another policy of remat, and another number of parts."""
        layers = self.layers and replace(self.layers, scan=LayerScan(attempt.remat or "auto"))
        division = replace(self.division, microbatches=attempt.microbatches)
        fallback = self.fallback and self.fallback.changed(attempt)
        return replace(
            self, layers=layers, remat=attempt.remat, division=division, fallback=fallback
        )

    def of_example(self, weights: list[jax.Array], batch: Tree, others: Others) -> Outcome:
        """Returns the outcome for a `batch` that no axis splits, with weights that are whole."""
        frozen = self.frozen_layers(others)
        has_scan = self.layers is not None and self.stages is None and not frozen.stored
        nesting = self.nesting if has_scan else Nesting.of(None, len(weights))

        def function(weights: Weights, batch: Batch) -> Tree:
            loss, aux = self.loss(nesting.flattened(weights.trained), batch, others)
            return loss, (loss, jax.lax.stop_gradient(aux))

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
            stacked, result = jax.grad(model.objective, has_aux=True)(parameters, batch)
        return Outcome(result, _as_list(nesting, stacked, weights))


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
