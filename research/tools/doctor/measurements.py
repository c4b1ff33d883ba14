"""The tests that use devices. A `Probe` runs them, and each returns JSON."""

import contextlib
import ctypes
import math
import os
import statistics
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.sharding import Mesh, NamedSharding

from research.hosts.group import processes
from research.hosts.system.cpu import create_virtual_devices
from research.hosts.system.device_memory import smallest_limit
from research.parallel.spmd.compilation import prepare_process

REPETITIONS = 5

ADAPTERS, VERBS = Path("/sys/class/infiniband"), Path("/dev/infiniband")
"""Folders in which Linux describes the adapters for InfiniBand and RoCE, and offers them."""
LIBRARY = "libibverbs.so.1"
"""The library through which NCCL uses them."""

Result = dict[str, Any]


def devices(cpu_devices: int | None, gpus: str | None) -> Result:
    """Starts JAX without the other processes. `gpus` are positions among the visible ones."""
    if cpu_devices is not None:
        jax.config.update("jax_platforms", "cpu")
        create_virtual_devices(cpu_devices)
    if chosen := os.environ.get("JAX_LOCAL_DEVICE_IDS") or gpus:
        for option in ("jax_cuda_visible_devices", "jax_rocm_visible_devices"):
            jax.config.update(option, chosen)
    own = jax.local_devices()
    memory = smallest_limit(own)
    return {
        "platform": own[0].platform,
        "device_kind": " and ".join(sorted({device.device_kind for device in own})),
        "count": len(own),
        "runtime": " ".join(own[0].client.platform_version.split()),
        "memory_bytes": memory if math.isfinite(memory) else None,
    }


def matmul() -> Result:
    """Times a product of square matrices on each device in turn, and checks it with NumPy.

    Also times a pass over an array that is larger than the device's cache.
    """
    size, dtype = (512, "float32") if jax.default_backend() == "cpu" else (8192, "bfloat16")
    # Sums of small integers are exact in float32, in any order.
    matrix = np.random.default_rng(0).integers(-2, 3, (size, size), np.int8)
    row_sums = np.einsum("ij,j->i", matrix, matrix.sum(axis=1, dtype=np.int64))
    square = jax.jit(lambda x: jnp.matmul(x, x, preferred_element_type=jnp.float32))
    negate = jax.jit(jnp.negative)
    rates, copies, wrong = [], [], []
    for number, device in enumerate(jax.local_devices()):
        x = jax.device_put(matrix, device).astype(dtype)
        if not np.array_equal(square(x).sum(axis=1), row_sums):
            wrong.append(number)
        rates.append(2 * size**3 / _median_seconds(partial(square, x)))
        large = jnp.tile(x, (8, 1))
        negate(large).block_until_ready()
        copies.append(2 * large.nbytes / _median_seconds(partial(negate, large)))
    return {
        "size": size,
        "dtype": dtype,
        "flops_per_second": rates,
        "bytes_per_second": copies,
        "wrong_devices": wrong,
    }


def kernels() -> Result:
    """Compares the kernels of accelerators with their plain forms. A failure gives its text."""
    from research.parallel.kernels.custom_kernels import TOLERANCE
    from research.tools.doctor.numerics import comparisons

    differences, faults = {}, {}
    for name, compare in comparisons(jax.default_backend()).items():
        try:
            found = compare()
        except Exception as error:  # the other kernels may work
            faults[name] = f"fails ({' '.join(str(error).split())[:200]})"
            continue
        if found <= TOLERANCE:
            differences[name] = found
        else:
            faults[name] = f"differs from the plain form by {found:.2g} of the largest entry"
    return {"differences": differences, "faults": faults}


def connection(cpu_devices: int | None) -> Result:
    """Connects the processes as a run does."""
    processes.initialize(cpu_devices)
    prepare_process()
    return {"devices": jax.device_count()}


def all_reduce() -> Result:
    """Times a sum of one float32 array from each device, and checks it."""
    count = jax.device_count()
    size = 2**20 if jax.default_backend() == "cpu" else 2**24
    mesh = Mesh(np.array(jax.devices()), ("device",))
    values = np.arange(count) % 251 + 1  # small enough for an exact sum

    def row(index: Any) -> np.ndarray:
        return np.full((1, size), values[index[0]][0], np.float32)

    x = jax.make_array_from_callback((count, size), NamedSharding(mesh, jax.P("device")), row)
    add = jax.jit(lambda x: x.sum(axis=0), out_shardings=NamedSharding(mesh, jax.P()))
    program = add.lower(x).compile()
    processes.barrier("all-reduce")
    shards = program(x).addressable_shards
    wrong = [n for n, shard in enumerate(shards) if (np.asarray(shard.data) != values.sum()).any()]
    seconds = _median_seconds(partial(program, x))
    return {
        "bytes": 4 * size,
        "seconds": seconds,
        # In a ring, a device sends 2·(n-1)/n of its array.
        "bus_bytes_per_second": 2 * (count - 1) / count * 4 * size / seconds,
        "wrong_devices": wrong,
        "rdma": rdma() if jax.default_backend() == "gpu" else None,
    }


def rdma() -> Result:
    """Returns the rate of this host's fastest active RDMA port (0: none), and what NCCL lacks to
    use it. A port that the user has turned off for NCCL does not count."""
    rates = [0.0]
    is_off = os.environ.get("NCCL_IB_DISABLE") == "1"
    if not is_off and os.environ.get("NCCL_NET", "").lower() != "socket":
        for port in ADAPTERS.glob("*/ports/*"):
            with contextlib.suppress(OSError, ValueError):  # a port without a link has no rate
                if (port / "state").read_text().split()[-1:] == ["ACTIVE"]:
                    gigabits = (port / "rate").read_text().partition(" ")[0]  # 400 Gb/sec (4X NDR)
                    rates.append(float(gigabits) * 1e9 / 8)
    lacks = None if any(VERBS.glob("uverbs*")) else "device"
    try:
        ctypes.CDLL(LIBRARY)
    except OSError:
        lacks = "library"
    return {"port_bytes_per_second": max(rates), "lacks": lacks}


def steps() -> Result:
    """Trains a small transformer on all devices."""
    return _train(jax.devices())


def reference() -> Result:
    """Trains the model of `steps`, with the same batches, on one device of process 0."""
    result = _train(jax.local_devices()[:1])  # all processes wait for each compilation
    return result if processes.is_first() else {}


def bfloat16() -> Result:
    """Compares a training step in bfloat16 with one in float32, on one device of process 0."""
    from research.tools.doctor.numerics import bfloat16_errors

    if not processes.is_first():
        return {}
    errors = bfloat16_errors(jax.local_devices()[0])
    if not all(map(math.isfinite, errors.values())):
        raise FloatingPointError(f"not all numbers are finite: {errors}")
    return {"differences": errors}


def law(name: str, folder: str | None) -> Result:
    """Runs a check of `--laws`."""
    from research.tools.doctor.laws import check

    return check(name, folder)


def _train(used: list[Any]) -> Result:
    # These imports take seconds, and the other tests do not need them.
    from research.tools.doctor.numerics import first_metrics

    mesh, metrics = first_metrics(used, batch=2 * jax.device_count())
    if not all(math.isfinite(value) for values in metrics.values() for value in values):
        raise FloatingPointError(f"not all numbers are finite: {metrics}")
    return {"mesh": mesh, "metrics": metrics}


def _median_seconds(function: Callable[[], jax.Array]) -> float:
    times = []
    for _ in range(REPETITIONS):
        began = time.perf_counter()
        function().block_until_ready()
        times.append(time.perf_counter() - began)
    return statistics.median(times)
