"""Chooses the mesh of a run when the number of its processes changes. Does not import JAX.

A mesh of P processes with D devices each has P·D devices. When P changes,

1. `stage`, `expert`, `context` and `tensor` keep their sizes, because they shard the model itself.
2. One axis is elastic and takes the remaining devices: the axis of size -1; else the first of
   `data`, `replica` and `fsdp` with a size above 1; else `data`.
3. The size of `replica` must divide the number of replicas, because all devices hold equally many.
4. `batch / microbatches` must be divisible by `replica × data × fsdp × expert`, as on every mesh.
   With several replicas per device, the batch must be divisible by the product of these sizes, the
   replicas per device and the microbatches.
5. As many of the available processes as possible take part, up to the requested maximum. The others
   wait as spares.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from math import prod

from research.deployment.elastic.messages import Requirements
from research.errors import UserError

ELASTIC_AXES = ("data", "replica", "fsdp")
"""Axes that can be elastic if none has size -1, in order of preference."""


@dataclass(frozen=True)
class Layout:
    """Number of processes that take part, and the mesh of their devices."""

    processes: int
    mesh: dict[str, int]

    def __str__(self) -> str:
        if not self.mesh:
            return "of its own choice"
        sizes = [f"{axis} {size}" for axis, size in self.mesh.items() if size > 1]
        return " × ".join(sizes) or "1 device"


def count_processes(number: int) -> str:
    """Returns a text such as `1 process` or `4 processes`."""
    return f"{number} process{'' if number == 1 else 'es'}"


def elastic_axis(mesh: Mapping[str, int]) -> str:
    """Returns the axis that changes with the number of processes."""
    unspecified = [axis for axis, size in mesh.items() if size == -1]
    if unspecified:
        return unspecified[0]
    return next((axis for axis in ELASTIC_AXES if mesh[axis] > 1), "data")


def largest_layout(
    requirements: Requirements, available: int, min_processes: int, max_processes: int
) -> Layout:
    """Returns the layout that uses most of the `available` processes.

    Raises UserError with the numbers if no mesh fits `min_processes` or more.
    """
    axis = elastic_axis(requirements.mesh)
    fixed_sizes = {name: size for name, size in requirements.mesh.items() if name != axis}
    fixed = prod(fixed_sizes.values())
    max_processes = min(available, max_processes)
    for processes in range(max_processes, max(min_processes, 1) - 1, -1):
        devices = processes * requirements.devices
        if devices % fixed:
            continue
        size = devices // fixed
        if axis == "replica" and _num_replicas(requirements) % size:
            continue
        mesh = {
            name: size if name == axis else requirements.mesh[name] for name in requirements.mesh
        }
        if _batch_divides(requirements, mesh):
            return Layout(processes, mesh)
    fixed_axes = " × ".join(f"{name} {size}" for name, size in fixed_sizes.items() if size > 1)
    limits = f", {_num_replicas(requirements)} replicas" if axis == "replica" else ""
    limits += f", batch {requirements.batch}" if requirements.batch else ""
    limits += (
        f" / {requirements.microbatches} microbatches" if requirements.microbatches > 1 else ""
    )
    least = f"{min_processes} to " if min_processes < max_processes else ""
    raise UserError(
        f"no layout of {least}{count_processes(max_processes)} with {requirements.devices} "
        f"device{'s' if requirements.devices > 1 else ''}{' each' if max_processes > 1 else ''} "
        "fits: "
        f"{fixed_axes or 'the other axes'} = {fixed} is fixed and only {axis} can change{limits}; "
        "choose other --mesh sizes, or another --elastic"
    )


def _batch_divides(requirements: Requirements, mesh: Mapping[str, int]) -> bool:
    if requirements.batch is None:
        return True
    shards = prod(mesh[axis] for axis in ("replica", "data", "fsdp", "expert"))
    replicas_per_device = max((requirements.replicas or 1) // mesh["replica"], 1)
    microbatches = requirements.microbatches
    if replicas_per_device == 1 and requirements.batch // microbatches % shards == 0:
        return True
    return requirements.batch % (shards * replicas_per_device * microbatches) == 0


def _num_replicas(requirements: Requirements) -> int:
    return requirements.replicas or max(requirements.mesh["replica"], 1)
