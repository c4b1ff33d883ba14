"""Decides whether a table that `fsdp` splits is gathered, or only the rows that are looked up.

    x = table[ids]      gather the table     all-gather [rows of the table, width]
                        send the rows        all-gather the ids, look up a part of the features of
                                             all rows, and all-to-all [rows of a device, width]

The gradients return in the same way. The faster one wins, by the time that `step_time.py`
gives these messages. A recommender's table may be too large to gather at all, whereas a small
vocabulary has fewer rows than a device has tokens.

Sending rows wins from about four times as many rows as a device has tokens in a microbatch. Beside
`tensor` or `expert`, or with weights over `context`, it takes as many rows as all devices have
tokens. A table that is also the LM head is always gathered.
"""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple

import jax.numpy as jnp
from jax.core import ShapedArray
from jax.extend.core import Jaxpr, JaxprEqn, Literal, Var
from jax.sharding import AbstractMesh, Mesh

from research.hosts.system.hardware import GPUS, calibrated
from research.parallel.jaxprs.bodies import bodies_of
from research.parallel.jaxprs.graph import reached, variables
from research.parallel.jaxprs.named_operations import is_named_operation
from research.parallel.jaxprs.primitives import MATMULS
from research.parallel.spmd.layout import parts_of

REFERENCE = GPUS["h100"]
RING = 2 * REFERENCE.devices_per_host
"""The links of two such hosts decide, whatever the devices are. Otherwise a model could send rows
on few devices and its table on many, and so break the law of growth."""
ID_BYTES = 4


@dataclass
class Lookups:
    """How a program reads a matrix [rows, width]."""

    rows: float = 0
    """Number of rows that one device looks up."""
    itemsize: int = 0
    """Bytes of a value that is looked up."""
    needs_whole: bool = False
    """Whether something else gathers the matrix anyway, such as a tied LM head."""


def lookups_in(jaxpr: Jaxpr, shares: float) -> dict[Var, Lookups]:
    """Returns the lookups of rows in the inputs of a program, for those that have any.

    A device has one of this many `shares` of the program's batch.
    """
    found = {matrix: Lookups() for matrix in jaxpr.invars if len(_shape(matrix)) == 2}
    _follow(jaxpr, found, given={*jaxpr.constvars, *jaxpr.invars}, shares=shares, times=1)
    return {matrix: lookups for matrix, lookups in found.items() if lookups.rows}


def _follow(
    jaxpr: Jaxpr, tables: Mapping[Var, Lookups], given: set[Var], shares: float, times: int
) -> dict[Var, Lookups]:
    """Counts the lookups of a program that runs so many `times`, and returns the `tables` with
    their converted or scaled copies. Ids that do not depend on the `given` values are constants."""
    tables = dict(tables)
    given = reached(jaxpr.eqns, given)
    for equation in jaxpr.eqns:
        read = [operand for operand in variables(equation.invars) if operand in tables]
        if not read:
            continue
        if equation.primitive.name in (*MATMULS, "shard_map") or is_named_operation(equation):
            for operand in read:
                tables[operand].needs_whole = True
        elif bodies := bodies_of(equation):
            for body in bodies:
                pairs = [*zip(body.jaxpr.invars, body.inputs(equation.invars), strict=True)]
                inputs = {inner: outer for inner, outer in pairs if isinstance(outer, Var)}
                passed = {
                    inner: tables[outer]
                    for inner, outer in inputs.items()
                    if outer in tables and _shape(inner) == _shape(outer)
                }
                given_inside = {inner for inner, outer in inputs.items() if outer in given}
                inside = _follow(body.jaxpr, passed, given_inside, shares, times * body.times)
                for result, output in zip(equation.outvars, body.jaxpr.outvars, strict=True):
                    if isinstance(output, Var) and output in inside:
                        tables[result] = inside[output]
        elif (rows := rows_of_lookup(equation)) and read[0] is equation.invars[0]:
            lookups = tables[read[0]]
            # All devices look up the same constant ids, such as those of the positions.
            is_of_batch = isinstance(equation.invars[1], Var) and equation.invars[1] in given
            lookups.rows += times * rows / (shares if is_of_batch else 1)
            lookups.itemsize = jnp.result_type(read[0].aval).itemsize
        else:
            for result in equation.outvars:
                if math.prod(_shape(result)) == math.prod(_shape(read[0])):
                    tables[result] = tables[read[0]]
    return tables


def rows_of_lookup(equation: JaxprEqn) -> int:
    """Returns the number of whole rows that an equation takes from a matrix, or else 0."""
    if equation.primitive.name != "gather":
        return 0
    table, ids = map(_shape, equation.invars)
    if len(table) != 2 or equation.params["slice_sizes"] != (1, table[1]):
        return 0
    return math.prod(ids[:-1])


def batch_shares(mesh: Mesh | AbstractMesh) -> int:
    """Returns the number of devices that have different examples or tokens."""
    return parts_of("batch", mesh) * parts_of("sequence", mesh)


class RowMessages(NamedTuple):
    """The bytes that a device sends in place of a table, in one pass."""

    ids: float
    """The size of all ids, which are all-gathered."""
    rows: float
    to_all: bool
    """Whether the rows travel in an all-to-all. Otherwise each device handles those of all."""


def row_messages(
    shape: Sequence[int], lookups: Lookups, mesh: Mesh | AbstractMesh, by_features: bool = True
) -> RowMessages | None:
    """Returns the messages of the `lookups`, or None if it is faster to gather their table.

    `fsdp` splits a table of this `shape` either `by_features` or by rows.
    """
    devices = parts_of("embed", mesh)
    if devices == 1 or lookups.needs_whole:
        return None
    height, width = shape
    row_bytes = width * lookups.itemsize
    to_all = by_features and _has_all_to_all(mesh)
    rows = lookups.rows if to_all else batch_shares(mesh) * lookups.rows
    messages = RowMessages(devices * lookups.rows * ID_BYTES, rows * row_bytes, to_all)
    # Each table or row travels twice, because its gradient returns.
    of_table = 2 * _seconds(height * row_bytes)
    of_rows = _seconds(messages.ids) + 2 * _seconds(messages.rows, to_all)
    return messages if of_rows < of_table else None


def sends_rows(
    shape: Sequence[int], lookups: Lookups, mesh: Mesh | AbstractMesh, by_features: bool = True
) -> bool:
    """Returns whether to send the rows of the `lookups` is faster than to gather their table."""
    return row_messages(shape, lookups, mesh, by_features) is not None


def _has_all_to_all(mesh: Mesh | AbstractMesh) -> bool:
    """Returns whether XLA can turn a split of the features into that of the examples in one
    all-to-all. Beside `expert` or `tensor`, or from two axes, it replicates the rows instead."""
    has_other_axis = parts_of("expert", mesh) * parts_of("tensor", mesh) > 1
    return not has_other_axis and parts_of("embed", mesh) == parts_of("fsdp", mesh)


def _seconds(size: float, to_all: bool = False) -> float:
    """Returns the time of a collective for an array of this `size` in bytes."""
    rates = calibrated(REFERENCE)
    links = REFERENCE.across_hosts(RING, REFERENCE.devices_per_host, to_all)
    return RING * rates.hop + size / (rates.network * links)


def _shape(atom: Var | Literal) -> tuple[int, ...]:
    return atom.aval.shape if isinstance(atom.aval, ShapedArray) else ()
