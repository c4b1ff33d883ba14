"""The run of a server process: an ordinary run, whose steps are the pushes of its workers.

config.json, metrics.jsonl, checkpoints/ ...   as in any other run
server/<step>.json                             the server's state at the checkpoint of this step
server/starts                                  number of times that the server was started
pushes.jsonl                                   all pushes that were applied, in order
.stop                                          the signal that the launcher has received, if any
"""

import json
import shlex
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any

import jax

from research.algorithms.asynchronous.engine.processes import ProcessEngine
from research.base.masking import masked_command
from research.base.paths import with_absolute_paths
from research.deployment.actors.server import (
    AppliedPush,
    ParameterServer,
    SequentialStepQueue,
    ServerModel,
)
from research.errors import Preempted, RunError
from research.experiment import Experiment
from research.hosts.group.log import print_summary
from research.hosts.group.stopping import StopRequest
from research.run_folder.progress import ProgressReport
from research.run_folder.storage.folder import RunFolder, write_atomically
from research.run_folder.storage.json_files import read_json
from research.run_folder.storage.logs.metrics import JsonLines, Record, remove_records_after
from research.run_folder.storage.remote_runs import read_file
from research.run_folder.storage.risk_records import accepting_in, record_risks
from research.runs.loop.hooks import ActiveRun
from research.runs.loop.run_to_end import running
from research.runs.opening import Opening
from research.runs.preparation.prepare import prepare
from research.runs.preparation.saved_experiment import SentExperiment
from research.runs.preparation.setup import RunSetup
from research.runs.storage.table import BYTES

STOP_FILE = ".stop"


class SentOpening:
    """An opened run for the server's process, which Ray starts in another folder."""

    def __init__(self, opening: Opening):
        folder, saved = RunFolder(opening.folder.path.absolute()), opening.saved
        self.experiment = SentExperiment(with_absolute_paths(opening.given), folder, saved)
        self._folder, self._saved = folder, saved.to_json() if saved else None
        self._config = read_file(folder.path / "config.json")
        self._lock = (folder.path / ".lock").stat().st_ino
        self._parent, self._current = opening.parent, Path.cwd()
        self._launch = {"engine": "ray", "command": masked_command(sys.argv)}

    def load(self) -> Opening:
        """Returns the opening. A restarted server resumes what the first one has recorded."""
        folder, given, launch = self._folder, self.experiment.load(), self._launch
        if (folder.path / ".lock").stat().st_ino != self._lock:
            raise RunError(f"{folder.path} is no longer the folder that this run has locked")
        folder.watch()
        if read_file(folder.path / "config.json") not in (None, self._config):
            recorded = self.experiment.load(folder.read("config"))
            return Opening(folder, recorded, recorded, launch=launch)
        saved = self.experiment.load(self._saved) if self._saved else None
        here = self._current
        return Opening(folder, given, saved, self._parent, current_folder=here, launch=launch)


class _SentProgress(ProgressReport):
    """Leaves the display of records to the launcher."""

    def log(self, record: Record) -> None: ...


class _SentStop(StopRequest):
    """Finds the launcher's signal in a file: the server reads no message while it evaluates."""

    def __init__(self, folder: RunFolder):
        super().__init__()
        self._file = folder.path / STOP_FILE

    def reason_after(self, step: int) -> str | None:
        if reason := read_file(self._file):
            self.ask(reason.decode())
        return super().reason_after(step)


