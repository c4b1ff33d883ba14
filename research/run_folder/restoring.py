"""The steps of a restore besides reading a checkpoint: snapshots, leftovers and disk space.

A checkpoint or a snapshot is left out if the run has since continued from an earlier step. So is a
snapshot from a launch that the folder does not record, as after an older copy of the folder was
restored. A run in a bucket uses such a snapshot, because the bucket may lack the newest segment. A
checkpoint from such a launch is used, with a warning.
"""

import contextlib
import os
import platform
import shutil
import time
from collections.abc import Callable
from pathlib import Path

import jax

from research.base import Tree
from research.errors import RunError, UserError
from research.hosts.group.log import log, warn_of_failure
from research.hosts.group.processes import (
    count,
    gather_from_processes,
    index,
    on_process_0,
)
from research.hosts.launcher.supervision import send_report
from research.hosts.system.network import host_name
from research.parallel.layer_stacks.rows import LayerOrder
from research.run_folder.storage.disk_errors import matching
from research.run_folder.storage.folder import Line, RunFolder, Segment
from research.run_folder.storage.memory import snapshots as host_memory
from research.run_folder.storage.memory.snapshot_files import snapshot_folder
from research.run_folder.storage.remote_runs import address_in


def from_snapshot(
    run: RunFolder,
    latest: int | None,
    identity: str,
    abstract: Tree,
    order: LayerOrder,
    before_reading: Callable[[], None],
) -> tuple[Tree, int] | None:
    """Returns the state and the step of the newest snapshot in the memory of the hosts.

    Returns None if it is older than the `latest` checkpoint, if the run has abandoned it, or if a
    process cannot read it.
    """
    host = os.environ.get("RESEARCH_HOST")
    if host is None and count() > 1:
        return None
    folder = snapshot_folder(identity, run.path, platform.node() if host is None else host)
    line = Line(shared_segments(run), is_complete=not address_in(run.path))
    if host is None:  # there may be a snapshot of an elastic run whose supervisor was killed
        offered = host_memory.newest(folder, identity) or 0
        step = host_memory.newest(folder, identity, line) or 0
    else:
        offered = step = int(os.environ["RESEARCH_SNAPSHOT"])  # the supervisor has its files
    if offered <= (latest or 0):
        return None
    if reason := on_process_0(lambda: _why_abandoned(folder, identity, offered, line)):
        log(f"the snapshot of step {offered} is not used, because {reason}")
    if (reason and step == offered) or step <= (latest or 0):
        return None
    before_reading()
    state: Tree = None
    failure = ""
    try:
        state = host_memory.restore(folder, identity, step, abstract, order, line)
    except (OSError, ValueError, StopIteration) as error:
        failure = f"process {index()}: {str(error) or 'it is incomplete'}"
    failures = [text for text in gather_from_processes("snapshot", failure) if text]
    if failures:
        warn_of_failure(
            f"the snapshot of step {step} cannot be read ({failures[0]}); using a checkpoint"
        )
        return None
    log(f"restored step {step} from memory")
    send_report(restored=step, source="snapshot")
    return state, step


def _why_abandoned(folder: Path, identity: str, step: int, line: Line) -> str:
    """Returns a reason if the run has abandoned all its snapshots of `step` in `folder`."""
    files = [file for file in host_memory.files_of_run(folder, identity) if file.step == step]
    reasons = [file.why_excluded(line) for file in files]
    return reasons[0] if reasons and all(reasons) else ""


def shared_segments(run: RunFolder) -> list[Segment]:
    """Returns the segments that process 0 has recorded. All processes call it."""
    return [Segment(*segment) for segment in on_process_0(run.segments)]


def remove_abandoned(folder: RunFolder) -> None:
    """Removes the parts of checkpoints and files that a killed process has left in its folder."""
    abandoned = matching(folder.checkpoints, "*.orbax-checkpoint-tmp*")
    for path in abandoned:
        shutil.rmtree(path, ignore_errors=True)
    for path in matching(folder.path, ".*.part"):
        with contextlib.suppress(OSError):
            if time.time() - path.stat().st_mtime > 60:  # others may write a page of the run
                path.unlink()
    if abandoned:
        steps = ", ".join(sorted({path.name.partition(".")[0] for path in abandoned}))
        log(f"removed the incomplete checkpoint of step {steps}")


def check_disk_space(folder: Path, state: Tree, parts: int = 1, has_begun: bool = False) -> None:
    """Checks that every process has disk space in `folder` for a checkpoint of `state`.

    `state` has arrays or only their shapes. A resumed run needs the space too, because a new
    checkpoint is completed before an old one is deleted. Raises UserError with the name of the
    host, or RunError for a run that `has_begun`, which its scheduler may start again. Without a
    shared disk, a process needs space for one of several `parts`.
    """
    needed = sum(leaf.size * leaf.dtype.itemsize for leaf in jax.tree.leaves(state))
    RunFolder(folder).free_abandoned(needed / parts)
    free = shutil.disk_usage(folder).free
    host = host_name()
    message = (
        f"a checkpoint of this run takes {needed / 1e6:,.1f} MB, and host {host} has "
        f"{free / 1e6:,.1f} MB free for {folder}: free some space, or use another "
        "--run.directory"
    )
    for error in gather_from_processes("disk space", message if free < needed / parts else ""):
        if error:
            raise (RunError if has_begun else UserError)(error)
