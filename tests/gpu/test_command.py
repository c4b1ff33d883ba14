"""The command for a GPU says so if there is none."""

import os
import subprocess
import sys
from pathlib import Path


def test_without_a_gpu_the_tests_end_with_one_sentence(error_of):
    done = subprocess.run(
        [sys.executable, "-m", "tests.gpu"],
        cwd=Path(__file__).parents[2],
        env=os.environ | {"CUDA_VISIBLE_DEVICES": ""},
        capture_output=True,
        text=True,
    )
    assert done.returncode == 2 and error_of(done).startswith("JAX finds no GPU")
