"""Says how to install a missing dependency, however this package was installed."""

import importlib.util
import os
import re
import shlex
import sys
import traceback
from collections.abc import Sequence
from importlib import metadata
from typing import Literal

from research.errors import UserError


class NeedsFullInstallation(UserError, ModuleNotFoundError):
    """A part of this package that was used in an installation for only `shard` and `open_run`."""


def explain_light_installation(error: Exception, feature: str) -> NeedsFullInstallation | None:
    """Returns a sentence if `error` is our own import of a package that requirements/light.txt
    leaves out. `feature` is what the user has asked for."""
    if not isinstance(error, ModuleNotFoundError) or importlib.util.find_spec("flax") is not None:
        return None
    frames = [frame for frame, _ in traceback.walk_tb(error.__traceback__)]
    if not frames[-1].f_globals.get("__name__", "").startswith("research."):
        return None
    return NeedsFullInstallation(
        f"{feature} needs the package {error.name}, which the installation for `shard` and "
        "`open_run` lacks: run `pip install .` in the clone of Reigen"
    )


def install_command(extra: str) -> str:
    """Returns a shell command that adds the packages of `extra` to the running interpreter.

    It names the packages and not `reigen[extra]`, which pip would search on PyPI.
    """
    return pip_command("install", _requirements(extra) or [f".[{extra}]"])


def pip_command(verb: Literal["install", "uninstall"], packages: Sequence[str]) -> str:
    """Returns a shell command that changes these `packages` of the running interpreter."""
    if importlib.util.find_spec("pip") is None:  # uv creates environments without pip
        return shlex.join(["uv", "pip", verb, "--python", sys.executable, *packages])
    confirmation = ["-y"] if verb == "uninstall" else []  # a notebook cannot answer pip's question
    return shlex.join([sys.executable, "-m", "pip", verb, *confirmation, *packages])


def _requirements(extra: str) -> list[str]:
    try:
        lines = metadata.requires("reigen") or []
    except metadata.PackageNotFoundError:  # a checkout on PYTHONPATH
        return []
    marker = re.compile(rf"""extra == ["']{re.escape(extra)}["']""")
    return [line.partition(";")[0].strip() for line in lines if marker.search(line)]


def quiet_transformers() -> None:
    """Keeps `transformers` from advising to install PyTorch. Call it before the import."""
    os.environ.setdefault("TRANSFORMERS_NO_ADVISORY_WARNINGS", "1")
