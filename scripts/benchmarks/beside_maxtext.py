"""Compares our transformer with MaxText's: Llama 3 8B compiled for 8 H100s, and a step on CPUs.

    python scripts/benchmarks/beside_maxtext.py --peers-python PYTHON [--cases cpu] [--quick]

`fsdp` and `tensor` compile a step of 8 sequences of 8,192 tokens, and need no GPU. Both systems
scan their layers with full remat, compute in bfloat16 with cuDNN's attention, and get our options
of XLA. MaxText runs without TransformerEngine and its tuned flags. It is compiled a second time
with its loss in chunks, as ours is by default.

`cpu` trains a Llama with 4 unrolled layers of width 256 on 8 × 128 tokens, in float32 without
remat. Both systems have the same weights and batches. Their first losses must agree to 1e-4, and
those after three updates to 1e-2: MaxText stores the weights of queries on another scale, which
changes Adam's update.
"""

import argparse
import tempfile
from contextlib import ExitStack
from dataclasses import replace
from functools import partial
from typing import Any

from harness import REPOSITORY, contestants, results, workers

from research import AdamW, Experiment, MeshConfig, TextConfig
from research.runs.planning.inspect import inspect_experiment

MESHES = {"fsdp": {"fsdp": 8}, "tensor": {"fsdp": 4, "tensor": 2}}
FORMS = {"MaxText": {}, "MaxText, loss in chunks": {"num_vocab_tiling": 2}}
DEVICES, STEPS, LEARNING_RATE = 8, 3, 1e-4
SMALL = {
    ("layers", "base_num_decoder_layers"): 4,
    ("width", "base_emb_dim"): 256,
    ("heads", "base_num_query_heads"): 4,
    ("key_value_heads", "base_num_kv_heads"): 2,
    ("head_dim", "head_dim"): 64,
    ("hidden", "base_mlp_dim"): 896,
    ("vocabulary_size", "vocab_size"): 2048,
    ("dtype", "dtype"): "float32",
    ("remat", "remat_policy"): "none",
}
"""Settings of the model for CPUs, by our name and MaxText's."""


def compare_programs(
    llama: Experiment, mesh: dict[str, int], peer: workers.Worker | None
) -> dict[str, Any]:
    """Returns the cost of each system's step for one device, and prints it."""
    experiment = replace(
        llama,
        model=replace(llama.model, remat="full", unroll=1),
        data=replace(llama.data, batch=DEVICES),
        mesh=MeshConfig(data=1, **mesh),
    )
    settings = {
        "hardware": "gpu",
        "compile_topology": "a3",
        "compile_topology_num_slices": 1,
        "attention": "cudnn_flash_jax",
        "remat_policy": "full",
        "max_target_length": llama.data.context,
        "per_device_batch_size": 1,
        **{f"ici_{axis}_parallelism": size for axis, size in mesh.items()},
    }
    sides = {name: peer.call("cost", settings=settings | FORMS[name]) for name in FORMS if peer}
    ours = inspect_experiment(experiment, f"h100:{DEVICES}")
    sides["reigen"] = {
        "memory GB": ours.memory.total / 1e9,
        "TFLOPs": ours.flops * llama.data.context / 1e12,
        "sent GB": sum(each.wire for each in ours.traffic) / 1e9,
        "read and written GB": ours.time.bytes / 1e9,
        "estimated seconds": ours.time.total,
    }
    rows = [[name, *(f"{value:.2f}" for value in side.values())] for name, side in sides.items()]
    results.table([" × ".join(mesh), *sides["reigen"]], rows)
    return sides


def compare_steps(
    llama: Experiment, options: argparse.Namespace, peer: workers.Worker | None
) -> dict[str, Any]:
    """Returns the times of each system's step on CPUs, and prints them."""
    small = {name: value for (name, _), value in SMALL.items()}
    experiment = Experiment(
        model=replace(llama.model, **small, unroll=small["layers"]),
        data=TextConfig(source="tiny_shakespeare", tokenizer="character", context=128, batch=8),
        optimizer=AdamW(
            learning_rate=LEARNING_RATE, schedule="constant", weight_decay=0.1, beta2=0.95, clip=1.0
        ),
    )
    settings = {name: value for (_, name), value in SMALL.items()} | {
        "hardware": "cpu",
        "attention": "dot_product",
        "scan_layers": False,
        "max_target_length": experiment.data.context,
        "per_device_batch_size": experiment.data.batch,
        "learning_rate": LEARNING_RATE,
        "warmup_steps_fraction": 0.0,
    }
    cpus = workers.choose_cpus(options.threads)
    ours = contestants.reigen("reigen", experiment, cpus, {"JAX_PLATFORMS": "cpu"})
    with ours, tempfile.TemporaryDirectory() as folder:
        path = f"{folder}/weights.npz"
        losses = {"reigen": ours.call("parity", path=path, steps=contestants.UPDATES + 1)}
        turns = {"reigen": partial(ours.call, "run", steps=STEPS)}
        if peer:
            losses["MaxText"] = peer.call("parity", settings=settings, path=path)
            contestants.check_parity(*losses.values(), "MaxText", 1e-4, 1e-2)
            turns["MaxText"] = partial(peer.call, "run", steps=STEPS)
        timings = workers.interleave(turns, options.rounds)
    sides, rows = {}, []
    for name, timing in timings.items():
        speed = results.paired_ratio(timing.wall, timings["reigen"].wall)
        side = results.summary(timing) | {"speed_of_ours": speed, "losses": losses[name]}
        sides[name] = side
        rows.append([name, f"{1e3 * side['seconds']['median']:.0f}", f"{speed['median']:.2f}"])
    results.table(["cpu", "ms per step", "our speed"], rows)
    return sides


def main() -> None:
    """Measures each case, prints its table and writes its result."""
    parser, cases = results.parser(__doc__), ["cpu", *MESHES]
    parser.add_argument("--peers-python", help="Python interpreter with maxtext_peers.txt")
    parser.add_argument("--cases", nargs="+", choices=cases, default=cases)
    parser.add_argument("--threads", type=int, default=2, help="threads of each side (2)")
    parser.add_argument("--rounds", type=int, default=9, help="turns of each side (9)")
    options = parser.parse_args()
    if options.quick:
        options.cases, options.rounds = options.cases[:1], 1
    if options.output and len(options.cases) > 1:
        parser.error("--output holds one case: choose it with --cases")
    if not options.peers_python:
        print("MaxText is left out: install maxtext_peers.txt, and pass --peers-python")
        if not options.quick:  # the result files keep their comparison
            return
    before, peer = results.provenance(threads=options.threads), None
    llama = Experiment.load(REPOSITORY / "configs/llama3_8b.py")
    with ExitStack() as running:
        if python := options.peers_python:
            cpus = workers.choose_cpus(options.threads)
            worker = workers.Worker("MaxText", "harness.maxtext_worker", cpus=cpus, python=python)
            peer = running.enter_context(worker)
            before["peer_versions"] = peer.call("versions")
        for case in options.cases:
            if case == "cpu":
                sides = compare_steps(llama, options, peer)
            else:
                sides = compare_programs(llama, MESHES[case], peer)
            result = {"benchmark": "beside_maxtext", "provenance": results.with_final_load(before)}
            results.write(f"beside_maxtext_{case}", result | {"sides": sides}, options)


if __name__ == "__main__":
    main()
