"""The results of `research plan`: plans with their memory and time, and the length of a run.

`parallel/library/choice/` ranks the plans. The figures here are those of its formulas, or of the
programs that XLA has compiled for the best plans.
"""

import math
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field
from typing import Any

from research.cost.goodput import METHODS, Assumptions, goodput
from research.cost.inspect_program import Memory
from research.errors import UserError
from research.parallel.compiling.step_time import StepTime
from research.parallel.library.choice.plans import Plan as ChosenPlan
from research.parallel.library.choice.ranking import Work
from research.parallel.spmd.mesh import AXES


@dataclass(frozen=True)
class PlannedMemory:
    """Bytes on one device."""

    parameters: float
    gradients: float
    optimizer: float
    activations: float

    @property
    def total(self) -> float:
        return self.parameters + self.gradients + self.optimizer + self.activations


@dataclass(frozen=True)
class PlannedTime:
    """Seconds of a step, by what limits them."""

    matmuls: float
    memory: float
    communication: float  # waiting for messages, and slower work beside them
    idle: float  # while other pipeline stages work

    @property
    def total(self) -> float:
        return self.matmuls + self.memory + self.communication + self.idle

    @property
    def limit(self) -> str:
        """Name of the part that takes longest."""
        parts = {
            "matmuls": self.matmuls,
            "memory": self.memory,
            "network": self.communication,
            "idle stages": self.idle,
        }
        return max(parts, key=parts.__getitem__)


@dataclass(frozen=True)
class Plan:
    """A plan with its estimated cost."""

    plan: ChosenPlan  # of one replica
    memory: PlannedMemory
    time: PlannedTime
    lower_bound: float  # of the time, with the best rates
    counts: Work
    tokens_per_second: float  # of all devices
    utilization: float  # model FLOPs per second and device, relative to the peak
    options: str  # of `research train`

    @property
    def remat(self) -> str:
        return self.plan.remat or "none"

    @property
    def zero(self) -> int:
        return self.plan.zero

    def to_json(self) -> dict[str, Any]:
        """Returns the plan in a form for the json module."""
        return {
            "mesh": {axis: getattr(self.plan, axis) for axis in AXES if axis != "replica"},
            "microbatches": self.plan.microbatches,
            "remat": self.remat,
            "zero": self.zero,
            "options": self.options,
            "memory": vars(self.memory) | {"total": self.memory.total},
            "time": vars(self.time) | {"total": self.time.total, "limit": self.time.limit},
            "lower_bound": self.lower_bound,
            "counts": self.counts._asdict(),
            "tokens_per_second": self.tokens_per_second,
            "tokens_per_second_and_device": self.tokens_per_second / self.plan.devices,
            "utilization": self.utilization,
        }


def simplest_of_fastest(plans: Sequence[Plan]) -> Plan:
    """Returns the plan with the fewest mesh axes among those within 1 % of the shortest time."""
    shortest = min(plan.time.total for plan in plans)
    fastest = (plan for plan in plans if plan.time.total <= 1.01 * shortest)
    return min(fastest, key=lambda figures: (len(figures.plan.mesh), figures.time.total))


def compiled_figures(
    memory: Memory, time: StepTime, idle: float
) -> tuple[PlannedMemory, PlannedTime, float]:
    """Returns a program's memory, time and lower bound. Idle stages compute the share `idle`."""
    busy, state = 1 - idle, (memory.parameters, memory.gradients, memory.optimizer)
    parts = busy * time.matmuls, busy * time.memory, busy * time.communication, idle * time.total
    return PlannedMemory(*state, memory.total - sum(state)), PlannedTime(*parts), time.lower_bound


