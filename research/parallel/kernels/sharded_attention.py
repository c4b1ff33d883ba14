"""Attention on a mesh: on each device by itself, or as ring attention.

In local attention, each device computes its own examples and heads. cuDNN's attention brings its
own rule for XLA's partitioner. That rule fails inside a `shard_map` over some of the mesh's axes,
which microbatches, pipelines and replicas use. A `shard_map` over all other axes needs no rule.
Kernels from Pallas have no rule at all.

Ring attention: causal attention over a sequence that is split over devices.

Liu et al. 2023, *Ring attention with blockwise transformers for near-infinite context*,
arXiv:2310.01889. All devices have equal work, as proposed by Brandon et al. 2023, *Striped
attention*, arXiv:2311.09431. The code here uses Llama 3's zig-zag order for this (Grattafiori et
al. 2024, arXiv:2407.21783, section 3.3.2).

The sequence is divided into 2·C chunks for C devices. Device i holds chunk i (`low`) and chunk
2·C-1-i (`high`). Keys and values are sent around the ring. At step s, device i has the keys of
device j = i - s (mod C) and computes these blocks (queries × keys):

    s = 0    low × low and high × high, causal;  high × low, full
    s > 0    high × low, full;  low × low if i > j, else high × high, full

So every device computes two full blocks at every step s > 0, and none of their scores is masked.
The softmax is combined from its blocks (Milakov and Gimelshein 2018, arXiv:1805.02867):

    l = log Σ_b exp(l_b)        o = Σ_b exp(l_b - l) · o_b

where l_b is the logarithm of a block's normalizer, and o_b is its output.

The backward pass sends keys and values around the ring again and recomputes P = exp(scores - l)
(Dao et al. 2022, arXiv:2205.14135, Algorithm 4). The gradients of keys and values are sent along
with them, and return to the device of these keys and values at the end:

    dV = Pᵀ dO        dS = P ∘ (dO Vᵀ - rowsum(dO ∘ O))        dQ = dS K        dK = dSᵀ Q

Communication: each device sends (C - 1) · 2k bytes forward and (C - 1) · 2k + C · 2k₃₂ backward.
Here k is the size of its keys and of its values, and k₃₂ is their size in float32. All messages are
collective-permutes over `context`. XLA's CPU backend sends bfloat16 as float32.

Memory: a device's part of q, k, v and o, and the scores of `BLOCK` rows with one chunk of keys.
Both decrease as C grows.

Documents and windows hide the keys before an earliest position of each query. A device knows the
positions of the keys that it receives, so nothing more is sent.

The ring uses arrays with a dimension of size C that is split over `context`. A step of the ring is
a roll along this dimension.
"""

import math
from collections.abc import Callable, Sequence
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax.sharding import PartitionSpec as P

from research.base import Tree
from research.parallel.kernels.attention_inputs import zigzag_chunks
from research.parallel.spmd.layout import Name, constrain, num_parts, partition_spec

AXES = ("batch", "sequence", "heads", None)


def attend_locally(
    attend: Callable[..., jax.Array],
    query: jax.Array,
    key: jax.Array,
    value: jax.Array,
    *mask_inputs: Tree,
    of_heads: Sequence[jax.Array | None] = (),
) -> jax.Array:
    """Returns `attend(query, key, value, *mask_inputs)`, with a device's part of the arrays.

    The arrays are [batch, sequence, heads, head_dim]. `mask_inputs` are scalars or [batch or 1,
    ...]. After them, `attend` gets its part of the arrays `of_heads` [1, heads, ...].
    """
    mesh = jax.sharding.get_abstract_mesh()
    # Devices add up their gradients.
    of_heads = jax.tree.map(lambda array: array.astype(jnp.float32), of_heads)
    automatic_axes = {*mesh.axis_names} - {*mesh.manual_axes}
    if not automatic_axes or mesh.size == 1:
        return attend(query, key, value, *mask_inputs, *of_heads)
    spec = partition_spec(AXES, query.shape, mesh, strict=False)
    batch_axes, _, head_axes, _ = spec
    mask_specs = _specs_of_masks(mask_inputs, batch_axes)
    head_specs = [P(None, head_axes)] * len(of_heads)
    if head_axes:
        key = heads_for_all_devices(key)
        value = heads_for_all_devices(value)
    return jax.shard_map(
        attend,
        in_specs=(spec, spec, spec, *mask_specs, *head_specs),
        out_specs=spec,
        axis_names=automatic_axes,
        check_vma=False,
    )(query, key, value, *mask_inputs, *of_heads)


