"""SOAP: Adam in the eigenbasis of Shampoo's preconditioner.

Vyas et al. 2024, *SOAP: Improving and Stabilizing Shampoo using Adam*, arXiv:2409.11321. For every
matrix W [m, n] of a hidden layer with gradient G:

    M ← β₁·M + (1-β₁)·G
    V ← β₂·V + (1-β₂)·(Q_LᵀGQ_R)²                elementwise
    W ← W - η·Q_L [Q_LᵀMQ_R / √V] Q_Rᵀ           M and V corrected for their bias, as in Adam
    L ← β₂·L + (1-β₂)·GGᵀ
    R ← β₂·R + (1-β₂)·GᵀG
    Q_L ← qr(L·Q_L),  Q_R ← qr(R·Q_R)            every k-th step

The first step only initializes L, R and their eigenvectors Q. Before each `qr`, the columns of Q
are sorted by their eigenvalues. Checked against this rule in NumPy. The authors' code:
nikhilvyas/SOAP, `soap.py` (run, with gradients of full rank). Departures:

- After few gradients, many eigenvalues are 0, and their eigenvectors depend on rounding. Every mesh
  would then train another model. Here, such columns of Q start as fixed vectors, and a refresh only
  makes them orthogonal to the others.
- The authors also rotate embeddings and the output layer.
- The authors do not rotate sides of more than 10,000 rows. This file rotates all of them.
- The authors' default weight decay is 0.01, and ours is 0.

Adam trains all other parameters. Each matrix has one owner, which keeps M, V, L, R and Q. With B
bytes of a matrix on a device, gradient and update cost what the momentum costs in Muon.
"""

from dataclasses import dataclass
from typing import NamedTuple

import jax
import jax.numpy as jnp
import optax

from research.base.configuration import Decay, NonNegativeFloat, PositiveFloat, PositiveInt
from research.optimizers.matrix_parameters import at_owners, outer_products, with_adam_for_others
from research.optimizers.optimizer import MatrixOptimizer

NEGLIGIBLE = 1e-5
"""Share of the largest eigenvalue below which float32 does not determine an eigenvector."""


@dataclass(frozen=True)
class SOAP(MatrixOptimizer):
    """SOAP (Vyas et al. 2024) for matrices of hidden layers, and Adam for other parameters."""

    beta1: Decay = 0.95
    """Decay of the first moment."""

    beta2: Decay = 0.95
    """Decay of the second moment, and of both preconditioners."""

    epsilon: PositiveFloat = 1e-8
    """Number added to the denominator."""

    period: PositiveInt = 10
    """k: steps from one update of the eigenvectors to the next."""

    weight_decay: NonNegativeFloat = 0.0
    """Weight decay of matrices of hidden layers."""

    def transformation(self, rate: optax.Schedule) -> optax.GradientTransformation:
        scale = scale_by_soap(self.beta1, self.beta2, self.epsilon, self.period)
        return with_adam_for_others(scale, rate, self.weight_decay)


class SOAPState(NamedTuple):
    """The state of matrices [..., m, n]."""

    mean: jax.Array  # M [..., m, n]
    square: jax.Array  # V [..., m, n], in the eigenbasis
    left: jax.Array  # L [..., m, m]
    right: jax.Array  # R [..., n, n]
    left_basis: jax.Array  # Q_L [..., m, m]
    right_basis: jax.Array  # Q_R [..., n, n]


