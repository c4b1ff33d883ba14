"""A user's first two programs, as whole processes that take the branches of GPUs.

Other tests take these branches in one module at a time, and miss a fault between two modules.
"""

import json
import re
import subprocess
import sys

import numpy as np
import pytest

from research.tools.cli.main import main
from tests.conftest import ROOT, read_metrics
from tests.pretended_gpus import KIND, PROGRAMS

STEP, _, LOOP = re.findall(r"```python\n(.*?)```", (ROOT / "README.md").read_text(), re.DOTALL)
MAKEFILE = (ROOT / "Makefile").read_text()
MAKE_TRAIN = [
    "train",
    str(ROOT / re.search(r"^CONFIG \?= (.+)", MAKEFILE, re.MULTILINE)[1]),
    *("--run.steps", "2", "--run.log-every", "1", "--run.evaluate-batches", "1"),
]
"""The command of `make train` on accelerators, with few steps."""
FIRST_MESH = re.search(r"^FIRST_MESH := (.+)", MAKEFILE, re.MULTILINE)[1].split()

TOLERANCE = 1e-4
"""Relative error of a loss. Meshes add in other orders, and Adam's updates magnify that."""


def json_lines(path):
    return [*map(json.loads, path.read_text().splitlines())]


def run_on_gpus(count, words, folder, environment):
    """Runs Python with these `words` in `folder`. Returns its output and its compiled programs."""
    command = [sys.executable, "-m", "tests.pretended_gpus", str(count), *words]
    environment = environment.copy()
    environment.pop("NCCL_LAUNCH_MODE", None)
    done = subprocess.run(
        command, cwd=folder, env=environment, capture_output=True, text=True, timeout=300
    )
    output = done.stdout + done.stderr
    assert done.returncode == 0, output
    assert "warning:" not in output.lower()
    return output, json_lines(folder / PROGRAMS)


def assert_step_is_for_gpus(programs, name, count):
    steps = [program for program in programs if program["name"] == name]
    assert len(steps) in (1, 2)  # a chosen plan has measured the memory of the same program
    for step in steps:
        assert step["platforms"] == ["gpu"] * count
        assert step["options"]["xla_gpu_enable_latency_hiding_scheduler"] is True
        assert step["options"]["xla_gpu_enable_triton_gemm"] is False
    # NCCL reads its mode at the first collective, which any program for several GPUs may have.
    modes = {program["launch_mode"] for program in programs if len(program["platforms"]) == count}
    assert modes == {"GROUP" if count > 1 else None}


@pytest.fixture(scope="module")
def losses_of_plain_jax():
    """The example's losses by step, with JAX's two names in its step and a plain loop."""
    names = {}
    exec(re.sub(r"research\.(jit|value_and_grad)", r"jax.\1", STEP), names)
    state = names["params"], names["opt_state"]
    losses = {}
    for number in range(1, 21):
        *state, losses[number] = names["step"](*state, names["batch"])
    return losses


@pytest.mark.parametrize("count", [1, 8])
def test_the_example_of_the_readme_trains(count, losses_of_plain_jax, research, tmp_path):
    (tmp_path / "example.py").write_text(STEP + LOOP)
    output, programs = run_on_gpus(count, ["example.py"], tmp_path, research.environment)
    assert f"for {count} × {KIND}" in output
    assert_step_is_for_gpus(programs, "jit_step", count)
    records = json_lines(tmp_path / "runs" / "mine" / "metrics.jsonl")
    assert records[-1]["step"] == 20
    expected = [losses_of_plain_jax[record["step"]] for record in records]
    np.testing.assert_allclose([record["loss"] for record in records], expected, rtol=TOLERANCE)


def losses_of(folder):
    first, last = read_metrics(folder)
    return first["loss"], last["loss"], last["validation_loss"]


@pytest.fixture(scope="module")
def losses_on_cpus(tmp_path_factory):
    folder = tmp_path_factory.mktemp("cpus") / "run"
    unneeded = "--run.sample-tokens", "0", "--run.tensorboard", "False"
    assert main([*MAKE_TRAIN, *unneeded, "--run.directory", str(folder)]) == 0
    return losses_of(folder)


@pytest.mark.parametrize(
    ("count", "mesh"),
    [
        pytest.param(1, [], id="1"),
        pytest.param(8, [], id="8"),
        pytest.param(8, FIRST_MESH, id="8 with stages", marks=pytest.mark.exhaustive),
    ],
)
def test_the_run_of_make_train_trains(count, mesh, losses_on_cpus, research, tmp_path):
    words = "-m", "research", *MAKE_TRAIN, *mesh, "--run.sample-tokens", "2"
    output, programs = run_on_gpus(
        count, [*words, "--run.directory", "run"], tmp_path, research.environment
    )
    assert f"{count} {KIND} device" in output
    assert "sample of 2 tokens" in output
    assert_step_is_for_gpus(programs, "jit__step", count)
    assert all(record["mfu"] > 0 for record in read_metrics(tmp_path / "run"))  # of an H100's peak
    np.testing.assert_allclose(losses_of(tmp_path / "run"), losses_on_cpus, rtol=TOLERANCE)
