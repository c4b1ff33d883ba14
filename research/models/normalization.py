"""Normalization of a transformer's residual stream.

LayerNorm: Ba et al. 2016, arXiv:1607.06450. RMSNorm: Zhang and Sennrich 2019, arXiv:1910.07467.

    y = γ · (x - μ) / σ + β        RMSNorm has μ = β = 0
"""

import copy
from collections.abc import Sequence
from typing import Any

import jax
import jax.numpy as jnp
from flax import nnx

from research.models.fusion import on_rows
from research.models.recompute import compute_again_in_backward
from research.models.transformer_config import TransformerConfig
from research.parallel.layout import is_split
from research.parallel.mesh import platform

Norm = nnx.LayerNorm | nnx.RMSNorm


def build_norm(config: TransformerConfig, rngs: nnx.Rngs) -> Norm:
    """Returns the normalization that `config` selects."""
    # The dimension has the name None, so that the stacked parameter can be split over layers.
    unsplit = {"axes": (None,)}
    settings: dict[str, Any] = {
        "epsilon": config.epsilon,
        "dtype": jnp.dtype(config.dtype),
        "scale_metadata": unsplit,
        "rngs": rngs,
    }
    if config.normalization == "rms":
        return nnx.RMSNorm(config.width, **settings)
    return nnx.LayerNorm(config.width, use_bias=config.bias, bias_metadata=unsplit, **settings)


def normalize(norm: Norm, x: jax.Array) -> jax.Array:
    """Returns `norm(x)` for `x` [batch, sequence, width]."""
    if platform() == "gpu":
        # XLA makes a single kernel of this form, which subtracts the mean before it squares.
        norm = copy.copy(norm)
        norm.use_fast_variance = False
    return on_rows(lambda x: compute_again_in_backward(type(norm).__call__)(norm, x), x)


def folds_scales() -> bool:
    """Returns whether `fold_scale` pays: on GPUs that have whole matrices."""
    return platform() == "gpu" and not is_split("embed") and not is_split("heads")


def fold_scale(norm: Norm, layers: Sequence[Any]) -> None:
    """Moves γ from `norm` into the matrices of all `layers` that read its result.

    (γ · x)·W equals x·(γ · W). The gradient of γ then follows from that of the matrices, without a
    pass over all tokens. A norm with β and layers with adapters stay as they are.
    """
    are_plain = all(type(layer) in (nnx.Linear, nnx.LinearGeneral) for layer in layers)
    if norm.scale is None or getattr(norm, "bias", None) is not None or not are_plain:
        return
    for layer in layers:
        layer.kernel[...] *= jnp.expand_dims(norm.scale[...], range(1, layer.kernel.ndim))
    norm.scale = None
