"""Measures the host's time for a recorded step, beside a bare loop of `jax.jit` or `nnx.jit`.

    python scripts/benchmarks/host_time.py [--rounds 30] [--quick]

The state has 300 small arrays, and the device has almost nothing to do. So this time is the same
beside a GPU, where it limits the rate of a small model. It is the CPU time of the calling thread
for a whole turn of the loop: the call, the release of the old state, and `run.record` with the
default logs. Blocks of 20 steps alternate between the two sides.

Goal: at most 1.5 times `jax.jit` with `record`, and no more than `nnx.jit` without it.

The checks of a resume should add at most 2 % to a recorded step. That is less than the noise of two
loops, so it times their functions in the same loop. They read a batch only in every 64th step.
"""

import argparse
import gc
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from statistics import median, quantiles
from types import ModuleType

import jax
import jax.numpy as jnp
import numpy as np
import optax
from flax import nnx

import research
from research.base import Tree, step_calls
from research.run_folder.resuming.same_examples import STRIDE

BLOCKS, MATRICES = 10, 10
"""The weights. With the two moments of Adam, the state has 300 arrays."""
STEPS = 20
MESH = {"data": 1}
BATCH = np.ones((8, 4), np.float32)

Step = Callable[[Tree, np.ndarray], tuple[Tree, jax.Array]]


def new_weights() -> Tree:
    """Returns a nested tree, as Linen has it."""
    names = [f"matrix {number}" for number in range(MATRICES)]
    return [{name: {"kernel": jnp.eye(4)} for name in names} for _ in range(BLOCKS)]


def new_state() -> Tree:
    """Returns the weights and two moments."""
    return new_weights(), new_weights(), new_weights()


def loss(weights: Tree, x: jax.Array) -> jax.Array:
    """Reads one matrix."""
    return 1e-3 * ((x @ weights[0]["matrix 0"]["kernel"]) ** 2).mean()


def step_with(value_and_grad: Callable[..., Tree]) -> Step:
    """Returns a step that writes every array."""

    def step(state: Tree, x: np.ndarray) -> tuple[Tree, jax.Array]:
        weights, *moments = state
        value, gradients = value_and_grad(weights, x)
        moments = jax.tree.map(lambda moment: 1.0 * moment, moments)
        return (jax.tree.map(jnp.subtract, weights, gradients), *moments), value

    return step


def new_modules() -> tuple[nnx.Module, nnx.Optimizer]:
    """Returns a model with as many matrices, and its optimizer."""
    rngs = nnx.Rngs(0)
    layers = [nnx.Linear(4, 4, use_bias=False, rngs=rngs) for _ in range(BLOCKS * MATRICES)]
    model = nnx.Sequential(*layers)
    return model, nnx.Optimizer(model, optax.adam(1e-6), wrt=nnx.Param)


def step_in_place(library: ModuleType, **options: Tree) -> Step:
    """Returns a step for `new_modules`, by the `jit` and the gradient of a `library`."""

    @library.jit(donate_argnums=(0, 1), **options)
    def update(model: nnx.Sequential, optimizer: nnx.Optimizer, x: jax.Array) -> jax.Array:
        value, gradients = library.value_and_grad(lambda model: model.layers[0](x).mean())(model)
        optimizer.update(model, gradients)
        return value

    return lambda state, x: (state, update(*state, x))


def compare(name: str, ours: Step, peer: Step, create: Callable[[], Tree], rounds: int) -> None:
    """Prints the time of our step with and without `record`, over that of the `peer`."""
    with (
        tempfile.TemporaryDirectory() as folder,
        research.open_run(Path(folder, "run"), steps=10**6, checkpoint_every=0) as run,
    ):
        states = {peer: create(), ours: run.restore_or(create)}
        turns = iter(run)

        def seconds_of_block(step: Step, records: bool) -> float:
            state = states.pop(step)
            began = time.thread_time()
            for _ in range(STEPS):
                state, value = step(state, BATCH)
                if records:
                    next(turns)
                    run.record(state, loss=value)
            seconds = (time.thread_time() - began) / STEPS
            states[step] = jax.block_until_ready(state)
            return seconds

        # The recorded block comes last, since the run saves its state at the end.
        sides = (peer, False), (ours, False), (ours, True)
        for side in sides:  # compiles
            seconds_of_block(*side)
        gc.freeze()  # a search of all traces for garbage would fall on either side by chance
        blocks = [[seconds_of_block(*side) for side in sides] for _ in range(rounds)]
    of_peer, bare, recorded = np.array(blocks).T
    for form, seconds in {"": bare, " with record": recorded}.items():
        low, middle, high = quantiles(seconds / of_peer)
        print(
            f"{name}{form}: {1e6 * median(seconds):.0f} µs against {1e6 * median(of_peer):.0f} µs, "
            f"median ratio {middle:.2f} (quartiles {low:.2f} and {high:.2f})"
        )


def share_of_checks(step: Step, steps: int) -> None:
    """Prints the share of a recorded step in which the run follows its training and its batches."""
    seconds = [0.0]

    def timed(function: Callable[..., None]) -> Callable[..., None]:
        def call(*arguments: Tree) -> None:
            began = time.thread_time()
            function(*arguments)
            seconds[0] += time.thread_time() - began

        return call

    batches = np.random.default_rng(0).random((2 * STRIDE + steps, *BATCH.shape), np.float32)
    with (
        tempfile.TemporaryDirectory() as folder,
        research.open_run(Path(folder, "run"), steps=10**6, checkpoint_every=0) as run,
    ):
        state = run.restore_or(new_state)
        loop = run._loop
        hooks = step_calls._listeners, step_calls.after_traced_step  # the checks come first
        untimed = [functions[0] for functions in hooks]
        for functions in hooks:
            functions[0] = timed(functions[0])
        loop._check_step = timed(loop._check_step)
        for batch, number in zip(batches, run, strict=False):
            if number == 2 * STRIDE:  # the first steps compile, and are all read
                seconds[0] = 0.0
                began = time.thread_time()
            state, value = step(state, batch)
            run.record(state, loss=value)
        total = time.thread_time() - began
        for functions, original in zip(hooks, untimed, strict=True):
            functions[0] = original
    share = seconds[0] / (total - seconds[0])
    print(f"the checks of a resume: {1e6 * seconds[0] / steps:.1f} µs, which adds {share:.1%}")


def main() -> None:
    """Measures, and prints two lines for each front end."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--quick", action="store_true", help="run a short test")
    parser.add_argument("--rounds", type=int, default=30, help="number of rounds (30)")
    options = parser.parse_args()
    rounds = 2 if options.quick else options.rounds

    plain = jax.jit(step_with(jax.value_and_grad(loss)), donate_argnums=0)
    whole = research.jit(step_with(research.value_and_grad(loss)), donate_argnums=0, mesh=MESH)
    compare("research.jit", whole, plain, new_state, rounds)
    share_of_checks(whole, rounds * STRIDE)
    sharded = research.shard(loss, new_weights(), BATCH, mesh=MESH)
    step = sharded.jit(step_with(sharded.value_and_grad), donate_argnums=0)
    compare("sharded.jit", step, plain, new_state, rounds)
    in_place = step_in_place(research, mesh=MESH)
    compare("NNX modules", in_place, step_in_place(nnx), new_modules, rounds)


if __name__ == "__main__":
    main()
