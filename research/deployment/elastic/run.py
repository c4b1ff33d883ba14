"""The run of an elastic launch: its folder, how it continues, and whether it has finished.

The workers describe the run: mesh requirements, folder, and the command that continues it.

A launch that finishes the run leaves a mark in the run folder. A host that returns after the end,
such as a replaced pod, would otherwise wait for hosts that are gone. The mark holds only for the
same command and the same stored settings.
"""

import contextlib
import hashlib
import json
import os
import shlex
import threading
import time
from argparse import ArgumentParser
from collections.abc import Callable, Mapping
from pathlib import Path

from research.base.file_status import exists
from research.base.object_store import Store
from research.base.paths import is_address
from research.deployment.elastic.layout import (
    Layout,
    count_processes,
    elastic_axis,
    largest_layout,
)
from research.deployment.elastic.messages import Requirements, RunLocation, Start, WorkerState
from research.deployment.elastic.options import Options
from research.errors import RunError, UserError
from research.hosts.launcher.launch import SCRIPT, resumed_folder
from research.hosts.launcher.supervision import BEGUN_VARIABLE
from research.run_folder.storage.folder import BRANCHING, LAUNCH_FINISHED, write_atomically
from research.run_folder.storage.remote_runs import read_file


class Run:
    """The run of one launch. Workers report its folder and what its config requires."""

    def __init__(self, options: Options):
        self._options = options
        self.location: RunLocation | None = None
        """Where the run is, once this is known."""
        self._requirements: Requirements | None = None
        self._is_script = options.command[0] == SCRIPT
        self._refusals: dict[int, str] = {}  # of a script, by the number of processes

    def set_requirements(self, requirements: Requirements) -> bool:
        """Records what a worker's config requires. Returns whether the config belongs to this run.

        Raises UserError if the maximum number of processes cannot train the run.
        """
        if self._requirements is None:
            self._requirements = requirements
            self.fit(self._options.max_processes)
        # Once the run has started, its folder holds the config, and the original may change.
        return self.location is not None or requirements.digest == self._requirements.digest

    def update(self, state: WorkerState) -> bool:
        """Records a worker's state. Returns whether it names the run folder."""
        if not state.identity or state.folder is None:
            return False
        self.location = RunLocation(state.identity, state.address or state.folder)
        return True

    @property
    def has_requirements(self) -> bool:
        """Whether a worker has read the config."""
        return self._requirements is not None

    @property
    def folder(self) -> str | None:
        return self.location.folder if self.location else None

    @property
    def snapshot_every(self) -> int | None:
        """Number of steps between snapshots; 0 without snapshots, and None if they are timed."""
        return self._requirements.snapshot_every if self._requirements else 0

    @property
    def _chooses_mesh(self) -> bool:
        """Whether the processes build their own mesh: in a script, or with --sharding.plan."""
        return self._is_script or (self._requirements is not None and not self._requirements.mesh)

    def fit(self, available: int) -> Layout:
        """Returns the largest layout for the `available` number of processes. Raises UserError if
        there is none."""
        if self._chooses_mesh:
            return self._fit_script(available)
        requirements = self._requirements
        assert requirements is not None
        options = self._options
        return largest_layout(requirements, available, options.min_processes, options.max_processes)

    def _fit_script(self, available: int) -> Layout:
        most = min(available, self._options.max_processes)
        for processes in range(most, self._options.min_processes - 1, -1):
            if processes not in self._refusals:
                return Layout(processes, {})
        who = "the script" if self._is_script else "the run"
        raise UserError(f"{who} refuses {count_processes(most)}: {self._refusals.get(most)}")

    def avoids(self, layout: Layout, mistake: str, has_trained: bool) -> bool:
        """Returns whether another layout may avoid a `mistake` that came before the first step.

        Only a script knows its batch and its mesh, so a launch learns by trial which numbers of
        processes fit. It does not use this `layout` again.
        """
        is_complete = layout.processes == self._options.max_processes
        is_last_choice = layout.processes == self._options.min_processes and not has_trained
        if not self._chooses_mesh or is_complete or is_last_choice:
            return False
        self._refusals[layout.processes] = mistake
        return True

    def why_it_cannot_shrink(self, layout: Layout) -> str | None:
        """Returns a sentence if `--elastic` allows fewer processes than `layout`, but the run does
        not."""
        try:
            if layout.processes > self._options.min_processes:
                self.fit(layout.processes - 1)
        except UserError as error:
            return f"this launch has to wait if it loses a process, because {error}"
        return None

    def mesh(self, layout: Layout) -> dict[str, int] | None:
        """Returns the mesh of a generation. Its elastic axis has the size -1, because the run
        stores this mesh, and the same axis has to be elastic in its next launch."""
        if self._chooses_mesh:
            return None
        assert self._requirements is not None
        return layout.mesh | {elastic_axis(self._requirements.mesh): -1}

    @property
    def has_config(self) -> bool:
        """Whether the run may have a config, so that it is resumed. At an address, the workers
        find that out."""
        if self.folder is None:
            return False
        config, mark = (exists(Path(self.folder, name)) for name in ("config.json", BRANCHING))
        return is_address(self.folder) or (config and not mark)

    def resume_hint(self) -> str:
        """Returns the advice for users who want to continue the run."""
        if self._is_script:
            return "continue with the same command"
        size = f"{self._options.min_processes}:{self._options.max_processes}"
        folder = shlex.quote(self.folder or "RUN")
        return f"continue with `research launch --elastic {size} ... -- resume {folder}`"


