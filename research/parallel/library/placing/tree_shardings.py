"""Gives any tree of a user the shardings of the weights: an optimizer's state, a `TrainState`, or
the arguments of a call. An array belongs to the weight whose path ends its own."""

from collections import Counter
from functools import cached_property

import jax
import jax.numpy as jnp
import numpy as np
from jax.sharding import Mesh, NamedSharding

from research.base import Tree
from research.hosts.group.log import warn_of_cost
from research.hosts.system.device_memory import is_on_host
from research.parallel.jaxprs.graph import connected
from research.parallel.layer_stacks.paths import Path, ends_of
from research.parallel.library.losses.trees import ARRAYS, names_of, shapes_of
from research.parallel.library.losses.user_loss import Others, UserLoss
from research.parallel.library.placing.frozen_weights import Leaf, Shape, Weights, known_end
from research.parallel.rewrites.offload import Offload, on_host
from research.parallel.spmd.fsdp import placed_like, without_fsdp
from research.parallel.spmd.layout import abstract, path_text
from research.parallel.weight_rules.optimizer_sharding import state_shardings

LARGE_MATRIX = 2**20
"""Number of values from which `place` warns of a matrix that it does not know."""

NAMES_OF_PARAMETERS = {"params", "parameters", "model"}
"""The fields in which a training state keeps the parameters themselves."""


