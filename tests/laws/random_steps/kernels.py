"""Attention and LM heads as random expressions, with near misses of what a kernel computes.

The `texts` of a draw share one compiled program, so CI can test many. Each has its own weights.
"""

import jax
import jax.numpy as jnp
import numpy as np
import optax

from tests.laws.random_steps.models import Network

ROWS = 4
SIZE = 6
"""Number of tokens, of features and of words. They are equal, so that a wrong axis fits."""
HEADS = (2, SIZE, 2)
"""Shape of an example's queries. Blocks need outputs that are smaller than the scores."""
IN_EXAMPLES = {"q": HEADS, "k": HEADS, "v": HEADS, "x": (SIZE, SIZE)}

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


def network(case, parts=1):
    rng = np.random.default_rng(0)

    def arrays(shapes):
        return {name: rng.standard_normal(shape, np.float32) / 2 for name, shape in shapes.items()}

    def batch():
        inputs = arrays({name: (ROWS, *shape) for name, shape in IN_EXAMPLES.items()})
        return inputs | {"labels": rng.integers(SIZE, size=(ROWS, SIZE))}

    def output(number, weights, batch):
        names = weights | {name: (batch[name] + weights[name]) / 2**0.5 for name in IN_EXAMPLES}
        names |= {"jax": jax, "jnp": jnp, "labels": batch["labels"]}
        names["cross_entropy"] = optax.softmax_cross_entropy_with_integer_labels
        names["distance"] = jnp.arange(SIZE)[:, None] - jnp.arange(SIZE)
        # The note of a pass names this file, which shows for which texts it has fired.
        return eval(compile(case.texts[number], f"/text_{number}.py", "eval"), names)

    def loss(weights, batch, key, statistics):
        outputs = [output(number, own, batch) for number, own in enumerate(weights)]
        return sum(jnp.sin(each).mean() for each in outputs), outputs, statistics

    weights = [arrays(IN_EXAMPLES | {"w": (SIZE, SIZE), "b": (SIZE,)}) for _ in case.texts]
    # Sums in another order differ by about 1e-6, which a softmax of large scores amplifies.
    options = {"max_logits": 8 * SIZE}
    return Network(weights, loss, [batch(), batch()], 2e-4, 2e-7, options=options)
