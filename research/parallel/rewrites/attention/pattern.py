"""Recognizes `softmax(mask(scale · q·k)) · v` in a traced program, in any order of its axes.

    s = einsum("bqhd,bkhd->bhqk", q, k) * 0.125          the first matmul, and a scale
    s = where(visible, s, -1e9)                          a mask
    e = exp(s - s.max(-1, keepdims=True))                the steps of a softmax
    w = e / e.sum(-1, keepdims=True)
    y = einsum("bhqk,bkhd->bqhd", w, v)                  the second matmul

A *label* is a number that stands for a letter of these einsums: the position of that letter in the
result of the first matmul. So b, h, q and k are 0, 1, 2 and 3. The scores lack d, which is
`FEATURES`. An axis has a tuple of labels, since a reshape may join several. Size 1 has no label.

    s    [b, h, q, k]       [(0,), (1,), (2,), (3,)]           the softmax runs over label 3
    q    [b, q, h, d]       [(0,), (2,), (1,), (FEATURES,)]
    s    [b·h, 1, q, k]     [(0, 1), (), (2,), (3,)]           after a reshape

`match_softmax` follows the scores from the first matmul to the second one. `identify_operands` then
says which operands are the queries, keys and values, and what each label means.
"""

import math
from collections.abc import Sequence
from operator import attrgetter
from typing import NamedTuple

import jax.numpy as jnp
from jax.extend.core import JaxprEqn

from research.parallel.dimensions.rules import Atom, shape
from research.parallel.jaxprs.rewriting import shape_of
from research.parallel.rewrites.attention.masks import constant, is_same_array
from research.parallel.rewrites.patterns import NearMiss, PatternGraph, has_size, sums_products

Axis = tuple[int, ...]
"""The labels of an axis, the major one first."""
FEATURES = -1
"""Label of the axis within a head, which the scores lack."""
VALUE_FEATURES = -2
"""Label of that axis in the values and the output. In latent attention, it has another size."""

HIDDEN = -1e8
"""The highest score that hides a key. A mask with a higher one, such as -1e4, is a bias."""
DTYPES = jnp.bfloat16, jnp.float32
"""The dtypes that the kernels take."""

NO_PLAIN_FORM = (
    "its keys and values differ in their axes, or get no plain softmax",
    "write it as `jax.nn.dot_product_attention` does, or call that function",
)
IS_READ = "something else reads its scores", "use only its output, not its scores or weights"
"""Reasons of a `NearMiss`, each with its remedy."""

SOFTMAX_STEPS = {
    ("reduce_max", "scores"): "max",
    ("reduce_max", "shifted"): "max",  # gpt-oss shifts the scores before its softmax does
    ("max", "max"): "max",  # with its initial value
    ("broadcast_in_dim", "max"): "shift",
    ("stop_gradient", "shift"): "shift",
    ("sub", "scores", "shift"): "shifted",
    ("sub", "shifted", "shift"): "shifted",
    ("exp", "shifted"): "exp",
    ("reduce_sum", "exp"): "sum",
    ("broadcast_in_dim", "sum"): "divisor",
    ("div", "exp", "divisor"): "weights",
}
"""The kind of a step's result, by its primitive and the kinds of its operands. Operands that do not
come from the scores are left out. So ("max", "max") is `jnp.maximum` of a row's maximum and a
constant."""


class Labelled(NamedTuple):
    """An array, with the labels of its axes. It may have size 1 where it is broadcast."""

    array: Atom
    axes: list[Axis]


class Term(NamedTuple):
    """An array that selects scores, or that is added to them as a mask or a bias."""

    operand: Labelled
    value_if_visible: int
    """The entry of the operand at a visible key: True or False if it selects, and 0 if added."""
    fill: float | None
    """The score that it selects elsewhere (None: the term is added)."""


class Sinks(NamedTuple):
    """A further column of scores, which takes part in the softmax and then is dropped."""

    operand: Labelled
    is_first: bool
    """Whether it comes before the scores of the keys."""
    is_dropped: bool = False


