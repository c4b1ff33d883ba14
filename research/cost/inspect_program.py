"""Reads the cost of a compiled step from its program: memory, shardings, messages and FLOPs.

For GPUs, it also estimates the time.
The step does not run, and needs no data and no parameters. So one machine without accelerators can
compile and inspect a program for 256 devices.

The memory includes the results of the layers that the step saves for its backward pass.
The layers run in a loop, and so does their backward pass. What the second loop reads from the first
one is in memory at the same time, for all layers. Unrolled layers have no loops. Then the names of
the operations tell the two passes apart. `--model.remat full` saves less, and computes more.
A pipeline stage saves these results in slots, one for each microbatch that waits for its gradient.
"""

import math
import re
from collections import defaultdict
from collections.abc import Iterator, Mapping
from dataclasses import asdict, dataclass, field, replace
from functools import partial
from typing import Any

import jax

from research.base import Tree
from research.base.configuration import is_shipped
from research.communication.message import Expected
from research.cost.expected_communication import Traffic, expected, traffic
from research.cost.step import Step
from research.hosts.system.device_memory import PINNED_HOST
from research.hosts.system.hardware import Hardware, hardware_of
from research.models.optional_methods import HasFlopsFormula
from research.parallel.compiling.collectives import Collective, collectives
from research.parallel.compiling.excess_traffic import excess_traffic
from research.parallel.compiling.flops import (
    flops_by_pass,
    flops_without_remat,
    is_attention,
    matrix_flops,
    scores_of,
)
from research.parallel.compiling.hlo import (
    Array,
    Computation,
    HloProgram,
    Instruction,
    parse,
    pass_of,
)
from research.parallel.compiling.origins import Origins
from research.parallel.compiling.step_time import StepTime, step_time
from research.parallel.kernels.cudnn_attention import deterministic_workspace
from research.parallel.pipelines.schedules import Schedule
from research.parallel.pipelines.ticks import Ticks
from research.parallel.spmd.compilation import compute_capability, is_deterministic, lacks_bfloat16
from research.parallel.spmd.fsdp import without_fsdp
from research.parallel.spmd.layout import (
    axes_of_dimension,
    axes_of_spec,
    bytes_per_device,
    fsdp_axes,
)

UNCHANGED = ("bitcast", "copy", "reshape", "convert", "transpose", "broadcast", "reduce-precision")
"""Instructions that do not compute what they return."""
_STORE = (
    r"pass_(forward|loss)/(piece_\d+/)?(alone/)?(runs_\w+/while/body/)?(jit\(\w+\)/)?"
    r"dynamic_update_slice$"
)
"""Name of an operation with which a pass of a pipeline fills a slot, outside of the model."""


@dataclass(frozen=True)
class SavedResults:
    """Results of the same type and shape."""

    dtype: str
    shape: tuple[int, ...]  # on one device; [layers, ...] in a loop, and [slots, ...] on a stage
    count: int
    bytes: int  # of all together
    operations: tuple[str, ...]  # in JAX, such as `dot_general`


def saved_results(program: HloProgram) -> tuple[SavedResults, ...]:
    """Returns what the layers save for the backward pass, largest first."""
    groups: dict[Array, list[str]] = defaultdict(list)
    if any(pass_of(visit.instruction) for visit in program.visits()):
        saved = _saved_in_slots(program)
    else:
        saved, outside = [*_saved(program)], [*_saved_without_loops(program)]
        # Unrolled layers save outside of loops, but a chunked head or blockwise attention is one.
        if sum(array.bytes for array, _ in outside) > sum(array.bytes for array, _ in saved):
            saved += outside
    for array, operation in saved:
        groups[array].append(operation)
    found = [
        SavedResults(
            array.dtype,
            array.shape,
            len(operations),
            len(operations) * array.bytes,
            tuple(sorted({operation for operation in operations if operation})),
        )
        for array, operations in groups.items()
    ]
    return tuple(sorted(found, key=lambda each: -each.bytes))


