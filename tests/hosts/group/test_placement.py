"""The placement of a process, as SLURM, Open MPI, Kubernetes and TPU hosts describe it."""

import subprocess
import sys

import pytest

from research.errors import UserError
from research.hosts.group.ranks import Placement, detect_placement, first_host

SLURM = {
    "SLURM_JOB_ID": "8193",
    "SLURM_STEP_NUM_TASKS": "4",
    "SLURM_STEP_NODELIST": "gpu[03-05,9]",
    "SLURM_PROCID": "2",
    "SLURMD_NODENAME": "gpu05",
}


@pytest.mark.parametrize(
    ("environment", "expected"),
    [
        ({}, None),
        (SLURM, Placement("gpu03:61441", 4, 2, "gpu05")),
        # The script of a job has the number of tasks, but is not one of them.
        ({"SLURM_JOB_ID": "8193", "SLURM_NTASKS": "4", "SLURM_PROCID": "0"}, None),
        (SLURM | {"SLURM_STEP_NUM_TASKS": "1", "SLURM_PROCID": "0"}, None),
        (SLURM | {"RESEARCH_COORDINATOR": "ib3:7"}, Placement("ib3:7", 4, 2, "gpu05")),
        (SLURM | {"JAX_COORDINATOR_ADDRESS": "ib3:7"}, Placement("ib3:7", 4, 2, "gpu05")),
        (SLURM | {"JAX_COORDINATOR_PORT": "7"}, Placement("gpu03:7", 4, 2, "gpu05")),
        (
            {
                "RESEARCH_COORDINATOR": "research-hosts-0-0.research:7777",
                "RESEARCH_PROCESSES": "4",
                "JOB_COMPLETION_INDEX": "3",
            },
            Placement("research-hosts-0-0.research:7777", 4, 3),
        ),
        (
            {"TPU_WORKER_HOSTNAMES": "t-0,t-1,t-2,t-3", "TPU_WORKER_ID": "1"},
            Placement("t-0:8476", 4, 1, "t-1"),
        ),
        ({"TPU_WORKER_HOSTNAMES": "localhost", "TPU_WORKER_ID": "0"}, None),
        # Our own variables take precedence.
        (
            SLURM
            | {
                "RESEARCH_COORDINATOR": "10.0.0.1:7777",
                "RESEARCH_PROCESSES": "2",
                "RESEARCH_PROCESS": "1",
            },
            Placement("10.0.0.1:7777", 2, 1),
        ),
    ],
)
def test_the_environment_of_each_launcher_is_read(
    environment: dict[str, str], expected: Placement | None
) -> None:
    assert detect_placement(environment) == expected


@pytest.mark.parametrize(
    ("nodes", "first"),
    [
        ("gpu[03-05,9],login", "gpu03"),
        ("a,b", "a"),
        ("node7", "node7"),
        ("x[8,1-3]", "x8"),
        ("r[1-2]n[03,7]-ib,z", "r1n03-ib"),
    ],
)
def test_the_first_host_of_a_list(nodes: str, first: str) -> None:
    assert first_host(nodes) == first


def test_invalid_numbers_are_named() -> None:
    with pytest.raises(UserError, match="SLURM_PROCID must be a whole number, but is 'x'"):
        detect_placement(SLURM | {"SLURM_PROCID": "x"})
    with pytest.raises(UserError, match="TPU_WORKER_ID must be below 2, .* but is 4"):
        detect_placement({"TPU_WORKER_HOSTNAMES": "a,b", "TPU_WORKER_ID": "4"})


def test_the_first_step_of_a_job_has_the_address_that_jax_finds(monkeypatch):
    from jax._src.clusters import SlurmCluster

    for name, value in SLURM.items():
        monkeypatch.setenv(name, value)
    first, second = (detect_placement(SLURM | {"SLURM_STEP_ID": step}) for step in "01")
    assert first.coordinator == SlurmCluster.get_coordinator_address(None, None)
    assert second.coordinator != first.coordinator


RANK = {"OMPI_COMM_WORLD_SIZE": "4", "OMPI_COMM_WORLD_RANK": "3", "OMPI_COMM_WORLD_LOCAL_SIZE": "2"}
# The forms that Open MPI 4.1.4 and 5.0.11 set on a second host.
FOUR = {
    "OMPI_MCA_orte_hnp_uri": "832176128.0;tcp://172.17.0.1,10.77.0.2:35545",
    "OMPI_MCA_orte_local_daemon_uri": "832176128.1;tcp://172.17.0.1,10.77.0.3:42935",
}
FIVE = {"PMIX_SERVER_URI41": "prterun-gpu-1-10394@0.1;tcp4://127.0.0.1:58203"}


