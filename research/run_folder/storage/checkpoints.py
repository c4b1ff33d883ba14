"""Saves, restores and deletes checkpoints with Orbax. `kept_steps` decides which ones stay.

Checkpoints are saved asynchronously and atomically, and restored onto any mesh. Of the names and
shapes of the saved arrays, only these may change: the rows and rounds in which a pipeline has its
layers, and whether blocks are stacked (see `translation`).

A save copies the arrays to the host, and writes them to disk while training continues. The folder
gets its final name when all processes have written their files and the digests. So a crash never
damages earlier checkpoints, and an incomplete or altered checkpoint is never restored. For a run
at an address, `shards` takes the place of Orbax's manager, because the hosts may share no disk.

The state is checked while its files are written. The save waits for that `Verdict` before it
completes the checkpoint, or deletes an old one.

If one process cannot write, all end with the same sentence (see `research.hosts.group.failures`).
"""

import contextlib
import json
import math
import os
import shutil
import sys
import threading
import time
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from enum import Enum
from functools import partial
from pathlib import Path

import jax
import jax.numpy as jnp
import orbax.checkpoint as ocp

from research.base import Tree
from research.base.configuration import nearest
from research.base.durable_files import sync
from research.errors import Diverged, RunError, UserError, in_one_line
from research.hosts.group import failures, processes
from research.hosts.group.log import warn
from research.hosts.group.processes import broadcast_from_process_0, is_first
from research.migrations.state_of_format_1 import as_stored, as_wanted
from research.parallel.layer_stacks.rows import LayerOrder
from research.run_folder.storage import digests, disk_errors
from research.run_folder.storage.folder import Line, RunFolder, Segment, complete_steps
from research.run_folder.storage.kept_steps import AUTO as AUTO
from research.run_folder.storage.kept_steps import (
    PREFIX,
    Criterion,
    Retention,
    kept_for_good,
)
from research.run_folder.storage.kept_steps import Step as Step
from research.run_folder.storage.kept_steps import fetch_chosen as fetch_chosen
from research.run_folder.storage.metrics import Record
from research.run_folder.storage.orbax_folders import for_orbax, lacks_index, readable
from research.run_folder.storage.remote_runs import address_in, steps_at_address, steps_to_try
from research.run_folder.storage.shards import ShardManager, fetch_shards, tree_handler
from research.run_folder.storage.state_checks import NotFinite, Refused, Verdict
from research.run_folder.storage.translation import (
    Abstract,
    Descriptions,
    Shape,
    Translation,
    Weights,
    as_host_template,
    as_key,
    as_numbers,
    by_path,
    is_key,
    restore_arguments,
    shapes_of,
    without_empty,
)

SMALL_ARRAY = 2**20
"""Bytes up to which Orbax's fixed cost for each shard, about 0.5 ms, outweighs reading it."""


def describe(shape: Shape | None) -> str:
    """Returns the shape in words. None stands for an array that is missing."""
    return "is missing" if shape is None else f"has shape {tuple(shape)}"


class StoredArrays:
    """The arrays that Orbax has saved in a folder. Every command reads checkpoints through it, also
    those that were copied out of their run. `Translation` then finds the user's layers in them."""

    def __init__(self, folder: Path):
        """Reads the metadata. Raises the errors of Orbax, which are of many kinds."""
        self._folder = folder.absolute()
        with readable(self._folder) as arrays:
            metadata = partial(tree_handler().metadata, arrays)
            # Orbax takes a failed `stat` for a missing file.
            self.tree = disk_errors.repeated(metadata, FileNotFoundError, NotADirectoryError).tree
        self.shapes = shapes_of(self.tree)
        file = self._folder.parent / digests.ORDERS
        stored = json.loads(file.read_text()) if file.exists() else {}
        self.orders: dict[str, LayerOrder] = {name: tuple(stored[name]) for name in stored}

    def read(self, wanted: dict[str, Abstract]) -> dict[str, jax.Array]:
        """Returns the `wanted` arrays by their exact names, with these types and shardings."""
        small = {name: like for name, like in wanted.items() if _is_read_whole(like)}
        on_host = {name: as_host_template(like) for name, like in small.items()}
        arguments = restore_arguments(self.tree, wanted | on_host)
        with readable(self._folder) as folder:
            arrays = by_path(tree_handler().restore(folder, args=arguments))
        shardings = {name: like.sharding for name, like in small.items()}
        whole = {name: arrays[name] for name in small}
        return arrays | jax.device_put(whole, shardings, may_alias=False)


