"""Measures a recommender's step with Adagrad, beside plain JAX and PyTorch's `sparse=True`.

    python scripts/benchmarks/sparse_rows.py [--rounds 40] [--quick]

An example looks up 8 rows of 32 features in one table. An MLP scores them, or else a linear layer,
which leaves little but the table's time. All sides start from the same weights and get the same
batches, so their last losses must agree. Each time is the median CPU time of the process for a
step. PyTorch is left out if it is not installed.

Goal: twice the speed of PyTorch, and a time that does not grow with the table.
"""

import argparse
import time
from collections.abc import Callable
from importlib.util import find_spec
from statistics import median
from types import ModuleType

import jax
import jax.numpy as jnp
import numpy as np
import optax

import research
from research.base import Tree

BATCH, FIELDS, WIDTH, HIDDEN = 256, 8, 32, 256
RATE, FIRST_SUM = 0.05, 0.1
WARM_UP = 2

Weights = dict[str, np.ndarray]
Step = Callable[[np.ndarray, np.ndarray], float]
"""Trains on ids and labels, and returns the loss."""


def new_weights(rows: int, model: str) -> Weights:
    """Returns the table and the layers."""
    random = np.random.default_rng(0)
    shapes = {"table": (rows, WIDTH), "score": (FIELDS * WIDTH,)}
    if model == "MLP":
        shapes |= {"hidden": (FIELDS * WIDTH, HIDDEN), "score": (HIDDEN,)}
    return {name: 0.1 * random.standard_normal(size, np.float32) for name, size in shapes.items()}


def in_jax(library: ModuleType, start: Weights, **options: Tree) -> Step:
    """Returns a step by the `jit` and the gradient of a `library`."""
    optimizer = optax.adagrad(RATE, FIRST_SUM)

    def loss(weights: Tree, ids: jax.Array, labels: jax.Array) -> jax.Array:
        features = weights["table"][ids].reshape(len(ids), -1)
        if "hidden" in weights:
            features = jax.nn.relu(features @ weights["hidden"])
        scores = features @ weights["score"]
        return optax.sigmoid_binary_cross_entropy(scores, labels).mean()

    @library.jit(donate_argnums=(0, 1), **options)
    def update(weights: Tree, state: Tree, ids: jax.Array, labels: jax.Array) -> Tree:
        value, gradients = library.value_and_grad(loss)(weights, ids, labels)
        updates, state = optimizer.update(gradients, state)
        return optax.apply_updates(weights, updates), state, value

    weights = jax.tree.map(jnp.array, start)
    state = optimizer.init(weights)

    def step(ids: np.ndarray, labels: np.ndarray) -> float:
        nonlocal weights, state
        weights, state, value = jax.block_until_ready(update(weights, state, ids, labels))
        return float(value)

    return step


def in_torch(start: Weights) -> Step:
    """Returns the same step in PyTorch, with a sparse gradient of the table."""
    import torch
    from torch.nn import functional

    torch.set_num_threads(1)  # idle threads spin, which would count as its time
    weights = {name: torch.tensor(array, requires_grad=True) for name, array in start.items()}
    optimizer = torch.optim.Adagrad(weights.values(), RATE, initial_accumulator_value=FIRST_SUM)

    def step(ids: np.ndarray, labels: np.ndarray) -> float:
        optimizer.zero_grad()
        rows = functional.embedding(torch.from_numpy(ids), weights["table"], sparse=True)
        features = rows.flatten(1)
        if "hidden" in weights:
            features = torch.relu(features @ weights["hidden"])
        scores = features @ weights["score"]
        loss = functional.binary_cross_entropy_with_logits(scores, torch.from_numpy(labels))
        loss.backward()
        optimizer.step()
        return loss.item()

    return step


def compare(rows: int, model: str, rounds: int) -> None:
    """Prints the time of each side for a table with this number of `rows`."""
    start = new_weights(rows, model)
    steps = {"Reigen": in_jax(research, start, mesh={"data": 1}), "plain JAX": in_jax(jax, start)}
    if find_spec("torch"):
        steps["PyTorch"] = in_torch(start)
    random = np.random.default_rng(1)
    ids = random.integers(rows, size=(WARM_UP + rounds, BATCH, FIELDS))
    labels = (ids[..., 0] % 2).astype(np.float32)
    losses = []
    for name, step in steps.items():
        seconds = []
        for batch in zip(ids, labels, strict=True):
            began = time.process_time()
            loss = step(*batch)
            seconds.append(time.process_time() - began)
        losses.append(loss)
        step_time = median(seconds[WARM_UP:])
        print(f"{model}, {rows:,} rows, {name}: {1e3 * step_time:.2f} ms, loss {loss:.5f}")
    np.testing.assert_allclose(losses, losses[0], rtol=1e-4)


def main() -> None:
    """Measures a small and a large table."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--quick", action="store_true", help="run a short test")
    parser.add_argument("--rounds", type=int, default=40, help="number of steps (40)")
    options = parser.parse_args()
    for rows in (50_000,) if options.quick else (50_000, 2_000_000):
        for model in ("MLP", "linear"):
            compare(rows, model, 2 if options.quick else options.rounds)


if __name__ == "__main__":
    main()
