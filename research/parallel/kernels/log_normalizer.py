"""The logarithm of a softmax's denominator, with as few passes over the logits as possible."""

import jax
import jax.numpy as jnp
from jax.ad_checkpoint import checkpoint_name

from research.parallel.jaxprs.surroundings import OUTERMOST
from research.parallel.spmd.layout import is_split
from research.parallel.spmd.mesh import platform

Pair = tuple[jax.Array, jax.Array]
LOG_NORMALIZER = "log_normalizer"
"""The name under which `jax.checkpoint` can save the result for the backward pass."""


@jax.custom_jvp
def log_normalizer(logits: jax.Array) -> jax.Array:
    """Returns log Σ_k exp(z_k) over the last dimension."""
    if reads_once():
        return _log_normalizer_in_one_pass(logits)
    highest = jnp.max(logits, axis=-1, keepdims=True)
    return highest[..., 0] + jnp.log(jnp.sum(jnp.exp(logits - highest), axis=-1))


@log_normalizer.defjvp
def _derivative(logits: tuple[jax.Array], change: tuple[jax.Array]) -> tuple[jax.Array, jax.Array]:
    # From the result instead of the intermediate exponentials, which then need not be saved.
    result = checkpoint_name(log_normalizer(*logits), LOG_NORMALIZER)
    return result, jnp.sum(jnp.exp(logits[0] - result[..., None]) * change[0], axis=-1)


def reads_once() -> bool:
    """Returns whether reductions over pairs of numbers pay, which read the logits only once.

    A GPU is limited by its memory here. Over a split vocabulary, they would be no all-reduces.
    """
    return platform() == "gpu" and not is_split("vocab") and not OUTERMOST.value.is_plain


def _log_normalizer_in_one_pass(logits: jax.Array) -> jax.Array:
    """Returns m + log s from pairs of a maximum m and a sum s = Σ_k exp(z_k - m) (Milakov and
    Gimelshein 2018, arXiv:1805.02867)."""

    def join(first: Pair, second: Pair) -> Pair:
        m, s = first
        n, t = second
        factor = jnp.where(m == n, 1.0, jnp.exp(-jnp.abs(m - n)))  # both may be -∞
        return jnp.maximum(m, n), jnp.where(m > n, s + factor * t, t + factor * s)

    of_each_logit = logits, jnp.ones_like(logits)
    of_no_logit = -jnp.inf, 0.0
    highest, total = jax.lax.reduce(of_each_logit, of_no_logit, join, (logits.ndim - 1,))
    return highest + jnp.log(total)
