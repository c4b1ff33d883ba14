"""Takes a user's model through its life in four processes, and prints the peak memory of each.

    python scripts/memory_of_a_run.py [--width 3584]

The model has 308 M parameters in 12 blocks, and trains on 4 stages by SGD with momentum. A figure
is the growth of a process's resident memory in a phase. A tiny run comes first, because libraries
and the compiler take memory once, whatever the size of the model. Linux only.

On two busy CPU cores, the state has 2.47 GB, so the aim is 1.34 GB for each process. The run uses
SGD with momentum, whose smaller state makes the aim tighter than Adam's. These are the largest
growths of a process's resident memory, without the 0.63 GB that libraries and the compiler hold
after a tiny first run. They vary by about 0.1 GB, because a process keeps freed memory. That of
training includes gradients, activations and compilation.

    train and save          1.36 GB
    restore                 0.77 GB
    restore onto fsdp       1.27 GB
    evaluate, predict       0.96 GB
    export                  0.78 GB
    start from the export   1.18 GB
    find a NaN              1.28 GB
"""

import argparse
import contextlib
import ctypes
import gc
import io
import re
import socket
import subprocess
import sys
import tempfile
import time
from dataclasses import dataclass
from pathlib import Path

import jax
import jax.numpy as jnp
import numpy as np
from flax import nnx

import research
from research.hosts.group.processes import on_each_process
from research.run_folder.storage.folder import RunFolder
from research.runs.loop.probe import Probe
from research.runs.preparation.restore import LoadedRun

LAYERS, PROCESSES = 12, 4


class Block(nnx.Module):
    """Two matrices with a residual connection."""

    def __init__(self, width):
        self.up, self.down = (nnx.Param(jnp.eye(width) / 8) for _ in range(2))

    def __call__(self, x):
        return x + jnp.tanh(x @ self.up[...]) @ self.down[...]


class Network(nnx.Module):
    """A plain list of blocks."""

    def __init__(self, width):
        self.tower = nnx.List([Block(width) for _ in range(LAYERS)])

    def __call__(self, x):
        for block in self.tower:
            x = block(x)
        return x[:, :2]


@dataclass(frozen=True)
class Model:
    """The config of a `Network`."""

    def build(self, specification, rngs):
        return Network(specification.shape[0])


def phases(folder: Path, width: int) -> dict:
    """Returns the phases of a run by name, in order."""
    inputs, targets = np.random.default_rng(0).random((20, width), np.float32), np.arange(20) % 2
    experiment = research.Experiment(
        model=Model(),
        data=research.ArraysConfig(train=(inputs, targets), validation=0.2, batch=4),
        optimizer=research.SGD(learning_rate=1e-4, momentum=0.9, microbatches=PROCESSES),
        mesh=research.MeshConfig(data=1, stage=PROCESSES),
        pipeline=research.PipelineConfig(blocks="tower"),
        run=research.RunConfig(steps=1, tensorboard=False),
    )
    run, export = folder / "run", folder / "export"
    fsdp = {"mesh": {"stage": 1, "fsdp": PROCESSES}, "pipeline.blocks": None, "microbatches": 1}

    def diagnose():
        loaded = LoadedRun(RunFolder(run))
        batch = {"inputs": inputs[:4] * np.nan, "targets": targets[:4]}
        with jax.set_mesh(loaded.mesh):
            finding = Probe(loaded.engine).first_not_finite(loaded.state, batch, lambda: None)
        assert finding.layer == "tower/0", finding

    return {
        "train and save": lambda: research.train(experiment, directory=str(run)),
        "restore": lambda: LoadedRun(RunFolder(run)),
        "restore to fsdp": lambda: LoadedRun(RunFolder(run), lambda saved: saved.replace(fsdp)),
        "evaluate": lambda: research.evaluate(run),
        "predict": lambda: research.load(run).model(inputs[:4]),
        "export": lambda: research.export(run, export),
        "start from export": lambda: (
            research.Stepper(experiment, initialize_from=str(export)).state
        ),
        "find a NaN": diagnose,
    }


def gigabytes(field: str) -> float:
    """Returns a figure of this process's memory."""
    return 1024e-9 * int(re.search(rf"{field}:\s+(\d+)", Path("/proc/self/status").read_text())[1])


def work(width: int, folder: str, address: str, number: str) -> None:
    """Runs all phases in process `number`."""
    jax.config.update("jax_platforms", "cpu")
    jax.config.update("jax_cpu_collectives_implementation", "gloo")
    options = {"coordinator_bind_address": address, "cluster_detection_method": "deactivate"}
    jax.distributed.initialize(address, PROCESSES, int(number), **options)
    tiny = {"tiny run": phases(Path(folder, "tiny"), 8)["train and save"]}
    for name, action in (tiny | phases(Path(folder), width)).items():
        gc.collect()
        ctypes.CDLL(None).malloc_trim(0)
        Path("/proc/self/clear_refs").write_text("5")
        before, began = gigabytes("VmRSS"), time.time()
        with contextlib.redirect_stdout(io.StringIO()):
            jax.block_until_ready(action())
        peaks = on_each_process("peaks", lambda start=before: f"{gigabytes('VmHWM') - start:.2f}")
        if number == "0":
            rest = f"GB above {before:.2f}, {time.time() - began:.0f} s"
            print(f"{name:<18}", *peaks, rest, flush=True)


def main() -> int:
    """Starts the processes, or works as one of them."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--width", type=int, default=3584)
    parser.add_argument("--work", nargs=3, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.work:
        work(options.width, *options.work)
        return 0
    model = 8e-9 * LAYERS * options.width**2
    share = 2 * model / PROCESSES
    limit = 2 * share + model / LAYERS
    print(f"model {model:.2f} GB, share of the state {share:.2f}, limit {limit:.2f}", flush=True)
    with socket.socket() as free:
        free.bind(("127.0.0.1", 0))
        address = f"127.0.0.1:{free.getsockname()[1]}"
    with tempfile.TemporaryDirectory() as folder:
        command = [sys.executable, *sys.argv, "--work", folder, address]
        children = [subprocess.Popen([*command, str(number)]) for number in range(PROCESSES)]
        try:
            return int(any(child.wait() for child in children))
        finally:
            for child in children:
                child.kill()


if __name__ == "__main__":
    raise SystemExit(main())
