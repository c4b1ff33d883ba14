"""Norms and weighted sums of the gradients of single examples, without these gradients.

Goodfellow 2015, *Efficient Per-Example Gradient Computations*, arXiv:1510.01799; Li et al. 2021,
*Large Language Models Can Be Strong Differentially Private Learners*, arXiv:2110.05679, §4; Bu et
al. 2022, arXiv:2210.00038 (Book-Keeping). An example uses y = x·W at T positions. With δ = ∂ℓ/∂y:

    ∂ℓ/∂W = xᵀ·δ                          [inputs, T]·[T, outputs]
    ‖xᵀ·δ‖² = ⟨x·xᵀ, δ·δᵀ⟩                two Gram matrices [T, T]
    Σ_i c_i·x_iᵀ·δ_i = xᵀ·(c·δ)           one matmul for all examples, as without clipping

A weight that is used again has more positions. A lookup is such a product with a one-hot x, and a
tied table has both. `factoring.py` finds these factors in a traced gradient.
"""

import math
from dataclasses import dataclass, field
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from research.base import Tree
from research.privacy.clipping import EXACT, Groups, scaled_sum

Shape = tuple[int, ...]

WORK_PER_ENTRY = 128
"""Number of multiplications in the time in which a device stores one entry of an example's
gradient, and reads it for the norm and for the sum."""
ROUNDING = 2.0**-24
"""Relative error of one operation in float32."""
TINY = 2.0**-126
"""The smallest product that float32 does not round to 0."""


class Norms(NamedTuple):
    """The bounds of a squared norm that rounding leaves open."""

    least: Tree
    most: Tree


@jax.tree_util.register_dataclass
@dataclass(frozen=True)
class Product:
    """The gradient `(left * right).sum(0)`.

    Both factors are [positions, ...], with the axes of the weight. A factor has the size 1 on the
    axes of the other one. Both have the axes of layers or experts, which are *groups*.
    """

    left: jax.Array
    right: jax.Array

    @property
    def shape(self) -> Shape:
        return np.broadcast_shapes(self.left.shape[1:], self.right.shape[1:])

    def axes(self) -> tuple[list[int], list[int], list[int]]:
        """Returns the weight's axes that are groups, those of the left and those of the right."""
        sizes = [*enumerate(zip(self.left.shape[1:], self.right.shape[1:], strict=True))]
        return (
            [axis for axis, (left, right) in sizes if left == right],
            [axis for axis, (left, right) in sizes if left > right],
            [axis for axis, (left, right) in sizes if left < right],
        )

    def matrices(self) -> tuple[jax.Array, jax.Array]:
        """Returns x [positions, groups, inputs] and δ [positions, groups, outputs]. A single group
        has no axis, since XLA would transpose such factors in a slow loop on CPUs."""
        groups, inputs, outputs = self.axes()
        order = [0, *(axis + 1 for axis in (*groups, *inputs, *outputs))]
        num_groups = math.prod(self.shape[axis] for axis in groups)
        size = (len(self.left), num_groups, -1) if num_groups > 1 else (len(self.left), -1)
        return self.left.transpose(order).reshape(size), self.right.transpose(order).reshape(size)

    def dense(self) -> jax.Array:
        """Returns the gradient itself, in float32."""
        groups, inputs, outputs = self.axes()
        order = [*groups, *inputs, *outputs]
        by_group = _exact_einsum("t...i,t...o->...io", *self.matrices())
        return by_group.reshape([self.shape[axis] for axis in order]).transpose(np.argsort(order))

    def is_cheaper(self) -> bool:
        """Returns whether the two Gram matrices take less time than the stored gradient."""
        _, of_left, of_right = self.axes()
        inputs = math.prod(self.shape[axis] for axis in of_left)
        outputs = math.prod(self.shape[axis] for axis in of_right)
        return len(self.left) ** 2 * (inputs + outputs) <= WORK_PER_ENTRY * inputs * outputs


@jax.tree_util.register_dataclass
@dataclass(frozen=True)
class Lookup:
    """The gradient of a table, which has the sum of its positions' `values` in each read row."""

    rows: jax.Array  # [positions]
    values: jax.Array  # [positions, ...], with the size 1 on the table's axis of rows
    axis: int = field(metadata={"static": True})
    num_rows: int = field(metadata={"static": True})

    @property
    def shape(self) -> Shape:
        sizes = self.values.shape[1:]
        return *sizes[: self.axis], self.num_rows, *sizes[self.axis + 1 :]

    def dense(self) -> jax.Array:
        """Returns the gradient itself, in float32."""
        values = self.values.squeeze(self.axis + 1).astype(jnp.float32)
        return jnp.moveaxis(jax.ops.segment_sum(values, self.rows, self.num_rows), 0, self.axis)


