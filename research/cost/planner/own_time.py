"""Estimates the time of our own step from its FLOPs, its memory traffic and its messages.

It compiles nothing. `research inspect` makes the same estimate from the compiled program.

The numbers of passes over each array were counted in programs that XLA compiled for GPUs.
Those of unfused attention and of frozen weights are fitted to the totals of JAX 0.12.
`tests/cost/planner/test_programs.py` compares the sums with such programs.

The messages of activations in a layer come from `research.cost.expected_communication`. XLA hides
only a part of each message behind kernels, because the next kernel often needs it. The shares that
remain were read from its schedules.
"""

import operator
from collections.abc import Iterator
from dataclasses import dataclass
from functools import cached_property
from typing import Literal, NamedTuple

from research.communication.message import Expected
from research.cost.expected_communication import LayerRuns
from research.cost.planner.memory import saved_by_layer
from research.cost.planner.time import PlannedTime
from research.cost.planner.workload import Matmul, OwnStep
from research.hosts.system.hardware import Hardware, Rates
from research.parallel.compiling.collectives import wire_share
from research.parallel.layer_stacks.remat import REPEATS_PROJECTIONS


class Scores(NamedTuple):
    """The work for each score of attention without a fused kernel."""

    backward_matmuls: int  # the forward pass has 2
    forward_bytes: int
    backward_bytes: int


SCORES = {"whole": Scores(4, 20, 25), "blocks": Scores(5, 14, 44), "ring": Scores(5, 20, 36)}


@dataclass(frozen=True)
class Work:
    """Work of the kernels of one device."""

    matmuls: float = 0.0  # FLOPs
    attention: float = 0.0  # FLOPs of flash attention, without those of hidden tokens
    hidden: float = 0.0  # FLOPs that flash attention leaves out
    operands: float = 0.0  # bytes that matmuls read and write
    of_attention: float = 0.0  # bytes that flash attention reads and writes
    others: float = 0.0  # bytes that other kernels read and write

    def __add__(self, other: "Work") -> "Work":
        return Work(*map(operator.add, vars(self).values(), vars(other).values()))

    def __rmul__(self, times: float) -> "Work":
        return Work(*[times * each for each in vars(self).values()])

    @property
    def flops(self) -> float:
        """All FLOPs, as `research inspect` counts them."""
        return self.matmuls + self.attention + self.hidden

    @property
    def bytes(self) -> float:
        return self.operands + self.of_attention + self.others

    def seconds(self, rates: Rates) -> tuple[float, float]:
        """Returns the time of the matmuls, and the time that memory traffic adds."""
        computing = self.matmuls / rates.matmuls
        memory = rates.of_matmul(computing, self.operands) + self.others / rates.memory
        return computing + self.attention / rates.attention, memory


def work_of_run(step: OwnStep) -> Work:
    """Returns the work of a layer on a microbatch, forward and backward."""
    forward = 1 + step.repeats_stage
    return (
        _matmuls(step, forward)
        + _attention(step, forward)
        + Work(others=_elementwise(step, forward) + _copies(step) + _weights(step, forward))
    )


def _matmuls(step: OwnStep, forward: int) -> Work:
    """Returns the matmuls with the weights of a layer."""
    workload, model, mesh = step.workload, step.model, step.mesh
    backward = 1 if step.is_frozen else 2
    passes = forward + backward

    def once(matmul: Matmul, rows: float) -> Work:
        size = rows * (matmul.inputs + matmul.outputs) + step.pieces * matmul.weights
        return Work(matmuls=2 * rows * matmul.inputs * matmul.outputs, operands=2 * size)

    projections, output = (once(p, step.tokens) for p in workload.attention_matmuls(mesh.tensor))
    rows = step.choices * step.tokens
    up, down = (once(p, rows) for p in workload.mlp_matmuls(mesh.tensor, mesh.expert))
    # Keys, values and the gate have matmuls of their own, which read the input again.
    read = Work(operands=2 * step.tokens * model.width)
    work = (passes + (step.remat in REPEATS_PROJECTIONS)) * (projections + output + 2 * read)
    work += (passes + step.repeats_mlp) * (1 + model.gated) * read
    if not model.experts:  # the backward pass does not need the result of the last matmul
        return work + (passes + step.repeats_mlp) * up + passes * down
    passes += step.repeats_experts
    mlp = passes * up + (passes - step.saves_outputs) * down
    mlp += step.further * ((passes + 1) * up + passes * down)
    if not step.tiles:
        return work + mlp
    # Each tile copies and reads an expert's matrices, and adds to their gradients in float32.
    experts = model.experts / mesh.expert
    size = 6 * (passes - 1) + 24
    size += (size + 6) * (step.further > 0)
    copies = Work(others=size * step.tiles * step.expert_weights / experts)
    return work + step.tiles / (4 * experts) * mlp + copies


