"""Virtual devices serve the meshes that no accelerator fits, and their programs do not hang."""

import os
import subprocess
import sys

import jax
import jax.numpy as jnp
import pytest

import research
from research.algorithms import LocalSGD
from research.base.spelling import spelled_as_arguments
from research.errors import UserError
from research.hosts.group import processes
from research.hosts.system import cpu

MANY_PROGRAMS = """
import jax
import numpy as np
from jax.sharding import NamedSharding, PartitionSpec

from research import create_virtual_devices

create_virtual_devices(8)
mesh = jax.make_mesh((8,), ("data",), axis_types=(jax.sharding.AxisType.Auto,))
rows = jax.device_put(np.ones((64, 64), np.float32), NamedSharding(mesh, PartitionSpec("data")))
programs = [jax.jit(lambda x, i=i: (x @ (x + i)).sum()) for i in range(4)]
results = [programs[i % 4](rows) for i in range(1000)]
print([float(result) for result in results[-4:]])
"""


def test_many_programs_at_once_do_not_block_each_other() -> None:
    """XLA would end the process after a minute."""
    command = [sys.executable, "-c", MANY_PROGRAMS]
    done = subprocess.run(command, capture_output=True, text=True, timeout=50, check=False)
    assert done.stdout == f"{[64.0**3 * (1 + i) for i in range(4)]}\n", done.stderr[-2000:]


BESIDE_AN_ACCELERATOR = """
import sys

import jax
import jax.numpy as jnp
from jax.extend.backend import register_backend_factory
from jaxlib import xla_client

import research
from research.runs.preparation.restore import _meshes

register_backend_factory("card", lambda: xla_client.make_cpu_client(num_devices=1), priority=500)
jax.config.update("jax_platforms", "card,cpu")
research.create_virtual_devices(4)
card, weights = jax.devices()[0], jnp.ones(8)

def train_on(mesh):
    sharded = research.shard(lambda w, x: (x @ w).mean(), weights, jnp.ones((4, 8)), mesh=mesh)
    value, _ = sharded.value_and_grad(sharded.place(weights), jnp.ones((4, 8)))
    is_default = jnp.zeros(()).device == card
    print(value, len(value.devices()), card in value.devices(), is_default, file=sys.stderr)

_meshes(research.MeshConfig(data=4), is_chosen=False)  # as `load` does for a stored run
train_on({"fsdp": -1})
train_on({"data": 2, "fsdp": -1})
"""


@pytest.mark.exhaustive
def test_a_process_leaves_its_accelerator_only_for_a_mesh_that_needs_it_and_warns() -> None:
    """A second backend with one device stands for the accelerator."""
    command = [sys.executable, "-c", BESIDE_AN_ACCELERATOR]
    done = subprocess.run(command, capture_output=True, text=True, timeout=100, check=False)
    assert done.returncode == 0, done.stderr[-2000:]
    on_card, warning, on_cpu = done.stderr.splitlines()[-3:]
    assert on_card == "8.0 1 True True"
    assert warning.startswith("warning: mesh data 2 does not fit") and "ONLY THE CPU" in warning
    assert on_cpu == "8.0 4 False False"


CALL = "research.create_virtual_devices"


@pytest.mark.parametrize(
    ("backend", "allows_cpu", "process_count", "needed", "advice"),
    [
        ("cpu", True, 1, 8, "fit them"),
        ("cpu", True, 2, 8, f"simulate 4 devices in each process with {CALL}(4)"),
        ("cpu", True, 2, 3, "fit them"),
        ("gpu", True, 1, 16, f"simulate 16 devices with {CALL}(16)"),
        ("gpu", False, 1, 8, "simulate 8 devices with JAX_PLATFORMS=cpu"),
        ("gpu", False, 1, 16, f"with JAX_PLATFORMS=cpu and {CALL}(16)"),
        ("gpu", True, 2, 16, "simulate 8 devices in each process with JAX_PLATFORMS=cpu"),
    ],
)
def test_no_error_advises_the_call_that_was_made(
    backend, allows_cpu, process_count, needed, advice, monkeypatch
):
    """The tests have called `create_virtual_devices(8)`."""
    monkeypatch.setattr(jax, "default_backend", lambda: backend)
    monkeypatch.setattr(cpu, "allows_cpu", lambda: allows_cpu)
    monkeypatch.setattr(processes, "count", lambda: process_count)
    with spelled_as_arguments(), pytest.raises(UserError) as caught:
        research.MeshConfig(data=needed).sizes(2)
    assert str(caught.value).endswith(advice)


def _open_run(folder):
    with research.open_run(folder / "run", steps=1, tensorboard=False) as run:
        state = run.restore_or(lambda: jnp.zeros(()))
        for _ in run:
            run.record(state)


def _with_replicas(_):
    @research.jit(algorithm=LocalSGD(replicas=2), mesh={"data": 1})
    def step(weights, x):
        return weights - research.grad(lambda w: (x @ w).mean())(weights)

    step.init(lambda: jnp.ones(8), jnp.ones((4, 8)))


ENTRY_POINTS = {
    "shard": lambda _: research.shard(
        lambda w, x: (x @ w).mean(), jnp.ones(8), jnp.ones((4, 8)), mesh={"data": 2}
    ),
    "open_run": _open_run,
    "algorithm": _with_replicas,
}


@pytest.mark.parametrize("name", ENTRY_POINTS)
def test_every_entry_point_groups_the_launches_of_its_gpus(name, monkeypatch, tmp_path):
    monkeypatch.setattr(jax, "default_backend", lambda: "gpu")
    monkeypatch.setenv("NCCL_LAUNCH_MODE", "")  # restores the variable after the test
    monkeypatch.delenv("NCCL_LAUNCH_MODE")
    ENTRY_POINTS[name](tmp_path)
    assert os.environ["NCCL_LAUNCH_MODE"] == "GROUP"
