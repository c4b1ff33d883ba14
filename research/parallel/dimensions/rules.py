"""The table of dimensions: how each primitive maps the dimensions of its operands to its results.

A dimension is a product of *factors*, the major one first. A rule says which arrays share a factor,
as the sharding rules of XLA's Shardy do:

    dot_general   [b, i, k], [b, k, j] -> [b, i, j]     b, i and j pass through; k is summed
    reshape       [(g e), t]           -> [g, e, t]     factors are split and joined
    reduce_max    [i, j]               -> [i]           j is reduced by a maximum
    sort          [i, j]               -> [i, j]        j is needed whole
    concatenate   [(a n)], [(b n)]     -> [(c n)]       a, b and c are needed whole; n passes

Take any positions along a factor that is not needed whole, in all operands that have it. The
primitive then computes these positions of its results, or their share of a reduction.

A primitive without a rule proves nothing. To add one, write its rule here and a call of it into
`tests/parallel/dimensions/test_rules.py`, which runs every factor whole and in parts.
"""

import math
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass
from enum import Enum
from functools import partial

import jax
from jax.extend.core import JaxprEqn

from research.hosts.system import jax_internals
from research.parallel.jaxprs.primitives import ELEMENTWISE
from research.parallel.jaxprs.rewriting import Atom

Shape = tuple[int, ...]
MIXTURE = "mixture"
"""The name of a sorted mixture of experts in the proofs of `padding/`."""


class Reduction(Enum):
    """The operation that combines the shares of all parts."""

    SUM = "sum"
    MAX = "max"
    MIN = "min"


@dataclass(frozen=True, eq=False)
class Factor:
    """A factor of dimensions. Arrays share a factor if they have the same object."""

    size: int
    is_whole: bool = False
    """Whether the primitive needs all positions along this factor at once."""
    reduction: Reduction | None = None
    """The reduction over this factor in the results that lack it."""


Dimension = tuple[Factor, ...]
Dimensions = list[Dimension]


@dataclass(frozen=True)
class Rule:
    """The factors of all dimensions of an equation's arrays."""

    operands: list[Dimensions]
    results: list[Dimensions]
    start: int | None = None
    """The operand to which a sum adds its terms. Only one part may count it."""

    def shared_axes(self, operand: int, result: int = 0, end: int | None = None) -> dict[int, int]:
        """Returns for axes of a result the axis of an operand that has the same factors. With the
        `end` 0 or -1, only their major or minor factor must be the same. Size 1 counts for none."""

        def compared(dimension: Dimension) -> Dimension:
            factors = tuple(factor for factor in dimension if factor.size > 1)
            return factors if end is None or not factors else (factors[end],)

        axes = {compared(own): axis for axis, own in enumerate(self.operands[operand])}
        return {
            axis: axes[compared(dimension)]
            for axis, dimension in enumerate(self.results[result])
            if compared(dimension) and compared(dimension) in axes
        }


def rule_of(equation: JaxprEqn) -> Rule | None:
    """Returns the rule of an equation without a body, or None if the table has none."""
    rule = RULES.get(equation.primitive.name)
    return None if rule is None else rule(equation)


def shape(atom: Atom) -> Shape:
    """Returns the shape of a variable or a literal."""
    return tuple(getattr(atom.aval, "shape", ()))


def _passing(sizes: Sequence[int]) -> Dimensions:
    return [(Factor(size),) for size in sizes]


def _whole(sizes: Sequence[int]) -> Dimensions:
    return [(Factor(size, is_whole=True),) for size in sizes]


def _sharing(atom: Atom, shared: dict[int, Dimension]) -> Dimensions:
    """Returns the dimensions of an array that has the `shared` ones. Its others are whole."""
    return [shared.get(axis, whole) for axis, whole in enumerate(_whole(shape(atom)))]


def _all_sharing(equation: JaxprEqn, shared: dict[int, Dimension]) -> Rule:
    return Rule(
        operands=[_sharing(operand, shared) for operand in equation.invars],
        results=[_sharing(result, shared) for result in equation.outvars],
    )


def _except(atom: Atom, axes: Collection[int]) -> dict[int, Dimension]:
    """Returns a passing dimension for each axis of an array, except for these `axes`."""
    return {axis: (Factor(size),) for axis, size in enumerate(shape(atom)) if axis not in axes}


