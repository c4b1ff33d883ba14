"""Compares the speed of GPT-2 124M on one GPU with PyTorch: tokens/s and model FLOPs utilization.

    python scripts/benchmarks/gpt2_gpu.py [--batch 16] [--unroll 1 12] [--quick]

Our side is the compiled step of configs/gpt2_124m.py: bfloat16, sequences of 1,024 tokens, and
cuDNN's flash attention. PyTorch's side is the same model with `torch.compile`, bfloat16 autocast,
flash attention and fused AdamW. Both train on the bytes of the Python standard library, with an
embedding table of 50,304 rows. This has the cost of byte pairs, but needs no tokenizer. Both start
from the same weights, and must have the same losses within the precision of bfloat16. Then they
take turns on the same GPU.

Utilization is the model's FLOPs per second, divided by the dense bfloat16 peak of the device:

    FLOPs per token = 6 · N + 12 · layers · width · context      (Chowdhery et al. 2022, appendix B)

N is the number of parameters without the learned positions. The formula counts causal attention as
full attention. Peaks: H100 and H200 SXM 989 TFLOP/s, H100 PCIe 756, A100 312; use --peak for other
devices. The benchmark takes a few minutes, mostly for compilation.

To test the script without a GPU, use a small model:

    python scripts/benchmarks/gpt2_gpu.py --allow-cpu --quick --layers 2 --width 64 --heads 2 \\
        --context 64 --vocabulary-size 512 --batch 2
"""

import argparse
import tempfile
from dataclasses import replace
from pathlib import Path
from typing import Any

from harness import REPOSITORY, contestants, results, workers

from research.experiment import Experiment
from research.hosts.system.hardware import peak_flops

PYTORCH = "PyTorch compiled"


def main() -> None:
    """Measures, prints a table and writes the result."""
    options = parse()
    base = resize(Experiment.load(REPOSITORY / "configs/gpt2_124m.py"), options)
    sides = {
        f"reigen, unroll {unroll}": replace(base, model=replace(base.model, unroll=unroll))
        for unroll in options.unroll or [base.model.unroll]
    }
    before = results.provenance()
    # JAX allocates its memory at the start. PyTorch gets half, and our sides share the other half.
    share = 0.9 * (0.5 if options.pytorch else 1.0) / len(sides)
    environment = {"XLA_CLIENT_MEM_FRACTION": f"{share:.2f}"}
    if options.allow_cpu:
        environment["JAX_PLATFORMS"] = "cpu"

    running: dict[str, workers.Worker] = {}
    cpus = workers.available_cpus() if options.allow_cpu else []
    try:
        for name, experiment in sides.items():
            running[name] = contestants.reigen(name, experiment, cpus, environment)
        ours = next(iter(sides))
        device = running[ours].call("device")
        if device["backend"] != "gpu" and not options.allow_cpu:
            print(
                "JAX finds no GPU, so nothing was measured (`make setup EXTRA=cuda13` installs JAX "
                "for GPUs)"
            )
            return
        if options.pytorch:
            contestants.require_torch("--no-pytorch")
        with tempfile.TemporaryDirectory() as folder:
            parity = start(running, base, options, device, Path(folder, "weights.npz"))
        parameters = running[ours].call("parameters")
        timings = measure(running, options)
    finally:
        for worker in running.values():
            worker.close()

    tokens = base.data.batch * base.data.context
    flops = 6 * parameters + 12 * base.model.layers * base.model.width * base.data.context
    peak = options.peak * 1e12 if options.peak else peak_flops(device["kind"])
    summaries = {name: results.summary(timing) for name, timing in timings.items()}
    rows = []
    for name, side in summaries.items():
        rate = tokens / side["seconds"]["median"]
        side["tokens_per_second"] = rate
        side["model_flops_utilization"] = flops * rate / peak if peak else None
        side["parity"] = parity.get(name)
        if name != PYTORCH and PYTORCH in timings:
            side["speed_against_pytorch"] = results.paired_ratio(
                timings[PYTORCH].wall, timings[name].wall
            )
        speed = side.get("speed_against_pytorch")
        seconds = [side["seconds"][part] for part in ("median", "quarter", "three_quarters")]
        rows.append(
            [
                name,
                *(f"{1e3 * value:.1f}" for value in seconds),
                f"{rate:,.0f}",
                f"{100 * flops * rate / peak:.1f} %" if peak else "?",
                f"{speed['median']:.3f}" if speed else "",
            ]
        )
    header = ["ms per step", "median", "25 %", "75 %", "tokens/s", "utilization", "speedup"]
    results.table(header, rows)
    dense = f"{peak / 1e12:.0f} TFLOP/s" if peak else "unknown (give --peak)"
    print(f"{device['kind']}; {flops / 1e9:.3f} GFLOPs per token; dense bfloat16 peak {dense}")
    result = {
        "benchmark": "gpt2_gpu",
        "provenance": {**before, "device": device},
        "experiment": base.to_json(),
        "tokens_per_step": tokens,
        "parameters_without_positions": parameters,
        "flops_per_token": flops,
        "flops_formula": "6 N + 12 layers width context (PaLM, appendix B)",
        "peak_flops_per_second": peak,
        "rounds": options.rounds,
        "steps_per_block": options.steps,
        "sides": summaries,
    }
    results.write("gpt2_gpu", result, options)


