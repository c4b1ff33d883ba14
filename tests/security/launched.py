"""The processes that a launch has started."""

import contextlib
import os
from pathlib import Path


def children(pid: int) -> list[int]:
    """Returns the child processes of a process, in the order of their start."""
    tasks = Path(f"/proc/{pid}/task").glob("*/children")
    return sorted(int(child) for path in tasks for child in path.read_text().split())


def listening(pid: int) -> set[int]:
    """Returns the TCP ports at which a process or its descendants listen, and none of others."""
    files, processes = set(), [pid]
    for process in processes:
        with contextlib.suppress(OSError):  # it has ended
            processes += children(process)
            for descriptor in Path(f"/proc/{process}/fd").iterdir():
                with contextlib.suppress(OSError):  # it is closed
                    files.add(os.readlink(descriptor))
    rows = [line.split() for line in Path("/proc/net/tcp").read_text().splitlines()[1:]]
    own = [row for row in rows if row[3] == "0A" and f"socket:[{row[9]}]" in files]
    return {int(row[1].rpartition(":")[2], 16) for row in own}


def is_running(pid: int) -> bool:
    """Returns whether a process exists and has not ended."""
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] != "Z"
    except FileNotFoundError, ProcessLookupError:  # the second one if it ends meanwhile
        return False
