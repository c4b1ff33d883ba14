"""A user's script with a sharded loop, and its losses in NumPy: `FOLDER STEPS [FAULT]`."""

import os
import signal
import sys
import time

import jax
import numpy as np

import research
from research.errors import UserError

SHAPE = 8, 16
RATE = 0.01


def check_losses(folder, steps):
    data, weights, expected = np.random.default_rng(0), np.ones((16, 16)), []
    for _ in range(steps):
        x = data.random(SHAPE, "float32")
        expected.append(np.mean((x @ weights) ** 2))
        weights -= RATE * 2 * x.T @ x @ weights / x.size
    found = research.step_table([folder])
    assert found["step"].tolist() == [*range(1, steps + 1)]
    np.testing.assert_allclose(found["loss"], expected, rtol=2e-5)  # as in the layout law


def main(folder, steps, fault=""):
    first, example = np.ones((16, 16), "float32"), np.zeros(SHAPE, "float32")
    sharded = research.shard(lambda w, x: ((x @ w) ** 2).mean(), first, example, mesh={"fsdp": -1})

    @sharded.jit(donate_argnums=0)
    def step(weights, x):
        value, gradient = sharded.value_and_grad(weights, x)
        return weights - RATE * gradient, value

    if fault == "batches":
        try:
            step(sharded.place(first), example + jax.process_index())
        except UserError as error:
            print(f"refused: {error}", file=sys.stderr)
    data = np.random.default_rng(0)
    with research.open_run(folder, int(steps), data, log_every=1, checkpoint_every=50) as run:
        count, key, weights = run.restore_or(lambda: (0, jax.random.key(7), sharded.place(first)))
        assert count == run.step and jax.random.key_data(key).tolist() == [0, 7]
        for number in run:
            weights, value = step(weights, data.random(SHAPE, "float32"))
            time.sleep(os.path.exists("slow"))
            if fault and number == 3 and jax.process_index() == 1:
                signal.raise_signal(signal.SIGTERM)
            run.record((number + 1, key, weights), loss=value)


if __name__ == "__main__":
    main(*sys.argv[1:])