def _attention(step: OwnStep, forward: int) -> Work:
    size = step.model.size_of_head
    if step.attention == "flash":
        forward += step.remat == "full"
        flops = 2 * (2 * forward + 5) * step.scores * size
        visible = flops * step.workload.seen / step.workload.sequence
        arrays = 2 * step.tokens * (step.queries + step.keys) * (2 * forward + 4)
        return Work(attention=visible, hidden=flops - visible, of_attention=arrays)
    forward += step.remat != "none"
    each, scores = SCORES[step.attention], step.scores
    if step.attention == "ring":  # it leaves out the blocks that the mask hides
        scores *= (2 * step.mesh.context + 1) / (4 * step.mesh.context)
    return Work(
        matmuls=2 * (2 * forward + each.backward_matmuls) * scores * size,
        others=(forward * each.forward_bytes + each.backward_bytes) * scores,
    )


def _elementwise(step: OwnStep, forward: int) -> float:
    """Returns the bytes of norms, sums, rotations, the activation, routing and adapters."""
    model = step.model
    again = forward + (step.remat != "none")  # norms and rotations are not saved
    numbers = (7 * again + 16) * step.stream
    if step.splits_tokens:  # the sums are float32, and the pieces are stacked
        numbers += 24 * step.stream
    if model.positions == "rotary":
        numbers += 2 * (again + 1) * (step.queries + step.keys)
    if model.gated:
        numbers += step.hidden * (3 * forward + 6)
    elif step.remat == "none":  # cuBLAS computes the activation together with the matmul
        numbers += step.hidden * (forward + 3)
    else:
        numbers += step.hidden * (2 * forward + 4)
    if (adapters := step.workload.adapters) is not None:  # inputs and outputs of thin matmuls
        widths = adapters / step.workload.rank / model.layers / step.mesh.tensor
        numbers += (3 * (forward + step.repeats_mlp) + 3) * widths
    if model.experts:
        numbers += 4 * step.hidden + (8 * forward + 16) * step.choices * model.width
    return 2 * step.tokens * numbers


def _copies(step: OwnStep) -> float:
    """Returns the bytes with which loops clear, write and read the saved results."""
    passes = 0.0
    if step.loops_over_layers:  # most recomputing kernels read their slice themselves
        passes += 4.5 if step.remat == "none" else 3.5
    if step.mesh.stage > 1 and not step.repeats_stage:
        passes += 4.5
    return passes * saved_by_layer(step)


def _weights(step: OwnStep, forward: int) -> float:
    """Returns the bytes that convert a layer's weights, and store and add up their gradients."""
    is_sharded = step.gathers_layers
    if step.is_frozen:
        is_copied = is_sharded or step.workload.frozen_bytes != 2
        size = (forward + 1) * (step.workload.frozen_bytes + 2) if is_copied else 0
    else:
        size = (forward + 1) * (14 if is_sharded else 6) + (18 if is_sharded else 10)
        size += 12 * step.accumulates + 8 * (step.mesh.stage > 1)
    size += 32 * (step.mesh.rounds > 1)  # a tick slices its round's weights and gradients
    total = size * step.layer_weights / (step.mesh.fsdp if is_sharded else 1)
    if step.further:  # the gradients of further rounds are summed in float32
        total += 20 * step.expert_weights
    if is_sharded and step.model.experts > step.mesh.expert:  # they are transposed to be sent
        total += 4 * (forward + 2) * step.expert_weights
    return total


def work_of_ends(step: OwnStep) -> Work:
    """Returns the work of the embedding, the head and the loss in a step."""
    tokens, passes = step.tokens / step.mesh.stage, 2 if step.is_frozen else 3
    logits = tokens * step.vocabulary
    sums = 0 if step.is_frozen else 8 * step.table  # of the head's gradient, in float32
    head = Work(
        matmuls=2 * passes * logits * step.model.width,
        operands=2 * passes * logits + step.chunks * (2 * passes * step.table + sums),
        others=6 * logits + 12 * step.table,
    )
    embedding = Work(others=0 if step.is_frozen else 18 * step.table)
    return step.mesh.microbatches * head + step.embeds * embedding


def work_of_update(step: OwnStep) -> Work:
    """Returns the work of the optimizer: it scales and measures the gradient, and reads and writes
    the state."""
    return Work(others=step.trained * (2 * (4 + step.optimizer_bytes) + 14))