def scale_by_soap(
    beta1: float, beta2: float, epsilon: float, period: int
) -> optax.GradientTransformation:
    """Returns the transformation of the gradients of matrices."""

    def init(w: jax.Array) -> SOAPState:
        left, right = (jnp.zeros_like(product) for product in outer_products(w))
        return SOAPState(jnp.zeros_like(w), jnp.zeros_like(w), left, right, left, right)

    # The bases must stay orthogonal, which a TPU's matmuls in bfloat16 would not keep them.
    @jax.default_matmul_precision("highest")
    def update(g: jax.Array, state: SOAPState, step: jax.Array) -> tuple[jax.Array, SOAPState]:
        is_first = step == 1
        left_basis, right_basis = state.left_basis, state.right_basis
        mean = beta1 * state.mean + (1 - beta1) * g
        rotated = left_basis.mT @ g @ right_basis  # zero in the first step
        square = beta2 * state.square + (1 - beta2) * rotated**2
        # Without the first step, these are the corrections of Adam.
        mean = jnp.where(is_first, 0, mean)
        corrected = left_basis.mT @ mean @ right_basis / (1 - beta1 ** jnp.maximum(step - 1, 1))
        size = jnp.sqrt(square / (1 - beta2 ** jnp.maximum(step - 1, 1))) + epsilon
        direction = left_basis @ (corrected / size) @ right_basis.mT

        products = outer_products(g)
        left = beta2 * state.left + (1 - beta2) * products[0]
        right = beta2 * state.right + (1 - beta2) * products[1]

        def initialize() -> tuple[jax.Array, jax.Array, jax.Array]:
            # G's singular vectors are the eigenvectors of L and R, with less rounding.
            u, singular, v = jnp.linalg.svd(g)
            return square, _first_basis(u, singular**2), _first_basis(v.mT, singular**2)

        def refresh() -> tuple[jax.Array, jax.Array, jax.Array]:
            rows, new_left = _iterate(left, left_basis)
            columns, new_right = _iterate(right, right_basis)
            sorted_square = jnp.take_along_axis(square, rows[..., :, None], axis=-2)
            sorted_square = jnp.take_along_axis(sorted_square, columns[..., None, :], axis=-1)
            return sorted_square, new_left, new_right

        def keep() -> tuple[jax.Array, jax.Array, jax.Array]:
            return square, left_basis, right_basis

        # 0: most steps, 1: every k-th one, 2: the first one
        choice = jnp.where(is_first, 2, ((step - 1) % period == 0).astype(jnp.int32))
        square, *bases = jax.lax.switch(choice, (keep, refresh, initialize))
        return direction, SOAPState(mean, square, left, right, *bases)

    return at_owners(init, update)


def _first_basis(vectors: jax.Array, values: jax.Array) -> jax.Array:
    """Returns Q from eigenvectors [..., m, m] and their falling eigenvalues, whose zeros may be
    missing."""
    values = jnp.zeros_like(vectors[..., 0]).at[..., : values.shape[-1]].set(values)
    fixed = jax.random.normal(jax.random.key(0), vectors.shape[-2:], vectors.dtype)
    basis = _completed(vectors, values, fixed)
    # Without a gradient, the basis is that of Adam, as in the authors' program.
    return jnp.where(values[..., :1, None] > 0, basis, jnp.eye(len(fixed), dtype=basis.dtype))


def _iterate(matrices: jax.Array, basis: jax.Array) -> tuple[jax.Array, jax.Array]:
    """Returns the order of the columns of `basis` by their eigenvalues, [..., m], and the basis
    after one power iteration, [..., m, m]."""
    products = matrices @ basis
    values = jnp.sum(basis * products, axis=-2)
    order = jnp.argsort(-jnp.where(_is_negligible(values), 0, values), axis=-1)
    products, basis = (jnp.take_along_axis(x, order[..., None, :], -1) for x in (products, basis))
    vectors, triangle = jnp.linalg.qr(products)
    return order, _completed(vectors, jnp.abs(jnp.linalg.diagonal(triangle)), basis)


def _completed(vectors: jax.Array, values: jax.Array, others: jax.Array) -> jax.Array:
    """Returns an orthonormal basis of `vectors`, with `others` where `values` are negligible."""
    return jnp.linalg.qr(jnp.where(_is_negligible(values)[..., None, :], others, vectors))[0]


def _is_negligible(values: jax.Array) -> jax.Array:
    return values <= NEGLIGIBLE * jnp.max(values, axis=-1, keepdims=True)
