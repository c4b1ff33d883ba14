"""Compares `research.train` with a plain Flax loop, for an unedited GPT with 4,096 tokens.

    python scripts/benchmarks/long_sequence.py [--vocabulary 65] [--rounds 5] [--quick]

The GPT is that of `plain_flax.py`: 4 layers of width 128, with `nnx.MultiHeadAttention` and a
causal mask. A step trains one sequence on two CPUs, and Reigen has its default settings. Both sides
have the same weights and batches, and their losses must agree to 1e-3 at the first and last step.
Memory is the peak of the whole process in its first run, with imports and compilations, on Linux.
"""

import contextlib
import tempfile
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
from harness import contestants, results, workers
from plain_flax import Seconds, script, write_problem

SIDES = OURS, PLAIN = "reigen", "Flax"
TOKENS, EXAMPLES, STEPS = 4096, 16, 4


def main() -> None:
    """Measures, prints a table and writes the result."""
    parser = results.parser(__doc__)
    parser.add_argument("--vocabulary", type=int, default=65, help="number of classes (65)")
    parser.add_argument("--rounds", type=int, default=5, help="turns of each side (5)")
    options = parser.parse_args()
    length, rounds = (TOKENS // 2, 1) if options.quick else (TOKENS, options.rounds)
    tokens = np.random.default_rng(0).integers(0, options.vocabulary, (EXAMPLES, length + 1), "i4")
    tokens[0, -1] = options.vocabulary - 1  # the script counts the classes in the targets
    before, losses, megabytes = results.provenance(threads=2), {}, dict[str, float]()

    def run(worker: workers.Worker) -> Seconds:
        marks = np.array(worker.call("train", steps=STEPS, every=1))
        losses[worker.name] = marks[:, 0].tolist()
        megabytes.setdefault(worker.name, workers.peak_megabytes([worker.pid]))
        _, wall, cpu = np.diff(marks[:-1], axis=0).T  # the last step is saved
        return wall.tolist(), cpu.tolist()

    with tempfile.TemporaryDirectory() as folder, contextlib.ExitStack() as stack:
        problem = write_problem(Path(folder, "tokens.npz"), tokens[:, :-1], tokens[:, 1:], 1)
        turns = {side: partial(run, stack.enter_context(script(side, problem))) for side in SIDES}
        timings = workers.interleave(turns, rounds)
    contestants.check_parity(losses[OURS], losses[PLAIN], PLAIN, 1e-3, 1e-3)
    sides: dict[str, Any] = {
        side: results.summary(each) | {"megabytes": megabytes[side], "losses": losses[side]}
        for side, each in timings.items()
    }
    rows = [
        [name, f"{side['seconds']['median']:.2f}", f"{side['megabytes']:.0f}"]
        for name, side in sides.items()
    ]
    results.table(["", "seconds per step", "peak MB"], rows)
    ratio = results.paired_ratio(timings[OURS].wall, timings[PLAIN].wall)
    print(results.goal("our time over Flax's", ratio["median"], 1, " ×"))
    print(results.goal("our memory over Flax's", megabytes[OURS] / megabytes[PLAIN], 0.5, " ×"))
    result = {"benchmark": "long_sequence", "provenance": results.with_final_load(before)}
    name = f"long_sequence_{options.vocabulary}"
    results.write(name, result | {"sides": sides, "ratio": ratio}, options)


if __name__ == "__main__":
    main()
