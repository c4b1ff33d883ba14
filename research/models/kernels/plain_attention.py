"""The attention of our decoder in plain JAX, and the test whether a copy still computes it.

This file lies outside of the decoder's folder, so that a changed copy can be compared with it.
"""

import operator
from collections.abc import Callable
from functools import partial, reduce

import jax
import jax.numpy as jnp

from research.parallel.jaxprs.tracing import make_jaxpr
from research.parallel.kernels.blockwise_attention import xla_attention


def plain_attention(
    is_causal: bool,
    window: int | None,
    query: jax.Array,
    key: jax.Array,
    value: jax.Array,
    has_no_window: jax.Array | None,
    documents: jax.Array | None,
    mask: jax.Array | None,
) -> jax.Array:
    """Returns `jax.nn.dot_product_attention` with the masks of `Attention.attend`."""
    masks = [] if mask is None else [mask]
    if documents is not None:
        masks.append(documents[:, None, :, None] == documents[:, None, None])
    reach = None if window is None else (window - 1, 0)
    if window is not None and has_no_window is not None:
        tokens = jnp.arange(query.shape[1])
        is_near = tokens[:, None] - tokens < window
        masks.append((is_near | has_no_window)[None, None])
        reach = None
    visible = reduce(operator.and_, masks) if masks else None
    return xla_attention(
        query, key, value, mask=visible, is_causal=is_causal, local_window_size=reach
    )


def is_plain_and_causal(
    attend: Callable[..., jax.Array], window: int | None, *arrays: jax.Array | None
) -> bool:
    """Returns whether `attend(window, *arrays)` has the program of a causal `plain_attention`."""
    found = make_jaxpr(partial(attend, window))(*arrays)
    expected = make_jaxpr(partial(plain_attention, True, window))(*arrays)
    return str(found) == str(expected)
