"""Gives the messages of a plan their time on the links of a cluster.

    seconds = bytes of a device / bandwidth + messages · latency

The last axes of a mesh lie within a host or a TPU slice, and the first ones cross it. So the
bandwidth depends on where the axes of a message lie.
"""

import math
from collections.abc import Iterable, Mapping
from functools import cache
from typing import NamedTuple

from research.hosts.system.hardware import Hardware, calibrated
from research.parallel.library.choice.plans import Plan
from research.parallel.spmd.mesh import AXES


class Message(NamedTuple):
    """Collectives in which the devices along some `axes` exchange their parts of `size` bytes."""

    axes: tuple[str, ...]
    size: float
    calls: float
    to_all: bool = False
    """Whether each device sends to all others. Otherwise they form a ring."""
    to_next: bool = False
    """Whether each device sends to its neighbor alone, as a pipeline stage does."""

    def sent(self, plan: Plan) -> float:
        """Returns the bytes that one device sends."""
        devices = math.prod(getattr(plan, axis) for axis in self.axes)
        return self.size * (devices - 1) / devices


class _Route(NamedTuple):
    """The links between the devices of a message."""

    bandwidth: float
    latency: float


class Links:
    """The connections between the devices of some `hardware`."""

    def __init__(self, hardware: Hardware):
        self._hardware = hardware
        self._rates = calibrated(hardware)
        self._route = cache(self._route_along)  # thousands of plans have the same mesh

    def seconds(self, plan: Plan, messages: Iterable[Message]) -> float:
        """Returns the time for which the `messages` travel, one after another."""
        mesh = tuple(plan.mesh.items())
        total = 0.0
        for message in messages:
            if sent := message.sent(plan):
                route = self._route(mesh, message.axes, message.to_all, message.to_next)
                total += sent / route.bandwidth + message.calls * route.latency
        return total

    def hosts(self, plan: Plan, axis: str) -> int:
        """Returns the number of hosts along an `axis`. A TPU slice counts as one."""
        return math.ceil(getattr(plan, axis) / self._neighbors(plan.mesh, (axis,)))

    def _route_along(
        self, mesh: tuple[tuple[str, int], ...], axes: tuple[str, ...], to_all: bool, to_next: bool
    ) -> _Route:
        sizes = dict(mesh)
        devices = math.prod(sizes.get(axis, 1) for axis in axes)
        neighbors = self._neighbors(sizes, axes)
        if to_next and neighbors < devices:  # one adapter carries the whole message
            neighbors = 1
        links = self._hardware.across_hosts(devices, neighbors, to_all)
        # Virtual devices share their cores, so a message waits for the threads of all groups.
        hops = math.prod(sizes.values()) if self._hardware.is_cpu else devices
        return _Route(self._rates.network * links, latency=hops * self._rates.hop)

    def _neighbors(self, sizes: Mapping[str, int], axes: tuple[str, ...]) -> int:
        """Returns how many of the devices along these `axes` share a host."""
        left = self._hardware.devices_per_host
        neighbors = 1
        for axis in reversed(AXES):
            on_host = min(sizes.get(axis, 1), left)
            left //= on_host
            if axis in axes:
                neighbors *= on_host
        return neighbors
