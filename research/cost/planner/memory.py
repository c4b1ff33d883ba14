"""Estimates the memory of a device in a training step, without a program.

    state          (4 + 4 + s) P        parameters, gradients, and s bytes of optimizer state each
    activations    L (saved results)    of all layers on the device, for one microbatch
    working        1.5 (all results)    of the layer in the backward pass, and its gathered weights
    head           2 T V + 8 V d        logits of the T tokens of a chunk; the head and its gradient

A pipeline saves the results of a chunk in each slot of its schedule, or with --pipeline.recompute
its input. Megatron-LM saves those of S microbatches.
Sequence parallelism also splits the residual stream over `tensor`.

Stages 1 and 2 of ZeRO hold whole parameters, and with microbatches also whole gradients.
"""

from dataclasses import dataclass, replace

from research.cost.planner.workload import OwnStep


@dataclass(frozen=True)
class PlannedMemory:
    """Bytes on one device."""

    parameters: float
    gradients: float
    optimizer: float
    activations: float

    @property
    def total(self) -> float:
        return self.parameters + self.gradients + self.optimizer + self.activations


def planned_memory(step: OwnStep) -> PlannedMemory:
    """Returns the estimated memory of a device in our own step."""
    stages, saved = step.mesh.stage, step.layers * saved_by_layer(step)
    if stages > 1:
        slots = 2 * stages - 1 if step.has_ring_buffer else step.ticks - stages + 2
        sizes = step.tables.sizes if step.tables else {"forward": slots}
        of_chunk = saved / step.mesh.rounds  # also for the microbatch that enters or leaves a slot
        of_slot = 2 * step.tokens * step.model.width if step.repeats_stage else of_chunk
        # B leaves both factors of each matmul for W, partly in the place of residuals.
        factors = step.layers / step.mesh.rounds * (_of_all(step) + 4 * step.tokens * step.stream)
        saved = of_chunk + sizes["forward"] * of_slot
        saved += sizes.get("backward", 0) * max(factors - of_slot, 0)
    gradients = 4 * step.trained * (step.mesh.fsdp // step.gradient_parts)
    share = step.layers * step.layer_weights / step.mesh.fsdp / step.stored
    of_layers = step.accumulates * gradients * share * (step.gathered_bytes or 4) / 4
    if step.loops_over_layers:  # the sum, and those of the next microbatch
        gradients += of_layers
    else:  # each layer saves a copy of its weights, whose memory the sum cannot share
        saved += of_layers
    frozen = step.workload.frozen_bytes * step.stored * step.is_frozen
    frozen *= step.mesh.fsdp if step.zero < 3 else 1
    has_shards = step.zero > 1 or step.gathered_bytes < 4  # in float32
    parameters = (4 * has_shards + step.gathered_bytes * step.mesh.fsdp) * step.trained
    return PlannedMemory(
        parameters=parameters + frozen + step.moved_bytes,
        gradients=gradients,
        optimizer=step.optimizer_bytes * step.trained,
        activations=saved + _working(step),
    )


def memory_like_megatron(step: OwnStep) -> PlannedMemory:
    """Returns the estimated memory of a device in a program like Megatron-LM."""
    model = replace(step.model, sequence_parallel=True, unroll=step.model.layers)
    step = replace(step, workload=replace(step.workload, model=model))
    weights = 0 if step.is_checkpoint else 2 * step.layer_weights  # it keeps no copy of them
    microbatches = min(step.mesh.stage, step.mesh.microbatches)
    saved = step.layers * (saved_by_layer(step) - weights) * microbatches
    return replace(
        planned_memory(step),
        optimizer=step.optimizer_bytes * step.trained / step.mesh.data,
        activations=saved + _working(step),
    )


def saved_by_layer(step: OwnStep) -> float:
    """Returns the bytes that a layer saves for the backward pass of a microbatch."""
    if step.repeats_mlp:  # the input, attention's result, and the four matmuls around attention
        narrow = (step.remat == "narrow_dots") * (step.queries + 2 * step.keys + step.stream)
        narrow += step.saves_outputs * step.choices * step.model.width
        attended = (step.remat != "full" and step.attention != "whole") * step.queries
        return 2 * step.tokens * (step.stream + attended + narrow)
    if step.remat != "none":
        again = (step.attention != "flash") * step.queries + step.repeats_experts * _of_mlp(step)
        return _of_matmuls(step) - 2 * step.tokens * again
    saved = _of_all(step)
    if not step.is_checkpoint:  # the weights in bfloat16
        saved += 2 * step.layer_weights
    elif step.loops_over_layers:  # the checkpoint saves norms and rotations in float32
        saved += 2 * step.tokens * (2 * step.stream + step.queries + step.keys)
    return saved


def _of_matmuls(step: OwnStep) -> float:
    """Returns the bytes of a layer's input, and of the results of its matmuls and attention."""
    return 2 * step.tokens * (2 * (step.stream + step.queries + step.keys) + _of_mlp(step))


def _of_mlp(step: OwnStep) -> float:
    """Returns the numbers per token that the matmuls of the MLP or the experts leave."""
    outputs = step.choices * step.model.width * bool(step.model.experts)
    return step.hidden * (2 if step.model.gated else 1) + outputs


def _of_all(step: OwnStep) -> float:
    """Returns `_of_matmuls` with the normalized inputs, the activation and attention's weights."""
    routed = step.choices * step.model.width * bool(step.model.experts)
    scores = 6 * step.scores * (step.attention == "whole")
    return _of_matmuls(step) + 2 * step.tokens * (2 * step.stream + step.hidden + routed) + scores


def _working(step: OwnStep) -> float:
    """Returns the bytes that the head and one layer need besides the saved results."""
    logits = 2 * step.tokens * step.vocabulary / step.mesh.stage / step.chunks
    head = logits + (2 if step.is_frozen else 8) * step.table
    layer = (1 if step.remat == "none" else 1.5) * _of_all(step) + 4 * step.layer_weights
    layer += 8 * step.expert_weights * bool(step.tiles)  # sums of their gradients
    if step.loops_over_layers:  # its arrays do not share their memory with those outside of it
        return head + layer
    # The chunks leave the head's gradient in float32, which XLA scatters after the layers.
    return max(head, layer + 4 * step.table * (step.chunks > 1 and not step.is_frozen))
