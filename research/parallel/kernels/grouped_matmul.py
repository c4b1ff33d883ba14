"""Grouped matmuls: each group of rows is multiplied by a matrix of its own, such as an expert's.

`batched` needs the same number of rows for every expert, and `grouped` does not.

The kernels follow MegaBlocks, Gale et al. 2022, arXiv:2211.15841.
`jax.lax.ragged_dot` is not used, because XLA for CPUs and GPUs multiplies all rows by all matrices.
Each kernel here works on tiles of rows, and a tile at the border of two groups is computed twice.

    hopper     JAX's Mosaic kernels for the H100 and H200
    megablox   JAX's Mosaic kernels for TPUs
    tiles      a loop of XLA's own matmuls, for all other devices, types and shapes

The sizes of the groups add up to the number of rows: Mosaic leaves other rows undefined.
"""

import importlib
from collections.abc import Callable
from contextlib import AbstractContextManager
from dataclasses import dataclass
from functools import partial
from types import ModuleType
from typing import Literal, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax.ad_checkpoint import checkpoint_name

from research.base.spelling import has_arguments, setting
from research.errors import UserError
from research.hosts.group.log import warn_of_cost
from research.parallel.jaxprs.surroundings import OUTERMOST
from research.parallel.kernels.choices import FAILED, has_fault, run_alone
from research.parallel.kernels.custom_kernels import difference, stating_work
from research.parallel.layer_stacks.remat import SAVED
from research.parallel.spmd.compilation import HOPPER, compute_capability, counting_cores
from research.parallel.spmd.mesh import platform
from research.parallel.spmd.side_by_side import is_side_by_side

Choice = Literal["auto", "xla", "pallas"]
Operands = tuple[jax.Array, ...]
"""The rows, the weights and the sizes of the groups, which the backward pass reads again."""

LANES = 128
"""Number that divides both sizes of a matrix, if Mosaic is to multiply by it."""
BLOCK = 64
"""Rows of a tile on a CPU: enough for a fast matmul, and few enough to need little padding."""


class Kernel(NamedTuple):
    """The two matmuls that a grouped matmul and its gradient consist of."""

    matmul: Callable[[jax.Array, jax.Array, jax.Array, bool], jax.Array]
    """`matmul(rows, weights, sizes, transposed)`: [n, in] by [group, in, out] or its transpose."""
    outer: Callable[[jax.Array, jax.Array, jax.Array], jax.Array]
    """`outer(left, right, sizes)`: leftᵀ · right of each group, [group, in, out]."""


def batched(rows: jax.Array, weights: jax.Array) -> jax.Array:
    """Multiplies `rows` [expert, batch, n, in] by `weights` [expert, in, out]."""
    if platform() != "cpu":
        return jnp.einsum("ebni,eio->ebno", rows, weights)
    experts, batch, n, width = rows.shape
    # One dimension for batch and rows halves the time of the gradient on a CPU.
    return (rows.reshape(experts, batch * n, width) @ weights).reshape(experts, batch, n, -1)


def grouped(
    rows: jax.Array, weights: jax.Array, sizes: jax.Array, choice: Choice = "auto"
) -> jax.Array:
    """Multiplies `rows` [n, in] by `weights` [group, in, out], `sizes[i]` rows by matrix i.

    Only a CPU allows further rows, which give zeros. Raises UserError if the `choice` is pallas,
    but no such kernel applies.
    """
    if OUTERMOST.value.is_plain:
        return jax.lax.ragged_dot(rows, weights, sizes)
    if platform() == "cpu" and choice != "pallas":
        return multiply(TILES, rows, weights, sizes)
    if len(weights) == 1:
        return rows @ weights[0]
    return checkpoint_name(multiply(choose_kernel(choice, weights), rows, weights, sizes), SAVED)


