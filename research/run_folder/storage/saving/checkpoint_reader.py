"""Restores the newest usable checkpoint of a run. It changes no checkpoint, and needs no lock.

A checkpoint is used only if its files match their digests, and if it is on the run's present line.
Of the names and shapes of its arrays, only these may change: the rows and rounds in which a
pipeline has its layers, and whether blocks are stacked (see `translation`). The state of an
earlier release may also have another layout (see `research.migrations.retired_settings`).
"""

from collections.abc import Callable, Collection, Mapping, Sequence
from enum import Enum
from pathlib import Path

import jax
import jax.numpy as jnp

from research.base import Tree
from research.base.file_status import exists
from research.errors import Diverged, RunError, UserError, in_one_line
from research.hosts.group import processes
from research.migrations.retired_settings import may_change_layout
from research.migrations.state_of_format_1 import as_stored, as_wanted
from research.run_folder.storage import digests, disk_errors
from research.run_folder.storage.arrays.orbax_folders import check_name
from research.run_folder.storage.arrays.shards import fetch_shards
from research.run_folder.storage.arrays.state_checks import NotFinite
from research.run_folder.storage.arrays.stored_arrays import StoredArrays
from research.run_folder.storage.arrays.translation import (
    Abstract,
    Descriptions,
    Shape,
    Translation,
    Weights,
    as_host_template,
    as_key,
    as_numbers,
    by_path,
    shapes_of,
)
from research.run_folder.storage.folder import Line, RunFolder, complete_steps
from research.run_folder.storage.remote_runs import address_in, steps_to_try

DtypeCheck = Callable[[int, Mapping[str, jnp.dtype]], None]
FirstState = Callable[[], Tree] | None
"""Returns a run's state before its first step (None: no checkpoint is migrated)."""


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


