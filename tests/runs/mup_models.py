"""Ten models in Linen, NNX, Equinox and plain functions, as users write them, for μP's tests.

Each function returns `init(key)` and `loss(weights, tokens)` for a width. A row of `TOKENS` counts
up in steps of its own.
"""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import linen as nn
from flax import nnx

BASE, WIDE = 32, 256
VOCABULARY = 16
STARTS, STRIDES = np.random.default_rng(0).integers(VOCABULARY, size=(2, 24, 1))
TOKENS = ((STARTS + STRIDES * np.arange(7)) % VOCABULARY).astype(np.int32)


def cross_entropy(logits, labels):
    return optax.softmax_cross_entropy_with_integer_labels(logits, labels).mean()


def normal(key, /, **shapes):
    """Returns weights with the variance 1 / fan-in, or 1 for a table."""
    weights = {}
    for own_key, (name, shape) in zip(
        jax.random.split(key, len(shapes)), shapes.items(), strict=True
    ):
        fan_in = 1 if name.endswith("table") else shape[-2:][0]
        weights[name] = jax.random.normal(own_key, shape) / fan_in**0.5
    return weights


# Linen --------------------------------------------------------------------------------------------


def of_linen(module, labels=lambda tokens: tokens[:, 1:]):
    def loss(weights, tokens):
        return cross_entropy(module.apply(weights, tokens[:, :-1]), labels(tokens))

    return lambda key: module.init(key, TOKENS[:, :-1]), loss


def linen_lstm(width):
    class Model(nn.Module):
        @nn.compact
        def __call__(self, tokens):
            table = nn.Embed(VOCABULARY, width)
            x = nn.RNN(nn.OptimizedLSTMCell(width))(table(tokens))
            return table.attend(nn.LayerNorm()(x))

    return of_linen(Model())


def linen_transformer(width):
    class Model(nn.Module):
        @nn.compact
        def __call__(self, tokens):
            table = nn.Embed(VOCABULARY, width)
            x = table(tokens) + nn.Embed(8, width)(jnp.arange(tokens.shape[1]))
            mask = nn.make_causal_mask(tokens)
            x += nn.MultiHeadDotProductAttention(2)(nn.LayerNorm()(x), mask=mask)
            x += nn.Dense(width)(nn.gelu(nn.Dense(2 * width)(nn.LayerNorm()(x))))
            return table.attend(nn.LayerNorm()(x))

    return of_linen(Model())


def linen_convolutions(width):
    class Model(nn.Module):
        @nn.compact
        def __call__(self, tokens):
            x = nn.Conv(width, (3,))(jax.nn.one_hot(tokens, VOCABULARY))
            x += nn.Conv(width, (3,))(nn.relu(nn.GroupNorm(4)(x)))
            return nn.Dense(VOCABULARY)(nn.relu(x).mean(1))

    return of_linen(Model(), labels=lambda tokens: tokens[:, -1])


# NNX ----------------------------------------------------------------------------------------------


def nnx_tagger(width):
    class Model(nnx.Module):
        def __init__(self, rngs):
            self.table = nnx.Embed(VOCABULARY, width, rngs=rngs)
            self.rnn = nnx.RNN(nnx.GRUCell(width, width, rngs=rngs), rngs=False)
            self.head = nnx.Linear(width, 4, rngs=rngs)

    def loss(model, tokens):
        x = model.rnn(model.table(tokens[:, :-1]), initial_carry=jnp.zeros((len(tokens), width)))
        return cross_entropy(model.head(x), tokens[:, 1:] % 4)

    return lambda key: Model(nnx.Rngs(key)), loss


def nnx_recommender(width):
    class Model(nnx.Module):
        def __init__(self, rngs):
            self.items = nnx.Embed(VOCABULARY, width, rngs=rngs)
            self.mix = nnx.Linear(width, width, rngs=rngs)
            self.norm = nnx.LayerNorm(width, rngs=rngs)

    def loss(model, tokens):
        user = model.norm(nnx.relu(model.mix(model.items(tokens[:, :-1]).mean(1))))
        liked = (user * model.items(tokens[:, -1])).sum(-1)
        other = (user * model.items((tokens[:, -1] + 5) % VOCABULARY)).sum(-1)
        return jax.nn.softplus(other - liked).mean()

    return lambda key: Model(nnx.Rngs(key)), loss


# Equinox ------------------------------------------------------------------------------------------


def equinox_gru(width):
    eqx = pytest.importorskip("equinox")

    def init(key):
        first, second = jax.random.split(key)
        return {
            "table": eqx.nn.Embedding(VOCABULARY, width, key=first),
            "cell": eqx.nn.GRUCell(width, width, key=second),
            "norm": eqx.nn.LayerNorm(width),
        }

    def logits(model, tokens):
        def step(state, x):
            state = model["cell"](x, state)
            return state, model["table"].weight @ model["norm"](state)

        return jax.lax.scan(step, jnp.zeros(width), jax.vmap(model["table"])(tokens))[1]

    def loss(model, tokens):
        return cross_entropy(jax.vmap(logits, (None, 0))(model, tokens[:, :-1]), tokens[:, 1:])

    return init, loss


