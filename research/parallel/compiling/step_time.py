"""The time of a step: estimated from its program and a GPU's figures, or measured in a trace.

A device runs its kernels one after another, at the rates of their matmuls and memory traffic.
Messages travel meanwhile: XLA's schedule says which kernels run between their start and their end.
A message slows these kernels down a little, and the device waits for the rest of it.

A kernel is one instruction that a device runs as a whole: a fusion, a copy, or a call of a library.
It reads each argument and writes each result once. If it only slices an argument, or updates a
slice of it in place, only the slice counts. The workspace that cuBLAS reserves does not count.

A trace has the operations of each device. The names of its planes, lines and events are those of
XLA's `xplane_schema.cc` and `cupti_collector.cc`, and of XProf's `xplane_to_step_events.cc`.
"""

import re
from collections import ChainMap, defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any, NamedTuple

import numpy as np
from jax.profiler import ProfileData

from research.hosts.system.hardware import HOST_LINK, Hardware, Rates, best_case, calibrated
from research.parallel.compiling.collectives import KINDS, Collective, collectives_of
from research.parallel.compiling.flops import flops_of, is_attention, scores_of
from research.parallel.compiling.hlo import (
    Array,
    Computation,
    HloProgram,
    Instruction,
    Visit,
    bits_of,
    branches_of,
    pass_of,
    stated_runs,
)
from research.parallel.compiling.origins import Origin, Origins

NO_KERNEL = {
    *("parameter", "constant", "tuple", "get-tuple-element", "bitcast", "after-all"),
    *("optimization-barrier", "partition-id", "replica-id"),
}
"""Instructions that a device does not execute."""

SLICES = ("dynamic-slice", "slice", "gather")
SHORTEST = 2e-6
"""Minimum time of a kernel (seconds)."""


@dataclass(frozen=True)
class Kernel:
    """The work of a kernel."""

    bytes: int  # read and written
    matmuls: float  # FLOPs in bfloat16 that take as long as its matmuls
    attention: float  # FLOPs of flash attention, without those of hidden tokens

    def seconds(self, rates: Rates) -> tuple[float, float]:
        """Returns the time of its matmuls, and the time that its memory traffic adds."""
        if self.attention:  # its rate includes the traffic
            return self.attention / rates.attention, 0.0
        computing = self.matmuls / rates.matmuls
        return computing, max(rates.of_matmul(computing, self.bytes), SHORTEST - computing)


def kernel_of(instruction: Instruction, computation: Computation, program: HloProgram) -> Kernel:
    """Returns the work of `instruction`."""
    inner = program.computations.get(instruction.attribute("calls") or "")
    if inner is not None:
        size = sum(_read(inner, argument) for argument in inner.parameters.values())
        size += _written(inner, inner.root)
        return Kernel(size, sum(_matmuls(each, inner) for each in inner.instructions.values()), 0)
    size = _bytes(computation.operands(instruction)) + _bytes(_results(instruction))
    if is_attention(instruction):
        return Kernel(size, 0, flops_of(instruction, computation) * _visible(instruction))
    return Kernel(size, _matmuls(instruction, computation), 0)


def _visible(attention: Instruction) -> float:
    """Returns the share of the scores that cuDNN computes: it leaves out hidden tokens."""
    if 'CAUSAL"' not in attention.attributes:  # also PADDING_CAUSAL
        return 1.0
    window = re.search(r'"sliding_window_length": ?"?([1-9]\d*)', attention.attributes)
    reach = min(int(window[1]) / scores_of(attention)[-1], 1.0) if window else 1.0
    return reach * (1 - reach / 2)


def _matmuls(instruction: Instruction, computation: Computation) -> float:
    """Returns the FLOPs in bfloat16 that take as long as an instruction. TensorFloat-32 has half of
    their rate, and 8 bits twice the rate. For a GPU without float8, XLA widens the factors."""
    flops = flops_of(instruction, computation)
    if not flops:
        return 0.0
    # Integers are the sizes of groups, and a third matrix is added to the product.
    factors = [each for each in computation.operands(instruction) if each.dtype != "s32"][:2]
    bits = max((bits_of(each.dtype) for each in factors), default=16)
    return flops * (0.5 if bits <= 8 else 1 if bits <= 16 else 2)


