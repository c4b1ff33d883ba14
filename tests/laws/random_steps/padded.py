"""Losses of padded batches. Most hide their padding, and some read it on purpose."""

from dataclasses import dataclass

import jax
import jax.numpy as jnp
import numpy as np
import optax

from tests.laws.random_steps.models import Network

ROWS = 8
LENGTH = 64
WIDTH = 8
WORDS = 11
LAYERS = 2
PROMPT = 24
LOOPS = "python", "checkpoint", "scan"


def _softmax_attention(scores, v):
    return jnp.einsum("bhqk,bkhd->bqhd", jax.nn.softmax(scores), v)


def _scores(q, k):
    return jnp.einsum("bqhd,bkhd->bhqk", q, k) / 2


def _causal(mask):
    return jnp.tri(mask.shape[1], dtype=bool)


def _keys(mask):
    return mask[:, None, None, :]


def _pairs(mask):
    return _keys(mask) & mask[:, None, :, None]


def _selected(visible, fill):
    return lambda q, k, v, m: _softmax_attention(jnp.where(visible(m), _scores(q, k), fill), v)


def _added(visible, fill):
    return lambda q, k, v, m: _softmax_attention(_scores(q, k) + jnp.where(visible(m), 0, fill), v)


def _gated(q, k, v, mask):
    """A learned mask may hide all real keys, and the query then reads the padding too."""
    scores = jnp.where(k.sum(-1).mT[:, :, None] > 2, _scores(q, k), -1e9)
    return _softmax_attention(jnp.where(_keys(mask), scores, -1e9), v)


def _linear(q, k, v, mask):
    state = jnp.einsum("bkhd,bkhe->bhde", k * mask[..., None, None], v)
    return jnp.einsum("bqhd,bhde->bqhe", q, state) / 8


def _with_sink(q, k, v, mask):
    scores = jnp.where(_keys(mask), _scores(q, k), -1e9)
    weights = jax.nn.softmax(jnp.concatenate([scores, scores[..., :1] * 0], -1))[..., :-1]
    return jnp.einsum("bhqk,bkhd->bqhd", weights, v)


LEAST = float(np.finfo(np.float32).min)
HIDING_ATTENTIONS = {
    "causal": lambda q, k, v, m: jax.nn.dot_product_attention(q, k, v, is_causal=True),
    "keys": lambda q, k, v, m: jax.nn.dot_product_attention(q, k, v, mask=_keys(m)),
    "causal keys": _selected(lambda m: _causal(m) & _keys(m), -1e9),
    "added": _added(_keys, -1e9),
    "added causal": _added(lambda m: _causal(m) & _keys(m), LEAST),
    "pairs": _selected(_pairs, LEAST),
    "segments": _selected(lambda m: _keys(m) == m[:, None, :, None], -jnp.inf),
    "linear": _linear,
    "sliding": _selected(lambda m: _causal(m) & ~jnp.tri(m.shape[1], k=-4, dtype=bool), -jnp.inf),
}
READING_ATTENTIONS = {
    "unmasked": lambda q, k, v, m: _softmax_attention(_scores(q, k), v),
    "weak mask": _added(_keys, -3.0),
    "inverted": _selected(lambda m: ~_keys(m), -1e9),
    "only later keys": _selected(lambda m: ~_causal(m) & _keys(m), -1e9),
    "only earlier keys": _added(lambda m: ~_causal(m).T & _keys(m), LEAST),
    "looks ahead": _selected(lambda m: jnp.tri(m.shape[1], k=5, dtype=bool), -1e9),
    # A padded query sees only the last key, which a window may lack.
    "last key": _selected(
        lambda m: _pairs(m) | (~m[:, None, :, None] & (np.arange(m.shape[1]) == m.shape[1] - 1)),
        -jnp.inf,
    ),
    "masked late": lambda q, k, v, m: _softmax_attention(_scores(q, k), v * m[..., None, None]),
    "gated": _gated,
    "sink": _with_sink,
}


