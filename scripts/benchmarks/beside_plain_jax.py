"""Compares the cost of Reigen's steps with the same models sharded by hand, for absent H100s.

    python scripts/benchmarks/beside_plain_jax.py [--workloads scan-64 clip] [--messages] [--quick]

Both sides have the same model and options of XLA, and `research.inspect` reads both programs. By
hand, the model also gets constraints on its activations, Megatron's shardings, cuDNN's attention,
a checkpoint for each block if the workload has remat, a scan that accumulates gradients, and tiles
for the logits of a large vocabulary.
All figures are those of one device, and times are estimates. It needs the extra gpu-compiler.
"""

import json
import math
import os
import statistics
from pathlib import Path

from harness import results
from harness.by_hand import long_attention, long_inputs, steps, workloads

from research.cost.inspect_program import Inspection
from research.parallel.spmd.compilation import WITHOUT_CUDNN

WORKLOADS = workloads.WORKLOADS | long_attention.WORKLOADS | long_inputs.WORKLOADS
TIME = "estimated ms"
GOALS = {"memory GB": 1.1, "sent GB": 1.25, TIME: 1.05}
"""The largest ratios to the hand version that we aim for."""
# No figure depends on machine code or on cuDNN's plans.
FASTER_COMPILATION = f" --xla_gpu_disable_gpuasm_optimizations=true --{WITHOUT_CUDNN}=true"

Figures = dict[str, float]


def figures_of(inspection: Inspection, batch: int, tokens: int, prints: bool) -> Figures:
    """Returns what a device holds, computes and sends. It `prints` the largest messages."""
    assert inspection.time is not None
    for row in inspection.messages[:6] if prints else ():
        subject = row["parameter"] or row["code"]
        print(f"  {row['sent'] / 1e9:6.2f} GB {row['collective']} over {row['axes']}: {subject}")
    for warning in inspection.warnings:
        if warning.startswith("a device sends"):
            print(f"  warning: {warning}")
    units = {"steps": 1, "examples": batch, "tokens": batch * tokens}[inspection.unit]
    return {
        "memory GB": inspection.memory.total / 1e9,
        "TFLOPs": inspection.flops * units / math.prod(inspection.mesh.values()) / 1e12,
        "sent GB": sum(row["sent"] for row in inspection.messages) / 1e9,
        TIME: inspection.time.total * 1e3,
    }


def compare(name: str, known: dict[str, Figures], prints: bool) -> dict[str, Figures]:
    """Returns the figures of both sides and their ratios. `known` sides are not compiled."""
    workload = WORKLOADS[name]
    sides = dict(known)
    for side, inspect in (("by hand", steps.by_hand), ("reigen", steps.by_reigen)):
        if side not in sides:
            sides[side] = figures_of(inspect(workload), workload.batch, workload.tokens, prints)
        line = ", ".join(f"{value:.2f} {unit}" for unit, value in sides[side].items())
        print(f"{name}, {side}: {line}", flush=True)
    ratio = {unit: sides["reigen"][unit] / value for unit, value in sides["by hand"].items()}
    return sides | {"ratio": ratio}


def compare_front_ends(names: list[str], prints: bool) -> None:
    """Prints the ratios of a step from `research.jit` to the same one from `shard`."""
    ratios: dict[str, Figures] = {}
    for name in names:
        workload = WORKLOADS[name]
        if workload.is_run or workload.sums_exactly:  # it has no step of its own
            continue
        found, expected = (
            figures_of(inspect(workload), workload.batch, workload.tokens, prints)
            for inspect in (steps.by_two_names, steps.by_reigen)
        )
        ratios[name] = {unit: found[unit] / value for unit, value in expected.items()}
        line = ", ".join(f"{ratio:.3f} × {unit}" for unit, ratio in ratios[name].items())
        print(f"{name}, research.jit ÷ shard: {line}", flush=True)
    for unit in ("memory GB", TIME):
        largest = max(ratio[unit] for ratio in ratios.values())
        print(results.goal(f"largest ratio of {unit}", largest, 1.01, " ×"))


def main() -> None:
    """Compiles, prints a table and writes the result."""
    parser = results.parser(__doc__)
    parser.add_argument("--workloads", nargs="+", choices=WORKLOADS, help="only these")
    parser.add_argument("--messages", action="store_true", help="print the largest collectives")
    parser.add_argument("--hand-from", type=Path, help="result file with the hand versions' costs")
    parser.add_argument(
        "--update", action="store_true", help="keep the other workloads of the result file"
    )
    parser.add_argument(
        "--front-ends", action="store_true", help="compare research.jit with shard instead"
    )
    options = parser.parse_args()
    os.environ["XLA_FLAGS"] = os.environ.get("XLA_FLAGS", "") + FASTER_COMPILATION
    names = options.workloads or (["scan-8"] if options.quick else list(WORKLOADS))
    if options.front_ends:
        compare_front_ends(names, options.messages)
        return
    earlier = json.loads(options.hand_from.read_text())["workloads"] if options.hand_from else {}
    provenance = results.provenance()

    path = options.output or results.RESULTS / "beside_plain_jax.json"
    compared = json.loads(path.read_text())["workloads"] if options.update else {}
    for name in names:
        known = {"by hand": earlier[name]["by hand"]} if name in earlier else {}
        compared[name] = compare(name, known, options.messages) | {"commit": provenance["commit"]}
    names = [name for name in WORKLOADS if name in compared]
    compared = {name: compared[name] for name in names}
    ratios = {name: sides["ratio"] for name, sides in compared.items()}
    rows = [[name, *(f"{value:.2f}" for value in ratios[name].values())] for name in names]
    results.table(["Reigen ÷ by hand", *ratios[names[0]]], rows)
    for unit, limit in GOALS.items():
        largest = max(ratio[unit] for ratio in ratios.values())
        print(results.goal(f"largest ratio of {unit}", largest, limit, " ×"))
    # A step with two hand versions counts once, beside the faster one.
    counted = [name for name in names if not WORKLOADS[name].sums_exactly] or names
    mean = statistics.geometric_mean(ratios[name][TIME] for name in counted)
    print(results.goal("geometric mean of the times", mean, 1, " ×"))

    # A part must not replace the published whole.
    if options.output or options.update or not options.workloads:
        result = {"benchmark": "beside_plain_jax", "provenance": provenance}
        result |= {"workloads": compared, "mean ratio of times": mean}
        results.write("beside_plain_jax", result, options)


if __name__ == "__main__":
    main()
