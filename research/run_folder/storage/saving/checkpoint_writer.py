"""Writes checkpoints with Orbax, asynchronously and atomically.

A save has these phases. Only the first two keep the training waiting:

1. Each process copies its shards to the host, and threads begin to write them into its own folder.
2. Meanwhile, the state is checked. If it fails, these files are removed again.
3. Each process computes the digests of its files, and moves them into the folder of the checkpoint.
   The files of frozen weights become links to those of the last checkpoint (`frozen_weights`).
4. One process of each disk adds `digests.json`, and flushes all files to the disk.
5. The folder gets its final name, and the checkpoints that are not kept are deleted.

An offloaded state waits for all phases. Orbax writes it in place, and meanwhile a GPU refuses to
donate it. A copy would not fit a host that is mostly filled with that state.

So a crash never damages an earlier checkpoint, and an incomplete one has no step as its name.
If one process cannot write, all end with the same sentence (see `research.hosts.group.failures`).

Orbax's `CheckpointManager` does not serve. It needs a folder that all hosts see, which a run at an
address lacks, and it flushes nothing to the disk.
"""

import asyncio
import contextlib
import errno
import json
import os
import shutil
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import NamedTuple

import jax
import orbax.checkpoint as ocp

from research.base import Tree
from research.base.durable_files import sync
from research.base.file_status import exists
from research.errors import RunError
from research.hosts.group import failures, processes
from research.hosts.group.processes import barrier, is_first, on_each_process
from research.hosts.system.device_memory import is_on_host
from research.parallel.jaxprs.strict_flags import no_strict_flags
from research.parallel.layer_stacks.rows import LayerOrder
from research.run_folder.storage import digests, disk_errors
from research.run_folder.storage.arrays.orbax_folders import for_orbax, holds_arrays
from research.run_folder.storage.arrays.shards import tree_handler
from research.run_folder.storage.arrays.translation import without_empty
from research.run_folder.storage.folder import RunFolder, Segment, complete_steps
from research.run_folder.storage.remote_runs import address_in, is_chosen_for
from research.run_folder.storage.saving.frozen_weights import link_unchanged


class Attachments(NamedTuple):
    """The description of a checkpoint, besides its arrays."""

    position: str = ""
    """The position in the data, as JSON."""
    orders: Mapping[str, LayerOrder] = {}
    """The `orders` of the run whose state is saved."""
    segments: Sequence[Segment] | None = None
    """The segments of the run so far (None: the checkpoint names none)."""
    has_frozen_weights: bool = False
    """Whether it shares the files of unchanged shards with the last checkpoint."""