@jax.custom_vjp
def _with_penalty(x):
    return x


_with_penalty.defvjp(lambda x: (x, x), lambda x, cotangent: (cotangent + 1e-3 * x,))


@jax.custom_jvp
def _leaky_rule(x):
    return x


_leaky_rule.defjvp(lambda x, t: (x[0], t[0] + t[0].mean(1, keepdims=True)))


def _masked_mean(x, mask):
    return (x * mask[..., None]).sum(1) / jnp.maximum(mask.sum(1), 1)[:, None]


def _dropout(x, mask, key):
    return jnp.where(jax.random.bernoulli(key, 0.8, x.shape), x / 0.8, 0)


def _rotated(x, mask, key):
    angles = (jnp.cumsum(mask, 1) - 1)[..., None] * jnp.linspace(0.1, 1, WIDTH)
    return x * jnp.cos(angles) + jnp.flip(x, -1) * jnp.sin(angles)


EXPERTS = np.float32(np.random.default_rng(0).normal(0, 0.3, (4, WIDTH, WIDTH)))


def sorted_experts(x, experts=EXPERTS, adds=False):
    """Returns the output of a mixture whose router is the identity, and the load of each expert."""
    tokens = x.reshape(-1, WIDTH)
    gates, chosen = jax.lax.top_k(jax.nn.softmax(tokens[:, : len(experts)]), 2)
    order = jnp.argsort(chosen.ravel())
    sizes = jnp.bincount(chosen.ravel(), length=len(experts))
    rows = jax.nn.silu(jax.lax.ragged_dot(tokens[order // 2], experts, sizes))
    if adds:
        mixed = jnp.zeros_like(tokens).at[order // 2].add(rows * gates.ravel()[order][:, None])
    else:
        mixed = (rows[jnp.argsort(order)].reshape(-1, 2, WIDTH) * gates[..., None]).sum(1)
    return mixed.reshape(x.shape), sizes


def _by_load(x, mask, key):
    mixed, sizes = sorted_experts(x)
    return mixed * sizes[0] / sizes.sum()


HIDING_MIXERS = {
    "relu": lambda x, m, key: jax.nn.relu(x),
    "norm": lambda x, m, key: jax.nn.standardize(x),
    "dropout": _dropout,
    "rotated": _rotated,
    "positions": lambda x, m, key: x + jnp.sin(jnp.arange(x.shape[1]))[:, None],
    "flattened": lambda x, m, key: jnp.tanh(x.reshape(-1, WIDTH)).reshape(x.shape),
    "context": lambda x, m, key: x + _masked_mean(x, m)[:, None],
    "token shift": lambda x, m, key: x + jnp.pad(x, ((0, 0), (1, 0), (0, 0)))[:, :-1],
    "zeroed": lambda x, m, key: x * m[..., None],
    "experts": lambda x, m, key: sorted_experts(x)[0],
    "added experts": lambda x, m, key: sorted_experts(x, adds=True)[0],
}
READING_MIXERS = {
    "mean": lambda x, m, key: x - x.mean(1, keepdims=True),
    "maximum": lambda x, m, key: x + x.max(1, keepdims=True),
    "batch norm": lambda x, m, key: jax.nn.standardize(x, (0, 1)),
    "rolled": lambda x, m, key: x + jnp.roll(x, -7, 1),
    "reversed": lambda x, m, key: x + x[:, ::-1],
    "sum so far": lambda x, m, key: x + jnp.cumsum(x, 1) / 8,
    "sum from here": lambda x, m, key: x + jax.lax.cumsum(x, 1, reverse=True) / 8,
    "last token": lambda x, m, key: x + x[:, -1:],
    "sorted": lambda x, m, key: x + jnp.sort(x, 1),
    "load of experts": _by_load,
    "penalty": lambda x, m, key: _with_penalty(x),
    "leaky rule": lambda x, m, key: _leaky_rule(x),
    "chunks": lambda x, m, key: x + x.reshape(len(x), -1, 16, WIDTH).mean(2).repeat(16, 1),
}


def _token_losses(x, w, tokens):
    return optax.softmax_cross_entropy_with_integer_labels(x @ w["table"].T, tokens)


def _mean(losses, mask):
    return (losses * mask).sum() / mask.sum()


def _shifted(x, w, tokens, mask):
    logits = (x @ w["table"].T)[:, :-1].reshape(-1, WORDS)
    losses = optax.softmax_cross_entropy_with_integer_labels(logits, tokens[:, 1:].ravel())
    counted = (mask[:, 1:] & mask[:, :-1]).ravel()
    hits = (logits.argmax(-1) == tokens[:, 1:].ravel()) & counted
    return jnp.where(counted, losses, 0).sum() / counted.sum(), hits.sum()


def _preference(x, w, tokens, mask):
    scores = -(_token_losses(x, w, tokens) * mask).sum(1)
    return -jax.nn.log_sigmoid((scores[::2] - scores[1::2]) / 30).mean(), scores


def _answers(x, w, tokens, mask):
    scores = (_token_losses(x[:, PROMPT - 1 : -1], w, tokens[:, PROMPT:]) * mask[:, PROMPT:]).sum(1)
    return scores.mean(), scores


def _contrastive(x, w, tokens, mask):
    pooled = _masked_mean(x, mask)
    return jax.nn.logsumexp(pooled @ pooled.T, 1).mean(), ()


def _last_real(x, w, tokens, mask):
    last = (mask * jnp.arange(mask.shape[1])).argmax(1)
    return jnp.sin(x[jnp.arange(len(x)), last]).mean(), ()


def _straight_through(x, w, tokens, mask):
    gate = mask + x[..., 0] - jax.lax.stop_gradient(x[..., 0])
    return (_token_losses(x, w, tokens) * gate).mean(), ()


HIDING_HEADS = {
    "tokens": lambda x, w, t, m: (_mean(_token_losses(x, w, t), m), ()),
    "shifted": _shifted,
    "preference": _preference,
    "contrastive": _contrastive,
    "last real": _last_real,
    "pooled": lambda x, w, t, m: (jnp.sin(_masked_mean(x, m)).mean(), ()),
    "weighted": lambda x, w, t, m: (jnp.sin(jnp.einsum("bt,btd->bd", m / 9, x)).mean(), ()),
    "max pooled": lambda x, w, t, m: (
        jnp.sin(jnp.where(m[..., None], x @ w["out"], -1e9).max(1) * m.any(1)[:, None]).mean(),
        (),
    ),
    "squares": lambda x, w, t, m: ((((x - 1) * m[..., None]) ** 2).mean(), ()),
    "answers": _answers,
    "masked losses": lambda x, w, t, m: (_mean(x[..., 0] ** 2, m), _token_losses(x, w, t) * m),
}
READING_HEADS = {
    "all tokens": lambda x, w, t, m: (_token_losses(x, w, t).mean(), ()),
    "logits": lambda x, w, t, m: (_mean(_token_losses(x, w, t), m), x @ w["table"].T),
    "metric": lambda x, w, t, m: (_mean(_token_losses(x, w, t), m), abs(x).max()),
    "smoothed mask": lambda x, w, t, m: (_mean(_token_losses(x, w, t), m + 0.01), ()),
    "first token": lambda x, w, t, m: (jnp.sin(x[:, 0]).mean(), ()),
    "second half": lambda x, w, t, m: (_mean(_token_losses(x, w, t)[:, 20:], m[:, 20:]), ()),
    "mean of each": lambda x, w, t, m: (jax.vmap(_mean)(_token_losses(x, w, t), m).mean(), ()),
    "straight through": _straight_through,
}
ATTENTIONS = HIDING_ATTENTIONS | READING_ATTENTIONS
MIXERS = HIDING_MIXERS | READING_MIXERS
HEADS = HIDING_HEADS | READING_HEADS


@dataclass(frozen=True)
class PaddedLoss:
    """A small transformer, whose parts have these names."""

    attention: str = "causal"
    mixer: str = "relu"
    head: str = "tokens"
    loop: str = "python"
    mask_from: str = "mask"

    def __call__(self, weights, batch, key):
        tokens = batch["tokens"]
        mask = batch["mask"] > 0 if self.mask_from == "mask" else tokens != 0
        if self.mask_from == "ends":
            positions = jnp.arange(LENGTH)
            mask = (positions >= batch["start"][:, None]) & (positions < batch["end"][:, None])

        def layer(x, inputs):
            w, key = inputs
            q, k, v = jnp.split((x @ w["qkv"]).reshape(*tokens.shape, 6, -1), 3, axis=2)
            x = x + ATTENTIONS[self.attention](q, k, v, mask).reshape(x.shape)
            return x + MIXERS[self.mixer](x @ w["mix"], mask, key), None

        x = weights["table"][tokens] + weights["positions"]
        keys = jax.random.split(key, LAYERS)
        if self.loop == "scan":
            stacks = jax.tree.map(lambda *rows: jnp.stack(rows), *weights["layers"])
            x, _ = jax.lax.scan(layer, x, (stacks, keys))
        else:
            for inputs in zip(weights["layers"], keys, strict=True):
                x, _ = (jax.checkpoint(layer) if self.loop == "checkpoint" else layer)(x, inputs)
        return HEADS[self.head](x, weights, tokens, mask)


def weights_of(seed: int):
    normal = np.random.default_rng(seed).normal

    def matrix(*shape):
        return np.float32(normal(0, 0.3, shape))

    layers = [{"qkv": matrix(WIDTH, 3 * WIDTH), "mix": matrix(WIDTH, WIDTH)} for _ in range(LAYERS)]
    return {
        "table": matrix(WORDS, WIDTH),
        "positions": matrix(LENGTH, WIDTH),
        "out": matrix(WIDTH, WIDTH),
        "layers": layers,
    }


FORMS = "right", "left", "middle", "holes", "an empty row", "no real token", "full"
FORMS += "two prompts", "equal rows"


def batch_of(form: str, seed: int = 0):
    """Returns a batch whose padding has this `form`. Some lengths fill a window exactly."""
    generator = np.random.default_rng(seed)
    lengths = generator.permutation([2, 7, 8, 9, 15, 16, 17, 32])
    start = np.zeros(ROWS, int)
    if form == "left":
        start = LENGTH - lengths
    if form in ("middle", "holes"):
        start = generator.integers(0, LENGTH - lengths)
    if form == "an empty row":
        lengths[3] = 0
    if form in ("no real token", "full"):
        lengths[:] = LENGTH * (form == "full")
    if form in ("two prompts", "equal rows"):
        lengths = PROMPT + lengths
    positions = np.arange(LENGTH)
    mask = (positions >= start[:, None]) & (positions < (start + lengths)[:, None])
    if form == "holes":
        mask &= generator.random(mask.shape) < 0.7
    tokens = generator.integers(1, WORDS, mask.shape) * mask
    if form == "two prompts":  # which differ in one token
        tokens[:, :PROMPT] = tokens[0, :PROMPT]
        tokens[::2, 15] = tokens[0, 15] % 10 + 1
    if form == "equal rows":
        tokens = generator.integers(1, WORDS, LENGTH) * mask
    return {"tokens": tokens, "mask": np.float32(mask), "start": start, "end": start + lengths}


def network(case, parts=1):
    """The first idioms are the fields of a `PaddedLoss`. The others are for the lists."""

    def loss(weights, batch, key, statistics):
        return *PaddedLoss(*case.idioms[:5])(weights, batch, key), statistics

    batches = [batch_of(form, seed) for seed, form in enumerate(FORMS)]
    # Lists add in another order, and float32 has seven digits.
    return Network(weights_of(0), loss, batches, 2e-5, 1e-7, may_be_nan=True)
