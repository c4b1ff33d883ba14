"""Several models along the mesh axis `replica`: replicas, members, workers or clients."""

from collections.abc import Callable
from functools import partial
from typing import Literal

import jax
import jax.numpy as jnp
from jax.sharding import Mesh, NamedSharding, PartitionSpec

from research.base import Tree
from research.base.configuration import multiples_near
from research.base.spelling import setting
from research.errors import UserError
from research.parallel.library.choice.widths import Workload
from research.parallel.spmd.side_by_side import side_by_side

Schedule = Literal["scan", "unroll", "vmap"]
"""How a device computes its models: one after another in a loop (scan), the same with an unrolled
loop (unroll), or side by side (vmap)."""


def schedule_for(workload: Workload, per_device: int, rows: int) -> Literal["scan", "vmap"]:
    """Returns the faster schedule by estimate, for models that have so many `rows` each."""
    return "vmap" if workload.num_models([1, per_device], rows) > 1 else "scan"


def map_models(schedule: Schedule, function: Callable[..., Tree], *stacked: Tree) -> Tree:
    """Calls `function` for every model of the `stacked` arrays [models, ...], and returns the
    results as [models, ...]."""
    models = len(jax.tree.leaves(stacked)[0])
    if models == 1:
        return jax.tree.map(lambda leaf: leaf[None], function(*replica_at(stacked, 0)))
    if schedule == "unroll":
        results, zero = [], jnp.int32(0)
        for index in range(models):
            select = partial(jax.lax.dynamic_index_in_dim, index=index + zero, keepdims=False)
            results.append(function(*jax.tree.map(select, stacked)))
            zero = _zero_after(results[-1])
        return jax.tree.map(lambda *leaves: jnp.stack(leaves), *results)
    if schedule == "vmap":
        return side_by_side(function)(*stacked)
    return jax.lax.map(lambda model: function(*model), stacked)


def replica_at(stacked: Tree, number: int) -> Tree:
    """Returns the model with this `number` of `stacked` [models, ...]."""
    return jax.tree.map(lambda leaf: leaf[number], stacked)


def stack_copies(tree: Tree, count: int) -> Tree:
    """Returns `count` copies of every array, stacked as [count, ...]."""
    return jax.tree.map(lambda leaf: jnp.broadcast_to(leaf, (count, *leaf.shape)), tree)


def stacked_sharding(sharding: NamedSharding) -> NamedSharding:
    """Returns the sharding of an array [models, ...] from the `sharding` of one model's array."""
    return NamedSharding(sharding.mesh, PartitionSpec("replica", *sharding.spec))


def model_at(stacked: Tree, number: jax.Array, shardings: Tree) -> Tree:
    """Returns one of the `stacked` models [models, ...], with the `shardings` of a single one."""
    # XLA turns a `take` over the sharded axis into an all-reduce of one model.
    model = jax.tree.map(lambda rows: rows.take(number, axis=0, mode="clip"), stacked)
    return jax.lax.with_sharding_constraint(model, shardings)


def with_model_at(stacked: Tree, number: jax.Array, model: Tree) -> Tree:
    """Returns the `stacked` models with a new `model` at this `number`, or with several."""
    return jax.tree.map(lambda rows, new: rows.at[number].set(new), stacked, model)


def zeros_of(function: Callable[..., Tree], *arguments: Tree) -> Tree:
    """Returns zeros like the result of a call, which is only traced. They begin a sum."""
    return jax.tree.map(lambda x: jnp.zeros(x.shape, x.dtype), jax.eval_shape(function, *arguments))


def with_leading_axis(sharding: NamedSharding) -> NamedSharding:
    """Returns the sharding of arrays with another axis in front, which is not split."""
    return NamedSharding(sharding.mesh, PartitionSpec(None, *sharding.spec))


def _zero_after(results: Tree) -> jax.Array:
    """Returns 0, in a form that XLA can compute only after all `results`.

    An index that depends on it makes the models run one after another. Otherwise the CPU backend of
    XLA interleaves them, and intermediate results leave the cache before they are used: a step of 8
    CNNs takes 1.3 times as long.
    """
    mesh = jax.sharding.get_abstract_mesh()
    if any(size > 1 for axis, size in mesh.shape.items() if axis not in mesh.manual_axes):
        return jnp.int32(0)  # arrays are sharded
    floats = [leaf for leaf in jax.tree.leaves(results) if jnp.issubdtype(leaf.dtype, jnp.floating)]
    firsts = [leaf.reshape(-1)[0].astype(jnp.float32) for leaf in floats if leaf.size]
    if not firsts:
        return jnp.int32(0)
    signs = jax.lax.bitcast_convert_type(jnp.stack(firsts), jnp.uint32) >> 31
    return (signs.sum() >> 31).astype(jnp.int32)


def check_divides(count: int, mesh: Mesh, what: str, flag: str) -> None:
    """Raises UserError if the mesh axis `replica` does not divide the number of models, `count`.
    The error calls the models `what`, and names the option `flag` that sets their number."""
    devices = mesh.shape["replica"]
    if count % devices:
        raise UserError(
            f"{count} {what} do not divide over {setting('mesh.replica', devices)}: use {flag} "
            f"{multiples_near(count, devices)}, or a {setting('mesh.replica')} that divides {count}"
        )
