"""`research plan`: searches for the fastest mesh of an experiment, without accelerators."""

import math
import os
import shlex
import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

import jax
from flax import nnx

from research.algorithms import Synchronous
from research.algorithms.algorithm import fits_any_order
from research.base.configuration import is_shipped
from research.cost.inspect_program import Inspection
from research.cost.planner.own_time import Counts
from research.cost.planner.search import (
    Budget,
    Implementation,
    Plan,
    Planning,
    Setting,
    corrected,
    estimate,
    is_possible,
    length_of,
    meshes_too_large,
    ranked,
    ranked_schedules,
    remaining,
    replicated_plans,
    search_stages_of_zero,
)
from research.cost.planner.workload import Division, Saved, Workload
from research.cost.topology import devices_of
from research.data import Dataset, load_data
from research.errors import UserError
from research.experiment import Experiment, MeshConfig
from research.hosts.group.log import spinner
from research.hosts.system.accelerators import JAX_MEMORY_SHARE, RAISED_SHARE
from research.hosts.system.hardware import GPUS, HARDWARE, Hardware, reported_hardware
from research.models import TransformerConfig
from research.models.frozen import is_frozen
from research.models.specification import Specification
from research.models.wrapping.lora import AdaptedModel, LoRA
from research.parallel.compiling.memory_budget import Refusal, unless_refused
from research.parallel.kernels.attention_choice import FUSED
from research.parallel.library.choice.choosing import Choice, Problem
from research.parallel.library.choice.machine import Machine
from research.parallel.library.choice.plans import Plan as ChosenPlan
from research.runs.planning.inspect import (
    data_for_shapes,
    inspect_experiment,
    inspect_on,
    largest_batch,
    stated_shapes,
)
from research.runs.planning.plan_by_compiling import COMPILED, Shortlist, absent_devices
from research.runs.planning.problem import (
    Values,
    optimizer_bytes,
    options_of,
    problem_of,
    settings_of,
)
from research.runs.plots.console import ProgressBar
from research.runs.preparation.chosen_plan import before_choice

COMPILING_THREADS = 4
"""Number of plans that are compiled at a time. Each takes about one core."""

NEEDS = {
    "cudnn": "an NVIDIA GPU from the A100 on, and heads whose width is a multiple "
    "of 8 up to 128 (256 on the H100 and H200)",
    "splash": "a TPU, and heads of a width up to 256",
    "pallas": "a TPU, H100 or H200, and sizes that are multiples of 128",
}
"""The conditions of each kernel."""
NO_FLASH = "attention falls back to XLA's slower kernel; `research inspect --topology` says why"
UNKNOWN_BASE = "the frozen weights are float32; --adapter.base-dtype bfloat16 halves them"
ROUNDING = "these options select bfloat16, which changes the numbers: compare a short run's loss"
MORE_MEMORY = f"you set XLA_PYTHON_CLIENT_MEM_FRACTION={RAISED_SHARE}: JAX's default is too small"
NO_REPLICAS = "--network changes these times, but DiLoCo is planned only for our transformer"


