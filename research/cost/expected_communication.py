"""The communication of a step in theory: bytes sent for every kind of parallelism.

A device holds P bytes of parameters, and A bytes of activations for its part of a microbatch (rows
× tokens × width). There are m microbatches, L layers on a device, and n devices along an axis. A
device sends

    data     2 P (n-1)/n                 an all-reduce of the gradients; with a server also over
                                         `replica`, and P more for the parameters that a worker
                                         fetches
    fsdp     2 P' (n-1)/n                all-gathers of P' = n P for forward and backward pass
             P' (n-1)/n                  reduce-scatter of the gradients; both m times
             2 P' (n-1)/n                or one of each in a step, in stages 1 and 2 of ZeRO
    tensor   m L · 4 · 2 A (n-1)/n       after attention and MLP, and before them in the backward
                                         pass (Shoeybi et al. 2019, arXiv:1909.08053, figure 4);
                                         one more each for the embedding and the head
    context  m L · (6n - 4) K            a ring of keys and values of K bytes each: both n-1 times
                                         forward and again backward, and their gradients n times
             m L · 4 (Q + K) (n-1)/n     or an exchange of tokens for heads, for queries of Q bytes;
                                         a window, or heads that n does not divide, may differ
    expert   m L · 4 E (n-1)/n           E bytes of slots at experts, sent and returned
    stage    m A (S-1)/S / t             in each direction, for S stages and t devices of `tensor`;
             m A (S-1)/S²                in each direction, to share the work of the head

The gradient of a replicated parameter is summed over all axes that split examples or tokens. A
pipeline in lockstep runs its layers and sends in all its ticks, instead of m times. With
--pipeline.recompute, they run forward twice as often.

The formulas include two differences of the CPU backend. It sends bfloat16 as float32. And if
several matrices use the same input (queries, keys, values; gate), it sums each gradient of this
input separately over the devices, while accelerators first add them.

Some optimizers need whole matrices. With B bytes of a matrix on a device, and n devices along a
mesh axis, a device sends

    B (n-1)/n    to the owner of the matrix, and as much back (all-to-all)
    B (n-1)      if all devices along the axis gather the matrix; nothing back

`research/parallel/weight_rules/optimizer_sharding.py` decides between them.

`LayerRuns` has the formulas for activations in layers. The planner calls it with its own sizes.
`traffic` compares the messages of a compiled step with those that theory expects.
"""

import math
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from research.communication.message import Expected, expected_sum
from research.cost.step import Passes, Step, passes_of
from research.models import TransformerConfig
from research.models.experts.routing import capacity_of
from research.parallel.compiling.collectives import Collective, wire_share
from research.parallel.kernels.expert_exchange import rows_of_further_round
from research.parallel.layer_stacks.remat import (
    REMAT_POLICIES,
    REPEATS_MLP,
    REPEATS_PROJECTIONS,
    first_policy,
)
from research.parallel.spmd.layout import axes_of_spec, bytes_per_device
from research.parallel.weight_rules.optimizer_sharding import Transfer, parameter_layout


def expected(step: Step) -> list[Expected]:
    """Returns the expected messages of `step`, without those of zero bytes.

    For models that are not transformers, only the messages about parameters are known.
    """
    engine = step.engine
    rows: list[Expected] = []
    if engine.theory_covers_models:
        passes = passes_of(step)
        rows += _parameters(step, passes)
        rows += expected_of_matrices(step)
        if isinstance(step.model, TransformerConfig):
            for part in (_layers, _vocabulary, _stages):
                rows += part(step, passes)
        # If a device trains several models, each of them sends these messages.
        rows = [replace(row, wire=engine.models_per_device * row.wire) for row in rows]
    return [row for row in [*rows, *engine.expected_messages()] if row.wire > 0]


def _along(
    mesh: Any, axis: str, kind: str, purpose: str, formula: str, size: float, calls: float = 1
) -> Expected:
    """Returns the entry for `calls` collectives along `axis`, with `size` bytes of payload each."""
    wire = calls * size * wire_share(kind, mesh[axis])
    return Expected(
        kind, (axis,), purpose, formula, wire, math.ceil(calls) * (1 + (kind == "all-reduce"))
    )


# Parameters ------------------------------------------------------------------------------------


