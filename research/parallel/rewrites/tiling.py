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
    graph.replace(..., partial(in_tiles, region, program, tiles), ...)

`dimensions/` proves that the rows do not mix, as it does for the examples of microbatches. It gives
each value a *form*: a tile has its own rows (`Split`), a share of a sum (`Reduction.SUM`), or all
of the value (None).
"""

import math
from collections.abc import Callable, Container, Iterable, Sequence
from dataclasses import dataclass, replace
from functools import partial
from itertools import compress, takewhile
from typing import NamedTuple

import jax
import jax.numpy as jnp
from jax.custom_derivatives import SymbolicZero, zero_from_primal
from jax.extend.core import JaxprEqn, Primitive, Var
from jax.interpreters import ad, batching, mlir

from research.base import Tree
from research.parallel.dimensions.execution import run
from research.parallel.dimensions.proof import Options, Proof
from research.parallel.dimensions.rules import Reduction, shape
from research.parallel.dimensions.splits import Split, divide, rows_first, rows_in_place
from research.parallel.dimensions.steps import Part, Program, Step, Value, with_derivative
from research.parallel.jaxprs.graph import needed_for, operands_of
from research.parallel.jaxprs.rewriting import Atom, inlined, is_float, shape_of
from research.parallel.jaxprs.running import bind
from research.parallel.jaxprs.widening import wide_array
from research.parallel.kernels.log_normalizer import LOG_NORMALIZER
from research.parallel.rewrites.patterns import PatternGraph, has_size

Arrays = list[jax.Array]
Numbered = dict[int, jax.Array]
"""Some inputs of a tile's program, by their positions."""
Tile = tuple[jax.Array, Numbered]
"""The numbers of a tile's rows, and these rows of the inputs that have any."""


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
    matmuls: Sequence[JaxprEqn]
    """The equations at which it begins. Distillation has two, with results of one shape."""

    @classmethod
    def after(cls, graph: PatternGraph, matmul: JaxprEqn) -> "Region":
        """Returns the region that begins at a `matmul`."""
        return cls.between(graph, [matmul], graph.large_readers(matmul))

    @classmethod
    def between(
        cls, graph: PatternGraph, matmuls: Sequence[JaxprEqn], readers: Sequence[JaxprEqn]
    ) -> "Region":
        """Returns the region from some `matmuls` to these `readers`.

        It also has the small values on the way to a reader, such as the maximum of a row.
        """
        last = max(map(graph.position, readers), default=0)
        later = [*takewhile(lambda each: graph.position(each) < last, graph.after(*matmuls))]
        between = needed_for(later, operands_of(readers))
        equations = sorted({*matmuls, *readers, *between}, key=graph.position)
        return cls(equations, graph.results_leaving(equations), matmuls)

    @property
    def size(self) -> int:
        """The number of values in the matmul's result."""
        return math.prod(shape(self.equations[0].outvars[0]))

    def gigabytes(self, devices: int) -> float:
        """Returns the size of its largest array, if so many `devices` divide it."""
        arrays = [shape_of(result) for equation in self.equations for result in equation.outvars]
        return max(array.size * array.dtype.itemsize for array in arrays) / devices / 1e9


def program_of_tile(
    graph: PatternGraph,
    region: Region,
    axis: int,
    tiles: Tiles,
    recomputed: Sequence[JaxprEqn],
    adapt: Callable[[Step], Step],
    follows_sums: bool = False,
) -> Program | None:
    """Returns the program of one tile along an `axis` of the matmul's result. Returns None unless
    each output consists of the tiles' rows or is their sum, and is smaller than that result.

    A tile computes its own rows of the `recomputed` equations, such as a mask or one-hot targets.
    `adapt` may give a step of the region another implementation. See `Options` for `follows_sums`.
    """
    proof = Proof(Options(tiles.rows, follows_sums, allows_extremes=False))
    inside = {*map(id, region.equations)}
    recomputed_ids = {*map(id, recomputed)}
    large: set[Var] = set()
    for equation in graph.equations:
        if any(equation is matmul for matmul in region.matmuls):
            forms = divide(equation, tiles.rows, results=[Split(axis)])
            if forms is None or any(map(proof.fact, equation.invars)):
                return None
            proof.add([adapt(Step(equation, forms.operands, forms.results))])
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


def with_constant_shift(graph: PatternGraph, step: Step) -> Step:
    """Returns a step that stops the gradient, if it is the maximum that a softmax subtracts.

    That gradient is zero, but takes several passes over a tile to compute.
    """
    if step.equation not in graph.shifts:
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


def _without_conversion(array: jax.Array, widened: jax.Array) -> jax.Array:
    """Returns an `array` that all tiles read. Its gradient goes to the `widened` copy, in which the
    loop sums it with 32 bits."""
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


# The loop -----------------------------------------------------------------------------------------


