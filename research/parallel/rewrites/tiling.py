"""Runs a region of a program on one tile of its rows at a time, if that keeps its results.

    s = q @ k.T                          for each tile of rows:              # recomputed backward
    p = softmax(where(i >= j, s, -inf))      s = q[rows] @ k.T
    y = p @ v                                p = softmax(where(i[rows] >= j, s, -inf))
                                             y[rows] = p @ v

A region begins at a matmul with a large result, and ends where its values are small again. Its own
equations run on each tile, so any formula keeps its result. The rows are the queries of attention,
or the tokens of an LM head. A rewrite takes four steps:

    region = Region.after(graph, matmul)
    tiles = Tiles.of(length, fewest)
    program = program_of_tile(graph, region, axis, tiles, recomputed, adapt)     None: no proof
    replace_by_tiles(graph, region, program, tiles)

`dimensions/` proves that the rows do not mix, as it does for the examples of microbatches. It gives
each value a *form*: a tile has its own rows (`Split`), a share of a sum (`Reduction.SUM`), or all
of the value (None).
"""

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import partial
from itertools import compress
from typing import NamedTuple

import jax
import jax.numpy as jnp
from jax.extend.core import JaxprEqn, Var

from research.parallel.dimensions.execution import bind, run
from research.parallel.dimensions.proof import Options, Proof
from research.parallel.dimensions.rules import Reduction, shape
from research.parallel.dimensions.splits import Split, divide, rows_first, rows_in_place
from research.parallel.dimensions.steps import Part, Program, Step, Value
from research.parallel.jaxprs.rewriting import inlined, needed_for, shape_of
from research.parallel.kernels.log_normalizer import LOG_NORMALIZER
from research.parallel.rewrites.patterns import Graph, has_size

Arrays = list[jax.Array]
Narrow = Callable[[jax.Array, jax.Array], jax.Array]
"""`narrow(array, widened)` returns the values of an array that all tiles read. Its gradient goes to
the `widened` copy, in which the loop sums it with 32 bits."""


