"""Sends tokens to their experts, and the results back. No token is dropped.

MegaBlocks, Gale et al. 2022, arXiv:2211.15841: assignments are sorted by expert, and each group is
multiplied by the weights of its expert. The code here runs on one device, inside a `shard_map` over
the axes that split the batch, the sequence and the experts. XLA's partitioner would gather the
tokens of all devices to sort them.

With E experts on n devices of the mesh axis `expert`, a device with T tokens of width d exchanges
tokens four times per layer: to the experts and back, forward and backward.

    in rounds   GPUs and TPUs send the chosen rows, about T·k·(n-1)/n · d numbers
    padded      CPUs and `vmap` cannot exchange unequal numbers of rows. They send the worst case,
                (n-1) · T·min(k, E/n) · d numbers, and need memory for it. So do replicas on TPUs.

Both give the same results.

Rounds need only buffers for an even load. Shapes cannot depend on the data, and all rows of all
devices may choose the same expert. Buffers for that case would be mostly empty. So a device takes
its rows in rounds:

    first round      as many rows as each device sends, which is the mean load
    further rounds   1/8 as many each, in a loop, until the busiest device has taken all its rows

No row is dropped. The backward pass computes the further rounds again, so their number does not
change the memory. `ragged_all_to_all` sends only the rows of a round, and they arrive sorted by
expert. XLA has it for GPUs and TPUs. If it fails its trial there, the exchange is padded.
"""

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax.ad_checkpoint import checkpoint_name
from jax.sharding import AbstractMesh, AxisType, Mesh

from research.base import Tree
from research.parallel.jaxprs.surroundings import OUTERMOST
from research.parallel.kernels.choices import has_fault, run_alone
from research.parallel.kernels.custom_kernels import difference
from research.parallel.layer_stacks.remat import SAVED
from research.parallel.spmd.mesh import has_global_barriers, platform
from research.parallel.spmd.side_by_side import is_side_by_side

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
    # JAX would scatter and add. With the inverse, the gradient is a gather too.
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
    there, back, sizes = _round(loads, first=0, length=_num_rows(rows))
    received = jax.tree.map(lambda x: _exchange(x, there, back), rows)
    outputs = _exchange(experts(received, weights, sizes), back, there)
    return _further_rounds(experts, outputs, rows, weights, loads)


def _num_rows(arrays: Tree) -> int:
    return len(jax.tree.leaves(arrays)[0])


