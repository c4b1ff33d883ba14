"""Computes the update of a large embedding table only for the rows that the step has read.

    g = scatter-add zeros ids cotangents        rows = unique ids
    n = reduce_sum (square g)             ->    g = scatter-add zeros[rows] (place ids) cotangents
    w = sub table (div g n)                     n = reduce_sum (square g)
                                                w = scatter table rows (sub table[rows] (div g n))

A proof follows what each array holds in the unread rows. A rate or a norm may be anything, and both
0 · ∞ and 0 / 0 are NaN. So it only shows that these rows all stay, or all become NaN.
The list of rows has a static length. Its spare places, of which the last is always one, act as
unread rows of zeros. So they show the running step which of the two cases it has.
"""

import math
from collections.abc import Callable, Sequence
from enum import Enum, auto
from functools import cache, partial
from typing import NamedTuple, cast

import jax
import jax.numpy as jnp
import numpy as np
from jax.extend.core import Jaxpr, JaxprEqn, Var

from research.hosts.group.log import warn_of_cost
from research.hosts.system import jax_internals
from research.parallel.dimensions.rules import shape
from research.parallel.dimensions.safe_splits import safely_split
from research.parallel.dimensions.work import work_of
from research.parallel.jaxprs.rewriting import (
    Atom,
    Nesting,
    equations_of,
    inlined,
    pruned,
    rewritten_program,
    shape_of,
    with_bodies,
)
from research.parallel.rewrites.patterns import opened_call

FEWEST_ENTRIES = 2**20  # on a CPU, a dense update of 640,000 entries was still the faster one
ROWS_PER_ID = 8  # the least number of rows for each id that a step looks up
COSTLY_ENTRIES = 25_000_000  # the size of a table from which a dense update gets a warning
WORK_PER_ENTRY = 100  # a rough number of multiplications in the time of an entry's update

_COPIES = "copy", "optimization_barrier", "sharding_constraint"
_KEEP_ZERO = "abs", "add", "add_any", "convert_element_type", "neg", "square", "sub"
_BY_ENTRY = *_COPIES, *_KEEP_ZERO, "div", "gt", "max", "min", "mul", "rsqrt", "select_n", "sqrt"


class _Unread(Enum):
    """The entries of an array in the unread rows."""

    ZERO = auto()  # all are 0, or all are NaN
    UNIFORM = auto()  # all are equal
    KEPT = auto()  # those of an input of the step, plus ZERO
    FINITE = auto()
    POSITIVE = auto()  # or ∞
    UNKNOWN = auto()


class _Fact(NamedTuple):
    """The proven facts about a scalar, or about an array with the shape of a table."""

    unread: _Unread
    lookups: frozenset[Var] = frozenset()  # the results of the scatters whose rows count as read
    table: Var | None = None  # the input that is KEPT
    number: float = math.nan  # the value of all entries, if it is a constant


def with_sparse_updates(program: Jaxpr) -> Jaxpr:
    """Returns a finished step that leaves unread rows alone, or the same object if it cannot."""
    return _in_program(rewritten_program(program, _in_local_steps))


def _in_local_steps(equation: JaxprEqn, nesting: Nesting) -> list[JaxprEqn] | None:
    """Returns the `shard_map` of replicas or clients, or a loop in it, with sparse updates."""
    maps = [outer for _, outer in nesting if outer.primitive.name == "shard_map"]
    # With `check_vma`, the new equations would have to say which axes they vary over.
    if not maps or any(each.params["check_vma"] for each in maps):
        return None
    updated = with_bodies(equation, _in_program)
    return None if updated is equation else [updated]


def _in_program(program: Jaxpr) -> Jaxpr:
    inputs = [*program.constvars, *program.invars]
    # A device with one replica takes its table out of a stack [1, rows, width].
    inputs += [each.outvars[0] for each in program.eqns if each.primitive.name == "squeeze"]
    large = [array for array in inputs if math.prod(shape(array)) >= FEWEST_ENTRIES]
    tables = [*filter(_is_real, large)]  # the proof is about floats, whose unread rows may be NaN
    if not tables:
        return program
    scatters = filter(_scatters_rows, equations_of(program))
    shapes = {shape(scatter.invars[0]) for scatter in scatters} & {*map(shape, tables)}
    if not shapes:
        return program
    equations = [part for equation in program.eqns for part in _parts(equation, shapes)]
    proof = _Proof(equations, [table for table in tables if shape(table) in shapes])
    if not any(fact.table and fact.lookups for fact in proof.facts.values()):  # as with Adam
        _warn_of_dense_table(equations, proof, dense={*proof.lookups})
        return program
    # The dense equations stay wherever something else reads their results.
    jaxpr, _ = pruned(program.replace(eqns=_by_rows(equations, proof)), instantiate=True)
    dense = {result for each in jaxpr.eqns for result in each.outvars if result in proof.lookups}
    _warn_of_dense_table(equations, proof, dense)
    if len(dense) == len(proof.lookups):
        return program
    # The guards of the step have not seen the new sorts and scatters.
    return rewritten_program(jaxpr.with_consts(program.consts), safely_split)


