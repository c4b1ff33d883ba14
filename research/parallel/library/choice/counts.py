"""Counts what the time and the memory of a plan depend on, in one trace of a loss."""

import math
from collections import defaultdict
from collections.abc import Iterable, Sequence
from functools import cache, cached_property
from typing import Literal, NamedTuple

import jax

from research.hosts.system.hardware import Hardware
from research.parallel.dimensions.known_splits import Crossing, crossings_in
from research.parallel.dimensions.rules import rule_of
from research.parallel.dimensions.safe_splits import stays_split
from research.parallel.dimensions.tokens import TokenAxis, Tokens, find_tokens
from research.parallel.dimensions.work import work_of
from research.parallel.jaxprs.rewriting import equations_of, shape_of
from research.parallel.kernels.attention_choice import suits_fused_kernel
from research.parallel.layer_stacks.find import Repeated, outer_layers
from research.parallel.library.choice.matmuls import Matmul, matmuls_of
from research.parallel.library.placing.frozen_weights import Leaf, Weights
from research.parallel.rewrites.order import CostEffects
from research.parallel.spmd.tables import Lookups, lookups_in
from research.parallel.weight_rules.derived_rules import (
    TensorSplit,
    expert_dimensions,
    tensor_split,
)

FUSED_SHARE = 0.76
"""Share of its matmuls' inputs and results that a step without loops saves. XLA fuses all else into
the backward pass. It is read from the compiled step of Llama 3 8B."""
RESIDUAL_COPIES = 1.25
"""Arrays that JAX saves in a scan for each operand of a nonlinear operation."""
SCORE_COPIES = 3
"""Arrays like its scores that an attention without a kernel writes and saves."""
MUCH = 0.25
"""Share of the FLOPs, the weights or the memory from which a message names a part of them."""
OPAQUE = "custom_partitioning", "ffi_call", "pallas_call", "pure_callback"


class Flops(NamedTuple):
    """FLOPs by the rate at which they run."""

    narrow: float = 0.0
    wide: float = 0.0
    """FLOPs with 32 bits."""
    attention: float = 0.0
    """FLOPs in a fused kernel."""


class Activations(NamedTuple):
    """The cost of the backward pass under one policy of remat, for the whole batch."""

    recomputed: Flops
    saved_bytes: float
    is_in_loop: bool
    """Whether the layers run in a scan, which copies what it saves into stacks and back."""
    is_checkpointed: bool


class Whole(NamedTuple):
    """The forward pass of the operations for which each device gathers all tokens."""

    flops: float
    bytes: float
    """The size of their inputs and results."""


SplitLike = Literal["weights", "examples", "nothing"]


class Untrained(NamedTuple):
    """An argument of the loss that is neither a trained weight nor the batch."""

    name: str
    bytes: int
    split_like: SplitLike

    @classmethod
    def of(cls, leaf: Leaf, split_like: SplitLike) -> "Untrained":
        name = f"`{leaf.name}`" if leaf.name else f"the loss's argument {leaf.argument + 2}"
        return cls(name, math.prod(leaf.shape) * leaf.dtype.itemsize, split_like)


class _SplitTokens(NamedTuple):
    """The axis that `context` splits, and the operations that mix the tokens along it."""

    axis: TokenAxis
    crossings: list[Crossing]


