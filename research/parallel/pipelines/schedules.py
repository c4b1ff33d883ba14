"""Pipeline schedules as tables: which stage works on which microbatch at which tick.

A schedule has a table [ticks, stages] for each pass. An entry is a *unit*, the work of one stage on
one microbatch in one round, or -1 if the stage is idle. `executor` runs these tables, and the
bubble is computed from them. `orders` has the schedules of the papers, from which they are made.

Three tables are *in lockstep*: all stages run the same pass at the same time, and an idle stage
computes on dummy data. They serve where a stage cannot skip work safely. For S stages, M
microbatches and R rounds, their bubble is (S - 1) / (R·M + S - 1).

gpipe          All microbatches forward, then all backward.
interleaved    The same in R rounds.
1f1b           A tick has a forward and a backward unit. A microbatch returns to the first stage
               after 2·S - 1 ticks, so a stage saves as many, where the paper's order saves S.
"""

from collections.abc import Iterator
from dataclasses import dataclass, field, replace
from functools import cached_property, partial
from itertools import groupby
from typing import TYPE_CHECKING, Literal, NamedTuple, Self

import numpy as np

from research.base.configuration import PositiveInt
from research.base.meanings import PLACEMENT, declare
from research.base.spelling import setting
from research.errors import UserError
from research.parallel.pipelines import orders
from research.parallel.pipelines.orders import Order

if TYPE_CHECKING:  # `research.plots` draws schedules without importing JAX
    import jax

IDLE = -1
BACKWARD_TIME = 2
"""Duration of a backward unit, in forward units: it computes gradients of inputs and weights."""

PassKind = Literal["forward", "backward", "weights"]


@dataclass(frozen=True)
class Schedule:
    """The work of every stage at every tick."""

    name: str
    stages: int
    microbatches: int
    rounds: int
    """Number of times that a microbatch passes through all stages."""
    forward: np.ndarray
    """[ticks, stages] unit that a stage runs forward, or IDLE"""
    backward: np.ndarray
    """[ticks, stages] unit that a stage runs backward in the same tick, or IDLE"""
    recomputes: bool = False
    """Whether a backward unit first runs its forward unit again."""
    weights: np.ndarray | None = None
    """[ticks, stages] unit of W, or IDLE (None: a backward unit computes all gradients)"""
    placement: np.ndarray | None = None
    """The `chunks` (None: in each round, they follow the order of the stages)."""
    skips_idle: bool = False
    """Whether each stage runs only its own units. Otherwise the tables are in lockstep."""
    has_slow_backward: bool = False
    """Whether B recomputes the forward pass, and so takes as long as F and W together."""
    stored: np.ndarray | None = None
    """[rounds, stages] chunk whose weights a stage stores (None: they follow the stages)"""

    @property
    def units(self) -> int:
        """Number of forward units of one stage."""
        return self.rounds * self.microbatches

    def microbatch[Units: (int, np.ndarray, "jax.Array")](self, unit: Units) -> Units:
        """Returns the microbatch of `unit`, also for NumPy and JAX arrays.

        Microbatches form groups, with one microbatch per stage. A group finishes all its rounds
        before the next group begins.
        """
        group = unit // (self.rounds * self.stages)
        return group * self.stages + unit % self.stages

    def round[Units: (int, np.ndarray, "jax.Array")](self, unit: Units) -> Units:
        """Returns the round of `unit`."""
        return unit // self.stages % self.rounds

    @cached_property
    def chunks(self) -> np.ndarray:
        """[rounds, stages] chunk of the layers that a stage runs in a round"""
        in_order = np.arange(self.rounds * self.stages).reshape(self.rounds, self.stages)
        return in_order if self.placement is None else self.placement

    @property
    def homes(self) -> np.ndarray:
        """[rounds, stages] stage that stores the chunk that a stage runs"""
        places = self.chunks % self.stages
        return (
            places if self.stored is None else np.take_along_axis(self.stored.argsort(), places, 1)
        )

    @property
    def owners(self) -> np.ndarray:
        """[rounds · stages] stage that runs each chunk"""
        return self.chunks.argsort(axis=1).reshape(-1)

    @property
    def max_saved(self) -> int:
        """Largest number of microbatches whose inputs a stage saves for the backward pass."""
        started = np.cumsum(self.forward != IDLE, axis=0)
        if self.weights is not None:  # W is the first pass of a tick
            return int((started - np.cumsum(self.weights != IDLE, axis=0)).max())
        finished = np.cumsum(self.backward != IDLE, axis=0)
        finished_before = np.vstack([np.zeros((1, self.stages), int), finished[:-1]])
        return int((started - finished_before).max())

    @property
    def slots(self) -> Iterator["Slot"]:
        """The sequence of work. A tick lasts as long as its slowest stage."""
        tables: dict[PassKind, np.ndarray] = {"forward": self.forward, "backward": self.backward}
        times = {"forward": 1, "backward": BACKWARD_TIME}
        if self.weights is not None:
            tables = {"weights": self.weights, "backward": self.backward, "forward": self.forward}
            times = {"backward": 1 + self.has_slow_backward}
        end = 0
        for tick in range(len(self.forward)):
            rows = {
                kind: units[tick] for kind, units in tables.items() if units[tick].max() != IDLE
            }
            free = np.full(self.stages, end)  # the time from which each stage is free
            for kind, units in rows.items():
                runs = (units != IDLE) | (not self.skips_idle)
                yield (slot := Slot(kind, units, int(free[runs].max()), times.get(kind, 1)))
                free[runs] = slot.start + slot.time
            end = free.max()

    @property
    def duration(self) -> int:
        """Time of a step, in forward units."""
        return max(slot.start + slot.time for slot in self.slots)

    @property
    def bubble(self) -> float:
        """Idle share of the stages' time, in [0, 1), with the durations of the `slots`."""
        busy = sum(slot.time * int((slot.units != IDLE).sum()) for slot in self.slots)
        return 1 - busy / (self.duration * self.stages)

    def text(self) -> str:
        """Returns the timeline as text, with one line per stage.

        `F3`, `B3` and `W3` are the passes of microbatch 3. With several rounds, a letter follows.
        """
        lines = []
        columns = [[*slots] for _, slots in groupby(self.slots, lambda slot: slot.start)]
        width = 2 + len(str(self.microbatches - 1)) + (self.rounds > 1)
        for stage in range(self.stages):
            cells = [min(self.label(slot, stage) for slot in each).rjust(width) for each in columns]
            lines.append(f"stage {stage} |" + "".join(cells))
        return "\n".join(lines)

    def label(self, slot: "Slot", stage: int) -> str:
        """Returns the work of `stage` in `slot`: `F3`, `B3b` (round 1), or `·` if idle."""
        unit = int(slot.units[stage])
        if unit == IDLE:
            return "·"
        letter = chr(ord("a") + self.round(unit)) if self.rounds > 1 else ""
        return f"{slot.kind[0].upper()}{self.microbatch(unit)}{letter}"


