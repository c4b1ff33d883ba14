"""The sizes from which the planner computes the cost of a step.

`Workload` has the sizes of a transformer and of its batch. `Division` says how a step is divided
over devices, and what its program does besides. `OwnStep` has the sizes of the step that this
project compiles, and how often each part of it runs.

Notation in this folder: a layer has matmuls of [tokens, inputs] and [inputs, outputs]. A device
holds a part of the inputs or outputs if `tensor` splits them, and a part of the experts if `expert`
does.
"""

import math
from collections.abc import Hashable, Mapping
from dataclasses import dataclass
from functools import cached_property, lru_cache
from typing import Any, Literal

from research.hosts.system.hardware import Hardware
from research.models import TransformerConfig
from research.parallel.kernels.blockwise_attention import LONGEST_WHOLE
from research.parallel.kernels.expert_exchange import FURTHER
from research.parallel.layer_stacks.remat import REPEATS_MLP
from research.parallel.pipelines.schedules import PipelineConfig
from research.parallel.pipelines.ticks import Ticks
from research.parallel.spmd.sequence_parallel import PIECES


@dataclass(frozen=True)
class Matmul:
    """A matmul with the weights of a layer, on one device."""

    inputs: float
    outputs: float
    rows: float = 1.0
    """Rows per token: the experts of a token each compute one."""
    matrices: float = 1.0
    """Number of weight matrices on the device: that of its experts."""

    @property
    def weights(self) -> float:
        return self.inputs * self.outputs * self.matrices


@dataclass(frozen=True)
class Workload:
    """A transformer, and the batch of a step."""

    model: TransformerConfig
    """All its sizes must be set, as `TransformerConfig.complete` does."""
    sequence: int
    """Tokens per sequence."""
    batch: int
    """Sequences per step, over all devices."""
    adapters: int | None = None
    """Parameters of LoRA's adapters, if only they are trained."""
    rank: int = 1
    """Rank of these adapters."""
    frozen_bytes: int = 4
    """Bytes of a frozen parameter."""
    has_after_step: bool = False
    """Whether the experiment has an `after_step`, for which ZeRO-1 keeps float32 weights whole."""
    any_order: bool = False
    """Whether a stage stores the layers that it computes, and their padding."""

    def gathered_bytes(self, zero: int) -> int:
        """Returns the bytes of a trained parameter that stage 1 or 2 of ZeRO gathers."""
        return 4 if self.adapters is not None or (zero == 1 and self.has_after_step) else 2

    @property
    def tokens(self) -> int:
        return self.batch * self.sequence

    @property
    def vocabulary(self) -> int:
        assert self.model.vocabulary_size is not None, "call TransformerConfig.complete before"
        return self.model.vocabulary_size

    @property
    def queries(self) -> int:
        """Width of all attention heads."""
        return self.model.heads * self.model.size_of_head

    @property
    def seen(self) -> float:
        """Number of tokens that a token attends to, on average."""
        model, half = self.model, self.sequence / 2
        if model.window is None or model.window >= self.sequence:
            return half
        if model.full_attention_every or model.separator is not None:  # the window is a mask
            return half
        return model.window * (1 - model.window / self.sequence / 2)

    def keys(self, tensor: int = 1) -> float:
        """Returns the width of the keys on a device, which is also that of the values."""
        heads = self.model.key_value_heads or self.model.heads
        return heads * self.model.size_of_head / _parts(heads, tensor)

    def vocabulary_on(self, tensor: int) -> float:
        """Returns the tokens of the vocabulary on a device."""
        return self.vocabulary / _parts(self.vocabulary, tensor)

    def hidden(self, tensor: int = 1) -> float:
        """Returns the hidden units of an MLP on a device."""
        return self.model.hidden_units / _parts(self.model.hidden_units, tensor)

    def attention_matmuls(self, tensor: int = 1) -> tuple[Matmul, ...]:
        """Returns the matmuls of attention with its weights."""
        queries, width = self.queries / tensor, self.model.width
        return Matmul(width, queries + 2 * self.keys(tensor)), Matmul(queries, width)

    def mlp_matmuls(self, tensor: int = 1, expert: int = 1) -> tuple[Matmul, ...]:
        """Returns the matmuls of the MLP, or of all experts on a device."""
        width, hidden = self.model.width, self.hidden(tensor)
        up = hidden * (2 if self.model.gated else 1)
        if not self.model.experts:
            return Matmul(width, up), Matmul(hidden, width)
        rows, count = self.model.experts_per_token, self.model.experts / expert
        return Matmul(width, up, rows, count), Matmul(hidden, width, rows, count)

    def layer_parameters(self, tensor: int = 1, expert: int = 1) -> float:
        """Returns the parameters of a layer on a device, before `fsdp` splits them."""
        matmuls = (*self.attention_matmuls(tensor), *self.mlp_matmuls(tensor, expert))
        return sum(matmul.weights for matmul in matmuls) + self.model.width * self.model.experts

    @cached_property
    def other_parameters(self) -> float:
        """Parameters of embedding, head and learned positions."""
        matrices = 1 if self.model.tied_head else 2
        positions = self.sequence if self.model.positions == "learned" else 0
        return self.model.width * (matrices * self.vocabulary + positions)

    @property
    def parameters(self) -> float:
        return self.model.layers * self.layer_parameters() + self.other_parameters

    @cached_property
    def model_flops(self) -> float:
        """FLOPs per token, forward and backward, by the formula 6 N + 12 layers · width · context
        (Chowdhery et al. 2022, arXiv:2204.02311, appendix B). Only chosen experts count, and
        frozen weights need no gradient."""
        active = self.parameters
        if self.model.experts:
            idle = 1 - self.model.experts_per_token / self.model.experts
            experts = sum(matmul.weights for matmul in self.mlp_matmuls())
            active -= idle * self.model.layers * experts
        passes = 3 if self.adapters is None else 2
        return 2 * passes * active + 12 * self.model.layers * self.queries * self.sequence