def _is_read_whole(like: Abstract) -> bool:
    """Returns whether one read of an array, and its split in memory, beat a read for each shard.
    Several processes each read only their own shards."""
    if processes.count() > 1 or getattr(like, "sharding", None) is None or is_key(like):
        return False
    return like.size * like.dtype.itemsize <= SMALL_ARRAY


class OtherState(UserError):
    """A checkpoint whose arrays have other names or shapes than the config needs."""

    @property
    def cause(self) -> str:
        """The message without its fix."""
        return str(self).rpartition(": ")[0]

    @property
    def cause_for_a_state(self) -> str:
        """The `cause` for a user's own loop, which has no config."""
        return self.cause.replace("this config", "this state")


class NoFiniteCheckpoint(Diverged):
    """A run whose checkpoints all have NaN or an infinity. Its message lacks the fix."""

    def __init__(self, folder: Path, step: int, flaw: NotFinite):
        super().__init__(f"no checkpoint in {folder} is finite ({flaw} at step {step})")
        self.flaw = flaw


class Skip(Enum):
    """The reason why a restore has left a checkpoint out. Only a damaged checkpoint is deleted."""

    DAMAGED = "damaged"
    UNREADABLE = "unreadable"
    ABANDONED = "abandoned"
    DIVERGED = "diverged"


FILES_ARE_WRITTEN = "async_write_complete"
"""Part of the name of Orbax's barrier after all processes have written their files."""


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


