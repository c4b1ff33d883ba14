"""Runs the program of a batch on a smaller one, whose shape is known only at run time.

    traced for 4 examples          traced for 8                 for the first n of 4
    a: f32[4] = ...                a: f32[8] = ...              a: f32[4] = ...
    b: f32[] = reduce_sum a        b: f32[] = reduce_sum a      b = reduce_sum where(i < n, a, 0)
    c: f32[] = div b 4.0           c: f32[] = div b 8.0         c = div b n

An axis *varies* if its size differs in the twin, as those of examples and tokens do. Along each
such axis, a value begins with the entries that it has for the smaller batch. No later entry reaches
a result. That also holds for BatchNorm and for a loss that compares examples, since the program is
a whole step, with its backward pass. `sizes.py` gives the sizes and the literals.
"""

import math
import operator
from collections.abc import Callable, Iterable, Sequence
from functools import partial, reduce
from itertools import accumulate
from typing import NamedTuple, cast

import jax
import jax.numpy as jnp
import numpy as np
from jax.extend.core import Jaxpr, JaxprEqn, Literal, Var, jaxprs_in_params
from jax.lax import GatherScatterMode

from research.base import Tree
from research.hosts.system import jax_internals
from research.parallel.dimensions.rules import CUMULATIVE, Atom, Factor, Reduction, rule_of, shape
from research.parallel.jaxprs.bodies import scan_inputs
from research.parallel.jaxprs.primitives import BY_POSITION
from research.parallel.jaxprs.rewriting import equations_of
from research.parallel.jaxprs.running import Arrays, Function, around, bind, programs_in
from research.parallel.local_steps.sizes import Size, Sizes, positions_in
from research.parallel.microbatches.rows import row_axes


class _Call(NamedTuple):
    """An equation, with its operands and its sizes in one call."""

    equation: JaxprEqn
    operands: Arrays
    shapes: list[list[Size]]
    """Those of the operands, and then those of the results."""
    positions: list[Size]


_Form = Callable[[_Call], Arrays]
"""Returns the results of an equation for the smaller batch."""


def can_mask(program: Jaxpr, twin: Jaxpr) -> bool:
    """Returns whether all equations have a masked form. The two outlines must be alike."""
    for equation, other in zip(program.eqns, twin.eqns, strict=True):
        if bodies := programs_in(equation):
            is_known = _can_enter(equation, other) and all(
                map(can_mask, bodies, programs_in(other))
            )
        else:
            is_known = _form_of(equation, other) is not None
        if not is_known:
            return False
    return True


def masked(sizes: Sizes, program: Jaxpr, twin: Jaxpr, *inputs: jax.Array) -> Arrays:
    """Returns the outputs that a `program` has for these `sizes`, if it passes `can_mask`."""
    given = [*program.consts, *inputs]
    values = dict(zip([*program.constvars, *program.invars], given, strict=True))

    def read(atom: Atom, other: Atom) -> jax.Array:
        if isinstance(atom, Var):
            return values[atom]
        return sizes.of_literal(atom, cast(Literal, other))

    for equation, other in zip(program.eqns, twin.eqns, strict=True):
        with jax_internals.traced_like(equation, jax_internals.mesh_of(equation)):
            pairs = zip(_atoms(equation), _atoms(other), strict=True)
            call = _Call(
                equation,
                operands=[*map(read, equation.invars, other.invars)],
                shapes=[sizes.of(shape(atom), shape(in_twin)) for atom, in_twin in pairs],
                positions=sizes.of(positions_in(equation), positions_in(other)),
            )
            programs = zip(programs_in(equation), programs_in(other), strict=True)
            if bodies := [partial(masked, sizes, *pair) for pair in programs]:
                results = _around(call, bodies)
            else:
                results = cast(_Form, _form_of(equation, other))(call)
        values.update(zip(equation.outvars, results, strict=True))
    return [*map(read, program.outvars, twin.outvars)]


def _atoms(equation: JaxprEqn) -> list[Atom]:
    return [*equation.invars, *equation.outvars]


def _varying_axes(equation: JaxprEqn, twin: JaxprEqn) -> list[tuple[int, ...]]:
    return [*map(row_axes, _atoms(equation), _atoms(twin))]


def _varying(sizes: Sequence[Size]) -> list[int]:
    return [axis for axis, size in enumerate(sizes) if not isinstance(size, int)]


# Equations with bodies ----------------------------------------------------------------------------


