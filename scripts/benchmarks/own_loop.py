"""Measures what `research.open_run` adds to a loop: its time per step, and its pause for a save.

    python scripts/benchmarks/own_loop.py [--rounds 15] [--quick]

The step multiplies matrices for about 100 ms, and donates a state of 300 arrays. Blocks of 20 steps
alternate between a bare loop and one that records each step, with the default logs and page.
Goal: at most 2 % more time. The noise of a machine can exceed that, so a second line has the time
of `record` alone. That bounds the cost, even if none of it overlaps with the step.

Saves of 300 MB then alternate with those of Orbax's `CheckpointManager` with its defaults. The
pause is the time until the loop may continue. Goal: no longer than Orbax's. All takes two minutes.
"""

import argparse
import tempfile
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from statistics import median

import jax
import jax.numpy as jnp
import numpy as np
import orbax.checkpoint as ocp

import research

STEP_SECONDS, ARRAYS = 0.1, 300
State = list[jax.Array]


def new_state(size: int) -> State:
    """Returns arrays of `size` random numbers, which no compression shrinks."""
    random = np.random.default_rng(0)
    return [jnp.array(random.random(size, np.float32)) for _ in range(ARRAYS)]


@partial(jax.jit, donate_argnums=0)
def step(state: State, matmuls: int) -> tuple[State, jax.Array]:
    """Changes every array, after a number of `matmuls`."""
    start = jnp.full((256, 256), state[0][0])
    loss = jax.lax.fori_loop(0, matmuls, lambda _, x: jnp.tanh(x @ x), start).mean()
    return [array + loss for array in state], loss


def seconds_of(action: Callable[[], object]) -> float:
    """Returns the time of `action`, until its results are ready."""
    began = time.perf_counter()
    jax.block_until_ready(action())
    return time.perf_counter() - began


def compare(name: str, ours: Callable[[], float], other: Callable[[], float], rounds: int) -> None:
    """Prints the seconds that both sides return, in alternating order after one warm-up round."""
    seconds: dict[Callable[[], float], list[float]] = {ours: [], other: []}
    for number in range(rounds + 1):
        for side in (ours, other) if number % 2 else (other, ours):
            seconds[side].append(side())
    own, others = seconds[ours][1:], seconds[other][1:]
    ratios = np.divide(own, others)
    print(
        f"{name}: {1000 * median(own):.1f} ms against {1000 * median(others):.1f} ms, median ratio "
        f"{median(ratios):.3f} ({min(ratios):.3f} to {max(ratios):.3f} in {rounds} rounds)"
    )


def compare_steps(folder: Path, rounds: int, block: int) -> None:
    """Compares recorded steps with those of a bare loop."""
    trial, _ = jax.block_until_ready(step(new_state(256), 100))
    matmuls = round(1000 * STEP_SECONDS / seconds_of(lambda: step(trial, 1000)))
    with research.open_run(folder, 10**6, np.random.default_rng(0), checkpoint_every=0) as run:
        state, numbers = run.restore_or(lambda: new_state(256)), iter(run)

        def steps(records: bool) -> float:
            nonlocal state
            began = time.perf_counter()
            for _ in range(block):
                state, loss = step(state, matmuls)
                if records:
                    next(numbers)
                    run.record(state, loss=loss)
            jax.block_until_ready(state)
            return (time.perf_counter() - began) / block

        compare("step, beside a bare loop", partial(steps, True), partial(steps, False), rounds)
        steps(records=True)  # the run saves the last recorded state, which no step may have donated


def time_record(folder: Path, calls: int) -> None:
    """Prints the mean time of `record` after a step that has ended, with its logs."""
    seconds = []
    with research.open_run(folder, calls + 2, checkpoint_every=0) as run:
        state = run.restore_or(lambda: new_state(256))
        for _ in run:
            state, loss = jax.block_until_ready(step(state, 0))
            seconds.append(seconds_of(partial(run.record, state, loss=loss)))
    mean = np.mean(seconds[1:-1])  # the first call checks all arrays, and the last one saves
    print(f"record alone: {1e6 * mean:.0f} µs, which is 2 % of a step of {50_000 * mean:.1f} ms")


def compare_saves(folder: Path, rounds: int, size: int) -> None:
    """Compares the pauses for a save. No save begins before the last one is on the disk."""
    options = ocp.CheckpointManagerOptions(max_to_keep=2)
    with (
        ocp.CheckpointManager(folder / "orbax", options=options) as manager,
        research.open_run(folder / "ours", rounds + 1, checkpoint_every=1) as run,
    ):
        state, numbers = run.restore_or(lambda: new_state(size)), iter(run)

        def ours() -> float:
            next(numbers)
            pause = seconds_of(lambda: run.record(state, loss=0.0))
            while not (run.path / "checkpoints" / str(run.step)).exists():
                time.sleep(0.02)
            time.sleep(0.3)  # an old checkpoint is deleted
            return pause

        def orbax() -> float:
            number = (manager.latest_step() or 0) + 1
            pause = seconds_of(lambda: manager.save(number, args=ocp.args.StandardSave(state)))
            manager.wait_until_finished()
            time.sleep(0.3)
            return pause

        compare("pause for a save, beside Orbax", ours, orbax, rounds)


def main() -> None:
    """Measures, and prints a line for each comparison."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--quick", action="store_true", help="run a short test")
    parser.add_argument("--rounds", type=int, default=15, help="number of rounds (15)")
    options = parser.parse_args()
    rounds, block, size = (1, 2, 256) if options.quick else (options.rounds, 20, 250_000)
    with tempfile.TemporaryDirectory() as folder:
        compare_steps(Path(folder, "steps"), rounds, block)
        time_record(Path(folder, "record"), calls=10 * rounds * block)
        compare_saves(Path(folder), rounds, size)


if __name__ == "__main__":
    main()