def _round(loads: Loads, first: int | jax.Array, length: int) -> Round:
    """Returns the round in which each device takes `length` of its rows, from number `first` on."""

    def starts(counts: jax.Array) -> jax.Array:
        """Returns the first row of each group in the buffer of a device, given [device, ...]."""
        flat = counts.reshape(len(counts), -1)
        return (jnp.cumsum(flat, axis=1) - flat).reshape(counts.shape)

    counts = loads.counts
    # All tables are [sender, receiver, expert]. A receiver sorts its rows by expert, and then by
    # sender. `arrival` is a group's start there, and negative if an earlier round has begun it.
    arrival = starts(counts.transpose(1, 2, 0)).transpose(2, 0, 1) - first
    at_receiver = jnp.clip(arrival, 0, length)
    sizes = jnp.clip(arrival + counts, 0, length) - at_receiver
    at_sender = starts(counts) + jnp.clip(-arrival, 0, counts)

    def sent(table: jax.Array) -> jax.Array:
        return table[loads.device].reshape(-1)

    def received(table: jax.Array) -> jax.Array:
        return table[:, loads.device].reshape(-1)

    rows_by_expert = jnp.sum(sizes[:, loads.device], axis=0)
    return Round(
        there=Slices(sent(at_sender), sent(sizes), sent(at_receiver), received(sizes)),
        back=Slices(received(at_receiver), received(sizes), received(at_sender), sent(sizes)),
        sizes=rows_by_expert.at[-1].add(length - jnp.sum(rows_by_expert)),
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


def _loop[State](
    step: Callable[[State, Tree, Round], State], state: State, rows: Tree, loads: Loads
) -> State:
    """Computes `state = step(state, received rows, round)` for each further round."""
    taken_in_first_round = _num_rows(rows)
    length = rows_of_further_round(taken_in_first_round)
    largest_load = jnp.max(jnp.sum(loads.counts, axis=(0, 2)))
    if has_global_barriers():  # all groups of devices take equally many rounds
        mesh = jax.sharding.get_abstract_mesh()
        axes = tuple(axis for axis in mesh.manual_axes if axis != "replica")
        largest_load = jax.lax.pmax(largest_load, axes)

    def has_rows_left(carry: tuple[jax.Array, State]) -> jax.Array:
        num_taken, _ = carry
        return num_taken < largest_load

    def take_round(carry: tuple[jax.Array, State]) -> tuple[jax.Array, State]:
        num_taken, state = carry
        this_round = _round(loads, num_taken, length)
        buffers = jax.tree.map(lambda x: jnp.zeros((length, x.shape[1]), x.dtype), rows)
        return num_taken + length, step(state, _send(rows, buffers, this_round.there), this_round)

    _, state = jax.lax.while_loop(
        has_rows_left, take_round, (jnp.int32(taken_in_first_round), state)
    )
    return state


@partial(jax.custom_vjp, nondiff_argnums=(0,))
def _further_rounds(
    experts: Experts, outputs: jax.Array, rows: Tree, weights: Tree, loads: Loads
) -> jax.Array:
    """Returns the `outputs` of the first round, with those of all other rows."""

    def step(outputs: jax.Array, inputs: Tree, this_round: Round) -> jax.Array:
        return _send(experts(inputs, weights, this_round.sizes), outputs, this_round.back)

    return _loop(step, outputs, rows, loads)


class _Residuals(NamedTuple):
    """The inputs from which the backward pass computes the further rounds again."""

    rows: Tree
    weights: Tree
    loads: Loads


class _Gradients(NamedTuple):
    """Gradients so far, with None for arrays of integers. Those of the weights are float32."""

    rows: Tree
    weights: Tree


def _forward(
    experts: Experts, outputs: jax.Array, rows: Tree, weights: Tree, loads: Loads
) -> tuple[jax.Array, _Residuals]:
    outputs = _further_rounds(experts, outputs, rows, weights, loads)
    return outputs, _Residuals(rows, weights, loads)


def _backward(
    experts: Experts, saved: _Residuals, gradient: jax.Array
) -> tuple[jax.Array, Tree, Tree, None]:
    rows, weights, loads = saved

    def floats(tree: Tree) -> Tree:
        return jax.tree.map(lambda x: x if jnp.issubdtype(x.dtype, jnp.inexact) else None, tree)

    def step(sums: _Gradients, inputs: Tree, this_round: Round) -> _Gradients:
        outputs, pullback = jax.vjp(lambda x, w: experts(x, w, this_round.sizes), inputs, weights)
        of_outputs = _send(gradient, jnp.zeros_like(outputs), this_round.there)
        of_inputs, of_weights = floats(pullback(of_outputs))
        return _Gradients(
            rows=_send(of_inputs, sums.rows, this_round.back),
            weights=jax.tree.map(jnp.add, sums.weights, of_weights),
        )

    def wide_zeros(weight: jax.Array) -> jax.Array:
        return jnp.zeros(weight.shape, jnp.promote_types(weight.dtype, jnp.float32))

    zeros = _Gradients(
        weights=jax.tree.map(wide_zeros, floats(weights)),
        rows=jax.tree.map(jnp.zeros_like, floats(rows)),
    )
    sums = _loop(step, zeros, rows, loads)
    of_weights = jax.tree.map(lambda total, w: total.astype(w.dtype), sums.weights, floats(weights))
    # The first round gets all of `gradient`, because it reads only its own rows.
    return gradient, sums.rows, of_weights, None


_further_rounds.defvjp(_forward, _backward)


@dataclass(frozen=True)
class ExchangeTrial:
    """A `Trial` of the rounds. Their gradients have been reported to be NaN with the scheduler that
    hides latency (marin-community/marin, issues 8077 and 8081).

    A trace must not wait for other processes, so only the devices of this one exchange rows.
    """

    name = "the exchange of tokens by ragged_all_to_all"
    ROWS = 256
    WIDTH = 128
    LOCAL_EXPERTS = 2

    def trace(self) -> None:
        mesh = AbstractMesh((2,), (AXIS,), (AxisType.Auto,))
        jax.eval_shape(self.program(mesh), *self.inputs(2))

    def difference(self) -> float:
        mesh = Mesh(np.array(jax.local_devices()), (AXIS,), (AxisType.Auto,))
        counts, *arrays = self.inputs(mesh.size)
        results = run_alone(self.program(mesh), counts, *arrays)
        rows, scales, of_outputs = (array.astype(np.float32) for array in arrays)
        chosen = np.repeat(np.tile(np.arange(len(scales)), mesh.size), counts)
        of_scales = np.zeros_like(scales)
        np.add.at(of_scales, chosen, rows * of_outputs)
        return difference(results, [rows * scales[chosen], of_outputs * scales[chosen], of_scales])

    def inputs(self, devices: int) -> list[np.ndarray]:
        """Returns each device's counts and rows, the experts' scales, and the outputs' gradient."""
        random = np.random.default_rng(0)
        experts = devices * self.LOCAL_EXPERTS
        shares = np.arange(experts)  # one expert gets no row, and the last ones need further rounds
        counts = random.multinomial(self.ROWS, shares / shares.sum(), size=devices)
        rows = random.normal(size=(2, devices * self.ROWS, self.WIDTH)).astype(jnp.bfloat16)
        scales = random.normal(size=(experts, self.WIDTH)).astype(np.float32)
        return [counts.ravel().astype(np.int32), rows[0], scales, rows[1]]

    def program(self, mesh: Mesh | AbstractMesh) -> Callable[..., tuple[jax.Array, ...]]:
        """Returns the function from the `inputs` to the outputs and their gradients."""

        def scale(rows: jax.Array, scales: jax.Array, sizes: jax.Array) -> jax.Array:
            by_row = jnp.repeat(scales, sizes, axis=0, total_repeat_length=len(rows))
            return (rows * by_row).astype(rows.dtype)

        def on_device(
            counts: jax.Array, rows: jax.Array, scales: jax.Array, of_outputs: jax.Array
        ) -> tuple[jax.Array, ...]:
            apply = partial(apply_in_rounds, scale, counts=counts, device=jax.lax.axis_index(AXIS))
            outputs, backward = jax.vjp(apply, rows, scales)
            return outputs, *backward(of_outputs)

        spec = jax.P(AXIS)
        return jax.shard_map(on_device, mesh=mesh, in_specs=spec, out_specs=spec, check_vma=False)


def _uses_rounds(devices: int) -> bool:
    """Returns whether so many `devices` can exchange unequal numbers of rows."""
    if platform() == "cpu" or is_side_by_side():
        return False
    if devices == 1:
        return True
    has_replicas = jax.sharding.get_abstract_mesh().shape.get("replica", 1) > 1
    if has_replicas and has_global_barriers():
        return False  # replicas exchange nothing here, so they cannot agree on a number of rounds
    return not has_fault(ExchangeTrial())


def sent_share(hosts: int) -> float:
    """Returns the bytes that `dispatch` sends to experts on so many `hosts`, as a multiple of an
    even all-to-all. The busiest device is assumed to need one further round. XLA sends all rows of
    a ragged all-to-all to each other host, and exchanges them there."""
    return (1 + 1 / FURTHER) * hosts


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
    if OUTERMOST.value.is_plain and devices == 1:  # the form that `sorted_rows.py` proves
        order = jnp.argsort(experts.ravel())
        sizes = jnp.bincount(experts.ravel(), length=count)
        rows = jax.tree.map(lambda x: x[order // (experts.size // len(x))], tokens)
        return apply(rows, weights, sizes)[jnp.argsort(order)]
    by_expert = sort_by_expert(experts.ravel(), count)
    if not _uses_rounds(devices):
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
    tokens, k = experts.shape
    local_experts = len(by_expert.counts) // devices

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
    # [devices · max_rows] assignment of each row. An index past the end gives a row of zeros.
    assignment = jnp.where(is_used, by_expert.assignments[position], tokens * k).reshape(-1)
    device = experts.ravel() // local_experts
    # [tokens · k] row of each assignment
    row = device * max_rows + by_expert.positions - starts[device]
    rows = jax.tree.map(exchange, _take(x, assignment, row))
    outputs = _apply_experts(rows, exchange(groups), weights, apply)
    return _take(exchange(outputs), row, assignment)


def _apply_experts(rows: Tree, groups: jax.Array, weights: Tree, apply: Experts) -> jax.Array:
    """Applies the experts of this device to `rows` [senders · max_rows, width].

    The rows of each sender are sorted by expert, and `groups` [senders, experts] has their numbers.
    """
    senders, count = groups.shape
    length = _num_rows(rows)
    ends = jnp.cumsum(groups, axis=1)
    number = jnp.arange(length // senders)
    # [senders, max_rows]; `count` for rows that are not used
    expert_of_row = jnp.sum(number[:, None] >= ends[:, None, :], axis=-1)
    assignments, positions, sizes, _ = sort_by_expert(expert_of_row.reshape(-1), count)
    if platform() != "cpu":  # the kernels of accelerators take all rows, and unused ones are zero
        sizes = sizes.at[-1].add(length - jnp.sum(sizes))
    outputs = apply(_take(rows, assignments, positions), weights, sizes)
    return _take(outputs, positions, assignments)
