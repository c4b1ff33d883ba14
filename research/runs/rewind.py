"""Takes a run back to an earlier step in its own folder, so that its scheduler continues there.

After a kill, the folder is still a run at one of its checkpoints, and the command can be repeated.
"""

from datetime import datetime
from pathlib import Path

from research.base.configuration import NonNegativeInt, check_range, check_type, normalized
from research.base.durable_files import sync, write_atomically
from research.errors import UserError
from research.hosts.group.log import log
from research.hosts.group.processes import count
from research.run_folder.resuming.detours import Detours
from research.run_folder.storage.disk_errors import matching
from research.run_folder.storage.folder import LAUNCH_FINISHED, complete_steps
from research.run_folder.storage.logs.kept_steps import Step
from research.run_folder.storage.logs.metrics import MEDIA, remove_records_after
from research.run_folder.storage.outcomes import OUTCOME
from research.run_folder.storage.saving.remote_checkpoints import rewind_address
from research.runs.branches import NO_FIXED_ORDER, copy_synced, is_intact
from research.runs.opening import stored
from research.runs.preparation.consumed import Consumed
from research.runs.preparation.pretrained import chosen_checkpoint
from research.runs.preparation.saved_experiment import saved_experiment
from research.runs.results.load import Run, chosen_step, forget, run_at
from research.runs.storage.privacy_records import is_private

ENDINGS = (
    OUTCOME,
    LAUNCH_FINISHED,
    "not_finite.json",
    "evaluation.json",
    "tasks.json",
    "sample.txt",
)


def rewind(path: Path | str, step: Step = None, skip_batches: int = 0) -> Run:
    """Takes a stopped run back to an earlier checkpoint, from which its next resume continues.

    It does not train. Later checkpoints and a copy of the logs move into
    `checkpoints/abandoned-TIME`.

    Args:
        path: the run, or its folder.
        step: a step that the run has kept, or "best" (None: the newest).
        skip_batches: number of batches to leave out after `step`, such as those of a spike. It
            replaces any earlier skip at that step. For your own loop, see `OwnRun.batches_to_skip`.

    Returns:
        The `Run`. Its metrics and checkpoints end at `step`.

    Raises:
        UserError: the run is training or private, or has no such intact checkpoint.

    Example:
        >>> import research
        >>> experiment = research.Experiment(
        ...     model=research.LinearConfig(),
        ...     data=research.ImagesConfig(name="digits"),
        ...     run=research.RunConfig(steps=20, keep_every=10),
        ... )
        >>> run = research.rewind(research.train(experiment), step=10, skip_batches=2)
        >>> run.model.step
        10
        >>> research.resume(run).model.step
        20
    """
    check_type(NonNegativeInt, skip_batches := normalized(int, skip_batches), "skip_batches")
    check_range(NonNegativeInt, skip_batches, "rewind.skip_batches")
    if count() > 1:
        raise UserError("`research rewind` needs a single process: start it without a launcher")
    with stored(path) as folder, folder.locked():
        saved = None if folder.is_of_own_loop else saved_experiment(folder)
        last = chosen_checkpoint(folder, normalized(int, chosen_step(path, step)))
        if is_private(folder.path):
            raise UserError(f"the ε of {folder.place} counts all its steps: use `research branch`")
        if skip_batches and saved and not saved.algorithm.shares_data:
            raise UserError(NO_FIXED_ORDER)
        if not is_intact(folder.checkpoints / str(last)):
            raise UserError(f"checkpoint {last} of {folder.place} is damaged: choose another step")
        if reason := folder.why_abandoned(folder.checkpoints / str(last)):
            raise UserError(
                f"checkpoint {last} of {folder.place} is of another line, because {reason}: choose "
                "another step"
            )
        consumed = Consumed.read(folder, saved) if saved else None
        # The hosts may still have snapshots of later steps. These are now of another run.
        now = f"{datetime.now():%Y%m%dT%H%M%S-%f}"
        write_atomically(folder.path / ".identity", f"{folder.identity().partition('+')[0]}+{now}")
        (aside := folder.checkpoints / f"abandoned-{now}").mkdir()
        # Files are copied, because `checkpoints` may be a link to another disk.
        logs = {
            file for name in ("*.json*", MEDIA, *ENDINGS) for file in matching(folder.path, name)
        }
        for file in sorted(logs):
            copy_synced(file, aside / file.name)
        sync(aside)
        for name in ENDINGS:
            (folder.path / name).unlink(missing_ok=True)
        for later in (str(n) for n in complete_steps(folder.checkpoints)[::-1] if n > last):
            (folder.checkpoints / later).replace(aside / later)
        sync(folder.checkpoints)
        remove_records_after(folder.metrics, last)
        folder.end_history(last)
        if consumed is not None:
            earlier = [skip for skip in consumed.skips if skip[0] < last]
            consumed._replace(skips=earlier).skipping(last, skip_batches).write(folder)
        else:
            Detours.read(folder).skipping(last, skip_batches).write(folder)
        rewind_address(folder, last, aside, ENDINGS)
    if isinstance(path, Run):
        forget(path)
    log(
        f"{folder.place} is back at step {last}, and skips {skip_batches} batches when it is "
        f"resumed; its later steps are in checkpoints/{aside.name}"
    )
    return run_at(folder.path)
