"""Takes a prepared run to its end: restores its state, compiles, trains and saves.

All features are hooks on this way (see `research.runs.loop.hooks`).

A run ends in this order: it saves, uploads the newest checkpoint first and its outcome last, says
so, and then calls the program's signal handlers. Until then, only a second Ctrl-C interrupts it.
"""

import signal
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from typing import Any

import jax

from research.errors import (
    BudgetReached,
    Diverged,
    Interrupted,
    Preempted,
    RunError,
    UserError,
    in_one_line,
)
from research.experiment import Experiment
from research.hosts.group.log import errors_as_warnings, log, spinner
from research.hosts.group.processes import broadcast_from_process_0, count, is_first, on_process_0
from research.hosts.group.stopping import StopRequest
from research.hosts.launcher.supervision import (
    GROWTH,
    dump_stacks_to,
    on_explain,
    on_stop_request,
    report_phase,
    send_report,
)
from research.parallel.compiling.collectives import collectives, summary
from research.parallel.spmd.mesh import describe
from research.runs.loop.hooks import ActiveRun, attach_features
from research.runs.loop.loop import MetricsLogger
from research.runs.opening import Opening
from research.runs.pages.run_page import record_step
from research.runs.preparation.initial_state import initial_state, shared_segments
from research.runs.preparation.prepare import check_devices, check_disk_space
from research.runs.preparation.privacy_faults import note_faults_of_model
from research.runs.preparation.privacy_guarantee import report_guarantee
from research.runs.preparation.refused_changes import naming_changed_state
from research.runs.preparation.setup import RunSetup
from research.runs.preparation.summary import (
    describe_data,
    describe_model,
    print_inferred,
    print_result,
    print_summary,
)
from research.runs.results.load import run_at
from research.runs.storage.checkpoints import Checkpoints
from research.runs.storage.folder import OUTCOME, Outcome, RunFolder
from research.runs.storage.metrics import unlogged_record
from research.runs.storage.remote_checkpoints import copied
from research.runs.storage.remote_runs import address_in, share


@contextmanager
def running(
    setup: RunSetup, opening: Opening, stop: StopRequest, kind: Callable[..., ActiveRun] = ActiveRun
) -> Iterator[Iterator[bool]]:
    """Yields the remaining steps of a run, and closes the run after them. Use it within its mesh.

    Raises Preempted if the run is stopped before its end.
    """
    folder, restoring = opening.folder, opening.saved is not None
    with ExitStack() as copying, ExitStack() as resources:
        on_stop_request(stop.ask)
        resources.callback(on_stop_request, None)
        checkpoints, identity = open_checkpoints(folder, setup.experiment, resources)
        run = kind(setup, folder, checkpoints, stop, identity, resources)
        attach_features(run)
        _print_introduction(setup)
        if restoring:
            note_faults_of_model(setup, folder)
        report_guarantee(setup.training.account, folder, setup.experiment)
        with naming_changed_state(opening.saved, setup.experiment):
            _restore(run, restoring)
        # A run that cannot be restored changes nothing at its address.
        kept = run.config.keep_every, run.config.keep_checkpoints, run.criterion
        address_lacks, start = copying.enter_context(copied(folder, *kept)), run.step
        if restoring and start <= run.end:
            run.unlogged = unlogged_record(folder.path, start)
        was_finished = Outcome.read(folder.path) == Outcome("finished", start, run.end)
        if opening.is_repeated and on_process_0(lambda: was_finished):  # maybe with its stream
            run.end_here()
        if has_work := not restoring or start < run.end or run.unlogged is not None:
            run.on_restore(run)
            _compile(run, opening)
            with _storing_outcome(run, was_finished):
                yield _start(run)
                _finish(run)
        else:
            yield iter(())
        resources.close()  # the logs are complete before they are uploaded
        report_phase("ending")
        if is_stopped := not run.is_finished and not stop.is_end:
            with errors_as_warnings("the end of this run was not copied"):
                copying.close()  # a scheduler must still learn that the run was stopped
    _report_end(run, is_stopped, address_lacks(run.step))
    if not has_work:
        steps = setup.experiment.run.steps
        fix = "use a larger --run.steps" if run.step >= steps else "resume with more --data.epochs"
        log(f"this run is finished (step {run.step} of {steps}): to train longer, {fix}")
    elif is_first():
        print_result(folder, setup.data.unit, start)


@contextmanager
def _storing_outcome(run: ActiveRun, was_finished: bool) -> Iterator[None]:
    """Stores how the run ends. A finished run that can take no further step stays finished."""
    state, text, start = "stopped", None, run.step
    if is_first() and not was_finished:
        (run.folder.path / OUTCOME).unlink(missing_ok=True)
    try:
        yield
        state = "ended" if run.stop.is_end else "stopped"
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
                steps = run.setup.experiment.run.steps
                Outcome(state, run.step, steps, text).write(run.folder.path)


class LateSignal(Preempted):
    """A signal that came too late to stop a run. Nothing has to start that run again."""


def pass_on_signal(stop: StopRequest, folder: RunFolder) -> None:
    """Raises Preempted if a signal came too late to stop the run. It still stops the caller."""
    if stop.signals and count() == 1:
        is_typed = signal.SIGINT in stop.signals
        name = "Ctrl-C" if is_typed else signal.Signals(stop.signals[0]).name
        kind = Interrupted if is_typed else LateSignal
        raise kind(f"{folder.path} had finished before {name}", run_at(folder.path))


