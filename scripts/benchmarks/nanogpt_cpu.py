"""Compares the training step of nanoGPT's CPU example with PyTorch.

    python scripts/benchmarks/nanogpt_cpu.py [--threads 2] [--quick]

The model is configs/shakespeare_cpu.py: 4 layers of width 128, 64 tokens, batch 12, float32. First,
all sides train with the same weights and batches. The initial losses must agree to 1e-4, and the
losses after three updates to 1e-3. Then all sides run blocks of steps in turns. Each step loads a
new batch and reads the loss, because nanoGPT's example logs every step. Our side is the compiled
step. At the end, the speed of `research train` is measured too. PyTorch also runs with our malloc
setting ("memory kept"), and our side also with --model.products bfloat16.

The default takes about ten minutes, a third of it for compilation and warm-up.
"""

import argparse
import json
import statistics
import subprocess
import sys
import tempfile
from dataclasses import replace
from pathlib import Path
from typing import Any

from harness import REPOSITORY, contestants, results, workers

from research.experiment import Experiment

OURS, BFLOAT16 = "reigen", "reigen, bfloat16 products"
PYTORCH: dict[str, dict[str, bool]] = {
    "eager": {},
    "compiled": {"compiled": True},
    "eager, memory kept": {"keep_memory": True},
    "compiled, memory kept": {"compiled": True, "keep_memory": True},
    "compiled, memory kept, fused AdamW": {"compiled": True, "keep_memory": True, "fused": True},
}


def main() -> None:
    """Measures, prints a table and writes the result."""
    options = parse()
    experiment = Experiment.load(REPOSITORY / "configs/shakespeare_cpu.py")
    model = replace(experiment.model, unroll=options.unroll or experiment.model.unroll)
    experiment = replace(experiment, model=replace(model, products=None))
    rounded = replace(experiment, model=replace(model, products="bfloat16"))
    cpus = workers.choose_cpus(options.threads)
    selected = [name for name in PYTORCH if name in options.only]
    if selected:
        contestants.require_torch(f"--only {OURS}")
    before = results.provenance(threads=options.threads)

    with tempfile.TemporaryDirectory() as folder:
        weights = Path(folder, "weights.npz")
        running = {
            name: contestants.reigen(name, side, cpus, {"JAX_PLATFORMS": "cpu"})
            for name, side in {OURS: experiment, BFLOAT16: rounded}.items()
        }
        try:
            losses, of_rounded = (
                running[name].call("parity", path=str(weights), steps=contestants.UPDATES + 1)
                for name in (OURS, BFLOAT16)
            )
            parity = start_pytorch(running, selected, experiment, cpus, weights, losses)
            parity[BFLOAT16] = contestants.check_parity(losses, of_rounded, BFLOAT16, 1e-2, 3e-2)
            timings = measure(running, options)
        finally:
            for worker in running.values():
                worker.close()
        loop = measure_command(experiment, cpus, options.loop_steps, Path(folder))

    tokens = experiment.data.batch * experiment.data.context
    report(timings, tokens, loop)
    sides = {name: results.summary(timing) for name, timing in timings.items()}
    for name, side in sides.items():
        side["tokens_per_second"] = tokens / side["seconds"]["median"]
        if name != OURS:
            side["parity"] = parity[name]
            side["speed_of_ours"] = results.paired_ratio(timings[name].wall, timings[OURS].wall)
            side["cpu_speed_of_ours"] = results.paired_ratio(timings[name].cpu, timings[OURS].cpu)
    result = {
        "benchmark": "nanogpt_cpu",
        "provenance": results.with_final_load(before),
        "experiment": experiment.to_json(),
        "tokens_per_step": tokens,
        "rounds": options.rounds,
        "steps_per_block": options.steps,
        "sides": sides,
        "whole_loop": loop,
    }
    results.write(f"nanogpt_cpu_{options.threads}_threads", result, options)


def parse() -> argparse.Namespace:
    """Returns the options of the command line."""
    parser = results.parser(__doc__)
    parser.add_argument("--threads", type=int, default=1, help="CPUs and threads of each side (1)")
    parser.add_argument("--rounds", type=int, default=20, help="blocks of each side (20)")
    parser.add_argument("--steps", type=int, default=20, help="steps per block (20)")
    parser.add_argument("--loop-steps", type=int, default=300, help="steps of research train (300)")
    parser.add_argument("--unroll", type=int, help="layers per scan iteration (as in the config)")
    parser.add_argument(
        "--only",
        nargs="+",
        choices=[OURS, *PYTORCH],
        default=[OURS, *PYTORCH],
        metavar="SIDE",
        help=f"sides to compare with ours: {', '.join(repr(name) for name in PYTORCH)} (all)",
    )
    options = parser.parse_args()
    if options.quick:
        options.rounds, options.steps, options.loop_steps = 2, 4, 20
    return options


