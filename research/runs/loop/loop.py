"""The training loop of all algorithms. It logs, evaluates, saves, and stops on request.

The device always has work: the loop reads the metrics of a step while later steps run. Before it
saves, it reads the metrics of all steps so far. So no checkpoint holds parameters that are not
finite, or that follow an update whose loss was not finite. It saves before it evaluates, so a crash
in an evaluation does not lose the checkpoint.

Everything else is attached to the loop as a hook (see `research.runs.hooks`).
"""

import json
import math
import time
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Generic, ParamSpec

import jax
import numpy as np

from research.algorithms import Training
from research.base.run_config import RunConfig
from research.errors import Diverged, RunError
from research.hosts.group import failures
from research.hosts.group.log import errors_as_warnings
from research.hosts.group.processes import broadcast_from_process_0, count, is_first, on_process_0
from research.hosts.group.stopping import StopRequest
from research.hosts.launcher.supervision import report_phase, report_step
from research.hosts.system.network import widen_send_buffers
from research.optimizers.optimizer import SKIPPED_IN_STEP
from research.runs.loop.pace import Pace
from research.runs.loop.progress import ProgressReport
from research.runs.probe import LayerLog, Probe, Sample
from research.runs.storage.checkpoints import Checkpoints
from research.runs.storage.folder import RunFolder
from research.runs.storage.metrics import Record, Tracker, kept, remove_records_after

IN_FLIGHT = 2
"""Number of steps that run before the loop reads their metrics. More steps hide more work of the
host, but delay the reaction to an error."""

FINITE_METRICS = ("loss", "gradient_norm", "parameter_norm")
"""Metrics that must be finite before a state is saved. The error names the first one that is not:
a loss that is not finite also makes the norms infinite."""

COUNTED = ("replicas_dropped", "clients_dropped", "examples_dropped", "members_frozen")
"""Metrics that count excluded models, clients or examples. A warning is printed when one grows."""

State = Any
StepFunction = Callable[[State, Any], tuple[State, Any]]
P = ParamSpec("P")


class Hooks(list[Callable[P, object]], Generic[P]):
    """The functions that are called at one event, in order."""

    def __call__(self, *arguments: P.args, **keywords: P.kwargs) -> None:
        for hook in self:
            hook(*arguments, **keywords)


@dataclass
class Agenda:
    """The work of the loop after a step."""

    evaluates: bool
    saves: bool
    stops: bool
    tasks: Hooks[[]]
    """Other work with the state. It comes last, when all metrics so far are known to be finite."""


def is_recorded(config: RunConfig, step: int) -> bool:
    """Returns whether a run logs or evaluates `step`."""
    periods = config.log_every, config.evaluate_every
    return step in (1, config.steps) or any(every and step % every == 0 for every in periods)