def _parts(equation: JaxprEqn, shapes: set[tuple[int, ...]]) -> list[JaxprEqn]:
    """Opens JAX's own functions of a table, and splits a run's barrier over all gradients."""
    if shapes.isdisjoint(map(shape, equation.outvars)):
        return [equation]
    if equation.primitive.name != "optimization_barrier":
        return opened_call(equation, shifts=set())
    pairs = zip(equation.invars, equation.outvars, strict=True)
    return [equation.replace(invars=[operand], outvars=[result]) for operand, result in pairs]


def _warn_of_dense_table(equations: list[JaxprEqn], proof: "_Proof", dense: set[Var]) -> None:
    """Warns of the largest table that an optimizer passes over, if the matmuls take less time."""
    facts = [fact for fact in proof.facts.values() if fact.unread is _Unread.UNKNOWN]
    tables = [shape(lookup) for fact in facts for lookup in fact.lookups & dense]
    table = max(tables, key=math.prod, default=())
    size = math.prod(table)
    if size >= COSTLY_ENTRIES and sum(map(work_of, equations)) < WORK_PER_ENTRY * size:
        warn_of_cost(
            f"each step reads few rows of a table {[*table]}, but updates all {size / 1e6:,.0f} "
            "million entries, as Adam, momentum and weight decay must: with plain SGD or Adagrad "
            "for that table, a step updates only the rows that it reads"
        )


class _Proof:
    """The facts of a flat program, which has these `tables` among its inputs."""

    def __init__(self, equations: list[JaxprEqn], tables: list[Var]):
        self.facts = {table: _Fact(_Unread.KEPT, table=table) for table in tables}
        self.sources: dict[Var, JaxprEqn] = {}  # these can compute some rows without the others
        self.lookups: dict[Var, JaxprEqn] = {}
        shapes = {(), *map(shape, tables)}
        for equation in equations:
            if len(equation.outvars) != 1 or shape(equation.outvars[0]) not in shapes:
                continue
            [result] = equation.outvars
            if _scatters_rows(equation) and self.fact(equation.invars[0]).number == 0:
                self.lookups[result] = equation
                self.facts[result] = _Fact(_Unread.ZERO, frozenset([result]))
            elif fact := self._of_entries(equation):
                self.sources[result] = equation
                self.facts[result] = fact

    def fact(self, atom: Atom) -> _Fact:
        default = _Fact(_Unread.UNKNOWN if shape(atom) else _Unread.UNIFORM)
        if isinstance(atom, Var):
            return self.facts.get(atom, default)
        if jnp.issubdtype(shape_of(atom).dtype, jnp.integer) and not shape(atom):
            return _Fact(_Unread.UNIFORM, number=float(atom.val))  # as in `optax.clip(1)`
        return default if shape(atom) else _constant(atom.val, atom)

    def _of_entries(self, equation: JaxprEqn) -> _Fact | None:
        name = equation.primitive.name
        [result] = equation.outvars
        is_aligned = all(shape(operand) in ((), shape(result)) for operand in equation.invars)
        is_power = name == "integer_pow" and equation.params["y"] > 0
        if not is_aligned or not (is_power or name in (*_BY_ENTRY, "broadcast_in_dim")):
            return None
        operands = [*map(self.fact, equation.invars)]
        first = operands[0]
        if name in (*_COPIES, "broadcast_in_dim"):
            return first
        if name == "convert_element_type" and math.isfinite(first.number):
            return _constant(first.number, result)
        if name == "convert_element_type" and first.table is equation.invars[0]:
            # The first step may get a table with a weak type, as from `jnp.full`.
            is_same = shape_of(result).dtype == shape_of(first.table).dtype
            return _Fact(_Unread.KEPT, table=result) if is_same else None
        lookups = frozenset[Var]().union(*(operand.lookups for operand in operands))
        if lookups and not _are_few([self.lookups[lookup] for lookup in lookups]):
            return None
        kinds = [operand.unread for operand in operands]
        if _is_real(result) and _is_zero(name, operands):
            return _Fact(_Unread.ZERO, lookups)
        is_sum = name == "add" and {*kinds} == {_Unread.KEPT, _Unread.ZERO}
        if is_sum or (name == "sub" and kinds == [_Unread.KEPT, _Unread.ZERO]):
            return _Fact(_Unread.KEPT, lookups, operands[kinds.index(_Unread.KEPT)].table)
        if not lookups:
            return None
        return _Fact(self._range_of(equation), lookups)

    def _range_of(self, equation: JaxprEqn) -> _Unread:
        """Knows both forms of Adagrad. Without their `where`, a negative x or a NaN in an unread
        row of the state would reach the table."""
        if equation.primitive.name != "select_n" or len(equation.invars) != 3:
            return _Unread.UNKNOWN
        condition, otherwise, chosen = equation.invars
        compared = self._operands("gt", condition)
        if not compared or self.fact(compared[1]).number != 0:
            return _Unread.UNKNOWN
        if chosen is compared[0] and self._is_positive(otherwise):
            return _Unread.POSITIVE  # where(x > 0, x, 1)
        radicand = self._operands("rsqrt", chosen)
        terms = radicand and self._operands("add", radicand[0])
        is_shifted = terms and terms[0] is compared[0] and self._is_positive(terms[1])
        if is_shifted and self.fact(otherwise).number == 0:
            return _Unread.FINITE  # where(x > 0, rsqrt(x + ε), 0)
        return _Unread.UNKNOWN

    def _is_positive(self, term: Atom) -> bool:
        number = self.fact(term).number  # a denormal one may be flushed to 0
        return _is_real(term) and number >= float(jnp.finfo(shape_of(term).dtype).tiny)

    def _operands(self, name: str, result: Atom) -> Sequence[Atom]:
        source = self.sources.get(result) if isinstance(result, Var) else None
        return source.invars if source and source.primitive.name == name else ()


