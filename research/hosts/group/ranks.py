"""Reads from the environment which process of a run this is, and where the processes connect.

    RESEARCH_COORDINATOR, RESEARCH_PROCESSES, RESEARCH_PROCESS    `research launch`, our templates
    OMPI_COMM_WORLD_SIZE, OMPI_COMM_WORLD_RANK                    `mpirun` of Open MPI
    SLURM_STEP_NUM_TASKS, SLURM_PROCID, SLURM_STEP_NODELIST       `srun`
    JOB_COMPLETION_INDEX                                          an Indexed Job of Kubernetes
    TPU_WORKER_HOSTNAMES, TPU_WORKER_ID                           the hosts of a TPU slice
      or TPU_PROCESS_ADDRESSES, TPU_PROCESS_ADDRESSES_PATH        or its processes
      with MEGASCALE_NUM_SLICES, _SLICE_ID, _COORDINATOR_ADDRESS  and of several slices

The first of these that is set is used. Without any, the run has a single process. Open MPI comes
before SLURM, because `mpirun` in a job starts its daemons with `srun`. RESEARCH_COORDINATOR alone,
or JAX's JAX_COORDINATOR_ADDRESS and JAX_COORDINATOR_PORT, replace only the address.

JAX's own detection is called only on Cloud TPU VMs without these variables. There, only the cloud's
metadata service knows the hosts. JAX asks it only if this machine has TPU chips. On other machines,
the detection does not serve: launchers do not import JAX, it does not know Open MPI 5, and it gives
a process one GPU, however many its task has.
"""

import importlib.util
import os
import re
import zlib
from collections.abc import Mapping
from dataclasses import dataclass, replace
from pathlib import Path

from research.errors import RunError, UserError
from research.hosts.system.jax_internals import tpu_cluster
from research.hosts.system.network import host_name

PORTS = (61440, 4096)
"""Port range of the coordinator: first port and number of ports. The job's number selects one."""

STEP_STRIDE = 1021
"""Distance between the ports of a SLURM job's steps, which may run at the same time."""

SHELLS = ("sh", "bash", "dash", "zsh", "ksh", "csh", "tcsh", "fish")

TPU_PORT = 8476

TPU_LISTS = ("TPU_PROCESS_ADDRESSES_PATH", "TPU_PROCESS_ADDRESSES", "TPU_WORKER_HOSTNAMES")
"""Variables that list the processes of a TPU slice. As in JAX, the first one that is set counts."""


@dataclass(frozen=True)
class Placement:
    """One process of a run that has several."""

    coordinator: str
    """Address of the coordinator, which process 0 runs: host:port, or unix:/path of a socket."""
    processes: int
    """Number of processes."""
    process: int
    """Number of this process, from 0."""
    host: str | None = None
    """Name of this host, if it is known."""


def detect_placement(
    environment: Mapping[str, str] = os.environ, may_use_tpus: bool = True
) -> Placement | None:
    """Returns the placement of this process, or None if the run has a single process.

    Raises UserError for invalid variables.
    """
    if environment.get("RESEARCH_COORDINATOR") and "RESEARCH_PROCESSES" in environment:
        return _research(environment)
    if environment.get("RESEARCH_PROCESSES") == "1":
        return None
    placement = _open_mpi(environment) or _slurm(environment) or _tpu(environment)
    if not placement and may_use_tpus and environment is os.environ and (found := tpu_slice()):
        placement = Placement(*found)
    if placement is None:
        return _research(environment)
    if placement.processes == 1:
        return None
    host, _, port = placement.coordinator.rpartition(":")
    if "JAX_COORDINATOR_PORT" in environment:
        port = str(_number(environment, "JAX_COORDINATOR_PORT"))
    return replace(placement, coordinator=_given_address(environment) or f"{host}:{port}")


def first_host(nodes: str) -> str:
    """Returns the first host of SLURM's list `nodes`, for example `gpu[03-05,9],login`."""
    host = re.sub(r"\[(\w+)[^\]]*\]", r"\1", nodes).partition(",")[0]
    if not host or nodes.startswith("["):
        raise UserError(f"SLURM_STEP_NODELIST must begin with the name of a host, but is {nodes!r}")
    return host


def _given_address(environment: Mapping[str, str]) -> str | None:
    """Returns the address of the coordinator, if the user has set one."""
    for name in ("RESEARCH_COORDINATOR", "JAX_COORDINATOR_ADDRESS"):
        if address := environment.get(name):
            host, _, port = address.rpartition(":")
            is_address = host and port.isdecimal() and int(port[:6]) <= 65535
            if not address.startswith("unix:/") and not is_address:
                raise UserError(f"{name} must be host:port or unix:/path, but is {address!r}")
            return address
    return None


