"""Estimates the time and the memory of a step for every plan, by formulas.

    time = matmuls + passes over memory + the messages that no computation hides

The formulas only order the plans. The compiled step decides what fits, and `research.inspect`
estimates its time far better.
"""

from collections.abc import Iterator, Sequence
from functools import cache
from itertools import product
from typing import NamedTuple

import jax

from research.base.configuration import divisors
from research.hosts.system.hardware import Hardware, calibrated
from research.parallel.library.choice.counts import Counts

# These are read from compiled steps of a transformer, in units of a matmul's activation.
SAVED_COPIES = 5
"""Arrays that the backward pass saves for each matmul."""
MOVED_COPIES = 15
"""Arrays that a step reads or writes for each matmul."""
COPIED_IN_SCANS = 15
"""Further ones in a scan without remat, which copies what it saves into stacks and back."""
RECOMPUTED = 0.7
"""Share of the forward pass that full remat repeats. It skips the last matmul of each block."""
MATMULS_PER_BLOCK = 8
"""Full remat saves one array for so many matmuls, and then computes their arrays again."""


class Plan(NamedTuple):
    """The arguments of `research.shard` that change its cost, but not its results."""

    data: int
    fsdp: int
    tensor: int
    zero: int
    microbatches: int
    remat: str | None

    @property
    def mesh(self) -> dict[str, int]:
        sizes = {"data": self.data, "fsdp": self.fsdp, "tensor": self.tensor}
        return {axis: size for axis, size in sizes.items() if size > 1}

    @property
    def recomputes(self) -> bool:
        return self.remat not in (None, "none")

    def __str__(self) -> str:
        arguments = [f"mesh={self.mesh}"]
        if self.zero != 3:
            arguments.append(f"zero={self.zero}")
        if self.microbatches > 1:
            arguments.append(f"microbatches={self.microbatches}")
        if self.remat is not None:
            arguments.append(f"remat={self.remat!r}")
        return ", ".join(arguments).replace("'", '"')


class Estimate(NamedTuple):
    """A plan with the cost of its step on one device."""

    plan: Plan
    seconds: float
    state_bytes: float
    """The weights, their gradients and the optimizer's state, which the step donates."""
    activation_bytes: float

    @property
    def bytes(self) -> float:
        return self.state_bytes + self.activation_bytes


class Open(NamedTuple):
    """The values among which a plan may choose. A stated setting has only one."""

    zero: Sequence[int]
    remat: Sequence[str | None]
    microbatches: int | None
    """Number of microbatches (None: any that divides the rows of a device)."""