def _specs_of_masks(mask_inputs: Tree, batch_axes: Name) -> Tree:
    """Returns the spec of each input of a mask. The `batch_axes` split those with examples."""

    def spec_of(mask_input: jax.Array) -> P:
        differs_by_example = mask_input.ndim > 0 and len(mask_input) > 1
        return P(batch_axes) if differs_by_example else P()

    return jax.tree.map(spec_of, mask_inputs)


def heads_for_all_devices(x: jax.Array) -> jax.Array:
    """Returns keys or values with copies of their heads, if there are fewer heads than devices."""
    copies = math.lcm(x.shape[2], num_parts("heads")) // x.shape[2]
    return x if copies == 1 else constrain(jnp.repeat(x, copies, axis=2), *AXES)


def padded(x: jax.Array, axis: int, size: int) -> jax.Array:
    """Returns `x` with zeros at the end of an `axis`, up to this `size`."""
    if x.shape[axis] == size:
        return x
    return jnp.pad(x, [(0, size - n if i == axis else 0) for i, n in enumerate(x.shape)])


# Ring attention -------------------------------------------------------------------------------

LOW = 0
HIGH = 1
"""The positions of a device's two chunks along the dimension `half`."""
BLOCK = 256
"""Rows of scores that are in memory at once, per head."""
HIDDEN = -1e30
"""Score of a hidden key. It is finite, because a block may hide all keys from a row."""

Earliest = jax.Array | None
"""The first key that each query sees (None: the first one of all)."""

# Queries have the shape [half, context, batch, key_value_heads, group, rows, features], keys and
# values [half, context, batch, key_value_heads, rows, features]. A group of query heads shares one
# head of keys and values.


def zigzag(length: int, parts: int) -> np.ndarray:
    """Returns the positions of a sequence in zig-zag order, int32 [length].

    Consecutive parts of the result belong to consecutive devices. `2 · parts` must divide `length`.
    """
    size = length // (2 * parts)
    return (zigzag_chunks(parts)[..., None] * size + np.arange(size)).reshape(-1).astype(np.int32)


