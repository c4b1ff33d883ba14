"""Measures the CPU time until the first step has ended, beside plain JAX with sharding by hand.

    python scripts/benchmarks/first_step.py [--models nnx-32 u-net] [--quick]

Each start is a new process with 4 virtual devices, and includes the imports and the initialization.

    plain JAX      `jax.jit` for the initialization and the step, FSDP by hand, and no cache
    Reigen         `research.jit` without options, in `open_run`, with an empty cache
    restart        the same script again: it reads its cache, its plan and its checkpoint
    expert         plain JAX with the layers in a scan; then again with JAX's compilation cache

Plain JAX saves and reads no checkpoint. The result also has Reigen's seconds for each phase.
"""

import argparse
import json
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable

import jax
import numpy as np
import optax
from harness import results
from harness.deep_models import MODELS, Model

Tree = object
DEVICES = 4
OPTIMIZER = optax.adamw(1e-3)


def training(model: Model, value_and_grad: Callable) -> tuple[Callable, Callable]:
    """Returns the functions that create a state and take a step."""

    def create() -> Tree:
        weights = model.init()
        return weights, OPTIMIZER.init(weights)

    def step(state: tuple, batch: Tree) -> Tree:
        weights, moments = state
        loss, gradients = value_and_grad(model.loss)(weights, batch)
        updates, moments = OPTIMIZER.update(gradients, moments, weights)
        return (optax.apply_updates(weights, updates), moments), loss

    return create, step


def start_by_hand(model: Model) -> dict[str, float]:
    """Takes a step in plain JAX."""
    jax.set_mesh(jax.make_mesh((DEVICES,), ("fsdp",), (jax.sharding.AxisType.Auto,)))
    create, step = training(model, jax.value_and_grad)

    def spec_of(array: jax.ShapeDtypeStruct) -> jax.P:
        if array.ndim < 2 or max(array.shape) % DEVICES:
            return jax.P()
        return jax.P(*[None] * int(np.argmax(array.shape)), "fsdp")

    specs = jax.tree.map(spec_of, jax.eval_shape(create))
    state = jax.jit(create, out_shardings=specs)()
    step = jax.jit(step, out_shardings=(specs, None), donate_argnums=0)
    _, loss = jax.block_until_ready(step(state, jax.device_put(model.batch, jax.P("fsdp"))))
    return {"seconds": time.process_time(), "loss": float(loss)}


def start_with_reigen(model: Model, folder: str, steps: int) -> dict[str, float]:
    """Takes the last of so many `steps` in a run."""
    import research
    from research.parallel.compiling import phases

    by_phase = {}
    phases.LONG = 0.0
    phases.log = lambda _: by_phase.update(phases._CLOCK.seconds)
    create, step = training(model, research.value_and_grad)
    step = research.jit(step, donate_argnums=0)
    with research.open_run(folder, steps=steps) as run:
        state = run.restore_or(lambda: step.init(create, model.batch))
        for _ in run:
            state, loss = jax.block_until_ready(step(state, model.batch))
            seconds = time.process_time()
            run.record(state, loss=loss)
    return {"seconds": seconds, "loss": float(loss), "wall seconds by phase": by_phase}


def in_new_process(*words: object, **environment: str) -> dict[str, float]:
    """Returns what a start with these arguments has measured."""
    inherited = {name: text for name, text in os.environ.items() if "COMPILATION_CACHE" not in name}
    command = [sys.executable, __file__, "--start", *map(str, words)]
    done = subprocess.run(command, env=inherited | environment, stdout=subprocess.PIPE, check=True)
    return json.loads(done.stdout.splitlines()[-1])


def compare(name: str) -> dict[str, object]:
    """Returns the starts of one model."""
    with tempfile.TemporaryDirectory() as folder:
        starts = {"plain JAX": in_new_process(name, "plain")}
        for steps, side in enumerate(["Reigen", "restart"], start=1):
            words = name, "reigen", f"{folder}/run", steps
            starts[side] = in_new_process(*words, RESEARCH_CACHE=f"{folder}/ours")
        if MODELS[name].can_scan:
            cache = {"JAX_COMPILATION_CACHE_DIR": f"{folder}/theirs"}
            cache["JAX_PERSISTENT_CACHE_MIN_COMPILE_TIME_SECS"] = "0"
            for side in ("expert", "expert again"):
                starts[side] = in_new_process(name, "scan", **cache)
    if not np.isclose(starts["Reigen"]["loss"], starts["plain JAX"]["loss"], rtol=1e-4):
        raise RuntimeError(f"the two sides train different models: {starts}")
    plain = starts["plain JAX"]["seconds"]
    return {side: start | {"ratio": start["seconds"] / plain} for side, start in starts.items()}


def start(name: str, side: str, *run: str) -> None:
    """Is the whole work of a new process."""
    jax.config.update("jax_num_cpu_devices", DEVICES)
    model = MODELS[name].build(scans=side == "scan")
    if side == "reigen":
        print(json.dumps(start_with_reigen(model, run[0], int(run[1]))))
    else:
        print(json.dumps(start_by_hand(model)))


def main() -> None:
    """Prints a table and writes the result."""
    parser = results.parser(__doc__)
    parser.add_argument("--models", nargs="+", choices=MODELS, help="only these")
    parser.add_argument("--start", nargs="+", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.start:
        start(*options.start)
        return
    names = options.models or (["nnx-2"] if options.quick else [*MODELS][1:])
    provenance = results.provenance()
    compared = {name: compare(name) for name in names}
    sides = "Reigen", "restart", "expert", "expert again"
    rows = [
        [name, f"{starts['plain JAX']['seconds']:.1f} s"]
        + [f"{starts[side]['ratio']:.2f}" if side in starts else "-" for side in sides]
        for name, starts in compared.items()
    ]
    results.table(["CPU time", "plain JAX", *sides], rows)
    if options.output or not options.models:  # a part must not replace the published whole
        result = {"benchmark": "first_step", "provenance": provenance, "models": compared}
        results.write("first_step", result, options)


if __name__ == "__main__":
    main()