@jax.tree_util.register_dataclass
@dataclass(frozen=True)
class Factored:
    """The gradient of one weight for one example, as the sum of its `product` and its `lookup`.

    If it has both, the left factor of the product has the table's rows, and no other axis.
    """

    product: Product | None = None
    lookup: Lookup | None = None

    def dense(self) -> jax.Array:
        """Returns the gradient itself, in float32."""
        terms = [each.dense() for each in (self.product, self.lookup) if each is not None]
        return sum(terms[1:], terms[0])

    def squared_norm(self) -> Norms:
        """Returns the bounds of the squared norm. They are close unless the positions nearly cancel
        each other, since a Gram form then subtracts large numbers."""
        terms = []  # each is [groups, positions, positions]
        features = 0
        underflow: jax.Array | float = 0.0
        if self.product is not None:
            x, delta = self.product.matrices()
            grams = _gram(x), _gram(delta)
            terms.append(grams[0] * grams[1])
            features += x.shape[-1] + delta.shape[-1]
            # A huge factor can multiply what the Gram matrix of a tiny one has lost.
            squares = sum(jnp.trace(gram, axis1=-2, axis2=-1).sum() for gram in grams)
            underflow = TINY * features * len(x) * squares
        if self.lookup is not None:
            rows = self.lookup.rows
            values = self.lookup.values.reshape(len(rows), -1)
            terms.append(jnp.where(rows[:, None] == rows, _gram(values), 0))
            features += values.shape[-1]
        if self.product is not None and self.lookup is not None:
            terms.append(2 * x[:, rows] * _exact_einsum("so,to->st", delta, values))
        total = jnp.stack([each.sum() for each in terms]).sum()
        size = jnp.stack([jnp.abs(each).sum() for each in terms]).sum()
        # If all features are equal, each addition rounds in the same direction, by a quarter of
        # `ROUNDING` on average. Only the part of the terms that cancels can multiply that error.
        error = ROUNDING * (8 + features / 4) * (size - jnp.abs(total)) + underflow
        return Norms(jnp.maximum(total - error, 0), jnp.abs(total) + error)

    def weighted_sum(self, factors: jax.Array) -> jax.Array:
        """Returns Σ_i c_i·g_i in float32, if all arrays have a first axis of examples. An example
        with the factor 0 adds nothing, even if its gradient is not finite."""
        sums = []
        if self.product is not None:
            left = _as_positions(self.product.left, factors)
            right = _as_positions(_scaled(self.product.right, factors), factors)
            sums += [Product(left, part).dense() for part in _summands(right, left.dtype)]
        if (lookup := self.lookup) is not None:
            values = _as_positions(_scaled(lookup.values, factors), factors)
            sums.append(Lookup(lookup.rows.ravel(), values, lookup.axis, lookup.num_rows).dense())
        return sum(sums[1:], sums[0])


Gradient = Factored | jax.Array
"""The gradient of one weight for one example."""


def is_factored(node: object) -> bool:
    """Returns whether a node of a tree of gradients has factors in the place of an array."""
    return isinstance(node, Factored)


def squared_norms(gradients: Tree, groups: Groups) -> Norms:
    """Returns the bounds of the squared norms [groups] of one example's `gradients`."""
    leaves, structure = jax.tree.flatten(gradients, is_leaf=is_factored)
    least = [*leaves]
    most = [*leaves]
    for position, gradient in enumerate(leaves):
        if isinstance(gradient, Factored):  # its norm stands for its array
            least[position], most[position] = map(jnp.sqrt, gradient.squared_norm())
    trees = (jax.tree.unflatten(structure, norms) for norms in (least, most))
    return Norms(*map(groups.squared_norms, trees))


def weighted_sum(gradients: Gradient, factors: jax.Array) -> jax.Array:
    """Returns the sum of one weight's `gradients` [examples, ...] times their `factors`."""
    if isinstance(gradients, Factored):
        return gradients.weighted_sum(factors)
    return scaled_sum(gradients, factors)


def dense(gradient: Gradient) -> jax.Array:
    """Returns one weight's `gradient` for one example as an array of float32."""
    return gradient.dense() if isinstance(gradient, Factored) else gradient.astype(jnp.float32)


def _exact_einsum(formula: str, *operands: jax.Array) -> jax.Array:
    """Multiplies without rounding the operands, and adds in float32."""
    if any(operand.dtype != jnp.bfloat16 for operand in operands):
        operands = tuple(operand.astype(jnp.float32) for operand in operands)
    return jnp.einsum(formula, *operands, precision=EXACT, preferred_element_type=jnp.float32)


def _gram(factor: jax.Array) -> jax.Array:
    """Returns [groups, positions, positions] for a factor [positions, groups, features]."""
    return _exact_einsum("s...i,t...i->...st", factor, factor)


def _scaled(rows: jax.Array, factors: jax.Array) -> jax.Array:
    return rows.astype(jnp.float32) * factors.reshape(-1, *[1] * (rows.ndim - 1))


def _as_positions(rows: jax.Array, factors: jax.Array) -> jax.Array:
    """Returns [examples · positions, ...], with zeros for the examples whose factor is 0."""
    is_kept = factors.reshape(-1, *[1] * (rows.ndim - 1)) > 0
    return jax.lax.collapse(jnp.where(is_kept, rows, 0), 0, 2)


def _summands(scaled: jax.Array, dtype: jnp.dtype) -> list[jax.Array]:
    """Returns arrays whose sum is `scaled`. One array of bfloat16 could round an example past its
    bound, whereas two have 16 bits of precision, and are still faster than a matmul in float32."""
    if dtype != jnp.bfloat16:
        return [scaled]
    high = jax.lax.reduce_precision(scaled, exponent_bits=8, mantissa_bits=7)  # XLA keeps this one
    return [high.astype(dtype), (scaled - high).astype(dtype)]
