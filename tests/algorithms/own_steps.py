"""A user's training steps, as they are written for `jax.jit`, and what their tests share."""

import jax
import jax.numpy as jnp
import numpy as np
import optax

import research

RANDOM = np.random.default_rng(0)
MOMENTUM = optax.sgd(0.1, momentum=0.9)


def normal(*shape):
    return (RANDOM.normal(size=shape) / shape[-2] ** 0.5).astype("f4")


WEIGHTS = {"blocks": [{"up": normal(8, 16), "down": normal(16, 8)} for _ in range(2)]}
BATCHES = 5 * normal(4, 32, 8)


def network(weights, x):
    for block in weights["blocks"]:
        x = x + jnp.tanh(x @ block["up"]) @ block["down"]
    return x


def loss(weights, x):
    return jnp.mean((network(weights, x) - x[:, ::-1]) ** 2)


def plain_step(optimizer=MOMENTUM):
    """Returns a step of `(weights, moments)`, and the function that creates them."""

    def step(state, x):
        weights, moments = state
        value, gradients = research.value_and_grad(loss)(weights, x)
        updates, moments = optimizer.update(gradients, moments, weights)
        return (optax.apply_updates(weights, updates), moments), value

    return step, lambda: (WEIGHTS, optimizer.init(WEIGHTS))


def create_with_target():
    return {
        "weights": WEIGHTS,
        "moments": MOMENTUM.init(WEIGHTS),
        "target": WEIGHTS,
        "key": jax.random.PRNGKey(1),
        "count": 0,
    }


def step_with_target(state, x):
    """Has noise, and a moving average that the loss reads as its target network."""
    key, noise_key = jax.random.split(state["key"])
    noisy = x + 0.1 * jax.random.normal(noise_key, x.shape)

    def distance(weights):
        outputs = network(weights, noisy)
        return jnp.mean((outputs - network(state["target"], x)[:, ::-1]) ** 2), outputs

    (value, outputs), gradients = research.value_and_grad(distance, has_aux=True)(state["weights"])
    updates, moments = MOMENTUM.update(gradients, state["moments"])
    weights = optax.apply_updates(state["weights"], updates)
    target = optax.incremental_update(weights, state["target"], 0.2)
    new = {"weights": weights, "moments": moments, "target": target, "key": key}
    return new | {"count": state["count"] + 1}, {"loss": value, "outputs": outputs}


def mean(trees, weights=None):
    return jax.tree.map(lambda *leaves: np.average(leaves, axis=0, weights=weights), *trees)


def assert_close(found, expected, tolerance=2e-5):
    """The default allows for some steps of rounding in float32, on numbers near 1."""
    pairs = zip(jax.tree.leaves(found), jax.tree.leaves(expected), strict=True)
    for array, wanted in pairs:
        np.testing.assert_allclose(array, wanted, atol=tolerance, rtol=tolerance)
