"""A user's own loop over epochs and batches, which resumes in the middle of an epoch.

    for epoch in run:
        order = np.random.permutation(size)             before the batches
        for batch in run.batches(loader):
            run.record(state, loss=loss)                a step
        run.record(state, validation_loss=loss)         after them: a part of the last step

Any iterable can be the loader, so a resume repeats the beginning of its epoch. It gives all random
generators and registered objects what they held when the epoch began. The user's code shuffles
again, and `batches` skips those that were trained. Then all jump to what they held at the save.

A step is logged and saved only when the loop knows what follows it: the next batch, or the end of
the epoch. So a resumed epoch has a step left, and the last step of an epoch has its evaluation.
"""

import dataclasses
import json
import sys
import zlib
from collections.abc import Iterable, Iterator, Sized
from contextlib import suppress
from enum import Enum, auto
from typing import TypeVar

import jax
import numpy as np
from jax.typing import ArrayLike

from research.base import Tree
from research.base.formats import Json
from research.errors import UserError
from research.hosts.group.processes import count, index
from research.run_folder.own_arguments import Repetition
from research.run_folder.own_loaders import (
    PersistentLoaders,
    has_persistent_workers,
    set_generators,
    set_state,
    state_of,
    state_of_generators,
)
from research.run_folder.own_loop import OwnLoop
from research.run_folder.own_position import of_all_processes
from research.run_folder.own_values import is_tensor
from research.run_folder.recorder import Agenda

Batch = TypeVar("Batch")

GLOBAL_GENERATORS = ("random", "numpy.random", "torch")
"""The modules with whose random numbers loaders shuffle."""

NOT_PERSISTENT = (
    "no checkpoint has the random generators of persistent workers, so create the loader with "
    "`persistent_workers=False` for an exact resume"
)

_END = object()
"""Stands for the batch after the last one."""


class _Phase(Enum):
    """Where the user's code is in an epoch."""

    BEFORE_BATCHES = auto()
    IN_BATCHES = auto()
    AFTER_BATCHES = auto()
    RECORDED = auto()
    """The epoch has added an evaluation to its last step, or was recorded without batches."""


@dataclasses.dataclass
class _Cursor:
    """The place of one process in its epochs."""

    epoch: int = 0
    batches: int = 0
    """Number of the batches of this epoch that are trained."""
    next_batch: int | None = None
    """Checksum of the batch after them, if the loader has given it."""
    length: int = 0
    """Number of steps of the epoch before (0: there is none)."""
    loader: Tree = None
    """State of a loader's own generator, before the batches of this epoch."""
    first_loader: int | None = None
    """Checksum of that state in the first epoch."""
    started_loaders: list[str] = dataclasses.field(default_factory=list)
    """The loaders whose persistent workers ran when the epoch before ended."""


