"""The gradient of a sum over a batch: over its examples, microbatches and devices.

Sums of microbatches add up to the sum of the batch, on any mesh and for any number of microbatches.
XLA's partitioner inserts the all-reduce over `data`. Gradient accumulation can call `psum` itself
instead, once after the last microbatch. `scattered_once` is for stages 1 and 2 of ZeRO: it leaves
each device a shard of any such sum.
"""

from collections.abc import Callable
from functools import partial
from itertools import compress

import jax
import jax.numpy as jnp
from jax.flatten_util import ravel_pytree
from jax.sharding import PartitionSpec as P

from research.base import Tree
from research.parallel.pipelines.pipeline import (
    Batch,
    add_gradient,
    at,
    empty_sums,
    sums_and_rows,
    with_rows,
    zeros,
)
from research.parallel.spmd.fsdp import placed_like, whole_parameters
from research.parallel.spmd.layout import (
    axes_of_dimension,
    from_microbatches,
    into_microbatches,
    sharding_over_context,
)

Objective = Callable[[Tree, Batch], tuple[jax.Array, Tree]]
"""`objective(parameters, batch)` returns the sum to differentiate, and a report of further sums."""
Gradient = tuple[Tree, Tree]
"""The gradient of an objective, and its report, as `jax.grad` returns them."""
GradientFunction = Callable[[Tree, Batch], Gradient]
"""`gradient(parameters, batch)`."""

LARGEST_IN_BUCKET = 2**18
"""Number of values above which copying an array costs more than a message of its own."""


def accumulated_gradient(
    objective: Objective,
    parameters: Tree,
    batch: Batch,
    microbatches: int,
    by_device: bool,
    in_bucket: bool = False,
) -> Gradient:
    """Returns the gradient of an objective and its report, with the memory of one microbatch.

    XLA's partitioner would reduce the gradients of every microbatch over `data`. To reduce them
    only once, after the last microbatch, the loop is manual over `data` if `by_device` is true. It
    must be false for a model or a loss that needs complete microbatches. `in_bucket` makes that
    reduction a `bucketed_sum`.
    """

    def over_microbatches(parameters: Tree, batch: Batch) -> Gradient:
        gradient = partial(jax.grad(objective, has_aux=True), parameters)
        return _accumulated(gradient, batch, microbatches)

    def of_device(*arguments: Tree) -> Tree:
        gradients, report = over_microbatches(*arguments)
        sums, rows = sums_and_rows(report)
        add = bucketed_sum if in_bucket else jax.lax.psum
        return add((gradients, sums), "data"), rows

    if not by_device:
        return over_microbatches(parameters, batch)
    (gradients, sums), rows = jax.shard_map(
        of_device,
        in_specs=(P(), P("data")),
        out_specs=(P(), P("data")),
        axis_names={"data"},
        check_vma=False,
    )(parameters, batch)
    return gradients, with_rows(sums, rows)


def bucketed_sum(tree: Tree, axis: str) -> Tree:
    """Returns `psum(tree, axis)`, with one message for all small arrays of float32.

    XLA combines messages by itself on GPUs. Between processes on CPUs, each array waits for its own
    round trips.
    """
    leaves, structure = jax.tree.flatten(tree)
    is_small = [leaf.dtype == jnp.float32 and leaf.size <= LARGEST_IN_BUCKET for leaf in leaves]
    bucket, unravel = ravel_pytree(jax.lax.optimization_barrier([*compress(leaves, is_small)]))
    summed = iter(unravel(jax.lax.psum(bucket, axis)))
    pairs = zip(leaves, is_small, strict=True)
    return jax.tree.unflatten(
        structure, [next(summed) if small else jax.lax.psum(x, axis) for x, small in pairs]
    )