class Value(NamedTuple):
    """The content of a variable between the two matmuls."""

    kind: str
    """`scores`, or one of the results in `SOFTMAX_STEPS`."""
    axes: list[Axis]
    scale: float = 1.0
    """The product of the constants by which q·k has been multiplied."""
    terms: tuple[Term, ...] = ()
    """The masks and biases so far, in the order of the program."""
    keys: int | None = None
    """The label over which the softmax runs, once a reduction has shown it."""
    shift: tuple[str, ...] = ()
    """The steps from the scores to the maximum that is subtracted from them. A kernel has its own
    shift, so the numerator and the divisor of the softmax must have equal ones, which cancel."""
    is_masked_again: bool = False
    """Whether the one mask also sets weights to 0, which changes only wholly hidden rows."""
    cap: float | None = None
    """The soft cap: the scaled product s has become `cap · tanh(s / cap)`."""
    sinks: Sinks | None = None

    @property
    def has_sink_column(self) -> bool:
        return self.sinks is not None and not self.sinks.is_dropped


class Softmax(NamedTuple):
    """The equations from the first matmul to the second one, and what they compute."""

    equations: list[JaxprEqn]
    weights: Value
    """The result of the softmax, as the second matmul reads it. These are no parameters."""
    weights_side: int
    """Which operand of the second matmul the weights are: 0 or 1."""
    is_one_example: bool
    """Whether `@` has removed a batch axis of size 1, so that no label means examples."""


class Attention(NamedTuple):
    """The arrays of an attention, and the meaning of their labels."""

    query: Labelled
    key: Labelled
    value: Labelled
    output: Labelled
    sizes: tuple[int, ...]
    """The size of each label. This is the shape of the first matmul's result."""
    batch: list[int]
    """The labels of the examples."""
    heads: list[int]
    """The labels of the heads that queries, keys and values all have."""
    group: list[int]
    """The labels of heads that only the queries have, as in grouped-query attention."""
    queries: int
    """The label of the queries' positions. Their number is `sizes[queries]`."""
    keys: int
    """The label of the keys' positions."""

    @property
    def width(self) -> int:
        """The number of features in a head of the queries and the keys."""
        return shape(self.query.array)[self.query.axes.index((FEATURES,))]

    @property
    def value_width(self) -> int:
        return shape(self.value.array)[self.value.axes.index((VALUE_FEATURES,))]

    def size(self, labels: Sequence[int]) -> int:
        """Returns the number of entries that these `labels` have together."""
        return math.prod(self.sizes[label] for label in labels)


# From the first matmul to the second one ----------------------------------------------------------


def match_softmax(graph: PatternGraph, first: JaxprEqn) -> Softmax:
    """Follows the result of the `first` matmul up to the next one.

    Raises NearMiss if anything but a scale, a cap, masks, biases, sinks and a softmax reads it.
    """
    scores = first.outvars[0]
    sizes = shape(scores)
    values = {id(scores): Value("scores", _axes_of(range(len(sizes)), sizes))}
    equations = [first]
    for equation in graph.after(first):
        equations.append(equation)
        if sums_products(equation):
            break
        operands = [values.get(id(atom)) for atom in equation.invars]
        if not any(operands):  # it reads a further result of an earlier equation
            raise NearMiss(*IS_READ)
        result = _step(graph, equation, operands, sizes)
        values[id(equation.outvars[0])] = result

    last = equations[-1]
    # A kernel returns only the output, so no value between the matmuls may have another reader.
    is_read = any(id(result) in values for result in graph.results_leaving(equations))
    if is_read or not sums_products(last):
        raise NearMiss(*IS_READ)
    side = 0 if id(last.invars[0]) in values else 1
    if id(last.invars[1 - side]) in values:
        raise NearMiss(*NO_PLAIN_FORM)
    # `@` squeezes a batch of one example away, and puts it back as a first axis without a label.
    is_one_example = any(value.axes[:1] == [()] for value in values.values())
    return Softmax(equations, values[id(last.invars[side])], side, is_one_example)