def _read(inner: Computation, value: Instruction) -> int:
    """Returns the bytes that a fusion reads of a `value` in it."""
    total = 0
    for user in inner.users[value.name]:
        is_first = user.operands[0] == value.name
        if user.opcode in SLICES and is_first:
            total += _bytes(user.arrays)
        elif user.opcode == "bitcast":
            total += _read(inner, user)
        elif not (user.opcode == "dynamic-update-slice" and is_first):
            return _bytes(value.arrays)
    return min(total, _bytes(value.arrays))


def _written(inner: Computation, root: Instruction) -> int:
    """Returns the bytes that a fusion writes for its result `root`."""
    operands = [inner.instructions[name] for name in root.operands]
    if root.opcode == "tuple":
        return sum(_written(inner, each) for each in operands)
    if root.opcode == "dynamic-update-slice":
        return _bytes(operands[1].arrays)
    if root.opcode == "bitcast":
        return _written(inner, operands[0])
    if root.opcode == "get-tuple-element":
        index = int(root.attribute("index") or 0)
        return _bytes(root.arrays) if index < len(_results(operands[0])) else 0
    return _bytes(_results(root))


def _results(instruction: Instruction) -> tuple[Array, ...]:
    """Returns the results without the workspace, which is the last one of a call of cuBLAS."""
    arrays = instruction.arrays
    is_cublas = 'custom_call_target="__cublas' in instruction.attributes
    return arrays[:-1] if is_cublas and len(arrays) > 1 and arrays[-1].dtype == "s8" else arrays


def _bytes(arrays: list[Array] | tuple[Array, ...]) -> int:
    return sum(array.bytes for array in arrays)


LISTED = 10
"""Number of kinds of kernels in a report."""


@dataclass(frozen=True)
class KernelTime:
    """All kernels that do the same for one line of the user, or for one parameter."""

    source: str  # the operation in JAX of the first one
    calls: int
    bytes: int
    seconds: float
    limit: str  # "matmuls" or "memory"
    operation: str = ""  # such as `backward matmul`
    line: str = ""  # `file:number`
    code: str = ""
    parameter: str = ""  # if there is no line
    scope: str = ""  # the named scopes, such as `mlp`, if there is neither


@dataclass
class Causes:
    """The parts of a step's time that a setting can change, in seconds. They overlap."""

    float32: float = 0.0  # what the model's kernels in float32 would save with half the bits
    float32_matmuls: float = 0.0
    recomputation: float = 0.0
    recomputed_bytes: int = 0  # of the results that the backward pass computes again
    copies_in_loops: float = 0.0  # slices and stacks of a scan
    waiting: dict[str, float] = field(default_factory=dict)  # by mesh axes, such as `data × fsdp`


@dataclass(frozen=True)
class StepTime:
    """Seconds of a step, by what limits them."""

    matmuls: float
    memory: float
    communication: float  # waiting for messages, and slower work beside them
    kernels: tuple[KernelTime, ...]  # those that take longest
    bytes: int = 0  # that all kernels read and write
    lower_bound: float = 0.0  # of the total, with the best rates
    causes: Causes = field(default_factory=Causes)

    @property
    def total(self) -> float:
        return self.matmuls + self.memory + self.communication

    def parts(self) -> dict[str, float]:
        """Returns the seconds by the names of `measured_time`. No device waits for its host."""
        compute = self.matmuls + self.memory
        return {"compute": compute, "communication": self.communication, "total": self.total}


Bubble = Callable[[Mapping[str, float]], float]
"""Returns the idle share of a pipeline's time, given the time that a stage spends on each pass."""


def step_time(
    program: HloProgram,
    mesh: Mapping[str, int],
    hardware: Hardware,
    bubble: Bubble | None = None,
    trips: float = 1,
) -> StepTime:
    """Returns the estimated time of a compiled step on the GPUs of `mesh`, and its lower bound. An
    outermost loop of unknown length counts `trips` times."""
    bound = _Timeline(best_case(hardware), program, mesh, hardware).of_step(bubble, trips)
    timeline = _Timeline(calibrated(hardware), program, mesh, hardware).of_step(bubble, trips)
    return replace(timeline.result(), lower_bound=sum(bound.seconds.values()))


