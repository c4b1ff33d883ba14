"""Trains a CNN on handwritten digits over epochs, in your own loop: `shard` and `open_run`.

    python scripts/examples/image_classifier.py

Kill it and start it again, and it continues within its epoch. The run also keeps the checkpoint of
the best epoch. It downloads nothing. On a CPU, it took 20 s, and ended with:

    validation accuracy: 0.988
"""

import jax
import numpy as np
import optax
from flax import linen as nn
from sklearn.datasets import load_digits
from sklearn.model_selection import train_test_split

import research

BATCH = 64


class CNN(nn.Module):
    """Two convolutions and a linear layer."""

    @nn.compact
    def __call__(self, images, training):  # [batch, 8, 8, 1]
        x = nn.relu(nn.Conv(16, (3, 3))(images))
        x = nn.relu(nn.Conv(32, (3, 3), strides=2)(x))
        x = nn.Dropout(0.2, deterministic=not training)(x.reshape(len(x), -1))
        return nn.Dense(10)(x)


def loss(parameters, batch, key, training):
    """Returns the mean cross-entropy, and the accuracy."""
    images, labels = batch
    logits = CNN().apply(parameters, images, training, rngs={"dropout": key})
    losses = optax.softmax_cross_entropy_with_integer_labels(logits, labels)
    return losses.mean(), (logits.argmax(axis=1) == labels).mean()


def main(epochs=10):
    """Trains the model, or continues its run."""
    digits = load_digits()
    pixels = digits.images[..., None].astype(np.float32) / 16
    # The number of devices should divide each batch, and so the validation set too.
    images, validation_images, labels, validation_labels = train_test_split(
        pixels, digits.target, test_size=320, random_state=0
    )
    validation = validation_images, validation_labels

    key = jax.random.key(0)
    optimizer = optax.adam(3e-3)

    def init(key):
        return CNN().init(key, images[:1], training=False)

    example = images[:BATCH], labels[:BATCH]
    sharded = research.shard(loss, jax.eval_shape(init, key), example, key, True, has_aux=True)

    def create_state():
        parameters = sharded.init(init, key)
        return parameters, sharded.init(optimizer.init, parameters)

    @sharded.jit(donate_argnums=0)
    def train_step(state, batch, key):
        parameters, optimizer_state = state
        (value, _), gradients = sharded.value_and_grad(parameters, batch, key, training=True)
        updates, optimizer_state = optimizer.update(gradients, optimizer_state, parameters)
        return (optax.apply_updates(parameters, updates), optimizer_state), value

    keep_best = "validation_accuracy"
    with research.open_run("runs/image_classifier", epochs=epochs, keep_best=keep_best) as run:
        state = run.restore_or(create_state)
        for epoch in run:
            order = np.random.default_rng(epoch).permutation(len(images))
            whole_batches = order[: len(order) // BATCH * BATCH].reshape(-1, BATCH)
            for rows in run.batches(whole_batches):  # a resume skips those that it has trained on
                dropout_key = jax.random.fold_in(key, run.step)
                state, value = train_step(state, (images[rows], labels[rows]), dropout_key)
                run.record(state, loss=value)
            value, accuracy = sharded(state[0], validation, key, training=False)
            run.record(state, validation_loss=value, validation_accuracy=accuracy)

    _, accuracy = sharded(state[0], validation, key, training=False)
    print(f"validation accuracy: {accuracy:.3f}")


if __name__ == "__main__":
    main()
