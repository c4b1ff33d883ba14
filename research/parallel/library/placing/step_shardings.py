"""Places the arguments of a step as its results will lie, so that its second call compiles nothing.

weights, and what is shaped like them    as the losses shard them
other carried arrays, such as a key      by rows if they have one for each example, else whole
a model that no loss reads               whole, if it lies nowhere yet
all others, such as a batch              where they are, or where XLA wants them

An array in pinned host memory stays there, whether the plan or the script has put it there.
"""

from collections.abc import Mapping, Sequence
from functools import cache
from typing import NamedTuple

import jax
import jax.numpy as jnp
from jax.sharding import Mesh, NamedSharding, Sharding
from jax.tree_util import KeyPath

from research.base import Tree
from research.hosts.system.device_memory import PINNED_HOST
from research.parallel.library.losses.trees import names_of, shapes_of
from research.parallel.library.placing.tree_shardings import TreeShardings
from research.parallel.rewrites.offload import on_host
from research.parallel.spmd.layout import partition_spec

LARGE = 8
"""Number of arrays from which an argument may be a model or a state. A batch or a key has fewer,
and may have to be placed at each call."""
SMALL_VECTOR = 2**14
"""Number of entries up to which a vector is replicated, in case a step carries it."""


class Form(NamedTuple):
    """All that a program depends on in an array."""

    shape: tuple[int, ...]
    dtype: jnp.dtype
    weak_type: bool = False

    @classmethod
    def of(cls, array: Tree) -> "Form":
        aval = jax.typeof(array)
        return cls(aval.shape, aval.dtype, aval.weak_type)