class _Travel(NamedTuple):
    """The times of a message."""

    seconds: float  # until it has arrived
    slowdown: float  # seconds that it takes from the kernels beside it
    axes: str


class _KernelRun(NamedTuple):
    """A kernel at one place of a step, with the seconds of one call."""

    visit: Visit
    times: float
    kernel: Kernel
    matmuls: float
    memory: float


class _Timeline:
    """Adds up the time of a program while it follows its schedule."""

    def __init__(
        self, rates: Rates, program: HloProgram, mesh: Mapping[str, int], hardware: Hardware
    ):
        self.rates, self.program, self.mesh, self.hardware = rates, program, mesh, hardware
        self.seconds = {"matmuls": 0.0, "memory": 0.0, "communication": 0.0}
        self.kernels: list[_KernelRun] = []
        self.waiting: dict[str, float] = defaultdict(float)  # by mesh axes
        self.passes: dict[str, float] = defaultdict(float)  # seconds of those that stages skip

    def of_step(self, bubble: Bubble | None, trips: float = 1) -> "_Timeline":
        """Follows the whole program, and returns this timeline."""
        self.run(self.program.entry, 1, trips)
        passes = {name: seconds for name, seconds in self.passes.items() if name}
        if bubble is not None and passes:  # an idle stage waits for a message
            self.seconds["communication"] += sum(passes.values()) * (1 / (1 - bubble(passes)) - 1)
        return self

    def result(self) -> StepTime:
        origins = Origins(self.program)
        kernels = _by_origin(self.kernels, origins, self.rates)
        return StepTime(
            **self.seconds,
            kernels=tuple(kernels[:LISTED]),
            bytes=sum(kernel.bytes for kernel in kernels),
            causes=replace(_causes(self.kernels, origins), waiting=dict(self.waiting)),
        )

    def run(self, name: str, times: float, unknown_trips: float) -> float:
        """Returns the seconds of one run of a computation, which the program runs `times` times."""
        run = partial(self.run, unknown_trips=unknown_trips)
        now = free = 0.0  # free: when the last message has arrived
        arrival: dict[str, float] = {}
        axes: dict[str, str] = {}
        computation = self.program.computations[name]
        for instruction in computation.instructions.values():
            opcode = instruction.opcode
            if stated := stated_runs(instruction):
                mean = sum(share * run(each, round(times * share)) for each, share in stated)
                self.passes[pass_of(instruction) if opcode == "while" else ""] += mean * times
                now += mean
            elif opcode == "while":
                body = str(instruction.attribute("body"))
                if trips := self.program.trips(instruction):
                    now += trips * run(body, times * trips)
                else:
                    now += unknown_trips * self.run(body, times * unknown_trips, unknown_trips=1)
            elif opcode == "conditional":
                now += run(max(branches_of(instruction), key=self._seconds_of), times)
            elif opcode == "call":
                now += run(str(instruction.attribute("to_apply")), times)
            elif opcode.endswith("-done"):
                if (start := instruction.operands[0]) in arrival:
                    now += self._wait(arrival[start] - now, times, axes[start])
            elif opcode not in NO_KERNEL:
                visit = Visit(instruction, computation, 1, 0, ())
                travel = self._travel(visit)
                if travel is None:
                    now += self._compute(visit, times)
                else:
                    free = arrival[instruction.name] = max(now, free) + travel.seconds
                    axes[instruction.name] = travel.axes
                    # If the device waits for the message anyway, this only shortens the wait.
                    now += self._wait(travel.slowdown, times, travel.axes)
                    if not opcode.endswith("-start"):
                        now += self._wait(free - now, times, travel.axes)
        return now

    def _seconds_of(self, name: str) -> float:
        """Returns the seconds of a branch, and adds them to no total."""
        return _Timeline(self.rates, self.program, self.mesh, self.hardware).run(
            name, 1, unknown_trips=1
        )

    def _travel(self, visit: Visit) -> _Travel | None:
        """Returns the times of a message, or None if the instruction is none."""
        found = list(collectives_of(self.program, visit, self.mesh))
        if not found:
            return None
        rates = self.rates
        latency = max(SHORTEST, rates.hop * found[0].devices)
        sending = sum(each.wire / self._bandwidth(each) for each in found) / rates.network
        inside = sum(each.wire for each in found) / self.hardware.link / rates.network
        axes = " × ".join(found[0].axes)
        return _Travel(latency + sending, rates.slowdown * (latency + inside), axes)

    def _bandwidth(self, message: Collective) -> float:
        """Returns the bytes per second with which a device sends a message."""
        group = np.array(message.group) if message.group else self._devices_along(message.axes)
        hosts = group // self.hardware.devices_per_host
        neighbors = int(np.sum(hosts == hosts.min()))
        return self.hardware.across_hosts(group.size, neighbors, "all-to-all" in message.kind)

    def _devices_along(self, axes: tuple[str, ...]) -> np.ndarray:
        devices = np.arange(np.prod([*self.mesh.values()])).reshape([*self.mesh.values()])
        return devices[tuple(slice(None) if axis in axes else 0 for axis in self.mesh)]

    def _wait(self, seconds: float, times: float, axes: str) -> float:
        waited = max(seconds, 0.0)
        self.seconds["communication"] += waited * times
        self.waiting[axes] += waited * times
        return waited

    def _compute(self, visit: Visit, times: float) -> float:
        kernel = kernel_of(visit.instruction, visit.computation, self.program)
        matmuls, memory = kernel.seconds(self.rates)
        if visit.instruction.touches_host and visit.instruction.opcode != "custom-call":
            is_copy = visit.instruction.opcode == "copy-start"  # its result lists both arrays
            memory = kernel.bytes / (3 if is_copy else 2) / HOST_LINK
        self.seconds["matmuls"] += matmuls * times
        self.seconds["memory"] += memory * times
        self.kernels.append(_KernelRun(visit, times, kernel, matmuls, memory))
        return matmuls + memory