@dataclass(frozen=True)
class Tiles:
    """A division of a dimension. Its entry i belongs to row `i % rows`, so a row may have many.

    Tiles.of(8, fewest=2)      rows=2, size=1       the entries 0, 2, 4, 6 and 1, 3, 5, 7
    Tiles.of(11, fewest=2)     rows=11, size=5      the entries 0 to 4, 5 to 9, and 10

    A *row* is the unit of `dimensions/`, and need not be one query or token. In the first example,
    each tile is one row with four entries. In the second one, each entry is a row.
    """

    rows: int
    size: int
    """Number of rows in a tile. If it does not divide the rows, a last tile has the rest."""

    @classmethod
    def of(cls, length: int, fewest: int) -> "Tiles":
        """Returns at least the `fewest` tiles of a dimension with this `length`.

        Equal tiles take every n-th entry, so each has entries of all devices along `context`.
        """
        fewest = min(fewest, length)
        # Equal tiles are worth up to four times as many iterations.
        for count in range(fewest, 4 * fewest + 1):
            if length % count == 0:
                return cls(rows=count, size=1)
        return cls(rows=length, size=length // fewest)  # as for the prime 8,191

    @property
    def count(self) -> int:
        return math.ceil(self.rows / self.size)


class Region(NamedTuple):
    """A matmul, and the equations up to the last reader of its large values."""

    equations: list[JaxprEqn]
    outputs: list[Var]
    """The results that other equations read."""

    @classmethod
    def after(cls, graph: Graph, matmul: JaxprEqn) -> "Region":
        """Returns the region that begins at a `matmul`.

        It also has the small values on the way to a large reader, such as the maximum of a row.
        """
        readers = graph.large_readers(matmul)
        later = [*graph.after(matmul)]
        between = needed_for(later, [operand for each in readers for operand in each.invars])
        inside = {*map(id, readers + between)}
        equations = [matmul, *(equation for equation in later if id(equation) in inside)]
        outputs = [
            result
            for equation in equations
            for result in equation.outvars
            if not {*map(id, graph.readers[id(result)])} <= inside
        ]
        return cls(equations, outputs)

    @property
    def size(self) -> int:
        """The number of values in the matmul's result."""
        return math.prod(shape(self.equations[0].outvars[0]))

    def gigabytes(self, devices: int) -> float:
        """Returns the size of its largest array, if so many `devices` divide it."""
        arrays = [shape_of(result) for equation in self.equations for result in equation.outvars]
        return max(array.size * array.dtype.itemsize for array in arrays) / devices / 1e9


def program_of_tile(
    graph: Graph,
    region: Region,
    axis: int,
    tiles: Tiles,
    recomputed: Sequence[JaxprEqn],
    adapt: Callable[[Step], Step],
) -> Program | None:
    """Returns the program of one tile along an `axis` of the matmul's result. Returns None unless
    each output consists of the tiles' rows or is their sum, and is smaller than that result.

    A tile computes its own rows of the `recomputed` equations, such as a mask or one-hot targets.
    `adapt` may give a step of the region another implementation.
    """
    matmul = region.equations[0]
    forms = divide(matmul, tiles.rows, results=[Split(axis)])
    if forms is None:
        return None
    proof = Proof(Options(tiles.rows, allows_extremes=False))
    inside = {*map(id, region.equations)}
    recomputed_ids = {*map(id, recomputed)}
    large: set[Var] = set()
    for equation in graph.equations:
        if equation is matmul:
            proof.add([adapt(Step(matmul, forms.operands, forms.results))])
        elif id(equation) in inside:
            steps = proof.prove(equation, [*map(proof.fact, equation.invars)])
            proof.add([*map(adapt, steps)])
        elif id(equation) in recomputed_ids:
            proof.add([*map(Step.whole, with_small_iota(equation))])
            large.update(equation.outvars)
    values = [Value(variable, proof.fact(variable)) for variable in region.outputs]
    is_proven = all(type(form) is Split or form is Reduction.SUM for _, form in values)
    if not is_proven or has_size(region.outputs, region.size):
        return None
    # A tile computes its rows of the `large` arrays where it can. `early` and `of_batch` make
    # inputs of the others, so that no tile computes a whole one.
    return proof.program(values, early=large, of_batch=large)


def with_constant_shift(graph: Graph, step: Step) -> Step:
    """Returns a step that stops the gradient, if it is the maximum that a softmax subtracts.

    That gradient is zero, but takes several passes over a tile to compute.
    """
    if id(step.equation) not in graph.shifts:
        return step

    def maximum(operands: Arrays, _: Part) -> Arrays:
        return bind(step.equation, jax.lax.stop_gradient(operands))

    return replace(step, function=maximum)


def with_small_iota(equation: JaxprEqn) -> list[JaxprEqn]:
    """Returns an `iota` as the broadcast of a vector, of which a tile can take its rows."""
    if equation.primitive.name != "iota":
        return [equation]
    result = shape_of(equation.outvars[0])
    axis = equation.params["dimension"]

    def broadcast() -> jax.Array:
        positions = jax.lax.iota(result.dtype, result.shape[axis])
        return jax.lax.broadcast_in_dim(positions, result.shape, (axis,))

    return inlined(equation, broadcast, [], equation.outvars) if result.ndim > 1 else [equation]


def rounded_again(array: jax.Array, widened: jax.Array) -> jax.Array:
    """Implements `Narrow` by a conversion in each tile. The LM heads of stored runs have this form,
    and must keep their programs."""
    return widened.astype(array.dtype)


def without_conversion(array: jax.Array, widened: jax.Array) -> jax.Array:
    """Implements `Narrow` so that a tile reads the `array` itself, which has half the bytes."""
    if widened.dtype == array.dtype:
        return widened
    return _with_derivative_of(array, widened)


@jax.custom_jvp
def _with_derivative_of(array: jax.Array, widened: jax.Array) -> jax.Array:
    """Returns `array`, with the derivative of its `widened` copy."""
    return array


@_with_derivative_of.defjvp
def _narrowed_tangent(primals: Arrays, tangents: Arrays) -> tuple[jax.Array, jax.Array]:
    array, _ = primals
    _, widened_tangent = tangents
    return array, widened_tangent.astype(array.dtype)


def replace_by_tiles(
    graph: Graph,
    region: Region,
    program: Program,
    tiles: Tiles,
    finish: Callable[[jax.Array], jax.Array] = lambda output: output,
    narrow: Narrow = rounded_again,
) -> None:
    """Replaces a `region` by a loop over the `program` of its tiles.

    `finish` is applied to each whole output after the loop.
    """
    matmul = region.equations[0]
    is_of_matmul = [any(atom is each for each in matmul.invars) for atom, _ in program.inputs]

    def in_tiles(*arrays: jax.Array) -> Arrays:
        return [*map(finish, _loop(program, tiles, [*arrays], is_of_matmul, narrow))]

    inputs = [value.atom for value in program.inputs]
    graph.replace(region.equations, in_tiles, inputs, region.outputs)


# The loop -----------------------------------------------------------------------------------------


def _loop(
    program: Program, tiles: Tiles, arrays: Arrays, is_of_matmul: list[bool], narrow: Narrow
) -> Arrays:
    """Returns the whole outputs of `program`, given its whole input `arrays`.

    `is_of_matmul` says for each array whether it is an operand of the region's first matmul.
    """
    has_rows = [isinstance(value.form, Split) for value in program.inputs]
    inputs = [
        rows_first(array, form, tiles.rows) if isinstance(form, Split) else _widened(array)
        for array, (_, form) in zip(arrays, program.inputs, strict=True)
    ]
    # The matmul's operands differ from layer to layer. All else with rows must seem to do so too,
    # or JAX would move the masks out of a scan over the layers. See `_anchored`.
    anchor = next(compress(arrays, is_of_matmul), arrays[0])
    row_numbers = _anchored(anchor, jnp.arange(tiles.rows))
    by_row = [
        array if belongs_to_matmul else _anchored(anchor, array)
        for array, belongs_to_matmul in compress(zip(inputs, is_of_matmul, strict=True), has_rows)
    ]

    # The backward pass computes a tile again, except for the log-normalizer of an LM head. Saving
    # other reductions is unsafe. The derivative of a maximum compares it with its operands, which
    # may be rounded differently the second time. It would then be NaN.
    @partial(jax.checkpoint, policy=jax.checkpoint_policies.save_only_these_names(LOG_NORMALIZER))
    def of_tile(tile: tuple[jax.Array, Arrays]) -> Arrays:
        rows, own_arrays = tile
        remaining = iter(own_arrays)
        values = [
            rows_in_place(next(remaining), form, shape(atom), tiles.rows)
            if isinstance(form, Split)
            else narrow(array, whole)
            for array, whole, (atom, form) in zip(arrays, inputs, program.inputs, strict=True)
        ]
        results = run(program, values, Part(size=len(rows), count=tiles.rows, rows=rows))
        return [
            rows_first(result, form, len(rows)) if isinstance(form, Split) else result
            for result, (_, form) in zip(results, program.outputs, strict=True)
        ]

    looped_rows = tiles.rows - tiles.rows % tiles.size
    full_tiles = jax.tree.map(partial(_in_tiles, looped_rows, tiles.size), (row_numbers, by_row))
    stacks = jax.lax.map(of_tile, full_tiles)
    last: Sequence[jax.Array | None] = [None] * len(stacks)
    if looped_rows < tiles.rows:
        last = of_tile(jax.tree.map(lambda rows: rows[looped_rows:], (row_numbers, by_row)))
    return [*map(partial(_assembled, tiles), program.outputs, stacks, last)]


def _in_tiles(count: int, size: int, rows: jax.Array) -> jax.Array:
    """Returns the first `count` of some `rows` as [tiles, size, ...]."""
    return rows[:count].reshape(count // size, size, *rows.shape[1:])


def _assembled(tiles: Tiles, output: Value, stack: jax.Array, last: jax.Array | None) -> jax.Array:
    """Returns an `output` from the `stack` of the full tiles, and from the `last` tile."""
    if not isinstance(output.form, Split):
        total = stack.sum(0, dtype=stack.dtype)
        return total if last is None else total + last
    rows = jax.lax.collapse(stack, 0, 2)
    if last is not None:
        rows = jnp.concatenate([rows, last])
    return rows_in_place(rows, output.form, shape(output.atom), tiles.rows)


def _anchored(anchor: jax.Array, array: jax.Array) -> jax.Array:
    """Returns `array`, which now seems to depend on the `anchor`.

    Masks are equal in all layers, so JAX would compute those of all tiles before a scan over the
    layers, in quadratic memory. XLA removes this dependence again, unlike a barrier.
    """
    is_true = jnp.count_nonzero(anchor[..., :0]) == 0  # an empty slice has no nonzero entry
    return jax.lax.select(is_true, array, jnp.zeros_like(array))


def _widened(array: jax.Array) -> jax.Array:
    """Returns floats with at least 32 bits, in which the loop sums the gradients of all tiles."""
    is_narrow = jnp.issubdtype(array.dtype, jnp.floating) and array.dtype.itemsize < 4
    return array.astype(jnp.float32) if is_narrow else array
