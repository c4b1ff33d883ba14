"""The open run behind `research.open_run`, whose steps the user takes.

This file turns the order of `OpenRun` inside out: the user's loop calls the run, where `train` lets
the run call an algorithm.
"""

import shlex
import sys
import threading
import time
from collections.abc import Iterable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from copy import copy
from functools import partial
from typing import ClassVar

import jax
import numpy as np
from jax.typing import ArrayLike

from research.base import Tree
from research.base.masking import masked_command
from research.base.positions import refuse_other_examples
from research.base.step_calls import paddings_of_runs
from research.errors import Diverged, Preempted, UserError, in_one_line, is_interactive
from research.hosts.group.log import log, warn_of_failure
from research.hosts.group.processes import (
    count,
    is_first,
    on_process_0,
)
from research.hosts.group.stopping import BY_BREAK, has_loader_workers
from research.hosts.launcher.supervision import report_phase
from research.run_folder.best_checkpoint import BestCheckpoint
from research.run_folder.own_metrics import (
    COUNTERS,
    MetricNames,
    logged_numbers,
    media_in,
)
from research.run_folder.own_plans import keep_plans
from research.run_folder.own_tree import Recorded
from research.run_folder.recorder import Agenda, Dispatched, MetricsLogger
from research.run_folder.resuming.claims import Source
from research.run_folder.resuming.restored_loop import RestoredLoop
from research.run_folder.storage.logs.metrics import Record
from research.run_folder.storage.private_runs import close_run

WORKERS_FIRST_SECONDS = 0.5
"""Time for which a loop that has failed waits for a signal, if it has a loader with workers."""

STUCK_SECONDS = 30.0
"""Least time that the user's step gets after a signal. Our job templates give three minutes."""

STUCK_STEPS = 3
"""The same as a multiple of the longest step so far, which may have had an evaluation."""


