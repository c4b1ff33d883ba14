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

import jax
import numpy as np
from jax.sharding import AbstractMesh, AxisType, Mesh, NamedSharding, use_abstract_mesh
from jax.sharding import PartitionSpec as P

from research.base import Tree
from research.errors import UserError
from research.parallel.spmd.mesh import AXES
from research.parallel.weight_rules.axis_names import OWN

OwnAxes = Mapping[str, str | None]
"""For each of a module's names, the axis of ours whose place it takes (None: it has size 1)."""

HIDDEN = "our "
"""Prefix of one of our axes whose name the module uses for another."""

NO_MESH = AbstractMesh((), ())


def names_in(error: BaseException) -> list[str] | None:
    """Returns the names of mesh axes that `error` mentions, or None if it is not about sharding."""
    if isinstance(error, UserError):
        return None
    text = str(error)
    # The arguments of each `P(...)` in the message, with one level of inner parentheses
    specs = re.findall(r"\b(?:P|PartitionSpec)\(((?:[^()]|\([^()]*\))*)\)", text)
    if specs:
        return re.findall(r"'([^']+)'", " ".join(specs))
    if needs_mesh(error):
        # Such a message quotes the axis, or says `unbound axis name: tp`.
        named = re.findall(r"(?:'|unbound axis name: )(\w[\w ]*?)(?:'|\.|$)", text)
        return [name for name in named if name.removeprefix(HIDDEN) not in (*AXES, OWN)]
    return [] if "AxisType" in text else None


def needs_mesh(error: BaseException) -> bool:
    """Returns whether `error` says that a `shard_map` or a look at the mesh has missed an axis."""
    frames = traceback.extract_tb(error.__traceback__)
    if isinstance(error, KeyError):
        return "mesh" in (frames[-1].line or "") or frames[-1].filename.endswith("shard_map.py")
    is_of_axes = any(word in str(error) for word in ("mesh", "manual", "unbound axis name"))
    return is_of_axes and any(frame.filename.endswith("shard_map.py") for frame in frames)


def is_about_own_mesh(error: ValueError | KeyError) -> bool:
    """Returns whether JAX has refused our mesh for code that names another one, or its axes."""
    if isinstance(error, UserError):
        return False
    if isinstance(error, KeyError):  # as from `get_abstract_mesh().shape["batch"]`
        return any(key in jax.sharding.get_abstract_mesh().axis_names for key in error.args)
    causes = ("context mesh", "is not found in mesh", "an axis marked as manual")
    return any(cause in str(error) for cause in causes)


def with_names[Result](attempt: Callable[[list[str]], Result], names: list[str]) -> Result:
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
    module_names = {axis: name for name, axis in axes.items() if axis is not None}

    def name_for(axis: str) -> str:
        """Returns the name of one of our axes in the module's mesh."""
        if axis in module_names:
            return module_names[axis]
        is_taken = axis in axes or (is_explicit and axis in ours.manual_axes)
        return HIDDEN + axis if is_taken else axis

    # Our axes come first, in their order, so the devices keep their places. All others have size 1.
    sizes = {name_for(axis): size for axis, size in ours.shape.items()}
    for name in ours.manual_axes if is_explicit else ():
        if name in axes and axes[name] is None:
            # The second axis keeps JAX's caches from taking this mesh for one without an alias.
            sizes |= {_Alias(f"{OWN} {name}"): 1, f"alias of {name}": 1}
    sizes |= {name: 1 for name in (*AXES, *axes, OWN) if name not in sizes}
    if is_explicit:
        # No axis stays manual, which `jax.sharding.auto_axes` in Flax's `Embed` would refuse.
        kinds = tuple(AxisType.Explicit if name in axes else AxisType.Auto for name in sizes)
    else:
        kinds = (*ours.axis_types, *[AxisType.Auto] * len(sizes))[: len(sizes)]
    return AbstractMesh(
        tuple(sizes.values()), tuple(sizes), kinds, abstract_device=ours.abstract_device
    )


@contextmanager
def entered(
    ours: AbstractMesh, axes: OwnAxes, is_explicit: bool = True
) -> Iterator[Callable[[Tree], Tree]]:
    """Makes the module's own mesh the current one. Yields a function that moves arrays back."""
    theirs = own_mesh(ours, axes, is_explicit)
    concrete = mesh_outside_of_traces()
    if concrete is None:
        with use_abstract_mesh(theirs):
            yield partial(moved_to, ours)
        return
    devices = np.array(jax.local_devices()[:1]) if ours.empty else concrete.devices
    mesh = Mesh(devices.reshape(theirs.axis_sizes), theirs.axis_names, theirs.axis_types)
    with jax.set_mesh(mesh):
        yield partial(moved_to, devices.item(0) if ours.empty else concrete)


def mesh_outside_of_traces() -> Mesh | None:
    """Returns the current mesh with its devices, or None while JAX traces."""
    try:
        return jax.sharding.get_mesh()
    except ValueError:
        return None


def moved_to(
    mesh: Mesh | AbstractMesh | jax.Device | None, tree: Tree, spec: P | None = None
) -> Tree:
    """Returns the arrays of `tree` on `mesh` or on one device (None: on the current mesh)."""
    if mesh is None:
        mesh = mesh_outside_of_traces() or jax.sharding.get_abstract_mesh()

    def move(leaf: object) -> object:
        if not isinstance(leaf, jax.Array) or getattr(mesh, "empty", False):
            return leaf
        if isinstance(mesh, AbstractMesh):
            return jax.sharding.reshard(leaf, NamedSharding(mesh, spec or P()))
        return jax.device_put(leaf, NamedSharding(mesh, P()) if isinstance(mesh, Mesh) else mesh)

    return jax.tree.map(move, tree)
