"""Connects the processes of a run through JAX's coordination service, and synchronizes them.

Each host runs the same program in one or more processes, and `jax.distributed` connects them.
`research.hosts.group.ranks` reads their number and the coordinator's address from the environment.
A launcher that can continue after the death of a process also sets

    RESEARCH_SERVICE       `apart`: the coordinator is a separate process, not a part of process 0
    RESEARCH_ADDRESS       address at which the other hosts reach this process

If a run has a single process, the functions here return at once. JAX is imported only inside
functions, so that the launcher and `--help` start fast.

`on_process_0` does work once for all processes. `to_host` brings sharded arrays into host memory.
"""

import atexit
import functools
import json
import os
import re
import signal
import socket
import sys
import threading
from collections.abc import Callable
from dataclasses import asdict
from typing import Any

from research.base.outages import status_of
from research.base.threads import within
from research.errors import HoldsRun, RunError, UserError
from research.hosts.group import failures, ranks
from research.hosts.launcher.supervision import (
    end_with_launcher,
    follow_launcher,
    is_elastic,
    is_loading,
    report_compilations,
)
from research.hosts.launcher.watchdog import SLOW_PHASE_SECONDS, heartbeat_seconds
from research.hosts.system import accelerators, cpu, jax_internals
from research.hosts.system.cpu import create_virtual_devices
from research.hosts.system.jax_internals import connect_client, set_address
from research.hosts.system.network import (
    PrivateSocket,
    host_name,
    is_loopback,
    is_unix,
    own_address,
    route_to,
)

RENDEZVOUS_SECONDS = 300
"""Time that a process waits for the others to connect to the coordinator."""

MAX_UNCONNECTED = 2048
"""Maximum number of CPU devices without a connection. XLA takes more of them for devices of several
processes, and does not compile programs for them."""


def connect_to_itself() -> None:
    """Connects this process to itself, so that it can have more than `MAX_UNCONNECTED` devices."""
    import jax

    jax.config.update("jax_cpu_collectives_implementation", "gloo")
    connection = PrivateSocket()
    atexit.register(connection.close)
    connect(connection.address, 1, 0, RENDEZVOUS_SECONDS)


def connect(coordinator: str, processes: int, process: int, seconds: int) -> None:
    """Connects to the coordinator in process 0. Raises RunError after `seconds`."""
    import jax

    host, _, port = coordinator.rpartition(":")
    is_local = is_unix(coordinator) or is_loopback(host)
    if not is_unix(coordinator):  # gRPC would connect through an HTTP proxy if there is one
        direct = os.environ.get("no_grpc_proxy") or os.environ.get("no_proxy")  # noqa: SIM112
        os.environ.update(no_grpc_proxy=",".join(filter(None, [direct, host.strip("[]")])))
    jax.config.update("jax_check_proxy_envs", False)
    bound = coordinator
    if process == 0 and not is_unix(coordinator):
        _check_port(host if is_local else "", int(port))
        if not is_local:
            address = own_address(host) or "::"
            bound = f"[{address}]:{port}" if ":" in address else f"{address}:{port}"
    initialize_jax = functools.partial(
        jax.distributed.initialize,
        coordinator_address=coordinator,
        num_processes=processes,
        process_id=process,
        cluster_detection_method="deactivate",
        initialization_timeout=seconds + 3600,
        heartbeat_timeout_seconds=heartbeat_seconds(),
        # The coordinator has no authentication, so other networks must not reach it.
        coordinator_bind_address=bound,
    )
    try:
        # After its own timeout, JAX aborts the process, which Python cannot catch. So our timeout
        # is shorter.
        within(seconds, initialize_jax)
    except TimeoutError:
        raise RunError(
            f"process {process} of {processes} waited {seconds} s for the others at "
            f"{coordinator}: check that all {processes} processes run, and that host "
            f"{host_name()} can reach process 0 at this address"
        ) from None


