"""Compares the step of our transformer with that of its copy in a user's folder.

    python scripts/benchmarks/copied_decoder.py [--only fsdp stage] [--quick]

The copy has the files of `research/models/decoder/`, which import each other. Both sides train a
Llama of 8 layers, compiled for 8 H100s that need not exist. It needs the extra `gpu-compiler`.
"""

import importlib
import os
import sys
import tempfile
from dataclasses import replace
from pathlib import Path

from beside_plain_jax import FASTER_COMPILATION, Figures, figures_of
from harness import results

import research
from research import Experiment, TransformerConfig
from research.models import decoder

GOAL = 1.02
"""The largest ratio of any figure to the original's that we aim for."""
LLAMA = TransformerConfig(
    layers=8,
    width=2048,
    heads=16,
    key_value_heads=8,
    hidden=8192,
    positions="rotary",
    normalization="rms",
    activation="swiglu",
    tied_head=False,
    vocabulary_size=128_256,
    dtype="bfloat16",
    remat="dots",
    context_parallelism="auto",
)


def training(batch: int, tokens: int, **axes: int) -> Experiment:
    """Returns an experiment on a mesh with these `axes`. Its corpus is never read."""
    data = research.TokensConfig(sources=("corpus",), context=tokens, batch=batch)
    return Experiment(model=LLAMA, data=data, mesh=research.MeshConfig(**axes))


WORKLOADS = {
    "fsdp": training(16, 4096, fsdp=8),
    "fsdp, ZeRO 1": training(16, 4096, fsdp=8).replace({"sharding.zero": 1}),
    "context": training(1, 65_536, context=8),
    "stage": training(32, 4096, stage=4, data=2).replace({"optimizer.microbatches": 8}),
}


def copied_config(folder: Path) -> type:
    """Copies the decoder into the package `my_decoder` in `folder`, and returns its config."""
    package = folder / "my_decoder"
    package.mkdir()
    for file in Path(decoder.__file__).parent.glob("*.py"):
        source = file.read_text(encoding="utf-8").replace(decoder.__name__, package.name)
        (package / file.name).write_text(source, encoding="utf-8")
    sys.path.insert(0, str(folder))
    return importlib.import_module("my_decoder.transformer").TransformerConfig


def figures(experiment: Experiment) -> Figures:
    """Returns what a device holds, computes and sends in a step."""
    inspection = research.inspect(experiment, topology="h100:8")
    return figures_of(inspection, experiment.data.batch, experiment.data.context, prints=False)


def compare(experiment: Experiment, config: type) -> dict[str, Figures]:
    """Returns the figures of both sides, and those of the copy divided by the original's."""
    original = figures(experiment)
    copy = figures(replace(experiment, model=config(**vars(experiment.model))))
    ratios = {name: copy[name] / original[name] for name in original}
    return {"original": original, "copy": copy, "ratio": ratios}


def main() -> None:
    """Compiles, prints a table for each workload and writes the result."""
    parser = results.parser(__doc__)
    parser.add_argument("--only", nargs="+", choices=WORKLOADS, help="workloads (all)")
    options = parser.parse_args()
    os.environ["XLA_FLAGS"] = os.environ.get("XLA_FLAGS", "") + FASTER_COMPILATION
    names = options.only or (["fsdp"] if options.quick else WORKLOADS)
    workloads = {}
    with tempfile.TemporaryDirectory() as folder:
        config = copied_config(Path(folder))
        for name in names:
            sides = workloads[name] = compare(WORKLOADS[name], config)
            rows = [[side, *(f"{x:.3f}" for x in row.values())] for side, row in sides.items()]
            results.table([name, *sides["ratio"]], rows)
    largest = max(max(sides["ratio"].values()) for sides in workloads.values())
    print(results.goal("the largest ratio", largest, GOAL, " ×"))
    result = {"benchmark": "copied_decoder", "provenance": results.provenance()}
    results.write("copied_decoder", result | {"workloads": workloads}, options)


if __name__ == "__main__":
    main()
