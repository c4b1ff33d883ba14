"""Measures what exact noise costs: a step of configs/digits_private.py, with and without it.

    python scripts/benchmarks/exact_noise.py [--threads 2] [--rounds 20]

Three programs take turns: the default, which clips without the gradient of each example; the same
with `--algorithm.norm-method per_example`; and `--algorithm.exact-noise True`, which needs these
gradients, and also draws its noise on the host. A step includes its batch and its noise.
"""

import os
import time
from dataclasses import replace
from typing import Any

from harness import REPOSITORY, results, workers

VARIANTS: dict[str, dict[str, Any]] = {
    "fast": {},
    "fast, per_example": {"norm_method": "per_example"},
    "exact noise": {"exact_noise": True},
}


def main() -> None:
    """Measures, prints a table and writes the result."""
    parser = results.parser(__doc__)
    parser.add_argument("--threads", type=int, default=2, help="number of CPUs (2; 0 for a GPU)")
    parser.add_argument("--rounds", type=int, default=20, help="blocks of each variant (20)")
    parser.add_argument("--steps", type=int, default=5, help="steps per block (5)")
    options = parser.parse_args()
    if options.quick:
        options.rounds, options.steps = 2, 1
    before = results.provenance(threads=options.threads)
    if options.threads:  # before the import of JAX, which starts its threads
        workers.confine(workers.choose_cpus(options.threads))
    os.environ.setdefault("JAX_PLATFORMS", "cpu" if options.threads else "")

    import jax

    from research.experiment import Experiment, MeshConfig
    from research.runs.preparation.prepare import prepare

    base = Experiment.load(REPOSITORY / "configs/digits_private.py")
    mesh = MeshConfig().build(jax.devices()[:1])

    def block_of(settings: dict[str, Any]) -> Any:
        training = prepare(
            replace(base, algorithm=replace(base.algorithm, **settings)), mesh
        ).training
        step, feed, state = training.compile(), training.feed(0), training.programs.init()

        def block() -> tuple[list[float], list[float]]:
            nonlocal state
            wall, cpu = time.perf_counter(), time.process_time()
            for _ in range(options.steps):
                state, _ = jax.block_until_ready(step(state, next(feed)))
            steps = options.steps
            return [(time.perf_counter() - wall) / steps], [(time.process_time() - cpu) / steps]

        return block

    with jax.set_mesh(mesh):
        blocks = {name: block_of(settings) for name, settings in VARIANTS.items()}
        for block in blocks.values():
            block()
        timings = workers.interleave(blocks, options.rounds)

    rows, sides = [], {}
    for name, timing in timings.items():
        side = results.summary(timing)
        side["ratio"] = {
            "wall": results.paired_ratio(timing.wall, timings["fast"].wall),
            "cpu": results.paired_ratio(timing.cpu, timings["fast"].cpu),
        }
        wall, ratio = side["seconds"], side["ratio"]
        cells = [f"{1e3 * wall[part]:.1f}" for part in ("median", "quarter", "three_quarters")]
        rows.append([name, *cells, *(f"{ratio[time]['median']:.2f}" for time in ("wall", "cpu"))])
        sides[name] = side
    results.table(["ms", "median", "25 %", "75 %", "ratio", "ratio of CPU time"], rows)
    result = {
        "benchmark": "exact_noise",
        "provenance": results.with_final_load(before),
        "device": jax.devices()[0].device_kind,
        "rounds": options.rounds,
        "sides": sides,
    }
    where = f"{options.threads}_threads" if options.threads else "accelerator"
    results.write(f"exact_noise_{where}", result, options)


if __name__ == "__main__":
    main()
