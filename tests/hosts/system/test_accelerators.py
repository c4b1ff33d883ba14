"""Launchers give their processes different GPUs, and a run says if it leaves them unused."""

import os
import re
import sys

import jax
import pytest

from research.deployment.elastic.options import Options
from research.deployment.elastic.supervisor import launch_elastic
from research.errors import UserError
from research.hosts.group.consistency import (
    device_problems,
    version_problems,
)
from research.hosts.group.log import forget_printed
from research.hosts.launcher.launch import launch
from research.hosts.system import accelerators
from research.parallel.spmd.compilation import prepare_process

VISIBLE = "CUDA_VISIBLE_DEVICES"

RECORD = """
import os, pathlib, sys, time
folder = pathlib.Path(sys.argv[1])
(folder / f"{os.environ['CUDA_VISIBLE_DEVICES']} {os.environ.get('JAX_PLATFORMS')}").touch()
(folder.parent / f"pid-{os.getpid()}").touch()
while len(list(folder.parent.glob("pid-*"))) < 2:
    time.sleep(0.01)
sys.exit("stand-by" in sys.argv)
"""


@pytest.fixture(autouse=True)
def four_gpus(monkeypatch):
    monkeypatch.delenv("JAX_PLATFORMS")
    monkeypatch.setenv(VISIBLE, "4,5,GPU-a,GPU-b")


@pytest.mark.parametrize("is_elastic", [False, True])
def test_the_processes_of_a_launch_divide_the_gpus(tmp_path, is_elastic):
    (seen := tmp_path / "seen").mkdir()
    program = [sys.executable, "-c", RECORD, str(seen)]
    if is_elastic:
        launch_elastic(Options(["train", "x.py"], 2, 2, 2), program=program)
    else:
        launch(2, [], program=program)
    assert sorted(path.name for path in seen.iterdir()) == ["4,5 None", "GPU-a,GPU-b None"]


def test_more_processes_than_accelerators_need_the_cpu(monkeypatch):
    with pytest.raises(UserError, match="host .* has 4 GPUs for 5 processes"):
        launch(5, ["train", "x.py"])
    assert accelerators.process_environments(5, ["train", "--cpu-devices=1"]) == [{}] * 5
    monkeypatch.setenv("JAX_PLATFORMS", "cpu")
    assert accelerators.process_environments(5, ["train"]) == [{}] * 5
    monkeypatch.setenv("JAX_PLATFORMS", "tpu")
    with pytest.raises(UserError, match="one process uses all TPUs"):
        accelerators.process_environments(2, ["train"])


def test_gpus_that_are_left_over_are_counted(capsys):
    shares = accelerators.process_environments(3, [])
    assert [share[VISIBLE] for share in shares] == ["4", "5", "GPU-a"]
    assert "leaves 1 of its 4 GPUs unused" in capsys.readouterr().err


def test_the_runs_of_a_sweep_share_a_gpu_only_if_they_must():
    assert accelerators.job_environments(2, []) == [{VISIBLE: "4,5"}, {VISIBLE: "GPU-a,GPU-b"}]
    shares = [" ".join(share.values()) for share in accelerators.job_environments(5, [])]
    assert shares == ["4 0.375", "5 0.750", "GPU-a 0.750", "GPU-b 0.750", "4 0.375"]


@pytest.mark.parametrize("name", ["XLA_PYTHON_CLIENT_MEM_FRACTION", "XLA_CLIENT_MEM_FRACTION"])
def test_the_runs_on_one_gpu_divide_the_users_share_of_its_memory(name, monkeypatch):
    monkeypatch.setenv(VISIBLE, "0")
    monkeypatch.setenv(name, "0.95")
    assert accelerators.job_environments(3, []) == [{VISIBLE: "0", name: "0.316"}] * 3


@pytest.mark.parametrize(("text", "gpus"), [("", []), ("NoDevFiles", []), ("2,-1,3", ["2"])])
def test_the_list_of_gpus_ends_at_an_invalid_entry(monkeypatch, text, gpus):
    monkeypatch.setenv(VISIBLE, text)
    assert accelerators.visible_gpus() == gpus


