"""Divides an attention over the devices along `context`, for any number of heads and tokens.

    devices = groups of heads × groups of queries

Between layers, each device has some tokens of all heads. The devices of a group exchange their
tokens for heads (Jacobs et al. 2023, *DeepSpeed Ulysses*, arXiv:2309.14509). With one group of
queries, a device then has whole sequences. With several, it still needs the keys of other groups:

    no band        It gathers all keys and values of its heads.
    causal         It gathers them too. Late queries see more keys, so half of a group's devices
                   are from the start of the sequence, and half from its end (Grattafiori et al.
                   2024, *The Llama 3 herd of models*, arXiv:2407.21783, section 3.3.2).
    a window       It receives only the keys that the window reaches from earlier devices.

For 28 heads with 4 heads of keys on 8 devices, `divide` compares 8 × 1, for which zeros pad the
heads to 32, with 4 × 2 and 2 × 4. Zeros also pad a length that the devices do not divide.
No real query sees these tokens: they are sliced off, or come after it in a causal band.
"""

import math
from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from research.hosts.system.hardware import Hardware, calibrated, hardware_like
from research.parallel.kernels.attention_inputs import (
    Band,
    Gathered,
    Operands,
    Terms,
    zigzag_chunks,
)
from research.parallel.kernels.attention_trials import Call
from research.parallel.kernels.sharded_attention import attend_locally, padded
from research.parallel.spmd.layout import num_parts
from research.parallel.spmd.mesh import platform

AXIS = "context"
TILE = 128
"""Tokens in a tile of the fused kernels. Their chunks and borders have whole tiles."""
BYTES = 2
"""Size of a number in the estimate of a division's time."""

Attend = Callable[[Operands, Terms, Gathered | None], jax.Array]
"""`attend(operands, terms, gathered)` is a kernel on one device. Causal queries and keys
belong to the same tokens."""


