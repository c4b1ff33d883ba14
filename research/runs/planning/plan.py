"""`research plan`: ranks the plans of an experiment for accelerators that need not exist.

The ranking is that of `research.shard` and of `--sharding.plan`, from one trace of the model.
Beside it, the result has the config's own plan, other pipeline schedules, and DiLoCo's period.
"""

import math
import os
import shlex
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import replace
from itertools import product
from pathlib import Path

import jax

from research.algorithms import Synchronous
from research.base.configuration import divisors, is_shipped
from research.cost.inspect_program import Inspection
from research.cost.plans import Budget, Plan, Planning, ReplicatedPlan, length_of, remaining
from research.data import Dataset
from research.errors import UserError
from research.experiment import Experiment, MeshConfig
from research.hosts.system.hardware import GPUS, HARDWARE, NETWORK, Hardware, reported_hardware
from research.parallel.kernels.attention_choice import FUSED, NAMES
from research.parallel.layer_stacks.remat import REMAT_POLICIES, ByLayer
from research.parallel.library.choice.choosing import Choice, Problem
from research.parallel.library.choice.machine import Machine
from research.parallel.library.choice.plans import Plan as ChosenPlan
from research.parallel.pipelines.orders import ORDERS
from research.parallel.pipelines.schedules import IN_LOCKSTEP
from research.runs.planning.inspect import data_for_shapes, inspect_on, largest_batch
from research.runs.planning.plan_by_compiling import Shortlist, absent_devices
from research.runs.planning.problem import (
    Values,
    defaults_of,
    options_of,
    problem_of,
    remat_of,
    settings_of,
    value_of,
)
from research.runs.plots.console import ProgressBar
from research.runs.preparation.chosen_plan import before_choice

SHARE = 0.05
"""Share of the time for DiLoCo's exchanges at the shortest period that pays."""

NO_FLASH = "attention falls back to XLA's slower kernel; `research inspect --topology` says why"
UNKNOWN_BASE = "the frozen weights are float32; --adapter.base-dtype bfloat16 halves them"
ROUNDING = "these options select bfloat16, which changes the numbers: compare a short run's loss"


def plan_experiment(
    experiment: Experiment,
    hardware: Hardware,
    devices: int,
    hours_between_failures: float,
    budget: Budget | None = None,
    with_replicas: bool = False,
    num_compiled: int | None = None,
    bar: ProgressBar | None = None,
) -> Planning:
    """Returns the fastest plans for an experiment on this number of `devices`.

    Without a `budget`, the run has the steps of the experiment. `with_replicas` also searches for
    the period of DiLoCo. `num_compiled` plans get the figures of their compiled steps, and only
    these remain (None: a few, if there is a compiler; 0: all meshes remain).

    Raises UserError if the experiment cannot be planned, or no plan fits.
    """
    began = time.perf_counter()
    check_hosts(devices, hardware)
    experiment = before_choice(experiment).replace({"sharding.plan": None})
    experiment = experiment.replace({"sharding.network": None})  # the `hardware` has its own
    if (memory_gb := experiment.compute.memory_gb) is not None:  # the search chooses remat itself
        hardware = replace(hardware, usable=min(hardware.usable, 1e9 * memory_gb / hardware.memory))
        experiment = experiment.replace({"compute.memory_gb": None})
    if not isinstance(experiment.algorithm, Synchronous):
        raise UserError(
            "research plan searches for synchronous training: use --algorithm synchronous; "
            "--network also plans DiLoCo"
        )

    data = data_for_shapes(experiment)
    machine = Machine.absent(hardware, devices)
    with absent_devices(machine, is_needed=bool(num_compiled)) as gpus:
        shortlist, inspect = _shortlist(experiment, data, machine, gpus)
        planning = shortlist.planning(inspect if gpus else None, num_compiled, bar or ProgressBar())
    choice = shortlist.choice
    best = shortlist.fitting[0]
    configured = _configured(experiment, choice)
    staged = [plan for plan in (configured, best.plan) if plan and plan.stage > 1]
    warnings = planning.warnings
    if "bfloat16" in best.options:
        warnings += (ROUNDING,)

    goodput = remaining(devices, hours_between_failures)
    _, batch = largest_batch(experiment)
    step = shortlist.units
    tokens = experiment.batch_sizes.before(experiment.run.steps) * step // batch
    length = length_of(best, step, goodput["synchronous"], budget or Budget(tokens=tokens))
    return replace(
        planning,
        configured=configured and shortlist.figures_of(choice.formulas.estimate(configured)),
        replicated=_replicated(shortlist) if with_replicas else (),
        goodput=goodput,
        length=length if budget else replace(length, steps=experiment.run.steps),
        seconds=time.perf_counter() - began,
        assumptions=(*hardware.assumptions, *_assumptions(experiment, choice)),
        schedules=_schedules(experiment, shortlist, staged[0]) if staged else {},
        warnings=warnings,
        unit=data.unit,
    )