def generation_command(
    command: list[str], folder: str | None, has_config: bool, mesh: Mapping[str, int] | None
) -> list[str]:
    """Returns the command of a generation's workers, which resumes the run if it has started.

    Args:
        command: the command of the launch.
        folder: the run folder, if it is known.
        has_config: whether this folder has a config.
        mesh: the size of every mesh axis (None: the run's own).
    """
    sizes = [word for axis, n in (mesh or {}).items() for word in (f"--mesh.{axis}", str(n))]
    if folder is None or command[0] == SCRIPT:
        return [*command, *sizes]
    if command[0] == "resume" or (command[0] == "branch" and has_config):
        fork = ArgumentParser(add_help=False, allow_abbrev=False)
        fork.add_argument("--step", "--skip-batches")  # the folder has followed these already
        return ["resume", folder, *fork.parse_known_args(command[2:])[1], *sizes]
    resume = ["--resume"] if has_config else []
    return [*command, "--run.directory", folder, *resume, *sizes]


def generation_environment(order: Start, host: str) -> dict[str, str]:
    """Returns the variables with which the workers on `host` join a generation."""
    return {
        "RESEARCH_COORDINATOR": order.coordinator,
        "RESEARCH_PROCESSES": str(len(order.hosts)),
        "RESEARCH_HOSTS": json.dumps(order.hosts),
        "RESEARCH_SNAPSHOT": str(order.snapshot),
        "RESEARCH_GENERATION": str(order.generation),
        "RESEARCH_HOST": host,
        "RESEARCH_SERVICE": "apart",
        BEGUN_VARIABLE: "1" if order.has_config else "",
        # Without this, gRPC would connect through an HTTP proxy if there is one.
        "no_grpc_proxy": order.coordinator.rpartition(":")[0],
    } | ({"RESEARCH_ADDRESS": order.address} if order.address else {})


STORE_SECONDS = 30.0
"""Time for which a launch waits at its end until its last records are at the address."""


class StoreQueue:
    """Does a supervisor's work with an object store in the background, in order. A store that does
    not answer must not delay heartbeats."""

    def __init__(self) -> None:
        self._last: threading.Thread | None = None

    def submit(self, place: Path | str | None, action: Callable[[], None]) -> None:
        """Calls `action`: in the background if `place` is an address, and otherwise at once."""
        if not is_address(place):
            action()
            return
        earlier = self._last

        def work() -> None:
            if earlier is not None:
                earlier.join()
            action()

        self._last = threading.Thread(target=work, name="store", daemon=True)
        self._last.start()

    def is_idle(self) -> bool:
        """Returns whether all actions have ended."""
        return self._last is None or not self._last.is_alive()

    def wait(self) -> None:
        """Waits for all actions, for `STORE_SECONDS` at most."""
        if self._last is not None:
            self._last.join(STORE_SECONDS)


LOOK_SECONDS = 5.0
"""Time between two looks for the mark at an address."""


def _marked_folder(command: list[str]) -> Path | None:
    """Returns the folder of the mark. That of a script is known only if RESEARCH_RUN names it."""
    if command[0] == SCRIPT and (place := os.environ.get("RESEARCH_RUN")):
        return Path(place)
    return resumed_folder(command)


def mark_finished(command: list[str]) -> None:
    """Records that `command` has finished its run, if it is one that can be repeated."""
    if (folder := _marked_folder(command)) is not None and command[0] in ("train", SCRIPT):
        with contextlib.suppress(OSError, UserError, RunError):
            if is_address(folder):
                Store(folder).write(LAUNCH_FINISHED, _digest(folder, command).encode())
            else:
                write_atomically(folder / LAUNCH_FINISHED, _digest(folder, command))


def has_finished(command: list[str]) -> bool:
    """Returns whether a launch of `command` has finished its run."""
    if (folder := _marked_folder(command)) is not None:
        with contextlib.suppress(OSError, UserError, RunError):
            mark = _read(folder, LAUNCH_FINISHED)
            return bool(mark) and mark == _digest(folder, command).encode()
    return False


class FinishWatch:
    """Answers `has_finished` without waiting for an object store."""

    def __init__(self, command: list[str]):
        self._command, self._queue = command, StoreQueue()
        self._is_finished, self._next_look = False, 0.0

    def is_finished(self) -> bool:
        """Returns the last answer, and asks again."""
        if self._queue.is_idle() and time.monotonic() >= self._next_look:
            folder = _marked_folder(self._command)
            self._next_look = time.monotonic() + LOOK_SECONDS * is_address(folder)
            self._queue.submit(folder, self._look)
        return self._is_finished

    def _look(self) -> None:
        self._is_finished = has_finished(self._command)


def _read(place: Path, name: str) -> bytes:
    return (Store(place).read(name) if is_address(place) else read_file(place / name)) or b""


def _digest(folder: Path, command: list[str]) -> str:
    content = ascii(command).encode() + _read(folder, "config.json")
    if command[0] == SCRIPT:
        content += Path(command[1]).read_bytes()
    return hashlib.sha256(content).hexdigest()