def ring_attention(
    query: jax.Array, key: jax.Array, value: jax.Array, parts: int, earliest: Earliest = None
) -> jax.Array:
    """Returns the causal attention of `query` [batch, sequence, heads, features].

    `key` and `value` [batch, sequence, key_value_heads, features] may have fewer heads, by an
    integer factor. The sequence is in the order of `zigzag(sequence, parts)`, and split over the
    mesh axis `context` of `parts` devices. Other axes may split the other dimensions.
    `earliest` [batch, sequence] is the first position that each query sees (None: 0).

    Scores are divided by √features. Matmuls take inputs in the type of the queries and sum
    in float32; the softmax is in float32. The result has the shape and type of `query`.
    """

    def to_chunks(x: jax.Array, groups: int = key.shape[2]) -> jax.Array:
        batch, length, heads, features = x.shape
        x = x.reshape(batch, parts, 2, length // (2 * parts), groups, heads // groups, features)
        return _constrain(x.transpose(2, 1, 0, 4, 5, 3, 6))

    if earliest is not None:
        earliest = to_chunks(earliest[..., None, None], 1)
    key, value = (to_chunks(x)[..., 0, :, :] for x in (key, value))
    out = _ring(to_chunks(query), key, value, earliest)
    # -> [batch, context, half, rows, key_value_heads, group, features]
    return out.transpose(2, 1, 0, 5, 3, 4, 6).reshape(query.shape)


class Part(NamedTuple):
    """Attention of some rows to some keys, with a softmax over these keys only."""

    out: jax.Array  # [..., rows, features] float32
    log_normalizer: jax.Array  # [..., rows, 1] float32


class Rows(NamedTuple):
    """Some rows of queries, with everything that the backward pass needs."""

    query: jax.Array  # [..., rows, features]
    gradient: jax.Array  # [..., rows, features], gradient of the output
    log_normalizer: jax.Array  # [..., rows, 1] float32
    inner: jax.Array  # [..., rows, 1] float32: rowsum(dO ∘ O)


class _KeyValue(NamedTuple):
    """Keys and values, or their gradients. They travel around the ring together."""

    key: jax.Array
    value: jax.Array


class _Gradients(NamedTuple):
    """Gradients of the inputs of attention, or one block's terms of them, in float32."""

    query: jax.Array
    key: jax.Array
    value: jax.Array


class _FirstKeys(NamedTuple):
    """The first key that each row sees in a step's blocks, counted from the start of the chunk."""

    low: Earliest  # low × low
    high: Earliest  # high × high
    across: Earliest  # high × low


class _Residuals(NamedTuple):
    """The arrays that the forward pass saves. The backward pass recomputes the scores."""

    query: jax.Array
    key: jax.Array
    value: jax.Array
    earliest: Earliest
    out: jax.Array
    log_normalizer: jax.Array


@jax.custom_vjp
def _ring(query: jax.Array, key: jax.Array, value: jax.Array, earliest: Earliest) -> jax.Array:
    out, _ = _ring_forward(query, key, value, earliest)
    return out


def _ring_forward(
    query: jax.Array, key: jax.Array, value: jax.Array, earliest: Earliest
) -> tuple[jax.Array, _Residuals]:
    # At step 0, a device attends to its own keys.
    first = _first_keys(earliest, 0)
    halves = zip(query, key, value, (first.low, first.high), strict=True)
    low, high = (_attend(*half, causal=True) for half in halves)
    high = _merge(high, _attend(query[HIGH], key[LOW], value[LOW], first.across))

    def step(state: tuple[Part, Part], received: _KeyValue, s: jax.Array) -> tuple[Part, Part]:
        low, high = state
        key, value = received
        first = _first_keys(earliest, s)
        high = _merge(high, _attend(query[HIGH], key[LOW], value[LOW], first.across))
        # All devices run one program, so each selects the operands of low × low or high × high.
        choose = _chooser(query, s)
        chosen = _attend(
            choose(*query),
            choose(*key),
            choose(*value),
            jax.tree.map(choose, first.low, first.high),
        )
        merged = _merge(jax.tree.map(choose, low, high), chosen)
        # The result replaces the chosen half.
        return jax.tree.map(choose, merged, low), jax.tree.map(choose, high, merged)

    low, high = _run_ring(step, (low, high), _KeyValue(key, value))
    out, log_normalizer = map(jnp.stack, zip(low, high, strict=True))
    out = out.astype(query.dtype)
    return out, _Residuals(query, key, value, earliest, out, log_normalizer)


def _ring_backward(
    saved: _Residuals, gradient: jax.Array
) -> tuple[jax.Array, jax.Array, jax.Array, None]:
    query, key, value, earliest, out, log_normalizer = saved
    inner = jnp.sum(gradient.astype(jnp.float32) * out, axis=-1, keepdims=True)
    rows = Rows(query, gradient, log_normalizer, inner)
    low, high = (Rows(*half) for half in zip(*rows, strict=True))

    def step(sums: _Gradients, received: _KeyValue, s: jax.Array) -> _Gradients:
        # These sums follow their keys and values, which are one device ahead.
        d_key, d_value = _send_next((sums.key, sums.value))
        key, value = received
        choose = _chooser(query, s)
        first = _first_keys(earliest, s)
        across = _gradients(high, key[LOW], value[LOW], first.across)
        chosen = _gradients(
            Rows(*(choose(*halves) for halves in rows)),
            choose(*key),
            choose(*value),
            jax.tree.map(choose, first.low, first.high),
        )

        def both_halves(of_chosen: jax.Array, of_across: jax.Array, half: int) -> jax.Array:
            """Returns the terms of both blocks, [half, ...]. high × low adds to this `half`."""
            zeros = jnp.zeros_like(of_chosen)
            halves = [choose(of_chosen, zeros), choose(zeros, of_chosen)]
            halves[half] += of_across
            return jnp.stack(halves)

        return _Gradients(
            query=sums.query + both_halves(chosen.query, across.query, HIGH),
            key=d_key + both_halves(chosen.key, across.key, LOW),
            value=d_value + both_halves(chosen.value, across.value, LOW),
        )

    sums = _gradients_of_step_zero(low, high, key, value, earliest)
    sums = _run_ring(step, sums, _KeyValue(key, value))
    # One more step returns the sums to the device of their keys and values.
    d_key, d_value = _send_next((sums.key.astype(key.dtype), sums.value.astype(value.dtype)))
    return sums.query.astype(query.dtype), d_key, d_value, None


def _gradients_of_step_zero(
    low: Rows, high: Rows, key: jax.Array, value: jax.Array, earliest: Earliest
) -> _Gradients:
    """Returns the gradients [half, ...] from the three blocks with a device's own keys."""
    first = _first_keys(earliest, 0)
    halves = zip((low, high), key, value, (first.low, first.high), strict=True)
    of_low, of_high = (_gradients(*half, causal=True) for half in halves)
    across = _gradients(high, key[LOW], value[LOW], first.across)
    return _Gradients(
        query=jnp.stack([of_low.query, of_high.query + across.query]),
        key=jnp.stack([of_low.key + across.key, of_high.key]),
        value=jnp.stack([of_low.value + across.value, of_high.value]),
    )


_ring.defvjp(_ring_forward, _ring_backward)


# The ring -------------------------------------------------------------------------------------


def _run_ring[State](
    step: Callable[[State, _KeyValue, jax.Array], State], state: State, sent: _KeyValue
) -> State:
    """Computes `state = step(state, received, s)` for s = 1 .. C-1.

    `received` is the part of `sent` from the device s places before this one. It is sent on while
    the current step computes.
    """
    parts = sent.key.shape[1]
    if parts == 1:
        return state

    def body(carry: tuple[State, _KeyValue], s: jax.Array) -> tuple[tuple[State, _KeyValue], None]:
        state, received = carry
        next_received = _send_next(received)
        return (step(state, received, s), next_received), None

    sent, steps = _with_counter(sent, jnp.arange(1, parts - 1))
    (state, received), _ = jax.lax.scan(body, (state, _send_next(sent)), steps)
    # The last step is outside of the loop, because it sends nothing on.
    return step(state, received, jnp.int32(parts - 1))


def _with_counter(inputs: Tree, counter: jax.Array) -> tuple[Tree, jax.Array]:
    """Returns the `inputs` of a loop, and its `counter`, which now depends on them.

    Masks follow from the counter, and are equal in all layers. Without this dependence, JAX
    computes those of all iterations before the loop over layers, in quadratic memory.
    """
    return jax.lax.optimization_barrier((inputs, counter))


def _send_next(tree: Tree) -> Tree:
    """Sends all arrays to the next device of the ring."""
    return jax.tree.map(lambda x: _constrain(jnp.roll(x, 1, axis=1)), tree)


def _chooser(query: jax.Array, s: jax.Array) -> Callable[[jax.Array, jax.Array], jax.Array]:
    """Returns a function that selects between two arrays [context, ...] at step s.

    It selects the first array on devices i > j, and the second on devices i < j.
    """
    is_later = jnp.arange(query.shape[1]) >= s  # i > j: then j = i - s is not negative

    def choose(first: jax.Array, second: jax.Array) -> jax.Array:
        return jnp.where(is_later.reshape(-1, *(1,) * (first.ndim - 1)), first, second)

    return choose


def _first_keys(earliest: Earliest, s: int | jax.Array) -> _FirstKeys:
    """Returns the `earliest` positions relative to the chunks of keys that arrive at step s."""
    if earliest is None:
        return _FirstKeys(None, None, None)
    parts = earliest.shape[1]
    chunk_size = earliest.shape[-2]
    sender = ((jnp.arange(parts) - s) % parts).reshape(-1, 1, 1, 1, 1, 1)
    low_start = sender * chunk_size
    high_start = (2 * parts - 1 - sender) * chunk_size
    return _FirstKeys(
        low=earliest[LOW] - low_start,
        high=earliest[HIGH] - high_start,
        across=earliest[HIGH] - low_start,
    )


def _constrain(x: jax.Array) -> jax.Array:
    """Returns `x` [half, context, ...] split over `context`. XLA may split other dimensions."""
    mesh = jax.sharding.get_abstract_mesh()
    if mesh.empty or "context" not in mesh.shape or mesh.shape["context"] == 1:
        return x
    free = P.UNCONSTRAINED
    return jax.lax.with_sharding_constraint(x, P(None, "context", *(free,) * (x.ndim - 2)))


# Blocks of the attention matrix ---------------------------------------------------------------


def _attend(
    query: jax.Array, key: jax.Array, value: jax.Array, first: Earliest, causal: bool = False
) -> Part:
    """Returns the attention of one block: one chunk of queries to one chunk of keys."""

    def of_rows(_: None, block: tuple[tuple[jax.Array, Earliest], jax.Array]) -> tuple[None, Part]:
        (query, first), start = block
        scores = _scores(query, key, first, start if causal else None)
        highest = jnp.max(scores, axis=-1, keepdims=True)
        weights = jnp.exp(scores - highest)
        total = jnp.sum(weights, axis=-1, keepdims=True)
        out = _matmul("...grk,...kd->...grd", weights.astype(value.dtype), value) / total
        return None, Part(out, highest + jnp.log(total))

    _, parts = jax.lax.scan(of_rows, None, _blocks((query, first)))
    return jax.tree.map(_join_blocks, parts)


def _merge(first: Part, second: Part) -> Part:
    """Returns the attention of the same rows to the keys of both parts."""
    log_normalizer = jnp.logaddexp(first.log_normalizer, second.log_normalizer)
    first_share = jnp.exp(first.log_normalizer - log_normalizer)
    second_share = jnp.exp(second.log_normalizer - log_normalizer)
    return Part(first_share * first.out + second_share * second.out, log_normalizer)


def _gradients(
    rows: Rows, key: jax.Array, value: jax.Array, first: Earliest, causal: bool = False
) -> _Gradients:
    """Returns the contributions of a block to the gradients of queries, keys and values."""
    scale = 1 / math.sqrt(key.shape[-1])

    def add_block(
        sums: _KeyValue, block: tuple[tuple[Rows, Earliest], jax.Array]
    ) -> tuple[_KeyValue, jax.Array]:
        (rows, first), start = block
        query, gradient, log_normalizer, inner = rows
        weights = jnp.exp(_scores(query, key, first, start if causal else None) - log_normalizer)
        d_weights = _matmul("...grd,...kd->...grk", gradient, value)
        d_scores = (weights * (d_weights - inner) * scale).astype(query.dtype)
        d_key = _matmul("...grk,...grd->...kd", d_scores, query)
        d_value = _matmul("...grk,...grd->...kd", weights.astype(gradient.dtype), gradient)
        d_query = _matmul("...grk,...kd->...grd", d_scores, key)
        return _KeyValue(sums.key + d_key, sums.value + d_value), d_query

    zeros = _KeyValue(jnp.zeros_like(key, jnp.float32), jnp.zeros_like(value, jnp.float32))
    (d_key, d_value), d_query = jax.lax.scan(add_block, zeros, _blocks((rows, first)))
    return _Gradients(_join_blocks(d_query), d_key, d_value)


def _scores(
    query: jax.Array, key: jax.Array, first: Earliest, start: jax.Array | None
) -> jax.Array:
    """Returns the scores [..., group, rows, keys]. A row sees the keys from its `first` one on.

    With a `start`, rows and keys belong to the same chunk, and `start` is the position of the first
    row in it. Later keys are masked then.
    """
    scores = _matmul("...grd,...kd->...grk", query, key) / math.sqrt(key.shape[-1])
    if first is not None:
        scores = jnp.where(jnp.arange(key.shape[-2]) >= first, scores, HIDDEN)
    if start is None:
        return scores
    positions = start + jnp.arange(query.shape[-2])
    return jnp.where(positions[:, None] >= jnp.arange(key.shape[-2]), scores, -jnp.inf)


def _matmul(dimensions: str, left: jax.Array, right: jax.Array) -> jax.Array:
    return jnp.einsum(dimensions, left, right, preferred_element_type=jnp.float32)


def _blocks(tree: Tree) -> tuple[Tree, jax.Array]:
    """Reshapes [..., rows, features] to [blocks, ..., BLOCK, features].

    Also returns the first row of each block. If `BLOCK` does not divide the rows, there is only one
    block.
    """
    rows = jax.tree.leaves(tree)[0].shape[-2]
    size = BLOCK if rows % BLOCK == 0 else rows

    def split(x: jax.Array) -> jax.Array:
        return jnp.moveaxis(x.reshape(*x.shape[:-2], -1, size, x.shape[-1]), -3, 0)

    return _with_counter(jax.tree.map(split, tree), jnp.arange(0, rows, size))


def _join_blocks(blocks: jax.Array) -> jax.Array:
    """Reshapes [blocks, ..., rows, features] to [..., blocks · rows, features]."""
    x = jnp.moveaxis(blocks, 0, -3)
    return x.reshape(*x.shape[:-3], -1, x.shape[-1])
