"""Open MPI, the pods of a JobSet, and hosts that do not fit together, on two machines."""

import os
import secrets
import sys

import pytest
import yaml

from tests.deployment.cluster import mpirun
from tests.deployment.machines import ROOT, Machines, why_not
from tests.deployment.paced_runs import PacedRun

pytestmark = [pytest.mark.distributed, pytest.mark.long]

CHECKS = """
import os, pathlib
from research.errors import UserError
from research.hosts.group import consistency, processes
processes.initialize()
consistency.VISIBLE_SECONDS = 0
print("shared:", consistency.folder_problems(pathlib.Path()))
print(*consistency.folder_problems(pathlib.Path("/dev/shm")))
try:
    consistency.check_hosts(pathlib.Path())
except UserError as error:
    print(error)
"""

OTHER_DEVICES = "host n2 has a process with 4 cpu devices"


@pytest.fixture
def machines(tmp_path):
    if reason := why_not("mpirun"):
        pytest.skip(reason)
    with Machines(tmp_path, ["n1", "n2"]) as machines:
        machines.environment["RESEARCH_SECRET"] = secrets.token_hex(32)
        yield machines


@pytest.mark.exhaustive
def test_open_mpi_trains_on_two_hosts(machines):
    """MPIRUN selects another installation of Open MPI."""
    run = PacedRun(machines, steps=20)
    run.hurry()
    words = ["research", "train", run.config, "--run.directory", run.folder, "--resume"]
    result = mpirun(machines, os.environ.get("MPIRUN", "mpirun"), 1, *words, on="n1")
    assert result.returncode == 0, result.stderr
    assert "mesh data 2 × fsdp 2, 2 processes" in result.stdout
    run.check_losses()


def test_a_host_with_another_disk_or_other_devices_is_named(machines):
    machines.environment |= {"RESEARCH_COORDINATOR": "n1:7777", "RESEARCH_PROCESSES": "2"}
    started = [
        machines.start(
            host, sys.executable, "-c", CHECKS, RESEARCH_PROCESS=rank, JAX_NUM_CPU_DEVICES=devices
        )
        for host, rank, devices in (("n1", "0", "2"), ("n2", "1", "4"))
    ]
    assert [process.wait() for process in started] == [0, 0], machines.logs()
    for output in map(machines.output, machines.names):
        assert "shared: []" in output
        assert "host n2 does not see what host n1 writes to /dev/shm" in output
        assert OTHER_DEVICES in output


@pytest.mark.exhaustive
def test_an_elastic_launch_names_a_host_with_other_devices(machines):
    launch = "research launch --processes 1 --elastic 2:2 --rendezvous n1:7777 -- train digits"
    started = [
        machines.start(host, *launch.split(), JAX_NUM_CPU_DEVICES=devices)
        for host, devices in (("n1", "2"), ("n2", "4"))
    ]
    assert [process.wait() for process in started] == [2, 2], machines.logs()
    assert OTHER_DEVICES in machines.output("n1")
    assert not (machines.folder / "runs").exists()


@pytest.mark.exhaustive
@pytest.mark.flaky(reruns=1)
@pytest.mark.parametrize("replaced", ["n2", pytest.param("n1", marks=pytest.mark.exhaustive)])
def test_a_replaced_pod_joins_the_run(machines, replaced):
    """The script of jobset.yaml runs as it is. n1 is the pod with the rendezvous."""
    manifest = yaml.safe_load((ROOT / "scripts" / "launch" / "jobset.yaml").read_text())
    pod = manifest["spec"]["replicatedJobs"][0]["template"]["spec"]["template"]["spec"]
    [container] = pod["containers"]
    [address] = [each["value"] for each in container["env"] if each["name"] == "RENDEZVOUS"]
    run = PacedRun(machines)

    def start(name):
        variables = {"HOSTNAME": name, "RENDEZVOUS": address, "CONFIG": str(run.config)}
        return machines.start(name, *container["command"], **variables)

    def publish():
        for name in machines.names:
            machines.publish_names(name, [(address.partition(":")[0], "n1")])

    pods = {name: start(name) for name in machines.names}
    machines.wait(lambda: all("cannot find the address" in machines.output(name) for name in pods))
    publish()
    run.trains_on("n1", "n2")
    machines.power_off(replaced)
    run.hurry()
    machines.boot(replaced)
    publish()
    pods[replaced] = start(replaced)  # before the others have noticed the loss
    assert [pod.wait(300) for pod in pods.values()] == [0, 0], machines.logs()
    assert "restored step" in machines.output("n1") + machines.output("n2")
    run.check_losses()
    assert start("n2").wait(300) == 0  # a pod that comes after the end waits for nobody


@pytest.mark.exhaustive
def test_an_elastic_launch_names_a_host_that_does_not_see_its_run(machines):
    """Each host has its own /dev/shm, and only n2 finds a run there."""
    launch = "research launch --processes 1 --elastic 2:2 --rendezvous n1:7777 -- train digits"
    launch += " --run.directory /dev/shm/run --resume"
    write = (
        "from research.runs.preparation.saved_experiment import *; "
        "run = RunFolder(Path('/dev/shm/run')); run.create(); "
        "save_experiment(Experiment.load(Path('digits')), run)"
    )
    assert machines.start("n2", sys.executable, "-c", write).wait() == 0, machines.logs()
    started = [machines.start(host, *launch.split()) for host in machines.names]
    assert [process.wait() for process in started] == [2, 2], machines.logs()
    assert "host n1 does not see the run that host n2 sees" in machines.output("n1")
