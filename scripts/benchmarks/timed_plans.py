"""Compares the plan of `research.shard(timed=True)` with all other meshes, in two CPU processes.

    python scripts/benchmarks/timed_plans.py [--quick]

After the choice, a second measurement times a step with AdamW for the chosen plan and for each
rival, in turns. The rivals are every axis that the model accepts, ZeRO-1, microbatches and remat.
"""

import contextlib
import json
import os
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path

import jax
import numpy as np
from chosen_plans import KEY, USUAL, text_of
from harness import results
from harness.by_hand import steps
from harness.by_hand.models import Problem, array, cross_entropy
from harness.by_hand.workloads import Workload
from harness.choice_workloads import Arguments, plan

import research
from research import Tree
from research.errors import UserError

RIVALS = [
    plan(data=2),
    plan(fsdp=2),
    plan(fsdp=2, zero=1),
    plan(tensor=2),
    plan(context=2),
    plan(stage=2, microbatches=4),
    plan(data=2, microbatches=2),
    plan(data=2, remat="dots"),
]
STEPS = 3
"""Number of timed steps in a turn."""


def wide_mlp() -> Problem:
    """Returns 8 M weights with a batch of only 32, so that gradients are costly to send."""

    def loss(w: Tree, x: jax.Array, *_: Tree) -> tuple[jax.Array, Tree]:
        for up, down in w:
            x = x + jax.nn.gelu(x @ up) @ down
        return (x**2).mean(), ()

    return Problem(loss, [(array(512, 2048), array(2048, 512))] * 4, array(32, 512))


def small_gpt() -> Problem:
    """Returns a transformer of the size of nanoGPT's example for CPUs."""

    def loss(w: Tree, tokens: jax.Array, *_: Tree) -> tuple[jax.Array, Tree]:
        x = w["embed"][tokens[:, :-1]]
        for block in w["blocks"]:
            h = jax.nn.standardize(x)
            q, k, v = ((h @ block[name]).reshape(*x.shape[:2], 4, 32) for name in "qkv")
            attended = jax.nn.dot_product_attention(q, k, v, is_causal=True)
            x = x + attended.reshape(x.shape) @ block["o"]
            x = x + jax.nn.gelu(jax.nn.standardize(x) @ block["up"]) @ block["down"]
        return cross_entropy(x @ w["embed"].T, tokens[:, 1:]).mean(), ()

    block = dict.fromkeys("qkvo", array(128, 128)) | {
        "up": array(128, 512),
        "down": array(512, 128),
    }
    weights = {"embed": array(256, 128), "blocks": [block] * 4}
    return Problem(loss, weights, array(16, 65, dtype="int32"))


def convolutions() -> Problem:
    """Returns a classifier with four convolutions, for images of 32 × 32."""

    def loss(w: Tree, batch: Tree, *_: Tree) -> tuple[jax.Array, Tree]:
        x, labels = batch
        for kernel in w["kernels"]:
            numbers = "NHWC", "HWIO", "NHWC"
            x = jax.lax.conv_general_dilated(x, kernel, (2, 2), "SAME", dimension_numbers=numbers)
            x = jax.nn.relu(x)
        return cross_entropy(x.mean((1, 2)) @ w["head"], labels).mean(), ()

    kernels = [array(3, 3, *sizes) for sizes in ((3, 64), (64, 128), (128, 256), (256, 256))]
    batch = array(64, 32, 32, 3), array(64, dtype="int32")
    return Problem(loss, {"kernels": kernels, "head": array(256, 10)}, batch)


MODELS = {"wide MLP": wide_mlp, "small GPT": small_gpt, "convolutions": convolutions}


