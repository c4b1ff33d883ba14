"""The training loop of all algorithms. It logs, evaluates, saves, and stops on request.

It saves before it evaluates, so a crash in an evaluation does not lose the checkpoint. A signal
ends an evaluation between two batches, and a resume repeats it.

`Steps.steps` is the generator that `train`, a `Stepper` and the server of Ray all consume. `Loop`
adds the run folder to it, which is an `OpenRun`.

Everything else is attached to the loop as a hook (see `research.runs.loop.hooks`).
"""

import json
import math
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing
from pathlib import Path
from typing import Any

import jax
import numpy as np

from research.algorithms import Training
from research.base import Tree
from research.base.file_status import exists
from research.base.run_config import RunConfig
from research.errors import Diverged, RunError, UserError
from research.hosts.group.log import errors_as_warnings, inform, warn_of_cost
from research.hosts.group.processes import broadcast_from_process_0, count, is_first, on_process_0
from research.hosts.group.stopping import PhaseStopped, stop_point
from research.methods.state import Batch
from research.optimizers.optimizer import SKIPPED_IN_STEP
from research.run_folder.lifecycle import NOT_FINITE, OpenRun
from research.run_folder.recorder import Agenda, Hooks, MetricsLogger, Recorder, State, as_floats
from research.run_folder.storage.logs.metrics import Record, kept, remove_records_after
from research.run_folder.timing.pace import Pace
from research.runs.loop.probe import LayerLog, Probe, Sample

COUNTED = ("replicas_dropped", "clients_dropped", "examples_dropped", "members_frozen")
"""Metrics that count excluded models, clients or examples. A note is printed when one grows."""

StepFunction = Callable[[State, Any], tuple[State, Any]]


def is_recorded(config: RunConfig, step: int) -> bool:
    """Returns whether a run logs or evaluates `step`."""
    periods = config.log_every, config.evaluate_every
    return step in (1, config.steps) or any(every and step % every == 0 for every in periods)


class Steps(Recorder):
    """Takes `state` from `step` to `end`, checks the metrics, and calls its hooks on the way."""

    step_function: StepFunction

    def __init__(self, training: Training, *arguments: Tree):
        """The further `arguments` are those of `Recorder`, or in a `Loop` those of `OpenRun`."""
        super().__init__(*arguments)
        self.training = training
        self._counts: dict[str, float] = {}
        self._noted: Counter[str] = Counter()
        self.on_metrics.append(self._check_algorithm)

    def steps(self, feed: Iterator[Any], logger: MetricsLogger) -> Iterator[bool]:
        """Takes a step for each batch of `feed`, and then yields whether it was the last one.

        Raises Diverged if a metric is not finite, and RunError if the run cannot continue or save.
        """
        self._start_recording(logger)
        self._pace = Pace()
        is_last = self.lacks_evaluation or self.step >= self.end
        while not is_last:
            self.before_step()
            try:
                with self._pace.loading():
                    batch = next(feed)
            except Exception:
                if self._stops_without_batch():
                    return
                raise
            self.on_batch(batch)
            try:
                metrics = self._take_step(batch)
            except PhaseStopped:
                self._stops_without_batch()
                return
            yield (is_last := self.record_step(metrics))

    def _take_step(self, batch: Any) -> dict[str, Any]:
        step = self.step + 1
        is_measured = step >= self.end or self._is_logged(step) or is_recorded(self.config, step)
        before = self.training.engine.metrics_before(step, self.state) if is_measured else {}
        self.state, metrics = self.step_function(self.state, batch)
        self.step = step
        if is_measured:
            return metrics | self.training.extra_metrics(step, self.state) | before
        return metrics

    def _check_algorithm(self, step: int, values: dict[str, float]) -> None:
        """Raises RunError if the algorithm cannot continue, and names the mishaps of a step."""
        engine = self.training.engine
        for name in engine.undefined_metrics(values):
            del values[name]
        if (reason := engine.stop_reason(values | {"step": step})) is not None:
            raise RunError(f"step {step}: {reason}; {self._what_is_kept()}")
        for name in COUNTED:
            number = values.get(name, 0)
            if number > self._counts.get(name, number if self._start else 0):
                inform(f"step {step}: {name.replace('_', ' ')}: {number:.0f} so far")
            self._counts[name] = number
        if (note := engine.step_warning(values)) is not None:
            self._noted[note] += 1
            times = self._noted[note]
            if times.bit_count() == 1:  # the 1st, 2nd, 4th, 8th, ... time
                so_far = f" ({times} such steps so far)" if times > 1 else ""
                inform(f"step {step}{so_far}: {note}")

    def _step_times(self, step: int) -> dict[str, float]:
        step_times, warning = self._pace.measure()
        if warning is not None:
            warn_of_cost(f"step {step}: {warning}")
        return step_times

    def _stops_without_batch(self) -> bool:
        return False


