"""Sends tokens to their experts, and the results back. No token is dropped.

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

from research.base import Tree
from research.parallel.kernels.grouped_matmul import block_rows
from research.parallel.mesh import platform
from research.parallel.remat import SAVED
from research.parallel.side_by_side import is_side_by_side

AXIS = "expert"
FURTHER = 8
"""Number of further rounds that hold as many rows as the first one."""

Experts = Callable[[Tree, Tree, jax.Array], jax.Array]
"""`experts(rows, weights, sizes)` applies expert i of a device to the next `sizes[i]` rows."""


class SortedAssignments(NamedTuple):
    """A stable sort of `n` assignments by their expert."""

    assignments: jax.Array  # [n] int32: the assignment at each position
    positions: jax.Array  # [n] int32: the position of each assignment
    counts: jax.Array  # [experts] int32
    starts: jax.Array  # [experts] int32: the first position of each expert


def sort_by_expert(experts: jax.Array, count: int) -> SortedAssignments:
    """Sorts assignments by `experts` [n]. Those with number `count` or more come last."""
    assignments = jnp.argsort(experts, stable=True).astype(jnp.int32)
    positions = jnp.argsort(assignments).astype(jnp.int32)
    chosen = experts[:, None] == jnp.arange(count)
    counts = jnp.sum(chosen, axis=0, dtype=jnp.int32)
    return SortedAssignments(assignments, positions, counts, jnp.cumsum(counts) - counts)


@jax.custom_vjp
def gather_rows(rows: jax.Array, index: jax.Array, inverse: jax.Array) -> jax.Array:
    """Returns `rows` [batch, n, width] at `index` [batch, m], as [batch, m, width].

    An index of n gives zeros. `inverse` [batch, n, r] is used for the gradient. It has the
    positions in the result of the at most r copies of each row (m: no copy).
    """
    return jnp.take_along_axis(rows, index[..., None], axis=1, mode="fill", fill_value=0)


def _gather_forward(
    rows: jax.Array, index: jax.Array, inverse: jax.Array
) -> tuple[jax.Array, tuple[jax.Array, ...]]:
    return gather_rows(rows, index, inverse), (index, inverse)


def _gather_backward(
    saved: tuple[jax.Array, ...], gradient: jax.Array
) -> tuple[jax.Array, None, None]:
    _, inverse = saved
    batch, rows, copies = inverse.shape
    flat = inverse.reshape(batch, rows * copies)
    gathered = jnp.take_along_axis(gradient, flat[..., None], axis=1, mode="fill", fill_value=0)
    return jnp.sum(gathered.reshape(batch, rows, copies, -1), axis=2), None, None


gather_rows.defvjp(_gather_forward, _gather_backward)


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
    experts: Experts, rows: Tree, weights: Tree, counts: jax.Array, device: jax.Array
) -> jax.Array:
    """Returns the outputs for `rows` [n, width], of which the next `counts[i]` chose expert i.

    Call it inside a `shard_map` over the axis `expert`, along which this is number `device`.
    """
    counts = jax.lax.all_gather(counts, AXIS)
    loads = Loads(counts.reshape(len(counts), len(counts), -1), device)
    there, back, sizes = _round(loads, 0, len(jax.tree.leaves(rows)[0]))
    received = jax.tree.map(lambda x: _exchange(x, there, back), rows)
    outputs = _exchange(experts(received, weights, sizes), back, there)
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


def _send(rows: Tree, into: Tree, slices: Slices) -> Tree:
    send = partial(jax.lax.ragged_all_to_all, axis_name=AXIS)
    return jax.tree.map(lambda x, output: send(x, output, *slices), rows, into)


@jax.custom_vjp
def _exchange(rows: jax.Array, slices: Slices, reverse: Slices) -> jax.Array:
    """Returns the rows that this device receives. The gradient takes the `reverse` way."""
    return _send(rows, jnp.zeros_like(rows), slices)


_exchange.defvjp(
    lambda rows, slices, reverse: (_exchange(rows, slices, reverse), (reverse, slices)),
    lambda ways, gradient: (_exchange(gradient, *ways), None, None),
)


def _loop(step: Callable[[Any, Tree, Round], Any], state: Any, rows: Tree, loads: Loads) -> Any:
    """Computes `state = step(state, received rows, round)` for each further round."""
    count = len(jax.tree.leaves(rows)[0])
    length = rows_of_further_round(count)
    busiest = jnp.max(jnp.sum(loads.counts, axis=(0, 2)))
    if platform() == "tpu":  # a collective may wait for all chips, also for those of other groups
        mesh = jax.sharding.get_abstract_mesh()
        busiest = jax.lax.pmax(busiest, tuple(a for a in mesh.manual_axes if a != "replica"))

    def body(carry: tuple[jax.Array, Any]) -> tuple[jax.Array, Any]:
        first, state = carry
        now = _round(loads, first, length)
        empty = jax.tree.map(lambda x: jnp.zeros((length, x.shape[1]), x.dtype), rows)
        return first + length, step(state, _send(rows, empty, now.there), now)

    start = jnp.int32(count), state
    return jax.lax.while_loop(lambda carry: carry[0] < busiest, body, start)[1]


@partial(jax.custom_vjp, nondiff_argnums=(0,))
def _further_rounds(
    experts: Experts, outputs: jax.Array, rows: Tree, weights: Tree, loads: Loads
) -> jax.Array:
    """Returns the `outputs` of the first round, with those of all other rows."""

    def step(outputs: jax.Array, inputs: Tree, now: Round) -> jax.Array:
        return _send(experts(inputs, weights, now.sizes), outputs, now.back)

    return _loop(step, outputs, rows, loads)


def _forward(experts: Experts, outputs: jax.Array, *others: Any) -> tuple[jax.Array, Any]:
    rows, weights, loads = others
    return _further_rounds(experts, outputs, rows, weights, loads), others


def _backward(experts: Experts, saved: Any, gradient: jax.Array) -> tuple[Any, ...]:
    rows, weights, loads = saved

    def floats(tree: Tree) -> Tree:
        return jax.tree.map(lambda x: x if jnp.issubdtype(x.dtype, jnp.inexact) else None, tree)

    def step(sums: Any, inputs: Tree, now: Round) -> Any:
        outputs, backward = jax.vjp(lambda x, w: experts(x, w, now.sizes), inputs, weights)
        of_outputs = _send(gradient, jnp.zeros_like(outputs), now.there)
        of_inputs, of_weights = floats(backward(of_outputs))
        return _send(of_inputs, sums[0], now.back), jax.tree.map(jnp.add, sums[1], of_weights)

    zeros = jax.tree.map(lambda matrix: jnp.zeros(matrix.shape, jnp.float32), floats(weights))
    of_rows, sums = _loop(step, (jax.tree.map(jnp.zeros_like, floats(rows)), zeros), rows, loads)
    of_weights = jax.tree.map(lambda total, w: total.astype(w.dtype), sums, floats(weights))
    return gradient, of_rows, of_weights, None  # the first round reads only its rows of `gradient`


_further_rounds.defvjp(_forward, _backward)


def uses_rounds() -> bool:
    """Returns whether devices can exchange unequal numbers of rows."""
    return platform() != "cpu" and not is_side_by_side()


def dispatch(
    apply: Experts,
    tokens: Tree,
    experts: jax.Array,
    weights: Tree,
    count: int,
    devices: int,
    device: jax.Array,
) -> jax.Array:
    """Returns the outputs [n · k, width] of the `experts` [n, k], which differ for each token.

    The arrays of `tokens` have a row for equally many consecutive choices. This is number `device`
    of the `devices` that share `count` experts, and has their `weights`. `apply` also gets rows of
    zeros, whose outputs are not used.
    """
    by_expert = sort_by_expert(experts.ravel(), count)
    if not uses_rounds():
        return _apply_padded(apply, tokens, experts, by_expert, weights, devices)
    assignments, positions, counts, _ = by_expert
    rows = _take(tokens, assignments, positions)
    if devices == 1:
        outputs = apply(rows, weights, counts)
    else:
        outputs = apply_in_rounds(apply, rows, weights, counts, device)
    return checkpoint_name(_take(outputs, positions, assignments), SAVED)


def _take(arrays: Tree, index: jax.Array, inverse: jax.Array) -> Tree:
    """Returns the rows at `index` of `arrays`, whose rows are first repeated to fit `inverse`."""

    def take(x: jax.Array) -> jax.Array:
        copies = len(inverse) // len(x)
        return gather_rows(x[None], index[None] // copies, inverse.reshape(1, -1, copies))[0]

    return jax.tree.map(take, arrays)


def _apply_padded(
    apply: Experts,
    x: Tree,
    experts: jax.Array,
    by_expert: SortedAssignments,
    weights: Tree,
    devices: int,
) -> jax.Array:
    """Computes `dispatch` with buffers for the worst case."""
    (tokens, k), local_experts = experts.shape, len(by_expert.counts) // devices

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
    device = experts.ravel() // local_experts
    row = device * max_rows + by_expert.positions - starts[device]
    rows = jax.tree.map(exchange, _take(x, assignment, row))
    return _take(exchange(_apply_experts(rows, exchange(groups), weights, apply)), row, assignment)


def _apply_experts(rows: Tree, groups: jax.Array, weights: Tree, apply: Experts) -> jax.Array:
    """Applies the experts of this device to `rows` [senders · max_rows, width].

    The rows of each sender are sorted by expert, and `groups` [senders, experts] has their numbers.
    """
    (senders, count), length = groups.shape, len(jax.tree.leaves(rows)[0])
    max_rows, block = length // senders, block_rows()
    ends = jnp.cumsum(groups, axis=1)
    number = jnp.arange(max_rows)
    # [senders, max_rows]; `count` for rows that are not used
    expert_of_row = jnp.sum(number[:, None] >= ends[:, None, :], axis=-1)
    by_expert = sort_by_expert(expert_of_row.reshape(-1), count)

    # Sort the rows of all senders by expert. Each group begins at a multiple of `block`, so there
    # are `total` slots for the rows.
    sizes = -(-by_expert.counts // block) * block
    starts = jnp.cumsum(sizes) - sizes
    total = -(-length // block) * block + count * block * (block > 1)
    # [rows] slot of each row
    expert_of_row = expert_of_row.reshape(-1)
    shift = jnp.append(starts - by_expert.starts, 0)[expert_of_row]
    slot = jnp.where(expert_of_row < count, by_expert.positions + shift, total)
    # [total] row in each slot
    number = jnp.arange(total)
    expert = jnp.minimum(jnp.sum(number[:, None] >= (starts + sizes), axis=-1), count - 1)
    rank = number - starts[expert]
    position = jnp.clip(by_expert.starts[expert] + rank, 0, length - 1)
    row = jnp.where(rank < by_expert.counts[expert], by_expert.assignments[position], length)

    if block == 1:  # the kernels of accelerators take all rows, and the unused ones are zero
        sizes = sizes.at[-1].add(total - jnp.sum(sizes))
    return _take(apply(_take(rows, row, slot), weights, sizes), slot, row)
