"""Computes the buffer slots and the messages that a schedule needs at run time.

Beside the layers' F, B and W, a microbatch has three passes at the ends of the model:

    embed → forward → ... → forward → loss → backward → ... → backward → embed_back

Each pass reads one *value* of the activations' shape, and writes the next. A value waits in a slot
of the stage that reads it. The residuals of a pass wait in slots of their own. The schedule is
played here once, in NumPy, so every buffer gets as many slots as its fullest stage needs.
"""

from collections import defaultdict
from collections.abc import Hashable, Iterator, Mapping
from itertools import count, groupby, product
from typing import Any, NamedTuple

import numpy as np

from research.parallel.pipelines.schedules import IDLE, Schedule

UNUSED = 0
"""Slot for the values that nobody reads."""
EXAMPLE = 1
"""Slot for the input of an idle stage in lockstep. That is an embedded microbatch, because at zeros
a layer's gradient may be infinite."""


class Task(NamedTuple):
    """One pass of one stage in one tick. Its fields are numbers here, and arrays at run time."""

    is_busy: Any = False
    microbatch: Any = 0
    round: Any = 0
    source: Any = EXAMPLE  # slot of the value that it reads
    target: Any = UNUSED  # slot of the value that it writes, unless it sends it
    saved: Any = 0  # slot of the forward pass's residuals
    kept: Any = 0  # slot of what B leaves for W


class Route(NamedTuple):
    """All messages with the results of one pass that go the same number of stages ahead."""

    sender: str
    shift: int


class _Value(NamedTuple):
    """An activation or its gradient, named by the pass that reads it."""

    reader: str
    microbatch: int
    chunk: int


class _Message(NamedTuple):
    """A value on its way to another stage."""

    route: Route
    receiver: int
    value: _Value


class _Slots:
    """The slots of one buffer, on all stages. Those before `first` are reserved."""

    def __init__(self, first: int = 0):
        self._first = first
        self._slot_of: dict[int, dict[Hashable, int]] = defaultdict(dict)  # by stage and content
        self.size = first
        """Number of slots that the fullest stage has needed."""

    def first_free(self, stage: int) -> int:
        """Returns a slot that the `stage` may write. The buffer grows if it has none."""
        used = set(self._slot_of[stage].values())
        slot = next(slot for slot in count(self._first) if slot not in used)
        self.size = max(self.size, slot + 1)
        return slot

    def take(self, stage: int, content: Hashable) -> int:
        """Reserves a slot for some `content`, and returns it."""
        return self._slot_of[stage].setdefault(content, self.first_free(stage))

    def find(self, stage: int, content: Hashable) -> int:
        """Returns the slot of some `content`, which stays there."""
        return self._slot_of[stage][content]

    def release(self, stage: int, content: Hashable) -> int:
        """Returns the slot of some `content`, and frees it."""
        return self._slot_of[stage].pop(content)


