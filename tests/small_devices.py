"""Gives the CPU devices of a test the limits of accelerators."""

import jax

from research.hosts.system.hardware import GPUS, USABLE
from research.parallel.compiling.memory_budget import planned_bytes
from research.parallel.library.choice import machine


def refuse_above(monkeypatch, limit):
    """Lets the compiler refuse programs of more than `limit` bytes, as the TPU's does."""
    compile_any = jax.stages.Lowered.compile

    def compile_within_limit(lowered, *options, **named):
        compiled = compile_any(lowered, *options, **named)
        if planned_bytes(compiled) > limit:
            raise jax.errors.JaxRuntimeError(
                "RESOURCE_EXHAUSTED: XLA:TPU compile permanent error. Ran out of memory in memory "
                "space hbm.\n\nLargest program allocations in hbm:"
            )
        return compiled

    monkeypatch.setattr(jax.stages.Lowered, "compile", compile_within_limit)


def report_memory(monkeypatch, limit, in_use=lambda device: 0):
    """Lets each device report a pool of `limit` bytes, of which arrays hold `in_use(device)`.
    The choice of a plan takes the devices for H100s, and may fill the whole pool."""

    def memory_stats(device):
        return {"bytes_limit": limit, "bytes_in_use": in_use(device)}

    monkeypatch.setenv("XLA_PYTHON_CLIENT_MEM_FRACTION", str(USABLE))
    monkeypatch.setattr(jax.Device, "memory_stats", memory_stats)
    monkeypatch.setattr(machine, "hardware_like", lambda *_: GPUS["h100"])