def _parts(size: int, devices: int) -> int:
    """Returns into how many parts the layout splits a dimension: none, if it does not divide."""
    return devices if size % devices == 0 else 1


ORDER = ("stage", "data", "fsdp", "expert", "context", "tensor")
"""Mesh axes, from the slowest connections to the fastest, as in `parallel.spmd.mesh.AXES`."""


@dataclass(frozen=True)
class Division:
    """The mesh of a step, its microbatches, and how its program computes and communicates.

    The fields after `rounds` describe other projects' programs. `OwnStep` describes ours.
    """

    stage: int = 1
    data: int = 1
    fsdp: int = 1
    expert: int = 1
    context: int = 1
    tensor: int = 1

    microbatches: int = 1
    rounds: int = 1
    """Number of times that a microbatch passes through all pipeline stages."""
    repeated: float = 0.0
    """How often the backward pass computes the matmuls of the forward pass again."""
    hides_sums: bool = True
    """Whether gradients travel over `data` during the backward pass, rather than after it."""
    fuses_attention: bool = True
    """Whether attention is one kernel, which does not write its scores to memory."""
    hides_activations: bool = False
    """Whether activations travel over `tensor` during the matmuls of a layer."""
    hides_stages: bool = False
    """Whether activations travel to the next stage during the work on other microbatches."""
    splits_optimizer: bool = False
    """Whether the optimizer's work is also split over `data`."""

    @classmethod
    def of(cls, mesh: Mapping[str, int], microbatches: int = 1) -> "Division":
        """Returns the division for a mesh with these sizes of its axes."""
        sizes: dict[str, Any] = dict(mesh)
        return cls(**sizes, microbatches=microbatches)

    @property
    def devices(self) -> int:
        return math.prod(self.mesh.values())

    @property
    def mesh(self) -> dict[str, int]:
        return {axis: getattr(self, axis) for axis in ORDER}

    @property
    def parts_of_batch(self) -> int:
        """Number of parts into which the mesh splits the sequences of a batch."""
        return self.data * self.fsdp * self.expert

    def bandwidth(self, axis: str, hardware: Hardware, to_all: bool = False) -> float:
        """Returns the bytes per second that a device can send along `axis`.

        `to_all` means an all-to-all. The axes of a mesh share the dimensions of a torus, and
        each has at least one.
        """
        if hardware.torus:
            share = math.log(getattr(self, axis), max(self.devices, 2))
            return hardware.link * max(share, 1 / hardware.torus)
        return hardware.across_hosts(getattr(self, axis), self._neighbors(axis, hardware), to_all)

    def hosts(self, axis: str, hardware: Hardware) -> int:
        """Returns the number of hosts along `axis`. A torus counts as one."""
        if hardware.torus:
            return 1
        return math.ceil(self.mesh[axis] / self._neighbors(axis, hardware))

    def _neighbors(self, axis: str, hardware: Hardware) -> int:
        """Returns how many devices along `axis` fit into a host."""
        stride = math.prod(getattr(self, later) for later in ORDER[ORDER.index(axis) + 1 :])
        return max(hardware.devices_per_host // stride, 1)


Saved = Literal["none", "dots_without_batch", "narrow_dots", "attention_output", "full"]
"""Values of --model.remat between which the planner chooses, from the one that saves most."""


@lru_cache(maxsize=64)
def _tables(pipeline: PipelineConfig, stages: int, microbatches: int, remat: bool) -> Ticks:
    return Ticks(pipeline.build(stages, microbatches, remat))


@dataclass(frozen=True)
class OwnStep:
    """A step on one device. A *run* is the forward and backward pass of a layer on a microbatch."""

    workload: Workload
    mesh: Division
    remat: Saved
    pipeline: PipelineConfig = PipelineConfig()
    platform: str = "gpu"
    has_flash: bool = True
    """Whether the devices have flash attention for this model."""
    has_grouped: bool = True
    """Whether the devices have a grouped matmul for this model."""
    optimizer_bytes: int = 8
    zero: int = 3
    """Stage of ZeRO; 3 without the axis `fsdp`."""
    expert_hosts: int = 1
    """Number of hosts along the axis `expert`."""

    @property
    def model(self) -> TransformerConfig:
        return self.workload.model

    # Loops

    @property
    def layers(self) -> int:
        """Layers that the device computes, with the padding of a pipeline."""
        return math.ceil(self.model.layers / self.mesh.stage / self.mesh.rounds) * self.mesh.rounds

    @property
    def stored_layers(self) -> float:
        """The device's share of the layers, without the padding."""
        return self.model.layers / self.mesh.stage

    @cached_property
    def tables(self) -> Ticks | None:
        """The tables of a pipeline whose idle stages compute nothing."""
        if self.mesh.stage == 1 or not self.pipeline.on(self.platform).skip_idle:
            return None
        build = _tables if isinstance(self.pipeline.schedule, Hashable) else _tables.__wrapped__
        return build(self.pipeline, self.mesh.stage, self.mesh.microbatches, self.remat == "full")

    @property
    def ticks(self) -> int:
        """How often the device runs a group of layers. In lockstep, an idle one computes too."""
        return self.mesh.microbatches * self.mesh.rounds + (self.mesh.stage - 1) * (not self.tables)

    @property
    def runs(self) -> int:
        return self.ticks * self.layers // self.mesh.rounds

    @property
    def embeds(self) -> int:
        """How often the device embeds a microbatch: in lockstep 1f1b in each tick."""
        return self.ticks if self.has_ring_buffer else self.mesh.microbatches

    @property
    def loops_over_layers(self) -> bool:
        return self.model.unroll < self.layers // self.mesh.rounds

    @property
    def accumulates(self) -> bool:
        """Whether a loop adds up the gradients of microbatches."""
        return self.ticks > 1

    @property
    def has_ring_buffer(self) -> bool:
        """Whether the schedule is 1f1b in lockstep."""
        return self.mesh.stage > 1 and self.pipeline.schedule == "1f1b" and not self.tables

    @property
    def repeats_stage(self) -> bool:
        """Whether a stage runs forward again before it runs backward."""
        return self.mesh.stage > 1 and self.pipeline.recompute

    # Activations

    @cached_property
    def rows(self) -> int:
        """Sequences of a microbatch."""
        return self.workload.batch // self.mesh.parts_of_batch // self.mesh.microbatches

    @cached_property
    def tokens(self) -> float:
        return self.rows * self.workload.sequence / self.mesh.context

    @property
    def splits_tokens(self) -> bool:
        return self.model.sequence_parallel and self.mesh.tensor > 1

    @property
    def pieces(self) -> int:
        """Parts of the microbatch on which a layer runs separately."""
        if not self.splits_tokens:
            return 1
        return self.rows if self.rows <= PIECES else math.gcd(self.rows, PIECES)

    @property
    def stream(self) -> float:
        """Numbers of the residual stream per token."""
        return self.model.width / (self.mesh.tensor if self.splits_tokens else 1)

    @property
    def queries(self) -> float:
        return self.workload.queries / self.mesh.tensor

    @cached_property
    def keys(self) -> float:
        return self.workload.keys(self.mesh.tensor)

    @cached_property
    def hidden(self) -> float:
        """Hidden units per token, in all its experts."""
        return self.choices * self.workload.hidden(self.mesh.tensor)

    @property
    def choices(self) -> float:
        """Rows that a token has in the MLP or in the experts."""
        model = self.model
        return (model.capacity_factor or 1.0) * model.experts_per_token if model.experts else 1.0

    @property
    def further(self) -> float:
        """Rows of the busiest device beyond the mean load, relative to that: one further round."""
        return 1 / FURTHER if self.mesh.expert > 1 and self.model.capacity_factor is None else 0.0

    @property
    def tiles(self) -> int:
        """Matmuls in the loop that replaces a grouped matmul; 0 without such a loop."""
        experts = self.model.experts // self.mesh.expert
        is_tiled = experts > 1 and self.model.capacity_factor is None and not self.has_grouped
        return 5 * experts - 1 if is_tiled else 0

    @property
    def is_checkpoint(self) -> bool:
        """Whether a layer converts and gathers its weights again for the backward pass."""
        return self.remat != "none" or self.gathers_layers or self.mesh.stage > 1 or self.is_frozen

    @property
    def repeats_mlp(self) -> bool:
        return self.remat in REPEATS_MLP

    @property
    def repeats_experts(self) -> bool:
        """Whether the backward pass computes the experts again. With a capacity, their matmuls
        have a batch dimension."""
        is_batched = self.model.capacity_factor is not None and self.remat != "none"
        return self.model.experts > 0 and (is_batched or self.repeats_mlp)

    @property
    def saves_outputs(self) -> bool:
        """Whether narrow_dots saves the experts' outputs. A single expert has plain matmuls."""
        is_single = self.model.experts == self.mesh.expert and self.model.capacity_factor is None
        return is_single and self.remat == "narrow_dots"

    @cached_property
    def context_method(self) -> str | None:
        if self.mesh.context == 1:
            return None
        return self.model.context_method(self.platform)

    @cached_property
    def attention(self) -> Literal["flash", "whole", "blocks", "ring"]:
        """The form of attention: one kernel, or all scores at once, in blocks, or in a ring."""
        if self.context_method == "ring":
            return "ring"
        if self.has_flash and self.context_method != "gather":
            return "flash"
        return "whole" if self.workload.sequence <= LONGEST_WHOLE else "blocks"

    @property
    def scores(self) -> float:
        """Scores of a layer, also those that the mask hides."""
        return self.tokens * self.workload.sequence * self.model.heads / self.mesh.tensor

    @property
    def vocabulary(self) -> float:
        return self.workload.vocabulary_on(self.mesh.tensor)

    @cached_property
    def chunks(self) -> int:
        """Chunks of tokens in which the device computes the loss of a microbatch."""
        tokens = math.ceil(self.tokens / self.mesh.stage)
        return self.model.loss_chunks(tokens, math.ceil(self.vocabulary))

    # Parameters

    @property
    def is_frozen(self) -> bool:
        """Whether only adapters are trained."""
        return self.workload.adapters is not None

    @property
    def gathers_layers(self) -> bool:
        """Whether every pass through a layer gathers its weights."""
        return self.mesh.fsdp > 1 and self.zero == 3

    @property
    def gradient_parts(self) -> int:
        """Parts into which a backward pass scatters its gradients."""
        return 1 if self.zero < 3 and self.accumulates else self.mesh.fsdp

    @property
    def gathered_bytes(self) -> int:
        """Bytes of a trained parameter that is gathered once in a step."""
        return 0 if self.zero == 3 else self.workload.gathered_bytes(self.zero)

    @cached_property
    def layer_weights(self) -> float:
        """Parameters of a layer, once `fsdp` has gathered them."""
        return self.workload.layer_parameters(self.mesh.tensor, self.mesh.expert)

    @cached_property
    def expert_weights(self) -> float:
        """Number of the weights in `layer_weights` that belong to experts."""
        matmuls = self.workload.mlp_matmuls(self.mesh.tensor, self.mesh.expert)
        return sum(each.weights for each in matmuls) if self.model.experts else 0.0

    @property
    def table(self) -> float:
        """Parameters of the embedding or the head, once `fsdp` has gathered them."""
        return self.model.width * self.vocabulary

    @cached_property
    def stored(self) -> float:
        """Parameters of the device's shard, without adapters."""
        others = self.workload.other_parameters * self.vocabulary / self.workload.vocabulary
        layers = self.layers if self.workload.any_order else self.stored_layers
        return (layers * self.layer_weights + others) / self.mesh.fsdp

    @property
    def moved_bytes(self) -> float:
        """Bytes of the weights that a padded pipeline brings to the device in each step."""
        size = self.workload.frozen_bytes if self.is_frozen else self.gathered_bytes or 4
        weights = self.layers * self.layer_weights / (self.mesh.fsdp if self.zero == 3 else 1)
        is_moved = self.layers > self.stored_layers and not self.workload.any_order
        return size * weights if is_moved else 0.0

    @property
    def trained(self) -> float:
        """Parameters on the device that have a gradient."""
        if self.workload.adapters is None:
            return self.stored
        return self.workload.adapters / self.mesh.stage / self.mesh.fsdp / self.mesh.tensor