def _saved(program: HloProgram) -> Iterator[tuple[Array, str]]:
    """Yields each array that a backward loop gets from a forward loop, with its operation."""
    for visit in program.visits():
        backward, computation = visit.instruction, visit.computation
        if backward.opcode != "while" or "transpose(" not in backward.source:
            continue
        arguments = computation.instructions[backward.operands[0]]
        for name in arguments.operands:
            part = _unchanged(computation, computation.instructions[name])
            if part.opcode != "get-tuple-element":
                continue
            forward = computation.instructions[part.operands[0]]
            if forward.opcode == "while" and "transpose(" not in forward.source:
                body = program.computations[str(forward.attribute("body"))]
                result = body.instructions[body.root.operands[int(str(part.attribute("index")))]]
                yield part.arrays[0], _operation(program, body, result)


def _saved_without_loops(program: HloProgram) -> Iterator[tuple[Array, str]]:
    """Yields each result of the forward pass that the backward pass reads, with its operation."""
    seen: set[tuple[str, str]] = set()
    for visit in program.visits():
        computation = visit.computation
        reads = _is_backward(visit.instruction) and computation.name not in program.fusions
        for name in visit.instruction.operands if reads else ():
            value = computation.instructions[name]
            while value.opcode == "bitcast":
                value = computation.instructions[value.operands[0]]
            is_forward = "jvp(" in value.source and not _is_backward(value)
            if is_forward and len(value.arrays) == 1 and (computation.name, value.name) not in seen:
                seen.add((computation.name, value.name))
                yield value.arrays[0], value.source.rpartition("/")[2]


def _saved_in_slots(program: HloProgram) -> list[tuple[Array, str]]:
    """Returns each array [slots, ...] in which a stage saves its layers' results, with its
    operation. The forward pass also stores its output, in the same slots as the loss does."""
    stores: dict[str, dict[str, list[tuple[Array, str]]]] = {"forward": {}, "loss": {}}
    for visit in program.visits():
        store, computation = visit.instruction, visit.computation
        if store.opcode != "dynamic-update-slice" or not (found := re.search(_STORE, store.source)):
            continue
        # Each phase of a schedule writes the same arrays, in a loop or after another phase.
        _, before = _origin(program, computation, computation.instructions[store.operands[0]])
        if before.opcode != store.opcode:
            phase = program.fusions.get(computation.name, (computation,))[0].name
            row = store.arrays[0], _operation(program, computation, store)
            stores[found[1]].setdefault(phase, []).append(row)
    saved, of_loss = (max(each.values(), key=len, default=[]) for each in stores.values())
    for array, _ in of_loss:
        if outputs := [row for row in saved if row[0] == array]:
            saved.remove(outputs[-1])
    return saved


def _is_backward(instruction: Instruction) -> bool:
    """Returns whether the outermost derivative around an instruction is a backward pass."""
    return instruction.source.partition("jvp(")[0].endswith("transpose(")


def _unchanged(computation: Computation, instruction: Instruction) -> Instruction:
    while instruction.opcode in UNCHANGED and instruction.operands:
        instruction = computation.instructions[instruction.operands[0]]
    return instruction


def _origin(program: HloProgram, computation: Computation, value: Instruction) -> tuple[Any, Any]:
    """Returns the computation and the instruction from which a `value` comes."""
    caller = value = _unchanged(computation, value)
    if value.opcode == "parameter" and computation.name in program.fusions:
        number = next(n for n, each in computation.parameters.items() if each is value)
        outer, fusion = program.fusions[computation.name]
        return _origin(program, outer, outer.instructions[fusion.operands[number]])
    index = int(value.attribute("index") or 0)
    if value.opcode == "get-tuple-element":
        caller = _unchanged(computation, computation.instructions[value.operands[0]])
    if caller.opcode not in ("fusion", "while"):
        return computation, value
    inner = program.computations[caller.attribute("calls") or str(caller.attribute("body"))]
    result = inner.root.operands[index] if inner.root.opcode == "tuple" else inner.root.name
    return _origin(program, inner, inner.instructions[result])


