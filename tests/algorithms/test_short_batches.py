"""A masked program has the results of a smaller batch, so that rounds of any clients share it."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import linen as nn

import research
from research.algorithms import FedAvg
from research.parallel.jaxprs.tracing import make_jaxpr
from research.parallel.local_steps.masks import can_mask, masked
from research.parallel.local_steps.sizes import Outline, SizeInputs
from tests.algorithms.own_steps import BATCHES, assert_close
from tests.algorithms.test_federated_step import W, by_hand, error, sequences, trained, with_loss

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
    "flipped": lambda w, x: (x @ w * x[::-1]).mean(),
    "two views": lambda w, x: (jnp.concatenate([x, -x]) @ w).max(),
    "time first": lambda w, x: ((x @ w).T.ravel() * jnp.arange(x.size)).mean(),
    "later axis of a draw": lambda w, x: (x @ w * jax.random.normal(KEY, x.T.shape).T).mean(),
    "root": lambda w, x: (x @ w).sum() / len(x) ** 0.5,
}
UNPROVEN = {
    "median": lambda w, x: jnp.median(x @ w),
    "weights": lambda w, x: np.full(len(x), 1 / len(x)) @ (x @ w).sum(axis=1),
    "threshold": lambda w, x: error(w, x) * (2 if len(x) < 4 else 3),
}


def check_masks(loss, x, room, twin_shape, is_proven=True):
    """Compares the masked program of the shape `room` with plain JAX for `x`."""
    function = jax.value_and_grad(loss)
    shapes = room, twin_shape, x.shape
    program, twin, short = (make_jaxpr(function)(W, np.zeros(each, "f4")) for each in shapes)
    values = None
    if Outline(program).is_like(Outline(twin)) and can_mask(program, twin):
        inputs = SizeInputs(Outline(program), Outline(twin))
        values = inputs.values_in(short)
    assert (values is not None) == is_proven
    if is_proven:
        padded = np.full(room, np.nan, "f4")
        padded[*map(slice, x.shape)] = x
        run = jax.jit(lambda values, x: masked(inputs.given(values), program, twin, W, x))
        assert_close(run(values, padded), jax.jit(function)(W, x))


@pytest.mark.parametrize("name", PROVEN | UNPROVEN)
def test_masks_are_exact_or_unproven(name):
    check_masks((PROVEN | UNPROVEN)[name], X[:3], (6, 8), (12, 8), name in PROVEN)


def next_token_loss(w, x):
    h = x @ w + np.sin(np.arange(x.shape[1], dtype="f4"))[:, None]
    heads = h.reshape(*x.shape[:2], 2, 4)
    h = jax.nn.dot_product_attention(heads, heads, heads, is_causal=True).reshape(x.shape)
    h *= jax.random.bernoulli(KEY, 0.8, h.shape)
    logits = h[:, :-1].reshape(-1, 8)
    targets = x[:, 1:].argmax(-1).ravel()
    return optax.softmax_cross_entropy_with_integer_labels(logits, targets).mean()


def both_directions(w, x):
    def cell(state, token):
        return (jnp.tanh(state @ w + token),) * 2

    last, states = jax.lax.scan(cell, x[:, 0], x.swapaxes(0, 1))
    return jax.lax.scan(cell, last, states, reverse=True)[0].mean()


def along_tokens(w, x):
    options = {"dimension_numbers": ("NWC", "WIO", "NWC"), "feature_group_count": 8}
    h = jax.lax.conv_general_dilated(x @ w, w[:3, None] + 1, (1,), "SAME", **options)
    return jnp.tanh(h).max(axis=1).mean()


def looked_up(mode):
    return lambda w, x: (x @ w).at[:, jnp.array([2, 9])].get(mode=mode, fill_value=1).sum()


# x: [examples, tokens, 8]
OF_TOKENS = {
    "next token": next_token_loss,
    "both directions": both_directions,
    "convolution": along_tokens,
    "last token": lambda w, x: ((x @ w)[:, -1] ** 2).mean() + (x @ w)[:, -3:].max(),
    "framed": lambda w, x: jnp.concatenate([x[:, :1], x @ w, x[:, :1]], 1).cumsum(1).var(),
    "positions": lambda w, x: (x * w.repeat(3, axis=0)[: x.shape[1]]).var(),
    "halves": lambda w, x: jnp.multiply(*jnp.split(x @ w, 2, axis=1)).mean(),
    "rolled and padded": lambda w, x: jnp.pad(jnp.roll(x @ w, 1, 1) * x, 2).cumsum(1).std(),
    "strided": lambda w, x: ((x @ w)[:, 1::2] * x[:, ::-2]).mean(),
    "most likely": lambda w, x: ((x @ w) * (x - 9).argmax(1, keepdims=True)).mean(),
    "clipped lookup": looked_up("clip"),
    "filled lookup": looked_up("fill"),
    "window": lambda w, x: jax.lax.dynamic_slice_in_dim(x @ w, jnp.int32(5), 3, axis=1).mean(),
    "written": lambda w, x: jax.lax.dynamic_update_slice(x, w[None, :2], (0, 9, 0)).cumsum(1).var(),
    "patches": lambda w, x: (jnp.tanh((x @ w).reshape(len(x), -1, 16)).sum(-1) ** 2).mean(),
    "misread": lambda w, x: ((x @ w).reshape(x.shape[1], len(x), 8).cumsum(0) ** 2).mean(),
}
SEQUENCES = BATCHES.reshape(-1, 8)[:18].reshape(3, 6, 8)


@pytest.mark.parametrize("name", OF_TOKENS)
def test_masks_are_exact_for_fewer_and_shorter_sequences(name):
    check_masks(OF_TOKENS[name], SEQUENCES, room=(4, 16, 8), twin_shape=(8, 12, 8))


def test_masked_indices_are_not_promised_to_be_unique():
    """A CPU adds them in order anyway, so only the program shows this."""

    def spread(x):
        return jnp.zeros(9).at[jnp.arange(len(x))].add(x, unique_indices=True)

    program, twin = (make_jaxpr(spread)(np.ones(n, "f4")) for n in (4, 8))
    sizes = SizeInputs(Outline(program), Outline(twin)).given(jnp.array([3]))
    found = make_jaxpr(lambda x: masked(sizes, program, twin, x))(np.ones(4, "f4"))
    assert "unique_indices=True" in str(program)
    assert "unique_indices=True" not in str(found)


@pytest.mark.parametrize(
    "loss",
    [
        lambda w, x: jnp.sort(x @ w, axis=1)[:, 0].mean(),
        lambda w, x: nn.avg_pool(x @ w, (2,), (2,)).mean(),
        lambda w, x: sum((x[:, n] @ w).sum() for n in range(x.shape[1])),
        lambda w, x: (x @ w * np.linspace(0, 1, x.shape[1])[:, None]).mean(),
    ],
    ids=["sorted", "pooled", "loop of Python", "table"],
)
def test_other_sequence_models_are_unproven(loss):
    check_masks(loss, SEQUENCES, room=(4, 16, 8), twin_shape=(8, 12, 8), is_proven=False)


def test_clients_of_new_lengths_compile_nothing(caplog):
    def function(w, x):
        # With all its rows, the table is not sliced.
        positions = jnp.cos(w.repeat(2, axis=0))[: x.shape[1]]
        loss, gradient = research.value_and_grad(error)(w, x + positions)
        return w - 0.1 * gradient, loss

    shapes = ((11, 5), (8, 13)), ((3, 7), (14, 3)), ((16, 12), (5, 14))
    rounds = [sequences(*each) for each in shapes]
    step = research.jit(function, algorithm=FedAvg(clients_per_round=2), mesh={"data": 1})
    state = step.init(lambda: W, np.zeros((8, 16, 8), "f4"))
    state, _ = step(state, rounds[0])
    with jax.log_compiles():
        for clients in rounds[1:]:
            state, value = step(state, clients)
    assert "Compiling" not in caplog.text

    expected = W
    for clients in rounds:
        expected, losses = by_hand(jax.jit(function), expected, clients)
    sizes = [8, 8, 5]
    assert_close((step.unreplicate(state), value), (expected, np.average(losses, weights=sizes)))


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


def test_a_small_round_shares_its_program_with_a_large_one(caplog):
    small = {0: BATCHES[0, :16], 1: BATCHES[1, :8]}
    step, state, _ = trained(with_loss, lambda: W, FedAvg(clients_per_round=2), [small])
    with jax.log_compiles():
        step(state, small | {0: np.tile(BATCHES[0], (20, 1))})
    assert "Compiling" not in caplog.text