def _parameters(step: Step, passes: Passes) -> Iterator[Expected]:
    """Yields the all-gathers of parameters, and the reductions of their gradients."""
    gathered = scattered = 0.0
    summed: dict[tuple[str, ...], float] = {}  # bytes by the axes that they are summed over
    frozen = dict(jax.tree_util.tree_leaves_with_path(step.single.built.frozen.abstract))
    gathers_once, sent = (
        step.single.layout.zero < 3,
        dict(jax.tree.leaves_with_path(step.single.layout.sent)),
    )
    sharding = step.among("fsdp", "context") if step.single.plan.shard_over_context else ("fsdp",)
    shards = math.prod(step.mesh[axis] for axis in sharding)
    for path, leaf in jax.tree_util.tree_leaves_with_path(step.weights):
        split = axes_of_spec(leaf.sharding.spec)
        is_sharded = any(axis in split for axis in sharding)
        size = leaf.size // math.prod(step.mesh[axis] for axis in split)  # on one device
        is_layer = step.is_of_layers(path)
        is_embedding, is_head = path[0].key == "embedding", _computes_logits(step, path)
        # Number of times that the gradient is computed; of layers, which are stacked in one array,
        # the average.
        times = passes.backward / passes.layers
        if not is_layer:  # a tied embedding has a gradient from the lookup and one from the head
            times = step.head_passes * is_head + passes.embeds_back * (is_embedding or not is_head)
            if "norm" in str(path[0].key):  # before the head
                times = max(times, step.head_passes)
        uses, is_trained = times, path not in frozen
        times *= is_trained
        over = tuple(a for a in step.among(*step.axes_of_batch, "context") if a not in split)
        late: tuple[str, ...] = ()
        adds_whole = gathers_once and step.single.accumulates_by_device
        if adds_whole or (step.is_looped and not gathers_once):
            late = (*step.among("data"), *(() if is_layer else step.among("stage")))
            late += ("fsdp",) * (adds_whole and "fsdp" not in split)
            over = tuple(axis for axis in over if axis not in late)
            summed[late] = summed.get(late, 0) + size * 4 * is_trained
        if is_sharded and gathers_once:
            itemsize = max(sent[path].dtype.itemsize, 4 * (step.platform == "cpu"))
            gathered += size * shards * itemsize
        if is_sharded and adds_whole:
            size *= shards
            scattered += size * 4
        elif is_sharded:
            count = passes.gathers / passes.layers
            if not is_layer and step.platform == "gpu":
                count = uses  # for each use; other backends keep the gathered parameter
            elif not is_layer:
                count = passes.gathers_of_ends * (is_embedding or not is_head)
                count += (passes.gathers_of_head - is_embedding) * is_head
            gathered_size = size * shards * step.itemsize
            gathered += gathered_size * count * (not gathers_once)
            if path[0].key == "position" and "data" in over:
                # XLA sums this gradient over all axes at once, and then splits it.
                size *= shards
                over = tuple(axis for axis in step.mesh if axis in (*over, *sharding))
            else:
                scattered += gathered_size * times
        # Gradients of matmuls are first summed over `context`, and then over the other
        # axes. Gradients of a lookup are summed over all axes at once.
        matmuls = times - passes.embeds_back if is_embedding and is_trained else times
        # Normalizations compute in float32.
        itemsize = 4 if "norm" in jax.tree_util.keystr(path) else step.itemsize
        for axes, count in (
            (over, times - matmuls),
            (tuple(axis for axis in over if axis == "context"), matmuls),
            (tuple(axis for axis in over if axis != "context"), matmuls),
        ):
            summed[axes] = summed.get(axes, 0) + size * itemsize * count
    formula = "P' (n-1)/n" if gathers_once else "P' (n-1)/n per pass"
    share = wire_share("all-gather", shards)
    yield Expected("all-gather", sharding, "parameters", formula, share * gathered, 1)
    yield Expected("reduce-scatter", sharding, "gradients", "P' (n-1)/n", share * scattered, 1)
    for axes, total in summed.items():
        yield expected_sum(step.mesh, axes, "gradients", "2 P (n-1)/n", total)


def _computes_logits(step: Step, path: Any) -> bool:
    """Returns whether the parameter computes the logits: the head, or a tied embedding."""
    tied = bool(getattr(step.model, "tied_head", False))
    return bool(path[0].key == ("embedding" if tied else "head"))


# Activations -----------------------------------------------------------------------------------


