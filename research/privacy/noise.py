"""Gaussian noise from ChaCha20, independent or correlated over steps, and equal on every mesh.

Each device computes only its own shards. A number is a function of the step's key, the array's
position in the tree, and the number's position in the array. It follows from 64 random bits by one
half of the transform of Box and Muller 1958, *A Note on the Generation of Random Normal Deviates*:

    r = √(-2·ln u)        u: 32 bits, in (0, 1)
    n = r·sin θ           θ: 32 bits, in [-π/2, π/2)

The other half, r·cos θ, is not used: it would tell which r and θ are possible.

**These are floats.** Sums of floats round, and the gaps between floats are wider for larger
numbers. So the low bits of a noisy sum reveal a little about the sum without noise (Mironov 2012,
*On Significance of the Least Significant Bits for Differential Privacy*, CCS). `exact_noise.py` has
none of this.

**ChaCha20** is a cryptographic generator that runs on the devices. Bernstein 2008, *ChaCha, a
Variant of Salsa20*; RFC 8439, §2.3. A block is a function of a key of 256 bits, a counter and a
nonce. It has 16 words of 32 bits:

    block(key, counter, nonce) = state + (column round, diagonal round)^10 (state)

Nobody who lacks the key can tell the blocks from random numbers. So each device computes only the
blocks that it needs, in any order.

**Correlated noise** comes from a banded matrix, so that later steps cancel most of it. Kairouz et
al. 2021, *Practical and Private (Deep) Learning without Sampling or Shuffling*, arXiv:2103.00039
(DP-FTRL), with the noise of Denisov et al. 2022, arXiv:2202.08312, and the bands of Choquette-Choo
et al. 2023, *(Amplified) Banded Matrix Factorization*, arXiv:2306.08153. The T sums of clipped
vectors, the rows of X, are released as

    X + z·L·y,   C·y = ζ:   y_t = (ζ_t - Σ_{1 <= i < b} c_i·y_{t-i}) / c_0       ζ_t ~ N(0, I)

L is the bound on the norm of a vector. C is lower triangular, Toeplitz (c_i on diagonal i) and has
b bands. A model depends on sums over steps, in which each step cancels most of the noise of the
previous one. The coefficients are the first b of the square root of the prefix-sum matrix. They are
divided by their norm, so that no column has a norm above 1:

    c_i = binom(2i, i) / 4^i

This is equivalent to the release of C·X + z·L·ζ. If a unit takes part at most every b steps, its
columns have no row in common. So k of them together have the norm √k (§3 of Choquette-Choo et al.),
even if X depends on earlier releases (Denisov et al., Thm. 2.1). Therefore k passes cost as much as
k Gaussian releases with noise multiplier z, and the guarantee does not depend on secret sampling.
With b = 1, the noise is independent.

The state, y of the last b - 1 steps, has the size of b - 1 models. C⁻¹ is dense, so computing y_t
without a state would need the random keys of all t steps. This module does not use `jax-privacy`
2.0, which needs two more libraries and does not shard the state of the noise like the parameters.
"""

import math
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.sharding import NamedSharding

from research.base import Tree
from research.parallel.spmd.mesh import platform

KEY_WORDS, BLOCK_WORDS = 8, 16
CONSTANTS = np.frombuffer(b"expand 32-byte k", "<u4")
COLUMNS = tuple((i, i + 4, i + 8, i + 12) for i in range(4))
DIAGONALS = ((0, 5, 10, 15), (1, 6, 11, 12), (2, 7, 8, 13), (3, 4, 9, 14))
MANY_BLOCKS = 2**21
"""Number of blocks from which a GPU's time for them matters more than their compilation."""


def key_words(key: bytes) -> np.ndarray:
    """Returns a key of 32 bytes as uint32 [8], the form in which devices get it."""
    return np.frombuffer(key, "<u4").astype(np.uint32)


def blocks(key: jax.Array, counters: jax.Array, nonces: tuple[jax.Array | int, ...]) -> jax.Array:
    """Returns one block for each of the `counters`, uint32 [16, n].

    `key` is uint32 [8] and `counters` is uint32 [n]. Each of the three `nonces` is one number, or
    uint32 [n].
    """
    words = [*CONSTANTS, *key, counters, *nonces]
    start = tuple(jnp.broadcast_to(jnp.asarray(w, jnp.uint32), counters.shape) for w in words)

    def double_round(_: int, words: tuple[jax.Array, ...]) -> tuple[jax.Array, ...]:
        state = list(words)
        for a, b, c, d in (*COLUMNS, *DIAGONALS):
            for rotation_of_d, rotation_of_b in ((16, 12), (8, 7)):
                state[a] = state[a] + state[b]
                state[d] = _rotate(state[d] ^ state[a], rotation_of_d)
                state[c] = state[c] + state[d]
                state[b] = _rotate(state[b] ^ state[c], rotation_of_b)
        return tuple(state)

    # Each turn goes through the memory, but all 20 rounds in one piece take long to compile.
    is_large = platform() == "gpu" and len(counters) >= MANY_BLOCKS
    end = jax.lax.fori_loop(0, 10, double_round, start, unroll=5 if is_large else 1)
    return jnp.stack([a + b for a, b in zip(start, end, strict=True)])


