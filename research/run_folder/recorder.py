"""Reads, checks and logs the metrics of steps, no matter who takes these steps.

The device always has work: the metrics of a step are read while later steps run. Before a save, the
metrics of all steps so far are read. So a loss that is not finite is reported with its own step,
before the save finds the broken state.
"""

import math
import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from typing import NamedTuple

import jax
import numpy as np
from jax.typing import ArrayLike

from research.base import Tree
from research.base.piecewise import Piecewise
from research.base.run_config import RunConfig
from research.errors import Diverged
from research.hosts.group import failures
from research.hosts.group.processes import count
from research.hosts.launcher.supervision import report_step
from research.hosts.system.network import widen_send_buffers
from research.run_folder.progress import ProgressReport
from research.run_folder.storage.logs.metrics import Record
from research.run_folder.tally import Tally

IN_FLIGHT = 2
"""Number of steps that run before the loop reads their metrics. More steps hide more work of the
host, but delay the reaction to an error."""

FINITE_METRICS = ("loss", "gradient_norm", "parameter_norm")
"""Metrics that end a run at once if they are not finite. The error names the first such one: a loss
that is not finite also makes the norms infinite."""

State = Tree


class Hooks[**P](list[Callable[P, object]]):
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


class Dispatched(NamedTuple):
    """A step whose metrics are not read yet."""

    step: int
    metrics: Mapping[str, ArrayLike]
    time: float

    def is_ready(self) -> bool:
        """Returns whether the devices have finished the step."""
        return all(each.is_ready() for each in self.metrics.values() if hasattr(each, "is_ready"))


class Recorder:
    """Follows `state` from `step` to `end`, checks the metrics, and calls its hooks on the way."""

    in_flight = IN_FLIGHT

    def __init__(self, config: RunConfig):
        self.config = config
        self.state: State = None
        self.step = 0
        self.end = config.steps
        self.progress = ProgressReport(0, self.end, "", quiet=True)
        self.before_step: Hooks[[]] = Hooks()
        """The next step is about to begin."""
        self.on_batch: Hooks[Tree] = Hooks()
        """The next step has its batch, and the state is still the old one."""
        self.on_step: Hooks[Agenda] = Hooks()
        """A step is dispatched. Hooks can change its agenda."""
        self.on_metrics: Hooks[int, dict[str, float]] = Hooks()
        """The metrics of a step have arrived, up to `IN_FLIGHT` steps later. Hooks can change
        them."""
        self.on_record: Hooks[Record] = Hooks()
        """A step is logged."""
        self.lacks_evaluation = False
        """Whether a signal has ended the evaluation of this step. No step may follow it."""
        self.waited_seconds = 0.0
        """The time for which the loop has waited for the metrics of its devices."""
        self.tally = Tally()

    def _start_recording(self, logger: "MetricsLogger") -> None:
        self._logger = logger
        self._start = self.step
        self._pending: deque[Dispatched] = deque()
        self._waited_until = -math.inf

    def record_step(self, metrics: Mapping[str, ArrayLike]) -> bool:
        """Does all that is due after the current step, and returns whether it was the last one."""
        self._pending.append(Dispatched(self.step, metrics, time.perf_counter()))
        failures.check()
        agenda = self._plan_step()
        uses_state = agenda.evaluates or agenda.saves or agenda.tasks
        record = self._read_pending(0 if uses_state else self.in_flight, agenda.evaluates)
        self._carry_out(agenda, record)
        return agenda.stops or self.lacks_evaluation or self.step >= self.end

    def _plan_step(self) -> Agenda:
        agenda = self._agenda()
        self.on_step(agenda)
        return agenda

    def batches_of(self, step: int) -> Sequence[int]:
        """Returns the numbers of the batches that have led to `step`. A push can have several."""
        return [step - 1]

    def is_due(self, every: int) -> bool:
        """Returns whether the current step is the last one, or a multiple of `every` (0: never)."""
        return self.step >= self.end or (every > 0 and self._has_passed(self.step, every))

    def _before(self, step: int) -> int:
        return step - len(self.batches_of(step))

    def _has_passed(self, step: int, every: int) -> bool:
        return step // every > self._before(step) // every

    def _is_logged(self, step: int) -> bool:
        return self._before(step) == 0 or self._has_passed(step, self.config.log_every)

    def logs_next_step(self) -> bool:
        """Returns whether the next step is logged, whatever its metrics will be."""
        return self._is_logged(self.step + 1)

    def _read_pending(self, left: int, evaluates: bool = False) -> Record:
        """Logs all but `left` steps. If it `evaluates`, it returns the newest record instead."""
        while len(self._pending) > left:
            dispatched = self._pending.popleft()
            if evaluates and dispatched.step == self.step:
                return self._read(dispatched, is_evaluated=True)
            if record := self._read(dispatched, is_evaluated=False):
                self.on_record(record)
        return {}

    def _read(self, dispatched: Dispatched, is_evaluated: bool) -> Record:
        """Waits for the metrics of a step, and checks them. Returns its record, if it is logged."""
        step = dispatched.step
        waits_since = None if dispatched.is_ready() else time.perf_counter()
        values = self._numbers_of(dispatched.metrics)
        if waits_since is not None:
            self._waited_until = time.perf_counter()
            self.waited_seconds += self._waited_until - waits_since
        self.on_metrics(step, values)
        if metric := first_not_finite(values):
            raise self._diverged(step, metric, values)
        self.progress.advance(step)
        report_step(step)
        is_logged = is_evaluated or self._is_logged(step)
        if count() > 1 and (is_logged or self._before(step) == self._start):
            widen_send_buffers()
        if not is_logged:
            self.tally.add(values, self._tallied(dispatched.metrics))
            return {}
        values |= self.tally.summary(values)
        # A host that never waits is the slower side, and may find several steps ready at once.
        # Only the times of their dispatch then tell their speed.
        ended = dispatched.time if dispatched.time > self._waited_until else None
        return self._logger.measure(step, values | self._step_times(step), ended)

    def _agenda(self) -> Agenda:
        return Agenda(evaluates=False, saves=False, stops=False, tasks=Hooks())

    def _carry_out(self, agenda: Agenda, record: Record) -> None:
        agenda.tasks()

    def _numbers_of(self, metrics: Mapping[str, ArrayLike]) -> dict[str, float]:
        return as_floats(metrics)

    def _tallied(self, metrics: Mapping[str, ArrayLike]) -> Iterable[str]:
        """Returns the names of the metrics whose mean and extremes are logged."""
        return "loss", "gradient_norm"

    def _step_times(self, step: int) -> dict[str, float]:
        return {}

    def _what_is_kept(self) -> str:
        raise NotImplementedError

    def _diverged(self, step: int, metric: str, values: dict[str, float]) -> Diverged:
        raise NotImplementedError


