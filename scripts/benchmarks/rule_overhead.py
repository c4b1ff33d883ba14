"""Measures the computation of compressed exchanges, relative to a step: int8 and PowerSGD.

    python scripts/benchmarks/rule_overhead.py [--threads 2] [--batch 1] [--context 512] [--quick]

The step is the compiled step of configs/gpt2_124m.py for `--batch` sequences of `--context` tokens,
on a CPU in float32. The exchange compresses and averages gradients of the same shapes from two
replicas. Both replicas are on one device. So nothing is sent, and only computation is measured. The
time is divided by two, because the device computes both replicas.

The time of an exchange does not depend on the number of tokens, but the time of a step grows with
it. The last column is the number of tokens per replica at which an exchange takes 1 % of a step.
The benchmark needs 9 GB, and at least two minutes on 2 cores.
"""

import argparse
import os
import time
from collections.abc import Callable
from dataclasses import replace
from typing import Any

from harness import REPOSITORY, results, workers

STEP = "plain step"
SHARE = 0.01
REPLICAS = 2


def main() -> None:
    """Measures, prints a table and writes the result."""
    options = parse()
    before = results.provenance(threads=options.threads)
    # This must happen before the import of JAX, which starts its threads.
    if options.threads:
        workers.confine(workers.choose_cpus(options.threads))
    os.environ.setdefault("JAX_PLATFORMS", "cpu" if options.threads else "")

    import jax

    from research.communication import Int8, PowerSGD, Replicas

    setup = prepare_gpt2(options)
    tokens = setup.training.units_per_step
    replicas = Replicas(devices=1, per_device=REPLICAS)
    exchanges = {
        "int8, two shots": Int8().collective(replicas),
        "PowerSGD, rank 4": PowerSGD(rank=4).collective(replicas),
    }
    with jax.set_mesh(setup.mesh):
        blocks = {STEP: step_block(setup)}
        shapes = setup.training.engine.abstract_state.parameters
        gradients = random_gradients(shapes)
        for name, exchange in exchanges.items():
            blocks[name] = exchange_block(exchange, replicas, gradients, options.steps)
        for block in blocks.values():
            block()
        timings = workers.interleave(blocks, options.rounds)

    rows, sides = [], {}
    for name, timing in timings.items():
        side = results.summary(timing)
        wall = side["seconds"]
        cells = [f"{1e3 * wall[part]:.1f}" for part in ("median", "quarter", "three_quarters")]
        if name != STEP:
            side["ratio_to_step"] = {
                "wall": results.paired_ratio(timing.wall, timings[STEP].wall),
                "cpu": results.paired_ratio(timing.cpu, timings[STEP].cpu),
            }
            ratio, cpu_ratio = (side["ratio_to_step"][time]["median"] for time in ("wall", "cpu"))
            side["tokens_for_one_percent"] = tokens * ratio / SHARE
            cells += [f"{100 * ratio:.1f} %", f"{100 * cpu_ratio:.1f} %"]
            cells.append(f"{side['tokens_for_one_percent']:,.0f}")
        sides[name] = side
        rows.append([name, *cells, *[""] * (6 - len(cells))])
    print(f"one replica, {tokens:,} tokens per step, {jax.devices()[0].device_kind}")
    header = ["ms", "median", "25 %", "75 %", "of a step", "CPU", "tokens for 1 %"]
    results.table(header, rows)
    result = {
        "benchmark": "rule_overhead",
        "provenance": results.with_final_load(before),
        "device": jax.devices()[0].device_kind,
        "experiment": setup.experiment.to_json(),
        "parameters": sum(leaf.size for leaf in jax.tree.leaves(shapes)),
        "tokens_a_replica": tokens,
        "replicas": REPLICAS,
        "rounds": options.rounds,
        "sides": sides,
    }
    where = f"{options.threads}_threads" if options.threads else "accelerator"
    results.write(f"rule_overhead_{where}", result, options)


