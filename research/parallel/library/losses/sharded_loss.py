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
from research.parallel.gradients.step import SummedFunction, Weights
from research.parallel.gradients.ways import Mixing
from research.parallel.jaxprs.surroundings import Attempt
from research.parallel.jaxprs.tracing import abstract_value
from research.parallel.layer_stacks.paths import Path
from research.parallel.layer_stacks.stacks import (
    join_at,
    split_at,
    unstack_arrays,
    unstack_by_index,
)
from research.parallel.layer_stacks.stored_layout import StoredLayout
from research.parallel.library.losses.frozen_layers import FrozenLayers
from research.parallel.library.losses.trees import LAYERS, Nesting
from research.parallel.library.losses.user_loss import Arguments, Others, UserLoss
from research.parallel.pipelines.layer_scan import LayerScan
from research.parallel.pipelines.pipeline import Batch
from research.parallel.rewrites.order import types_of_weights
from research.parallel.spmd.fsdp import placed_like, whole_parameters
from research.parallel.spmd.layout import constrain_only, num_parts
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
    engine: Engine
    frozen_layers: Callable[[Others], FrozenLayers]
    """Finds the frozen weights of the layers, such as the base of LoRA, in a call."""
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
        engine = self._for_batch(arguments.rows)
        engine = replace(engine, layout=self._layout_for(arguments))
        return self._run(engine, arguments, backward)

    def _for_batch(self, rows: int) -> Engine:
        """Returns the engine with microbatches that divide these `rows`, and fit the usual memory.

        Four devices and four microbatches of 2048 examples have 128 on a device at a time:

            1000 examples    2 microbatches, in which each device has 125
            1001 examples    11 microbatches of 91, all of which each device may have to hold
        """
        devices = num_parts("batch")
        usual = self.engine.microbatches
        if rows % (devices * usual) == 0 or usual == 1:
            return self.engine
        on_device = max(self.usual_rows // (devices * usual), 1)
        share = rows if rows % devices else rows // devices
        count = next(count for count in divisors(share) if share // count <= on_device)
        # A schedule is made for one number of microbatches.
        return replace(self.engine.without_stages(), microbatches=count, mixing=Mixing.NEVER)

    def _layout_for(self, arguments: Arguments) -> StoredLayout:
        """Returns the layout for the dtypes of a call, which may differ from the example's."""
        own = jax.eval_shape(self.nesting.stacked, jax.tree.map(abstract_value, arguments.weights))
        layout = self.engine.layout.in_dtypes_of(own)
        if layout.zero == 3:
            return layout
        return layout.sending(self._dtypes_in_use(arguments), layout.parameters)

    def _dtypes_in_use(self, arguments: Arguments) -> dict[Path, jnp.dtype]:
        """Returns the dtype in which the loss reads each weight."""
        shapes = jax.tree.map(abstract_value, arguments)
        in_use = types_of_weights(self.engine.rewrites, self.loss, *shapes)
        return dict(zip(self.nesting.paths, in_use, strict=True))

    def _run(self, engine: Engine, arguments: Arguments, backward: bool) -> Outcome:
        frozen = self.frozen_layers(arguments.others)
        engine = replace(engine, layout=replace(engine.layout, frozen=frozen.stored))
        call = self._call(arguments, frozen, engine.layout)
        engine = engine.divided(call)
        way = engine.way
        if way.obstacle is not None and backward:
            self.on_whole_batch()
        if (
            self.fallback
            and engine.stages
            and way.proven
            and not engine.stages.schedule_of_pieces(by_device=way.is_separable, backward=True)
        ):
            return self.fallback(backward, *arguments)

        result, stacked, direct = engine(call, backward)
        if not backward:
            return Outcome(result, [])
        stacked = placed_like(stacked, engine.layout.shards)
        gradients = _as_list(self.nesting, stacked, arguments.weights)
        if direct is not None:  # as a stack, it would be one more copy of the layers
            gradients = jax.tree.map(jnp.add, gradients, self.nesting.flattened(direct))
        return Outcome(result, gradients)

    def _call(self, arguments: Arguments, frozen: FrozenLayers, layout: StoredLayout) -> LossCall:
        examples = arguments.batch
        if arguments.rows % num_parts("batch"):
            examples = jax.tree.map(lambda x: constrain_only(x, {0: "batch"}, pads=True), examples)

        def loss(listed: Tree, batch: Tree, others: Others) -> tuple[jax.Array, Tree]:
            return self.loss(self.nesting.flattened(listed), batch, others)

        def read(listed: Weights) -> tuple[Tree, Others]:
            return listed.trained, frozen.others_with(listed.frozen)

        stored = Weights(
            trained=placed_like(self.nesting.stacked(arguments.weights), layout.parameters),
            frozen=placed_like(frozen.stacked(), frozen.stored),
        )
        listed = self.nesting.nested(arguments.weights), arguments.others
        return LossCall(loss, examples, stored, read, listed, closed_over=frozen.weights)

    def changed(self, attempt: Attempt) -> "ShardedLoss":
        """Returns the same loss with another policy of remat, and another number of parts."""
        layers = self.engine.layers
        engine = replace(
            self.engine,
            layers=layers and replace(layers, scan=LayerScan(attempt.remat or "auto")),
            remat=attempt.remat,
            microbatches=attempt.microbatches,
        )
        fallback = self.fallback and self.fallback.changed(attempt)
        return replace(self, engine=engine, fallback=fallback)

    def of_example(self, weights: list[jax.Array], batch: Tree, others: Others) -> Outcome:
        """Returns the outcome for a `batch` that no axis splits, with weights that are whole."""
        frozen = self.frozen_layers(others)
        engine = self.engine
        has_scan = engine.layers is not None and engine.stages is None and not frozen.stored
        nesting = self.nesting if has_scan else Nesting.of(None, len(weights))

        def function(weights: Weights, batch: Batch) -> Tree:
            loss, aux = self.loss(nesting.flattened(weights.trained), batch, others)
            return loss, (loss, jax.lax.stop_gradient(aux))

        parameters = nesting.stacked(weights)
        model = SummedFunction(
            function,
            engine.rewrites,
            frozen={},
            notes=engine.notes,
            closed_over=frozen.weights,
            remat=engine.remat,
        )
        if engine.layers is not None and has_scan:
            # The `vmap` stores the stacks' gradients for each example, so they keep their 16 bits.
            layers = replace(engine.layers, are_rounded=True)
            shards = engine.layout.in_dtypes_of(parameters).shards
            model = replace(model, layers=layers, shards=Weights(shards, {}))
            stacks, shared = split_at(parameters, LAYERS)
            in_use = self._dtypes_in_use(Arguments(weights, batch, others))
            dtypes, _ = split_at(nesting.stack.common_dtypes(in_use, parameters), LAYERS)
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