def plan_experiment(
    experiment: Experiment,
    hardware: Hardware,
    devices: int,
    hours_between_failures: float,
    budget: Budget | None = None,
    with_replicas: bool = False,
    program: Implementation = "research",
    num_compiled: int = 0,
    bar: ProgressBar | None = None,
) -> Planning:
    """Returns the fastest plans for an experiment on this number of `devices`.

    Without a `budget`, the run has the steps of the experiment. `with_replicas` also searches for
    the period of DiLoCo. With `num_compiled`, only so many of the fastest plans remain, corrected
    by their compiled programs. Other models than our transformer get the ranking of `shard`.

    Raises UserError if the experiment cannot be planned, or no plan fits.
    """
    began = time.perf_counter()
    check_hosts(devices, hardware)
    experiment = before_choice(experiment).replace({"sharding.plan": None})
    if (memory_gb := experiment.compute.memory_gb) is not None:  # the search chooses remat itself
        hardware = replace(hardware, usable=min(hardware.usable, 1e9 * memory_gb / hardware.memory))
        experiment = experiment.replace({"compute.memory_gb": None})
    if not isinstance(experiment.algorithm, Synchronous):
        raise UserError(
            "research plan searches for synchronous training: use --algorithm synchronous; "
            "--network also plans DiLoCo"
        )
    if program == "megatron" and experiment.adapter is not None:
        raise UserError("--program megatron trains all parameters: leave it out, or --adapter")
    if program == "megatron" and experiment.sharding.zero in (1, 2):
        raise UserError(
            "--program megatron shards its optimizer over `data`: leave it out, or --sharding.zero"
        )
    name = name_of(hardware)
    adapter, assumptions, (_, batch) = (
        experiment.adapter,
        hardware.assumptions,
        largest_batch(experiment),
    )
    if experiment.run.batch_schedule:
        assumptions += (f"all steps have the largest batch of --run.batch-schedule, {batch:,}",)
    if adapter is not None and adapter.base_dtype == "auto":
        assumptions += (UNKNOWN_BASE,)
    is_known = adapter is None or (isinstance(adapter, LoRA) and not adapter.trained)
    found: dict[str, Any] = {"configured": None, "replicated": ()}
    if isinstance(experiment.model, TransformerConfig) and is_known:
        setting = replace(setting_of(experiment, hardware), program=program)
        plans = search_stages_of_zero(setting, devices)
        found["too_large"] = tuple(meshes_too_large(setting, devices, plans))
        step, parameters = setting.workload.tokens, setting.workload.parameters
        if setting.workload.model.attention == "auto" and not setting.has_flash:
            assumptions += (NO_FLASH,)
        if num_compiled:
            plans = compiled_plans(experiment, plans[:num_compiled], name)
        found["configured"] = configured = configured_plan(experiment, setting, devices)
        found["replicated"] = tuple(replicated_plans(setting, devices)) if with_replicas else ()
        staged = [plan for plan in (configured, plans[0]) if plan and plan.division.stage > 1]
        if staged and program == "research":
            found["schedules"] = ranked_schedules(setting, staged[0])
    else:
        if program != "research":
            raise UserError(f"--program {program} needs our own transformer: leave it out")
        data = data_for_shapes(experiment)
        shortlist = _shortlist(experiment, data, hardware, name, devices, num_compiled, bar)
        plans = shortlist.fitting
        num_compiled = len(shortlist.inspections)
        step = shortlist.units
        parameters = sum(weight.size for weight in shortlist.choice.counts.weights)
        warnings = shortlist.warnings + (NO_REPLICAS,) * with_replicas
        warnings += (ROUNDING,) * ("bfloat16" in plans[0].options)
        found |= {"too_large": shortlist.too_large, "left_out": shortlist.left_out}
        found |= {"warnings": warnings, "unit": data.unit}
    is_limited = hardware.platform == "gpu" and hardware.usable < 1  # a report has JAX's share
    if is_limited and plans[0].memory.total > JAX_MEMORY_SHARE * hardware.memory:
        assumptions += (MORE_MEMORY,)
    goodput = remaining(devices, hours_between_failures)
    tokens = experiment.batch_sizes.before(experiment.run.steps) * step // batch
    length = length_of(plans[0], step, goodput["synchronous"], budget or Budget(tokens=tokens))
    return Planning(
        hardware=name,
        devices=devices,
        parameters=parameters,
        plans=tuple(plans),
        goodput=goodput,
        length=length if budget else replace(length, steps=experiment.run.steps),
        seconds=time.perf_counter() - began,
        is_compiled=num_compiled > 0,
        assumptions=assumptions,
        usable_memory=hardware.usable_memory,
        **found,
    )


