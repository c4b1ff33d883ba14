"""Estimates the time and the memory of a step for every plan, by formulas.

    time = matmuls + passes over memory + the messages that no computation hides

The formulas only order the plans. The compiled step decides what fits, and `research.inspect`
estimates its time far better. Their constants are read from compiled steps for H100s, those of the
workloads that `scripts/benchmarks/chosen_plans.py` does not hold out.
"""

import math
from collections.abc import Iterable
from functools import cache
from typing import NamedTuple

from research.hosts.system.hardware import Hardware, calibrated
from research.parallel.library.choice.counts import Activations, Counts, Flops
from research.parallel.library.choice.plans import Plan
from research.parallel.rewrites.logits import COPIES_OF_LOGITS, MAX_LOGITS
from research.parallel.spmd.mesh import AXES

PASSES = 4.3
"""How often a step reads or writes as many bytes as the activations of its matmuls."""
PASSES_WITH_CHECKPOINT = 5.7
"""The same if the backward pass repeats the elementwise operations."""
COPIES_IN_LOOP = 3.7
"""How often a scan reads or writes what it saves."""
UNSPLIT_BY_TENSOR = 0.4
"""Share of that traffic which lies between the blocks, where `tensor` splits nothing."""
PASSES_OVER_WHOLE = 4
"""How often a microbatch reads or writes each gathered weight, or its gradient."""
PASSES_OVER_SHARD = 10
"""The same for its stored shard, which is sliced, rounded, and gets its gradient added."""
KERNELS_PER_MATMUL = 6
SHORTEST_KERNEL = 2e-6
"""Seconds. They make many small microbatches slow."""
MATMULS_PER_MESSAGE = 4
"""XLA combines the collectives of so many matmuls."""
HIDING = 0.4
"""Share of the computation beside which weights or gradients can travel."""
HIDING_GATHERS = 0.1
"""The same for weights outside of a scan, which XLA gathers only just before their use."""
EXPOSED_IN_LOOP = 0.55
"""Share of their time that shows at least, if a scan has them in its turns."""
EXPOSED = 0.3
"""The same without a scan."""
EXPOSED_IN_LAYER = 0.75
"""The same for activations, which the next operation needs."""
DOUBT = 1.02
"""Factor on the time for each of the `MODEL_AXES`, and for ZeRO-1, so that a simpler plan wins a
tie. The formulas know these programs less well."""


class Seconds(NamedTuple):
    """The parts of a step's time."""

    matmuls: float
    memory: float
    communication: float


class Estimate(NamedTuple):
    """A plan with the cost of its step on one device."""

    plan: Plan
    parts: Seconds
    weight_bytes: float
    gradient_bytes: float
    optimizer_bytes: float
    activation_bytes: float
    """These include all other temporary arrays."""

    @property
    def seconds(self) -> float:
        return sum(self.parts)

    @property
    def state_bytes(self) -> float:
        return self.weight_bytes + self.gradient_bytes + self.optimizer_bytes

    @property
    def bytes(self) -> float:
        return self.state_bytes + self.activation_bytes


class _Bytes(NamedTuple):
    """The size of some weights on one device."""

    whole: float = 0.0
    """After `tensor`, `expert` and `stage` have split them."""
    shard: float = 0.0
    """After ZeRO has split them too."""
    sent: float = 0.0
    """The `whole` weights in the dtype in which they are gathered."""

    @classmethod
    def sum(cls, sizes: Iterable["_Bytes"]) -> "_Bytes":
        return cls(*map(sum, zip(*sizes, strict=True)))


class _Weights(NamedTuple):
    """The weights of one device."""

    trained: _Bytes
    frozen: _Bytes
    beside_experts: _Bytes
    """The trained weights that `expert` replicates."""
    beside_layers: _Bytes
    """The trained weights that `stage` replicates."""


