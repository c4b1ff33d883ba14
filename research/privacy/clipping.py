"""Clipping of each unit's vector to a maximum norm: as a whole, by layer, or adaptively.

Abadi et al. 2016, *Deep Learning with Differential Privacy*, arXiv:1607.00133, Alg. 1:

    clip_C(g) = g · min(1, C / ‖g‖₂)

McMahan et al. 2018, arXiv:1710.06963, §2, clip each of m layers to its own norm C_j. Together, the
layers have the norm C = (Σ_j C_j²)^½. Here, C_j = C/√m. A vector that is not finite counts as zero
in all layers, so no g changes the sum of clipped vectors by more than C.

Andrew et al. 2021, *Differentially Private Learning with Adaptive Clipping*, arXiv:1905.03871, Alg.
1: C follows the quantile γ of the norms. b_i is 1 if the norm of unit i is within C, else 0. The
sum of the b_i is released with separate noise:

    b̃ = 1/(q·N) · (Σ_i (b_i - ½) + N(0, σ_b²)) + ½        C ← C · exp(-η_C·(b̃ - γ))
    z_Δ = (z⁻² - m·(2σ_b)⁻²)^-½                            noise multiplier of the sum (Thm. 1)

Together, the counts and the sum of vectors cost as much privacy as one Gaussian release with noise
multiplier z.
"""

import math
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from research.base import Tree
from research.errors import UserError

EXACT = jax.lax.Precision.HIGHEST
"""Precision of the products in norms and clipped sums. By default, accelerators round the factors
to 10 bits or fewer, and clipped norms could exceed their bound by a thousandth."""

MIXED_EXAMPLES = (
    "BatchNorm mixes the examples of a batch, so that clipping does not bound the effect of a "
    "single example: use --model.normalization group"
)


class Quantile(NamedTuple):
    """Settings of adaptive clipping, which follows a quantile of the units' norms."""

    target: float  # γ: share of units that are not clipped
    rate: float  # η_C
    deviation: float  # σ_b: standard deviation of the noise on the count, in units


class Groups(NamedTuple):
    """Groups of arrays, each with its own clipping norm."""

    numbers: Tree  # like the parameters: the group number of each array
    size: int  # m: number of groups

    @classmethod
    def of(cls, parameters: Tree, by_layer: bool) -> "Groups":
        """Returns one group of all arrays, or one for each layer.

        The arrays of a layer have the same parent in the nested dict, such as a kernel and its
        bias. Layers that the module stacks in one array form one group.
        """
        names: dict[tuple[Any, ...], int] = {}

        def number(path: tuple[Any, ...], _: Any) -> int:
            return names.setdefault(path[:-1] if by_layer else (), len(names))

        numbers = jax.tree_util.tree_map_with_path(number, parameters)
        return cls(numbers, len(names))

    def bounds(self, clip_norm: float) -> np.ndarray:
        """Returns equal clipping norms [groups], which together have this `clip_norm`."""
        return np.full((self.size,), clip_norm / self.size**0.5, np.float32)

    def squared_norms(self, tree: Tree) -> jax.Array:
        """Returns the squared norm of each group of one unit's `tree`, [groups]."""
        sums = [jnp.zeros(())] * self.size
        leaves = jax.tree.leaves(tree)
        for number, leaf in zip(jax.tree.leaves(self.numbers), leaves, strict=True):
            sums[number] = sums[number] + jnp.sum(jnp.square(leaf.astype(jnp.float32)))
        return jnp.stack(sums)


class ClipFactors(NamedTuple):
    """Factors that clip the vectors of units."""

    factors: jax.Array  # [..., groups]
    within: jax.Array  # [..., groups] float32: 1 where the norm was within the bound
    finite: jax.Array  # [...] bool


def clip_factors(squared_norms: jax.Array, bounds: jax.Array) -> ClipFactors:
    """Returns the factors for units with these `squared_norms` [..., groups] and `bounds` [groups].

    The square of a norm above 1e19 is infinite in float32: such a unit counts as zero, too.
    """
    finite = jnp.all(jnp.isfinite(squared_norms), axis=-1)
    norms = jnp.sqrt(jnp.where(finite[..., None], squared_norms, jnp.inf))
    factors = jnp.where(finite[..., None], bounds / jnp.maximum(norms, bounds), 0.0)
    return ClipFactors(factors, (norms <= bounds).astype(jnp.float32), finite)


def scaled_sum(rows: jax.Array, factors: jax.Array) -> jax.Array:
    """Returns the sum of `rows` [n, ...] times their `factors` [n], in float32.

    A row with factor zero adds nothing, even if it is not finite. This is a matrix product, which
    XLA's CPU backend computes 20 times as fast as a sum over the first axis.
    """
    is_kept = factors.reshape(-1, *(1,) * (rows.ndim - 1)) > 0
    kept = jnp.where(is_kept, rows.astype(jnp.float32), 0.0)
    return jnp.einsum("n,n...->...", factors, kept, precision=EXACT)


def noise_of_sum(noise_multiplier: float, quantile: Quantile | None, groups: int) -> float:
    """Returns z_Δ, the noise multiplier of the sum of vectors.

    Raises UserError if the counts alone cost more than the whole step may.
    """
    if quantile is None or noise_multiplier == 0:
        return noise_multiplier
    rest = noise_multiplier**-2 - groups * (2 * quantile.deviation) ** -2
    if rest <= 0:
        least = noise_multiplier * math.sqrt(groups) / 2
        raise UserError(
            f"--algorithm.adaptive-clip.noise must be above {least:.3g} with a noise multiplier of "
            f"{noise_multiplier:.3g}, but is {quantile.deviation:.3g}"
        )
    return rest**-0.5


def adapt_bounds(
    bounds: jax.Array, within: jax.Array, quantile: Quantile, expected: float
) -> jax.Array:
    """Returns the clipping norms [groups] of the next step.

    `within` [groups] is Σ_i (b_i - ½) over the units of this step, with noise. `expected` is their
    expected number.
    """
    share = within / expected + 0.5
    return bounds * jnp.exp(-quantile.rate * (share - quantile.target))
