"""Compares `research.train` with a plain Flax script: a small step, and the time to the first one.

    python scripts/benchmarks/plain_flax.py [--parts step start] [--rounds 5] [--quick]

`step` trains an MLP (784-200-200-10, batch 64) with Adam, and logs every 100 steps. The step is so
short that the work of the loop shows. `start` times a new process with an empty cache, until it has
the first loss of a GPT with 4 layers of width 128 (12 × 64 tokens). All sides have the same
weights and batches, and their losses must agree.

`bound` is the plain script with two things that every run of ours needs: the initialization is one
program, which could be sharded, and the loss and two norms of every step are checked.
"""

import contextlib
import tempfile
import time
from functools import partial
from importlib.metadata import version
from pathlib import Path

import numpy as np
from harness import results, workers

from research.data import Batches

SIDES = "reigen", "Flax", "bound"
STEPS, LOG_EVERY, EXAMPLES = 1000, 100, 10_000
GOALS = {"step": 1.1, "start": 1.15}

Losses = dict[str, list[float]]
Seconds = tuple[list[float], list[float]]


def write_problem(path: Path, inputs: np.ndarray, targets: np.ndarray, batch: int) -> Path:
    """Writes the examples, and the order in which a run reads them."""
    batches = Batches(inputs, batch, seed=0)
    np.savez(path, inputs=inputs, targets=targets, order=[*map(batches.indexes, range(STEPS))])
    return path


def script(side: str, problem: Path) -> workers.Worker:
    """Starts the script of one side, with an empty cache."""
    environment = {"JAX_PLATFORMS": "cpu", "RESEARCH_CACHE": tempfile.mkdtemp(dir=problem.parent)}
    cpus = workers.choose_cpus(2)
    return workers.Worker(side, "harness.user_script", [str(problem), side], cpus, environment)


def time_steps(folder: Path, rounds: int, losses: Losses) -> dict[str, workers.Timings]:
    """Returns the seconds per step of the MLP. The first 100 steps of each run warm up."""
    generator = np.random.default_rng(0)
    images = generator.standard_normal((EXAMPLES, 784), np.float32)
    labels = generator.integers(10, size=EXAMPLES, dtype=np.int32)
    problem = write_problem(folder / "images.npz", images, labels, 64)

    def run(worker: workers.Worker) -> Seconds:
        marks = np.array(worker.call("train", steps=STEPS, every=LOG_EVERY))
        losses[worker.name] = marks[:2, 0].tolist()
        _, wall, cpu = np.diff(marks[1:-1], axis=0).T / LOG_EVERY  # the last step is saved
        return wall.tolist(), cpu.tolist()

    with contextlib.ExitStack() as stack:
        sides = {side: partial(run, stack.enter_context(script(side, problem))) for side in SIDES}
        return workers.interleave(sides, rounds)


def time_starts(folder: Path, rounds: int, losses: Losses) -> dict[str, workers.Timings]:
    """Returns the seconds from the start of a process to the first loss of the GPT."""
    tokens = np.random.default_rng(0).integers(65, size=(EXAMPLES, 65), dtype=np.int32)
    problem = write_problem(folder / "tokens.npz", tokens[:, :-1], tokens[:, 1:], 12)

    def run(side: str) -> Seconds:
        began = time.time()
        with script(side, problem) as worker:
            marks = worker.call("train", steps=4, every=1)
        losses[side] = [loss for loss, _, _ in marks]
        return [marks[0][1] - began], [marks[0][2]]

    return workers.interleave({side: partial(run, side) for side in SIDES}, rounds)


def main() -> None:
    """Measures, prints the ratios and writes the result."""
    parser = results.parser(__doc__)
    parser.add_argument("--parts", nargs="+", choices=GOALS, default=list(GOALS))
    parser.add_argument("--rounds", type=int, default=5, help="turns of each side (5)")
    options = parser.parse_args()
    before, parts = results.provenance(threads=2), {}
    for part in options.parts:
        losses: Losses = {}
        with tempfile.TemporaryDirectory() as folder:
            measure = time_steps if part == "step" else time_starts
            timings = measure(Path(folder), 1 if options.quick else options.rounds, losses)
        # Adam amplifies roundings.
        if not np.allclose([*losses.values()], losses["Flax"], rtol=1e-2, atol=0):
            raise SystemExit(f"the sides compute different steps: the losses are {losses}")
        sides = {side: results.summary(timings[side]) for side in SIDES}
        ours, plain, checked = (timings[side].wall for side in SIDES)
        ratio, bound = results.paired_ratio(ours, plain), results.paired_ratio(checked, plain)
        parts[part] = {"sides": sides, "ratio": ratio, "bound": bound, "losses": losses}
        rows = [
            [name, *(f"{1e3 * side[kind]['median']:.2f}" for kind in ("seconds", "cpu_seconds"))]
            for name, side in sides.items()
        ]
        results.table([f"{part}, ms", "median", "CPU"], rows)
        print(results.goal(f"{part}, our time over Flax's", ratio["median"], GOALS[part], " ×"))
    result = {"benchmark": "plain_flax", "provenance": results.with_final_load(before), **parts}
    results.write(f"plain_flax_jax_{version('jax').rpartition('.')[0]}", result, options)


if __name__ == "__main__":
    main()