def plans_for(counts: Counts, devices: int, values: Open) -> Iterator[Plan]:
    """Yields the plans that use all `devices`, and whose parts divide the batch."""
    for tensor in (1, *counts.splits):
        parts, left = divmod(devices, tensor)
        if left or counts.rows % parts:
            continue
        numbers = [n for n in divisors(counts.rows // parts) if values.microbatches in (None, n)]
        for fsdp in divisors(parts):
            stages = values.zero if fsdp > 1 else [3]  # they differ only over `fsdp`
            for zero, microbatches, remat in product(stages, numbers, values.remat):
                yield Plan(parts // fsdp, fsdp, tensor, zero, microbatches, remat)


class _Weights(NamedTuple):
    """The bytes of some weights on one device."""

    whole: float
    """After `tensor` has split them."""
    shard: float
    """After `fsdp` has split them too."""
    values: float
    """The number of values in `whole`."""


class Formulas:
    """The cost of plans for one loss on one kind of `hardware`."""

    def __init__(self, counts: Counts, hardware: Hardware):
        self._counts = counts
        self._hardware = hardware
        self._rates = calibrated(hardware)
        # The counts are sums over all matmuls, and thousands of plans read them.
        self._flops = counts.flops
        self._activations = counts.activation_bytes
        self._num_matmuls = counts.num_matmuls
        self._scanned_share = counts.scanned_share
        self._is_narrow = counts.is_narrow
        self._weights = cache(self._weights_on_device)

    def ranked(self, plans: Iterator[Plan]) -> list[Estimate]:
        """Returns the estimates of the `plans`, the fastest first."""
        return sorted(map(self.estimate, plans), key=lambda estimate: estimate.seconds)

    def estimate(self, plan: Plan) -> Estimate:
        trained, frozen = self._weights(plan.tensor, plan.fsdp)
        # Stages 1 and 2 of ZeRO gather all weights at once, and add up whole gradients.
        held = 2 * trained.shard + frozen.shard
        if plan.zero < 3:
            held += trained.whole + self._sent(trained) + self._sent(frozen)
        state = held + self._counts.state_factor * trained.shard

        computing = self._computing(plan, trained)
        seconds = computing + self._over_tensor(plan) + self._waiting(plan, computing)
        return Estimate(plan, seconds, state, self._saved(plan))

    def _weights_on_device(self, tensor: int, fsdp: int) -> tuple[_Weights, _Weights]:
        counts = self._counts
        weights = [*counts.trained, *counts.frozen]
        dimensions = counts.splits[tensor].dimensions if tensor > 1 else [None] * len(weights)

        def on_device(weight: jax.ShapeDtypeStruct, dimension: int | None) -> _Weights:
            values = weight.size / (1 if dimension is None else tensor)
            free = [size for axis, size in enumerate(weight.shape) if axis != dimension]
            parts = fsdp if any(size % fsdp == 0 for size in free) else 1
            whole = values * weight.dtype.itemsize
            return _Weights(whole, whole / parts, values)

        def total(sizes: list[_Weights]) -> _Weights:
            return _Weights(*(sum(column) for column in zip((0, 0, 0), *sizes, strict=True)))

        sizes = [*map(on_device, weights, dimensions)]
        return total(sizes[: len(counts.trained)]), total(sizes[len(counts.trained) :])

    def _sent(self, weights: _Weights) -> float:
        """Returns the bytes of whole `weights` in the dtype in which they are gathered."""
        return min(2 * weights.values, weights.whole) if self._is_narrow else weights.whole

    def _split_share(self, plan: Plan) -> float:
        """Returns the share of all FLOPs that one device along `tensor` computes."""
        if plan.tensor == 1:
            return 1
        split = min(2 * self._counts.splits[plan.tensor].multiplications / self._flops, 1)
        return 1 - split + split / plan.tensor

    def _activations_of_device(self, plan: Plan) -> float:
        """Between the blocks, `tensor` splits no activations. They are about half of all."""
        return self._activations * (1 + self._split_share(plan)) / 2 / (plan.data * plan.fsdp)

    def _saved(self, plan: Plan) -> float:
        activations = self._activations_of_device(plan) / plan.microbatches
        if not plan.recomputes:
            return SAVED_COPIES * activations
        blocks = max(self._num_matmuls / MATMULS_PER_BLOCK, 1)
        return activations / MATMULS_PER_BLOCK + SAVED_COPIES * activations / blocks

    def _computing(self, plan: Plan, trained: _Weights) -> float:
        """Returns the seconds of a step without its messages."""
        passes = 3 + RECOMPUTED if plan.recomputes else 3
        copies = MOVED_COPIES + (0 if plan.recomputes else COPIED_IN_SCANS * self._scanned_share)
        flops = passes * self._flops * self._split_share(plan) / (plan.data * plan.fsdp)
        rate = self._rates.matmuls if self._is_narrow else self._rates.matmuls / 2
        # Each microbatch reads the weights in each pass, and adds to their gradients.
        of_microbatch = passes * self._sent(trained) + 2 * trained.whole
        of_optimizer = (3 + 2 * self._counts.state_factor) * trained.shard
        moved = copies * self._activations_of_device(plan)
        moved += plan.microbatches * of_microbatch + of_optimizer
        return flops / rate + moved / self._rates.memory

    def _over_tensor(self, plan: Plan) -> float:
        """Returns the seconds of the all-reduces within the layers, which nothing hides."""
        if plan.tensor == 1:
            return 0
        values = self._counts.splits[plan.tensor].values_sent / (plan.data * plan.fsdp)
        passes = 1.5 if plan.recomputes else 1  # the count has two of them
        size = 2 * values * (2 if self._is_narrow else 4)
        return passes * self._ring(size, plan.tensor, spacing=1, rounds=plan.microbatches)

    def _waiting(self, plan: Plan, computing: float) -> float:
        """Returns the seconds that the messages over `data` and `fsdp` add to the `computing`."""
        trained, frozen = self._weights(plan.tensor, plan.fsdp)
        gathered = self._sent(trained) + self._sent(frozen)
        once = self._ring(2 * trained.shard, plan.data, plan.fsdp * plan.tensor, rounds=2)
        in_every_pass = 0.0
        at_start = 0.0
        if plan.zero == 3:
            size = plan.microbatches * (2 * gathered + self._sent(trained))
            in_every_pass = self._ring(size, plan.fsdp, plan.tensor, 3 * plan.microbatches)
        else:
            at_start = self._ring(gathered, plan.fsdp, plan.tensor, rounds=1)
            once += self._ring(trained.whole, plan.fsdp, plan.tensor, rounds=1)
        # Only the backward pass of the last microbatch can hide a message that is sent once.
        last_backward = computing / plan.microbatches / 2
        exposed = max(once - last_backward, 0) + max(in_every_pass - computing, 0)
        return at_start + max(exposed, self._rates.slowdown * (once + in_every_pass))

    def _ring(self, size: float, devices: int, spacing: int, rounds: int) -> float:
        """Returns the seconds in which `size` bytes go around `devices` that are `spacing` apart.
        They travel in one message for each matmul of each of the `rounds`."""
        neighbors = max(self._hardware.devices_per_host // spacing, 1)
        link = self._hardware.across_hosts(devices, neighbors, to_all=False)
        hops = rounds * self._num_matmuls * (devices - 1)
        return (
            size * (devices - 1) / devices / (self._rates.network * link) + hops * self._rates.hop
        )