def _scatters_rows(equation: JaxprEqn) -> bool:
    """Returns whether an equation adds a few whole rows to a table."""
    if equation.primitive.name != "scatter-add" or not shape(equation.invars[0]):
        return False
    table, ids, updates = map(shape_of, equation.invars)  # ids are [..., 1]
    by_row = jax.lax.ScatterDimensionNumbers(tuple(range(ids.ndim - 1, updates.ndim)), (0,), (0,))
    has_whole_rows = updates.shape == (*ids.shape[:-1], *table.shape[1:])
    if equation.params["dimension_numbers"] != by_row or not has_whole_rows:
        return False
    mesh = jax_internals.mesh_of(equation)
    # The number of rows marks a spare place, so it must fit the type of the ids, and int32.
    has_spare_id = table.shape[0] < min(jnp.iinfo(ids.dtype).max, 2**31)
    is_whole_model = mesh.manual_axes == ("replica",) and mesh.shape["replica"] == mesh.size
    is_plain = not mesh.explicit_axes and (is_whole_model or not mesh.manual_axes)
    return has_spare_id and is_plain and _are_few([equation])


def _are_few(scatters: list[JaxprEqn]) -> bool:
    count = sum(math.prod(shape(scatter.invars[1])) for scatter in scatters)
    return 0 < ROWS_PER_ID * count <= shape(scatters[0].invars[0])[0]


def _is_real(array: Atom) -> bool:
    return jnp.issubdtype(shape_of(array).dtype, jnp.floating)


def _constant(value: float, array: Atom) -> _Fact:
    """Returns the fact of an `array` that is filled with a `value`, which its dtype may round."""
    with np.errstate(all="ignore"):
        number = float(np.array(value, shape_of(array).dtype)) if _is_real(array) else math.nan
    return _Fact(_Unread.ZERO if number == 0 else _Unread.UNIFORM, number=number)


def _is_zero(name: str, operands: list[_Fact]) -> bool:
    """Returns whether the result of an elementwise primitive is ZERO."""
    others = [operand for operand in operands if operand.unread is not _Unread.ZERO]
    if not others:
        return name in (*_KEEP_ZERO, "div", "integer_pow", "max", "min", "mul")
    if len(others) > 1 or len(operands) == 1:
        return False
    [other] = others
    if name == "mul":
        return other.unread in (_Unread.UNIFORM, _Unread.FINITE)
    if name == "div":
        return other is operands[1] and other.unread in (_Unread.UNIFORM, _Unread.POSITIVE)
    if name == "select_n":
        return other is operands[0] and other.unread is _Unread.UNIFORM
    return (name == "max" and other.number < 0) or (name == "min" and other.number > 0)