def _rotate(words: jax.Array, bits: int) -> jax.Array:
    return (words << np.uint32(bits)) | (words >> np.uint32(32 - bits))


SUM, COUNTS = range(2)
"""Purposes of noise, on the sum of vectors and on the counts of adaptive clipping. Each has its own
numbers."""

KEY = "privacy_key"
"""Name of the noise key among the extra inputs of a step. It is an input, so that no compiled
program contains it."""

NORMALS = BLOCK_WORDS // 2
"""Normal numbers in a block."""
CACHED_BLOCKS = 4096
"""Number of blocks that a CPU computes at a time, so that all their rounds stay in its cache."""


def gaussian(like: Tree, key: jax.Array, shardings: Tree | None = None, purpose: int = SUM) -> Tree:
    """Returns standard normal noise in float32, with the shapes of `like` and these `shardings`.

    `key` is the key of a step, uint32 [8].
    """
    leaves, structure = jax.tree.flatten(like)
    shapes = [leaf.shape for leaf in leaves]
    if shardings is None:
        noise = _noise(key, purpose, [_Part.whole(shape) for shape in shapes])
        return jax.tree.unflatten(structure, noise)
    leaf_shardings: list[NamedSharding] = jax.tree.leaves(shardings)

    def on_device(key: jax.Array) -> list[jax.Array]:
        pairs = zip(shapes, leaf_shardings, strict=True)
        return _noise(key, purpose, [_Part.of_device(*pair) for pair in pairs])

    specs = [sharding.spec for sharding in leaf_shardings]
    sharded = jax.shard_map(
        on_device, in_specs=jax.sharding.PartitionSpec(), out_specs=specs, check_vma=False
    )
    return jax.tree.unflatten(structure, sharded(key))


