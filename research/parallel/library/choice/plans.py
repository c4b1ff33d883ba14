"""Lists the plans that a loss can have on a number of devices."""

import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from itertools import product
from typing import NamedTuple

from research.base import Tree
from research.base.configuration import divisors
from research.parallel.layer_stacks.remat import ByLayer
from research.parallel.library.choice.counts import Counts
from research.parallel.rewrites.offload import Offload
from research.parallel.spmd.mesh import AXES

MODEL_AXES = "stage", "expert", "context", "tensor"
"""The axes that change the program of a layer. `data` and `fsdp` work for every loss."""
LARGEST_TENSOR = 16
REMATS = None, "dots", "narrow_dots", "attention_output", "full"
"""The values of `remat` among which a plan chooses."""
OFFLOADS: tuple[Offload | None, ...] = None, "optimizer", "all"
"""The values of `offload`. A later one is tried only if no plan with an earlier one fits."""


class Plan(NamedTuple):
    """The arguments of `research.shard` that change its cost, but not its results."""

    stage: int = 1
    data: int = 1
    fsdp: int = 1
    expert: int = 1
    context: int = 1
    tensor: int = 1
    zero: int = 3
    microbatches: int = 1
    remat: str | None = None
    replica: int = 1
    """Number of copies of this plan that share the batch and send each other nothing, as between
    two exchanges of DiLoCo. Only an estimate has several."""
    shard_over_context: bool = True
    """Whether ZeRO shards the weights over `context` too, if there is such an axis."""
    offload: Offload | None = None

    @property
    def mesh(self) -> dict[str, int]:
        return {axis: getattr(self, axis) for axis in AXES if getattr(self, axis) > 1}

    @property
    def devices(self) -> int:
        return math.prod(self.mesh.values())

    @property
    def model_axes(self) -> dict[str, int]:
        return {axis: size for axis, size in self.mesh.items() if axis in MODEL_AXES}

    @property
    def parts_of_batch(self) -> int:
        return self.replica * self.data * self.fsdp * self.expert

    @property
    def shards(self) -> int:
        """The number of devices over which ZeRO shards a weight."""
        return self.fsdp * (self.context if self.shard_over_context else 1)

    @property
    def arguments(self) -> dict[str, Tree]:
        """The keyword arguments of `research.shard`, without those that have their default."""
        arguments: dict[str, Tree] = {"mesh": self.mesh}
        if self.context > 1:
            arguments["shard_over_context"] = self.shard_over_context
        for name in ("zero", "microbatches", "remat", "offload"):
            if getattr(self, name) != self._field_defaults[name]:
                arguments[name] = getattr(self, name)
        return arguments

    def __str__(self) -> str:
        text = ", ".join(f"{name}={value!r}" for name, value in self.arguments.items())
        return text.replace("'", '"')


class Open(NamedTuple):
    """The values among which a plan may choose. A stated setting has only one."""

    zero: Sequence[int] = 3, 1
    remat: Sequence[str | None] = REMATS
    microbatches: int | None = None
    """Number of microbatches (None: any that divides the rows of a device)."""
    offload: Sequence[Offload | None] = (None,)
    axes: Mapping[str, int] = {}
    """The stated sizes of mesh axes."""
    rows: int | None = None
    """The number that a plan must divide, if the batches have several sizes."""
    may_be_uneven: bool = False
    """Whether the devices may get unequal shares of the batch, if no plan divides it."""
    needs_all_devices: bool = False
    """Whether no device may idle, because the arrays lie on all of them already."""
    may_take_fewer: bool = False
    """Whether accelerators stay idle if the step is faster without them."""
    allows: Callable[..., bool] = lambda **sizes: True
    """`allows(tensor=8, ...)` says whether the model's own annotations accept these sizes."""


def plans_for(counts: Counts, devices: int, values: Open) -> Iterator[Plan]:
    """Yields the plans that use all `devices`, and whose parts divide the batch."""
    for mesh in _meshes(counts, devices, values):
        rows, left = divmod(values.rows or counts.rows, mesh.parts_of_batch)
        if left:
            continue
        numbers = [
            n for n in divisors(rows) if n >= mesh.stage and values.microbatches in (None, n)
        ]
        stages = values.zero if mesh.shards > 1 else [3]  # they differ only in their shards
        remats = values.remat
        if mesh.stage > 1 and len(remats) > 1:  # on accelerators, a stage has `dots` by default
            remats = [remat for remat in remats if remat is not None]
        if mesh.stage > 1 and "stage" not in values.axes:  # all stages run one program
            remats = [remat for remat in remats if ByLayer.of(remat) is None]
        for zero, microbatches, remat in product(stages, numbers, remats):
            yield mesh._replace(zero=zero, microbatches=microbatches, remat=remat)


def _meshes(counts: Counts, devices: int, values: Open) -> Iterator[Plan]:
    stated = values.axes
    sizes = (
        [stated[axis]] if axis in stated else _sizes(counts, axis, devices) for axis in MODEL_AXES
    )
    for stage, expert, context, tensor in product(*sizes):
        of_model = {"expert": expert, "context": context, "tensor": tensor}
        parts, left = divmod(devices, math.prod((stage, expert, context, tensor)))
        is_stated = all(size == stated.get(axis, 1) for axis, size in of_model.items())
        # If the model refuses what the user has stated, it says why when it is built.
        if left or not (is_stated or values.allows(**of_model)):
            continue
        for fsdp in divisors(parts):
            mesh = Plan(stage, parts // fsdp, fsdp, expert, context, tensor)
            is_as_stated = all(getattr(mesh, axis) == size for axis, size in stated.items())
            # More axes multiply the plans, and the formulas cannot tell what they gain.
            if is_as_stated and len(mesh.model_axes.keys() - stated.keys()) <= 2:
                yield mesh


def _sizes(counts: Counts, axis: str, devices: int) -> list[int]:
    """Returns 1, and the sizes at which an `axis` would split something of the loss."""

    def splits(size: int) -> bool:
        if axis == "stage":
            return bool(counts.in_layers) and size <= counts.num_blocks
        if axis == "expert":
            return counts.num_experts % size == 0
        if axis == "context":
            return counts.can_split_tokens(size)
        return size <= LARGEST_TENSOR and counts.split(size).multiplications > 0

    return [size for size in divisors(devices) if size == 1 or splits(size)]