def start_pytorch(
    running: dict[str, workers.Worker],
    selected: list[str],
    experiment: Experiment,
    cpus: list[int],
    weights: Path,
    losses: list[float],
) -> dict[str, dict[str, float]]:
    """Starts the sides of PyTorch, and checks their losses. Returns the differences from ours."""
    rows = contestants.table_rows(weights)
    all_cpus = workers.available_cpus()
    for number, name in enumerate(selected):
        worker = contestants.pytorch(name, experiment, rows, cpus, **PYTORCH[name])
        running[name] = worker
        worker.begin("load", path=str(weights))
        if len(cpus) == 1:  # compiles on different CPUs in parallel, and measures on the same one
            worker.move([all_cpus[number % len(all_cpus)]])
        worker.begin("parity")
    parity = {}
    for name in selected:
        worker = running[name]
        worker.answer()  # of load
        parity[name] = contestants.check_parity(losses, worker.answer(), name, 1e-4, 1e-3)
        print(f"{name}: losses agree with ours to {max(parity[name].values()):.1e}")
        worker.move(cpus)
    return parity


def measure(
    running: dict[str, workers.Worker], options: argparse.Namespace
) -> dict[str, workers.Timings]:
    """Measures blocks of all sides in turns. The first step of a block does not count."""

    def block(worker: workers.Worker) -> Any:
        def run() -> tuple[list[float], list[float]]:
            wall, cpu = worker.call("run", steps=options.steps + 1)
            return wall[1:], cpu[1:]

        return run

    for worker in running.values():
        worker.call("run", steps=5)
    return workers.interleave(
        {name: block(worker) for name, worker in running.items()}, options.rounds
    )


def measure_command(
    experiment: Experiment, cpus: list[int], steps: int, folder: Path
) -> dict[str, float]:
    """Returns the tokens per second of `research train`, without evaluations."""
    directory = folder / "run"
    every = max(steps // 6, 1)
    command = [
        *(sys.executable, "-m", "research", "train", "configs/shakespeare_cpu.py"),
        *("--run.directory", str(directory), "--run.steps", str(steps), "--run.sample-tokens", "0"),
        *("--run.log-every", str(every), "--run.evaluate-batches", "1"),
        *("--model.unroll", str(experiment.model.unroll), "--model.products", "None"),
    ]
    done = subprocess.run(
        command,
        cwd=REPOSITORY,
        capture_output=True,
        text=True,
        preexec_fn=lambda: workers.confine(cpus),
    )
    if done.returncode:
        raise SystemExit(f"{done.stderr.strip()[-2000:]}\nresearch train failed")
    lines = (directory / "metrics.jsonl").read_text().splitlines()
    rates = [json.loads(line)["tokens_per_second"] for line in lines]
    return results.statistics_of(rates[1:])  # the first includes the warm-up


def report(timings: dict[str, workers.Timings], tokens: int, loop: dict[str, float]) -> None:
    """Prints the table."""
    rows = []
    for name, timing in timings.items():
        side = results.summary(timing)
        wall, cpu = side["seconds"], side["cpu_seconds"]
        speed = statistics.median(
            statistics.median(theirs) / statistics.median(mine)
            for theirs, mine in zip(timing.wall, timings[OURS].wall, strict=True)
        )
        rows.append(
            [
                f"PyTorch {name}" if name in PYTORCH else name,
                *(f"{1e3 * wall[part]:.1f}" for part in ("median", "quarter", "three_quarters")),
                f"{1e3 * wall['minimum']:.1f}",
                f"{1e3 * cpu['median']:.1f}",
                f"{tokens / wall['median']:,.0f}",
                f"{speed:.3f}",
            ]
        )
    header = ["ms per step", "median", "25 %", "75 %", "minimum", "CPU median", "tokens/s"]
    results.table([*header, "speedup of ours"], rows)
    print(f"`research train`: {loop['median']:,.0f} tokens/s")


if __name__ == "__main__":
    main()