class Loop(Steps, OpenRun):
    """Steps that evaluate, save, and stop on request. The last state is always saved."""

    def __init__(self, *arguments: Tree):
        super().__init__(*arguments)
        self._has_evaluated = False
        self.on_results: Hooks[dict[str, float], bool] = Hooks()
        """An evaluation is computed. Hooks can add results, and learn whether its step is saved."""
        self.on_evaluation: Hooks[Record, bool] = Hooks()
        """An evaluation is logged. Hooks also learn whether its step is saved."""
        self.on_divergence: Hooks[int, dict[str, Any]] = Hooks()
        """A step is not finite. Hooks can add the `layer` and a `finding` to its report."""

    def begin(self, logger: MetricsLogger, unlogged: Record | None) -> None:
        """Completes the current step. `unlogged` is its record, if it still lacks an evaluation."""
        self._logger = logger
        if unlogged is not None:
            with kept(unlogged, self.folder):
                self._evaluate(unlogged, is_saved=True)
        if self.end == 0:  # to evaluate or export the initial weights
            self.write_checkpoint()

    def _take_step(self, batch: Any) -> dict[str, Any]:
        with self.stop.abandoning():  # a federation's round waits before it changes the state
            return super()._take_step(batch)

    def _agenda(self) -> Agenda:
        agenda = super()._agenda()
        agenda.evaluates = self.is_due(self.config.evaluate_every)
        return agenda

    def _carry_out(self, agenda: Agenda, record: Record) -> None:
        if not agenda.evaluates:
            super()._carry_out(agenda, record)
            return
        if agenda.saves:
            with kept(record, self.folder):
                # The first evaluation is the likeliest to exhaust the memory, and kill the
                # process. Later ones run while the checkpoint is written.
                self.save(wait=self.step >= self.end or agenda.stops or not self._has_evaluated)
                self._evaluate(record, is_saved=True)
        else:
            self._evaluate(record, is_saved=False)
        self._has_evaluated = True
        agenda.tasks()

    def _stops_without_batch(self) -> bool:
        """Saves after an error of the data, if all processes have it. Returns whether the run was
        stopping anyway: a signal ends a stream's replay, and may kill the workers of a loader."""
        if count() > 1 and not getattr(self.training.batches, "has_failed", False):
            return False
        is_stopping = self.stop.reason_after(self.step) is not None
        if is_stopping or self.step > self._start:
            self._read_pending(0)
            self.save(wait=True)
        return is_stopping

    def _evaluate(self, record: Record, is_saved: bool) -> None:
        try:
            with self.paused("evaluating"), self.stop.interrupting(self.step):
                results = self._results(record, is_saved)
        except PhaseStopped:
            self.lacks_evaluation = True
            if not is_saved:
                self._save_unlogged(record)
            self.progress.line(f"step {self.step}: the evaluation stops, and a resume repeats it")
            return
        record = record | results
        self.on_record(record)
        self.on_evaluation(record, is_saved)

    def _results(self, record: Record, is_saved: bool) -> dict[str, float]:
        stop_point()
        try:
            results = self.training.evaluate(self.state, "validation", self.config.evaluate_batches)
        except UserError, RunError, OSError:
            if not is_saved and count() == 1:
                self._save_unlogged(record)
            raise
        # Hooks bring their own examples. The run's scores must not pass for held-out ones.
        of_training = set() if self.training.data.has_held_out else set(results)
        self.on_results(results, is_saved)
        return {
            f"{'training' if name in of_training else 'validation'}_{name}": value
            for name, value in results.items()
        }

    def _save_unlogged(self, record: Record) -> None:
        """Saves the current step with its record, so that a resume repeats its evaluation."""
        with kept(record, self.folder):
            self.save(wait=True)

    def _diverged(self, step: int, metric: str, values: dict[str, float]) -> Diverged:
        """Returns an error that names step, layer, examples, the last checkpoint and the fix."""
        indexes = np.concatenate([*map(self.training.batches.indexes, self.batches_of(step))])
        report = self.folder.path / NOT_FINITE
        content = {"step": step, "examples": indexes.tolist()}
        found: dict[str, Any] = {}
        try:
            with self._phase("diagnosing"):
                self.on_divergence(step, found)
        finally:
            self._report_divergence(content | found | values)
        finding = f"{found['finding']}; " if found else ""
        examples = ", ".join(map(str, indexes[:8])) + (", ..." if len(indexes) > 8 else "")
        return Diverged(
            f"{metric.replace('_', ' ')} is {values[metric]} at step {step}, on the batch of "
            f"examples {examples} (all in {report}); {finding}{self._what_is_kept()}: lower "
            f"the learning rate or look at the examples, then {self.folder.how_to_continue()}"
        )