def _axes_of(labels: Sequence[int], sizes: Sequence[int]) -> list[Axis]:
    """Returns an axis for each label. `sizes` are those of all labels."""
    return [(label,) if label == FEATURES or sizes[label] > 1 else () for label in labels]


def _step(
    graph: PatternGraph, equation: JaxprEqn, operands: list[Value | None], sizes: Sequence[int]
) -> Value:
    """Returns the result of an equation between the matmuls. Those of its `operands` that do not
    come from the scores are None."""
    name = equation.primitive.name
    known = [value for value in operands if value is not None]
    first_known = equation.invars[operands.index(known[0])]
    is_larger = has_size(equation.outvars, math.prod(shape(first_known)) + 1)
    if is_larger:
        if name == "concatenate" and (extended := _with_sinks(equation, operands)):
            return extended
        raise NearMiss(
            "it repeats or pads its scores, as a shift of relative positions does",
            "leave that out if the model allows it",
        )
    kind = SOFTMAX_STEPS.get((name, *(value.kind for value in known)))
    result: Value | None
    if name == "max" and kind is not None:
        floor = equation.invars[operands.index(None)]
        result = known[0] if _is_lowest(graph, floor) else None
    elif kind is not None:
        result = _softmax_step(equation, kind, known)
    elif (moved := _moved(equation, known[0], sizes)) is not None:
        result = moved
    elif known[0].kind == "weights":
        result = _after_softmax(graph, equation, operands)
    else:
        result = _scaled_or_masked(graph, equation, operands)
    if result is None and name == "convert_element_type":
        dtype = equation.params["new_dtype"]
        raise NearMiss(f"no kernel computes in {dtype}", "compute it in bfloat16")
    if result is None:
        raise NearMiss(
            f"it has dropout, a second product or another operation on its scores ({name})",
            "keep only a scale, a soft cap and masks in `jnp.where`, if the model allows it",
        )
    if result.kind in ("max", "shift"):
        step = f"{name} to {shape_of(equation.outvars[0]).dtype}"
        return result._replace(shift=(*result.shift, step))
    return result


def _with_sinks(concatenate: JaxprEqn, operands: list[Value | None]) -> Value | None:
    """Returns scores with a further column, or None if `concatenate` adds anything else."""
    known = [value for value in operands if value is not None]
    if len(operands) != 2 or len(known) != 1:
        return None
    [scores] = known
    column = concatenate.invars[operands.index(None)]
    axis = concatenate.params["dimension"]
    is_column = shape(column)[axis] == 1 and len(scores.axes[axis]) == 1
    if scores.kind != "scores" or scores.sinks is not None or not is_column:
        return None
    axes = [() if number == axis else labels for number, labels in enumerate(scores.axes)]
    sinks = Sinks(Labelled(column, axes), is_first=operands[0] is None)
    return scores._replace(sinks=sinks, keys=scores.axes[axis][0])


def _without_sinks(equation: JaxprEqn, weights: Value) -> Value | None:
    """Returns the result of a `slice` that drops exactly the column of sinks, or else None."""
    if weights.sinks is None or weights.sinks.is_dropped:
        return None
    is_keys = [axis == (weights.keys,) for axis in weights.axes]
    starts = tuple(int(flag and weights.sinks.is_first) for flag in is_keys)
    sizes = tuple(n - flag for n, flag in zip(shape(equation.invars[0]), is_keys, strict=True))
    is_dense = {*(equation.params["strides"] or ())} <= {1}
    keeps_keys = equation.params["start_indices"] == starts and shape(equation.outvars[0]) == sizes
    if is_dense and keeps_keys:
        return weights._replace(sinks=weights.sinks._replace(is_dropped=True))
    return None


