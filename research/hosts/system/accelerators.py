"""Divides the GPUs of a host between its processes. Does not import JAX.

A process of JAX takes most of the memory of every GPU that it sees, so processes must see different
ones.
"""

import contextlib
import glob
import itertools
import math
import os
import re
import subprocess
import sys
from collections.abc import Sequence
from importlib import metadata
from importlib.util import find_spec

from research.base.optional_packages import install_command, pip_command
from research.errors import UserError
from research.hosts.system.network import host_name

VISIBLE = "CUDA_VISIBLE_DEVICES"

SHARE_OF_JOBS = 0.75
"""Share of a GPU's memory that several jobs divide. Each also has a context of CUDA beside it."""

TORCH_FOR = {"cuda12": "torch>=2.10,<2.11", "cuda13": "torch>=2.11,<2.17"}
"""The tested releases of PyTorch whose default wheels have the CUDA of each of JAX's extras.
If both plugins are installed, the first one counts, because it also serves old drivers."""


def visible_gpus() -> list[str]:
    """Returns the GPUs that this process was given, as entries for CUDA_VISIBLE_DEVICES."""
    if VISIBLE not in os.environ:
        return [str(number) for number in range(len(_accessible_gpus()))]
    entries = [entry.strip() for entry in os.environ[VISIBLE].split(",")]
    # CUDA stops at the first invalid entry, such as -1 or SLURM's NoDevFiles.
    return list(itertools.takewhile(re.compile(r"\d+|(GPU|MIG)-.+").fullmatch, entries))


def usable_gpus(command: Sequence[str] = ()) -> list[str]:
    """Returns the visible GPUs, or none if JAX will not use them in this `research` command."""
    if not _may_use(command, "cuda", "gpu", "rocm"):
        return []
    return visible_gpus() if VISIBLE in os.environ or find_spec("jax_plugins") else []


def uses_tpus(command: Sequence[str] = ()) -> bool:
    """Returns whether JAX will use TPUs, in this process or in a `research` command."""
    return _may_use(command, "tpu") and _has_tpus()


def gpu_pool(visible: list[str] | None = None) -> str:
    """Returns a text that is equal for processes that see the same GPUs. `visible` is the result
    of `visible_gpus`, if the caller has it.

    Numbers are not enough: each task that a scheduler confines to its own GPU sees GPU 0.
    """
    allocated = os.environ.get("SLURM_STEP_GPUS")
    return repr((host_name(), visible or visible_gpus(), _accessible_gpus(), allocated))


def equal_shares(gpus: int, processes: int, warn: bool = True) -> list[range]:
    """Returns the positions of each process's GPUs. Raises UserError if there are too few."""
    each, left = divmod(gpus, processes)
    if not each:
        raise UserError(
            f"host {host_name()} has {_counted(gpus)} for {processes} processes, which cannot "
            f"share one: start at most {gpus} there, or add --cpu-devices 1 to train on CPUs"
        )
    if left and warn:
        print(
            f"warning: host {host_name()} leaves {left} of its {gpus} GPUs unused, because its "
            f"{processes} processes need equally many: start a number that divides {gpus}",
            file=sys.stderr,
            flush=True,
        )
    return [range(process * each, (process + 1) * each) for process in range(processes)]


def process_environments(processes: int, command: Sequence[str]) -> list[dict[str, str]]:
    """Returns the variables that give each process of a `research` command its own GPUs.

    Raises UserError if the accelerators of this host cannot serve so many processes.
    """
    if processes > 1 and uses_tpus(command):
        raise UserError(
            f"one process uses all TPUs of host {host_name()}, so {processes} cannot run there: "
            "start one, or add --cpu-devices 1 to train on CPUs"
        )
    gpus = usable_gpus(command) if processes > 1 else []
    if not gpus:
        return [{} for _ in range(processes)]
    shares = equal_shares(len(gpus), processes)
    return [{VISIBLE: ",".join(gpus[position] for position in share)} for share in shares]


def job_environments(jobs: int, command: Sequence[str]) -> list[dict[str, str]]:
    """Returns `process_environments` for independent runs. If there are more of them than GPUs,
    each gets one GPU, and they divide `SHARE_OF_JOBS` of its memory, or the user's share."""
    gpus = usable_gpus(command)
    if not 0 < len(gpus) < jobs:
        return process_environments(jobs, command)
    chosen = [gpus[job % len(gpus)] for job in range(jobs)]
    name, total = memory_share(default=SHARE_OF_JOBS)
    shares = {gpu: math.floor(1000 * total / chosen.count(gpu)) / 1000 for gpu in chosen}
    return [{VISIBLE: gpu, name: f"{shares[gpu]:.3f}"} for gpu in chosen]


def memory_share(default: float) -> tuple[str, float]:
    """Returns the variable that limits JAX to a share of a GPU's memory, and its value or the
    `default`. Without the variable, JAX's pool can grow to the whole GPU."""
    # JAX has two names for it, and refuses to get both.
    names = ("XLA_CLIENT_MEM_FRACTION", "XLA_PYTHON_CLIENT_MEM_FRACTION")
    name = next((name for name in names if os.environ.get(name)), names[1])
    try:
        return name, float(os.environ.get(name) or default)
    except ValueError:
        raise UserError(f"{name} must be a share such as 0.9, but is {os.environ[name]}") from None


