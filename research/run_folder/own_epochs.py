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
from collections.abc import Iterable, Iterator
from enum import Enum, auto
from itertools import chain, islice
from operator import length_hint

import jax
import numpy as np
from jax.typing import ArrayLike

from research.base import Tree
from research.base.formats import Json
from research.base.positions import refuse_other_examples
from research.errors import UserError
from research.hosts.group.processes import index, is_first, on_process_0
from research.run_folder.own_loaders import (
    PersistentLoaders,
    set_generators,
    set_state,
    state_of,
    state_of_generators,
)
from research.run_folder.own_loop import OwnLoop
from research.run_folder.own_position import of_all_processes
from research.run_folder.recorder import Agenda
from research.run_folder.resuming.claims import Source
from research.run_folder.resuming.detours import Detours
from research.run_folder.resuming.same_examples import (
    Marks,
    are_other_examples,
    examples_in,
    marks_of,
)

GLOBAL_GENERATORS = ("random", "numpy.random", "torch")
"""The modules with whose random numbers loaders shuffle."""

EXAMPLES = 16
"""Number of the examples by which a resume tells another order from fresh batches."""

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
    next_batch: Json | None = None
    """Marks of the batch after them, if the loader has given it."""
    next_examples: list[str] = dataclasses.field(default_factory=list)
    """Digests of the first examples in that batch."""
    first_batch: Json | None = None
    """Marks of the first batch of this epoch."""
    first_of_run: Json | None = None
    """The same for the first epoch."""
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
        """The further `arguments` are those of `OwnLoop`."""
        super().__init__(*arguments)
        self.end = sys.maxsize
        self._epochs = epochs
        self._epochs_at_start = 0  # if the restored step has ended one
        self._planned_steps = 0
        self._cursor = _Cursor()
        self._phase_of_epoch = _Phase.RECORDED
        self._at_start: Json | None = None  # Python's side, when this epoch began
        self._resumed: Json | None = None  # Python's side at the save, until the loop is there
        self._is_loader_resumed = False  # whether the next loader is the first one after a resume
        self._detour = 0  # number of batches that the next loader leaves out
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
            if not self._is_only_watched:
                self._end_epoch()

    def _begin_epoch(self) -> None:
        if self._resumed is None:
            # Without batches, no checkpoint is from the middle of an epoch.
            may_have_batches = self._cursor.epoch == 0 or self._loader is not None
            self._at_start = self._python_side() if may_have_batches else None
        elif self._cursor.batches:
            if is_first():
                self._claims.state.expect(self.recorded)
            self._return_to(self._at_start or self._resumed)
        else:
            self._return_to(self._resumed)
            self._at_start = self._resumed
            self._resumed = None
        self._phase_of_epoch = _Phase.BEFORE_BATCHES
        self._loader = None

    def batches[Batch](self, loader: Iterable[Batch]) -> Iterator[Batch]:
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
        if self._resumed:
            batch, iterator = self._skip(loader, iterator)
        else:
            batch = self._fetch(iterator)
            self._cursor.first_batch = marks_of(batch)
            self._cursor.first_of_run = self._cursor.first_of_run or self._cursor.first_batch
        batch = self._after_detour(batch, iterator)
        while batch is not _END:
            if self._open_metrics is not None:
                self._next_batch = batch
                self.finish_step()
            if self.is_over:
                yield from self._until_next_call(batch)
                return
            self.begin_step()
            self._claims.follow_batch(batch)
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

    def _fetch[Batch](self, iterator: Iterator[Batch]) -> Tree:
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
        self._planned_steps = self.step + left
        self.progress.plan(self._planned_steps)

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
            cursor.next_batch = marks_of(self._next_batch)
            cursor.next_examples = [*islice(examples_in(self._next_batch), EXAMPLES)]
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
        self._epochs_at_start = 0 if self._cursor.batches else self._cursor.epoch
        self._at_start = parts.get("at_start")
        self._resumed = {name: parts[name] for name in ("data", "objects") if name in parts}
        self._resumed["generators"] = parts["generators"]
        self._is_loader_resumed = True

    def _skip_batches(self, detours: Detours) -> None:
        self._detour = detours.skips.get(self.step, 0)  # the cursor counts the earlier ones

    def _after_detour[Batch](self, batch: Tree, iterator: Iterator[Batch]) -> Tree:
        """Returns `batch`, or the one after those that a rewind has left out."""
        for number in range(self._detour):
            if (batch := self._fetch(iterator)) is _END:
                raise UserError(
                    f"epoch {self._cursor.epoch} would have no batch left after skipping "
                    f"{self._detour}: rewind again, and skip at most {number}"
                )
        self._cursor.batches += self._detour
        self._detour = 0
        return batch

    def _source(self) -> Source:
        return Source.EPOCHS

    def _ended_epochs(self) -> int:
        return self._epochs_at_start

    def _start_steps(self) -> None:
        is_first_call = self._steps is not None
        super()._start_steps()
        if is_first_call and self._planned_steps:  # the progress line is a new one
            self.progress.plan(self._planned_steps)

    def _return_to(self, python_side: Json) -> None:
        """Restores what has changed. A loader that is being read must not be set needlessly."""
        self._objects.return_to(python_side.get("objects", {}))
        saved = python_side.get("data")
        if self._position and saved and json.dumps(saved) != json.dumps(self._position.saved()):
            self._position.restore(saved)
        for name, state in _own_part(python_side["generators"]).items():
            if name in sys.modules:
                set_state(sys.modules[name], state)

    def _prepare[Batch](self, loader: Iterable[Batch]) -> None:
        """Lets the first loader after a resume shuffle as it would have done without one."""
        self._loader = loader
        cursor = self._cursor
        if self._is_loader_resumed:
            self._is_loader_resumed = False
            # A script that seeds the generator for each epoch has another state than the first.
            is_as_created = _checksum(state_of_generators(loader)) == cursor.first_loader
            states = cursor.loader if cursor.batches or is_as_created else None
            set_generators(loader, states or [])
        cursor.loader = state_of_generators(loader)
        if cursor.first_loader is None:
            cursor.first_loader = _checksum(cursor.loader)
        if length := length_hint(loader, cursor.length):
            self._plan(length)

    def _skip[Batch](
        self, loader: Iterable[Batch], iterator: Iterator[Batch]
    ) -> tuple[Tree, Iterator[Batch]]:
        """Returns the first batch that a resumed epoch has not trained, and those after it.

        Raises UserError if that is not the batch that was next, unless all batches are fresh.
        """
        cursor = self._cursor
        first = self._fetch(iterator)
        iterator = chain([first], iterator)
        # Fresh batches never begin as they did before. But neither does a data set in a new order.
        known = cursor.first_batch, cursor.first_of_run
        is_fresh = all(are_other_examples(marks or {}, marks_of(first)) for marks in known)
        if cursor.epoch and cursor.first_batch == cursor.first_of_run:  # so its epochs repeat
            is_fresh = False
        elif is_fresh and isinstance(loader, Iterator):
            is_fresh = not length_hint(loader)  # it cannot be searched and then read
        elif is_fresh and length_hint(loader):
            is_fresh = not _has_examples(iterator, cursor.next_examples)
            iterator = iter(loader)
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
        on_process_0(lambda: None if is_fresh else self._check_next(marks_of(batch)))
        return batch, iterator

    def _check_next(self, marks: Marks) -> None:
        cursor = self._cursor
        if cursor.next_batch and (not marks or are_other_examples(cursor.next_batch, marks)):
            refuse_other_examples(
                f"epoch {cursor.epoch} has other batches after step {self.step} than before",
                "keep the batch size, and give the generator that shuffles to `run.register`",
            )


def _has_examples(batches: Iterator[Tree], examples: list[str]) -> bool:
    """Returns whether the batches have nearly all of these `examples`. Another order may drop one
    with its last batch, and a new sample from the same data has only some of them."""
    missing = {*examples}
    allowed = len(missing) // 8
    for batch in batches:
        missing.difference_update(examples_in(batch))
        if len(missing) <= allowed:
            return True
    return False


def _own_part(saved: list[Tree]) -> Tree:
    """Returns this process's part of `of_all_processes`. Further processes repeat the parts."""
    return saved[index() % len(saved)]


def _checksum(states: list[Tree]) -> int:
    """Returns a checksum of a result of `state_of_generators`."""
    checksum = 0
    for leaf in jax.tree.leaves(states):
        checksum = zlib.crc32(np.asarray(repr(leaf)).tobytes(), checksum)
    return checksum