class Loop:
    """Trains `state` from `step` to `end`, and calls its hooks on the way."""

    def __init__(
        self,
        training: Training,
        config: RunConfig,
        folder: RunFolder,
        checkpoints: Checkpoints,
        stop: StopRequest,
    ):
        self.training, self.config, self.folder = training, config, folder
        self.checkpoints, self.stop = checkpoints, stop
        self.state: State = None
        self.step, self.end = 0, config.steps
        self.progress = ProgressReport(0, self.end, "", quiet=True)
        self.on_batch: Hooks[Any] = Hooks()
        """The next step has its batch, and the state is still the old one."""
        self.on_step: Hooks[Agenda] = Hooks()
        """A step is dispatched. Hooks can change its agenda."""
        self.on_metrics: Hooks[int, dict[str, float]] = Hooks()
        """The metrics of a step have arrived, up to `IN_FLIGHT` steps later. Hooks can change
        them."""
        self.on_record: Hooks[Record] = Hooks()
        """A step is logged."""
        self.on_results: Hooks[dict[str, float], bool] = Hooks()
        """An evaluation is computed. Hooks can add results, and learn whether its step is saved."""
        self.on_evaluation: Hooks[Record, bool] = Hooks()
        """An evaluation is logged. Hooks also learn whether its step is saved."""
        self.on_divergence: Hooks[int, dict[str, Any]] = Hooks()
        """A step is not finite. Hooks can add the `layer` and a `finding` to its report."""

    def train(
        self,
        step_function: StepFunction,
        feed: Iterator[Any],
        logger: "MetricsLogger",
        unlogged: Record | None = None,
    ) -> None:
        """Takes steps until `end`, or until a request to stop. The last state is always saved.

        `unlogged` is the record of the current step, if its evaluation was interrupted. Raises
        Diverged if a metric is not finite, and RunError if the run cannot continue or save.
        """
        self._logger, self._start = logger, self.step
        if unlogged is not None:
            with kept(unlogged, self.folder.path):
                self._evaluate(unlogged, is_saved=True)
        if self.end == 0:  # to evaluate or export the initial weights
            self.checkpoints.save(0, self.state)
        self._pace, has_evaluated = Pace(), False
        self._counts = {} if self._start else dict.fromkeys(COUNTED, 0.0)
        pending: deque[tuple[int, Any]] = deque()

        for step in range(self._start + 1, self.end + 1):
            with self._pace.loading():
                batch = next(feed)
            self.on_batch(batch)
            self.state, metrics = step_function(self.state, batch)
            self.step = step
            evaluates = self.is_due(self.config.evaluate_every)
            if evaluates or self._is_logged(step):
                metrics = metrics | self.training.extra_metrics(step, self.state)
            pending.append((step, metrics))
            failures.check()
            stops = self.stop.reached(step)
            periods = self.config.checkpoint_every, self.config.keep_every or 0
            saves = stops or any(map(self.is_due, periods))
            self.on_step(agenda := Agenda(evaluates, saves, stops, Hooks()))

            uses_state = agenda.evaluates or agenda.saves or agenda.tasks
            while len(pending) > (0 if uses_state else IN_FLIGHT):
                done, metrics = pending.popleft()
                awaits_evaluation = agenda.evaluates and done == step
                record = self._read(done, metrics, awaits_evaluation)
                if record and not awaits_evaluation:
                    self.on_record(record)

            if agenda.saves and agenda.evaluates:
                with kept(record, self.folder.path):
                    # The first evaluation is the likeliest to exhaust the memory, and kill the
                    # process. Later ones run while the checkpoint is written.
                    self.save(wait=step == self.end or agenda.stops or not has_evaluated)
                    self._evaluate(record, is_saved=True)
            elif agenda.saves:
                self.save()
            elif agenda.evaluates:
                self._evaluate(record, is_saved=False)
            has_evaluated |= agenda.evaluates
            agenda.tasks()
            if agenda.stops:
                break

    def is_due(self, every: int) -> bool:
        """Returns whether the current step is the last one, or a multiple of `every` (0: never)."""
        return self.step == self.end or (every > 0 and self.step % every == 0)

    def save(self, wait: bool = False) -> None:
        """Starts to save the current state, and can `wait` until it is on the disk."""
        with self._phase("saving"):
            self.checkpoints.save(self.step, self.state)
            if wait:
                self.checkpoints.wait()

    def _evaluate(self, record: Record, is_saved: bool) -> None:
        with self.paused("evaluating"):
            results = self.training.evaluate(self.state, "validation", self.config.evaluate_batches)
            self.on_results(results, is_saved)
        record = record | {f"validation_{name}": value for name, value in results.items()}
        self.on_record(record)
        self.on_evaluation(record, is_saved)

    def _read(self, step: int, metrics: Any, is_evaluated: bool) -> Record:
        """Waits for the metrics of `step`, and checks them. Returns its record, if it is logged."""
        values = _as_floats(metrics)
        if (reason := self.training.functions.stop_reason(values)) is not None:
            raise RunError(f"step {step}: {reason}; {_saved(self.checkpoints)}")
        self.on_metrics(step, values)
        if metric := first_not_finite(values):
            raise self._diverged(step, metric, values)
        for name in COUNTED:
            if (number := values.get(name, 0)) > self._counts.get(name, number):
                self.warn(f"step {step}: {name.replace('_', ' ')}: {number:.0f} so far")
            self._counts[name] = number
        self.progress.advance(step)
        report_step(step)
        is_logged = is_evaluated or self._is_logged(step)
        if count() > 1 and (is_logged or step == self._start + 1):
            widen_send_buffers()
        if not is_logged:
            return {}
        step_times, warning = self._pace.measure()
        if warning is not None:
            self.warn(f"step {step}: {warning}")
        return self._logger.measure(step, values | step_times)

    def warn(self, text: str) -> None:
        """Prints a warning above the live bar."""
        self.progress.line(f"warning: {text}")

    def _is_logged(self, step: int) -> bool:
        return step == 1 or step % self.config.log_every == 0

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

    def _diverged(self, step: int, metric: str, values: dict[str, float]) -> Diverged:
        """Returns an error that names step, layer, examples, the last checkpoint and the fix."""
        indexes, folder = self.training.batches.indexes(step - 1), self.folder.path
        report, content = folder / "not_finite.json", {"step": step, "examples": indexes.tolist()}
        found: dict[str, Any] = {}
        try:
            with self._phase("diagnosing"):
                self.on_divergence(step, found)
        finally:
            if is_first():
                report.write_text(json.dumps(content | found | values) + "\n")
        finding = f"{found['finding']}; " if found else ""
        examples = ", ".join(map(str, indexes[:8])) + (", ..." if len(indexes) > 8 else "")
        return Diverged(
            f"{metric.replace('_', ' ')} is {values[metric]} at step {step}, on the batch of "
            f"examples {examples} (all in {report}); {finding}{_saved(self.checkpoints)}: lower "
            "the learning rate or look at the examples, then continue with "
            f"`research resume {self.folder.place}`"
        )


