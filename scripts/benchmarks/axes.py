"""Compares a user's model on `stage`, `data` and `tensor` with eager PyTorch, in two processes.

    python scripts/benchmarks/axes.py [--cases mlp-stage] [--schedules 1f1b] [--rounds 5] [--quick]

The models have 8 blocks of width 256: residual MLPs on 1,024 vectors, or a GPT on 8 sequences of
128 tokens. The U-Net has 16 convolutions, and 16 images of 32² pixels. PyTorch's is cut by hand.
Pipelines have 4 microbatches. Our side is the whole command, and PyTorch's a bare loop.
Each process has one CPU. All sides start from the same weights and batch, and their losses must
agree to 1e-3 at steps 1 and 3. Then they train in turns. A speed is the time of PyTorch's fastest
method, divided by the time of a side in the same round. Each case has its own result file, which
also has the speeds beside PyTorch's other schedules.
"""

import os
import statistics
import tempfile
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Any

from harness import BENCHMARKS, REPOSITORY, contestants, results, workers
from harness.axes_arrays import MICROBATCHES
from harness.command import Command

STEPS = 3
"""Steps that warm up in our turn, and steps that count: more than the loop has in flight."""
STAGES = f"--mesh.stage 2 --optimizer.microbatches {MICROBATCHES} --pipeline.schedule"
THEIRS = {
    "stage": ["ZBVZeroBubble", "InterleavedZeroBubble", "1F1B"],
    "data": ["DDP"],
    "tensor": ["DTensor"],
}
FOR_UNET = ["1F1B", "Interleaved1F1B"]
CASES = ["mlp-stage", "gpt-stage", "unet-stage", "mlp-data", "mlp-tensor"]


def call(ranks: list[workers.Worker], function: str, **arguments: Any) -> list[Any]:
    """Returns the results of both processes of PyTorch."""
    for worker in ranks:
        worker.begin(function, **arguments)
    return [worker.answer() for worker in ranks]


def turn_of(ranks: list[workers.Worker], method: str) -> tuple[list[float], list[float]]:
    """Returns the mean wall and CPU seconds of some steps, after one that warms up."""
    wall, cpu = call(ranks, "run", method=method, steps=1 + STEPS)[0]
    return [statistics.mean(wall[1:])], [statistics.mean(cpu[1:])]


def compare(model: str, ours: dict[str, str], theirs: list[str], rounds: int) -> dict[str, Any]:
    """Returns the figures of all sides. `ours` has the options of each of our commands."""
    paths = os.pathsep.join(map(str, (BENCHMARKS, REPOSITORY)))
    os.environ.update(BENCHMARK_MODEL=model, PYTHONPATH=paths, GLOO_SOCKET_IFNAME="lo")
    cpus, turns, losses = workers.choose_cpus(2), {}, {}
    config = "unet_config.py" if model == "unet" else "axes_config.py"
    with tempfile.TemporaryDirectory() as folder, ExitStack() as running:
        for name, text in ours.items():
            options = f"{text} --run.log-every {STEPS}".split()
            command = Command(Path(folder, name), 2, options, cpus, config=config)
            running.callback(command.close)
            turns[name], losses[name] = partial(command.run, 1), command.losses
        ranks = []
        for rank, cpu in enumerate(cpus):
            arguments = model, str(rank), f"{folder}/store"
            worker = workers.Worker("PyTorch", "harness.axes_torch", arguments, [cpu])
            ranks.append(running.enter_context(worker))
        call(ranks, "start", methods=theirs)
        for name in theirs:
            parts = call(ranks, "losses", method=name, steps=STEPS)
            first, *_, last = map(sum, zip(*parts, strict=True))
            turns[name], losses[name] = partial(turn_of, ranks, name), [first, last]
        for name, own in losses.items():
            contestants.check_parity(command.losses, own, name, 1e-3, 1e-3)
        timings = workers.interleave(turns, rounds)
    figures = {name: results.summary(each) for name, each in timings.items()}
    best = min(theirs, key=lambda name: figures[name]["seconds"]["median"])
    peers = {"speed": best} | {f"speed beside {name}": name for name in theirs if theirs[1:]}
    for name, side in figures.items():
        for key, peer in peers.items():
            side[key] = results.paired_ratio(timings[peer].wall, timings[name].wall)
    return figures


def main() -> None:
    """Measures each case, prints its table and writes its result."""
    parser = results.parser(__doc__)
    parser.add_argument("--cases", nargs="+", choices=CASES, default=CASES)
    parser.add_argument("--rounds", type=int, default=5, help="turns of each side (5)")
    parser.add_argument("--schedules", nargs="+", default=["1f1b", "zb-h1"], help="ours")
    parser.add_argument("--peers", nargs="+", choices=THEIRS["stage"], help="PyTorch's schedules")
    options = parser.parse_args()
    if options.quick:
        options.cases, options.schedules = options.cases[:1], options.schedules[:1]
        options.rounds = 1
        os.environ["BENCHMARK_QUICK"] = "1"
    if options.output and len(options.cases) > 1:
        parser.error("--output holds one case: choose it with --cases")
    before = results.provenance(threads=2)
    for case in options.cases:
        model, axis = case.split("-")
        ours, theirs = {axis: f"--mesh.{axis} 2"}, THEIRS[axis]
        if axis == "stage":
            ours = {name: f"{STAGES} {name}" for name in options.schedules}
            theirs = options.peers or (FOR_UNET if model == "unet" else theirs)
        sides = compare(model, ours, theirs, options.rounds)
        speed = "{median:.2f} ({quarter:.2f} to {three_quarters:.2f})"
        rows = [
            [name, f"{1e3 * side['seconds']['median']:.0f}", speed.format(**side["speed"])]
            for name, side in sides.items()
        ]
        results.table([case, "ms per step", "speed (quartiles)"], rows)
        result = {"benchmark": "axes", "provenance": results.with_final_load(before)}
        results.write(f"axes_{model}_{axis}", result | {"sides": sides}, options)


if __name__ == "__main__":
    main()