def _research(environment: Mapping[str, str]) -> Placement | None:
    coordinator = environment.get("RESEARCH_COORDINATOR") and _given_address(environment)
    if not coordinator:
        return None
    # In Kubernetes, the manifest sets the number of processes, and the job sets the index.
    variables = {"RESEARCH_PROCESS": environment.get("JOB_COMPLETION_INDEX", ""), **environment}
    condition = "with RESEARCH_COORDINATOR, "
    processes = _number(variables, "RESEARCH_PROCESSES", condition)
    process = _number(variables, "RESEARCH_PROCESS", condition)
    if process >= processes:
        raise UserError(
            f"RESEARCH_PROCESS must be below RESEARCH_PROCESSES = {processes}, but is {process}: "
            "processes are numbered from 0"
        )
    return Placement(coordinator, processes, process)


def _slurm(environment: Mapping[str, str]) -> Placement | None:
    # The batch script of a job also has SLURM_NTASKS, but is only one process. This variable exists
    # only in processes that `srun` started.
    if "SLURM_STEP_NUM_TASKS" not in environment:
        return None
    if environment["SLURM_STEP_NUM_TASKS"] != "1" and _is_in_terminal_shell(environment):
        raise UserError(
            f"this shell of `srun --pty` is one of {environment['SLURM_STEP_NUM_TASKS']} tasks, "
            "but the others do not run your command: set RESEARCH_PROCESSES=1 to run it alone, or "
            "start it with `srun --overlap`"
        )
    host = first_host(environment.get("SLURM_STEP_NODELIST", "localhost"))
    job, step = (
        _number(environment, name) if environment.get(name, "").isdecimal() else 0
        for name in ("SLURM_JOB_ID", "SLURM_STEP_ID")
    )
    return Placement(
        f"{host}:{_port(job + STEP_STRIDE * step)}",
        _number(environment, "SLURM_STEP_NUM_TASKS"),
        _number(environment, "SLURM_PROCID"),
        environment.get("SLURMD_NODENAME"),
    )


def _is_in_terminal_shell(environment: Mapping[str, str]) -> bool:
    """Returns whether SLURM's task is an interactive shell. Only task 0 gets the terminal."""
    if "SLURM_PTY_PORT" not in environment or environment.get("SLURM_PROCID") != "0":
        return False
    if "SLURM_TASK_PID" not in environment:
        return True
    # `srun --pty research ...` has the same variables, and so has a step that the shell starts.
    try:
        command = Path("/proc", environment["SLURM_TASK_PID"], "cmdline").read_bytes()
    except OSError:
        return False
    program, *arguments = os.fsdecode(command).rstrip("\0").split("\0")
    return Path(program).name in SHELLS and all(word.startswith("-") for word in arguments)


def _open_mpi(environment: Mapping[str, str]) -> Placement | None:
    if "OMPI_COMM_WORLD_SIZE" not in environment:
        return None
    processes = _number(environment, "OMPI_COMM_WORLD_SIZE")
    process = _number(environment, "OMPI_COMM_WORLD_RANK")
    job, host, is_here = _mpirun(environment)
    port = _port(zlib.crc32(job.encode()))
    if processes == 1 or environment.get("OMPI_COMM_WORLD_LOCAL_SIZE") == str(processes):
        host = "127.0.0.1"
    elif (not host or (process == 0 and not is_here)) and not _given_address(environment):
        first = host_name() if process == 0 else "HOST_OF_RANK_0"
        raise UserError(
            "Open MPI does not tell the other hosts where rank 0 is: run mpirun on the host of "
            f"rank 0, or add `-x RESEARCH_COORDINATOR={first}:{port}` to its options"
        )
    return Placement(f"{host}:{port}", processes, process)


def _mpirun(environment: Mapping[str, str]) -> tuple[str, str, bool]:
    """Returns the name of the job, the host of `mpirun` ("": unknown), and whether it is this."""
    if uri := environment.get("OMPI_MCA_orte_hnp_uri"):  # Open MPI 4
        own_uri = environment.get("OMPI_MCA_orte_local_daemon_uri", uri)
        # An address that both hosts have, such as that of Docker's bridge, does not lead there.
        own = _addresses(own_uri)
        host = min(_addresses(uri), key=lambda address: address in own, default="")
        job = uri.partition(";")[0]
        return job, host, job == own_uri.partition(";")[0]
    # Open MPI 5: prterun-HOST-PID@0.DAEMON;tcp4://127.0.0.1:37299, where mpirun is daemon 0
    uri = environment.get("PMIX_SERVER_URI41") or environment.get("PMIX_SERVER_URI4", "")
    match = re.match(r"(\w+-(.+)-\d+)@\d+\.(\d+);", uri)
    if match is None:
        return environment.get("PMIX_NAMESPACE", ""), "", False
    return environment.get("PMIX_NAMESPACE", match[1]), match[2], match[3] == "0"


