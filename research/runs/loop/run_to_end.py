"""Takes a prepared run to its end: restores its state, compiles, trains and saves.

All features are hooks on this way (see `research.runs.loop.hooks`).
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any

import jax

from research.hosts.group.log import errors_as_warnings, log, print_summary, spinner
from research.hosts.group.processes import count, is_first, on_process_0
from research.hosts.group.stopping import StopRequest
from research.hosts.launcher.supervision import on_explain, report_phase
from research.parallel.compiling.collectives import collectives, summary
from research.parallel.spmd.mesh import describe
from research.recipe.evaluation.one_model import evaluator_of
from research.run_folder.lifecycle import life_of_run
from research.run_folder.storage.logs.metrics import unlogged_record
from research.run_folder.storage.outcomes import Outcome
from research.runs.loop.hooks import ActiveRun, attach_features
from research.runs.opening import Opening
from research.runs.origins.gathering import complete_origins
from research.runs.pages.run_page import record_step
from research.runs.preparation.initial_state import new_state
from research.runs.preparation.prepare import check_devices
from research.runs.preparation.privacy_faults import note_faults_of_model
from research.runs.preparation.privacy_guarantee import (
    check_guarantee,
    report_guarantee,
    violations_of_run,
)
from research.runs.preparation.refused_changes import naming_changed_state
from research.runs.preparation.setup import RunSetup
from research.runs.preparation.summary import (
    describe_data,
    describe_model,
    print_inferred,
    print_result,
)


@contextmanager
def running(
    setup: RunSetup, opening: Opening, stop: StopRequest, kind: Callable[..., ActiveRun] = ActiveRun
) -> Iterator[Iterator[bool]]:
    """Yields the remaining steps of a run, and closes the run after them. Use it within its mesh.

    Raises Preempted if the run is stopped before its end.
    """
    folder, restoring = opening.folder, opening.saved is not None
    with life_of_run(folder, setup.experiment.run, stop, partial(kind, setup)) as run:
        attach_features(run)
        _print_introduction(setup)
        if restoring:
            complete_origins(folder, setup)
            note_faults_of_model(setup, folder)
        violations = []
        if restoring and setup.needs_secret:
            violations = on_process_0(lambda: violations_of_run(setup, folder))
        report_guarantee(setup.training.account, folder, setup.experiment)
        with naming_changed_state(opening.saved, setup.experiment):
            _restore(run, restoring)
        start = run.step
        if start >= run.end:
            opening.check_unchanged(setup.experiment, start)
        if restoring and start <= run.end:
            run.unlogged = unlogged_record(folder.path, start)
        was_finished = Outcome.read(folder.path) == Outcome("finished", start, run.end)
        if opening.is_repeated and on_process_0(lambda: was_finished):  # maybe with its stream
            run.end_here()
        if has_work := not restoring or start < run.end or run.unlogged is not None:
            on_process_0(folder.check_writable)
            check_guarantee(violations, setup.experiment)  # `Opening.prepare` checks a new run
            run.on_restore(run)
            _compile(run, opening)
            with run.taking_steps(was_finished):
                yield _start(run)
        else:
            yield iter(())
    if not has_work:
        steps = setup.experiment.run.steps
        fix = "use a larger --run.steps" if run.step >= steps else "resume with more --data.epochs"
        log(f"this run is finished (step {run.step} of {steps}): to train longer, {fix}")
    elif is_first():
        print_result(folder, setup.data.unit, start)


def _restore(run: ActiveRun, restoring: bool) -> None:
    """Gives the run its state."""
    setup, engine = run.setup, run.training.engine
    check_devices(setup.mesh)
    create = partial(new_state, setup, with_step=not restoring and run.end > 0)
    run.restore(engine.abstract_state, create, restoring)
    if restoring:
        run.state = engine.with_settings(run.state)
        with spinner("restoring"):
            setup.read_base()
    run.start_uploads()


def _compile(run: ActiveRun, opening: Opening) -> None:
    """Compiles the step, and records the settings with which the run continues."""
    training, mesh, experiment = run.training, run.setup.mesh, run.setup.experiment
    run.consumed = opening.move_data(run.setup, run.step)
    has_steps = run.end > 0  # a run without any only stores a model, and its trace finds mistakes
    report_phase("compiling")
    with spinner("compiling"):
        run.compile() if has_steps else training.lower()
    on_explain(lambda: summary(collectives(training.program_text(), mesh.shape)))
    run.resources.callback(on_explain, None)
    if opening.changes_training(experiment):
        run.keep_before_change()
    if is_first():
        run.folder.check_owned()
        opening.record_start(
            experiment, run.consumed, run.step, repeats_evaluation=run.unlogged is not None
        )
    if has_steps and is_first():
        with spinner("compiling"), errors_as_warnings("step.json was not written"):
            record_step(run.folder, training, mesh, run.step)
        print_summary(compiled=f"in {training.compiling_seconds:.1f} s")
        if training.engine.single.skips_padding:
            print_summary(padding=f"a step skips about {training.saving.share:.0%} of its tokens")


def _start(run: ActiveRun) -> Iterator[bool]:
    feed = run.feed()
    logger = run.start_logging(run.training.units, run.unlogged)
    run.begin(logger, run.unlogged)
    return run.steps(feed, logger)


def _print_introduction(run_setup: RunSetup) -> None:
    mesh, engine = run_setup.mesh, run_setup.training.engine
    # those of a single one of several models
    trained = engine.single.built.own_shapes
    model = engine.single.jit(evaluator_of(engine).parameters).eval_shape(engine.abstract_state)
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