class _ServerLoop(ActiveRun):
    """The loop of the server. Its batches are pushes that the server has applied already."""

    server: ParameterServer
    push: AppliedPush
    bytes_sent: int

    @property
    def state(self) -> Any:
        return self.server.model.state(self.step) if self._first is None else self._first

    @state.setter
    def state(self, state: Any) -> None:
        self._first = state

    def serve(self, on_applied: Callable[[AppliedPush], None]) -> None:
        """Hands the restored state to the server."""
        engine, path = self.training.engine, self.folder.path
        assert isinstance(engine, ProcessEngine)
        (path / "server").mkdir(exist_ok=True)
        saved = read_json(path / f"server/{self.step}.json")  # empty if no server has saved it
        queue = saved.get("queue", {"first": self.step})
        starts = int(read_file(path / "server/starts") or 0) + 1
        write_atomically(path / "server/starts", str(starts))
        self.server = ParameterServer(
            ServerModel(engine, self.state),
            SequentialStepQueue(self.end, engine.timeline.period, **queue),
            self.end,
            engine.timeline.workers,
            engine.timeline.policy,
            starts,
            engine.timeline.maximum_staleness,
            on_applied=on_applied,
        )
        self.server.restore(self.server.to_json() | {"step": self.step} | saved)
        self.state, self.bytes_sent = None, saved.get("bytes_sent", 0)
        earlier = remove_records_after(path / "pushes.jsonl", self.step)
        self._began = time.monotonic() - (earlier[-1]["seconds"] if earlier else 0.0)
        self._pushes = JsonLines(path / "pushes.jsonl")
        self.resources.callback(self._pushes.close)
        self.on_metrics.append(self._add_counts)
        print_summary(workers=f"{engine.timeline.workers} and a server, each in its own process")

    def compile(self) -> None:
        """Traces a step, to refuse what the workers would. On a mesh, step.json needs its text."""
        self.training.compile() if self.setup.mesh.size > 1 else self.training.lower()

    def feed(self) -> Iterator[AppliedPush]:
        return iter(lambda: self.push, None)

    def batches_of(self, step: int) -> Sequence[int]:
        return self.push.steps

    def _take_step(self, batch: AppliedPush) -> dict[str, Any]:
        self.step, line = self.server.step, batch._asdict()
        metrics = line.pop("metrics")
        seconds = round(time.monotonic() - self._began, 4)
        self._pushes.log({"step": self.step, **line, "seconds": seconds})
        return metrics

    def _add_counts(self, step: int, values: dict[str, float]) -> None:
        if self._is_logged(step) or self.is_due(self.config.evaluate_every):
            values |= self.server.metrics()
            values |= {"staleness": self.push.staleness, BYTES: self.bytes_sent}
            values.pop("bytes_sent", None)  # a simulation's

    def save(self, wait: bool = False) -> None:
        saved = self.server.to_json() | {"bytes_sent": self.bytes_sent}
        write_atomically(self.folder.path / f"server/{self.step}.json", json.dumps(saved))
        super().save(wait)
        steps = {self.step, *self.checkpoints.complete()}
        for path in self.folder.path.glob("server/*.json"):
            if int(path.stem) not in steps:
                path.unlink()

    def counted_bytes(self, step: int) -> None:
        """Returns None: the server stores its own total."""

    def new_progress(self) -> ProgressReport:
        return _SentProgress(self.step, self.end, self.setup.data.unit)

    def resume_command(self) -> str:
        return f"research launch --engine ray -- resume {shlex.quote(self.folder.place)}"


class ServerRun:
    """A run whose workers are processes. Call its methods within its `mesh`."""

    def __init__(self, opening: Opening, show: Callable[[Record], None]):
        """Starts the run at its newest checkpoint, if there is one. `show` gets each record."""

        def prepare_for_workers(experiment: Experiment, **options: Any) -> RunSetup:
            len((setup := prepare(experiment, **options)).data.train)  # UserError for a stream
            return setup

        def new_loop(*arguments: Any) -> ActiveRun:
            self.loop = _ServerLoop(*arguments)
            self.loop.on_start.append(lambda _: self.loop.serve(self._on_applied))
            self.loop.on_record.append(show)
            return self.loop

        self._life = ExitStack()
        with accepting_in(opening.folder.path, opening.given.run.accept) as met:
            setup = opening.prepare(prepare_for_workers)
        setup.training.has_examples = False
        assert isinstance(setup.training.engine, ProcessEngine)
        self.engine = setup.training.engine
        model = self.engine.single.abstract_state
        self.message_arrays = self.engine.sent.take(model.parameters), model.buffers
        """Shapes and shardings of the arrays in a message."""
        self.mesh = setup.mesh
        self.ended = False
        with jax.set_mesh(self.mesh):
            stop = _SentStop(opening.folder)
            self._steps = self._life.enter_context(running(setup, opening, stop, new_loop))
            self._first_step = self.loop.step
            record_risks(opening.folder, met, self._first_step)
            if self.loop.step >= self.loop.end or self.loop.lacks_evaluation:
                self.stop()

    @property
    def server(self) -> ParameterServer:
        return self.loop.server

    def status(self) -> dict[str, Any]:
        """Returns the progress of the run, for the launcher that displays it."""
        if self._first_step >= self.loop.end and not self.loop.lacks_evaluation:
            return {}
        server = self.server
        return {
            "epoch": server.epoch,
            "step": server.step,
            "first_step": self._first_step,
            "is_stopped": not self.loop.is_finished and not self.loop.stop.is_end,
            "unit": self.loop.setup.data.unit,
            "connected": sorted(server.connected),
            "pushes": server.pushes,
            "applied": server.counts["applied"],
            "metrics": server.metrics(),
        }

    def _on_applied(self, push: AppliedPush) -> None:
        self.loop.push, self.ended = push, True
        with suppress(Preempted), self._life:  # closes the run after an error or its last step
            if not next(self._steps):
                self._life, self.ended = self._life.pop_all(), False

    def stop(self, reason: str = "stopped") -> None:
        """Saves the run between two pushes, and closes it."""
        if not self.ended:
            self.ended = True
            with suppress(Preempted), self._life:
                if self.loop.step < self.loop.end:
                    self.loop.stop.ask(reason)
                    self.loop.save()
