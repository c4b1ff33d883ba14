"""The device mesh: all devices of the run, arranged along named axes.

Axes are ordered from the slowest connections (first) to the fastest (last). So the kinds of
parallelism that communicate most use devices that are close to each other.

`summable` prepares an array for a sum over devices inside a `shard_map`. XLA's CPU backend cannot
sum bfloat16 over devices. Usually it converts to float32 first, but inside a `shard_map` over only
some of the mesh's axes it crashes. So the conversion is made here.
"""

import math
from collections.abc import Sequence
from dataclasses import asdict, dataclass
from typing import Annotated

import jax
import jax.numpy as jnp
from jax.experimental import mesh_utils
from jax.sharding import AbstractMesh, AxisType, Mesh

from research.base import Tree
from research.base.configuration import COUNTABLE, Range, check, normalized
from research.base.spelling import has_arguments
from research.errors import UserError, is_interactive

AXES = ("replica", "stage", "data", "fsdp", "expert", "context", "tensor")

AxisSize = Annotated[
    int,
    Range("1 or more devices, or -1 for all remaining ones", lambda x: x == -1 or x >= 1),
    COUNTABLE,
]


@dataclass(frozen=True)
class MeshConfig:
    """Number of devices along each mesh axis. Their product is the number of devices of the run.

    One axis may be -1: it gets all remaining devices. Without -1, a run from Python takes the first
    devices that it needs, so one process can train on 1, 2 and 4 devices in turn.

    Example:
        >>> import research
        >>> sizes = research.MeshConfig(data=-1, tensor=2).sizes(8)  # on 8 devices
        >>> sizes["data"], sizes["tensor"]
        (4, 2)
    """

    replica: AxisSize = 1
    """Groups of devices that train separate models, such as replicas, clients or members."""

    stage: AxisSize = 1
    """Pipeline stages, each of which holds some of the layers."""

    data: AxisSize = -1
    """Parts of the batch; gradients are averaged at every step (-1: all remaining devices)."""

    fsdp: AxisSize = 1
    """Parts of the batch, and of all parameters and optimizer states (fully sharded)."""

    expert: AxisSize = 1
    """Groups of experts, in a mixture of experts."""

    context: AxisSize = 1
    """Parts of the sequence."""

    tensor: AxisSize = 1
    """Parts of the attention heads and hidden units of every layer."""

    @property
    def named_devices(self) -> int:
        """Smallest possible number of devices: the product of the sizes, with 1 for -1."""
        return math.prod(abs(size) for size in asdict(self).values())

    def _checked(self) -> dict[str, int]:
        config = normalized(MeshConfig, self)
        check(config, "experiment.mesh")
        return asdict(config)

    def sizes(self, devices: int) -> dict[str, int]:
        """Returns the size of every axis for a run with this number of `devices`.

        Raises UserError if their product cannot be `devices`.
        """
        sizes = self._checked()
        free = [axis for axis, size in sizes.items() if size == -1]
        if len(free) > 1:
            raise UserError(
                f"mesh axes {' and '.join(free)} are both -1: only one can take the remaining "
                "devices"
            )
        fixed = math.prod(size for size in sizes.values() if size != -1)
        product = (
            " × ".join(f"{axis} {size}" for axis, size in sizes.items() if size > 1) or "data 1"
        )
        if free:
            if fixed > devices or devices % fixed:
                raise UserError(
                    f"mesh {product} = {fixed} does not divide the {devices} devices of this run: "
                    f"use {_fitting(sizes, devices)}, or {_more_devices(fixed)}"
                )
            sizes[free[0]] = devices // fixed
        elif fixed != devices:
            raise UserError(
                f"mesh {product} = {fixed} devices, but {devices} "
                f"{'is' if devices == 1 else 'are'} available: "
                f"use {_fitting(sizes, devices)}, or {_more_devices(fixed)}"
            )
        return sizes

    def build(self, devices: Sequence[jax.Device] | None = None) -> Mesh:
        """Returns the mesh over `devices` (default: all, or in one process as many as it names).

        XLA's partitioner handles all axes. Raises UserError if the sizes do not fit.
        """
        if devices is None:
            takes_all = -1 in self._checked().values() or jax.process_count() > 1
            devices = jax.devices()[: None if takes_all else self.named_devices]
        sizes = self.sizes(len(devices))
        # `jax.make_mesh` refuses devices of several machines, each of which counts as a slice.
        shape = [sizes[axis] for axis in AXES]
        arranged = mesh_utils.create_device_mesh(shape, [*devices], allow_split_physical_axes=True)
        return Mesh(arranged, AXES, axis_types=(AxisType.Auto,) * len(AXES))


def _fitting(sizes: dict[str, int], devices: int) -> str:
    """Returns the options that change the mesh so that it uses all `devices`."""
    if has_arguments():
        return "sizes that fit them"
    others = {axis: size for axis, size in sizes.items() if axis != "data" and size != 1}
    options = [] if sizes["data"] == -1 else ["--mesh.data -1"]
    if -1 in others.values() or devices % math.prod(others.values()):
        options += [f"--mesh.{axis} 1" for axis in others]
    return " ".join(options)


def _more_devices(count: int) -> str:
    if is_interactive():
        return f"restart the kernel and call research.create_virtual_devices({count}) first"
    if has_arguments():
        return f"simulate {count} devices with research.create_virtual_devices({count})"
    return f"simulate {count} devices with --cpu-devices {count}"


def platform() -> str:
    """Returns the platform that programs are compiled for: `cpu`, `gpu` or `tpu`.

    This is the platform of the current mesh, whose devices may be on another machine. Without a
    mesh it is the default backend.
    """
    mesh = jax.sharding.get_abstract_mesh()
    if mesh.empty or mesh.abstract_device is None:
        return jax.default_backend()
    return str(mesh.abstract_device.platform)


def describe(mesh: Mesh | AbstractMesh) -> str:
    """Returns a short description of the mesh, for example `data 2 × tensor 4`."""
    split = [f"{axis} {size}" for axis, size in mesh.shape.items() if size > 1]
    return " × ".join(split) or "1 device"


def summable(array: jax.Array) -> jax.Array:
    """Returns `array` in a type that every backend can sum over devices."""
    if array.dtype == jnp.bfloat16 and platform() == "cpu":
        return array.astype(jnp.float32)
    return array


def sum_of_devices(tree: Tree, axes: str | tuple[str, ...]) -> Tree:
    """Returns `psum(tree, axes)` on every backend."""
    sums = jax.lax.psum(jax.tree.map(summable, tree), axes)

    def in_original_dtype(total: jax.Array, term: jax.Array) -> jax.Array:
        return total.astype(term.dtype) if term.dtype == jnp.bfloat16 else total

    return jax.tree.map(in_original_dtype, sums, tree)
