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

STEP, *_, LOOP = re.findall(r"```python\n(.*?)```", (ROOT / "README.md").read_text(), re.DOTALL)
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


def assert_step_is_for_gpus(programs, name, used, count):
    steps = [program for program in programs if program["name"] == name]
    assert len(steps) in (1, 2)  # a chosen plan has measured the memory of the same program
    for step in steps:
        assert step["platforms"] == ["gpu"] * used
        assert step["options"]["xla_gpu_enable_latency_hiding_scheduler"] is True
        assert step["options"]["xla_gpu_enable_triton_gemm"] is False
        assert not step["autotuning_cache"]  # a deterministic program would get its timed kernels
    # NCCL reads its mode at the first collective, which any program for several GPUs may have.
    modes = {program["launch_mode"] for program in programs if len(program["platforms"]) == used}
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


@pytest.mark.slow_cases("1", "8")
@pytest.mark.parametrize(
    ("count", "mesh", "used"),
    [
        pytest.param(1, None, 1, id="1"),
        pytest.param(8, None, 2, id="8"),  # by estimate, more would only add messages
        pytest.param(16, {"data": 2, "fsdp": 8}, 16, id="two hosts"),
    ],
)
def test_the_example_of_the_readme_trains(
    count, mesh, used, losses_of_plain_jax, research, tmp_path
):
    step = STEP.replace("@research.jit", f"@research.jit(mesh={mesh})") if mesh else STEP
    (tmp_path / "example.py").write_text(step + LOOP)
    output, programs = run_on_gpus(count, ["example.py"], tmp_path, research.environment)
    assert mesh or f"for {used} × {KIND}" in output
    assert_step_is_for_gpus(programs, "jit_step", used, count)
    records = json_lines(tmp_path / "runs" / "mine" / "metrics.jsonl")
    assert records[-1]["step"] == 20
    expected = [losses_of_plain_jax[record["step"]] for record in records]
    np.testing.assert_allclose([record["loss"] for record in records], expected, rtol=TOLERANCE)


CHOICES = """
import jax, jax.numpy as jnp, research
from research.hosts.system.device_memory import fullest_device

def mesh_for(width, rows, outside=1, **options):
    def loss(weights, x):
        for weight in weights:
            x = jnp.tanh(x @ weight)
        return x.mean()

    def step(weights, x, other):
        return jax.tree.map(jnp.subtract, weights, research.grad(loss)(weights, x)), other @ other

    shapes = [(width, width)] * 16, (rows, width), (outside, outside)
    is_shape = lambda node: node is not shapes and type(node) is tuple
    arrays = jax.tree.map(lambda s: jax.ShapeDtypeStruct(s, "float32"), shapes, is_leaf=is_shape)
    step = research.jit(step, **options)
    with step._pure_call(arrays, {}) as call:
        return step._planned(call).plan.mesh

held = jax.device_put(jnp.ones(1000), jax.devices()[3])
print("held", fullest_device(jax.devices()[3:4]).held)
print("small", mesh_for(64, 256).size)
print("beside", mesh_for(64, 256, outside=2048).size)
print("fast", mesh_for(4096, 4096).shape["stage"])
print("slow", mesh_for(4096, 4096, network=5).shape["stage"])
"""


def test_a_plan_suits_the_size_of_the_step_and_the_network(research, tmp_path):
    (tmp_path / "choices.py").write_text(CHOICES)
    output, _ = run_on_gpus(16, ["choices.py"], tmp_path, research.environment)
    found = dict(re.findall(r"^(\w+) (\d+)$", output, re.MULTILINE))
    # On a slow network, the two hosts are stages, which exchange activations and no gradients.
    assert found == {"held": "4000", "small": "1", "beside": "16", "fast": "1", "slow": "2"}


def losses_of(folder):
    first, last = read_metrics(folder)
    return first["loss"], last["loss"], last["validation_loss"]


@pytest.fixture(scope="module")
def losses_on_cpus(tmp_path_factory):
    folder = tmp_path_factory.mktemp("cpus") / "run"
    unneeded = "--run.sample-tokens", "0", "--run.tensorboard", "False"
    assert main([*MAKE_TRAIN, *unneeded, "--run.directory", str(folder)]) == 0
    return losses_of(folder)


@pytest.mark.exhaustive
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
    assert_step_is_for_gpus(programs, "jit_advance", count, count)
    assert all(record["mfu"] > 0 for record in read_metrics(tmp_path / "run"))  # of an H100's peak
    np.testing.assert_allclose(losses_of(tmp_path / "run"), losses_on_cpus, rtol=TOLERANCE)
