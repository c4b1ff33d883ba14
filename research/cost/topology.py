"""Devices of accelerators that need not exist, for which XLA can compile programs."""

import os
import warnings
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from research.base.optional_packages import install_command
from research.errors import UserError
from research.hosts.system.hardware import GPUS, Hardware
from research.hosts.system.jax_internals import assume_cudnn
from research.parallel.kernels.choices import TARGET
from research.parallel.spmd.compilation import AMPERE

KNOWN = f"GPUs such as {', '.join(f'{name}:8' for name in GPUS)}, or TPUs such as v5e:2x4"

CUDNN_VERSION = 91000
"""Version of cuDNN that is assumed for absent GPUs: 9.10."""


def devices_of(topology: str) -> list[Any]:
    """Returns the devices of a `topology` such as h200:16 (GPUs) or v5e:2x4 (TPUs).

    Raises UserError if it is unknown, or if the compiler is not installed.
    """
    name, _, size = topology.partition(":")
    if name in GPUS:
        return _gpus(topology, name, size or "1")
    if not name.startswith("v"):
        raise UserError(f"--topology {topology} is unknown: use {KNOWN}")
    return _tpus(topology)


@contextmanager
def compiling_for(topology: str) -> Iterator[list[Any]]:
    """Yields `devices_of(topology)`. Meanwhile, JAX accepts cuDNN's kernels for these devices."""
    devices, gpu = devices_of(topology), GPUS.get(topology.partition(":")[0])
    if gpu is None or gpu.cuda is None:
        yield devices
        return
    with (
        assume_cudnn(gpu.cuda.capability, CUDNN_VERSION),
        TARGET.changed(absent_memory=gpu.usable_memory),
    ):
        yield devices


def _gpus(topology: str, name: str, size: str) -> list[Any]:
    hardware = GPUS[name]
    per_host = hardware.devices_per_host
    count = int(size) if size.isascii() and size.isdecimal() else 0
    if count < 1 or (count > per_host and count % per_host):
        raise UserError(
            f"--topology {topology} is unknown: a host has {per_host} GPUs, so use 1 to "
            f"{per_host} or a multiple of {per_host}, such as {name}:{8 * per_host}"
        )
    # The plugin compares the versions of libraries that only a machine with a GPU can load.
    os.environ.setdefault("JAX_SKIP_CUDA_CONSTRAINTS_CHECK", "1")
    hosts = -(-count // per_host)
    return _described(
        topology,
        "gpu-compiler",
        platform="cuda",
        topology_name=hardware.name,
        topology=f"{hosts}x1x{count // hosts}",  # each host has an NVLink domain of its own
        target_config=_description(hardware),
    )


def _tpus(topology: str) -> list[Any]:
    # Without these, the plugin searches this machine for TPUs and logs errors.
    os.environ.setdefault("TPU_SKIP_MDS_QUERY", "1")
    os.environ.setdefault("TPU_WORKER_HOSTNAMES", "localhost")
    os.environ.setdefault("TPU_ACCELERATOR_TYPE", topology)
    # Compiling uses no chip, so the plugin need not lock out other processes.
    os.environ.setdefault("ALLOW_MULTIPLE_LIBTPU_LOAD", "1")
    return _described(topology, "tpu", platform="tpu", topology_name=topology)


def _described(name: str, extra: str, **description: Any) -> list[Any]:
    from jax.experimental import topologies

    # Once a run has enabled the compilation cache, JAX stores programs for absent devices too. It
    # cannot load them, and compiles again after a warning that a user can do nothing about.
    warnings.filterwarnings("ignore", "Error reading persistent .* constructed with a Client")
    try:
        return list(topologies.get_topology_desc(**description).devices)
    except Exception as error:  # the plugin is missing, or raises an error of any kind
        reason = str(error).splitlines()[0] if str(error) else type(error).__name__
        raise UserError(
            f"cannot compile for --topology {name} ({reason}): install the extra {extra} with "
            f"`{install_command(extra)}`, and use {KNOWN}"
        ) from error


def _description(hardware: Hardware) -> str:
    """Returns the form in which XLA reads the figures of a GPU."""
    cuda = hardware.cuda
    assert cuda is not None, "it is a GPU"
    reserved = 1 if cuda.capability >= AMPERE else 0  # KiB of shared memory that CUDA keeps
    return f"""
        gpu_device_info {{
          threads_per_block_limit: 1024
          threads_per_warp: 32
          shared_memory_per_block: {48 * 1024}
          shared_memory_per_core: {cuda.core_memory * 1024}
          shared_memory_per_block_optin: {(cuda.core_memory - reserved) * 1024}
          threads_per_core_limit: {cuda.threads}
          core_count: {cuda.cores}
          fpus_per_core: {128 if (cuda.capability, cuda.minor) > (AMPERE, 0) else 64}
          block_dim_limit_x: {2**31 - 1}
          block_dim_limit_y: {2**16 - 1}
          block_dim_limit_z: {2**16 - 1}
          memory_bandwidth: {hardware.bandwidth:.0f}
          l2_cache_size: {cuda.cache * 2**20}
          clock_rate_ghz: {cuda.clock}
          device_memory_size: {hardware.memory:.0f}
          cuda_compute_capability {{ major: {cuda.capability} minor: {cuda.minor} }}
          registers_per_core_limit: 65536
          registers_per_block_limit: 65536
        }}
        platform_name: "CUDA"
        dnn_version_info {{ major: 9 minor: 10 }}
        runtime_version {{ major: 12 minor: 8 }}
        device_description_str: "{hardware.name}"
    """
