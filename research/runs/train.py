"""Trains an experiment, resumes a run, or begins a branch of a run.

All three have the same life, which is `carry_out`. All processes do the same. Only process 0
prints, and writes the files that are not checkpoints.
"""

from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any, Literal

import jax

from research.base.configuration import NonNegativeInt, check_range, check_type, normalized
from research.base.garbage import collecting_rarely
from research.base.user_code.modules import stop_saved_script
from research.data import DataConfig
from research.errors import HoldsRun, UserError, is_interactive
from research.experiment import Change, Experiment
from research.hosts.group.processes import join_for_run, on_process_0
from research.hosts.group.stopping import StopRequest
from research.parallel.jaxprs.strict_flags import no_strict_flags
from research.run_folder.lifecycle import pass_on_signal
from research.run_folder.storage.folder import RunFolder
from research.run_folder.storage.logs.kept_steps import Step
from research.run_folder.storage.remote_runs import has_begun
from research.runs.branches import Fork, branch_own_loop
from research.runs.if_exists import as_repeated, set_aside
from research.runs.loop.run_to_end import running
from research.runs.opening import (
    Continued,
    New,
    check_same_experiment,
    in_directory,
    opened,
)
from research.runs.preparation.prepare import prepare
from research.runs.preparation.saved_experiment import reads_private_data
from research.runs.preparation.setup import RunSetup
from research.runs.results.load import Run, chosen_step, run_at


@collecting_rarely()
@no_strict_flags()
def carry_out(request: New | Continued, prepare: Callable[..., RunSetup] = prepare) -> Run:
    """Opens a run, prepares it, takes its steps, and closes it."""
    with opened(request) as opening:
        setup = opening.prepare(prepare)
        with (
            StopRequest(opening.folder.announce_end) as stop,  # other handlers run at its end
            jax.set_mesh(setup.mesh),
            running(setup, opening, stop) as steps,  # saves, uploads and stores the outcome
        ):
            for _ in steps:
                pass
    run = run_at(opening.folder.path)
    if reads_private_data(setup.experiment):
        run._private_data = setup.experiment.data
    pass_on_signal(stop, opening.folder, run)
    return run


def train(
    experiment: Experiment,
    name: str = "run",
    prepare: Callable[..., RunSetup] = prepare,
    config: Path | str | None = None,
    *,
    if_exists: Literal["resume", "restart"] | None = None,
    **settings: Any,
) -> Run:
    """Trains an experiment in a new run folder.

    Args:
        experiment: all settings of the run.
        name: start of the folder's name, if `experiment.run.directory` is None.
        prepare: function that returns the setup, such as one whose clients are on other machines.
        config: file that defines the experiment, for data that the run folder cannot keep.
        if_exists: what to do if `run.directory`, or else `runs/NAME`, holds a run. "resume"
            continues it, if only `run` and `mesh` have changed. "restart" moves it into the folder
            `.replaced` beside it, and trains again. None never uses the folder of another run.
        **settings: other settings for this run, as in `Experiment.replace`, such as `steps=50`.

    Returns:
        The `Run`, with its metrics and its model. It is also the `Path` of the run folder.

    Raises:
        UserError: if the experiment is invalid.
        RunError: if the run could not continue.
        Preempted: if a signal has stopped the run. Its state is saved, and `run` has it.

    Example:
        >>> import research
        >>> experiment = research.Experiment(
        ...     model=research.LinearConfig(),
        ...     data=research.ImagesConfig(name="digits"),
        ...     run=research.RunConfig(steps=20),
        ... )
        >>> run = research.train(experiment, learning_rate=0.01)
        >>> run.model.step, (run / "metrics.jsonl").exists()
        (20, True)
    """
    stop_saved_script()
    join_for_run()
    experiment = experiment.replace(**settings)
    check_same_experiment(experiment)
    if if_exists not in (None, "resume", "restart"):
        raise UserError(f'if_exists is {if_exists!r}, but must be "resume", "restart" or None')
    if if_exists is not None and experiment.run.directory is None:
        experiment = in_directory(experiment, str(Path("runs", name)))
    place = experiment.run.directory
    may_exist = (if_exists or is_interactive()) and place
    if may_exist and isinstance(place, str) and on_process_0(lambda: has_begun(place)):
        if if_exists is None:
            raise UserError(
                f'{place} already holds a run: continue it with if_exists="resume", train again '
                'with if_exists="restart", or choose another directory'
            )
        experiment.check()
        if if_exists == "resume":
            change = partial(as_repeated, experiment, prepare)
            return carry_out(Continued(place, change, is_repeated=True), prepare)
        with set_aside(place):
            return train(experiment, name, prepare, config)
    try:
        return carry_out(New(experiment, name, Path(config) if config else None), prepare)
    except HoldsRun:  # the same job was submitted twice, and the other one has had the lock
        if if_exists is None or not on_process_0(lambda: has_begun(str(place))):
            raise
    return train(experiment, name, prepare, config, if_exists=if_exists)


