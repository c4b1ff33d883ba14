"""Trains four replicas with DiLoCo in your own loop: `research.jit(algorithm=...)`.

    python scripts/examples/diloco.py

The replicas share the devices that you have, so one is enough. It downloads nothing. On a CPU, it
took 10 s. DiLoCo communicates in every 20th step, and reaches the same accuracy:

    gradient averaging: test accuracy 0.978, 23.064 MB from each replica
    DiLoCo: test accuracy 0.981, 1.153 MB from each replica
"""

import jax
import numpy as np
import optax
from flax import linen as nn
from flax.training.train_state import TrainState
from sklearn.datasets import load_digits
from sklearn.model_selection import train_test_split

import research
from research.algorithms import DiLoCo, GradientAveraging

BATCH = 128  # of all replicas together

model = nn.Sequential([nn.Dense(128), nn.relu, nn.Dense(10)])


def create():
    """Returns the state from which all replicas start."""
    parameters = model.init(jax.random.key(0), np.zeros((1, 64), np.float32))
    return TrainState.create(apply_fn=model.apply, params=parameters, tx=optax.adamw(3e-3))


def loss(parameters, batch):
    """Returns the mean cross-entropy."""
    images, labels = batch
    logits = model.apply(parameters, images)
    return optax.softmax_cross_entropy_with_integer_labels(logits, labels).mean()


def train_step(state, batch):
    """Is an ordinary step, which knows nothing of replicas."""
    value, gradients = research.value_and_grad(loss)(state.params, batch)
    return state.apply_gradients(grads=gradients), value


def main(steps=400):
    """Compares DiLoCo with averaging the gradients in every step."""
    pixels, digits = load_digits(return_X_y=True)
    images, test_images, labels, test_labels = train_test_split(
        pixels.astype(np.float32) / 16, digits, test_size=320, random_state=0
    )

    algorithms = {
        "gradient averaging": GradientAveraging(replicas=4),
        "DiLoCo": DiLoCo(replicas=4, period=20, outer_learning_rate=0.7, outer_momentum=0.6),
    }
    results = []
    for name, algorithm in algorithms.items():
        step = research.jit(train_step, algorithm=algorithm)
        state = step.init(create, (images[:BATCH], labels[:BATCH]))
        generator = np.random.default_rng(0)
        for _ in range(steps):
            rows = generator.choice(len(images), BATCH, replace=False)
            state, _ = step(state, (images[rows], labels[rows]))

        parameters = step.unreplicate(state).params  # the mean of the replicas
        logits = jax.jit(model.apply)(parameters, test_images)
        accuracy = np.mean(logits.argmax(axis=1) == test_labels)
        megabytes = step.metrics(state)["bytes_sent_total"] / 1e6
        results.append(
            f"{name}: test accuracy {accuracy:.3f}, {megabytes:.3f} MB from each replica"
        )
    print(*results, sep="\n")


if __name__ == "__main__":
    main()