def end_at_failed_checks(loop: Steps) -> None:
    """Lets the loop raise Diverged if an algorithm excludes a client, a replica or a member whose
    examples fail a guard of the model. The metrics of such a step are finite."""
    engine = loop.training.engine
    batches: dict[int, Batch] = {}  # of the steps whose metrics are pending
    counts: list[float] = []  # of the excluded models, each time that their number has grown

    def keep(batch: Batch) -> None:
        batches[loop.step + 1] = batch

    def check(step: int, values: dict[str, float]) -> None:
        batch = batches.pop(step)
        excluded = sum(values.get(name, 0) for name in COUNTED)
        has_grown = excluded > max(counts[-1:], default=0)
        if not (has_grown and engine.single.built.traits.has_checks):  # the traits take a trace
            return
        # A simulation of failures excludes clients in every round, and each search compiles.
        is_searched = len(counts).bit_count() <= 1  # the 1st, 2nd, 3rd, 5th, 9th, ... time
        if is_searched and (complaint := Probe(engine).failed_check(loop.state, batch)):
            raise Diverged(
                f"step {step}: {complaint}; {loop._what_is_kept()}: correct the examples"
            )
        counts.append(excluded)

    loop.on_batch.append(keep)
    loop.on_metrics.insert(0, check)  # the algorithm's own error would not name the cause


def log_layers(loop: Steps, records: Sequence[Record], probe: Probe | None = None) -> None:
    """Adds the norms of layers and the noise scale to the logged steps that follow `records`."""
    engine = loop.training.engine
    log = LayerLog(probe or Probe(engine), records)
    costly_metrics = engine.single.jit(engine.costly_metrics)
    samples: list[Sample] = []  # of the last step, if it or the next one is logged
    measured, costly = dict[int, Any](), dict[int, Any]()

    def before(batch: Any) -> None:
        if is_recorded(loop.config, step := loop.step + 1):
            costly[step] = costly_metrics(loop.state, batch)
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
            found = log.metrics(measured.pop(step)) | as_floats(costly.pop(step))
            values |= {k: v for k, v in found.items() if math.isfinite(v)}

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
            shapes, single = training.engine.abstract_state, training.engine.single
            is_slow = on_process_0(lambda: seconds * (failed - 1 - (step or 0)) > REPEAT_SECONDS)
            if is_slow:
                stepper = f"research.Stepper({str(loop.folder.path)!r})"
                found["finding"] = f"{stepper} can repeat its steps, and then names the layer"
                if single.built.structure.is_model:  # our own models check nothing
                    return
            if step is None:
                step, state = 0, new_state()
            else:
                step, state = checkpoints.restore(
                    shapes, model=lambda: single.descriptions, first_state=new_state
                )
            probe = Probe(training.engine)
            if is_slow:  # a bad input fails a check with earlier weights too
                with closing(training.feed(failed - 1)) as feed:  # type: ignore[type-var]
                    found["finding"] = probe.failed_check(state, next(feed)) or found["finding"]
                return
            take_step = training.compile()
            with closing(training.feed(step)) as feed:  # type: ignore[type-var]
                for _ in range(step, failed - 1):
                    state, _ = jax.block_until_ready(take_step(state, next(feed)))
                batch = next(feed)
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
        has_file = is_first() and exists(self._path)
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
        loss = metrics.get("loss", 0.0)  # an empty sample has none
        is_whole = not (math.isfinite(loss) and math.isfinite(metrics["gradient_norm"]))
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