@dataclass(frozen=True)
class LayerRuns:
    """The passes of a device through layers. The methods yield messages, for sizes in bytes."""

    mesh: Mapping[str, int]
    forward: int
    backward: int
    remat: str

    def tensor_sums(
        self, size: float, attention: int = 1, mlp: int = 1, separate: int = 0, unused: int = 0
    ) -> Iterator[Expected]:
        """Yields the all-reduces around `attention` and `mlp`, if they are split. A backward pass
        has `separate` further ones, and the compiler removes `unused` ones in all."""
        forward = attention + mlp
        backward = forward + separate + attention * (self.remat in REPEATS_PROJECTIONS)
        count = forward * self.forward + backward * self.backward - unused
        formula = f"{forward} · 2 A (n-1)/n per layer, and {backward} back"
        yield _along(self.mesh, "tensor", "all-reduce", "activations", formula, size, count)

    def split_tokens(self, size: float, is_checkpoint: bool, ends: int = 0) -> Iterator[Expected]:
        """Yields the messages of sequence parallelism, with `ends` all-gathers outside of layers.
        The gradients of weights need gathered inputs, which a checkpoint does not save."""
        count, formula = 2 * (self.forward + self.backward), "2 A (n-1)/n per layer and pass"
        gathers = count + 2 * is_checkpoint * self.backward + ends
        yield _along(self.mesh, "tensor", "all-gather", "tokens", formula, size, gathers)
        scatters = count + (self.remat in REPEATS_PROJECTIONS) * self.backward
        yield _along(self.mesh, "tensor", "reduce-scatter", "tokens", formula, size, scatters)

    def context(self, is_ring: bool, query: float, key: float, itemsize: int) -> Iterator[Expected]:
        """Yields the messages of attention. Recomputation repeats those of the forward pass."""
        devices, along = self.mesh["context"], partial(_along, self.mesh, "context")
        forward = self.forward + self.backward * (self.remat in REMAT_POLICIES)
        if not is_ring:  # of queries, keys, values and results
            size, count = (query + key) / 2, 4 * (forward + self.backward)
            yield along("all-to-all", "tokens for heads", "2 (Q + K) (n-1)/n", size, count)
        else:
            hops, calls = 2 * (devices - 1), forward + 2 * self.backward
            back = hops + hops * 4 // itemsize + 2  # float32 until the last hop
            formula = f"{hops} K per layer, and {back} K back"
            sent = (hops * forward + back * self.backward) * key
            yield Expected("collective-permute", ("context",), "ring of keys", formula, sent, calls)

    def experts(self, size: float, further: float, has_capacity: bool) -> Iterator[Expected]:
        """Yields the exchanges with experts. Rows without a capacity may travel in rounds: the
        first round and one `further` round count, as in a compiled program."""
        # Recomputation sends the rows again, and also their results unless it has saved them.
        is_full, formula = self.remat in REPEATS_MLP, "(n-1)/n, twice per layer, and twice back"
        again = (self.remat in REMAT_POLICIES) * (2 if is_full or has_capacity else 1)
        count = 2 * self.forward + (2 + again) * self.backward
        size += further * (2 * self.forward + (3 + 2 * is_full) * self.backward) / count
        names = "all-to-all", "slots at experts", f"E {formula}"
        if further:
            formula = f"k A {formula}; 1/8 of it in a further round"
            names = "ragged-all-to-all", "rows at experts", formula
        yield _along(self.mesh, "expert", *names, size, count)


