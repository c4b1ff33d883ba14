"""Trains with workers as processes: `research launch --engine ray -- train CONFIG`.

This process, the launcher, locks the run folder and displays the progress. It starts the server
and the workers, whose programs are in `programs.py`.
"""

import contextlib
import os
import sys
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

from research.algorithms import ALGORITHMS
from research.algorithms.asynchronous.engine.base import ParameterServerAlgorithm
from research.base.configuration import option_name
from research.data.arrays import refuse_stream
from research.deployment.actors.programs import ServerProcess, WorkerProcess
from research.deployment.actors.ray_engine import Engine, Options, import_ray
from research.deployment.actors.server_run import STOP_FILE, SentOpening
from research.errors import Interrupted, Preempted, RunError, UserError
from research.experiment import Experiment
from research.hosts.group.log import log, warn_of_cost
from research.hosts.group.stopping import StopRequest
from research.hosts.system.accelerators import unused_gpus
from research.run_folder.progress import ProgressReport
from research.run_folder.storage.folder import write_atomically
from research.runs.branches import Fork
from research.runs.opening import Continued, New, Opening, opened
from research.runs.preparation.summary import print_next


def parameter_server(experiment: Experiment) -> ParameterServerAlgorithm:
    """Returns the algorithm of `experiment`. Raises UserError if its workers cannot be
    processes."""
    algorithm, mesh = experiment.algorithm, experiment.mesh
    if not isinstance(algorithm, ParameterServerAlgorithm):
        supported = [
            name for name, kind in ALGORITHMS.items() if issubclass(kind, ParameterServerAlgorithm)
        ]
        raise UserError(
            f"--engine ray runs workers around a parameter server, and --algorithm "
            f"{option_name(algorithm)} has none: use {', '.join(supported)}"
        )
    if mesh.replica > 1:
        raise UserError(
            f"--mesh.replica {mesh.replica} shards simulated workers, but with --engine ray "
            "each worker has its own process and mesh: use --mesh.replica 1"
        )
    if experiment.run.log_layers or experiment.run.profile:
        raise UserError(
            "--engine ray supports neither --run.log-layers nor --run.profile: leave them out, or "
            "simulate the workers with `research train`"
        )
    if experiment.distillation is not None and experiment.distillation.uses_secret:
        raise UserError(
            "--engine ray would draw new noise for the labels of each process, and "
            f"--distillation {option_name(experiment.distillation)} may do so only once: simulate "
            "the workers with `research train`"
        )
    return algorithm


def train(
    experiment: Experiment,
    name: str,
    options: Options,
    devices: int | None,
    config: Path | None = None,
) -> Path:
    """Trains `experiment` in a new run folder, and returns the folder. Each process has `devices`
    virtual CPU devices. `config` is the file that defines the experiment."""
    parameter_server(experiment)
    refuse_stream(experiment.data)
    return _carry_out(New(experiment, name, config), options, devices)


def resume(
    path: Path,
    change: Callable[[Experiment], Experiment],
    options: Options,
    devices: int | None,
    fork: Fork | None = None,
) -> Path:
    """Continues the run in `path` from its newest checkpoint, or begins a branch at a `fork`.
    `change` returns the experiment with the user's changes."""
    return _carry_out(Continued(path, change, fork=fork), options, devices)


def _carry_out(request: New | Continued, options: Options, devices: int | None) -> Path:
    import_ray()
    with opened(request, check=lambda folder: None) as opening:
        _run(opening, options, devices)
    print_next(opening.folder.path)
    return opening.folder.path


def _run(opening: Opening, options: Options, devices: int | None) -> None:
    (experiment := opening.given).check()
    workers, sent = parameter_server(experiment).workers, SentOpening(opening)
    # Workers use GPUs if Ray assigns some to them, unless the user has chosen a platform.
    platform = os.environ.get("JAX_PLATFORMS")
    worker_platform = platform or ("cuda,cpu" if options.gpus else "cpu")
    server_platform = "cpu" if options.gpus else platform or "cpu"
    if sentence := unused_gpus(worker_platform, None if platform else "add --worker-gpus 1"):
        warn_of_cost(sentence)
    steps = experiment.run.steps
    stop_file = opening.folder.path / STOP_FILE
    stop_file.unlink(missing_ok=True)  # of a launcher that was killed

    def announce_stop() -> None:
        opening.folder.announce_end()
        with contextlib.suppress(OSError):  # then the server stops after its evaluation
            write_atomically(stop_file, str(stop.signal_name))

    with contextlib.ExitStack() as stack:
        stack.callback(stop_file.unlink, missing_ok=True)
        display = _Display(steps, stack)
        engine = Engine(
            options,
            workers,
            partial(ServerProcess, sent, server_platform, devices),
            lambda number: partial(
                WorkerProcess, sent.experiment, number, worker_platform, devices
            ),
            display.line,
        )
        stack.callback(engine.close)
        # This comes after the start of Ray, which handles SIGTERM itself.
        stop = stack.enter_context(StopRequest(announce_stop))
        status = engine.run(display.show, lambda: stop.signal_name)
        display.show(status)
        if status["error"] is not None:
            message, exit_status = status["error"]
            raise (UserError if exit_status == 2 else RunError)(message)
        if "step" in status:
            display.line(_summary(status, engine, display.restarts))
    if status.get("is_stopped"):
        kind = Interrupted if stop.signal_name == "SIGINT" else Preempted
        raise kind(f"this run was stopped at step {status['step']} of {steps}: resume it")


def _summary(status: dict[str, Any], engine: Engine, restarts: int) -> str:
    """Returns the last line of a run: the numbers of its pushes and failures."""
    metrics = status["metrics"]
    lines = [
        f"{status['applied']} pushes applied",
        f"mean staleness {metrics['staleness_mean']:.2f}",
        f"{metrics['pushes_refused']} too stale",
        f"{metrics['pushes_duplicate']} delivered twice",
        f"{engine.lost} workers lost",
    ]
    if engine.excluded:
        lines.append(f"excluded workers: {', '.join(map(str, sorted(engine.excluded)))}")
    if restarts:
        lines.append(f"the server died {restarts} time{'s' if restarts > 1 else ''}")
    return "; ".join(lines)


class _Display:
    """Displays the server's status on the terminal, each record once."""

    def __init__(self, steps: int, stack: contextlib.ExitStack):
        self._steps, self._stack = steps, stack
        self._progress: ProgressReport | None = None
        self._epoch = 0
        self.restarts = 0

    def line(self, text: str) -> None:
        """Prints a line above the progress bar."""
        if self._progress is None:
            log(text)
        else:
            self._progress.line(text)

    def show(self, status: dict[str, Any]) -> None:
        """Prints the new texts and records of a status."""
        if "step" in status:
            first = status["first_step"]
            if self._progress is None:
                report = ProgressReport(first, self._steps, status["unit"])
                self._progress = self._stack.enter_context(report)
            elif status["epoch"] != self._epoch:
                self.restarts += 1
                self.line(f"warning: the server died, and continues from step {first}")
            self._epoch = status["epoch"]
            self._progress.advance(status["step"])
        for kind, content in status.pop("events", ()):
            if kind != "step":
                print(content, end="", file=getattr(sys, kind), flush=content.endswith("\n"))
            elif self._progress is not None:
                self._progress.log(content)