def parse() -> argparse.Namespace:
    """Returns the options of the command line."""
    parser = results.parser(__doc__)
    parser.add_argument("--batch", type=int, default=16, help="sequences per step (16)")
    parser.add_argument(
        "--unroll", type=int, nargs="+", help="layers per scan iteration; measures each value"
    )
    parser.add_argument("--rounds", type=int, default=10, help="blocks of each side (10)")
    parser.add_argument("--steps", type=int, default=20, help="steps per block (20)")
    parser.add_argument("--peak", type=float, help="dense bfloat16 peak of the device (TFLOP/s)")
    parser.add_argument(
        "--pytorch", action=argparse.BooleanOptionalAction, default=True, help="measure PyTorch too"
    )
    small = parser.add_argument_group("small models, to test the script without a GPU")
    small.add_argument("--allow-cpu", action="store_true", help="measure on the CPU")
    for name in ("layers", "width", "heads", "context", "vocabulary-size"):
        small.add_argument(f"--{name}", type=int, help="replaces the value of GPT-2")
    options = parser.parse_args()
    if options.quick:
        options.rounds, options.steps = 2, 3
    return options


def resize(experiment: Experiment, options: argparse.Namespace) -> Experiment:
    """Returns GPT-2's config with the sizes in `options`, for bytes on one device.

    It does not accumulate gradients.
    """
    sizes = {
        name: getattr(options, name)
        for name in ("layers", "width", "heads", "vocabulary_size")
        if getattr(options, name) is not None
    }
    return replace(
        experiment,
        model=replace(experiment.model, **sizes),
        data=replace(
            experiment.data,
            tokenizer="byte",
            batch=options.batch,
            context=options.context or experiment.data.context,
        ),
        optimizer=replace(experiment.optimizer, microbatches=1),
    )


def start(
    running: dict[str, workers.Worker],
    base: Experiment,
    options: argparse.Namespace,
    device: dict[str, Any],
    weights: Path,
) -> dict[str, dict[str, float]]:
    """Compiles all sides with the same weights. Returns how much their losses differ from ours."""
    steps = contestants.UPDATES + 1
    losses = {
        name: worker.call("parity", path=str(weights), steps=steps)
        for name, worker in running.items()
    }
    first = next(iter(losses))
    if options.pytorch:
        worker = contestants.pytorch(
            PYTORCH,
            base,
            base.model.vocabulary_size,
            workers.available_cpus() if options.allow_cpu else [],
            device="cuda" if device["backend"] == "gpu" else "cpu",
            compiled=True,
            fused=True,
            keep_memory=True,
        )
        running[PYTORCH] = worker
        worker.call("load", path=str(weights))
        losses[PYTORCH] = worker.call("parity")
    # bfloat16 has 8 bits of precision. The mean over thousands of tokens is more precise.
    parity = {}
    for name, losses_of_side in losses.items():
        if name != first:
            parity[name] = contestants.check_parity(losses[first], losses_of_side, name, 1e-2, 3e-2)
            print(f"{name}: losses agree with {first} to {max(parity[name].values()):.1e}")
    return parity


def measure(
    running: dict[str, workers.Worker], options: argparse.Namespace
) -> dict[str, workers.Timings]:
    """Measures blocks of all sides in turns. The host waits for the device only after a block."""

    def block(worker: workers.Worker) -> Any:
        return lambda: worker.call("run", steps=options.steps, synchronize=False)

    for worker in running.values():
        worker.call("run", steps=3, synchronize=False)
    return workers.interleave(
        {name: block(worker) for name, worker in running.items()}, options.rounds
    )


if __name__ == "__main__":
    main()
