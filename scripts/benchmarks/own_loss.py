"""Times DiLoCo for a user's loss, beside the same steps in handwritten JAX.

    python scripts/benchmarks/own_loss.py [--width 512] [--batch 2048]

Two replicas on two virtual devices train an MLP of 4 layers with AdamW. Both sides get batches of
NumPy, and read the loss of every step. The handwritten step donates its state. A `Stepper` keeps
the earlier one, and also computes norms and the distance between the replicas.
"""

import argparse
import statistics
import time
from collections.abc import Callable
from functools import partial

import jax
import jax.numpy as jnp
import numpy as np
import optax

import research
from research import Tree

PERIOD = 10
OPTIMIZER = optax.adamw(1e-4)


def loss(weights: Tree, x: jax.Array) -> jax.Array:
    """Returns the error of a reconstruction."""
    y = x
    for w in weights:
        y = jnp.tanh(y @ w)
    return jnp.mean((y - x) ** 2)


def by_hand(weights: Tree) -> Callable[[np.ndarray], float]:
    """Returns a function that takes a step of DiLoCo, and returns its loss."""
    mesh = jax.sharding.Mesh(jax.devices(), ("replica",))
    rows = jax.P("replica")
    outer = optax.sgd(0.7, momentum=0.9, nesterov=True)

    @partial(jax.jit, donate_argnums=0)
    @jax.shard_map(mesh=mesh, in_specs=rows, out_specs=rows, check_vma=False)
    def local_step(replicas: Tree, x: jax.Array) -> Tree:
        own, moments = jax.tree.map(lambda array: array[0], replicas)
        value, gradient = jax.value_and_grad(loss)(own, x)
        updates, moments = OPTIMIZER.update(gradient, moments, own)
        result = (optax.apply_updates(own, updates), moments), value
        return jax.tree.map(lambda array: array[None], result)

    def copies(tree: Tree) -> Tree:
        stacked = jax.tree.map(lambda array: jnp.stack([array] * 2), tree)
        return jax.lax.with_sharding_constraint(stacked, jax.NamedSharding(mesh, rows))

    @jax.jit
    def outer_step(local: Tree, start: Tree, velocity: Tree) -> Tree:
        change = jax.tree.map(lambda w, each: w - each.mean(axis=0), start, local)
        updates, velocity = outer.update(change, velocity)
        start = optax.apply_updates(start, updates)
        return copies(start), start, velocity

    local, moments = jax.jit(copies)((weights, OPTIMIZER.init(weights)))
    velocity = outer.init(weights)
    number = 0

    def step(x: np.ndarray) -> float:
        nonlocal local, moments, weights, velocity, number
        (local, moments), values = local_step((local, moments), x)
        number += 1
        if number % PERIOD == 0:
            local, weights, velocity = jax.block_until_ready(outer_step(local, weights, velocity))
        return float(np.asarray(values).mean())

    return step


def main() -> None:
    """Checks that both sides have the same losses, and prints their times."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--width", type=int, default=512, help="width of the layers (512)")
    parser.add_argument("--batch", type=int, default=2048, help="examples of both replicas (2048)")
    parser.add_argument("--rounds", type=int, default=10, help="periods of each side (10)")
    parser.add_argument("--quick", action="store_true", help="a short test, with a tiny model")
    parser.add_argument("--cpu-time", action="store_true", help="for a busy machine")
    options = parser.parse_args()
    width = 16 if options.quick else options.width
    research.create_virtual_devices(2)
    random = np.random.default_rng(0)
    weights = [*random.standard_normal((4, width, width), np.float32) / width**0.5]
    x = random.standard_normal((options.batch, width), np.float32)
    stepper = research.Stepper(
        research.Experiment.from_loss(loss, weights, x),
        algorithm=research.algorithms.DiLoCo(period=PERIOD),
        optimizer=OPTIMIZER,
        mesh={"replica": 2},
    )
    sides = {"Stepper": lambda x: stepper.step(x)["loss"], "by hand": by_hand(weights)}
    ours, theirs = ([step(x) for _ in range(2 * PERIOD)] for step in sides.values())
    np.testing.assert_allclose(ours, theirs, rtol=1e-4)

    clock = time.process_time if options.cpu_time else time.perf_counter
    seconds: dict[str, list[float]] = {name: [] for name in sides}
    for number in range(options.rounds):
        for times in seconds.values():
            times.append(0.0)
        # Single steps alternate, since a shared machine changes its speed within a period.
        for name in sorted(sides, reverse=number % 2 == 1) * PERIOD:
            began = clock()
            sides[name](x)
            seconds[name][-1] += (clock() - began) / PERIOD
    for name, times in seconds.items():
        print(f"{name}: {1e3 * statistics.median(times):.1f} ms a step")
    low, median, high = np.percentile(np.divide(*seconds.values()), [25, 50, 75])
    print(f"ratio {median:.2f} (quartiles {low:.2f} and {high:.2f})")


if __name__ == "__main__":
    main()