def _can_enter(equation: JaxprEqn, twin: JaxprEqn) -> bool:
    if equation.primitive.name == "shard_map":
        return not any(_varying_axes(equation, twin))
    if positions_in(equation) == positions_in(twin):
        return True
    # The further turns of a scan must do no harm, whatever they read.
    [body] = programs_in(equation)
    has_loop = any(each.primitive.name == "while" for each in equations_of(body))
    return not (equation.effects or has_loop)


def _around(call: _Call, bodies: Sequence[Function]) -> Arrays:
    if not _varying(call.positions):
        return around(call.equation, bodies, call.operands)
    [length] = call.positions
    [body] = bodies
    constants, first, stacks = scan_inputs(call.equation, call.operands)

    def turn(carry: list[jax.Array], numbered: Tree) -> tuple[list[jax.Array], Arrays]:
        number, rows = numbered
        outputs = body(*constants, *carry, *rows)
        kept = map(partial(jax.lax.select_n, number < length), carry, outputs)
        return [*kept], outputs[len(carry) :]

    options = {name: call.equation.params[name] for name in ("length", "reverse", "unroll")}
    last, stacked = jax.lax.scan(turn, first, (jnp.arange(options["length"]), stacks), **options)
    return [*last, *stacked]


# Which form an equation takes ---------------------------------------------------------------------


def _form_of(equation: JaxprEqn, twin: JaxprEqn) -> _Form | None:
    name = equation.primitive.name
    options = equation.params
    varying = _varying_axes(equation, twin)
    if any(jaxprs_in_params(options)) and not name.startswith("scatter"):
        return None  # the outlines lack its body
    has_same_positions = positions_in(equation) == positions_in(twin)
    is_constant = has_same_positions and not any(varying)
    if is_constant or name == "iota" or (name in CUMULATIVE and not options["reverse"]):
        return _as_it_is
    match name:
        case "slice" | "rev" | "concatenate" | "split":
            return MOVES[name]
        case "pad":
            crops = np.min(options["padding_config"]) < 0
            return _pad if has_same_positions or not crops else None
        case "reshape" if options["dimensions"] is None:
            return _reshape
        case "dynamic_slice" | "dynamic_update_slice" if _has_fixed_window(equation, twin):
            return _window
        case "conv_general_dilated" if _has_fixed_groups(equation, varying):
            return partial(_with_neutral, Reduction.SUM)
        case "cumsum":
            return partial(_with_neutral, Reduction.SUM)
        case "argmax" | "argmin":
            return partial(_with_neutral, Reduction(name.removeprefix("arg")))
        case "random_gamma" if varying[-1] != (0,):
            return None  # its entries are counted along all its axes
    if not (_passes_table(equation, varying) and _passes_table(twin, varying)):
        return None
    return _draw if name in BY_POSITION else _by_table


def _has_fixed_window(equation: JaxprEqn, twin: JaxprEqn) -> bool:
    """Returns whether each side of a window is constant, or is that of its array."""

    def sides(equation: JaxprEqn) -> Iterable[tuple[int, int]]:
        atoms = _atoms(equation)
        return zip(shape(atoms[0]), shape(atoms[_window_at(equation)]), strict=True)

    pairs = zip(sides(equation), sides(twin), strict=True)
    return all(
        window == in_twin or (window, in_twin) == (whole, whole_in_twin)
        for (whole, window), (whole_in_twin, in_twin) in pairs
    )


def _window_at(equation: JaxprEqn) -> int:
    """Returns the position of the window among the operands and the result."""
    return 1 if equation.primitive.name == "dynamic_update_slice" else -1


def _has_fixed_groups(convolution: JaxprEqn, varying: Sequence[tuple[int, ...]]) -> bool:
    """Returns whether no axis varies that a convolution divides into groups."""
    options = convolution.params
    image_axes, kernel_axes, _ = options["dimension_numbers"]
    counts = options["batch_group_count"], options["feature_group_count"]
    return not any(
        count > 1 and (axis in varying[0] or kernel_axes[0] in varying[1])
        for count, axis in zip(counts, image_axes, strict=False)
    )


def _passes_table(equation: JaxprEqn, varying: Sequence[tuple[int, ...]]) -> bool:
    """Returns whether the primitive needs no varying axis whole, and pairs it only with others."""
    rule = rule_of(equation)
    if rule is None:
        return False
    arrays = rule.operands + rule.results
    tables = (0, len(arrays) - 1) if equation.primitive.name.startswith("scatter") else (0,)
    of_varying: set[Factor] = set()
    others: set[Factor] = set()
    for position, dimensions in enumerate(arrays):
        for axis, factors in enumerate(dimensions):
            if position not in tables or axis not in _looked_up(equation):
                (of_varying if axis in varying[position] else others).update(factors)
    return of_varying.isdisjoint(others) and not any(factor.is_whole for factor in of_varying)


