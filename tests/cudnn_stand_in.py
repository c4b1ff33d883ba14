"""cuDNN's attention in plain JAX, with the habits on which its callers depend.

It follows JAX's wrapper. The causal band begins at the first query and the first key. The backward
pass reads the saved output and normalizer, and ignores the normalizer's gradient. Tokens outside of
all packed segments get NaN, since cuDNN does not write them.
"""

import math
from functools import partial

import jax
import jax.numpy as jnp

from research.hosts.system import jax_internals
from research.parallel.kernels import attention_choice

MASK_BIAS = -(2.0**41)


def use_stand_in(monkeypatch):
    """Lets the rewrite choose cuDNN on a CPU and in float32, and computes its calls here."""
    plain = jax.nn.dot_product_attention
    monkeypatch.setattr(
        jax.nn,
        "dot_product_attention",
        lambda *x, implementation=None, **options: plain(*x, **options),
    )
    monkeypatch.setattr(jax_internals, "cudnn_attention", attention)
    monkeypatch.setattr(attention_choice, "_misfit", lambda *_: None)
    monkeypatch.setattr(attention_choice, "obstacle_to_cudnn", lambda _: None)


def attention(
    query, key, value, mask_type, scale, sliding_window_length=None, base=math.e, **arrays
):
    """`base` is that of the normalizer's logarithm, with which a test imitates another library."""
    assert query.shape[1] % 2 == key.shape[1] % 2 == 0
    assert "q_offsets" not in arrays or key.shape == value.shape
    settings = "CAUSAL" in mask_type, sliding_window_length, scale, math.log(base)
    return _attention(settings, query, key, value, arrays)


def _segments(arrays, side, tokens):
    """Returns whether each token is in each segment, and its place there: [batch, M, tokens]."""
    if "q_offsets" not in arrays:
        places = jnp.broadcast_to(jnp.arange(tokens.shape[1]), (len(tokens), 1, tokens.shape[1]))
        return places >= 0, places
    places = jnp.arange(tokens.shape[1]) - arrays[f"{side}_offsets"][:, :-1, None]
    return (places >= 0) & (places < arrays[f"{side}_seqlen"][..., None]), places


def _scores(settings, query, key, arrays):
    is_causal, window, scale, _ = settings
    query, key = (x.astype(jnp.float32) for x in (query, _for_all_heads(key, query)))
    scores = jnp.einsum("bqhd,bkhd->bhqk", query, key) * scale
    if "mask" in arrays:
        scores += jnp.where(arrays["mask"], 0, MASK_BIAS)
    has_query, rows = _segments(arrays, "q", query)
    has_key, columns = _segments(arrays, "kv", key)
    visible = has_query[..., None] & has_key[:, :, None]
    distance = rows[..., None] - columns[:, :, None]
    if is_causal:
        visible &= (distance >= 0) & (distance < (window or key.shape[1]))
    return jnp.where(visible.any(1, keepdims=True), scores, -jnp.inf)


def _for_all_heads(x, query):
    return jnp.repeat(x, query.shape[2] // x.shape[2], axis=2)


def _written(x, arrays, side):
    return jnp.where(_segments(arrays, side, x)[0].any(1)[..., None, None], x, jnp.nan)


@partial(jax.custom_vjp, nondiff_argnums=(0,))
def _attention(settings, query, key, value, arrays):
    return _forward(settings, query, key, value, arrays)[0]


def _forward(settings, query, key, value, arrays):
    scores = _scores(settings, query, key, arrays)
    out = jnp.einsum("bhqk,bkhd->bqhd", jax.nn.softmax(scores), _for_all_heads(value, query))
    has_query, rows = _segments(arrays, "q", query)
    is_at = has_query[..., None] & (rows[..., None] == jnp.arange(query.shape[1]))  # [b, M, q, row]
    by_query = jax.nn.logsumexp(scores, -1)[:, None, :, :, None] / settings[-1]
    statistics = jnp.where(is_at[:, :, None], by_query, 0).sum(3)
    statistics = jnp.where(is_at.any(2)[:, :, None], statistics, jnp.nan)
    results = _written(out, arrays, "q").astype(query.dtype), jax.lax.collapse(statistics, 0, 2)
    return results, (query, key, value, arrays, *results)


def _backward(settings, saved, gradients):
    query, key, value, arrays, out, statistics = saved
    gradient = gradients[0].astype(jnp.float32)
    has_query, rows = _segments(arrays, "q", query)
    statistics = statistics.reshape(len(query), -1, *statistics.shape[1:])
    by_segment = jnp.take_along_axis(statistics, rows[:, :, None], axis=3, mode="clip")
    log_normalizer = jnp.where(has_query[:, :, None], by_segment, 0).sum(1) * settings[-1]
    scores, of_scores = jax.vjp(lambda q, k: _scores(settings, q, k, arrays), query, key)
    weights = jnp.exp(scores - log_normalizer[..., None])
    _, of_output = jax.vjp(
        lambda w, v: jnp.einsum("bhqk,bkhd->bqhd", w, _for_all_heads(v, query)), weights, value
    )
    d_weights, d_value = of_output(gradient)
    inner = jnp.einsum("bqhd,bqhd->bhq", gradient, out)[..., None]
    d_query, d_key = of_scores(weights * (d_weights - inner))
    d_key, d_value = (_written(x, arrays, "kv") for x in (d_key, d_value))
    return _written(d_query, arrays, "q"), d_key, d_value, None


_attention.defvjp(_forward, _backward)