class Slot(NamedTuple):
    """One part of a tick: the units of one pass."""

    kind: PassKind
    units: np.ndarray  # [stages] unit or IDLE
    start: int
    time: int  # both in forward units


IN_LOCKSTEP = ("gpipe", "interleaved", "1f1b")


@dataclass(frozen=True)
class PipelineConfig:
    """Schedule of the microbatches in a pipeline, if --mesh.stage is more than 1."""

    schedule: Literal["gpipe", "interleaved", "1f1b", "zb-h1", "zb-v"] | Order = field(
        default="1f1b", metadata=declare(PLACEMENT)
    )
    """Order of the passes. gpipe: all forward, then all backward. 1f1b: alternates them, with the
    least memory. interleaved: several rounds, with less idle time. zb-h1 and zb-v: the gradients of
    the weights fill the idle time. FILE.py:NAME selects a function of your own."""

    rounds: PositiveInt = field(default=2, metadata=declare(PLACEMENT))
    """Number of times that a microbatch passes through all stages (interleaved only)."""

    blocks: str | None = field(default=None, metadata=declare(PLACEMENT))
    """Path of the repeated blocks in a model of your own, such as `encoder.layers`: a list, an
    `nnx.Sequential`, a `Blocks`, the stacked module of a scan, or `Block` for Linen's `Block_0`,
    `Block_1` and so on. `layers[1:]` names a part of a list, and `*` cuts the program into unequal
    pieces (None: the list that gives the busiest stage the least work, unless pieces are far
    better)."""

    recompute: bool = field(default=False, metadata=declare(PLACEMENT))
    """Save only the input of a stage, and run its layers forward again before the backward pass.
    This needs the least memory, and a third more FLOPs."""

    skip_idle: bool | None = field(default=None, metadata=declare(PLACEMENT))
    """Whether each stage runs its own passes, and an idle one computes nothing. Otherwise all
    stages run the same pass, in lockstep (None: on CPUs, and for schedules that need it)."""

    @property
    def name(self) -> str:
        """The name of the schedule."""
        own = getattr(self.schedule, "__name__", "of your own")
        return self.schedule if isinstance(self.schedule, str) else own

    def on(self, platform: str) -> Self:
        """Returns these settings with a value for `skip_idle` on a platform, such as `gpu`."""
        usual = platform == "cpu" or self.schedule not in IN_LOCKSTEP
        return replace(self, skip_idle=usual) if self.skip_idle is None else self

    def rounds_of(self, stages: int, microbatches: int | None = None) -> int:
        """Returns the number of chunks of layers on each of the `stages`."""
        if stages == 1:
            return 1
        if isinstance(self.schedule, str):
            return {"interleaved": self.rounds, "zb-v": 2}.get(self.schedule, 1)
        return self.build(stages, microbatches or 2 * stages).rounds

    def build(self, stages: int, microbatches: int, remat: bool = False) -> Schedule:
        """Returns the schedule for these numbers of `stages` and `microbatches`, as accelerators
        run it. `remat` says that the layers recompute their matmuls in the backward pass.

        Raises UserError if there are fewer microbatches than stages, or if the order is not valid.
        For interleaved, their number must also be a multiple of the stages.
        """
        if microbatches < stages:
            are = "microbatches are" if microbatches > 1 else "microbatch is"
            raise UserError(
                f"{microbatches} {are} fewer than the {stages} stages: use "
                f"{setting('optimizer.microbatches', stages)} or more, or "
                f"{setting('mesh.stage', max(microbatches, 1))}"
            )
        rounds = self.rounds_of(stages) if self.schedule == "interleaved" else 1
        if self.schedule == "interleaved" and microbatches % stages:
            below = microbatches - microbatches % stages
            raise UserError(
                f"{setting('pipeline.schedule', 'interleaved')} needs a multiple of {stages} "
                f"microbatches, the number of stages, but there are {microbatches}: use "
                f"{setting('optimizer.microbatches', below)} or {below + stages}, or "
                f"{setting('pipeline.schedule', 'gpipe')}"
            )
        if self.on("gpu").skip_idle:
            order = (
                orders.ORDERS[self.schedule] if isinstance(self.schedule, str) else self.schedule
            )
            if self.schedule == "interleaved":
                order = partial(orders.interleaved, rounds=rounds)
            schedule = from_order(order, self.name, stages, microbatches, remat or self.recompute)
        elif self.schedule in IN_LOCKSTEP:
            schedule = in_lockstep(self.name, stages, microbatches, rounds)
        else:
            raise UserError(
                f"the stages of the schedule {self.name} run different passes at the same time: "
                f"leave out {setting('pipeline.skip_idle', False)}, or use "
                f"{setting('pipeline.schedule', '1f1b')}"
            )
        return replace(schedule, recomputes=self.recompute)

    def chunks(self, stages: int, microbatches: int) -> np.ndarray:
        """Returns the `chunks` of the schedule. Raises the errors of `build`."""
        return self.build(stages, microbatches).chunks

    def forward(self, stages: int, microbatches: int) -> Schedule:
        """Returns a schedule without a backward pass, with the layers divided as in `build`."""
        both = in_lockstep("gpipe", stages, microbatches, self.build(stages, microbatches).rounds)
        ticks = len(both.forward) // 2
        return replace(both, forward=both.forward[:ticks], backward=both.backward[:ticks])