def _by_origin(runs: list[_KernelRun], origins: Origins, rates: Rates) -> list[KernelTime]:
    """Returns the kernels by the user's lines and parameters, slowest first."""
    rows: dict[tuple[str, Origin, str, str], KernelTime] = {}
    for run in runs:
        instruction, times = run.visit.instruction, run.times
        named = _named_part(instruction, origins)
        origin = origins.of_kernel(run.visit.computation, instruction)
        scope = "" if origin != Origin() else "/".join(_user_scopes(named))
        operation = _described(run, named, origins)
        limit = "matmuls" if run.matmuls > run.kernel.bytes / rates.memory else "memory"
        key = operation, origin, scope, limit
        row = rows.get(key) or KernelTime(
            source=_operation(instruction),
            calls=0,
            bytes=0,
            seconds=0.0,
            limit=limit,
            operation=operation,
            line=origin.line,
            code=origin.code,
            parameter=origin.parameter,
            scope=scope,
        )
        rows[key] = replace(
            row,
            calls=row.calls + round(times),
            bytes=row.bytes + round(times * run.kernel.bytes),
            seconds=row.seconds + times * (run.matmuls + run.memory),
        )
    return sorted(rows.values(), key=lambda row: -row.seconds)


def _named_part(kernel: Instruction, origins: Origins) -> Instruction:
    """Returns `kernel`, or if XLA has dropped its operation in JAX, a part that has one."""
    parts = kernel, *origins.parts_of(kernel)
    return next((part for part in parts if part.source), kernel)


def _user_scopes(instruction: Instruction) -> list[str]:
    """Returns the named scopes of an instruction, without the marks of our passes."""
    ours = r"forward|backward|other|optimizer|own_module|pipeline_layer_\d+|pass_\w+"
    return [scope for scope in scope_of(instruction).split("/") if not re.fullmatch(ours, scope)]


