"""Writes an `UnsavedRun` into a new folder, with the files that `train` has at that step."""

from contextlib import ExitStack, closing, suppress
from copy import copy

import jax

from research.base.paths import is_address
from research.errors import Diverged, UserError
from research.hosts.group.log import errors_as_warnings
from research.hosts.group.processes import is_first, on_process_0
from research.privacy.secret_file import write_secret
from research.run_folder.lifecycle import open_checkpoints
from research.run_folder.storage.arrays.translation import by_path
from research.run_folder.storage.folder import RunFolder, write_atomically
from research.run_folder.storage.ledger import Entry, Reason
from research.run_folder.storage.logs.metrics import JsonLines, Record
from research.run_folder.storage.outcomes import Outcome
from research.run_folder.storage.remote_runs import working_folder
from research.run_folder.storage.risk_records import record_risks
from research.run_folder.storage.saving.checkpoint_writer import Attachments
from research.run_folder.storage.saving.remote_checkpoints import copied
from research.run_folder.timing.goodput import GOODPUT, Times
from research.runs.opening import New, in_directory, opened
from research.runs.pages.run_page import RunPage, record_step
from research.runs.preparation.privacy_guarantee import record_guarantee, report_guarantee
from research.runs.preparation.privacy_releases import begin
from research.runs.preparation.saved_experiment import own_source, saved_experiment
from research.runs.results.load import Run, run_at
from research.runs.stepping.unsaved_run import UnsavedRun


def save_run(run: UnsavedRun, place: str, records: list[Record], seconds: float) -> Run:
    """Writes `run` to a folder or an address (empty: a new folder), with these metrics."""
    _check_savable(run)
    account = run.setup.training.account
    with ExitStack() as stack, jax.set_mesh(run.setup.mesh):
        parents_config = None
        if run.parent_folder is not None:
            parents_config = run.parent_folder.path / "config.json"
            stack.enter_context(own_source(run.parent_folder, for_training=True))
            with suppress(UserError):  # imports the modules that the new run keeps
                saved_experiment(run.parent_folder, run.parent.step)
        if place and not is_address(place):  # so that all processes get the error
            on_process_0(RunFolder(working_folder(place)).create)
        request = New(in_directory(run.given, place), "stepper", parents_config)
        opening = stack.enter_context(opened(request, check=lambda folder: None))
        folder = opening.folder
        setup = copy(run.setup)  # the Stepper keeps its own directory
        setup.experiment = in_directory(setup.experiment, opening.given.run.directory)

        _write_privacy(run, folder)
        opening.record_new(setup, run.parent, run.origins, run.consumed)
        record_risks(folder, run.risks, 0)
        if is_first() and account is not None:
            record_guarantee(account, folder, run.step, account.epsilon_after(run.state, 0))
        elif is_first():  # a student of PATE has an ε too
            report_guarantee(None, folder, setup.experiment)

        checkpoints, _ = open_checkpoints(folder, setup.experiment.run, stack)
        if account is None:  # a private run keeps no old checkpoint
            checkpoints.keep(Entry(run.step, Reason.FINAL))
        position = getattr(setup.training.batches, "position", lambda: "")()
        orders = setup.training.engine.single.orders
        checkpoints.save(run.step, run.state, Attachments(position, orders))
        checkpoints.wait()
        if is_first():
            _write_results(run, folder, records, seconds)
        stack.enter_context(copied(folder, None))
    return run_at(folder.path)


def _check_savable(run: UnsavedRun) -> None:
    if run.has_lost_epsilon:
        raise UserError(
            "a private run states an ε, which steps with your own batches or state do not "
            "have: save `stepper.state` or `stepper.trees()` yourself"
        )
    kept = "the Stepper has saved nothing"
    if flaw := run.guard.check(by_path(run.state), run.step, lambda: kept):
        raise Diverged(
            f"{flaw} at step {run.step}, and {kept}: assign an earlier `state`, or look at "
            "what updates this array"
        )


def _write_privacy(run: UnsavedRun, folder: RunFolder) -> None:
    """Writes the key and the releases of a private run that has stopped at this step."""
    if is_first() and run.setup.needs_secret:
        write_secret(folder, run.setup.keys.secret)
    account = run.setup.training.account
    if account is not None and run.first_history is not None:
        before_begin = account.with_history(run.state, run.first_history)
        _, record_releases = begin(run.setup, folder, before_begin, 0)
        if is_first():
            record_releases()


def _write_results(
    run: UnsavedRun, folder: RunFolder, records: list[Record], seconds: float
) -> None:
    training = run.setup.training
    with closing(JsonLines(folder.metrics)) as lines:
        for record in records:
            lines.log(record)
        lines.complete()
    parent = run.parent_folder
    if parent is not None and (earlier := parent.read("step", missing_ok=True)):
        folder.write("step", earlier)  # describes the steps that the parent has taken
    if training.compiling_seconds:
        with errors_as_warnings("step.json was not written"):
            record_step(folder, training, run.setup.mesh, run.parent.fork or 0)
    times = Times(step=run.step, useful_steps=run.step, useful_seconds=seconds)
    write_atomically(folder.path / GOODPUT, times.to_text())
    steps = run.setup.experiment.run.steps
    Outcome("finished" if run.step >= steps else "ended", run.step, steps).write(folder.path)
    RunPage(folder, records, run.setup.experiment, training).close()
