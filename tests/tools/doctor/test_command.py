"""`research doctor` in several processes, on one host and on several."""

import json
import math

import pytest

from research.errors import UserError
from research.hosts.system.hardware import hardware_in
from tests.deployment.cluster import Slurm, mpirun
from tests.deployment.machines import Machines, why_not

pytestmark = pytest.mark.distributed

PATIENT = ("--join-seconds", 200, "--test-seconds", 200)
SECRETS = {"RESEARCH_SECRET": "5e" * 32, "WANDB_API_KEY": "not-for-reports"}


def needs(*programs):
    reason = why_not(*programs)
    return pytest.mark.skipif(reason is not None, reason=str(reason))


def examine(machines, status, **variables_by_host):
    """Runs the doctor on all machines, and returns its report."""
    common = SECRETS | {"RESEARCH_COORDINATOR": "n1:7000", "JAX_NUM_CPU_DEVICES": "2"}
    common["RESEARCH_PROCESSES"] = str(len(machines.names))
    started = [
        machines.start(
            *(name, "research", "doctor", "--json", "report.json", *PATIENT),
            **common | {"RESEARCH_PROCESS": str(number)} | variables_by_host.get(name, {}),
        )
        for number, name in enumerate(machines.names)
    ]
    assert {process.wait(300) for process in started} == {status}, machines.logs()
    text = (machines.folder / "report.json").read_text()
    for unwanted in ("Traceback", *SECRETS.values()):
        assert unwanted not in text + machines.logs()
    return json.loads(text)


def assert_healthy(report, devices):
    assert report["format"] == 1 and report["complete"] and not report["problems"]
    assert report["folder"]["shared"] and report["folder"]["lock"] == "flock"
    assert sum(len(each["flops_per_second"]) for each in report["matmul"]) == devices
    assert sum(len(each["bytes_per_second"]) for each in report["matmul"]) == devices
    with pytest.raises(UserError, match="describes CPUs"):
        hardware_in(report)
    # The planner reads the same report from GPUs.
    gpu = {"platform": "gpu", "device_kind": "a GPU", "memory_bytes": 10**9}
    assert hardware_in(report | {"devices": [row | gpu for row in report["devices"]]})[1] == devices
    assert report["all_reduce"][0]["bus_bytes_per_second"] > 0
    sharded, [alone] = report["steps"][-1], report["reference"]
    assert (sharded["mesh"], alone["mesh"]) == (f"fsdp {devices}", "1 device")
    # An untrained model guesses among 64 tokens.
    assert sharded["metrics"]["loss"][0] == pytest.approx(math.log(64), abs=0.1)
    assert 0 < report["bfloat16"][0]["differences"]["embedding"] < 0.02


@pytest.mark.exhaustive
@pytest.mark.flaky(reruns=1)
@needs()
def test_two_healthy_hosts(tmp_path):
    with Machines(tmp_path, ["n1", "n2"]) as machines:
        report = examine(machines, 0)
    assert_healthy(report, devices=4)
    assert [(each["host"], each["reached"]) for each in report["network"]] == [("n1", 1), ("n2", 1)]
    assert not report["skipped"] and not (tmp_path / "runs").exists()


@pytest.mark.exhaustive
@pytest.mark.flaky(reruns=1)
@needs()
def test_each_fault_of_three_hosts_gets_a_sentence(tmp_path):
    packages = tmp_path / "packages"
    (packages / "flax-0.1.dist-info").mkdir(parents=True)
    (packages / "flax-0.1.dist-info/METADATA").write_text("Name: flax\nVersion: 0.1\n")
    (packages / "jaxlib.py").write_text("raise ImportError('no AVX')")
    (tmp_path / "runs").mkdir()
    with Machines(tmp_path, ["n1", "n2", "n3"]) as machines:
        for host, other in (("n2", "n3"), ("n3", "n2")):
            machines.run(host, "ip", "route", "add", "unreachable", machines.addresses[other])
        machines.run("n2", "mount", "--bind", "-o", "ro", "runs", "runs")
        path = f"{packages}:{machines.environment['PYTHONPATH']}"
        other_devices = {"JAX_NUM_CPU_DEVICES": "1", "CUDA_VISIBLE_DEVICES": "0"}
        report = examine(machines, 1, n2=other_devices, n3={"PYTHONPATH": path})
    beginnings = [
        "host n3 has flax 0.1, but host n1 has flax",
        "host n2 cannot reach host n3 at 10.77.0.4 (No route to host)",
        "host n3 cannot reach host n2",
        f"on host n2, {tmp_path}/runs cannot be used (Read-only file system)",
        "on host n3, JAX does not start (ImportError: no AVX)",
        "host n2 has a process with 1 cpu device, but host n1 has a process with 2",
        "THIS RUN USES ONLY CPUS, although it has 1 GPU on host n2",
    ]
    for problem, beginning in zip(report["problems"], beginnings, strict=True):
        assert problem.startswith(beginning) and problem in machines.output("n1")
    assert report["skipped"].keys() == {"lock", "all_reduce", "steps", "bfloat16"}


@pytest.mark.exhaustive
@pytest.mark.flaky(reruns=1)
def test_a_launch_passes_on_the_report_and_blames_no_process(research, tmp_path):
    words = ["launch", "--processes", 2, "--", "doctor", tmp_path, *PATIENT, "--json"]
    done = research(*words, status=1, XLA_FLAGS="--xla_misspelled")
    [problem] = json.loads(done.stdout)["problems"]
    assert "JAX does not start" in problem and "--xla_misspelled" in problem
    assert done.stderr.count("error:") == 1 and done.stderr.endswith("error: found 1 problem\n")


@pytest.mark.flaky(reruns=1)
@pytest.mark.exhaustive
@needs("slurmd", "mpirun")
@pytest.mark.parametrize("starter", ["srun", "mpirun"])
def test_a_scheduler_starts_it(starter, tmp_path):
    words = ["research", "doctor", "--json", tmp_path / "report.json", *PATIENT]
    with Machines(tmp_path, ["n1", "n2"]) as machines:
        if starter == "srun":
            Slurm(machines).run("srun", "-N2", *words)
        else:
            done = mpirun(machines, "mpirun", 1, *words, on="n1")
            assert done.returncode == 0, done
    assert_healthy(json.loads((tmp_path / "report.json").read_text()), devices=2)
