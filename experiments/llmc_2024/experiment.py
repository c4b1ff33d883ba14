"""llm.c (Karpathy 2024): the ten published losses of GPT-2 124M, on every axis of the mesh.

    research reproduce llmc_2024

Each variant takes the same ten steps from OpenAI's weights, and has to give the same losses.
"""

import os
import signal
import subprocess
import sys
import time
from contextlib import suppress
from functools import cache, partial
from pathlib import Path
from typing import Any

import numpy as np
import plain_gpt2
from gpt2_losses import C_LOSSES, CUDA_LOSSES, CUDA_TEST, GPT2, FirstBatch, adamw_of_the_c_test
from matplotlib.axes import Axes

from research.errors import RunError
from research.experiment import Experiment
from research.models.huggingface.hub import find_model
from research.run_folder.storage.folder import complete_steps
from research.runs.plots.picture import SERIES
from research.runs.sweep import state_at
from research.tools.reproduction.reproduce import Measurement, OwnLoop, Reproduction, Results, Run

ONE_DEVICE, DATA, C_TEST = "one device", "data 2", "test_gpt2.c"
THREE_AXES = "fsdp 2, tensor 2, stage 2"
SCHEDULES = ("gpipe", "1f1b", "interleaved", "zb-h1", "zb-v")
QUICK_STEPS, KILL_STEP = 3, 5

CHANGES: dict[str, dict[str, object]] = {
    ONE_DEVICE: {},
    DATA: {"mesh.data": 2},
    **{f"ZeRO-{stage}": {"mesh.fsdp": 2, "sharding.zero": stage} for stage in (1, 2, 3)},
    "tensor 2": {"mesh.tensor": 2},
    "context 2": {"mesh.context": 2},
    **{
        f"stage 2, {name}": {"mesh.stage": 2, "pipeline.schedule": name, "microbatches": 4}
        for name in SCHEDULES
    },
    THREE_AXES: {"mesh.fsdp": 2, "mesh.tensor": 2, "mesh.stage": 2, "microbatches": 2},
    "bfloat16": {"model.dtype": "bfloat16", "model.center_head": True},
    C_TEST: {"optimizer": adamw_of_the_c_test},
}


def variants(quick: bool) -> dict[str, Experiment]:
    """Returns all variants. The quick form takes three steps with one of them."""
    if quick:
        return {"ZeRO-3": CUDA_TEST.replace(CHANGES["ZeRO-3"], steps=QUICK_STEPS)}
    return {name: CUDA_TEST.replace(changes) for name, changes in CHANGES.items()}


def losses_of(run: Run) -> list[float]:
    """Returns the training loss of each step."""
    return [record["loss"] for record in run.records() if "loss" in record]


def with_a_kill(run: Run) -> list[float]:
    """Returns the losses of a run's settings in two processes, which are killed and resumed."""
    folder = run.folder.with_name(f"{run.folder.name}-killed")
    command = [
        *(sys.executable, "-m", "research", "launch", "--processes", "2", "--"),
        *("train", str(run.folder / "config.json"), "--cpu-devices", "1", "--resume"),
        *("--run.directory", str(folder), "--run.checkpoint-every", str(KILL_STEP)),
    ]
    if not complete_steps(folder / "checkpoints") and state_at(folder) != "finished":
        kill_after_checkpoint(command, folder)
    if state_at(folder) != "finished" and subprocess.run(command).returncode:
        raise RunError(f"{folder} did not continue after the kill: see the output above")
    return losses_of(Run(folder, run.seed))


def kill_after_checkpoint(command: list[str], folder: Path) -> None:
    """Starts a launch, and ends its processes by SIGKILL when its first checkpoint is complete."""
    with subprocess.Popen(command) as launch:
        while launch.poll() is None and not complete_steps(folder / "checkpoints"):
            time.sleep(0.1)
        # If only the launcher were killed, its processes would save their state.
        children = subprocess.run(["pgrep", "-P", str(launch.pid)], capture_output=True).stdout
        for process in children.split():
            with suppress(ProcessLookupError):
                os.kill(int(process), signal.SIGKILL)
    if complete_steps(folder / "checkpoints") != [KILL_STEP]:
        raise RunError(f"{folder} was not killed after step {KILL_STEP}: remove it, and try again")


