"""The life of a run in its locked folder: it restores, logs, saves, stops and closes.

`train` and a user's own loop have the same one. They differ only in who takes the steps:

    with life_of_run(folder, config, stop, kind) as run:
        run.restore(...)
        run.start_uploads()
        with run.taking_steps(...):
            run.record_step(metrics)      after each step

No checkpoint or snapshot gets a state that fails `check_state`. So none replaces a good one.

A run ends in this order: it saves, uploads the newest checkpoint first and its outcome last, says
so, and then calls the program's signal handlers. Until then, only a second Ctrl-C interrupts it.

In a single Python process, a signal after the last step still raises `Preempted`, so that the
program begins no further run. A run whose folder is moved, deleted or replaced ends at its next
record or save, and changes nothing in the folder that now has its path.

A run continues or saves without output if that has no reader, as after Ctrl-C in `2>&1 | tee log`.
If metrics that the disk has refused still wait at the end, the run fails after its last save. An
elastic launch fails earlier, before a snapshot gets ahead of the metrics.
"""

import importlib
import json
import signal
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from pathlib import Path
from types import MappingProxyType
from typing import Self

from research.base import Tree
from research.base.file_status import exists
from research.base.formats import Json
from research.base.piecewise import Piecewise
from research.base.risks import EVENTS, met_risks
from research.base.run_config import RunConfig
from research.errors import (
    BudgetReached,
    Diverged,
    Interrupted,
    Preempted,
    RunError,
    UserError,
    in_one_line,
)
from research.hosts.group.log import (
    errors_as_warnings,
    is_notebook,
    log,
    spinner,
)
from research.hosts.group.processes import broadcast_from_process_0, count, is_first, on_process_0
from research.hosts.group.stopping import BY_BREAK, StopRequest
from research.hosts.launcher.supervision import (
    GROWTH,
    dump_stacks_to,
    is_elastic,
    on_stop_request,
    report_phase,
    send_report,
)
from research.parallel.jaxprs.strict_flags import no_strict_flags
from research.parallel.layer_stacks.rows import LayerOrder
from research.run_folder.migrations.first_ledger import promises_of
from research.run_folder.pages.live_report import LiveReport
from research.run_folder.pages.run_page import LivePage
from research.run_folder.progress import ProgressReport
from research.run_folder.recorder import Agenda, Hooks, MetricsLogger, Recorder
from research.run_folder.restoring import (
    check_disk_space,
    from_snapshot,
    remove_abandoned,
    shared_segments,
)
from research.run_folder.storage.arrays.state_checks import (
    Arrays,
    NotFinite,
    StateGuard,
    Worst,
    examine,
)
from research.run_folder.storage.arrays.translation import by_path
from research.run_folder.storage.folder import RunFolder, Segment, complete_steps, write_atomically
from research.run_folder.storage.ledger import LEDGER, Entry, Ledger, Reason
from research.run_folder.storage.logs.kept_steps import Criterion
from research.run_folder.storage.logs.metrics import Medium, Record, Tracker
from research.run_folder.storage.memory.snapshots import stream_position
from research.run_folder.storage.outcomes import OUTCOME, Outcome
from research.run_folder.storage.remote_runs import address_in, share, steps_at_address
from research.run_folder.storage.risk_records import record_risks
from research.run_folder.storage.saving.checkpoint_writer import Attachments
from research.run_folder.storage.saving.checkpoints import Checkpoints
from research.run_folder.storage.saving.remote_checkpoints import copied
from research.run_folder.timing.goodput import Goodput

NOT_FINITE = "not_finite.json"