def as_floats(metrics: Mapping[str, ArrayLike]) -> dict[str, float]:
    """Returns the metrics on the host, in the order of their names."""
    if jax.default_backend() != "cpu":  # a CPU has nothing to copy, and small steps notice the call
        metrics = jax.device_get(metrics)
    return {name: float(np.asarray(metrics[name])) for name in sorted(metrics)}


def first_not_finite(values: dict[str, float]) -> str | None:
    """Returns the name of the first of `FINITE_METRICS` in `values` that is not finite."""
    return next((name for name in FINITE_METRICS if not math.isfinite(values.get(name, 0))), None)


class MetricsLogger:
    """Adds time and speed to the metrics of logged steps."""

    def __init__(self, unit: str, per_step: int | Piecewise[int], start: int, seconds: float):
        """`per_step` is the number of tokens or examples in a step. The run has already had `start`
        steps, which took `seconds`."""
        self._unit = unit
        self._per_step = Piecewise.of(per_step)
        self._step = start
        self._seconds_before = seconds
        self._began = self._mark = time.perf_counter()
        self._pauses = 0.0

    def count_from(self, began: float) -> None:
        """Counts the time since an earlier reading of `time.perf_counter`."""
        self._began = self._mark = began

    def measure(self, step: int, values: dict[str, float], ended: float | None = None) -> Record:
        """Returns the record of `step`: its metrics, the run's total seconds, and the speed since
        the last record, without evaluations. The step may have `ended` before now."""
        now = time.perf_counter()
        if ended is None or ended <= self._mark + self._pauses:
            ended = now
        busy = max(ended - self._mark - self._pauses, 1e-9)
        rate = (self._per_step.before(step) - self._per_step.before(self._step)) / busy
        self._step = step
        self._mark = ended
        self._pauses = 0.0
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
