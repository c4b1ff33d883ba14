"""Shows the ranking by which `research.shard` chooses, and compiles its best few plans.

Formulas rank the plans of any loss from one trace. For GPUs, the figures of the best few then come
from their compiled steps. If none of those fits, plans with ever less memory follow.
"""

import math
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext, suppress
from dataclasses import dataclass, field
from functools import partial
from itertools import chain, filterfalse, takewhile

import jax

from research.cost.inspect_program import Inspection
from research.cost.plans import Plan as Figures
from research.cost.plans import (
    PlannedMemory,
    PlannedTime,
    Planning,
    compiled_figures,
    simplest_of_fastest,
)
from research.cost.topology import compiling_for, devices_of
from research.errors import UserError
from research.hosts.system.hardware import GPUS, HARDWARE, Hardware
from research.parallel.compiling.memory_budget import Need, Refusal, fits_no_plan, unless_refused
from research.parallel.library.choice.choosing import Choice
from research.parallel.library.choice.machine import Machine
from research.parallel.library.choice.plans import Plan
from research.parallel.library.choice.ranking import Estimate, Work
from research.runs.plots.console import ProgressBar

COMPILED = 6
"""Number of plans that are compiled, unless the user names one."""
MAX_TOO_LARGE = 3
"""Number of plans that a report lists although they do not fit."""
NOT_COMPILED = "these figures come from formulas alone, and may be a fifth off"


def name_of(hardware: Hardware) -> str:
    """Returns the name in `--hardware`, or else that in JAX."""
    names = (key for key, each in HARDWARE.items() if each.name == hardware.name)
    return next(names, hardware.name)


@contextmanager
def absent_devices(machine: Machine, is_needed: bool) -> Iterator[list[jax.Device] | None]:
    """Yields the GPUs of a `machine`, or None if there is no compiler, and none `is_needed`."""
    name = name_of(machine.hardware)
    has_compiler = is_needed  # or `compiling_for` raises the reason
    with suppress(UserError):
        has_compiler |= name in GPUS and bool(devices_of(name))
    with compiling_for(f"{name}:{machine.size}") if has_compiler else nullcontext() as devices:
        yield devices


