"""Creates and locks the folder of a run, on a disk or at an address.

`opened_for_loop` does so for a user's own loop. `train` takes the same locks, through `created` and
`locked`.
"""

import contextlib
import os
import shlex
import shutil
import sys
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

import jax

from research.base import formats, outages
from research.base.file_status import exists
from research.base.paths import is_address
from research.base.run_plans import StoredPlans
from research.errors import HoldsRun, UserError
from research.hosts.group.consistency import check_hosts
from research.hosts.group.log import print_summary, warn_of_cost
from research.hosts.group.processes import (
    barrier,
    count,
    is_first,
    on_process_0,
)
from research.hosts.launcher.supervision import ORPHAN_SECONDS, is_elastic, send_report
from research.hosts.system.cpu import keep_threads, num_threads
from research.hosts.system.jax_internals import has_backend
from research.run_folder.lifecycle import OpenRun
from research.run_folder.own_config import changes_of_training
from research.run_folder.own_plans import read_plans
from research.run_folder.resuming.detours import Detours
from research.run_folder.resuming.same_training import refuse_other_training
from research.run_folder.storage.arrays.orbax_folders import check_name
from research.run_folder.storage.disk_errors import matching
from research.run_folder.storage.environment import environment, record_repository
from research.run_folder.storage.folder import (
    BRANCHING,
    OWN_LOOP,
    RunFolder,
    Segment,
    complete_steps,
)
from research.run_folder.storage.memory.snapshot_files import remove_dead_snapshots
from research.run_folder.storage.remote_runs import (
    address_in,
    check_new,
    claim_address,
    has_begun,
    is_mirror,
    on_other_disks,
    remember_address,
    share,
    working_folder,
)
from research.run_folder.storage.saving.remote_checkpoints import gather_checkpoints

SMALL_FILES_BYTES = 2**26
"""Space for all that a start writes before its first checkpoint."""


class LoopOpening(NamedTuple):
    """The locked folder of a user's own loop."""

    folder: RunFolder
    settings: formats.Json
    """The arguments of `open_run` that are fields of `RunConfig`."""
    is_new: bool
    plans: StoredPlans
    hyperparameters: formats.Json | None = None
    """The user's `config` (None: those that the folder has)."""
    epochs: int | None = None
    """The length of the run, if it is not given in steps. Its `steps` are then 0."""
    tools: Sequence[Callable[[OpenRun], object]] = ()
    """The hooks that measure what the user asks for. Each gets the run before its first step."""
    script: str = ""
    """The file that has opened the run."""

    def has_other_hyperparameters(self) -> bool:
        """Returns whether the folder has another `config`, even a harmless one."""
        saved = self._saved_hyperparameters()
        return saved is not None and self.hyperparameters not in (None, saved)

    def check_hyperparameters(self) -> None:
        """Raises UserError if the folder has other values of what decides the training."""
        saved = self._saved_hyperparameters()
        newest = max(complete_steps(self.folder.checkpoints))
        is_new_branch = Detours.read(self.folder).branch_step == newest
        if saved is None or self.hyperparameters is None or is_new_branch:
            return
        run = self.folder.read("config")["run"]
        changes = changes_of_training(
            saved,
            self.hyperparameters,
            lengths=(run.get("epochs", run["steps"]), self.epochs or self.settings["steps"]),
            has_other_devices=self.folder.read("environment").get("devices") != jax.device_count(),
        )
        if changes:
            refuse_other_training(f"`config` has {', '.join(changes)}")

    def _saved_hyperparameters(self) -> formats.Json | None:
        saved = self.folder.read("config", missing_ok=True)
        if "config" not in saved:
            return None
        seed = {"seed": saved["run"]["seed"]} if "seed" in saved["run"] else {}
        return dict(saved["config"]) | seed

    def record_new(self) -> None:
        """Makes the folder a run. All processes call it."""
        folder = self.folder
        place = self.settings["directory"]
        if is_first():
            repository = record_repository(folder, [Path(sys.argv[0]).parent, Path()])
            folder.write("environment", self._environment() | {"repository": repository})
            announce(folder, place)
            folder.write("config", self._config())
        barrier("run folder")
        if is_address(place):
            share(folder.path, place)

    def record_start(self, step: int) -> None:
        """Records that the run continues after `step`. Process 0 calls it after the restore."""
        if self.is_new:
            return
        folder = self.folder
        folder.add_environment(self._environment() | {"segment": Segment.new(step)._asdict()})
        folder.end_history(step)
        if (saved := folder.read("config")) != self._config():
            folder.keep_config(saved, step)
            folder.write("config", self._config())

    def _config(self) -> formats.Json:
        run = dict(self.settings)
        if self.epochs is not None:
            run["epochs"] = self.epochs
        given = self.hyperparameters
        if given is None:
            given = self._saved_hyperparameters()
        if given is None:
            return {"type": OWN_LOOP, "run": run}
        others = dict(given)
        if type(others.get("seed")) is int:  # tables average the runs that differ only in it
            run["seed"] = others.pop("seed")
        return {"type": OWN_LOOP, "run": run, "config": others}

    def _environment(self) -> formats.Json:
        return formats.RUN.numbered(environment(seed=None))