def _accumulated(
    gradient: Callable[[Batch], Gradient], batch: Batch, microbatches: int
) -> Gradient:
    """Returns the sums of the microbatches' gradients."""
    if microbatches == 1:
        return gradient(batch)
    split_batch = jax.tree.map(lambda rows: into_microbatches(rows, microbatches), batch)
    shapes, report = jax.eval_shape(gradient, at(split_batch, 0))
    sums, _ = sums_and_rows(report)

    def accumulate(total: Tree, part: Batch) -> tuple[Tree, Tree]:
        gradients, report = gradient(part)
        sums, rows = sums_and_rows(report)
        with jax.named_scope("accumulation"):
            return jax.tree.map_with_path(add_gradient, total, (gradients, sums)), rows

    start = empty_sums(shapes), zeros(sums)
    (gradients, sums), rows = jax.lax.scan(accumulate, start, split_batch)
    gradients = jax.tree.map(lambda total, like: total.astype(like.dtype), gradients, shapes)
    return gradients, with_rows(sums, map(from_microbatches, rows))


def scattered_gradient(
    objective: Objective,
    parameters: Tree,
    batch: Batch,
    microbatches: int,
    shards: Tree,
) -> Gradient:
    """Returns the same as `accumulated_gradient` for `parameters` that are whole over `fsdp`, in
    the types of the abstract `shards`. Every backward pass scatters its gradients, unless it runs
    within `scattered_once`."""
    is_local = "fsdp" in jax.sharding.get_abstract_mesh().manual_axes

    def gradient(rows: Batch) -> Gradient:
        with whole_parameters():
            gradients, report = jax.grad(objective, has_aux=True)(parameters, rows)
        gradients = gradients if is_local else placed_like(gradients, shards)
        return jax.tree.map(lambda g, shard: g.astype(shard.dtype), gradients, shards), report

    return _accumulated(gradient, batch, microbatches)


def scattered_once(
    gradient: GradientFunction, shards: Tree, parameters: Tree, batch: Batch
) -> Gradient:
    """Returns `gradient(parameters, batch)`: the gradients, and a report.

    Each device computes whole gradients of its own examples, in any way. They are then reduced and
    scattered once, into the shardings of the abstract `shards`.
    """
    mesh = jax.sharding.get_abstract_mesh()
    axes = tuple(axis for axis in ("data", "fsdp") if mesh.shape[axis] > 1)
    if not axes:  # only `context` shards the weights, and its devices share their examples
        return gradient(parameters, batch)

    def of_device(*arguments: Tree) -> Tree:
        # The gradients stay whole over `context` too, until `fsdp` has scattered them.
        with whole_parameters(), sharding_over_context(False):
            gradients, report = gradient(*arguments)
        sums, rows = sums_and_rows(report)
        parts = jax.tree.map(lambda g: g[None], gradients)  # [data × fsdp, ...] outside
        return (parts, rows), jax.lax.psum(sums, axes)

    (parts, rows), sums = jax.shard_map(
        of_device,
        in_specs=(P(), P(axes)),
        out_specs=(P(axes), P()),
        axis_names={*axes},
        check_vma=False,
    )(parameters, batch)
    gradients = jax.tree.map(partial(_scattered_sum, axes), parts, shards)
    return gradients, with_rows(sums, rows)


def _scattered_sum(
    axes: tuple[str, ...], parts: jax.Array, shard: jax.ShapeDtypeStruct
) -> jax.Array:
    """Returns the sum of `parts` [devices along `axes`, ...], sharded like `shard`."""
    spec = [None if "data" in axes_of_dimension(e) else e for e in shard.sharding.spec]
    if ("fsdp", "context") in spec:  # XLA has summed over `context`, whose devices keep a slice
        spec[spec.index(("fsdp", "context"))] = "fsdp"

    def add(local: jax.Array) -> jax.Array:
        if "fsdp" not in spec:
            return jax.lax.psum(local[0], axes)
        part = jax.lax.psum_scatter(
            local[0], "fsdp", scatter_dimension=spec.index("fsdp"), tiled=True
        )
        return jax.lax.psum(part, axes[:-1])

    whole = P(axes, *(None if entry == "fsdp" else entry for entry in spec))
    free = {*jax.sharding.get_abstract_mesh().auto_axes}
    return jax.shard_map(add, in_specs=whole, out_specs=P(*spec), axis_names=free, check_vma=False)(
        parts
    )
