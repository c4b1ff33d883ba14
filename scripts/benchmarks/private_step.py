"""Compares a step of DP-SGD with a step without privacy and with Opacus, for a CNN on 256 images.

    python scripts/benchmarks/private_step.py --peers-python /path/to/python [--threads 2] [--quick]

A step of the CNN of McMahan et al. 2017 (1,663,370 parameters) on 256 images of random numbers:
forward, backward, clipping to a norm of 1, noise and the update of SGD. Ours clips by `ghost` and
by `per_example`, Opacus by its hooks and by its ghost clipping. PyTorch also runs a plain step. All
have the same 256 examples in every step (no sampling), and take turns. Before anything is timed, a
step without noise must give the same parameters on all sides.
"""

import argparse
import contextlib
import json
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from harness import results, workers

BATCH, BOUND, RATE = 256, 1.0, 0.1
TOLERANCE = 1e-4
PLAIN, GHOST, PER_EXAMPLE = "reigen, plain", "reigen, ghost", "reigen, per example"
PEERS = {"PyTorch, plain": "plain", "Opacus, hooks": "hooks", "Opacus, ghost": "ghost"}
Block = Callable[[], tuple[list[float], list[float]]]


def main() -> None:
    """Measures, prints a table and writes the result."""
    options = parse()
    before = results.provenance(threads=options.threads)
    cpus = workers.choose_cpus(options.threads)
    workers.confine(cpus)
    os.environ.setdefault("JAX_PLATFORMS", "cpu")
    with tempfile.TemporaryDirectory() as folder, contextlib.ExitStack() as stack:
        problem = Path(folder, "problem.npz")
        blocks, difference_of_ours = prepare_ours(problem, options)
        parity, version = {PER_EXAMPLE: difference_of_ours}, None
        if has_opacus(options.peers_python):
            settings = json.dumps({"threads": options.threads, "bound": BOUND, "rate": RATE})
            arguments = [str(problem), settings]
            peer = stack.enter_context(
                workers.Worker(
                    "Opacus", "harness.private_opacus", arguments, cpus, python=options.peers_python
                )
            )
            version = peer.call("version")
            for name, kind in PEERS.items():
                parity[name] = peer.call("parity", kind=kind)
                blocks[name] = peer_block(peer, kind, options.steps)
        else:
            print("Opacus is not installed (see --peers-python), so it is left out")
        for name, difference in parity.items():
            print(f"{name}: differs from our step by {difference:.1e} of the largest update")
            if not difference <= TOLERANCE:
                raise SystemExit(
                    f"{name} computes a different step: it may differ by {TOLERANCE:g}"
                )
        for block in blocks.values():
            block()
        timings = workers.interleave(blocks, options.rounds)

    sides = {}
    for name, timing in timings.items():
        sides[name] = results.summary(timing)
        for label, other in (("over_plain", PLAIN), ("over_ghost", GHOST)):
            sides[name][label] = results.paired_ratio(timing.wall, timings[other].wall)
            sides[name][f"cpu_{label}"] = results.paired_ratio(timing.cpu, timings[other].cpu)
    report(sides)
    result = {
        "benchmark": "private_step",
        "provenance": results.with_final_load(before),
        "peers": version,
        "parity": parity,
        "batch": BATCH,
        "rounds": options.rounds,
        "steps_per_round": options.steps,
        "sides": sides,
    }
    results.write(f"private_step_{options.threads}_threads", result, options)


def has_opacus(python: str) -> bool:
    """Returns whether this interpreter can import Opacus."""
    return subprocess.run([python, "-c", "import opacus"], capture_output=True).returncode == 0


def parse() -> argparse.Namespace:
    """Returns the options of the command line."""
    parser = results.parser(__doc__)
    parser.add_argument(
        "--peers-python", default=sys.executable, help="Python interpreter with Opacus"
    )
    parser.add_argument("--threads", type=int, default=2, help="threads of each side (2)")
    parser.add_argument("--rounds", type=int, default=9, help="blocks of each side (9)")
    parser.add_argument("--steps", type=int, default=3, help="steps per block (3)")
    parser.add_argument(
        "--microbatch", type=int, default=32, help="examples that our side clips at once (32)"
    )
    options = parser.parse_args()
    if options.quick:
        options.rounds, options.steps = 2, 1
    return options