class OwnLoop(RestoredLoop):
    """An open run whose steps the user takes."""

    _has_seen_all_steps = False
    """Whether this start has trained from the first step to the end."""
    open_loops: ClassVar[list["OwnLoop"]] = []
    """All that take steps now. A script may train two runs in one loop."""

    length_name = "steps"
    """The argument of `open_run` that gives the run's length."""

    is_in_step = False
    """Whether the user's loop has begun a step, and not recorded it."""
    _is_private = False
    _is_only_watched = False
    """Whether the user's code is in a turn after the stop, of which nothing counts."""
    is_skip_known = False
    """Whether the script has asked for `batches_to_skip`."""
    has_begun = False
    """Whether the script has reached its loop."""
    is_exhausted = False
    """Whether the user's loop has asked for a step after the last one, and so has no `break`."""

    _steps: ExitStack | None = None
    """The context that `_start_steps` has yet to fill."""

    def keep_private(self) -> None:
        """Closes the folder, because the user's step is about to read private data."""
        if not self._is_private:
            close_run(self.folder)
            self.on_private()
            self._claims.training.forget_examples()
            self._is_private = True

    @contextmanager
    def beginning(self) -> Iterator[None]:
        """Lets the loop take steps, and closes their logs. A resume writes nothing before it has
        passed its checks, so that a refusal leaves the folder as it is."""
        self._start_recording(MetricsLogger(self.unit, 1, self.step, 0.0))  # until logs open
        self._names = MetricNames(self.config, self.step)
        self._rare_steps: set[int] = set()  # that are logged besides every `log_every`-th
        self._failure: BaseException | None = None
        self._lengths: dict[str, int] = {}  # of the registered objects, at the last `record`
        self._open_metrics: dict[str, ArrayLike] | None = None  # of a step that is not finished
        self._wants_save = False
        self._recorded_at = time.monotonic()
        self._began = time.perf_counter()
        self._longest_step = 0.0  # seconds
        self._is_candidate = False  # whether the current step has the metric of `keep_best`
        self._thread = threading.current_thread()
        self.open_loops.append(self)
        self.resources.callback(self.open_loops.remove, self)
        paddings_of_runs.append(self._claims.paddings)
        self.resources.callback(paddings_of_runs.remove, self._claims.paddings)
        if is_first():
            following = self._claims.following(lambda: self.recorded if self.is_in_step else None)
            self.resources.enter_context(following)
        # The first step may donate them, and the hooks that start after it still read their sizes.
        self._arrays_at_start = self.state
        for attach in self._opening.tools:
            attach(self)
        with ExitStack() as self._steps:
            if self._opening.is_new:
                self._start_steps()
            else:
                report_phase("training")
            yield

    def _start_steps(self) -> None:
        """Records this start, and opens the logs, unless that is done."""
        if self._steps is None:
            return
        steps = self._steps
        self._steps = None
        opening = self._opening
        may_differ = self._claims.training.may_differ
        if self.step and on_process_0(lambda: may_differ or opening.has_other_hyperparameters()):
            self.keep_before_change()
        on_process_0(lambda: opening.record_start(self.step))
        keep_plans(self.folder, opening.plans)
        steps.enter_context(self.taking_steps(was_finished=False))
        self._arrays_at_start = {}
        self._start_recording(self.start_logging(per_step=1))
        if not opening.is_new:  # its first step may have run by now
            self._logger.count_from(self._began)
        if self.criterion:
            self._best = BestCheckpoint(self.criterion, self.checkpoints, self.records)

    def enter_loop(self) -> None:
        """Tells that the script has reached its loop. Raises UserError if it is another training.

        A script that only reads the state of a run has no loop, and needs none of its steps.
        """
        self.has_begun = True
        if self.batches_to_skip and not (self.is_skip_known or self.is_over):
            raise UserError(
                f"this run leaves out {self.batches_to_skip} batches, which only your script can "
                "draw: skip `run.batches_to_skip` of them before the loop"
            )
        on_process_0(self._check_script)
        self._objects.begin_steps(takes_steps=not self.is_over)
        if self._position:
            self._position.begin_steps()
        if not self._claims.has_calls:  # so the first step will show nothing
            self._start_steps()

    def _check_script(self) -> None:
        training = self._claims.training
        training.check_script()
        self._claims.check_rates()
        if self.is_over:
            has_config = self._opening.hyperparameters is not None
            training.check_finished(self.recorded, has_config)
            if self._position:
                self._position.check_anchor()
            return
        training.check_continued(self.recorded)
        if self._wrong_position:
            refuse_other_examples(*self._wrong_position)
        elif self._position:
            self._position.check_resume(is_verified=self._claims.examples.knows_next)

    def _check_step(self) -> None:
        """Raises UserError if the calls of this step show that the resume is another training."""
        if self.step >= self._start + 2:
            self._claims.end_step()
            return
        on_process_0(partial(self._claims.check_step, self._source(), self._ended_epochs()))
        if self.step == self._start and not self._claims.training.has_step:
            sees_batches = self._claims.has_calls or self._position
            unseen = "model, loss or rate" if sees_batches else "model, loss, rate or batches"
            log(f"without `research.jit`, a resume of this loop does not verify its {unseen}")
        self._start_steps()
        self._claims.end_step()

    def _source(self) -> Source:
        return Source.DATA if self._position else Source.STEPS

    def _ended_epochs(self) -> int:
        return 0

    def turns(self) -> Iterator[int]:
        """Yields the numbers of the remaining steps."""
        self.enter_loop()
        while not self.is_over:
            self._check_late_change()
            self.begin_step()
            yield self.step
            self.check_recorded()
            if self.is_over:
                yield from self._until_next_call(self.step)

    def _until_next_call[Turn](self, turn: Turn) -> Iterator[Turn]:
        """Gives a loop that a signal has stopped one more `turn`, if its resume needs to know the
        arguments of the next call. That call raises Preempted instead of running."""
        if self.is_finished or is_interactive():  # a notebook keeps its loader for the resume
            return
        if on_process_0(lambda: self._claims.lacks_next_call(self._source())):
            self._is_only_watched = True
            self.is_exhausted = True
            self.is_in_step = True
            self.resources.enter_context(self._claims.stopping_at_call())
            yield turn

    def begin_step(self) -> None:
        """Tells that the user's code begins a step."""
        self.is_in_step = True
        self.before_step()

    def _check_late_change(self) -> None:
        """Raises UserError if a registered object has changed between `record` and this step."""
        for name, length in self._objects.lengths().items():
            if length != self._lengths.get(name, length):
                is_saved = count() == 1 and self._save_last_step()
                raise UserError(
                    f"`{name}` has changed after `record`, so a resume would lack that: change it "
                    "before `record`" + (f"; step {self.step} is saved" if is_saved else "")
                )

    def check_recorded(self) -> None:
        """Raises UserError if the loop asks for a step without having recorded the one before."""
        if self.is_in_step:
            raise UserError(
                f"step {self.step + 1} was not recorded: call `run.record(state)` at the end of "
                "every step, also before a `continue`"
            )

    def end_step(self, state: Tree, metrics: dict[str, ArrayLike]) -> None:
        """Takes the results of the user's step, and does all that is due after it."""
        if not self.is_in_step:
            raise UserError("`record` ends a step: call it once in each turn of `for _ in run`")
        self.take_results(state, metrics)
        if self._position:
            self._position.follow_step()
        self._lengths = self._objects.lengths()
        self.finish_step()

    def take_results(self, state: Tree, metrics: dict[str, ArrayLike]) -> None:
        """Counts a step, or adds to the results of one that is not finished."""
        if self._failure is not None:
            raise self._failure
        if self._is_only_watched:  # this turn has had no call
            raise Preempted
        if self._open_metrics is None:
            with self._failing_for_good():
                self._check_step()
        self.recorded = self._checked(state)
        if self._open_metrics is None:
            self._open_metrics = {}
            self.step += 1
        self.is_in_step = False
        # Metrics are read later. By then, a step may have overwritten those that the state holds.
        for name, value in metrics.items():
            is_in_state = self._tree.holds(self.recorded, value)
            self._open_metrics[name] = copy(value) if is_in_state else value
        self._is_candidate = (
            self.criterion is not None and self.criterion.name in self._open_metrics
        )

    def finish_step(self) -> None:
        """Logs and saves the last recorded step, when these are due."""
        now = time.monotonic()
        self._longest_step = max(self._longest_step, now - self._recorded_at)
        self._recorded_at = now
        metrics = self._open_metrics or {}
        self._open_metrics = None
        self._names.add(self.step, metrics)
        if self._names.has_evaluation(self.step):
            self._rare_steps.add(self.step)
        with self._failing_for_good():
            for report in self.recorded.reports if self._is_logged(self.step) else ():
                metrics = {**report(self.recorded.state), **metrics}
            self.is_over = self.record_step(metrics)
        if self.is_over and self.stop.signal_name:
            self._stop_other_loops(self.stop.signal_name)

    def _stop_other_loops(self, reason: str) -> None:
        """Saves the runs that have recorded their step just before the signal came."""
        for other in self.open_loops:
            is_between_steps = not (other.is_in_step or other.is_over or other._failure)
            if is_between_steps and other._thread is self._thread and other._is_intact():
                other._stop_here(reason)

    def _stop_here(self, reason: str) -> None:
        self._start_steps()
        if self.step > self._start:
            self._save_recorded()
        self.stop.signal_name = reason
        self.is_over = True

    def is_stuck(self, seconds: float) -> bool:
        """Returns whether the user's code is overdue, `seconds` after a signal. Our own saves are
        never overdue, and neither is the code after the last step."""
        is_in_user_code = self.is_in_step or not self.has_begun
        return is_in_user_code and seconds > max(STUCK_SECONDS, STUCK_STEPS * self._longest_step)

    def stops_after(self, error: BaseException) -> bool:
        """Returns whether a signal has caused an `error` in the user's loop, and the last recorded
        step is saved. It may have stopped another run, or killed the workers of a loader."""
        if self._is_only_watched:
            return True
        if self._failure is not None or isinstance(error, UserError) or self.is_finished:
            return False
        if count() == 1:  # of several, only some may be here
            self._start_steps()  # so that the folder tells how this start has ended
        if isinstance(error, Preempted):
            reason = self.stop.signal_name
        else:  # only some of several processes may be here
            reason = self._awaited_signal() if count() == 1 else None
        if reason is None:
            return False
        if not self.is_over:
            if self.step > self._start and not self._is_intact(error):
                warn_of_failure(
                    f"{reason} has ended step {self.step + 1}, which may have changed the recorded "
                    f"state, so {self._what_is_kept()}"
                )
                return False
            self._stop_here(reason)
        if not isinstance(error, Preempted):
            warn_of_failure(f"after {reason}, the loop has ended with {in_one_line(error)}")
        return True

    def _awaited_signal(self) -> str | None:
        """Returns the reason of a stop. A scheduler may signal the workers of a loader first."""
        deadline = time.monotonic() + WORKERS_FIRST_SECONDS
        while not self.stop.signal_name and has_loader_workers() and time.monotonic() < deadline:
            time.sleep(0.02)
        return self.stop.signal_name

    def _is_intact(self, error: BaseException | None = None) -> bool:
        """Returns whether all that a checkpoint holds is still as it was at the last `record`."""
        leaves = self.recorded.leaves
        if any(isinstance(leaf, jax.Array) and leaf.is_deleted() for leaf in leaves):
            return False
        if not self.is_in_step:
            return True
        if self._position:  # a step begins with its batch, so it has done nothing without one
            return error is not None and self._position.has_raised(error)
        return not self._objects and not any(map(_may_have_changed, leaves))

    @contextmanager
    def _failing_for_good(self) -> Iterator[None]:
        """Remembers an error. The user's loop may catch it, but nothing is saved after it."""
        if self._failure is not None:
            raise self._failure
        try:
            yield
        except BaseException as error:
            self._failure = error
            raise

    def _agenda(self) -> Agenda:
        agenda = super()._agenda()
        agenda.evaluates = self._is_candidate
        agenda.saves |= self._wants_save
        self._wants_save = False
        return agenda

    def _carry_out(self, agenda: Agenda, record: Record) -> None:
        if agenda.evaluates and self.criterion:
            self.on_record(record)
            # Each process may have evaluated its own examples, but all must save or none.
            name = self.criterion.name
            shared = {"step": self.step, name: on_process_0(lambda: record[name])}
            agenda.saves |= self._best.is_improved(shared, is_saved=agenda.saves)
        super()._carry_out(agenda, record)

    def ask_for_save(self) -> None:
        """Saves the last recorded step, or the one that the loop is in when it is recorded."""
        if self.is_in_step:
            self._wants_save = True
        elif not self.is_over and self.step > self._start:
            self._save_recorded()

    def _save_recorded(self) -> None:
        """Logs and saves the last recorded step, if its state and all metrics are finite."""
        self._rare_steps.add(self.step)
        with self._failing_for_good():
            self._read_pending(0)
        self.save()

    def _checked(self, state: Tree) -> Recorded:
        """Returns the state of this step. Before it refuses one, it tries to save the last one."""
        try:
            recorded = self._tree.recorded(state, self.step)
        except UserError as refusal:
            if count() == 1 and self._save_last_step():  # of several, only some may be here
                raise UserError(f"{refusal}; step {self.step} is saved") from None
            raise
        if self._objects:
            self._objects.check_growth()
        if self.step == self._start:  # what no save accepts must show now, not in half an hour
            self._tree.check_first(recorded)
            self._saved_parts()
        return recorded

    def _save_last_step(self) -> bool:
        """Saves the last recorded step from within the next one, and returns whether it could."""
        if self.step == self._start or not self._is_intact():
            return False
        try:
            self._save_recorded()
        except UserError:  # a constant has changed in place
            return False
        self.checkpoints.wait()
        return True

    def check_best_step(self) -> None:
        """Raises UserError if a run has ended without the metric of its `keep_best`."""
        if self._has_seen_all_steps:
            self._names.check_criterion()

    def leave(self) -> None:
        """Saves the last recorded step of a loop that has ended early, as for early stopping."""
        if self._failure is not None:
            raise self._failure
        self._start_steps()
        self._has_seen_all_steps = bool(self.step) and not (self._start or self.stop.signal_name)
        if self.is_over:
            if not self.is_exhausted and not self.is_finished:  # a signal came in the same step
                self.stop.signal_name = BY_BREAK
            return
        self._rare_steps.add(self.step)
        self._read_pending(0)
        if self.is_in_step and any(map(_may_have_changed, self.recorded.leaves)):
            raise UserError(
                f"the loop has ended within step {self.step + 1}, which may have overwritten the "
                f"recorded state, so {self._what_is_kept()}: put `break` after `run.record`"
            )
        self._is_past_record = self.is_in_step and bool(self._position or self._objects)
        self.save()
        self.stop.signal_name = BY_BREAK

    @property
    def has_ended_early(self) -> bool:
        # A loop that is left within a step may have caught an error. Otherwise it ends there again.
        return self.stop.is_end and not self.is_in_step

    def _numbers_of(self, metrics: Mapping[str, ArrayLike]) -> dict[str, float]:
        return logged_numbers(metrics)

    def _read(self, dispatched: Dispatched, is_evaluated: bool) -> Record:
        record = super()._read(dispatched, is_evaluated)
        for name, medium in media_in(dispatched.metrics) if record else ():
            self.on_media(dispatched.step, name, medium)
        return record

    def _tallied(self, metrics: Mapping[str, ArrayLike]) -> Iterable[str]:
        return metrics.keys() - COUNTERS

    def _is_logged(self, step: int) -> bool:
        return step >= self.end or step in self._rare_steps or super()._is_logged(step)

    def _diverged(self, step: int, metric: str, values: dict[str, float]) -> Diverged:
        self._report_divergence({"step": step, **values})
        return Diverged(
            f"{metric} is {values[metric]} at step {step}, and {self._what_is_kept()}: lower the "
            "learning rate or look at that batch, then start the script again"
        )

    def resume_command(self) -> str:
        return "open_run" if is_interactive() else shlex.join(["python", *masked_command(sys.argv)])

    def resume_call(self) -> str:
        return f"research.open_run({self.folder.place!r}, ...)"


def _may_have_changed(leaf: Tree) -> bool:
    return isinstance(leaf, np.ndarray) or (isinstance(leaf, jax.Array) and leaf.is_deleted())