def group_launches(platform: str, devices: int) -> None:
    """Lets NCCL start the kernels of all GPUs of this process together, unless the user has chosen
    a mode. Call it before the first collective, with the number of this process's `devices`.

    Otherwise a call such as cudaFree can block one GPU's launch while the others wait for it. This
    is the remedy in NVIDIA's JAX Toolbox, docs/GPU_performance.md.
    """
    if platform == "gpu" and devices > 1:
        os.environ.setdefault("NCCL_LAUNCH_MODE", "GROUP")


def unused_gpus(platform: str, fix: str | None = None) -> str | None:
    """Returns a sentence if JAX's `platform` is the CPU, although GPUs are visible or allocated.

    `fix` replaces the advice that follows from this process's own settings.
    """
    if platform != "cpu":
        return None
    visible, allocated = len(visible_gpus()), os.environ.get("SLURM_GPUS_ON_NODE", "")
    gpus = visible or (int(allocated) if allocated.isdecimal() else 0)
    if not gpus:
        return None
    fix = fix or _way_to_gpus(visible)
    return f"THIS RUN USES ONLY CPUS, although it has {_counted(gpus)} on host {host_name()}: {fix}"


def _way_to_gpus(visible: int) -> str:
    if not _may_use((), "cuda", "gpu", "rocm") or os.environ.get("JAX_PLATFORMS", "")[:3] == "cpu":
        return f"unset JAX_PLATFORMS, which is {os.environ['JAX_PLATFORMS']}"
    if not _may_use(sys.argv, "cuda", "gpu", "rocm"):
        return "leave out --cpu-devices"
    if not visible:
        return f"check {VISIBLE} and `nvidia-smi`, which show none to this process"
    if problem := broken_cuda_installation():
        return problem
    if find_spec("jax_plugins") is None:
        command = install_command("cuda13")
        return f"install JAX's support for them with `{command}` (cuda12 for a V100)"
    return "set JAX_PLATFORMS=cuda, and JAX will say why it cannot use them"


def broken_cuda_installation() -> str | None:
    """Returns a sentence with the repair, if JAX may use GPUs and their packages do not fit."""
    if not _may_use(sys.argv, "cuda", "gpu"):
        return None
    return _mismatched_plugin() or _overwritten_libraries()


def _mismatched_plugin() -> str | None:
    """Returns a sentence for a CUDA plugin whose version is not that of jaxlib.

    pip leaves such a plugin when it upgrades JAX without the extra for CUDA.
    """
    jaxlib = _release_of("jaxlib")
    for extra in ("cuda12", "cuda13"):
        plugin = _release_of(f"jax-{extra}-plugin")
        if jaxlib is None or plugin in (None, jaxlib):
            continue
        command = pip_command("install", [f"jax[{extra}]=={_release_of('jax')}"])
        return (
            f"jax-{extra}-plugin has version {plugin}, but must have that of jaxlib, {jaxlib}: "
            f"run `{command}`, and restart Python"
        )
    return None


def _overwritten_libraries() -> str | None:
    """Returns a sentence if a library is installed for both CUDA 12 and 13.

    Both packages have the same files, so the later one wins. PyTorch's wheels bring their own.
    """
    extra = next((extra for extra in TORCH_FOR if _release_of(f"jax-{extra}-plugin")), None)
    clashing = []
    for library in ("cudnn", "nccl", "nvshmem"):
        pair = [f"nvidia-{library}-cu12", f"nvidia-{library}-cu13"]
        if all(map(_release_of, pair)):
            clashing += pair
    if extra is None or not clashing:
        return None
    packages = [f"jax[{extra}]=={_release_of('jax')}"]
    if _release_of("torch"):
        packages.append(TORCH_FOR[extra])
    return (
        f"{clashing[0]} and {clashing[1]} overwrite each other's files, so JAX may load libraries "
        f"for another CUDA: run `{pip_command('uninstall', clashing)}`, then "
        f"`{pip_command('install', packages)}`, and restart Python"
    )


def _release_of(package: str) -> str | None:
    """Returns an installed version without a suffix such as `.dev1`, which JAX ignores too."""
    try:
        version = metadata.version(package)
    except metadata.PackageNotFoundError:
        return None
    return re.split(r"\.?[^\d.]", version)[0]


def _counted(gpus: int) -> str:
    return f"{gpus} GPU{'s' if gpus != 1 else ''}"


def _may_use(command: Sequence[str], *platforms: str) -> bool:
    if any(word.partition("=")[0] == "--cpu-devices" for word in command):
        return False
    chosen = os.environ.get("JAX_PLATFORMS")
    return not chosen or not set(platforms).isdisjoint(chosen.split(","))


def _accessible_gpus() -> list[str]:
    """Returns unique names of the GPUs that the system lets this process open."""
    with contextlib.suppress(OSError, subprocess.SubprocessError):
        listing = subprocess.run(
            ["nvidia-smi", "-L"], capture_output=True, text=True, timeout=60, check=True
        )
        return re.findall(r"(?m)^GPU \d+: .*", listing.stdout)
    files = []
    for path in sorted(glob.glob("/dev/nvidia[0-9]*")):
        with contextlib.suppress(OSError):  # it belongs to another job
            os.close(os.open(path, os.O_RDONLY))
            files.append(path)
    return files


def _has_tpus() -> bool:
    if os.environ.get("JAX_PLATFORMS", "").startswith("tpu"):
        return True
    files = glob.glob("/dev/accel[0-9]*") + glob.glob("/dev/vfio/[0-9]*")
    return bool(files) and find_spec("libtpu") is not None
