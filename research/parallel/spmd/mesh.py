"""The device mesh: all devices of the run, arranged along named axes.

Axes are ordered from the slowest connections (first) to the fastest (last). So the kinds of
parallelism that communicate most use devices that are close to each other.
"""

import math
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import asdict, dataclass
from typing import Annotated

import jax
import numpy as np
from jax.experimental import mesh_utils
from jax.sharding import AbstractMesh, AxisType, Mesh, use_abstract_mesh

from research.base.configuration import COUNTABLE, Range, check, normalized
from research.base.spelling import has_arguments
from research.errors import UserError, is_interactive
from research.hosts.group import processes
from research.hosts.group.log import warn_of_cost
from research.hosts.system import cpu

AXES = ("replica", "stage", "data", "fsdp", "expert", "context", "tensor")
BUSY = ("fsdp", "expert", "context", "tensor")
"""The axes that communicate in every layer."""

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
    """Number of device groups that train separate models, such as DiLoCo replicas, federated
    clients or ensemble members."""

    stage: AxisSize = 1
    """Number of stages for pipeline parallelism. Each stage computes some of the layers."""

    data: AxisSize = -1
    """Number of devices for data parallelism, or -1 for all that the other axes leave. Each device
    gets a part of the batch, and the gradients are all-reduced in every step."""

    fsdp: AxisSize = 1
    """Number of devices for fully sharded data parallelism (FSDP). They split the batch, and also
    shard the parameters, the gradients and the optimizer state."""

    expert: AxisSize = 1
    """Number of devices for expert parallelism. Each one holds some of the experts of a mixture of
    experts (MoE)."""

    context: AxisSize = 1
    """Number of devices for context parallelism. Each one gets some of the tokens of every
    sequence."""

    tensor: AxisSize = 1
    """Number of devices for tensor parallelism. Each one computes some of the attention heads and
    hidden units of every layer."""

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
        product = _product(sizes)
        if free:
            if fixed > devices or devices % fixed:
                raise UserError(
                    f"mesh {product} = {fixed} does not divide the {devices} devices of this run: "
                    f"{_remedies(sizes, devices, fixed)}"
                )
            sizes[free[0]] = devices // fixed
        elif fixed != devices:
            raise UserError(
                f"mesh {product} = {fixed} devices, but {devices} "
                f"{'is' if devices == 1 else 'are'} available: "
                f"{_remedies(sizes, devices, fixed)}"
            )
        return sizes

    def build(self, devices: Sequence[jax.Device] | None = None) -> Mesh:
        """Returns the mesh over `devices` (default: all, or in one process as many as it names).

        XLA's partitioner handles all axes. If the sizes fit only the virtual devices beside an
        accelerator, the process moves to those. Raises UserError if the sizes fit neither.
        """
        if devices is None:
            _fall_back_to_virtual_devices(self)
            devices = default_devices(self)
        sizes = self.sizes(len(devices))
        return Mesh(_arranged(sizes, devices), AXES, axis_types=(AxisType.Auto,) * len(AXES))