def choose_kernel(choice: Choice, weights: jax.Array) -> Kernel:
    """Returns the kernel for `weights` [group, in, out]. Warns once if `auto` falls back."""
    if choice == "xla":
        return TILES
    if (obstacle := obstacle_to_kernel(weights)) is None:
        return _of_pallas()
    if choice == "pallas":
        raise UserError(f"--model.expert-kernel pallas {obstacle}: use --model.expert-kernel auto")
    silence = "" if has_arguments() else ", or accept it with --model.expert-kernel xla"
    warn_of_cost(
        "experts fall back to a loop that copies each expert's matrices 5 times, with up to 25 % "
        f"more FLOPs, because the grouped kernel {obstacle}: give each device one expert with "
        f"{setting('mesh.expert')}{silence}"
    )
    return TILES


def obstacle_to_kernel(weights: jax.Array) -> str | None:
    """Returns why no kernel from Pallas can multiply by `weights`, or None."""
    if platform() != "tpu" and (platform() != "gpu" or compute_capability() != HOPPER):
        return "runs only on TPUs and on GPUs of the H100's generation"
    if weights.dtype != jnp.bfloat16:
        return f"needs {setting('model.dtype', 'bfloat16')}"
    if any(size % LANES for size in weights.shape[1:]):
        sizes = " and ".join(map(str, sorted(weights.shape[1:])))
        return f"needs a width and hidden units per device that {LANES} divides, not {sizes}"
    if is_side_by_side():
        return "does not work with per-example gradients or --algorithm.schedule vmap"
    return FAILED if has_fault(GroupedTrial(_of_pallas())) else None


def _of_pallas() -> Kernel:
    return MEGABLOX if platform() == "tpu" else MOSAIC_GPU


@partial(jax.custom_vjp, nondiff_argnums=(0,))
def multiply(kernel: Kernel, rows: jax.Array, weights: jax.Array, sizes: jax.Array) -> jax.Array:
    """Computes `grouped` with this `kernel`."""
    return kernel.matmul(rows, weights, sizes, False)


def _forward(kernel: Kernel, *arguments: jax.Array) -> tuple[jax.Array, Operands]:
    return multiply(kernel, *arguments), arguments


def _backward(
    kernel: Kernel, saved: Operands, gradient: jax.Array
) -> tuple[jax.Array, jax.Array, None]:
    rows, weights, sizes = saved
    return kernel.matmul(gradient, weights, sizes, True), kernel.outer(rows, gradient, sizes), None


multiply.defvjp(_forward, _backward)


# A loop of XLA's matmuls ------------------------------------------------------------------------


class _Tile(NamedTuple):
    """The place of a tile of rows."""

    group: jax.Array
    first_row: jax.Array
    is_own: jax.Array
    """Whether each of its rows belongs to the group, [height, 1]."""

    def of(self, padded: jax.Array) -> jax.Array:
        return jax.lax.dynamic_slice_in_dim(padded, self.first_row, len(self.is_own))