class OpenRun(Recorder):
    """A run in its folder, for any state. The last state is always saved."""

    unit = "steps"
    """The unit of the logged speed."""
    order: LayerOrder = ()
    """The order of the layers in the state's stacks."""
    orders: Mapping[str, LayerOrder] = MappingProxyType({})
    """The same for each stack that has its own order, as a checkpoint records it."""
    criterion: Criterion | None = None
    """The metric that chooses the best step."""
    position: Callable[[], str] | None = None
    """Returns the position in the data, for a checkpoint or a snapshot. All processes call it."""
    is_private = False
    """Whether each old checkpoint obliges the run to keep the secret keys of all later steps."""

    on_start: Hooks[[Self]]  # the first step is about to begin
    on_end: Hooks[[Self]]  # the loop has ended or stopped
    on_saved: Hooks[[Self]]  # the last checkpoint is complete
    on_finish: Hooks[[Self]]  # old checkpoints are deleted

    def __init__(
        self,
        config: RunConfig,
        folder: RunFolder,
        checkpoints: Checkpoints,
        stop: StopRequest,
        identity: str = "",
        resources: ExitStack | None = None,
    ):
        """`resources` are closed when the run ends, also after an error."""
        super().__init__(config)
        self.folder = folder
        self.checkpoints = checkpoints
        self.stop = stop
        self.identity = identity
        self.planned_steps = config.steps
        self.resources = resources or ExitStack()
        self.uploads = ExitStack()
        self.address_lacks: Callable[[int], bool] = lambda step: False
        self.records: list[Record] = []  # those from before a resume, on process 0
        self.goodput = Goodput(folder)
        self.guard = StateGuard()
        self._segments: list[Segment] | None = None  # that a new checkpoint names
        self._is_checked = False  # whether the state of the last recorded step has passed
        self.on_start = Hooks()
        self.on_end = Hooks()
        self.on_saved = Hooks()
        self.on_finish = Hooks()
        self.on_reading: Hooks[[]] = Hooks()  # a stored state is about to take its memory
        self.on_checkpoint: Hooks[[]] = Hooks()  # the state is about to be written
        self.on_snapshot: Hooks[[]] = Hooks()  # the state is about to be copied into host memory
        self.on_private: Hooks[[]] = Hooks()  # a user's step is about to read private data
        self.on_media: Hooks[int, str, Medium] = Hooks()  # an evaluation has an image or a text
        self.on_record.append(lambda _: folder.check_owned())
        self.on_media.append(lambda *_: folder.check_owned())

    # Restoring ----------------------------------------------------------------------------------

    def restore(self, abstract: Tree, new_state: Callable[[], Tree], restoring: bool) -> None:
        """Sets `state` and `step`: from a snapshot, from a checkpoint, or else with `new_state`.
        Raises UserError if the run had checkpoints, and they are gone. Raises RunError if the
        replicas of a new state differ.
        """
        folder = self.folder
        folder.check_owned()
        address = address_in(folder.path)
        latest = self.checkpoints.latest() or 0
        will_save = not restoring or latest < self.end
        if will_save and not self.checkpoints.replaced_by(latest + 1):  # or the save makes room
            check_disk_space(folder.path, abstract, count() if address else 1, restoring)
        self._segments = shared_segments(folder)
        send_report(folder=str(folder.path.absolute()), identity=self.identity, address=address)
        dump_stacks_to(folder.stacks)
        report_phase("restoring")
        with spinner("restoring" if restoring else "initializing"):
            if restoring and (stored := self._newest_state(abstract)):
                self._continue_from(*stored)
            else:
                self.state = new_state()
                if restoring:
                    log(f"there is no complete checkpoint: starting again at step {self.step}")
            self.accept_first_state()
        if self.step >= self.end and self.step > (self.checkpoints.latest() or 0):
            # It is from a snapshot whose last save has failed, or from the user's own checkpoint.
            self.write_checkpoint()
            self.checkpoints.wait()

    def _newest_state(self, abstract: Tree) -> tuple[Tree, int] | None:
        latest = self.checkpoints.latest()
        snapshot = from_snapshot(
            self.folder, latest, self.identity, abstract, self.order, self.on_reading
        )
        if snapshot is not None:
            return snapshot
        if latest is None:
            self.folder.check_restart()
            return None
        self.on_reading()
        step, state = self._newest_checkpoint(abstract)
        log(f"restored step {step}")
        send_report(restored=step, source="checkpoint")
        return state, step

    def _newest_checkpoint(self, abstract: Tree) -> tuple[int, Tree]:
        raise NotImplementedError

    def _continue_from(self, state: Tree, step: int) -> None:
        self.state = state
        self.step = step

    def saved_position(self) -> str:
        """Returns the restored step's position in its data, if any. All processes call it."""
        path = self.folder.path
        in_memory = on_process_0(lambda: stream_position(self.identity, path, self.step))
        return self.checkpoints.saved_position(self.step) or in_memory

    def start_uploads(self) -> None:
        """Copies the run to its address from now on. Call it after `restore`, so that a run that
        cannot be restored changes nothing there."""
        config = self.config
        copy = copied(self.folder, config.keep_every, config.keep_checkpoints)
        self.address_lacks = self.uploads.enter_context(copy)

    # Training -----------------------------------------------------------------------------------

    @contextmanager
    def taking_steps(self: Self, was_finished: bool) -> Iterator[None]:
        """Opens the logs. After the steps, completes the last checkpoint and stores the outcome."""
        self._segments = shared_segments(self.folder)
        on_process_0(lambda: remove_abandoned(self.folder))  # only now, since nothing was refused
        self.checkpoints.continue_from(self.step)
        self._record_risks(self.step)
        with _storing_outcome(self, was_finished):
            self.progress = self.new_progress()
            self.on_record.append(self.progress.log)
            self.on_start(self)
            self.progress.show_earlier(self.records)
            report_phase("training")
            yield
            report_phase("ending")
            self.folder.check_owned()
            self.on_end(self)
            self.progress.enter("saving")
            with self.goodput.saving():
                self.checkpoints.wait()
            if self.is_finished or self.has_ended_early:
                self._keep_as_final()
            self.on_saved(self)
            self.checkpoints.remove_old()
            self.on_finish(self)

    def start_logging(
        self, per_step: int | Piecewise[int], unlogged: Record | None = None
    ) -> MetricsLogger:
        """Shows the progress, and returns a logger that continues the run's seconds."""
        self.resources.enter_context(self.progress)
        newest = unlogged or (self.records[-1] if self.records else {"seconds": 0.0})
        return MetricsLogger(self.unit, per_step, self.step, newest["seconds"])

    def track(self, tracker: Tracker) -> None:
        """Gives each record to `tracker`, and closes it at the end."""
        self.on_record.append(tracker.log)
        self.resources.callback(tracker.close)

    @property
    def is_finished(self) -> bool:
        """Whether the last step is taken and evaluated."""
        return self.step >= self.config.steps and not self.lacks_evaluation

    @property
    def has_ended_early(self) -> bool:
        """Whether the run has reached its aim before its last step."""
        return self.stop.is_end

    def _agenda(self) -> Agenda:
        self._is_checked = False
        stops = self.stop.reached(self.step)
        periods = self.config.checkpoint_every, self.config.keep_every or 0
        saves = stops or any(map(self.is_due, periods))
        return Agenda(evaluates=False, saves=saves, stops=stops, tasks=Hooks())

    def _carry_out(self, agenda: Agenda, record: Record) -> None:
        if agenda.saves:
            self.save()
        agenda.tasks()

    @no_strict_flags()
    def save(self, wait: bool = False) -> None:
        """Starts to save the current state, and can `wait` until it is on the disk."""
        # A risk that has arisen between two checkpoints concerns the steps after the first one.
        self._record_risks(self.checkpoints.latest() or 0)
        with self._phase("saving"), self.goodput.saving():
            self.write_checkpoint()
            if wait:
                self.checkpoints.wait()

    def _record_risks(self, step: int) -> None:
        """Records the risks of the steps after `step`. Each accepted change keeps a checkpoint."""
        names = on_process_0(lambda: record_risks(self.folder, met_risks(), step))
        if not {*EVENTS}.isdisjoint(names):
            self.keep_before_change()

    def write_checkpoint(self) -> None:
        """Starts to write the current state, which is checked meanwhile."""
        if self.step >= self.config.steps > 0:  # now, because a kill may come before the run's end
            self._keep_as_final()
        self.on_checkpoint()
        position = self.position() if self.position else ""
        attachments = Attachments(position, self.orders, self._segments, self._has_frozen_weights())
        self.checkpoints.save(self.step, self.state, attachments, self.check_state)

    def _has_frozen_weights(self) -> bool:
        return False  # `train` keeps an adapter's base model out of its state

    def keep_before_change(self) -> None:
        """Keeps the last checkpoint for good, because the next steps have other settings."""
        if (latest := self.checkpoints.latest()) is not None and not self.is_private:
            self.checkpoints.keep(Entry(latest, Reason.BEFORE_CHANGE))

    def _keep_as_final(self) -> None:
        if not self.is_private:
            self.checkpoints.keep(Entry(self.step, Reason.FINAL))

    def _what_is_kept(self) -> str:
        if (latest := self.checkpoints.latest()) is None:
            return "no checkpoint was saved before it"
        return f"the last good checkpoint is {latest}"

    @contextmanager
    def paused(self, phase: str) -> Iterator[None]:
        """Names other work than steps, which does not count for the speed."""
        with self._logger.paused(), self._phase(phase):
            yield

    @contextmanager
    def _phase(self, name: str) -> Iterator[None]:
        report_phase(name)
        self.progress.enter(name)
        yield
        report_phase("training")
        self.progress.enter("training")

    def _report_divergence(self, content: Json) -> None:
        report = self.folder.path / NOT_FINITE
        if is_first() and not self.folder.loss():
            with errors_as_warnings(f"{report} was not written"):
                write_atomically(report, json.dumps(content) + "\n")

    # Checking the state -------------------------------------------------------------------------

    def accept_first_state(self) -> None:
        """Lets each array keep the kind of value that it has now, and compares the replicas."""
        self.guard.accept_first(self._arrays_to_check(), self.step)

    @no_strict_flags()
    def check_state(self) -> None:
        """Raises Diverged if the state is not finite, and RunError if its replicas differ.

        All processes call it, for each checkpoint and each snapshot.
        """
        if flaw := self.guard.check(self._arrays_to_check(), self.step, self._what_is_kept):
            self._report_divergence({"step": self.step, "array": flaw.name})
            raise Diverged(
                f"{flaw} at step {self.step}, and {self._what_is_kept()}: {self._fix_for(flaw)}"
            )
        self._is_checked = True

    def check_state_once(self) -> None:
        """Checks the state for a snapshot, unless a checkpoint of this step has just done so."""
        if not self._is_checked:
            self.check_state()

    def _arrays_to_check(self) -> Arrays:
        return by_path(self.state)

    def _fix_for(self, flaw: NotFinite) -> str:
        advice = self.folder.how_to_continue()
        return f"lower the learning rate or look at what updates this array, then {advice}"

    # What the user sees -------------------------------------------------------------------------

    def new_progress(self) -> ProgressReport:
        """Returns what shows the steps to the user."""
        if is_notebook() and is_first():
            return LiveReport(self.step, self.config.steps, self.unit)
        return ProgressReport(self.step, self.config.steps, self.unit, quiet=not is_first())

    def new_page(self) -> LivePage:
        """Returns the tracker that writes the run's page."""
        return LivePage(self.folder, self.records, self.config.steps)

    def place_in_run(self) -> str:
        """Returns how far the run is, in words."""
        return f"step {self.step} of {self.config.steps}"

    def settings(self) -> Json:
        """Returns the run's settings, in the form of `config.json`."""
        return self.folder.read("config")

    def result(self) -> object:
        """Returns the `run` of the error with which a signal ends this run."""
        return partial(load_run, self.folder.path)

    def resume_command(self) -> str:
        """Returns the command that continues this run."""
        raise NotImplementedError

    def resume_call(self) -> str:
        """Returns what continues this run in Python."""
        raise NotImplementedError


