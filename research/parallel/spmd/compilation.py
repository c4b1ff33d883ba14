"""Compiles a program on all processes, and caches it for the next run.

Several processes on CPUs or GPUs get no cache, since they must all compile, and at the same time.

Collectives on CPUs wait for ever unless all processes have a program with the same fingerprint. It
covers the paths and lines of the source, so these programs record none. A loaded program can have
another fingerprint than a compiled one, so the user's own cache is off too.

On GPUs, XLA divides the autotuning of a program among its processes, and each waits up to 24 hours
for the results of all others (`xla_gpu_shard_autotuning`). So all must compile at the same time,
and none may find the program in a cache that another one lacks. Autotuning in each process is no
way out: they may then order their collectives differently (openxla/xla, issue 7716).

Compiled programs are machine code, which runs with the rights of whoever loads it. So the cache
belongs to one user, and a folder that others could change is not used.

`compute_capability` returns the generation of the GPUs that programs are compiled for. They need
not be on this machine.

By default, a GPU runs one collective at a time. With
`XLA_FLAGS=--xla_gpu_experimental_parallel_collective_overlap_limit=2`, it queues a second one. XLA
then runs some collectives on two streams at once, which could deadlock, and no real GPU has run
that with Reigen. With JAX 0.12, it lowers the estimate of this step from 622 ms to 589 ms:

    research inspect configs/llama3_8b.py --topology h200:8 --model.unroll 1 --mesh.fsdp 1
        --mesh.tensor 8 --data.batch 4
"""

import errno
import hashlib
import os
import re
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import jax
from jax.experimental.compilation_cache import compilation_cache
from jax.stages import Compiled, Lowered

from research.base.cache import cache_folder
from research.base.private_folders import check_parents, make_private
from research.errors import UserError
from research.hosts.group.log import warn_of_cost
from research.hosts.group.processes import (
    barrier,
    count,
    gather_from_processes,
    is_first,
    join,
)
from research.hosts.system.accelerators import (
    broken_cuda_installation,
    group_launches,
    memory_share,
)
from research.parallel.spmd import mesh
from research.parallel.spmd.cache_upkeep import remove_old_programs, report_faults_once

COMPILE_SECONDS = 3600
"""Time that a process waits for the others to compile."""

GPU_OPTIONS = {
    # cuBLAS computes GELU and sums together with a matmul. XLA's own matmuls do not.
    "xla_gpu_enable_triton_gemm": False,
    # Each gradient is sent when it is ready. A combined message would wait for the last one.
    "xla_gpu_reduce_scatter_combine_threshold_bytes": 256,
    # By itself, XLA overlaps messages with kernels only on some GPUs, and for some collectives.
    "xla_gpu_enable_latency_hiding_scheduler": True,
}
"""Options of XLA for GPUs, unless the user sets them in XLA_FLAGS."""

MEMORY_LIMIT = "xla_gpu_memory_limit_slop_factor"
"""Option of XLA that scales its limit of memory (percent). Above the limit, XLA overlaps no
messages and recomputes results, even if the step fits."""
XLA_MEMORY_SHARE = 0.8
"""Share of a GPU's memory that is XLA's limit at 100 percent."""
SCHEDULED_SHARE = 0.95
"""The limit that XLA gets from us, unless the user limits JAX. Every plan stays below it."""

COMMAND_BUFFERS = "xla_gpu_enable_command_buffer"
"""Option of XLA with the kinds of operations that it records as CUDA graphs."""

DETERMINISTIC = "xla_gpu_deterministic_ops"
"""Option of XLA that fixes the order of sums, and chooses kernels without timing them."""

WITHOUT_CUDNN = "xla_gpu_experimental_disable_binary_libraries"
"""Option of XLA that keeps the calls of cuDNN's attention, but does not build their plans. XLA
tries to build them for absent GPUs too, and fails. The option also replaces
cuDNN's convolutions, so only a program that would fail gets it."""

AUTOTUNING = "xla_gpu_autotune_level"
"""Option of XLA. For absent GPUs, it builds kernels that nobody can time, which doubles the time to
compile. Without them, a program has the same instructions in the same order."""

_CACHE_SETTINGS = {
    # A start compiles hundreds of small programs, such as those of an initialization.
    "jax_persistent_cache_min_compile_time_secs": (1.0, 0.0),
    "jax_persistent_cache_min_entry_size_bytes": (0, -1),
    # XLA would give a deterministic program the kernels that a stopwatch has chosen for another.
    "jax_persistent_cache_enable_xla_caches": ("xla_gpu_per_fusion_autotune_cache_dir", "none"),
}
"""The settings of our cache: JAX's default, and our value."""

