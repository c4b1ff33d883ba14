"""Searches for the fastest division of a training step that fits into the memory of its devices.

The result has ranked plans, and says how long a run takes with failures. `corrected` replaces the
figures of a plan by those of the program that XLA has compiled for it.

For DiLoCo on a slow network, the search finds the period between exchanges that makes them cheap.
Every replica trains on its own group of hosts. Every H-th step, the replicas average their
parameters, and each device sends 2 (n-1)/n of its part of them in float32. The shortest period that
pays is the one at which the exchange takes `SHARE` of the time.
"""

import math
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import asdict, dataclass, field, replace
from itertools import product
from operator import itemgetter
from typing import Any, Literal, get_args

from research.base.configuration import divisors
from research.cost.goodput import METHODS, Assumptions, goodput
from research.cost.inspect_program import Memory
from research.cost.planner.memory import PlannedMemory, memory_like_megatron, planned_memory
from research.cost.planner.own_time import Counts, OwnCost
from research.cost.planner.time import PlannedTime, planned_time
from research.cost.planner.workload import ORDER, Division, OwnStep, Saved, Workload
from research.cost.step_time import StepTime
from research.errors import UserError
from research.hosts.system.hardware import NETWORK, Hardware, best_case, calibrated
from research.parallel.kernels.cudnn_attention import widest_head
from research.parallel.kernels.grouped_matmul import LANES
from research.parallel.pipelines.orders import ORDERS
from research.parallel.pipelines.schedules import IN_LOCKSTEP, PipelineConfig
from research.parallel.spmd.compilation import HOPPER

REMATS: tuple[Saved, ...] = get_args(Saved)
MAX_TOO_LARGE = 3
"""Number of meshes that a report lists although they do not fit."""
Implementation = Literal["research", "megatron"]
"""The program of a step: that of this project, or one that communicates like Megatron-LM. That one
always sends activations during its matmuls."""