def arrays_with_nan(state: Tree) -> list[NotFinite]:
    """Returns the arrays of a state that have NaN."""
    found = examine(by_path(state)).worst
    return [NotFinite(name, worst) for name, worst in found.items() if worst is Worst.NAN]


def load_run(path: Path) -> object:
    """Returns a `research.Run`. That imports the trainer, so it waits until a user asks."""
    return importlib.import_module("research").Run(path)


@contextmanager
def life_of_run[Kind: OpenRun](
    folder: RunFolder,
    config: RunConfig,
    stop: StopRequest,
    kind: Callable[[RunFolder, Checkpoints, StopRequest, str, ExitStack], Kind],
) -> Iterator[Kind]:
    """Yields the run of a locked folder, and closes it. Raises Preempted if it was stopped."""
    with ExitStack() as copying, ExitStack() as resources:
        on_stop_request(stop.ask)
        resources.callback(on_stop_request, None)
        checkpoints, identity = open_checkpoints(folder, config, resources)
        run = kind(folder, checkpoints, stop, identity, resources)
        copying.enter_context(run.uploads)
        yield run
        resources.close()  # the logs are complete before they are uploaded
        report_phase("ending")
        if is_first() and not (folder.loss() or folder.is_read_only):
            remove_abandoned(folder)  # of a run that had no step left
        if is_stopped := not run.is_finished and not stop.is_end:
            with errors_as_warnings("the end of this run was not copied"):
                copying.close()  # a scheduler must still learn that the run was stopped
    _report_end(run, is_stopped, run.address_lacks(run.step))


