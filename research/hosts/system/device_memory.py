"""Reads how much memory the accelerators of this process have left for a training step.

A script may hold other arrays, such as the unsharded model on GPU 0. They leave less for the step.
The step's own arguments may exist already too, but they are a part of the step's memory.
"""

import math
import os
from collections.abc import Iterable, Sequence
from typing import NamedTuple

import jax

from research.base import Tree
from research.hosts.system.accelerators import memory_share
from research.hosts.system.hardware import USABLE
from research.hosts.system.host_memory import available_bytes

NEGLIGIBLE = 0.01
"""Share of a device's memory up to which other arrays are ignored, such as keys or a batch."""
PINNED_HOST = "pinned_host"
"""JAX's name for the host's memory that a device can reach."""
PINNED_LIMIT = "XLA_PJRT_GPU_HOST_MEMORY_LIMIT_GB"
"""The variable with the GiB that XLA pins for each GPU at most. Its default is 64."""
PARTS = 20
"""Number of equal parts of a device's memory. A step gets only whole parts."""


class DeviceMemory(NamedTuple):
    """The memory of one device, in bytes."""

    limit: float
    """All that arrays and programs may take."""
    held: float = 0.0
    """The arrays that are no arguments of the step."""

    @property
    def free(self) -> float:
        """The memory that the other arrays leave. It is positive, so callers may divide by it."""
        if self.held <= NEGLIGIBLE * self.limit:
            return self.limit
        return max(self.limit - self.held, 1.0)

    @property
    def usable(self) -> float:
        """The `free` memory, rounded down. Choices read this figure, because a resume is exact only
        with the same choices, and its other arrays may differ a little."""
        parts = math.floor(PARTS * self.free / self.limit)
        return self.limit * parts / PARTS if parts else self.free


def fetched(array: Tree) -> Tree:
    """Returns a traced `array` in the device's memory."""
    return jax.device_put(array, jax.memory.Space.Device) if is_on_host(array) else array


def is_on_host(array: Tree) -> bool:
    """Returns whether an array or a tracer lies in the host's memory."""
    return isinstance(array, jax.Array) and jax.typeof(array).memory_space == jax.memory.Space.Host


def is_in_host_memory(array: jax.Array) -> bool:
    """Returns whether the host reads a concrete `array` in place. NumPy then gets a view of it."""
    platform = next(iter(array.sharding.device_set)).platform  # type: ignore[attr-defined]
    return platform == "cpu" or array.sharding.memory_kind != "device"


def smallest_limit(devices: Iterable[jax.Device]) -> float:
    """Returns the least `DeviceMemory.limit` of this process's part of the `devices`.

    It is infinite if the memory is unknown, as on CPUs and on absent devices.
    """
    return min((memory.limit for memory in _read(devices).values()), default=math.inf)


def pinned_limit(platform: str, devices_of_host: int) -> float:
    """Returns the bytes of the host's free memory that each of its devices may pin.

    What a device has pinned already counts as free, since that is the state of a step.
    """
    pinned = (x for x in jax.live_arrays() if x.sharding.memory_kind == PINNED_HOST)
    held = sum(array.addressable_data(0).nbytes for array in pinned)
    free = USABLE * (available_bytes() / devices_of_host + held)
    stated = os.environ.get(PINNED_LIMIT, "")
    allowed = 2**30 * (int(stated) if stated.isdecimal() else 64)
    return min(free, allowed if platform == "gpu" else math.inf)


def fullest_device(
    devices: Iterable[jax.Device], arguments: Tree = (), arrays: Sequence[Tree] = ()
) -> DeviceMemory | None:
    """Returns the memory of this process's device with the least room for a step on `devices`.

    The step's memory includes its own `arrays`, and all that are shaped like its `arguments`. The
    result is None if the memory is unknown, as on CPUs and on absent devices.
    """
    all_devices = set(devices)
    memories = _read(all_devices)
    if not memories:
        return None
    of_step = _buffers_of_step(arguments, arrays, all_devices)
    for device, memory in memories.items():
        held = memory.held - sum(of_step[device].values())
        memories[device] = memory._replace(held=max(held, 0))
    return min(memories.values(), key=lambda memory: memory.free)


def _read(devices: Iterable[jax.Device]) -> dict[jax.Device, DeviceMemory]:
    """Returns the memory of the local `devices` that report it. All their arrays count as held."""
    memories = {}
    for device in set(devices).intersection(jax.local_devices()):
        stats = device.memory_stats() or {}
        limit = stats.get("bytes_limit")
        if not limit:
            continue
        if device.platform != "tpu":  # a TPU reports only what its runtime leaves
            _, share = memory_share(default=1.0)
            if share > USABLE:  # CUDA and NCCL need the rest
                limit = round(limit * USABLE / share)
        memories[device] = DeviceMemory(limit, stats.get("bytes_in_use", 0))
    return memories


def _buffers_of_step(
    arguments: Tree, arrays: Sequence[Tree], devices: set[jax.Device]
) -> dict[jax.Device, dict[int, int]]:
    """Returns the size of each buffer of the step's arguments, by its device and its address.

    An array counts only if it is on all `devices`, since the step would get a copy of any other.
    The shapes also find the optimizer's state, and the state that a notebook's cell will replace.
    """
    shapes = {getattr(leaf, "shape", None) for leaf in jax.tree.leaves(arguments)}
    given = {*map(id, arrays)}
    buffers: dict[jax.Device, dict[int, int]] = {device: {} for device in devices}
    for array in jax.live_arrays():
        is_of_step = id(array) in given or array.shape in shapes
        is_on_host = array.sharding.memory_kind == PINNED_HOST
        if is_of_step and not is_on_host and array.sharding.device_set == devices:
            for shard in array.addressable_shards:  # several arrays may share a buffer
                buffers[shard.device][shard.data.unsafe_buffer_pointer()] = shard.data.nbytes
    return buffers
