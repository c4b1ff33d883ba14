"""The form in which a step stores the weights of its model, and the way back to the model's form.

    the model reads           the step stores
    layers/0/kernel [a, b]    layers/kernel [layers, a, b]                      for a scan or stages
    layers/1/kernel [a, b]    layers/kernel [rounds, layers per round, a, b]    interleaved stages
    ...                       ... with each stage's layers side by side         any other schedule

A run keeps its state in this form from step to step. A user's loop holds the model's own tree, so
its step stacks a list of layers in each call, and leaves layers that are stacked already.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace

import jax
import jax.numpy as jnp

from research.base import Tree
from research.parallel.layer_stacks.paths import Path, keys_of
from research.parallel.layer_stacks.rows import LayerOrder, across_stages, arranged, rows_of
from research.parallel.layer_stacks.stacks import Stack, is_below
from research.parallel.spmd.fsdp import gather_once, whole_on_stages
from research.parallel.spmd.layout import fsdp_axes


@dataclass(frozen=True)
class StoredLayers:
    """The place of the repeated layers in a stored tree. By default, a model has none."""

    stack: Stack = Stack()
    count: int = 0
    rounds: int = 1
    """Size of a further first dimension of the stacks, if it is above 1."""
    order: LayerOrder = ()
    stay_on_stages: bool = False
    """Whether the state gives whole layers to each stage, so that only a pipeline can scan them."""

    def stored(self, listed: Tree) -> Tree:
        """Returns the model's weights in the stored form."""
        return self.arranged(self.stack.stacked(listed))

    def arranged(self, stacked: Tree) -> Tree:
        """Is `stored` for weights whose layers are stacked already, in the model's order."""

        def in_rounds(stack: jax.Array) -> jax.Array:
            rows = arranged(stack, self.order)
            return rows if self.rounds == 1 else rows.reshape(self.rounds, -1, *stack.shape[1:])

        return self._with_each_stack(in_rounds, stacked)

    def listed(self, stored: Tree) -> Tree:
        """Inverts `stored`."""

        def in_order(stack: jax.Array) -> jax.Array:
            rows = stack if self.rounds == 1 else stack.reshape(-1, *stack.shape[2:])
            return arranged(rows, rows_of(self.order))

        return self.stack.listed(self._with_each_stack(in_order, stored))

    def has(self, path: Path) -> bool:
        """Returns whether the stored array at `path` is a stack of these layers."""
        return self.count > 0 and is_below(path, self.stack.path)

    def _with_each_stack(self, function: Callable[[jax.Array], jax.Array], tree: Tree) -> Tree:
        if self.rounds == 1 and not self.order:
            return tree
        return jax.tree.map_with_path(
            lambda path, array: function(array) if self.has(keys_of(path)) else array, tree
        )


@dataclass(frozen=True)
class StoredLayout:
    """The shapes and shardings of the stored weights, as nested dicts."""

    layers: StoredLayers
    zero: int
    """Stage of ZeRO: 1, 2 or 3. It is 3 if the mesh has no `fsdp`."""
    parameters: Tree
    """The trained weights between two steps."""
    shards: Tree
    """Their gradients, and the weights during an update."""
    sent: Tree
    """The `shards`, in the dtypes in which stages 1 and 2 of ZeRO all-gather them."""
    frozen: Tree

    def in_dtypes_of(self, parameters: Tree) -> "StoredLayout":
        """Returns the layout for `parameters` that may have other dtypes than their example."""

        def retyped(shapes: Tree) -> Tree:
            return jax.tree.map(lambda old, new: old.update(dtype=new.dtype), shapes, parameters)

        return replace(
            self,
            parameters=retyped(self.parameters),
            shards=retyped(self.shards),
            sent=retyped(self.sent),
        )

    def sending(self, in_use: Mapping[Path, jnp.dtype], sharded: Tree) -> "StoredLayout":
        """Returns the layout that gathers a weight with 16 bits if the loss would round it anyway.

        `in_use` has the dtype in which the loss reads each weight, by its listed path. Only a
        weight that `fsdp` splits in the tree `sharded` travels at all.
        """
        dtypes = self.layers.stack.common_dtypes(in_use, self.shards)

        def sent(shard: Tree, stored: Tree, dtype: jnp.dtype) -> jax.ShapeDtypeStruct:
            return shard.update(dtype=dtype) if fsdp_axes(stored) else shard

        return replace(self, sent=jax.tree.map(sent, self.shards, sharded, dtypes))

    def gathered(self, parameters: Tree, keeps_sent_dtypes: bool = False) -> Tree:
        """Returns the `parameters` as all microbatches of a step read them. In stage 3 of ZeRO,
        each layer gathers its own."""
        if self.zero == 3:
            return parameters
        return gather_once(parameters, self.parameters, self.sent, keeps_sent_dtypes)

    # Outside of a pipeline ------------------------------------------------------------------------

    def for_model(self, trained: Tree, frozen: Tree) -> tuple[Tree, Tree]:
        """Returns the stored weights as a model reads them without a scan or a pipeline of ours."""
        if not self.layers.stay_on_stages:
            trained = whole_on_stages(trained, self.shards)
            frozen = whole_on_stages(frozen, self.frozen)
        # XLA can swap examples in a matmul that `stage` splits, if two further axes split them.
        elif _num_axes_of_tokens() < 2:
            trained = self.spread(trained)
            frozen = self.spread(frozen)
        return self.layers.listed(trained), self.layers.listed(frozen)

    def listed(self, stored: Tree) -> Tree:
        """Returns weights in the model's form, with a part of each layer on every stage."""
        return self.layers.listed(self.spread(stored))

    def spread(self, stored: Tree) -> Tree:
        """Returns `stored` weights with a part of each layer on every stage. XLA would otherwise
        copy all layers to all stages."""
        mesh = jax.sharding.get_abstract_mesh()
        if not self.layers.stay_on_stages or mesh.shape.get("stage", 1) == 1 or mesh.manual_axes:
            return stored
        leading = 1 if self.layers.rounds == 1 else 2
        specs = {
            path: weight.sharding.spec
            for tree in (self.shards, self.frozen)
            for path, weight in jax.tree.leaves_with_path(tree)
            if "stage" in tuple(weight.sharding.spec)[:leading]
        }

        def of_weight(path: Path, weight: Tree) -> Tree:
            is_staged = path in specs and isinstance(weight, jax.Array)
            return across_stages(weight, specs[path]) if is_staged else weight

        return jax.tree.map_with_path(of_weight, stored)


def _num_axes_of_tokens() -> int:
    sizes = jax.sharding.get_abstract_mesh().shape
    return sum(sizes.get(axis, 1) > 1 for axis in ("data", "fsdp", "expert", "context"))
