"""Trains four replicas with DiLoCo on your own batches: `from_loss` and `Stepper`.

    python scripts/examples/diloco.py

The replicas share the devices that you have, so one is enough. It downloads nothing. On a CPU, it
took 25 s. DiLoCo communicates in every 20th step, and reaches nearly the same accuracy:

    gradient averaging: test accuracy 0.975, 23.064 MB from each replica
    DiLoCo: test accuracy 0.972, 1.153 MB from each replica
"""

import jax
import numpy as np
import optax
from flax import linen as nn
from sklearn.datasets import load_digits
from sklearn.model_selection import train_test_split

import research
from research.algorithms import DiLoCo, GradientAveraging

BATCH = 128  # of all replicas together

model = nn.Sequential([nn.Dense(128), nn.relu, nn.Dense(10)])


def init(key):
    """Returns the parameters, from which all replicas start."""
    return model.init(key, np.zeros((1, 64), np.float32))


def loss(parameters, batch):
    """Returns the mean cross-entropy."""
    images, labels = batch
    logits = model.apply(parameters, images)
    return optax.softmax_cross_entropy_with_integer_labels(logits, labels).mean()


def main(steps=400):
    """Compares DiLoCo with averaging the gradients in every step."""
    pixels, digits = load_digits(return_X_y=True)
    images, test_images, labels, test_labels = train_test_split(
        pixels.astype(np.float32) / 16, digits, test_size=320, random_state=0
    )

    example = images[:BATCH], labels[:BATCH]
    experiment = research.Experiment.from_loss(loss, init, example, optimizer=optax.adamw(3e-3))
    algorithms = {
        "gradient averaging": GradientAveraging(replicas=4),
        "DiLoCo": DiLoCo(replicas=4, period=20, outer_learning_rate=0.7, outer_momentum=0.6),
    }
    for name, algorithm in algorithms.items():
        stepper = research.Stepper(experiment, algorithm=algorithm)
        generator = np.random.default_rng(0)
        for _ in range(steps):
            rows = generator.choice(len(images), BATCH, replace=False)
            metrics = stepper.step((images[rows], labels[rows]))

        parameters = stepper.trees().parameters  # the mean of the replicas
        logits = jax.jit(model.apply)(parameters, test_images)
        accuracy = np.mean(logits.argmax(axis=1) == test_labels)
        megabytes = metrics["bytes_sent_total"] / 1e6
        print(f"{name}: test accuracy {accuracy:.3f}, {megabytes:.3f} MB from each replica")


if __name__ == "__main__":
    main()
