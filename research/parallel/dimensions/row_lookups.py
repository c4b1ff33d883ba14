"""Turns a lookup by row numbers into one that the table can prove.

    x[arange(n), action]    ->    vmap(lambda row, index: row[index])(x, action)

JAX makes the row numbers one column of a gather's indices, so any result might read any row. A
batching dimension of the gather says the same without them. So does one of a scatter, as in
`x.at[arange(n), action].set(1)`.
"""

from collections.abc import Mapping
from functools import cache

import jax
import jax.numpy as jnp
import numpy as np
from jax.extend.core import Jaxpr, JaxprEqn, Literal, Var

from research.parallel.dimensions.rules import Atom, shape
from research.parallel.jaxprs.graph import Graph
from research.parallel.jaxprs.rewriting import Nesting, inlined, rewritten_program
from research.parallel.jaxprs.running import bind

Origins = Mapping[Var, JaxprEqn | np.ndarray]
"""The equation or the constant behind each variable."""


def with_batched_lookups(program: Jaxpr) -> Jaxpr:
    """Returns a program with the same results, whose lookups have no column of row numbers."""
    constants = {
        variable: np.asarray(value)
        for variable, value in zip(program.constvars, program.consts, strict=True)
        if len(shape(variable)) <= 2 and _is_concrete_index(value)
    }

    @cache
    def origins_in(jaxpr: Jaxpr) -> Origins:
        return constants | Graph.of(jaxpr).producers

    def rewrite(equation: JaxprEqn, nesting: Nesting) -> list[JaxprEqn] | None:
        if not equation.primitive.name.startswith(("gather", "scatter")):
            return None
        return _batched(equation, origins_in(nesting[-1][0]))

    return rewritten_program(program, rewrite)


def _is_concrete_index(value: jax.Array) -> bool:
    is_index = jnp.issubdtype(value.dtype, jnp.integer) or value.dtype == bool
    return is_index and not isinstance(value, jax.core.Tracer)


def _batched(lookup: JaxprEqn, origins: Origins) -> list[JaxprEqn] | None:
    table, indices, *updates = lookup.invars
    # The numbers of a scatter have the same five fields as those of its transpose, a gather.
    stated = lookup.params["dimension_numbers"]
    numbers = jax.lax.GatherDimensionNumbers(*stated)
    joined = origins.get(indices) if isinstance(indices, Var) else None
    if not isinstance(joined, JaxprEqn) or joined.primitive.name != "concatenate":
        return None
    columns = joined.invars
    if joined.params["dimension"] != len(shape(indices)) - 1 or len(columns) != shape(indices)[-1]:
        return None

    batched: dict[int, int] = {}  # from the table's axis to that of the indices
    others: dict[int, Atom] = {}
    for axis, column in zip(numbers.start_index_map, columns, strict=True):
        along = _counts_along(column, origins)
        is_free = along not in (*batched.values(), *numbers.start_indices_batching_dims)
        may_batch = axis in numbers.collapsed_slice_dims and len(batched) < len(columns) - 1
        if (
            along is not None
            and is_free
            and may_batch
            and shape(column)[along] == shape(table)[axis]
        ):
            batched[axis] = along
        else:
            others[axis] = column
    if not batched:
        return None
    earlier = zip(numbers.operand_batching_dims, numbers.start_indices_batching_dims, strict=True)
    pairs = dict(sorted([*earlier, *batched.items()]))
    batched_numbers = jax.lax.GatherDimensionNumbers(
        offset_dims=numbers.offset_dims,
        collapsed_slice_dims=tuple(a for a in numbers.collapsed_slice_dims if a not in batched),
        start_index_map=tuple(others),
        operand_batching_dims=tuple(pairs),
        start_indices_batching_dims=tuple(pairs.values()),
    )

    parameters = lookup.params | {
        "dimension_numbers": type(stated)(*batched_numbers),
        "indices_are_sorted": False,
    }

    def look_up(table: jax.Array, *arrays: jax.Array) -> list[jax.Array]:
        indices = jnp.concatenate(arrays[: len(others)], -1)
        return bind(lookup, [table, indices, *arrays[len(others) :]], parameters)

    return inlined(lookup, look_up, [table, *others.values(), *updates], lookup.outvars)


def _counts_along(atom: Atom, origins: Origins) -> int | None:
    """Returns the axis along which an array has 0, 1, 2, ..., whatever its other indices are."""
    origin = origins.get(atom) if isinstance(atom, Var) else None
    if isinstance(origin, np.ndarray):
        positions: tuple[np.ndarray, ...] = np.indices(origin.shape, sparse=True)
        return next((axis for axis, own in enumerate(positions) if (origin == own).all()), None)
    if origin is None:
        return None
    name = origin.primitive.name
    if name == "iota":
        return origin.params["dimension"] if origin.params["dtype"] in ("int32", "int64") else None
    if name == "select_n" and _tests_sign(origin.invars[0], origin.invars[1], origins):
        return _counts_along(origin.invars[1], origins)  # JAX wraps negative indices
    if name == "convert_element_type" and origin.params["new_dtype"] in ("int32", "int64"):
        return _counts_along(origin.invars[0], origins)
    if (
        name == "broadcast_in_dim"
        and (axis := _counts_along(origin.invars[0], origins)) is not None
    ):
        new_axis = origin.params["broadcast_dimensions"][axis]
        return new_axis if shape(atom)[new_axis] == shape(origin.invars[0])[axis] else None
    return None


def _tests_sign(predicate: Atom, index: Atom, origins: Origins) -> bool:
    test = origins.get(predicate) if isinstance(predicate, Var) else None
    if isinstance(test, np.ndarray):  # NumPy has compared its own indices
        return not test.any()
    if not isinstance(test, JaxprEqn) or test.primitive.name != "lt":
        return False
    compared, bound = test.invars
    return compared is index and isinstance(bound, Literal) and not np.any(bound.val)
