"""Reads the cost of a compiled step from its program: memory, shardings, messages and FLOPs.

For GPUs, it also estimates the time.
The step does not run, and needs no data and no parameters. So one machine without accelerators can
compile and inspect a program for 256 devices.

A run and a user's step both describe themselves by `StepFacts`, and `read_step` reads either one.
"""

import math
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from functools import partial
from typing import Any, NamedTuple

import jax
from jax.sharding import Mesh

from research.algorithms.programs import needs_of
from research.base import Tree
from research.base.configuration import is_shipped
from research.communication.message import Expected
from research.cost.expected_communication import Traffic, expected, traffic
from research.cost.saved_results import SavedResults, saved_results
from research.cost.step import Step
from research.hosts.system.device_memory import PINNED_HOST
from research.hosts.system.hardware import Hardware, hardware_of
from research.models.optional_methods import HasFlopsFormula
from research.parallel.compiling.collectives import Collective, collectives
from research.parallel.compiling.excess_traffic import Needs, excess_traffic
from research.parallel.compiling.flops import (
    flops_by_pass,
    flops_without_remat,
    is_attention,
    matrix_flops,
    scores_of,
)
from research.parallel.compiling.hlo import HloProgram, parse
from research.parallel.compiling.origins import Origins
from research.parallel.compiling.step_time import StepTime, step_time
from research.parallel.kernels.cudnn_attention import deterministic_workspace
from research.parallel.pipelines.schedules import Schedule
from research.parallel.pipelines.stages import Stages
from research.parallel.pipelines.ticks import Ticks
from research.parallel.spmd.compilation import compute_capability, is_deterministic, lacks_bfloat16
from research.parallel.spmd.fsdp import without_fsdp
from research.parallel.spmd.layout import (
    axes_of_dimension,
    axes_of_spec,
    bytes_per_device,
    fsdp_axes,
)

LARGE = 2**20
"""Minimum size (bytes per device) for a warning about a replicated parameter."""


@dataclass(frozen=True)
class Memory:
    """Bytes on one device."""

    parameters: int  # also the frozen ones, and those that ZeRO gathers once in a step
    gradients: int  # part of the temporaries
    optimizer: int
    batch: int
    activations: int  # the other temporaries: activations, a layer's gathered parameters, buffers
    temporaries: int  # as planned by XLA, with the workspace of deterministic attention
    total: int  # arguments, temporaries, and results that do not reuse the memory of an argument
    on_host: int = 0  # the offloaded arguments and temporaries, which the other figures leave out


@dataclass(frozen=True)
class Load:
    """The number of examples and local steps in a step."""

    examples: int  # over all devices; of an average round, if there are clients
    steps: float | None = None  # local steps of an average client; None without clients


@dataclass(frozen=True)
class ParameterSharding:
    """A parameter and its sharding."""

    name: str
    shape: tuple[int, ...]
    split: tuple[str, ...]  # axes per dimension, `fsdp` or `data×fsdp`; empty if it is not split
    bytes: int  # on one device
    is_whole: bool  # replicated on all devices, although the mesh has axes that split parameters
    is_large: bool


@dataclass(frozen=True)
class Pipeline:
    """The schedule of a pipeline."""

    schedule: str
    stages: int
    microbatches: int
    rounds: int
    ticks: int  # forward and backward, by the schedule
    compiled_ticks: int  # ticks of the program in which stages send
    bubble: float
    forward_passes: int  # how often the layers run forward, for each microbatch
    timeline: str
    skips_idle: bool = False
    bubble_by_flops: float = 0.0  # with the compiled passes, the embedding and the head


@dataclass(frozen=True)
class Choices:
    """The settings of a step that a suggested change may set, with their present values."""

    section: str  # that has `dtype` and `remat`: `model` or `compute`
    rows: int | None  # of a batch; None if the mesh and the microbatches must stay
    microbatches: int
    zero: int
    remat: str | None
    may_recompute: bool  # whether `remat` can be set
    may_narrow: bool  # whether `dtype` can be set, and is not yet
    has_own_scan: bool = False  # whether the blocks run in a scan without `remat` too
    gathers_16_bits: bool = False  # whether ZeRO-2 would send the weights in bfloat16