def _described(run: _KernelRun, named: Instruction, origins: Origins) -> str:
    """Returns the pass and the work of a kernel, such as `backward matmul`."""
    source = named.source.partition(";")[0]
    if "/optimizer/" in source and not run.kernel.matmuls:
        return "optimizer update"
    work = source.rpartition("/")[2] or "elementwise"
    if run.kernel.attention:
        work = "attention"
    elif run.kernel.matmuls:
        work = "convolution" if "conv" in work else "matmul"
    elif origins.only_moves(run.visit.instruction):
        work = "copy"
    passes = {
        "rematted_computation": "recomputed",
        "transpose(": "backward",
        "pass_backward": "backward",
        "jvp(": "forward",
        "pass_forward": "forward",
        "/optimizer/": "optimizer",
    }
    return next((f"{name} {work}" for mark, name in passes.items() if mark in source), work)


def _causes(runs: list[_KernelRun], origins: Origins) -> Causes:
    causes = Causes()
    for run in runs:
        instruction, times = run.visit.instruction, run.times
        source = _named_part(instruction, origins).source
        seconds = run.matmuls + run.memory
        is_copy = origins.only_moves(instruction)
        arrays = *run.visit.computation.operands(instruction), *instruction.arrays[:1]
        dtypes = {array.dtype for array in arrays}
        if "jvp(" in source and "f32" in dtypes and not dtypes & {"bf16", "f16"}:
            causes.float32 += times * (seconds - max(seconds / 2, min(seconds, SHORTEST)))
            causes.float32_matmuls += times * run.matmuls
        if "rematted_computation" in source:
            causes.recomputation += times * seconds
            causes.recomputed_bytes += (
                0 if is_copy else round(times * _bytes(instruction.arrays[:1]))
            )
        if is_copy and times > 1 and re.search(r"dynamic_(update_)?slice$", source):
            causes.copies_in_loops += times * seconds
    return causes


def _operation(instruction: Instruction) -> str:
    """Returns the operation in JAX without the loops and calls around it, such as
    `transpose(jvp()) dot_general`."""
    parts = instruction.source.split("/")[1:]
    parts = [part for part in parts if part not in ("while", "body", "closed_call", "checkpoint")]
    return " ".join(parts) or re.sub(r"[.\d]+$", "", instruction.name)


# Measured in a trace ------------------------------------------------------------------------------

TRACED = "traced steps"
"""Name of the event that lasts as long as the traced steps."""

CONTAINERS = ("while", "conditional", "call")
"""Instructions whose events only enclose those of other instructions."""

NO_SCOPE = re.compile(
    r"p?jit\(.*|while|body|cond|branch_\d+_fun|closed_call|checkpoint|rematted_computation|remat2?"
    r"|shard_map|custom_.*|flops_\d+|runs_\w+|piece_\d+|alone|pass_(for|back)ward|.*->.*|"
    r"|as_written"
)
"""Parts of an operation's name that nobody has chosen: transforms, loops and einsums."""


class Span(NamedTuple):
    """An operation on a device, from `start` to `end` (nanoseconds)."""

    start: float
    end: float
    scope: str
    is_message: bool


def scope_of(instruction: Instruction) -> str:
    """Returns the pass and the outer two named scopes of an instruction, such as `backward/mlp`."""
    source = instruction.source.partition(";")[0]
    direction = "backward" if "transpose(" in source else "forward" if "jvp(" in source else ""
    parts = re.sub(r"\b(transpose|jvp|vmap)\(", "", source).split("/")[1:-1]
    scopes = [part.rstrip(")") for part in parts if not NO_SCOPE.fullmatch(part.rstrip(")"))]
    return "/".join([*filter(None, [direction]), *list(dict.fromkeys(scopes))[:2]]) or "other"


def instructions_of(program: HloProgram) -> dict[str, Instruction]:
    """Returns all instructions by their names, which the events of a trace have."""
    computations = program.computations.values()
    return {name: each for part in computations for name, each in part.instructions.items()}