def _assumptions(experiment: Experiment, choice: Choice) -> Iterator[str]:
    if experiment.run.batch_schedule:
        _, batch = largest_batch(experiment)
        yield f"all steps have the largest batch of --run.batch-schedule, {batch:,}"
    if experiment.adapter is not None and experiment.adapter.base_dtype == "auto":
        yield UNKNOWN_BASE
    if choice.counts.lacks_fused_kernel:
        yield NO_FLASH


# The ranking --------------------------------------------------------------------------------------


def _shortlist(
    experiment: Experiment, data: Dataset, machine: Machine, devices: list[jax.Device] | None
) -> tuple[Shortlist, Callable[[ChosenPlan], Inspection]]:
    """Returns the plans for a `machine`, and a function that compiles one for its `devices`."""
    hardware = machine.hardware
    first = (devices or jax.devices())[0]
    stated, problem, precision = _in_bfloat16(_opened(experiment), data, first, hardware)
    choice = Choice(problem, machine)
    microbatches = experiment.optimizer.microbatches
    if microbatches > 1 and not choice.has_exact_microbatches:  # the results depend on them
        values = problem.values._replace(microbatches=microbatches)
        choice = Choice(problem._replace(values=values), machine)
    _check_kernels(experiment, choice)

    def options(plan: ChosenPlan) -> str:
        # They follow the config, and so replace all that it names.
        values = {path: value_of(stated, path) for path in defaults_of(stated)}
        values |= settings_of(stated, plan._replace(replica=1))
        changed = {path: new for path, new in values.items() if new != value_of(experiment, path)}
        return options_of({"mesh.data": plan.data} | changed | precision)

    def inspect(plan: ChosenPlan) -> Inspection:
        planned = stated.replace(settings_of(stated, plan))
        planned.check()
        return inspect_on(planned, devices, data, hardware)

    tokens = data.specification.shape[0] if data.unit == "tokens" else 1
    return Shortlist(choice, options, largest_batch(experiment)[1] * tokens), inspect


def _opened(experiment: Experiment) -> Experiment:
    """Returns `experiment` without the settings that were meant for other devices."""
    defaults = defaults_of(experiment)
    opened = defaults.keys() & {"optimizer.microbatches", "model.remat"}
    return replace(experiment, mesh=MeshConfig()).replace({path: defaults[path] for path in opened})


def _in_bfloat16(
    experiment: Experiment, data: Dataset, device: jax.Device, hardware: Hardware
) -> tuple[Experiment, Problem, Values]:
    """Returns `experiment` with bfloat16, its problem, and the change. The dtype stays if the model
    refuses bfloat16, or if the `hardware` has no units for it."""
    path = "model.dtype" if is_shipped(type(experiment.model)) else "compute.dtype"
    precision: Values = {path: "bfloat16"}
    if experiment.compute.dtype is None and hardware.has_bfloat16:
        with suppress(Exception):  # a user's code may refuse a dtype in any way
            if value_of(experiment, path) != "bfloat16":
                rounded = experiment.replace(precision)
                return rounded, problem_of(rounded, data, device), precision
    return experiment, problem_of(experiment, data, device), {}


def _check_kernels(experiment: Experiment, choice: Choice) -> None:
    """Raises UserError if the model demands a kernel that does not apply. The trace has none."""
    hardware = choice.machine.hardware
    attention = getattr(experiment.model, "attention", None)
    is_demanded = isinstance(attention, str) and attention in NAMES
    if is_demanded and (attention != FUSED[hardware.platform] or choice.counts.lacks_fused_kernel):
        raise UserError(
            f"--model.attention {attention} has no kernel for these heads on the {hardware.name}: "
            "use --model.attention auto"
        )
    has_grouped_kernel = hardware.family in ("hopper", "tpu")
    if getattr(experiment.model, "expert_kernel", None) == "pallas" and not has_grouped_kernel:
        raise UserError(
            f"--model.expert-kernel pallas needs a TPU, H100 or H200, but the plan is for the "
            f"{hardware.name}: use --model.expert-kernel auto"
        )


def with_options(experiment: Experiment, plan: Plan) -> Experiment:
    """Returns `experiment` with the options of a `plan`."""
    words = shlex.split(plan.options)
    pairs = zip((name[2:].replace("-", "_") for name in words[::2]), words[1::2], strict=True)
    flags = {"True": True}
    return experiment.replace({n: int(x) if x.isdigit() else flags.get(x, x) for n, x in pairs})


# Beside the ranking -------------------------------------------------------------------------------