def parse() -> argparse.Namespace:
    """Returns the options of the command line."""
    parser = results.parser(__doc__)
    parser.add_argument("--threads", type=int, default=2, help="number of CPUs (2; 0 for a GPU)")
    parser.add_argument("--batch", type=int, default=1, help="sequences per replica (1)")
    parser.add_argument("--context", type=int, default=512, help="tokens per sequence (512)")
    parser.add_argument("--layers", type=int, default=12, help="layers of the model (12)")
    parser.add_argument("--rounds", type=int, default=5, help="blocks of each kind (5)")
    parser.add_argument("--steps", type=int, default=2, help="exchanges per block (2)")
    options = parser.parse_args()
    if options.quick:
        options.rounds, options.steps, options.layers, options.context = 2, 1, 1, 32
    return options


def prepare_gpt2(options: argparse.Namespace) -> Any:
    """Returns the setup of GPT-2 124M on one device, without gradient accumulation.

    The data are bytes, but the embedding table has its full size.
    """
    import jax

    from research.experiment import Experiment, MeshConfig
    from research.runs.preparation.prepare import prepare

    base = Experiment.load(REPOSITORY / "configs/gpt2_124m.py")
    dtype = "float32" if jax.default_backend() == "cpu" else base.model.dtype
    data = replace(base.data, tokenizer="byte", batch=options.batch, context=options.context)
    experiment = replace(
        base,
        model=replace(base.model, layers=options.layers, dtype=dtype),
        data=data,
        optimizer=replace(base.optimizer, microbatches=1),
    )
    return prepare(experiment, MeshConfig().build(jax.devices()[:1]))


Block = Callable[[], tuple[list[float], list[float]]]


def step_block(setup: Any) -> Block:
    """Returns a function that measures one step, on a batch that stays on the device."""
    import jax

    step, batch = setup.training.compile(), next(setup.training.feed(0))
    state = setup.training.programs.init()

    def train_step() -> None:
        nonlocal state
        state, _ = jax.block_until_ready(step(state, batch))

    return lambda: timed(train_step, 1)


def random_gradients(shapes: Any) -> Any:
    """Returns normally distributed gradients, [replicas, ...] for each array."""
    import jax

    leaves, structure = jax.tree.flatten(shapes)
    draw = jax.jit(lambda key, shape: 1e-3 * jax.random.normal(key, shape), static_argnames="shape")
    keys = jax.random.split(jax.random.key(0), len(leaves))
    arrays = [draw(key, (REPLICAS, *leaf.shape)) for key, leaf in zip(keys, leaves, strict=True)]
    return jax.tree.unflatten(structure, arrays)


def exchange_block(exchange: Any, replicas: Any, gradients: Any, count: int) -> Block:
    """Returns a function that measures `count` exchanges between the replicas on the device.

    The seconds are per replica.
    """
    import jax
    import jax.numpy as jnp

    from research.communication import StepContext
    from research.communication.collective import LOCAL_REPLICA

    def apply_to_replica(
        number: jax.Array, gradient: Any, state: Any, step: jax.Array
    ) -> tuple[Any, Any]:
        key = jax.random.fold_in(jax.random.key(1), step)
        return exchange.apply(gradient, state, StepContext(replicas, step, number, key))

    apply = jax.jit(
        jax.vmap(apply_to_replica, in_axes=(0, 0, 0, None), axis_name=LOCAL_REPLICA),
        donate_argnums=2,
    )
    state = jax.jit(jax.vmap(exchange.init))(gradients)
    step = 0
    numbers = jnp.arange(REPLICAS)

    def apply_exchange() -> None:
        nonlocal state, step
        _, state = jax.block_until_ready(apply(numbers, gradients, state, jnp.int32(step)))
        step += 1

    return lambda: timed(apply_exchange, count, REPLICAS)


def timed(call: Callable[[], None], count: int, parts: int = 1) -> tuple[list[float], list[float]]:
    """Returns wall and CPU seconds of each of `count` calls, divided by `parts`."""
    wall, cpu = [], []
    for _ in range(count):
        began, began_cpu = time.perf_counter(), time.process_time()
        call()
        wall.append((time.perf_counter() - began) / parts)
        cpu.append((time.process_time() - began_cpu) / parts)
    return wall, cpu


if __name__ == "__main__":
    main()