class CheckpointReader:
    """The checkpoints of one run, for reading. All processes make the same calls."""

    def __init__(self, folder: Path, identity: str = ""):
        """With the `identity` of a run, the checkpoints of other runs are errors."""
        check_name(folder)
        disk_errors.quiet_orbax()
        disk_errors.hide_closed_loops()
        self.folder = folder
        self._identity = identity
        self._address = address_in(folder.parent)
        self._skipped: dict[int, Skip] = {}  # by step: those that the last restore has left out

    def complete(self) -> Sequence[int]:
        """Returns the steps of the checkpoints on the disk that are complete."""
        return complete_steps(self.folder)

    def check_none_damaged(self, step: int) -> None:
        """Raises UserError if the last restore gave `step` only because a later one is damaged."""
        for later, cause in self._skipped.items():
            if cause in (Skip.DAMAGED, Skip.UNREADABLE):
                raise UserError(
                    f"checkpoint {later} in {self.folder} is damaged: resume the run to repeat its "
                    f"steps, or choose the older one with --step {step} (step={step} in Python)"
                )

    def saved_position(self, step: int) -> str | None:
        """Returns the position in a stream that the checkpoint of `step` has, if any."""
        file = self.folder / str(step) / digests.POSITION
        return file.read_text() if exists(file) else None

    def restore(
        self,
        abstract: Tree,
        report: Callable[[str], None] = lambda line: None,
        only: int | None = None,
        model: Descriptions = dict,
        needed: Collection[str] | None = None,
        is_part: bool = False,
        check_dtypes: DtypeCheck | None = None,
        find_flaw: Callable[[Tree], NotFinite | None] | None = None,
        first_state: FirstState = None,
    ) -> tuple[int, Tree]:
        """Returns the step and the state of the newest readable checkpoint.

        Skips checkpoints that are damaged, of another line or not finite. A run with an address
        also tries the checkpoints there.

        Args:
            abstract: the shapes and shardings of the state (None: all arrays by name, in NumPy).
            report: gets one line about each skipped checkpoint.
            only: the one step to try.
            model: describes the layers, which may then be stacked otherwise than they were saved.
            needed: the names of the arrays to read (None: all). Others may be None in the state.
            is_part: whether the checkpoint may have further arrays than `abstract`.
            check_dtypes: gets the step and the dtypes of its arrays, before they are cast.
            find_flaw: gets each state that was read. If it finds an array, that step is skipped.
            first_state: has the arrays of today's optimizer or exchange that an older run lacks.

        Raises:
            UserError: if there is no checkpoint, or if it belongs to another run or model.
            RunError: for any other failure, because that checkpoint may be intact.
        """
        # Another host may have only some of the checkpoints of process 0.
        steps = sorted(processes.on_each_process("steps", self.complete)[0], reverse=True)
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
                self._note_fetched()
            has_digests = True
            try:
                digests.check_origin(self.folder / str(step), self._identity)
                has_digests = self._check_digests(step, report)
                if not self._is_on_line(step, report, is_chosen=only is not None):
                    self._skipped[step] = Skip.ABANDONED
                    continue
                state = self._read(
                    step, abstract, report, model, needed, is_part, check_dtypes, first_state
                )
            except UserError, RunError:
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
            if find_flaw and (flaw := find_flaw(state)):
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

    def _note_fetched(self) -> None:
        """Tells a subclass that the folder has got a checkpoint from the run's address."""

    def _is_on_line(self, step: int, report: Callable[[str], None], is_chosen: bool) -> bool:
        """Returns whether a checkpoint is on the run's present line.

        Raises UserError if the user has chosen a checkpoint of another line. Process 0 decides,
        because the other processes may have older files.
        """
        checkpoint = self.folder / str(step)
        run = RunFolder(self.folder.parent)

        def examine() -> tuple[str, bool]:
            names = digests.origin(checkpoint).segments
            is_known = not names or Line(run.segments()).knows(names)
            return run.why_abandoned(checkpoint), is_known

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

    def _read(
        self,
        step: int,
        abstract: Tree,
        report: Callable[[str], None],
        model: Descriptions,
        needed: Collection[str] | None,
        is_part: bool,
        check_dtypes: DtypeCheck | None,
        first_state: FirstState,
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
        may_migrate = bool(translation.misfits) and first_state is not None
        retired = RunFolder(self.folder.parent).retired_at(step) if may_migrate else []
        migrated = [name for name in translation.misfits if may_change_layout(retired, name)]
        misfits = [name for name in translation.misfits if name not in migrated]
        if misfits:
            name = next((name for name in misfits if name.startswith("parameters.")), misfits[0])
            saved = _in_words(translation.stored_shapes.get(name))
            expected = _in_words(shapes_of(abstract).get(name))
            raise OtherState(
                f"checkpoint {step} in {self.folder} belongs to another model: {name} {saved} in "
                f"the checkpoint and {expected} in this config: resume with the config that "
                "started the run"
            )
        if check_dtypes:
            check_dtypes(step, {name: x.dtype for name, x in by_path(stored.tree).items()})
        lacking = [name for name in migrated if name in (asked if needed is None else needed)]
        new = {}
        if lacking and first_state:
            new = {name: array for name, array in by_path(first_state()).items() if name in lacking}
        if migrated and needed is None:
            report(
                f"checkpoint {step} has the state of an earlier release: "
                f"{len(migrated) - len(new)} of its arrays are no longer needed, and {len(new)} "
                "begin as in a new run"
            )
        if renamed:
            leaves = as_wanted(by_path(today), translation.read())
            return jax.tree.unflatten(jax.tree.structure(today), leaves)
        return translation.read(needed, new)

    def _not_read(self, step: int, error: Exception) -> RunError:
        return RunError(
            f"{self.folder / str(step)} cannot be read ({disk_errors.reason(error)}), but may be "
            "intact: check the disk and the memory and try again, or move this checkpoint out of "
            "the run to use the one before"
        )


def _in_words(shape: Shape | None) -> str:
    """Returns the shape in words. None stands for an array that is missing."""
    return "is missing" if shape is None else f"has shape {tuple(shape)}"