def _configured(experiment: Experiment, choice: Choice) -> ChosenPlan | None:
    """Returns the config's own plan, or None if it does not suit the devices or the loss."""
    try:
        sizes = experiment.mesh.sizes(choice.machine.size)
    except UserError:
        return None
    remat = remat_of(experiment)
    plan = ChosenPlan(
        **sizes,
        offload=experiment.sharding.offloaded,
        zero=experiment.sharding.zero or 3,
        microbatches=experiment.optimizer.microbatches,
        remat=remat if remat in REMAT_POLICIES or ByLayer.of(remat) else None,
        shard_over_context=bool(experiment.sharding.shard_over_context),
    )
    divides = choice.counts.rows % (plan.parts_of_batch * plan.microbatches) == 0
    has_layers = plan.stage == 1 or bool(choice.counts.in_layers)
    return plan if divides and has_layers and plan.replica == 1 else None


def _schedules(experiment: Experiment, shortlist: Shortlist, plan: ChosenPlan) -> dict[str, Plan]:
    """Returns a `plan` with stages under each schedule that fits, by its options, fastest first."""
    choice = shortlist.choice
    plans = {}
    for name, rounds, skips in product(ORDERS, (2, 4), (False, True)):
        if not (skips or name in IN_LOCKSTEP) or (rounds > 2 and name != "interleaved"):
            continue
        pipeline = replace(experiment.pipeline, schedule=name, rounds=rounds, skip_idle=skips)  # type: ignore[arg-type]
        if plan.stage * pipeline.rounds_of(plan.stage) > choice.counts.num_blocks:
            continue
        estimate = choice.with_schedule(plan, pipeline)
        if not (choice.fits(estimate) and math.isfinite(estimate.seconds)):
            continue
        options = f"{name} --pipeline.rounds {rounds}" if name == "interleaved" else name
        options += f" --pipeline.skip-idle {skips}"
        figures = shortlist.figures_of(estimate)
        plans[options] = replace(
            figures, options=f"{figures.options} --pipeline.schedule {options}"
        )
    return dict(sorted(plans.items(), key=lambda entry: entry[1].time.total))


def _replicated(shortlist: Shortlist) -> tuple[ReplicatedPlan, ...]:
    """Returns DiLoCo's best plan for each number of replicas, fastest first.

    Each replica has its own hosts. To average n replicas, a device sends 2 (n-1)/n of its share of
    the trained weights. The shortest period that pays gives that `SHARE` of the time.
    """
    choice = shortlist.choice
    hardware = choice.machine.hardware
    hosts = max(choice.machine.size // hardware.devices_per_host, 1)
    plans = []
    for replicas in divisors(hosts)[1:]:
        estimate = choice.best_of_replica(replicas)
        if estimate is None:
            continue
        sent = 2 * (replicas - 1) / replicas * choice.formulas.trained_bytes(estimate.plan)
        exchange = sent / (NETWORK * hardware.network)
        period = max(math.ceil(exchange * (1 - SHARE) / SHARE / estimate.seconds), 1)
        speed = shortlist.units / (estimate.seconds + exchange / period)
        figures = shortlist.figures_of(estimate)
        plans.append(ReplicatedPlan(replicas, figures, exchange, period, speed))
    return tuple(sorted(plans, key=lambda plan: -plan.tokens_per_second))


# The hardware -------------------------------------------------------------------------------------


def check_hosts(devices: int, hardware: Hardware) -> None:
    """Raises UserError unless the `devices` fill their hosts, or fit into one TPU slice."""
    per_host = hardware.devices_per_host
    if devices > per_host and hardware.platform == "tpu":
        raise UserError(
            f"--devices {devices:,} needs several slices, but research plan knows only one: use "
            f"at most {per_host:,}"
        )
    if devices > per_host and devices % per_host:
        below = devices - devices % per_host
        raise UserError(
            f"--devices {devices:,} leaves a host partly empty, because each has {per_host}: use "
            f"{below:,} or {below + per_host:,}"
        )


def hardware_named(
    name: str, network: float | None, power: float | None
) -> tuple[Hardware, int | None]:
    """Returns the accelerator with this `name`, or that in the doctor's report with this path, and
    the number of devices in the report.

    `network` is the bandwidth between hosts (Gbit/s per device), and `power` the power limit (W),
    if they differ. Raises UserError if the hardware is unknown, or cannot have these settings.
    """
    if name in HARDWARE:
        hardware, devices = HARDWARE[name], None
    elif name.endswith(".json") or os.path.isfile(name):
        hardware, devices = reported_hardware(Path(name).expanduser())
    else:
        raise UserError(
            f"--hardware {name} is unknown: use {', '.join(HARDWARE)}, or the file of `research "
            "doctor --json FILE`"
        )
    if network is not None and hardware.platform == "tpu":
        raise UserError(f"--network joins hosts with GPUs, but {name} is a TPU slice: leave it out")
    if power is not None and (hardware.power is None or devices is not None):
        raise UserError(f"--power applies to {', '.join(GPUS)}, not to {name}: leave it out")
    if network is not None:
        kept = tuple(each for each in hardware.assumptions if "--network" not in each)
        hardware = replace(hardware, network=network * 1e9 / 8, assumptions=kept)
    return hardware if power is None else hardware.limited(power), devices
