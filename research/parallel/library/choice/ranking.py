"""Estimates the time and the memory of a step for every plan, by formulas.

    time = matmuls + passes over memory + the messages that no computation hides

The formulas only order the plans. The compiled step decides what fits, and `research.inspect`
estimates its time far better. Their constants are read from compiled steps for H100s, those of the
workloads that `scripts/benchmarks/chosen_plans.py` does not hold out.
"""

import math
from collections.abc import Iterable, Iterator
from functools import cache
from typing import NamedTuple

from jax.sharding import AbstractMesh

from research.errors import UserError
from research.hosts.system.hardware import HOST_LINK, Hardware, best_case, calibrated
from research.parallel.kernels.expert_exchange import sent_share
from research.parallel.layer_stacks.remat import REPEATS_MLP, REPEATS_PROJECTIONS, ByLayer
from research.parallel.library.choice.counts import Activations, Counts, Flops
from research.parallel.library.choice.links import Links, Message
from research.parallel.library.choice.plans import Plan
from research.parallel.pipelines.schedules import PipelineConfig
from research.parallel.rewrites.logits import COPIES_OF_LOGITS
from research.parallel.spmd.mesh import AXES
from research.parallel.spmd.tables import Lookups, RowMessages, row_messages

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
LARGEST_COMBINED = 30 * 2**20
"""Bytes up to which it does so. A larger weight is gathered alone."""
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
DOUBT_OF_STAGES = 1.1
"""A further factor for a pipeline. Measured ones miss their estimate by far more than other layouts
do. It is fitted to two model sizes of `scripts/benchmarks/measured_layouts.py`."""
COMPILING_A_MATMUL = 0.05
"""Seconds that a matmul and the operations around it add to a start on a CPU, outside of a scan."""
COMPILING_A_SCAN = 4.0
"""The same for a scan, with the stacks of its weights. Both are read from `first_step.py`. For a
GPU, a scan over listed layers compiles no sooner: the updates of their weights stay unrolled."""
LAYERS_ON_DEVICE = 2
"""Number of layers whose arrays a device holds at once, if the others are on the host."""
USUAL_STEPS = 1000
"""Number of steps over which the order of the plans spreads the time of a start."""


class Seconds(NamedTuple):
    """The parts of a step's time."""

    matmuls: float
    memory: float
    communication: float
    idle: float = 0.0
    """The time in which only other pipeline stages work."""


class Work(NamedTuple):
    """The work of one device in a step."""

    flops: float
    """The formulas leave out the scores that a mask hides, whereas a compiled step counts them."""
    bytes: float
    """The bytes that it reads from its memory and writes to it."""
    sent: float


class Estimate(NamedTuple):
    """A plan with the cost of its step on one device."""

    plan: Plan
    parts: Seconds
    weight_bytes: float
    gradient_bytes: float
    optimizer_bytes: float
    activation_bytes: float
    """These include all other temporary arrays."""
    work: Work
    delay: float = 0.0
    """The seconds by which its first step comes later than with the layers in a scan."""
    host_bytes: float = 0.0
    """The arrays that the device keeps in its host's memory."""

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
    in_place_of_tables: list[RowMessages]
    """The rows that one microbatch gets from the tables that are never gathered."""


class _ForWeights(NamedTuple):
    """The messages of weights and gradients, by the computation beside which they can travel."""

    in_passes: list[Message]
    around_passes: list[Message]
    sums: list[Message]
    """The all-reduces of the gradients."""


class _Pipeline(NamedTuple):
    """The effect of a schedule."""

    idle: float
    """The time of a stage without work, as a share of its time with work. It is infinite if the
    schedule does not take this number of microbatches."""
    in_flight: float
    """The number of microbatches whose activations a stage holds."""
    rounds: int = 1