class StepShardings:
    """The shardings of all arrays that enter or leave a step."""

    def __init__(
        self,
        mesh: Mesh,
        losses: Sequence[TreeShardings],
        rows: int | None,
        carried: set[Form] | None = None,
        matrices: Mapping[tuple[int, ...], NamedSharding] | None = None,
    ):
        """`carried` has the forms that are among both the arguments and the results, without weak
        types. It is None if the step has not been traced yet. A step without `losses` may give
        the shardings of its carried `matrices` by their shapes."""
        self.mesh = mesh
        self.losses = losses
        self.unknown = NamedSharding(mesh, jax.P())
        """The replicated sharding of an array that belongs to no weight. Test for it with `is`."""
        self._whole_if_unplaced = NamedSharding(mesh, jax.P())
        self.rows = rows
        self._carried = carried
        self._matrices = matrices or {
            shard.shape: shard.sharding
            for loss in reversed(losses)
            for shard in reversed(loss.shards)
            if shard.ndim > 1
        }

    def of(self, tree: Tree) -> Tree:
        """Returns the sharding of each array in `tree` that belongs to a weight, else `unknown`."""

        def of_array(keys: KeyPath, array: jax.ShapeDtypeStruct, *by_loss: Sharding) -> Sharding:
            pairs = zip(self.losses, by_loss, strict=True)
            known = [(loss, sharding) for loss, sharding in pairs if sharding is not loss.unknown]
            # Both networks of a GAN have a `Dense_0.kernel`, and each loss reads the other one.
            trained = [each for loss, each in known if loss.trains(names_of(keys), array.shape)]
            if known:
                return trained[0] if trained else known[0][1]
            # A step may join several trees for its loss, so that the weights have other paths.
            if Form(array.shape, array.dtype) in (self._carried or ()):
                return self._matrices.get(array.shape, self.unknown)
            return self.unknown

        shapes = shapes_of(tree)
        return jax.tree.map_with_path(of_array, shapes, *(loss.of(tree) for loss in self.losses))

    def targets(self, tree: Tree) -> list[NamedSharding | None]:
        """Returns the sharding of each leaf of an argument or a result, or None to leave it."""
        pairs = zip(jax.tree.leaves(shapes_of(tree)), jax.tree.leaves(self.of(tree)), strict=True)
        return [
            self._if_carried(array) if sharding is self.unknown else _as_jax_spells(sharding)
            for array, sharding in pairs
        ]

    def targets_of_argument(self, tree: Tree) -> list[NamedSharding | None]:
        """Is `targets`, also for a model outside of the losses, which JAX would send at each call.
        A model has many arrays, and unlike those of a batch, they differ in their first size."""
        targets = self.targets(tree)
        first_sizes = {array.shape[:1] for array in jax.tree.leaves(shapes_of(tree))} - {()}
        is_model = len(targets) >= LARGE and len(first_sizes) > 1
        if not is_model or self._carried is None or self.mesh.size == 1:
            return targets
        return [target or self._whole_if_unplaced for target in targets]

    def _if_carried(self, array: jax.ShapeDtypeStruct) -> NamedSharding | None:
        has_rows = array.shape[:1] == (self.rows,)
        if self._carried is None:
            is_small = array.ndim <= 1 and array.size <= SMALL_VECTOR
            is_array = array.dtype != jax.dtypes.float0
            return self.unknown if is_small and is_array and not has_rows else None
        if Form(array.shape, array.dtype) not in self._carried:
            return None
        return self._by_rows(array.shape) if has_rows else self.unknown

    def _by_rows(self, shape: tuple[int, ...]) -> NamedSharding:
        spec = partition_spec(("batch",), shape[:1], self.mesh, strict=False)
        return _as_jax_spells(NamedSharding(self.mesh, spec))

    def needed_by(self, leaf: Tree, target: NamedSharding | None) -> NamedSharding | None:
        """Returns the sharding to which an argument must move before a call, if any."""
        is_placed = getattr(leaf, "committed", True)
        if target is self._whole_if_unplaced and is_placed:
            target = None
        present = getattr(leaf, "sharding", None) if is_placed else None
        if present is None or present.memory_kind != PINNED_HOST:
            return self._needed(leaf, present, target)
        needed = self._needed(leaf, present, target and on_host(target))
        return needed and on_host(needed)

    def _needed(
        self, leaf: Tree, present: Sharding | None, target: NamedSharding | None
    ) -> NamedSharding | None:
        if present is None:
            return target
        is_offloaded = target is not None and target.memory_kind == PINNED_HOST
        if is_offloaded and present.memory_kind != PINNED_HOST:
            return target
        if isinstance(present, NamedSharding) and present.mesh == self.mesh:
            # Only a traced step is known to return its weights. A sampler may get gathered ones.
            is_ours = self._carried is not None and bool(self.losses)
            return target if is_ours and present != target else None
        if target is not None:
            return target
        fits = isinstance(present, NamedSharding) and _is_compatible(present.mesh, self.mesh)
        if self._carried is None and fits:
            return None  # a script of `shard` may have chosen any sharding on a mesh of its own
        has_rows = leaf.ndim > 0 and present.shard_shape(leaf.shape)[0] < leaf.shape[0]
        return self._by_rows(leaf.shape) if has_rows else self.unknown

    def place_shape(self, leaf: Tree, target: NamedSharding | None) -> Tree:
        """Returns an argument, or its shape with the sharding to which a call would move it."""
        sharding = self.needed_by(leaf, target)
        if sharding is None:
            return leaf
        shape, dtype, weak_type = Form.of(leaf)
        return jax.ShapeDtypeStruct(shape, dtype, sharding=sharding, weak_type=weak_type)


def _as_jax_spells(sharding: NamedSharding) -> NamedSharding:
    """Returns the equal sharding without a trailing None, in which JAX returns an array. With
    another spelling, each call would move the results of the last one."""
    entries = [*sharding.spec]
    while entries and entries[-1] is None:
        entries.pop()
    return sharding.update(spec=jax.P(*entries))


@cache
def _is_compatible(other: Mesh | jax.sharding.AbstractMesh, mesh: Mesh) -> bool:
    """Returns whether one program can take arrays on both meshes."""
    if not isinstance(other, Mesh):
        return True
    return not other.explicit_axes and [*other.devices.flat] == [*mesh.devices.flat]
