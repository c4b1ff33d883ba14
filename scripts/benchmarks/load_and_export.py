"""Measures a new process that loads or exports a run's model, beside the plain library calls.

    python scripts/benchmarks/load_and_export.py [--rounds 3] [--quick]

The run has a transformer with 25 million weights and the state of AdamW. The plain side imports
Flax, reads the weights with Orbax, and writes them with safetensors. It builds no model, verifies
no digest and renames no weight. Each time is the median CPU time of a process, with its imports.
"""

import argparse
import os
import resource
import subprocess
import sys
import tempfile
from pathlib import Path
from statistics import median

import research

PLAIN_LOAD = """
import pathlib, sys
import flax.nnx, jax, numpy, orbax.checkpoint as ocp
[folder] = (file.parent for file in pathlib.Path("run").resolve().rglob("_METADATA"))
reader = ocp.PyTreeCheckpointer()
device = jax.NamedSharding(jax.make_mesh((1,), ("data",)), jax.P())
shapes = jax.tree.map(
    lambda array: jax.ShapeDtypeStruct(array.shape, array.dtype, sharding=device),
    {"parameters": reader.metadata(folder).item_metadata.tree["parameters"]},
)
types = ocp.checkpoint_utils.construct_restore_args(shapes)
weights = reader.restore(folder, ocp.args.PyTreeRestore(shapes, types, partial_restore=True))
"""
PLAIN_EXPORT = f"""{PLAIN_LOAD}
from safetensors.numpy import save_file
arrays = jax.tree.leaves_with_path(weights)
save_file({{jax.tree_util.keystr(path): numpy.asarray(x) for path, x in arrays}}, sys.argv[1])
"""
SIDES = {
    "load": (["-c", "import research; research.load('run').model"], ["-c", PLAIN_LOAD]),
    "export": (["-m", "research", "export", "run", "--to"], ["-c", PLAIN_EXPORT]),
}
"""Python's arguments for our side and for the plain one. A new path follows them."""


def cpu_seconds(arguments: list[str], folder: str) -> float:
    """Returns the CPU time of a process that runs in the `folder` of the run."""

    def of_children() -> float:
        usage = resource.getrusage(resource.RUSAGE_CHILDREN)
        return usage.ru_utime + usage.ru_stime

    before = of_children()
    with tempfile.TemporaryDirectory() as outputs:
        command = [sys.executable, *arguments, f"{outputs}/model"]
        subprocess.run(command, cwd=folder, check=True, capture_output=True)
    return of_children() - before


def train(folder: str, layers: int) -> None:
    """Writes a run of one step."""
    text = Path(folder, "text.txt")
    text.write_text(" ".join(map(str, range(4000))))
    research.train(
        research.Experiment(
            model=research.TransformerConfig(layers=layers, width=512, heads=8),
            data=research.TextConfig(str(text), tokenizer="byte", context=8, batch=2),
            run=research.RunConfig(steps=1, evaluate_batches=1, directory=f"{folder}/run"),
        )
    )


def main() -> None:
    """Prints a line for loading, and one for exporting."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--quick", action="store_true", help="run a short test")
    parser.add_argument("--rounds", type=int, default=3, help="processes of each side (3)")
    options = parser.parse_args()
    rounds = 1 if options.quick else options.rounds
    with tempfile.TemporaryDirectory() as folder:
        os.environ["RESEARCH_CACHE"] = f"{folder}/cache"
        train(folder, layers=1 if options.quick else 8)
        for name, sides in SIDES.items():
            times = [[cpu_seconds(side, folder) for side in sides] for _ in range(rounds)]
            ours, plain = map(median, zip(*times, strict=True))
            print(f"{name}: {ours:.1f} s against {plain:.1f} s, ratio {ours / plain:.2f}")


if __name__ == "__main__":
    main()