WEIGHTS, PIECES, OTHERS = 0.35, 0.45, 0.6
"""Shares of a message's time for which a device waits: of dense weights and their gradients, of
activations in a layer that runs on several pieces, and of others that XLA overlaps. It does not
overlap the exchanges of experts, or the all-reduces of gradients."""


@dataclass(frozen=True)
class Messages:
    """Messages of one purpose."""

    axis: str
    sent: float  # bytes of a device
    calls: float
    exposed: float = 1.0  # share of their time that no kernel hides
    to_all: bool = False  # whether they are all-to-alls
    route: Literal["axis", "inside_host", "between_hosts"] = "axis"

    def seconds(self, step: OwnStep, hardware: Hardware, rates: Rates) -> float:
        """Returns the time for which they travel."""
        if self.route == "axis":
            peak = step.mesh.bandwidth(self.axis, hardware, self.to_all)
        else:
            peak = hardware.link if self.route == "inside_host" else hardware.network
        bandwidth = rates.network * peak
        return self.sent / bandwidth + self.calls * rates.hop * getattr(step.mesh, self.axis)


def waiting(
    listed: list[Messages], beside: float, step: OwnStep, hardware: Hardware, rates: Rates
) -> float:
    """Returns the seconds that messages add to work that takes `beside` seconds."""
    times = [each.seconds(step, hardware, rates) for each in listed]
    exposed = sum(each.exposed * seconds for each, seconds in zip(listed, times, strict=True))
    return max(exposed, sum(times) - (1 - WEIGHTS) * beside)


def _spread(
    step: OwnStep, axis: str, size: float, calls: float, exposed: float = 1.0
) -> Iterator[Messages]:
    """Yields all-gathers or reduce-scatters of `size` bytes in all. An all-reduce counts twice."""
    devices = getattr(step.mesh, axis)
    if devices > 1 and size:
        yield Messages(axis, size * wire_share("all-gather", devices), calls, exposed)


def messages_of_run(step: OwnStep) -> Iterator[Messages]:
    """Yields the messages of a layer on a microbatch, forward and backward."""
    model, mesh = step.model, step.mesh
    forward = 1 + step.repeats_stage
    passes = (forward + 1) * step.gathers_layers + (not step.is_frozen and step.gradient_parts > 1)
    dense = step.layer_weights - step.expert_weights
    yield from _spread(step, "fsdp", 2 * passes * dense, 7 * passes, WEIGHTS)
    yield from _spread(step, "fsdp", 2 * passes * step.expert_weights, 0, OTHERS)
    if not step.is_frozen:
        shard, shared = (2 * size / step.gradient_parts for size in (step.layer_weights, dense))
        yield from _spread(step, "context", 2 * shard * step.pieces, 5 * step.pieces)
        yield from _spread(step, "expert", 2 * shared, 1)
        if not step.accumulates:
            yield from _spread(step, "data", 2 * shard, 1)
    runs, activation = LayerRuns(mesh.mesh, forward, 1, step.remat), 2 * step.tokens * model.width
    rows = runs.tensor_sums(activation)
    if step.splits_tokens:
        rows = runs.split_tokens(activation, step.is_checkpoint)
    yield from _timed(rows, PIECES if step.pieces > 1 else OTHERS, step.pieces)
    size = step.choices * activation
    rows = runs.experts(size, step.further * size, model.capacity_factor is not None)
    yield from _by_host(step, rows) if step.further and step.expert_hosts > 1 else _timed(rows)
    if method := step.context_method:  # an all-to-all needs a head for each device
        keys = max(step.keys, mesh.context * model.size_of_head * (method == "all_to_all"))
        rows = runs.context(method, 2 * step.tokens * step.queries, 2 * step.tokens * keys, 2)
        yield from _timed(rows, WEIGHTS if method == "ring" else OTHERS)


def _timed(rows: Iterator[Expected], exposed: float = 1.0, pieces: int = 1) -> Iterator[Messages]:
    """Yields the messages of `rows`, each of which is sent in `pieces`."""
    for row in (row for row in rows if row.wire):
        yield Messages(row.axes[0], row.wire, row.calls * pieces, exposed, "to-all" in row.kind)


