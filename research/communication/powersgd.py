"""PowerSGD: low-rank compression of gradient matrices, with one step of power iteration.

Vogels, Karimireddy and Jaggi 2019, *PowerSGD: Practical Low-Rank Gradient Compression for
Distributed Optimization*, arXiv:1905.13727, Alg. 1 and 2. For every gradient matrix G_r [a, b] of
replica r, starting with the Q [b, rank] of the previous step (warm start), which all replicas have:

    M_r ← G_r + e_r
    P ← mean_r M_r·Q               P ← P with orthonormal columns (Gram-Schmidt)
    Q ← mean_r M_rᵀ·P
    result M̂ = P·Qᵀ                e_r ← M_r - M̂

A replica sends all-reduces of P and Q: 4·rank·(a + b) bytes instead of 4·a·b. Vectors are averaged
exactly, and so are matrices that would not become smaller. An array with more dimensions is
reshaped to the matrix with the smallest a + b. Arrays that are stacked over layers have one matrix
per layer.

Checked against Alg. 1 and 2 in NumPy, and against the best approximation by singular values. The
authors' code: epfml/powersgd, `train.py` with `RankKReducer` (run). Departures: the paper does not
treat matrices of a lower rank. Here, a column of P that depends on the earlier ones is zero, and a
zero column of Q starts again from its random initial value. Otherwise a single zero gradient, such
as the first one of LoRA's A, would freeze a matrix. The authors always take the first dimension as
the rows, and compress every matrix. Their Alg. 2 steps by M̂ + m with the momentum m, whereas
--optimizer.nesterov steps by M̂ + μ·m.
"""

import math
from dataclasses import dataclass, field
from functools import partial
from typing import ClassVar, NamedTuple

import jax
import jax.numpy as jnp
from jax.sharding import PartitionSpec

from research.base import Tree
from research.base.configuration import PositiveInt
from research.base.meanings import STATE, declare
from research.communication.average import average
from research.communication.collective import (
    Collective,
    Exchange,
    Replicas,
    StepContext,
    leaves_by_name,
)
from research.communication.message import Message, of_leaves
from research.errors import UserError
from research.models.parameters import Describe, without_model

EPSILON = 1e-5
"""Share of a column's norm below which its remainder in Gram-Schmidt counts as rounding."""


@dataclass(frozen=True)
class PowerSGD(Exchange):
    """Averages low-rank approximations of gradient matrices, with error feedback (PowerSGD)."""

    delays: ClassVar[bool] = True

    rank: PositiveInt = field(default=4, metadata=declare(STATE))
    """Rank of the approximation of each matrix."""

    def collective(self, replicas: Replicas) -> Collective:
        return powersgd(self.rank, describe=replicas.describe)


MatrixShape = tuple[int, int, int]
"""Number of matrices, rows, columns."""


class LowRank(NamedTuple):
    """The state of a replica."""

    error: Tree  # e: compression error of every array
    right: dict[str, jax.Array]  # Q [..., matrices, columns, rank] by compressed array