class CheckpointWriter:
    """Saves one checkpoint at a time. All processes make the same calls."""

    def __init__(self, folder: Path, run: RunFolder, identity: str, compress: bool):
        """Changes nothing once `run` is no longer the folder that it has locked."""
        self._folder = folder
        self._run = run
        self._identity = identity
        self._has_one_disk = not address_in(run.path)
        self._is_chosen = is_first() if self._has_one_disk else is_chosen_for(folder)
        primary_host = processes.jax_indices()[0]
        self._ocdbt_handler = tree_handler(primary_host, use_ocdbt=True, use_compression=compress)
        self._shard_handler = tree_handler(primary_host, use_ocdbt=False, use_compression=compress)
        self._thread: threading.Thread | None = None
        self._error: RunError | None = None
        self.reload()

    def reload(self) -> None:
        """Reads which checkpoints process 0 has. A save counts once its state has passed."""
        self.steps = {*on_each_process("steps", lambda: complete_steps(self._folder))[0]}

    def delete(self, step: int) -> None:
        """Deletes a checkpoint."""
        self.steps.discard(step)
        if self._is_chosen:
            self._remove(step)

    # In the thread that trains --------------------------------------------------------------------

    def make_folder(self, step: int) -> None:
        """Replaces all incomplete checkpoints by an empty one. All processes must have returned
        from it before any calls `save`."""
        if self._is_chosen:
            self._remove_incomplete()
            self._unnamed(step).mkdir()

    def save(
        self,
        step: int,
        state: Tree,
        attachments: Attachments,
        check: Callable[[], object],
        kept: set[int],
    ) -> None:
        """Starts to save `state`, and returns when its arrays may be overwritten. The checkpoints
        that are not `kept` go afterwards. If `check` raises an error, the folder stays as it was.
        """
        own = Path(f"{self._unnamed(step)}-{processes.index()}")
        handler = self._ocdbt_handler if self._uses_ocdbt(attachments) else self._shard_handler
        # The main thread of a notebook has an event loop already.
        with self.explained(step), ThreadPoolExecutor(1) as pool:
            (own / digests.COVERED).mkdir(parents=True)
            arguments = ocp.args.PyTreeSave(without_empty(state))
            saving = handler.async_save(for_orbax(own / digests.COVERED), args=arguments)
            writes = pool.submit(no_strict_flags()(asyncio.run), saving).result() or []
        try:
            check()
        except RunError:
            for write in writes:
                with contextlib.suppress(Exception):  # the error of the state says more
                    write.result()
            barrier("refused checkpoint")  # nobody writes any more
            self._remove_incomplete()
            raise
        last = max(self.steps, default=None)
        old = self.steps - kept
        self.steps = (self.steps - old) | {step}

        def complete() -> None:
            try:
                for write in writes:
                    write.result()
                self._complete(step, own, attachments, last, old)
            except Exception as error:
                self._error = RunError(self.explain(error, step))
                if processes.count() > 1:  # the others wait for this process
                    failures.fail_in_background(str(self._error))

        self._thread = threading.Thread(target=complete, name="checkpoint", daemon=True)
        self._thread.start()
        if any(map(is_on_host, jax.tree.leaves(state))):
            self.wait()

    @property
    def is_saving(self) -> bool:
        """Whether the last save continues."""
        return self._thread is not None and self._thread.is_alive()

    def wait(self) -> None:
        """Waits until the last save is complete. Raises RunError on all processes if one of them
        could not write."""
        if self._thread is not None:
            failures.wait_for(self._thread.join)
            self._thread = None
        if (error := self._error) is not None:
            self._error = None
            raise error

    # In the thread that completes a save ----------------------------------------------------------

    def _complete(
        self, step: int, own: Path, attachments: Attachments, last: int | None, old: set[int]
    ) -> None:
        """Joins the files of a disk's processes to a checkpoint, and deletes the `old` steps.

        Process 0 is the last to add a step and the first to delete one. So all hosts have their
        shards of the checkpoints in its folder.
        """
        self._run.check_owned()
        unnamed = self._unnamed(step)
        written = digests.of_arrays(own)
        if attachments.has_frozen_weights and last is not None:
            link_unchanged(own, written, self._folder / str(last))
        for name in written:
            (unnamed / name).parent.mkdir(parents=True, exist_ok=True)
            os.replace(own / name, unnamed / name)
        shutil.rmtree(own)
        parts = on_each_process("written shards", lambda: written)

        def add() -> None:
            self._seal(step, {name: part[name] for part in parts for name in part}, attachments)
            self._remove(step)
            unnamed.rename(self._folder / str(step))
            sync(self._folder)
            sync(self._folder.parent)

        def remove_old() -> None:
            for each in sorted(old):
                self._remove(each)

        turns = (add, False), (add, True), (remove_old, True), (remove_old, False)
        for action, is_turn_of_first in turns:
            if self._is_chosen and is_first() == is_turn_of_first:
                self._run.check_owned()
                action()
            barrier("complete checkpoint")

    def _seal(self, step: int, written: dict[str, str], attachments: Attachments) -> None:
        """Adds the attachments, and the digests of what all hosts have `written`, to this host's
        part of a new checkpoint."""
        unnamed = self._unnamed(step)
        if self._uses_ocdbt(attachments):
            arrays = unnamed / digests.COVERED
            self._ocdbt_handler.finalize(for_orbax(arrays))  # writes one index of all files
            if not holds_arrays(arrays):  # Orbax takes a failed listing for no files
                raise OSError(errno.EIO, os.strerror(errno.EIO), str(arrays))
        position, orders, segments, _ = attachments
        if position:
            (unnamed / digests.POSITION).write_text(position + "\n")
        if orders:
            (unnamed / digests.ORDERS).write_text(json.dumps(orders) + "\n")
        names = None if segments is None else [segment.name for segment in segments]
        digests.write(unnamed, self._identity, step, written, names)

        files = disk_errors.files_below(unnamed)
        folders = {unnamed / each for file in files for each in file.relative_to(unnamed).parents}
        with ThreadPoolExecutor(digests.THREADS) as pool:  # or a power cut could damage it
            list(pool.map(sync, [*files, *folders]))
        if self._identity and is_first():
            self._run.record_checkpoint(step)

    def _uses_ocdbt(self, attachments: Attachments) -> bool:
        """Returns whether Orbax packs all arrays into a few files, which nothing can share."""
        return self._has_one_disk and not attachments.has_frozen_weights

    def _unnamed(self, step: int) -> Path:
        return self._folder / f"{step}.orbax-checkpoint-tmp"

    def _remove_incomplete(self) -> None:
        for unnamed in disk_errors.matching(self._folder, "*.orbax-checkpoint-tmp*"):
            shutil.rmtree(unnamed, ignore_errors=True)

    def _remove(self, step: int) -> None:
        """Deletes a checkpoint, unless the user has moved it away and replaced it by a link."""
        checkpoint = self._folder / str(step)
        if exists(checkpoint) and not checkpoint.is_symlink():
            # After a kill, no part of it must count as a checkpoint.
            removed = Path(f"{self._unnamed(step)}-removed")
            shutil.rmtree(removed, ignore_errors=True)
            shutil.rmtree(checkpoint.rename(removed), ignore_errors=True)

    # Errors ---------------------------------------------------------------------------------------

    @contextlib.contextmanager
    def explained(self, step: int) -> Iterator[None]:
        """Turns errors of the disk that prevent the checkpoint of `step` into a RunError."""
        try:
            yield
        except Exception as error:
            if isinstance(error, RunError) or not disk_errors.is_disk_error(error):
                raise
            raise RunError(self.explain(error, step)) from error

    def explain(self, error: BaseException, step: int) -> str:
        """Returns a sentence about an error that has prevented the checkpoint of `step`."""
        if sentence := self._run.loss():
            return sentence
        if disk_errors.is_disk_full(error):
            return self.explain_full_disk(step)
        return (
            f"cannot write to {self._folder} ({disk_errors.reason(error)}): {self._outcome(step)}; "
            f"check this disk and {self._run.how_to_continue()}"
        )

    def explain_full_disk(self, step: int, numbers: str = "") -> str:
        """Returns a sentence about a disk that has no space for the checkpoint of `step`."""
        return (
            f"no space left on the disk of {self._folder}{numbers}: {self._outcome(step)}; free "
            f"some space and {self._run.how_to_continue()}"
        )

    def _outcome(self, step: int) -> str:
        """Returns which checkpoint is lost, and which one is the last complete one."""
        failed = f"the checkpoint of step {step} could not be written"
        try:
            steps = [int(path.name) for path in self._folder.iterdir() if path.name.isdecimal()]
        except OSError:
            return f"{failed}, and earlier ones cannot be read at the moment"
        last = f"the last complete one is step {max(steps)}" if steps else "there is no earlier one"
        return f"{failed}, {last}"