def _by_host(step: OwnStep, rows: Iterator[Expected]) -> Iterator[Messages]:
    """Yields the two parts of ragged all-to-alls across hosts. XLA sends all rows of a device to
    each other host, and exchanges them there."""
    devices, hosts = step.mesh.expert, step.expert_hosts
    for row in rows:
        payload = row.wire / wire_share(row.kind, devices)
        inside = payload * wire_share(row.kind, devices // hosts)
        yield Messages("expert", payload * (hosts - 1), 0, OTHERS, route="between_hosts")
        yield Messages("expert", inside, row.calls, route="inside_host")


def messages_of_ends(step: OwnStep) -> Iterator[Messages]:
    """Yields the messages of a step outside of its layers."""
    mesh, is_trained = step.mesh, not step.is_frozen
    uses = step.embeds + mesh.microbatches  # of the embedding and of the head
    passes = uses * step.gathers_layers + is_trained * uses * (step.gradient_parts > 1)
    yield from _spread(step, "fsdp", 2 * passes * step.table, uses, OTHERS)
    if step.zero < 3:  # one all-gather, and one reduce-scatter of sums in float32
        size = step.gathered_bytes + 4 * (step.accumulates or step.is_frozen)
        yield from _spread(step, "fsdp", size * step.trained * mesh.fsdp, 2)
    table = is_trained * step.table / step.gradient_parts  # a gradient on the device
    for axis in ("context", "expert"):
        yield from _spread(step, axis, 2 * 2 * uses * table, uses)
    tables = table * (1 if step.model.tied_head else 2)
    if mesh.stage > 1 and step.zero < 3:  # stages sum whole tables, and `data` only sums shards
        yield from _spread(step, "stage", 2 * 4 * tables, 1)
        yield from _spread(step, "data", 2 * 4 * step.trained, 1)
    elif mesh.stage > 1:  # one all-reduce sums them over both axes
        yield Messages("stage", 4 * tables * wire_share("all-reduce", mesh.stage * mesh.data), 1)
        yield from _spread(step, "data", 2 * 4 * (step.trained - tables), 1)
    elif step.accumulates or step.is_frozen:  # the sums of microbatches are float32
        yield from _spread(step, "data", 2 * 4 * step.trained, 1)
    else:
        yield from _spread(step, "data", 2 * 2 * uses * table, uses, OTHERS)
    activation = 2 * step.tokens * step.model.width
    yield from _spread(step, "tensor", 2 * uses * activation, uses)
    sent = 2 * (step.ticks / mesh.tensor + mesh.microbatches / mesh.stage) * activation
    reads = (mesh.stage > 1) * (uses + 2 * step.ticks * (not step.splits_tokens))
    yield from _spread(step, "tensor", reads * activation, reads)  # the shares of a message
    yield from _spread(step, "stage", sent, 0, WEIGHTS)
    yield from _spread(step, "stage", (1 + is_trained) * step.moved_bytes, 2)


@dataclass(frozen=True)
class Counts:
    """The work of a device in a step."""

    flops: float
    bytes: float  # read from and written to memory
    sent: float


class OwnCost:
    """The work and the messages of a step: those of a layer's run, and all others."""

    def __init__(self, step: OwnStep):
        self.step = step
        self.run: Work = work_of_run(step)
        self.others: Work = work_of_ends(step) + work_of_update(step)
        self.of_run: list[Messages] = list(messages_of_run(step))
        self.of_ends: list[Messages] = list(messages_of_ends(step))

    @cached_property
    def counts(self) -> Counts:
        work = self.step.runs * self.run + self.others
        of_run, of_ends = (sum(m.sent for m in each) for each in (self.of_run, self.of_ends))
        return Counts(work.flops, work.bytes, self.step.runs * of_run + of_ends)

    def time(self, hardware: Hardware, rates: Rates) -> PlannedTime:
        """Returns the time of the step at these `rates`."""
        step = self.step
        matmuls, memory = self.run.seconds(rates)
        waited = waiting(self.of_run, matmuls + memory, step, hardware, rates)
        other_matmuls, other_memory = self.others.seconds(rates)
        beside = other_matmuls + other_memory
        busy = step.mesh.microbatches * step.stored_layers  # runs
        idle: float = step.runs - busy
        if step.tables:  # in forward passes, B takes one more for each recomputation
            passes = {"forward": 1, "backward": 2 + step.repeats_mlp + step.repeats_stage}
            if "weights" in step.tables.units:
                passes |= {"backward": passes["backward"] - 1, "weights": 1}
            idle = step.runs / (1 - step.tables.bubble(passes)) - busy
        return PlannedTime(
            matmuls=busy * matmuls + other_matmuls,
            memory=busy * memory + other_memory,
            communication=busy * waited + waiting(self.of_ends, beside, step, hardware, rates),
            idle=idle * (matmuls + memory + waited),
        )