_folders: set[str] = set()  # of our caches, as opposed to one that the program has chosen
_refused: set[Path] = set()


def enable_compilation_cache(folder: Path) -> None:
    """Caches compiled programs in `folder`. Call it after the processes have connected.

    A cache that the user has configured in JAX stays as it is.
    Without a folder that only this user can change, prints a warning and caches nothing.
    """
    is_allowed = jax.config.values["jax_enable_compilation_cache"]
    is_ours = jax.config.values["jax_compilation_cache_dir"] in (None, str(folder), *_folders)
    if not (is_allowed and is_ours) or (count() > 1 and mesh.platform() != "tpu"):
        return
    if not _is_safe(folder):
        _use_folder(None)
        return
    _use_folder(str(folder))
    for name, (default, ours) in _CACHE_SETTINGS.items():
        if jax.config.values[name] == default and name.upper() not in os.environ:
            jax.config.update(name, ours)
    report_faults_once(folder)
    if str(folder) not in _folders and is_first():
        remove_old_programs(folder)
    _folders.add(str(folder))


def _use_folder(folder: str | None) -> None:
    if jax.config.values["jax_compilation_cache_dir"] != folder:
        jax.config.update("jax_compilation_cache_dir", folder)
        compilation_cache.reset_cache()


def prepare_own_loop() -> None:
    """Connects and prepares the processes of a user's own loop, and gives it the cache of runs."""
    join(uses_preemption_service=False)
    prepare_process()
    try:
        enable_compilation_cache(cache_folder() / "xla")
    except UserError as error:
        warn_of_cost(f"compiled programs are not cached, because {error}")


def prepare_process() -> None:
    """Makes the settings without which collectives can hang. Every entry point calls it after the
    processes have connected, and before its first collective. It starts JAX's devices."""
    if problem := broken_cuda_installation():  # first, because the devices may not start with it
        warn_of_cost(problem)
    group_launches(jax.default_backend(), jax.local_device_count())
    if _needs_equal_fingerprints():
        # CPU processes deadlock if one has a cached program, or its source files in another place.
        _use_folder(None)
        jax.config.update("jax_traceback_in_locations_limit", 0)


def _needs_equal_fingerprints() -> bool:
    return count() > 1 and mesh.platform() == "cpu"


