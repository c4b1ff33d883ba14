"""Compares `research train` in two processes with PyTorch's DDP and FSDP2, all over Gloo.

    python scripts/benchmarks/two_processes.py [--methods ddp] [--rounds 10] [--quick]

The model is configs/shakespeare_cpu.py in float32, with 6 sequences for each process. Our side is
the whole command, with --mesh.data 2 or --mesh.fsdp 2. PyTorch's is a bare loop with fused AdamW
and our malloc setting, eager and compiled, with one thread and CPU for each process. All sides
start from the same weights and batches: their losses must agree to 1e-4 at step 1, and to 1e-3 at
step 10. Then they train in turns. Memory is the peak of the larger process, on Linux.

With DDP, one more side is a bound: two commands that each train 6 sequences and send nothing.
Another one shards the update, with stage 1 of ZeRO. `--other-python` adds our side with its JAX.
"""

import contextlib
import statistics
import subprocess
import sys
import tempfile
from argparse import Namespace
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
from harness import REPOSITORY, contestants, results, workers
from harness.command import ALL_STEPS, STEPS, Command

from research.experiment import Experiment

MESHES = {"ddp": "--mesh.data 2", "fsdp": "--mesh.data 1 --mesh.fsdp 2"}
OURS, APART = "reigen", "reigen, without messages"
SHARDED_UPDATE = f"{MESHES['fsdp']} --sharding.zero 1"


class Ranks:
    """The two processes of PyTorch, with the methods of `Command`."""

    def __init__(self, experiment: Experiment, weights: Path, method: str, form: str):
        store = str(weights.with_name(f"{method}-{form}.store"))
        self._workers = [
            contestants.pytorch(
                f"PyTorch {method}, {form}",
                experiment,
                contestants.table_rows(weights),
                [cpu],
                compiled=form == "compiled",
                fused=True,
                keep_memory=True,
                group={"method": method, "rank": rank, "ranks": 2, "store": store},
            )
            for rank, cpu in enumerate(workers.choose_cpus(2))
        ]
        self._call("load", path=str(weights))
        losses = [statistics.mean(step) for step in zip(*self._call("parity"), strict=True)]
        self.losses = [losses[0], losses[-1]]

    def run(self, intervals: int) -> tuple[list[float], list[float]]:
        """Returns wall and CPU seconds per step of process 0, as `Command.run` does."""
        steps = self._call("run", steps=(intervals + 1) * STEPS)[0]
        wall, cpu = np.reshape(steps, (2, -1, STEPS))[:, 1:].mean(axis=2).tolist()
        return wall, cpu

    def pids(self) -> list[int]:
        """Returns the processes that train."""
        return [worker.pid for worker in self._workers]

    def close(self) -> None:
        """Ends the processes."""
        for worker in self._workers:
            worker.close()

    def _call(self, function: str, **arguments: Any) -> list[Any]:
        for worker in self._workers:
            worker.begin(function, **arguments)
        return [worker.answer() for worker in self._workers]