@dataclass(frozen=True, repr=False)
class Inspection:
    """All results of an inspection."""

    mesh: dict[str, int]
    platform: str
    device: str
    parameters: int
    memory: Memory
    saved: tuple[SavedResults, ...]  # by the layers, for the backward pass
    placed: tuple[ParameterSharding, ...]
    traffic: tuple[Traffic, ...]
    pipeline: Pipeline | None
    messages: tuple[dict[str, Any], ...]  # the collectives by the user's lines, largest first
    unit: str  # tokens or examples; steps if a user's own step takes no batch
    flops: float  # per unit, of the program's matmuls on all devices
    time: StepTime | None  # None if the speed of the device is unknown
    warnings: tuple[str, ...]
    lowering_seconds: float
    compiling_seconds: float
    attention: str | None = None  # its kernel: cudnn, splash, or xla in our transformer
    model_flops: float | None = None  # per unit, by the formula 6 N + 12 layers · width · context
    utilization: float | None = None  # MFU: by that formula, or else by the program's matmuls
    derived: str = ""  # the options that were derived for a user's model
    remat_option: str = "--model.remat"
    passes: dict[str, str] = field(default_factory=dict)  # the lines of a run's summary
    schedule: Schedule | None = field(default=None, compare=False)
    choices: Choices | None = None  # what a suggested change may set
    settings: dict[str, str] = field(default_factory=dict)  # as Python code, for comparisons

    def to_json(self) -> dict[str, Any]:
        """Returns the content for the json module, with the ratio of every message."""
        internal = "schedule", "choices", "settings"
        content = {name: value for name, value in asdict(self).items() if name not in internal}
        if self.time is not None:
            content["time"]["total"] = self.time.total
        for row, each in zip(content["traffic"], self.traffic, strict=True):
            row["ratio"] = each.ratio
        return content


class Held(NamedTuple):
    """The bytes that a device holds besides activations."""

    stored: int  # the parameters and the frozen weights
    state: int  # these, and all other arrays that go from step to step
    gathered: int = 0  # the weights that ZeRO gathers once in a step
    gradients: int = 0
    optimizer: int = 0


class StepFacts(NamedTuple):
    """What the program of a step does not tell. The defaults describe a step from `jax.jit`."""

    mesh: Mesh
    weights: Tree  # their shapes and shardings, in nested dicts
    held: Held
    stages: Stages | None = None
    zero: int = 3
    recomputes: bool = False  # whether the backward pass of a layer repeats its forward pass
    deterministic: bool = False
    is_narrow: bool = False  # whether it computes with 16 bits on an accelerator
    expected: Sequence[Expected] = ()  # its messages in theory
    needs: Needs | None = None
    trips: float = 1  # of the loop whose length follows the data, as a client's local steps do


class CompiledStep(NamedTuple):
    """A program, with the time that it took to make."""

    program: jax.stages.Compiled
    lowering_seconds: float
    compiling_seconds: float