def _is_safe(folder: Path) -> bool:
    """Makes `folder` private. Returns whether this worked, and warns once if it did not."""
    try:
        check_parents(folder)
        make_private(folder)
        return True
    except OSError as error:
        if folder not in _refused:
            _refused.add(folder)
            warn_of_cost(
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


def compiler_options(deterministic: bool = False) -> dict[str, bool | int | str] | None:
    """Returns the options of XLA for the devices of the current mesh (None: its defaults).

    A `deterministic` program gives the same bits in every run.
    """
    if mesh.platform() != "gpu":
        return None
    options: dict[str, bool | int | str] = {**GPU_OPTIONS}
    if deterministic:
        options[DETERMINISTIC] = True
    share = SCHEDULED_SHARE
    if jax.default_backend() == "gpu":
        _, share = memory_share(default=SCHEDULED_SHARE)
    else:
        options[AUTOTUNING] = 0
    if share > XLA_MEMORY_SHARE:
        options[MEMORY_LIMIT] = int(100 * share / XLA_MEMORY_SHARE)
    return {name: value for name, value in options.items() if _flag(name) is None}


def allows_determinism() -> bool:
    """Returns False if XLA_FLAGS turn off the deterministic operations of GPUs."""
    return _flag(DETERMINISTIC) in (None, "", "true", "1")


def is_deterministic(is_asked: bool) -> bool:
    """Returns whether XLA gives GPUs deterministic kernels. XLA_FLAGS override what `is_asked`."""
    is_on = allows_determinism() and (is_asked or _flag(DETERMINISTIC) is not None)
    return is_on or _flag("xla_gpu_exclude_nondeterministic_ops") in ("", "true", "1")


def _flag(name: str) -> str | None:
    """Returns the last value of an option in XLA_FLAGS, or None if it is not there."""
    values = re.findall(rf"--{name}\b=?(\S*)", os.environ.get("XLA_FLAGS", ""))
    return values[-1].strip("\"'").lower() if values else None


def compile_program(lowered: Lowered, deterministic: bool = False, traced: bool = False) -> Any:
    """Compiles `lowered`, also for absent GPUs. Raises UserError if the GPUs lack its kernels."""
    options = compiler_options(deterministic)
    if traced and options is not None and _flag(COMMAND_BUFFERS) is None:
        # CUDA graphs hide operations from a profiler's trace (openxla/xprof, issue 3070).
        options[COMMAND_BUFFERS] = ""
    return compile_with(lowered, options)


def compile_with(lowered: Lowered, options: dict[str, bool | int | str] | None) -> Compiled:
    """Is `compile_program` with these `options` of XLA, beside those that `lowered` has."""
    if _lacks_cudnn_plans() and "__cudnn$fmha" in lowered.as_text():
        options = (options or {}) | {WITHOUT_CUDNN: True}  # it would fail only near the end
    try:
        return lowered.compile(options)
    except jax.errors.JaxRuntimeError as error:
        if "deviceless cudnn" in str(error).lower():
            return lowered.compile((options or {}) | {WITHOUT_CUDNN: True})
        if "cuda_dnn.cc" in str(error) and "__cudnn$fmha" in lowered.as_text():
            raise UserError(
                f"cuDNN has no plan for this attention ({str(error).splitlines()[0][:200]}): use "
                "--model.attention xla for our transformer, --compute.fused-attention False for "
                "your own model, or kernels=False in research.shard"
            ) from error
        if not re.search("Unsupported algorithm.*ALG_DOT_BF16", str(error)) or not lacks_bfloat16():
            raise
        raise UserError(
            "the model demands matmuls in bfloat16, as jax.nn.dot_product_attention and Flax's "
            "attention do, but GPUs before the A100 have none: compute these in float32, or use "
            "research.layers.SelfAttention"
        ) from error


def _lacks_cudnn_plans() -> bool:
    """Returns whether XLA is sure to ask cuDNN for the plans of absent GPUs, and to fail."""
    is_absent = mesh.platform() == "gpu" and jax.default_backend() != "gpu"
    has_other_mode = _flag("xla_gpu_cudnn_deviceless_compilation_mode") is not None
    return is_absent and not has_other_mode


def compile_on_all_processes(
    lowered: Lowered, deterministic: bool = False, traced: bool = False
) -> Compiled:
    """Compiles `lowered`, the result of `jax.jit(...).lower(...)`, and waits for all processes.

    All processes must start the program together: its first collective fails after 30 s of waiting.
    Raises UserError on all processes if their programs differ.
    """
    if count() > 1:  # the settings of a custom call can hold addresses and paths
        _check_same_program(re.sub(r"(custom_call @[^(]*).*", r"\1", lowered.as_text()).encode())
    compiled = compile_program(lowered, deterministic, traced)
    barrier("compilation", COMPILE_SECONDS)
    if _needs_equal_fingerprints():
        _check_same_program(compiled.runtime_executable().fingerprint)
    return compiled


def _check_same_program(content: bytes) -> None:
    digests = gather_from_processes("program", hashlib.sha256(content).hexdigest())
    others = [process for process, digest in enumerate(digests) if digest != digests[0]]
    if others:
        raise UserError(
            f"process {others[0]} has another program than process 0: give all the same code and "
            "XLA_FLAGS, and let neither the model nor the loss depend on the process, on unseeded "
            "random numbers or on the order of a set"
        )


# Major compute capabilities
AMPERE = 8  # A100
HOPPER = 9  # H100
BLACKWELL = 10  # B200

CAPABILITIES = {
    "T4": 7,
    "A100": 8,
    "L4": 8,
    "4090": 8,
    "H100": 9,
    "H200": 9,
    "B200": 10,
    "5090": 12,
}
"""Major compute capabilities of the GPUs that may be absent, by a word in their name."""

HOPPER_CORES = 132
"""Streaming multiprocessors that are assumed for an absent H100 or H200."""


def compute_capability() -> int:
    """Returns CUDA's major compute capability of the current mesh, or 0 for GPUs of other makers.

    Unknown absent GPUs count as A100, as they do in JAX.
    """
    device = jax.sharding.get_abstract_mesh().abstract_device
    for word in re.split("[ -]", device.device_kind) if device else ():
        if word in CAPABILITIES:
            return CAPABILITIES[word]
    if jax.default_backend() != "gpu":
        return AMPERE
    major = str(getattr(jax.local_devices()[0], "compute_capability", "")).partition(".")[0]
    return int(major) if major.isdecimal() else 0  # AMD's are named like gfx942


def lacks_bfloat16() -> bool:
    """Returns whether programs are compiled for NVIDIA's GPUs before the A100, such as the T4."""
    return mesh.platform() == "gpu" and 0 < compute_capability() < AMPERE


@contextmanager
def counting_cores() -> Iterator[None]:
    """Traces a kernel that asks `jax.devices()` for the cores of a GPU, which may be absent."""
    from unittest.mock import patch

    local = jax.local_devices()[0]
    device = local if local.platform == "gpu" else SimpleNamespace(core_count=HOPPER_CORES)
    with patch("jax.devices", lambda: [device]):
        yield