def measured_time(
    trace: ProfileData, modules: Mapping[str, Mapping[str, Instruction]], steps: int
) -> dict[str, Any]:
    """Returns the seconds of an average step on an average device.

    `compute` is the time in which a device runs kernels, `communication` the time in which it only
    has collectives, and `waiting` the rest. `scopes` divides the kernels. `modules` has the
    `instructions_of` each known program. Raises ValueError if the trace has no operations.
    """
    spans: dict[Any, list[Span]] = defaultdict(list)
    scopes: dict[str, list[list[Span]]] = defaultdict(list)
    of_any_module = ChainMap(*map(dict, modules.values()))  # a TPU's events name none
    for device, start, end, name, of_module, is_nccl in _operations(trace):
        instruction = (modules.get(of_module, {}) if of_module else of_any_module).get(name)
        opcode = instruction.opcode if instruction else name.partition(".")[0]
        scope = scope_of(instruction) if instruction else "other"
        is_message = is_nccl or opcode.startswith((*KINDS, "send", "recv"))
        if opcode not in CONTAINERS:
            spans[device].append(Span(start, end, scope, is_message))
    hosts = (plane for plane in trace.planes if plane.name.startswith("/host:"))
    lines = (line for plane in hosts for line in plane.lines)
    total = next((e.duration_ns for line in lines for e in line.events if e.name == TRACED), None)
    if total is None or not spans:
        raise ValueError("the trace has no operations of devices, or is incomplete")

    def seconds(of_devices: Iterable[Iterable[Span]]) -> float:
        return sum(map(_covered, of_devices)) / len(spans) / steps / 1e9

    kernels = [[span for span in each if not span.is_message] for each in spans.values()]
    for each in kernels:
        for scope in {span.scope for span in each}:
            scopes[scope].append([span for span in each if span.scope == scope])
    compute, busy, total = seconds(kernels), seconds(spans.values()), total / steps / 1e9
    by_scope = sorted(((seconds(each), scope) for scope, each in scopes.items()), reverse=True)
    return {
        "compute": compute,
        "communication": busy - compute,
        "waiting": max(total - busy, 0.0),
        "total": total,
        "scopes": {scope: time for time, scope in by_scope},
    }


def _operations(trace: Any) -> Iterator[tuple[Any, float, float, str, str | None, bool]]:
    """Yields device, start, end, instruction and module of each operation, and whether it is a
    message between GPUs."""
    devices = [p for p in trace.planes if re.fullmatch(r"/device:[GT]PU:\d+", p.name)]
    for plane in devices:
        for line in plane.lines:
            is_tpu = "TPU" in plane.name and line.name == "XLA Ops"
            for event in line.events if is_tpu or line.name.startswith("Stream #") else ():
                stats, name = dict(event.stats), event.name.lower()
                if not name.startswith(("memcpyh2d", "memcpyd2h")):  # the device waits for these
                    # A TPU's event is named by the text of its instruction, or by its name.
                    own = stats.get("hlo_op", event.name.partition(" ")[0].lstrip("%"))
                    times = event.start_ns, event.start_ns + event.duration_ns
                    is_message = name.startswith(("nccl", "memcpyp2p"))
                    yield plane.name, *times, own, stats.get("hlo_module"), is_message
    threads = [] if devices else [line for plane in trace.planes for line in plane.lines]
    events = [(event, dict(event.stats)) for line in threads for event in line.events]
    # An operation of a CPU may end in another thread. That event consumes its number.
    ends = {stats.get("_c"): e.start_ns for e, stats in events if e.name.startswith("end: ")}
    for event, stats in events:
        if "hlo_op" in stats:
            end = max(event.start_ns + event.duration_ns, ends.get(stats.get("_p", ""), 0))
            device, of_module = stats.get("device_ordinal"), stats.get("hlo_module")
            yield device, event.start_ns, end, stats["hlo_op"], of_module, False


def _covered(spans: Iterable[Span]) -> float:
    """Returns the time in which at least one of the `spans` runs."""
    total, reached = 0.0, -float("inf")
    for span in sorted(spans):
        total += max(span.end - max(span.start, reached), 0.0)
        reached = max(reached, span.end)
    return total
