"""Checks that the hosts of a run fit together: devices, versions, and a folder that all see."""

import contextlib
import json
import os
import platform
import secrets
import time
import zlib
from collections import Counter
from collections.abc import Mapping, Sequence
from importlib.metadata import PackageNotFoundError, version
from pathlib import Path
from typing import Any

from research.base.configuration import to_json
from research.errors import UserError
from research.hosts.group.log import warn_of_cost
from research.hosts.group.processes import barrier, count, gather_from_processes, is_first
from research.hosts.launcher.supervision import report_phase, send_report
from research.hosts.launcher.watchdog import LOADING
from research.hosts.system.accelerators import unused_gpus
from research.hosts.system.cpu import is_cpu_made_the_default
from research.hosts.system.network import host_name

PACKAGES = ("reigen", "jax", "jaxlib", "flax", "optax", "orbax-checkpoint", "numpy")

VISIBLE_SECONDS = 15.0
"""Time that a network disk may take to show a new file to another host."""


def check_hosts(folder: Path | None) -> None:
    """Raises UserError on all processes if their hosts differ, or do not share `folder`, if any.

    Warns if GPUs stay unused. After this call, the processes may take any time to load their data.
    """
    import jax

    if count() > 1:
        report_phase(LOADING)
        barrier("configs")  # a config may load data too
        report_phase("comparing the hosts")
        if problems := _problems_of_hosts() or (folder_problems(folder) if folder else []):
            raise UserError(problems[0])
    fix = None
    if is_cpu_made_the_default():
        fix = "start again with meshes that fit the GPUs, and without JAX_PLATFORM_NAME"
    unused = unused_gpus(jax.default_backend(), fix)
    sentences = gather_from_processes("unused GPUs", unused or "")
    if sentence := next(filter(None, sentences), None):
        warn_of_cost(sentence)
        if count() == 1:
            send_report(warning=sentence)  # a sweep does not show the output of its runs
    report_phase(LOADING)


def check_same_run(**settings: object) -> None:
    """Raises UserError on all processes if they were given different `settings`."""
    for name, value in settings.items() if count() > 1 else ():
        own = json.dumps(to_json(value), sort_keys=True, default=lambda part: type(part).__name__)
        texts = gather_from_processes("settings", own)
        if other := next((number for number, text in enumerate(texts) if text != texts[0]), 0):
            raise UserError(
                f"{count()} processes train one run, but process {other} has another {name} than "
                "process 0: give all the same settings, or set RESEARCH_PROCESSES=1 if each "
                "process of a script trains runs of its own"
            )


def first_difference(arrays: Mapping[str, object]) -> str | None:
    """Returns a phrase about the first of some local arrays that differs between the processes.

    All processes call it. They exchange only checksums.
    """
    if count() == 1:
        return None
    import numpy as np

    sums = {name: zlib.crc32(np.asarray(array).tobytes()) for name, array in arrays.items()}
    first, *others = map(json.loads, gather_from_processes("checksums", json.dumps(sums)))
    for process, other in enumerate(others, 1):
        for name in first:
            if other.get(name) != first[name]:
                return f"{name} has other values in process {process} than in process 0"
    return None


def versions() -> dict[str, str]:
    """Returns the versions of Python and of the packages that decide what a step computes."""
    found = {"Python": ".".join(platform.python_version_tuple()[:2])}
    for package in PACKAGES:
        try:
            found[package] = version(package)
        except PackageNotFoundError:
            found[package] = "none"
    return found


def _problems_of_hosts() -> list[str]:
    """Compares all processes. Each of them has to call this function."""
    import jax

    def gathered(*facts: object) -> list[Any]:
        texts = gather_from_processes("hosts", json.dumps([host_name(), *facts]))
        return [json.loads(text) for text in texts]

    # Different versions of JAX may fail to tell each other their devices.
    if problems := version_problems(gathered(versions())):
        return problems
    kinds = sorted({device.device_kind for device in jax.local_devices()})
    return device_problems(gathered(jax.local_device_count(), " and ".join(kinds)))


def version_problems(hosts: Sequence[tuple[str, Mapping[str, str]]]) -> list[str]:
    """Compares hosts, each given by its name and the versions of its packages."""
    problems = []
    for name in dict.fromkeys(name for _, installed in hosts for name in installed):
        values = [
            (host, f"{name} {installed[name]}" if name in installed else f"no {name}")
            for host, installed in hosts
        ]
        problems += differences(values, "install the same versions on every host")
    return problems


def device_problems(processes: Sequence[tuple[str, int, str]]) -> list[str]:
    """Compares processes, each given by its host and the number and kind of its devices."""
    return differences(
        [
            (host, f"a process with {number} {kind} device{'s' if number != 1 else ''}")
            for host, number, kind in processes
        ],
        "give every process the same number and kind of devices, or leave this host out",
    )


def differences(values: Sequence[tuple[str, str]], fix: str) -> list[str]:
    """Returns a sentence for each pair of host and value whose value is not the most common."""
    [(usual, _)] = Counter(value for _, value in values).most_common(1)
    example = next(host for host, value in values if value == usual)
    return [
        f"host {host} has {value}, but host {example} has {usual}: {fix}"
        for host, value in dict.fromkeys(values)
        if value != usual
    ]


def folder_problems(folder: Path) -> list[str]:
    """Returns a sentence for each host that does not see a file that process 0 writes to `folder`.

    All processes have to call this function. A folder of the same name on another disk is found.
    """
    name, problem = f".shared-{secrets.token_hex(8)}", ""
    if is_first():
        try:
            (folder / name).touch()
        except OSError as error:
            problem = f"host {host_name()} cannot write to {folder} ({error.strerror})"
    first = gather_from_processes("marker", json.dumps([host_name(), name, problem]))[0]
    writer, name, problem = json.loads(first)
    if not problem and not appears(folder / name):
        problem = f"host {host_name()} does not see what host {writer} writes to {folder}"
    problems = gather_from_processes("shared folder", problem)
    if is_first():
        with contextlib.suppress(OSError):
            (folder / name).unlink()
    fix = "put the run folder on a disk that all hosts mount, or at s3:// or gs://"
    return [f"{problem}: {fix}" for problem in dict.fromkeys(problems) if problem]


def appears(path: Path) -> bool:
    """Returns whether a file that another host has written is here within `VISIBLE_SECONDS`."""
    deadline = time.monotonic() + VISIBLE_SECONDS
    while not os.path.exists(path):
        if time.monotonic() > deadline:
            return False
        time.sleep(0.2)
        for parent in path.absolute().parents:
            with contextlib.suppress(OSError):
                os.scandir(parent).close()  # NFS then forgets that a name was missing
    return True