class TreeShardings:
    """The shardings of the `weights` of a `loss`, and of all arrays that follow from them."""

    def __init__(
        self,
        loss: UserLoss,
        weights: Weights,
        shardings: list[NamedSharding],
        mesh: Mesh,
        zero: int,
        rounded: list[int],
        offload: Offload | None,
    ):
        self._offload = offload
        self._loss = loss
        self._weights = weights
        self._zero = zero
        self.unknown = NamedSharding(mesh, jax.P())
        """The replicated sharding of an array that belongs to no weight. Test for it with `is`."""
        leaves = [*weights.trained, *weights.frozen]
        shapes = [jax.ShapeDtypeStruct(leaf.shape, leaf.dtype) for leaf in leaves]
        shards = abstract(shapes, shardings)
        stored = without_fsdp(shards) if zero == 1 else shards
        for number in rounded:
            stored[number] = shards[number]
        self.shards: list[jax.ShapeDtypeStruct] = shards[: len(weights.trained)]
        """The shapes and shardings of the gradients, and of an optimizer's moments."""
        self.stored: list[jax.ShapeDtypeStruct] = stored[: len(weights.trained)]
        """Those of the trained weights. In stage 1 of ZeRO, they are replicated over `fsdp`, except
        for the `rounded` ones, which a step gathers with 16 bits."""
        keys = [(leaf.path, leaf.shape) for leaf in leaves]
        self._shard_at = dict(zip(keys, self.shards, strict=False))
        # Of two weights with the same path and shape, the first one counts.
        self._stored_at = dict(reversed([*zip(keys, stored, strict=True)]))
        self.by_name = {
            leaf.name if leaf.argument == 0 else f"frozen {leaf.name}": shard
            for leaf, shard in zip(leaves, shards, strict=True)
        }
        """The shards of all weights, for a description."""

    def of(self, tree: Tree) -> Tree:
        """Returns the sharding of each array or shape in `tree`."""
        shapes = shapes_of(self._loss.hide_static(tree))
        # This also covers arrays with other shapes, such as the factors of Adafactor.
        like_shards = state_shardings(shapes, self._loss.like_parameters(self.shards), self.unknown)
        like_stored = state_shardings(shapes, self._loss.like_parameters(self.stored), self.unknown)
        shardings = jax.tree.map_with_path(self._chosen, shapes, like_shards, like_stored)
        if not self._hides_paths(shapes, shardings):
            return shardings
        by_shape = {shard.shape: shard.sharding for shard in reversed(self.shards)}

        def like_a_weight(array: jax.ShapeDtypeStruct, sharding: NamedSharding) -> Tree:
            return by_shape.get(array.shape, sharding) if sharding is self.unknown else sharding

        return jax.tree.map(like_a_weight, shapes, shardings)

    def trains(self, path: Path, shape: Shape) -> bool:
        """Returns whether an array at this `path` has the name and shape of a trained weight."""
        return known_end(path, shape, self._shard_at) is not None

    def weight_of(self, path: Path, shape: Shape) -> Leaf | None:
        """Returns the weight with a gradient to which an array belongs, such as a moment of Adam.
        A key of the `path` may be a whole path with dots."""
        end = known_end(_without_dots(path), shape, self._with_gradient)
        return None if end is None else self._with_gradient[end, shape]

    @cached_property
    def _with_gradient(self) -> dict[tuple[Path, Shape], Leaf]:
        """The trained weights, without those that the loss ignores or reads only as constants."""
        loss = self._weights.jaxpr
        reached = connected(loss.eqns, loss.outvars, backward=True)
        pairs = zip(self._weights.trained, loss.invars, strict=False)
        return {(_without_dots(w.path), w.shape): w for w, array in pairs if array in reached}

    def _hides_paths(self, shapes: Tree, shardings: Tree) -> bool:
        """Returns whether a tree has the shapes of all weights, but not under their paths. The
        state of `jax.example_libraries.optimizers` is a flat list, for example."""
        pairs = [*zip(jax.tree.leaves(shapes), jax.tree.leaves(shardings), strict=True)]
        weights = Counter(shard.shape for shard in self.shards)
        present = Counter(array.shape for array, _ in pairs)
        known = Counter(array.shape for array, sharding in pairs if sharding is not self.unknown)
        return len(self.shards) > 1 and weights <= present and not weights <= known

    def _chosen(
        self, keys: Path, array: jax.ShapeDtypeStruct, shard: NamedSharding, stored: NamedSharding
    ) -> Tree:
        path = names_of(keys)
        end = known_end(path, array.shape, self._stored_at)
        if end is not None:
            weight = end, array.shape
            if weight not in self._shard_at:  # it is frozen
                return self._in_memory(array, self._stored_at[weight].sharding, is_weight=True)
            if shard is self.unknown:  # a module of NNX has other keys than its optimizer's state
                shard = self._shard_at[weight].sharding
                stored = self._stored_at[weight].sharding
        is_weight = self.is_parameter(path)
        return self._in_memory(array, stored if is_weight else shard, is_weight)

    def _in_memory(
        self, array: jax.ShapeDtypeStruct, sharding: NamedSharding, is_weight: bool
    ) -> NamedSharding:
        """Returns a `sharding` on the host if the plan offloads this array. Vectors are small."""
        is_offloaded = self._offload == "all" or (self._offload == "optimizer" and not is_weight)
        if is_offloaded and array.ndim > 1 and sharding is not self.unknown:
            return on_host(sharding)
        return sharding

    def is_parameter(self, path: Path) -> bool:
        """Returns whether `path` leads to a parameter itself, rather than to one of its moments."""
        end = next((end for end in ends_of(path) if end in self._loss.weight_paths), ())
        fields = {name for name in path[: len(path) - len(end)] if not name.isdigit()}
        return fields <= NAMES_OF_PARAMETERS

    def place(self, tree: Tree) -> Tree:
        """Returns the arrays of `tree` on their devices. It must have no static leaves."""
        shardings = self.of(tree)
        self._warn_of_unknown_matrix(tree, shardings)
        return jax.tree.map(on_devices, tree, shardings)

    def _warn_of_unknown_matrix(self, tree: Tree, shardings: Tree) -> None:
        if all(weight.sharding.is_fully_replicated for weight in self._stored_at.values()):
            return
        pairs = zip(jax.tree.leaves_with_path(tree), jax.tree.leaves(shardings), strict=True)
        for (path, leaf), sharding in pairs:
            if sharding is self.unknown and np.ndim(leaf) >= 2 and np.size(leaf) >= LARGE_MATRIX:
                warn_of_cost(
                    f"`place` replicates {path_text(names_of(path)) or 'an array'} "
                    f"{[*leaf.shape]}, which is no weight of the loss: give frozen weights to "
                    "`shard` after the batch, and place that whole argument"
                )
                return

    def with_frozen_sharded(self, others: Others) -> Others:
        """Returns the `others` of a traced call, with their frozen weights sharded for a step."""

        def in_tree(tree: Tree) -> Tree:
            return jax.tree.map_with_path(lambda path, x: self._for_step(names_of(path), x), tree)

        return others._replace(
            named={name: in_tree(tree) for name, tree in others.named.items()},
            fixed=[*map(self._for_step, self._loss.fixed_paths, others.fixed)],
            positional=tuple(map(in_tree, others.positional)),
        )

    def _for_step(self, path: Path, array: jax.Array) -> jax.Array:
        end = known_end(path, jnp.shape(array), self._stored_at)
        if end is None or jnp.ndim(array) < 2:
            return array
        array = placed_like(array, self._stored_at[end, array.shape])
        if self._zero < 3:
            return placed_like(array, self.in_a_step(path, array.shape))
        return array

    def in_a_step(self, path: Path, shape: Shape) -> jax.ShapeDtypeStruct:
        """Returns the sharding of a frozen weight during a step. Stages 1 and 2 of ZeRO gather it
        once for the whole step, as they do the trained weights."""
        end = known_end(path, shape, self._stored_at)
        assert end is not None
        stored = self._stored_at[end, shape]
        return without_fsdp(stored) if self._zero < 3 else stored


def _without_dots(path: Path) -> Path:
    return tuple(part for name in path for part in str(name).split(".") if part)


def on_devices(leaf: Tree, sharding: NamedSharding) -> jax.Array:
    """Returns `leaf` with this `sharding`. All processes must have the same values."""
    if isinstance(leaf, jax.core.Tracer):
        # Inside a loop over replicas, the mesh has a manual axis, and a spec refers to that mesh.
        has_mesh = not jax.sharding.get_abstract_mesh().empty
        return jax.lax.with_sharding_constraint(leaf, sharding.spec if has_mesh else sharding)
    is_global = isinstance(leaf, jax.Array) and not leaf.is_fully_addressable
    if is_on_host(leaf) and not is_global and leaf.sharding.num_devices < sharding.num_devices:
        leaf = np.asarray(leaf)  # JAX would cut it with a program, which cannot read this memory
    if sharding.is_fully_addressable or is_global:
        return jax.device_put(leaf, sharding)
    # `device_put` would gather the array from all hosts, to compare it.
    array: Tree = leaf if isinstance(leaf, ARRAYS) else np.asarray(leaf)
    return jax.make_array_from_callback(array.shape, sharding, array.__getitem__)
