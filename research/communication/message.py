"""Messages that a device sends, and the bytes that they take by theory.

A `Message` has the kind of collective, and the number and type of its elements. Its sizes are those
of the operand: B bytes on each of n devices. After an all-gather, every device has n·B bytes. The
theoretical communication of a step has one `Expected` entry per purpose.

The formulas for bytes and messages assume ring algorithms, and direct messages for an all-to-all.
One device in a group of n sends, for a payload of P bytes:

    all-gather          P (n-1)/n       P: size of the result on each device
    reduce-scatter      P (n-1)/n       P: size of the operand on each device
    all-reduce          2 P (n-1)/n     P: size of operand and result on each device
    all-to-all          P (n-1)/n       P: size of operand and result on each device

(Thakur, Rabenseifner and Gropp 2005, *Optimization of collective communication operations in
MPICH*; Chan et al. 2007, *Collective communication: theory, practice, and experience*. Patarasu and
Yuan 2009 show that the first three are minimal.)
"""

import math
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Literal, NamedTuple

import jax

from research.base import Tree
from research.parallel.compiling.collectives import wire_share

Kind = Literal["all-reduce", "reduce-scatter", "all-to-all", "all-gather", "collective-permute"]


class Message(NamedTuple):
    """One collective between replicas, as seen by one of its devices."""

    kind: Kind
    """The collective, such as `all-reduce`."""
    dtype: str
    """Name of the NumPy type."""
    elements: int
    """Number of elements of the operand on one device."""
    parties: int
    """Number of devices that take part."""
    turn: int = 0
    """Position in a sequence. Messages of the same kind and turn are sent together."""

    @property
    def payload(self) -> int:
        """Size of the operand (bytes)."""
        return self.elements * itemsize(self.dtype)

    @property
    def sent(self) -> int:
        """Number of bytes that the device sends."""
        if self.kind == "collective-permute":
            return self.payload
        size = self.payload * (self.parties if self.kind == "all-gather" else 1)
        return round(wire_share(self.kind, self.parties) * size)


def sent(messages: list[Message]) -> int:
    """Returns the number of bytes that a device sends in all `messages`."""
    return sum(message.sent for message in messages)


def messages_sent(messages: list[Message]) -> int:
    """Returns the number of messages that a device sends in sequence. Each one costs the latency.

    Messages with the same kind, turn and number of devices count as one, because compilers and
    communication libraries pack the arrays of a tree.
    """
    packed = {(message.kind, message.parties, message.turn) for message in messages}
    return sum(wire_messages(kind, parties) for kind, parties, _ in packed)


def itemsize(dtype: Any) -> int:
    """Returns the number of bytes per element of this type."""
    return jax.numpy.dtype(dtype).itemsize


def of_leaves(kind: Kind, shapes: Tree, parties: int, copies: int = 1) -> list[Message]:
    """Returns one message for every array of `shapes`, with so many `copies` of it.
    With a single device there are no messages."""
    if parties == 1:
        return []
    return [
        Message(kind, str(leaf.dtype), copies * math.prod(shard_shape(leaf)), parties)
        for leaf in jax.tree.leaves(shapes)
    ]


def shard_shape(leaf: Any) -> tuple[int, ...]:
    """Returns the shape of a device's shard of an abstract array, which may have no sharding."""
    sharding = getattr(leaf, "sharding", None)
    return tuple(leaf.shape) if sharding is None else sharding.shard_shape(leaf.shape)


@dataclass(frozen=True)
class Expected:
    """The bytes that a device must send in a step for one purpose."""

    kind: str
    axes: tuple[str, ...]
    purpose: str
    formula: str
    wire: float  # bytes sent
    calls: int = 1  # for the planner's latency; an all-reduce counts twice


def expected_sum(
    mesh: Mapping[str, int], axes: tuple[str, ...], purpose: str, formula: str, payload: float
) -> Expected:
    """Returns the entry for an all-reduce of `payload` bytes over `axes` of `mesh`."""
    ordered_axes = tuple(axis for axis in mesh if axis in axes)
    share = wire_share("all-reduce", math.prod(mesh[axis] for axis in ordered_axes))
    return Expected("all-reduce", ordered_axes, purpose, formula, payload * share)


def wire_messages(kind: str, devices: int) -> int:
    """Returns the number of messages that a device sends in sequence in one collective. Each one
    costs the latency."""
    if kind == "collective-permute":
        return 1
    return (2 if kind == "all-reduce" else 1) * (devices - 1)