def connect_to_service(coordinator: str, processes: int, process: int) -> None:
    """Connects to a coordinator that is a separate process."""
    import jax

    try:
        connect_client(coordinator, processes, process, RENDEZVOUS_SECONDS, heartbeat_seconds())
    except RuntimeError as error:
        # This is no UserError: the other process may have died just now, and the supervisor will
        # try again.
        raise TimeoutError(
            f"process {process} of {processes} on {socket.gethostname()} waited "
            f"{RENDEZVOUS_SECONDS} s for the others at {coordinator}"
        ) from error
    atexit.register(jax.distributed.shutdown)


def _check_port(host: str, port: int) -> None:
    """Raises UserError if the port is in use, because JAX would end in a segmentation fault."""
    with socket.socket() as probe:
        # Ignore connections that an earlier run left in TIME_WAIT.
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind((host, port))
        except OSError as error:
            raise UserError(
                f"the coordinator cannot listen on port {port} ({error.strerror}): set another "
                "port in RESEARCH_COORDINATOR"
            ) from error


# Number and rank of this process --------------------------------------------------------------


def rendezvous() -> Any:
    """Returns JAX's state of the connection, or None if the run has a single process."""
    return jax_internals.connection()


def index() -> int:
    """Returns the number of this process, from 0."""
    connection = rendezvous()
    return 0 if connection is None else connection.process_id


def count() -> int:
    """Returns the number of processes in the run."""
    connection = rendezvous()
    return 1 if connection is None else connection.num_processes


def is_first() -> bool:
    """Returns whether this is process 0, which prints messages and writes the shared files."""
    return index() == 0


@functools.cache
def _gathered_jax_indices() -> tuple[int, ...]:
    import jax

    return tuple(map(int, gather_from_processes("JAX's index", str(jax.process_index()))))


def jax_indices() -> tuple[int, ...]:
    """Returns the `jax.process_index()` of each process. All must make the first call together.

    Devices and Orbax use these numbers. On TPU pods they follow the chips, and differ from `index`.
    """
    return tuple(range(count())) if rendezvous() is None else _gathered_jax_indices()


# Connecting -----------------------------------------------------------------------------------


_is_alone = False


def join_processes() -> None:
    """Connects this process to the others of a multi-host job, like `jax.distributed.initialize`.

    It finds the other processes from the environment variables of `srun`, `mpirun` or Reigen's own
    launcher. If there are none, or with RESEARCH_PROCESSES=1, each process works alone.

    `jit`, `shard`, `train`, `resume`, `branch`, `open_run` and `Stepper` connect the processes
    themselves. But JAX cannot connect them once it has started its devices. So call this function
    at the top of a script that uses JAX earlier, for example to create an array.

    As after `jax.distributed.initialize`, SIGTERM then no longer ends the process. JAX catches it,
    so that Orbax's CheckpointManager can save. If your script has already installed its own handler
    for SIGTERM, that handler stays in effect instead.

    Raises:
        UserError: if JAX has already started its devices without the other processes.
        RunError: if the processes could not connect.

    Example:
        >>> import jax
        >>> import research
        >>> research.join_processes()  # does nothing in a single process
        >>> jax.process_count()
        1
    """
    join(uses_preemption_service=signal.getsignal(signal.SIGTERM) == signal.SIG_DFL)


def join_for_run() -> None:
    """Connects the processes of a run, which handles signals itself."""
    join(uses_preemption_service=False)
    is_main = threading.current_thread() is threading.main_thread()
    if count() > 1 and is_main and (handler := signal.getsignal(signal.SIGTERM)) is not None:
        # The script may have started the preemption service, whose handler Python does not see.
        # It would swallow a signal while the run reads its data.
        signal.signal(signal.SIGTERM, handler)


def join(uses_preemption_service: bool) -> None:
    """Connects the processes of a script, unless they are connected or stay alone."""
    if _is_alone or rendezvous() is not None or os.environ.get("RESEARCH_PROCESSES") == "1":
        return
    if (detected := ranks.detect_placement()) is None:
        return
    if jax_internals.has_backend():
        raise UserError(
            f"this is one of {detected.processes} processes, but it has used JAX before they were "
            "connected: call research.join_processes() at the top of the script, or set "
            "RESEARCH_PROCESSES=1 if each process trains runs of its own"
        )
    initialize(uses_preemption_service=uses_preemption_service)


