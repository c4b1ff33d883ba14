"""Trains a classifier with DP-SGD in your own loop: `research.jit(algorithm=...)`.

    python scripts/examples/dp_sgd.py

It downloads nothing. The noise is secret, so the accuracy differs between runs. Publish only the
parameters, since ε does not cover the logged metrics. On a CPU, one run took 10 s, and ended with:

    validation accuracy: 0.947 at ε = 3.00
"""

import jax
import jax.numpy as jnp
import numpy as np
import optax
from sklearn.datasets import load_digits
from sklearn.model_selection import train_test_split

import research
from research.algorithms import DPSGD

BATCH = 256  # on average, since batches are Poisson samples

optimizer = optax.adam(0.02)


def create():
    """Returns the weights of an MLP, and the state of their optimizer."""
    hidden_key, output_key = jax.random.split(jax.random.key(0))
    parameters = {
        "hidden": jax.random.normal(hidden_key, (64, 32)) / 8,
        "output": jax.random.normal(output_key, (32, 10)) / 8,
    }
    return parameters, optimizer.init(parameters)


def predict(parameters, images):
    """Returns the logits, [batch, 10]."""
    return jnp.tanh(images @ parameters["hidden"]) @ parameters["output"]


def loss(parameters, batch):
    """Returns the mean cross-entropy. DP-SGD calls it for each example alone."""
    images, labels = batch
    logits = predict(parameters, images)
    return optax.softmax_cross_entropy_with_integer_labels(logits, labels).mean()


@research.jit(algorithm=DPSGD(epsilon=3.0, delta=1e-4, clip_norm=1.0))
def train_step(state, batch):
    """Is an ordinary step. Its gradient is the noisy mean of the examples' clipped gradients."""
    parameters, moments = state
    value, gradients = research.value_and_grad(loss)(parameters, batch)
    updates, moments = optimizer.update(gradients, moments)
    return (optax.apply_updates(parameters, updates), moments), value


def main(steps=100):
    """Trains the model, or continues its run."""
    pixels, digits = load_digits(return_X_y=True)
    # Scale by constants: a mean or a deviation of the data would spend privacy too.
    pixels = pixels.astype(np.float32) / 8 - 1
    images, validation_images, labels, validation_labels = train_test_split(
        pixels, digits, test_size=320, random_state=0
    )

    with research.open_run("runs/dp_sgd", steps) as run:
        state = run.restore_or(lambda: train_step.init(create, (images[:BATCH], labels[:BATCH])))
        # This finds the least noise with which the budget lasts for all steps.
        batches = train_step.batches(state, (images, labels), steps=steps)
        for _ in run:
            state, value = train_step(state, next(batches))
            run.record(state, loss=value)  # the run also logs ε

    parameters, _ = train_step.unreplicate(state)
    accuracy = np.mean(predict(parameters, validation_images).argmax(axis=1) == validation_labels)
    print(f"validation accuracy: {accuracy:.3f} at ε = {train_step.metrics(state)['epsilon']:.2f}")


if __name__ == "__main__":
    main()
