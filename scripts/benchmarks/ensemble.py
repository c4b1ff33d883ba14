"""Compares the time of an ensemble of M members with M single runs: the CNN of McMahan on MNIST.

    python scripts/benchmarks/ensemble.py [--threads 1] [--members 8] [--steps 40] [--quick]

Each run is a separate process, one after another. It loads the data, compiles, and trains for
`--steps` steps. The ensemble runs once for each of `--schedules`. The table shows the time of the
whole process, without a cache of compiled programs, and the time of a step, which matters in long
runs. It also shows their ratios to M single runs.
"""

import argparse
import json
import os
import subprocess
import sys
import time
from pathlib import Path
from typing import Any

from harness import REPOSITORY, results, workers

SINGLE = "alone"  # as in the result files
SCHEDULES = ("scan", "unroll", "vmap")


def main() -> None:
    """Measures, prints a table and writes the result."""
    options = parse()
    if options.side:
        print(json.dumps(train_side(options)))
        return
    before = results.provenance(threads=options.threads)
    if options.threads:
        workers.confine(workers.choose_cpus(options.threads))
    sides: dict[str, list[dict[str, float]]] = {name: [] for name in (SINGLE, *options.schedules)}
    for _ in range(options.rounds):
        for name, records in sides.items():
            records.append(run_process(name, options))
    members = options.members
    rows, summary = [], {}
    for name, records in sides.items():
        processes = members if name == SINGLE else 1
        summary[name] = {
            what: results.statistics_of([processes * record[what] for record in records])
            for what in records[0]
        }
        ratios = {
            what: results.statistics_of(
                [
                    record[what] / (members * single[what])
                    for record, single in zip(records, sides[SINGLE], strict=True)
                ]
            )
            for what in records[0]
        }
        summary[name]["ratio"] = ratios
        medians = {what: summary[name][what]["median"] for what in records[0]}
        shown = f"{members} single runs" if name == SINGLE else f"{members} members, {name}"
        cells = [f"{medians[w]:.1f}" for w in ("seconds", "cpu_seconds")]
        cells += [f"{1e3 * medians[w]:.0f}" for w in ("step_seconds", "step_cpu_seconds")]
        if name != SINGLE:
            columns = ("seconds", "cpu_seconds", "step_seconds", "step_cpu_seconds")
            cells += [f"{ratios[what]['median']:.2f}" for what in columns]
        rows.append([shown, *cells, *[""] * (8 - len(cells))])
    units = ["s", "CPU s", "ms per step", "CPU ms per step"]
    results.table(["", *units, *(f"ratio, {unit}" for unit in units)], rows)
    best = min(summary[name]["ratio"]["cpu_seconds"]["median"] for name in options.schedules)
    print(results.goal(f"{members} members over {members} single runs, CPU seconds", best, 1.0))
    result = {
        "benchmark": "ensemble",
        "provenance": results.with_final_load(before),
        "members": members,
        "steps": options.steps,
        "rounds": options.rounds,
        "sides": summary,
    }
    where = f"{options.threads}_threads" if options.threads else "accelerator"
    results.write(f"ensemble_{where}", result, options)


def parse() -> argparse.Namespace:
    """Returns the options of the command line."""
    parser = results.parser(__doc__)
    parser.add_argument("--threads", type=int, default=1, help="number of CPUs (1; 0 for a GPU)")
    parser.add_argument("--members", type=int, default=8, help="number of members (8)")
    parser.add_argument("--steps", type=int, default=40, help="steps of each run (40)")
    parser.add_argument(
        "--schedules",
        nargs="+",
        choices=SCHEDULES,
        default=SCHEDULES,
        help="schedules to time (all)",
    )
    parser.add_argument("--rounds", type=int, default=3, help="runs of each kind (3)")
    parser.add_argument("--config", type=Path, default=REPOSITORY / "configs/mnist_cnn.py")
    parser.add_argument("--side", choices=(SINGLE, *SCHEDULES), help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.quick:
        options.rounds, options.steps, options.members = 1, 2, 2
    return options


def run_process(name: str, options: argparse.Namespace) -> dict[str, float]:
    """Runs one process. Returns its total time, and the step times that it prints."""
    words = ["--side", name, "--members", options.members, "--steps", options.steps]
    words += ["--threads", options.threads, "--config", options.config]
    environment = os.environ | {"PYTHONPATH": str(REPOSITORY)}
    if options.threads:
        environment["JAX_PLATFORMS"] = "cpu"
    began, before = time.perf_counter(), os.times()
    done = subprocess.run(
        [sys.executable, __file__, *map(str, words)],
        env=environment,
        stdout=subprocess.PIPE,
        text=True,
        check=True,
    )
    seconds, after = time.perf_counter() - began, os.times()
    cpu = after.children_user + after.children_system
    cpu -= before.children_user + before.children_system
    return {"seconds": seconds, "cpu_seconds": cpu, **json.loads(done.stdout.splitlines()[-1])}


def train_side(options: argparse.Namespace) -> dict[str, Any]:
    """Trains, and returns the mean time of a step in the second half."""
    from dataclasses import replace

    import jax

    from research.algorithms import DeepEnsemble
    from research.experiment import Experiment
    from research.runs.preparation.prepare import prepare

    base = Experiment.load(options.config)
    run = replace(base.run, steps=options.steps, compilation_cache=False)
    experiment = replace(base, run=run)
    if options.side != SINGLE:
        ensemble = DeepEnsemble(members=options.members, schedule=options.side)
        experiment = replace(experiment, algorithm=ensemble)
    setup = prepare(experiment)
    training = setup.training
    with jax.set_mesh(setup.mesh):
        state, step, feed = training.programs.init(), training.compile(), training.feed(0)
        half = options.steps // 2
        for number in range(options.steps):
            if number == half:
                jax.block_until_ready(state)
                began, began_cpu = time.perf_counter(), time.process_time()
            state, _ = step(state, next(feed))
        jax.block_until_ready(state)
        seconds, cpu = time.perf_counter() - began, time.process_time() - began_cpu
        feed.close()  # type: ignore[attr-defined]
    count = options.steps - half
    return {"step_seconds": seconds / count, "step_cpu_seconds": cpu / count}


if __name__ == "__main__":
    main()
