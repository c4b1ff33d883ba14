"""Runs the program of a whole batch on its first n examples, where n is known only at run time.

    traced for 4 examples          traced for 8                 for the first n of 4
    a: f32[4] = ...                a: f32[8] = ...              a: f32[4] = ...
    b: f32[] = reduce_sum a        b: f32[] = reduce_sum a      b = reduce_sum where(i < n, a, 0)
    c: f32[] = div b 4.0           c: f32[] = div b 8.0         c = div b n

Along each axis that grows with the batch, a value begins with the entries that it has for n
examples. No later entry reaches a result. That also holds for BatchNorm and for a loss that
compares examples, since the program is a whole step, with its backward pass.

Python may treat any size in its own way. So a size is proven only by its own trace, which takes far
less time than its compilation.
"""

import math
from collections.abc import Hashable, Iterator, Sequence
from functools import partial

import jax
import jax.numpy as jnp
import numpy as np
from jax.extend.core import Jaxpr, JaxprEqn, Literal, Var, jaxprs_in_params
from jax.lax import GatherScatterMode

from research.hosts.system import jax_internals
from research.parallel.dimensions.rules import Atom, Factor, Reduction, rule_of, shape
from research.parallel.jaxprs.primitives import DRAWS
from research.parallel.jaxprs.running import Arrays, around, bind, programs_in
from research.parallel.microbatches.mixing import row_axes

SIZES = "shape", "new_sizes", "limit_indices", "slice_sizes"
"""The options of primitives that may follow the size of the batch."""


class _Unproven(Exception):
    """A mask cannot turn a program into its twin."""


def dependence_on_size(program: Jaxpr, twin: Jaxpr, growth: float) -> list[Hashable] | None:
    """Returns all growing axes and constants of a `program`, or None if masks would not be exact.
    Its `twin` has `growth` times as many examples."""
    try:
        return [*_dependences(program, twin, growth)]
    except _Unproven:
        return None


def _dependences(program: Jaxpr, twin: Jaxpr, growth: float) -> Iterator[Hashable]:
    if len(program.eqns) != len(twin.eqns) or len(program.consts) != len(twin.consts):
        raise _Unproven
    if not all(map(_begin_alike, program.consts, twin.consts)):
        raise _Unproven
    twins: dict[Atom, Atom] = {}

    def of_atoms(atoms: Sequence[Atom], others: Sequence[Atom]) -> Iterator[Hashable]:
        if len(atoms) != len(others):
            raise _Unproven
        for atom, other in zip(atoms, others, strict=True):
            axes = row_axes(atom, other)
            expected = [n * growth if axis in axes else n for axis, n in enumerate(shape(atom))]
            is_same = twins.setdefault(atom, other) is other if isinstance(atom, Var) else True
            is_same &= isinstance(atom, Literal) == isinstance(other, Literal)
            if not is_same or [round(size, 6) for size in expected] != [*shape(other)]:
                raise _Unproven
            yield axes, _power(atom, other, growth)

    yield from of_atoms([*program.constvars, *program.invars], [*twin.constvars, *twin.invars])
    for equation, other in zip(program.eqns, twin.eqns, strict=True):
        yield from of_atoms([*equation.invars, *equation.outvars], [*other.invars, *other.outvars])
        if not (_has_same_options(equation, other) and _keeps_first_rows(equation, other)):
            raise _Unproven
        for bodies in zip(programs_in(equation), programs_in(other), strict=True):
            yield from _dependences(*bodies, growth)
    yield from of_atoms(program.outvars, twin.outvars)


def _begin_alike(array: jax.Array, other: jax.Array) -> bool:
    """Returns whether two constants are equal as far as both go, as `np.arange(rows)` is."""
    if array is other or isinstance(array, jax.core.Tracer):  # of the algorithm, which has no rows
        return True
    common = tuple(map(slice, map(min, np.shape(array), np.shape(other))))
    return np.asarray(array)[common].tobytes() == np.asarray(other)[common].tobytes()


def _power(atom: Atom, other: Atom, growth: float) -> int:
    """Returns the power of the batch size to which a constant is proportional."""
    if not (isinstance(atom, Literal) and isinstance(other, Literal)):
        return 0
    if _begin_alike(atom.val, other.val):
        return 0
    dtype = jnp.result_type(atom.val)
    is_float = jnp.issubdtype(dtype, jnp.floating)
    tolerance = 2 * float(jnp.finfo(dtype).eps) if is_float else 1e-12
    for power in () if shape(atom) or dtype.kind == "c" else (1, 2, -1) if is_float else (1,):
        if math.isclose(float(atom.val) * growth**power, other.val, rel_tol=tolerance):
            return power
    raise _Unproven


def _has_same_options(equation: JaxprEqn, twin: JaxprEqn) -> bool:
    name = equation.primitive.name
    names = {*equation.params} - {*SIZES, "update_jaxpr"}
    if programs_in(equation):
        names &= {"length", "reverse"}
    elif not name.startswith("scatter") and any(jaxprs_in_params(equation.params)):
        return False
    # A fill value of NaN does not equal itself.
    are_equal = all(repr(equation.params[n]) == repr(twin.params.get(n)) for n in names)
    return are_equal and name == twin.primitive.name


