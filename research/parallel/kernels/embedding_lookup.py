"""Lookup in an embedding table that is split over the mesh, for tokens that are split too.

Shoeybi et al. 2019, *Megatron-LM*, arXiv:1909.08053, §3. Each device looks up the tokens that are
in its rows of the table. One all-reduce over the mesh axis that splits the rows combines the
results. The backward pass sends nothing over this axis: each device adds the gradients of its
tokens to its rows. The sums are reduced over the axes of the batch, and scattered over `fsdp` if it
splits the table's features.

A device sums in float32, also if it is the only one. The row of a frequent token has thousands of
terms, most of which a sum in bfloat16 would lose.

XLA's partitioner alone would send all activations to every device. Inside a `shard_map` over other
axes, some versions of XLA crash.

A user's module has lookups of its own, such as `nnx.Embed`. Inside a `shard_map` that leaves two
axes to the partitioner, XLA computes wrong groups of devices for a split table, and ends the
process. `whole_tables` gathers the table there, as FSDP gathers any other weight. Split logits stay
split, because a masked sum takes those of the targets.

    rows = gather table indexes      ->    whole = sharding_constraint[replicated] table
                                           rows = gather whole indexes
"""

import math
from collections.abc import Callable
from functools import partial
from typing import NamedTuple, cast

import jax
import jax.numpy as jnp
from jax.extend.core import JaxprEqn, Var
from jax.sharding import AbstractMesh
from jax.sharding import PartitionSpec as P

from research.hosts.system import jax_internals
from research.parallel.dimensions.rules import shape
from research.parallel.jaxprs.named_operations import named_operation
from research.parallel.jaxprs.rewriting import Atom, Nesting, as_call
from research.parallel.jaxprs.tracing import make_jaxpr
from research.parallel.kernels.sharded_head import (
    added_at_labels,
    entries_at_labels,
    has_one_label_each,
)
from research.parallel.spmd.layout import (
    axes_of_dimension,
    axes_of_spec,
    constrain_only,
    partition_spec,
)


def take_rows(table: jax.Array, indexes: jax.Array) -> jax.Array:
    """Returns rows [batch, sequence, width] of `table` [vocab, width] at `indexes`."""
    mesh = jax.sharding.get_abstract_mesh()
    if mesh.empty or mesh.size == 1:
        return _take_locally(table, indexes)
    split = _split(table, indexes, mesh)
    if split.rows:  # XLA cannot partition the plain form
        return _take(table, indexes, split)
    if not split.batch:
        return _take_locally(table, indexes)
    forward = partial(_take, split=split)
    return named_operation(_take_locally, partial(_backward, split), forward)(table, indexes)


@jax.custom_jvp
def _take_locally(table: jax.Array, indexes: jax.Array) -> jax.Array:
    return jnp.take(table, indexes, axis=0)


@_take_locally.defjvp
def _take_locally_jvp(
    primals: tuple[jax.Array, jax.Array], tangents: tuple[jax.Array, jax.Array]
) -> tuple[jax.Array, jax.Array]:
    table, indexes = primals
    tangent, _ = tangents
    # The transpose of this lookup is the sum over tokens, which thereby runs in float32.
    widened = tangent.astype(jnp.promote_types(table.dtype, jnp.float32))
    return _take_locally(table, indexes), jnp.take(widened, indexes, axis=0).astype(table.dtype)


class _Split(NamedTuple):
    """How table and tokens are split over the current mesh."""

    tokens: P
    rows: tuple[str, ...]  # axes that split the table's rows: one, or none
    batch: tuple[str, ...]  # axes that split the tokens
    features: tuple[str, ...]  # axes in `batch` over which the table's gradient is scattered
    parts: int  # number of parts of the rows


def _split(table: jax.Array, indexes: jax.Array, mesh: AbstractMesh) -> _Split:
    rows, features = partition_spec(("vocab", "embed"), table.shape, mesh, strict=False)
    tokens = partition_spec(("batch", "sequence"), indexes.shape, mesh, strict=False)
    batch = axes_of_spec(tokens)
    scattered = tuple(axis for axis in axes_of_dimension(features) if axis in batch)
    parts = mesh.shape[rows] if isinstance(rows, str) else 1
    return _Split(tokens, axes_of_dimension(rows), batch, scattered, parts)


@partial(jax.custom_vjp, nondiff_argnums=(2,))
def _take(table: jax.Array, indexes: jax.Array, split: _Split) -> jax.Array:
    def local(part: jax.Array, table: jax.Array, indexes: jax.Array) -> jax.Array:
        row, is_local = _local_row(part, table.shape[0], indexes)
        embeddings = jnp.take(table, jnp.where(is_local, row, 0), axis=0)
        return jax.lax.psum(jnp.where(is_local[..., None], embeddings, 0), split.rows)

    rows = P(split.rows or None)
    return jax.shard_map(
        local,
        in_specs=(rows, rows, split.tokens),
        out_specs=P(*split.tokens, None),
        axis_names={*split.rows, *split.batch},
        check_vma=False,
    )(_part_numbers(split), table, indexes)


def _forward(
    table: jax.Array, indexes: jax.Array, split: _Split
) -> tuple[jax.Array, tuple[jax.Array, jax.Array]]:
    return _take(table, indexes, split), (table, indexes)