class Checkpoints:
    """The checkpoints of one run, by step."""

    def __init__(
        self,
        folder: Path,
        keep: int = 2,
        keep_every: int | None = None,
        identity: str = "",
        compress: bool = False,
    ):
        """Keeps the newest `keep` checkpoints, all at multiples of `keep_every` steps, and the
        `best` one. `compress` applies to new ones.

        With the `identity` of the run in the folder above, checkpoints of other runs are errors.
        """
        disk_errors.quiet_orbax()
        disk_errors.hide_closed_loops()
        self.folder = folder
        self._identity = identity
        self._skipped: dict[int, Skip] = {}  # by step
        self._saving: int | None = None  # step of the last save
        self.position: Callable[[], str] | None = None
        """Returns the position in a stream of examples, for a save. All processes call it."""
        self._position = ""  # of the last save
        self.check_state: Callable[[], None] = lambda: None
        """Raises RunError on all processes if the state of a save must not become a checkpoint."""
        self._verdict = Verdict()  # of the last save
        self._steps_before: set[int] | None = None  # the checkpoints, while a state is checked
        self.check_dtypes: Callable[[int, Mapping[str, jnp.dtype]], None] | None = None
        """Gets a step and the dtypes of its arrays, before a restore casts them."""
        self.find_flaw: Callable[[Tree], NotFinite | None] | None = None
        """Gets a state that was read. A restore skips a checkpoint in which it finds an array."""
        self.orders: Mapping[str, LayerOrder] = {}
        """The `orders` of the learner whose states are saved."""
        self.segments: Sequence[Segment] | None = None
        """The segments of the run so far (None: its checkpoints name none)."""
        self._run = RunFolder(folder.parent)
        self._flush: _Flush | None = None  # of the last save, until `wait` has seen its end
        self._retention = Retention(keep, keep_every)
        self._address = address_in(folder.parent)
        with disk_errors.failed_stats(folder):
            self._manager: ShardManager | ocp.CheckpointManager = (
                ShardManager(
                    folder,
                    compress,
                    kept=self._retention.kept,
                    await_verdict=lambda: self._verdict.wait(),
                    describe=self._describe,
                    explain=self._explain,
                )
                if self._address
                else self._orbax_manager(compress)
            )
            if not self._address and {*self.complete()} - {*self._manager.all_steps()}:
                self._manager.reload()  # Orbax takes a failed `stat` for a missing checkpoint

    def _orbax_manager(self, compress: bool) -> ocp.CheckpointManager:
        # Our process 0 holds the lock of the run folder, so it must complete the checkpoints.
        primary_host = processes.jax_indices()[0]
        options = ocp.CheckpointManagerOptions(
            multiprocessing_options=ocp.options.MultiprocessingOptions(primary_host),
            preservation_policy=self._retention,
            enable_async_checkpointing=True,
            async_options=ocp.AsyncOptions(
                post_finalization_callback=self._write_digests,
                barrier_sync_fn=self._synchronize if processes.count() > 1 else None,
            ),
        )
        return ocp.CheckpointManager(
            for_orbax(self.folder),
            options=options,
            # Without it, a manager that has not saved yet cannot read the metadata of a checkpoint.
            item_handlers=tree_handler(primary_host, use_compression=compress),
        )

    def continue_run(self, run: RunFolder) -> None:
        """Keeps what `run` has kept for good, and changes no other folder than the one that it has
        locked. Call it before a save."""
        self._run = run
        self._retention.earlier = kept_for_good(run)

    def keep_as_best(self, step: int, is_extra: bool = False) -> None:
        """Keeps the checkpoint of `step`, instead of the best one so far. `is_extra` says that it
        is saved for no other reason."""
        self._retention.best = step
        if is_extra:
            self._retention.extra.add(step)

    def regular(self) -> set[int]:
        """Returns the steps of the complete checkpoints that were not only saved as the best."""
        return {*self.complete()} - self._retention.extra

    def remove_old(self) -> None:
        """Deletes the checkpoint that was the best one until after the last save."""
        self.wait()
        self._run.check_owned()
        self._find_links()
        steps = {*self._manager.all_steps()} - self._skipped.keys()
        with self._explained():
            for step in sorted(steps - self._retention.kept(steps)):
                self._manager.delete(step)

    def _find_links(self) -> None:
        """Keeps the checkpoints that are links, at which Orbax's deletion fails. All must call."""
        steps = self._manager.all_steps() if is_first() else ()
        linked = [step for step in steps if os.path.islink(self.folder / str(step))]
        self._retention.linked = json.loads(broadcast_from_process_0("links", json.dumps(linked)))

    def latest(self) -> int | None:
        """Returns the step of the newest complete checkpoint that no restore has skipped."""
        steps = self._manager.all_steps() if self._steps_before is None else self._steps_before
        return max({*steps} - self._skipped.keys(), default=None)

    def oldest(self) -> int | None:
        """Returns the step of the oldest checkpoint."""
        return min(self._manager.all_steps(), default=None)

    def complete(self) -> Sequence[int]:
        """Returns the steps of the checkpoints on the disk that are complete."""
        # Orbax's own listing fails if its thread deletes an old checkpoint at the same time.
        return complete_steps(self.folder)

    def save(self, step: int, state: Tree) -> None:
        """Starts to save `state`, and returns when its arrays may be overwritten.

        Removes the checkpoints that `restore` has skipped. They are of this step or later, and
        Orbax would keep them instead of the new one.

        Raises RunError on all processes if one of them cannot write, in this save or in the one
        before. After an error of `check_state`, the folder has the same checkpoints as before.
        """
        self.wait()
        processes.fail_together("folder", self._run.loss())
        self._saving = step
        self._position = self.position() if self.position else ""
        with self._explained():
            self._find_links()
            while self._skipped:
                self._remove_skipped(*self._skipped.popitem())
            if step in self._manager.all_steps():
                return
            self._check_disks(state)
            self._steps_before = {*self._manager.all_steps()}  # it counts a save from its beginning
        self._verdict = Verdict()
        try:
            self._start_writing(step, state)
            self._check_while_writing()
        finally:
            self._verdict.decide(is_accepted=False)  # unless the check has decided
            self._steps_before = None

    def _start_writing(self, step: int, state: Tree) -> None:
        with self._explained():
            if self._manager.save(step, args=ocp.args.PyTreeSave(without_empty(state))) is False:
                raise RunError(
                    f"step {step} was not saved, because {self.folder} has the later step "
                    f"{self.latest()}: continue with `research resume {self._run.place}`"
                )
            self._flush = _Flush(self.folder / str(step), self._manager.is_saving_in_progress)

    def _check_while_writing(self) -> None:
        """Lets the save complete if its state passes, and otherwise removes what it has written."""
        try:
            self.check_state()
        except RunError:
            self._verdict.decide(is_accepted=False)
            self.wait()
            with self._explained():  # Orbax raises Refused in each thread that waits, this one too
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
        self._verdict.decide(is_accepted=True)

    def _remove_skipped(self, step: int, cause: Skip) -> None:
        """Deletes a checkpoint that fails its digests. A link or any other one is only renamed."""
        if cause is Skip.DAMAGED and step not in self._retention.linked:
            self._manager.delete(step)
            return
        aside = self.folder / f"{cause.value}-{step}-{time.strftime('%Y%m%dT%H%M%S')}"
        processes.on_process_0(lambda: (self.folder / str(step)).rename(aside).name)
        condition = "cannot repair" if cause is Skip.UNREADABLE else "do not need"
        warn(f"checkpoint {step} is now in {aside}: delete it if you {condition} it")
        self._manager.reload()

    def saved_position(self, step: int) -> str | None:
        """Returns the position in a stream that the checkpoint of `step` has, if any."""
        file = self.folder / str(step) / digests.POSITION
        return file.read_text() if file.exists() else None

    def wait(self) -> None:
        """Waits until the last save is complete. Raises RunError on all processes if one of them
        could not write."""
        with self._explained():
            failures.wait_for(partial(self._flush_after, self._manager.wait_until_finished))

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

    def check(self) -> None:
        """Raises RunError if the last save has failed. Does not wait for one that continues."""
        if self._flush is not None and not self._flush.is_alive():
            self.wait()

    def close(self) -> None:
        """Waits for the last save, unless a process has failed."""
        if not failures.has_failed():
            with self._explained():
                self._flush_after(self._manager.close)

    def restore(
        self,
        abstract: Tree,
        report: Callable[[str], None] = lambda line: None,
        only: int | None = None,
        model: Descriptions = dict,
        needed: Collection[str] | None = None,
        is_part: bool = False,
    ) -> tuple[int, Tree]:
        """Returns step and state of the newest readable checkpoint, with the shapes and shardings
        of `abstract`.

        Skips checkpoints that are damaged, of another line or not finite, and gives `report` one
        line about each. A run with an address also tries the checkpoints there. With `only`, no
        other step is tried. With the `model`, layers may be stacked otherwise. Arrays that are not
        `needed` may be None. If `abstract` `is_part` of the state, the checkpoint may have further
        arrays. If it is None, the state has all arrays by their names, in NumPy.

        Raises UserError if there is no checkpoint, or if it belongs to another run or model. Raises
        RunError for any other failure, because that checkpoint may be intact.
        """
        steps = sorted(self._manager.all_steps(), reverse=True)
        if not steps:
            raise UserError(
                f"{self.folder} holds no complete checkpoint: start the run again with "
                "`research train`"
            )
        self._skipped.clear()
        flaws: dict[int, NotFinite] = {}  # by step
        typed = abstract
        abstract = jax.tree.map(as_numbers, abstract)
        for step in steps_to_try(self.folder.parent, steps) if only is None else [only]:
            if step not in steps:  # it was just fetched
                steps.append(step)
                self._manager.reload()
            has_digests = True
            try:
                digests.check_origin(self.folder / str(step), self._identity)
                has_digests = self._check_digests(step, report)
                if not self._is_on_line(step, report, is_chosen=only is not None):
                    self._skipped[step] = Skip.ABANDONED
                    continue
                state = self._read(step, abstract, report, model, needed, is_part)
            except (UserError, RunError):
                raise
            except Exception as error:  # damaged files raise many kinds of errors in Orbax
                is_damaged = isinstance(error, digests.Damaged)
                if not is_damaged and (has_digests or disk_errors.is_failed_read(error)):
                    raise self._not_read(step, error) from error
                damage = f"checkpoint {step} cannot be read ({in_one_line(error)})"
                if only is not None:
                    raise UserError(f"{damage}: choose another step") from None
                report(f"{damage}; using the previous one")
                self._skipped[step] = Skip.DAMAGED if is_damaged else Skip.UNREADABLE
                continue
            if self.find_flaw and (flaw := self.find_flaw(state)):
                del state  # the next one needs its memory
                report(f"checkpoint {step} is not used, because {flaw}; using the previous one")
                self._skipped[step] = Skip.DIVERGED
                flaws[step] = flaw
                continue
            return step, state if typed is None else jax.tree.map(as_key, typed, state)
        if flaws:
            raise NoFiniteCheckpoint(self.folder, max(flaws), flaws[max(flaws)])
        raise UserError(
            f"none of the checkpoints {', '.join(map(str, steps))} in {self.folder} can be read: "
            "restore the folder from a copy, or start again with `research train`"
        )

    def _is_on_line(self, step: int, report: Callable[[str], None], is_chosen: bool) -> bool:
        """Returns whether a checkpoint is on the run's present line.

        Raises UserError if the user has chosen a checkpoint of another line. Process 0 decides,
        because the other processes may have older files.
        """
        checkpoint = self.folder / str(step)

        def examine() -> tuple[str, bool]:
            names = digests.origin(checkpoint).segments
            is_known = not names or Line(self._run.segments()).knows(names)
            return self._run.why_abandoned(checkpoint), is_known

        reason, is_known = processes.on_process_0(examine)
        if reason and is_chosen:
            raise UserError(
                f"checkpoint {step} is of another line, because {reason}: choose another step, or "
                "move it out of the run and give it to --run.initialize-from"
            )
        if reason:
            report(f"checkpoint {step} is not used, because {reason}; using the previous one")
        elif not is_known:
            report(
                f"checkpoint {step} is from a launch that environment.json does not record, such "
                "as that of a copy: it is used, but the earlier metrics may be of other steps"
            )
        return not reason

    def _not_read(self, step: int, error: Exception) -> RunError:
        return RunError(
            f"{self.folder / str(step)} cannot be read ({disk_errors.reason(error)}), but may be "
            "intact: check the disk and the memory and try again, or move this checkpoint out of "
            "the run to use the one before"
        )

    def _read(
        self,
        step: int,
        abstract: Tree,
        report: Callable[[str], None],
        model: Descriptions,
        needed: Collection[str] | None,
        is_part: bool,
    ) -> Tree:
        """Returns the state of `step`. Raises UserError if its arrays differ from `abstract`."""
        stored = StoredArrays(self.folder / str(step) / digests.COVERED)
        shapes = stored.shapes
        if not shapes:
            raise ValueError("its metadata lists no arrays")
        if abstract is None:
            abstract = {
                name: as_host_template(array) for name, array in by_path(stored.tree).items()
            }
        today = abstract
        renamed = None
        if digests.origin(self.folder / str(step)).step is None:  # format 1 has no origin
            renamed = as_stored(by_path(today), by_path(stored.tree), report)
            abstract = renamed or today

        def read(wanted: dict[str, Abstract]) -> dict[str, jax.Array]:
            if self._address:
                self._check_digests(step, report, dict.fromkeys(shapes) | wanted)
            return stored.read(wanted)

        asked = by_path(abstract)
        offered = {name: shapes[name] for name in shapes if name in asked or not is_part}
        translation = Translation(Weights(offered, read, stored.orders), abstract, model)
        misfits = [name for name in translation.misfits if name not in translation.regrouped]
        if misfits:
            name = next((name for name in misfits if name.startswith("parameters.")), misfits[0])
            saved = describe(translation.stored_shapes.get(name))
            expected = describe(shapes_of(abstract).get(name))
            raise OtherState(
                f"checkpoint {step} in {self.folder} belongs to another model: {name} {saved} in "
                f"the checkpoint and {expected} in this config: resume with the config that "
                "started the run"
            )
        if self.check_dtypes:
            self.check_dtypes(step, {name: x.dtype for name, x in by_path(stored.tree).items()})
        wanted = {n: x for n, x in asked.items() if needed is None or n in needed}
        new = {
            name: jnp.zeros(like.shape, like.dtype, device=like.sharding)
            for name, like in wanted.items()
            if name in translation.regrouped
        }
        if translation.regrouped and needed is None:
            report(
                f"checkpoint {step} has stacked layers in other groups of the optimizer than their "
                f"names say: {len(translation.regrouped) - len(new)} arrays of its state are left "
                f"out, and {len(new)} start from 0"
            )
        if renamed:
            leaves = as_wanted(by_path(today), translation.read())
            return jax.tree.unflatten(jax.tree.structure(today), leaves)
        return translation.read(needed, new)

    def _write_digests(self) -> None:
        """Writes the digests of a new checkpoint. Orbax calls this on process 0, after all files
        are written and before the folder gets its final name."""
        self._verdict.wait()
        self._run.check_owned()  # Orbax would go on to delete the old checkpoints
        written = digests.receive(self._saving)
        for unnamed in self._unnamed():
            if lacks_index(unnamed / digests.COVERED):  # Orbax takes a failed listing for no files
                raise disk_errors.failure_at(unnamed / digests.COVERED)
            self._describe(unnamed, written, digests.write)

    def _describe(
        self,
        unnamed: Path,
        written: Mapping[str, str | digests.WrittenFile],
        write: Callable[..., None] = digests.record,
    ) -> None:
        """Writes the digests that all hosts have `written` into this host's part of a new
        checkpoint."""
        self._run.check_owned()
        if self._position:
            (unnamed / digests.POSITION).write_text(self._position + "\n")
        if self.orders:
            (unnamed / digests.ORDERS).write_text(json.dumps(self.orders) + "\n")
        names = None if self.segments is None else [segment.name for segment in self.segments]
        write(unnamed, self._identity, self._saving, written, names)
        files = disk_errors.files_below(unnamed)
        folders = {unnamed / each for file in files for each in file.relative_to(unnamed).parents}
        with ThreadPoolExecutor(digests.THREADS) as pool:  # or a power cut could damage it
            list(pool.map(sync, [*files, *folders]))
        if self._identity and self._saving is not None and is_first():
            self._run.record_checkpoint(self._saving)

    def _unnamed(self) -> list[Path]:
        """Returns the folder of the last save, as long as it does not have its final name."""
        return disk_errors.matching(self.folder, f"{self._saving}.orbax-checkpoint-tmp*")

    def _check_digests(
        self,
        step: int,
        report: Callable[[str], None],
        arrays: Mapping[str, Abstract | None] | None = None,
    ) -> bool:
        """Returns whether a checkpoint has digests. Each process reads a part of the files: at an
        address, those of `fetch_shards` for `arrays`.

        All raise Damaged if one finds a missing or changed file, and RunError if its disk fails.
        """
        checkpoint = self.folder / str(step)

        def examine() -> tuple[bool, str]:
            try:
                if not self._address:
                    return digests.check(checkpoint, processes.index(), processes.count()), ""
                fetch_shards(checkpoint, arrays)
                return bool(digests.listed(checkpoint)), ""
            except digests.Damaged as error:
                return True, str(error)
            except OSError as error:
                raise self._not_read(step, error) from error

        has_digests, damages = zip(*processes.on_each_process("digests", examine), strict=True)
        for damage in filter(None, damages):
            raise digests.Damaged(damage)
        if not all(has_digests) and arrays is None:
            report(f"checkpoint {step} has no {digests.NAME}: its files are not verified")
        return any(has_digests)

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
            self._verdict.wait()
            for unnamed in self._unnamed():
                digests.send(unnamed, self._saving)
        processes.rendezvous().client.wait_at_barrier(key, timeout_ms)

    def _check_disks(self, state: Tree) -> None:
        """Raises RunError on all processes if one of them cannot write, or if the disk has less
        free space than `state` needs.

        Errors during a save are noticed too, but only after it has begun.
        """
        problem = ""
        try:
            needed = sum(leaf.nbytes for leaf in jax.tree.leaves(state))
            needed //= processes.count() if self._address else 1
            free = shutil.disk_usage(self.folder).free
            if free < needed and (is_first() or self._address):
                numbers = f" ({needed / 1e6:.1f} MB needed, {free / 1e6:.1f} MB free)"
                problem = self._explain_full_disk(numbers)
            else:
                disk_errors.check_writing(self.folder)
        except OSError as error:
            problem = self._explain(error)
        processes.fail_together("disks", problem)

    @contextlib.contextmanager
    def _explained(self) -> Iterator[None]:
        """Turns errors of the disk into a RunError with advice."""
        try:
            yield
        except Refused:
            pass  # `save` has raised the reason
        except RunError:
            raise
        except Exception as error:
            if not disk_errors.is_disk_error(error):
                raise
            raise RunError(self._explain(error)) from error

    def _explain(self, error: BaseException) -> str:
        """Returns a sentence about an error in the last save."""
        if sentence := self._run.loss():
            return sentence
        if disk_errors.is_disk_full(error):
            return self._explain_full_disk()
        return (
            f"cannot write to {self.folder} ({disk_errors.reason(error)}): {self._outcome()}; "
            f"check this disk and continue with "
            f"`research resume {self._address or self.folder.parent}`"
        )

    def _explain_full_disk(self, numbers: str = "") -> str:
        return (
            f"no space left on the disk of {self.folder}{numbers}: {self._outcome()}; free some "
            f"space and continue with `research resume {self._address or self.folder.parent}`"
        )

    def _outcome(self) -> str:
        """Returns which checkpoint is lost, and which one is the last complete one."""
        failed = f"the checkpoint of step {self._saving} could not be written"
        try:
            steps = [int(path.name) for path in self.folder.iterdir() if path.name.isdecimal()]
        except OSError:
            return f"{failed}, and earlier ones cannot be read at the moment"
        last = f"the last complete one is step {max(steps)}" if steps else "there is no earlier one"
        return f"{failed}, {last}"