def _keeps_first_rows(equation: JaxprEqn, twin: JaxprEqn) -> bool:
    """Returns whether the first rows of the results follow from those of the masked operands.

    Each growing dimension must begin with a factor that the primitive does not need whole, and that
    is nowhere else. That fails if [time, examples] becomes [time · examples].
    """
    name = equation.primitive.name
    growing = [*map(row_axes, equation.invars + equation.outvars, twin.invars + twin.outvars)]
    if not any(growing) or name == "iota":
        return True
    if programs_in(equation):
        return name != "shard_map"
    rule = rule_of(equation)
    if rule is None:
        return False
    if name in DRAWS and any(math.prod(shape(equation.outvars[0])[:n]) > 1 for n in growing[-1]):
        return False  # the entries of a draw are counted along all its axes

    of_rows: set[Factor] = set()
    others: set[Factor] = set()
    for position, dimensions in enumerate(rule.operands + rule.results):
        is_table = position == 0 or (name == "scatter-add" and position == 3)
        for axis, dimension in enumerate(dimensions):
            factors = [factor for factor in dimension if factor.size > 1]
            if axis in growing[position] and not (is_table and axis in _looked_up(equation)):
                of_rows.add(factors.pop(0))
            others.update(factors)
    return of_rows.isdisjoint(others) and not any(factor.is_whole for factor in of_rows)


def _looked_up(equation: JaxprEqn) -> Sequence[int]:
    """Returns the axes of single lookups, as in `logits[arange(n), labels]` and its gradient."""
    name = equation.primitive.name
    if equation.params.get("mode") != GatherScatterMode.PROMISE_IN_BOUNDS:
        return ()
    numbers = equation.params["dimension_numbers"]
    if name == "gather":
        return numbers.collapsed_slice_dims
    return numbers.inserted_window_dims if name == "scatter-add" else ()


def on_first_rows(
    rows: jax.Array, size: int, program: Jaxpr, twin: Jaxpr, *inputs: jax.Array
) -> Arrays:
    """Returns the outputs that a proven `program` for `size` examples has for its first `rows`.
    Its `twin` has twice as many examples."""
    given = [*program.consts, *inputs]
    values = dict(zip([*program.constvars, *program.invars], given, strict=True))

    def read(atom: Atom, other: Atom) -> jax.Array:
        if isinstance(atom, Var):
            return values[atom]
        power = _power(atom, other, growth=2)
        if not power:
            return atom.val
        dtype = jnp.result_type(atom.val)
        if jnp.issubdtype(dtype, jnp.integer):
            return (int(atom.val) * rows // size).astype(dtype)
        return (float(atom.val) / size**power * rows.astype(float) ** power).astype(dtype)

    for equation, other in zip(program.eqns, twin.eqns, strict=True):
        with jax_internals.traced_like(equation, jax_internals.mesh_of(equation)):
            operands = [*map(read, equation.invars, other.invars)]
            pairs = zip(programs_in(equation), programs_in(other), strict=True)
            bodies = [partial(on_first_rows, rows, size, *pair) for pair in pairs]
            if bodies:
                results = around(equation, bodies, operands)
            else:
                results = bind(equation, _masked(equation, other, operands, rows, size))
        values.update(zip(equation.outvars, results, strict=True))
    return [*map(read, program.outvars, twin.outvars)]


def _masked(
    equation: JaxprEqn, twin: JaxprEqn, operands: list[jax.Array], rows: jax.Array, size: int
) -> list[jax.Array]:
    """Returns the `operands` with neutral entries after the first `rows`, wherever these meet."""

    def num_kept(length: int) -> jax.Array:
        common = math.gcd(length, size)  # the product must not overflow
        return length // common * rows // (size // common)

    masked = [*operands]
    for position, axes in enumerate(map(row_axes, equation.invars, twin.invars)):
        rule = rule_of(equation)
        for axis in axes:
            assert rule is not None
            array = jnp.asarray(masked[position])
            count = num_kept(array.shape[axis])
            factor = next(factor for factor in rule.operands[position][axis] if factor.size > 1)
            if factor.reduction is not None:
                is_kept = jax.lax.broadcasted_iota(int, array.shape, axis) < count
                masked[position] = jnp.where(
                    is_kept, array, _neutral(factor.reduction, array.dtype)
                )
            elif factor.is_whole and equation.primitive.name == "gather":  # it clamps its indices
                column = equation.params["dimension_numbers"].start_index_map.index(axis)
                indices = jnp.asarray(masked[1])
                masked[1] = indices.at[..., column].min((count - 1).astype(indices.dtype))
    return masked


def _neutral(reduction: Reduction, dtype: jnp.dtype) -> np.ndarray:
    is_minimum = reduction is Reduction.MIN
    if reduction is Reduction.SUM or dtype == jnp.bool:
        return np.array(is_minimum, dtype)
    if jnp.issubdtype(dtype, jnp.integer):
        return np.array(jnp.iinfo(dtype).max if is_minimum else jnp.iinfo(dtype).min, dtype)
    return np.array(np.inf if is_minimum else -np.inf, dtype)
