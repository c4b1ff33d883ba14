"""Describes the devices for which a plan is chosen, whether they are present or not."""

from collections.abc import Sequence
from dataclasses import replace
from typing import NamedTuple

import jax

from research.hosts.group.processes import gather_from_processes
from research.hosts.system.hardware import BETWEEN_SLICES, Hardware, hardware_like


class Machine(NamedTuple):
    """Equal devices."""

    hardware: Hardware
    size: int
    """The number of devices."""
    kind: str
    """The name of a device, such as `NVIDIA H200`."""
    memory_gb: float | None
    """The memory that a step can use on each (None: unknown, as on CPUs)."""
    may_idle: bool = False
    """Whether a plan may leave some of them out. All processes must take part in a step, and some
    chips of a TPU form no slice."""

    @classmethod
    def of(cls, devices: Sequence[jax.Device]) -> "Machine":
        """Returns the machine with these `devices`. All of their processes must call it."""
        first = devices[0]
        hardware = _with_links(hardware_like(first.platform, first.device_kind), devices)
        is_one_process = all(device.process_index == first.process_index for device in devices)
        return cls(
            hardware,
            size=len(devices),
            kind=first.device_kind,
            memory_gb=_memory_gb(devices, hardware),
            may_idle=is_one_process and first.platform != "tpu",
        )

    @classmethod
    def absent(cls, hardware: Hardware, count: int) -> "Machine":
        return cls(hardware, count, hardware.name, hardware.usable_memory / 1e9)

    def __str__(self) -> str:
        return f"{self.size} × {self.kind}"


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


def _memory_gb(devices: Sequence[jax.Device], hardware: Hardware) -> float | None:
    """Returns the memory that JAX may use on each device, or None on CPUs."""
    if hardware.is_cpu:
        return None
    local = [device for device in devices if device in jax.local_devices()]
    limit = (local[0].memory_stats() or {}).get("bytes_limit") if local else None
    if limit is None:
        return hardware.usable_memory / 1e9
    return min(map(int, gather_from_processes("memory of devices", str(limit)))) / 1e9
