"""Compression by fewer bits per number (bfloat16, int8, signs, QSGD), and the compressed mean.

Bytes of a part x of d float32 numbers (uncompressed: 4·d), and the decoded values:

    bfloat16   2·d         x rounded to 8 bits of mantissa
    int8         d + 4     s·round(x / s), s = max|x| / 127
    low-bit  b·d/8 + 8     m + s·round((x - m) / s), m = min x, s = (max x - m) / (2^b - 1)
    sign       d/8 + 4     s·sgn(x), s = ‖x‖₁ / d: EF-signSGD (Karimireddy et al. 2019,
                           arXiv:1901.09847, Alg. 2), in two steps as in 1-bit Adam
                           (arXiv:2102.02888)
    qsgd         d + 4     QSGD (Alistarh et al. 2017, arXiv:1610.02132, §3.1): ξ·‖x‖₂/L·sgn(x),
                           ξ = ⌊L·|x|/‖x‖₂⌋ or one more, at random, with mean L·|x|/‖x‖₂

`qsgd` needs no error feedback, because its expected value is x. The paper encodes levels with Elias
coding. Here a level and its sign are one byte, L = 127.

Checked against both steps with error feedback in NumPy, with zero gradients and a replica that
fails. `qsgd` is checked against the paper's levels and their probabilities. Other code:
epfml/error-feedback-SGD (run, for `sign` with one replica), microsoft/DeepSpeed's `comm/nccl.py`,
and QSGD in epfml/ChocoSGD (read). Departures: each of the n parts of an array has one scale, and
sgn(0) is 1. `sign` averages an array exactly unless its parts have a dimension that 8 divides. QSGD
has no smaller buckets, so its variance grows with the size of a part. DeepSpeed's 1-bit Adam has
the scale ‖x‖₂/√d. `low-bit` needs the same dimension as `sign`.

**The compressed mean** (`two_shot`) has two steps, an all-to-all and an all-gather, each with error
feedback. Tang et al. 2021, *1-bit Adam: Communication Efficient Large-Scale Training with Adam's
Convergence Speed*, arXiv:2102.02888, Alg. 1 and fig. 3; error feedback: Seide et al. 2014,
Karimireddy et al. 2019, arXiv:1901.09847. Replica r of n computes the r-th part of the mean. It
keeps two errors of the compression C: e_r for its own array, and d_r for its part of the mean.

    c_r = x_r + e_r          e_r ← c_r - C(c_r)        part j of C(c_r) goes to replica j
    m_j = mean_r C(c_r)_j + d_j      d_j ← m_j - C(m_j)        C(m_j) goes to all replicas

The result is [C(m_1),..., C(m_n)]. If C(x) has B bytes, a replica sends 2·(n-1)/n·B, as in an
all-reduce. A single all-gather of C(x_r) would send (n-1)·B. Arrays that cannot be split into n
equal parts (a few biases) are averaged exactly. Each collective has barriers before and after it.
Without them, XLA would decode first and send float32.

**Parts.** An array is split into n equal parts, one per replica, and keeps its sharding on other
mesh axes. Parts are interleaved along a dimension whose size is divisible by n: index i goes to
part i mod n. So every device splits its own shard in the same way, and no element moves to another
device.

Each part can be split again into `lanes`, such as the 8 signs that one byte holds.
"""

import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import partial
from typing import Annotated, Any, ClassVar, NamedTuple

import jax
import jax.numpy as jnp
from jax.sharding import PartitionSpec as P

from research.base import Tree
from research.base.configuration import Range
from research.communication.average import average
from research.communication.collective import (
    Collective,
    Exchange,
    Replicas,
    StepContext,
    leaves_by_name,
)
from research.communication.message import Message, of_leaves, shard_shape
from research.models.parameters import Describe, without_model
from research.parallel.spmd.layout import axes_of_dimension


def divides(shape: tuple[int, ...], parts: int, lanes: int = 1) -> bool:
    """Returns whether an array of this `shape` can be split into `parts` × `lanes` equal pieces."""
    return _find_axes(shape, parts, lanes) is not None


def split(x: jax.Array, parts: int, lanes: int = 1) -> jax.Array:
    """Returns the elements of `x` as [parts, lanes, ...]."""
    part_axis, lane_axis = _split_axes(x.shape, parts, lanes)
    in_parts = _interleave(x, part_axis, parts)  # [parts, ...]
    return jnp.moveaxis(_interleave(in_parts, lane_axis + 1, lanes), 0, 1)