class Ticks:
    """The tables that the executor runs for a `schedule`."""

    def __init__(self, schedule: Schedule):
        self.schedule = schedule
        self.units = _units_of_passes(schedule)
        """[ticks, stages] for each pass that occurs, in their order within a tick."""
        shape = (*self.units["forward"].shape, len(Task._fields))
        self.tasks = {name: np.full(shape, Task(), np.int32) for name in self.units}
        """[ticks, stages, fields of a `Task`] for each pass."""
        self.arrivals: dict[Route, np.ndarray] = {}
        """[ticks, stages] slot in which a stage stores what it receives."""
        self._slots = defaultdict(_Slots, values=_Slots(EXAMPLE + 1))
        self._round_in_slot_0 = [0] * schedule.stages
        for ticks, names in self.phases():
            for tick in ticks:
                self._play(tick, names)
        self.sizes = {name: slots.size for name, slots in self._slots.items()}
        """Number of slots of the `values`, and of the residuals of each pass."""

    def phases(self) -> Iterator[tuple[range, list[str]]]:
        """Yields the ticks of each loop of the program, and the passes in it."""
        occurs = {name: (units != IDLE).any(axis=1) for name, units in self.units.items()}
        # In lockstep, every tick pays for all passes of its loop. So a loop ends where a costly
        # pass begins or ends. Stages that skip idle passes need only one loop.
        costly = []
        if not self.schedule.skips_idle:
            costly = [name for name in ("forward", "loss", "backward") if name in occurs]
        all_ticks = range(len(occurs["forward"]))
        for _, group in groupby(all_ticks, lambda tick: [occurs[name][tick] for name in costly]):
            ticks = list(group)
            names = [name for name in occurs if occurs[name][ticks].any()]
            yield range(ticks[0], ticks[-1] + 1), names

    def runs(self, name: str) -> float:
        """Returns how often a stage computes a pass, on average."""
        return float(self.runs_by_stage(name).mean())

    def runs_by_stage(self, name: str) -> np.ndarray:
        """Returns how often each stage computes a pass, [stages]."""
        if self.schedule.skips_idle:
            return (self.units[name] != IDLE).sum(axis=0)
        runs = sum(len(ticks) for ticks, names in self.phases() if name in names)
        return np.full(self.schedule.stages, runs)

    def receivers(self, route: Route, ticks: range) -> np.ndarray:
        """Returns which stages get a message in each of the `ticks` of a loop, [ticks, stages]. In
        lockstep, all its ticks have the same messages."""
        receives = self.arrivals[route] != UNUSED
        if self.schedule.skips_idle:
            return receives[ticks]
        is_used_in_loop = receives[ticks].any()
        return np.tile(receives.any(axis=0) & is_used_in_loop, (len(ticks), 1))

    def messages(self) -> np.ndarray:
        """Returns the number of senders in each exchange of a step."""
        loops = [ticks for ticks, _ in self.phases()]
        tables = [self.receivers(route, ticks) for route in self.arrivals for ticks in loops]
        senders = np.concatenate(tables).sum(axis=1)
        return senders[senders > 0]

    def bubble(self, totals: Mapping[str, float], shares_loss: bool = True) -> float:
        """Returns the idle share of the time, if each tick lasts as long as its slowest stage.

        `totals` has the time or the FLOPs that an average stage spends on each pass in a step.
        """
        elapsed = np.zeros(self.units["forward"].shape)  # [ticks, stages]
        useful = 0.0
        for name, units in self.units.items():
            is_busy = units != IDLE
            runs = self.runs(name)
            if name == "loss" and shares_loss:
                is_busy = is_busy | is_busy.any(axis=1, keepdims=True)
                runs = self.schedule.microbatches
                # The slowest stage delays all others.
                elapsed = np.where(is_busy, elapsed.max(axis=1, keepdims=True), elapsed)
            times = np.where(is_busy, totals.get(name, 0.0), 0.0) / runs
            useful += times.sum() / self.schedule.stages
            elapsed = elapsed + times
        whole = elapsed.max(axis=1).sum() if self.schedule.skips_idle else sum(totals.values())
        return float(1 - useful / whole) if whole else self.schedule.bubble

    def _play(self, tick: int, names: list[str]) -> None:
        """Fills one row of the tables. Messages arrive after all passes."""
        messages: list[_Message] = []
        for name, stage in product(names, range(self.schedule.stages)):
            task = self._task(name, stage, int(self.units[name][tick, stage]))
            if task.is_busy and name != "weights":  # W reads and writes no value
                task = self._with_values(task, name, stage, messages)
            self.tasks[name][tick, stage] = task
        for route, receiver, value in messages:
            if route not in self.arrivals:
                self.arrivals[route] = np.full_like(self.units["forward"], UNUSED)
            self.arrivals[route][tick, receiver] = self._slots["values"].take(receiver, value)

    def _with_values(self, task: Task, name: str, stage: int, messages: list[_Message]) -> Task:
        """Returns a `task` with the slots of its values. A result for another stage gets no slot
        yet, and is appended to the `messages`."""
        slots = self._slots["values"]
        owners = self.schedule.owners
        source = _Value(name, task.microbatch, int(self.schedule.chunks[task.round, stage]))
        if name != "embed":
            task = task._replace(source=slots.release(stage, source))
        result = _next_value(source, last_chunk=len(owners) - 1)
        if result is None or result.reader not in self.units:  # evaluation ends with the loss
            return task
        receiver = int(owners[result.chunk])
        if receiver == stage:
            return task._replace(target=slots.take(stage, result))
        route = Route(name, shift=(receiver - stage) % self.schedule.stages)
        messages.append(_Message(route, receiver, result))
        return task

    def _task(self, name: str, stage: int, unit: int) -> Task:
        """Returns a task with the slots of its residuals. In lockstep, an idle stage writes a free
        slot, and reads slot 0, which its first tick has filled."""
        schedule = self.schedule
        kept = self._slots["backward"]
        saved = self._slots["embed" if name in ("embed", "embed_back") else "forward"]
        is_idle = unit == IDLE
        task = Task()
        if not is_idle:
            task = Task(True, schedule.microbatch(unit), schedule.round(unit))
        if name == "loss" or (is_idle and schedule.skips_idle):
            return task

        if name in ("embed", "forward"):
            slot = saved.first_free(stage) if is_idle else saved.take(stage, unit)
            if name == "forward" and slot == 0:
                self._round_in_slot_0[stage] = task.round
            return task._replace(saved=slot)
        if is_idle:  # its weights must fit the residuals in slot 0
            return Task(round=self._round_in_slot_0[stage])
        if name == "backward" and "weights" in self.units:  # W still needs the residuals
            return task._replace(saved=saved.find(stage, unit), kept=kept.take(stage, unit))
        if name == "weights":
            return task._replace(saved=saved.release(stage, unit), kept=kept.release(stage, unit))
        return task._replace(saved=saved.release(stage, unit))


