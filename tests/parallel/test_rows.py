"""The proof that rows stay apart agrees with what each function computes for parts of a batch."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from research.parallel.jaxprs.rewriting import place_of
from research.parallel.jaxprs.tracing import make_jaxpr
from research.parallel.microbatches.rows import unproven_row


@jax.custom_vjp
def clip_norm(x):
    return x


clip_norm.defvjp(lambda x: (x, None), lambda _, g: (g / jnp.linalg.norm(g),))


@jax.custom_vjp
def reverse_gradient(x):
    return x


reverse_gradient.defvjp(lambda x: (x, None), lambda _, g: (-g,))


def by_expert(x, w):
    tokens = x.reshape(-1, 4)
    chosen = (tokens @ w).argmax(-1)
    order, sizes = jnp.argsort(chosen), jnp.bincount(chosen, length=4)
    y = jax.lax.ragged_dot(tokens[order], jnp.stack([w, w.T, -w, 2 * w]), sizes)
    return y[jnp.argsort(order)].reshape(x.shape)


def with_capacity(x, w):
    chosen = jax.nn.one_hot((x @ w).argmax(-1).reshape(-1), 4)
    return (chosen * (chosen.cumsum(0) <= len(chosen))).reshape(x.shape)  # the test drops none


def printing(x, w):
    jax.debug.print("{}", x.max())
    return x


def recurrent(x, w):
    return jax.lax.scan(lambda s, u: (jnp.tanh(s @ w + u),) * 2, x[:, 0], x.swapaxes(0, 1))[0]


# x: [examples, tokens, 4], w: [4, 4]
SEPARATE = {
    "attention": lambda x, w: jax.nn.dot_product_attention(*[x[:, :, None]] * 3, is_causal=True),
    "flattened": lambda x, w: jax.nn.gelu(x.reshape(-1, 4) @ w).reshape(x.shape),
    "norm": lambda x, w: jax.nn.standardize(x).cumsum(1)[:, ::-1],
    "lookup": lambda x, w: w[x.argmax(-1)] + jnp.take_along_axis(x, x.argsort(-1), -1),
    "edges": lambda x, w: jnp.pad(x, ((0, 0), (1, 0), (0, 0))).at[:, 0].set(1.0)[:, :-1],
    "top": lambda x, w: jnp.concatenate([jax.lax.top_k(x, 2)[0], x], -1),
    "convolution": lambda x, w: jax.lax.conv(x.mT, w[..., None], (1,), "SAME"),
    "tiled": lambda x, w: jnp.tile(x, (1, 1, 2)),
    "recurrent": recurrent,
    "printing": printing,
    "gradient": lambda x, w: reverse_gradient(x) @ reverse_gradient(w),
    "sorted": by_expert,
    "indexed": lambda x, w: x[jnp.arange(len(x)), x[:, 0].argmax(-1)],
    "mapped": lambda x, w: jax.lax.map(lambda row: row @ w, x),
    "pairs of answers": lambda x, w: jnp.subtract(*jnp.split(jnp.concatenate([x, -x]) @ w, 2)),
    "time first": lambda x, w: (x.swapaxes(0, 1).reshape(-1, 4) @ w).reshape(6, -1, 4),
}
UNPROVEN = {
    "python": lambda x, w: jnp.stack([row @ w for row in x]),
    "callback": lambda x, w: jax.pure_callback(np.tanh, x, x),
    # Both halves of a batch pass the test, but strided microbatches have other neighbors.
    "neighbors": lambda x, w: x.reshape(-1, 2, 6, 4)[:, ::-1].reshape(x.shape),
}
MIXED = {
    "deviation": lambda x, w: x / x.std(0),
    "balance": lambda x, w: (x, (jax.nn.softmax(x @ w).mean((0, 1)) ** 2).sum()),
    "pairs": lambda x, w: jnp.einsum("atd,btd->ab", x, x).max(1),
    "covariance": lambda x, w: x @ jnp.einsum("bti,btj->ij", x, x),
    "capacity": with_capacity,
    "neighbor": lambda x, w: jnp.roll(x, 1, 0),
    "first": lambda x, w: x - x[:1],
    "size": lambda x, w: x / len(x),
    "position": lambda x, w: x + jnp.arange(len(x))[:, None, None],
    "table": lambda x, w: x + np.arange(len(x), dtype="f4")[:, None, None],
    "misread": lambda x, w: x.reshape(6, -1, 4).swapaxes(0, 1),
    "in a loop": lambda x, w: jax.lax.fori_loop(0, 2, lambda _, x: x - x.mean(0), x),
    "sorted and centered": lambda x, w: by_expert(x - x.mean(0), w),
    "clipped gradient": lambda x, w: clip_norm(x),
    "clipped weights": lambda x, w: x @ clip_norm(w),
}


def cause_in(function):
    weight = np.ones((4, 4), "f4")
    programs = [make_jaxpr(function)(np.ones((rows, 6, 4), "f4"), weight) for rows in (2, 4)]
    return unproven_row(*programs, batch=[0], rows=2)


@pytest.mark.parametrize("name", SEPARATE)
def test_usual_layers_keep_examples_apart(name):
    assert cause_in(SEPARATE[name]) is None


@pytest.mark.parametrize("name", UNPROVEN | MIXED)
def test_other_layers_are_not_proven(name):
    assert cause_in((UNPROVEN | MIXED)[name]) is not None


def test_the_line_is_that_of_the_count():
    line = with_capacity.__code__.co_firstlineno + 2
    assert place_of(cause_in(with_capacity)) == f"{__file__}:{line}"