def _operation(program: HloProgram, computation: Computation, value: Instruction) -> str:
    """Returns the operation in JAX that has computed a `value`."""
    computation, value = _origin(program, computation, value)
    if value.opcode == "dynamic-update-slice":  # into the array of all layers or microbatches
        return _operation(program, computation, computation.instructions[value.operands[1]])
    return value.source.rpartition("/")[2]


Held = tuple[int, int, int, int, int]
"""Bytes on a device: stored and gathered weights, gradients, optimizer, and the whole state."""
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
            # Scripts know the matmuls as "products".
            content["time"] |= {"total": self.time.total, "products": self.time.matmuls}
        for row, each in zip(content["traffic"], self.traffic, strict=True):
            row["ratio"] = each.ratio
        return content


def inspect(
    compiled: jax.stages.Compiled,
    step: Step,
    unit: str,
    load: Load,
    seconds: tuple[float, float],
    hardware: Hardware | None = None,
) -> Inspection:
    """Returns the cost of the `compiled` training step.

    `seconds` are the times for lowering and compiling. In federated learning, the number of local
    steps depends on the data of a client. The FLOPs are then those of an average client, in a round
    in which all updates are finite.
    """
    single, model_flops = step.single, formula_flops(step)
    units = load.examples * (single.specification.shape[0] if unit == "tokens" else 1)
    hardware = hardware or hardware_of(single.mesh.devices.flat[0].device_kind)
    parts = single.pipeline, single.zero, step.recomputes, _held(step), seconds, hardware
    found, program, sent = read_step(
        compiled,
        single.mesh,
        step.state.parameters,
        *parts,
        deterministic=single.compiler.deterministic,
    )
    flops, utilization = found.flops, found.utilization
    if load.steps is not None:
        flops = matrix_flops(program, load.steps, branches=False) * single.mesh.size
    if found.time and hardware and model_flops:
        peak = single.mesh.size * hardware.flops
        utilization = model_flops * units / found.time.total / peak
    has_attention = isinstance(step.model, HasFlopsFormula) and step.model.summed_attention_width()
    needs = step.functions._needs()
    excess = excess_traffic(program, needs) if needs else ()
    return replace(
        found,
        parameters=sum(leaf.size for leaf in jax.tree.leaves(single.own_shapes)),
        traffic=tuple(traffic(sent, [*_theory(program, sent, step)])),
        attention=found.attention or ("xla" if has_attention else None),
        unit=unit,
        flops=flops / units,
        model_flops=model_flops,
        utilization=utilization,
        warnings=(*found.warnings, *_float32_gathers(sent, step), *excess),
        remat_option="--model.remat" if is_shipped(type(step.model)) else "--compute.remat",
    )