def open_checkpoints(
    folder: RunFolder, config: RunConfig, resources: ExitStack
) -> tuple[Checkpoints, str]:
    """Returns the checkpoints and the identifier of a run. All processes call it."""
    identity = broadcast_from_process_0("identity", folder.identity() if is_first() else "")
    if address_in(folder.path):
        share(folder.path)
    has_ledger = on_process_0(lambda: exists(folder.path / LEDGER))
    at_address = [] if has_ledger else steps_at_address(folder.path)

    def read_promises() -> list[Json]:
        steps = {*complete_steps(folder.checkpoints), *at_address}
        return [entry.to_json() for entry in promises_of(folder, steps)]

    promises = [Entry.from_json(entry) for entry in on_process_0(read_promises)]
    checkpoints = Checkpoints(
        folder.checkpoints,
        Ledger(config.keep_checkpoints, config.keep_every, promises),
        identity=identity,
        compress=config.compress_checkpoints,
        run=folder,
    )
    resources.callback(checkpoints.close)
    return checkpoints, identity


@contextmanager
def _storing_outcome(run: OpenRun, was_finished: bool) -> Iterator[None]:
    """Stores how the run ends. A finished run that can take no further step stays finished."""
    state = "stopped"
    text = None
    start = run.step
    if is_first() and not was_finished:
        (run.folder.path / OUTCOME).unlink(missing_ok=True)
    try:
        yield
        state = "ended" if run.has_ended_early else "stopped"
        state = "finished" if run.is_finished else state
    except (BudgetReached, Diverged) as error:
        state = "diverged" if isinstance(error, Diverged) else "stopped"
        raise
    except Exception as error:
        state = "failed"
        text = str(error) if isinstance(error, UserError | RunError) else in_one_line(error)
        raise
    finally:
        if is_first() and not (was_finished and run.step == start):
            with suppress(OSError, RunError):  # the checkpoint explains errors of the disk
                run.folder.check_owned()
                Outcome(state, run.step, run.planned_steps, text).write(run.folder.path)