def in_tiles(region: Region, program: Program, tiles: Tiles, *arrays: jax.Array) -> Arrays:
    """Returns the whole outputs of the `program` of a `region`, given its whole input `arrays`."""
    by_row, shared = _arranged(program, tiles, arrays)
    widened = jax.tree.map(wide_array, shared)
    # The matmul's operands differ from layer to layer. All else with rows must seem to do so too,
    # or JAX would move the masks out of a scan over the layers. See `_anchored`.
    operands = {id(operand) for matmul in region.matmuls for operand in matmul.invars}
    is_of_matmul = [id(value.atom) in operands for value in program.inputs]
    anchor = next(compress(arrays, is_of_matmul), arrays[0])
    row_numbers = _anchored(anchor, jnp.arange(tiles.rows))
    by_row = {
        number: array if is_of_matmul[number] else _anchored(anchor, array)
        for number, array in by_row.items()
    }

    # The backward pass computes a tile again, except for the log-normalizer of an LM head. Saving
    # other reductions is unsafe. The derivative of a maximum compares it with its operands, which
    # may be rounded differently the second time. It would then be NaN.
    @partial(jax.checkpoint, policy=jax.checkpoint_policies.save_only_these_names(LOG_NORMALIZER))
    def of_tile(carry: Numbered, tile: Tile) -> tuple[Numbered, Arrays]:
        rows, own = tile
        whole = jax.tree.map(_without_conversion, shared, widened)
        return carry, _run_tile(program, tiles, rows, own | whole)

    _, outputs = _scan(of_tile, {}, tiles, (row_numbers, by_row), program.outputs)
    return outputs


def only_loss(program: Program, varying: Iterable[Atom]) -> int | None:
    """Returns the position of a scalar output, if no other has a derivative by `varying` inputs."""
    reached = with_derivative(program.steps, varying)
    numbers = [number for number, value in enumerate(program.outputs) if value.atom in reached]
    if len(numbers) != 1 or shape(program.outputs[numbers[0]].atom):
        return None
    return numbers[0]


class WithWideGradient(NamedTuple):
    """An input of all tiles, whose readers compute its gradient in float32 themselves.

    cuBLAS then adds a matmul's result to the total of all tiles, without a further pass.
    """

    array: jax.Array
    wide: jax.Array
    """The array that receives the gradient. Nothing reads its values."""


def in_one_pass(
    region: Region, program: Program, tiles: Tiles, *arrays: jax.Array, wide: Container[int] = ()
) -> Arrays:
    """Returns the same as `in_tiles`, and computes no tile twice if the program has an `only_loss`.

    Each tile then takes the gradients of its share of that loss at once, and the backward pass only
    scales them (Hsu et al. 2024, *Liger Kernel*, arXiv:2410.10989). The steps that read an input
    at one of the `wide` positions must accept it `WithWideGradient`.
    """

    def plain(*arrays: jax.Array) -> Arrays:
        return in_tiles(region, program, tiles, *arrays)

    def derivative(primals: Sequence[jax.Array], tangents: Sequence[jax.Array]) -> Tree:
        changes = {
            number: tangent
            for number, tangent in enumerate(tangents)
            if not isinstance(tangent, SymbolicZero) and is_float(program.inputs[number].atom)
        }
        loss = only_loss(program, [program.inputs[number].atom for number in changes])
        if loss is None:  # as if a learned mask also weights a metric
            inputs = dict(enumerate(primals))
            varying = {number: inputs[number] for number in changes}
            return jax.jvp(lambda new: plain(*(inputs | new).values()), (varying,), (changes,))
        loop = partial(_with_gradients, program, tiles, loss=loss, varying=[*changes], wide=wide)
        outputs, gradients = _in_one_piece(loop)(primals)
        terms = (jnp.sum(wide_array(gradients[n]) * wide_array(changes[n])) for n in changes)
        of_outputs = zero_from_primal(outputs, symbolic_zeros=True)
        tangent = jnp.asarray(sum(terms), outputs[loss].dtype)
        of_outputs[loss] = _TANGENT_OF_SUM.bind(tangent, outputs[loss] == 0)
        return outputs, of_outputs

    function = jax.custom_jvp(plain)
    function.defjvp(derivative, symbolic_zeros=True)
    return function(*arrays)


_TANGENT_OF_SUM = Primitive("tangent_of_sum")
"""Returns the tangent of a sum, given whether that is 0. Only its transpose does something.

A mean over no tokens gives their sum the cotangent 0 / 0. In plain JAX, the mask then selects that
away. Here it would multiply the finished gradients, so an empty sum takes only finite cotangents.
Selecting entries of the gradients would cost a pass over them, and `linear_call` has no `vmap`.
"""


def _finite_if_empty(cotangent: jax.Array, _: object, is_empty: jax.Array) -> list[Tree]:
    cotangent = ad.instantiate_zeros(cotangent)
    return [jnp.where(is_empty & ~jnp.isfinite(cotangent), 0, cotangent), None]


def _mapped_tangent(
    data: Tree, operands: Arrays, axes: Sequence[int | None]
) -> tuple[jax.Array, int | None]:
    if all(axis is None for axis in axes):
        return _TANGENT_OF_SUM.bind(*operands), None
    pairs = zip(operands, axes, strict=True)
    return _TANGENT_OF_SUM.bind(
        *(batching.bdim_at_front(x, axis, data.size) for x, axis in pairs)
    ), 0


