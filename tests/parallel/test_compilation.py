"""All processes compile the same program, with the options of XLA for their devices."""

import os
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import jax
import pytest
from jax.experimental.custom_partitioning import custom_partitioning

from research.errors import UserError
from research.hosts.system.hardware import GPUS
from research.parallel.spmd import compilation
from research.parallel.spmd.compilation import GPU_OPTIONS, compiler_options, compute_capability
from tests.absent_gpus import on_absent_gpu
from tests.ports import free_port

ROOT = Path(__file__).parents[2]

PROGRAM = """
import logging, sys
from pathlib import Path
from research.hosts.group import processes
processes.initialize(1)
import jax, jax.numpy as jnp
from jax.sharding import Mesh, NamedSharding, PartitionSpec as P
from research.parallel.spmd.compilation import compile_on_all_processes, enable_compilation_cache
enable_compilation_cache(Path(sys.argv[1]))
jax.config.update("jax_persistent_cache_min_compile_time_secs", 0.0)
logging.basicConfig(level=logging.DEBUG)
mesh = Mesh(jax.devices(), ("data",))
split, whole = NamedSharding(mesh, P("data")), NamedSharding(mesh, P())
part = lambda x: jax.lax.psum((x * x).sum(), "data")
total = jax.jit(jax.shard_map(part, mesh=mesh, in_specs=split.spec, out_specs=whole.spec))
lowered = total.lower(jax.ShapeDtypeStruct((4,), "float32", sharding=split))
compiled = compile_on_all_processes(lowered)
x = jax.make_array_from_callback((4,), split, lambda i: jnp.arange(4, dtype="float32")[i])
print("sum", float(compiled(x)))
"""


@pytest.mark.distributed
def test_processes_share_a_program_only_where_that_cannot_hang(tmp_path: Path) -> None:
    """JAX's log shows that no CPU process reads a program from a cache."""
    program = tmp_path / "program.py"
    program.write_text(PROGRAM)
    environment = os.environ | {
        "PYTHONPATH": str(ROOT),
        "RESEARCH_COORDINATOR": f"127.0.0.1:{free_port()}",
        "RESEARCH_PROCESSES": "2",
        "JAX_PLATFORMS": "cpu",
    }
    children = [
        subprocess.Popen(
            [sys.executable, str(program), str(tmp_path / "programs")],
            env=environment | {"RESEARCH_PROCESS": str(number)},
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        )
        for number in range(2)
    ]
    outputs = [process.communicate(timeout=120) for process in children]
    for out, log in outputs:
        assert "sum 14.0" in out, log
        assert "cache hit for 'jit__lambda'" not in log
    assert not (tmp_path / "programs").exists()


MODEL = """
from dataclasses import dataclass
from flax import nnx

class Network(nnx.Linear):
    def __call__(self, images):
        return super().__call__(nnx.tanh(images.reshape(len(images), -1)) * FACTOR)

@dataclass(frozen=True)
class Model:
    def build(self, specification, rngs):
        return Network(64, 10, rngs=rngs)
"""
CONFIG = """
import os, sys
import research
sys.path.insert(0, os.path.join(os.path.dirname(__file__), os.environ["RESEARCH_PROCESS"]))
from network import Model
experiment = research.Experiment(
    model=Model(),
    data=research.ImagesConfig(name="digits"),
    run=research.RunConfig(steps=2, tensorboard=False, evaluate_batches=1),
)
"""


@pytest.mark.exhaustive
@pytest.mark.distributed
@pytest.mark.parametrize("factor", [2, 3], ids=["same", "other"])
def test_processes_with_their_own_checkouts_train_or_name_the_difference(
    factor, research, tmp_path
):
    for number, start in enumerate(["FACTOR = 2", f"# Other lines.\nFACTOR = {factor}"]):
        (tmp_path / str(number)).mkdir()
        (tmp_path / str(number) / "network.py").write_text(start + MODEL)
    (tmp_path / "config.py").write_text(CONFIG)
    words = "train", tmp_path / "config.py", "--run.directory", tmp_path / "run"
    done = research("launch", "--processes", 2, "--", *words, status=0 if factor == 2 else 2)
    sentences = done.stderr.count("process 1 has another program than process 0")
    assert sentences == (factor != 2) and "Traceback" not in done.stderr


