"""Writes checkpoints with Orbax, asynchronously and atomically.

A save has these phases. Only the first two keep the training waiting:

1. `CheckpointWriter.save` copies the arrays to the host, and threads begin to write them.
2. Meanwhile, it checks the state, and gives the threads its `Verdict`.
3. When all processes have written, `_seal` adds the digests, and flushes all files to the disk.
4. The folder gets its final name, and the checkpoints that are not kept are deleted.
5. `_Flush` makes that name durable.

So a crash never damages an earlier checkpoint, and an incomplete one has no step as its name. For a
run at an address, `shards` takes the place of Orbax's manager, because the hosts may share no disk.
If one process cannot write, all end with the same sentence (see `research.hosts.group.failures`).
"""

import contextlib
import json
import shutil
import sys
import threading
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import NamedTuple, Protocol

import orbax.checkpoint as ocp

from research.base import Tree
from research.base.durable_files import sync
from research.errors import RunError, in_one_line
from research.hosts.group import failures, processes
from research.hosts.group.processes import is_first
from research.parallel.layer_stacks.rows import LayerOrder
from research.run_folder.storage import digests, disk_errors
from research.run_folder.storage.arrays.orbax_folders import for_orbax, holds_arrays
from research.run_folder.storage.arrays.shards import ShardManager, tree_handler
from research.run_folder.storage.arrays.state_checks import Refused, Verdict
from research.run_folder.storage.arrays.translation import (
    without_empty,
)
from research.run_folder.storage.folder import RunFolder, Segment, complete_steps
from research.run_folder.storage.remote_runs import address_in

FILES_ARE_WRITTEN = "async_write_complete"
"""Part of the name of Orbax's barrier after all processes have written their files."""


Kept = Callable[[Iterable[int]], set[int]]
"""Returns those of some steps whose checkpoints stay."""


class Attachments(NamedTuple):
    """The contents of a checkpoint besides its arrays."""

    position: str = ""
    """The position in the data, as JSON."""
    orders: Mapping[str, LayerOrder] = {}
    """The `orders` of the learner whose state is saved."""
    segments: Sequence[Segment] | None = None
    """The segments of the run so far (None: the checkpoint names none)."""


class _Save(NamedTuple):
    """A save that has begun."""

    step: int
    attachments: Attachments
    verdict: Verdict


class _Saved(Protocol):
    """The facts about a checkpoint that Orbax gives to a preservation policy."""

    step: int


class _Preservation(NamedTuple):
    """Orbax's form of `Kept`."""

    kept: Kept

    def should_preserve(self, checkpoints: Sequence[_Saved], *, context: object) -> list[bool]:
        kept = self.kept(checkpoint.step for checkpoint in checkpoints)
        return [checkpoint.step in kept for checkpoint in checkpoints]


class _Flush(threading.Thread):
    """Makes a checkpoint durable after its save. Orbax adds metadata and the name after the
    digests, and calls nothing of ours afterwards."""

    def __init__(self, checkpoint: Path, is_saving: Callable[[], bool]):
        super().__init__(name="flush", daemon=True)
        self._checkpoint = checkpoint
        self._is_saving = is_saving
        self._is_awaited = threading.Event()
        self._error: Exception | None = None
        self.start()

    def run(self) -> None:
        while not self._is_awaited.wait(0.05) and self._is_saving():
            pass
        if not is_first():
            return
        try:
            metadata = disk_errors.matching(self._checkpoint, "_*")
            for path in (*metadata, self._checkpoint, *self._checkpoint.parents[:2]):
                with contextlib.suppress(FileNotFoundError):  # a callback may have moved it
                    sync(path)
        except Exception as error:
            self._error = error

    def finish(self) -> None:
        """Waits for the flush of a save that has ended, and raises its error."""
        self._is_awaited.set()
        self.join()
        if self._error is not None:
            raise self._error


