"""Sends the largest numbers of each block, and keeps the rest for later: for SparseLoCo and DeMo.

An array is read as blocks of at most 64 × 64 numbers that follow each other, or as tiles. For each
block, with the memory e of this replica, and T the identity or a cosine transform:

    e ← β·e + x
    s = largest share ρ of the numbers in T(e), exact or with 2 bits each
    e ← e - T⁻¹(s)

The result is the mean of T⁻¹(s) over the n replicas, or for each position over those that sent it.
Positions need 2 bytes, because they count inside a block. A replica sends an all-gather of
positions and numbers: ρ·(n-1)·d·(2 + 4) bytes for d numbers, or ρ·(n-1)·d·(2 + 1/4) with 2 bits.

With 2 bits, a number keeps its sign, and one of two magnitudes. They are the means of the numbers
above and below the mean magnitude of the array.

**Tiles** are rectangles of a matrix, or pieces of a vector, as the authors of DeMo cut them. Each
side of a tile is the largest divisor of the matrix's side that is at most 64. Stacked layers are
cut one by one. Other arrays are first reshaped to matrices, as in PowerSGD.
"""

import math
from functools import partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax.sharding import PartitionSpec

from research.base import Tree
from research.communication.collective import Collective, Replicas, StepContext, leaves_by_name
from research.communication.message import Message
from research.communication.powersgd import matrix_shape
from research.models.parameters import Describe, without_model

SIDE = 64
"""Largest side of a tile."""