def _by_rows(original: list[JaxprEqn], proof: _Proof) -> list[JaxprEqn]:
    """Returns the equations, with sums and new tables that are computed from the read rows."""
    equations: list[JaxprEqn] = []

    def call(origin: JaxprEqn, function: Callable[..., jax.Array], *operands: Atom) -> Var:
        equations.extend(inlined(origin, function, operands))
        return equations[-1].outvars[0]

    @cache
    def ids_of(lookups: frozenset[Var]) -> Var:
        scatters = [scatter for result, scatter in proof.lookups.items() if result in lookups]
        looked_up = [scatter.invars[1] for scatter in scatters]
        return call(scatters[0], partial(_unique_ids, scatters), *looked_up)

    @cache
    def rows_of(array: Var, ids: Var) -> Atom:
        if scatter := proof.lookups.get(array):
            return call(scatter, partial(_summed_rows, scatter), ids, *scatter.invars[1:])
        source = proof.sources.get(array)
        if source is None:
            return call(next(iter(proof.lookups.values())), _read_rows, array, ids)
        operands = [rows_of(cast(Var, x), ids) if shape(x) else x for x in source.invars]
        if source.primitive.name in _COPIES:
            return operands[0]
        size = *shape(ids), *shape(array)[1:]
        params = source.params | {"shape": size} if "shape" in source.params else source.params
        rows = Var(array.aval.update(shape=size))
        equations.append(source.replace(operands, [rows], params=params))
        return rows

    for equation in original:
        name = equation.primitive.name
        is_total = name == "reduce_sum" and not shape(equation.outvars[0])
        if is_total and (fact := proof.fact(equation.invars[0])).lookups:
            if fact.unread is _Unread.ZERO:
                rows = rows_of(cast(Var, equation.invars[0]), ids_of(fact.lookups))
                equation = equation.replace(invars=[rows])
        elif name in ("add", "sub") and (fact := proof.fact(equation.outvars[0])).lookups:
            [result] = equation.outvars
            if fact.table and not getattr(fact.table.aval, "weak_type", False):
                ids = ids_of(fact.lookups)
                operands = fact.table, ids, rows_of(result, ids)
                equations.extend(inlined(equation, _with_rows, operands, [result]))
                continue
        equations.append(equation)
    return equations


def _valid_ids(scatter: JaxprEqn, ids: jax.Array) -> jax.Array:
    """Returns the rows to which a `scatter` adds. A dropped update gets the number of rows."""
    num_rows = shape(scatter.invars[0])[0]
    if scatter.params["mode"] == jax.lax.GatherScatterMode.CLIP:
        ids = jnp.clip(ids, 0, num_rows - 1)
    return jnp.where((ids >= 0) & (ids < num_rows), ids, num_rows).astype(jnp.int32).ravel()


def _unique_ids(scatters: list[JaxprEqn], *looked_up: jax.Array) -> jax.Array:
    """Returns the read rows in order, and then at least one spare place."""
    ids = jnp.sort(jnp.concatenate([*map(_valid_ids, scatters, looked_up)]), stable=False)
    spare = shape(scatters[0].invars[0])[0]
    ids = jnp.where(jnp.diff(ids, prepend=-1) > 0, ids, spare)
    return jnp.sort(jnp.pad(ids, (0, 1), constant_values=spare), stable=False)


def _summed_rows(scatter: JaxprEqn, ids: jax.Array, read: jax.Array, terms: jax.Array) -> jax.Array:
    num_rows, *row = shape(scatter.invars[0])
    read = _valid_ids(scatter, read)
    places = jnp.where(read < num_rows, _places_in(ids, read), len(ids))
    return jax.ops.segment_sum(terms.reshape(-1, *row), places, len(ids), mode="drop")


def _places_in(ids: jax.Array, read: jax.Array) -> jax.Array:
    """Is `jnp.searchsorted`, which JAX cannot lower in a loop that was traced without it."""

    def halved(turn: jax.Array, places: jax.Array) -> jax.Array:
        further = places + (1 << (bits - 1 - turn)).astype(places.dtype)
        return jnp.where(ids.at[further - 1].get(mode="clip") < read, further, places)

    bits = len(ids).bit_length()
    return jax.lax.fori_loop(0, bits, halved, jnp.zeros_like(read))


def _read_rows(table: jax.Array, ids: jax.Array) -> jax.Array:
    return table.at[ids].get(mode="fill", fill_value=0)


def _with_rows(table: jax.Array, ids: jax.Array, rows: jax.Array) -> jax.Array:
    # Unlike a condition, a loop of 0 or 1 turns does not copy the table.
    turns = jnp.isnan(rows[-1]).any().astype(jnp.int32)
    table = jax.lax.fori_loop(0, turns, lambda _, old: old * jnp.nan, table)
    return table.at[ids].set(rows, mode="drop")
