"""A mixture of experts without dropped tokens: each expert takes all tokens that choose it.

MegaBlocks, Gale et al. 2022, arXiv:2211.15841: assignments are sorted by expert, and each group is
multiplied by the weights of its expert. The code here runs on one device, inside a `shard_map` over
the axes that split the batch, the sequence and the experts. XLA's partitioner would gather the
tokens of all devices to sort them.

With E experts on n devices of the mesh axis `expert`, a device with T tokens of width d exchanges
tokens four times per layer: to the experts and back, forward and backward.

    in rounds   GPUs and TPUs send the chosen rows, about T·k·(n-1)/n · d numbers
    padded      CPUs and `vmap` cannot exchange unequal numbers of rows. They send the worst case,
                (n-1) · T·min(k, E/n) · d numbers, and need memory for it.

Both give the same results.

Rounds need only buffers for an even load. Shapes cannot depend on the data, and all rows of all
devices may choose the same expert. Buffers for that case would be mostly empty. So a device takes
its rows in rounds:

    first round      as many rows as each device sends, which is the mean load
    further rounds   1/8 as many each, in a loop, until the busiest device has taken all its rows

No row is dropped. The backward pass computes the further rounds again, so their number does not
change the memory. `ragged_all_to_all` sends only the rows of a round, and they arrive sorted by
expert. XLA has it for GPUs and TPUs.
"""

from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from jax.ad_checkpoint import checkpoint_name
from jax.sharding import PartitionSpec

from research.models.experts.routing import Routing, SortedAssignments, gather_rows, sort_by_expert
from research.models.kernels.elementwise import scale_rows
from research.parallel.kernels.grouped_matmul import Choice, block_rows, grouped
from research.parallel.layout import axes_of_spec, partition_spec
from research.parallel.mesh import platform, summable
from research.parallel.remat import SAVED
from research.parallel.side_by_side import is_side_by_side

AXIS = "expert"
FURTHER = 8
"""Number of further rounds that hold as many rows as the first one."""

Experts = Callable[[jax.Array, Any, jax.Array], jax.Array]
"""`experts(rows, weights, sizes)` applies expert i of a device to the next `sizes[i]` rows."""


class Loads(NamedTuple):
    """The choices of all devices along the axis."""

    counts: jax.Array  # [sender, receiver, expert of the receiver] int32: rows
    device: jax.Array  # [] int32: the number of this device


class Slices(NamedTuple):
    """The arguments of `ragged_all_to_all`, [device · expert of a device] each."""

    input_offsets: jax.Array
    send_sizes: jax.Array
    output_offsets: jax.Array
    receive_sizes: jax.Array


class Round(NamedTuple):
    """The rows that this device sends and computes in a round."""

    there: Slices
    back: Slices
    sizes: jax.Array  # [expert of this device]; the last one also takes the unused rows, all zero