def _addresses(uri: str) -> list[str]:
    """Returns the addresses in `1531576320.0;tcp://10.96.0.1,10.148.0.1:34911;tcp6://[fd::1]:80`."""
    lists = re.findall(r"tcp[46]?://\[?([^;\]]+)\]?:\d+", uri)
    addresses = [address for text in lists for address in text.split(",")]
    return [f"[{a}]" if ":" in a else a for a in addresses if not a.startswith("fe80:")]


def _tpu(environment: Mapping[str, str]) -> Placement | None:
    variable = next(filter(environment.get, TPU_LISTS), None)
    if variable is None or "TPU_WORKER_ID" not in environment:
        return None
    hosts = _tpu_hosts(variable, environment[variable])
    index = _number(environment, "TPU_WORKER_ID")
    if index >= len(hosts):
        raise UserError(
            f"TPU_WORKER_ID must be below {len(hosts)}, the number of entries in "
            f"{variable}, but is {index}"
        )
    first, slices, own = hosts[0], 1, 0
    if environment.get("MEGASCALE_NUM_SLICES", "1") not in ("", "1"):
        slices, own = (_number(environment, f"MEGASCALE_{n}") for n in ("NUM_SLICES", "SLICE_ID"))
        first = environment.get("MEGASCALE_COORDINATOR_ADDRESS", "").partition(":")[0]
        if own >= slices:
            raise UserError(
                f"MEGASCALE_SLICE_ID must be below MEGASCALE_NUM_SLICES = {slices}, but is {own}"
            )
        if not first and not _given_address(environment):
            raise UserError(
                f"MEGASCALE_NUM_SLICES is {slices}, but no variable names the first host of slice "
                "0: set MEGASCALE_COORDINATOR_ADDRESS to it"
            )
    size = len(hosts)
    return Placement(f"{first}:{TPU_PORT}", slices * size, own * size + index, hosts[index])


def _tpu_hosts(variable: str, text: str) -> list[str]:
    """Returns the host of each process, from the `text` of one of the `TPU_LISTS`."""
    if variable.endswith("_PATH"):
        fix = "write the addresses of all processes into that file, with commas between them"
        try:
            listing = Path(text).read_text(errors="replace").strip()
        except OSError as error:
            raise UserError(f"{variable} {text} cannot be read ({error.strerror}): {fix}") from None
        if not listing:
            raise UserError(f"{variable} {text} is empty: {fix}")
        text = listing
    return [re.sub(r"^([^:]+|\[.+\]):\d+$", r"\1", entry.strip()) for entry in text.split(",")]


def _number(environment: Mapping[str, str], name: str, condition: str = "") -> int:
    value = environment.get(name, "")
    if not value.isdecimal():
        raise UserError(f"{condition}{name} must be a whole number, but is {value!r}")
    return int(value)


def _port(job: int) -> int:
    first, count = PORTS
    return first + job % count


SECONDS = 300
"""Time for which the name of the first host is awaited."""


def tpu_slice() -> tuple[str, int, int] | None:
    """Returns the coordinator's address, the number of processes and the number of this one, or
    None if this is no host of a TPU slice. Raises RunError if the detection fails."""
    if not _may_use_slice():
        return None
    try:
        cluster = tpu_cluster()
        if cluster is None or (processes := cluster.get_process_count()) == 1:
            return None
        return cluster.get_coordinator_address(SECONDS, None), processes, cluster.get_process_id()
    except (OSError, ValueError, RuntimeError) as error:
        raise RunError(
            f"JAX did not find the hosts of this TPU slice ({type(error).__name__}: "
            f"{str(error)[:200]}): set TPU_WORKER_HOSTNAMES and TPU_WORKER_ID on every host"
        ) from error


def _may_use_slice() -> bool:
    """Returns whether the question is worth an import of JAX, which launchers otherwise avoid."""
    is_alone = "1,1,1" in map(os.environ.get, ("TPU_PROCESS_BOUNDS", "TPU_HOST_BOUNDS"))
    is_allowed = "tpu" in (os.environ.get("JAX_PLATFORMS") or "tpu")
    has_library = "TPU_LIBRARY_PATH" in os.environ or importlib.util.find_spec("libtpu") is not None
    return is_allowed and has_library and not is_alone