@dataclass
class Shortlist:
    """The best plans of a `choice`."""

    choice: Choice
    options: Callable[[Plan], str]
    """Returns the text with which a user states a plan."""
    units: int
    """Number of the tokens or examples in a step."""
    began: float = field(default_factory=time.perf_counter)
    plans: list[Figures] = field(default_factory=list)
    inspections: dict[Figures, Inspection] = field(default_factory=dict)
    refusals: dict[Plan, Refusal] = field(default_factory=dict)
    """The plans that are too large for the compiler, and so have no figures."""

    def planning(
        self, inspect: Callable[[Plan], Inspection] | None, count: int | None, bar: ProgressBar
    ) -> Planning:
        """Returns the plans that fit. If it can `inspect` them, it compiles `count` (None: a few).

        Raises UserError if none fits.
        """
        name = name_of(self.choice.machine.hardware)
        if inspect is not None and count != 0:
            self.compile(inspect, count, bar)
            warnings = self.inspections[self.fitting[0]].warnings
        else:
            self._estimate()
            warnings = (f"{NOT_COMPILED}: {_how_to_compile(name, inspect is not None)}",)
        if doubt := self.choice.counts.doubt:
            warnings += (f"the formulas may have missed a better plan, because {doubt}",)
        return Planning(
            hardware=name,
            devices=self.choice.machine.size,
            parameters=sum(weight.size for weight in self.choice.counts.weights),
            plans=tuple(self.fitting),
            seconds=time.perf_counter() - self.began,
            is_compiled=bool(self.inspections),
            assumptions=self.choice.machine.hardware.assumptions,
            left_out=self.left_out,
            warnings=warnings,
            too_large=self.too_large,
            usable_memory=self._usable,
        )

    def _estimate(self) -> None:
        """Lists the best plan of each mesh with the figures of the formulas."""
        best: dict[tuple[tuple[str, int], ...], Estimate] = {}
        for estimate in self.choice.candidates():
            best.setdefault(tuple(estimate.plan.mesh.items()), estimate)
        self.plans += map(self.figures_of, best.values())
        self._check()

    def figures_of(self, estimate: Estimate) -> Figures:
        """Returns a plan with the figures of the formulas."""
        state = estimate.weight_bytes, estimate.gradient_bytes, estimate.optimizer_bytes
        memory = PlannedMemory(*state, estimate.activation_bytes)
        seconds = PlannedTime(*estimate.parts)
        bound = self.choice.formulas.lower_bound(estimate)
        return self._figures(estimate.plan, memory, seconds, bound, estimate.work)

    def compile(
        self, inspect: Callable[[Plan], Inspection], count: int | None, bar: ProgressBar
    ) -> None:
        """Lists `count` plans with the figures of their steps, and more if none of these fits."""
        if count is None:
            count = 2 * COMPILED if self.choice.counts.doubt else COMPILED

        def inspect_unless_refused(plan: Plan) -> Inspection | Refusal:
            return unless_refused(partial(inspect, plan))

        def progress(estimate: Estimate) -> Estimate:
            done = len(self._tried)
            bar(done, max(count, done + 1), self.options(estimate.plan))
            return estimate

        choice = self.choice
        smaller = takewhile(lambda _: not self.fitting, choice.ever_smaller())
        wanted = chain(takewhile(lambda _: len(self._tried) < count, choice.shortlist()), smaller)
        new = (estimate for estimate in wanted if estimate.plan not in self._tried)
        for estimate, inspection in choice.built(inspect_unless_refused, map(progress, new)):
            if isinstance(inspection, Refusal):
                self.refusals[estimate.plan] = inspection
                continue
            assert inspection.time is not None, "the hardware is known"
            pipeline = inspection.pipeline
            idle = pipeline.bubble if pipeline and not pipeline.skips_idle else 0
            figures = self._figures(
                estimate.plan,
                *compiled_figures(inspection.memory, inspection.time, idle),
                work=work_of(inspection, self.units),
            )
            self.plans.append(figures)
            self.inspections[figures] = inspection
        self._check()

    def _figures(
        self, plan: Plan, memory: PlannedMemory, time: PlannedTime, lower_bound: float, work: Work
    ) -> Figures:
        machine = self.choice.machine
        peak = machine.size * machine.hardware.flops
        return Figures(
            plan=plan._replace(replica=1),
            memory=memory,
            time=time,
            lower_bound=lower_bound,
            counts=work,
            tokens_per_second=self.units / plan.replica / time.total,
            utilization=self.choice.counts.model_flops / time.total / peak,
            options=self.options(plan),
        )

    def _check(self) -> None:
        if not self.fitting:
            needs = [Need(plan.memory.total / 1e9) for plan in self.plans]
            needs += [Need(math.inf, refusal) for refusal in self.refusals.values()]
            choice = self.choice
            raise fits_no_plan(
                Need.least(needs), self._usable / 1e9, choice.machine.size, choice.first_fix
            )

    @property
    def _tried(self) -> list[Plan]:
        return [*(figures.plan for figures in self.plans), *self.refusals]

    @property
    def _usable(self) -> float:
        memory_gb = self.choice.machine.memory_gb
        assert memory_gb is not None, "the hardware is known"
        return 1e9 * memory_gb

    def _fits(self, figures: Figures) -> bool:
        return figures.memory.total <= self._usable

    @property
    def fitting(self) -> list[Figures]:
        """The plans that fit: the chosen one, and then the others by their time."""
        fitting = [*filter(self._fits, self.plans)]
        if not fitting:
            return []
        chosen = simplest_of_fastest(fitting) if self.inspections else fitting[0]
        return sorted(fitting, key=lambda plan: (plan is not chosen, plan.time.total))

    @property
    def too_large(self) -> tuple[Figures, ...]:
        plans = [*filterfalse(self._fits, self.plans)]
        plans.sort(key=lambda figures: len(figures.plan.mesh))  # users miss the simplest ones
        return tuple(plans[:MAX_TOO_LARGE])

    @property
    def left_out(self) -> dict[str, str]:
        """The reason why a plan is not listed, by its options."""
        if not (self.inspections or self.refusals):  # each mesh that fits is listed
            return {}
        reasons = {self.options(plan): why for plan, why in self.choice.refused.items()}
        for refused, refusal in self.refusals.items():
            reasons[self.options(refused)] = f"the step exceeds a device's memory: {refusal.reason}"
        for plan in filterfalse(self._fits, self.plans):
            reasons[plan.options] = (
                f"the step needs {plan.memory.total / 1e9:,.1f} GB on a device, but "
                f"{self._usable / 1e9:.1f} GB are usable"
            )
        others = len(self.choice.ranking) - len(self._tried) - len(self.choice.refused)
        if others:
            reasons[f"{others:,} further plans"] = "the formulas rank them lower"
        return reasons


def _how_to_compile(name: str, has_compiler: bool) -> str:
    """Returns what a user must do to get compiled plans for the hardware with this `name`."""
    if has_compiler:
        return "to compile the best plans, leave out --compile 0, or pass compile=None in Python"
    if name in GPUS:
        return "to compile the best plans, install the extra gpu-compiler"
    return f"plans can be compiled only for {', '.join(GPUS)}"


def work_of(inspection: Inspection, units: int) -> Work:
    """Returns the work of a device in a compiled step with so many tokens or examples."""
    assert inspection.time is not None, "the hardware is known"
    flops = inspection.flops * units / math.prod(inspection.mesh.values())
    return Work(flops, inspection.time.bytes, sum(each.wire for each in inspection.traffic))