class CheckpointWriter:
    """Saves one checkpoint at a time. All processes make the same calls."""

    def __init__(self, folder: Path, run: RunFolder, identity: str, compress: bool, kept: Kept):
        """Changes nothing once `run` is no longer the folder that it has locked."""
        self._folder = folder
        self._run = run
        self._identity = identity
        self._save = _Save(0, Attachments(), Verdict())  # the last one
        self._flush: _Flush | None = None  # of the last save, until `wait` has seen its end
        self._steps_before: list[int] | None = None  # the checkpoints, while a state is checked
        self._manager: ShardManager | ocp.CheckpointManager
        with disk_errors.failed_stats(folder):
            if address_in(run.path):
                self._manager = ShardManager(
                    folder,
                    compress,
                    kept=kept,
                    await_verdict=lambda: self._save.verdict.wait(),
                    describe=partial(self._seal, write_digests=digests.record),
                    explain=self._explain,
                )
            else:
                self._manager = self._orbax_manager(compress, kept)
                if {*complete_steps(folder)} - {*self._manager.all_steps()}:
                    self._manager.reload()  # Orbax takes a failed `stat` for a missing checkpoint

    def _orbax_manager(self, compress: bool, kept: Kept) -> ocp.CheckpointManager:
        # Our process 0 holds the lock of the run folder, so it must complete the checkpoints.
        primary_host = processes.jax_indices()[0]
        options = ocp.CheckpointManagerOptions(
            multiprocessing_options=ocp.options.MultiprocessingOptions(primary_host),
            preservation_policy=_Preservation(kept),
            enable_async_checkpointing=True,
            async_options=ocp.AsyncOptions(
                post_finalization_callback=self._after_files,
                barrier_sync_fn=self._synchronize if processes.count() > 1 else None,
            ),
        )
        return ocp.CheckpointManager(
            for_orbax(self._folder),
            options=options,
            # Without it, a manager that has not saved yet cannot read the metadata of a checkpoint.
            item_handlers=tree_handler(primary_host, use_compression=compress),
        )

    def steps(self) -> Sequence[int]:
        """Returns the steps of the checkpoints. A save counts once its state has passed."""
        return self._manager.all_steps() if self._steps_before is None else self._steps_before

    def reload(self) -> None:
        """Reads the steps again, after others have added or renamed a checkpoint."""
        self._manager.reload()

    def delete(self, step: int) -> None:
        """Deletes a checkpoint."""
        self._manager.delete(step)

    # In the thread that trains --------------------------------------------------------------------

    def save(
        self, step: int, state: Tree, attachments: Attachments, check: Callable[[], object]
    ) -> None:
        """Starts to save `state`, and returns when its arrays may be overwritten. Call it after
        `wait`. If `check` raises an error, the folder keeps the checkpoints that it had."""
        self._save = _Save(step, attachments, Verdict())
        self._steps_before = [*self._manager.all_steps()]
        try:
            self._start_writing(step, state)
            self._check_while_writing(check)
        finally:
            self._save.verdict.decide(is_accepted=False)  # unless the check has decided
            self._steps_before = None

    def _start_writing(self, step: int, state: Tree) -> None:
        with self.explained():
            if self._manager.save(step, args=ocp.args.PyTreeSave(without_empty(state))) is False:
                raise RunError(
                    f"step {step} was not saved, because {self._folder} has the later step "
                    f"{max(self.steps())}: {self._run.how_to_continue()}"
                )
            self._flush = _Flush(self._folder / str(step), self._manager.is_saving_in_progress)

    def _check_while_writing(self, check: Callable[[], object]) -> None:
        """Lets the save complete if its state passes, and otherwise removes what it has written."""
        try:
            check()
        except RunError:
            self._save.verdict.decide(is_accepted=False)
            self.wait()
            with self.explained():  # Orbax raises Refused in each thread that waits, this one too
                self._manager.wait_until_finished()
            processes.barrier("refused checkpoint")  # nobody writes any more
            for unnamed in self._unnamed():
                shutil.rmtree(unnamed, ignore_errors=True)
            self._manager.reload()
            raise
        except BaseException as error:
            if processes.count() > 1:  # the others wait in the check, and this one for their save
                failures.fail_in_background(f"the state was not checked ({in_one_line(error)})")
            raise
        self._save.verdict.decide(is_accepted=True)

    def wait(self) -> None:
        """Waits until the last save is complete. Raises RunError on all processes if one of them
        could not write."""
        with self.explained():
            failures.wait_for(partial(self._flush_after, self._manager.wait_until_finished))

    def check(self) -> None:
        """Raises RunError if the last save has failed. Does not wait for one that continues."""
        if self._flush is not None and not self._flush.is_alive():
            self.wait()

    def close(self) -> None:
        """Waits for the last save, unless a process has failed."""
        if not failures.has_failed():
            with self.explained():
                self._flush_after(self._manager.close)

    def _flush_after(self, wait_for_save: Callable[[], None]) -> None:
        """Waits for the last save and then for its flush, also if the save fails. Otherwise that
        thread would still run while Python exits."""
        flush = self._flush
        self._flush = None
        if flush is None:
            wait_for_save()
            return
        try:
            wait_for_save()
        except Exception:  # after an interrupt, the save goes on and needs its flush later
            with contextlib.suppress(OSError):  # the error of the save says more
                flush.finish()
            raise
        flush.finish()

    # In the threads that write --------------------------------------------------------------------

    def _synchronize(self, *, key: str, timeout_ms: int) -> None:
        """Waits for the other processes, in a thread of Orbax.

        After an error in a thread, Orbax also waits for the others before it raises the error. They
        wait for the failed part of the save, for 20 minutes. So all have to know at once.
        """
        error = sys.exception()
        is_in_background = threading.current_thread() is not threading.main_thread()
        if error is not None and is_in_background and not isinstance(error, Refused):
            failures.fail_in_background(self._explain(error))
        if FILES_ARE_WRITTEN in key:
            self._save.verdict.wait()
            for unnamed in self._unnamed():
                digests.send(unnamed, self._save.step)
        processes.rendezvous().client.wait_at_barrier(key, timeout_ms)

    def _after_files(self) -> None:
        """Seals a new checkpoint. Orbax calls this on process 0, after all files are written and
        before the folder gets its final name."""
        self._save.verdict.wait()
        self._run.check_owned()  # Orbax would go on to delete the old checkpoints
        written = digests.receive(self._save.step)
        for unnamed in self._unnamed():
            # Orbax takes a failed listing for no files, and does not look where it has written.
            if not holds_arrays(unnamed / digests.COVERED):
                raise disk_errors.failure_at(unnamed / digests.COVERED)
            self._seal(unnamed, written, digests.write)

    def _seal(
        self,
        unnamed: Path,
        written: Mapping[str, str | digests.WrittenFile],
        write_digests: Callable[..., None],
    ) -> None:
        """Adds the attachments, and the digests of what all hosts have `written`, to this host's
        part of a new checkpoint."""
        self._run.check_owned()
        step = self._save.step
        position, orders, segments = self._save.attachments
        if position:
            (unnamed / digests.POSITION).write_text(position + "\n")
        if orders:
            (unnamed / digests.ORDERS).write_text(json.dumps(orders) + "\n")
        names = None if segments is None else [segment.name for segment in segments]
        write_digests(unnamed, self._identity, step, written, names)
        files = disk_errors.files_below(unnamed)
        folders = {unnamed / each for file in files for each in file.relative_to(unnamed).parents}
        with ThreadPoolExecutor(digests.THREADS) as pool:  # or a power cut could damage it
            list(pool.map(sync, [*files, *folders]))
        if self._identity and is_first():
            self._run.record_checkpoint(step)

    def _unnamed(self) -> list[Path]:
        """Returns the folder of the last save, as long as it does not have its final name."""
        return disk_errors.matching(self._folder, f"{self._save.step}.orbax-checkpoint-tmp*")

    # Errors ---------------------------------------------------------------------------------------

    @contextlib.contextmanager
    def explained(self, step: int | None = None) -> Iterator[None]:
        """Turns errors of the disk into a RunError with advice. They prevent the checkpoint of
        `step` (None: of the last save)."""
        try:
            yield
        except Refused:
            pass  # `save` has raised the reason
        except RunError:
            raise
        except Exception as error:
            if not disk_errors.is_disk_error(error):
                raise
            raise RunError(self._explain(error, step)) from error

    def _explain(self, error: BaseException, step: int | None = None) -> str:
        return explain_failure(
            error, self._folder, self._run, self._save.step if step is None else step
        )