class Formulas:
    """The cost of plans for one loss on one kind of `hardware`.

    The optimizer's state has `state_factor` times the bytes of the trained weights. With
    microbatches, a loss that `repeats_forward` runs the forward pass twice.
    """

    def __init__(
        self, counts: Counts, hardware: Hardware, state_factor: float, repeats_forward: bool = False
    ):
        self._repeats_forward = repeats_forward
        self._counts = counts
        self._hardware = hardware
        self._state_factor = state_factor
        self._rates = calibrated(hardware)
        # Thousands of plans read these sums over all weights or matmuls.
        self._activations = cache(counts.activations)
        self._whole = cache(counts.whole)
        self._weights = cache(self._weights_on_device)
        self._bandwidth = cache(self._bandwidth_along)

    def ranked(self, plans: Iterable[Plan]) -> list[Estimate]:
        """Returns the estimates of the `plans`, the fastest first."""

        def doubted_seconds(estimate: Estimate) -> float:
            doubts = len(estimate.plan.model_axes) + (estimate.plan.zero < 3) / 2
            return estimate.seconds * DOUBT**doubts

        return sorted(map(self.estimate, plans), key=doubted_seconds)

    def estimate(self, plan: Plan) -> Estimate:
        weights = self._weights(plan.stage, plan.shards, plan.expert, plan.tensor)
        activations = self._activations(plan.remat)
        # An idle stage computes on dummy data.
        busy = (plan.microbatches + plan.stage - 1) / plan.microbatches
        if self._repeats_forward and plan.microbatches > 1:
            busy *= 4 / 3
        matmuls = busy * self._matmuls(plan, activations)
        memory = busy * self._moving(plan, activations, weights)
        waiting = busy * self._in_layers(plan, activations)
        waiting += self._for_weights(plan, activations, weights, matmuls + memory)

        trained = weights.trained
        held = trained.shard + weights.frozen.shard
        gradients = trained.shard
        if plan.zero < 3:  # all weights are gathered at once, and have whole gradients
            held += trained.sent + weights.frozen.sent
            gradients = trained.whole if plan.microbatches > 1 else trained.sent
        return Estimate(
            plan,
            Seconds(matmuls, memory, waiting),
            weight_bytes=held,
            gradient_bytes=gradients,
            optimizer_bytes=self._state_factor * trained.shard,
            activation_bytes=self._temporary_bytes(plan, activations, weights),
        )

    # The share of one device --------------------------------------------------------------------

    def _weights_on_device(self, stage: int, shards: int, expert: int, tensor: int) -> _Weights:
        counts = self._counts
        is_trained = range(counts.num_trained)

        def on_device(number: int) -> _Bytes:
            weight = counts.weights[number]
            split = {}
            if tensor > 1:
                split[counts.split(tensor).dimensions[number]] = tensor
            if expert > 1:
                split[counts.expert_dimensions[number]] = expert
            split.pop(None, None)
            values = weight.size / math.prod(split.values())
            if number in counts.layer_weights:
                values /= stage
            free = [size for axis, size in enumerate(weight.shape) if axis not in split]
            parts = shards if any(size % shards == 0 for size in free) else 1
            whole = values * weight.dtype.itemsize
            return _Bytes(
                whole, whole / parts, min(2 * values, whole) if counts.is_narrow else whole
            )

        sizes = [*map(on_device, range(len(counts.weights)))]
        experts = counts.expert_dimensions if expert > 1 else [0] * len(sizes)
        return _Weights(
            trained=_Bytes.sum(sizes[: counts.num_trained]),
            frozen=_Bytes.sum(sizes[counts.num_trained :]),
            beside_experts=_Bytes.sum(sizes[n] for n in is_trained if experts[n] is None),
            beside_layers=_Bytes.sum(sizes[n] for n in is_trained if n not in counts.layer_weights),
        )

    def _tensor_share(self, plan: Plan) -> float:
        """Returns the share of the FLOPs that one device along `tensor` computes."""
        if plan.tensor == 1:
            return 1
        counts = self._counts
        split = min(counts.split(plan.tensor).multiplications / max(counts.multiplications, 1), 1)
        return 1 - split + split / plan.tensor

    def _token_share(self, plan: Plan) -> float:
        """Returns the share of the examples and of their tokens that one device computes."""
        tokens = self._counts.tokens if plan.context > 1 else None
        split = 0 if tokens is None else tokens.share
        return (1 - split + split / plan.context) / plan.parts_of_batch

    def _repeated_share(self, plan: Plan) -> float:
        """Returns what a device computes beyond its own tokens, of an operation that runs whole."""
        return (1 - 1 / plan.context) / plan.parts_of_batch

    def _stage_share(self, plan: Plan) -> float:
        counts = self._counts
        if plan.stage == 1:
            return 1
        with_padding = math.ceil(counts.num_blocks / plan.stage) / counts.num_blocks
        return counts.unstaged_share + (1 - counts.unstaged_share) * with_padding

    def _saved_bytes(self, plan: Plan, activations: Activations) -> float:
        """Returns what a device saves for all microbatches together."""
        counts = self._counts
        # `tensor` splits neither a block's input nor the sum after its attention.
        unsplit = min(2 * counts.num_blocks * counts.stream_bytes, activations.saved_bytes)
        if not activations.is_checkpointed:
            unsplit = UNSPLIT_BY_TENSOR * activations.saved_bytes
        saved = unsplit + (activations.saved_bytes - unsplit) * self._tensor_share(plan)
        return saved * self._token_share(plan) * self._stage_share(plan)

    def _activation_share(self, plan: Plan) -> float:
        share = UNSPLIT_BY_TENSOR + (1 - UNSPLIT_BY_TENSOR) * self._tensor_share(plan)
        return share * self._token_share(plan)

    # Memory -------------------------------------------------------------------------------------

    def _temporary_bytes(self, plan: Plan, activations: Activations, weights: _Weights) -> float:
        counts = self._counts
        in_flight = min(plan.microbatches, 2 * plan.stage - 1)
        total = in_flight * self._saved_bytes(plan, activations) / plan.microbatches

        # The backward pass of one block, or else the head, has its own arrays.
        of_blocks = counts.held_bytes * self._activation_share(plan)
        of_block = of_blocks / counts.num_blocks / plan.microbatches
        logits = counts.logits * self._token_share(plan) / plan.tensor / plan.microbatches
        total += self._whole(plan.context).bytes / plan.parts_of_batch / plan.microbatches
        total += max(of_block, COPIES_OF_LOGITS * 2 * min(logits, 2 * MAX_LOGITS))

        sent = weights.trained.sent + weights.frozen.sent
        if plan.shards > 1 and plan.zero == 3:
            # Without a loop, XLA keeps the gathered weights for the backward pass.
            total += 3 * sent * plan.stage / counts.num_blocks if activations.is_in_loop else sent
        if plan.microbatches > 1:  # the gradients of one microbatch, beside their sum
            total += weights.trained.shard if plan.zero == 3 else weights.trained.sent
        return total

    # Time ---------------------------------------------------------------------------------------

    def _matmuls(self, plan: Plan, activations: Activations) -> float:
        counts = self._counts
        seconds = sum(map(self._seconds, (counts.forward, counts.backward, activations.recomputed)))
        seconds *= self._token_share(plan)
        whole = 3 * self._whole(plan.context).flops * self._repeated_share(plan)
        seconds += self._seconds(Flops(narrow=whole) if counts.is_narrow else Flops(wide=whole))
        return seconds * self._tensor_share(plan) * self._stage_share(plan)

    def _seconds(self, flops: Flops) -> float:
        rates = self._rates
        cost_of_wide = 2 if self._hardware.has_bfloat16 else 1
        matmuls = flops.narrow + cost_of_wide * flops.wide
        return matmuls / rates.matmuls + flops.attention / rates.attention

    def _moving(self, plan: Plan, activations: Activations, weights: _Weights) -> float:
        """Returns the seconds in which a device reads and writes its memory."""
        passes = PASSES_WITH_CHECKPOINT if activations.is_checkpointed else PASSES
        touched = self._counts.touched_bytes * self._activation_share(plan)
        touched += self._whole(plan.context).bytes * self._repeated_share(plan)
        moved = passes * touched * self._stage_share(plan)
        # A CPU copies a result faster than it computes it again.
        if activations.is_in_loop and not self._hardware.is_cpu:
            moved += COPIES_IN_LOOP * self._saved_bytes(plan, activations)

        trained = weights.trained
        frozen = weights.frozen
        # With ZeRO-1, a microbatch adds to whole gradients, but rounds no weight.
        updated = trained.shard if plan.zero == 3 else trained.whole / 2
        if plan.microbatches == 1 and plan.zero == 3:
            updated /= 2
        of_microbatch = PASSES_OVER_WHOLE * (trained.sent + frozen.sent / 2)
        of_microbatch += PASSES_OVER_SHARD * (updated + frozen.shard / 4)
        of_optimizer = (3 + 2 * self._state_factor) * trained.shard
        moved += plan.microbatches * of_microbatch + of_optimizer

        kernels = plan.microbatches * KERNELS_PER_MATMUL * self._counts.num_matmuls / plan.stage
        return math.hypot(moved / self._rates.memory, kernels * SHORTEST_KERNEL)

    def _in_layers(self, plan: Plan, activations: Activations) -> float:
        """Returns the seconds in which a device waits for activations."""
        counts = self._counts
        share = self._token_share(plan)
        repeats_layers = plan.remat in ("attention_output", "full")
        passes = 3 if repeats_layers else 2
        messages = plan.microbatches * counts.num_matmuls / MATMULS_PER_MESSAGE
        seconds = 0.0
        if plan.tensor > 1:
            itemsize = 2 if counts.is_narrow else 4
            size = counts.split(plan.tensor).values_sent * itemsize * share  # in two passes
            seconds += self._sending(plan, ("tensor",), 2 * size * (passes + 2) / 4, 2 * messages)
        if plan.context > 1:
            # Without attention, a scan or a convolution exchanges about as much as the stream.
            size = counts.attention_bytes or 4 * counts.num_blocks * counts.stream_bytes
            size *= (2 + activations.is_checkpointed) * share / plan.tensor
            seconds += self._sending(plan, ("context",), size, 4 * messages, to_all=True)
            # The forward pass gathers an input, and the backward pass the gradient of a result.
            gathered = self._whole(plan.context).bytes / plan.parts_of_batch
            seconds += self._sending(plan, ("context",), gathered, 0)
        if plan.expert > 1:
            size = (2 if plan.remat in (None, "dots") else 3) * counts.dispatched_bytes * share
            seconds += self._sending(plan, ("expert",), size, 2 * messages, to_all=True)
        seconds /= plan.stage
        if plan.stage > 1:
            # The stages send the stream in both passes.
            size = 2 * counts.stream_bytes * share
            seconds += self._sending(plan, ("stage",), size, plan.microbatches)
        return EXPOSED_IN_LAYER * seconds

    def _for_weights(
        self, plan: Plan, activations: Activations, weights: _Weights, computing: float
    ) -> float:
        """Returns the seconds that weights and gradients add to the `computing`."""
        counts = self._counts
        trained = weights.trained
        gathered = trained.sent + weights.frozen.sent
        messages = counts.num_matmuls / MATMULS_PER_MESSAGE / plan.stage
        has_one_pass = plan.microbatches == 1
        # A single gradient travels like its weight, and a sum of several with 32 bits.
        summed = trained.sent / max(trained.whole, 1) if has_one_pass else 1

        shards = "fsdp", "context"
        in_passes = 0.0
        around_passes = 0.0
        if plan.zero == 3:
            gathers = 2 if activations.is_in_loop else 1.5  # XLA keeps some for the backward pass
            size = plan.microbatches * (gathers * gathered + trained.sent)
            count = plan.microbatches * (gathers + 1) * messages
            in_passes = self._sending(plan, shards, size, count)
        else:
            size = gathered + summed * trained.whole
            around_passes = self._sending(plan, shards, size, 2 * messages)

        reduced = self._reducing(plan, weights, summed, messages)
        if plan.stage > 1 and not counts.lists[0].is_stacked:
            # Each stage stores a part of every layer in a list, so a step exchanges them.
            around_passes += self._sending(plan, ("stage",), 2 * trained.shard, 2, to_all=True)
        if activations.is_in_loop:
            exposed = max(EXPOSED_IN_LOOP * in_passes, in_passes - HIDING * computing)
        else:
            exposed = max(EXPOSED * in_passes, in_passes - HIDING_GATHERS * computing)
        if has_one_pass and not activations.is_in_loop:  # each gradient leaves when it is ready
            reduced = max(EXPOSED * reduced, reduced - HIDING * computing)
        return around_passes + exposed + reduced

    def _reducing(self, plan: Plan, weights: _Weights, share: float, messages: float) -> float:
        """Returns the seconds of the gradients' all-reduces, which send this `share` of a shard."""
        replicated = weights.beside_layers if plan.stage > 1 else weights.beside_experts
        own = weights.trained.shard - replicated.shard
        seconds = self._sending(plan, ("data",), 2 * share * own, messages)
        axes = "stage", "data", "expert"
        return seconds + self._sending(plan, axes, 2 * share * replicated.shard, 1)

    def _sending(
        self, plan: Plan, axes: tuple[str, ...], size: float, messages: float, to_all: bool = False
    ) -> float:
        """Returns the seconds in which the devices along some `axes` exchange their parts of `size`
        bytes, in so many `messages`. They form a ring, unless each sends `to_all`."""
        devices = math.prod(getattr(plan, axis) for axis in axes)
        if devices == 1:
            return 0.0
        bandwidth = self._bandwidth(tuple(plan.mesh.items()), axes, to_all)
        return size * (devices - 1) / devices / bandwidth + messages * devices * self._rates.hop

    def _bandwidth_along(
        self, mesh: tuple[tuple[str, int], ...], axes: tuple[str, ...], to_all: bool
    ) -> float:
        """The last axes of a mesh lie within a host or a TPU slice, and the first ones cross it."""
        sizes = dict(mesh)
        left = self._hardware.devices_per_host
        neighbors = 1
        for axis in reversed(AXES):
            on_host = min(sizes.get(axis, 1), left)
            left //= on_host
            if axis in axes:
                neighbors *= on_host
        devices = math.prod(sizes.get(axis, 1) for axis in axes)
        return self._rates.network * self._hardware.across_hosts(devices, neighbors, to_all)