def open_checkpoints(
    folder: RunFolder, experiment: Experiment, resources: ExitStack
) -> tuple[Checkpoints, str]:
    """Returns the checkpoints and the identifier of a run. All processes call it."""
    identity = broadcast_from_process_0("identity", folder.identity() if is_first() else "")
    if address_in(folder.path):
        share(folder.path)
    kept = experiment.run.keep_checkpoints, experiment.run.keep_every
    checkpoints = Checkpoints(
        folder.checkpoints, *kept, identity, experiment.run.compress_checkpoints
    )
    checkpoints.continue_run(folder)
    resources.callback(checkpoints.close)
    return checkpoints, identity


def _restore(run: ActiveRun, restoring: bool) -> None:
    """Gives the run its state."""
    (folder := run.folder).check_owned()
    check_devices(run.setup.mesh)
    address, state = address_in(folder.path), run.training.functions.abstract_state
    if not restoring or (run.checkpoints.latest() or 0) < run.end:  # or it saves nothing
        check_disk_space(folder.path, state, count() if address else 1, restoring)
    run.checkpoints.orders = run.training.functions.single.orders
    run.checkpoints.segments = shared_segments(folder)
    send_report(folder=str(folder.path.absolute()), identity=run.identity, address=address)
    dump_stacks_to(folder.stacks)
    report_phase("restoring")
    with spinner("restoring" if restoring else "initializing"):
        run.state, run.step = initial_state(
            run.setup, folder, run.checkpoints, restoring, run.identity
        )
    if restoring and run.step >= run.end and run.step > (run.checkpoints.latest() or 0):
        run.checkpoints.save(run.step, run.state)  # a snapshot, because the last save has failed
        run.checkpoints.wait()


def _compile(run: ActiveRun, opening: Opening) -> None:
    """Compiles the step, and records the settings with which the run continues."""
    training, mesh, experiment = run.training, run.setup.mesh, run.setup.experiment
    run.consumed = opening.move_data(run.setup, run.step)
    report_phase("compiling")
    with spinner("compiling"):
        run.compile()
    on_explain(lambda: summary(collectives(training.program_text(), mesh.shape)))
    run.resources.callback(on_explain, None)
    if is_first():
        run.folder.check_owned()
        opening.record_start(
            experiment, run.consumed, run.step, repeats_evaluation=run.unlogged is not None
        )
        with spinner("compiling"), errors_as_warnings("step.json was not written"):
            record_step(run.folder, training, mesh, run.step)
    run.checkpoints.segments = shared_segments(run.folder)
    print_summary(compiled=f"in {training.compiling_seconds:.1f} s")


def _start(run: ActiveRun) -> Iterator[bool]:
    run.progress, unit = run.new_progress(), run.setup.data.unit
    run.track(run.progress)
    run.on_start(run)
    run.progress.show_earlier(run.records)
    report_phase("training")
    feed = run.feed()
    run.resources.enter_context(run.progress)
    newest = run.unlogged or (run.records[-1] if run.records else {"seconds": 0.0})
    logger = MetricsLogger([], unit, run.training.units, run.step, newest["seconds"])
    run.begin(logger, run.unlogged)
    return run.steps(feed, logger)


def _finish(run: ActiveRun) -> None:
    """Completes the last checkpoint."""
    report_phase("ending")
    run.folder.check_owned()
    run.on_end(run)
    run.progress.enter("saving")
    run.checkpoints.wait()
    run.on_saved(run)
    run.checkpoints.remove_old()
    run.on_finish(run)


def _report_end(run: ActiveRun, is_stopped: bool, lacks_upload: bool) -> None:
    """Tells the user and a launcher where the run has ended. Raises Preempted after a stop."""
    reason, position = run.stop.signal_name or "stopped", f"step {run.step} of {run.config.steps}"
    if not run.is_finished and reason != GROWTH:
        command = run.resume_command()
        if lacks_upload:
            log(
                f"{reason}: {position} is not uploaded; continue on the same hosts with `{command}`"
            )
        else:
            log(f"{reason}: saved at {position}; continue with `{command}`")
    if lacks_upload and is_first():
        send_report(lacks_upload=True)
    report_phase("stopped" if is_stopped else "finished", at=run.step, reason=reason)
    if is_stopped:
        advice = f"continue it with research.resume({run.folder.place!r})"
        kind = Interrupted if reason == "SIGINT" else Preempted
        raise kind(f"{reason} stopped this run at {position}: {advice}", run_at(run.folder.path))


def _print_introduction(run_setup: RunSetup) -> None:
    mesh, functions = run_setup.mesh, run_setup.training.functions
    # those of a single one of several models
    trained = functions.single.own_shapes
    model = functions.jit(functions.parameters).eval_shape(functions.abstract_state)
    devices = f"{mesh.size} {mesh.devices.flat[0].device_kind} device{'s' if mesh.size > 1 else ''}"
    if mesh.size < jax.device_count():
        devices += f" (of {jax.device_count()})"
    if mesh.size > 1:
        devices += f", mesh {describe(mesh)}"
    if count() > 1:
        devices += f", {count()} processes"
    print_summary(
        model=describe_model(run_setup.experiment, *map(_size, (model, trained))),
        data=describe_data(run_setup.data),
        devices=devices,
    )
    print_inferred(run_setup)
    if details := run_setup.training.summary():
        log(details)


def _size(parameters: Any) -> int:
    return sum(leaf.size for leaf in jax.tree.leaves(parameters))
