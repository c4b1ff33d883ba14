"""Measures a sweep of 4 learning rates and 3 seeds of a small GPT, with an empty cache.

    python scripts/benchmarks/sweep.py [--steps 500] [--quick]

The sweep's last run is also trained alone, with another empty cache. Its time outside of the
training loop is one start. Goals: the sweep compiles one step, and takes at most 1.25 × the time of
one start plus its training loops. Both runs must have the same losses. Last, the step is timed
beside one with constant numbers. This takes about three minutes.

On two cores of an AMD EPYC, with 2 layers of width 64 and 500 steps, the sweep compiles one step
and takes 134 s. That is 16 % more than one start and the 12 training loops, because each further
run needs about 1.7 s to read, trace, evaluate and save. Steps are no slower than with constant
numbers.
"""

import json
import os
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

from harness import REPOSITORY, results

GOAL = 1.25
CONFIG = "configs/python_stdlib.py"
SETTINGS = {
    "model.layers": 2,
    "model.width": 64,
    "data.context": 64,
    "run.evaluate_every": 0,
    "run.checkpoint_every": 0,
    "run.sample_tokens": 0,
}


def main() -> None:
    """Measures, prints the times and writes the result."""
    parser = results.parser(__doc__)
    parser.add_argument("--steps", type=int, default=500, help="steps of each run (500)")
    options = parser.parse_args()
    rates, seeds, steps = ["0.001", "0.002", "0.004", "0.008"], ["0", "1", "2"], options.steps
    if options.quick:
        rates, seeds, steps = rates[:1], seeds[:2], 2
    before = results.provenance()
    alone, [expected], _ = timed("train", rates[-1:], seeds[-1:], steps)
    seconds, runs, compiled = timed("sweep", rates, seeds, steps)
    for name in ("loss", "parameter_norm", "validation_loss"):
        assert [r.get(name) for r in runs[-1]] == [r.get(name) for r in expected], name
    start, loops = alone - expected[-1]["seconds"], sum(run[-1]["seconds"] for run in runs)
    ratio, step = seconds / (start + loops), step_ratio(2 if options.quick else 30)
    print(f"{len(runs)} runs: {seconds:.1f} s; one start: {start:.1f} s; loops: {loops:.1f} s")
    print(results.goal("compiled steps", compiled, 1))
    print(results.goal("time over one start and the loops", ratio, GOAL, " ×"))
    print(f"time of a step over one with constants: {step['median']:.3f} ×")
    result = {
        "benchmark": "sweep",
        "provenance": results.with_final_load(before),
        "steps": steps,
        "seconds": {"sweep": seconds, "start": start, "loops": loops},
        "compiled_steps": compiled,
        "ratio": ratio,
        "step_ratio": step,
    }
    results.write("sweep", result, options)


def timed(command: str, rates: list[str], seeds: list[str], steps: int) -> tuple[float, Any, int]:
    """Returns the seconds of a command, the records of its runs, and the steps in its cache."""
    with tempfile.TemporaryDirectory() as folder:
        settings = SETTINGS | {"run.steps": steps, "run.directory": f"{folder}/runs"}
        words = [sys.executable, "-m", "research", command, CONFIG, "--cpu-devices=1"]
        words += [f"--{name}={value}" for name, value in settings.items()]
        words += ["--optimizer.learning-rate", *rates, "--run.seed", *seeds]
        environment, began = os.environ | {"RESEARCH_CACHE": folder}, time.perf_counter()
        subprocess.run(words, cwd=REPOSITORY, env=environment, check=True, stdout=subprocess.PIPE)
        seconds, files = time.perf_counter() - began, sorted(Path(folder).rglob("metrics.jsonl"))
        runs = [[*map(json.loads, file.read_text().splitlines())] for file in files]
        return seconds, runs, len([*Path(folder, "xla").glob("jit_advance-*-cache")])


def step_ratio(rounds: int) -> dict[str, float]:
    """Returns the time of a run's step over that of a step with constants. They take turns."""
    import jax

    import research

    setup = research.prepare(research.Experiment.load(REPOSITORY / CONFIG).replace(SETTINGS))
    with jax.set_mesh(setup.mesh):
        training = setup.training
        state, batch = training.programs.init(), next(training.feed(0))
        sides: dict[Any, list[list[float]]] = {
            training.compile(): [],
            training.lower().compile(): [],
        }
        for step, times in [*sides.items()] * rounds:
            times.append([])
            for _ in range(5):
                began = time.perf_counter()
                state, _ = jax.block_until_ready(step(state, batch))
                times[-1].append(time.perf_counter() - began)
    return results.paired_ratio(*sides.values())


if __name__ == "__main__":
    main()
