"""Examines the hosts of a cluster, and then starts the tests of their devices.

software   compares the versions and settings of all hosts
network    every host connects to a free port of every other, as NCCL and Gloo do
folder     all hosts read and write the same folder for runs, and a lock keeps the others out
bucket     in place of a folder: every host writes a file at the address, and reads that of the next

A test that needs another is left out if that one has failed.
"""

import contextlib
import math
import os
import platform
import re
import secrets
import shutil
import socket
import time
from collections import Counter
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from importlib.metadata import distributions
from pathlib import Path
from typing import Any

from research.base.file_status import exists
from research.base.object_store import Store
from research.base.paths import is_address
from research.base.threads import within
from research.deployment.elastic.channel import Channel, Listener
from research.errors import RunError, UserError
from research.hosts.group import consistency
from research.hosts.group.consistency import version_problems, versions
from research.hosts.group.locks import is_locked, try_lock
from research.hosts.system.cpu import cores
from research.tools.doctor.devices import check_all_devices, check_laws, check_own_devices
from research.tools.doctor.group import Group
from research.tools.doctor.probe import reason
from research.tools.doctor.report import by_value, named


def examine(
    group: Group,
    folder: Path | str,
    cpu_devices: int | None,
    seconds: float,
    save: Callable[[], None],
) -> None:
    """Runs all tests, and fills the group's report. A test of devices may take `seconds`.

    Calls `save` after each part, because a scheduler may end all processes when the first fails.
    """
    report = group.report
    check_software(group, seconds)
    save()
    check_network(group)
    can_connect = not report.problems
    save()
    if is_address(folder):
        check_bucket(group, str(folder))
    else:
        check_folder(group, Path(folder))
    save()
    can_train = check_own_devices(group, cpu_devices, seconds)
    save()
    if can_connect and can_train and len(group.members) == group.expected:
        if report.laws:
            check_laws(group, cpu_devices, seconds, save)
        else:
            check_all_devices(group, cpu_devices, seconds)
    if counts := Counter(row["result"] for row in report.laws.values()):
        report.say("laws", ", ".join(f"{count} {result}" for result, count in counts.items()))
        if not (counts["passed"] or counts["measured"] or report.problems):
            report.problem("all chosen checks were skipped: choose others, or use --laws alone")
    for test in () if report.laws else ("matmul", "all_reduce", "steps", "bfloat16"):
        if test not in report.results and test not in report.skipped:
            report.skip(test, "an earlier problem prevents it")
    report.is_complete = True
    save()


VARIABLES = (
    *("JAX_PLATFORMS", "JAX_NUM_CPU_DEVICES", "JAX_LOCAL_DEVICE_IDS"),
    *("JAX_DEFAULT_MATMUL_PRECISION", "XLA_FLAGS", "XLA_PYTHON_CLIENT_MEM_FRACTION"),
    *("CUDA_VISIBLE_DEVICES", "NVIDIA_TF32_OVERRIDE", "TPU_ACCELERATOR_TYPE"),
    *("NCCL_SOCKET_IFNAME", "NCCL_IB_HCA", "NCCL_IB_DISABLE", "NCCL_P2P_DISABLE", "NCCL_NET"),
    *("NCCL_ALGO", "NCCL_PROTO", "RESEARCH_LOCKS", "SLURM_GPUS_ON_NODE", "SLURM_CPUS_ON_NODE"),
)
"""The only variables that a report contains. Any other may hold a secret."""

ACCELERATOR_PACKAGES = re.compile(r"jax-(cuda|rocm).*|libtpu|nvidia-(nccl|cudnn|cublas)(-cu\d+)?")


def check_software(group: Group, seconds: float) -> None:
    """Reports the hosts, and those whose versions differ from the others'."""
    report, found = group.report, group.gather(_software(), seconds)
    report.results["expected_processes"] = group.expected
    report.results["processes"] = [
        {"process": process, "host": group.members[process].host} | software
        for process, software in found.items()
    ]
    installed = [(host, software["versions"]) for host, software in group.by_host(found)]
    hosts = named(host for host, _ in installed)
    report.say("processes", f"{len(found)} of {group.expected}, on {hosts}")
    report.say("versions", ", ".join(map(" ".join, installed[0][1].items())))
    for sentence in version_problems(installed):
        report.problem(sentence)