def _report_end(run: OpenRun, is_stopped: bool, lacks_upload: bool) -> None:
    """Tells the user and a launcher where the run has ended. Raises Preempted after a stop."""
    reason = run.stop.signal_name or "stopped"
    position = run.place_in_run()
    if not run.is_finished and reason != GROWTH:
        command = run.resume_command()
        if lacks_upload:
            log(
                f"error: after {reason}, {position} is not uploaded; continue on the same hosts "
                f"with `{command}`"
            )
        elif reason == BY_BREAK:
            log(f"{reason}: saved at {position}")
        else:
            log(f"{reason}: saved at {position}; continue with `{command}`")
    if lacks_upload and is_first():
        send_report(lacks_upload=True)
    report_phase("stopped" if is_stopped else "finished", at=run.step, reason=reason)
    if is_stopped:
        advice = f"continue it with {run.resume_call()}"
        kind = Interrupted if reason == "SIGINT" else Preempted
        if lacks_upload and is_first() and not is_elastic():  # whose supervisor has the report
            kind = NotUploaded
        raise kind(f"{reason} stopped this run at {position}: {advice}", run.result())


class NotUploaded(Preempted):
    """A stop whose checkpoint has not reached the run's address. A job that starts on other hosts
    would lose these steps, so its scheduler has to see a failure."""

    STATUS = 1


class LateSignal(Preempted):
    """A signal that came too late to stop a run. Nothing has to start that run again."""


def pass_on_signal(stop: StopRequest, folder: RunFolder, result: object) -> None:
    """Raises Preempted if a signal came too late to stop the run. It still stops the caller.

    `result` becomes the `run` of that error.
    """
    if stop.signals and count() == 1:
        is_typed = signal.SIGINT in stop.signals
        name = "Ctrl-C" if is_typed else signal.Signals(stop.signals[0]).name
        kind = Interrupted if is_typed else LateSignal
        raise kind(f"{folder.path} had finished before {name}", result)
