"""Shampoo: a preconditioner for the rows, and one for the columns of each matrix.

Gupta, Koren and Singer 2018, *Shampoo: Preconditioned Stochastic Tensor Optimization*,
arXiv:1802.09568. For every matrix W [m, n] of a hidden layer with gradient G:

    L ← L + GGᵀ
    R ← R + GᵀG
    W ← W - η·L^(-1/4) G R^(-1/4)

As Shi et al. 2023, *A Distributed Data-Parallel PyTorch Implementation of the Distributed Shampoo
Optimizer*, arXiv:2309.06497, do, this file replaces

    sums                L ← β₂·L + (1-β₂)·GGᵀ, and R too, corrected for their bias
    the gradient        by its mean M ← β₁·M + (1-β₁)·G, corrected too
    the length          of an update by that of Adam ("grafting"), for each matrix
    the first k steps   by those of Adam

and computes the roots every k-th step only, from eigenvalues λ as (λ + ε)^(-1/4).

Adam trains all other parameters. Each matrix has one owner, which keeps the whole state. With B
bytes of a matrix on a device, gradient and update cost what the momentum costs in Muon.

Checked against these equations in SciPy, with zero gradients, and against the orthogonal factor of
a constant gradient. Other code: facebookresearch/optimizers of November 2024, `DistributedShampoo`
(run). Departures: the four replacements above. Large matrices are not divided into blocks.
"""

from dataclasses import dataclass
from typing import NamedTuple

import jax
import jax.numpy as jnp
import optax

from research.base.configuration import Decay, NonNegativeFloat, PositiveFloat, PositiveInt
from research.optimizers.matrix_parameters import at_owners, outer_products, with_adam_for_others
from research.optimizers.optimizer import MatrixOptimizer


@dataclass(frozen=True)
class Shampoo(MatrixOptimizer):
    """Shampoo (Gupta et al. 2018) for matrices of hidden layers, and Adam for other parameters."""

    beta1: Decay = 0.9
    """Decay of the mean of gradients."""

    beta2: Decay = 0.99
    """Decay of both preconditioners, and of Adam's second moment."""

    epsilon: PositiveFloat = 1e-10
    """ε: number added to the eigenvalues of the preconditioners."""

    period: PositiveInt = 10
    """k: steps from one computation of the roots to the next."""

    weight_decay: NonNegativeFloat = 0.0
    """Weight decay of matrices of hidden layers."""

    def transformation(self, rate: optax.Schedule) -> optax.GradientTransformation:
        scale = scale_by_shampoo(self.beta1, self.beta2, self.epsilon, self.period)
        return with_adam_for_others(scale, rate, self.weight_decay)


class ShampooState(NamedTuple):
    """The state of matrices [..., m, n]."""

    mean: jax.Array  # M [..., m, n]
    square: jax.Array  # Adam's second moment [..., m, n]
    left: jax.Array  # L [..., m, m]
    right: jax.Array  # R [..., n, n]
    left_root: jax.Array  # L^(-1/4) [..., m, m]
    right_root: jax.Array  # R^(-1/4) [..., n, n]


def scale_by_shampoo(
    beta1: float, beta2: float, epsilon: float, period: int
) -> optax.GradientTransformation:
    """Returns the transformation of the gradients of matrices."""

    def init(w: jax.Array) -> ShampooState:
        left, right = (jnp.zeros_like(product) for product in outer_products(w))
        return ShampooState(jnp.zeros_like(w), jnp.zeros_like(w), left, right, left, right)

    # The roots magnify the smallest eigenvalues, which a TPU's matmuls in bfloat16 would lose.
    @jax.default_matmul_precision("highest")
    def update(
        g: jax.Array, state: ShampooState, step: jax.Array
    ) -> tuple[jax.Array, ShampooState]:
        products = outer_products(g)
        left = beta2 * state.left + (1 - beta2) * products[0]
        right = beta2 * state.right + (1 - beta2) * products[1]
        mean = beta1 * state.mean + (1 - beta1) * g
        square = beta2 * state.square + (1 - beta2) * g**2
        correction = 1 - beta2**step

        left_root, right_root = jax.lax.cond(
            step % period == 0,
            lambda: (_root(left / correction, epsilon), _root(right / correction, epsilon)),
            lambda: (state.left_root, state.right_root),
        )
        corrected = mean / (1 - beta1**step)
        adam = corrected / (jnp.sqrt(square / correction) + 1e-8)
        direction = left_root @ corrected @ right_root
        direction *= _length(adam) / jnp.maximum(_length(direction), 1e-30)
        direction = jnp.where(step < period, adam, direction)
        return direction, ShampooState(mean, square, left, right, left_root, right_root)

    return at_owners(init, update)


def _length(matrices: jax.Array) -> jax.Array:
    return jnp.linalg.norm(matrices, axis=(-2, -1), keepdims=True)


def _root(matrices: jax.Array, epsilon: float) -> jax.Array:
    """Returns the inverse fourth root of the symmetric matrices [..., m, m]."""
    values, vectors = jnp.linalg.eigh(matrices)
    return vectors * (jnp.maximum(values, 0) + epsilon)[..., None, :] ** -0.25 @ vectors.mT