def _software() -> dict[str, Any]:
    installed = versions()
    for package in distributions():
        name = (package.name or "").lower().replace("_", "-")
        if ACCELERATOR_PACKAGES.fullmatch(name):
            installed.setdefault(name, package.version)
    return {
        "system": platform.platform(),
        "cores": cores(),
        "versions": installed,
        "variables": {name: os.environ[name] for name in VARIABLES if name in os.environ},
    }


CONNECT_SECONDS = 4.0
THREADS = 128


def check_network(group: Group) -> None:
    """Reports the time of a TCP connection between all pairs of hosts, or why there is none."""
    members, report = dict(group.members), group.report
    first_at = {members[process].address: process for process in sorted(members, reverse=True)}
    if len(first_at) == 1:
        report.skip("network", "there is only one host")
        return
    addresses = {process: address for address, process in first_at.items()}
    if not group.is_leader:
        addresses[0] = group.channels[0].peer
    with contextlib.ExitStack() as stack:
        port = None
        if group.process in addresses:
            # The others reach this host where its first connection to another host ends.
            remote = [number for number in group.channels if number == 0 or members[number].address]
            listener = Listener(
                (group.channels[min(remote)].address, 0), group.credentials, Channel.close
            )
            stack.callback(listener.close)
            port = listener.port
        ports = group.gather(port)
        others = [other for other in ports if port and ports[other] and other != group.process]

        def link(other: int) -> dict[str, Any]:
            ends = {"from": members[group.process].host, "to": members[other].host}
            return ends | {"address": addresses[other]} | _connect(addresses[other], ports[other])

        with ThreadPoolExecutor(THREADS) as pool:
            own = list(pool.map(link, others))
        # Only a summary of the good links travels: their number is the square of the hosts'.
        times = [each["milliseconds"] for each in own if "error" not in each]
        summary = {
            "host": members[group.process].host,
            "reached": len(times),
            "slowest_milliseconds": max(times, default=0),
            "failed": [each for each in own if "error" in each],
        }
        seconds = CONNECT_SECONDS * math.ceil(len(first_at) / THREADS)
        found = group.gather(summary if port else None, seconds)
    hosts = report.results["network"] = [each for each in found.values() if each]
    failed = [link for each in hosts for link in each["failed"]]
    reached = sum(each["reached"] for each in hosts)
    slowest = max((each["slowest_milliseconds"] for each in hosts), default=0)
    report.say(
        "network",
        f"{reached} of {reached + len(failed)} connections between {len(hosts)} hosts work; "
        f"the slowest opens in {slowest:.1f} ms",
    )
    targets = [(each["from"], "{to} at {address} ({error})".format_map(each)) for each in failed]
    for target, sources in by_value(targets).items():
        report.problem(
            f"{named(sources)} cannot reach host {target}: add a route between them, and let "
            "their firewalls allow all TCP ports for each other"
        )


def _connect(address: str, port: int) -> dict[str, Any]:
    began = time.perf_counter()
    try:
        with socket.create_connection((address, port), CONNECT_SECONDS):
            return {"milliseconds": round(1000 * (time.perf_counter() - began), 2)}
    except OSError as error:
        return {"error": reason(error)}


DISK_SECONDS = 5.0
"""Time that the disk has for a few operations."""

BUCKET_SECONDS = 30.0
"""Time that an object store has for a request, including the search for credentials."""

SHARE = "use a folder on a disk that all hosts mount at this path, or an address such as s3://"


def check_folder(group: Group, folder: Path) -> None:
    """Reports whether `folder` is shared and can be locked. Removes all that it creates."""
    cleanup = contextlib.ExitStack()
    try:
        _check(group, folder.absolute(), cleanup)
    finally:
        with contextlib.suppress(OSError):
            within(DISK_SECONDS, cleanup.close)