def _shortlist(
    experiment: Experiment,
    data: Dataset,
    hardware: Hardware,
    name: str,
    count: int,
    num_compiled: int,
    bar: ProgressBar | None,
) -> Shortlist:
    """Returns the best plans for any model, on `count` devices with this `name`.

    The config's mesh may be meant for other devices, so only its `expert` and `context` stay.
    """
    kept = {axis: max(getattr(experiment.mesh, axis), 1) for axis in ("expert", "context")}
    stated = replace(experiment, mesh=MeshConfig(**kept))
    tokens = data.specification.shape[0] if data.unit == "tokens" else 1
    with absent_devices(name, count) as devices:
        first = (devices or jax.devices())[0]
        stated, problem, precision = _in_bfloat16(stated, data, first, hardware)
        choice = Choice(problem, Machine.absent(hardware, count))

        def options(plan: ChosenPlan) -> str:
            # They follow the config, and so replace all axes that it names.
            settings = settings_of(replace(stated, mesh=experiment.mesh), plan)
            return options_of({"mesh.data": plan.data} | settings | precision)

        def inspect(plan: ChosenPlan) -> Inspection:
            planned = stated.replace(settings_of(stated, plan))
            planned.check()
            return inspect_on(planned, devices, data, hardware)

        shortlist = Shortlist(choice, options, largest_batch(experiment)[1] * tokens)
        if devices is None:
            shortlist.estimate()
        else:
            shortlist.compile(inspect, num_compiled or COMPILED, bar or ProgressBar())
    return shortlist


def _in_bfloat16(
    experiment: Experiment, data: Dataset, device: jax.Device, hardware: Hardware
) -> tuple[Experiment, Problem, Values]:
    """Returns `experiment` with bfloat16, its problem, and the change. The dtype stays if the model
    refuses bfloat16, or if the `hardware` has no units for it."""
    path = "model.dtype" if is_shipped(type(experiment.model)) else "compute.dtype"
    precision: Values = {path: "bfloat16"}
    if experiment.compute.dtype is None and hardware.has_bfloat16:
        with suppress(Exception):  # a user's code may refuse a dtype in any way
            rounded = experiment.replace(precision)
            return rounded, problem_of(rounded, data, device), precision
    return experiment, problem_of(experiment, data, device), {}


def with_options(experiment: Experiment, plan: Plan) -> Experiment:
    """Returns `experiment` with the options of a `plan`."""
    words = shlex.split(plan.options)
    pairs = zip((name[2:].replace("-", "_") for name in words[::2]), words[1::2], strict=True)
    flags = {"True": True}
    return experiment.replace({n: int(x) if x.isdigit() else flags.get(x, x) for n, x in pairs})


def compiled_plans(experiment: Experiment, plans: Sequence[Plan], hardware: str) -> list[Plan]:
    """Compiles `plans` for the GPUs with this name, and returns those that fit, fastest first.

    Raises UserError if none fits, or if the compiler is not installed.
    """

    def compiled(plan: Plan) -> Plan | Refusal:
        planned = with_options(experiment, plan)
        topology = f"{hardware}:{plan.division.devices}"
        inspection = unless_refused(lambda: inspect_experiment(planned, topology))
        if isinstance(inspection, Refusal):
            return inspection
        assert inspection.time is not None, "the hardware is known"
        return corrected(plan, inspection.memory, inspection.time, counts_of(inspection, planned))

    devices_of(f"{hardware}:{plans[0].division.devices}")  # loads the compiler for all threads
    with spinner("compiling"), ThreadPoolExecutor(COMPILING_THREADS) as threads:
        outcomes = list(threads.map(compiled, plans))
    results = [outcome for outcome in outcomes if not isinstance(outcome, Refusal)]
    if not results:
        raise UserError(
            f"no plan of --compile {len(plans)} fits, because the compiler finds each too large "
            f"for the {hardware}: compile more plans, or use more --devices"
        )
    usable = GPUS[hardware].usable_memory
    if (missing := min(plan.memory.total for plan in results) - usable) > 0:
        raise UserError(
            f"no plan of --compile {len(plans)} fits, because {missing / 1e9:.1f} GB are missing "
            f"on each {hardware}: compile more plans, or use more --devices"
        )
    return ranked(plan for plan in results if plan.memory.total <= usable)


def counts_of(inspection: Inspection, experiment: Experiment) -> Counts:
    """Returns the work of a device in the compiled step of `experiment`."""
    assert inspection.time is not None, "the hardware is known"
    tokens = largest_batch(experiment)[1] * _specification(experiment).shape[0]
    flops = inspection.flops * tokens / math.prod(inspection.mesh.values())
    return Counts(flops, inspection.time.bytes, sum(each.wire for each in inspection.traffic))