class Formulas:
    """The cost of plans for one loss on one kind of `hardware`.

    The optimizer's state has `state_factor` times the bytes of the trained weights. With
    microbatches, a loss that `repeats_forward` runs the forward pass twice.
    """

    def __init__(
        self,
        counts: Counts,
        hardware: Hardware,
        state_factor: float,
        repeats_forward: bool = False,
        pipeline: PipelineConfig | None = None,
    ):
        self._repeats_forward = repeats_forward
        self._counts = counts
        self._hardware = hardware
        self._state_factor = state_factor
        self._schedule = pipeline or PipelineConfig()
        self._rates = calibrated(hardware)
        self._links = Links(hardware)
        # Thousands of plans read these sums over all weights or matmuls.
        self._matrices = sum(counts.matrices)
        self._trained_matrices = sum(counts.matrices[: counts.num_trained])
        self._activations = cache(counts.activations)
        self._share_of_tokens = cache(counts.share_of_tokens)
        self._untrained_bytes = cache(counts.untrained_bytes)
        self._whole = cache(counts.whole)
        self._weights = cache(self._weights_on_device)
        self._pipeline = cache(self._effect_of_schedule)

    def ranked(self, plans: Iterable[Plan]) -> list[Estimate]:
        """Returns the estimates of the `plans`, the fastest first."""

        return sorted(map(self.estimate, plans), key=doubted_seconds)

    def estimate(self, plan: Plan) -> Estimate:
        """Returns the cost of one `plan`."""
        if plan.offload:
            return self._offloaded(plan, self.estimate(plan._replace(offload=None)))
        if by_layer := ByLayer.of(plan.remat):
            first = self.estimate(plan._replace(remat=by_layer.first))
            rest = self.estimate(plan._replace(remat=by_layer.rest))
            return _blend(plan, first, rest, min(by_layer.layers / self._counts.num_blocks, 1))
        weights = self._weights(self._placement(plan))
        activations = self._activations(plan.remat)
        pipeline = self._pipeline(plan.stage, plan.microbatches, plan.remat in REPEATS_MLP)
        passes = 4 / 3 if self._repeats_forward and plan.microbatches > 1 else 1
        if plan.stage > 1 and self._schedule.recompute:
            passes += 1 / 3

        flops = self._flops(plan, activations)
        matmuls = passes * self._seconds(flops)
        moved = self._moved_bytes(plan, activations, weights)
        memory = passes * self._moving(plan, moved)
        in_layers = [*self._in_layers(plan, activations, weights, pipeline)]
        waiting = passes * EXPOSED_IN_LAYER * self._links.seconds(plan, in_layers)
        idle = pipeline.idle * (matmuls + memory + waiting)
        for_weights = self._for_weights(plan, activations, weights)
        computing = (1 + pipeline.idle) * (matmuls + memory)
        waiting += self._exposed(plan, for_weights, activations, computing)
        messages = [*in_layers, *(message for kind in for_weights for message in kind)]

        trained = weights.trained
        held = trained.shard + self.untrained_bytes(plan)
        gradients = trained.shard
        if plan.zero < 3:  # all weights are gathered at once, and have whole gradients
            held += trained.sent
            gradients = trained.whole if plan.microbatches > 1 else trained.sent
        return Estimate(
            plan,
            Seconds(matmuls, memory, waiting, idle),
            weight_bytes=held,
            gradient_bytes=gradients,
            optimizer_bytes=self._state_factor * trained.shard,
            activation_bytes=self._temporary_bytes(plan, activations, weights, pipeline),
            work=Work(
                flops=passes * sum(flops),
                bytes=passes * moved,
                sent=sum(message.sent(plan) for message in messages),
            ),
            delay=self._delay(plan, activations),
        )

    def _offloaded(self, plan: Plan, usual: Estimate) -> Estimate:
        """Returns the `usual` estimate with the arrays on the host that a `plan` keeps there."""
        counts = self._counts
        weights = self._weights(self._placement(plan))
        on_host = usual.optimizer_bytes
        transferred = 2 * on_host
        estimate = usual._replace(plan=plan, optimizer_bytes=0.0)
        if plan.offload == "all":
            stored = weights.trained.shard + weights.frozen.shard
            on_host += stored
            transferred += 2 * stored + 2 * weights.trained.shard  # in both passes, and the update
        # A loop over microbatches, and a gather for the whole step, fetch all weights at once.
        is_by_layer = (plan.microbatches, plan.stage, plan.zero) == (1, 1, 3) and counts.in_layers
        if plan.offload == "all" and is_by_layer:
            of_layers = weights.trained.shard - weights.beside_layers.shard
            elsewhere = 1 - LAYERS_ON_DEVICE / max(counts.num_blocks, LAYERS_ON_DEVICE)
            saved = 0.0
            if counts.lists[0].is_stacked:  # only a scan stores its activations on the host
                saved = self._saved_bytes(plan, self._activations(plan.remat))
            on_host += saved
            transferred += 2 * saved
            estimate = estimate._replace(
                weight_bytes=usual.weight_bytes - elsewhere * (of_layers + weights.frozen.shard),
                gradient_bytes=usual.gradient_bytes - elsewhere * of_layers,
                activation_bytes=usual.activation_bytes - elsewhere * saved,
            )
        waiting = usual.parts.communication + transferred / HOST_LINK
        parts = usual.parts._replace(communication=waiting)
        return estimate._replace(parts=parts, host_bytes=on_host)

    def _delay(self, plan: Plan, activations: Activations) -> float:
        if not self._hardware.is_cpu or activations.is_in_loop or plan.stage > 1:
            return 0.0
        if self._counts.has_effects:  # remat would repeat a callback, and no start is worth that
            return 0.0
        return max(COMPILING_A_MATMUL * len(self._counts.in_layers) - COMPILING_A_SCAN, 0.0)

    def filling(self, room: float, first: Estimate, rest: Estimate) -> Estimate | None:
        """Returns the plan in which as many layers have the policy of the `rest` as fit into this
        `room`. The others have that of the `first`, which saves less."""
        assert first.plan.remat is not None and rest.plan.remat is not None
        count = self._counts.num_blocks
        for layers in range(1, count):
            remat = ByLayer(first.plan.remat, layers, rest.plan.remat)
            estimate = _blend(first.plan._replace(remat=str(remat)), first, rest, layers / count)
            if estimate.bytes <= room:
                return estimate
        return None

    def trained_bytes(self, plan: Plan) -> float:
        """Returns the size of one device's shard of the trained weights."""
        return self._weights(self._placement(plan)).trained.shard

    def untrained_bytes(self, plan: Plan) -> float:
        """Returns what one device holds of the frozen weights and the loss's further arguments."""
        frozen = self._weights(self._placement(plan)).frozen
        gathered = frozen.sent if plan.zero < 3 else 0
        of_examples = self._untrained_bytes("examples") / plan.parts_of_batch
        return frozen.shard + gathered + of_examples + self._untrained_bytes("nothing")

    def lower_bound(self, estimate: Estimate) -> float:
        """Returns the time of the matmuls at their best rate. Nothing else has to show."""
        return estimate.parts.matmuls * self._rates.matmuls / best_case(self._hardware).matmuls

    def _effect_of_schedule(self, stages: int, microbatches: int, has_remat: bool) -> _Pipeline:
        config = self._schedule
        if stages == 1:
            return _Pipeline(idle=0.0, in_flight=1)
        if not config.on("gpu").skip_idle:  # an idle stage computes on dummy data
            rounds = config.rounds_of(stages)
            if rounds > 1 and microbatches % stages:
                return _Pipeline(idle=math.inf, in_flight=microbatches)
            in_flight = min(microbatches, 2 * stages - 1) if config.name == "1f1b" else microbatches
            return _Pipeline((stages - 1) / (rounds * microbatches), in_flight, rounds)
        try:
            # Building the tables takes long, and further microbatches only repeat their middle.
            listed = min(microbatches, 2 * stages + microbatches % stages)
            schedule = config.build(stages, listed, has_remat)
        except UserError:
            return _Pipeline(idle=math.inf, in_flight=microbatches)
        idle = schedule.bubble / (1 - schedule.bubble) * listed / microbatches
        saved = schedule.max_saved / schedule.rounds
        return _Pipeline(idle, microbatches if saved >= listed else saved, schedule.rounds)

    # The share of one device --------------------------------------------------------------------

    def _placement(self, plan: Plan) -> Plan:
        """Returns the part of a `plan` that decides where weights lie, and which ones travel."""
        if self._counts.tables:
            return plan._replace(remat=None, offload=None)
        return plan._replace(data=1, zero=3, microbatches=1, remat=None, offload=None)

    def _weights_on_device(self, plan: Plan) -> _Weights:
        counts = self._counts
        is_trained = range(counts.num_trained)
        rows = self._rows_of_tables(plan)

        def on_device(number: int) -> _Bytes:
            weight = counts.weights[number]
            split = {}
            if plan.tensor > 1:
                split[counts.split(plan.tensor).dimensions[number]] = plan.tensor
            if plan.expert > 1:
                split[counts.expert_dimensions[number]] = plan.expert
            split.pop(None, None)
            values = weight.size / math.prod(split.values())
            if number in counts.layer_weights:
                values /= plan.stage
            free = [size for axis, size in enumerate(weight.shape) if axis not in split]
            parts = plan.shards if any(size % plan.shards == 0 for size in free) else 1
            whole = values * weight.dtype.itemsize
            sent = min(2 * values, whole) if counts.is_narrow else whole
            return _Bytes(whole, whole / parts, 0.0 if number in rows else sent)

        sizes = [*map(on_device, range(len(counts.weights)))]
        experts = counts.expert_dimensions if plan.expert > 1 else [0] * len(sizes)
        return _Weights(
            trained=_Bytes.sum(sizes[: counts.num_trained]),
            frozen=_Bytes.sum(sizes[counts.num_trained :]),
            beside_experts=_Bytes.sum(sizes[n] for n in is_trained if experts[n] is None),
            beside_layers=_Bytes.sum(sizes[n] for n in is_trained if n not in counts.layer_weights),
            in_place_of_tables=[*rows.values()],
        )

    def _rows_of_tables(self, plan: Plan) -> dict[int, RowMessages]:
        """Asks the rewrite of tables which of them send their rows, by the weights' numbers."""
        counts = self._counts
        if plan.zero < 3 or plan.fsdp == 1 or not counts.tables:
            return {}
        mesh = AbstractMesh(tuple(getattr(plan, axis) for axis in AXES), AXES)
        share = 1 / (plan.parts_of_batch * plan.context * plan.microbatches)
        rows = {}
        for number, lookups in counts.tables.items():
            shape = counts.weights[number].shape
            own = Lookups(share * lookups.rows, lookups.itemsize, lookups.needs_whole)
            if messages := row_messages(shape, own, mesh, by_features=shape[1] % plan.fsdp == 0):
                rows[number] = messages
        return rows

    def _tensor_share(self, plan: Plan) -> float:
        """Returns the share of the FLOPs that one device along `tensor` computes."""
        if plan.tensor == 1:
            return 1
        counts = self._counts
        split = min(counts.split(plan.tensor).multiplications / max(counts.multiplications, 1), 1)
        return 1 - split + split / plan.tensor

    def _token_share(self, plan: Plan) -> float:
        """Returns the share of the examples and of their tokens that one device computes."""
        split = self._share_of_tokens(plan.context)
        share = (1 - split + split / plan.context) / plan.parts_of_batch
        repeats = 1.0
        for axes, of_flops in self._counts.repeated_shares.items():
            copies = math.prod(size for axis, size in plan.mesh.items() if axis in axes - {"stage"})
            repeats += of_flops * (copies - 1)
        return repeats * share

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

    def _temporary_bytes(
        self, plan: Plan, activations: Activations, weights: _Weights, pipeline: _Pipeline
    ) -> float:
        counts = self._counts
        of_microbatch = self._saved_bytes(plan, activations) / plan.microbatches
        total = pipeline.in_flight * of_microbatch
        if plan.stage > 1 and self._schedule.recompute:  # the others have only their input
            of_input = counts.stream_bytes * self._token_share(plan) / plan.microbatches
            total = of_microbatch + pipeline.in_flight * of_input

        # The backward pass of one block, or else the head, has its own arrays.
        of_blocks = counts.held_bytes * self._activation_share(plan)
        of_block = of_blocks / counts.num_blocks / plan.microbatches
        logits = counts.logits * self._token_share(plan) / plan.tensor / plan.microbatches
        total += self._whole(plan.context).bytes / plan.parts_of_batch / plan.microbatches
        total += max(
            of_block, COPIES_OF_LOGITS * 2 * min(logits, 2 * counts.cost_effects.most_logits)
        )

        sent = weights.trained.sent + weights.frozen.sent
        if plan.shards > 1 and plan.zero == 3:
            # Without a loop, XLA keeps the gathered weights for the backward pass.
            total += 3 * sent * plan.stage / counts.num_blocks if activations.is_in_loop else sent
        if plan.microbatches > 1:  # the gradients of one microbatch, beside their sum
            total += weights.trained.shard if plan.zero == 3 else weights.trained.sent
        return total

    # Time ---------------------------------------------------------------------------------------

    def _flops(self, plan: Plan, activations: Activations) -> Flops:
        """Returns the FLOPs of one device."""
        counts = self._counts
        passes = zip(counts.forward, counts.backward, activations.recomputed, strict=True)
        flops = Flops(*(self._token_share(plan) * sum(of_rate) for of_rate in passes))
        whole = 3 * self._whole(plan.context).flops * self._repeated_share(plan)
        rate = "narrow" if counts.is_narrow else "wide"
        flops = flops._replace(**{rate: getattr(flops, rate) + whole})
        share = self._tensor_share(plan) * self._stage_share(plan)
        return Flops(*(share * of_rate for of_rate in flops))

    def _seconds(self, flops: Flops) -> float:
        rates = self._rates
        cost_of_wide = 2 if self._hardware.has_bfloat16 else 1
        matmuls = flops.narrow + cost_of_wide * flops.wide
        return matmuls / rates.matmuls + flops.attention / rates.attention

    def _moved_bytes(self, plan: Plan, activations: Activations, weights: _Weights) -> float:
        """Returns the bytes that a device reads from its memory and writes to it."""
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
        return moved + plan.microbatches * of_microbatch + of_optimizer

    def _moving(self, plan: Plan, moved: float) -> float:
        """Returns the seconds of so many `moved` bytes, in kernels that may be very short."""
        kernels = plan.microbatches * KERNELS_PER_MATMUL * self._counts.num_matmuls / plan.stage
        return math.hypot(moved / self._rates.memory, kernels * SHORTEST_KERNEL)

    def _in_layers(
        self, plan: Plan, activations: Activations, weights: _Weights, pipeline: _Pipeline
    ) -> Iterator[Message]:
        """Yields the messages of activations, for which the next operation waits."""
        counts = self._counts
        share = self._token_share(plan)
        of_stage = share / plan.stage
        calls = plan.microbatches * counts.num_matmuls / MATMULS_PER_MESSAGE / plan.stage
        if plan.tensor > 1:
            itemsize = 2 if counts.is_narrow else 4
            size = counts.split(plan.tensor).values_sent * itemsize * of_stage  # in two passes
            passes = 3 if plan.remat in REPEATS_PROJECTIONS else 2
            yield Message(("tensor",), 2 * size * (passes + 2) / 4, 2 * calls)
        if plan.context > 1:
            # Without attention, a scan or a convolution exchanges about as much as the stream.
            size = counts.attention_bytes or 4 * counts.num_blocks * counts.stream_bytes
            size *= (2 + activations.is_checkpointed) * of_stage / plan.tensor
            yield Message(("context",), size, 4 * calls, to_all=True)
            # The forward pass gathers an input, and the backward pass the gradient of a result.
            gathered = self._whole(plan.context).bytes
            if plan.tensor * plan.stage > 1 and counts.pads_tokens(plan.context):
                # Beside these axes, `as_activations` keeps padded tokens whole between the layers.
                passes = 2 + activations.is_checkpointed
                gathered += passes * counts.num_blocks * counts.stream_bytes
            yield Message(("context",), gathered / plan.parts_of_batch / plan.stage, calls=0)
        if plan.expert > 1:
            passes = 3 if plan.remat in REPEATS_MLP else 2
            size = passes * counts.dispatched_bytes * of_stage
            if counts.is_dropless:
                size *= sent_share(self._links.hosts(plan, "expert"))
            yield Message(("expert",), size, 2 * calls, to_all=True)
        if plan.stage > 1:  # the stages send the stream in both passes
            size = 2 * pipeline.rounds * counts.stream_bytes * share
            yield Message(("stage",), size, plan.microbatches, to_next=True)
        count = plan.microbatches
        for table in weights.in_place_of_tables:
            yield Message(("fsdp",), count * table.ids, count)
            yield Message(("fsdp",), 2 * count * table.rows, 2 * count, table.to_all)

    def _for_weights(self, plan: Plan, activations: Activations, weights: _Weights) -> _ForWeights:
        counts = self._counts
        trained = weights.trained
        gathered = trained.sent + weights.frozen.sent
        calls = counts.num_matmuls / MATMULS_PER_MESSAGE / plan.stage
        # Our compiler options let each gradient travel alone.
        scatter_calls = self._trained_matrices / plan.stage
        combined = max(calls, gathered / LARGEST_COMBINED)
        gather_calls = min(combined, self._matrices / plan.stage)
        # A single gradient travels like its weight, and a sum of several with 32 bits.
        summed = 1.0
        if plan.microbatches == 1 and not weights.in_place_of_tables:
            summed = trained.sent / max(trained.whole, 1)
        elif plan.microbatches == 1 and counts.is_narrow:
            summed = 0.5

        shards = ("fsdp", "context") if plan.shard_over_context else ("fsdp",)
        copies = ("data",) if plan.shard_over_context else ("data", "context")
        messages = _ForWeights([], [], [])
        if plan.zero == 3:
            gathers = 2 if activations.is_in_loop else 1.5  # XLA keeps some for the backward pass
            size = plan.microbatches * (gathers * gathered + trained.sent)
            count = plan.microbatches * (gathers * gather_calls + scatter_calls)
            messages.in_passes.append(Message(shards, size, count))
        else:
            size = gathered + summed * trained.whole
            messages.around_passes.append(Message(shards, size, gather_calls + scatter_calls))
        if plan.stage > 1 and not counts.lists[0].is_stacked:
            # Each stage stores a part of every layer in a list, so a step exchanges them.
            messages.around_passes.append(Message(("stage",), 2 * trained.shard, 2, to_all=True))

        replicated = weights.beside_layers if plan.stage > 1 else weights.beside_experts
        own = trained.shard - replicated.shard
        # XLA's CPU backend combines the all-reduces of all gradients.
        sum_calls = 1 if self._hardware.is_cpu else calls
        messages.sums.append(Message(copies, 2 * summed * own, sum_calls))
        messages.sums.append(
            Message(("stage", "expert", *copies), 2 * summed * replicated.shard, 1)
        )
        return messages

    def _exposed(
        self, plan: Plan, messages: _ForWeights, activations: Activations, computing: float
    ) -> float:
        """Returns the seconds that weights and gradients add to the `computing`."""
        in_passes, around_passes, sums = (self._links.seconds(plan, kind) for kind in messages)
        if activations.is_in_loop:
            in_passes = max(EXPOSED_IN_LOOP * in_passes, in_passes - HIDING * computing)
        else:
            in_passes = max(EXPOSED * in_passes, in_passes - HIDING_GATHERS * computing)
        if plan.microbatches == 1 and not activations.is_in_loop:
            sums = max(EXPOSED * sums, sums - HIDING * computing)  # each leaves when it is ready
        return in_passes + around_passes + sums


def doubted_seconds(estimate: Estimate) -> float:
    """Returns the time by which plans are ordered."""
    plan = estimate.plan
    doubts: float = len(plan.model_axes)
    if plan.zero < 3:
        doubts += 0.5
    if ByLayer.of(plan.remat):  # two loops also take longer to compile
        doubts += 0.5
    seconds = estimate.seconds + estimate.delay / USUAL_STEPS
    return seconds * DOUBT**doubts * (DOUBT_OF_STAGES if plan.stage > 1 else 1)


def _blend(plan: Plan, first: Estimate, rest: Estimate, share: float) -> Estimate:
    """Returns the estimate of a plan in which this `share` of the layers is like the `first`."""

    def mean(of_first: float, of_rest: float) -> float:
        return share * of_first + (1 - share) * of_rest

    return first._replace(
        plan=plan,
        parts=Seconds(*map(mean, first.parts, rest.parts)),
        # Each loop gets a copy of its layers' weights.
        activation_bytes=mean(first.activation_bytes, rest.activation_bytes) + first.gradient_bytes,
        work=Work(*map(mean, first.work, rest.work)),
    )