class Counts:
    """The sizes of a loss on a batch of so many `rows`."""

    def __init__(
        self,
        weights: Weights,
        rows: int,
        has_flat_names: bool,
        effects: CostEffects,
        hardware: Hardware,
    ):
        """The passes will have these `effects`, on this kind of `hardware`."""
        program = weights.jaxpr
        self._program = program
        self.cost_effects = effects
        self._hardware = hardware
        self.rows = rows
        self.has_effects = bool(program.effects)
        self.weights = [jax.ShapeDtypeStruct(leaf.shape, leaf.dtype) for leaf in weights.leaves]
        self.num_trained = len(weights.trained)
        rounds = effects.rounds_matmuls
        self.matmuls = [*matmuls_of(program, self.num_trained, len(self.weights), rounds)]
        paths = [leaf.path for leaf in weights.leaves]
        self.lists: list[Repeated] = outer_layers(paths, program, has_flat_names)
        """The lists of equal layers, the largest first."""
        self.untrained = [
            *(Untrained.of(leaf, "weights") for leaf in weights.leaves[self.num_trained :]),
            *(
                Untrained.of(leaf, "examples" if leaf.shape[:1] == (rows,) else "nothing")
                for leaf in weights.others
            ),
        ]
        """The frozen weights and all further arguments of the loss."""
        self._splits: dict[int, TensorSplit] = {}
        self._tokens = cache(self._find_tokens)

    def untrained_bytes(self, split_like: SplitLike) -> int:
        return sum(array.bytes for array in self.untrained if array.split_like == split_like)

    # The work -----------------------------------------------------------------------------------

    @cached_property
    def forward(self) -> Flops:
        return self._flops((matmul, 1) for matmul in self.matmuls)

    @cached_property
    def backward(self) -> Flops:
        return self._flops((matmul, matmul.gradients) for matmul in self.matmuls)

    def _flops(self, runs: Iterable[tuple[Matmul, float]]) -> Flops:
        sums = dict.fromkeys(Flops._fields, 0.0)
        for matmul, count in runs:
            rate = "narrow" if matmul.is_narrow else "wide"
            sums["attention" if self._is_fused(matmul) else rate] += count * matmul.flops
        return Flops(**sums)

    def _is_fused(self, matmul: Matmul) -> bool:
        form = matmul.attention
        if form is None:
            return matmul.is_attention
        is_narrow = matmul.is_narrow or self.cost_effects.rounds_attention
        if not (self.cost_effects.fuses_attention and is_narrow):
            return False
        return suits_fused_kernel(self._hardware, form.width, form.has_cap)

    @property
    def lacks_fused_kernel(self) -> bool:
        """Whether some attention gets no fused kernel."""
        return any(each.is_attention and not self._is_fused(each) for each in self.matmuls)

    @cached_property
    def is_narrow(self) -> bool:
        """Whether most FLOPs have 16 bits. The weights then travel with 16 bits too."""
        return 2 * self.forward.wide < sum(self.forward)

    @cached_property
    def model_flops(self) -> float:
        """The FLOPs for the MFU. They have no recomputation, and all scores of an attention."""
        return sum(2 * each.multiplications * (1 + each.gradients) for each in self.matmuls)

    @cached_property
    def repeated_shares(self) -> dict[frozenset[str], float]:
        """The shares of the FLOPs that a `shard_map` would repeat along some mesh axes."""
        shares = defaultdict[frozenset[str], float](float)
        for matmul in self.matmuls:
            if matmul.place.repeated_over:
                shares[matmul.place.repeated_over] += matmul.flops / sum(self.forward)
        return shares

    @cached_property
    def doubt(self) -> str | None:
        """The reason why these counts may miss much of the work, if there is one."""
        uncounted = sum(each.flops for each in self.matmuls if each.place.has_unknown_length)
        if uncounted > MUCH * sum(self.forward):
            return "a `while` repeats matmuls an unknown number of times"
        read = {number for matmul in self.matmuls for number in matmul.weights} | {*self.tables}
        unread = sum(each.size for number, each in enumerate(self.weights) if number not in read)
        is_opaque = any(each.primitive.name in OPAQUE for each in equations_of(self._program))
        if is_opaque and unread > MUCH * sum(weight.size for weight in self.weights):
            return "a kernel or a callback hides what it does with many of the weights"
        return None

    @cached_property
    def tables(self) -> dict[int, Lookups]:
        """The lookups of the whole batch in each weight that has any, by its number."""
        weights = self._program.invars[: len(self.weights)]
        found = lookups_in(self._program, shares=1)
        return {number: found[weight] for number, weight in enumerate(weights) if weight in found}

    @cached_property
    def touched_bytes(self) -> float:
        """The activations that the matmuls of all passes read and write, for each pass of three."""
        return sum(self._touched(each) * (2 + bool(each.gradients)) / 3 for each in self.matmuls)

    @cached_property
    def held_bytes(self) -> float:
        """The touched bytes that exist whole. A long attention has one block of its scores."""
        scores = (each for each in self.matmuls if each.role == "scores")
        in_blocks = (each for each in scores if each.is_long)
        never_whole = sum(
            (self._touched(each) - each.input_bytes) * (2 + bool(each.gradients)) / 3
            for each in in_blocks
        )
        return self.touched_bytes - never_whole

    def _touched(self, matmul: Matmul) -> float:
        if matmul.role == "scores":
            is_stored = not self._is_fused(matmul)
            return matmul.input_bytes + is_stored * SCORE_COPIES * matmul.result_bytes
        if matmul.role == "attended":  # the values are about as large as the result
            return 2 * matmul.result_bytes
        return matmul.input_bytes + matmul.result_bytes

    @cached_property
    def num_matmuls(self) -> int:
        return sum(matmul.place.times for matmul in self.matmuls)

    @cached_property
    def logits(self) -> int:
        """The number of values in the largest logits."""
        heads = (each for each in self.matmuls if each.role == "logits")
        return max((each.result_values // each.place.times for each in heads), default=0)

    # The layers ---------------------------------------------------------------------------------

    @cached_property
    def layer_weights(self) -> set[int]:
        """The numbers of the weights in the largest list, and in all lists of its length."""
        alike = (each for each in self.lists if each.length == self.lists[0].length)
        return {number for layers in alike for number in layers.leaves}

    @cached_property
    def matrices(self) -> list[int]:
        """The number of matrices in each weight: one for each layer of a stack, and 0 in a bias."""
        stacks = (each for each in self.lists if each.is_stacked)
        lengths = {number: layers.length for layers in stacks for number in layers.leaves}
        return [
            lengths.get(number, 1) if weight.ndim - (number in lengths) > 1 else 0
            for number, weight in enumerate(self.weights)
        ]

    @cached_property
    def in_layers(self) -> Sequence[Matmul]:
        """The matmuls from the first layer to the last one, if the layers have most of the work."""
        uses = [n for n, each in enumerate(self.matmuls) if each.weights & self.layer_weights]
        inside = self.matmuls[uses[0] : uses[-1] + 1] if uses else []
        of_layers = sum(self.matmuls[number].flops for number in uses)
        of_weights = sum(
            each.flops for each in self.matmuls if each.weights and each.role != "logits"
        )
        return inside if 2 * of_layers > of_weights else []

    @cached_property
    def num_blocks(self) -> int:
        """The number of layers, or else of the pieces into which remat cuts the program."""
        return self.lists[0].length if self.in_layers else max(math.isqrt(self.num_matmuls), 1)

    @cached_property
    def stream_bytes(self) -> float:
        """The size of the array that one block passes to the next: the narrow side of a matmul."""
        matmuls = [each for each in self.matmuls if each.weights]
        narrow_sides = (min(m.input_bytes, m.result_bytes) / m.place.times for m in matmuls)
        weighted = sum(size * each.flops for size, each in zip(narrow_sides, matmuls, strict=True))
        return weighted / max(sum(each.flops for each in matmuls), 1)

    @cached_property
    def unstaged_share(self) -> float:
        """The share of the FLOPs that each stage repeats. The stages share an LM head."""
        inside = {*map(id, self.in_layers)}
        outside = (each for each in self.matmuls if id(each) not in inside)
        repeated = sum(each.flops for each in outside if each.role != "logits")
        return repeated / max(sum(self.forward), 1)

    def activations(self, remat: str | None) -> Activations:
        """Returns what the backward pass saves and computes again."""
        differentiated = [matmul for matmul in self.matmuls if matmul.gradients]
        has_remat = remat not in (None, "none")
        saved = 0.0
        recomputed: list[Matmul] = []
        for matmul in differentiated:
            policy = remat if has_remat else "own" if matmul.place.policy else None
            if policy is None:
                saved += self._residual_bytes(matmul, remat)
            elif not self._is_saved(matmul, policy):
                recomputed.append(matmul)
            elif matmul.role in ("plain", "attended"):
                saved += matmul.result_bytes

        is_checkpointed = has_remat or any(matmul.place.policy for matmul in differentiated)
        runs: list[tuple[Matmul, float]] = [(matmul, 1) for matmul in recomputed]
        if is_checkpointed:
            saved += self.num_blocks * self.stream_bytes
        if is_checkpointed and self.in_layers:
            # No backward pass reads the result of a block's last matmul.
            last = self.in_layers[-1]
            count = self.num_blocks / last.place.times
            if any(matmul is last for matmul in recomputed):
                runs.append((last, -count))
            elif last.gradients:
                saved -= count * last.result_bytes
        is_scanned = any(matmul.place.times > 1 for matmul in self.in_layers)
        is_in_loop = is_scanned or (remat is not None and bool(self.in_layers))
        return Activations(self._flops(runs), saved, is_in_loop, is_checkpointed)

    def _is_saved(self, matmul: Matmul, policy: str) -> bool:
        if matmul.role == "logits":
            return True  # the backward pass follows at once
        if self._is_fused(matmul):
            return policy != "full" and (policy != "own" or policy in matmul.saved_by)
        return policy in matmul.saved_by

    def _residual_bytes(self, matmul: Matmul, remat: str | None) -> float:
        """Returns what a step without any checkpoint saves for a matmul."""
        if matmul.role == "logits":
            return matmul.input_bytes
        scores = 0
        if matmul.role == "scores" and not self._is_fused(matmul) and not matmul.is_long:
            scores = SCORE_COPIES * matmul.result_bytes
        touched = matmul.input_bytes if matmul.role == "scores" else self._touched(matmul)
        if matmul.place.times == 1 and remat is None:
            return scores + FUSED_SHARE * touched
        return scores + (
            touched if matmul.is_attention else RESIDUAL_COPIES * matmul.residual_bytes
        )

    # The axes -----------------------------------------------------------------------------------

    def split(self, tensor: int) -> TensorSplit:
        """Returns the effect of `tensor` with this size. Each size takes a pass over the loss."""
        if tensor not in self._splits:
            self._splits[tensor] = tensor_split(self._program, len(self.weights), tensor)
        return self._splits[tensor]

    @cached_property
    def multiplications(self) -> float:
        """The multiplications of the forward pass as written, of which `tensor` splits some."""
        return sum(matmul.multiplications for matmul in self.matmuls)

    def _tokens_for(self, context: int) -> _SplitTokens | None:
        """Returns what the step splits over so many devices along `context`.

        The step pads a length that they do not divide, or takes another axis: the rows of a video
        with few frames. All sizes that divide the length share one pass over the loss.
        """
        usual = self._tokens(1)
        return usual if usual is None or usual.axis.length % context == 0 else self._tokens(context)

    def _find_tokens(self, parts: int) -> _SplitTokens | None:
        inputs = self._program.invars[len(self.weights) :]
        batch = [array for array in inputs if shape_of(array).shape[:1] == (self.rows,)]
        axis = find_tokens(self._program, batch, parts)
        if axis is None:
            return None
        propagation = Tokens()
        places = propagation.through(self._program, axis.places)
        return _SplitTokens(axis, [*crossings_in(self._program, propagation, places)])

    def share_of_tokens(self, context: int) -> float:
        """Returns the share of the FLOPs that `context` splits, of which padding takes some away.
        A mixture sorts its tokens, which ends their axis, but each device sends only its own."""
        tokens = self._tokens_for(context) if context > 1 else None
        if tokens is None:
            return 0.0
        of_experts = sum(each.multiplications for each in self._of_experts)
        return min(tokens.axis.share + of_experts / max(self.multiplications, 1), 1.0)

    def can_split_tokens(self, context: int) -> bool:
        """Returns whether each of so many devices gets tokens. Nothing tells the cost of an
        operation without a rule, such as a Pallas kernel, which all these devices would repeat."""
        tokens = self._tokens_for(context)
        if tokens is None:
            return False
        length = tokens.axis.length
        last_has_tokens = (context - 1) * math.ceil(length / context) < length
        has_rules = all(rule_of(crossing.equation) for crossing in self._running_whole(context))
        return last_has_tokens and has_rules

    def pads_tokens(self, context: int) -> bool:
        """Returns whether so many devices along `context` get unequal numbers of tokens."""
        tokens = self._tokens_for(context) if context > 1 else None
        return tokens is not None and tokens.axis.length % context > 0

    def whole(self, context: int) -> Whole:
        """Returns the work of the operations that so many devices along `context` cannot split."""
        flops = 0.0
        sizes = 0.0
        for crossing in self._running_whole(context):
            equation = crossing.equation
            arrays = map(shape_of, (equation.invars[crossing.operand], *equation.outvars))
            flops += 2 * crossing.times * work_of(equation)
            sizes += crossing.times * sum(array.size * array.dtype.itemsize for array in arrays)
        return Whole(flops, sizes)

    def _running_whole(self, context: int) -> list[Crossing]:
        tokens = self._tokens_for(context) if context > 1 else None
        crossings = tokens.crossings if tokens else []
        return [crossing for crossing in crossings if not stays_split(crossing, context)]

    @cached_property
    def attention_bytes(self) -> float:
        """The size of all queries, keys, values and results of attention."""
        scores = sum(each.input_bytes for each in self.matmuls if each.role == "scores")
        return scores + sum(
            2 * each.result_bytes for each in self.matmuls if each.role == "attended"
        )

    @cached_property
    def expert_dimensions(self) -> list[int | None]:
        """The dimension of each weight that counts experts."""
        has_stacks = any(weight.ndim > 2 for weight in self.weights)
        count = len(self.weights)
        return expert_dimensions(self._program, count) if has_stacks else [None] * count

    @cached_property
    def num_experts(self) -> int:
        """The largest size of `expert` that divides all mixtures (1: there is none)."""
        pairs = zip(self.weights, self.expert_dimensions, strict=True)
        return math.gcd(*(weight.shape[axis] for weight, axis in pairs if axis is not None)) or 1

    @cached_property
    def is_dropless(self) -> bool:
        """Whether the experts take any number of tokens, and so get a ragged exchange."""
        return any(each.is_grouped for each in self._of_experts)

    @cached_property
    def _of_experts(self) -> list[Matmul]:
        experts = {n for n, axis in enumerate(self.expert_dimensions) if axis is not None}
        return [each for each in self.matmuls if each.weights & experts]

    @cached_property
    def dispatched_bytes(self) -> float:
        """The size of the tokens that go to their experts and come back. The gate reads the same
        rows as the first matmul."""
        sizes = [min(each.input_bytes, each.result_bytes) for each in self._of_experts]
        results = [each for each in self._of_experts if each.result_bytes <= each.input_bytes]
        return min(sum(sizes), 2 * sum(each.result_bytes for each in results) or math.inf)
