"""The environment in which a run starts: its versions, its devices and the commits of its code."""

import contextlib
import inspect
import os
import platform
import subprocess
import sys
from collections.abc import Iterable
from datetime import datetime
from functools import cache, partial
from importlib.metadata import PackageNotFoundError, version
from pathlib import Path

from research.base.formats import Json
from research.base.masking import masked_command, masked_text
from research.hosts.group.processes import count
from research.hosts.system.cpu import num_threads
from research.run_folder.storage.folder import RunFolder

PACKAGES = ("jax", "jaxlib", "flax", "optax", "orbax-checkpoint", "grain", "numpy", "reigen")

_version = cache(version)  # each call reads a package's whole description


def versions() -> dict[str, str]:
    """Returns the versions of Python and of the packages that can change a result."""
    found = {"python": platform.python_version()}
    for package in PACKAGES:
        with contextlib.suppress(PackageNotFoundError):
            found[package] = _version(package)
    return found


def environment(seed: int | None) -> Json:
    """Returns versions, devices, commit, command and seed, which are needed to repeat a run."""
    import jax

    devices = jax.devices()
    return {
        "started": datetime.now().astimezone().isoformat(timespec="seconds"),
        "command": masked_command(sys.argv),
        "versions": versions(),
        "platform": platform.platform(),
        "host": platform.node(),
        "backend": jax.default_backend(),
        "device": devices[0].device_kind,
        "devices": len(devices),
        "hardware": hardware(),
        "processes": count(),
        "threads": num_threads(),
        "seed": seed,
        "git": _git_commit(),
    }


def hardware() -> str:
    """Returns one line about the machine: processor, cores of this process, and devices."""
    import jax

    cores = len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count()
    devices = jax.devices()
    plural = "s" if len(devices) > 1 else ""
    return f"{processor()}, {cores} cores; {len(devices)} {devices[0].device_kind} device{plural}"


@cache
def processor() -> str:
    """Returns the model of this host's CPU."""
    with contextlib.suppress(OSError):
        for line in Path("/proc/cpuinfo").read_text().splitlines():
            if line.startswith("model name"):
                return line.partition(":")[2].strip()
    return platform.processor() or platform.machine()


@cache
def _git_commit() -> Json | None:
    """Returns the commit of the code, and whether files have changed since. None without git.

    A process keeps the code that it has imported, so all its runs have the same answer.
    """
    git = partial(_git, Path(__file__).parent)
    try:
        # An environment inside the user's own repository does not have that repository's commit.
        git("ls-files", "--error-unmatch", Path(__file__).name)
        changed = bool(git("status", "--porcelain"))
        return {"commit": git("rev-parse", "HEAD").decode().strip(), "changed": changed}
    except OSError, subprocess.SubprocessError:
        return None


PATCH = "uncommitted.patch"


CODE = ("*.py", "*.toml", "*.yaml", "*.yml", "*.sh", "*.c", "*.cc", "*.cpp", "*.cu", "*.h")
"""New files whose names a run keeps. Those of other files may be private, or very many."""


def record_repository(folder: RunFolder, places: Iterable[Path]) -> Json | None:
    """Returns the commit and the changed files of the user's repository, which is the first one
    with one of these folders. Writes the changes of the modules that this program has imported
    to `uncommitted.patch`. Other files, such as a launch script, often have secrets."""
    for place in dict.fromkeys(places):
        with contextlib.suppress(OSError, subprocess.SubprocessError):
            top = Path(os.fsdecode(_git(place, "rev-parse", "--show-toplevel").rstrip(b"\n")))
            commit = _git(top, "rev-parse", "HEAD").decode().strip()
            edited = _git(top, "diff", "--name-only", "-z", "HEAD")
            new = _git(top, "ls-files", "-z", "--others", "--exclude-standard", "--", *CODE)
            plain = (
                "--no-ext-diff",
                "--no-textconv",
                "--no-color",
                "--src-prefix=a/",
                "--dst-prefix=b/",
            )
            (folder.path / PATCH).unlink(missing_ok=True)
            if imported := _imported(top, os.fsdecode(edited).split("\0")[:-1]):
                patch = _git(top, "--literal-pathspecs", "diff", *plain, "HEAD", "--", *imported)
                (folder.path / PATCH).write_bytes(os.fsencode(masked_text(os.fsdecode(patch))))
            names = (edited + new).decode(errors="replace").split("\0")[:-1]
            return {"path": str(top), "commit": commit, "changed": names}
    return None


def _imported(top: Path, names: list[str]) -> list[str]:
    """Returns those files of the repository `top` from which this program has a module."""
    # `getattr` would load a lazy module.
    files = {inspect.getattr_static(module, "__file__", None) for module in [*sys.modules.values()]}
    endings = tuple(Path(name).name for name in names)
    candidates = [file for file in files if isinstance(file, str) and file.endswith(endings)]
    loaded = set(map(os.path.realpath, candidates))
    return [name for name in names if os.path.realpath(top / name) in loaded]


def _git(folder: Path, *arguments: str) -> bytes:
    # A killed `git status` would leave its lock in the repository, and block the next commit.
    command = ["git", "--no-optional-locks", "-c", "core.fsmonitor=false", *arguments]
    return subprocess.run(command, cwd=folder, capture_output=True, check=True, timeout=10).stdout
