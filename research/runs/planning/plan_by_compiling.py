"""Shows the ranking by which `research.shard` chooses, and compiles its best few plans.

Formulas rank the plans of any loss from one trace. For GPUs, the figures of the best few then come
from their compiled steps. If none of those fits, plans with ever less memory follow.
"""

import math
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import partial
from itertools import chain, takewhile

import jax

from research.cost.inspect_program import Inspection
from research.cost.planner.memory import PlannedMemory
from research.cost.planner.search import MAX_TOO_LARGE, compiled_figures, ranked
from research.cost.planner.search import Plan as Figures
from research.cost.planner.time import PlannedTime
from research.cost.planner.workload import Division
from research.cost.topology import compiling_for, devices_of
from research.errors import UserError
from research.hosts.system.hardware import GPUS
from research.parallel.compiling.memory_budget import Need, Refusal, fits_no_plan, unless_refused
from research.parallel.library.choice.choosing import Choice
from research.parallel.library.choice.plans import Plan
from research.parallel.library.choice.ranking import Estimate
from research.runs.plots.console import ProgressBar

COMPILED = 4
"""Number of plans that are compiled, unless the user names one."""
LISTED = 10
"""Number of plans in a ranking by formulas alone."""
NOT_COMPILED = (
    "these figures come from formulas alone, and may be a fifth off: only plans for the GPUs of "
    "--hardware are compiled, with the extra gpu-compiler"
)


@contextmanager
def absent_devices(name: str, count: int) -> Iterator[list[jax.Device] | None]:
    """Yields the GPUs with this `name`, or None if there is no compiler for such hardware."""
    try:
        has_compiler = name in GPUS and bool(devices_of(name))
    except UserError:
        has_compiler = False
    if not has_compiler:
        yield None
        return
    with compiling_for(f"{name}:{count}") as devices:
        yield devices


@dataclass
class Shortlist:
    """The best plans of a `choice`."""

    choice: Choice
    options: Callable[[Plan], str]
    """Returns the text with which a user states a plan."""
    units: int
    """Number of the tokens or examples in a step."""
    plans: dict[Figures, Plan] = field(default_factory=dict)
    inspections: dict[Figures, Inspection] = field(default_factory=dict)
    refusals: dict[Plan, Refusal] = field(default_factory=dict)
    """The plans that are too large for the compiler, and so have no figures."""

    def estimate(self) -> None:
        """Lists the best plans with the figures of the formulas."""
        for estimate in self.choice.shortlist(LISTED):
            state = estimate.weight_bytes, estimate.gradient_bytes, estimate.optimizer_bytes
            memory = PlannedMemory(*state, estimate.activation_bytes)
            time = PlannedTime(*estimate.parts, idle=0.0)
            self._add(estimate.plan, memory, time, lower_bound=time.matmuls)
        self._check()

    def compile(self, inspect: Callable[[Plan], Inspection], count: int, bar: ProgressBar) -> None:
        """Lists `count` plans with the figures of their steps, and more if none of these fits."""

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
            figures = self._add(
                estimate.plan, *compiled_figures(inspection.memory, inspection.time, idle)
            )
            self.inspections[figures] = inspection
        self._check()

    def _add(
        self, plan: Plan, memory: PlannedMemory, time: PlannedTime, lower_bound: float
    ) -> Figures:
        figures = Figures(
            division=Division.of(plan.mesh, plan.microbatches),
            remat=plan.remat or "none",  # type: ignore[arg-type]
            memory=memory,
            time=time,
            lower_bound=lower_bound,
            counts=None,
            tokens_per_second=self.units / time.total,
            utilization=None,
            options=self.options(plan),
            zero=plan.zero,
        )
        self.plans[figures] = plan
        return figures

    def _check(self) -> None:
        if not self.fitting:
            needs = [Need(plan.memory.total / 1e9) for plan in self.plans]
            needs += [Need(math.inf, refusal) for refusal in self.refusals.values()]
            raise fits_no_plan(Need.least(needs), self._usable / 1e9, self.choice.machine.size)

    @property
    def _tried(self) -> list[Plan]:
        return [*self.plans.values(), *self.refusals]

    @property
    def _usable(self) -> float:
        memory_gb = self.choice.machine.memory_gb
        assert memory_gb is not None, "the hardware is known"
        return 1e9 * memory_gb

    @property
    def fitting(self) -> list[Figures]:
        """The plans that fit, the fastest first."""
        return ranked(plan for plan in self.plans if plan.memory.total <= self._usable)

    @property
    def too_large(self) -> tuple[Figures, ...]:
        plans = [plan for plan in self.plans if plan.memory.total > self._usable]
        return tuple(plans[:MAX_TOO_LARGE])

    @property
    def left_out(self) -> dict[str, str]:
        """The reason why a plan is not listed, by its options."""
        reasons = {self.options(plan): why for plan, why in self.choice.refused.items()}
        for refused, refusal in self.refusals.items():
            reasons[self.options(refused)] = f"the step exceeds a device's memory: {refusal.reason}"
        for plan in self.plans.keys() - self.fitting:
            reasons[plan.options] = (
                f"the step needs {plan.memory.total / 1e9:,.1f} GB on a device, but "
                f"{self._usable / 1e9:.1f} GB are usable"
            )
        others = len(self.choice.ranking) - len(self._tried) - len(self.choice.refused)
        if others:
            reasons[f"{others:,} further plans"] = "the formulas rank them lower"
        return reasons

    @property
    def warnings(self) -> tuple[str, ...]:
        """The warnings about the fastest plan."""
        inspection = self.inspections.get(self.fitting[0])
        return inspection.warnings if inspection else (NOT_COMPILED,)
