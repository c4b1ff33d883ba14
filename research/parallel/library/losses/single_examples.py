"""The loss of one example, which a user's `vmap` repeats for a batch, as for DP-SGD.

A mesh cannot split one example. So the axis that the `vmap` adds takes the place of the batch:

    vmap(value_and_grad)(weights, rows)    ->    on each device along the batch's axes:
                                                     vmap(value_and_grad)(whole weights, own rows)

A device then holds only its own examples, and they get kernels, mixed precision and remat.
"""

from collections.abc import Callable
from functools import partial

import jax
from jax.sharding import use_abstract_mesh

from research.base import Tree
from research.parallel.jaxprs.strict_flags import no_strict_flags
from research.parallel.library.losses.user_loss import Arguments
from research.parallel.pipelines.pipeline import on_current_mesh
from research.parallel.spmd.layout import axes_of_spec, constrain, num_parts, partition_spec
from research.parallel.spmd.side_by_side import side_by_side

OfExample = Callable[[Arguments], Tree]


def on_devices_when_mapped(as_written: OfExample, rewritten: OfExample) -> OfExample:
    """Returns `as_written`. If the devices divide the examples of a `vmap`, each one computes its
    own by `rewritten`, which has the same results. JAX cannot differentiate the function."""
    mesh = jax.sharding.get_abstract_mesh()
    function = jax.custom_batching.custom_vmap(as_written)

    @function.def_vmap
    def mapped(size: int, flags: list[Arguments], arguments: Arguments) -> tuple[Tree, Tree]:
        [is_mapped] = flags
        with use_abstract_mesh(mesh), no_strict_flags():
            if size % num_parts("batch") == 0 and any(jax.tree.leaves(is_mapped.batch)):
                results = _on_each_device(rewritten, size, is_mapped, arguments)
            else:
                axes = jax.tree.map(lambda flag: 0 if flag else None, is_mapped)
                results = jax.vmap(as_written, (axes,))(arguments)
        return results, jax.tree.map(lambda _: True, results)

    return function


def _on_each_device(
    function: OfExample, size: int, is_mapped: Arguments, arguments: Arguments
) -> Tree:
    by_rows = partition_spec(("batch",), (size,), jax.sharding.get_abstract_mesh())
    flags, structure = jax.tree.flatten(is_mapped)

    def of_example(shared: list[jax.Array], *own: jax.Array) -> Tree:
        rows = iter(own)
        leaves = [next(rows) if flag else x for flag, x in zip(flags, shared, strict=True)]
        return function(jax.tree.unflatten(structure, leaves))

    def of_device(*leaves: jax.Array) -> Tree:
        mapped = [leaf for flag, leaf in zip(flags, leaves, strict=True) if flag]
        return side_by_side(partial(of_example, [*map(on_current_mesh, leaves)]))(*mapped)

    if num_parts("batch") == 1:
        return of_device(*jax.tree.leaves(arguments))
    return jax.shard_map(
        of_device,
        in_specs=tuple(by_rows if flag else jax.P() for flag in flags),
        out_specs=by_rows,
        axis_names={*axes_of_spec(by_rows)},
        check_vma=False,
    )(*jax.tree.leaves(arguments))


def split_when_mapped(array: jax.Array) -> jax.Array:
    """Returns `array`. The axis that a `jax.vmap` adds is sharded like a batch, if it divides."""
    mesh = jax.sharding.get_abstract_mesh()
    identity = jax.custom_batching.custom_vmap(lambda x: x)

    @identity.def_vmap
    def split(size: int, _: Tree, rows: jax.Array) -> tuple[jax.Array, bool]:
        with use_abstract_mesh(mesh):
            if size % num_parts("batch") == 0:
                rows = constrain(rows, "batch", *[None] * (rows.ndim - 1))
        return rows, True

    return identity(array)
