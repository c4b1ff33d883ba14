"""Ways to read and to update a large table. Those that are called dense change unread rows too."""

from functools import partial

import jax
import jax.numpy as jnp
import numpy as np
import optax

from research.optimizers import Adagrad
from tests.laws.random_steps.models import Network

ROWS, WIDTH = 1024, 4


def by_hand(update):
    """Returns an optimizer with a sum of squares as its state."""

    def updated(gradients, squares, weights):
        squares = jax.tree.map(lambda total, g: total + g**2, squares, gradients)
        return jax.tree.map(update, gradients, squares), squares

    return optax.GradientTransformation(partial(jax.tree.map, jnp.zeros_like), updated)


def normalized(gradients, weights):
    return jax.tree.map(lambda g: g / jnp.sqrt(jnp.sum(g**2)), gradients)


LOOKUPS = {
    "index": lambda table, ids: table[ids],
    "take": lambda table, ids: jnp.take(table, ids + 1, axis=0, fill_value=0),
    "clip": lambda table, ids: jnp.take(table, 2 * ids, axis=0, mode="clip"),
    "wrap": lambda table, ids: jnp.take(table, ids, axis=0, mode="wrap"),
    "unsigned": lambda table, ids: table.at[ids.astype(jnp.uint32)].get(mode="clip"),
    "mapped": lambda table, ids: jax.vmap(lambda row: table[row])(ids),
    "single": lambda table, ids: table[ids[0, :1]],
}
DENSE_LOOKUPS = {
    "part of a row": lambda table, ids: table[ids, :1],
    "slice": lambda table, ids: table[ids[0, 0]],
    "penalty": lambda table, ids: table[ids] + jnp.mean(table**2),
    "many": lambda table, ids: table[ids[..., None] + jnp.arange(16)].mean(2),
}
CLIPPING = {
    "none": optax.identity(),
    "norm": optax.clip_by_global_norm(0.01),
    "entries": optax.clip(0.01),
    "blocks": optax.clip_by_block_rms(1e-4),
    "integer": optax.clip(1),
    "unit": optax.stateless(normalized),  # 0 / 0 if nothing has a gradient
}
OPTIMIZERS = {
    "sgd": optax.sgd(0.1),
    "schedule": optax.sgd(optax.linear_schedule(0.1, 0.0, 4)),
    "infinite rate": optax.sgd(np.inf),
    "adagrad": optax.adagrad(0.1),
    "adagrad from 0": optax.adagrad(0.1, initial_accumulator_value=0.0),
    "our adagrad": Adagrad().transformation(0.1),
    "groups": optax.partition(
        {"rows": optax.adagrad(0.1), "all": optax.adam(0.01, eps=1e-3)},
        {"table": "rows", "bias": "rows", "layer": "all"},
    ),
}
DENSE_OPTIMIZERS = {
    "unknown operation": optax.chain(optax.zero_nans(), optax.sgd(0.1)),
    "inverse": optax.stateless(lambda g, _: jax.tree.map(lambda g: jnp.minimum(1 / g, 0), g)),
    "momentum": optax.sgd(0.1, momentum=0.9),
    "adam": optax.adam(0.01, eps=1e-3),  # a smaller ε magnifies the rounding of a gradient
    "decay": optax.chain(optax.add_decayed_weights(0.1), optax.adagrad(0.1)),
    "0 / 0": by_hand(lambda g, squares: -g / jnp.sqrt(squares)),
    "guarded by 0": by_hand(lambda g, s: -g / jnp.where(s > 0, s, 0.0)),
    "any state": by_hand(lambda g, squares: -g / (jnp.sqrt(squares) + 0.1)),
    "0 · ∞": by_hand(lambda g, s: -g * jnp.where(s > -1, jax.lax.rsqrt(s + 0.0), 0.0)),
    "drift": optax.stateless(lambda g, _: jax.tree.map(lambda g: jnp.maximum(g, 1e-3), g)),
    "shift": optax.stateless(lambda g, _: jax.tree.map(lambda g: g + 1e-3, g)),
}


def loss_of(lookups, weights, ids, scale):
    features = weights["bias"][ids][..., None]
    for lookup in lookups:
        features = features + (LOOKUPS | DENSE_LOOKUPS)[lookup](weights["table"], ids)
    return jnp.mean(scale[:, None, None] * jnp.sin(features @ weights["layer"]))


def new_weights():
    random = np.random.default_rng(0)
    shapes = {"table": (ROWS, WIDTH), "bias": (ROWS,), "layer": (WIDTH, WIDTH)}
    return {name: random.normal(size=shape).astype(np.float32) for name, shape in shapes.items()}


def batches():
    """Yields ids with repetitions and outside of the table, and then gradients of 0 and NaN."""
    random = np.random.default_rng(1)
    edges = [0, 1, -1, -2, ROWS - 1, ROWS, -ROWS, -ROWS - 1, 5 * ROWS]
    ones = np.ones(8, np.float32)
    yield random.integers(ROWS, size=(8, 3)), ones
    yield random.choice(edges, size=(8, 3)), ones
    yield np.full((8, 3), 7), ones
    yield random.integers(ROWS, size=(8, 3)), 0 * ones
    yield random.integers(ROWS, size=(8, 3)), np.array([np.nan, *ones[1:]], np.float32)
    yield random.integers(ROWS, size=(8, 3)), ones


def network(case, parts=1):
    def loss(weights, batch, key, statistics):
        return loss_of(case.idioms, weights, *batch), (), statistics

    # Only the order of sums differs.
    return Network(new_weights(), loss, [*batches()], 1e-4, 1e-8, may_be_nan=True)
