"""Trains a classifier with differential privacy, from a plain loss: `from_loss` and `train`.

    python scripts/examples/dp_sgd.py

It downloads nothing. The noise is secret, so the accuracy differs between runs. Publish only the
parameters, since ε does not cover the logged metrics. On a CPU, one run took 30 s, and ended with:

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


def init(key):
    """Returns the weights of an MLP."""
    hidden_key, output_key = jax.random.split(key)
    return {
        "hidden": jax.random.normal(hidden_key, (64, 32)) / 8,
        "output": jax.random.normal(output_key, (32, 10)) / 8,
    }


def predict(parameters, images):
    """Returns the logits, [batch, 10]."""
    return jnp.tanh(images @ parameters["hidden"]) @ parameters["output"]


def loss(parameters, batch):
    """Returns the mean cross-entropy. DP-SGD calls it for each example alone."""
    images, labels = batch
    logits = predict(parameters, images)
    return optax.softmax_cross_entropy_with_integer_labels(logits, labels).mean()


def main(steps=100):
    """Trains the model, or continues its run."""
    pixels, digits = load_digits(return_X_y=True)
    # Scale by constants: a mean or a deviation of the data would spend privacy too.
    pixels = pixels.astype(np.float32) / 8 - 1
    images, validation_images, labels, validation_labels = train_test_split(
        pixels, digits, test_size=320, random_state=0
    )

    experiment = research.Experiment.from_loss(
        loss,
        init,
        (images, labels),
        validation=(validation_images, validation_labels),
        # The run finds the least noise with which this budget lasts for all steps.
        algorithm=DPSGD(epsilon=3.0, delta=1e-4, clip_norm=1.0),
        optimizer=research.Adam(learning_rate=0.02, schedule="constant", clip=None),
        batch=256,  # on average, since batches are Poisson samples
        steps=steps,
    )
    run = research.train(experiment, name="dp_sgd", if_exists="resume")

    parameters = run.model.trees().parameters
    accuracy = np.mean(predict(parameters, validation_images).argmax(axis=1) == validation_labels)
    print(f"validation accuracy: {accuracy:.3f} at ε = {run.metrics['epsilon'][-1]:.2f}")


if __name__ == "__main__":
    main()
