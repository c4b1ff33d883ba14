"""Reads how much of the host's memory this process can still get.

A container or a Slurm job sees all memory of its host, but Linux kills it at the limit of its
control group. That limit may be on any parent of the process's own group.
"""

from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import psutil

from research.base.file_status import exists

MEMBERSHIP = Path("/proc/self/cgroup")
GROUPS = Path("/sys/fs/cgroup")


class _Names(NamedTuple):
    """The names that a version of control groups gives to the figures of a group."""

    limit: str
    usage: str
    cached: tuple[str, str]
    """The entries of `memory.stat` for cached files, which Linux drops before it kills."""


_BY_CONTROLLER = {
    "": _Names("memory.max", "memory.current", ("active_file", "inactive_file")),  # version 2
    "memory": _Names(
        "memory.limit_in_bytes",
        "memory.usage_in_bytes",
        ("total_active_file", "total_inactive_file"),
    ),
}


def available_bytes() -> int:
    """Returns the free memory of the host, or the least room in this process's control groups."""
    return min([int(psutil.virtual_memory().available), *_rooms_in_groups()])


def _rooms_in_groups() -> Iterator[int]:
    if not exists(MEMBERSHIP):  # as on macOS
        return
    for line in MEMBERSHIP.read_text().splitlines():
        _, controller, path = line.split(":", 2)
        if controller not in _BY_CONTROLLER:
            continue
        names = _BY_CONTROLLER[controller]
        own = Path(path.lstrip("/"))
        for group in (own, *own.parents):
            folder = GROUPS / controller / group
            try:
                limit = (folder / names.limit).read_text().strip()
                usage = int((folder / names.usage).read_text())
                entries = (folder / "memory.stat").read_text().splitlines()
            except OSError:  # a container shows only its own group, in the place of the root
                continue
            if limit != "max":
                statistics = dict(entry.split() for entry in entries)
                cached = sum(int(statistics.get(name, 0)) for name in names.cached)
                yield max(int(limit) - usage + cached, 0)