def stay_alone() -> None:
    """Lets this process train runs of its own, even if a scheduler has started several."""
    global _is_alone
    _is_alone = True


def initialize(cpu_devices: int | None = None, uses_preemption_service: bool = False) -> None:
    """Connects to the other processes, if the environment names any. Call it before using JAX.

    Args:
        cpu_devices: number of CPU devices to simulate in this process; it then uses no other
            platform.
        uses_preemption_service: whether JAX may catch SIGTERM, for a user's own loop.

    Raises:
        UserError: the variables are invalid, or a host has more processes than GPUs.
        RunError: the processes did not connect within `RENDEZVOUS_SECONDS`.
    """
    if cpu_devices is not None and cpu_devices < 1:
        raise UserError(f"--cpu-devices must be 1 or more, but is {cpu_devices}")
    detected = ranks.detect_placement(may_use_tpus=cpu_devices is None)
    end_with_launcher()
    follow_launcher()
    report_compilations()

    import jax

    if cpu_devices is not None:
        jax.config.update("jax_platforms", "cpu")
        create_virtual_devices(cpu_devices)
    elif "JAX_NUM_CPU_DEVICES" in os.environ:  # they need threads too
        create_virtual_devices(jax.config.values["jax_num_cpu_devices"])
    if rendezvous() is not None:
        return
    if detected is None:
        stay_alone()
        if (cpu_devices or 1) > MAX_UNCONNECTED:
            connect_to_itself()
        return
    coordinator, processes, process = detected.coordinator, detected.processes, detected.process
    jax.config.update("jax_cpu_collectives_implementation", "gloo")
    # `StopRequest` replaces JAX's preemption service. The service ignores SIGINT, and catches
    # SIGTERM from now on, even during the first compilation, when nothing reacts to it.
    if not uses_preemption_service:
        jax.config.update("jax_enable_preemption_service", False)
    if address := os.environ.get("RESEARCH_ADDRESS"):
        set_address(address)
    if os.environ.get("RESEARCH_SERVICE") == "apart":
        connect_to_service(coordinator, processes, process)
    else:
        connect(coordinator, processes, process, RENDEZVOUS_SECONDS)
    failures.follow(rendezvous())
    sys.excepthook = failures.end_with_traceback
    gpus = accelerators.usable_gpus() if cpu_devices is None else []
    is_on_cpus = cpu_devices is not None or not (gpus or accelerators.uses_tpus())
    if is_on_cpus:
        cpu.avoid_preemption()
    if not is_elastic():  # its launcher has divided the GPUs
        _divide_hosts(coordinator, gpus, is_on_cpus)


def _divide_hosts(coordinator: str, gpus: list[str], is_on_cpus: bool) -> None:
    """Gives this process its share of the host's `gpus` or cores, and the address at which
    others reach it.

    Processes that see the same GPUs or cores divide them. So those that a scheduler, a script or
    JAX_LOCAL_DEVICE_IDS has assigned already stay as they are.
    """
    import jax

    if gpus and jax.config.values["jax_cuda_visible_devices"] != "all":
        gpus = []
    pool = accelerators.gpu_pool(gpus) if gpus else cpu.core_pool() if is_on_cpus else ""
    route = None if is_unix(coordinator) else route_to(coordinator.rpartition(":")[0])
    texts = gather_from_processes("places", json.dumps([pool, route]))
    pools, routes = zip(*map(json.loads, texts), strict=True)
    position = pools[: index()].count(pool)
    if is_on_cpus:
        cpu.take_cores(position, pools.count(pool))
    elif gpus and pools.count(pool) > 1:
        share = accelerators.equal_shares(len(gpus), pools.count(pool), position == 0)[position]
        for option in ("jax_cuda_visible_devices", "jax_rocm_visible_devices"):
            jax.config.update(option, ",".join(map(str, share)))
    # The coordinator's host learns its address from the others.
    address = route[0] if route else next((other[1] for other in routes if other), None)
    if address and not os.environ.get("RESEARCH_ADDRESS"):
        set_address(address)


# Waiting for each other -----------------------------------------------------------------------