def equinox_attention(width):
    eqx = pytest.importorskip("equinox")

    def init(key):
        keys = jax.random.split(key, 3)
        return {
            "table": eqx.nn.Embedding(VOCABULARY, width, key=keys[0]),
            "attention": eqx.nn.MultiheadAttention(2, width, key=keys[1]),
            "head": eqx.nn.Linear(width, "scalar", key=keys[2]),
        }

    def logit(model, tokens):
        x = jax.vmap(model["table"])(tokens)
        return model["head"](jnp.tanh(x + model["attention"](x, x, x)).mean(0))

    def loss(model, tokens):
        logits = jax.vmap(logit, (None, 0))(model, tokens[:, :-1])
        return optax.sigmoid_binary_cross_entropy(logits, tokens[:, -1] % 2).mean()

    return init, loss


# Plain functions ----------------------------------------------------------------------------------


def gemma(width):
    """Gemma's norms `1 + w` absorb nothing, so the head has the factor that μP's error asks for."""

    def init(key):
        square = dict.fromkeys(
            ("query", "key", "value", "out", "gate", "up", "down"), (2, width, width)
        )
        blocks = normal(key, table=(VOCABULARY, width), **square)
        table = blocks.pop("table") / width**0.5
        blocks["norms"] = jnp.zeros((2, 2, width))
        return {"table": table, "blocks": blocks, "norm": jnp.zeros(width)}

    def norm(x, scale):
        return x * jax.lax.rsqrt((x * x).mean(-1, keepdims=True) + 1e-6) * (1 + scale)

    def rotated(x):
        angles = jnp.arange(x.shape[1])[:, None] * 100.0 ** -jnp.linspace(0, 1, width // 2)
        first, second = jnp.split(x, 2, axis=-1)
        sine, cosine = jnp.sin(angles), jnp.cos(angles)
        return jnp.concatenate([first * cosine - second * sine, second * cosine + first * sine], -1)

    def block(x, w):
        h = norm(x, w["norms"][0])
        scores = rotated(h @ w["query"]) * width**-0.5 @ rotated(h @ w["key"]).mT
        scores = jnp.where(jnp.tri(x.shape[1], dtype=bool), scores, -1e9)
        x += jax.nn.softmax(scores) @ (h @ w["value"]) @ w["out"]
        h = norm(x, w["norms"][1])
        return x + (jax.nn.gelu(h @ w["gate"]) * (h @ w["up"])) @ w["down"], None

    def loss(weights, tokens):
        x = weights["table"][tokens[:, :-1]] * jnp.sqrt(width)
        x = norm(jax.lax.scan(block, x, weights["blocks"])[0], weights["norm"])
        logits = x @ weights["table"].T * (BASE / width) ** 0.5
        return cross_entropy(30 * jnp.tanh(logits / 30), tokens[:, 1:])

    return init, loss


def cosine_towers(width):
    def init(key):
        table, square = (VOCABULARY, width), (width, width)
        return normal(key, user_table=table, item_table=table, user=square, item=square)

    def loss(weights, tokens):
        user = jnp.tanh(weights["user_table"][tokens[:, 0]]) @ weights["user"]
        item = jnp.tanh(weights["item_table"][tokens[:, 1]]) @ weights["item"]
        lengths = jnp.linalg.norm(user, axis=-1) * jnp.linalg.norm(item, axis=-1)
        cosine = (user * item).sum(-1) / lengths
        return optax.sigmoid_binary_cross_entropy(5 * cosine, tokens[:, 2] % 2).mean()

    return init, loss


def elman(width):
    def init(key):
        matrices = dict.fromkeys(("recurrent", "attend"), (width, width))
        return normal(
            key, table=(VOCABULARY, width), context=(width,), readout=(width,), **matrices
        )

    def loss(weights, tokens):
        def step(state, x):
            state = jnp.tanh(x + state @ weights["recurrent"])
            return state, state

        inputs = weights["table"][tokens[:, :-1].T]  # [time, batch, width]
        _, states = jax.lax.scan(step, jnp.zeros_like(inputs[0]), inputs)
        scores = (jnp.tanh(states @ weights["attend"]) * weights["context"]).sum(-1)
        pooled = (jax.nn.softmax(scores, axis=0)[..., None] * states).sum(0)
        return jnp.mean((pooled @ weights["readout"] - tokens[:, -1] / VOCABULARY) ** 2)

    return init, loss


MODELS = {
    model.__name__: model
    for model in (
        *(linen_lstm, linen_transformer, linen_convolutions, nnx_tagger, nnx_recommender),
        *(equinox_gru, equinox_attention, gemma, cosine_towers, elman),
    )
}