class BestCheckpoint:
    """Tells the checkpoints of a run which step is the best one so far."""

    def __init__(self, criterion: Criterion, checkpoints: Checkpoints, records: list[Record]):
        """`records` are those of the steps so far, which only process 0 needs. All must call."""
        self._criterion = criterion
        self._checkpoints = checkpoints
        kept = {*checkpoints.complete(), *steps_at_address(checkpoints.folder.parent)}
        run = RunFolder(checkpoints.folder.parent)
        so_far = criterion.best(criterion.comparable(run, records), kept)
        to_beat = criterion.best(criterion.comparable(run, records, step=math.inf), kept)
        shared = broadcast_from_process_0("best", json.dumps([so_far, to_beat]))
        so_far, to_beat = json.loads(shared)
        self._best: Record | None = to_beat
        if so_far is not None and to_beat is None:
            warn(
                f"{criterion.name} now has other examples, so the next evaluation replaces step "
                f"{so_far['step']} as the best one: copy that checkpoint if you need it"
            )
        if best := to_beat or so_far:
            checkpoints.keep_as_best(int(best["step"]))

    def is_improved(self, record: Record, is_saved: bool) -> bool:
        """Returns whether the `record` of an evaluation is the new best one, whose step has to be
        saved."""
        if self._criterion.best(filter(None, [self._best, record])) is not record:
            return False
        self._best = record
        self._checkpoints.keep_as_best(int(record["step"]), is_extra=not is_saved)
        return True

    def missing_metric(self, record: Record) -> str | None:
        """Returns a sentence if the user has chosen a metric that evaluations do not have."""
        names = [name.removeprefix(PREFIX) for name in record if name.startswith(PREFIX)]
        name = self._criterion.name.removeprefix(PREFIX)
        if not names or name in names:
            return None
        return f"--run.keep-best {name} is no metric of this run: {nearest(name, names)}"