class Heads(NamedTuple):
    """The heads of the devices along `context` together, after copies and padding."""

    copies: int
    """Number of copies of each head of keys. They divide its heads of queries."""
    key_heads: int
    per_key: int
    """Number of heads of queries for each of the `key_heads`."""

    @classmethod
    def fewest(cls, heads: int, key_heads: int, groups: int) -> "Heads":
        """Returns the fewest heads of queries, and then of keys, that these `groups` divide."""
        per_key = heads // key_heads
        options = (
            cls(copies, _rounded_up(key_heads * copies, groups), math.ceil(per_key / copies))
            for copies in range(1, per_key + 1)
        )
        return min(options, key=lambda each: (each.query_heads, each.key_heads))

    @property
    def query_heads(self) -> int:
        return self.key_heads * self.per_key

    def of_keys(self, x: jax.Array) -> jax.Array:
        """Returns keys or values [batch, tokens, heads, features] with these heads."""
        return padded(jnp.repeat(x, self.copies, axis=2), 2, self.key_heads)

    def of_queries(self, x: jax.Array, key_heads: int) -> jax.Array:
        """Returns queries with these heads, if the model has so many `key_heads`."""
        batch, tokens, heads, width = x.shape
        if heads == self.query_heads:
            return x
        x = padded(x.reshape(batch, tokens, key_heads, -1, width), 3, self.copies * self.per_key)
        return padded(x.reshape(batch, tokens, -1, width), 2, self.query_heads)

    def of_model(self, x: jax.Array, heads: int, key_heads: int) -> jax.Array:
        """Returns an output without the heads that `of_queries` has added."""
        if heads == self.query_heads:
            return x
        batch, tokens, _, width = x.shape
        x = x[:, :, : key_heads * self.copies * self.per_key]
        x = x.reshape(batch, tokens, key_heads, -1, width)[:, :, :, : heads // key_heads]
        return x.reshape(batch, tokens, heads, width)


@dataclass(frozen=True)
class Division:
    """How the devices along `context` divide an attention."""

    call: Call
    band: Band
    head_groups: int
    query_groups: int
    is_fused: bool
    """Whether the kernel has tiles, and skips the scores outside of the band."""
    tensor: int = 1
    """Number of devices along `tensor`. The mesh inside of a `shard_map` no longer shows it."""

    @property
    def devices(self) -> int:
        return self.head_groups * self.query_groups

    @property
    def model_heads(self) -> tuple[int, int]:
        """The model's heads of queries and of keys that `tensor` leaves to a device."""
        tensor = 1 if self.call.heads % self.tensor else self.tensor
        return self.call.heads // tensor, math.lcm(self.call.key_heads, tensor) // tensor

    @property
    def heads(self) -> Heads:
        return Heads.fewest(*self.model_heads, self.head_groups)

    def by_heads(self) -> "Division":
        """Returns the division in which each device has whole sequences."""
        return replace(self, head_groups=self.devices, query_groups=1)

    @property
    def is_padded(self) -> bool:
        """Whether it adds heads or tokens of zeros."""
        lengths = self.call.queries, self.call.keys
        adds_tokens = any(self.padded_length(length) > length for length in lengths)
        return adds_tokens or self.heads.query_heads > self.model_heads[0]

    @property
    def is_balanced(self) -> bool:
        """Whether each device attends with an early and a late chunk of queries."""
        return self.query_groups > 1 and self.band == Band(is_causal=True)

    @property
    def grid(self) -> np.ndarray:
        """The numbers of the devices along `context`, [groups of queries, groups of heads]."""
        devices = np.arange(self.devices)
        if self.is_balanced:
            devices = devices.reshape(2 * self.query_groups, -1)[zigzag_chunks(self.query_groups)]
        return devices.reshape(self.query_groups, self.head_groups)

    def place(self) -> tuple[jax.Array, jax.Array]:
        """Returns the group of queries and the group of heads of the device that calls it."""
        entries = jnp.asarray(np.argsort(self.grid.ravel()), jnp.int32)
        return divmod(entries[jax.lax.axis_index(AXIS)], self.head_groups)

    def padded_length(self, length: int) -> int:
        """Returns the number of tokens that the devices divide, for a sequence of this `length`."""
        chunks = 2 * self.query_groups * self._tile if self.is_balanced else 1
        return _rounded_up(length, math.lcm(self.devices, chunks))

    @property
    def own_queries(self) -> int:
        """The number of tokens in a group of queries."""
        return self.padded_length(self.call.queries) // self.query_groups

    @property
    def border(self) -> int:
        """The number of keys that a window takes from earlier groups of queries."""
        if self.band.window is None:
            return 0
        reached = _rounded_up(self.band.window - 1, self._tile)
        return min(reached, (self.query_groups - 1) * self.own_queries)

    @property
    def _tile(self) -> int:
        return TILE if self.is_fused else 1

    def on_device(self) -> Call:
        """Returns the call of the kernel. Like any `Call`, it counts the heads along `tensor`."""
        call = self.call._replace(
            heads=self.heads.query_heads // self.head_groups * self.tensor,
            key_heads=self.heads.key_heads // self.head_groups * self.tensor,
        )
        if self.query_groups == 1:
            return call
        if self.is_balanced:
            return call._replace(queries=self.own_queries, keys=self.own_queries, has_chunks=True)
        size = self.border + self.own_queries
        return call._replace(queries=size, keys=size if self.band.is_causal else call.keys)

    def describe(self) -> str:
        """Returns the words of a note."""
        text = f"by {self.head_groups} groups of heads and {self.query_groups} of queries"
        if self.query_groups == 1 or self.head_groups == 1:
            text = "by heads" if self.query_groups == 1 else "by queries"
        heads, _ = self.model_heads
        added = self.heads.query_heads - heads
        return f"{text} over `context`" + (f", with {added} more of zeros" if added else "")


# The choice ---------------------------------------------------------------------------------------


def divide(call: Call, band: Band, is_fused: bool) -> Division | None:
    """Returns the division with the least estimated time, or None if `context` splits nothing."""
    devices = num_parts("sequence")
    if devices == 1:
        return None
    device = jax.sharding.get_abstract_mesh().abstract_device
    hardware = hardware_like(platform(), device.device_kind if device else "")
    divisions = [
        Division(call, band, head_groups, devices // head_groups, is_fused, num_parts("heads"))
        for head_groups in range(devices, 0, -1)
        if devices % head_groups == 0
    ]
    by_heads = divisions[0]
    # A border travels by a collective-permute, with which a pipeline cannot skip idle passes.
    has_stages = jax.sharding.get_abstract_mesh().shape.get("stage", 1) > 1
    if band.window and has_stages and not by_heads.is_padded:
        return by_heads
    # A balanced group takes equally many devices from both ends of the sequence.
    possible = (each for each in divisions if not (each.is_balanced and each.head_groups % 2))
    return min(possible, key=partial(_seconds, hardware))


def _seconds(hardware: Hardware, division: Division) -> float:
    """Returns the time that a device needs for the forward pass of one example."""
    rates = calibrated(hardware)
    call = division.call
    features = call.width + call.width_of_values  # of q and the output, or of k and v
    heads = division.heads.query_heads / division.head_groups
    key_heads = division.heads.key_heads / division.head_groups
    own_keys = division.padded_length(call.keys) / division.query_groups
    query_bytes = BYTES * features * heads * division.own_queries
    key_bytes = BYTES * features * key_heads * own_keys
    scores = _computed_scores(division)
    computing = 2 * features * heads * scores / rates.attention

    moved = 0.0
    if call.has_mask:  # each device writes its part as booleans and as a bias
        moved += (1 + BYTES) * scores
    if division.is_balanced:  # each pair of chunks copies its operands, and adds to sums in float32
        moved += 2 * (division.query_groups - 1) * (2 * query_bytes + key_bytes)

    exchanged = (query_bytes + key_bytes) * (1 - 1 / division.head_groups)
    sending = exchanged / _rate_between(hardware, division.grid[0], to_all=True)
    parts = division.border / own_keys if division.band.window else division.query_groups - 1
    sending += parts * key_bytes / _rate_between(hardware, division.grid[:, 0], to_all=False)
    return computing + moved / rates.memory + sending / rates.network


def _rate_between(hardware: Hardware, devices: np.ndarray, to_all: bool) -> float:
    """Returns the bytes per second that each of some `devices` along `context` sends."""
    hosts = devices * num_parts("heads") // hardware.devices_per_host  # `tensor` is the minor axis
    return hardware.across_hosts(len(devices), int((hosts == hosts[0]).sum()), to_all)


def _computed_scores(division: Division) -> float:
    """Returns the number of scores that a device computes for each of its heads."""
    if division.is_balanced:
        scores = division.own_queries**2 * division.query_groups
        return scores / 2 if division.is_fused else scores
    call = division.on_device()
    if not (division.band.is_causal and division.is_fused):
        return call.queries * call.keys
    reach = min(division.band.window or call.keys, call.keys)
    return reach * (call.queries - reach / 2)


# The program --------------------------------------------------------------------------------------


def attend_divided(
    division: Division, attend: Attend, operands: Operands, terms: Terms
) -> jax.Array:
    """Returns the attention of `operands` whose tokens `context` splits. It takes no bias."""
    assert terms.bias is None
    arrays = [padded(x, 1, division.padded_length(x.shape[1])) for x in operands]
    on_device = partial(_on_device, division, attend)
    attended = attend_locally(
        on_device, *arrays, terms._replace(sinks=None), of_heads=[terms.sinks]
    )
    return attended[:, : division.call.queries]


def _on_device(
    division: Division,
    attend: Attend,
    query: jax.Array,
    key: jax.Array,
    value: jax.Array,
    terms: Terms,
    sinks: jax.Array | None,
) -> jax.Array:
    heads = division.heads
    model_heads, key_heads = query.shape[2], key.shape[2]
    if sinks is not None:
        sinks = heads.of_queries(sinks[:, None, :, None], key_heads)
        _, head_group = division.place()
        terms = terms._replace(sinks=sinks.reshape(division.head_groups, 1, -1)[head_group])

    # [batch, tokens / devices, heads, ...] -> [batch, tokens / query groups, heads / groups, ...]
    arrays = heads.of_queries(query, key_heads), heads.of_keys(key), heads.of_keys(value)
    operands = Operands(*(_exchanged(division, x, split=2, joined=1) for x in arrays))
    if division.query_groups == 1:
        attend_to_keys = _with_whole_sequences
    elif division.is_balanced:
        attend_to_keys = _with_balanced_chunks
    elif division.band.window:
        attend_to_keys = _with_border
    else:
        attend_to_keys = _with_all_keys
    attended = attend_to_keys(division, attend, operands, terms)
    attended = _exchanged(division, attended, split=1, joined=2)
    return heads.of_model(attended, model_heads, key_heads)


def _with_whole_sequences(
    division: Division, attend: Attend, operands: Operands, terms: Terms
) -> jax.Array:
    lengths = division.call.queries, division.call.keys, division.call.keys
    real = Operands(*(x[:, :length] for x, length in zip(operands, lengths, strict=True)))
    return padded(attend(real, terms, None), 1, division.own_queries)


def _with_all_keys(
    division: Division, attend: Attend, operands: Operands, terms: Terms
) -> jax.Array:
    key, value = (x[:, : division.call.keys] for x in _gathered(division, operands))
    group, _ = division.place()
    rows = group * division.own_queries + jnp.arange(division.own_queries)
    return attend(Operands(operands.query, key, value), terms.at(rows, None), None)


def _with_balanced_chunks(
    division: Division, attend: Attend, operands: Operands, terms: Terms
) -> jax.Array:
    group, _ = division.place()
    key, value = _gathered(division, operands)
    gathered, own_terms = Gathered.of(key, value, terms, group, division.query_groups)
    return attend(operands, own_terms, gathered)


def _with_border(division: Division, attend: Attend, operands: Operands, terms: Terms) -> jax.Array:
    """A kernel's band begins at the first query and the first key. So the keys of the border get
    queries of zeros. The first groups have no whole border, and their tokens move to the front."""
    query, key, value = operands
    border = division.border
    own = division.own_queries
    size = border + own
    group, _ = division.place()
    first = group * own
    received = jnp.minimum(first, border)

    def with_border(x: jax.Array) -> jax.Array:
        parts = [x]
        for distance in range(1, math.ceil(border / own) + 1):
            count = min(own, border - (distance - 1) * own)
            step = distance * division.head_groups
            pairs = [(device, device + step) for device in range(division.devices - step)]
            parts.insert(0, jax.lax.ppermute(x[:, own - count :], AXIS, pairs))
        joined = padded(jnp.concatenate(parts, axis=1), 1, size + border)
        return jax.lax.dynamic_slice_in_dim(joined, border - received, size, axis=1)

    zeros = jnp.zeros_like(query, shape=(len(query), size, *query.shape[2:]))
    query = jax.lax.dynamic_update_slice_in_dim(zeros, query, received, axis=1)
    positions = first - received + jnp.arange(size)
    terms = terms.at(positions, positions)
    is_unused = (positions < first) | (positions >= division.call.queries)
    if terms.mask is not None:  # a query without any key would get no finite gradient
        terms = terms._replace(mask=terms.mask.showing_all_to(is_unused[None]))
    attended = attend(Operands(query, with_border(key), with_border(value)), terms, None)
    return jax.lax.dynamic_slice_in_dim(attended, received, own, axis=1)


def _exchanged(division: Division, x: jax.Array, split: int, joined: int) -> jax.Array:
    """Returns `x` after an all-to-all between the devices of one group of queries."""
    if division.head_groups == 1:
        return x
    groups = division.grid.tolist() if division.query_groups > 1 else None
    return jax.lax.all_to_all(x, AXIS, split, joined, axis_index_groups=groups, tiled=True)


def _gathered(division: Division, operands: Operands) -> list[jax.Array]:
    """Returns the keys and the values of all devices with the same heads. They travel in one
    message, because XLA lets only one collective of a kind overlap with a kernel."""
    _, key, value = operands
    groups = division.grid.T.tolist() if division.head_groups > 1 else None
    both = jnp.concatenate([key, value], axis=3)
    whole = jax.lax.all_gather(both, AXIS, axis_index_groups=groups, axis=1, tiled=True)
    return jnp.split(whole, [key.shape[3]], axis=3)


def _rounded_up(count: int, multiple: int) -> int:
    return count + -count % multiple
