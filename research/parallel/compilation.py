"""Compiles a program once for all processes, and caches it for the next run.

JAX stores compiled programs in a cache folder that process 0 writes and all processes read. The key
of a program contains a hash of its devices. On CPUs (JAX 0.10 to 0.12) this hash differs between
processes, so that only process 0 finds the program. Here all processes compute the same key, and
processes on one machine wait until process 0 has compiled the program.

Compiled programs are machine code, which runs with the rights of whoever loads it. So the cache
belongs to one user, and a folder that others could change is not used.
"""

import errno
import os
import platform
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import jax

from research.parallel import mesh
from research.parallel.private_folders import check_parents, make_private
from research.parallel.processes import barrier, count, is_first, rendezvous
from research.parallel.saying import warn

COMPILE_SECONDS = 3600
"""Time that a process waits for the others to compile."""

GPU_OPTIONS = {
    # cuBLAS computes GELU and sums together with a product. XLA's own products do not.
    "xla_gpu_enable_triton_gemm": False,
    # Each gradient is sent when it is ready. A combined message would wait for the last one.
    "xla_gpu_reduce_scatter_combine_threshold_bytes": 256,
}
"""Options of XLA for GPUs, unless the user sets them in XLA_FLAGS."""

_refused: set[Path] = set()


def enable_compilation_cache(folder: Path) -> None:
    """Caches compiled programs in `folder`. Call it after the processes have connected.

    Without a folder that only this user can change, prints a warning and caches nothing.
    """
    if not _is_safe(folder):
        jax.config.update("jax_compilation_cache_dir", None)
        return
    jax.config.update("jax_compilation_cache_dir", str(folder))
    if "JAX_PERSISTENT_CACHE_MIN_COMPILE_TIME_SECS" not in os.environ:
        jax.config.update("jax_persistent_cache_min_compile_time_secs", 0.1)
    jax.config.update("jax_persistent_cache_min_entry_size_bytes", -1)
    if count() > 1 and jax.default_backend() == "cpu":
        from jax._src import cache_key

        cache_key._hash_accelerator_config = _hash_devices  # type: ignore[assignment]


def _is_safe(folder: Path) -> bool:
    """Makes `folder` private. Returns whether this worked, and warns once if it did not."""
    try:
        check_parents(folder)
        make_private(folder)
        return True
    except OSError as error:
        if folder not in _refused:
            _refused.add(folder)
            warn(
                f"compiled programs are not cached, because {error.filename or folder} "
                f"{_reason(error)}: set RESEARCH_CACHE to a folder that only you can write to"
            )
        return False


def _reason(error: OSError) -> str:
    if error.errno == errno.EPERM:
        return str(error.strerror)
    return f"cannot be used ({error.strerror})"


@contextmanager
def optimizations(enabled: bool) -> Iterator[None]:
    """Compiles with or without most of XLA's optimizations. They change the last bits of results.

    JAX would reuse programs that it has compiled with the other setting, so they are removed from
    its memory.
    """
    name = "jax_disable_most_optimizations"

    def disable(disabled: bool) -> None:
        if jax.config.read(name) != disabled:
            jax.config.update(name, disabled)
            jax.clear_caches()

    original = jax.config.read(name)
    disable(not enabled)
    try:
        yield
    finally:
        disable(original)


def compiler_options() -> dict[str, Any] | None:
    """Returns the options of XLA for the devices of the current mesh (None: its defaults)."""
    if mesh.platform() != "gpu":
        return None
    flags = os.environ.get("XLA_FLAGS", "")
    return {name: value for name, value in GPU_OPTIONS.items() if name not in flags}


def compile_on_all_processes(lowered: Any) -> Any:
    """Compiles `lowered`, the result of `jax.jit(...).lower(...)`, and waits for all processes.

    All processes must start the program together: its first collective fails after 30 s of waiting.
    """
    is_shared = _share_programs()
    if is_shared and not is_first():
        barrier("compilation by process 0", COMPILE_SECONDS)
    compiled = lowered.compile(compiler_options())
    if is_shared and is_first():
        barrier("compilation by process 0", COMPILE_SECONDS)
    barrier("compilation", COMPILE_SECONDS)
    return compiled


def _share_programs() -> bool:
    """Returns whether all processes run on one machine and share its cache folder."""
    connection = rendezvous()
    if connection is None or not jax.config.values["jax_compilation_cache_dir"]:
        return False
    return connection.coordinator_address.startswith(("127.", "localhost:"))


def _hash_devices(hash_object: Any, devices: Any) -> None:
    """Hashes the properties of `devices` that a program depends on, equally in all processes."""
    properties = [(device.id, device.process_index, device.device_kind) for device in devices.flat]
    hash_object.update(repr((properties, processor())).encode())


def processor() -> str:
    """Returns the processor's model and instruction sets: different hosts may share the folder."""
    try:
        lines = Path("/proc/cpuinfo").read_text().splitlines()
    except OSError:  # not Linux
        return platform.processor()
    properties = [line for line in lines if line.startswith(("model name", "flags", "Features"))]
    return "\n".join(sorted(set(properties)))
