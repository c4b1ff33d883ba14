"""Fixtures for tests of exchanges between 8 replicas, on 1 to 8 devices."""

from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import pytest
from jax.sharding import PartitionSpec as P

from research.communication import Replicas
from research.communication.collective import DEVICE, LOCAL_REPLICA
from research.parallel.spmd.mesh import MeshConfig


def _run_on_replicas(function: Callable[..., Any], replicas: Replicas, *stacked: Any) -> Any:
    """Runs `function(number, *parts)` on every replica, and returns the stacked results.

    Each replica gets its number, and its part of the `stacked` arrays [replicas, ...].
    """
    mesh = MeshConfig(replica=replicas.devices).build(jax.devices()[: replicas.devices])

    def on_device(numbers: jax.Array, *parts: Any) -> Any:
        if replicas.per_device == 1:
            result = function(*jax.tree.map(lambda leaf: leaf[0], (numbers, *parts)))
            return jax.tree.map(lambda leaf: leaf[None], result)
        return jax.vmap(function, axis_name=LOCAL_REPLICA)(numbers, *parts)

    with jax.set_mesh(mesh):
        run = jax.shard_map(
            on_device,
            in_specs=P(DEVICE),
            out_specs=P(DEVICE),
            axis_names={DEVICE},
            check_vma=False,
        )
        return jax.device_get(jax.jit(run)(jnp.arange(replicas.count), *stacked))


@pytest.fixture
def run_on_replicas() -> Callable[..., Any]:
    """`run_on_replicas(function, replicas, *stacked)`: the stacked results of `function(number,
    *parts)` on all replicas."""
    return _run_on_replicas