def _patience() -> float:
    """Returns the time that a process waits for the others (seconds)."""
    return 365 * 86400.0 if is_loading() else SLOW_PHASE_SECONDS


def _wait[Result](
    name: str, call: Callable[[str, int], Result], key: str, seconds: float
) -> Result:
    """Returns what a blocking `call` of JAX's client returns for a `key`."""
    try:
        return failures.wait_for(lambda: call(key, round(1000 * seconds)))
    except RuntimeError as error:
        if "DEADLINE_EXCEEDED" in str(error):
            raise TimeoutError(
                f"not all processes reached {name!r} within {seconds:g} s: {error}"
            ) from error
        if not _LOST.match(str(error)):
            raise
        raise failures.LostConnection(f"this one was waiting for {name!r}") from error


_LOST = re.compile(r"UNAVAILABLE|CANCELLED|ABORTED|INTERNAL: Barrier failed")
"""Beginnings of the errors of a service that has gone, or that has lost a process."""

_barriers: dict[str, int] = {}
_broadcasts: dict[str, int] = {}
_gathers: dict[str, int] = {}


def barrier(name: str, seconds: float | None = None) -> None:
    """Waits until every process has called this function with the same `name`.

    This uses no device. Raises TimeoutError with the missing processes after `seconds`. The
    default is an hour, and no limit while the processes load data.
    """
    connection = rendezvous()
    if connection is None:
        return
    seconds = _patience() if seconds is None else seconds
    _barriers[name] = _barriers.get(name, 0) + 1  # an identifier may be used only once
    key = f"research/{name}/{_barriers[name]}"
    _wait(name, connection.client.wait_at_barrier, key, seconds)


def gather_from_processes(name: str, value: str) -> list[str]:
    """Returns the `value` of every process, in the order of the process numbers.

    All processes have to call this function equally often with the same `name`.
    """
    connection = rendezvous()
    if connection is None:
        return [value]
    _gathers[name] = _gathers.get(name, 0) + 1  # a key may be set only once
    key = f"research/gathered/{name}/{_gathers[name]}"
    client = connection.client
    client.key_value_set(f"{key}/{index()}", value)
    _wait(name, client.wait_at_barrier, key, _patience())
    values = {path.rpartition("/")[2]: text for path, text in client.key_value_dir_get(f"{key}/")}
    if is_first() and _gathers[name] > 1:  # all processes have read the earlier values
        client.key_value_delete(f"research/gathered/{name}/{_gathers[name] - 1}/")
    return [values[str(other)] for other in range(count())]


def fail_together(name: str, problem: str) -> None:
    """Raises RunError on all processes if one of them has a `problem`, which is a sentence or "".

    All processes have to call this function equally often with the same `name`.
    """
    failure = json.dumps(asdict(failures.Failure(index(), problem, 1))) if problem else ""
    for text in gather_from_processes(name, failure):
        if text and not problem:
            problem = str(failures.Failure(**json.loads(text)))
    if problem:
        raise RunError(problem)


def broadcast_from_process_0(name: str, value: str) -> str:
    """Returns the `value` of process 0 on every process.

    All processes have to call this function equally often with the same `name`.
    """
    connection = rendezvous()
    if connection is None:
        return value
    _broadcasts[name] = _broadcasts.get(name, 0) + 1  # a key may be set only once
    key = f"research/shared/{name}/{_broadcasts[name]}"
    if is_first():
        connection.client.key_value_set(key, value)
        return value
    return _wait(name, connection.client.blocking_key_value_get, key, _patience())


class Board:
    """The latest value of each process, which JSON must be able to hold. Nobody waits for another
    process."""

    def __init__(self, name: str):
        self._folder = f"research/{name}/"
        self._own: dict[int, Any] = {}

    def post(self, value: Any) -> None:
        """Replaces the value of this process."""
        self._own = {index(): value}
        if (connection := rendezvous()) is not None:
            key = f"{self._folder}{index()}"
            connection.client.key_value_set(key, json.dumps(value), allow_overwrite=True)

    def read(self) -> dict[int, Any]:
        """Returns the values that have been posted, in the order of the processes."""
        if (connection := rendezvous()) is None:
            return self._own
        entries = connection.client.key_value_dir_get(self._folder)
        values = {int(key.rpartition("/")[2]): json.loads(text) for key, text in entries}
        return dict(sorted(values.items()))


