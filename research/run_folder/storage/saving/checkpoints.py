"""The checkpoints of a run that trains: it restores one, saves new ones, and deletes old ones.

`checkpoint_reader` restores, `checkpoint_writer` saves, and the `ledger` says what stays. This file
joins them. It clears the way before each save, and writes the ledger before anything is deleted.
"""

import contextlib
import shutil
import time
from collections.abc import Callable, Iterable
from dataclasses import replace
from pathlib import Path

import jax

from research.base import Tree
from research.errors import RunError
from research.hosts.group import failures, processes
from research.hosts.group.log import warn_of_failure
from research.hosts.group.processes import is_first
from research.run_folder.storage import disk_errors
from research.run_folder.storage.folder import RunFolder
from research.run_folder.storage.ledger import Entry, Ledger, write_entries
from research.run_folder.storage.saving.checkpoint_reader import CheckpointReader, Skip
from research.run_folder.storage.saving.checkpoint_writer import (
    Attachments,
    CheckpointWriter,
)

NO_ATTACHMENTS = Attachments()


class Checkpoints(CheckpointReader):
    """The checkpoints of one run, by step. All processes make the same calls."""

    def __init__(
        self,
        folder: Path,
        ledger: Ledger | None = None,
        identity: str = "",
        compress: bool = False,
        run: RunFolder | None = None,
    ):
        """Opens the checkpoints.

        Args:
            folder: the folder of the checkpoints.
            ledger: decides which checkpoints stay (None: the newest two).
            identity: the identifier of the run. Checkpoints of other runs are errors.
            compress: whether new checkpoints are compressed.
            run: the locked folder above, which stores the ledger (None: it is not stored).
        """
        super().__init__(folder, identity)
        self._ledger = ledger or Ledger()
        self._stores_ledger = run is not None
        self._stored_entries: list[Entry] | None = None
        self._run = run or RunFolder(folder.parent)
        self._writer = CheckpointWriter(folder, self._run, identity, compress)

    # Steps ----------------------------------------------------------------------------------------

    def latest(self) -> int | None:
        """Returns the step of the newest checkpoint that no restore has skipped."""
        return max(self._usable(), default=None)

    def oldest(self) -> int | None:
        """Returns the step of the oldest checkpoint."""
        return min(self._writer.steps, default=None)

    def regular(self) -> set[int]:
        """Returns the steps of the complete checkpoints that were not only saved as the best."""
        return {*self.complete()} - self._ledger.extra

    def _usable(self) -> set[int]:
        return self._writer.steps - self._skipped.keys()

    def _note_fetched(self) -> None:
        self._writer.reload()

    # The ledger -----------------------------------------------------------------------------------

    def continue_from(self, step: int) -> None:
        """Records that the run trains on after `step`. Call it before the first save."""
        self._ledger.forget_after(step)
        self._try_to_store_ledger()

    def keep(self, entry: Entry, is_extra: bool = False) -> None:
        """Promises to keep a checkpoint, which may be the next one. `is_extra` says that it is
        saved for no other reason."""
        self._ledger.add(entry)
        if is_extra:
            self._ledger.extra.add(entry.step)
        self._try_to_store_ledger()

    def _try_to_store_ledger(self) -> None:
        with contextlib.suppress(OSError, RunError):  # the next save tries again, and explains it
            self._store_ledger(self._usable())

    def _store_ledger(self, steps: set[int]) -> None:
        entries = self._ledger.listing(steps)
        if self._stores_ledger and is_first() and entries != self._stored_entries:
            write_entries(self._run, entries)
            self._stored_entries = entries

    # Saving ---------------------------------------------------------------------------------------

    def save(
        self,
        step: int,
        state: Tree,
        attachments: Attachments = NO_ATTACHMENTS,
        check: Callable[[], object] = lambda: None,
    ) -> None:
        """Starts to save `state`, and returns when its arrays may be overwritten.

        `check` runs while the files are written. It raises RunError on all processes if the state
        must not become a checkpoint.

        Raises RunError on all processes if one of them cannot write, in this save or in the one
        before.
        """
        self.wait()
        processes.fail_together("folder", self._run.loss())
        with self._writer.explained(step):
            # These are of this step or later, and would be restored instead of the new one.
            while self._skipped:
                self._remove_skipped(*self._skipped.popitem())
            if step in self._writer.steps:
                return
            if (latest := max(self._writer.steps, default=step)) > step:
                raise RunError(
                    f"step {step} was not saved, because {self.folder} has the later step "
                    f"{latest}: {self._run.how_to_continue()}"
                )
            self._ledger.update({*self._usable(), step}, has_others=bool(self._address))
            self._prepare_disks(step, state)
        kept = self._ledger.kept({*self._writer.steps, step})
        self._writer.save(step, state, attachments, check, kept)

    def wait(self) -> None:
        """Waits until the last save is complete. Raises RunError on all processes if one of them
        could not write."""
        self._writer.wait()

    def check(self) -> None:
        """Raises RunError if the last save has failed. Does not wait for one that continues."""
        if not self._writer.is_saving:
            self.wait()

    def close(self) -> None:
        """Waits for the last save, unless a process has failed."""
        if not failures.has_failed():
            self.wait()

    def _prepare_disks(self, step: int, state: Tree) -> None:
        """Makes room for a checkpoint, and stores the ledger with it.

        Raises RunError on all processes if one of them cannot write. Errors during a save are
        noticed too, but only after it has begun.
        """
        needed = sum(leaf.nbytes for leaf in jax.tree.leaves(state))
        if self._address:
            needed //= processes.count()
        elif not is_first():  # all write to the disk of process 0
            needed = 0
        if replaced := self.replaced_by(step):
            is_full = False
            with contextlib.suppress(OSError):  # it comes again below
                is_full = shutil.disk_usage(self.folder).free < needed
            if any(processes.gather_from_processes("full disk", "full" if is_full else "")):
                self._delete(replaced)
        problem = ""
        try:
            self.folder.mkdir(parents=True, exist_ok=True)
            if (free := shutil.disk_usage(self.folder).free) < needed:
                numbers = f" ({needed / 1e6:.1f} MB needed, {free / 1e6:.1f} MB free)"
                problem = self._writer.explain_full_disk(step, numbers)
            else:
                disk_errors.check_writing(self.folder)
                self._store_ledger({*self._usable(), step})
                self._writer.make_folder(step)
        except OSError as error:
            problem = self._writer.explain(error, step)
        processes.fail_together("disks", problem)

    # Deleting -------------------------------------------------------------------------------------

    def replaced_by(self, step: int) -> set[int]:
        """Returns the checkpoints that may go before that of `step` is complete. Its save deletes
        them anyway, and they are neither the newest one nor promised."""
        steps = self._usable()
        needed_meanwhile = replace(self._ledger, newest=1).kept(steps) | {self.latest()}
        return steps - self._ledger.kept({*steps, step}) - needed_meanwhile

    def remove_old(self) -> None:
        """Deletes the checkpoint that was the best one until after the last save."""
        self.wait()
        self._run.check_owned()
        steps = self._usable()
        with self._writer.explained(max(steps, default=0)):
            self._delete(steps - self._ledger.kept(steps))
        self._ledger.update(self._usable(), has_others=bool(self._address))
        self._try_to_store_ledger()

    def _delete(self, steps: Iterable[int]) -> None:
        for step in sorted(steps):
            self._writer.delete(step)

    def _remove_skipped(self, step: int, cause: Skip) -> None:
        """Deletes a checkpoint that fails its digests. A link or any other one is only renamed."""
        is_link = processes.on_process_0((self.folder / str(step)).is_symlink)
        if cause is Skip.DAMAGED and not is_link:
            self._writer.delete(step)
            return
        aside = self.folder / f"{cause.value}-{step}-{time.strftime('%Y%m%dT%H%M%S')}"
        processes.on_process_0(lambda: (self.folder / str(step)).rename(aside).name)
        condition = "cannot repair" if cause is Skip.UNREADABLE else "do not need"
        warn_of_failure(f"checkpoint {step} is now in {aside}: delete it if you {condition} it")
        self._writer.reload()
