"""The models, sizes and meshes that are compared."""

from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Literal

AXES = ("data", "fsdp", "expert", "context", "tensor")
BATCH_AXES = ("data", "fsdp", "expert")
LARGE_VOCABULARY = 131_072


@dataclass(frozen=True)
class Workload:
    """One training step. Both sides get all of these settings, and Reigen gets no other."""

    loss: str = "cross-entropy"
    data: int = 1
    fsdp: int = 64
    expert: int = 1
    context: int = 1
    tensor: int = 1
    zero: Literal[1, 3] = 3
    microbatches: int = 1
    rows: int = 4
    """Examples on a device, in one microbatch."""
    tokens: int = 4096
    layers: int = 4
    width: int = 2048
    vocabulary: int = 32_768
    experts: int = 0
    has_capacity: bool = False
    """Whether full experts drop tokens, which einsums with one-hot arrays dispatch."""
    is_stacked: bool = True
    """Whether the model runs its blocks in its own `lax.scan`, and not in a Python loop."""
    remat: bool = True
    attention: Literal["causal", "full", "soft cap"] = "causal"
    is_tied: bool = False
    lora_rank: int = 0
    sums_exactly: bool = False
    """Whether the hand version with whole weights sends its gradients in float32, as we do."""
    optimizer: Literal["adamw", "muon", "average"] = "adamw"
    """`average` is AdamW in `MultiSteps`, with a moving average of the weights."""
    clips_examples: bool = False
    """Whether the step clips the gradient of each example, as DP-SGD does."""
    is_run: bool = False
    """Whether our side is an `Experiment`, and not a step of `research.shard`."""
    build: Callable[..., tuple] | None = None
    """`build(workload, by_hand)` returns the `Problem` of a model that `models.py` lacks."""

    @property
    def mesh(self) -> dict[str, int]:
        """The size of each mesh axis."""
        return {axis: getattr(self, axis) for axis in AXES}

    @property
    def has_large_head(self) -> bool:
        """Whether the hand version tiles its logits. With `tensor`, it splits their vocabulary."""
        return self.vocabulary >= LARGE_VOCABULARY and self.tensor == 1

    @property
    def batch(self) -> int:
        """The number of examples on all devices."""
        return self.rows * self.microbatches * self.data * self.fsdp * self.expert


DEFAULTS = Workload(layers=16, remat=False)
LARGE_HEAD = Workload(vocabulary=LARGE_VOCABULARY)
EXPERTS = Workload(fsdp=8, expert=8, experts=8, tokens=1024)
IMAGES = Workload(tokens=256, width=1024, attention="full", rows=128)

WORKLOADS = {
    "scan-8": replace(DEFAULTS, fsdp=8),
    "scan-64": DEFAULTS,
    "scan-512": replace(DEFAULTS, fsdp=512),
    "scan-in-a-run": replace(DEFAULTS, is_run=True),
    "remat": Workload(layers=16),
    "data": Workload(data=64, fsdp=1, microbatches=4),
    "data-exact": Workload(data=64, fsdp=1, microbatches=4, sums_exactly=True),
    "zero-1": Workload(zero=1, microbatches=4),
    "zero-1-exact": Workload(zero=1, microbatches=4, sums_exactly=True),
    "data-fsdp": Workload(data=8, fsdp=8, remat=False),
    "fsdp-tensor": Workload(fsdp=8, tensor=8, remat=False),
    "three-axes": replace(LARGE_HEAD, data=2, fsdp=4, tensor=8, microbatches=4),
    "context": Workload(fsdp=8, context=8, tokens=32_768, rows=1),
    "experts": EXPERTS,
    "experts-with-capacity": replace(EXPERTS, has_capacity=True),
    "lora": Workload(lora_rank=16, remat=False),
    "soft-cap": Workload(attention="soft cap", tokens=2048),
    "large-head": replace(LARGE_HEAD, fsdp=8, is_stacked=False, remat=False),
    "large-head-in-a-run": replace(LARGE_HEAD, is_run=True),
    "tied-head": replace(LARGE_HEAD, is_tied=True),
    "z-loss": replace(LARGE_HEAD, loss="z-loss", microbatches=4),
    "returned-logits": Workload(loss="returned logits", fsdp=8, rows=1, microbatches=4),
    "distillation": replace(LARGE_HEAD, loss="distillation"),
    "dpo": replace(LARGE_HEAD, loss="dpo"),
    "grpo": replace(LARGE_HEAD, loss="grpo"),
    "clip": replace(IMAGES, loss="clip", microbatches=4),
    "diffusion": replace(IMAGES, loss="diffusion", remat=False),
    "muon": Workload(optimizer="muon", layers=16, fsdp=16),
    "average": Workload(optimizer="average"),
    "clipped-examples": Workload(clips_examples=True, data=8, fsdp=1),
    "clipped-examples-exact": Workload(clips_examples=True, data=8, fsdp=1, sums_exactly=True),
}