def setting_of(experiment: Experiment, hardware: Hardware) -> Setting:
    """Returns the setting of a search by formulas. Raises UserError without bfloat16."""
    model, batches = experiment.model, tuple(experiment.batch_sizes.parts.values())
    assert isinstance(model, TransformerConfig)
    if model.dtype != "bfloat16":
        raise UserError(
            f"research plan knows the speed of accelerators in bfloat16 only, but --model.dtype is "
            f"{model.dtype}: add --model.dtype bfloat16"
        )
    specification = _specification(experiment)
    model.check(specification)
    (sequence,) = specification.shape
    workload = Workload(model.complete(specification), sequence, max(batches))
    after_step, has_turns = experiment.after_step, isinstance(experiment.objective, tuple)
    any_order = fits_any_order(experiment.optimizer, after_step, has_turns)
    any_order &= not experiment.pipeline.stores_in_order
    workload = replace(workload, has_after_step=after_step is not None, any_order=any_order)
    if isinstance(experiment.adapter, LoRA):
        workload = _adapted(workload, experiment.adapter, specification)
    setting = Setting(
        workload,
        hardware,
        experiment.pipeline,
        optimizer_bytes(experiment),
        named_axes=tuple(axis for axis, size in vars(experiment.mesh).items() if size != 1),
        zero=experiment.sharding.zero,
        batches=batches,
    )
    _check_kernels(setting)
    return setting


def _check_kernels(setting: Setting) -> None:
    """Raises UserError if the model demands a kernel that does not apply."""
    model, hardware = setting.workload.model, setting.hardware
    has_attention = setting.has_flash and model.attention == FUSED[hardware.platform]
    if model.attention not in ("auto", "xla") and not has_attention:
        raise UserError(
            f"--model.attention {model.attention} needs {NEEDS[model.attention]}, but the plan is "
            f"for the {hardware.name}, heads of width {model.size_of_head} and a context of "
            f"{setting.workload.sequence}: use --model.attention auto"
        )
    if model.experts and model.expert_kernel == "pallas" and not setting.has_grouped(1):
        raise UserError(
            f"--model.expert-kernel pallas needs {NEEDS['pallas']}, but the plan is for the "
            f"{hardware.name}, a width of {model.width} and a hidden size of "
            f"{setting.workload.hidden(1)}: use --model.expert-kernel auto"
        )


def _specification(experiment: Experiment) -> Specification:
    describe = stated_shapes(experiment)
    return describe() if describe else load_data(experiment.data).specification


def _adapted(workload: Workload, adapter: LoRA, specification: Specification) -> Workload:
    """Returns `workload` with LoRA."""
    adapted = AdaptedModel(workload.model, adapter)
    module = nnx.eval_shape(lambda: adapted.build(specification, nnx.Rngs(0)))
    trained = nnx.state(module, nnx.All(nnx.Param, nnx.Not(is_frozen)))
    count = sum(math.prod(leaf.shape) for leaf in jax.tree.leaves(trained))
    size = 2 if adapter.base_dtype == "bfloat16" else 4
    return replace(workload, adapters=count, rank=adapter.rank, frozen_bytes=size)


def configured_plan(experiment: Experiment, setting: Setting, devices: int) -> Plan | None:
    """Returns the plan with the mesh, microbatches and recomputation of the experiment, or None if
    its mesh does not fit these devices, the model or the batch."""
    try:
        sizes = experiment.mesh.sizes(devices)
    except UserError:
        return None
    if sizes.pop("replica") > 1:
        return None
    mesh = Division.of(sizes, experiment.optimizer.microbatches)
    if not is_possible(setting, mesh):
        return None
    # On a GPU, attention saves no scores: `attention` saves as much as `none`.
    saved: dict[str, Saved] = {"attention": "none", "dots": "dots_without_batch"}
    assert isinstance(experiment.model, TransformerConfig)
    remat: Any = experiment.model.remat
    return estimate(setting, mesh, saved.get(remat, remat))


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


def name_of(hardware: Hardware) -> str:
    """Returns the name in `--hardware`, or else that in JAX."""
    names = (key for key, each in HARDWARE.items() if each.name == hardware.name)
    return next(names, hardware.name)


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
