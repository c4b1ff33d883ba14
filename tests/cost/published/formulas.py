"""Estimates the time of a step in other projects' programs, whose speeds are published.

These formulas connect the `rates` with measurements. A device
computes its matmuls, and reads and writes memory. Messages travel beside the work of a layer,
which they slow down a little. The device waits for the rest:

    layer     matmuls / rate + bytes / bandwidth          forward, twice that backward
    waiting   max(0, messages - work of the layer)         parameters and gradients
    idle      (stages - 1) / (rounds · microbatches)       of the time of a pipeline's microbatches
"""

from dataclasses import dataclass

from research.cost.plans import PlannedTime
from research.hosts.system.hardware import Hardware, Rates
from research.parallel.compiling.collectives import wire_share
from tests.cost.published.workload import Division, Matmul, Workload

PASSES = 1.4
"""Memory traffic of elementwise operations, relative to reading and writing each array once. It is
fitted together with the rates."""
PER_SCORE = 16
"""Bytes that attention without a fused kernel reads and writes for a score, in the forward pass."""


def planned_time(
    workload: Workload,
    division: Division,
    hardware: Hardware,
    rates: Rates,
    optimizer_bytes: int = 8,
) -> PlannedTime:
    """Returns the estimated time of a step.

    `optimizer_bytes` is the size of the optimizer's state per parameter: 8 for AdamW.
    """
    model, mesh = workload.model, division
    count, layers = mesh.microbatches, model.layers / mesh.stage
    tokens = workload.tokens / mesh.parts_of_batch / mesh.context / count
    work = _layer(workload, tokens, mesh, rates)
    head = _head(workload, tokens, mesh.tensor, rates)
    times = 3 + mesh.repeated  # forward, backward for inputs and for weights, and again
    matmuls = count * (layers * times * work.matmuls + head.matmuls / mesh.stage)
    attention = count * layers * (3.5 + mesh.repeated) * work.attention
    memory = count * (
        layers * (times * work.weights + (2.5 + mesh.repeated) * work.elementwise)
        + head.elementwise / mesh.stage
    )
    waiting = count * layers * _waiting(workload, mesh, work, tokens, hardware, rates)
    idle = (matmuls + attention + memory + waiting) * (mesh.stage - 1) / (mesh.rounds * count)
    backward = (matmuls + attention + memory) * 2 / 3 / count
    waiting += _sums(workload, mesh, backward, hardware, rates)
    updated = _parameters(workload, mesh) / (mesh.data if mesh.splits_optimizer else 1)
    traffic = 2 * (4 + optimizer_bytes) + 6  # reads and writes the state, reads the gradient
    memory += updated * traffic / rates.memory
    return PlannedTime(matmuls + attention, memory, waiting, idle)


@dataclass(frozen=True)
class _Work:
    """Seconds of one forward pass over a microbatch."""

    matmuls: float
    attention: float = 0.0
    weights: float = 0.0  # memory traffic of the matmuls
    elementwise: float = 0.0

    @property
    def total(self) -> float:
        return self.matmuls + self.attention + self.weights + self.elementwise


def _layer(workload: Workload, tokens: float, mesh: Division, rates: Rates) -> _Work:
    """Returns the work of a layer for the tokens of a device."""
    model, tensor = workload.model, mesh.tensor
    listed = (*workload.attention_matmuls(tensor), *workload.mlp_matmuls(tensor, mesh.expert))
    flops = sum(2 * tokens * each.rows * each.inputs * each.outputs for each in listed)
    queries = workload.queries / tensor
    # Per token: norms and residual stream; attention's arrays; the activation function.
    hidden = workload.hidden(tensor) * (model.experts_per_token if model.experts else 1)
    elements = 10 * model.width + 4 * queries + hidden * (4.5 if model.gated else 3)
    size, fused = PASSES * 2 * tokens * elements, 0.0
    if mesh.fuses_attention:
        fused = 4 * tokens * workload.seen * queries
    else:  # it also computes the scores that the mask hides
        flops += 4 * tokens * workload.sequence * queries
        size += PER_SCORE * tokens * workload.sequence * model.heads / tensor
    matmuls, operands = flops / rates.matmuls, sum(_traffic(each, tokens) for each in listed)
    return _Work(
        matmuls=matmuls,
        attention=fused / rates.attention,
        weights=rates.of_matmul(matmuls, operands),
        elementwise=size / rates.memory,
    )