def _is_lowest(graph: PatternGraph, floor: Atom) -> bool:
    """Returns whether no score is below the `floor` of a maximum, such as its initial value. A
    higher floor could let all powers of a row vanish, which they do not in a kernel."""
    number = constant(graph, floor)
    return number is not None and number <= float(jnp.finfo(shape_of(floor).dtype).min)


def _softmax_step(equation: JaxprEqn, kind: str, operands: list[Value]) -> Value | None:
    """Returns a result of this `kind`, or None if the step runs over other keys than those before
    it, or combines different scores."""
    name = equation.primitive.name
    left = operands[0]
    if name.startswith("reduce"):
        axes = equation.params["axes"]
        reduced = [label for axis in axes for label in left.axes[axis]]
        if len(axes) != 1 or len(reduced) != 1 or left.keys not in (None, reduced[0]):
            return None
        rest = [axis for number, axis in enumerate(left.axes) if number not in axes]
        return left._replace(kind=kind, axes=rest, keys=reduced[0])
    if name == "broadcast_in_dim":  # `keepdims` puts the reduced axis back
        assert left.keys is not None
        return left._replace(kind=kind, axes=_broadcast(equation, left.axes, new=(left.keys,)))
    # Both operands of `sub` and `div` must come from the same scores. The right one has been
    # reduced, so it knows the keys. `exp` and `stop_gradient` have one operand, which passes.
    right = operands[-1]
    traits = attrgetter("axes", "scale", "terms", "cap", "sinks")
    is_same = traits(left) == traits(right) and left.keys in (None, right.keys)
    if name == "sub":
        right = right._replace(shift=(*left.shift, *right.shift))
    if name == "div" and (left.keys, left.shift) != (right.keys, right.shift):
        return None
    return right._replace(kind=kind) if is_same else None


def _moved(equation: JaxprEqn, value: Value, sizes: Sequence[int]) -> Value | None:
    """Returns the result of an equation that changes only the axes, the sharding or the dtype."""
    name = equation.primitive.name
    options = equation.params
    if name == "transpose":
        return value._replace(axes=[value.axes[axis] for axis in options["permutation"]])
    # A maximum or a sum lacks the keys, or has them with size 1. Its shape cannot be regrouped.
    has_all_labels = value.kind in ("scores", "shifted", "exp", "weights")
    is_reshape = name == "reshape" and options["dimensions"] is None
    if has_all_labels and name == "broadcast_in_dim":  # it adds only axes of size 1
        return value._replace(axes=_broadcast(equation, value.axes, new=()))
    if has_all_labels and (is_reshape or name == "squeeze") and not value.has_sink_column:
        axes = _regrouped(value.axes, shape(equation.outvars[0]), sizes)
        return None if axes is None else value._replace(axes=axes)
    is_conversion = "new_dtype" in options and options["new_dtype"] in DTYPES
    is_same = name in ("sharding_constraint", "copy")
    return value if is_same or (is_conversion and name == "convert_element_type") else None


def _regrouped(
    axes: list[Axis], new_shape: Sequence[int], sizes: Sequence[int]
) -> list[Axis] | None:
    """Returns the axes of the same entries in a `new_shape`, or None if that cuts a label."""
    remaining = (label for axis in axes for label in axis)
    regrouped = []
    for size in new_shape:
        axis: Axis = ()
        while math.prod(sizes[label] for label in axis) < size:
            axis += (next(remaining),)
        if math.prod(sizes[label] for label in axis) != size:
            return None
        regrouped.append(axis)
    return regrouped


def _broadcast(equation: JaxprEqn, axes: list[Axis], new: Axis) -> list[Axis]:
    """Returns the axes after a `broadcast_in_dim`, whose further ones get the `new` labels."""
    kept = dict(zip(equation.params["broadcast_dimensions"], axes, strict=True))
    return [kept.get(axis, new) for axis in range(len(equation.params["shape"]))]