def _as_floats(metrics: dict[str, Any]) -> dict[str, float]:
    """Returns the metrics on the host, in the order of their names."""
    if jax.default_backend() != "cpu":  # a CPU has nothing to copy, and small steps notice the call
        metrics = jax.device_get(metrics)
    return {name: float(np.asarray(metrics[name])) for name in sorted(metrics)}


def first_not_finite(values: dict[str, float]) -> str | None:
    """Returns the name of the first of `FINITE_METRICS` in `values` that is not finite."""
    return next((name for name in FINITE_METRICS if not math.isfinite(values.get(name, 0))), None)


def _saved(checkpoints: Checkpoints) -> str:
    latest = checkpoints.latest()
    if latest is None:
        return "no checkpoint was saved before it"
    return f"the last good checkpoint is {latest}"


class MetricsLogger:
    """Adds time and speed to the metrics of logged steps, and passes them to the trackers."""

    def __init__(
        self, trackers: list[Tracker], unit: str, per_step: int, start: int, seconds: float
    ):
        """`per_step` is the number of tokens or examples in a step. The run has already had `start`
        steps, which took `seconds`."""
        self._trackers = trackers
        self._unit, self._per_step = unit, per_step
        self._step = start
        self._seconds_before = seconds
        self._began = self._mark = time.perf_counter()
        self._pauses = 0.0

    def measure(self, step: int, values: dict[str, float]) -> Record:
        """Returns the record of `step`: its metrics, the run's total seconds, and the speed since
        the last record, without evaluations."""
        now = time.perf_counter()
        busy = max(now - self._mark - self._pauses, 1e-9)
        rate = self._per_step * (step - self._step) / busy
        self._step, self._mark, self._pauses = step, now, 0.0
        seconds = self._seconds_before + now - self._began
        return {
            "step": step,
            **values,
            "seconds": round(seconds, 4),
            f"{self._unit}_per_second": rate,
        }

    @contextmanager
    def paused(self) -> Iterator[None]:
        """Excludes the time spent in this context from the speed."""
        began = time.perf_counter()
        yield
        self._pauses += time.perf_counter() - began

    def write(self, record: Record) -> None:
        for tracker in self._trackers:
            tracker.log(record)


def log_layers(loop: Loop, records: Sequence[Record]) -> None:
    """Adds the norms of layers and the noise scale to the logged steps that follow `records`."""
    log = LayerLog(Probe(loop.training.functions), records)
    samples: list[Sample] = []  # of the last step, if it or the next one is logged
    measured: dict[int, dict[str, Any]] = {}

    def before(batch: Any) -> None:
        if any(is_recorded(loop.config, loop.step + ahead) for ahead in (1, 2)):
            is_logged = is_recorded(loop.config, loop.step + 1)
            samples[:] = [log.before(loop.state, batch, *samples[:is_logged])]

    def after(agenda: Agenda) -> None:
        if is_recorded(loop.config, loop.step):
            measured[loop.step] = log.after(loop.state, samples[0])
        if not is_recorded(loop.config, loop.step + 1):
            samples.clear()

    def add(step: int, values: dict[str, float]) -> None:
        if step in measured:  # a skipped batch has no finite gradient
            values |= {k: v for k, v in log.metrics(measured.pop(step)).items() if math.isfinite(v)}

    loop.on_batch.append(before)
    loop.on_step.append(after)
    loop.on_metrics.append(add)