def _traffic(matmul: Matmul, tokens: float) -> float:
    """Returns the bytes that a matmul reads and writes in bfloat16."""
    return 2 * (tokens * matmul.rows * (matmul.inputs + matmul.outputs) + matmul.weights)


def _head(workload: Workload, tokens: float, tensor: int, rates: Rates) -> _Work:
    """Returns the work of the output head and the loss, forward and backward."""
    logits = tokens * workload.vocabulary / tensor
    return _Work(
        matmuls=6 * logits * workload.model.width / rates.matmuls,
        elementwise=18 * logits / rates.memory,
    )


def _waiting(
    workload: Workload, mesh: Division, work: _Work, tokens: float, hardware: Hardware, rates: Rates
) -> float:
    """Returns the seconds that messages add to a layer and microbatch."""
    width = workload.model.width
    forward, backward = work.total, (2 + mesh.repeated) * work.total
    seconds = 0.0
    if mesh.tensor > 1:  # two all-reduces in each direction
        size = 2 * 2 * 2 * tokens * width
        message = _message(size, "tensor", mesh, hardware, rates)
        times = 2 + mesh.repeated
        if mesh.hides_activations:
            seconds += rates.slowdown * times * message + max(
                times * message - forward - backward, 0
            )
        else:
            seconds += times * message
    if mesh.context > 1:  # keys and values, and their gradients, beside the attention to them
        size = 2 * tokens * workload.keys(mesh.tensor) * mesh.context
        message = _message(size, "context", mesh, hardware, rates)
        seconds += max((6 + 2 * mesh.repeated) * message - 3.5 * work.attention, 0)
    if mesh.expert > 1:  # tokens to their experts and back
        size = 2 * tokens * width * workload.model.experts_per_token
        seconds += (4 + 2 * mesh.repeated) * _message(size, "expert", mesh, hardware, rates)
    if mesh.stage > 1 and not mesh.hides_stages:  # once per round, in each direction
        size = 2 * 2 * tokens * width * mesh.rounds
        layers = workload.model.layers / mesh.stage
        seconds += size / layers / (rates.network * mesh.bandwidth("stage", hardware))
    if mesh.fsdp > 1:  # an all-gather in each direction, and a reduce-scatter
        size = 2 * workload.layer_parameters(mesh.tensor, mesh.expert)
        message = _message(size, "fsdp", mesh, hardware, rates)
        slower = rates.slowdown * (size / (rates.network * hardware.link) + rates.hop * mesh.fsdp)
        seconds += max(slower, message - forward) + max(2 * slower, 2 * message - backward)
    return seconds


def _message(size: float, axis: str, mesh: Division, hardware: Hardware, rates: Rates) -> float:
    """Returns the seconds of an all-gather, reduce-scatter or all-to-all of `size` bytes."""
    devices = getattr(mesh, axis)
    sent = size * wire_share("all-gather", devices)
    bandwidth = mesh.bandwidth(axis, hardware, to_all=axis == "expert")
    return sent / (rates.network * bandwidth) + rates.hop * devices


def _sums(
    workload: Workload, mesh: Division, backward: float, hardware: Hardware, rates: Rates
) -> float:
    """Returns the seconds to sum the gradients over `data`, beyond the last backward pass."""
    if mesh.data == 1:
        return 0.0
    size = 2 * 2 * _parameters(workload, mesh)  # an all-reduce in bfloat16
    message = _message(size, "data", mesh, hardware, rates)
    if not mesh.hides_sums:
        return message
    return max(message - backward, rates.slowdown * size / (rates.network * hardware.link))


def _parameters(workload: Workload, mesh: Division) -> float:
    """Returns the number of parameters on a device."""
    layers = workload.layer_parameters(mesh.tensor, mesh.expert) * workload.model.layers
    return (layers / mesh.stage + workload.other_parameters / mesh.tensor) / mesh.fsdp
