"""Bounds the folder of compiled programs, and recovers from its faults.

JAX has a bound too, but it takes a file lock for each program and lists the folder for each write.
JAX also warns of each program that it cannot read or write, and never replaces a damaged file.
"""

import glob
import os
import re
import warnings
from contextlib import suppress
from pathlib import Path
from typing import TextIO

from research.hosts.group.log import warn_of_cost
from research.hosts.group.processes import is_first

MAX_BYTES = 4 * 2**30
"""Size to which each start reduces the folder."""
LEAST_BYTES = 2**16
"""Size that a small program counts for. That bounds the time to list the files."""

_SUFFIX = "-cache"
_FAULT = r"Error (reading|writing) persistent compilation cache entry for '(.*?)': (.*)"
"""JAX's warning, with the name of the program and the cause."""
_FOR_ABSENT_DEVICES = "constructed with a Client|UNIMPLEMENTED"
"""The causes with which a compiler without devices refuses to load a sound program."""


def remove_old_programs(folder: Path) -> None:
    """Deletes the least recently used programs beyond `MAX_BYTES`."""
    programs: dict[str, os.stat_result] = {}
    with suppress(OSError), os.scandir(folder) as entries:
        for entry in entries:
            if entry.name.endswith(_SUFFIX):
                with suppress(FileNotFoundError):  # another start has deleted it
                    programs[entry.path] = entry.stat()
    total = 0
    for path in sorted(programs, key=lambda path: _last_use(programs[path]), reverse=True):
        total += max(programs[path].st_size, LEAST_BYTES)
        if total > MAX_BYTES:
            with suppress(OSError):
                os.unlink(path)


def _last_use(status: os.stat_result) -> float:
    return max(status.st_atime, status.st_mtime)  # some file systems note no reads


class _FaultReporter:
    """Is a `warnings.showwarning` that turns JAX's warnings about a `folder` into one of ours."""

    def __init__(self, folder: Path):
        self.folder = folder
        self._show_others = warnings.showwarning
        self._has_warned = False

    def __call__(
        self,
        message: Warning | str,
        category: type[Warning],
        filename: str,
        lineno: int,
        file: TextIO | None = None,
        line: str | None = None,
    ) -> None:
        fault = re.match(_FAULT, str(message))
        if fault is None:
            self._show_others(message, category, filename, lineno, file, line)
            return
        action, program, cause = fault.groups()
        if re.search(_FOR_ABSENT_DEVICES, cause):
            return
        if action == "reading":
            self._remove(program)
        if not self._has_warned:
            self._has_warned = True
            warn_of_cost(
                f"{action} a compiled program in {self.folder} has failed ({cause[:200]}), so "
                "starts take longer: if this repeats, set RESEARCH_CACHE to a writable folder with "
                "free space"
            )

    def _remove(self, program: str) -> None:
        """Deletes all programs of one name, as the warning lacks the key. JAX writes it again."""
        if is_first():
            for path in self.folder.glob(f"{glob.escape(program)}-*{_SUFFIX}"):
                with suppress(OSError):
                    path.unlink()


def report_faults_once(folder: Path) -> None:
    """Makes a damaged, full or read-only `folder` cost one warning in this process."""
    if isinstance(warnings.showwarning, _FaultReporter):
        warnings.showwarning.folder = folder
        return
    warnings.filterwarnings("always", _FAULT)  # also if the user turns warnings into errors
    warnings.showwarning = _FaultReporter(folder)
