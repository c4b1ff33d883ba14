"""Compiles each phase of a Llama with 70 B parameters for 64 H100, and prints a GPU's memory.

    python scripts/memory_of_llama_70b.py [--layers 80] [PHASE ...]

The mesh is stage 4 × fsdp 4 × tensor 4. It needs the extra `gpu-compiler`, and no GPU. A figure is
the sum of the arrays that the phase holds, and of its program's results and temporary memory.

A GPU of 80 GB needs this much:

    initialize                                             14.4 GB
    start from weights                                     19.2 GB
    step with 32 sequences of 4,096 tokens                 29.9 GB
    resume with another stacking of the layers             18.0 GB
    evaluate                                                7.4 GB
    export                                                 10.5 GB
    forward pass of the search for a NaN, no callbacks     25.6 GB
"""

import argparse
from pathlib import Path

import jax
import numpy as np

import research
from research.cost.topology import compiling_for
from research.hosts.system.hardware import GPUS
from research.models.sampling.generation import Decoding, more_tokens, read_prompts
from research.parallel.layer_stacks.rows import layer_at, with_layer
from research.parallel.spmd.compilation import compile_program
from research.parallel.spmd.layout import bytes_per_device
from research.recipe.evaluation.one_model import evaluator_of
from research.recipe.objectives import totals_of
from research.run_folder.storage.arrays.translation import Move, abstract_layer
from research.runs.planning.inspect import data_for_shapes
from research.runs.preparation.setup import RunSetup

CONTEXT = 4096


def llama(layers: int) -> research.Experiment:
    """Returns Llama 3 70B with this number of layers."""
    return research.Experiment.load(Path(__file__).parents[1] / "configs/llama3_8b.py").replace(
        model={"layers": layers, "width": 8192, "heads": 64, "hidden": 28_672, "unroll": 1},
        remat="full",
        data={"context": CONTEXT, "batch": 32},
        microbatches=8,
        mesh=research.MeshConfig(stage=4, data=1, fsdp=4, tensor=4),
        pipeline={"schedule": "1f1b"},
    )


def phases(training) -> dict:
    """Returns for each phase the bytes that it holds, and a function that lowers its program."""
    engine, single = training.engine, training.engine.single
    state, batch = engine.abstract_state, training.abstract_batch()
    share, weights = bytes_per_device(state), bytes_per_device(state.parameters)
    stack = max(jax.tree.leaves(state.parameters), key=lambda leaf: leaf.size)
    layer = abstract_layer(stack, Move("", 0, (), (0,)))
    write = jax.jit(with_layer, static_argnums=3, donate_argnums=0, out_shardings=stack.sharding)
    prompt = state, np.zeros((1, 512), np.int32), np.ones(1, np.int32)
    loop = np.zeros((1, 2), np.uint32), np.zeros(2, np.int32)  # a key, and the tokens' numbers

    def with_model(function, *settings, **options):
        return engine.single.jit(
            lambda state, *arrays: function(evaluator_of(engine).model(state), *settings, *arrays),
            **options,
        )

    begin = with_model(read_prompts, True, 1, 256)
    more = with_model(more_tokens, True, Decoding(), "threefry2x32", donate_argnums=(1,))

    def watch(state, batch):  # without its callbacks, which cannot be lowered for absent devices
        module = single.module(state.parameters, state.buffers)
        return totals_of(single.built.loss, module, jax.tree.map(lambda rows: rows[::8], batch))

    return {
        "initialize": (0, lambda: training.programs.init.lower(None)),
        "from-weights": (weights, lambda: training.programs.init.lower(state.parameters)),
        "step": (share, training.lower),
        "restack": (1.25 * share, lambda: write.lower(stack, layer, (0,), 0)),
        "evaluate": (weights, lambda: training.programs.evaluate.lower(state, batch)),
        "export": (weights + 4 * layer.size, lambda: layer_at.lower(stack, (0,))),
        "find-nan": (share + weights, lambda: jax.jit(watch).lower(state, batch)),
        "sample": (weights, lambda: more.lower(state, *begin.eval_shape(*prompt), *loop)),
        "prompt": (weights, lambda: begin.lower(*prompt)),
    }


def main() -> int:
    """Prints the memory of each phase. Returns 1 if one does not fit."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--layers", type=int, default=80)
    parser.add_argument("phases", nargs="*")
    options, largest = parser.parse_args(), 0
    experiment = llama(options.layers)
    with compiling_for("h100:64") as devices:
        mesh = experiment.mesh.build(devices)
        training = RunSetup(experiment, mesh, data_for_shapes(experiment)).training
        known, engine = phases(training), training.engine
        share = bytes_per_device(engine.abstract_state)
        size = engine.single.built.structure.num_parameters
        print(f"{size / 1e9:.1f} B parameters, {share / 1e9:.1f} GB of state")
        for name in options.phases or known:
            size, lower = known[name]
            with jax.set_mesh(mesh):
                used = compile_program(lower()).memory_analysis()
            size += used.temp_size_in_bytes + used.output_size_in_bytes - used.alias_size_in_bytes
            largest = max(largest, size)
            print(f"{name:<14}{size / 1e9:5.1f} GB", flush=True)
    return int(largest > GPUS["h100"].memory)


if __name__ == "__main__":
    raise SystemExit(main())
