"""Describes the devices for which a plan is chosen, whether they are present or not."""

import json
import socket
from collections.abc import Sequence
from dataclasses import replace
from typing import NamedTuple

import jax

from research.base import Tree
from research.base.spelling import setting
from research.hosts.group.log import log
from research.hosts.group.processes import gather_from_processes
from research.hosts.system.device_memory import DeviceMemory, fullest_device, pinned_limit
from research.hosts.system.hardware import BETWEEN_SLICES, GPUS, Hardware, hardware_like
from research.parallel.spmd.compilation import AMPERE

ABSENT_HOST_GB = 250.0
"""The host's memory for each absent device: an eighth of that of a DGX H100."""


class Machine(NamedTuple):
    """Equal devices."""

    hardware: Hardware
    size: int
    """The number of devices."""
    kind: str
    """The name of a device, such as `NVIDIA H200`."""
    memory_gb: float | None
    """The free memory of the fullest one, rounded down (None: unknown, as on CPUs)."""
    may_idle: bool = False
    """Whether a plan may leave some of them out. All processes must take part in a step, and some
    chips of a TPU form no slice."""
    rounded_off_gb: float = 0.0
    """The free memory beyond `memory_gb`. A plan that an earlier start has chosen may use it."""
    host_gb: float = ABSENT_HOST_GB
    """The free memory of its host that a device may pin."""

    @classmethod
    def of(
        cls, devices: Sequence[jax.Device], arguments: Tree = (), arrays: Sequence[Tree] = ()
    ) -> "Machine":
        """Returns the machine with these `devices`. All of their processes must call it.

        The step's own `arrays` count as free memory, and so do all shaped like its `arguments`.
        """
        first = devices[0]
        hardware = _with_links(_hardware_like(first), devices)
        is_one_process = all(device.process_index == first.process_index for device in devices)
        machine = cls(
            hardware,
            size=len(devices),
            kind=first.device_kind,
            memory_gb=None,
            may_idle=is_one_process and first.platform != "tpu",
        )
        if hardware.is_cpu:
            return machine
        local = fullest_device(devices, arguments, arrays)
        if local is not None:
            machine = machine._replace(host_gb=_free_on_hosts(first.platform) / 1e9)
        memory = _memory(hardware, local)
        rounded_off = memory.free - memory.usable
        return machine._replace(memory_gb=memory.usable / 1e9, rounded_off_gb=rounded_off / 1e9)

    @classmethod
    def absent(cls, hardware: Hardware, count: int) -> "Machine":
        return cls(hardware, count, hardware.name, hardware.usable_memory / 1e9)

    def __str__(self) -> str:
        return f"{self.size} × {self.kind}"


def _hardware_like(device: jax.Device) -> Hardware:
    """Returns the figures of a device. Any NVIDIA GPU before the A100 gets those of a T4."""
    major = str(getattr(device, "compute_capability", "")).partition(".")[0]
    if major.isdecimal() and int(major) < AMPERE:
        return GPUS["t4"]
    return hardware_like(device.platform, device.device_kind)


def _with_links(hardware: Hardware, devices: Sequence[jax.Device]) -> Hardware:
    """Returns `hardware` with the number of `devices` that its fast links join."""
    # For JAX, a host with GPUs is a slice too.
    group = "process_index" if hardware.is_cpu else "slice_index"
    groups = [getattr(device, group, 0) for device in devices]
    joined = groups.count(groups[0])
    if hardware.platform == "tpu":
        return replace(hardware, devices_per_host=joined, network=BETWEEN_SLICES)
    if hardware.is_cpu or joined < len(devices):
        return replace(hardware, devices_per_host=joined)
    return hardware


def _free_on_hosts(platform: str) -> float:
    """Returns the bytes that a device of the fullest host may pin. Processes may share a host."""
    host = socket.gethostname()
    processes = gather_from_processes("hosts", host).count(host)
    own = pinned_limit(platform, processes * jax.local_device_count())
    return min(map(float, gather_from_processes("memory of hosts", str(own))))


def _memory(hardware: Hardware, local: DeviceMemory | None) -> DeviceMemory:
    """Returns the memory of the fullest device of all processes, given the `local` one."""
    if local is None:
        return DeviceMemory(hardware.usable_memory)
    texts = gather_from_processes("memory of devices", json.dumps(local))
    memories = [DeviceMemory(*json.loads(text)) for text in texts]
    fullest = min(memories, key=lambda memory: memory.free)
    if fullest.usable < fullest.limit:
        log(
            f"other arrays hold {fullest.held / 1e9:.3g} of the {fullest.limit / 1e9:.3g} GB of a "
            f"device, so a plan gets {fullest.usable / 1e9:.3g} GB unless you state "
            f"{setting('compute.memory_gb')}: to get more, first delete what no step needs, such "
            "as an unsharded model"
        )
    return fullest
