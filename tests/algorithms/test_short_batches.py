"""A masked program has the results of a short batch, so that rounds of any clients share it."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import linen as nn

from research.algorithms import FedAvg
from research.parallel.jaxprs.tracing import make_jaxpr
from research.parallel.local_steps.short_batches import dependence_on_size, on_first_rows
from tests.algorithms.own_steps import BATCHES, assert_close
from tests.algorithms.test_federated_step import W, by_hand, error, trained, with_loss

X = BATCHES[0, :6]
KEY = jax.random.key(0)


def labels(x):
    return jnp.argmax(x, axis=1)


def image_loss(w, x):
    images = (x[:, :, None] * x[:, None, :])[..., None]
    maps = jax.lax.conv(images.transpose(0, 3, 1, 2), w.reshape(16, 1, 2, 2), (1, 1), "SAME")
    return nn.max_pool(maps.transpose(0, 2, 3, 1), (2, 2), (2, 2)).mean()


def recurrent_loss(w, x):
    cell = jax.checkpoint(lambda state, column: (jnp.tanh(state @ w + column[:, None]), None))
    return jax.lax.scan(cell, jnp.zeros_like(x), x.T)[0].mean()


PROVEN = {
    "length": lambda w, x: ((x @ w) ** 2).sum() * (1 / len(x)),
    "batch norm": lambda w, x: jnp.tanh(jax.nn.standardize(x @ w, axis=0) + x).mean(),
    "variance": lambda w, x: (x @ w).var(ddof=1) + (-abs(x @ w) - 1).max(),
    "contrastive": lambda w, x: -(jax.nn.log_softmax(x @ w @ x.T) * np.eye(len(x))).mean(),
    "indexed": lambda w, x: -jax.nn.log_softmax(x @ w)[jnp.arange(len(x)), labels(x)].mean(),
    "clamped": lambda w, x: ((x @ w)[jnp.arange(len(x)) + 1] * x).mean(),
    "entropy": lambda w, x: optax.softmax_cross_entropy_with_integer_labels(x @ w, labels(x)).sum(),
    "lookup": lambda w, x: (w[labels(x)] * x).reshape(-1, 2).prod(axis=1).mean(),
    "dropout": lambda w, x: (x @ w * jax.random.bernoulli(KEY, 0.5, x.shape)).mean(),
    "images": image_loss,
    "recurrent": recurrent_loss,
}
UNPROVEN = {
    "flipped": lambda w, x: (x @ w * x[::-1]).mean(),
    "two views": lambda w, x: (jnp.concatenate([x, -x]) @ w).max(),
    "time first": lambda w, x: ((x @ w).T.ravel() * jnp.arange(x.size)).mean(),
    "later axis of a draw": lambda w, x: (x @ w * jax.random.normal(KEY, x.T.shape).T).mean(),
    "median": lambda w, x: jnp.median(x @ w),
    "root": lambda w, x: (x @ w).sum() / len(x) ** 0.5,
    "weights": lambda w, x: np.full(len(x), 1 / len(x)) @ (x @ w).sum(axis=1),
    "threshold": lambda w, x: error(w, x) * (2 if len(x) < 4 else 3),
}


@pytest.mark.parametrize("name", PROVEN | UNPROVEN)
def test_masks_are_exact_or_unproven(name):
    function = jax.value_and_grad((PROVEN | UNPROVEN)[name])
    program, twin, short = (make_jaxpr(function)(W, np.resize(X, (n, 8))) for n in (6, 12, 3))
    usual = dependence_on_size(program, twin, growth=2)
    is_proven = usual is not None and usual == dependence_on_size(program, short, growth=0.5)
    assert is_proven == (name in PROVEN)
    if is_proven:
        masked = jax.jit(lambda rows, x: on_first_rows(rows, 6, program, twin, W, x))
        padded = np.where(np.arange(6)[:, None] < 3, X, np.nan)
        assert_close(masked(3, padded), jax.jit(function)(W, X[:3]))


@pytest.mark.exhaustive
def test_clients_of_new_sizes_compile_nothing(caplog):
    rounds = [{0: BATCHES[0, :a], 1: BATCHES[1, :b]} for a, b in ((29, 17), (10, 23), (3, 12))]
    step, state, _ = trained(with_loss, lambda: W, FedAvg(clients_per_round=2), rounds[:1])
    with jax.log_compiles():
        for clients in rounds[1:]:
            state, _ = step(state, clients)
    assert "Compiling" not in caplog.text

    expected = W
    for clients in rounds:
        expected, _ = by_hand(with_loss, expected, clients)
    assert_close(step.unreplicate(state), expected)