# Primitives that keep the axes of their operands --------------------------------------------------


def _elementwise(equation: JaxprEqn) -> Rule:
    sizes = shape(equation.outvars[0])
    result = _passing(sizes)

    def broadcast(operand: Atom) -> Dimensions:
        """A scalar has no dimension, and one of size 1 has no factor."""
        own = enumerate(shape(operand))
        return [result[axis] if size == sizes[axis] else () for axis, size in own]

    return Rule([*map(broadcast, equation.invars)], [result] * len(equation.outvars))


def _separate(equation: JaxprEqn) -> Rule:
    """Each operand becomes a result of its own, or is only printed."""
    arrays = [_passing(shape(operand)) for operand in equation.invars]
    return Rule(arrays, arrays[: len(equation.outvars)])


def _along(parameter: str, equation: JaxprEqn) -> Rule:
    """The primitive needs the axes in this `parameter` whole, as a sort does."""
    named = equation.params[parameter]
    rank = len(shape(equation.invars[0]))
    axes = [axis % rank for axis in (named if isinstance(named, Sequence) else [named])]
    return _all_sharing(equation, _except(equation.invars[0], axes))


def _leading(equation: JaxprEqn, count: int) -> Rule:
    return _all_sharing(equation, dict(enumerate(_passing(shape(equation.invars[0])[:count]))))


def _of_matrices(equation: JaxprEqn) -> Rule:
    return _leading(equation, len(shape(equation.invars[0])) - 2)


def _fft(equation: JaxprEqn) -> Rule:
    return _leading(equation, len(shape(equation.invars[0])) - len(equation.params["fft_lengths"]))


def _reinterpreted(equation: JaxprEqn) -> Rule:
    """A last dimension may appear or vanish, such as that of a key's words."""
    return _leading(equation, min(len(shape(equation.invars[0])), len(shape(equation.outvars[0]))))


def _windows(equation: JaxprEqn) -> Rule:
    ones = [1] * len(equation.params["window_dimensions"])
    names = "window_dimensions", "window_strides", "base_dilation", "window_dilation"
    settings = zip(*(equation.params.get(name, ones) for name in names), strict=True)
    axes = [
        axis
        for axis, numbers in enumerate(settings)
        if {*numbers} != {1} or any(equation.params["padding"][axis])
    ]
    return _all_sharing(equation, _except(equation.invars[0], axes))


def _dynamic_window(equation: JaxprEqn) -> Rule:
    """JAX moves a window into its array, so a window over a whole dimension starts at 0."""
    is_update = equation.primitive.name == "dynamic_update_slice"
    window = shape(equation.invars[1] if is_update else equation.outvars[0])
    sizes = shape(equation.invars[0])
    axes = [axis for axis, size in enumerate(sizes) if window[axis] != size]
    return _all_sharing(equation, _except(equation.invars[0], axes))


# Primitives that cut or join dimensions -----------------------------------------------------------