def resume(
    path: Path | str,
    change: Change = lambda e: e,
    data: DataConfig | None = None,
    prepare: Callable[..., RunSetup] = prepare,
    **settings: Any,
) -> Run:
    """Continues a run from its newest complete checkpoint. The errors are those of `train`.

    Args:
        path: the run, or its folder.
        change: other settings by their paths, or a function that returns the changed experiment.
        data: data of the run, if its folder does not keep them.
        prepare: function that returns the setup, as in `train`.
        **settings: other settings, as in `Experiment.replace`, such as `steps=150`. With another
            `directory`, the run continues there, and `path` stays as it is.

    Returns:
        The `Run` that has continued.

    Example:
        >>> import research
        >>> experiment = research.Experiment(
        ...     model=research.LinearConfig(),
        ...     data=research.ImagesConfig(name="digits"),
        ...     run=research.RunConfig(steps=20),
        ... )
        >>> run = research.train(experiment)
        >>> research.resume(run, steps=30).model.step
        30
    """
    stop_saved_script()
    join_for_run()
    if (step := chosen_step(path)) is not None:
        raise UserError(
            f"this run was loaded with step={step!r}, but resume continues from the newest "
            "checkpoint: give it `run.path`, or use research.branch"
        )
    return carry_out(Continued(path, lambda e: e.replace(change, **settings), data), prepare)


def _unchanged(experiment: Experiment) -> Experiment:
    return experiment


def branch(
    path: Path | str,
    change: Change = _unchanged,
    step: Step = None,
    data: DataConfig | None = None,
    skip_batches: int = 0,
    prepare: Callable[..., RunSetup] = prepare,
    **settings: Any,
) -> Run:
    """Trains a new run from a step of another one, with its optimizer and its position in the data.

    Without changes, it has the losses of its parent. The parent stays as it is, and may still be
    training. The errors are those of `train`.

    For a run of `open_run`, it only prepares the folder, and takes no setting but `directory`. Give
    that folder to `open_run`. The script may then have another rate, loss or `config`.

    Args:
        path: the parent, or its folder.
        change: other settings by their paths, or a function that returns the changed experiment.
        step: a step that the parent has kept, or "best" (None: the newest).
        data: new data, which keep the parent's encoding, or those that its folder does not keep.
        skip_batches: number of batches to leave out after `step`, such as those of a spike.
        prepare: function that returns the setup, as in `train`.
        **settings: other settings, as in `Experiment.replace`, such as `algorithm="diloco"` or
            `directory`. `steps` counts from the parent's first step.

    Returns:
        The new `Run`. Its metrics begin with those of the parent up to `step`.

    Example:
        >>> import research
        >>> experiment = research.Experiment(
        ...     model=research.LinearConfig(),
        ...     data=research.ImagesConfig(name="digits"),
        ...     run=research.RunConfig(steps=20, keep_every=10),
        ... )
        >>> run = research.train(experiment)
        >>> research.branch(run, step=10, learning_rate=0.0001).model.step
        20
    """
    stop_saved_script()
    join_for_run()
    check_type(NonNegativeInt, skip_batches := normalized(int, skip_batches), "skip_batches")
    check_range(NonNegativeInt, skip_batches, "branch.skip_batches")
    fork = Fork(normalized(int, chosen_step(path, step)), skip_batches)
    has_changes = change is not _unchanged or data is not None or settings.keys() - {"directory"}
    if RunFolder.existing(path).is_of_own_loop:
        if has_changes:
            raise UserError(
                f"{path} is the run of your own loop, whose script has its settings: give `branch` "
                "only --step, --skip-batches and --run.directory, and change the script"
            )
        return run_at(branch_own_loop(path, fork, settings.get("directory")))
    return carry_out(Continued(path, lambda e: e.replace(change, **settings), data, fork), prepare)