def join(pieces: jax.Array, shape: tuple[int, ...]) -> jax.Array:
    """Inverts `split`: returns the array of this `shape` from [parts, lanes, ...]."""
    parts, lanes = pieces.shape[:2]
    part_axis, lane_axis = _split_axes(shape, parts, lanes)
    return _merge(_merge(jnp.moveaxis(pieces, 1, 0), lane_axis + 1), part_axis)


def spec_of_parts(
    shape: tuple[int, ...], spec: P, sizes: Mapping[str, int], parts: int, lanes: int = 1
) -> P:
    """Returns the sharding of [parts, lanes, ...] for an array sharded by `spec`. `sizes` are those
    of the mesh axes. A dimension that has become too small for its mesh axes is not sharded."""
    part_axis, lane_axis = _split_axes(shape, parts, lanes)
    entries: list[str | tuple[str, ...] | None] = []
    for axis, size in enumerate(shape):
        size //= (parts if axis == part_axis else 1) * (lanes if axis == lane_axis else 1)
        entry = spec[axis] if axis < len(spec) else None
        entries.append(entry if size % _shards(entry, sizes) == 0 else None)
    return P(None, None, *entries)


def elements_of_a_part(
    shape: tuple[int, ...], spec: P, sizes: Mapping[str, int], parts: int, lanes: int = 1
) -> int:
    """Returns the number of elements of one part that a device holds with this sharding."""
    entries = spec_of_parts(shape, spec, sizes, parts, lanes)
    return math.prod(shape) // parts // math.prod(_shards(entry, sizes) for entry in entries)


def _shards(entry: str | tuple[str, ...] | None, sizes: Mapping[str, int]) -> int:
    return math.prod(sizes[name] for name in axes_of_dimension(entry))


def _interleave(x: jax.Array, axis: int, parts: int) -> jax.Array:
    """Returns [parts, ...], where part j has the indexes j, j + parts, ... of `axis`."""
    x = x.reshape(*x.shape[:axis], -1, parts, *x.shape[axis + 1 :])
    return jnp.moveaxis(x, axis + 1, 0)


def _merge(parts: jax.Array, axis: int) -> jax.Array:
    """Inverts `_interleave`."""
    x = jnp.moveaxis(parts, 0, axis + 1)
    return x.reshape(*x.shape[:axis], -1, *x.shape[axis + 2 :])