def test_processes_do_not_compare_the_addresses_in_custom_calls(monkeypatch) -> None:
    """cuDNN's attention has such a call, with the address of a Python object."""

    def lowered(factor):
        double = custom_partitioning(lambda x: 2 * x)
        double.def_partition(lambda *_: None, sharding_rule="i -> i")
        split = jax.NamedSharding(jax.sharding.Mesh(jax.devices()[:2], ("data",)), jax.P("data"))
        x = jax.ShapeDtypeStruct((4,), "float32", sharding=split)
        return jax.jit(lambda x: factor * double(x)).lower(x)

    programs, digests = [lowered(factor) for factor in (2, 2, 3)], []
    assert programs[0].as_text() != programs[1].as_text()
    monkeypatch.setattr("research.parallel.spmd.mesh.platform", lambda: "gpu")
    monkeypatch.setattr(compilation, "count", lambda: 2)
    monkeypatch.setattr(compilation, "compile_program", lambda *_: None)
    monkeypatch.setattr(
        compilation, "gather_from_processes", lambda _, own: digests.append(own) or digests
    )
    for program in programs[:2]:
        compilation.compile_on_all_processes(program)
    with pytest.raises(UserError, match="process 2 has another program"):
        compilation.compile_on_all_processes(programs[2])


def test_processes_with_gpus_all_compile_and_do_so_together(monkeypatch, tmp_path) -> None:
    """XLA's autotuning in process 0 waits for the others, so they must not wait for process 0."""
    events = []
    second = SimpleNamespace(coordinator_address="127.0.0.1:1", process_id=1, num_processes=2)
    monkeypatch.setattr("research.hosts.group.processes.rendezvous", lambda: second)
    monkeypatch.setattr("research.parallel.spmd.mesh.platform", lambda: "gpu")
    monkeypatch.setattr(compilation, "barrier", lambda *_: events.append("wait"))
    monkeypatch.setattr(compilation, "gather_from_processes", lambda _, own: [own, own])
    program = SimpleNamespace(compile=lambda _: events.append("compile"), as_text=str)
    compilation.compile_on_all_processes(program)
    assert events == ["compile", "wait"]
    # Only process 0 writes to a cache, so on its own disk only it would skip the autotuning.
    compilation.enable_compilation_cache(tmp_path)
    assert jax.config.values["jax_compilation_cache_dir"] != str(tmp_path)


def test_flags_of_the_user_replace_our_options_for_gpus(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("research.parallel.spmd.mesh.platform", lambda: "gpu")
    monkeypatch.setenv("XLA_FLAGS", "--xla_gpu_enable_triton_gemm=true")
    assert GPU_OPTIONS.keys() - compiler_options().keys() == {"xla_gpu_enable_triton_gemm"}


def test_the_mesh_tells_the_compute_capability_of_every_absent_gpu() -> None:
    for name, gpu in GPUS.items():
        with on_absent_gpu(name):
            assert compute_capability() == gpu.cuda.capability, name


@pytest.mark.parametrize(
    ("backend", "share", "percent"),
    # The percent are of 80 % of a GPU, and the default share is 95 %.
    [("gpu", "", 118), ("gpu", "0.75", None), ("gpu", "0.96", 120), ("cpu", "", 118)],
)
def test_xla_schedules_for_the_memory_that_jax_may_take(backend, share, percent, monkeypatch):
    monkeypatch.setattr(jax, "default_backend", lambda: backend)
    monkeypatch.setenv("XLA_PYTHON_CLIENT_MEM_FRACTION", share)
    with on_absent_gpu("h100"):
        assert compiler_options().get("xla_gpu_memory_limit_slop_factor") == percent
