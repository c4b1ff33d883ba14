"""The rewrite law on one device: a random jaxpr has the same values and gradients after a pass.

No run and no mesh is built, and several draws share one compiled program, so CI can draw many.
`test_rewrite.py` trains whole models on meshes.
"""

import itertools
import random
import re
from functools import partial

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import research
from research.parallel.jaxprs.rewriting import with_rewrites
from research.parallel.rewrites.attention import replacement as attention
from research.parallel.rewrites.order import RewriteSettings, rewrites_for
from tests.laws import random_losses
from tests.laws.random_losses import TOLERANCE, largest_error

DRAWS = 10
"""Number of draws in one compiled program."""
SIZE = 6
"""Number of tokens, of features and of words. They are equal, so that a wrong axis fits."""
SETTINGS = RewriteSettings(
    bfloat16=False, float8=False, attention=True, experts=True, max_logits=4 * SIZE
)

# Each name in braces becomes one of its expressions.
GRAMMAR = {
    "attention": ["{weights} @ v", "jnp.einsum('bhqk,bhkd->bqhd', {weights}, v)"],
    "weights": [
        *["jax.nn.softmax({scores})"] * 3,
        "jax.nn.softmax({scores}) * {mask}",
        "jax.nn.softmax(jnp.where({mask}, {scores}, -1e9))",
        "jax.nn.softmax({scores} + jnp.where({mask} | (distance == 0), 0, -jnp.inf))",
    ],
    "scores": [
        *("q @ k.mT", "(q / 2) @ k.mT", "jnp.einsum('bhqd,bkd->bhqk', q, k[:, 0])"),
        *("{scores} / 3", "2 * jnp.tanh({scores})", "{scores} - abs(distance) / 4"),
        *("{scores} + w", "jnp.where({mask}, {scores}, -1e9)"),
        "q @ k.mT * b[:, None]",  # after a mask, the gradient of b would be 1e9 rounding errors
    ],
    "mask": [
        *("distance >= 0", "distance > 0", "distance < 3", "labels[:, None, None] > 1"),
        *("labels[:, None, :, None] % 2 == labels[:, None, None] % 2", "{mask} & {mask}"),
    ],
    "head": [
        *("{losses}", "{losses}.mean()", "jnp.tanh({losses}.mean(1)).sum()"),
        *("({losses} * (labels > 1)).sum() / (labels > 1).sum()", "({losses} * b).mean()"),
        "cross_entropy({logits}[:, :-1], labels[:, 1:]).mean()",
    ],
    "losses": [
        "cross_entropy({logits}, labels)",
        "cross_entropy({logits}.reshape(labels.size, -1), labels.ravel()).reshape(labels.shape)",
        "jnp.take_along_axis(jax.nn.log_softmax({logits}), labels[..., None] - 2, -1)[..., 0]",
        "(jax.nn.log_softmax({logits}) * jax.nn.one_hot(labels, len(b))).sum(-1)",
        "jax.nn.logsumexp({logits}, -1) ** 2",
    ],
    "logits": [
        *("x @ w", "x @ w + b", "jnp.einsum('btd,vd->btv', x, w)"),
        *("2 * jnp.tanh({logits})", "{logits} * b[:, None]", "{logits} * b[0]"),
    ],
}


def expression(rng, kind):
    text = rng.choice(GRAMMAR[kind])
    return re.sub(r"\{(\w+)\}", lambda match: f"({expression(rng, match[1])})", text)


def loss_of(text, weights, labels):
    names = weights | {"jax": jax, "jnp": jnp, "labels": labels}
    names["cross_entropy"] = optax.softmax_cross_entropy_with_integer_labels
    names["distance"] = jnp.arange(SIZE)[:, None] - jnp.arange(SIZE)
    outputs = eval(text, names)
    return jnp.sin(outputs).sum(), outputs


def rewritten_loss_of(text, notes, weights, labels):
    loss = partial(loss_of, text, weights, labels)
    return with_rewrites(loss, weights, rewrites_for(SETTINGS, notes), notes)()


def with_gradients(loss):
    return jax.value_and_grad(loss, has_aux=True)


def in_one_program(functions, arguments):
    def call_all(arguments):
        return [function(*given) for function, given in zip(functions, arguments, strict=True)]

    return jax.jit(call_all)(arguments)


def assert_same(draws, found, expected):
    for drawn, result, right in zip(draws, found, expected, strict=True):
        assert largest_error(result, right) < TOLERANCE, drawn


@pytest.mark.slow_cases("1-head", "1-attention")
@pytest.mark.fuzz(seeds=[0, 1])
@pytest.mark.parametrize("kind", ["attention", "head"])
def test_kernels_change_no_result(kind, seed, monkeypatch):
    monkeypatch.setattr(attention, "LONGEST_WHOLE", SIZE - 1)
    monkeypatch.setattr(attention, "BLOCK", 4)  # so the last block is shorter
    rng = np.random.default_rng(seed)
    shapes = dict.fromkeys("qkv", (2, 2, SIZE, 2))  # blocks need outputs smaller than the scores
    shapes |= {"x": (2, SIZE, SIZE), "w": (SIZE, SIZE), "b": (SIZE,)}
    weights = {name: rng.standard_normal(shape, np.float32) / 2 for name, shape in shapes.items()}
    arguments = [(weights, rng.integers(SIZE, size=(2, SIZE)))] * DRAWS
    texts = [expression(random.Random(f"{seed}/{number}"), kind) for number in range(DRAWS)]
    notes = {text: [] for text in texts}

    plain = [with_gradients(partial(loss_of, text)) for text in texts]
    rewritten = [with_gradients(partial(rewritten_loss_of, text, notes[text])) for text in texts]
    assert_same(texts, in_one_program(rewritten, arguments), in_one_program(plain, arguments))
    # A pass may leave a program as it is written, but such a draw tests nothing.
    left = [(text, notes[text]) for text in texts if not any(n.is_replaced for n in notes[text])]
    assert len(left) <= 2, left


def is_quick_and_exact(drawn):
    """Rejection samplers compile for seconds. An extremum needs XLA's optimizations, as
    `test_rewrite.py` explains, and BatchNorm sees one microbatch."""
    return not re.search(r"gamma|beta|dirichlet|poisson|\.t\(|\.min|\.max|batch_norm", str(drawn))


@pytest.mark.exhaustive
@pytest.mark.fuzz(seeds=[0])
def test_microbatches_change_no_result(seed):
    # The draws of other seeds also have 16 bits, for which the tolerance is too small.
    endless = (random_losses.draw(0, number) for number in itertools.count(1000 * seed))
    draws = [*itertools.islice(filter(is_quick_and_exact, endless), DRAWS)]
    losses = [*map(random_losses.function_of, draws)]
    arguments = [*map(random_losses.arguments_of, draws)]
    divided = [
        research.shard(loss, *given, has_aux=True, mesh={"data": 1}, microbatches=4).value_and_grad
        for loss, given in zip(losses, arguments, strict=True)
    ]
    plain = [*map(with_gradients, losses)]
    assert_same(draws, in_one_program(divided, arguments), in_one_program(plain, arguments))