def _looked_up(equation: JaxprEqn) -> dict[int, int]:
    """Returns the axes of single lookups, as in `logits[arange(n), labels]` and its gradient. Each
    has its column among the indices."""
    numbers = equation.params.get("dimension_numbers")
    if isinstance(numbers, jax.lax.GatherDimensionNumbers):
        indexed: Sequence[int] = numbers.start_index_map
        single: Sequence[int] = numbers.collapsed_slice_dims
    elif isinstance(numbers, jax.lax.ScatterDimensionNumbers):
        indexed = numbers.scatter_dims_to_operand_dims
        single = numbers.inserted_window_dims
    else:
        return {}
    return {axis: column for column, axis in enumerate(indexed) if axis in single}


# Forms that hide the further entries --------------------------------------------------------------


def _as_it_is(call: _Call) -> Arrays:
    return bind(call.equation, call.operands)


def _with_neutral(reduction: Reduction, call: _Call) -> Arrays:
    operands = [
        _filled(array, sizes, _varying(sizes), _neutral(reduction, array))
        for array, sizes in zip(call.operands, call.shapes, strict=False)
    ]
    return bind(call.equation, operands)


def _by_table(call: _Call) -> Arrays:
    rule = rule_of(call.equation)
    assert rule is not None
    operands = [*call.operands]
    for axis, column in _looked_up(call.equation).items():
        if axis in _varying(call.shapes[0]):
            operands[1] = _within_table(call, operands[1], axis, column)
    for position, (dimensions, sizes) in enumerate(zip(rule.operands, call.shapes, strict=False)):
        for axis in _varying(sizes):
            [factor] = dimensions[axis]
            if factor.reduction is not None:
                neutral = _neutral(factor.reduction, operands[position])
                operands[position] = _filled(operands[position], sizes, [axis], neutral)
    # Masked indices repeat, and a GPU would lose an update that it takes for the only one.
    promises = call.equation.params.keys() & {"unique_indices", "indices_are_sorted"}
    return bind(call.equation, operands, call.equation.params | dict.fromkeys(promises, False))


def _within_table(call: _Call, indices: jax.Array, axis: int, column: int) -> jax.Array:
    """Returns `indices` in which those beyond the smaller table are still clamped, or dropped."""
    size = call.shapes[0][axis]
    mode = call.equation.params["mode"]
    is_read = call.equation.primitive.name == "gather"
    clamps = mode == GatherScatterMode.CLIP or (is_read and mode != GatherScatterMode.FILL_OR_DROP)
    instead = size - 1 if clamps else shape(call.equation.invars[0])[axis]
    indices = jnp.asarray(indices, int)
    is_in_column = jnp.arange(indices.shape[-1]) == column
    return jnp.where(is_in_column & (indices >= size), instead, indices)


def _window(call: _Call) -> Arrays:
    """JAX moves a window into its array."""
    rank = len(call.shapes[0])
    operands = [*call.operands]
    window = call.shapes[_window_at(call.equation)]
    starts = [jnp.asarray(start, int) for start in operands[-rank:]]
    for axis in _varying(call.shapes[0]):
        starts[axis] = jnp.minimum(starts[axis], call.shapes[0][axis] - window[axis])
    return bind(call.equation, [*operands[:-rank], *starts])


def _filled(
    array: jax.Array, sizes: Sequence[Size], axes: Iterable[int], value: jax.Array | np.ndarray
) -> jax.Array:
    """Returns an `array` with this `value` after its `sizes`, along some `axes`."""
    for axis in axes:
        is_kept = jax.lax.broadcasted_iota(int, array.shape, axis) < sizes[axis]
        array = jnp.where(is_kept, array, value)
    return array


def _neutral(reduction: Reduction, array: jax.Array) -> np.ndarray:
    dtype = jnp.result_type(array)
    is_minimum = reduction is Reduction.MIN
    if reduction is Reduction.SUM or dtype == jnp.bool:
        return np.array(is_minimum, dtype)
    if jnp.issubdtype(dtype, jnp.integer):
        return np.array(jnp.iinfo(dtype).max if is_minimum else jnp.iinfo(dtype).min, dtype)
    return np.array(np.inf if is_minimum else -np.inf, dtype)


# Forms that move entries to the start -------------------------------------------------------------


def _slice(call: _Call) -> Arrays:
    [array] = call.operands
    for axis in _varying(call.positions):
        array = jnp.roll(array, positions_in(call.equation)[axis] - call.positions[axis], axis)
    return bind(call.equation, [array])