def _scaled_or_masked(
    graph: PatternGraph, equation: JaxprEqn, operands: list[Value | None]
) -> Value | None:
    """Returns the result of an equation that scales, caps or masks the scores, or else None."""
    name = equation.primitive.name
    scores = next(value for value in operands if value is not None)
    others = [atom for atom, value in zip(equation.invars, operands, strict=True) if value is None]
    if scores.kind != "scores" or scores.sinks is not None or len(others) != len(operands) - 1:
        return None
    if name == "tanh" and scores.cap is None and not scores.terms:
        return scores._replace(cap=1.0)
    if not others:
        return None
    number = constant(graph, others[-1])  # the factor of `mul` or `div`, or the fill of `select_n`
    if number is not None and number > 0 and not scores.terms:  # the kernels scale first
        is_divided = name == "div" and operands[0] is not None
        if name == "mul" or is_divided:
            factor = 1 / number if is_divided else number
            return scores._replace(
                scale=scores.scale * factor, cap=scores.cap and scores.cap * factor
            )
    operand = Labelled(others[0], scores.axes)  # the term of `add`, or the predicate of `select_n`
    if shape(operand.array) == ():
        return None
    if name == "add":
        term = Term(operand, value_if_visible=0, fill=None)
    elif name == "select_n" and len(operands) == 3 and number is not None and number <= HIDDEN:
        keeps_scores_if_true = operands[2] is not None  # select_n(predicate, if false, if true)
        term = Term(operand, value_if_visible=keeps_scores_if_true, fill=number)
    else:
        return None
    return scores._replace(terms=(*scores.terms, term))


def _after_softmax(
    graph: PatternGraph, equation: JaxprEqn, operands: list[Value | None]
) -> Value | None:
    """Returns the result of an equation that leaves the weights of visible keys as they are."""
    name = equation.primitive.name
    weights = next(value for value in operands if value is not None)
    others = [atom for atom, value in zip(equation.invars, operands, strict=True) if value is None]
    if name == "slice":
        return _without_sinks(equation, weights)
    if not others or len(others) != len(operands) - 1 or weights.has_sink_column:
        return None
    number = constant(graph, others[-1])
    # BERT multiplies the weights by a mask of heads, with an `einsum` that sums nothing. If that
    # mask has only ones, the product only moves the shared axes to the front.
    if name == "dot_general" and number == 1:
        side = operands.index(weights)
        paired = _matmul_axes(equation, side).shared
        if len(paired) != len(shape(others[0])):
            return None
        rest = [axis for position, axis in enumerate(weights.axes) if position not in paired]
        return weights._replace(axes=[*(weights.axes[position] for position in paired), *rest])
    # Keras applies its mask again: `where(mask, weights, 0)`.
    if name == "select_n" and len(operands) == 3 and number == 0 and len(weights.terms) == 1:
        [(mask, value_if_visible, fill)] = weights.terms
        is_same = mask.axes == weights.axes and is_same_array(graph, mask.array, others[0])
        keeps_visible = value_if_visible == (operands[2] is not None)
        if is_same and keeps_visible and fill is not None and math.isfinite(fill):
            return weights._replace(is_masked_again=True)
    return None


# Queries, keys and values -------------------------------------------------------------------------