@dataclass(frozen=True)
class Setting:
    """Settings that are the same for all plans of a search."""

    workload: Workload
    hardware: Hardware
    pipeline: PipelineConfig = PipelineConfig()
    optimizer_bytes: int = 8
    """Size of the optimizer's state per parameter."""
    program: Implementation = "research"
    named_axes: tuple[str, ...] = ()
    """Mesh axes to name in the options of every plan, because the config splits them."""
    zero: int | None = None
    """Stage of ZeRO, if the config names one."""
    batches: tuple[int, ...] = ()
    """All sizes of a batch schedule. The workload has the largest."""

    @property
    def rows(self) -> int:
        """Number of sequences that the mesh and the microbatches must divide."""
        return math.gcd(self.workload.batch, *self.batches)

    def zero_of(self, mesh: Division) -> int:
        """Returns the stage of ZeRO on this mesh."""
        return (self.zero or 3) if mesh.fsdp > 1 else 3

    def rounds(self, stages: int) -> int:
        """Returns how often a microbatch passes through all stages. Megatron-LM can give each stage
        single layers from all parts of the model."""
        if self.program == "megatron":
            return max(self.workload.model.layers // stages, 1) if stages > 1 else 1
        return self.pipeline.rounds_of(stages)

    @property
    def has_flash(self) -> bool:
        """Whether the model asks for flash attention, and the kernel takes its shapes."""
        model, size = self.workload.model, self.workload.model.size_of_head
        if self.hardware.platform == "tpu":
            return model.attention != "xla" and size <= 256
        cuda = self.hardware.cuda  # a GPU without a data sheet counts as an H100
        fits = size % 8 == 0 and size <= widest_head(cuda.capability if cuda else HOPPER)
        return model.attention != "xla" and fits

    def has_grouped(self, tensor: int) -> bool:
        """Returns whether the experts of the model get a grouped matmul."""
        model, hidden = self.workload.model, self.workload.hidden(tensor)
        exists = self.hardware.family in ("hopper", "tpu") and model.expert_kernel != "xla"
        return exists and model.width % LANES == 0 and hidden % LANES == 0


@dataclass(frozen=True)
class Plan:
    """A division of a step, with its estimated cost."""

    division: Division
    remat: Saved
    memory: PlannedMemory
    time: PlannedTime
    lower_bound: float  # of the time, with the best rates
    counts: Counts | None  # None for other projects, and for models without formulas
    tokens_per_second: float  # of all devices
    utilization: float | None  # model FLOPs per second and device, relative to the peak
    options: str  # of `research train`
    zero: int = 3

    def to_json(self) -> dict[str, Any]:
        """Returns the plan in a form for the json module."""
        time = vars(self.time) | {"products": self.time.matmuls}  # the name that scripts know
        return {
            "mesh": self.division.mesh,
            "microbatches": self.division.microbatches,
            "remat": self.remat,
            "zero": self.zero,
            "options": self.options,
            "memory": vars(self.memory) | {"total": self.memory.total},
            "time": time | {"total": self.time.total, "limit": self.time.limit},
            "lower_bound": self.lower_bound,
            "counts": self.counts and vars(self.counts),
            "tokens_per_second": self.tokens_per_second,
            "tokens_per_second_and_device": self.tokens_per_second / self.division.devices,
            "utilization": self.utilization,
        }


def estimate(setting: Setting, mesh: Division, remat: Saved) -> Plan:
    """Returns the plan with the mesh and the microbatches of `mesh`."""
    workload, hardware, state = setting.workload, setting.hardware, setting.optimizer_bytes
    step = _step(setting, mesh, remat)
    division = step.mesh
    both = calibrated(hardware), best_case(hardware)
    if setting.program == "megatron":
        division = replace(
            division,
            repeated=float(step.repeats_mlp),
            fuses_attention=setting.has_flash,
            hides_activations=True,
            hides_stages=True,
            splits_optimizer=True,
        )
        time, bound = (planned_time(workload, division, hardware, rates, state) for rates in both)
        counts = None
    else:
        cost = OwnCost(step)
        time, bound = (cost.time(hardware, rates) for rates in both)
        counts = cost.counts
    speed = workload.tokens / time.total
    return Plan(
        division=division,
        remat=remat,
        memory=_memory(setting, step),
        time=time,
        lower_bound=bound.total,
        counts=counts,
        tokens_per_second=speed,
        utilization=speed * workload.model_flops / division.devices / hardware.flops,
        options=_options(setting, division, remat),
        zero=step.zero,
    )


def _step(setting: Setting, mesh: Division, remat: Saved) -> OwnStep:
    return OwnStep(
        setting.workload,
        replace(mesh, rounds=setting.rounds(mesh.stage)),
        remat,
        setting.pipeline,
        setting.hardware.platform,
        setting.has_flash,
        setting.has_grouped(mesh.tensor),
        setting.optimizer_bytes,
        setting.zero_of(mesh),
        mesh.hosts("expert", setting.hardware),
    )


def _memory(setting: Setting, step: OwnStep) -> PlannedMemory:
    return memory_like_megatron(step) if setting.program == "megatron" else planned_memory(step)


def _options(setting: Setting, mesh: Division, remat: Saved) -> str:
    sizes = (
        f"--mesh.{axis} {size}"
        for axis, size in mesh.mesh.items()
        if size > 1 or axis == "data" or axis in setting.named_axes
    )
    axes = " ".join(sizes) + (f" --sharding.zero {setting.zero}" if setting.zero else "")
    return f"{axes} --optimizer.microbatches {mesh.microbatches} --model.remat {remat}"


def search(setting: Setting, devices: int) -> list[Plan]:
    """Returns the fastest plan of every mesh that fits, fastest first.

    Of plans whose times differ by less than 1 %, those that use fewer mesh axes come first.
    Raises UserError if no mesh can use this number of devices, or if none fits.
    """
    fastest: dict[tuple[int, ...], Plan] = {}
    too_large: list[tuple[float, Division, Saved]] = []
    settled: set[tuple[tuple[int, ...], Saved]] = set()
    for mesh in divisions(setting, devices):
        key = tuple(mesh.mesh.values())
        for remat in (each for each in REMATS if (key, each) not in settled):
            needed = _memory(setting, _step(setting, mesh, remat)).total
            if needed > setting.hardware.usable_memory:
                too_large.append((needed, mesh, remat))
                continue
            plan = estimate(setting, mesh, remat)
            if key not in fastest or _cost(plan) < _cost(fastest[key]):
                fastest[key] = plan
            if mesh.stage == 1:  # more microbatches would only save memory
                settled.add((key, remat))
    if not fastest and not too_large:
        raise UserError(_no_mesh(setting, devices))
    if not fastest:
        smallest = estimate(setting, *min(too_large, key=itemgetter(0))[1:])
        needed, usable = smallest.memory.total / 1e9, setting.hardware.usable_memory / 1e9
        state_fits = needed - smallest.memory.activations / 1e9 < usable
        smaller = "--data.batch or --data.context" if state_fits else "model"
        raise UserError(
            f"no plan fits --devices {devices:,}: the smallest needs {needed:.0f} GB on each, "
            f"but {usable:.0f} GB are usable, so {needed - usable:.0f} GB are missing "
            f"({smallest.options}): use more --devices, or a smaller {smaller}"
        )
    return ranked(fastest.values())


def search_stages_of_zero(setting: Setting, devices: int) -> list[Plan]:
    """Returns the plans of `search`. Unless the config names a stage of ZeRO, a mesh gets the
    better of stages 1 and 2 if that is 1 % faster than stage 3."""
    plans = {tuple(plan.division.mesh.values()): plan for plan in search(setting, devices)}
    others: list[Plan] = []
    if setting.zero is None and setting.program == "research":
        # Stages 1 and 2 have the same program for weights that are gathered in bfloat16.
        for zero in (2, 1) if setting.workload.gathered_bytes(1) == 4 else (2,):
            with suppress(UserError):  # no device has room for whole parameters
                others += search(replace(setting, zero=zero), devices)
    for plan in sorted(others, key=_cost):
        key = tuple(plan.division.mesh.values())
        if key not in plans or 1.01 * plan.time.total < plans[key].time.total:
            plans[key] = plan
    return ranked(plans.values())


def meshes_too_large(setting: Setting, devices: int, plans: Iterable[Plan]) -> list[Plan]:
    """Returns the simplest meshes that have none of the `plans` because they do not fit, each with
    the most microbatches and full remat."""
    fitting = {tuple(plan.division.mesh.values()) for plan in plans}
    # Each mesh keeps its last division, which has the most microbatches.
    last = {tuple(mesh.mesh.values()): mesh for mesh in divisions(setting, devices)}
    meshes = [mesh for sizes, mesh in last.items() if sizes not in fitting]
    meshes.sort(key=lambda mesh: (sum(size > 1 for size in mesh.mesh.values()), -mesh.data))
    return [estimate(setting, mesh, "full") for mesh in meshes[:MAX_TOO_LARGE]]


def ranked_schedules(setting: Setting, plan: Plan) -> dict[str, Plan]:
    """Returns a `plan` with stages under each schedule that fits, by its options, fastest first."""
    found, setting = {}, replace(setting, zero=plan.zero if plan.zero < 3 else setting.zero)
    for name, rounds, skips in product(ORDERS, (2, 4), (False, True)):
        if (skips or name in IN_LOCKSTEP) and (rounds == 2 or name == "interleaved"):
            changes: dict[str, Any] = {"schedule": name, "rounds": rounds, "skip_idle": skips}
            own = replace(setting, pipeline=replace(setting.pipeline, **changes))
            options = name + f" --pipeline.rounds {rounds}" * (name == "interleaved")
            options += f" --pipeline.skip-idle {skips}"
            if is_possible(own, plan.division):
                other = estimate(own, plan.division, plan.remat)
                found[options] = replace(
                    other, options=f"{other.options} --pipeline.schedule {options}"
                )
    fitting = [name for name in found if found[name].memory.total <= setting.hardware.usable_memory]
    return {name: found[name] for name in sorted(fitting, key=lambda name: _cost(found[name]))}


def _cost(plan: Plan) -> tuple[float, float]:
    return plan.time.total, plan.memory.total


def ranked(plans: Iterable[Plan]) -> list[Plan]:
    """Orders plans by their time, and those within 1 % by their number of mesh axes."""
    keyed, leader = [], 0.0  # the shortest time among those that count as equal
    for plan in sorted(plans, key=lambda plan: plan.time.total):
        if plan.time.total > 1.01 * leader:
            leader = plan.time.total
        keyed.append(((leader, sum(size > 1 for size in plan.division.mesh.values())), plan))
    return [plan for _, plan in sorted(keyed, key=itemgetter(0))]


def divisions(setting: Setting, devices: int) -> Iterator[Division]:
    """Yields every mesh and number of microbatches that the model and its batch allow."""
    for sizes in _factors(devices, len(ORDER)):
        mesh = Division.of(dict(zip(ORDER, sizes, strict=True)))
        if _splits_model(setting, mesh):
            for count in divisors(setting.rows // mesh.parts_of_batch):
                if _fills_stages(setting, mesh, count):
                    yield replace(mesh, microbatches=count)


def is_possible(setting: Setting, mesh: Division) -> bool:
    """Returns whether the model and its batch allow this mesh and number of microbatches."""
    is_whole = setting.rows % (mesh.parts_of_batch * mesh.microbatches) == 0
    return (
        is_whole
        and _splits_model(setting, mesh)
        and _fills_stages(setting, mesh, mesh.microbatches)
    )


def _fills_stages(setting: Setting, mesh: Division, microbatches: int) -> bool:
    is_interleaved = setting.rounds(mesh.stage) > 1
    return microbatches >= mesh.stage and not (is_interleaved and microbatches % mesh.stage)


def _splits_layers(setting: Setting, mesh: Division) -> bool:
    """Returns whether each stage stores only its share: whole layers, or a part of each matrix."""
    model, chunks = setting.workload.model, mesh.stage * setting.rounds(mesh.stage)
    common = math.gcd(model.size_of_head, int(setting.workload.hidden(mesh.tensor)))
    if setting.program == "research" and setting.workload.any_order:
        return model.layers >= chunks
    if setting.program == "research" and model.layers % mesh.stage:
        return model.layers > chunks and common % mesh.stage == 0
    return model.layers % chunks == 0


def _splits_model(setting: Setting, mesh: Division) -> bool:
    workload, model = setting.workload, setting.workload.model
    method = model.context_method(setting.hardware.platform)
    chunks = mesh.context * (2 if method == "ring" else 1)
    return (
        setting.rows % mesh.parts_of_batch == 0
        and model.heads % mesh.tensor == 0
        and mesh.tensor <= setting.hardware.devices_per_host
        and model.width % mesh.fsdp == 0
        and _splits_layers(setting, mesh)
        and (mesh.context == 1 or workload.sequence % (mesh.stage * mesh.context) == 0)
        and (mesh.expert == 1 or (model.experts > 0 and model.experts % mesh.expert == 0))
        and (mesh.context == 1 or workload.sequence % chunks == 0)
        and (not model.sequence_parallel or workload.sequence % (mesh.context * mesh.tensor) == 0)
        and (mesh.context == 1 or method == "all_to_all" or model.attention in ("auto", "xla"))
    )


def _no_mesh(setting: Setting, devices: int) -> str:
    """Returns the error if no mesh can use this number of devices, with the nearest that can."""

    per_host = setting.hardware.devices_per_host

    def works(count: int) -> bool:
        is_whole = count <= per_host or count % per_host == 0
        return is_whole and next(divisions(setting, count), None) is not None

    below = next((count for count in range(devices - 1, 0, -1) if works(count)), 1)
    above = next((count for count in range(devices + 1, 2 * devices + 1) if works(count)), None)
    return (
        f"no mesh can use --devices {devices:,}: it must divide into parts of the batch "
        f"({setting.rows:,} sequences), the layers or the heads, so use {below:,}"
        f"{f' or {above:,}' if above else ''}"
    )


def _factors(number: int, count: int) -> Iterator[tuple[int, ...]]:
    """Yields all tuples of `count` numbers with this product."""
    if count == 1:
        yield (number,)
        return
    for first in divisors(number):
        for others in _factors(number // first, count - 1):
            yield (first, *others)


def corrected(plan: Plan, memory: Memory, compiled: StepTime, counts: Counts) -> Plan:
    """Returns `plan` with the `memory`, the time and the `counts` of its compiled program."""
    figures = compiled_figures(memory, compiled, plan.time.idle / plan.time.total)
    gain = plan.time.total / compiled.total
    speeds = gain * plan.tokens_per_second, plan.utilization and gain * plan.utilization
    return Plan(plan.division, plan.remat, *figures, counts, *speeds, plan.options, plan.zero)


def compiled_figures(
    memory: Memory, time: StepTime, idle: float
) -> tuple[PlannedMemory, PlannedTime, float]:
    """Returns a program's memory, time and lower bound. Idle stages compute the share `idle`."""
    busy, state = 1 - idle, (memory.parameters, memory.gradients, memory.optimizer)
    parts = busy * time.matmuls, busy * time.memory, busy * time.communication, idle * time.total
    return PlannedMemory(*state, memory.total - sum(state)), PlannedTime(*parts), time.lower_bound


SHARE = 0.05
"""Share of the time for exchanges at the shortest period that pays."""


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


def replicated_plans(setting: Setting, devices: int) -> list[ReplicatedPlan]:
    """Returns the best plan for every possible number of replicas, fastest first."""
    return sorted(_plans(setting, devices), key=lambda plan: -plan.tokens_per_second)


def _plans(setting: Setting, devices: int) -> Iterator[ReplicatedPlan]:
    workload, hardware = setting.workload, setting.hardware
    hosts = devices // hardware.devices_per_host
    for replicas in range(2, hosts + 1):
        if hosts % replicas or setting.rows % replicas:
            continue
        part = replace(workload, batch=workload.batch // replicas)
        of_replica = replace(setting, workload=part, batches=(setting.rows // replicas,))
        try:
            plan = search_stages_of_zero(of_replica, devices // replicas)[0]
        except UserError:  # a replica does not fit into its devices
            continue
        size = 2 * (replicas - 1) / replicas * _trained_bytes(setting, plan)
        exchange = size / (NETWORK * hardware.network)
        period = max(math.ceil(exchange * (1 - SHARE) / SHARE / plan.time.total), 1)
        seconds = plan.time.total + exchange / period
        yield ReplicatedPlan(replicas, plan, exchange, period, workload.tokens / seconds)


def _trained_bytes(setting: Setting, plan: Plan) -> float:
    """Returns the bytes of the parameters on a device that replicas exchange."""
    return 4 * OwnStep(setting.workload, plan.division, plan.remat).trained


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
    plans: tuple[Plan, ...]  # fastest first
    configured: Plan | None  # as in the config; None if its mesh has other devices
    replicated: tuple[ReplicatedPlan, ...]
    goodput: Mapping[str, float]  # share of the time that remains with failures, by method
    length: Length | None  # None for a loss, which has no number of steps
    seconds: float  # of the search
    is_compiled: bool  # whether compiled programs have corrected `plans`
    assumptions: tuple[str, ...] = ()  # about what is not known of the hardware or the weights
    schedules: Mapping[str, Plan] = field(default_factory=dict)  # see `ranked_schedules`
    left_out: Mapping[str, str] | None = None  # reasons by options; None in a search by formulas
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
            "left_out": dict(self.left_out or {}),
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
    devices, speed = plan.division.devices, share * plan.tokens_per_second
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