def _next_value(value: _Value, last_chunk: int) -> _Value | None:
    """Returns what the pass that reads a `value` writes."""
    if value.reader == "embed":
        return value._replace(reader="forward")
    if value.reader == "forward":
        if value.chunk == last_chunk:
            return value._replace(reader="loss")
        return value._replace(chunk=value.chunk + 1)
    if value.reader == "loss":
        return value._replace(reader="backward")
    if value.reader == "backward":
        if value.chunk == 0:
            return value._replace(reader="embed_back")
        return value._replace(chunk=value.chunk - 1)
    return None


def _units_of_passes(schedule: Schedule) -> dict[str, np.ndarray]:
    """Returns the table [ticks, stages] of each pass that occurs, in their order within a tick."""

    def of_chunk(units: np.ndarray, chunk: int) -> np.ndarray:
        chunks = schedule.chunks[schedule.round(units), np.arange(schedule.stages)]
        return np.where(chunks == chunk, units, IDLE)

    units = {
        "embed": of_chunk(schedule.forward, 0),
        "forward": schedule.forward,
        "loss": of_chunk(schedule.forward, schedule.chunks.max()),
        "backward": schedule.backward,
        "embed_back": of_chunk(schedule.backward, 0),
    }
    if schedule.weights is not None:
        if schedule.has_slow_backward:  # W shares a tick with an F, and frees the slot for it
            units = {"weights": schedule.weights} | units
        else:
            units["weights"] = schedule.weights
        units["loss"] = units.pop("loss")  # all stages meet for the loss, so it ends the tick
    units = {name: table for name, table in units.items() if (table != IDLE).any()}
    have_both = (schedule.forward != IDLE).any(axis=1) & (schedule.backward != IDLE).any(axis=1)
    if schedule.skips_idle or have_both.any():
        return units
    return _one_pass_after_another(units)


def _one_pass_after_another(units: dict[str, np.ndarray]) -> dict[str, np.ndarray]:
    """Gives every pass ticks of its own, which is possible if F and B never meet. In lockstep, the
    ends of the model then run in no idle tick."""
    busy_rows = {name: table[(table != IDLE).any(axis=1)] for name, table in units.items()}
    tables = {}
    for name in units:
        blocks = [np.where(other == name, rows, IDLE) for other, rows in busy_rows.items()]
        tables[name] = np.concatenate(blocks)
    return tables
