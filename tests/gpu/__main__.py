"""Runs the tests of this folder on one GPU: `python -m tests.gpu [OPTIONS OF PYTEST]`."""

import os
import subprocess
import sys
from pathlib import Path

from research.hosts.system.accelerators import VISIBLE, usable_gpus

gpus = usable_gpus()
if not gpus:
    print(
        "error: JAX finds no GPU: use a machine with an NVIDIA GPU, and `make setup EXTRA=cuda13`",
        file=sys.stderr,
    )
    sys.exit(2)

environment = os.environ | {
    VISIBLE: gpus[0],
    "JAX_PLATFORMS": "cuda,cpu",  # JAX raises an error if the GPU does not start
    "JAX_DISABLE_MOST_OPTIMIZATIONS": "0",
    "XLA_PYTHON_CLIENT_PREALLOCATE": "false",  # the workers and their commands share the GPU
}
command = [sys.executable, "-m", "pytest", str(Path(__file__).parent), *sys.argv[1:]]
sys.exit(subprocess.call(command, env=environment))