class Apart:
    """Two commands that do not communicate, each on a CPU, with the methods of `Command`."""

    def __init__(self, experiment: Experiment, folder: Path):
        options = ["--data.batch", str(experiment.data.batch // 2)]
        self._commands = [
            Command(folder / f"apart-{cpu}", 1, options, [cpu]) for cpu in workers.choose_cpus(2)
        ]

    def run(self, intervals: int) -> tuple[list[float], list[float]]:
        """Returns wall and CPU seconds per step of the first command, while both train."""
        with ThreadPoolExecutor(2) as threads:
            return next(threads.map(lambda command: command.run(intervals), self._commands))

    def pids(self) -> list[int]:
        """Returns the processes that train."""
        return [pid for command in self._commands for pid in command.pids()]

    def close(self) -> None:
        """Ends the commands."""
        for command in self._commands:
            command.close()

    @property
    def losses(self) -> list[float]:
        """Losses of the first command, whose batches are not those of the other sides."""
        return self._commands[0].losses


def jax_of(python: str) -> str:
    """Returns the version of JAX in another interpreter, such as 0.12."""
    code = "import jax; print(*jax.__version_info__[:2], sep='.')"
    return subprocess.check_output([python, "-c", code], text=True).strip()


def compare(
    experiment: Experiment, weights: Path, method: str, options: Namespace
) -> dict[str, Any]:
    """Returns the figures of each side for one method."""
    with contextlib.ExitStack() as running:
        sides: dict[str, Command | Ranks | Apart] = {}

        def start(name: str, mesh: str, python: str = sys.executable) -> None:
            folder = weights.with_name(f"{method}-{len(sides)}")
            sides[name] = Command(folder, 2, mesh.split(), workers.choose_cpus(2), python)
            running.callback(sides[name].close)
            contestants.check_parity(sides[OURS].losses, sides[name].losses, name, 1e-4, 1e-3)

        start(OURS, MESHES[method])
        if python := options.other_python:
            start(f"{OURS}, JAX {jax_of(python)}", MESHES[method], str(Path(python).absolute()))
        if method == "ddp" and not options.quick:
            start(f"{OURS}, sharded update", SHARDED_UPDATE)
            sides[APART] = Apart(experiment, weights.parent)
            running.callback(sides[APART].close)
        for form in options.forms:
            sides[form] = Ranks(experiment, weights, method, form)
            running.callback(sides[form].close)
            contestants.check_parity(sides[OURS].losses, sides[form].losses, form, 1e-4, 1e-3)
        turns = {name: partial(side.run, 2) for name, side in sides.items()}
        timings = workers.interleave(turns, options.rounds)
        return {
            name: {
                **results.summary(timings[name]),
                "speed_of_ours": results.paired_ratio(timings[name].wall, timings[OURS].wall),
                **{
                    f"speed beside {form}": results.paired_ratio(
                        timings[form].wall, timings[name].wall
                    )
                    for form in options.forms
                },
                "megabytes": workers.peak_megabytes(side.pids()),
                "losses": side.losses,
            }
            for name, side in sides.items()
        }


def main() -> None:
    """Measures, prints a table and writes the result."""
    parser = results.parser(__doc__)
    forms = ["eager", "compiled"]
    parser.add_argument("--methods", nargs="+", choices=MESHES, default=list(MESHES))
    parser.add_argument("--forms", nargs="*", choices=forms, default=forms, help="of PyTorch")
    parser.add_argument("--rounds", type=int, default=10, help="turns of each side (10)")
    parser.add_argument("--other-python", help="Python interpreter with another version of JAX")
    options = parser.parse_args()
    if options.quick:
        options.forms, options.rounds = ["eager"], 1
    if options.forms:
        contestants.require_torch("--forms")
    experiment = Experiment.load(REPOSITORY / "configs/shakespeare_cpu.py")
    model, run = replace(experiment.model, products=None), replace(experiment.run, steps=ALL_STEPS)
    experiment = replace(experiment, model=model, run=run)
    provenance = results.provenance(threads=2)
    with tempfile.TemporaryDirectory() as folder:
        weights = Path(folder, "weights.npz")
        with contestants.reigen(OURS, experiment, [], {"JAX_PLATFORMS": "cpu"}) as worker:
            worker.call("parity", path=str(weights), steps=STEPS)
        methods = {name: compare(experiment, weights, name, options) for name in options.methods}
    rows = [
        [
            f"{method}: {name if name.startswith(OURS) else f'PyTorch, {name}'}",
            f"{1e3 * side['seconds']['median']:.1f}",
            "{median:.2f} ({quarter:.2f} to {three_quarters:.2f})".format(**side["speed_of_ours"]),
            f"{side['megabytes']:.0f}",
        ]
        for method, sides in methods.items()
        for name, side in sides.items()
    ]
    results.table(["", "ms per step", "speed of ours (quartiles)", "peak MB"], rows)
    result = {"benchmark": "two_processes", "provenance": provenance, "methods": methods}
    results.write("two_processes", result, options)


if __name__ == "__main__":
    main()
