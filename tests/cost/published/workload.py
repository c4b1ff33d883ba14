"""The sizes of a published run.

`Workload` has the sizes of a transformer and of its batch. `Division` says how a step is divided
over devices, and what its program does besides.

Notation in this folder: a layer has matmuls of [tokens, inputs] and [inputs, outputs]. A device
holds a part of the inputs or outputs if `tensor` splits them, and a part of the experts if `expert`
does.
"""

import math
from dataclasses import dataclass
from functools import cached_property

from research.hosts.system.hardware import Hardware
from research.models import TransformerConfig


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
        (Chowdhery et al. 2022, arXiv:2204.02311, appendix B). Only chosen experts count."""
        active = self.parameters
        if self.model.experts:
            idle = 1 - self.model.experts_per_token / self.model.experts
            experts = sum(matmul.weights for matmul in self.mlp_matmuls())
            active -= idle * self.model.layers * experts
        return 6 * active + 12 * self.model.layers * self.queries * self.sequence


def _parts(size: int, devices: int) -> int:
    """Returns into how many parts the layout splits a dimension: none, if it does not divide."""
    return devices if size % devices == 0 else 1


ORDER = ("stage", "data", "fsdp", "expert", "context", "tensor")
"""Mesh axes, from the slowest connections to the fastest, as in `parallel.spmd.mesh.AXES`."""


@dataclass(frozen=True)
class Division:
    """The mesh of a step, its microbatches, and how its program computes and communicates."""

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

    def _neighbors(self, axis: str, hardware: Hardware) -> int:
        """Returns how many devices along `axis` fit into a host."""
        stride = math.prod(getattr(self, later) for later in ORDER[ORDER.index(axis) + 1 :])
        return max(hardware.devices_per_host // stride, 1)
