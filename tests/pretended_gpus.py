"""Runs a Python program in a process whose devices pass for H100s:

    python -m tests.pretended_gpus 8 train.py
    python -m tests.pretended_gpus 1 -m research train configs/digits.py

The GPUs are a second CPU backend, which is JAX's default as on a machine with accelerators. So the
program takes the branches and the options of XLA for GPUs, and still runs. XLA compiles for the
CPU, and a kernel of cuDNN or Pallas fails its trial. The GPUs report the memory of their arrays,
and each eight of them count as a host. Each compiled program gets a line in the file
`programs.jsonl` of the current folder.
"""

import json
import os
import runpy
import sys
from functools import partial

import jax
from jax._src import compiler
from jax.extend.backend import register_backend_factory
from jaxlib import xla_client

KIND = "NVIDIA H100 80GB HBM3"
MEMORY = 80 * 10**9
PER_HOST = 8
PROGRAMS = "programs.jsonl"


def memory_stats(device):
    """Returns what a GPU reports. Several arrays may share a buffer."""
    buffers = {
        shard.data.unsafe_buffer_pointer(): shard.data.nbytes
        for array in device.client.live_arrays()
        for shard in array.addressable_shards
        if shard.device == device
    }
    in_use = sum(buffers.values())
    return {"bytes_limit": MEMORY, "bytes_in_use": in_use, "peak_bytes_in_use": in_use}


def pretend(count):
    """Gives this process `count` GPUs. Call it before JAX starts its devices."""
    clients = []

    def start():
        clients.append(xla_client.make_cpu_client(num_devices=count))
        return clients[0]

    def replace(name, of_gpus):
        original = getattr(jax.Device, name, None)

        def read(device):
            if device.client in clients:
                return of_gpus(device)
            if original is None:
                raise AttributeError(name)
            return original.__get__(device)

        setattr(jax.Device, name, property(read))

    register_backend_factory("pretended", start, priority=500)
    jax.config.update("jax_platforms", "pretended,cpu")
    replace("platform", lambda _: "gpu")
    replace("device_kind", lambda _: KIND)
    replace("compute_capability", lambda _: "9.0")
    replace("slice_index", lambda device: device.id // PER_HOST)
    replace("memory_stats", lambda device: partial(memory_stats, device))
    jax.default_backend = lambda: jax.devices()[0].platform


def record_programs(path):
    """Writes what XLA gets with each program, also if a cache has its result."""
    original = compiler.compile_or_get_cached

    def recorded(backend, module, options, callbacks, devices, *others, **named):
        debug = options.executable_build_options.debug_options
        program = {
            "name": module.operation.attributes["sym_name"].value,
            "platforms": [device.platform for device in devices],
            "options": dict(options.env_option_overrides),
            "autotuning_cache": debug.xla_gpu_per_fusion_autotune_cache_dir,
            "launch_mode": os.environ.get("NCCL_LAUNCH_MODE"),
        }
        with open(path, "a") as file:
            file.write(json.dumps(program) + "\n")
        return original(backend, module, options, callbacks, devices, *others, **named)

    compiler.compile_or_get_cached = recorded


if __name__ == "__main__":
    pretend(int(sys.argv[1]))
    record_programs(os.path.abspath(PROGRAMS))
    if sys.argv[2] == "-m":
        sys.argv = sys.argv[3:]
        runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)
    else:
        sys.argv = sys.argv[2:]
        runpy.run_path(sys.argv[0], run_name="__main__")
