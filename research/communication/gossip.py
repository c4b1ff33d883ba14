"""Gossip: every replica averages its arrays with those of its neighbors on a graph.

    x_r ← 1/(k+1) · (x_r + Σ_{o ∈ offsets} x_{r-o})            one round: W·x

A replica sends k collective-permutes of B bytes, for any number of replicas n. Replicas on the same
device exchange their arrays without communication.

**Graphs, and how fast they mix.** The n replicas are placed on a ring, and each one sends to the
replicas at the same k `offsets`. All weights are equal, so the mixing matrix W is 1/(k+1) times the
sum of the shifts by 0 and by the k offsets. W is doubly stochastic and preserves the mean. Its
eigenvalues λ_j are the Fourier transform of its first column. The spectral gap 1 - max_{j>0} |λ_j|
is the speed of consensus: with gap 1 replicas agree after one round, and with gap 0 never.

    ring           ±1                          n large: gap ≈ 4π²/3n²
    torus          ±1, ±w                      w: largest factor of n up to √n. Each row of w
                                               replicas continues in the next one.
    exponential    1, 2, 4, ... < n             Assran et al. 2019, arXiv:1811.10792
    complete       all                         gap 1: one round gives the mean
"""

import math

import jax
import numpy as np
from jax.sharding import PartitionSpec

from research.base import Tree
from research.communication.collective import Collective, Replicas, StepContext
from research.communication.message import Message, of_leaves
from research.errors import UserError


def mix(offsets: list[int], count: int) -> Collective:
    """Returns the collective that averages each of `count` replicas with its neighbors, which are
    at these `offsets` on a ring. Raises UserError if the graph is not connected."""
    if count > 1:
        check_connected(offsets, count)

    def apply(tree: Tree, state: Tree, context: StepContext) -> tuple[Tree, Tree]:
        def average_neighbors(spec: PartitionSpec | None, x: jax.Array) -> jax.Array:
            received = [context.replicas.shift(x, offset, spec) for offset in offsets]
            return sum(received, x) / (len(offsets) + 1)

        return context.map_leaves(average_neighbors, tree), state

    def messages(shapes: Tree, replicas: Replicas) -> list[Message]:
        return [
            message._replace(turn=turn)
            for turn, offset in enumerate(offsets)
            for message in shift_messages(shapes, replicas, offset)
        ]

    return Collective(lambda like: (), apply, messages)


def shift_messages(shapes: Tree, replicas: Replicas, offset: int) -> list[Message]:
    """Returns the messages of one `Replicas.shift`. The replicas of a device may receive from two
    devices, whose distances differ by one."""
    near, remainder = divmod(offset % replicas.count, replicas.per_device)
    messages = []
    for distance, count in ((near, replicas.per_device - remainder), (near + 1, remainder)):
        if count and distance % replicas.devices:
            messages += of_leaves("collective-permute", shapes, replicas.devices, count)
    return messages


def pair_distances(count: int) -> list[int]:
    """Returns the distances 1, 2, 4, ... of recursive doubling. If each replica r exchanges with r
    XOR each of them in turn, information from all `count` replicas reaches all others.

    Raises UserError if `count` is not a power of two.
    """
    if count & (count - 1):
        below = 1 << (count.bit_length() - 1)
        raise UserError(
            f"this algorithm combines replicas in pairs, and {count} is not a power of two: use "
            f"--algorithm.replicas {below} or {2 * below}"
        )
    return [1 << level for level in range(count.bit_length() - 1)]


def pair_messages(shapes: Tree, replicas: Replicas, distance: int) -> list[Message]:
    """Returns the messages of a device when every replica r sends `shapes` to r XOR `distance`."""
    if distance < replicas.per_device:
        return []
    return of_leaves("collective-permute", shapes, replicas.devices, replicas.per_device)


def offsets(graph: str, count: int) -> list[int]:
    """Returns the distinct offsets of a replica's neighbors, from 1 to `count` - 1."""
    if graph == "ring":
        neighbors = [1, -1]
    elif graph == "torus":
        width = max(w for w in range(1, math.isqrt(count) + 1) if count % w == 0)
        neighbors = [1, -1, width, -width]
    elif graph == "exponential":
        neighbors = [1 << power for power in range(max(count - 1, 0).bit_length())]
    else:
        neighbors = list(range(1, count))
    return sorted({offset % count for offset in neighbors} - {0})


def spectral_gap(offsets: list[int], count: int) -> float:
    """Returns 1 minus the second largest absolute eigenvalue of the mixing matrix."""
    if count == 1:
        return 1.0
    column = np.bincount([0, *offsets], minlength=count) / (len(offsets) + 1)
    moduli = np.abs(np.fft.fft(column))
    return float(1 - np.max(moduli[1:]))


def check_connected(offsets: list[int], count: int) -> None:
    """Raises UserError if the graph is not connected, so that its spectral gap is 0."""
    common = math.gcd(count, *offsets)
    if common > 1:
        raise UserError(
            f"offsets {', '.join(map(str, offsets))} split {count} replicas into {common} "
            f"unconnected groups: add an offset that is not a multiple of {common}, such as 1"
        )