class EpochLoop(OwnLoop):
    """An open run whose length is a number of epochs. Its number of steps is known at its end."""

    length_name = "epochs"

    def __init__(self, epochs: int, *arguments: Tree):
        """The further `arguments` are those of `OpenRun`."""
        super().__init__(*arguments)
        self.end = sys.maxsize
        self._epochs = epochs
        self._cursor = _Cursor()
        self._phase_of_epoch = _Phase.RECORDED
        self._at_start: Json | None = None  # Python's side, when this epoch began
        self._resumed: Json | None = None  # Python's side at the save, until the loop is there
        self._is_loader_resumed = False  # whether the next loader is the first one after a resume
        self._loader: object = None
        self._planned: Agenda | None = None  # for the last step, before the next batch was read
        self._before_fetch: Json | None = None  # Python's side then, if a save needs it
        self._next_batch: object = _END
        self._failed_fetch: BaseException | None = None
        self.resources.callback(self._release_loader)

    def _release_loader(self) -> None:
        """Lets its workers end. If the garbage collector frees a DataLoader, it waits seconds."""
        self._loader = None
        self._failed_fetch = None

    @property
    def is_finished(self) -> bool:
        return self._cursor.epoch >= self._epochs

    def place_in_run(self) -> str:
        return f"step {self.step}, after {self._cursor.epoch} of {self._epochs} epochs"

    # The user's loop ----------------------------------------------------------------------------

    def turns(self) -> Iterator[int]:
        """Yields the numbers of the remaining epochs."""
        self.enter_loop()
        if self.is_over:
            return
        self._persistent = PersistentLoaders()
        self._persistent.start(self._cursor.started_loaders)
        while not self.is_over:
            self._begin_epoch()
            yield self._cursor.epoch
            self._end_epoch()

    def _begin_epoch(self) -> None:
        if self._resumed is None:
            # Without batches, no checkpoint is from the middle of an epoch.
            may_have_batches = self._cursor.epoch == 0 or self._loader is not None
            self._at_start = self._python_side() if may_have_batches else None
        elif self._cursor.batches:
            self._return_to(self._at_start or self._resumed)
        else:
            self._return_to(self._resumed)
            self._at_start = self._resumed
            self._resumed = None
        self._phase_of_epoch = _Phase.BEFORE_BATCHES
        self._loader = None

    def batches(self, loader: Iterable[Batch]) -> Iterator[Batch]:
        """Yields the remaining batches of this epoch, until a signal stops the run."""
        if self._phase_of_epoch is not _Phase.BEFORE_BATCHES:
            raise UserError(
                "`run.batches` gives the training batches of an epoch: call it once in each turn "
                "of `for epoch in run`, before any `record`, and evaluate without it"
            )
        self._phase_of_epoch = _Phase.IN_BATCHES
        self._at_start = self._at_start or self._python_side()
        self._prepare(loader)
        iterator = iter(loader)
        batch = self._skip(iterator) if self._resumed else self._fetch(iterator)
        while batch is not _END:
            if self._open_metrics is not None:
                self._next_batch = batch
                self.finish_step()
            if self.is_over:
                return
            self.begin_step()
            yield batch
            self.check_recorded()
            self._phase_of_epoch = _Phase.IN_BATCHES  # also after a step with an evaluation
            stops = self._plan_ahead().stops
            try:
                batch = self._fetch(iterator)
            except Exception:
                if not stops:
                    raise
                self.finish_step()  # all processes save, also those whose workers are dead
                return
        self._phase_of_epoch = _Phase.AFTER_BATCHES

    def _plan_ahead(self) -> Agenda:
        """Decides on a save before the next batch is read, which may draw random numbers."""
        self._planned = super()._plan_step()
        if self._planned.saves or self._planned.evaluates or self._planned.tasks:
            self._before_fetch = self._python_side()
        return self._planned

    def _plan_step(self) -> Agenda:
        if self._planned is None:
            return super()._plan_step()
        agenda = self._planned
        if self._next_batch is _END:  # the epoch has ended since, or its loader has failed
            later = self._agenda()
            agenda.evaluates |= later.evaluates
            agenda.saves |= later.saves
            agenda.stops |= later.stops
        return agenda

    def finish_step(self) -> None:
        super().finish_step()
        self._planned = None
        self._before_fetch = None
        self._next_batch = _END

    def _fetch(self, iterator: Iterator[Batch]) -> Tree:
        try:
            return next(iterator, _END)
        except Exception as error:  # a signal may have killed the loader's workers
            self._failed_fetch = error
            raise

    def end_step(self, state: Tree, metrics: dict[str, ArrayLike]) -> None:
        """Takes the results of a step, or adds those of the epoch to its last step."""
        if self.is_in_step:
            self._cursor.batches += 1
        elif self._phase_of_epoch is _Phase.RECORDED or self._resumed:
            raise UserError(
                "`record` ends a step: call it once in each turn of `for batch in run.batches("
                "loader)`, and at most once more for an evaluation, in that turn or after that loop"
            )
        else:
            self._phase_of_epoch = _Phase.RECORDED
        self.take_results(state, {"epoch": self._cursor.epoch} | metrics)

    def _end_epoch(self) -> None:
        cursor = self._cursor
        if self._resumed or not (cursor.batches or self._open_metrics):
            raise UserError(
                f"epoch {cursor.epoch} has recorded no step: loop over `run.batches(loader)`, "
                "with a loader that begins again in each epoch"
            )
        self.is_in_step = False  # after a `break` before the step
        if self._loader is not None:
            self._rare_steps.add(self.step)
            cursor.loader = state_of_generators(self._loader)
        cursor.started_loaders = self._persistent.started()
        cursor.length = cursor.batches or 1
        cursor.epoch += 1
        cursor.batches = 0
        self._phase_of_epoch = _Phase.RECORDED
        self._at_start = None
        self._plan(cursor.length)
        if self.is_finished:
            self.end = self.step
        if self._open_metrics is not None:
            self.state = self.recorded.state  # with what was changed in place since `record`
            self.finish_step()
        elif self.is_finished:
            self._save_recorded()
            self.is_over = True

    def leave(self) -> None:
        if self._open_metrics is not None and self._failure is None:
            if self._phase_of_epoch is _Phase.IN_BATCHES:
                self.finish_step()
            else:
                self._end_epoch()
        super().leave()

    def _plan(self, length: int) -> None:
        """Shows the number of steps that the run will have, if all epochs have this `length`."""
        left = (self._epochs - self._cursor.epoch) * length - self._cursor.batches
        self.progress.plan(self.step + left)

    # Saving -------------------------------------------------------------------------------------

    def ask_for_save(self) -> None:
        self._wants_save = True

    def _is_intact(self, error: BaseException | None = None) -> bool:
        return error is not None and error is self._failed_fetch

    def _save_recorded(self) -> None:
        if self._open_metrics is None:
            super()._save_recorded()
        else:
            self._wants_save = True
            self.finish_step()

    def _python_side(self) -> Json:
        """Returns all that a checkpoint has besides the state and the cursor."""
        modules = [name for name in GLOBAL_GENERATORS if name in sys.modules]
        generators = {name: state_of(sys.modules[name]) for name in modules}
        return super()._saved_parts() | {"generators": of_all_processes(generators)}

    def _saved_parts(self) -> Json:
        cursor = dataclasses.replace(self._cursor, next_batch=None)
        if self._next_batch is not _END:
            cursor.next_batch = _checksum(self._next_batch)
        parts = {"cursor": of_all_processes(dataclasses.asdict(cursor))}
        if self._resumed:  # the loop has not reached that step again
            return self._resumed | {"at_start": self._at_start} | parts
        if not cursor.batches:
            return (self._at_start or self._python_side()) | parts
        return (self._before_fetch or self._python_side()) | {"at_start": self._at_start} | parts

    # Resuming -----------------------------------------------------------------------------------

    def _restore_parts(self, parts: Json) -> None:
        if "cursor" not in parts:
            raise UserError(
                f"step {self.step} of {self.folder.place} was saved without `epochs`: continue it "
                "with `steps`, or choose another directory"
            )
        super()._restore_parts(parts)
        self._cursor = _Cursor(**_own_part(parts["cursor"]))
        if len(parts["cursor"]) not in (1, count()):  # this process had other batches
            self._cursor.next_batch = None
        self._at_start = parts.get("at_start")
        self._resumed = {name: parts[name] for name in ("data", "objects") if name in parts}
        self._resumed["generators"] = parts["generators"]
        self._is_loader_resumed = True

    def _may_begin_again(self) -> bool:
        return self._cursor.batches == 0 or super()._may_begin_again()

    def _is_forgotten(self, repetition: Repetition) -> bool:
        # Before the second epoch, nothing has shown whether the loader shuffles.
        begins_second_epoch = self._cursor.epoch == 1 and self._cursor.batches == 0
        may_be_unshuffled = begins_second_epoch and not repetition.argument.is_key
        return super()._is_forgotten(repetition) and not may_be_unshuffled

    def _return_to(self, python_side: Json) -> None:
        """Restores what has changed. A loader that is being read must not be set needlessly."""
        self._objects.return_to(python_side.get("objects", {}))
        saved = python_side.get("data")
        if self._position and saved and json.dumps(saved) != json.dumps(self._position.saved()):
            self._position.restore(saved)
        for name, state in _own_part(python_side["generators"]).items():
            if name in sys.modules:
                set_state(sys.modules[name], state)

    def _prepare(self, loader: Iterable[Batch]) -> None:
        """Lets the first loader after a resume shuffle as it would have done without one."""
        self._loader = loader
        cursor = self._cursor
        if self._is_loader_resumed:
            self._is_loader_resumed = False
            # A script that seeds the generator for each epoch has another state than the first.
            is_as_created = _checksum(state_of_generators(loader)) == cursor.first_loader
            states = cursor.loader if cursor.batches or is_as_created else None
            set_generators(loader, states or [])
            # Within an epoch, `_skip` sees whether the workers' random numbers matter.
            if cursor.epoch and not cursor.batches and has_persistent_workers(loader):
                self.warn(f"any random augmentations differ after this resume: {NOT_PERSISTENT}")
        cursor.loader = state_of_generators(loader)
        if cursor.first_loader is None:
            cursor.first_loader = _checksum(cursor.loader)
        length = cursor.length
        if isinstance(loader, Sized):
            with suppress(TypeError):  # a DataLoader of a stream has the method, but no length
                length = len(loader)
        if length:
            self._plan(length)

    def _skip(self, iterator: Iterator[Batch]) -> Tree:
        """Returns the first batch that a resumed epoch has not trained."""
        cursor = self._cursor
        for number in range(cursor.batches):
            if self._fetch(iterator) is _END:
                raise UserError(
                    f"epoch {cursor.epoch} has {number} batches, but had more when step "
                    f"{self.step} was saved: give the data with which the run began, or choose "
                    "another directory"
                )
        self._return_to(self._resumed or {})
        batch = self._fetch(iterator)
        self._resumed = None
        if cursor.next_batch not in (None, _checksum(batch)):
            advice = "give the generator that shuffles to `run.register`, or seed it with `epoch`"
            if has_persistent_workers(self._loader):
                advice = NOT_PERSISTENT
            self.warn(f"epoch {cursor.epoch} has other batches than before the resume: {advice}")
        return batch


def _own_part(saved: list[Tree]) -> Tree:
    """Returns this process's part of `of_all_processes`. Further processes repeat the parts."""
    return saved[index() % len(saved)]


def _checksum(batch: object) -> int:
    """Returns a checksum of the numbers and texts in a batch that this process can read."""
    checksum = 0
    for leaf in jax.tree.leaves(batch):
        if is_tensor(leaf):
            leaf = leaf.double().numpy(force=True)  # NumPy lacks PyTorch's bfloat16
        elif isinstance(leaf, jax.Array) and leaf.is_fully_addressable:
            is_key = jax.dtypes.issubdtype(leaf.dtype, jax.dtypes.prng_key)
            leaf = np.asarray(jax.random.key_data(leaf) if is_key else leaf)
        elif isinstance(leaf, int | float | str | bytes | np.generic):
            leaf = np.asarray(repr(leaf))
        if isinstance(leaf, np.ndarray) and not leaf.dtype.hasobject:
            checksum = zlib.crc32(leaf.tobytes(), checksum)
    return checksum