def _in_blocks(equation: JaxprEqn, blocks: dict[int, int]) -> Rule:
    """The primitive moves whole blocks along some axes, so positions within a block pass."""
    shared = _except(equation.invars[0], blocks)
    within = {axis: Factor(size) for axis, size in blocks.items()}

    def dimensions(atom: Atom) -> Dimensions:
        return [
            shared[axis]
            if axis in shared
            else (Factor(size // blocks[axis], is_whole=True), within[axis])
            for axis, size in enumerate(shape(atom))
        ]

    return Rule([*map(dimensions, equation.invars)], [*map(dimensions, equation.outvars)])


def _slice(equation: JaxprEqn) -> Rule:
    blocks = {}
    for axis, size in enumerate(shape(equation.invars[0])):
        start = equation.params["start_indices"][axis]
        limit = equation.params["limit_indices"][axis]
        strides = equation.params["strides"]
        if strides is not None and strides[axis] != 1:
            blocks[axis] = 1
        elif limit - start != size:
            blocks[axis] = math.gcd(size, start, limit)
    return _in_blocks(equation, blocks)


def _pad(equation: JaxprEqn) -> Rule:
    blocks = {}
    for axis, (low, high, interior) in enumerate(equation.params["padding_config"]):
        if interior:
            blocks[axis] = 1
        elif low or high:
            blocks[axis] = math.gcd(shape(equation.invars[0])[axis], low, high)
    return _in_blocks(equation, blocks)


def _pieces(parameter: str, equation: JaxprEqn) -> Rule:
    """Concatenates or splits."""
    axis = equation.params[parameter]
    sizes = [shape(atom)[axis] for atom in (*equation.invars, *equation.outvars)]
    return _in_blocks(equation, {axis: math.gcd(*sizes) or 1})


def _tile(equation: JaxprEqn) -> Rule:
    operand = _passing(shape(equation.invars[0]))
    result = [
        dimension if count == 1 else (Factor(count, is_whole=True), *dimension)
        for dimension, count in zip(operand, equation.params["reps"], strict=True)
    ]
    return Rule([operand], [result])


def _reshape(equation: JaxprEqn) -> Rule | None:
    old_sizes = shape(equation.invars[0])
    if 0 in old_sizes:
        return None
    order = equation.params["dimensions"] or range(len(old_sizes))
    old, new = common_factors([old_sizes[axis] for axis in order], shape(equation.outvars[0]))
    by_axis = dict(zip(order, old, strict=True))
    return Rule([[by_axis[axis] for axis in range(len(old_sizes))]], [new])


class _Factoring:
    """A shape, from which factors are taken in the order of its elements."""

    def __init__(self, sizes: Sequence[int]):
        self.dimensions: Dimensions = [() for _ in sizes]
        self.taken = 1
        self._left = [*sizes]

    def next_size(self) -> int:
        """Returns what is left of the first unfinished dimension, or 1 at the end."""
        return next((size for size in self._left if size > 1), 1)

    def take(self, factor: Factor) -> None:
        axis = next(axis for axis, size in enumerate(self._left) if size > 1)
        self.dimensions[axis] += (factor,)
        self._left[axis] //= factor.size
        self.taken *= factor.size


def common_factors(
    old_sizes: Sequence[int], new_sizes: Sequence[int]
) -> tuple[Dimensions, Dimensions]:
    """Returns the dimensions of two shapes of the same elements, such as [6, 4] and [2, 12]."""
    old = _Factoring(old_sizes)
    new = _Factoring(new_sizes)
    while old.next_size() > 1 or new.next_size() > 1:
        size = math.gcd(old.next_size(), new.next_size())
        if size > 1 and old.taken == new.taken:
            shared = Factor(size)
            old.take(shared)
            new.take(shared)
        else:  # as from [3, 2] to [2, 3]: nothing passes until both shapes meet again
            behind = old if old.taken <= new.taken else new
            ahead = new if behind is old else old
            gap = ahead.taken // math.gcd(ahead.taken, behind.taken)
            size = gap if gap > 1 and behind.next_size() % gap == 0 else behind.next_size()
            behind.take(Factor(size, is_whole=True))
    return old.dimensions, new.dimensions


# Primitives that add, drop or reorder axes --------------------------------------------------------


def _transpose(equation: JaxprEqn) -> Rule:
    operand = _passing(shape(equation.invars[0]))
    return Rule([operand], [[operand[axis] for axis in equation.params["permutation"]]])


def _broadcast(equation: JaxprEqn) -> Rule:
    sizes = shape(equation.outvars[0])
    result = _passing(sizes)
    places = zip(equation.params["broadcast_dimensions"], shape(equation.invars[0]), strict=True)
    return Rule([[result[axis] if size == sizes[axis] else () for axis, size in places]], [result])


def _squeeze(equation: JaxprEqn) -> Rule:
    kept = _except(equation.invars[0], equation.params["dimensions"])
    return Rule([_sharing(equation.invars[0], kept)], [[*kept.values()]])


def _stack(equation: JaxprEqn) -> Rule:
    kept = _except(equation.outvars[0], [equation.params["axis"]])
    return Rule([[*kept.values()]] * len(equation.invars), [_sharing(equation.outvars[0], kept)])


def _unstack(equation: JaxprEqn) -> Rule:
    kept = _except(equation.invars[0], [equation.params["axis"]])
    return Rule([_sharing(equation.invars[0], kept)], [[*kept.values()]] * len(equation.outvars))


def _iota(equation: JaxprEqn) -> Rule:
    result = equation.outvars[0]
    return Rule([], [_sharing(result, _except(result, [equation.params["dimension"]]))])


def _reduce(reduction: Reduction | None, equation: JaxprEqn) -> Rule:
    """Without a `reduction`, the results of parts cannot be combined, as for `argmax`."""
    axes = equation.params["axes" if "axes" in equation.params else "dimensions"]
    kept = _except(equation.invars[0], axes)
    reduced = {
        axis: (Factor(shape(equation.invars[0])[axis], reduction is None, reduction),)
        for axis in axes
    }
    operands = [_sharing(operand, kept | reduced) for operand in equation.invars]
    return Rule(operands, [[*kept.values()]] * len(equation.outvars))


def _reduce_logical(reduction: Reduction, equation: JaxprEqn) -> Rule:
    """`or` is the maximum of booleans, but not that of integers."""
    is_boolean = getattr(equation.invars[0].aval, "dtype", None) == "bool"
    return _reduce(reduction if is_boolean else None, equation)


# Products -----------------------------------------------------------------------------------------


def _dot_general(equation: JaxprEqn) -> Rule:
    contracted, batch = equation.params["dimension_numbers"]
    return _product(equation, contracted, batch)


def _product(
    equation: JaxprEqn,
    contracted: Sequence[Sequence[int]],
    batch: Sequence[Sequence[int]],
    groups: Sequence[int] = (),
) -> Rule:
    """The result has the batch axes first, and then the other axes of each operand."""
    sizes = shape(equation.invars[0])
    summed = [(Factor(sizes[axis], reduction=Reduction.SUM),) for axis in contracted[0]]
    mapped = _passing([sizes[axis] for axis in batch[0]])
    operands = []
    result = [*mapped]
    for side, operand in enumerate(equation.invars[:2]):
        shared = dict(zip([*contracted[side], *batch[side]], summed + mapped, strict=True))
        free = _except(operand, [*shared, *(groups if side else ())])
        operands.append(_sharing(operand, shared | free))
        result += free.values()
    return Rule(operands, [result])


def _ragged_dot(equation: JaxprEqn) -> Rule | None:
    """The position of a row decides which matrix it meets, so the rows are needed whole."""
    numbers = equation.params["ragged_dot_dimension_numbers"]
    contracted, batch = numbers.dot_dimension_numbers
    [ragged] = numbers.lhs_ragged_dimensions
    if batch[0] or ragged in contracted[0] or len(shape(equation.invars[2])) != 1:
        return None
    rule = _product(equation, contracted, batch, numbers.rhs_group_dimensions)
    [rows] = _whole([shape(equation.invars[0])[ragged]])
    rule.results[0][rule.results[0].index(rule.operands[0][ragged])] = rows
    rule.operands[0][ragged] = rows
    return Rule([*rule.operands, _whole(shape(equation.invars[2]))], rule.results)


def _mixture(equation: JaxprEqn) -> Rule:
    """The first operands and the result have one or several rows for each token."""
    count = equation.params["num_by_row"]
    by_row = equation.invars[:count]
    tokens = Factor(math.gcd(*(shape(operand)[0] for operand in by_row)))

    def of_tokens(array: Atom) -> Dimensions:
        choices = Factor(shape(array)[0] // tokens.size, is_whole=True)
        return _sharing(array, {0: (tokens, choices)})

    others = [_whole(shape(operand)) for operand in equation.invars[count:]]
    return Rule([*map(of_tokens, by_row), *others], [*map(of_tokens, equation.outvars)])


def _convolution(equation: JaxprEqn) -> Rule | None:
    if equation.params["batch_group_count"] > 1:
        return None
    images, kernel = equation.invars
    [result] = equation.outvars
    image_axes, kernel_axes, result_axes = equation.params["dimension_numbers"]
    count = equation.params["feature_group_count"]
    groups = (Factor(count),) if count > 1 else ()
    examples = (Factor(shape(images)[image_axes[0]]),)
    inputs = (Factor(shape(kernel)[kernel_axes[1]], reduction=Reduction.SUM),)
    outputs = (*groups, Factor(shape(kernel)[kernel_axes[0]] // count))
    operands = [
        _sharing(images, {image_axes[0]: examples, image_axes[1]: groups + inputs}),
        _sharing(kernel, {kernel_axes[0]: outputs, kernel_axes[1]: inputs}),
    ]
    return Rule(operands, [_sharing(result, {result_axes[0]: examples, result_axes[1]: outputs})])


def _cudnn_attention(equation: JaxprEqn) -> Rule:
    """Every array has the examples first, except for a shared bias and empty placeholders."""
    count = shape(equation.invars[0])[0]
    examples = (Factor(count, reduction=Reduction.SUM),)  # the gradient of a shared bias

    def dimensions(atom: Atom) -> Dimensions:
        return _sharing(atom, {0: examples} if shape(atom)[:1] == (count,) else {})

    return Rule([*map(dimensions, equation.invars)], [*map(dimensions, equation.outvars)])


# Lookups ------------------------------------------------------------------------------------------


def _gather(equation: JaxprEqn) -> Rule:
    table, indices = equation.invars
    [result] = equation.outvars
    numbers = equation.params["dimension_numbers"]
    lookups = _passing(shape(indices)[:-1])
    pairs = zip(numbers.operand_batching_dims, numbers.start_indices_batching_dims, strict=True)
    of_table = {axis: lookups[index_axis] for axis, index_axis in pairs}
    lookup_axes = [axis for axis in range(len(shape(result))) if axis not in numbers.offset_dims]
    of_result = dict(zip(lookup_axes, lookups, strict=True))
    window = _except(table, [*numbers.collapsed_slice_dims, *numbers.operand_batching_dims])
    for (axis, dimension), result_axis in zip(window.items(), numbers.offset_dims, strict=True):
        if equation.params["slice_sizes"][axis] == shape(table)[axis]:
            of_table[axis] = of_result[result_axis] = dimension
    operands = [_sharing(table, of_table), _sharing(indices, dict(enumerate(lookups)))]
    return Rule(operands, [_sharing(result, of_result)])


def _scatter(reduction: Reduction | None, equation: JaxprEqn) -> Rule:
    """Without a `reduction`, the order of the updates matters."""
    table, indices, updates = equation.invars
    numbers = equation.params["dimension_numbers"]
    writes: Dimensions = [
        (Factor(size),)
        if axis in numbers.scatter_indices_batching_dims
        else (Factor(size, reduction is None, reduction),)
        for axis, size in enumerate(shape(indices)[:-1])
    ]
    pairs = zip(numbers.operand_batching_dims, numbers.scatter_indices_batching_dims, strict=True)
    of_table = {axis: writes[index_axis] for axis, index_axis in pairs}
    window_axes = numbers.update_window_dims
    write_axes = [axis for axis in range(len(shape(updates))) if axis not in window_axes]
    of_updates = dict(zip(write_axes, writes, strict=True))
    window = _except(table, [*numbers.inserted_window_dims, *numbers.operand_batching_dims])
    for (axis, dimension), update_axis in zip(window.items(), window_axes, strict=True):
        is_indexed = axis in numbers.scatter_dims_to_operand_dims
        if shape(updates)[update_axis] == shape(table)[axis] and not is_indexed:
            of_table[axis] = of_updates[update_axis] = dimension
    result = _sharing(table, of_table)
    operands = [result, _sharing(indices, dict(enumerate(writes))), _sharing(updates, of_updates)]
    return Rule(operands, [result], start=0)


# Random numbers -----------------------------------------------------------------------------------


SEPARATE_KEYS = "key<fry>", "key<fry4>", "key<phx2>", "key<phx4>", "key<rows>"
"""The generators with which each key of an array gets the numbers that it would get alone."""


def _generator(equation: JaxprEqn) -> str:
    return str(getattr(equation.invars[0].aval, "dtype", ""))


def _of_separate_keys(rule: Callable[[JaxprEqn], Rule], equation: JaxprEqn) -> Rule:
    """Under `vmap`, `rbg` draws all numbers from its first key. It derives keys with Threefry."""
    generator = _generator(equation)
    derives_keys = equation.primitive.name in ("random_split", "random_fold_in")
    if generator in SEPARATE_KEYS or (generator == "key<rbg>" and derives_keys):
        return rule(equation)
    return _all_sharing(equation, {})


def counts_its_entries(draw: JaxprEqn) -> bool:
    """Returns whether each entry of a draw follows from the key and the entry's position alone."""
    with jax_internals.context_of(draw):
        is_partitionable = jax.config.jax_threefry_partitionable
    is_threefry = _generator(draw) == "key<fry>"
    return is_threefry and is_partitionable and draw.params.get("num_streams", 1) == 1


def _draw(equation: JaxprEqn) -> Rule:
    """The result has the dimensions of the keys, and then those that each key fills."""
    keys = _passing(shape(equation.invars[0]))
    filled = _passing if counts_its_entries(equation) else _whole
    return Rule([keys], [keys + filled(equation.params["shape"])] * len(equation.outvars))


def _gamma(equation: JaxprEqn) -> Rule:
    """Each entry has a key of its own, which follows from its position."""
    return _all_sharing(equation, _except(equation.outvars[0], ()))


def _by_key(equation: JaxprEqn) -> Rule:
    """The entries of one key depend on each other, as in a loop that rejects samples."""
    return _leading(equation, len(shape(equation.invars[0])))


CUMULATIVE = "cumlogsumexp", "cummax", "cummin", "cumprod", "cumsum"
OF_MATRICES = "cholesky", "eigh", "lu", "qr", "svd", "triangular_solve"
WINDOWS = (
    *("reduce_window", "reduce_window_max", "reduce_window_min", "reduce_window_sum"),
    *("select_and_gather_add", "select_and_scatter_add"),
)
CUDNN_ATTENTION = "dot_product_attention_fwd_wrapper", "dot_product_attention_bwd_wrapper"

RULES: dict[str, Callable[[JaxprEqn], Rule | None]] = {
    **dict.fromkeys(ELEMENTWISE, _elementwise),
    **dict.fromkeys(CUMULATIVE, partial(_along, "axis")),
    **dict.fromkeys(OF_MATRICES, _of_matrices),
    **dict.fromkeys(WINDOWS, _windows),
    **dict.fromkeys(CUDNN_ATTENTION, _cudnn_attention),
    "approx_top_k": partial(_along, "reduction_dimension"),
    "argmax": partial(_reduce, None),
    "argmin": partial(_reduce, None),
    "bitcast_convert_type": _reinterpreted,
    "broadcast_in_dim": _broadcast,
    "concatenate": partial(_pieces, "dimension"),
    "conv_general_dilated": _convolution,
    "debug_callback": _separate,
    "debug_print": _separate,
    "device_put": _separate,
    "dot_general": _dot_general,
    "dynamic_slice": _dynamic_window,
    "dynamic_update_slice": _dynamic_window,
    "fft": _fft,
    "gather": _gather,
    "iota": _iota,
    MIXTURE: _mixture,
    "optimization_barrier": _separate,
    "pad": _pad,
    "ragged_dot_general": _ragged_dot,
    "random_bits": partial(_of_separate_keys, _draw),
    "random_fold_in": partial(_of_separate_keys, _elementwise),
    "random_gamma": partial(_of_separate_keys, _gamma),
    "random_poisson": partial(_of_separate_keys, _by_key),
    "random_split": partial(_of_separate_keys, _draw),
    "random_unwrap": _reinterpreted,
    "random_wrap": _reinterpreted,
    "reduce": partial(_reduce, None),
    "reduce_and": partial(_reduce_logical, Reduction.MIN),
    "reduce_max": partial(_reduce, Reduction.MAX),
    "reduce_min": partial(_reduce, Reduction.MIN),
    "reduce_or": partial(_reduce_logical, Reduction.MAX),
    "reduce_prod": partial(_reduce, None),
    "reduce_sum": partial(_reduce, Reduction.SUM),
    "reduce_xor": partial(_reduce, None),
    "reshape": _reshape,
    "rev": partial(_along, "dimensions"),
    "scatter": partial(_scatter, None),
    "scatter-add": partial(_scatter, Reduction.SUM),
    "scatter-max": partial(_scatter, Reduction.MAX),
    "scatter-min": partial(_scatter, Reduction.MIN),
    "scatter-mul": partial(_scatter, None),
    "scatter-sub": partial(_scatter, Reduction.SUM),
    "slice": _slice,
    "sort": partial(_along, "dimension"),
    "split": partial(_pieces, "axis"),
    "squeeze": _squeeze,
    "stack": _stack,
    "tile": _tile,
    "top_k": partial(_along, "axis"),
    "transpose": _transpose,
    "unstack": _unstack,
}