def read_step(
    compiled: Any,
    mesh: Any,
    weights: Any,
    stages: Any,
    zero: int,
    recomputes: bool,
    held: Held,
    seconds: tuple[float, float],
    hardware: Any = None,
    deterministic: bool = False,
) -> tuple[Inspection, HloProgram, list[Collective]]:
    """Returns all that needs no formula, and so is known of a step in a user's own loop too."""
    text, sizes, device = str(compiled.as_text()), dict(mesh.shape), mesh.devices.flat[0]
    program, hardware = parse(text), hardware or hardware_of(device.device_kind)
    found = collectives(program, sizes, one_branch=True)
    placed = tuple(placed_parameters(weights, sizes, zero))
    bubble = stages and partial(Ticks(stages.schedule).bubble, shares_loss=stages.shares_loss)
    workspace = _unplanned_workspace(program, mesh) if is_deterministic(deterministic) else 0
    time = hardware and step_time(program, sizes, hardware, bubble)
    share = time and time.total and flops_without_remat(program) / time.total / hardware.flops
    with jax.set_mesh(mesh):
        slow = [*slow_types(compiled)]
    inspection = Inspection(
        mesh=sizes,
        platform=device.platform,
        device=device.device_kind,
        parameters=sum(leaf.size for leaf in jax.tree.leaves(weights)),
        memory=_memory(compiled, workspace, *held),
        saved=saved_results(program),
        placed=placed,
        traffic=tuple(traffic(found, [])),
        pipeline=stages and _pipeline(program, found, stages.schedule, recomputes, bubble),
        messages=_by_origin(found, program),
        unit="steps",
        flops=matrix_flops(program) * mesh.size,
        time=time,
        utilization=share if share and share > 0 else None,  # it is NaN for a `while_loop`
        warnings=(*_warnings(_splitting(sizes, zero), placed), *slow),
        lowering_seconds=seconds[0],
        compiling_seconds=seconds[1],
        attention=_attention(program),
        schedule=stages and stages.schedule,
    )
    return inspection, program, found


# Memory and shardings ---------------------------------------------------------------------------


def _held(step: Step) -> Held:
    state = step.state
    parameters = _bytes_on_device(state.parameters)
    optimizer = _bytes_on_device(state.optimizer)
    frozen = _bytes_on_device(step.single.frozen.abstract)
    gradients, gathered, single = parameters, 0, step.single
    if single.zero < 3:
        sums = single.shards if single.microbatches > 1 else single.sent_shards
        gradients = bytes_per_device(without_fsdp(sums) if single.accumulates_by_device else sums)
        pairs = zip(
            *map(jax.tree.leaves, (single.sent_shards, single.abstract_state.parameters)),
            strict=True,
        )
        sent = [each for each, stored in pairs if fsdp_axes(stored)]
        gathered = bytes_per_device(without_fsdp(sent))
    return parameters + frozen, gathered, gradients, optimizer, _bytes_on_device(state) + frozen


def _bytes_on_device(shapes: Tree) -> int:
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


def _memory(
    compiled: Any,
    workspace: int,
    stored: int,
    gathered: int,
    gradients: int,
    optimizer: int,
    state: int,
) -> Memory:
    planned = compiled.memory_analysis()
    arguments, temporaries = planned.argument_size_in_bytes, planned.temp_size_in_bytes + workspace
    results = planned.output_size_in_bytes - planned.alias_size_in_bytes
    return Memory(
        parameters=stored + gathered,
        gradients=gradients,
        optimizer=optimizer,
        batch=max(arguments - state, 0),
        activations=max(temporaries - gradients - gathered, 0),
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


def _theory(program: HloProgram, found: list[Collective], step: Step) -> Iterator[Expected]:
    """Yields the expected messages. Over `replica`, algorithms state the sum of all branches."""
    both = found, collectives(program, step.mesh)
    for row in expected(step):
        key = row.kind, ("replica",)
        one, every = (sum(c.total for c in each if (c.kind, c.axes) == key) for each in both)
        yield replace(row, wire=row.wire * one / every) if every and row.axes == key[1] else row


def _float32_gathers(found: list[Collective], step: Step) -> Iterator[str]:
    """Yields a warning if a step in bfloat16 gathers parameters in float32."""
    gathers = [each for each in found if (each.kind, each.axes) == ("all-gather", ("fsdp",))]
    size = sum(each.total for each in gathers if each.dtypes == ("f32",))
    if size >= LARGE and step.itemsize == 2:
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
    program: HloProgram, found: list[Collective], schedule: Schedule, recomputes: bool, bubble: Any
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
    active = model.active_parameters(step.single.own_shapes)
    frozen = sum(leaf.size for leaf in jax.tree.leaves(step.single.structure.frozen))
    context = step.single.specification.shape[0]
    return 6 * active + 4 * frozen + 12 * model.summed_attention_width() * context