def explain_failure(error: BaseException, folder: Path, run: RunFolder, step: int) -> str:
    """Returns a sentence about an error that has prevented the checkpoint of `step`."""
    if sentence := run.loss():
        return sentence
    if disk_errors.is_disk_full(error):
        return explain_full_disk(folder, run, step)
    return (
        f"cannot write to {folder} ({disk_errors.reason(error)}): {_outcome(folder, step)}; "
        f"check this disk and {run.how_to_continue()}"
    )


def explain_full_disk(folder: Path, run: RunFolder, step: int, numbers: str = "") -> str:
    """Returns a sentence about a disk that has no space for the checkpoint of `step`."""
    return (
        f"no space left on the disk of {folder}{numbers}: {_outcome(folder, step)}; free some "
        f"space and {run.how_to_continue()}"
    )


def _outcome(folder: Path, step: int) -> str:
    """Returns which checkpoint is lost, and which one is the last complete one."""
    failed = f"the checkpoint of step {step} could not be written"
    try:
        steps = [int(path.name) for path in folder.iterdir() if path.name.isdecimal()]
    except OSError:
        return f"{failed}, and earlier ones cannot be read at the moment"
    last = f"the last complete one is step {max(steps)}" if steps else "there is no earlier one"
    return f"{failed}, {last}"
