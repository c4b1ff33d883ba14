"""Random language models in plain JAX, as users write them, and the plain loop that generates."""

from collections.abc import Callable
from dataclasses import dataclass

import jax
import jax.numpy as jnp
import numpy as np

from research.base import Tree

VOCABULARY = 29
CONTEXT = 20
HEADS = 4
HEAD_SIZE = 4
WIDTH = HEADS * HEAD_SIZE
LAYERS = 2
CHOICES = {
    "layers": ("list", "scan", "remat"),
    "positions": ("learned", "lookup", "rotary", "alibi", "counted"),
    "attention": ("einsum", "keys_first", "jax", "flattened", "sinks", "linear"),
    "mask": ("where", "added", "subtracted", "buffer", "window", "documents", "padding", "cond"),
    "key_heads": (4, 2, 1),
    "mixer": ("mlp", "mlp", "mlp", "mlp", "experts", "one_hot", "convolution", "recurrence"),
}


@dataclass(frozen=True)
class CausalModel:
    """A function of weights and tokens, with one of the `CHOICES` in each field."""

    layers: str = "list"
    positions: str = "learned"
    attention: str = "einsum"
    mask: str = "where"
    key_heads: int = HEADS
    mixer: str = "mlp"

    @classmethod
    def random(cls, seed: int) -> "CausalModel":
        random = np.random.default_rng(seed)
        return cls(**{name: each[random.integers(len(each))] for name, each in CHOICES.items()})

    @property
    def has_state(self) -> bool:
        """Whether it needs a state of its own, which is no cache of keys and values."""
        return self.mixer in ("convolution", "recurrence")

    def weights(self, seed: int = 0) -> Tree:
        random = np.random.default_rng(seed)

        def normal(*sizes: int, scale: float = WIDTH**-0.5) -> jax.Array:
            return jnp.asarray(scale * random.normal(size=sizes).astype(np.float32))

        keys = self.key_heads * HEAD_SIZE
        widths = {"q": WIDTH, "k": keys, "v": keys, "o": WIDTH, "mlp": WIDTH, "router": 3}
        layers = {name: normal(LAYERS, WIDTH, size, scale=0.5) for name, size in widths.items()}
        layers["experts"] = normal(LAYERS, 3, WIDTH, WIDTH)
        layers["taps"] = normal(LAYERS, 3, WIDTH, WIDTH)
        return {
            "table": normal(VOCABULARY, WIDTH, scale=1),
            "positions": normal(CONTEXT, WIDTH, scale=1),
            "buffer": jnp.asarray(np.tri(CONTEXT, dtype=np.float32)),
            "layers": layers,
            "head": normal(WIDTH, VOCABULARY),
        }

    def __call__(self, weights: Tree, tokens: jax.Array) -> jax.Array:
        length = tokens.shape[1]
        x = weights["table"][tokens]
        if self.positions == "learned":
            x += weights["positions"][:length]
        elif self.positions == "lookup":
            x += weights["positions"][jnp.arange(length)]
        elif self.positions == "counted":
            x += weights["positions"][jnp.cumsum(tokens > 0, axis=1) - 1]

        def layer(x: jax.Array, row: Tree) -> tuple[jax.Array, None]:
            number, matrices = row
            x += self._attend(_norm(x), matrices, tokens, weights["buffer"], number)
            return x + self._mix(_norm(x), matrices), None

        rows = jnp.arange(LAYERS), weights["layers"]
        if self.layers == "scan":
            x, _ = jax.lax.scan(layer, x, rows)
        else:
            call = jax.checkpoint(layer) if self.layers == "remat" else layer
            for number in range(LAYERS):
                x, _ = call(x, jax.tree.map(lambda stack, n=number: stack[n], rows))
        return _norm(x) @ weights["head"]

    def visible(self, tokens: jax.Array, buffer: jax.Array, window: int) -> jax.Array:
        """Returns whether each query sees each key, [batch or 1, 1, queries, keys]."""
        length = tokens.shape[1]
        distance = jnp.arange(length)[:, None] - jnp.arange(length)
        visible = (distance >= 0) & (distance < window)
        if self.mask == "buffer":
            visible = buffer[:length, :length] != 0
        if self.mask == "documents":
            documents = jnp.cumsum(tokens % 5 == 0, axis=1)
            return (visible & (documents[:, :, None] == documents[:, None]))[:, None]
        if self.mask == "padding":
            return visible & (tokens != 0)[:, None, None]
        return visible[None, None]

    def _attend(
        self, x: jax.Array, matrices: Tree, tokens: jax.Array, buffer: jax.Array, number: jax.Array
    ) -> jax.Array:
        q, k, v = ((x @ matrices[name]).reshape(*tokens.shape, -1, HEAD_SIZE) for name in "qkv")
        if self.positions == "rotary":
            q, k = _rotated(q), _rotated(k)

        def attend(window: int) -> jax.Array:
            return self._attention(q, k, v, self.visible(tokens, buffer, window))

        if self.mask == "cond":
            y = jax.lax.cond(number % 2 == 0, lambda: attend(3), lambda: attend(CONTEXT))
        else:
            y = attend(3 if self.mask == "window" else CONTEXT)
        return y.reshape(x.shape) @ matrices["o"]

    def _attention(self, q: jax.Array, k: jax.Array, v: jax.Array, visible: jax.Array) -> jax.Array:
        if self.attention == "jax":
            return jax.nn.dot_product_attention(q, k, v, mask=visible)
        batch, length = q.shape[:2]
        k, v = (jnp.repeat(x, HEADS // self.key_heads, axis=2) for x in (k, v))
        if self.attention == "keys_first":
            scores = jnp.einsum("bkhd,bqhd->bhkq", k, q).swapaxes(2, 3)
        elif self.attention == "flattened":
            q, k = (x.swapaxes(1, 2).reshape(-1, length, HEAD_SIZE) for x in (q, k))
            scores = (q @ k.swapaxes(1, 2)).reshape(batch, HEADS, length, length)
        else:
            scores = 5 * jnp.tanh(jnp.einsum("bqhd,bkhd->bhqk", q, k) / 10)
        if self.positions == "alibi":
            scores += jnp.arange(HEADS)[:, None, None] * jnp.arange(length) / 8
        if self.attention == "linear":
            return jnp.einsum("bhqk,bkhd->bqhd", scores * visible, v) / 8
        if self.mask == "added":
            scores += jnp.where(visible, 0, -jnp.inf)
        elif self.mask == "subtracted":
            scores -= 1e9 * (1 - visible)
        else:
            scores = jnp.where(visible, scores, -1e30)
        if self.attention == "sinks":
            scores = jnp.concatenate([scores, jnp.ones((batch, HEADS, length, 1))], axis=3)
        return jnp.einsum("bhqk,bkhd->bqhd", jax.nn.softmax(scores)[..., :length], v)

    def _mix(self, x: jax.Array, matrices: Tree) -> jax.Array:
        if self.mixer == "convolution":
            axes = "NWC", "WIO", "NWC"
            return jax.lax.conv_general_dilated(
                x, matrices["taps"], [1], [(2, 0)], None, None, axes
            )
        if self.mixer == "recurrence":
            _, states = jax.lax.scan(
                lambda state, x: (jnp.tanh(state / 2 + x),) * 2, 0 * x[:, 0], x.swapaxes(0, 1)
            )
            return states.swapaxes(0, 1)
        if self.mixer == "mlp":
            return jax.nn.gelu(x @ matrices["mlp"])
        rows = x.reshape(-1, WIDTH)
        chosen = jnp.argmax(rows @ matrices["router"], axis=1)
        if self.mixer == "one_hot":
            y = jnp.einsum("ne,ni,eio->no", jax.nn.one_hot(chosen, 3), rows, matrices["experts"])
        else:
            order = jnp.argsort(chosen)
            sizes = jnp.bincount(chosen, length=3)
            y = jax.lax.ragged_dot(rows[order], matrices["experts"], sizes)[jnp.argsort(order)]
        return y.reshape(x.shape)


def _norm(x: jax.Array) -> jax.Array:
    return x * jax.lax.rsqrt(jnp.mean(x * x, axis=-1, keepdims=True) + 1e-6)


def _rotated(x: jax.Array) -> jax.Array:
    angles = jnp.arange(x.shape[1])[:, None, None] * jnp.array([1.0, 0.2])
    even, odd = x[..., ::2], x[..., 1::2]
    cosine, sine = jnp.cos(angles), jnp.sin(angles)
    return jnp.stack([even * cosine - odd * sine, odd * cosine + even * sine], -1).reshape(x.shape)


def plain_loop(
    forward: Callable[[np.ndarray], jax.Array], prompts: Tree, count: int, length: int = CONTEXT
) -> tuple[np.ndarray, np.ndarray]:
    """Returns the greedy tokens of a causal model and their log probabilities, [prompts, count]."""
    texts = np.ones((len(prompts), length), np.int32)
    for text, prompt in zip(texts, prompts, strict=True):
        text[: len(prompt)] = prompt
    rows = np.arange(len(prompts))
    ends = np.array([len(prompt) for prompt in prompts])
    scores = []
    for number in range(count):
        logits = np.asarray(forward(texts), np.float64)[rows, ends + number - 1]
        texts[rows, ends + number] = logits.argmax(axis=1)
        scores.append(logits.max(axis=1) - np.logaddexp.reduce(logits, axis=1))
    return np.take_along_axis(texts, ends[:, None] + np.arange(count), 1), np.stack(scores, 1)