@contextlib.contextmanager
def opened_for_loop(settings: formats.Json) -> Iterator[LoopOpening]:
    """Locks the folder of a user's own loop, which is new unless it holds a run."""
    place = settings["directory"]
    print_summary(run_folder=working_folder(place))
    if not is_address(place):
        place = str(Path(place).absolute())  # the loop may change the current folder
    with contextlib.ExitStack() as lock:
        folder = None
        if not on_process_0(lambda: has_begun(place)):
            with contextlib.suppress(HoldsRun):  # the same job was submitted twice
                folder = lock.enter_context(created(place))
        is_new = folder is not None
        if folder is None:
            folder = newest_folder(place)
            if not folder.is_of_own_loop:
                raise UserError(
                    f"{place} holds a run of `train`: continue it with `research resume "
                    f"{shlex.quote(folder.place)}`, or give `open_run` another directory"
                )
            restore_threads(folder)
            lock.enter_context(locked(folder, address_in(folder.path)))
        check_hosts(None if is_address(place) else folder.path)
        if not is_new:
            gather_checkpoints(folder)
        yield LoopOpening(folder, settings, is_new, read_plans(folder))


@contextlib.contextmanager
def created(directory: str) -> Iterator[RunFolder]:
    """Creates and locks the folder of a new run. Removes it if an error comes before its config."""
    folder = RunFolder(working_folder(directory))

    def create() -> None:
        check_name(folder.path)
        check_new(directory)
        folder.create()
        remove_dead_snapshots()

    on_process_0(create)
    with locked(folder, directory, is_new=True):
        try:
            yield folder
        except BaseException:
            if is_first() and not exists(folder.path / "config.json"):
                folder.remove_if_unused()
            raise


def announce(folder: RunFolder, place: str) -> None:
    """Records where a new run is. A supervisor must know that before config.json exists."""
    remember_address(folder.path, place)
    path = str(folder.path.absolute())
    address = address_in(folder.path)
    send_report(folder=path, identity=folder.identity(), address=address)


def newest_folder(path: Path | str) -> RunFolder:
    """Returns the folder of an existing run. A mere copy is updated from its address first."""
    folder = RunFolder.existing(path)
    address = address_in(folder.path)
    if address and on_process_0(lambda: is_mirror(folder.path)):  # its metrics are not the newest
        folder = RunFolder.existing(address)
    return folder


@contextlib.contextmanager
def locked(folder: RunFolder, place: str | None = None, is_new: bool = False) -> Iterator[None]:
    """Locks the folder. Process 0 holds the lock, and for an address one process of each disk.

    In an elastic launch, a worker of the last generation may still hold it on a host whose
    supervisor has died: it has `ORPHAN_SECONDS` to end. NFS keeps the lock of a lost host for
    minutes, so a job waits as it does for the network.
    """
    patience = max(outages.patience(), ORPHAN_SECONDS + 10.0 if is_elastic() else 0.0)

    def lock() -> None:
        is_archived = not is_new and folder.is_read_only and complete_steps(folder.checkpoints)
        if is_archived and not folder.is_in_use():
            return  # a finished run needs no lock, and any other one is refused before its steps
        locks.enter_context(folder.locked(patience, is_new))
        if not is_new and exists(folder.path / BRANCHING):
            raise UserError(f"{folder.path} is a branch that has not begun: repeat its command")
        folder.free_abandoned(needed=SMALL_FILES_BYTES)
        for links in matching(folder.path, ".copying-*"):  # to the files of an upload
            shutil.rmtree(links, ignore_errors=True)
        if is_new and is_first():
            folder.create()  # refuses a run that the last holder of the lock has begun
            if steps := complete_steps(folder.checkpoints):
                raise UserError(
                    f"{folder.path} already has checkpoints/{steps[-1]}, but no config.json: "
                    "restore that file, or choose another --run.directory"
                )
            claim_address(str(place))

    with contextlib.ExitStack() as locks:
        on_process_0(lock)
        if is_address(place):
            share(folder.path, place)  # may replace a host's folder, so it comes before its lock
            on_other_disks(folder.path, lock)
        yield


def restore_threads(folder: RunFolder) -> None:
    """Gives several CPU processes the run's number of threads, which decides the order of sums.

    All processes call it. Versions up to 0.7 stored no number, and used all cores of a host.
    """
    environment = folder.read("environment", missing_ok=True)
    threads = environment.get("threads")
    has_same_processes = (
        environment.get("backend") == "cpu" and environment.get("processes") == count() > 1
    )
    # The number is that of process 0. If it fits there, other hosts keep their own numbers.
    differs = on_process_0(lambda: has_same_processes and threads != num_threads())
    if differs and not has_backend() and "NPROC" not in os.environ:
        available = num_threads()
        keep_threads(threads)
        if num_threads() < available:
            warn_of_cost(
                f"this run keeps its former number of threads: set NPROC={available} for more"
            )
