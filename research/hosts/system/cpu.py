"""Sets up the CPU for training: virtual devices, scheduling of cores, and the heap.

Virtual devices divide one CPU, to try programs for many devices on any machine. Freed memory stays
in the process, for the temporaries of the next step. JAX is imported only inside functions.

Gloo's thread spins while another thread of its process holds a lock. If the system wakes it in
place of that thread, a message waits for a whole time slice. The scheduling acts on Linux only, on
the calling thread and those that it starts later.
"""

import contextlib
import ctypes
import operator
import os
import sys

from research.errors import UserError
from research.hosts.system.network import host_name


class DevicesInUse(UserError, RuntimeError):
    """A request for other devices after JAX has started its own."""


def create_virtual_devices(count: int) -> None:
    """Makes JAX treat the CPU as several devices, so that you can try a mesh without accelerators.

    Call it before JAX is first used, because JAX cannot change its devices afterwards. Calling it
    again with the same `count` does nothing. Virtual devices are no faster than a single one.

    You can leave the call in a script that also runs on GPUs or TPUs. These are still used for
    every mesh that fits them. If a mesh fits only the virtual devices, a single process warns, and
    uses the CPU from then on.

    Args:
        count: the number of CPU devices that this process should have.

    Raises:
        UserError: if JAX has already started with another number of CPU devices. This error is also
            a RuntimeError.

    Example:
        >>> import jax
        >>> import research
        >>> research.create_virtual_devices(8)
        >>> jax.local_device_count("cpu")
        8
    """
    import jax

    count = operator.index(count)
    try:
        jax.config.update("jax_num_cpu_devices", count)
    except RuntimeError:
        if (present := len(jax.local_devices(backend="cpu"))) == count:
            return
        fewer = f", or train on fewer of them with MeshConfig(data={count})" * (count < present)
        raise DevicesInUse(
            f"JAX already uses {present} CPU device{'s' * (present > 1)}: restart the kernel or "
            f"program, and call research.create_virtual_devices({count}) first{fewer}"
        ) from None
    # XLA starts a thread for each core or device, whichever are more. A device needs one for its
    # program, and one to queue the next, which blocks if 32 wait already. With too few threads,
    # programs wait for each other, and XLA ends the process after 40 seconds. NPROC replaces the
    # number of cores.
    threads = int(os.environ.get("NPROC") or os.cpu_count() or 1)
    if count > 1:
        os.environ["NPROC"] = str(max(threads, 2 * count + 2))


def virtual_device_count() -> int:
    """Returns the number of virtual devices that this process has asked for, or 0."""
    import jax

    return max(jax.config.values["jax_num_cpu_devices"], 0)


def allows_cpu() -> bool:
    """Returns whether JAX starts the CPU beside its accelerators. JAX_PLATFORMS can exclude it."""
    import jax

    platforms = jax.config.values["jax_platforms"]
    return not platforms or "cpu" in platforms.split(",")


def make_cpu_the_default() -> None:
    """Makes `jax.devices()` and all later programs use the CPU. Existing arrays stay valid."""
    import jax

    # The newer `jax_platforms` has no effect once JAX has started its devices.
    jax.config.update("jax_platform_name", "cpu")
    jax.clear_caches()  # they hold the default backend


def is_cpu_made_the_default() -> bool:
    """Returns whether `make_cpu_the_default` or JAX_PLATFORM_NAME has chosen the CPU."""
    import jax

    return jax.config.values["jax_platform_name"] == "cpu"


ARENAS = "MALLOC_ARENA_MAX"


def avoid_preemption() -> None:
    """Lets a running thread finish its time slice when another one wakes up (SCHED_BATCH)."""
    with contextlib.suppress(AttributeError, OSError):
        if os.sched_getscheduler(0) == os.SCHED_OTHER:  # others are the user's choice
            os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))


def core_pool() -> str:
    """Returns a text that is equal for processes that may use the same cores."""
    return repr((host_name(), _cores()))


_divided_cores: list[int] = []


def take_cores(position: int, processes: int) -> None:
    """Confines this process to its share of the cores, if `processes` can divide them equally."""
    cores = _divided_cores[:] = _cores()
    each, left = divmod(len(cores), processes)
    if each and not left:
        with contextlib.suppress(OSError):
            os.sched_setaffinity(0, cores[position * each : (position + 1) * each])


def num_threads() -> int:
    """Returns the number of XLA's threads: NPROC, or else one for each core of this process."""
    return int(os.environ.get("NPROC") or len(_cores()) or os.cpu_count() or 1)


def keep_threads(count: int | None) -> None:
    """Gives XLA `count` threads, unless NPROC is set. None means one for each of the cores that
    the processes have divided. Call it before JAX is first used."""
    os.environ.setdefault("NPROC", str(count or len(_divided_cores) or num_threads()))


def heap_environment(processes: int) -> dict[str, str]:
    """Returns the variable that gives each of `processes` a single heap, if none has two cores.

    glibc gives threads their own heaps, so that they do not wait for each other. On one core that
    gains nothing, and each heap keeps the temporaries of the steps that its threads have run. The
    limit must be set before a process starts its threads.
    """
    has_one_core = 0 < len(_cores()) <= processes
    return {ARENAS: os.environ.get(ARENAS, "1")} if has_one_core else {}


def _cores() -> list[int]:
    return sorted(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else []


M_MMAP_THRESHOLD, M_TRIM_THRESHOLD = -3, -1  # names and numbers of glibc's malloc.h
ONE_GIGABYTE, LARGEST = 2**30, 2**31 - 1


def keep_freed_memory() -> bool:
    """Tells glibc's malloc to keep freed memory instead of returning it to the system.

    XLA's CPU backend allocates the temporaries of a program again at every step. By default, glibc
    maps large blocks and unmaps them when they are freed, so that every step causes new page
    faults. They took a third of the step of a small transformer. With this setting, the process
    keeps its peak memory.

    Returns whether the setting was made. C libraries other than glibc do not support it.
    """
    if not sys.platform.startswith("linux"):
        return False
    try:
        mallopt = ctypes.CDLL(None).mallopt
    except AttributeError, OSError:
        return False
    kept = mallopt(M_MMAP_THRESHOLD, ONE_GIGABYTE) and mallopt(M_TRIM_THRESHOLD, LARGEST)
    return bool(kept)


def release_freed_memory() -> None:
    """Returns all freed memory to the system, if the C library is glibc.

    The threads of XLA's compiler leave hundreds of MB in their own arenas, which no step reuses.
    """
    with contextlib.suppress(AttributeError, OSError, TypeError):
        ctypes.CDLL(None).malloc_trim(0)


def run_in_calling_thread() -> None:
    """Makes programs for a single CPU device run in the thread that calls them.

    In all threads but the main one, glibc maps blocks above 64 MB anew in spite of
    `keep_freed_memory`. In return, Python cannot work during a step, so this pays only for long
    steps. It has no effect once JAX has started its devices, or on accelerators.
    """
    import jax  # benchmarks use `keep_freed_memory` for PyTorch too, whose memory must not grow

    jax.config.update("jax_cpu_enable_async_dispatch", False)


def cores() -> int:
    """Returns the number of cores that this process may use."""
    return len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1