REPEAT_SECONDS = 120.0
"""Maximum time for repeating the steps before one that is not finite."""


def name_diverged_layer(loop: Loop, new_state: Callable[[], State]) -> None:
    """Lets the loop name the layer of a step that is not finite. By then, the state before that
    step is overwritten, so it repeats the steps from the last checkpoint or from `new_state()`."""
    training, checkpoints = loop.training, loop.checkpoints
    first, began = loop.step, time.perf_counter()

    def repeat(failed: int, found: dict[str, Any]) -> None:
        with errors_as_warnings("the layer that is not finite was not found"):
            seconds = (time.perf_counter() - began) / (loop.step - first)
            checkpoints.wait()
            step, loop.state = checkpoints.latest(), None
            if on_process_0(lambda: seconds * (failed - 1 - (step or 0)) > REPEAT_SECONDS):
                stepper = f"research.Stepper({str(loop.folder.path)!r})"
                found["finding"] = f"{stepper} can repeat its steps, and then names the layer"
                return
            shapes = training.functions.abstract_state
            step, state = (0, new_state()) if step is None else checkpoints.restore(shapes)
            take_step = training.compile()
            with closing(training.feed(step)) as feed:  # type: ignore[type-var]
                for _ in range(step, failed - 1):
                    state, _ = jax.block_until_ready(take_step(state, next(feed)))
                batch = next(feed)
            probe = Probe(training.functions)
            finding = probe.first_not_finite(state, batch, lambda: take_step(state, batch)[0])
            found.update(layer=finding.layer, finding=finding.text)

    loop.on_divergence.append(repeat)


SKIPPED = "skipped.jsonl"

MAX_IN_A_ROW = 20
"""Number of steps in a row that are skipped. After more, the model is at fault, not the data."""


class SkippedBatches:
    """The batches that `--optimizer.skip-non-finite` skips.

    `skipped.jsonl` has a line for each step with such batches, with their number and the examples
    of the step. So the count of a resumed run is exact, and the user can look at the examples.
    """

    def __init__(self, folder: Path, start: int, indexes: Callable[[int], np.ndarray]):
        """Forgets the steps after `start`, which run again. All processes must call."""
        self._path, self._indexes = folder / SKIPPED, indexes
        has_file = is_first() and self._path.exists()
        lines = remove_records_after(self._path, start) if has_file else []
        counts = [[r["step"], r.get("batches", 1), r.get("whole", True)] for r in lines]
        counts = json.loads(broadcast_from_process_0("skipped", json.dumps(counts)))
        self._count = sum(batches for _, batches, _ in counts)
        self._whole_steps = {step for step, _, is_whole in counts if is_whole}

    def __len__(self) -> int:
        return self._count

    def is_skipped(
        self, step: int, metrics: dict[str, float], of_steps: Sequence[int] | None = None
    ) -> bool:
        """Returns whether `step` has skipped batches and the run can continue, and records them.

        Takes their number out of `metrics`. `of_steps` (from 0) are the steps whose batches were
        used, if a real worker has chosen them.
        """
        of_steps = of_steps or [step - 1]
        last = step - len(of_steps)
        is_whole = not (math.isfinite(metrics["loss"]) and math.isfinite(metrics["gradient_norm"]))
        count = round(metrics.pop(SKIPPED_IN_STEP, is_whole))
        earlier = range(last, last - MAX_IN_A_ROW * len(of_steps), -len(of_steps))
        is_hopeless = is_whole and self._whole_steps.issuperset(earlier)
        if not count or is_hopeless or not math.isfinite(metrics["parameter_norm"]):
            return False
        self._count += count
        self._whole_steps |= {step} if is_whole else set()
        if is_first():
            examples = np.concatenate([self._indexes(each) for each in of_steps]).tolist()
            line = {"step": step, "batches": count, "whole": is_whole, "examples": examples}
            with open(self._path, "a", encoding="utf-8") as file:
                file.write(json.dumps(line) + "\n")
        return True