def rows_of_further_round(rows: int) -> int:
    """Returns the rows that a device takes in a further round, if each device sends `rows`."""
    return -(-rows // FURTHER)


def apply_in_rounds(
    experts: Experts, rows: jax.Array, weights: Any, counts: jax.Array, device: jax.Array
) -> jax.Array:
    """Returns the outputs for `rows` [n, width], of which the next `counts[i]` chose expert i.

    Call it inside a `shard_map` over the axis `expert`, along which this is number `device`.
    """
    counts = jax.lax.all_gather(counts, AXIS)
    loads = Loads(counts.reshape(len(counts), len(counts), -1), device)
    there, back, sizes = _round(loads, 0, len(rows))
    outputs = _exchange(experts(_exchange(rows, there, back), weights, sizes), back, there)
    return _further_rounds(experts, outputs, rows, weights, loads)


def _round(loads: Loads, first: int | jax.Array, length: int) -> Round:
    """Returns the round in which each device takes `length` of its rows, from number `first` on."""

    def starts(counts: jax.Array) -> jax.Array:
        flat = counts.reshape(len(counts), -1)
        return (jnp.cumsum(flat, axis=1) - flat).reshape(counts.shape)

    counts = loads.counts
    # A receiver sorts its rows by expert, and then by sender.
    arrival = starts(counts.transpose(1, 2, 0)).transpose(2, 0, 1) - first
    at_receiver = jnp.clip(arrival, 0, length)
    sizes = jnp.clip(arrival + counts, 0, length) - at_receiver
    at_sender = starts(counts) + jnp.clip(-arrival, 0, counts)

    def sent(table: jax.Array) -> jax.Array:
        return table[loads.device].reshape(-1)

    def received(table: jax.Array) -> jax.Array:
        return table[:, loads.device].reshape(-1)

    groups = jnp.sum(sizes[:, loads.device], axis=0)
    return Round(
        Slices(sent(at_sender), sent(sizes), sent(at_receiver), received(sizes)),
        Slices(received(at_receiver), received(sizes), received(at_sender), sent(sizes)),
        groups.at[-1].add(length - jnp.sum(groups)),
    )


def _send(rows: jax.Array, into: jax.Array, slices: Slices) -> jax.Array:
    return jax.lax.ragged_all_to_all(rows, into, *slices, axis_name=AXIS)


@jax.custom_vjp
def _exchange(rows: jax.Array, slices: Slices, reverse: Slices) -> jax.Array:
    """Returns the rows that this device receives. The gradient takes the `reverse` way."""
    return _send(rows, jnp.zeros_like(rows), slices)


_exchange.defvjp(
    lambda rows, slices, reverse: (_exchange(rows, slices, reverse), (reverse, slices)),
    lambda ways, gradient: (_exchange(gradient, *ways), None, None),
)


def _loop(step: Callable[[Any, Round, jax.Array], Any], state: Any, rows: Any, loads: Loads) -> Any:
    """Computes `state = step(state, round, empty buffer)` for each further round."""
    length = rows_of_further_round(len(rows))
    busiest = jnp.max(jnp.sum(loads.counts, axis=(0, 2)))
    if platform() == "tpu":  # a collective may wait for all chips, also for those of other groups
        mesh = jax.sharding.get_abstract_mesh()
        busiest = jax.lax.pmax(busiest, tuple(a for a in mesh.manual_axes if a != "replica"))

    def body(carry: tuple[jax.Array, Any]) -> tuple[jax.Array, Any]:
        first, state = carry
        empty = jnp.zeros((length, rows.shape[1]), rows.dtype)
        return first + length, step(state, _round(loads, first, length), empty)

    start = jnp.int32(len(rows)), state
    return jax.lax.while_loop(lambda carry: carry[0] < busiest, body, start)[1]


@partial(jax.custom_vjp, nondiff_argnums=(0,))
def _further_rounds(
    experts: Experts, outputs: jax.Array, rows: jax.Array, weights: Any, loads: Loads
) -> jax.Array:
    """Returns the `outputs` of the first round, with those of all other rows."""

    def step(outputs: jax.Array, now: Round, empty: jax.Array) -> jax.Array:
        return _send(experts(_send(rows, empty, now.there), weights, now.sizes), outputs, now.back)

    return _loop(step, outputs, rows, loads)


def _forward(experts: Experts, outputs: jax.Array, *others: Any) -> tuple[jax.Array, Any]:
    rows, weights, loads = others
    return _further_rounds(experts, outputs, rows, weights, loads), others


def _backward(experts: Experts, saved: Any, gradient: jax.Array) -> tuple[Any, ...]:
    rows, weights, loads = saved

    def step(sums: Any, now: Round, empty: jax.Array) -> Any:
        inputs = _send(rows, empty, now.there)
        _, backward = jax.vjp(lambda x, w: experts(x, w, now.sizes), inputs, weights)
        of_inputs, of_weights = backward(_send(gradient, empty, now.there))
        return _send(of_inputs, sums[0], now.back), jax.tree.map(jnp.add, sums[1], of_weights)

    zeros = jax.tree.map(lambda matrix: jnp.zeros(matrix.shape, jnp.float32), weights)
    of_rows, sums = _loop(step, (jnp.zeros_like(rows), zeros), rows, loads)
    # The first round reads only its own rows of `gradient`.
    return gradient, of_rows, jax.tree.map(lambda s, w: s.astype(w.dtype), sums, weights), None


_further_rounds.defvjp(_forward, _backward)


Weights = dict[str, jax.Array]  # up, gate (if any): [expert, width, hidden]; down: transposed
Activation = Callable[[jax.Array, jax.Array | None], jax.Array]


def mix(
    x: jax.Array, routing: Routing, weights: Weights, activate: Activation, kernel: Choice = "auto"
) -> jax.Array:
    """Returns Σ g_e(x) E_e(x) for `x` [batch, sequence, width], on the current mesh."""
    mesh = jax.sharding.get_abstract_mesh()
    arguments = (x, routing.experts, routing.weights.astype(x.dtype), weights)

    def apply(rows: jax.Array, weights: Weights, sizes: jax.Array) -> jax.Array:
        up = grouped(rows, weights["up"], sizes, kernel)
        gate = grouped(rows, weights["gate"], sizes, kernel) if "gate" in weights else None
        return grouped(activate(up, gate), weights["down"], sizes, kernel)

    body = partial(_mix, apply=apply, count=weights["up"].shape[0])
    if mesh.empty or mesh.size == 1:
        return body(*arguments)

    def spec_of(array: jax.Array, *axes: str | None) -> PartitionSpec:
        return partition_spec(axes, array.shape, mesh, strict=False)

    token_spec = spec_of(x, "batch", "sequence", None)
    weight_specs = {
        name: spec_of(matrix, "expert", *(("mlp", None) if name == "down" else (None, "mlp")))
        for name, matrix in weights.items()
    }
    manual = {axis for spec in (token_spec, *weight_specs.values()) for axis in axes_of_spec(spec)}
    if platform() != "cpu":  # XLA's partitioner refuses kernels from Pallas
        manual = {*mesh.axis_names} - {*mesh.manual_axes}
    if not manual:
        return body(*arguments)
    expert_axis, _, hidden_axis = weight_specs["up"]
    # The gradients of replicated arrays are summed over devices: those of weights over the axes of
    # the batch, those of tokens over `tensor`.
    converted = jax.tree.map(summable, arguments)

    def local(numbers: jax.Array, *converted: Any) -> jax.Array:
        originals = jax.tree.map(lambda x, like: x.astype(like.dtype), converted, arguments)
        mixed = body(*originals, device=numbers[0])
        return jax.lax.psum(summable(mixed), hidden_axis).astype(x.dtype) if hidden_axis else mixed

    return jax.shard_map(
        local,
        in_specs=(PartitionSpec(expert_axis), token_spec, token_spec, token_spec, weight_specs),
        out_specs=token_spec,
        axis_names=manual,
        check_vma=False,
    )(jnp.arange(mesh.shape[AXIS], dtype=jnp.int32), *converted)


def uses_rounds() -> bool:
    """Returns whether devices can exchange unequal numbers of rows."""
    return platform() != "cpu" and not is_side_by_side()


def _mix(
    x: jax.Array,
    experts: jax.Array,
    shares: jax.Array,
    weights: Weights,
    *,
    apply: Experts,
    count: int,
    device: jax.Array | None = None,
) -> jax.Array:
    """Computes `mix` on number `device` along the axis, whose `weights` are some of `count`."""
    width, k = x.shape[-1], experts.shape[-1]
    tokens, choices = x.reshape(1, -1, width), experts.reshape(-1)
    by_expert = sort_by_expert(choices, count)
    if uses_rounds():
        assignments, positions = by_expert.assignments[None], by_expert.positions[None]
        rows = gather_rows(tokens, assignments // k, positions.reshape(1, -1, k))[0]
        if device is None or len(weights["up"]) == count:
            outputs = apply(rows, weights, by_expert.counts)
        else:
            outputs = apply_in_rounds(apply, rows, weights, by_expert.counts, device)
        outputs = gather_rows(outputs[None], positions, assignments[..., None])
        outputs = checkpoint_name(outputs, SAVED)
    else:
        outputs = _apply_padded(apply, tokens, choices, by_expert, weights)
    return jnp.sum(scale_rows(outputs.reshape(*experts.shape, width), shares), axis=2)


def _apply_padded(
    apply: Experts, x: jax.Array, experts: jax.Array, by_expert: SortedAssignments, weights: Weights
) -> jax.Array:
    """Returns the outputs [1, tokens · k, width] of the `experts` [tokens · k] that the tokens `x`
    [1, tokens, width] have chosen."""
    (_, tokens, width), local_experts = x.shape, len(weights["up"])
    k, devices = len(experts) // tokens, len(by_expert.counts) // local_experts

    def exchange(array: jax.Array) -> jax.Array:
        if devices == 1:
            return array
        parts = array.reshape(devices, -1, array.shape[-1])
        return jax.lax.all_to_all(parts, AXIS, 0, 0).reshape(array.shape)

    # Send rows to the devices of their experts, [devices, max_rows, width], sorted by expert.
    max_rows = tokens * min(k, local_experts) if devices > 1 else tokens * k
    groups = by_expert.counts.reshape(devices, local_experts)
    num_sent = jnp.sum(groups, axis=1)
    starts = jnp.cumsum(num_sent) - num_sent
    number = jnp.arange(max_rows)
    position = jnp.minimum(starts[:, None] + number, tokens * k - 1)
    is_used = number < num_sent[:, None]
    # [devices · max_rows] assignment of each row, and [tokens · k] row of each assignment
    assignment = jnp.where(is_used, by_expert.assignments[position], tokens * k).reshape(-1)
    device = experts // local_experts
    row = device * max_rows + by_expert.positions - starts[device]
    rows = gather_rows(x, assignment[None] // k, row.reshape(1, tokens, k))[0]
    outputs = exchange(_apply_experts(exchange(rows), exchange(groups), weights, apply))
    return gather_rows(outputs.reshape(1, -1, width), row[None], assignment[None, :, None])


def _apply_experts(
    rows: jax.Array, groups: jax.Array, weights: Weights, apply: Experts
) -> jax.Array:
    """Applies the experts of this device to `rows` [senders · max_rows, width].

    The rows of each sender are sorted by expert, and `groups` [senders, experts] has their numbers.
    """
    senders, count = groups.shape
    max_rows, block = rows.shape[0] // senders, block_rows()
    ends = jnp.cumsum(groups, axis=1)
    number = jnp.arange(max_rows)
    # [senders, max_rows]; `count` for rows that are not used
    expert_of_row = jnp.sum(number[:, None] >= ends[:, None, :], axis=-1)
    by_expert = sort_by_expert(expert_of_row.reshape(-1), count)

    # Sort the rows of all senders by expert. Each group begins at a multiple of `block`, so there
    # are `total` slots for the rows.
    sizes = -(-by_expert.counts // block) * block
    starts = jnp.cumsum(sizes) - sizes
    total = -(-rows.shape[0] // block) * block + count * block * (block > 1)
    # [rows] slot of each row
    expert_of_row = expert_of_row.reshape(-1)
    shift = jnp.append(starts - by_expert.starts, 0)[expert_of_row]
    slot = jnp.where(expert_of_row < count, by_expert.positions + shift, total)
    # [total] row in each slot
    number = jnp.arange(total)
    expert = jnp.minimum(jnp.sum(number[:, None] >= (starts + sizes), axis=-1), count - 1)
    rank = number - starts[expert]
    position = jnp.clip(by_expert.starts[expert] + rank, 0, rows.shape[0] - 1)
    row = jnp.where(rank < by_expert.counts[expert], by_expert.assignments[position], rows.shape[0])

    inputs = gather_rows(rows[None], row[None], slot[None, :, None])[0]
    if block == 1:  # the kernels of accelerators take all rows, and the unused ones are zero
        sizes = sizes.at[-1].add(total - jnp.sum(sizes))
    return gather_rows(apply(inputs, weights, sizes)[None], slot[None], row[None, :, None])[0]