def _arranged(sizes: dict[str, int], devices: Sequence[jax.Device]) -> np.ndarray:
    """Returns the `devices` with a dimension for each axis, and the last axes on the fastest links.

    Raises UserError for TPU chips that form no equal boxes.
    """
    shape = [sizes[axis] for axis in AXES]
    if devices[0].platform != "tpu":
        # `jax.make_mesh` refuses devices of several machines, each of which counts as a slice.
        return mesh_utils.create_device_mesh(shape, [*devices])
    chips = Counter(getattr(device, "slice_index", 0) for device in devices)
    if len(set(chips.values())) > 1:
        raise UserError(
            f"mesh {_product(sizes)} takes {' and '.join(map(str, chips.values()))} chips of its "
            "TPU slices, but needs equally many of each: use whole slices of one size"
        )
    across = _across_slices(sizes, len(chips))
    within = [size // parts for size, parts in zip(shape, across, strict=True)]
    try:
        if len(chips) == 1:
            return mesh_utils.create_device_mesh(shape, [*devices], allow_split_physical_axes=True)
        return mesh_utils.create_hybrid_device_mesh(
            within, across, [*devices], allow_split_physical_axes=True
        )
    except AssertionError:  # that is how JAX refuses chips that fill no box of coordinates
        raise UserError(
            f"mesh {_product(sizes)} takes {len(devices)} TPU chips that form no rectangular part "
            "of a slice: let one axis be -1, so that the mesh has all chips"
        ) from None


def _across_slices(sizes: dict[str, int], slices: int) -> list[int]:
    """Returns over how many TPU `slices` each axis reaches. The first axes send least, so they get
    the slow network between slices: data 4 × fsdp 8 on two slices has 2 for `data`."""
    across = []
    remaining = slices
    for axis in AXES:
        across.append(math.gcd(sizes[axis], remaining))
        remaining //= across[-1]
    busy = [axis for axis, parts in zip(AXES, across, strict=True) if parts > 1 and axis in BUSY]
    if busy:
        warn_of_cost(
            f"`{busy[0]}` communicates in every layer, but crosses the slow network between the "
            f"{slices} TPU slices: make `data`, `stage` or `replica` a multiple of {slices}"
        )
    return across


def default_devices(config: MeshConfig, backend: str | None = None) -> list[jax.Device]:
    """Returns the devices of `backend` that a mesh takes (None: of JAX's default backend)."""
    devices = jax.devices(backend)
    takes_all = -1 in config._checked().values() or jax.process_count() > 1
    return devices if takes_all else devices[: config.named_devices]


def _product(sizes: dict[str, int]) -> str:
    return " × ".join(f"{axis} {size}" for axis, size in sizes.items() if size > 1) or "data 1"


def _fits(config: MeshConfig, devices: Sequence[jax.Device]) -> bool:
    try:
        config.sizes(len(devices))
    except UserError:
        return False
    return True


def _fall_back_to_virtual_devices(config: MeshConfig) -> None:
    """Moves the process to its virtual devices, if the mesh fits them but not the accelerators.

    The whole process moves, because kernels and XLA's options follow the default backend.
    """
    if not cpu.virtual_device_count() or not _can_fall_back():
        return
    if _fits(config, default_devices(config)) or not _fits(config, default_devices(config, "cpu")):
        return
    accelerators = f"{jax.device_count()} × {jax.devices()[0].device_kind}"
    cpu.make_cpu_the_default()
    warn_of_cost(
        f"mesh {_product(config._checked())} does not fit the accelerators ({accelerators}), so "
        f"this process USES ONLY THE CPU from now on, as {jax.device_count()} virtual devices: to "
        "stay on the accelerators, choose a mesh that fits them"
    )


def _can_fall_back() -> bool:
    # On a cluster, a wrong mesh must end the job, which would otherwise hold idle accelerators.
    return cpu.allows_cpu() and processes.count() == 1


def _remedies(sizes: dict[str, int], devices: int, needed: int) -> str:
    """Returns the advice for a mesh that names `needed` devices, and does not fit `devices`."""
    advice = f"use {_fitting(sizes, devices)}"
    of_process, left = divmod(needed, processes.count())
    if not left and (simulation := _way_to_virtual_devices(of_process)):
        return f"{advice}, or {simulation}"
    return advice


def _way_to_virtual_devices(count: int) -> str | None:
    """Returns what gives each process `count` virtual devices, or None if it has them."""
    exist = cpu.virtual_device_count() == count
    is_on_cpu = jax.default_backend() == "cpu"
    if exist and is_on_cpu:
        return None
    simulate = f"simulate {count} devices"
    if processes.count() > 1:
        simulate += " in each process"
    if not is_interactive() and not has_arguments():
        return f"{simulate} with --cpu-devices {count}"
    steps = []
    if not is_on_cpu and (exist or not _can_fall_back()):
        steps.append("JAX_PLATFORMS=cpu")
    if not exist:
        steps.append(f"research.create_virtual_devices({count})")
    if is_interactive():
        return f"restart the kernel and begin with {' and '.join(steps)}"
    return f"{simulate} with {' and '.join(steps)}"


def _fitting(sizes: dict[str, int], devices: int) -> str:
    """Returns the options that change the mesh so that it uses all `devices`."""
    if has_arguments():
        return "sizes that fit them"
    others = {axis: size for axis, size in sizes.items() if axis != "data" and size != 1}
    options = [] if sizes["data"] == -1 else ["--mesh.data -1"]
    if -1 in others.values() or devices % math.prod(others.values()):
        options += [f"--mesh.{axis} 1" for axis in others]
    return " ".join(options)


def platform() -> str:
    """Returns the platform that programs are compiled for: `cpu`, `gpu` or `tpu`.

    This is the platform of the current mesh, whose devices may be on another machine. Without a
    mesh it is the default backend.
    """
    mesh = jax.sharding.get_abstract_mesh()
    if mesh.empty or mesh.abstract_device is None:
        return jax.default_backend()
    return str(mesh.abstract_device.platform)


def has_global_barriers() -> bool:
    """Returns whether any collective may wait for all devices, also for those of other groups. All
    devices must then run each collective equally often.

    On CPUs and GPUs, we expect that only of a collective-permute. The compiler for TPUs chooses a
    barrier for each collective, and has global ones. Its rules are not public, so we assume these.
    """
    return platform() == "tpu"


def describe(mesh: Mesh | AbstractMesh) -> str:
    """Returns a short description of the mesh, for example `data 2 × tensor 4`."""
    split = [f"{axis} {size}" for axis, size in mesh.shape.items() if size > 1]
    return " × ".join(split) or "1 device"


@contextmanager
def on_one_device(mesh: Mesh | None = None) -> Iterator[None]:
    """Traces for one device of a `mesh` (None: the current one), so that any number of examples
    fits."""
    current = jax.sharding.get_abstract_mesh() if mesh is None else mesh.abstract_mesh
    sizes = (1,) * len(current.axis_names)
    kinds = (AxisType.Auto,) * len(sizes)
    alone = AbstractMesh(sizes, current.axis_names, kinds, abstract_device=current.abstract_device)
    # A mesh can only replace one of its own size, or none.
    with use_abstract_mesh(AbstractMesh((), ())), use_abstract_mesh(alone):
        yield