def in_plain_jax(steps: int, **layout: Any) -> list[float]:
    """Returns the losses of the plain Flax model in a plain JAX loop."""
    data = FirstBatch()
    tokens, shape = data.tokens(), (data.batch, data.context)
    batch = {"inputs": tokens[:-1].reshape(shape), "targets": tokens[1:].reshape(shape)}
    weights = find_model(GPT2) / "model.safetensors"
    return plain_gpt2.train(weights, batch, steps, **layout)


def beside(run: Run, **layout: Any) -> list[float]:
    """Returns the losses `in_plain_jax` for as many steps as `run` has."""
    return in_plain_jax(len(losses_of(run)), **layout)


IN_LIBRARY: dict[str, dict[str, Any]] = {
    ONE_DEVICE: {},
    DATA: {"mesh": {"data": 2}},
    **{f"ZeRO-{stage}": {"mesh": {"fsdp": 2}, "zero": stage} for stage in (1, 2, 3)},
    "tensor 2": {"mesh": {"tensor": 2}},
    **{
        f"stage 2, {name}": {"mesh": {"stage": 2}, "schedule": name, "microbatches": 4}
        for name in SCHEDULES
    },
    THREE_AXES: {"mesh": {"fsdp": 2, "tensor": 2, "stage": 2}, "microbatches": 2},
    "bfloat16": {"mesh": {"data": 1}, "dtype": "bfloat16"},
}
FOLLOWERS: dict[str, Any] = {
    "two processes, killed at step 5": (DATA, with_a_kill),
    **{f"plain Flax, {k}": (k, partial(beside, **layout)) for k, layout in IN_LIBRARY.items()},
}
"""Variants that are no single run. Each is measured if the variant before its function was run."""


@cache
def differences(results: Results) -> dict[str, list[np.ndarray]]:
    """Returns the distance of each step's loss from the published one, by variant and seed."""
    losses = {name: [losses_of(run) for run in runs] for name, runs in results.runs.items()}
    for name, (leader, train) in FOLLOWERS.items():
        losses[name] = [train(run) for run in results.runs.get(leader, ())]
    steps = QUICK_STEPS if results.quick else None
    return {
        name: [
            np.abs(np.subtract(each, (C_LOSSES if name == C_TEST else CUDA_LOSSES)[:steps]))
            for each in seeds
        ]
        for name, seeds in losses.items()
    }


def measure(results: Results) -> list[Measurement]:
    """Returns the largest difference of each variant, in millionths of a nat."""
    return [
        Measurement(f"largest difference, {name}", [1e6 * each.max() for each in seeds], "µnats")
        for name, seeds in differences(results).items()
    ]


def draw(axes: Axes, results: Results) -> None:
    """Draws the difference of each variant over the steps."""
    colors = {"float32, each mesh": SERIES[0], "bfloat16": SERIES[1], C_TEST: SERIES[2]}
    lines = {}
    for name, seeds in differences(results).items():
        label = next((each for each in colors if name.endswith(each)), "float32, each mesh")
        for each in seeds:
            steps = 1 + np.arange(len(each))
            [lines[label]] = axes.plot(steps, 1e6 * each, color=colors[label], linewidth=1)
    axes.set_yscale("symlog", linthresh=1)  # the source has six decimals
    axes.set_ylim(bottom=0)
    axes.set_xlabel("step")
    axes.set_ylabel("difference from llm.c's loss (µnats)")
    axes.legend(lines.values(), lines.keys())


def own_loop(layout: dict[str, Any]) -> OwnLoop:
    """Returns the loop of the plain Flax model. It draws nothing, so it needs no seed."""
    return OwnLoop(layout, lambda seed, steps: in_plain_jax(steps, **layout))


reproduction = Reproduction(
    variants,
    (0,),
    measure,
    draw,
    cpu_devices=8,
    first_steps=2,
    curve_tolerances={"*bfloat16": 0.01},  # another version of XLA moves a gradient's norm by 0.3 %
    own_loops={f"plain Flax, {name}": own_loop(layout) for name, layout in IN_LIBRARY.items()},
)