def _check(group: Group, folder: Path, cleanup: contextlib.ExitStack) -> None:
    report, writer = group.report, group.members[group.leader].host
    token = group.gather(secrets.randbits(48))[group.leader]
    trial = folder / f".doctor-{token:x}"
    result: dict[str, Any] = {"path": str(folder), "shared": False, "lock": None}
    report.results["folder"] = result

    def passes(test: Callable[[], str | None]) -> bool:
        fix = "check its mount, rights and free space, or use another folder"
        return _passes(group, test, consistency.VISIBLE_SECONDS + DISK_SECONDS, folder, fix)

    def create() -> None:
        if group.is_leader:
            for parent in reversed(trial.parents):
                if not exists(parent):
                    parent.mkdir(exist_ok=True)
                    cleanup.callback(parent.rmdir)
            trial.mkdir(parents=True)
            cleanup.callback(shutil.rmtree, trial)
            result["free_bytes"] = shutil.disk_usage(trial).free

    def write() -> str | None:
        if not consistency.appears(trial):
            return f"{folder} does not show what host {writer} writes to it: {SHARE}"
        new = trial / f"{group.process}.new"
        new.write_text("written\n")
        new.replace(new.with_suffix(""))  # as checkpoints are completed
        return None

    def read() -> str | None:
        for process, member in group.members.items():
            if group.is_leader and not consistency.appears(trial / str(process)):
                return f"{folder} does not show what host {member.host} writes to it: {SHARE}"
        return None

    def lock() -> None:
        if group.is_leader and (held := try_lock(trial / "lock")):
            result["lock"] = cleanup.enter_context(held).method

    def is_kept_out() -> str | None:
        if consistency.appears(trial / "lock") and is_locked(trial / "lock"):
            return None
        return (
            f"the lock that host {writer} holds in {folder} has no effect, so two jobs could write "
            "the same run: set RESEARCH_LOCKS=lease on all hosts"
        )

    result["shared"] = passes(create) and passes(write) and passes(read)
    if not result["shared"]:
        report.skip("lock", "it needs a folder that all hosts can use")
    elif not (passes(lock) and passes(is_kept_out)):
        result["lock"] = None
    elif "free_bytes" in result:
        shared = "is shared" if len(group.members) > 1 else "can be written"
        free = f"{result['free_bytes'] / 1e9:,.0f} GB free"
        report.say("folder", f"{folder} {shared}, can be locked ({result['lock']}), has {free}")


def check_bucket(group: Group, address: str) -> None:
    """Reports whether all hosts can write, list, read and delete the same files at `address`."""

    store, trial = Store(address), f".doctor-{group.gather(secrets.randbits(48))[group.leader]:x}"
    other = min((p for p in group.members if p > group.process), default=min(group.members))
    writer, written = group.members[other].host, []

    def write() -> None:
        store.write(name := f"{trial}/{group.process}", b"written")
        written.append(name)

    def read() -> str | None:
        if str(other) in store.children(trial) and store.read(f"{trial}/{other}"):
            return None
        return (
            f"{store.address} does not show what host {writer} writes to it: give all hosts the "
            "same address and endpoint"
        )

    def passes(test: Callable[[], str | None]) -> bool:
        fix = "check the address, your credentials and the network"
        return _passes(group, test, BUCKET_SECONDS, store.address, fix)

    is_shared = passes(write) and passes(read)
    group.report.results["folder"] = {"path": store.address, "shared": is_shared, "lock": None}
    if passes(lambda: store.remove(written)) and is_shared:
        group.report.say("bucket", f"every host can write, read and delete at {store.address}")


def _passes(
    group: Group, test: Callable[[], str | None], seconds: float, place: Path | str, fix: str
) -> bool:
    """Returns whether a `test` of `place` passes on all processes. It returns a failure or None."""
    try:
        failure = within(seconds, test)
    except (UserError, RunError) as error:
        failure = str(error)
    except OSError as error:
        failure = f"{place} cannot be used ({reason(error)}): {fix}"
    failures = group.gather(failure, seconds)
    group.report.problem_of_hosts(group.by_host(failures))
    return not any(failures.values())