def timer(
    problem: Problem, weights: Tree, batch: Tree, arguments: Arguments
) -> Callable[[], float]:
    """Returns a function that takes a step with a plan, and returns its seconds."""
    sharded = research.shard(*problem, KEY, has_aux=True, **arguments)
    step = steps.step_with(sharded.value_and_grad, Workload(), steps.ADAMW)
    step = sharded.jit(step, donate_argnums=0)
    placed = sharded.place(jax.tree.map(np.copy, weights))
    state = placed, sharded.init(steps.ADAMW.init, placed)
    key = jax.random.key(0)

    def seconds_of_step() -> float:
        nonlocal state
        began = time.perf_counter()
        state, _ = jax.block_until_ready(step(state, batch, None, key))
        return time.perf_counter() - began

    seconds_of_step()
    return seconds_of_step


def compare(problem: Problem, rivals: list[Arguments], rounds: int) -> dict[str, object]:
    """Returns the times of the choice and of its `rivals`. Both processes call it."""
    random = np.random.default_rng(0)

    def filled(shape: jax.ShapeDtypeStruct) -> np.ndarray:
        if shape.dtype == np.int32:
            return random.integers(10, size=shape.shape, dtype=np.int32)
        return random.normal(0, 0.02, shape.shape).astype(np.float32)

    weights, batch = jax.tree.map(filled, (problem.weights, problem.batch))
    began = time.perf_counter()
    options = {"has_aux": True, "optimizer": steps.ADAMW, "timed": True}
    settings = research.shard(problem.loss, weights, batch, None, KEY, **options)._settings
    choosing = time.perf_counter() - began
    mesh = {axis: size for axis, size in settings.mesh.shape.items() if size > 1}
    chosen = plan(**mesh, **{name: getattr(settings, name) for name in USUAL})

    timers = {}
    for arguments in [chosen, *(rival for rival in rivals if rival != chosen)]:
        with contextlib.suppress(UserError):  # such as `stage` for too few layers
            timers[text_of(arguments)] = timer(problem, weights, batch, arguments)
    seconds: dict[str, list[float]] = {name: [] for name in timers}
    for _ in range(rounds):
        for name, seconds_of_step in timers.items():
            seconds_of_step()  # the caches hold another plan's arrays
            seconds[name] += [seconds_of_step() for _ in range(STEPS)]
    medians = {name: statistics.median(each) for name, each in seconds.items()}
    return {
        "chosen": text_of(chosen),
        "seconds of the choice": choosing,
        "seconds of a step": medians,
        "ratio": medians[text_of(chosen)] / min(medians.values()),
    }


def main() -> None:
    """Starts two processes, prints a table and writes the result."""
    parser = results.parser(__doc__)
    parser.add_argument("--report-to", type=Path, help="file of the two processes' result")
    options = parser.parse_args()
    if options.report_to:
        names = [*MODELS][: 1 if options.quick else None]
        rivals, rounds = (RIVALS[:2], 1) if options.quick else (RIVALS, 10)
        compared = {name: compare(MODELS[name](), rivals, rounds) for name in names}
        if jax.process_index() == 0:
            options.report_to.write_text(json.dumps(compared))
        return

    provenance = results.provenance()
    with tempfile.TemporaryDirectory() as folder:
        report = Path(folder, "report.json")
        launch = [sys.executable, "-m", "research", "launch", "--processes", "2", "--"]
        worker = ["python", __file__, "--report-to", str(report), *["--quick"] * options.quick]
        subprocess.run([*launch, *worker], env=os.environ | {"RESEARCH_CACHE": folder}, check=True)
        compared = json.loads(report.read_text())
    rows = [[name, each["chosen"], f"{each['ratio']:.2f}"] for name, each in compared.items()]
    results.table(["model", "chosen", "time ÷ the best"], rows)
    print(
        results.goal("largest ratio", max(each["ratio"] for each in compared.values()), 1.05, " ×")
    )
    result = {"benchmark": "timed_plans", "provenance": results.with_final_load(provenance)}
    results.write("timed_plans", result | {"models": compared}, options)


if __name__ == "__main__":
    main()
