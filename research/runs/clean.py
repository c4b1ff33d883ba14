"""Finds and removes what killed commands have left outside of their run folders."""

import contextlib
import tempfile
import time
from pathlib import Path

from research.base.cache import cache_folder
from research.base.file_status import exists, is_dir
from research.base.private_folders import check_private
from research.run_folder.storage.disk_errors import files_below, matching
from research.run_folder.storage.memory.snapshot_files import (
    RECENT_SECONDS,
    Leftover,
    snapshot_leftovers,
)

TEMPORARY_PREFIX = "reigen-reproduce-"
"""Start of the names of the temporary folders in which `research reproduce --quick` trains."""


def clean(remove: bool = False, include_useful: bool = False) -> list[Leftover]:
    """Prints what commands have left behind, and returns it. With `remove`, also removes it.

    Never removes what a process uses. Snapshots from which a run could continue are removed only
    with `include_useful`.
    """
    found = [*snapshot_leftovers(), *_temporary_leftovers()]
    unused = 0
    for leftover in found:
        state = "unused"
        if leftover.is_used:
            state = "in use"
        elif leftover.is_useful and not include_useful:
            state = "useful"
        unused += state == "unused"
        size = f"{leftover.size() / 1e6:.1f} MB"
        if remove and state == "unused":
            leftover.remove()
            state = "in use" if exists(leftover.path) else "removed"
        print(f"{state:<7} {size:>10}  {leftover.path}: {leftover.description}")
    if not found:
        print("nothing was left behind")
    elif unused and not remove:
        print("to remove what is unused, run `research clean --remove`")
    return found


def _temporary_leftovers() -> list[Leftover]:
    """Returns old temporary folders, and files in the cache that were never completed."""
    folders = matching(Path(tempfile.gettempdir()), f"{TEMPORARY_PREFIX}*")
    caches = [cache_folder() / name for name in ("data", "tokenizers")]
    files = [path for cache in caches for path in files_below(cache) if path.match("tmp*")]
    found = []
    for path in sorted([*folders, *files]):
        with contextlib.suppress(OSError):
            check_private(path)
            if time.time() - path.stat().st_mtime > RECENT_SECONDS:
                kind = "temporary folder" if is_dir(path) else "incomplete file"
                found.append(Leftover(path, f"{kind} of a killed command"))
    return found