def _pad(call: _Call) -> Arrays:
    array, value = call.operands
    sizes = call.shapes[0]
    [result] = bind(call.equation, [_filled(array, sizes, _varying(sizes), value), value])
    for axis in _varying(call.positions):
        result = jnp.roll(result, call.positions[axis] - positions_in(call.equation)[axis], axis)
    return [result]


def _reverse(call: _Call) -> Arrays:
    [result] = _as_it_is(call)
    sizes = call.shapes[0]
    for axis in {*_varying(sizes)} & {*call.equation.params["dimensions"]}:
        result = jnp.roll(result, sizes[axis], axis)
    return [result]


def _starts_of_pieces(shapes: Sequence[Sequence[Size]], axis: int) -> Iterable[Size]:
    return accumulate((sizes[axis] for sizes in shapes), initial=0)


def _concatenate(call: _Call) -> Arrays:
    axis = call.equation.params["dimension"]
    [result] = _as_it_is(call)
    for piece, start in zip(call.operands, _starts_of_pieces(call.shapes, axis), strict=False):
        if not isinstance(start, int):
            result = jax.lax.dynamic_update_slice_in_dim(result, piece, start, axis)
    return [result]


def _split(call: _Call) -> Arrays:
    [array] = call.operands
    axis = call.equation.params["axis"]
    starts = _starts_of_pieces(call.shapes[1:], axis)
    return [
        jax.lax.dynamic_slice_in_dim(array, start, int(size), axis)
        for size, start in zip(call.equation.params["sizes"], starts, strict=False)
    ]


MOVES = {"slice": _slice, "rev": _reverse, "concatenate": _concatenate, "split": _split}


def _reshape(call: _Call) -> Arrays:
    old, new = call.shapes
    [result] = call.equation.outvars
    return [_reshaped(call.operands[0], old, shape(result), new)]


def _draw(call: _Call) -> Arrays:
    """Each key counts its entries along all axes, so a smaller draw has the first ones."""
    of_keys, sizes, *_ = call.shapes
    start = len(of_keys)
    end = max(_varying(sizes), default=0) + 1
    if end <= start:
        return _as_it_is(call)
    [result] = _as_it_is(call)
    counted = result.reshape(*result.shape[:start], -1, *result.shape[end:])
    old = [*of_keys, reduce(operator.mul, sizes[start:end]), *sizes[end:]]
    return [_reshaped(counted, old, result.shape, sizes)]


def _reshaped(
    array: jax.Array, old: Sequence[Size], new_shape: Sequence[int], new: Sequence[Size]
) -> jax.Array:
    """Returns an `array` whose entries within the `old` sizes fill the `new` ones, in order."""
    if _stay_in_place(array.shape, old, new_shape, new):
        return array.reshape(new_shape)
    # The constant axes at the end move as blocks.
    block = math.gcd(_constant_end(old), _constant_end(new))
    old_blocks, old = _in_blocks(array.shape, old, block)
    new_blocks, new = _in_blocks(new_shape, new, block)
    number = jnp.zeros((), int)
    for axis, size in enumerate(new):
        number = number * size + jax.lax.broadcasted_iota(int, new_blocks, axis)
    indices: list[jax.Array] = []
    for size in reversed(old):
        number, index = jnp.divmod(number, size)
        indices.insert(0, index)
    return array.reshape(*old_blocks, block)[*indices].reshape(new_shape)


def _stay_in_place(
    old_shape: Sequence[int], old: Sequence[Size], new_shape: Sequence[int], new: Sequence[Size]
) -> bool:
    """Returns whether a plain reshape is right, as from [examples, 2, 8] to [2 · examples, 8]."""
    before_old = [math.prod(old_shape[:axis]) for axis in _varying(old)]
    before_new = [math.prod(new_shape[:axis]) for axis in _varying(new)]
    pairs = zip(_varying(old), _varying(new), strict=False)
    have_same_sizes = all(old[first] is new[second] for first, second in pairs)
    return before_old == before_new and (have_same_sizes or len(before_old) == 1)


def _constant_end(sizes: Sequence[Size]) -> int:
    """Returns the number of entries along the axes after the last varying one."""
    return int(math.prod(sizes[max(_varying(sizes), default=-1) + 1 :]))


def _in_blocks(
    whole: Sequence[int], sizes: Sequence[Size], block: int
) -> tuple[list[int], list[Size]]:
    """Returns a `whole` shape and its `sizes`, with one axis of blocks for their constant end."""
    end = max(_varying(sizes), default=-1) + 1
    count = _constant_end(sizes) // block
    return [*whole[:end], count], [*sizes[:end], count]