class _Part:
    """The part of an array on one device: its first index and its size along each dimension."""

    def __init__(self, shape: tuple[int, ...], starts: list[Any], sizes: tuple[int, ...]):
        self.shape, self.starts, self.sizes = shape or (1,), starts or [0], sizes or (1,)
        self.result_shape = sizes

    @classmethod
    def whole(cls, shape: tuple[int, ...]) -> "_Part":
        return cls(shape, [0] * len(shape), shape)

    @classmethod
    def of_device(cls, shape: tuple[int, ...], sharding: NamedSharding) -> "_Part":
        sizes = sharding.shard_shape(shape)
        axes = [*sharding.spec, *[None] * (len(shape) - len(sharding.spec))]
        starts = [
            0 if axis is None else jax.lax.axis_index(axis) * size
            for axis, size in zip(axes, sizes, strict=True)
        ]
        return cls(shape, starts, sizes)

    def counters(self) -> jax.Array:
        """Returns the numbers of the blocks with this part, uint32 [rows, blocks of a row].

        The last dimension is a row. Every row starts with a new block.
        """
        blocks_of_row = -(-self.shape[-1] // NORMALS)
        row = jnp.zeros((), jnp.uint32)
        for size, start, count in zip(
            self.shape[:-1], self.starts[:-1], self.sizes[:-1], strict=True
        ):
            index = jnp.asarray(start, jnp.uint32) + jnp.arange(count, dtype=jnp.uint32)
            row = row[..., None] * np.uint32(size) + index
        is_aligned = self.sizes[-1] == self.shape[-1] or self.sizes[-1] % NORMALS == 0
        count = -(-(self.sizes[-1] + (0 if is_aligned else NORMALS - 1)) // NORMALS)
        first = jnp.asarray(self.starts[-1], jnp.uint32) // NORMALS
        columns = first + jnp.arange(count, dtype=jnp.uint32)
        return row.reshape(-1, 1) * np.uint32(blocks_of_row) + columns

    def select(self, rows: jax.Array) -> jax.Array:
        """Returns this part of the array, from the numbers of its blocks, [rows, numbers]."""
        if rows.shape[-1] != self.sizes[-1]:
            first = jnp.asarray(self.starts[-1], jnp.int32) % NORMALS
            rows = jax.lax.dynamic_slice_in_dim(rows, first, self.sizes[-1], axis=1)
        return rows.reshape(self.result_shape)


def _noise(key: jax.Array, purpose: int, parts: list[_Part]) -> list[jax.Array]:
    """Returns the noise of all arrays. One loop computes the blocks of all of them, because each
    loop takes time to compile."""
    counters = [part.counters() for part in parts]
    sizes = [part.size for part in counters]
    numbers = jnp.concatenate([jnp.full(size, i, jnp.uint32) for i, size in enumerate(sizes)])
    flat = jnp.concatenate([c.reshape(-1) for c in counters])

    def of_blocks(counters: jax.Array, numbers: jax.Array) -> jax.Array:
        words = blocks(key, counters, (numbers, purpose, 0))
        return _normal(words[:NORMALS], words[NORMALS:]).T  # [blocks, NORMALS]

    if platform() == "cpu" and len(flat) > CACHED_BLOCKS:
        padding = 0, -len(flat) % CACHED_BLOCKS
        chunks = [jnp.pad(each, padding).reshape(-1, CACHED_BLOCKS) for each in (flat, numbers)]
        normal = jax.lax.map(lambda chunk: of_blocks(*chunk), chunks).reshape(-1, NORMALS)
        normal = normal[: len(flat)]
    else:
        normal = of_blocks(flat, numbers)
    pieces = jnp.split(normal, np.cumsum(sizes)[:-1])
    return [
        part.select(piece.reshape(counter.shape[0], -1))
        for part, piece, counter in zip(parts, pieces, counters, strict=True)
    ]


def _normal(first: jax.Array, second: jax.Array) -> jax.Array:
    """Returns a normal number for each pair of random words."""
    u = (first.astype(jnp.float32) + 0.5) * np.float32(2.0**-32)
    angle = second.astype(jnp.int32).astype(jnp.float32) * np.float32(math.pi * 2.0**-32)
    return jnp.sqrt(-2 * jnp.log(u)) * _sine(angle)


def _sine(x: jax.Array) -> jax.Array:
    """Returns sin(x) for |x| <= π/2, by its series up to x^13, with an error below 1e-7.

    XLA's own sine is many times as slow on CPUs, because it accepts all angles.
    """
    square, series = x * x, jnp.ones_like(x)
    for n in (12, 10, 8, 6, 4, 2):
        series = 1 - square / (n * (n + 1)) * series
    return x * series


def coefficients(bands: int) -> np.ndarray:
    """Returns c, float64 [bands], of norm 1."""
    i = np.arange(1, bands)
    c = np.cumprod(np.concatenate([[1.0], (2 * i - 1) / (2 * i)]))
    return c / np.linalg.norm(c)


def initial_past(like: Tree, bands: int) -> Tree:
    """Returns the initial past noise, zeros for `bands` - 1 steps. The latest step comes first."""
    if bands == 1:
        return ()
    return jax.tree.map(lambda leaf: jnp.zeros((bands - 1, *leaf.shape), jnp.float32), like)


def correlate(independent: Tree, past: Tree, bands: int) -> tuple[Tree, Tree]:
    """Returns y_t and the past noise for the next step.

    `independent` is ζ_t, and `past` has y of the last `bands` - 1 steps.
    """
    if bands == 1:
        return independent, past
    first, *others = coefficients(bands)
    weights = jnp.array(others, jnp.float32)

    def correlate_leaf(zeta: jax.Array, earlier: jax.Array) -> jax.Array:
        return (zeta - jnp.tensordot(weights, earlier, axes=1)) / first

    noise = jax.tree.map(correlate_leaf, independent, past)
    new_past = jax.tree.map(
        lambda y, earlier: jnp.concatenate([y[None], earlier[:-1]]), noise, past
    )
    return noise, new_past


def deviation_of_sums(steps: int, bands: int) -> float:
    """Returns the standard deviation of the noise in sums over steps, for z·L = 1.

    This is the root mean square over the sums y_1 + ... + y_t for t = 1, ..., `steps`. It is
    √((steps + 1)/2) for one band, and smaller for more bands. More bands cost no additional ε if no
    unit takes part again within `bands` steps.
    """
    first, *others = coefficients(bands)
    inverse = np.zeros(steps)  # first column of C⁻¹, which is Toeplitz, too
    inverse[0] = 1 / first
    for t in range(1, steps):
        earlier = inverse[max(t - bands + 1, 0) : t][::-1]
        inverse[t] = -np.dot(others[: len(earlier)], earlier) / first
    variances = np.cumsum(np.cumsum(inverse) ** 2)  # of each prefix sum
    return float(np.sqrt(np.mean(variances)))