def test_the_driver_tells_apart_tasks_that_both_see_gpu_0(monkeypatch, tmp_path):
    (tmp_path / "nvidia-smi").write_text('#!/bin/sh\necho "GPU 0: NVIDIA H100 (UUID: GPU-$OWN)"')
    (tmp_path / "nvidia-smi").chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.delenv(VISIBLE)
    pool = accelerators.gpu_pool()
    monkeypatch.setenv("OWN", "b")
    assert accelerators.visible_gpus() == ["0"] and accelerators.gpu_pool() != pool


def test_a_run_on_cpus_names_its_unused_gpus(monkeypatch):
    assert accelerators.unused_gpus("gpu") is None
    assert "ONLY CPUS, although it has 4 GPUs" in accelerators.unused_gpus("cpu")
    monkeypatch.setenv(VISIBLE, "")
    assert accelerators.unused_gpus("cpu") is None
    monkeypatch.setenv("SLURM_GPUS_ON_NODE", "8")
    assert "it has 8 GPUs" in accelerators.unused_gpus("cpu")


def write_metadata(site, versions):
    for package, version in versions.items():
        folder = site / f"{package}-{version}.dist-info"
        folder.mkdir()
        (folder / "METADATA").write_text(f"Name: {package}\nVersion: {version}\n")


@pytest.mark.parametrize(("extra", "torch"), [("cuda12", "<2.11"), ("cuda13", ">=2.11")])
def test_libraries_for_two_cudas_are_named_with_their_repair(extra, torch, monkeypatch, tmp_path):
    versions = {"jax": "0.12.1", "jaxlib": "0.12.1", f"jax_{extra}_plugin": "0.12.1"}
    write_metadata(tmp_path, versions | {"torch": "2.13.0", "nvidia_nccl_cu12": "2.27.5"})
    with monkeypatch.context() as patch:
        patch.setattr("sys.path", [str(tmp_path)])  # it hides the real installation
        before = accelerators.broken_cuda_installation()
        (later := tmp_path / "later").mkdir()
        write_metadata(later, {"nvidia_nccl_cu13": "2.29.7"})
        patch.setattr("sys.path", [str(tmp_path), str(later)])
        sentence = accelerators.broken_cuda_installation()
    assert before is None
    assert re.search("uninstall .*nvidia-nccl-cu12 nvidia-nccl-cu13`", sentence)
    assert re.search(rf"'jax\[{extra}]==0.12.1' 'torch[^']*{torch}", sentence)


@pytest.mark.parametrize(
    ("extra", "plugin", "matches"),
    [("cuda12", "0.7.2", False), ("cuda13", "0.12.0", False), ("cuda12", "0.12.1.dev3", True)],
)
def test_a_plugin_of_another_version_is_named_with_its_repair(
    extra, plugin, matches, monkeypatch, tmp_path, capsys
):
    write_metadata(tmp_path, {"jax": "0.12.1", "jaxlib": "0.12.1", f"jax_{extra}_plugin": plugin})
    jax.devices()  # they start with the real installation
    forget_printed()
    monkeypatch.syspath_prepend(tmp_path)

    prepare_process()  # it warns also if JAX finds the GPUs
    sentence = rf"{extra}-plugin has version {plugin}, .* 0.12.1: .* 'jax\[{extra}]==0.12.1'`"
    for text in (capsys.readouterr().err, accelerators.unused_gpus("cpu")):
        assert bool(re.search(sentence, text)) != matches


def test_the_host_that_differs_from_most_is_named():
    rows = [("a", "H100", "0.10"), ("b", "H100", "0.12"), ("c", "A100", "0.12")]
    [version] = version_problems([(host, {"jax": jax}) for host, _, jax in rows])
    [devices] = device_problems([(host, 8, kind) for host, kind, _ in rows])
    assert version.startswith("host a has jax 0.10, but host b has jax 0.12")
    assert devices.startswith("host c has a process with 8 A100 devices, but host a")


@pytest.mark.parametrize(
    ("platform", "devices", "given", "mode"),
    [
        ("gpu", 2, None, "GROUP"),
        ("gpu", 1, None, None),
        ("cpu", 8, None, None),
        ("gpu", 8, "PARALLEL", "PARALLEL"),
    ],
)
def test_several_gpus_of_a_process_launch_as_a_group(platform, devices, given, mode, monkeypatch):
    monkeypatch.setattr(os, "environ", {"NCCL_LAUNCH_MODE": given} if given else {})
    accelerators.group_launches(platform, devices)
    assert os.environ.get("NCCL_LAUNCH_MODE") == mode