@pytest.mark.parametrize(
    ("variables", "host"),
    [
        (FOUR, "10.77.0.2"),
        (FOUR | SLURM, "10.77.0.2"),
        (FOUR | {"OMPI_COMM_WORLD_LOCAL_SIZE": "4"}, "127.0.0.1"),
        ({"OMPI_MCA_orte_hnp_uri": "65536.0;tcp6://[fe80::b9b,fd00::2]:43370"}, "[fd00::2]"),
        (FIVE, "gpu-1"),
        ({"RESEARCH_COORDINATOR": "n7:7777"}, "n7"),
    ],
)
def test_a_rank_of_open_mpi_finds_rank_0(variables, host):
    found = detect_placement(RANK | variables)
    assert (found.coordinator.rpartition(":")[0], found.processes, found.process) == (host, 4, 3)


def test_jobs_of_open_mpi_get_different_ports():
    jobs = [{"OMPI_MCA_orte_hnp_uri": f"{job << 16}.0;tcp://10.0.0.1:1"} for job in range(1, 9)]
    assert len({detect_placement(RANK | job).coordinator for job in jobs}) == 8


@pytest.mark.parametrize("variables", [FOUR, FIVE, {}])
def test_rank_0_away_from_mpirun_says_what_to_set(variables):
    with pytest.raises(UserError, match="-x RESEARCH_COORDINATOR="):
        detect_placement(RANK | variables | {"OMPI_COMM_WORLD_RANK": "0"})


def test_the_hosts_of_several_tpu_slices_are_numbered_slice_after_slice():
    """The numbers are those of `get_process_id` in JAX's cloud_tpu_cluster.py."""
    common = {"MEGASCALE_NUM_SLICES": "2", "MEGASCALE_COORDINATOR_ADDRESS": "a0:8080"}
    found = []
    for number, hosts in enumerate(("a0,a1", "b0,b1")):
        own = common | {"MEGASCALE_SLICE_ID": str(number), "TPU_WORKER_HOSTNAMES": hosts}
        found += [detect_placement(own | {"TPU_WORKER_ID": worker}) for worker in "01"]
    assert found == [Placement("a0:8476", 4, n, h) for n, h in enumerate(["a0", "a1", "b0", "b1"])]
    for name, value in (("MEGASCALE_SLICE_ID", "2"), ("MEGASCALE_COORDINATOR_ADDRESS", "")):
        with pytest.raises(UserError, match=name):
            detect_placement(own | {"TPU_WORKER_ID": "0", name: value})


def test_the_addresses_of_tpu_processes_come_before_the_names_of_their_hosts(tmp_path):
    addresses, file = "a:8471,a:8472,b:8471,b:8472", tmp_path / "addresses"
    hosts = {"TPU_WORKER_HOSTNAMES": "a,b", "TPU_WORKER_ID": "2"}
    expected = Placement("a:8476", 4, 2, "b")
    assert detect_placement(hosts | {"TPU_PROCESS_ADDRESSES": addresses}) == expected
    in_file = hosts | {"TPU_PROCESS_ADDRESSES": "c:1", "TPU_PROCESS_ADDRESSES_PATH": str(file)}
    with pytest.raises(UserError, match="TPU_PROCESS_ADDRESSES_PATH .* cannot be read"):
        detect_placement(in_file)
    file.write_text(addresses + "\n")
    assert detect_placement(in_file) == expected


@pytest.mark.skipif(sys.platform != "linux", reason="SLURM runs on Linux")
@pytest.mark.parametrize("script", [[], ["-c", "echo; read; read"]], ids=["shell", "script"])
def test_an_interactive_shell_waits_for_no_other_task(script):
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "bufsize": 0}
    with subprocess.Popen(["bash", "--norc", *script], **pipes) as task:
        task.stdin.write(b"echo\n")
        task.stdout.readline()  # it has started
        terminal = {"SLURM_PTY_PORT": "1", "SLURM_PROCID": "0", "SLURM_TASK_PID": str(task.pid)}
        assert detect_placement(SLURM | terminal | {"RESEARCH_PROCESSES": "1"}) is None
        if script:
            assert detect_placement(SLURM | terminal).processes == 4
        else:
            with pytest.raises(UserError, match="set RESEARCH_PROCESSES=1"):
                detect_placement(SLURM | terminal)
