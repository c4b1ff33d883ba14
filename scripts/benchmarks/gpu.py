"""Compares steps on one GPU with PyTorch and with JAX by hand, and writes the manual's table.

    python scripts/benchmarks/gpu.py [--workloads gpt experts table] [--quick]

Reigen gets each model as a student writes it, with no option. Plain JAX gets the same step with
cuDNN's attention. PyTorch has `torch.compile`, flash attention and fused AdamW, or for the table
sparse gradients. All multiply in bfloat16, start from the same weights, and must have the same
losses. They start one after another with empty caches, and then take turns on the GPU, so all three
must fit its memory together.

`--quick` tests the script with tiny models on the CPU.
"""

import argparse
import contextlib
import re
import sys
import tempfile
import time
from functools import partial
from typing import Any

from harness import REPOSITORY, contestants, results, workers
from harness.on_gpu.workloads import WORKLOADS

from research.base.plain_text import markdown_table
from research.hosts.system.accelerators import VISIBLE, usable_gpus

OURS = "Reigen"
PAGE = REPOSITORY / "docs/benchmarks.md"
PLACE_OF_TABLE = re.compile(r"(?<=<!-- on one GPU -->\n).*(?=<!-- end of the table -->)", re.DOTALL)
HEADINGS = [
    *("workload", "side", "step", "Reigen's speed", "first step", "peak memory"),
    *("estimate of `research inspect`", "pause for a checkpoint"),
]


def main() -> None:
    """Measures, prints the table and writes the result."""
    parser = results.parser(__doc__)
    parser.add_argument("--workloads", nargs="+", choices=WORKLOADS, default=[*WORKLOADS])
    options = parser.parse_args()
    environment = {"JAX_PLATFORMS": "cpu"}
    if not options.quick:
        gpus = usable_gpus()
        if not gpus:
            fix = "use a machine with an NVIDIA GPU, and `make setup EXTRA=cuda13`"
            parser.exit(2, f"error: JAX finds no GPU: {fix}\n")
        environment = {
            VISIBLE: gpus[0],
            "JAX_PLATFORMS": "cuda,cpu",
            "XLA_PYTHON_CLIENT_PREALLOCATE": "false",  # the sides share the GPU
        }
    contestants.require_torch("install it with pip")

    before = results.provenance()
    measured = {name: compare(name, environment, options) for name in options.workloads}
    device = measured[options.workloads[0]][OURS]["device"]
    versions = before["versions"]
    rows = [row(name, *side) for name, sides in measured.items() for side in sides.items()]
    table = (
        f"These figures are from one {device}, with JAX {versions['jax']} and PyTorch "
        f"{versions['torch']}.\n\n{markdown_table(HEADINGS, rows)}\n"
    )
    print(table)
    provenance = results.with_final_load(before) | {"device": device}
    results.write("gpu", {"provenance": provenance, "workloads": measured}, options)
    if not options.quick and options.output is None:
        PAGE.write_text(PLACE_OF_TABLE.sub(lambda _: f"\n{table}\n", PAGE.read_text()))


def compare(
    name: str, environment: dict[str, str], options: argparse.Namespace
) -> dict[str, dict[str, Any]]:
    """Returns the figures of each side for one workload."""
    size = "tiny" if options.quick else "real"
    rounds, steps = (2, 2) if options.quick else (10, 20)
    commands = {
        OURS: ["harness.on_gpu.in_jax", name, "reigen", size],
        "JAX by hand": ["harness.on_gpu.in_jax", name, "jax", size],
        "PyTorch": ["harness.on_gpu.in_torch", name, size],
    }
    with contextlib.ExitStack() as stack:
        cache = stack.enter_context(tempfile.TemporaryDirectory())
        environment = environment | {"RESEARCH_CACHE": cache, "TORCHINDUCTOR_CACHE_DIR": cache}
        running = {
            side: stack.enter_context(workers.Worker(side, module, words, (), environment))
            for side, (module, *words) in commands.items()
        }
        # A worker answers when it has its weights, so no start is timed beside other work.
        sides = {side: {"device": worker.call("device")} for side, worker in running.items()}
        for side, worker in running.items():
            print(f"{name}: {side} starts", file=sys.stderr)
            began = time.perf_counter()
            first = worker.call("steps", count=1)
            sides[side]["first_step_seconds"] = time.perf_counter() - began
            sides[side]["losses"] = [first, worker.call("steps", count=contestants.UPDATES)]
            limits = 0.01 * first, 0.03 * first  # bfloat16 rounds each number by up to 0.4 %
            contestants.check_parity(sides[OURS]["losses"], sides[side]["losses"], side, *limits)

        blocks = {side: partial(block, worker, steps) for side, worker in running.items()}
        timings = workers.interleave(blocks, rounds)
        for side, worker in running.items():
            sides[side]["seconds"] = results.summary(timings[side])["seconds"]
            sides[side]["peak_bytes"] = worker.call("peak_bytes")
            if side != OURS:
                sides[side]["speed"] = results.paired_ratio(timings[side].wall, timings[OURS].wall)
        sides[OURS]["estimate"] = running[OURS].call("estimate")
        sides[OURS]["pause_seconds"] = running[OURS].call("pause")
    return sides


def block(worker: workers.Worker, steps: int) -> tuple[list[float], list[float]]:
    """Returns the mean seconds of a step in a block of `steps`, and this process's CPU time."""
    [wall], [cpu] = workers.timed(partial(worker.call, "steps", count=steps), 1)
    return [wall / steps], [cpu / steps]


def row(workload: str, side: str, figures: dict[str, Any]) -> list[str]:
    """Returns the cells of one side. A figure that the side or its device lacks stays empty."""

    def cell(value: float | None, unit: str, factor: float = 1) -> str:
        return "" if value is None else f"{factor * value:.3g} {unit}"

    estimate = figures.get("estimate", {})
    estimated = cell(estimate.get("seconds"), "ms", 1e3), cell(estimate.get("bytes"), "GB", 1e-9)
    return [
        workload,
        side,
        cell(figures["seconds"]["median"], "ms", 1e3),
        cell(figures.get("speed", {}).get("median"), "×"),
        cell(figures["first_step_seconds"], "s"),
        cell(figures["peak_bytes"], "GB", 1e-9),
        ", ".join(filter(None, estimated)),
        cell(figures.get("pause_seconds"), "s"),
    ]


if __name__ == "__main__":
    main()
