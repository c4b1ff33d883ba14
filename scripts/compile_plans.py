"""Compiles steps on all mesh axes for GPUs, and stores their facts to test the planner with.

    python scripts/compile_plans.py            compiles the programs that the file lacks
    python scripts/compile_plans.py --again    compiles all: 45 minutes on one CPU core

It needs the extra `cuda13`, but no GPU. Run it again when the programs or the rates change.
"""

import argparse
import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import jax

from research.cost.plans import Planning
from research.experiment import Experiment
from research.hosts.system.hardware import GPUS
from research.runs.planning.exploration import FAILURES
from research.runs.planning.inspect import inspect_experiment, largest_batch
from research.runs.planning.plan import plan_experiment
from research.runs.planning.plan_by_compiling import work_of
from research.tools.cli.options import override

ROOT = Path(__file__).parents[1]
RESULT = ROOT / "tests" / "cost" / "compiled_plans.json"


def mesh(microbatches: int = 1, remat: str = "dots_without_batch", **sizes: int) -> str:
    """Returns the options of a plan. It names all axes that the configs split."""
    axes = {"data": 1, "fsdp": 1, "expert": 1} | dict(sorted(sizes.items()))
    words = [f"--mesh.{axis} {size}" for axis, size in axes.items()]
    return " ".join([*words, f"--optimizer.microbatches {microbatches} --model.remat {remat}"])


LLAMA, GPT = "llama3_8b --model.unroll 1", "gpt2_124m --model.unroll 1"
LORA = f"{LLAMA} --adapter lora --adapter.base-dtype bfloat16 --run.initialize-from weights"
LONG = f"{LLAMA} --data.context 16384"
SHORT = f"{LLAMA} --data.context 2048 --data.batch 16"
LLAMA_70B = (
    f"{LLAMA} --model.layers 80 --model.width 8192 --model.heads 64 --model.hidden 28672 "
    "--model.vocabulary-size 32000 --data.context 4096 --data.batch 128"
)

SEARCHES = {
    (f"{LLAMA} --data.batch 32", "h100:16"): [
        mesh(fsdp=16),
        mesh(fsdp=8, tensor=2),
        mesh(2, fsdp=8, tensor=2),
        mesh(2, data=2, fsdp=8),
    ],
    ("mixtral_8x7b --data.batch 64", "h200:64"): [
        mesh(fsdp=32, tensor=2),
        mesh(data=4, expert=8, tensor=2),
        mesh(fsdp=8, expert=8),
        mesh(fsdp=16, expert=4),
        mesh(fsdp=64),
    ],
    (GPT, "h100:8"): [
        mesh(fsdp=8),
        mesh(data=2, fsdp=4),
        mesh(data=8),
        mesh(data=8, remat="none"),
        mesh(data=4, tensor=2),
    ],
    (f"{LLAMA} --data.context 65536 --data.batch 2", "h200:16"): [
        mesh(fsdp=2, context=4, tensor=2),
        mesh(context=8, tensor=2, remat="none"),
        mesh(fsdp=2, context=2, tensor=4),
        mesh(fsdp=2, context=8),
    ],
}
"""Experiments and their devices, each with plans that compete."""

OTHERS = [
    ("gpt2_124m", "h200:1", ""),
    ("llama3_8b", "h200:256", ""),
    ("mixtral_8x7b", "h200:256", ""),
    ("llama3_8b --model.layers 6 --data.batch 128", "h200:64", mesh(fsdp=64)),
    (f"{LLAMA} --data.batch 8", "h200:8", mesh(fsdp=8)),
    (f"{LLAMA} --data.batch 16", "b200:8", mesh(fsdp=8, remat="none")),
    (f"{LLAMA} --data.batch 64", "h100:16", mesh(2, "full", data=2, fsdp=8)),
    (f"{LLAMA} --data.batch 4", "h200:8", mesh(tensor=8)),
    (
        f"{LLAMA} --data.batch 16 --model.sequence-parallel False",
        "h200:16",
        mesh(fsdp=4, tensor=4, remat="none"),
    ),
    (f"{LLAMA} --data.batch 64", "h200:16", mesh(16, fsdp=4, stage=4)),
    (
        f"{LLAMA} --data.batch 32 --pipeline.recompute True",
        "h100:16",
        mesh(16, data=2, stage=4, tensor=2),
    ),
    (f"{SHORT} --pipeline.schedule gpipe", "h200:8", mesh(8, data=2, stage=4)),
    (f"{SHORT} --pipeline.schedule interleaved", "h200:8", mesh(8, fsdp=2, stage=4)),
    (f"{LLAMA} --data.batch 8 --model.attention xla", "h200:8", mesh(fsdp=8)),
    (f"{GPT} --model.attention xla", "a100:8", ""),
    (f"{LONG} --data.batch 2 --model.context-parallelism ring", "h200:8", mesh(fsdp=2, context=4)),
    (f"{LONG} --data.batch 8 --model.window 2048", "a100:8", mesh(fsdp=8, remat="full")),
    (
        "mixtral_8x7b --data.batch 64 --model.capacity-factor 1.25",
        "h200:64",
        mesh(fsdp=8, expert=8),
    ),
    ("mixtral_8x7b --data.batch 64", "a100:64", mesh(fsdp=32, expert=2, remat="full")),
    (f"{LORA} --data.batch 8", "h100:8", mesh(fsdp=8)),
    (f"{LORA} --data.batch 16 --adapter.matrices query value", "h100:8", mesh(2, "full", data=8)),
    ("llama3_8b --data.batch 128", "h100:8", mesh(16, "none", fsdp=8)),
    (f"{LLAMA} --data.batch 16", "h100:8", mesh(1, "attention_output", fsdp=8)),
    (LLAMA_70B, "h100:64", mesh(1, "narrow_dots", fsdp=64)),
    (f"{LLAMA} --data.batch 8", "h100:8", mesh(1, "narrow_dots", fsdp=4, tensor=2)),
    (f"{LONG} --data.batch 2", "h100:8", mesh(1, "attention_output", fsdp=2, context=2, tensor=2)),
    (
        "mixtral_8x7b --model.unroll 1 --data.batch 64",
        "h100:64",
        mesh(1, "narrow_dots", fsdp=8, expert=8),
    ),
]
"""Experiments, their devices and their plan."""

