"""The mesh that a user's model is written for, on the devices of our automatic mesh.

A model that passes `out_sharding=P("fsdp", "tp")` to an operation, or calls `reshard`, needs
explicit axes with these names. JAX refuses that on our mesh, and its error has the names. Both
front ends then trace the model again on a mesh that has them. No function of JAX is replaced.
"""

import re
import traceback
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from typing import Any

import jax
import numpy as np
from jax.sharding import AbstractMesh, AxisType, Mesh, NamedSharding, use_abstract_mesh
from jax.sharding import PartitionSpec as P

from research.base import Tree
from research.errors import UserError
from research.parallel.axis_names import OWN
from research.parallel.mesh import AXES

OwnAxes = Mapping[str, str | None]
"""For each of a module's names, the axis of ours whose place it takes (None: it has size 1)."""

HIDDEN = "our "
"""Prefix of one of our axes whose name the module uses for another."""

NO_MESH = AbstractMesh((), ())


def names_in(error: BaseException) -> list[str] | None:
    """Returns the names of mesh axes that `error` mentions, or None if it is not about sharding."""
    text = str(error)
    specs = re.findall(r"\b(?:P|PartitionSpec)\(((?:[^()]|\([^()]*\))*)\)", text)
    if isinstance(error, UserError):
        return None
    if needs_mesh(error) and not specs:
        named = re.findall(r"(?:'|unbound axis name: )(\w[\w ]*?)(?:'|\.|$)", text)
        return [name for name in named if name.removeprefix(HIDDEN) not in (*AXES, OWN)]
    if not (specs or "AxisType" in text):
        return None
    return re.findall(r"'([^']+)'", " ".join(specs))


def needs_mesh(error: BaseException) -> bool:
    """Returns whether `error` says that a `shard_map` or a look at the mesh has missed an axis."""
    frames = traceback.extract_tb(error.__traceback__)
    if isinstance(error, KeyError):
        return "mesh" in (frames[-1].line or "") or frames[-1].filename.endswith("shard_map.py")
    is_of_axes = any(word in str(error) for word in ("mesh", "manual", "unbound axis name"))
    return is_of_axes and any(frame.filename.endswith("shard_map.py") for frame in frames)


def with_names(attempt: Callable[[list[str]], Any], names: list[str]) -> Any:
    """Returns `attempt(names)`. Adds to `names` those that JAX misses."""
    while True:
        try:
            return attempt(names)
        except Exception as error:
            missing = [name for name in names_in(error) or () if name not in names]
            if not missing:
                raise
            names += dict.fromkeys(missing)


class _Alias(str):
    """A module's name for an axis of size 1, if a manual axis of ours has that name too.

    JAX 0.12 lists all explicit axes in each sharding, and XLA refuses the name of a manual one
    there. So this text is `own data` for XLA, but equals `data` for the module's `P("data")`.
    """

    def __eq__(self, other: object) -> bool:
        return other == self.removeprefix(f"{OWN} ")

    def __hash__(self) -> int:
        return hash(self.removeprefix(f"{OWN} "))


def own_mesh(ours: AbstractMesh, axes: OwnAxes, is_explicit: bool = True) -> AbstractMesh:
    """Returns `ours` with a module's `axes`. It keeps all our names, which our layers read."""
    names = {axis: name for name, axis in axes.items() if axis is not None}
    sizes = {
        names.get(
            axis, HIDDEN * (axis in axes or (is_explicit and axis in ours.manual_axes)) + axis
        ): size
        for axis, size in ours.shape.items()
    }
    for name in ours.manual_axes if is_explicit else ():
        if name in axes and axes[name] is None:
            # The second axis keeps JAX's caches from taking this mesh for one without an alias.
            sizes |= {_Alias(f"{OWN} {name}"): 1, f"alias of {name}": 1}
    sizes |= {name: 1 for name in (*AXES, *axes, OWN) if name not in sizes}
    # No axis stays manual, which `jax.sharding.auto_axes` in Flax's `Embed` would refuse.
    kinds = tuple(AxisType.Explicit if name in axes else AxisType.Auto for name in sizes)
    if not is_explicit:
        kinds = (*ours.axis_types, *[AxisType.Auto] * len(sizes))[: len(sizes)]
    return AbstractMesh(
        tuple(sizes.values()), tuple(sizes), kinds, abstract_device=ours.abstract_device
    )


@contextmanager
def entered(
    ours: AbstractMesh, axes: OwnAxes, is_explicit: bool = True
) -> Iterator[Callable[[Tree], Tree]]:
    """Makes the module's own mesh the current one. Yields a function that moves arrays back."""
    theirs, devices = own_mesh(ours, axes, is_explicit), mesh_outside_of_traces()
    if devices is None:
        with use_abstract_mesh(theirs):
            yield partial(moved_to, ours)
        return
    arranged = np.array(jax.local_devices()[:1]) if ours.empty else devices.devices
    with jax.set_mesh(
        Mesh(arranged.reshape(theirs.axis_sizes), theirs.axis_names, theirs.axis_types)
    ):
        yield partial(moved_to, arranged.item(0) if ours.empty else devices)


def mesh_outside_of_traces() -> Mesh | None:
    """Returns the current mesh with its devices, or None while JAX traces."""
    try:
        return jax.sharding.get_mesh()
    except ValueError:
        return None


def moved_to(mesh: Any, tree: Tree, spec: P | None = None) -> Tree:
    """Returns the arrays of `tree` on `mesh` or on one device (None: on the current mesh)."""
    if mesh is None:
        mesh = mesh_outside_of_traces() or jax.sharding.get_abstract_mesh()

    def move(leaf: Any) -> Any:
        if not isinstance(leaf, jax.Array) or getattr(mesh, "empty", False):
            return leaf
        if isinstance(mesh, AbstractMesh):
            return jax.sharding.reshard(leaf, NamedSharding(mesh, spec or P()))
        return jax.device_put(leaf, NamedSharding(mesh, P()) if isinstance(mesh, Mesh) else mesh)

    return jax.tree.map(move, tree)
