"""Traces programs for GPUs without a compiler for them."""

from contextlib import contextmanager

import jax

from research.cost.topology import CUDNN_VERSION
from research.hosts.system.hardware import GPUS
from research.hosts.system.jax_internals import assume_cudnn
from research.parallel.spmd.mesh import AXES


@contextmanager
def on_absent_gpu(name, **sizes):
    """Sets an abstract mesh with GPUs that have this `name` in --topology: one, or these axes."""
    gpu = GPUS[name]
    device = jax.sharding.AbstractDevice(gpu.name, gpu.cuda.cores, "gpu")
    types = (jax.sharding.AxisType.Auto,) * len(AXES)
    mesh = jax.sharding.AbstractMesh(
        tuple(sizes.get(axis, 1) for axis in AXES), AXES, types, abstract_device=device
    )
    with jax.sharding.use_abstract_mesh(mesh), assume_cudnn(gpu.cuda.capability, CUDNN_VERSION):
        yield
