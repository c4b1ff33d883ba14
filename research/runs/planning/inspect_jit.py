"""The cost of any function from `jax.jit`, such as a step that is sharded by hand.

The shardings of its arguments name the mesh. Reigen changes nothing in the program, and compiles it
with the options that its own steps get.
"""

import time
from collections.abc import Sequence
from dataclasses import replace

import jax
import numpy as np
from jax.sharding import AbstractMesh, Mesh, NamedSharding
from jax.stages import Wrapped

from research.base import Tree
from research.cost.inspect_program import read_step, slow_types
from research.cost.topology import compiling_for
from research.errors import UserError, in_one_line
from research.parallel.library.mesh_step import MeshStep
from research.parallel.library.meshes import with_axes
from research.parallel.library.trees import ARRAYS, names_of
from research.parallel.spmd.compilation import compile_program
from research.parallel.spmd.layout import bytes_per_device
from research.parallel.spmd.mesh import AXES
from research.runs.plots.inspection import ShardInspection


def inspect_jit(
    step: Wrapped, arguments: tuple[Tree, ...], topology: str | None
) -> ShardInspection:
    """Returns the cost of `step(*arguments)`, whose first argument counts as the parameters.

    Raises UserError if the arguments have several meshes, or one that does not fit the devices.
    """
    stated = _mesh_of(arguments)
    if topology is not None:
        with compiling_for(topology) as devices:
            return inspect_on_mesh(step, arguments, _on_devices(stated, devices))
    mesh = stated if isinstance(stated, Mesh) else _on_devices(stated, jax.devices())
    return inspect_on_mesh(step, arguments, mesh)


def _mesh_of(arguments: Tree) -> Mesh | AbstractMesh:
    """Returns the mesh of the sharded arguments, else that of `jax.set_mesh`, else one device."""
    shardings = [getattr(leaf, "sharding", None) for leaf in jax.tree.leaves(arguments)]
    meshes = [sharding.mesh for sharding in shardings if isinstance(sharding, NamedSharding)]
    sizes = {str(dict(mesh.shape)) for mesh in meshes}
    if len(sizes) > 1:
        raise UserError(
            f"the arguments have the meshes {' and '.join(sorted(sizes))}: shard all over one mesh"
        )
    if meshes:
        return meshes[0]
    current = jax.sharding.get_abstract_mesh()
    return AbstractMesh((1,), ("data",), jax.sharding.AxisType.Auto) if current.empty else current


def _on_devices(mesh: Mesh | AbstractMesh, devices: Sequence[jax.Device]) -> Mesh:
    if mesh.size > len(devices):
        raise UserError(
            f"the arguments have the mesh {dict(mesh.shape)}, but there are {len(devices)} "
            f'devices: name a topology with at least {mesh.size}, as in topology="h100:{mesh.size}"'
        )
    grid = np.array(devices[: mesh.size]).reshape(mesh.axis_sizes)
    return Mesh(grid, mesh.axis_names, mesh.axis_types)


def inspect_on_mesh(
    step: Wrapped | MeshStep, arguments: tuple[Tree, ...], mesh: Mesh
) -> ShardInspection:
    """Returns the cost of `step(*arguments)` on a `mesh` that has the axes of their shardings."""

    def placed(leaf: Tree, default: jax.P | None = None) -> Tree:
        if not isinstance(leaf, ARRAYS):
            return leaf
        spec = getattr(getattr(leaf, "sharding", None), "spec", default)
        sharding = None if spec is None else NamedSharding(mesh, spec)
        dtype = jax.dtypes.canonicalize_dtype(leaf.dtype, allow_extended_dtype=True)
        return jax.ShapeDtypeStruct(leaf.shape, dtype, sharding=sharding)

    arguments = jax.tree.map(placed, arguments)
    began = time.perf_counter()
    with jax.set_mesh(mesh):
        try:
            lowered = step.lower(*arguments)
        except (TypeError, ValueError, LookupError) as error:
            raise UserError(
                f"the step fails on the mesh {dict(mesh.shape)} ({in_one_line(error)}): pass the "
                "arguments of a call with their shardings, and name only PartitionSpecs in the step"
            ) from error
        lowering_ended = time.perf_counter()
        compiled = compile_program(lowered)
        slow = tuple(slow_types(compiled))
    seconds = lowering_ended - began, time.perf_counter() - lowering_ended

    weights = {
        "/".join(names_of(path[1:])) or "parameters": placed(leaf, default=jax.P())
        for path, leaf in jax.tree.leaves_with_path(arguments[:1])
        if isinstance(leaf, ARRAYS)
    }
    stored = bytes_per_device(weights)
    inspection, _, _ = read_step(
        compiled,
        with_axes(mesh, AXES),  # the reports ask for the size of each of our axes
        weights,
        stages=None,
        zero=3,
        recomputes=False,
        held=(stored, 0, 0, 0, stored),  # nothing tells gradients or an optimizer apart
        seconds=seconds,
    )
    return replace(ShardInspection(**vars(inspection)), warnings=slow, remat_option="remat")
