"""A mixture of experts without dropped tokens: each expert takes all tokens that choose it.

`research.parallel.kernels.expert_exchange` sends the tokens, and says what that costs.

A plain `ragged_dot` would get the same kernel from a rewrite. But a Mixtral on H100s would then
send 9 % more bytes on a mesh with `context`, and 8 % more on one with `tensor`.
"""

from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
from jax.sharding import PartitionSpec

from research.models.experts.routing import Routing
from research.models.kernels.elementwise import scale_rows
from research.parallel.kernels.expert_exchange import AXIS, dispatch
from research.parallel.kernels.grouped_matmul import Choice, grouped
from research.parallel.spmd.layout import axes_of_spec, partition_spec
from research.parallel.spmd.mesh import platform

Weights = dict[str, jax.Array]  # up, gate (if any): [expert, width, hidden]; down: transposed
Activation = Callable[[jax.Array, jax.Array | None], jax.Array]


def mix(
    x: jax.Array, routing: Routing, weights: Weights, activate: Activation, kernel: Choice = "auto"
) -> jax.Array:
    """Returns Σ g_e(x) E_e(x) for `x` [batch, sequence, width], on the current mesh."""
    mesh = jax.sharding.get_abstract_mesh()
    arguments = (x, routing.experts, routing.weights.astype(x.dtype), weights)

    def apply(rows: jax.Array, weights: Weights, sizes: jax.Array) -> jax.Array:
        up = grouped(rows, weights["up"], sizes, kernel)
        gate = grouped(rows, weights["gate"], sizes, kernel) if "gate" in weights else None
        return grouped(activate(up, gate), weights["down"], sizes, kernel)

    count = len(weights["up"])

    def body(x: Any, experts: Any, shares: Any, weights: Any, *, device: Any = None) -> jax.Array:
        tokens, choices = x.reshape(-1, x.shape[-1]), experts.reshape(-1, experts.shape[-1])
        devices = count // len(weights["up"])
        outputs = dispatch(apply, tokens, choices, weights, count, devices, device)
        return jnp.sum(scale_rows(outputs.reshape(*experts.shape, -1), shares), axis=2)

    if mesh.empty or mesh.size == 1:
        return body(*arguments)

    def spec_of(array: jax.Array, *axes: str | None) -> PartitionSpec:
        return partition_spec(axes, array.shape, mesh, strict=False)

    token_spec = spec_of(x, "batch", "sequence", None)
    weight_specs = {
        name: spec_of(matrix, "expert", *(("mlp", None) if name == "down" else (None, "mlp")))
        for name, matrix in weights.items()
    }
    manual = {axis for spec in (token_spec, *weight_specs.values()) for axis in axes_of_spec(spec)}
    if platform() != "cpu":  # XLA's partitioner refuses kernels from Pallas
        manual = {*mesh.axis_names} - {*mesh.manual_axes}
    if not manual:
        return body(*arguments)
    expert_axis, _, hidden_axis = weight_specs["up"]

    def local(numbers: jax.Array, *arguments: Any) -> jax.Array:
        mixed = body(*arguments, device=numbers[0])
        return jax.lax.psum(mixed, hidden_axis).astype(x.dtype) if hidden_axis else mixed

    return jax.shard_map(
        local,
        in_specs=(PartitionSpec(expert_axis), token_spec, token_spec, token_spec, weight_specs),
        out_specs=token_spec,
        axis_names=manual,
        check_vma=False,
    )(jnp.arange(mesh.shape[AXIS], dtype=jnp.int32), *arguments)
