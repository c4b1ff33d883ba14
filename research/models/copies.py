"""Compares a user's copy of our decoder with the original.

This file lies outside of the decoder's folder, so that a copy still finds the original through it.
"""

from collections.abc import Callable
from functools import partial

import jax
from flax import nnx

from research.parallel.jaxprs.tracing import make_jaxpr


def is_original_attention(
    layer: nnx.Module,
    attend: Callable[..., jax.Array],
    window: int | None,
    *arrays: jax.Array | None,
) -> bool:
    """Returns whether `attend(layer, window, *arrays)` has the program of `Attention.attend`."""
    from research.models.decoder.attention import Attention  # which imports this file

    def program_of(method: Callable[..., jax.Array]) -> str:
        return str(make_jaxpr(partial(method, layer, window))(*arrays))

    return attend is Attention.attend or program_of(attend) == program_of(Attention.attend)