def _backward(
    split: _Split, saved: tuple[jax.Array, jax.Array], gradient: jax.Array
) -> tuple[jax.Array, None]:
    table, indexes = saved
    reduced = tuple(axis for axis in split.batch if axis not in split.features)
    height = table.shape[0] // split.parts
    width = table.shape[1]

    def local(part: jax.Array, indexes: jax.Array, gradient: jax.Array) -> jax.Array:
        row, is_local = _local_row(part, height, indexes)
        sums = jnp.zeros((height, width), jnp.promote_types(table.dtype, jnp.float32))
        # The tokens of other parts point past the last row, and are dropped.
        sums = sums.at[jnp.where(is_local, row, height)].add(
            gradient.astype(sums.dtype), mode="drop"
        )
        sums = sums.astype(table.dtype)
        for axis in split.features:
            sums = jax.lax.psum_scatter(sums, axis, scatter_dimension=1, tiled=True)
        sums = jax.lax.psum(sums, reduced)
        # Without the barrier, XLA for TPUs fails when it moves a scattered sum out of a loop.
        return jax.lax.optimization_barrier(sums) if split.features else sums

    sums = jax.shard_map(
        local,
        in_specs=(P(split.rows or None), split.tokens, P(*split.tokens, None)),
        out_specs=P(split.rows or None, split.features or None),
        axis_names={*split.rows, *split.batch},
        check_vma=False,
    )(_part_numbers(split), indexes, gradient)
    return sums, None


_take.defvjp(_forward, _backward)


def _local_row(part: jax.Array, height: int, indexes: jax.Array) -> tuple[jax.Array, jax.Array]:
    """Returns `indexes` relative to the first row of a part, and whether each is in this part.

    `part` [1] is the number of the part, which has `height` rows.
    """
    row = indexes - part[0] * height
    return row, (row >= 0) & (row < height)


def _part_numbers(split: _Split) -> jax.Array:
    # An array, because `axis_index` fails where XLA's partitioner handles the other axes.
    return jnp.arange(split.parts, dtype=jnp.int32)


# Lookups of a user's module -----------------------------------------------------------------------

OWN_MODULE = "own_module"
"""Name of the `jax.named_scope` around a call of a user's module."""


def is_in_own_module(nesting: Nesting) -> bool:
    """Returns whether an operation was traced within a user's module."""
    return any(OWN_MODULE in jax_internals.scopes_of(caller) for _, caller in nesting)


def whole_tables(equation: JaxprEqn, nesting: Nesting) -> list[JaxprEqn] | None:
    """Returns a lookup with a whole table or by a mask, if XLA could not partition it."""
    if not equation.primitive.name.startswith(("gather", "scatter")):
        return None
    if not _is_lookup(equation, is_in_own_module(nesting)):
        return None
    mesh = _innermost_manual_mesh(nesting)
    if not mesh:
        return None
    is_manual = [axis in mesh.manual_axes for axis, size in mesh.shape.items() if size > 1]
    if not any(is_manual) or is_manual.count(False) < 2:
        return None
    if has_one_label_each(equation):
        return [as_call(equation, partial(_by_mask, equation))]
    return _with_whole_table(equation)


def _by_mask(lookup: JaxprEqn, *operands: jax.Array) -> jax.Array:
    if lookup.primitive.name == "gather":
        return entries_at_labels(lookup, *operands).reshape(shape(lookup.outvars[0]))
    return added_at_labels(lookup, *operands)


def _innermost_manual_mesh(nesting: Nesting) -> AbstractMesh | None:
    """Returns the mesh of the nearest `shard_map` around an operation, if there is one."""
    for program, _ in reversed(nesting):
        for equation in program.eqns:
            mesh = jax_internals.mesh_of(equation)
            if mesh.manual_axes:
                return mesh
    return None


def _is_lookup(equation: JaxprEqn, is_of_user: bool) -> bool:
    """Returns whether `equation` gathers or scatters at several indexes in a user's code, or
    entries of each example anywhere, as `take_along_axis` does."""
    numbers = equation.params["dimension_numbers"]
    _, indexes, *updates = equation.invars
    rows: Atom
    if equation.primitive.name == "gather":
        rows = equation.outvars[0]
        row_dimensions = numbers.offset_dims
    else:
        rows = updates[0]
        row_dimensions = numbers.update_window_dims
    # `vmap` leaves dimensions of size 1 in a lookup of single entries.
    are_entries = all(shape(rows)[dimension] == 1 for dimension in row_dimensions)
    takes_entries_by_example = are_entries and bool(numbers.operand_batching_dims)
    has_several_indexes = math.prod(shape(indexes)[:-1]) > 1
    return (is_of_user or takes_entries_by_example) and has_several_indexes


def _with_whole_table(equation: JaxprEqn) -> list[JaxprEqn]:
    """Returns a gather after a constraint on its table, or a scatter of whole rows before one on
    its result."""
    table, indexes, *updates = equation.invars
    numbers = equation.params["dimension_numbers"]

    def constraint(array: Atom, is_whole: Callable[[int], bool]) -> JaxprEqn:
        """Returns a constraint for the type of `array`. The caller connects it."""
        whole = dict.fromkeys(filter(is_whole, range(len(shape(array)))), ())
        with jax_internals.context_of(equation):
            traced = make_jaxpr(partial(constrain_only, names=whole))(array.aval)
        return traced.eqns[0]

    # Dimensions of examples may stay split: no index points along them.
    on_table = constraint(table, lambda dimension: dimension not in numbers.operand_batching_dims)
    if equation.primitive.name == "gather":
        gather = equation.replace(invars=[*on_table.outvars, indexes, *updates])
        return [on_table.replace(invars=[table]), gather]
    on_rows = constraint(updates[0], lambda dimension: dimension in numbers.update_window_dims)
    scattered = cast(list[Var], on_table.invars)
    scatter = equation.replace(invars=[table, indexes, *on_rows.outvars], outvars=scattered)
    return [on_rows.replace(invars=updates), scatter, on_table.replace(outvars=equation.outvars)]