WAITING_SECONDS = 6 * 3600.0
"""Time for which the others wait, because process 0 may copy terabytes."""


def on_process_0[Result](action: Callable[[], Result]) -> Result:
    """Calls `action` on process 0, while the others wait.

    All return its result, which JSON must be able to hold, or raise its UserError.
    """
    if count() == 1:
        return action()
    outcome: dict[str, Any] = {}
    if is_first():
        try:
            outcome["result"] = action()
        except UserError as error:
            if status_of(error) != 2:  # only this error has the cause
                raise
            outcome = {"error": str(error), "holds_run": isinstance(error, HoldsRun)}
    barrier("work of process 0", WAITING_SECONDS)
    outcome = json.loads(gather_from_processes("work of process 0", json.dumps(outcome))[0])
    if "error" in outcome:
        raise (HoldsRun if outcome["holds_run"] else UserError)(outcome["error"])
    return outcome["result"]


def on_each_process[Result](name: str, action: Callable[[], Result]) -> list[Result]:
    """Calls `action` on every process. Returns all results, which JSON must be able to hold.

    If it fails on one process, all raise its UserError, or else a RunError. Calls in different
    threads need different names.
    """
    if count() == 1:
        return [action()]
    outcome: dict[str, Any]
    try:
        outcome = {"result": action()}
    except Exception as error:
        status = status_of(error)
        outcome = {"failure": asdict(failures.Failure(index(), str(error) or repr(error), status))}
    barrier(name, WAITING_SECONDS)
    outcomes = [json.loads(text) for text in gather_from_processes(name, json.dumps(outcome))]
    for failure in (failures.Failure(**each["failure"]) for each in outcomes if "failure" in each):
        raise (UserError if failure.status == 2 else RunError)(str(failure))
    return [each["result"] for each in outcomes]


MESSAGE_BYTES = 2**21
"""Size of the parts in which `send_from_process_0` sends its bytes."""


def send_from_process_0(content: bytes, is_receiver: bool) -> bytes:
    """Returns the `content` of process 0 on each receiver. All of several processes must call."""
    client, folder = rendezvous().client, "research/bytes/"
    if is_first():
        for start in range(0, len(content), MESSAGE_BYTES):
            client.key_value_set_bytes(f"{folder}{start}", content[start : start + MESSAGE_BYTES])
    size = int(gather_from_processes("size of bytes", str(len(content)))[0])
    parts = [
        _wait("bytes", client.blocking_key_value_get_bytes, f"{folder}{start}", _patience())
        for start in range(0, size if is_receiver else 0, MESSAGE_BYTES)
    ]
    barrier("received bytes")
    if is_first():
        client.key_value_delete(folder)
    return b"".join(parts)


def to_host(tree: Any, keep: bool = True) -> Any:
    """Returns the arrays of `tree` in NumPy, also those that are sharded over several hosts.

    All processes must call this. The devices gather one array at a time. A process that does not
    `keep` them only sends its parts, and gets None for each.
    """
    import jax  # launchers import this module, and must not load JAX
    import numpy as np
    from jax.sharding import NamedSharding, PartitionSpec

    def gathered(leaf: Any) -> Any:
        if isinstance(leaf, jax.Array) and jax.dtypes.issubdtype(leaf.dtype, jax.dtypes.prng_key):
            numbers = gathered(jax.random.key_data(leaf))  # NumPy has no type for random keys
            kind = jax.random.key_impl(leaf)
            return jax.random.wrap_key_data(numbers, impl=kind) if keep else None
        if isinstance(leaf, jax.Array) and not leaf.is_fully_addressable:
            assert isinstance(leaf.sharding, NamedSharding)
            whole = NamedSharding(leaf.sharding.mesh, PartitionSpec())
            leaf = jax.jit(_identity, out_shardings=whole)(leaf).block_until_ready()
        return np.asarray(leaf) if keep else None

    return jax.tree.map(gathered, tree)


def _identity(array: Any) -> Any:
    return array