def _height(rows: jax.Array, sizes: jax.Array) -> int:
    return BLOCK if platform() == "cpu" else max(len(rows) // (4 * len(sizes)) // 8 * 8, 8)


def _for_each_tile(
    step: Callable[[jax.Array, _Tile], jax.Array],
    first: jax.Array,
    rows: jax.Array,
    sizes: jax.Array,
) -> jax.Array:
    """Returns the result of a `step` after all tiles of some `rows`.

    A group begins with a new tile. The last tiles may be empty, and only a CPU skips them: an
    accelerator would have to ask its host whether the loop goes on.
    """
    groups = len(sizes)
    height = _height(rows, sizes)
    counts = -(-sizes // height)  # tiles of each group, rounded up
    number = jnp.arange((len(rows) + groups * (height - 1)) // height)
    group = jnp.minimum(jnp.sum(number[:, None] >= jnp.cumsum(counts), axis=1), groups - 1)
    ends = jnp.cumsum(sizes)[group]
    rank = number - (jnp.cumsum(counts) - counts)[group]  # of a tile within its group
    starts = jnp.minimum(ends - sizes[group] + rank * height, len(rows))

    def take_tile(n: jax.Array, result: jax.Array) -> jax.Array:
        is_own = jnp.arange(height)[:, None] < ends[n] - starts[n]
        return step(result, _Tile(group[n], starts[n], is_own))

    count = counts.sum() if platform() == "cpu" else len(number)
    return jax.lax.fori_loop(0, count, take_tile, first)


def _tiled_matmul(
    rows: jax.Array, weights: jax.Array, sizes: jax.Array, transposed: bool
) -> jax.Array:
    padded = jnp.pad(rows, ((0, _height(rows, sizes)), (0, 0)))

    def write(results: jax.Array, tile: _Tile) -> jax.Array:
        matrix = weights[tile.group].T if transposed else weights[tile.group]
        # A later tile overwrites the rows of other groups.
        result = jnp.where(tile.is_own, tile.of(padded), 0) @ matrix
        return jax.lax.dynamic_update_slice_in_dim(results, result, tile.first_row, 0)

    zeros = jnp.zeros((len(padded), weights.shape[1 if transposed else 2]), rows.dtype)
    return _for_each_tile(write, zeros, rows, sizes)[: len(rows)]


def _tiled_outer(left: jax.Array, right: jax.Array, sizes: jax.Array) -> jax.Array:
    padded = [jnp.pad(each, ((0, _height(left, sizes)), (0, 0))) for each in (left, right)]
    wide = jnp.promote_types(left.dtype, jnp.float32)

    def add(sums: jax.Array, tile: _Tile) -> jax.Array:
        left, right = map(tile.of, padded)
        columns = jnp.where(tile.is_own, left, 0).T
        if platform() == "cpu":  # its matmul is slow if XLA merges the transposition into it
            columns = jax.lax.optimization_barrier(columns)
        total = sums[tile.group] + jnp.matmul(columns, right, preferred_element_type=wide)
        return jax.lax.dynamic_update_index_in_dim(sums, total, tile.group, 0)

    zeros = jnp.zeros((len(sizes), left.shape[1], right.shape[1]), wide)
    return _for_each_tile(add, zeros, left, sizes).astype(left.dtype)


TILES = Kernel(_tiled_matmul, _tiled_outer)


# Mosaic -----------------------------------------------------------------------------------------


def _library(name: str) -> ModuleType:
    """Returns a module of JAX's kernels. They take seconds to import."""
    return importlib.import_module(f"jax.experimental.pallas.ops.{name}")


def _whole_tiles(rows: jax.Array, sizes: jax.Array, height: int) -> tuple[jax.Array, jax.Array]:
    """Returns `rows` and `sizes` with zeros in the last group, so that `height` divides."""
    padding = -len(rows) % height
    return jnp.pad(rows, ((0, padding), (0, 0))), sizes.at[-1].add(padding)


def _work(
    rows: jax.Array, sizes: jax.Array, height: int, columns: int
) -> AbstractContextManager[None]:
    """States the FLOPs of all tiles, with one more for each border between groups."""
    return stating_work(2 * (len(rows) + (len(sizes) - 1) * height) * rows.shape[1] * columns)


def _hopper_matmul(
    rows: jax.Array, weights: jax.Array, sizes: jax.Array, transposed: bool
) -> jax.Array:
    height = 128 if len(rows) >= 4 * 128 * len(sizes) else 64
    padded, sizes = _whole_tiles(rows, sizes, height)
    columns = weights.shape[1 if transposed else 2]
    with _work(padded, sizes, height, columns):
        result = _library("gpu.ragged_dot_mgpu").ragged_dot(
            padded,
            weights,
            group_sizes=sizes,
            transpose_rhs=transposed,
            **_hopper_blocks(height, columns),
        )
    return result[: len(rows)]


def _hopper_outer(left: jax.Array, right: jax.Array, sizes: jax.Array) -> jax.Array:
    height = 64
    left, _ = _whole_tiles(left, sizes, height)
    right, sizes = _whole_tiles(right, sizes, height)
    with _work(left, sizes, height, right.shape[1]), counting_cores():
        return _library("gpu.transposed_ragged_dot_mgpu").transposed_ragged_dot(
            left, right, group_sizes=sizes, **_hopper_blocks(LANES, right.shape[1])
        )


def _hopper_blocks(height: int, columns: int) -> dict[str, int]:
    """Returns the sizes of a kernel's blocks. Four steps of them take 160 KiB of shared memory."""
    neighbors = next(count for count in (8, 4, 2, 1) if columns % (count * LANES) == 0)
    blocks = {"block_m": height, "block_n": LANES, "block_k": 64}
    return blocks | {"max_concurrent_steps": 4, "grid_block_n": neighbors}


MOSAIC_GPU = Kernel(_hopper_matmul, _hopper_outer)


class _Tiling(NamedTuple):
    """The sizes of a tile's matmul on a TPU, in the order that JAX's kernels take."""

    height: int
    summed: int
    columns: int


def _tiling(rows: jax.Array, sizes: jax.Array, columns: int) -> _Tiling:
    """Returns the largest tiles that divide the matrices, and of which an average group has 4."""

    def width(size: int) -> int:
        return next(n for n in (1024, 512, 256, LANES) if size % n == 0)

    height = next((n for n in (512, 256) if len(rows) >= 4 * n * len(sizes)), LANES)
    return _Tiling(height, summed=width(rows.shape[1]), columns=width(columns))


def megablox(interpret: bool = False) -> Kernel:
    """Returns the kernel for TPUs. With `interpret`, it runs on any device."""

    def matmul(
        rows: jax.Array, weights: jax.Array, sizes: jax.Array, transposed: bool
    ) -> jax.Array:
        columns = weights.shape[1 if transposed else 2]
        tiling = _tiling(rows, sizes, columns)
        padded, sizes = _whole_tiles(rows, sizes, tiling.height)
        with _work(padded, sizes, tiling.height, columns):
            result = _library("tpu.megablox.gmm").gmm(
                padded,
                weights,
                sizes,
                rows.dtype,
                tiling,
                transpose_rhs=transposed,
                interpret=interpret,
            )
            return result[: len(rows)]

    def outer(left: jax.Array, right: jax.Array, sizes: jax.Array) -> jax.Array:
        tiling = _tiling(left, sizes, right.shape[1])
        left, _ = _whole_tiles(left, sizes, tiling.height)
        right, sizes = _whole_tiles(right, sizes, tiling.height)
        with _work(left, sizes, tiling.height, right.shape[1]):
            return _library("tpu.megablox.gmm").tgmm(
                left.T, right, sizes, left.dtype, tiling, interpret=interpret
            )

    return Kernel(matmul, outer)


MEGABLOX = megablox()


# The comparison with NumPy ----------------------------------------------------------------------


def difference_from_numpy(kernel: Kernel, sizes: tuple[int, ...] = (70, 0, 1, 1900, 129)) -> float:
    """Returns the `difference` of a matmul and its two gradients, in bfloat16 on this device."""
    random = np.random.default_rng(0)
    count = sum(sizes)
    shapes = (count, 3 * LANES), (len(sizes), 3 * LANES, 2 * LANES), (count, 2 * LANES)
    arrays = [random.normal(size=shape).astype(jnp.bfloat16) for shape in shapes]

    def with_gradients(
        rows: jax.Array, weights: jax.Array, gradient: jax.Array, sizes: jax.Array
    ) -> tuple[jax.Array, ...]:
        result, backward = jax.vjp(lambda *pair: multiply(kernel, *pair, sizes), rows, weights)
        return result, *backward(gradient)

    results = run_alone(with_gradients, *arrays, np.array(sizes, np.int32))
    rows, weights, gradient = (array.astype(np.float32) for array in arrays)
    parts = (np.split(array, np.cumsum(sizes)[:-1]) for array in (rows, gradient))
    groups = list(zip(weights, *parts, strict=True))
    expected = (
        np.concatenate([x @ w for w, x, _ in groups]),
        np.concatenate([dy @ w.T for w, _, dy in groups]),
        np.stack([x.T @ dy for _, x, dy in groups]),
    )
    return difference(results, expected)


@dataclass(frozen=True)
class GroupedTrial:
    """The `Trial` of a kernel from Pallas."""

    kernel: Kernel
    name: str = "the grouped matmul of Pallas"

    def trace(self) -> None:
        """Does nothing: JAX refuses this kernel only when it compiles it."""

    def difference(self) -> float:
        return difference_from_numpy(self.kernel)