def read_step(
    compiled: CompiledStep, facts: StepFacts, hardware: Hardware | None = None
) -> Inspection:
    """Returns the cost of one whole step, at the rates of its devices or of some `hardware`."""
    mesh = facts.mesh
    sizes = dict(mesh.shape)
    device = mesh.devices.flat[0]
    hardware = hardware or hardware_of(device.device_kind)
    program = parse(str(compiled.program.as_text()))
    sent = collectives(program, sizes, one_branch=True)
    placed = tuple(placed_parameters(facts.weights, sizes, facts.zero))

    bubble = pipeline = None
    if stages := facts.stages:
        bubble = partial(Ticks(stages.schedule).bubble, shares_loss=stages.shares_loss)
        pipeline = _pipeline(program, sent, stages.schedule, facts.recomputes, bubble)
    time = utilization = None
    if hardware is not None:
        time = step_time(program, sizes, hardware, bubble, facts.trips)
        flops = flops_without_remat(program)
        if time.total > 0 and flops > 0:  # they are NaN for a `while_loop`
            utilization = flops / time.total / hardware.flops

    flops = matrix_flops(program, facts.trips)
    workspace = _unplanned_workspace(program, mesh) if is_deterministic(facts.deterministic) else 0

    warnings = [*_warnings(_splitting(sizes, facts.zero), placed)]
    with jax.set_mesh(mesh):
        warnings += slow_types(compiled.program)
    if facts.is_narrow:
        warnings += _float32_gathers(sent)
    if facts.needs:
        warnings += excess_traffic(program, facts.needs)
    return Inspection(
        mesh=sizes,
        platform=device.platform,
        device=device.device_kind,
        parameters=sum(leaf.size for leaf in jax.tree.leaves(facts.weights)),
        memory=_memory(compiled.program, workspace, facts.held),
        saved=saved_results(program),
        placed=placed,
        traffic=tuple(traffic(sent, [*_theory(program, sent, facts)])),
        pipeline=pipeline,
        messages=_by_origin(sent, program),
        unit="steps",
        flops=flops * mesh.size,
        time=time,
        utilization=utilization,
        warnings=tuple(warnings),
        lowering_seconds=compiled.lowering_seconds,
        compiling_seconds=compiled.compiling_seconds,
        attention=_attention(program),
        schedule=facts.stages.schedule if facts.stages else None,
    )


def inspect(
    compiled: CompiledStep, step: Step, unit: str, load: Load, hardware: Hardware | None = None
) -> Inspection:
    """Returns the cost of the `compiled` step of a run, with the FLOPs of a token or an example."""
    single = step.single
    hardware = hardware or hardware_of(single.mesh.devices.flat[0].device_kind)
    facts = StepFacts(
        single.mesh,
        step.state.parameters,
        _held(step),
        stages=single.passes.stages,
        zero=single.layout.zero,
        recomputes=step.recomputes,
        deterministic=single.compilation.deterministic,
        is_narrow=step.itemsize == 2,
        expected=expected(step),
        needs=needs_of(step.engine),
        trips=load.steps or 1,
    )
    found = read_step(compiled, facts, hardware)

    units = load.examples * (single.built.specification.shape[0] if unit == "tokens" else 1)
    model_flops = formula_flops(step)
    utilization = found.utilization
    if found.time and hardware and model_flops:
        peak = single.mesh.size * hardware.flops
        utilization = model_flops * units / found.time.total / peak
    has_attention = isinstance(step.model, HasFlopsFormula) and step.model.summed_attention_width()
    return replace(
        found,
        parameters=sum(leaf.size for leaf in jax.tree.leaves(single.built.own_shapes)),
        attention=found.attention or ("xla" if has_attention else None),
        unit=unit,
        flops=found.flops / units,
        model_flops=model_flops,
        utilization=utilization,
        remat_option="--model.remat" if is_shipped(type(step.model)) else "--compute.remat",
    )


# Memory and shardings ---------------------------------------------------------------------------


def _held(step: Step) -> Held:
    state = step.state
    single = step.single
    parameters = bytes_on_device(state.parameters)
    frozen = bytes_on_device(single.built.frozen.abstract)
    held = Held(
        stored=parameters + frozen,
        state=bytes_on_device(state) + frozen,
        gradients=parameters,
        optimizer=bytes_on_device(state.optimizer),
    )
    if single.layout.zero == 3:
        return held
    sums = single.shards if single.plan.microbatches > 1 else single.layout.sent
    stored = jax.tree.leaves(single.abstract_state.parameters)
    pairs = zip(jax.tree.leaves(single.layout.sent), stored, strict=True)
    sent = [shard for shard, weight in pairs if fsdp_axes(weight)]
    return held._replace(
        gathered=bytes_per_device(without_fsdp(sent)),
        gradients=bytes_per_device(without_fsdp(sums) if single.accumulates_by_device else sums),
    )