def prepare_ours(problem: Path, options: argparse.Namespace) -> tuple[dict[str, Block], float]:
    """Returns our sides, and the difference between the updates of the two private ones.

    Writes examples and parameters for the other sides to `problem`.
    """
    import jax
    import numpy as np

    from research.algorithms.private.engine.base import private_engine
    from research.algorithms.private.engine.mechanism import Mechanism, PrivateEngine
    from research.algorithms.programs import Programs
    from research.algorithms.synchronous.synchronous import SynchronousEngine
    from research.hosts.system.cpu import keep_freed_memory
    from research.learner import Learner
    from research.models import CNNConfig, Specification
    from research.optimizers import SGD
    from research.parallel.spmd.mesh import MeshConfig
    from research.privacy import Event
    from research.privacy.keys import SimulatedKeys

    keep_freed_memory()
    mesh = MeshConfig(data=1).build(jax.devices()[:1])
    optimizer = SGD(learning_rate=RATE, schedule="constant", clip=None)
    schedule = optimizer.learning_rate_schedule(1)
    single = Learner(
        CNNConfig("mcmahan"), Specification((28, 28, 1), 10), optimizer.build(1), schedule, mesh
    )

    def private(norm_method: Any, noise: float) -> PrivateEngine:
        mechanism = Mechanism(Event(noise, 0.1), BATCH, BOUND, SimulatedKeys(0))
        return private_engine(single, mechanism, BATCH // options.microbatch, norm_method)

    generator = np.random.default_rng(0)
    rows = {
        "inputs": generator.normal(size=(BATCH, 28, 28, 1)).astype(np.float32),
        "targets": generator.integers(10, size=BATCH, dtype=np.int32),
    }
    weighted = rows | {"weights": np.ones(BATCH, np.float32)}

    def after_a_step(engine: Any, batch: Any) -> dict[str, Any]:
        programs = Programs(engine)
        with jax.set_mesh(mesh):
            state = programs.step(programs.init(), batch | engine.extra_inputs(0))[0]
        return dotted(jax.device_get(state.parameters))

    ghost, per_example = (
        after_a_step(private(method, 0.0), weighted) for method in ("ghost", "per_example")
    )
    with jax.set_mesh(mesh):
        start = dotted(jax.device_get(single.init().parameters))
    plain = after_a_step(SynchronousEngine(single), rows)
    np.savez(
        problem,
        **rows,
        **start,
        **{f"plain.{name}": array for name, array in plain.items()},
        **{f"private.{name}": array for name, array in ghost.items()},
    )

    def distance(a: dict[str, Any], b: dict[str, Any]) -> float:
        return float(np.max([np.abs(a[name] - b[name]).max() for name in a]))

    difference = distance(ghost, per_example) / distance(start, ghost)

    def block(engine: Any, batch: Any) -> Block:
        programs = Programs(engine)
        with jax.set_mesh(mesh):
            on_device = jax.device_put(batch)
            state = programs.init()

        def run() -> tuple[list[float], list[float]]:
            nonlocal state
            wall, cpu = [], []
            for _ in range(options.steps):
                began, began_cpu = time.perf_counter(), time.process_time()
                with jax.set_mesh(mesh):
                    state, metrics = programs.step(state, on_device | engine.extra_inputs(0))
                    jax.block_until_ready(metrics)
                wall.append(time.perf_counter() - began)
                cpu.append(time.process_time() - began_cpu)
            return wall, cpu

        return run

    blocks = {
        PLAIN: block(SynchronousEngine(single), rows),
        GHOST: block(private("ghost", 1.0), weighted),
        PER_EXAMPLE: block(private("per_example", 1.0), weighted),
    }
    return blocks, difference


def dotted(tree: Any) -> dict[str, Any]:
    """Returns parameters by names such as `layer.kernel`."""
    return {
        f"{layer}.{name}": array for layer, part in tree.items() for name, array in part.items()
    }


def peer_block(peer: workers.Worker, kind: str, steps: int) -> Block:
    """Returns a function that measures a block of another side."""

    def run() -> tuple[list[float], list[float]]:
        wall, cpu = peer.call("run", kind=kind, steps=steps)
        return wall, cpu

    return run


def report(sides: dict[str, Any]) -> None:
    """Prints the table."""
    rows = []
    for name, side in sides.items():
        wall = side["seconds"]
        cells = [f"{1e3 * wall[part]:.0f}" for part in ("median", "quarter", "three_quarters")]
        cells.append(f"{1e3 * side['cpu_seconds']['median']:.0f}")
        for ratio in ("over_plain", "cpu_over_plain", "over_ghost", "cpu_over_ghost"):
            cells.append(f"{side[ratio]['median']:.2f}")
        rows.append([name, *cells])
    header = [
        "ms per step",
        "median",
        "25 %",
        "75 %",
        "CPU",
        "/ plain",
        "(CPU)",
        "/ ghost",
        "(CPU)",
    ]
    results.table(header, rows)
    print(results.goal("ghost over the plain step", sides[GHOST]["over_plain"]["median"], 2.0))
    peers = [side["over_ghost"]["median"] for name, side in sides.items() if "Opacus" in name]
    if peers:
        print(results.goal("ghost over the faster Opacus", 1 / min(peers), 1.0))


if __name__ == "__main__":
    main()