HELD_OUT = [
    (
        f"{GPT} --model.layers 24 --model.width 1024 --model.heads 16 --data.batch 256",
        "a100:16",
        mesh(2, "full", data=2, fsdp=8),
    ),
    (
        f"{LLAMA} --model.layers 28 --model.width 3072 --model.heads 24 --model.hidden 8192 "
        "--model.tied-head True --data.context 4096 --data.batch 64",
        "h100:32",
        mesh(4, data=2, fsdp=4, stage=2, tensor=2),
    ),
    (
        "mixtral_8x7b --model.layers 16 --model.width 2048 --model.heads 16 --model.hidden 1024 "
        "--model.experts 64 --model.experts-per-token 8 --data.context 4096 --data.batch 64",
        "h100:16",
        mesh(2, fsdp=2, expert=8),
    ),
    (
        f"{LLAMA} --model.layers 80 --model.width 8192 --model.heads 64 --model.hidden 28672 "
        "--data.context 32768 --data.batch 16",
        "b200:64",
        mesh(2, "full", fsdp=8, context=2, tensor=4),
    ),
    (
        "mixtral_8x7b --model.layers 8 --model.hidden 4096 --model.experts 32 "
        "--data.context 4096 --data.batch 64",
        "h100:32",
        mesh(expert=32),
    ),
]
"""Programs of other models, chosen before they were planned or compiled. They measure the planner's
error. If one serves to correct a formula, move it to `OTHERS` and choose a new one."""


def experiment_of(words: str) -> Experiment:
    """Returns the experiment of a config's name and its options."""
    name, *options = words.split()
    return override(Experiment.load(ROOT / "configs" / f"{name}.py"), options, "compile_plans")


def planning_of(words: str, topology: str) -> Planning:
    """Returns what the formulas say about an experiment on these devices."""
    name, devices = topology.split(":")
    return plan_experiment(experiment_of(words), GPUS[name], int(devices), FAILURES, num_compiled=0)


def programs() -> Iterator[tuple[str, str, str]]:
    """Yields the experiment, the devices and the plan of each program."""
    for (words, topology), rivals in SEARCHES.items():
        for plan in rivals:
            yield words, topology, plan
    yield from OTHERS
    yield from HELD_OUT


def facts(words: str, topology: str, plan: str) -> dict[str, Any]:
    """Compiles a program. Returns the work and memory of a device, and the estimated seconds."""
    experiment = experiment_of(f"{words} {plan}")
    found = inspect_experiment(experiment, topology)
    assert found.time is not None, "the hardware is known"
    tokens = largest_batch(experiment)[1] * experiment.data.context
    numbers = work_of(found, tokens)._asdict() | {"memory": found.memory.total}
    numbers |= {"seconds": found.time.total, "lower_bound": found.time.lower_bound}
    rounded = {name: float(f"{value:.5g}") for name, value in numbers.items()}
    return {
        "experiment": words,
        "topology": topology,
        "plan": plan,
        "jax": jax.__version__,
    } | rounded


def main() -> None:
    """Compiles the programs, and writes the file after each one."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--again", action="store_true", help="also compile the stored programs")
    keeps = not parser.parse_args().again and RESULT.exists()
    stored = json.loads(RESULT.read_text()) if keeps else []
    known = {(row["experiment"], row["topology"], row["plan"]): row for row in stored}
    wanted = list(programs())
    for program in wanted:
        if program not in known:
            print(*program, flush=True)
            known[program] = facts(*program)
        rows = (json.dumps(known[each]) for each in wanted if each in known)
        RESULT.write_text("[\n " + ",\n ".join(rows) + "\n]\n")


if __name__ == "__main__":
    main()
