"""The state with which a run starts: new parameters, or a snapshot in the hosts' memory."""

import contextlib
import gc
import os
import platform
import shutil
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import jax

from research.algorithms.own_loss import TreeModel
from research.base import Tree
from research.experiment import Experiment
from research.hosts.group.log import log, warn
from research.hosts.group.processes import count, gather_from_processes, index, on_process_0
from research.hosts.launcher.supervision import send_report
from research.optimizers import Adam, AdamW
from research.parallel.layer_stacks.rows import LayerOrder
from research.parallel.spmd.compilation import compile_on_all_processes
from research.run_folder.storage import snapshots as host_memory
from research.run_folder.storage.disk_errors import matching
from research.run_folder.storage.folder import Line, RunFolder, Segment
from research.run_folder.storage.remote_runs import address_in
from research.run_folder.storage.snapshot_files import snapshot_folder
from research.runs.preparation.initial_weights import initial_weights
from research.runs.preparation.pretrained import is_hugging_face
from research.runs.preparation.setup import RunSetup

HIGH_RATE = 3e-4
"""Learning rate of Adam above which a pretrained model usually gets worse."""


def new_state(run_setup: RunSetup, with_step: bool = False) -> Any:
    """Returns the state before the first step, with the weights of `--run.initialize-from`.

    The initialization takes half as long to compile as the step. `with_step` lets a single process
    on a CPU compile both at once.
    """
    experiment, functions = run_setup.experiment, run_setup.training.functions
    if (place := experiment.run.initialize_from) is not None:
        log(f"starting from the weights of {place}")
    if is_hugging_face(place):
        _check_learning_rate(experiment)
    weights = initial_weights(experiment, functions.single, run_setup.given_weights())
    if place is None and isinstance(experiment.model, TreeModel):
        weights = experiment.model.initial_weights(functions)
    run_setup.read_base()
    if place is not None:
        gc.collect()  # Flax leaves cycles that hold the weights of a parent
    lowered, training = functions.shared(functions.init, weights), run_setup.training
    is_known = training.has_examples and training.account is None  # else the step is prepared later
    if not (with_step and is_known and count() == 1 and jax.default_backend() == "cpu"):
        return compile_on_all_processes(lowered)(weights)
    with ThreadPoolExecutor(1) as thread:
        program = thread.submit(lowered.compile)
        training.compile()
    return program.result()(weights)


def remove_abandoned(folder: RunFolder) -> None:
    """Removes the parts of checkpoints and files that a killed process has left in its folder."""
    abandoned = matching(folder.checkpoints, "*.orbax-checkpoint-tmp*")
    for path in abandoned:
        shutil.rmtree(path, ignore_errors=True)
    for path in matching(folder.path, ".*.part"):
        with contextlib.suppress(OSError):
            if time.time() - path.stat().st_mtime > 60:  # others may write a page of the run
                path.unlink()
    if abandoned:
        steps = ", ".join(path.name.partition(".")[0] for path in abandoned)
        log(f"removed the incomplete checkpoint of step {steps}")


def _check_learning_rate(experiment: Experiment) -> None:
    """Warns of a learning rate for new weights, if the weights are trained already."""
    rate = getattr(experiment.optimizer, "learning_rate", 0.0)
    is_adam = isinstance(experiment.optimizer, AdamW | Adam)
    if is_adam and experiment.adapter is None and experiment.run.steps and rate > HIGH_RATE:
        warn(f"--optimizer.learning-rate {rate:g} makes a trained model forget: use 1e-5 to 5e-5")


def shared_segments(run: RunFolder) -> list[Segment]:
    """Returns the segments that process 0 has recorded. All processes call it."""
    return [Segment(*segment) for segment in on_process_0(run.segments)]


def from_snapshot(
    run: RunFolder,
    latest: int | None,
    identity: str,
    abstract: Tree,
    order: LayerOrder,
    before_reading: Callable[[], None],
) -> tuple[Any, int] | None:
    """Returns the state and the step of the newest snapshot in the memory of the hosts.

    Returns None if it is older than the `latest` checkpoint, if the run has abandoned it, or if a
    process cannot read it.
    """
    host = os.environ.get("RESEARCH_HOST")
    if host is None and count() > 1:
        return None
    folder = snapshot_folder(identity, run.path, platform.node() if host is None else host)
    line = Line(shared_segments(run), is_complete=not address_in(run.path))
    if host is None:  # there may be a snapshot of an elastic run whose supervisor was killed
        offered = host_memory.newest(folder, identity) or 0
        step = host_memory.newest(folder, identity, line) or 0
    else:
        offered = step = int(os.environ["RESEARCH_SNAPSHOT"])  # the supervisor has its files
    if offered <= (latest or 0):
        return None
    if reason := on_process_0(lambda: _why_abandoned(folder, identity, offered, line)):
        log(f"the snapshot of step {offered} is not used, because {reason}")
    if (reason and step == offered) or step <= (latest or 0):
        return None
    before_reading()
    state: Any = None
    failure = ""
    try:
        state = host_memory.restore(folder, identity, step, abstract, order, line)
    except (OSError, ValueError, StopIteration) as error:
        failure = f"process {index()}: {str(error) or 'it is incomplete'}"
    failures = [text for text in gather_from_processes("snapshot", failure) if text]
    if failures:
        warn(f"the snapshot of step {step} cannot be read ({failures[0]}); using a checkpoint")
        return None
    log(f"restored step {step} from memory")
    send_report(restored=step, source="snapshot")
    return state, step


def _why_abandoned(folder: Path, identity: str, step: int, line: Line) -> str:
    """Returns a reason if the run has abandoned all its snapshots of `step` in `folder`."""
    files = [file for file in host_memory.files_of_run(folder, identity) if file.step == step]
    reasons = [file.why_excluded(line) for file in files]
    return reasons[0] if reasons and all(reasons) else ""
