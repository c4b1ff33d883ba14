"""Attention on a mesh: on each device by itself, after an all-to-all, or as ring attention.

In local attention, each device computes its own examples and heads. cuDNN's attention brings its
own rule for XLA's partitioner. That rule fails inside a `shard_map` over some of the mesh's axes,
which microbatches, pipelines and replicas use. A `shard_map` over all other axes needs no rule.
Kernels from Pallas have no rule at all.

If `context` splits the sequence over n devices, an all-to-all gives each of them all tokens of 1/n
of the heads, and another one returns the result. A device sends (n-1)/n of its queries, keys,
values and results, and as much for their gradients.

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
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax.sharding import PartitionSpec as P

from research.parallel.layout import constrain, num_parts, partition_spec

AXES = ("batch", "sequence", "heads", None)


def attend_locally(
    attend: Callable[..., jax.Array],
    query: jax.Array,
    key: jax.Array,
    value: jax.Array,
    *mask_inputs: jax.Array | None,
    bias: jax.Array | None = None,
) -> jax.Array:
    """Returns `attend(query, key, value, *mask_inputs)`, with a device's part of the arrays.

    The arrays are [batch, sequence, heads, head_dim]. `mask_inputs` are scalars or [batch or 1,
    ...]. `attend` gets its heads of a `bias` [1, heads, queries, keys] after them.
    """
    mesh = jax.sharding.get_abstract_mesh()
    biases = () if bias is None else (bias.astype(jnp.float32),)  # devices add up its gradient
    axes = {*mesh.axis_names} - {*mesh.manual_axes}
    if not axes or mesh.size == 1:
        return attend(query, key, value, *mask_inputs, *biases)
    spec = partition_spec(AXES, query.shape, mesh, strict=False)
    mask_specs = jax.tree.map(
        lambda f: jax.P(spec[0]) if f.ndim and len(f) > 1 else jax.P(), mask_inputs
    )
    key, value = (heads_for_all_devices(x) if spec[2] else x for x in (key, value))
    return jax.shard_map(
        attend,
        in_specs=(spec, spec, spec, *mask_specs, *(jax.P(None, spec[2]) for _ in biases)),
        out_specs=spec,
        axis_names=axes,
        check_vma=False,
    )(query, key, value, *mask_inputs, *biases)


def attend_by_heads(attend: Callable[..., jax.Array], *arguments: Any) -> jax.Array:
    """Returns `attend_locally` for a split sequence. `attend` gets all tokens of some heads."""
    parts = num_parts("sequence")

    def whole(x: jax.Array) -> jax.Array:
        x = jnp.repeat(x, math.lcm(x.shape[2], parts) // x.shape[2], axis=2)
        return jax.lax.all_to_all(x, "context", split_axis=2, concat_axis=1, tiled=True)

    def local(*arguments: Any) -> jax.Array:
        attended = attend(*map(whole, arguments[:3]), *arguments[3:])
        return jax.lax.all_to_all(attended, "context", split_axis=1, concat_axis=2, tiled=True)

    return attend_locally(local, *arguments)


def heads_for_all_devices(x: jax.Array) -> jax.Array:
    """Returns keys or values with copies of their heads, if there are fewer heads than devices."""
    copies = math.lcm(x.shape[2], num_parts("heads")) // x.shape[2]
    return x if copies == 1 else constrain(jnp.repeat(x, copies, axis=2), *AXES)


LOW, HIGH = 0, 1
BLOCK = 256
"""Rows of scores that are in memory at once, per head."""
HIDDEN = -1e30
"""Score of a hidden key. It is finite, because a block may hide all keys from a row."""

Earliest = jax.Array | None

# Queries have the shape [half, context, batch, key_value_heads, group, rows, features], keys and
# values [half, context, batch, key_value_heads, rows, features]. A group of query heads shares one
# head of keys and values.


def zigzag(length: int, parts: int) -> np.ndarray:
    """Returns the positions of a sequence in zig-zag order, int32 [length].

    Consecutive parts of the result belong to consecutive devices. `2 · parts` must divide `length`.
    """
    first = np.arange(parts)
    chunks = np.stack([first, 2 * parts - 1 - first], axis=1).reshape(-1)
    size = length // (2 * parts)
    return (chunks[:, None] * size + np.arange(size)).reshape(-1).astype(np.int32)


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


@jax.custom_vjp
def _ring(query: jax.Array, key: jax.Array, value: jax.Array, earliest: Earliest) -> jax.Array:
    return _ring_forward(query, key, value, earliest)[0]


def _ring_forward(
    query: jax.Array, key: jax.Array, value: jax.Array, earliest: Earliest
) -> tuple[jax.Array, Any]:
    *own, across = _first_keys(earliest, 0)
    low, high = (_attend(*half, causal=True) for half in zip(query, key, value, own, strict=True))
    high = _merge(high, _attend(query[HIGH], key[LOW], value[LOW], across))

    def step(state: tuple[Part, Part], received: Any, s: jax.Array) -> tuple[Part, Part]:
        low, high = state
        key, value = received
        *equal, across = _first_keys(earliest, s)
        high = _merge(high, _attend(query[HIGH], key[LOW], value[LOW], across))
        choose = _chooser(query, s)
        block = _attend(choose(*query), choose(*key), choose(*value), jax.tree.map(choose, *equal))
        merged = _merge(jax.tree.map(choose, low, high), block)
        return jax.tree.map(choose, merged, low), jax.tree.map(choose, high, merged)

    low, high = _run_ring(step, (low, high), (key, value))
    out, log_normalizer = map(jnp.stack, zip(low, high, strict=True))
    out = out.astype(query.dtype)
    return out, (query, key, value, earliest, out, log_normalizer)


def _ring_backward(saved: Any, gradient: jax.Array) -> tuple[Any, ...]:
    query, key, value, earliest, out, log_normalizer = saved
    inner = jnp.sum(gradient.astype(jnp.float32) * out, axis=-1, keepdims=True)
    rows = Rows(query, gradient, log_normalizer, inner)
    low, high = (Rows(*half) for half in zip(*rows, strict=True))

    *own, across = _first_keys(earliest, 0)
    of_low, of_high = (
        _gradients(*half, causal=True) for half in zip((low, high), key, value, own, strict=True)
    )
    first = _gradients(high, key[LOW], value[LOW], across)
    d_query = jnp.stack([of_low[0], of_high[0] + first[0]])
    d_key = jnp.stack([of_low[1] + first[1], of_high[1]])
    d_value = jnp.stack([of_low[2] + first[2], of_high[2]])

    def step(state: Any, received: Any, s: jax.Array) -> Any:
        d_query, d_key_and_value = state
        d_key, d_value = _send_next(d_key_and_value)  # to the device that now has key and value
        key, value = received
        choose = _chooser(query, s)
        *equal, across = _first_keys(earliest, s)
        first = _gradients(high, key[LOW], value[LOW], across)
        chosen = Rows(*(choose(*halves) for halves in rows))
        second = _gradients(chosen, choose(*key), choose(*value), jax.tree.map(choose, *equal))

        def add(sums: jax.Array, first: jax.Array, half: int, second: jax.Array) -> jax.Array:
            zeros = jnp.zeros_like(second)
            halves = [choose(second, zeros), choose(zeros, second)]
            halves[half] += first
            return sums + jnp.stack(halves)

        d_query = add(d_query, first[0], HIGH, second[0])
        d_key = add(d_key, first[1], LOW, second[1])
        d_value = add(d_value, first[2], LOW, second[2])
        return d_query, (d_key, d_value)

    d_query, (d_key, d_value) = _run_ring(step, (d_query, (d_key, d_value)), (key, value))
    d_key, d_value = _send_next((d_key.astype(key.dtype), d_value.astype(value.dtype)))
    return d_query.astype(query.dtype), d_key, d_value, None


_ring.defvjp(_ring_forward, _ring_backward)


# The ring -------------------------------------------------------------------------------------


def _run_ring(step: Callable[[Any, Any, jax.Array], Any], state: Any, sent: Any) -> Any:
    """Computes `state = step(state, received, s)` for s = 1 .. C-1.

    `received` is the part of `sent` from the device s places before this one. It is sent on while
    the current step computes.
    """
    parts = jax.tree.leaves(sent)[0].shape[1]
    if parts == 1:
        return state

    def body(carry: tuple[Any, Any], s: jax.Array) -> tuple[tuple[Any, Any], None]:
        state, received = carry
        next_received = _send_next(received)
        return (step(state, received, s), next_received), None

    sent, steps = _with_counter(sent, jnp.arange(1, parts - 1))
    (state, received), _ = jax.lax.scan(body, (state, _send_next(sent)), steps)
    return step(state, received, jnp.int32(parts - 1))


def _with_counter(inputs: Any, counter: jax.Array) -> tuple[Any, jax.Array]:
    """Returns the `inputs` of a loop, and its `counter`, which now depends on them.

    Masks follow from the counter, and are equal in all layers. Without this dependence, JAX
    computes those of all iterations before the loop over layers, in quadratic memory.
    """
    return jax.lax.optimization_barrier((inputs, counter))


def _send_next(tree: Any) -> Any:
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


def _first_keys(earliest: Earliest, s: int | jax.Array) -> tuple[Earliest, Earliest, Earliest]:
    """Returns the first key that each row sees at step s, counted from the start of the keys'
    chunk, for the blocks low × low, high × high and high × low."""
    if earliest is None:
        return None, None, None
    parts, size = earliest.shape[1], earliest.shape[-2]
    sender = ((jnp.arange(parts) - s) % parts).reshape(-1, 1, 1, 1, 1, 1)
    low, high = sender * size, (2 * parts - 1 - sender) * size
    return earliest[LOW] - low, earliest[HIGH] - high, earliest[HIGH] - low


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

    def rows(_: None, block: tuple[Any, jax.Array]) -> tuple[None, Part]:
        (query, first), start = block
        scores = _scores(query, key, first, start if causal else None)
        highest = jnp.max(scores, axis=-1, keepdims=True)
        weights = jnp.exp(scores - highest)
        total = jnp.sum(weights, axis=-1, keepdims=True)
        out = _matmul("...grk,...kd->...grd", weights.astype(value.dtype), value) / total
        return None, Part(out, highest + jnp.log(total))

    _, parts = jax.lax.scan(rows, None, _blocks((query, first)))
    return jax.tree.map(_join_blocks, parts)


def _merge(first: Part, second: Part) -> Part:
    """Returns the attention of the same rows to the keys of both parts."""
    log_normalizer = jnp.logaddexp(first.log_normalizer, second.log_normalizer)
    shares = [jnp.exp(part.log_normalizer - log_normalizer) for part in (first, second)]
    return Part(shares[0] * first.out + shares[1] * second.out, log_normalizer)


def _gradients(
    rows: Rows, key: jax.Array, value: jax.Array, first: Earliest, causal: bool = False
) -> tuple[jax.Array, jax.Array, jax.Array]:
    """Returns the contributions of a block to the gradients of queries, keys and values."""
    scale = 1 / math.sqrt(key.shape[-1])

    def add_block(sums: Any, block: tuple[Any, jax.Array]) -> tuple[Any, jax.Array]:
        ((query, gradient, log_normalizer, inner), first), start = block
        weights = jnp.exp(_scores(query, key, first, start if causal else None) - log_normalizer)
        d_weights = _matmul("...grd,...kd->...grk", gradient, value)
        d_scores = (weights * (d_weights - inner) * scale).astype(query.dtype)
        d_key = _matmul("...grk,...grd->...kd", d_scores, query)
        d_value = _matmul("...grk,...grd->...kd", weights.astype(gradient.dtype), gradient)
        d_query = _matmul("...grk,...kd->...grd", d_scores, key)
        return (sums[0] + d_key, sums[1] + d_value), d_query

    zeros = jnp.zeros_like(key, jnp.float32), jnp.zeros_like(value, jnp.float32)
    (d_key, d_value), d_query = jax.lax.scan(add_block, zeros, _blocks((rows, first)))
    return _join_blocks(d_query), d_key, d_value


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


def _blocks(tree: Any) -> tuple[Any, jax.Array]:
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