def bytes_on_device(shapes: Tree) -> int:
    """Returns the bytes of these arrays on one device, without those that are offloaded."""
    leaves = jax.tree.leaves(shapes)
    return bytes_per_device([x for x in leaves if x.sharding.memory_kind != PINNED_HOST])


def _unplanned_workspace(program: HloProgram, mesh: jax.sharding.Mesh) -> int:
    """Returns the bytes of deterministic attention that the program's memory leaves out.

    For absent GPUs, cuDNN builds no plans, so each call states an empty workspace. The calls run
    one after another, and the largest one counts as if it ran at the peak of the step's memory.
    """
    calls = (visit.instruction for visit in program.visits() if is_attention(visit.instruction))
    backward = [call for call in calls if re.search(r'\$fmha\w*Backward"', call.attributes)]
    # The workspace is the last result of a call.
    scores = [math.prod(scores_of(call)) for call in backward if not call.arrays[-1].size]
    if not scores:
        return 0
    with jax.set_mesh(mesh):
        return deterministic_workspace(max(scores), compute_capability())


def _memory(compiled: jax.stages.Compiled, workspace: int, held: Held) -> Memory:
    planned = compiled.memory_analysis()
    assert planned is not None
    arguments = planned.argument_size_in_bytes
    temporaries = planned.temp_size_in_bytes + workspace
    results = planned.output_size_in_bytes - planned.alias_size_in_bytes
    return Memory(
        parameters=held.stored + held.gathered,
        gradients=held.gradients,
        optimizer=held.optimizer,
        batch=max(arguments - held.state, 0),
        activations=max(temporaries - held.gradients - held.gathered, 0),
        temporaries=temporaries,
        total=arguments + results + temporaries,
        on_host=planned.host_argument_size_in_bytes + planned.host_temp_size_in_bytes,
    )


def _splitting(mesh: Mapping[str, int], zero: int) -> tuple[str, ...]:
    """Returns the mesh axes that are meant to split the stored parameters."""
    axes = ("stage", *["fsdp"] * (zero > 1), "expert", "tensor")
    return tuple(axis for axis in axes if mesh[axis] > 1)


def placed_parameters(
    weights: Any, mesh: Mapping[str, int], zero: int
) -> Iterator[ParameterSharding]:
    """Yields the sharding of each of the `weights`, which are nested dicts."""
    splitting = _splitting(mesh, zero)
    for path, leaf in jax.tree_util.tree_leaves_with_path(weights):
        entries = [*leaf.sharding.spec, *[None] * leaf.ndim][: leaf.ndim]
        yield ParameterSharding(
            name="/".join(str(each.key) for each in path),
            shape=leaf.shape,
            split=tuple("×".join(axes_of_dimension(entry)) for entry in entries),
            bytes=bytes_per_device(leaf),
            is_whole=bool(splitting) and not {*axes_of_spec(leaf.sharding.spec)} & {*splitting},
            is_large=bytes_per_device(leaf) >= LARGE,
        )


def _warnings(axes: tuple[str, ...], placed: tuple[ParameterSharding, ...]) -> Iterator[str]:
    for each in placed:
        if each.is_whole and each.is_large:
            yield (
                f"{each.name} {list(each.shape)} is replicated on every device "
                f"({each.bytes / 2**20:.1f} MiB): it is not sharded over {' or '.join(axes)}"
            )


def slow_types(compiled: jax.stages.Compiled) -> Iterator[str]:
    """Yields a warning if a `compiled` program has a type that its GPUs only emulate."""
    if lacks_bfloat16() and "bf16[" in str(compiled.as_text()):
        yield "these GPUs have no tensor cores for bfloat16, so matmuls take as long as in float32"


# Messages ----------------------------------------------------------------------------------------