_TANGENT_OF_SUM.def_impl(lambda tangent, _: tangent)
_TANGENT_OF_SUM.def_abstract_eval(lambda tangent, _: tangent)
mlir.register_lowering(_TANGENT_OF_SUM, lambda context, tangent, _: [tangent])
batching.fancy_primitive_batchers[_TANGENT_OF_SUM] = _mapped_tangent
ad.primitive_transposes[_TANGENT_OF_SUM] = _finite_if_empty
ad.defjvp(_TANGENT_OF_SUM, lambda change, _, is_empty: _TANGENT_OF_SUM.bind(change, is_empty), None)


def _in_one_piece(function: Callable[..., Tree]) -> Callable[..., Tree]:
    """Returns `function`, out of whose loops JAX moves nothing when it linearizes a derivative.

    It would move the zeros of a `where`, which are as large as a tile, and XLA would store them.
    """
    opaque = jax.custom_jvp(lambda *arrays: function(*arrays))
    opaque.defjvp(lambda primals, tangents: jax.jvp(function, primals, tangents))
    return opaque


def _with_gradients(
    program: Program,
    tiles: Tiles,
    arrays: Sequence[jax.Array],
    loss: int,
    varying: list[int],
    wide: Container[int],
) -> tuple[Arrays, Numbered]:
    """Returns the whole outputs, and the gradients of output `loss` by the `varying` inputs."""
    by_row, shared = _arranged(program, tiles, arrays)
    with_rows = [number for number in varying if number in by_row]

    def add_tile(totals: Numbered, tile: Tile) -> tuple[Numbered, Arrays]:
        rows, own = tile
        inputs = own | shared
        stand_ins = {number: total for number, total in totals.items() if number in wide}

        def share_of_loss(changed: Numbered) -> tuple[jax.Array, Arrays]:
            pairs: Tree = {n: WithWideGradient(inputs[n], changed[n]) for n in stand_ins}
            results = _run_tile(program, tiles, rows, inputs | changed | pairs)
            return results[loss], results

        gradient = jax.grad(share_of_loss, has_aux=True)
        gradients, results = gradient({number: inputs[number] for number in varying} | stand_ins)
        totals = {number: total + gradients[number] for number, total in totals.items()}
        return totals, [*results, *(gradients[number] for number in with_rows)]

    zeros = {n: jnp.zeros_like(wide_array(array)) for n, array in shared.items() if n in varying}
    values = [*program.outputs, *(program.inputs[number] for number in with_rows)]
    totals, results = _scan(add_tile, zeros, tiles, (jnp.arange(tiles.rows), by_row), values)
    count = len(program.outputs)
    return results[:count], totals | dict(zip(with_rows, results[count:], strict=True))


def _arranged(
    program: Program, tiles: Tiles, arrays: Sequence[jax.Array]
) -> tuple[Numbered, Numbered]:
    """Returns the inputs that have rows as [rows, ...], and those that all tiles share."""
    by_row = {}
    shared = {}
    for number, (array, (_, form)) in enumerate(zip(arrays, program.inputs, strict=True)):
        if isinstance(form, Split):
            by_row[number] = rows_first(array, form, tiles.rows)
        else:
            shared[number] = array
    return by_row, shared


def _run_tile(program: Program, tiles: Tiles, rows: jax.Array, inputs: Numbered) -> Arrays:
    """Returns the outputs of one tile. Its `inputs` and its outputs have their `rows` first."""
    values = [
        rows_in_place(inputs[number], form, shape(atom), tiles.rows)
        if isinstance(form, Split)
        else inputs[number]
        for number, (atom, form) in enumerate(program.inputs)
    ]
    results = run(program, values, Part(size=len(rows), count=tiles.rows, rows=rows))
    return [
        rows_first(result, form, len(rows)) if isinstance(form, Split) else result
        for result, (_, form) in zip(results, program.outputs, strict=True)
    ]


def _scan(
    body: Callable[[Numbered, Tile], tuple[Numbered, Arrays]],
    carry: Numbered,
    tiles: Tiles,
    all_rows: Tile,
    values: Sequence[Value],
) -> tuple[Numbered, Arrays]:
    """Returns the last carry, and the whole `values` of which `body` returns a tile's part."""
    looped_rows = tiles.rows - tiles.rows % tiles.size
    full_tiles = jax.tree.map(partial(_stacked, looped_rows, tiles.size), all_rows)
    carry, stacks = jax.lax.scan(body, carry, full_tiles)
    last: Sequence[jax.Array | None] = [None] * len(stacks)
    if looped_rows < tiles.rows:
        carry, last = body(carry, jax.tree.map(lambda rows: rows[looped_rows:], all_rows))
    return carry, [*map(partial(_assembled, tiles), values, stacks, last)]


def _stacked(count: int, size: int, rows: jax.Array) -> jax.Array:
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