class Tiles(NamedTuple):
    """The tiles of an array."""

    sides: tuple[int, int]  # height and width of a tile
    across: int  # tiles side by side
    number: int
    kept: int  # numbers that are sent of each tile

    @classmethod
    def of(
        cls,
        name: str,
        shape: tuple[int, ...],
        share: float,
        kept: int | None,
        describe: Describe = without_model,
    ) -> "Tiles":
        """Returns the tiles of a parameter. `kept` numbers of each are sent, or else a `share`."""
        matrices, shape = matrix_shape(name, shape, 0, describe), shape[describe(name).listed :]
        _, rows, columns = matrices or (1, 1, math.prod(shape[-1:]))
        height, width = _side(rows), _side(columns)
        size = height * width
        kept = min(size, kept or max(1, round(share * size)))
        return cls((height, width), columns // width, math.prod(shape) // size, kept)

    def cut(self, x: jax.Array) -> jax.Array:
        """Returns the numbers of `x` as [number, height, width]."""
        height, width = self.sides
        return x.reshape(-1, height, self.across, width).swapaxes(1, 2).reshape(-1, height, width)

    def join(self, tiles: jax.Array, shape: tuple[int, ...]) -> jax.Array:
        """Inverts `cut`."""
        return tiles.reshape(-1, self.across, *self.sides).swapaxes(1, 2).reshape(shape)


def _side(length: int) -> int:
    return next(side for side in range(SIDE, 0, -1) if length % side == 0)


Code = tuple[jax.Array, ...]

NOWHERE = SIDE**2
"""A position outside of every block."""


class ArrayBlocks(NamedTuple):
    """The blocks of an array with `size` numbers. The last one is filled up with zeros."""

    size: int
    side: int
    number: int
    kept: int  # numbers that are sent of each block

    @classmethod
    def of(cls, size: int, share: float) -> "ArrayBlocks":
        """Returns the blocks of which this `share` is sent. Small arrays are one smaller block."""
        side = min(SIDE, math.isqrt(max(size - 1, 0)) + 1)
        return cls(size, side, -(-size // side**2), max(1, round(share * side**2)))

    @property
    def sides(self) -> tuple[int, int]:
        """Height and width of a block."""
        return self.side, self.side

    def cut(self, x: jax.Array) -> jax.Array:
        """Returns the numbers of `x` as [number, side, side]."""
        missing = self.number * self.side**2 - self.size
        return jnp.pad(x.reshape(-1), (0, missing)).reshape(self.number, self.side, self.side)

    def join(self, blocks: jax.Array, shape: tuple[int, ...]) -> jax.Array:
        """Inverts `cut`."""
        return blocks.reshape(-1)[: self.size].reshape(shape)


def largest_of_blocks(
    share: float,
    decay: float,
    cosine: bool,
    two_bits: bool,
    *,
    tiles: bool = False,
    per_tile: int | None = None,
    over_senders: bool = False,
) -> Collective:
    """Returns the collective that averages a `share` ρ of each block, with β = `decay`. `cosine`
    selects frequencies instead of single numbers, and `two_bits` rounds what is sent.

    With `tiles`, blocks are tiles, and `per_tile` numbers of each can replace the share. With
    `over_senders`, each position is averaged over the replicas that sent it.
    """
    encode, decode = (encode_in_two_bits, decode_two_bits) if two_bits else (_exact, _first)

    def blocks_of(name: str, leaf: Any, describe: Describe) -> ArrayBlocks | Tiles:
        if tiles:
            return Tiles.of(name, leaf.shape, share, per_tile, describe)
        return ArrayBlocks.of(math.prod(describe(name).own_shape(leaf)), share)

    def init(like: Tree) -> Tree:
        return jax.tree.map(jnp.zeros_like, like)

    def apply(tree: Tree, memory: Tree, context: StepContext) -> tuple[Tree, Tree]:
        # A replica that is not alive sends zeros, and keeps its memory.
        alive = jnp.ones((), bool) if context.alive is None else context.alive

        def average_leaf(
            blocks: ArrayBlocks | Tiles, x: jax.Array, e: jax.Array
        ) -> tuple[jax.Array, jax.Array]:
            bases = [cosines(side) for side in blocks.sides] if cosine else []
            total = decay * e + jnp.where(alive, x, 0)
            numbers = _transform(blocks.cut(total), bases).reshape(blocks.number, -1)
            row = jnp.arange(blocks.number)[:, None]
            _, places = jax.lax.top_k(jnp.abs(numbers), blocks.kept)
            code = encode(jnp.take_along_axis(numbers, places, axis=1) * alive)
            all_places, *codes = (
                context.replicas.gather(array, PartitionSpec())
                for array in (jnp.where(alive, places, NOWHERE).astype(jnp.uint16), *code)
            )

            def summed(places: jax.Array, values: jax.Array) -> jax.Array:
                """Returns the sums of the sent numbers [..., number, kept] by position."""
                at_places = jnp.zeros_like(numbers).at[row, places.astype(jnp.int32)]
                return at_places.add(values, mode="drop").reshape(-1, *blocks.sides)

            def restored(sums: jax.Array) -> jax.Array:
                return blocks.join(_transform(sums, [basis.T for basis in bases]), x.shape)

            values = jax.vmap(lambda *code: decode(code, places.shape))(*codes)
            own = restored(summed(places, decode(code, places.shape)))
            count = context.num_alive
            if over_senders:
                count = jnp.maximum(summed(all_places, jnp.ones_like(values)), 1)
            return restored(summed(all_places, values) / count), jnp.where(alive, total - own, e)

        structure, describe = jax.tree.structure(tree), context.replicas.describe
        results = [
            describe(name).for_each(partial(average_leaf, blocks_of(name, x, describe)))(x, e)
            for (name, x), e in zip(leaves_by_name(tree), jax.tree.leaves(memory), strict=True)
        ]
        mean, memory = (jax.tree.unflatten(structure, part) for part in zip(*results, strict=True))
        return mean, memory

    def messages(shapes: Tree, replicas: Replicas) -> list[Message]:
        sent = []
        for name, leaf in leaves_by_name(shapes) if replicas.devices > 1 else []:
            blocks = blocks_of(name, leaf, replicas.describe)
            arrays = replicas.describe(name).count(leaf) * replicas.per_device
            numbers = blocks.number * blocks.kept
            contents = [("uint16", numbers)]  # positions
            if two_bits:
                contents += [("uint8", -(-numbers // 4)), ("float32", 2)]
            else:
                contents += [(str(leaf.dtype), numbers)]
            sent += [
                Message("all-gather", dtype, size * arrays, replicas.devices)
                for dtype, size in contents
            ]
        return sent

    return Collective(init, apply, messages)


def _transform(blocks: jax.Array, bases: list[np.ndarray]) -> jax.Array:
    """Returns A · block · Bᵀ for each of the `blocks` [number, height, width], if there are two
    `bases` A and B."""
    return jnp.einsum("ij,njk,lk->nil", bases[0], blocks, bases[1]) if bases else blocks


def cosines(side: int) -> np.ndarray:
    """Returns the matrix [side, side] of the cosine transform DCT-II, whose inverse is its
    transpose."""
    frequency, place = np.meshgrid(np.arange(side), np.arange(side), indexing="ij")
    matrix = np.cos(np.pi * frequency * (2 * place + 1) / (2 * side)) * np.sqrt(2 / side)
    matrix[0] /= np.sqrt(2)
    return matrix.astype(np.float32)


def _exact(values: jax.Array) -> Code:
    return (values,)


def _first(code: Code, shape: tuple[int, ...]) -> jax.Array:
    return code[0]


def encode_in_two_bits(values: jax.Array) -> Code:
    """Returns the signs and magnitudes of `values`, four in each byte, and the two magnitudes."""
    magnitudes = jnp.abs(values)
    is_large = magnitudes > jnp.mean(magnitudes)

    def mean_of(chosen: jax.Array) -> jax.Array:
        return jnp.sum(magnitudes, where=chosen) / jnp.maximum(jnp.sum(chosen), 1)

    bits = 2 * is_large.astype(jnp.uint8) + (values >= 0).astype(jnp.uint8)
    bits = jnp.pad(bits.reshape(-1), (0, -bits.size % 4)).reshape(-1, 4)
    packed = jnp.sum(bits << jnp.arange(0, 8, 2, dtype=jnp.uint8), axis=1, dtype=jnp.uint8)
    return packed, jnp.stack([mean_of(~is_large), mean_of(is_large)])


def decode_two_bits(code: Code, shape: tuple[int, ...]) -> jax.Array:
    """Inverts `encode_in_two_bits`, up to the rounding. `shape` is that of the values."""
    packed, magnitudes = code
    bits = (packed[:, None] >> jnp.arange(0, 8, 2, dtype=jnp.uint8)) & 3
    bits = bits.reshape(-1)[: math.prod(shape)].reshape(shape)
    return jnp.where(bits & 1, 1.0, -1.0) * magnitudes[(bits >> 1).astype(jnp.int32)]