def _theory(program: HloProgram, found: list[Collective], facts: StepFacts) -> Iterator[Expected]:
    """Yields the expected messages. Over `replica`, algorithms state the sum of all branches."""

    def between_replicas(sent: list[Collective], kind: str) -> float:
        return sum(each.total for each in sent if (each.kind, each.axes) == (kind, ("replica",)))

    for row in facts.expected:
        if row.axes == ("replica",):
            in_all_branches = between_replicas(collectives(program, facts.mesh.shape), row.kind)
            if in_all_branches:
                share = between_replicas(found, row.kind) / in_all_branches
                row = replace(row, wire=share * row.wire)
        yield row


def _float32_gathers(found: list[Collective]) -> Iterator[str]:
    """Yields a warning if a step in bfloat16 gathers parameters in float32."""
    gathers = [each for each in found if (each.kind, each.axes) == ("all-gather", ("fsdp",))]
    size = sum(each.total for each in gathers if each.dtypes == ("f32",))
    if size >= LARGE:
        yield f"{size / 1e6:,.0f} MB of parameters are gathered in float32, twice what is needed"


def _by_origin(found: list[Collective], program: HloProgram) -> tuple[dict[str, Any], ...]:
    """Returns the collectives by the user's lines and parameters, largest first."""
    origins = Origins(program)
    rows: dict[tuple[str, ...], dict[str, Any]] = {}
    for collective in found:
        computation = program.computations[collective.computation]
        origin = origins.of_collective(
            computation, computation.instructions[collective.instruction]
        )
        source = collective.source
        direction = "backward " if "transpose(" in source else ""
        operation = direction + source.split("/")[-1]
        key = {
            "collective": collective.kind,
            "axes": " × ".join(collective.axes),
            "operation": "several, merged by XLA" if ":" in source else operation,
            "parameter": origin.parameter,
            "code": origin.code,
            "line": origin.line,
        }
        row = rows.setdefault((*key.values(),), {**key, "calls": 0, "sent": 0.0})
        row["calls"] += collective.calls
        row["sent"] += collective.total
    return tuple(sorted(rows.values(), key=lambda row: -row["sent"]))


def _pipeline(
    program: HloProgram,
    found: list[Collective],
    schedule: Schedule,
    recomputes: bool,
    bubble: Callable[[Mapping[str, float]], float],
) -> Pipeline:
    return Pipeline(
        schedule=schedule.name,
        stages=schedule.stages,
        microbatches=schedule.microbatches,
        rounds=schedule.rounds,
        ticks=len(Ticks(schedule).messages()),
        compiled_ticks=compiled_ticks(found),
        bubble=schedule.bubble,
        forward_passes=1 + schedule.recomputes + recomputes,
        timeline=schedule.text(),
        skips_idle=schedule.skips_idle,
        bubble_by_flops=bubble(flops_by_pass(program)),
    )


def compiled_ticks(found: list[Collective]) -> int:
    """Returns the number of ticks in which the program sends activations or their gradients to
    another stage."""
    permutes = [each for each in found if each.kind == "collective-permute"]
    exchanges = [each for each in permutes if "runs_" in each.source and "pass_" not in each.source]
    largest = max((each.payload for each in exchanges), default=0)
    return sum(each.calls for each in exchanges if each.payload == largest)


# Arithmetic --------------------------------------------------------------------------------------


def _attention(program: HloProgram) -> str | None:
    if any(is_attention(visit.instruction) for visit in program.visits()):
        return "cudnn"
    is_splash = any("splash_mha" in visit.instruction.name for visit in program.visits())
    return "splash" if is_splash else None


def formula_flops(step: Step) -> float | None:
    """Returns the FLOPs per token of a transformer, forward and backward, without recomputation
    (Chowdhery et al. 2022, *PaLM*, arXiv:2204.02311, appendix B). A mixture counts only the chosen
    experts, and frozen weights need no gradient."""
    model = step.model
    if not isinstance(model, HasFlopsFormula):
        return None
    active = model.active_parameters(step.single.built.own_shapes)
    frozen = sum(leaf.size for leaf in jax.tree.leaves(step.single.built.structure.frozen))
    context = step.single.built.specification.shape[0]
    return 6 * active + 4 * frozen + 12 * model.summed_attention_width() * context