def _layers(step: Step, passes: Passes) -> Iterator[Expected]:
    """Yields the messages of `LayerRuns` for the sizes of a step that has been built."""
    model, mesh, platform = step.model, step.mesh, step.platform
    remat = first_policy(model.remat)  # of two policies, it usually sends more
    runs = LayerRuns(mesh, passes.forward, passes.backward, remat)
    if mesh["tensor"] > 1 and not model.experts and model.sequence_parallel:
        gathers_again = bool(step.among("fsdp", "stage")) and step.single.layout.zero == 3
        is_checkpoint = remat in REMAT_POLICIES or gathers_again
        ends = (passes.embeds + passes.embeds_back) * (mesh["stage"] == 1)
        yield from runs.split_tokens(step.activation, is_checkpoint, ends)
    elif mesh["tensor"] > 1 and not model.experts:
        attention, mlp = step.is_split("attention/query"), step.is_split("mlp/up")
        separate = 2 * (attention and step.is_split("attention/key"))
        separate = (separate + (mlp and model.activation == "swiglu")) * (platform == "cpu")
        # A backward pass that repeats the forward pass does not need the last layer's result.
        # Outside of a loop, XLA removes it.
        is_unused = passes.forward > passes.backward and model.unroll_on(platform) >= passes.layers
        unused = is_unused * mlp * passes.ticks_back
        yield from runs.tensor_sums(step.activation, attention, mlp, separate, unused)
    if mesh["context"] > 1:
        is_ring = model.context_method(platform) == "ring"
        heads = math.lcm(model.key_value_heads or model.heads, mesh["tensor"]) // mesh["tensor"]
        heads = heads if is_ring else math.lcm(heads, mesh["context"])
        head = step.tokens * model.size_of_head * step.itemsize
        query = head * model.heads // mesh["tensor"]
        yield from runs.context(is_ring, query, head * heads, step.itemsize)
    if mesh["expert"] > 1:
        (sequence,), k, further = step.single.built.specification.shape, model.experts_per_token, 0
        if model.capacity_factor is not None:
            rows = capacity_of(model.capacity_factor, sequence, k, model.experts) * model.experts
            rows *= step.tokens // sequence
        elif platform != "cpu":
            rows, further = step.tokens * k, rows_of_further_round(step.tokens * k)
        else:  # enough for every possible choice, which only recomputed experts send again
            rows = mesh["expert"] * step.tokens * min(k, model.experts // mesh["expert"])
            runs = runs if remat in REPEATS_MLP else replace(runs, remat="none")
        row = step.width * step.itemsize
        yield from runs.experts(rows * row, further * row, model.capacity_factor is not None)


def _vocabulary(step: Step, passes: Passes) -> Iterator[Expected]:
    """Yields the messages of embedding, logits and loss if the vocabulary is split."""
    table = step.weights["embedding"]
    if "tensor" not in axes_of_spec(table.sharding.spec):
        return
    along, formula = partial(_along, step.mesh, "tensor"), "2 A (n-1)/n per microbatch"
    yield along("all-reduce", "embedding", formula, step.activation, passes.embeds)
    # Bytes of one float32 per token.
    floats = step.microbatches * step.tokens * 4 / step.mesh["stage"]
    activations = step.microbatches * step.activation / step.mesh["stage"]
    if step.model.sequence_parallel and step.mesh["stage"] == 1:
        yield along("reduce-scatter", "head", "A (n-1)/n back", activations)
    else:
        yield along("all-reduce", "head", "2 A (n-1)/n back", activations)
    formula = "maximum, sum, target and most likely token of the logits"
    yield along("all-reduce", "loss", formula, floats, 4)


def _stages(step: Step, passes: Passes) -> Iterator[Expected]:
    stages = step.mesh["stage"]
    if stages == 1:
        return
    ticks, tensor = step.ticks, step.mesh["tensor"]
    messages = int(ticks.messages().sum())
    sent, formula = messages * step.activation / tensor / stages, f"{messages}/{stages} · A/t"
    yield Expected("collective-permute", ("stage",), "from stage to stage", formula, sent)
    reads = passes.embeds_back + step.head_passes
    reads += (passes.ticks + passes.ticks_back) * (not step.model.sequence_parallel)
    formula = "A (n-1)/n per pass"
    yield _along(step.mesh, "tensor", "all-gather", "shares", formula, step.activation, reads)
    moved = np.mean(ticks.schedule.homes != np.arange(stages))
    layers = [w for path, w in jax.tree.leaves_with_path(step.weights) if step.is_of_layers(path)]
    sent = 2 * float(moved) * bytes_per_device(layers)
    yield Expected("collective-permute", ("stage",), "chunks and their gradients", "2 P/R", sent)
    passed_on = step.activation * (stages - 1) / stages**2 if step.shares_loss else 0
    shared = 2 * step.microbatches * passed_on
    formula = f"2 · {step.microbatches} · A (S-1)/S²"
    yield Expected("collective-permute", ("stage",), "to share the LM head's work", formula, shared)


def expected_of_matrices(step: Step) -> Iterator[Expected]:
    """Yields the messages that bring matrices to their owners, and their updates back."""
    sent: dict[tuple[str, str], float] = {}
    for parameter, moves, is_return in _transfers(step):
        for move in moves:
            if move.is_gather and is_return:
                continue  # a device keeps its own part
            size = parameter.size * parameter.dtype.itemsize  # on a device, after a gather
            size //= math.prod(step.mesh[axis] for axis in axes_of_spec(move.after))
            kind = "all-gather" if move.is_gather else "all-to-all"
            wire = size * wire_share(kind, step.mesh[move.axis])
            sent[kind, move.axis] = sent.get((kind, move.axis), 0) + wire
    for (kind, axis), wire in sent.items():
        formula = "B (n-1)" if kind == "all-gather" else "B (n-1)/n, and as much back"
        yield Expected(kind, (axis,), "matrices for the optimizer", formula, wire)


def _transfers(step: Step) -> list[Transfer]:
    """Returns what the optimizer sends, found by tracing one update."""
    single = step.single
    state = single.abstract_state
    loss = jax.ShapeDtypeStruct((), jnp.float32)
    with jax.set_mesh(single.mesh), parameter_layout(state.parameters) as transfers:
        jax.eval_shape(
            lambda gradients, state, parameters, value: single.optimizer.update(
                gradients, state, parameters, value=value
            ),
            state.parameters,
            state.optimizer,
            state.parameters,
            loss,
        )
    return transfers


TOLERANCE = 0.01
"""Accepted difference between the bytes of a message and its formula, relative to the formula."""
STATISTICS = 512
"""Additional accepted difference (bytes), for norms and counts, which the formulas omit."""
SMALL = 4096
"""Maximum size (bytes per call) at which a message without a formula counts as statistics."""


@dataclass(frozen=True)
class Traffic:
    """All messages of one kind along the same mesh axes in a step."""

    kind: str
    axes: tuple[str, ...]
    calls: int
    payload: int  # bytes of all calls
    wire: float  # bytes that a device sends
    expected: float | None  # the same by theory; None if no formula includes such messages
    purposes: tuple[str, ...]  # with their formulas
    largest: str  # operation in JAX that causes most of it
    note: str

    @property
    def ratio(self) -> float | None:
        """Bytes that a device sends, relative to theory."""
        return self.wire / self.expected if self.expected else None


def traffic(found: list[Collective], theory: list[Expected]) -> Iterator[Traffic]:
    """Yields the messages of a program next to those of the theory, by kind and axes, largest
    first."""
    rows: dict[tuple[str, tuple[str, ...]], list[Collective]] = {}
    for each in found:
        rows.setdefault((each.kind, each.axes), []).append(each)
    purposes: dict[tuple[str, tuple[str, ...]], list[Expected]] = {}
    for row in theory:
        purposes.setdefault((row.kind, row.axes), []).append(row)
        rows.setdefault((row.kind, row.axes), [])

    def size(key: tuple[str, tuple[str, ...]]) -> float:
        return max(sum(each.total for each in rows[key]), _wire(purposes.get(key, [])))

    for key in sorted(rows, key=lambda key: -size(key)):
        yield _row(*key, rows[key], purposes.get(key, []))


def _wire(theory: list[Expected]) -> float:
    return sum(row.wire for row in theory)


def _row(
    kind: str, axes: tuple[str, ...], found: list[Collective], theory: list[Expected]
) -> Traffic:
    wire, theoretical = sum(each.total for each in found), _wire(theory)
    largest = max(found, key=lambda each: each.total, default=None)
    notes = []
    if any(each.printed for each in found):
        notes.append("printed as all-reduce, of which each device keeps a slice")
    if not theory and (kind, axes) == ("collective-permute", ("stage",)):
        notes.append("from stage to stage; no formula knows this model's activations")
    elif not theory:
        is_small = all(each.payload <= SMALL for each in found)
        notes.append("statistics: norms, counts" if is_small else "in no formula")
    elif abs(wire - theoretical) > TOLERANCE * theoretical + STATISTICS and found:
        notes.append("differs from theory")
    if any(each.branches for each in found):
        notes.append("in a branch that may not run")
    if not all(each.is_certain for each in found):
        notes.append("in a loop of unknown length, counted once")
    return Traffic(
        kind=kind,
        axes=axes,
        calls=sum(each.calls for each in found),
        payload=sum(each.calls * each.payload for each in found),
        wire=wire,
        expected=theoretical if theory else None,
        purposes=tuple(dict.fromkeys(f"{row.purpose}: {row.formula}" for row in theory)),
        largest=largest.source if largest else "",
        note="; ".join(notes),
    )