def powersgd(rank: int, seed: int = 0, *, describe: Describe = without_model) -> Collective:
    """Returns the collective that averages with approximations of this `rank`."""

    def normal(shape: MatrixShape, like: jax.Array, number: jax.Array) -> jax.Array:
        key = jax.random.fold_in(jax.random.key(seed), number)
        return jax.random.normal(key, shape, like.dtype)

    def random_right(like: Tree) -> dict[str, jax.Array]:
        right = {}
        for number, (name, leaf) in enumerate(leaves_by_name(like)):
            if (shape := matrix_shape(name, leaf.shape, rank, describe)) is not None:
                parameter = describe(name)
                draw = partial(normal, (shape[0] // parameter.count(leaf), shape[2], rank), leaf)
                right[name] = parameter.for_each(draw)(parameter.seeds(leaf, number))
        return right

    def init(like: Tree) -> LowRank:
        if not (right := random_right(like)):
            raise UserError(
                f"rank {rank} does not compress any array of this model: use a smaller rank, or "
                "--algorithm.exchange mean"
            )
        return LowRank(jax.tree.map(jnp.zeros_like, like), right)

    def apply(tree: Tree, state: LowRank, context: StepContext) -> tuple[Tree, LowRank]:
        results, errors, right = [], [], jax.tree.map(_warm_start, state.right, random_right(tree))
        specs = context.specs or (None,) * len(jax.tree.leaves(tree))
        for spec, (name, x), e in zip(
            specs, leaves_by_name(tree), jax.tree.leaves(state.error), strict=True
        ):
            shape = matrix_shape(name, x.shape, rank, describe)
            if shape is None:
                results.append(average(x, context, spec))
                errors.append(e)
                continue
            is_dead = context.alive is not None and ~context.alive
            corrected = jnp.where(is_dead, 0, x) + e
            matrices = corrected.reshape(*right[name].shape[:-2], *shape[1:])
            result, right[name] = approximate(matrices, right[name], context)
            result = result.reshape(x.shape)
            results.append(result)
            errors.append(jnp.where(is_dead, e, corrected - result))
        structure = jax.tree.structure(tree)
        return jax.tree.unflatten(structure, results), LowRank(
            jax.tree.unflatten(structure, errors), right
        )

    def messages(shapes: Tree, replicas: Replicas) -> list[Message]:
        sent: list[Message] = []
        for name, leaf in leaves_by_name(shapes):
            shape = matrix_shape(name, leaf.shape, rank, describe)
            if shape is None:
                sent += of_leaves("all-reduce", leaf, replicas.devices)
            elif replicas.devices > 1:
                count, rows, columns = shape
                for turn, side in enumerate((rows, columns)):
                    size, dtype = count * side * rank, str(leaf.dtype)
                    sent.append(Message("all-reduce", dtype, size, replicas.devices, turn))
        return sent

    return Collective(init, apply, messages)


def _warm_start(right: jax.Array, initial: jax.Array) -> jax.Array:
    """Returns Q with `initial` columns in place of zeros. The other columns are rescaled, which
    does not change P, so that M·Q does not underflow for tiny gradients."""
    largest = jnp.max(jnp.abs(right), axis=-2, keepdims=True)
    return jnp.where(largest == 0, initial, right / jnp.where(largest == 0, 1, largest))


def approximate(
    matrix: jax.Array, right: jax.Array, context: StepContext
) -> tuple[jax.Array, jax.Array]:
    """Returns M̂ and the new Q, from M = `matrix` [..., rows, columns] and Q = `right`."""
    replicated = PartitionSpec()  # P and Q are small, so every device of a replica has them whole
    left = orthonormal(average(matrix @ right, context, replicated))
    right = average(matrix.mT @ left, context, replicated)
    return left @ right.mT, right


def orthonormal(columns: jax.Array) -> jax.Array:
    """Orthonormalizes `columns` [..., rows, rank] by Gram-Schmidt, as in the paper. The result does
    not depend on the sharding of the rows."""
    finished: list[jax.Array] = []
    for number in range(columns.shape[-1]):
        column = columns[..., number]
        rounding = EPSILON * jnp.linalg.norm(column, axis=-1, keepdims=True)
        for other in finished:
            column = column - jnp.sum(column * other, axis=-1, keepdims=True) * other
        norm = jnp.sqrt(jnp.sum(column**2, axis=-1, keepdims=True))
        finished.append(column / jnp.where(norm <= rounding, jnp.inf, norm))
    return jnp.stack(finished, axis=-1)


def matrix_shape(
    name: str, shape: tuple[int, ...], rank: int, describe: Describe = without_model
) -> MatrixShape | None:
    """Returns the shape in which an array is compressed, or None if it is not compressed."""
    stacked_axes = describe(name).layers
    count, sizes = math.prod(shape[:stacked_axes]), shape[stacked_axes:]
    options = [(math.prod(sizes[:axis]), math.prod(sizes[axis:])) for axis in range(1, len(sizes))]
    if not options:
        return None
    rows, columns = min(options, key=sum)
    if rank * (rows + columns) >= rows * columns:
        return None
    return count, rows, columns