def identify_operands(softmax: Softmax) -> Attention:
    """Returns the attention around a `softmax`. Raises NearMiss if the matmuls do not form one."""
    first = softmax.equations[0]
    last = softmax.equations[-1]
    weights = softmax.weights
    keys = weights.keys
    if weights.kind != "weights" or keys is None or weights.has_sink_column:
        raise NearMiss(*NO_PLAIN_FORM)

    # A matmul's result has the shared axes, then the free ones of its left operand, and then those
    # of its right one. The keys have one free axis, and the queries have all others.
    sizes = shape(first.outvars[0])
    labels = [*range(len(sizes))]
    num_shared = len(_matmul_axes(first, side=0).shared)
    shared = labels[:num_shared]
    rows = [label for label in labels[num_shared:] if label != keys]  # the queries' free axes
    # The keys are on the left if their label is the first free one, and the only one of that side.
    keys_are_left = keys == num_shared and len(shape(first.invars[0])) == num_shared + 2
    key_side = 0 if keys_are_left else 1
    query_side = 1 - key_side
    value_side = 1 - softmax.weights_side
    query = first.invars[query_side]
    key = first.invars[key_side]
    value = last.invars[value_side]

    of_weights = _matmul_axes(last, softmax.weights_side)
    paired = [weights.axes[axis] for axis in of_weights.shared]
    sums_over_keys = [weights.axes[axis] for axis in of_weights.summed] == [(keys,)]
    # The second matmul must share the axes that the first one shares, unlike "bhqk,bkd".
    paired_labels = sorted(label for axis in paired for label in axis)
    keeps_all_axes = paired_labels == [label for label in shared if sizes[label] > 1]
    # In "bqd,bxyd->bqxy", the keys would be a grid.
    has_one_axis_of_keys = len(shape(key)) == num_shared + 2 and (
        keys_are_left or keys == labels[-1]
    )
    # In "bqde,bkde->bqk", the features would be a grid.
    has_one_axis_of_features = len(shape(query)) == len(sizes)
    values_have_one_width = len(shape(value)) == len(paired) + 2
    fits_first = has_one_axis_of_keys and has_one_axis_of_features
    if not (fits_first and sums_over_keys and keeps_all_axes and values_have_one_width):
        raise NearMiss(*NO_PLAIN_FORM)

    query_labels = _in_order_of_operand(first, query_side, shared, FEATURES, rows)
    key_labels = _in_order_of_operand(first, key_side, shared, FEATURES, [keys])
    features: Axis = (VALUE_FEATURES,)
    value_axes = _in_order_of_operand(last, value_side, paired, (keys,), [features])
    not_free = {*of_weights.shared, *of_weights.summed}
    output_rows = [axis for number, axis in enumerate(weights.axes) if number not in not_free]
    free = [features, *output_rows] if value_side == 0 else [*output_rows, features]

    # Which shared labels are examples, and which are heads? The last one counts as heads, as in
    # "bqhd" and "bhqd". A single one at the front, as in "bqd", counts as examples. A wrong guess
    # changes no result, but the mesh may then split other axes, or a mask may be a near miss.
    in_order = [label for label in query_labels if label in shared]
    is_only_batch = query_labels[:1] == in_order and not softmax.is_one_example
    batch = in_order if is_only_batch else in_order[:-1]
    queries = max(rows, key=lambda label: sizes[label])  # the shorter ones count as a `group`
    return Attention(
        query=Labelled(query, _axes_of(query_labels, sizes)),
        key=Labelled(key, _axes_of(key_labels, sizes)),
        value=Labelled(value, value_axes),
        output=Labelled(last.outvars[0], [*paired, *free]),
        sizes=sizes,
        batch=batch,
        heads=in_order[len(batch) :],
        group=[label for label in rows if label != queries],
        queries=queries,
        keys=keys,
    )


class _MatmulAxes(NamedTuple):
    """The axes of one operand that a `dot_general` sums over, and its batch dimensions."""

    summed: Sequence[int]
    shared: Sequence[int]


def _matmul_axes(matmul: JaxprEqn, side: int) -> _MatmulAxes:
    summed, shared = matmul.params["dimension_numbers"]
    return _MatmulAxes(summed[side], shared[side])


def _in_order_of_operand[Name](
    matmul: JaxprEqn, side: int, shared: list[Name], summed: Name, free: list[Name]
) -> list[Name]:
    """Returns the labels of a matmul's operand, given those of its three kinds of axes.

    For the queries in "bqhd,bkhd->bhqk", shared [b, h], summed d and free [q] give [b, q, h, d].
    """
    axes = _matmul_axes(matmul, side)
    known = dict(zip([*axes.summed, *axes.shared], [summed, *shared], strict=True))
    remaining = iter(free)
    return [known[n] if n in known else next(remaining) for n in range(len(known) + len(free))]