def _find_axes(shape: tuple[int, ...], parts: int, lanes: int) -> tuple[int, int] | None:
    """Returns the dimension to split into parts, and the one to split into lanes after that.

    Each is the largest dimension that is divisible, and the last one if there are several. Returns
    None if there is none.
    """
    largest = sorted(range(len(shape)), key=lambda axis: (shape[axis], axis), reverse=True)
    for first in largest:
        if shape[first] % parts == 0:
            sizes = [size // parts if axis == first else size for axis, size in enumerate(shape)]
            for second in largest:
                if sizes[second] % lanes == 0:
                    return first, second
    return None


def _split_axes(shape: tuple[int, ...], parts: int, lanes: int) -> tuple[int, int]:
    axes = _find_axes(shape, parts, lanes)
    assert axes is not None, f"{shape} cannot be split into {parts} × {lanes}"
    return axes


Code = tuple[jax.Array, ...]


class Codec(NamedTuple):
    """A compression C of float32 arrays [parts, lanes, ...]. Each part is compressed separately."""

    encode: Callable[[jax.Array, jax.Array], Code]
    """`encode(parts, key)`: the code, a tuple of arrays [parts, ...]."""
    decode: Callable[[Code], jax.Array]
    """`decode(code)`: the decoded parts, float32 [parts, lanes, ...]."""
    contents: Callable[[int], list[tuple[str, int]]]
    """`contents(size)`: type and size of each array in the code of a part with `size` elements."""
    lanes: int = 1
    """Number of elements that are encoded together."""
    feedback: bool = True
    """Whether errors are added to the input of the next step. Unbiased codecs do not need this."""


class Errors(NamedTuple):
    """The compression errors of a replica."""

    own: Tree  # e: error of its own arrays
    part: dict[str, jax.Array]  # d [1, lanes, ...]: error of its part of the mean, by array


def two_shot(codec: Codec, count: int, *, describe: Describe = without_model) -> Collective:
    """Returns the collective that averages over `count` replicas with compression by `codec`."""

    def can_split(name: str, leaf: Any) -> bool:
        return divides(describe(name).own_shape(leaf), count, codec.lanes)

    def zero_part(x: jax.Array) -> jax.Array:
        return jnp.zeros_like(split(x, count, codec.lanes)[:1])

    def init(like: Tree) -> Any:
        if not codec.feedback:
            return ()
        parts = {
            name: describe(name).for_each(zero_part)(x)
            for name, x in leaves_by_name(like)
            if can_split(name, x)
        }
        return Errors(jax.tree.map(jnp.zeros_like, like), parts)

    def apply(tree: Tree, state: Any, context: StepContext) -> tuple[Tree, Any]:
        leaves, structure = jax.tree.flatten(tree)
        names = [name for name, _ in leaves_by_name(tree)]
        own_errors = jax.tree.leaves(state.own) if state else []
        part_errors = dict(state.part) if state else {}
        averages = []
        for number, (name, x) in enumerate(zip(names, leaves, strict=True)):
            parameter, spec = describe(name), context.specs[number] if context.specs else None
            if not can_split(name, x):
                averages.append(average(x, context, spec))
                continue
            error = (own_errors[number], part_errors[name]) if state else None
            own_spec = None if spec is None else P(*spec[parameter.listed :])
            exchange = parameter.for_each(partial(_compressed_mean, codec, context, own_spec), spec)
            result, error = exchange(x, error, parameter.seeds(x, number))
            averages.append(result)
            if error is not None:
                own_errors[number], part_errors[name] = error
        if state:
            state = Errors(jax.tree.unflatten(structure, own_errors), part_errors)
        return jax.tree.unflatten(structure, averages), state

    def messages(shapes: Tree, replicas: Replicas) -> list[Message]:
        devices, per_device = replicas.devices, replicas.per_device
        sent = []
        for name, leaf in leaves_by_name(shapes) if devices > 1 else []:
            if not can_split(name, leaf):
                sent += of_leaves("all-reduce", leaf, devices)
                continue
            # Every replica sends each other replica one part, and then all of them its mean.
            spec, sizes = _sharding(leaf)
            listed = describe(name).listed
            shape, own_spec = tuple(leaf.shape[listed:]), P(*spec[listed:])
            part = elements_of_a_part(shape, own_spec, sizes, count, codec.lanes)
            arrays = math.prod(shard_shape(leaf)[:listed]) * per_device
            for dtype, size in codec.contents(part):
                sent.append(Message("all-to-all", dtype, size * count * arrays, devices))
                sent.append(Message("all-gather", dtype, size * arrays, devices))
        return sent

    return Collective(init, apply, messages)


Error = tuple[jax.Array, jax.Array]
"""The errors e and d of one array."""


def _compressed_mean(
    codec: Codec,
    context: StepContext,
    spec: P | None,
    x: jax.Array,
    error: Error | None,
    number: jax.Array,
) -> tuple[jax.Array, Error | None]:
    """Returns the compressed mean of `x`, and the new errors. `number` seeds its rounding."""
    replicas, alive = context.replicas, context.alive
    count = replicas.count
    key = jax.random.fold_in(context.replica_key, number)
    layout = _layout_of_parts(x, codec, count, spec)
    x = x.astype(jnp.promote_types(x.dtype, jnp.float32))  # a scale in bfloat16 would bias the code
    corrected = x if alive is None else jnp.where(alive, x, 0)
    corrected = corrected if error is None else corrected + error[0]  # c
    (parts,) = layout.barrier((split(corrected, count, codec.lanes),))
    code = layout.barrier(codec.encode(parts, key))
    received = codec.decode(
        layout.barrier(tuple(replicas.all_to_all(a, layout.of(a)) for a in code))
    )
    (part,) = layout.barrier((_mean(received, context),))  # [1, lanes, ...]
    part = part if error is None else part + error[1]  # m
    part_code = layout.barrier(codec.encode(part, jax.random.fold_in(key, count)))
    codes = layout.barrier(
        tuple(replicas.gather(a[0], _without_first_axis(layout.of(a))) for a in part_code)
    )
    result = join(codec.decode(codes), x.shape)
    if error is None:
        return result, None
    own_error = corrected - join(codec.decode(code), x.shape)
    own_error = own_error if alive is None else jnp.where(alive, own_error, error[0])
    return result, (own_error, part - codec.decode(part_code))


def _mean(received: jax.Array, context: StepContext) -> jax.Array:
    """Returns the mean [1, ...] of `received` [replicas, ...] over the replicas that are alive."""
    if context.alive is None:
        return _sum_parts(received) / context.replicas.count
    alive = context.replicas.gather(context.alive.astype(jnp.float32))
    from_alive = jnp.where(broadcast_over_parts(alive, received) > 0, received, 0)
    return _sum_parts(from_alive) / jnp.sum(alive)


def _sum_parts(stacked: jax.Array) -> jax.Array:
    """Returns the sum [1, ...] of `stacked` [n, ...] by pairwise addition.

    `jnp.sum` would crash the process: XLA's CPU backend (JAX 0.10.2) fuses it with the decoding.
    This causes a segmentation fault if two replicas share a device and an array has four
    dimensions.
    """
    while (count := len(stacked)) > 1:
        half = count // 2
        pairs = stacked[:half] + stacked[half : 2 * half]
        stacked = jnp.concatenate([pairs, stacked[2 * half :]])
    return stacked


class PartsLayout(NamedTuple):
    """Sharding of the parts of an array, and of their codes, over the other mesh axes."""

    spec: P | None  # of [parts, lanes, ...]; None: XLA decides

    def of(self, array: jax.Array) -> P | None:
        """Returns the sharding of an `array` with the shape [parts, lanes, ...], [parts, ...] (with
        packed lanes) or [parts]."""
        if self.spec is None or array.ndim == 1:
            return None if self.spec is None else P(None)
        return P(None, *self.spec[len(self.spec) - array.ndim + 1 :])

    def barrier(self, arrays: Code) -> Code:
        """Applies the sharding and an optimization barrier, which XLA moves no operation across."""
        if self.spec is not None:
            arrays = tuple(jax.lax.with_sharding_constraint(a, self.of(a)) for a in arrays)
        return jax.lax.optimization_barrier(arrays)


def _layout_of_parts(x: jax.Array, codec: Codec, parts: int, spec: P | None) -> PartsLayout:
    mesh = jax.sharding.get_abstract_mesh()
    if spec is None or mesh.empty:
        return PartsLayout(None)
    return PartsLayout(spec_of_parts(x.shape, spec, mesh.shape, parts, codec.lanes))


def _without_first_axis(spec: P | None) -> P | None:
    return None if spec is None else P(*spec[1:])


def _sharding(leaf: Any) -> tuple[P, Mapping[str, int]]:
    sharding = getattr(leaf, "sharding", None)
    return (P(), {}) if sharding is None else (sharding.spec, sharding.mesh.shape)


def axes_of_a_part(parts: jax.Array) -> tuple[int, ...]:
    """Returns the axes to reduce over for one value per part."""
    return tuple(range(1, parts.ndim))


def broadcast_over_parts(scale: jax.Array, like: jax.Array) -> jax.Array:
    """Returns `scale` [parts], reshaped to broadcast against `like` [parts, ...]."""
    return scale.reshape(-1, *[1] * (like.ndim - 1))


LARGEST = 127
"""Largest int8 whose negative is also an int8."""


def bfloat16() -> Codec:
    """Returns the codec that sends half of the bytes."""
    return Codec(
        encode=lambda parts, key: (
            jax.lax.bitcast_convert_type(parts.astype(jnp.bfloat16), jnp.uint16),
        ),
        decode=lambda code: jax.lax.bitcast_convert_type(code[0], jnp.bfloat16).astype(jnp.float32),
        contents=lambda size: [("uint16", size)],
    )


def int8() -> Codec:
    """Returns the codec that sends a quarter of the bytes: 255 levels from -max|x| to max|x|."""

    def encode(parts: jax.Array, key: jax.Array) -> Code:
        scale = jnp.max(jnp.abs(parts), axis=axes_of_a_part(parts)) / LARGEST
        levels = jnp.round(parts / broadcast_over_parts(not_zero(scale), parts))
        return levels.astype(jnp.int8), scale

    return Codec(encode, _decode_levels, _levels_and_scale)


def sign() -> Codec:
    """Returns the codec that sends 1/32 of the bytes: each byte holds eight signs."""

    def encode(parts: jax.Array, key: jax.Array) -> Code:
        scale = jnp.sum(jnp.abs(parts), axis=axes_of_a_part(parts)) / math.prod(parts.shape[1:])
        bits = (parts >= 0).astype(jnp.uint8)  # [parts, 8, ...]
        weights = (1 << jnp.arange(8, dtype=jnp.uint8)).reshape(1, 8, *[1] * (parts.ndim - 2))
        return jnp.sum(bits * weights, axis=1, dtype=jnp.uint8), scale

    def decode(code: Code) -> jax.Array:
        packed, scale = code
        shifts = jnp.arange(8, dtype=jnp.uint8).reshape(1, 8, *[1] * (packed.ndim - 1))
        bits = (packed[:, None] >> shifts) & 1
        signs = 2.0 * bits.astype(jnp.float32) - 1.0
        return signs * broadcast_over_parts(scale, signs)

    return Codec(encode, decode, lambda size: [("uint8", size // 8), ("float32", 1)], lanes=8)


def linear(bits: int) -> Codec:
    """Returns the codec with 2^`bits` levels from min x to max x. A byte has a bit of 8 numbers."""

    def transposed(numbers: jax.Array, width: int) -> jax.Array:
        """Returns uint8 [parts, width, ...], whose row j has bit j of all rows of `numbers`."""
        j = jnp.arange(width, dtype=jnp.uint8).reshape(-1, *[1] * (numbers.ndim - 2))
        first, *others = ((numbers[:, i : i + 1] >> j & 1) << i for i in range(numbers.shape[1]))
        return sum(others, first)

    def encode(parts: jax.Array, key: jax.Array) -> Code:
        low = jnp.min(parts, axis=axes_of_a_part(parts))
        above = parts - broadcast_over_parts(low, parts)
        scale = jnp.max(above, axis=axes_of_a_part(parts)) / (2**bits - 1)
        levels = jnp.round(above / broadcast_over_parts(not_zero(scale), parts))
        return transposed(levels.astype(jnp.uint8), bits), scale, low

    def decode(code: Code) -> jax.Array:
        packed, scale, low = code
        return _decode_levels((transposed(packed, 8), scale)) + broadcast_over_parts(low, packed)

    return Codec(encode, decode, lambda n: [("uint8", n // 8 * bits), *[("float32", 1)] * 2], 8)


def qsgd() -> Codec:
    """Returns the codec that sends a quarter of the bytes, without bias."""

    def encode(parts: jax.Array, key: jax.Array) -> Code:
        scale = jnp.sqrt(jnp.sum(parts**2, axis=axes_of_a_part(parts))) / LARGEST
        scaled = parts / broadcast_over_parts(not_zero(scale), parts)
        levels = jnp.floor(scaled + jax.random.uniform(key, parts.shape))
        return levels.astype(jnp.int8), scale

    return Codec(encode, _decode_levels, _levels_and_scale, feedback=False)


def _decode_levels(code: Code) -> jax.Array:
    levels, scale = code
    return levels.astype(jnp.float32) * broadcast_over_parts(scale, levels)


def _levels_and_scale(size: int) -> list[tuple[str, int]]:
    return [("int8", size), ("float32", 1)]


def not_zero(scale: jax.Array) -> jax.Array:
    """Returns a divisor that is 1 where `scale` is 0."""
    return jnp.where(scale > 0, scale, 1.0)


CODECS = {"bfloat16": bfloat16, "int8": int8, "sign": sign, "qsgd": qsgd}


@dataclass(frozen=True)
class Quantized(Exchange):
    """Base class of averaging methods that send fewer bits per number."""

    codec: ClassVar[Callable[[], Codec]]

    def make_codec(self) -> Codec:
        """Returns the compression. A subclass overrides this, or sets `codec` to a function."""
        return type(self).codec()

    def collective(self, replicas: Replicas) -> Collective:
        return two_shot(self.make_codec(), replicas.count, describe=replicas.describe)


@dataclass(frozen=True)
class BFloat16(Quantized):
    """Averages with 16 bits per number."""

    codec = bfloat16


@dataclass(frozen=True)
class Int8(Quantized):
    """Averages with 8 bits per number and error feedback."""

    codec = int8


@dataclass(frozen=True)
class LowBit(Quantized):
    """Averages with 2 to 8 bits per number and error feedback (linear quantization)."""

    bits: Annotated[int, Range("from 2 to 8", lambda x: 2 <= x <= 8)] = 4
    """Number of bits per number."""

    def make_codec(self) -> Codec:
        return linear(self.bits)


@dataclass(frozen=True)
class Sign(Quantized):
    """Averages signs, 1 bit per number, with error feedback (EF-signSGD)."""

    codec = sign
    delays: ClassVar[bool] = True


@dataclass(frozen=True)
class QSGD(Quantized):
    """Averages with 8 bits per number and unbiased stochastic rounding."""

    codec = qsgd
