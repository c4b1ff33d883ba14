"""The commands for a GPU say so if there is none."""

import os
import subprocess
import sys
from pathlib import Path

import pytest


@pytest.mark.parametrize("command", ["-m tests.gpu", "scripts/benchmarks/gpu.py"])
def test_without_a_gpu_a_command_ends_with_one_sentence(command, error_of):
    done = subprocess.run(
        [sys.executable, *command.split()],
        cwd=Path(__file__).parents[2],
        env=os.environ | {"CUDA_VISIBLE_DEVICES": ""},
        capture_output=True,
        text=True,
    )
    assert done.returncode == 2 and error_of(done).startswith("JAX finds no GPU")
