"""Muon: matrices take steps with orthogonal momentum. Adam trains all other parameters.

Jordan et al. 2024, *Muon: An optimizer for hidden layers in neural networks*,
https://kellerjordan.github.io/posts/muon, for every matrix W [m, n] of a hidden layer:

    M ← μ·M + (1-μ)·∇W
    W ← W - η·0.2·√max(m, n)·orthogonal(μ·M + (1-μ)·∇W)

orthogonal(UΣVᵀ) ≈ UVᵀ by five Newton-Schulz steps, from X = M / ‖M‖:

    X ← a·X + b·(XXᵀ)X + c·(XXᵀ)²X                 a = 3.4445, b = -4.7750, c = 2.0315

The factor 0.2·√max(m, n) is that of Liu et al. 2025, *Muon is Scalable for LLM Training*,
arXiv:2502.16982. With it, updates are as large as those of AdamW, so that its learning rate and
weight decay can be used. As in optax, M and ∇W are corrected for their bias towards zero.

The momentum of each matrix is sent to one device, and its orthogonal form back
(`research/parallel/weight_rules/optimizer_sharding.py`).

Checked against `optax.contrib.muon` and `torch.optim.Muon`. The authors' code: KellerJordan/Muon,
`muon.py` (read). Departures: it corrects no bias, so its first steps differ. It orthogonalizes in
bfloat16, and its factor is √max(1, outputs / inputs).
"""

from dataclasses import dataclass
from typing import NamedTuple

import jax
import jax.numpy as jnp
import optax

from research.base import Tree
from research.base.configuration import Decay, NonNegativeFloat
from research.optimizers.matrix_parameters import on_matrices, with_adam_for_others
from research.optimizers.mup.parametrization import MuonScale
from research.optimizers.optimizer import MatrixOptimizer

COEFFICIENTS = (3.4445, -4.7750, 2.0315)
STEPS = 5


@dataclass(frozen=True)
class Muon(MatrixOptimizer):
    """Muon (Jordan et al. 2024) for matrices of hidden layers, and Adam for other parameters."""

    momentum: Decay = 0.95
    """Decay of the momentum of matrices."""

    weight_decay: NonNegativeFloat = 0.0
    """Weight decay of matrices of hidden layers."""

    def transformation(self, rate: optax.Schedule) -> optax.GradientTransformation:
        return with_adam_for_others(scale_by_muon(self.momentum), rate, self.weight_decay)

    def _muon_scale(self) -> MuonScale:
        return "rms"


class MuonState(NamedTuple):
    """The state of Muon."""

    steps: jax.Array  # [] int32: number of previous updates
    momentum: Tree


def scale_by_muon(decay: float) -> optax.GradientTransformation:
    """Returns the transformation of the gradients of matrices."""

    def init(parameters: Tree) -> MuonState:
        return MuonState(jnp.zeros((), jnp.int32), jax.tree.map(jnp.zeros_like, parameters))

    def update(gradients: Tree, state: MuonState, _: Tree = None) -> tuple[Tree, MuonState]:
        steps = state.steps + 1
        momentum = optax.tree.update_moment(gradients, state.momentum, decay, 1)
        ahead = jax.tree.map(
            lambda m, g: decay * m + (1 - decay) * g,
            optax.tree.bias_correction(momentum, decay, steps + 1),
            optax.tree.bias_correction(gradients, decay, steps),
        )
        return on_matrices(_direction, ahead), MuonState(steps, momentum)

    return optax.GradientTransformation(init, update)


def _direction(momentum: jax.Array) -> jax.Array:
    """Returns the direction of the update, for momentum [..., m, n]."""
    return 0.2 * max(momentum.shape[-2:]) ** 0.5 * orthogonal(momentum)


def orthogonal(matrices: jax.Array) -> jax.Array:
    """Returns the nearest orthogonal matrices to [..., m, n], approximately: their singular values
    are between 0.7 and 1.2."""
    is_tall = matrices.shape[-2] > matrices.shape[-1]
    x = matrices.mT if is_tall else matrices  # the matmuls are smaller this way
    x /= jnp.linalg.norm(x, axis=(-2, -1), keepdims=True) + 1e-8
    a, b, c = COEFFICIENTS
    for _ in range(STEPS):
        products = x @ x.mT
        x = a * x + (b * products + c * products @ products) @ x
    return x.mT if is_tall else x
