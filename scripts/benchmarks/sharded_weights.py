"""Memory of each process while several load a large pretrained model, and export it again.

    python scripts/benchmarks/sharded_weights.py [--layers 15] [--processes 4]

Writes a Llama with 4 GB of bfloat16 weights into a temporary folder. The processes hold it as the
frozen weights of LoRA, sharded over `fsdp`. The goal is at most a process's share plus 1.5 GB. The
export has float32 weights, so the script needs 12 GB of disk space. It measures on Linux.

On an AMD EPYC, four processes share 4.06 GB of weights, 1.02 GB each. The largest peak of a process
is 1.40 GB after loading, and 2.07 GB after the export.
"""

import argparse
import json
import os
import socket
import subprocess
import sys
import tempfile
from pathlib import Path

from harness import results

WIDTH, HIDDEN, VOCABULARY = 3072, 10240, 16384


def write_model(folder: Path, layers: int) -> int:
    """Writes a model with one file for each layer, and returns the bytes of its weights."""
    import ml_dtypes
    import numpy as np
    from safetensors.numpy import save_file

    layer = {f"self_attn.{name}_proj": (WIDTH, WIDTH) for name in "qkvo"}
    layer |= {f"mlp.{name}_proj": (HIDDEN, WIDTH) for name in ("up", "gate")}
    layer |= {"mlp.down_proj": (WIDTH, HIDDEN)}
    layer |= dict.fromkeys(("input_layernorm", "post_attention_layernorm"), (WIDTH,))
    files = [{"embed_tokens": (VOCABULARY, WIDTH), "norm": (WIDTH,)}]
    files += [{f"layers.{n}.{name}": shape for name, shape in layer.items()} for n in range(layers)]
    values = np.random.default_rng(0).normal(0, 0.02, 100_003).astype(ml_dtypes.bfloat16)
    places, size = {}, 0
    for number, shapes in enumerate(files):
        tensors = {f"model.{name}.weight": np.resize(values, s) for name, s in shapes.items()}
        save_file(tensors, folder / f"model-{number}.safetensors")
        places |= dict.fromkeys(tensors, f"model-{number}.safetensors")
        size += sum(tensor.nbytes for tensor in tensors.values())
    (folder / "model.safetensors.index.json").write_text(json.dumps({"weight_map": places}))
    config = {"model_type": "llama", "hidden_size": WIDTH, "intermediate_size": HIDDEN}
    config |= {"num_hidden_layers": layers, "num_attention_heads": 24, "vocab_size": VOCABULARY}
    (folder / "config.json").write_text(json.dumps(config | {"tie_word_embeddings": True}))
    return size


def peak() -> float:
    """Returns the largest resident memory of this process so far (GB)."""
    lines = Path("/proc/self/status").read_text().splitlines()
    return next(int(line.split()[1]) for line in lines if line.startswith("VmHWM")) * 1024 / 1e9


def load_and_export(folder: Path) -> None:
    """Prints the peak memory of this process after loading and after the export, as JSON."""
    from research.hosts.group import processes

    processes.initialize()
    import jax

    from research.experiment import Experiment, HuggingFace, LoRA, MeshConfig, TextConfig
    from research.models import huggingface
    from research.models.wrapping.lora import unmerged
    from research.recipe.evaluation.one_model import evaluator_of
    from research.runs.preparation.prepare import prepare

    mesh = MeshConfig(data=1, fsdp=processes.count())
    model = HuggingFace(str(folder))
    run = Experiment(model=model).run
    data = TextConfig(__file__, context=16, batch=processes.count())
    setup = prepare(Experiment(model.config(), data, run=run, mesh=mesh, adapter=LoRA()))
    engine = setup.training.engine
    with jax.set_mesh(setup.mesh):
        jax.block_until_ready(engine.single.built.frozen.values)
        loaded = peak()
        parameters = unmerged(evaluator_of(engine).model(setup.training.programs.init()))
    huggingface.export(model.config(), setup.data.specification, parameters, folder / "export")
    print(json.dumps({"loading": loaded, "export": peak()}), flush=True)


def main() -> None:
    """Prints the peak memory of each process beside its share of the weights."""
    parser = results.parser(__doc__)
    parser.add_argument("--layers", type=int, default=15)
    parser.add_argument("--processes", type=int, default=4)
    parser.add_argument("--child", type=Path, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.child:
        load_and_export(options.child)
        return
    provenance = results.provenance(processes=options.processes)
    with tempfile.TemporaryDirectory() as folder:
        size = write_model(Path(folder), 1 if options.quick else options.layers) / 1e9
        with socket.create_server(("127.0.0.1", 0)) as probe:
            address = f"127.0.0.1:{probe.getsockname()[1]}"
        shared = {"RESEARCH_COORDINATOR": address, "RESEARCH_PROCESSES": str(options.processes)}
        children = [
            subprocess.Popen(
                [sys.executable, __file__, "--child", folder],
                env=os.environ | shared | {"RESEARCH_PROCESS": str(rank), "JAX_PLATFORMS": "cpu"},
                stdout=subprocess.PIPE,
            )
            for rank in range(options.processes)
        ]
        outputs = [child.communicate()[0] for child in children]
    if any(child.returncode for child in children):
        raise SystemExit("a process has failed")
    peaks = [json.loads(output.splitlines()[-1]) for output in outputs]
    largest = {stage: max(each[stage] for each in peaks) for stage in peaks[0]}
    share = size / options.processes
    print(f"{size:.2f} GB of weights, a share of {share:.2f} GB")
    for stage, value in largest.items():
        print(results.goal(f"largest peak after {stage}", value, round(share + 1.5, 2), " GB"))
    result = {"benchmark": "sharded_weights", "provenance": provenance}
    result["gigabytes"] = {"weights": size, "share": share, **largest}
    results.write("sharded_weights", result, options)


if __name__ == "__main__":
    main()