@dataclass(frozen=True)
class ReplicatedPlan:
    """Several replicas with the same plan, and how often they have to exchange parameters."""

    replicas: int
    plan: Plan  # of one replica
    exchange: float  # seconds
    period: int  # steps
    tokens_per_second: float  # of all replicas

    @property
    def options(self) -> str:
        """The options of `research train` for this plan."""
        return (
            f"--algorithm diloco --algorithm.period {self.period} --mesh.replica {self.replicas} "
            f"{self.plan.options}"
        )

    def to_json(self) -> dict[str, Any]:
        """Returns the plan in a form for the json module."""
        return asdict(self) | {"plan": self.plan.to_json(), "options": self.options}


DAYS = 400.0
"""Simulated time for the goodput."""


@dataclass(frozen=True)
class Budget:
    """The length of a run: hours of device time, or tokens."""

    hours: float | None = None
    tokens: float | None = None


@dataclass(frozen=True)
class Length:
    """How long a run takes with the fastest plan, in synchronous training with failures."""

    steps: int
    tokens: float
    device_hours: float
    days: float


@dataclass(frozen=True)
class Planning:
    """All results of `research plan`."""

    hardware: str
    devices: int
    parameters: float
    plans: tuple[Plan, ...]  # the chosen one, and then the others by their time
    seconds: float  # of the search
    is_compiled: bool  # whether compiled programs have corrected `plans`
    configured: Plan | None = None  # as in the config; None if its mesh has other devices
    replicated: tuple[ReplicatedPlan, ...] = ()
    goodput: Mapping[str, float] = field(default_factory=dict)  # the time left by failures
    length: Length | None = None  # None for a loss, which has no number of steps
    assumptions: tuple[str, ...] = ()  # about what is not known of the hardware or the weights
    schedules: Mapping[str, Plan] = field(default_factory=dict)  # by their options, fastest first
    left_out: Mapping[str, str] = field(default_factory=dict)  # reasons by options
    warnings: tuple[str, ...] = ()  # about the fastest plan
    unit: str = "tokens"  # or examples, which all numbers of tokens then count
    too_large: tuple[Plan, ...] = ()  # some candidates that do not fit
    usable_memory: float = math.inf  # bytes of a device

    def to_json(self) -> dict[str, Any]:
        """Returns the content for the json module."""
        return {
            "hardware": self.hardware,
            "devices": self.devices,
            "parameters": self.parameters,
            "configured": self.configured and self.configured.to_json(),
            "plans": [plan.to_json() for plan in self.plans],
            "too_large": [plan.to_json() for plan in self.too_large],
            "replicated": [plan.to_json() for plan in self.replicated],
            "schedules": [plan.to_json() for plan in self.schedules.values()],
            "goodput": dict(self.goodput),
            "length": self.length and asdict(self.length),
            "seconds": self.seconds,
            "is_compiled": self.is_compiled,
            "assumptions": list(self.assumptions),
            "left_out": dict(self.left_out),
            "warnings": list(self.warnings),
            "unit": self.unit,
        }


def remaining(devices: int, hours_between_failures: float) -> dict[str, float]:
    """Returns the simulated goodput of `devices` by method, from the mean time between the failures
    of one device."""
    assumptions = Assumptions(between_failures=3600 * hours_between_failures)
    return {method: goodput(method, devices, assumptions, DAYS, seed=0) for method in METHODS}


def length_of(plan: Plan, step: int, share: float, budget: Budget) -> Length:
    """Returns how long a run takes, if the share `share` of its time is useful and each step has
    `step` tokens. Raises UserError if the budget is less than a step."""
    devices, speed = plan.plan.devices, share * plan.tokens_per_second
    tokens = budget.tokens
    if tokens is None:
        assert budget.hours is not None, "a budget has hours or tokens"
        tokens = budget.hours * 3600 / devices * speed
    if 0 < tokens < step:
        raise UserError(
            f"--budget allows {tokens:,.0f} tokens, but a step has {step:,}: use more, such "
            "as 10B (tokens) or 100h (hours)"
        )
    seconds = tokens / speed
    return Length(int(tokens // step), tokens, seconds * devices / 3600, seconds / 86400)
