"""Runs four public models on `context` × `fsdp`: their gradients, and their cost for absent H100s.

    python scripts/benchmarks/public_on_context.py [--models tunix/qwen3p5] [--quick]

A tiny model is compared with plain JAX on virtual CPU devices. A large one is compiled on `fsdp` 2
× `context` 4, and with the same batch on `fsdp` 8, where no example is split. It needs the extra
gpu-compiler, and installs the collections into build/public_models/. All weights are random.
"""

import json
import os
from collections.abc import Callable
from dataclasses import replace
from typing import NamedTuple

import jax
import numpy as np
from beside_plain_jax import FASTER_COMPILATION, TIME, figures_of
from harness import results
from harness.architectures import problem as of_architectures
from harness.public import installation
from harness.public import problem as of_transformers
from harness.public.measures import compiling_fast, printed_warnings, random_parameters

import research
from research import Tree

MODELS = ["tunix/qwen3p5", "tunix/qwen2", "tunix/gemma3", "pdequinox/unet"]
ROWS = 8
TINY = replace(of_transformers.TINY, layers=2, decoder_tokens=256)  # a chunk for each device
LARGE = replace(of_transformers.REALISTIC, width=2048, decoder_tokens=16_384)
SIDE = 1024
"""Points along the side of the U-Net's large input."""
ON_CONTEXT = {"fsdp": 2, "context": 4}
MESHES = {"context": ON_CONTEXT, "fsdp": {"fsdp": 8}}


class Example(NamedTuple):
    """A loss, the shapes of its parameters, and a batch or its shapes."""

    loss: Callable[[Tree, Tree], jax.Array]
    parameters: Tree
    batch: Tree


def example_of(model: str, is_tiny: bool) -> Example:
    """Returns the loss of a model."""
    if model.startswith("tunix"):
        decoder = of_transformers.problem_of(model, TINY if is_tiny else LARGE)
        return Example(decoder.loss, jax.eval_shape(decoder.init), decoder.batch)
    emulator = of_architectures.problem_of(model, is_tiny)
    random = np.random.default_rng(0)
    batch = {}
    for name, array in emulator.inputs.items():
        fields = array.shape[0]
        if is_tiny:
            batch[name] = array._replace(shape=(fields, 32, 32)).draw(ROWS, random)
        else:
            batch[name] = array._replace(shape=(fields, SIDE, SIDE)).shape_for(ROWS)
    return Example(emulator.loss, emulator.parameters, batch)


def difference(model: str) -> float:
    """Returns the largest error of the loss or of an array's gradient, relative to its norm."""
    loss, shapes, batch = example_of(model, is_tiny=True)
    parameters = random_parameters(shapes)
    with compiling_fast():
        sharded = research.shard(loss, parameters, batch, mesh=ON_CONTEXT, shard_over_context=True)
        ours = sharded.jit(sharded.value_and_grad)(sharded.place(parameters), batch)
        plain = jax.jit(jax.value_and_grad(loss))(parameters, batch)
    ours, plain = map(jax.tree.leaves, jax.device_get((ours, plain)))
    norms = np.array([*map(np.linalg.norm, plain)])
    errors = np.array([np.linalg.norm(a - b) for a, b in zip(ours, plain, strict=True)])
    # The gradient of a bias before a norm is zero but for rounding.
    return float(np.max(errors / (norms + 1e-3 * np.linalg.norm(norms[1:]))))


def cost(model: str, mesh: dict[str, int]) -> dict[str, Tree]:
    """Returns what a device holds, computes and sends for the loss and its gradients."""
    loss, *shapes = example_of(model, is_tiny=False)
    with printed_warnings() as warnings:
        sharded = research.shard(
            loss,
            *shapes,
            mesh=mesh,
            shard_over_context=True,
            dtype="bfloat16",
            remat=True,
        )
        step = sharded.jit(sharded.value_and_grad)
        inspection = research.inspect(step, *shapes, topology="h100:8")
    print(*warnings, sep="\n")
    return figures_of(inspection, ROWS, tokens=1, prints=True)


def main() -> None:
    """Measures, prints a line for each model and writes the result."""
    parser = results.parser(__doc__)
    parser.add_argument("--models", nargs="+", choices=MODELS, help="measure only these again")
    options = parser.parse_args()
    os.environ["XLA_FLAGS"] = os.environ.get("XLA_FLAGS", "") + FASTER_COMPILATION
    models = options.models or (MODELS[-1:] if options.quick else MODELS)
    for model in models:
        installation.activate(model.partition("/")[0])
    research.create_virtual_devices(8)
    provenance = results.provenance()

    path = options.output or results.RESULTS / "public_on_context.json"
    measured = json.loads(path.read_text())["models"] if options.models and path.exists() else {}
    for model in models:
        error = difference(model)
        print(f"{model} differs from plain JAX by {error:.0e}", flush=True)
        sides = {name: cost(model, mesh) for name, mesh in MESHES.items()}
        for name, figures in sides.items():
            line = ", ".join(f"{value:.2f} {unit}" for unit, value in figures.items())
            print(f"{model} on {name}: {line}", flush=True)
        ratio = sides["context"][TIME] / sides["fsdp"][TIME]
        row = {"difference": error, "ratio of times": ratio, "commit": provenance["commit"]}
        measured[model.replace("/", ".")] = sides | row
        result = {"benchmark": "public_on_context", "provenance": provenance, "models": measured}
        results.write("public_on_context", result, options)


if __name__ == "__main__":
    main()