def from_order(
    order: Order, name: str, stages: int, microbatches: int, has_slow_backward: bool = False
) -> Schedule:
    """Returns the schedule in which each stage follows `order`, and waits only if it has to."""
    actions = orders.actions_of(order, name, stages, microbatches)
    chunks = np.array([sorted({each.chunk for each in own}) for own in actions]).T
    ticks, rounds = [*orders.ticks_of(actions, name, has_slow_backward)], len(chunks)
    tables = {kind: np.full((len(ticks), stages), IDLE, np.int32) for kind in "FBW"}
    for tick, work in enumerate(ticks):
        for stage, (kind, m, chunk) in work:
            unit = (m // stages * rounds + chunk // stages) * stages + m % stages
            tables[kind][tick, stage] = unit
    weights = tables["W"] if tables["W"].max() != IDLE else None
    schedule = Schedule(name, stages, microbatches, rounds, tables["F"], tables["B"])
    schedule = replace(schedule, weights=weights, placement=chunks, skips_idle=True)
    return replace(schedule, has_slow_backward=has_slow_backward)


def in_lockstep(name: str, stages: int, microbatches: int, rounds: int) -> Schedule:
    """Returns the table in lockstep that is nearest to the schedule with this `name`."""
    if rounds > 1 or name == "interleaved":
        return _forward_then_backward("interleaved", stages, microbatches, rounds)
    if name == "gpipe":
        return _forward_then_backward(name, stages, microbatches, rounds)
    return one_forward_one_backward(stages, microbatches)


def one_forward_one_backward(stages: int, microbatches: int) -> Schedule:
    """Returns the schedule 1F1B.

    Stage s runs microbatch m forward in tick m + s, and backward in tick m + 2·(S - 1) - s.
    """
    ticks = np.arange(microbatches + 2 * (stages - 1))[:, None]
    stage = np.arange(stages)
    return Schedule(
        "1f1b",
        stages,
        microbatches,
        1,
        _units(ticks - stage, microbatches),
        _units(ticks - 2 * (stages - 1) + stage, microbatches),
    )


def _forward_then_backward(name: str, stages: int, microbatches: int, rounds: int) -> Schedule:
    """Returns the schedule with all units forward, then all backward in reverse order."""
    absent = -microbatches % stages  # in the last group
    units = rounds * (microbatches + absent) - absent
    ticks = np.arange(units + stages - 1)[:, None]
    forward = _units(ticks - np.arange(stages), units)
    forward[forward // (rounds * stages) * stages + forward % stages >= microbatches] = IDLE
    idle = np.full_like(forward, IDLE)
    return Schedule(
        name,
        stages,
        microbatches,
        rounds,
        np.concatenate([forward, idle]),
        np.concatenate([idle, forward[::-1]]),
    )


def _units(numbers: np.ndarray, count: int) -> np.ndarray:
    """Returns `numbers` as units, and IDLE for all that are not in [0, count)."""
    return np.where((numbers >= 0) & (numbers < count), numbers, IDLE).astype(np.int32)
